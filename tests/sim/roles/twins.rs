//! Two keys that are always written together, with one short TTL. Every client must find both or
//! none, although their shards have their own clocks, and other commands lock their slots.

use std::collections::BTreeSet;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};

/// A client that writes, reads and deletes the twins `a` and `b`.
#[derive(Default)]
pub struct Twins {
    /// Whether the client also runs scripts that take several turns.
    has_scripts: bool,
    tag: u32,
    /// The requests whose replies show both keys.
    checked: BTreeSet<u32>,
}

impl Twins {
    pub fn new(has_scripts: bool) -> Self {
        Self { has_scripts, ..Self::default() }
    }
}

impl Role for Twins {
    fn name(&self) -> &'static str {
        "twins"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let (one, other) = *cx.rng.pick(&[("a", "b"), ("b", "a")]);
        let (value, ms) = (cx.rng.below(1_000), cx.rng.between(1, 2));
        let (lines, is_checked) = match cx.rng.below(40) {
            0..4 => (format!("MULTI,SET a {value} PX {ms},SET b {value} PX {ms},EXEC"), false),
            4..16 => ("MGET a b".into(), true),
            16..19 => ("EXISTS a b".into(), true),
            19 => ("DEL a b".into(), true),
            20..23 => ("MULTI,PEXPIRETIME a,PEXPIRETIME b,EXEC".into(), true),
            23..26 => ("WATCH unchanged,MULTI,GET a,GET b,EXEC".into(), true),
            26..31 => (format!("MSETNX {{{one}}}x 1 c 1 d 1"), false),
            31 if self.has_scripts => (format!("EVAL for\ti=1,1e5\tdo\tend 1 {{{other}}}x"), false),
            _ => (format!("GET {one}"), false),
        };
        let lines: Vec<_> =
            if lines.starts_with("EVAL") { vec![&*lines] } else { lines.split(',').collect() };
        let requests = lines.into_iter().map(|line| {
            self.tag += 1;
            Request::of(self.tag, line)
        });
        let requests = requests.collect();
        self.checked.extend(is_checked.then_some(self.tag));
        requests
    }

    fn answered(&mut self, _: &mut RoleContext<'_>, tag: u32, value: &Value) -> Result<(), String> {
        match value {
            Value::Error(_) => Err(format!("unexpected {}", resp::render(value))),
            _ if !self.checked.remove(&tag) => Ok(()),
            Value::Int(0 | 2) => Ok(()),
            Value::Array(items) if items[0] == items[1] => Ok(()),
            _ => Err(format!("only one of the twins: {}", resp::render(value))),
        }
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.checked.remove(&tag);
    }
}
