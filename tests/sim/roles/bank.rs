//! Checks the atomicity of EXEC, MSET, RENAME and MSETNX across shards: account balances keep their
//! sum, twin keys stay equal, and a token exists under exactly one key.

use std::collections::BTreeMap;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::is_refused;

const ACCOUNTS: usize = 5;
const EACH: i64 = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScriptRequest {
    Anything,
    Sum,
    SumInExec,
    Twins,
    Token,
    Pair,
}

/// A role that transfers between accounts and checks multi-key invariants.
pub struct Bank {
    client: usize,
    tag: u32,
    writes: u64,
    requested: BTreeMap<u32, ScriptRequest>,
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
        Self { client, tag: 0, writes: 0, requested: BTreeMap::new() }
    }

    fn ask(&mut self, words: &str, requested: ScriptRequest) -> Request {
        self.tag += 1;
        self.requested.insert(self.tag, requested);
        Request::of(self.tag, words)
    }

    fn transfer(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let (from, to) = (cx.rng.below(ACCOUNTS), cx.rng.below(ACCOUNTS));
        let amount = cx.rng.between(1, 50);
        vec![
            self.ask("MULTI", ScriptRequest::Anything),
            self.ask(&format!("DECRBY b:{from} {amount}"), ScriptRequest::Anything),
            self.ask(&format!("INCRBY b:{to} {amount}"), ScriptRequest::Anything),
            self.ask("EXEC", ScriptRequest::Anything),
        ]
    }

    fn checks(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let accounts: Vec<String> = (0..ACCOUNTS).map(|n| format!("b:{n}")).collect();
        match cx.rng.below(5) {
            0 => vec![self.ask("MGET t:0 t:1 t:2", ScriptRequest::Twins)],
            1 => vec![self.ask("EXISTS tok:0 tok:1 tok:2", ScriptRequest::Token)],
            2 => vec![self.ask("MGET p:0 p:1", ScriptRequest::Pair)],
            3 => {
                let mut requests = vec![self.ask("MULTI", ScriptRequest::Anything)];
                for account in &accounts {
                    requests.push(self.ask(&format!("GET {account}"), ScriptRequest::Anything));
                }
                requests.push(self.ask("EXEC", ScriptRequest::SumInExec));
                requests
            }
            _ => vec![self.ask(&format!("MGET {}", accounts.join(" ")), ScriptRequest::Sum)],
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
                vec![self.ask(&words, ScriptRequest::Anything)]
            }
            5 => {
                let (from, to) = (cx.rng.below(3), cx.rng.below(3));
                let name = *cx.rng.pick(&["RENAME", "RENAMENX"]);
                vec![self.ask(&format!("{name} tok:{from} tok:{to}"), ScriptRequest::Anything)]
            }
            6 => {
                vec![self.ask(&format!("MSETNX p:0 {value} p:1 {value}"), ScriptRequest::Anything)]
            }
            7 => vec![self.ask("DEL p:0 p:1", ScriptRequest::Anything)],
            _ => self.checks(cx),
        }
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        let Some(requested) = self.requested.remove(&tag) else { return Err(format!("tag {tag}")) };
        if is_refused(value) || cx.checks.memory_is_refused {
            return Ok(());
        }
        let items = || match value {
            Value::Array(items) => Ok(items.as_slice()),
            other => Err(format!("no array: {}", resp::render(other))),
        };
        let holds = match requested {
            ScriptRequest::Anything => true,
            ScriptRequest::Sum | ScriptRequest::SumInExec => {
                sum(items()?) == Some(EACH * ACCOUNTS as i64)
            }
            ScriptRequest::Twins | ScriptRequest::Pair => {
                items()?.windows(2).all(|pair| pair[0] == pair[1])
            }
            ScriptRequest::Token => *value == Value::Int(1),
        };
        if holds { Ok(()) } else { Err(format!("seen in part: {}", resp::render(value))) }
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.requested.remove(&tag);
    }
}

fn sum(items: &[Value]) -> Option<i64> {
    let number = |item: &Value| match item {
        Value::Bulk(text) => std::str::from_utf8(text).ok()?.parse::<i64>().ok(),
        _ => None,
    };
    items.iter().map(number).sum()
}
