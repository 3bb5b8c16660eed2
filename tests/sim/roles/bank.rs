//! Checks the atomicity of EXEC, MSET, RENAME and MSETNX across shards: account balances keep their
//! sum, two keys that are set together stay equal, and a renamed value exists under exactly one
//! key.

use std::collections::BTreeMap;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::is_refused;

const ACCOUNTS: usize = 5;
const EACH: i64 = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pending {
    Anything,
    Sum,
    SumInExec,
    Twins,
    Token,
    Pair,
}

/// A client workload that transfers between accounts and checks multi-key invariants.
pub struct Bank {
    client: usize,
    tag: u32,
    writes: u64,
    pending: BTreeMap<u32, Pending>,
}

/// Returns the requests that initialize the keys.
pub fn preface() -> Vec<Request> {
    let mut words = "MSET".to_owned();
    (0..ACCOUNTS).for_each(|n| words += &format!(" b:{n} {EACH}"));
    (0..3).for_each(|n| words += &format!(" t:{n} first"));
    vec![Request::of(0, &words), Request::of(1, "SET tok:0 here")]
}

impl Bank {
    pub fn new(client: usize) -> Self {
        Self { client, tag: 0, writes: 0, pending: BTreeMap::new() }
    }

    fn ask(&mut self, words: &str, pending: Pending) -> Request {
        self.tag += 1;
        self.pending.insert(self.tag, pending);
        Request::of(self.tag, words)
    }

    fn transfer(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let (from, to) = (cx.rng.below(ACCOUNTS), cx.rng.below(ACCOUNTS));
        let amount = cx.rng.between(1, 50);
        vec![
            self.ask("MULTI", Pending::Anything),
            self.ask(&format!("DECRBY b:{from} {amount}"), Pending::Anything),
            self.ask(&format!("INCRBY b:{to} {amount}"), Pending::Anything),
            self.ask("EXEC", Pending::Anything),
        ]
    }

    fn audit_requests(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let accounts: Vec<String> = (0..ACCOUNTS).map(|n| format!("b:{n}")).collect();
        match cx.rng.below(5) {
            0 => vec![self.ask("MGET t:0 t:1 t:2", Pending::Twins)],
            1 => vec![self.ask("EXISTS tok:0 tok:1 tok:2", Pending::Token)],
            2 => vec![self.ask("MGET p:0 p:1", Pending::Pair)],
            3 => {
                let mut requests = vec![self.ask("MULTI", Pending::Anything)];
                for account in &accounts {
                    requests.push(self.ask(&format!("GET {account}"), Pending::Anything));
                }
                requests.push(self.ask("EXEC", Pending::SumInExec));
                requests
            }
            _ => vec![self.ask(&format!("MGET {}", accounts.join(" ")), Pending::Sum)],
        }
    }
}

impl Role for Bank {
    fn name(&self) -> &'static str {
        "bank"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        self.writes += 1;
        let value = format!("{}.{}", self.client, self.writes);
        match cx.rng.below(12) {
            0..=3 => self.transfer(cx),
            4 => {
                let words = format!("MSET t:0 {value} t:1 {value} t:2 {value}");
                vec![self.ask(&words, Pending::Anything)]
            }
            5 => {
                let (from, to) = (cx.rng.below(3), cx.rng.below(3));
                let name = *cx.rng.pick(&["RENAME", "RENAMENX"]);
                vec![self.ask(&format!("{name} tok:{from} tok:{to}"), Pending::Anything)]
            }
            6 => {
                vec![self.ask(&format!("MSETNX p:0 {value} p:1 {value}"), Pending::Anything)]
            }
            7 => vec![self.ask("DEL p:0 p:1", Pending::Anything)],
            _ => self.audit_requests(cx),
        }
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        let Some(pending) = self.pending.remove(&tag) else { return Err(format!("tag {tag}")) };
        if is_refused(value) || cx.checks.memory_is_refused {
            return Ok(());
        }
        let items = || match value {
            Value::Array(items) => Ok(items.as_slice()),
            other => Err(format!("no array: {}", resp::render(other))),
        };
        let holds = match pending {
            Pending::Anything => true,
            Pending::Sum | Pending::SumInExec => sum(items()?) == Some(EACH * ACCOUNTS as i64),
            Pending::Twins | Pending::Pair => items()?.windows(2).all(|pair| pair[0] == pair[1]),
            Pending::Token => *value == Value::Int(1),
        };
        if holds { Ok(()) } else { Err(format!("seen in part: {}", resp::render(value))) }
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.pending.remove(&tag);
    }
}

fn sum(items: &[Value]) -> Option<i64> {
    let number = |item: &Value| match item {
        Value::Bulk(text) => std::str::from_utf8(text).ok()?.parse::<i64>().ok(),
        _ => None,
    };
    items.iter().map(number).sum()
}
