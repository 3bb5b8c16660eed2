//! Handles clients while hash slots move to another node: commands are held, drained, and then
//! redirected.
//!
//! A shard applies a new slot plan (the slots to serve, hold back or discard) in two steps. It
//! waits for the operations that its clients began earlier. Then it locks the slots for a moment,
//! so that no script or transaction is halfway through them.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::{ConnKey, Driver};
use replication::SlotPlan;
use shards::command::script_redirect;
use shards::session::Session;
use shards::slot_routing::ClusterTopology;
use shards::stripes::StripeSet;
use store::lock_table::{OpId, SlotSet};

use crate::resp_server::RespServer;
use crate::resp_server::conn::Reason;
use crate::resp_server::cross_shard::in_flight::CrossShard;
use crate::shard::Context;

/// This shard's progress in applying the latest [`SlotPlan`], which says which hash slots to serve,
/// hold back or discard.
#[derive(Default)]
pub(in crate::resp_server) struct SlotChange {
    /// A copy of the Redis Cluster topology, for rewriting the redirects in replies from other
    /// shards.
    topology: Option<Arc<ClusterTopology>>,
    /// The hash slots whose commands were executed or held back, rather than redirected, as of the
    /// last routing change.
    kept: StripeSet,
    generation: u64,
    plan: SlotPlan,
    /// ID of the first multi-shard operation started since the latest change of hash slot
    /// ownership. Operations with lower IDs began before it.
    first_new_operation: u64,
    /// The pending request to lock the hash slots affected by the latest ownership change.
    lock: Option<OpId>,
    /// Lock requests for superseded changes of hash slot ownership. They are released as soon as
    /// they are granted.
    outdated_locks: Vec<OpId>,
    is_reached: bool,
}

impl SlotChange {
    /// Rewrites an error from another shard for its client, if the error is a redirect.
    #[cold]
    pub(in crate::resp_server) fn redirect_for(
        &self,
        error: &[u8],
        session: &Session,
    ) -> Option<Vec<u8>> {
        let marked = script_redirect(error).filter(|_| !session.is_proxy_link());
        let plain = marked.map(|text| [b"-", text, b"\r\n"].concat());
        let error = plain.as_deref().unwrap_or(error);
        self.topology.as_ref().and_then(|topology| topology.readdress(error, session)).or(plain)
    }
}

impl RespServer {
    /// Handles a change of the shard's slot routing.
    pub(crate) fn routing_changed<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let routing = cx.shard.routing.as_ref();
        self.slots.topology = routing.map(|routing| routing.topology.clone());
        let (admitted, held) =
            routing.map_or((StripeSet::ALL, StripeSet::EMPTY), |it| (it.admitted, it.held));
        if !held.is_empty() || cx.shard.replica.is_some() {
            // Held commands and a replica's reads wait as on a node of several shards.
            self.cross.get_or_insert_with(|| CrossShard::new(cx.shard.id, cx.now));
        }
        if let Some(cross) = &mut self.cross {
            for conn in self.conns.iter_mut().filter(|conn| conn.postponed) {
                conn.make_runnable(&mut cross.runnable);
            }
        }
        let lost = std::mem::replace(&mut self.slots.kept, admitted | held) - (admitted | held);
        if lost.is_empty() {
            return;
        }
        cx.shard.invalidate_client_caches();
        for conn in self.conns.iter_mut() {
            if cx.shard.end_moved_subscriptions(&mut conn.session, &mut conn.reply) {
                conn.send.enlist(conn.key, &mut self.dirty);
            }
        }
    }

    /// Takes the next step in applying a change of the hash slots that this node serves. Returns
    /// `true` once this shard has applied it.
    pub(crate) fn follow_slot_plan<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        generation: u64,
        plan: SlotPlan,
    ) -> bool {
        if std::mem::replace(&mut self.slots.generation, generation) != generation {
            self.begin_slot_plan(cx, plan);
        }
        if self.slots.is_reached || self.slots.lock.is_some() {
            return self.slots.is_reached;
        }
        let executed = cx.shard.routing.as_ref().map_or(StripeSet::ALL, |routing| routing.executed);
        let locked = plan.held | (executed - plan.executed);
        if let Some(cross) = self.cross.as_mut().filter(|_| !locked.is_empty()) {
            if cross.has_operation_before(self.slots.first_new_operation) {
                return false;
            }
            let slots = locked.slots(&cx.shard.partition.slots(cx.shard.id)).collect();
            if let Some(slots) = SlotSet::new(slots).filter(|_| !cross.home.is_idle()) {
                let op = cross.next_op();
                if !cross.home.lock(op, slots) {
                    self.slots.lock = Some(op);
                    return false;
                }
                cross.home.release(op);
            }
        }
        self.reach_slot_plan(cx);
        true
    }

    fn begin_slot_plan<D: Driver>(&mut self, cx: &mut Context<'_, D>, plan: SlotPlan) {
        let change = &mut self.slots;
        change.outdated_locks.extend(change.lock.take());
        change.first_new_operation = self.cross.as_ref().map_or(0, |cross| cross.next_operation);
        (change.plan, change.is_reached) = (plan, false);
        // These commands blocked before the cache was sharded, and would be retried without
        // admission.
        let across = self
            .cross
            .iter()
            .filter(|_| cx.shard.is_sharded())
            .flat_map(|cross| cross.waits.keys());
        for key in across.copied().collect::<Vec<ConnKey>>() {
            self.drain_client(cx, key, Reason::Failover);
        }
    }

    /// Handles a granted lock if it was requested for a change of hash slot ownership. The caller
    /// releases the lock.
    pub(in crate::resp_server) fn slot_lock_granted<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        op: OpId,
    ) -> bool {
        if self.slots.lock.take_if(|lock| *lock == op).is_some() {
            self.reach_slot_plan(cx);
            return true;
        }
        self.slots.outdated_locks.extract_if(.., |lock| *lock == op).count() > 0
    }

    fn reach_slot_plan<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.slots.is_reached = true;
        let (executed, Some(routing)) = (self.slots.plan.executed, &mut cx.shard.routing) else {
            return;
        };
        let lost = std::mem::replace(&mut routing.executed, executed) - executed;
        cx.shard.store.hide(StripeSet::ALL - executed);
        if !lost.is_empty() {
            self.blocking().redirect_blocked(cx);
        }
    }
}
