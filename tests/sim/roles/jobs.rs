//! Workers that block on queues, and kill other connections. No job is delivered twice, and each missing
//! job needs a pop whose connection has ended before its reply.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::super::world::World;
use super::read_at_rest;

const QUEUES: usize = 3;

#[derive(Default)]
struct Ledger {
    acknowledged: BTreeSet<Vec<u8>>,
    delivered: BTreeSet<Vec<u8>>,
    /// Number of pops that got no reply.
    lost_pops: usize,
}

impl Ledger {
    fn deliver(&mut self, job: &Value) -> Result<(), String> {
        match job {
            Value::Bulk(name) if self.delivered.insert(name.clone()) => Ok(()),
            _ => Err(format!("{} is no job, or exists twice", resp::render(job))),
        }
    }
}

/// The jobs of all workers.
#[derive(Clone, Default)]
pub struct Jobs(Rc<RefCell<Ledger>>);

impl Jobs {
    /// Accounts for each acknowledged job, and returns the number of pops that got no reply.
    pub fn check(&self, world: &mut World<'_>) -> Result<usize, String> {
        let queues = read_at_rest(world, (0..QUEUES).map(|it| format!("LRANGE jobs:{it} 0 -1")))?;
        let mut ledger = self.0.borrow_mut();
        for job in queues.iter().flat_map(Value::items) {
            ledger.deliver(job)?;
        }

        let missing = ledger.acknowledged.difference(&ledger.delivered).count();
        if missing > ledger.lost_pops {
            return Err(format!("{missing} jobs are missing after {} lost pops", ledger.lost_pops));
        }
        Ok(ledger.lost_pops)
    }
}

enum Pending {
    Push(String),
    Pop,
    Kill,
}

/// A client workload that pushes and pops jobs, and now and then kills another client.
pub struct Worker {
    jobs: Jobs,
    tag: u32,
    pending: BTreeMap<u32, Pending>,
}

impl Worker {
    pub fn new(jobs: Jobs) -> Self {
        Self { jobs, tag: 0, pending: BTreeMap::new() }
    }

    fn request(&mut self, words: &str, pending: Pending) -> Request {
        self.tag += 1;
        self.pending.insert(self.tag, pending);
        Request::of(self.tag, words)
    }

    fn push(&mut self, cx: &mut RoleContext<'_>) -> Request {
        let job = format!("{}.{}", cx.client, self.tag);
        let words = format!("RPUSH jobs:{} {job}", cx.rng.below(QUEUES));
        self.request(&words, Pending::Push(job))
    }

    fn pop(&mut self, cx: &mut RoleContext<'_>) -> Request {
        let first = cx.rng.below(QUEUES);
        let count = cx.rng.between(1, 2);
        let keys: Vec<_> =
            (first..first + count).map(|it| format!("jobs:{}", it % QUEUES)).collect();

        let seconds = *cx.rng.pick(&["0.001", "0.05", "0.5"]);
        self.request(&format!("BLPOP {} {seconds}", keys.join(" ")), Pending::Pop)
    }

    fn kill(&mut self, cx: &mut RoleContext<'_>) -> Option<Request> {
        let others = cx.checks.ids.iter().filter(|(_, client)| **client != cx.client);
        let ids: Vec<i64> = others.map(|(id, _)| *id).collect();
        if ids.is_empty() {
            return None;
        }

        let id = *cx.rng.pick(&ids);
        cx.checks.killed.insert(id);
        Some(self.request(&format!("CLIENT KILL ID {id}"), Pending::Kill))
    }
}

impl Role for Worker {
    fn name(&self) -> &'static str {
        "worker"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        match cx.rng.below(20) {
            0 => self.kill(cx).into_iter().chain([self.push(cx)]).collect(),
            1..4 => vec![self.push(cx), self.push(cx)],
            4..7 => vec![self.push(cx)],
            _ => vec![self.pop(cx)],
        }
    }

    fn answered(&mut self, _: &mut RoleContext<'_>, tag: u32, value: &Value) -> Result<(), String> {
        let mut ledger = self.jobs.0.borrow_mut();

        match (self.pending.remove(&tag), value) {
            (Some(Pending::Push(job)), Value::Int(_)) => _ = ledger.acknowledged.insert(job.into()),
            (Some(Pending::Pop), Value::Array(items)) if items.len() == 2 => {
                ledger.deliver(&items[1])?
            }
            (Some(Pending::Pop), Value::NullArray | Value::Null) => {}
            (Some(Pending::Kill), Value::Int(_)) => {}
            _ => return Err(format!("unexpected reply {}", resp::render(value))),
        }
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        if let Some(Pending::Pop) = self.pending.remove(&tag) {
            self.jobs.0.borrow_mut().lost_pops += 1;
        }
    }

    fn is_patient(&self) -> bool {
        true
    }
}
