//! Rate limit checks from the proxies of other shards, for buckets that this shard owns.
//!
//! A transaction or script that uses a bucket locks its slot. A check then requests that slot like a
//! single command, and its reply leaves as a message instead of in the batch.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use driver::Driver;
use limit::{CheckReply, RemoteCheck};
use shards::command::LimitChecker;
use shards::ids::ShardId;
use store::lock_table::{OpId, SlotSet};

use super::in_flight::{BusyScript, CrossShard, is_busy_with};
use crate::resp_server::RespServer;
use crate::shard::Context;
use crate::shard::message::{CommandBatch, Message};

/// A limit check that waits for the lock of its bucket's slot.
struct WaitingCheck {
    from: ShardId,
    name: Box<[u8]>,
    check: RemoteCheck,
}

/// Decides limit checks, and holds those that wait for a lock.
#[derive(Default)]
pub(in crate::resp_server) struct LimitChecks {
    checker: LimitChecker,
    /// By their lock request. Each is an open request of a proxy, which bounds them.
    waiting: BTreeMap<OpId, WaitingCheck>,
}

impl LimitChecks {
    /// Number of waiting checks.
    pub(in crate::resp_server) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Decides the check whose lock request `op` was granted, if any. The caller releases the lock.
    pub(super) fn granted<D: Driver>(&mut self, cx: &mut Context<'_, D>, op: OpId) {
        let Some(waiting) = self.waiting.remove(&op) else { return };

        let reply = self.decide(cx, &waiting.name, &waiting.check);
        send_reply(cx, waiting.from, reply);
    }

    /// Rejects one check that waits for a busy script. Returns its lock request, which the caller
    /// cancels.
    pub(in crate::resp_server) fn reject_one<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        busy: &[BusyScript],
    ) -> Option<OpId> {
        if busy.is_empty() {
            return None;
        }
        let (&op, _) = self.waiting.iter().find(|(_, it)| is_busy_with(busy, it.check.at.slot))?;
        let waiting = self.waiting.remove(&op)?;

        let reply = reject_as_busy(cx, &waiting.check);
        send_reply(cx, waiting.from, reply);
        Some(op)
    }

    #[inline]
    fn decide<D: Driver>(
        &self,
        cx: &mut Context<'_, D>,
        name: &[u8],
        check: &RemoteCheck,
    ) -> CheckReply {
        self.checker.decide(cx.shard, name, check, cx.now, || cx.driver.monotonic())
    }
}

impl RespServer {
    /// Answers the limit checks of another shard's batch, except those that have to wait.
    pub(crate) fn answer_limit_checks<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        from: ShardId,
        batch: &mut CommandBatch,
    ) {
        // A check must not overtake an operation that its sender has seen in the log.
        self.catch_up(cx);
        let Some(cross) = &mut self.cross else { return };
        self.requests += batch.checks().count() as u64;

        batch.checks().for_each(|check| cx.shard.limiter.prefetch_entry(check.at));
        batch.checks().for_each(|check| cx.shard.limiter.prefetch_bucket(check.at));

        batch.answer_checks(|name, check| {
            let slot = check.at.slot;
            if cross.home.is_idle() || !cross.home.is_locked(slot) {
                Some(cross.limit_checks.decide(cx, name, check))
            } else if cross.is_busy_with(slot) {
                Some(reject_as_busy(cx, check))
            } else {
                wait_for_slot(cross, from, name, *check);
                None
            }
        });
    }
}

#[cold]
fn wait_for_slot(cross: &mut CrossShard, from: ShardId, name: &[u8], check: RemoteCheck) {
    let op = cross.next_op();
    let slots = SlotSet::new(vec![check.at.slot]).expect("one slot");
    let is_granted = cross.home.lock(op, slots);
    debug_assert!(!is_granted, "the slot is locked");

    let waiting = WaitingCheck { from, name: name.into(), check };
    cross.limit_checks.waiting.insert(op, waiting);
}

fn reject_as_busy<D>(cx: &Context<'_, D>, check: &RemoteCheck) -> CheckReply {
    cx.shard.stats.refused_busy.add(1);
    CheckReply { id: check.id, decision: None }
}

fn send_reply<D>(cx: &mut Context<'_, D>, to: ShardId, reply: CheckReply) {
    if let Some(mesh) = &mut cx.mesh {
        mesh.post(to, Message::LimitChecked(reply));
    }
}
