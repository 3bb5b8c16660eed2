//! Counters that are read under WATCH and written by EXEC. No two successful transactions may write
//! the same value.

use std::collections::BTreeMap;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::{is_refused, seen};
use crate::linearizability::Seen;

const COUNTERS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pending {
    Step,
    Read,
    Exec,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Reading,
    Writing,
}

/// A client workload that increments counters with WATCH and EXEC.
pub struct OptimisticLock {
    tag: u32,
    pending: BTreeMap<u32, Pending>,
    phase: Phase,
    counter: usize,
    read: Option<i64>,
}

impl OptimisticLock {
    pub fn new(_: usize) -> Self {
        let pending = BTreeMap::new();
        Self { tag: 0, pending, phase: Phase::Idle, counter: 0, read: None }
    }

    fn ask(&mut self, words: &str, pending: Pending) -> Request {
        self.tag += 1;
        self.pending.insert(self.tag, pending);
        Request::of(self.tag, words)
    }

    /// Watches and reads a counter, sometimes after watching and releasing other keys.
    fn start(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        self.counter = cx.rng.below(COUNTERS);
        let mut requests = Vec::new();
        match cx.rng.below(4) {
            0 => requests.push(self.ask("UNWATCH", Pending::Step)),
            1 => {
                requests.push(self.ask("WATCH w:0 w:1 w:2", Pending::Step));
                requests.push(self.ask("UNWATCH", Pending::Step));
            }
            2 => {
                requests.push(self.ask("WATCH w:1 w:2", Pending::Step));
                requests.push(self.ask("MULTI", Pending::Step));
                requests.push(self.ask("DISCARD", Pending::Step));
            }
            _ => {}
        }
        let both = if cx.rng.chance(30) { " w:other" } else { "" };
        requests.push(self.ask(&format!("WATCH w:{}{both}", self.counter), Pending::Step));
        requests.push(self.ask(&format!("GET w:{}", self.counter), Pending::Read));
        self.phase = Phase::Reading;
        requests
    }
}

impl Role for OptimisticLock {
    fn name(&self) -> &'static str {
        "watcher"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        match (self.phase, self.read) {
            (Phase::Idle, _) => self.start(cx),
            (Phase::Reading, Some(read)) => {
                self.phase = Phase::Writing;
                let set = format!("SET w:{} {}", self.counter, read + 1);
                vec![
                    self.ask("MULTI", Pending::Step),
                    self.ask(&set, Pending::Step),
                    self.ask("EXEC", Pending::Exec),
                ]
            }
            _ => Vec::new(),
        }
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        let Some(pending) = self.pending.remove(&tag) else { return Err(format!("tag {tag}")) };
        match (pending, seen(value)) {
            (Pending::Step, _) => {}
            (Pending::Read, Seen::Nil) => self.read = Some(0),
            (Pending::Read, Seen::Bytes(text)) => {
                self.read = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
            }
            (Pending::Read, _) => return Err(format!("GET: {}", resp::render(value))),
            (Pending::Exec, seen) => {
                let wrote = self.read.take().unwrap_or(0) + 1;
                self.phase = Phase::Idle;
                match (value, seen) {
                    (_, Seen::Nil) => {} // another client changed a watched key
                    (value, _) if is_refused(value) => {}
                    (Value::Array(items), _) if items == &[Value::ok()] => {
                        cx.checks.counted(self.counter, wrote)?;
                    }
                    _ => return Err(format!("EXEC: {}", resp::render(value))),
                }
            }
        }
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.pending.remove(&tag);
    }

    fn departed(&mut self) {
        (self.phase, self.read) = (Phase::Idle, None);
    }
}
