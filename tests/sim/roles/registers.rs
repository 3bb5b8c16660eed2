//! Keys that many clients read and write with single commands, multi-key commands and transactions.
//! Every key's history must be linearizable.

use std::collections::BTreeMap;

use super::super::checks::Noted;
use super::super::client::{Request, Role, RoleContext};
use super::super::linearizability::Kind;
use super::super::resp::{self, Value};
use super::{is_refused, seen};

/// Number of keys. It is small so that clients contend.
const KEYS: usize = 6;

/// Maps the reply to a request onto recorded operations.
enum Pending {
    /// A single-key command, whose reply is the result of one recorded operation.
    One(Noted),
    /// MSET: one reply for all operations.
    Gather(Vec<Noted>),
    /// MGET or EXEC: one reply element for each operation.
    Each(Vec<Noted>),
    /// MULTI or a queued command, with the status reply that it must get.
    Step(&'static [u8]),
}

/// A client workload that records its reads and writes for the linearizability check.
pub struct Registers {
    client: usize,
    writes: u64,
    tag: u32,
    pending: BTreeMap<u32, Pending>,
}

impl Registers {
    pub fn new(client: usize) -> Self {
        Self { client, writes: 0, tag: 0, pending: BTreeMap::new() }
    }

    fn value(&mut self, cx: &mut RoleContext<'_>) -> Vec<u8> {
        self.writes += 1;
        let mut value = format!("{}.{}", self.client, self.writes).into_bytes();
        if cx.rng.chance(10) {
            value.resize(cx.rng.between(100, 5_000), b'v');
        }
        value
    }

    /// Draws a key, an operation on it, and the command's arguments.
    fn choose(&mut self, cx: &mut RoleContext<'_>) -> (Vec<u8>, Kind, Vec<Vec<u8>>) {
        let counts = cx.rng.chance(20);
        let n = cx.rng.below(KEYS);
        let key = if counts { format!("n:{n}") } else { format!("h:{n}") }.into_bytes();
        let value = self.value(cx);
        let more = vec![b'a' + (self.client % 26) as u8; cx.rng.between(1, 3)];
        let (kind, words): (Kind, Vec<&[u8]>) = match cx.rng.below(14) {
            _ if counts && cx.rng.chance(60) => (Kind::Incr, vec![b"INCR", &key]),
            0..=3 => (Kind::Get, vec![b"GET", &key]),
            4 if counts => (Kind::Len, vec![b"STRLEN", &key]),
            4..=6 if !counts => (Kind::Set(value.clone()), vec![b"SET", &key, &value]),
            7 if !counts => (Kind::SetIfNone(value.clone()), vec![b"SET", &key, &value, b"NX"]),
            8 if !counts => (Kind::GetSet(value.clone()), vec![b"GETSET", &key, &value]),
            9 if !counts => (Kind::Append(more.clone()), vec![b"APPEND", &key, &more]),
            10 => (Kind::GetDel, vec![b"GETDEL", &key]),
            11 => (Kind::Del, vec![b"DEL", &key]),
            12 => (Kind::Len, vec![b"STRLEN", &key]),
            _ => (Kind::Get, vec![b"GET", &key]),
        };
        let words = words.into_iter().map(<[u8]>::to_vec).collect();
        (key, kind, words)
    }

    fn ask(&mut self, args: Vec<Vec<u8>>, pending: Pending) -> Request {
        self.tag += 1;
        self.pending.insert(self.tag, pending);
        Request { args, tag: self.tag, silent: false, last: false }
    }

    fn many(&mut self, cx: &mut RoleContext<'_>) -> Request {
        let mut keys: Vec<usize> = (0..KEYS).collect();
        keys.rotate_left(cx.rng.below(KEYS));
        keys.truncate(cx.rng.between(2, 4));
        let reads = cx.rng.chance(50);
        let mut args = vec![if reads { b"MGET".to_vec() } else { b"MSET".to_vec() }];
        let mut noted = Vec::new();
        for n in keys {
            let key = format!("h:{n}").into_bytes();
            args.push(key.clone());
            let kind = if reads {
                Kind::Get
            } else {
                args.push(self.value(cx));
                Kind::Set(args.last().cloned().unwrap_or_default())
            };
            noted.push(cx.checks.called(&key, cx.connection, kind, cx.at));
        }
        let pending = if reads { Pending::Each(noted) } else { Pending::Gather(noted) };
        self.ask(args, pending)
    }

    fn transaction(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let mut requests = vec![self.ask(vec![b"MULTI".to_vec()], Pending::Step(b"OK"))];
        let mut noted = Vec::new();
        for _ in 0..cx.rng.between(1, 4) {
            let (key, kind, words) = self.choose(cx);
            noted.push(cx.checks.called(&key, cx.connection, kind, cx.at));
            requests.push(self.ask(words, Pending::Step(b"QUEUED")));
        }
        requests.push(self.ask(vec![b"EXEC".to_vec()], Pending::Each(noted)));
        requests
    }
}

impl Role for Registers {
    fn name(&self) -> &'static str {
        "registers"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        match cx.rng.below(10) {
            0 => vec![self.many(cx)],
            1 => self.transaction(cx),
            _ => {
                let (key, kind, words) = self.choose(cx);
                let noted = cx.checks.called(&key, cx.connection, kind, cx.at);
                vec![self.ask(words, Pending::One(noted))]
            }
        }
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        let Some(pending) = self.pending.remove(&tag) else { return Err(format!("tag {tag}")) };
        let in_part = cx.checks.memory_is_refused;
        let mut settle = |noted: &Noted, value: &Value| {
            if is_refused(value) {
                cx.checks.refused(noted);
            } else {
                cx.checks.done(noted, cx.at, seen(value));
            }
        };
        match pending {
            Pending::One(noted) => settle(&noted, value),
            Pending::Step(expected) => match value {
                Value::Simple(text) if text == expected => {}
                value if is_refused(value) => {}
                other => return Err(format!("in a transaction: {}", resp::render(other))),
            },
            // If allocations can fail, a rejected MSET may have written some of its keys.
            Pending::Gather(_) if is_refused(value) && in_part => {}
            Pending::Gather(noted) => noted.iter().for_each(|noted| settle(noted, value)),
            Pending::Each(noted) => match value {
                Value::Array(items) if items.len() == noted.len() => {
                    noted.iter().zip(items).for_each(|(noted, item)| settle(noted, item));
                }
                value if is_refused(value) => noted.iter().for_each(|n| settle(n, value)),
                other => return Err(format!("for {}: {}", noted.len(), resp::render(other))),
            },
        }
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.pending.remove(&tag);
    }
}
