//! Lists on all shards, with clients that block on several at once. No element may be popped twice.

use std::collections::BTreeMap;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::is_refused;

const QUEUES: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pending {
    Anything,
    Element,
}

/// A client workload that pushes to lists and pops with blocking commands.
pub struct Queues {
    client: usize,
    tag: u32,
    put: u64,
    pending: BTreeMap<u32, Pending>,
}

impl Queues {
    pub fn new(client: usize) -> Self {
        Self { client, tag: 0, put: 0, pending: BTreeMap::new() }
    }

    fn ask(&mut self, words: &str, pending: Pending) -> Request {
        self.tag += 1;
        self.pending.insert(self.tag, pending);
        Request::of(self.tag, words)
    }

    fn put(&mut self, cx: &mut RoleContext<'_>) -> Request {
        let mut words = format!("RPUSH q:{}", cx.rng.below(QUEUES));
        for _ in 0..cx.rng.between(1, 3) {
            self.put += 1;
            words += &format!(" {}.{}", self.client, self.put);
        }
        self.ask(&words, Pending::Anything)
    }

    fn take(&mut self, cx: &mut RoleContext<'_>) -> Request {
        let first = cx.rng.below(QUEUES);
        let keys: Vec<String> =
            (0..cx.rng.between(1, 3)).map(|n| format!("q:{}", (first + n) % QUEUES)).collect();
        let (count, keys) = (keys.len(), keys.join(" "));
        let seconds = *cx.rng.pick(&["0.001", "0.05", "0.5"]);
        let words = match cx.rng.below(4) {
            0 => format!("BLMPOP {seconds} {count} {keys} LEFT"),
            1 => format!("BLMOVE q:{first} q:{} LEFT RIGHT {seconds}", (first + 1) % QUEUES),
            _ => format!("BLPOP {keys} {seconds}"),
        };
        // BLMOVE leaves its element in a queue, so it does not count as a pop.
        let pending =
            if words.starts_with("BLMOVE") { Pending::Anything } else { Pending::Element };
        self.ask(&words, pending)
    }
}

impl Role for Queues {
    fn name(&self) -> &'static str {
        "queues"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        match cx.rng.below(6) {
            0 => vec![self.put(cx), self.take(cx), self.put(cx)],
            1 | 2 => vec![self.put(cx)],
            _ => vec![self.take(cx)],
        }
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        let pending = self.pending.remove(&tag).ok_or_else(|| format!("tag {tag}"))?;
        if pending == Pending::Anything || is_refused(value) {
            return Ok(());
        }
        let element = match value {
            Value::NullArray | Value::Null => return Ok(()),
            Value::Array(items) => match items.as_slice() {
                [Value::Bulk(_), Value::Bulk(element)] => element,
                [Value::Bulk(_), Value::Array(elements)] => match elements.as_slice() {
                    [Value::Bulk(element)] => element,
                    _ => return Err(format!("one element, and not {}", resp::render(value))),
                },
                _ => {
                    return Err(format!("a queue and an element, and not {}", resp::render(value)));
                }
            },
            _ => return Err(format!("what is {}?", resp::render(value))),
        };
        if cx.checks.taken.insert(element.clone()) {
            return Ok(());
        }
        Err(format!("{} was taken twice", String::from_utf8_lossy(element)))
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.pending.remove(&tag);
    }

    fn is_patient(&self) -> bool {
        true
    }
}
