//! A shard's part in a sharded cache: it applies changes of hash slot ownership, and imports and
//! discards keys.

#![forbid(unsafe_code)]

use std::sync::atomic::Ordering;

use driver::{Driver, Wait};
use shards::command::{Availability, ImportError, READ_ONLY, Shard};
use shards::ids::SlotId;
use shards::slot_routing::SlotRouting;
use shards::stripes::StripeSet;
use shards::time::Now;

use super::CacheServer;
use super::member::ShardMember;
use crate::replication::port::{Mode, Route, SlotDirective};

/// Maximum number of keys removed, or empty slots visited, per event loop iteration: about 50 us.
const DISCARD_BUDGET: usize = 256;
/// Polling interval in nanoseconds while a change of hash slot ownership waits for a lock, an RDB
/// dump or the disk.
const RETRY_NS: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct ShardSlots {
    directive: Option<SlotDirective>,
    /// The version number of the last hash slot update from the replication thread that the shard
    /// has fully applied.
    settled: u64,
    /// Hash slots that the node no longer owns and that may still have keys to delete, starting at
    /// `cursor`.
    dirty: StripeSet,
    cursor: u16,
    /// Whether the last step of deleting the keys of hash slots that the node no longer owns had to
    /// wait.
    is_paused: bool,
}

impl ShardSlots {
    /// Starts applying a hash slot update from the replication thread. Commands already admitted
    /// may use their slots until the update is fully applied.
    pub(super) fn direct(
        &mut self,
        directive: Option<SlotDirective>,
        route: Route,
        shard: &mut Shard,
    ) {
        let discarded = |it: &Option<SlotDirective>| {
            it.as_ref().map_or(StripeSet::EMPTY, |it| it.plan.discarded)
        };
        let (old, new) = (discarded(&self.directive), discarded(&directive));
        self.dirty = (self.dirty | (new - old)) & new;
        if !(new - old).is_empty() {
            self.cursor = 0;
        }
        let before = shard.routing.take().map(|routing| (routing.executed, routing.published));
        let (executed, published) = before.unwrap_or((StripeSet::ALL, Vec::new()));
        shard.routing =
            directive.as_ref().map(|SlotDirective { admitted, held, topology, .. }| {
                let (topology, is_primary) = (topology.clone(), route == Route::Local);
                Box::new(SlotRouting {
                    topology,
                    admitted: *admitted,
                    held: *held,
                    executed,
                    is_primary,
                    published,
                })
            });
        if directive.is_none() {
            shard.store.hide(StripeSet::EMPTY);
        }
        self.directive = directive;
    }

    /// Whether the node routes commands by hash slot, as part of a sharded cache. It then redirects
    /// its clients while it is not a primary.
    pub(super) fn is_routing(&self) -> bool {
        self.directive.is_some()
    }

    /// Whether a hash slot migration needs the journal to be synced now, rather than at its next
    /// regular sync.
    pub(super) fn needs_sync(&self) -> bool {
        self.directive.as_ref().is_some_and(|directive| directive.plan.needs_sync)
    }

    /// Whether the shard has applied the latest change of hash slot ownership, and deleted the keys
    /// of the slots that it gave up.
    pub(super) fn is_idle(&self) -> bool {
        self.is_settled() && self.dirty.is_empty()
    }

    fn is_settled(&self) -> bool {
        self.directive.as_ref().is_none_or(|directive| directive.generation == self.settled)
    }

    /// Deletes a batch of keys from hash slots that the node no longer owns. Pauses while the
    /// journal lags (`is_behind`), or while an RDB dump in progress may still need the keys.
    fn discard(&mut self, shard: &mut Shard, is_behind: bool) {
        self.is_paused = is_behind || shard.store.has_dumps();
        let own = shard.partition.slots(shard.id);
        let first = SlotId::new(self.cursor).map_or(*own.end(), |slot| slot.max(*own.start()));
        let mut budget = DISCARD_BUDGET;
        for slot in self.dirty.slots(&(first..=*own.end())) {
            self.cursor = slot.get();
            let keys = shard.store.slot_len(slot);
            if budget == 0 || keys > 0 && (self.is_paused || !shard.store.drop_slot(slot, budget)) {
                return;
            }
            budget = budget.saturating_sub(keys.max(1));
        }
        self.dirty = StripeSet::EMPTY;
    }

    pub(super) fn wait(&self, wait: Wait) -> Wait {
        match self.dirty.is_empty() {
            _ if !self.is_settled() || self.needs_sync() => wait.at_most(RETRY_NS),
            true => wait,
            false if self.is_paused => wait.at_most(RETRY_NS),
            false => Wait::Poll,
        }
    }
}

impl ShardMember {
    /// Stores the encoded keys of hash slots that are migrating to this node.
    pub(super) fn import(&self, records: &[u8], shard: &mut Shard, now: Now) {
        let flags = self.port.flags();
        match (self.mode == Mode::Primary).then(|| shard.import(records, now)) {
            Some(Ok(())) => return,
            Some(Err(ImportError::Full)) => flags.import_is_full.store(true, Ordering::Release),
            Some(Err(ImportError::Load(_))) | None => {
                flags.import_has_failed.store(true, Ordering::Release)
            }
        }
        self.port.shared.notify_thread();
    }
}

impl CacheServer {
    /// Makes progress on the latest change of hash slot ownership, and reports it to the
    /// replication thread.
    pub(super) fn follow_slots(&mut self, driver: &mut impl Driver) {
        let Some(member) = &self.commit.member else { return };
        let flags = member.port.flags();
        // A blocked replica infers deletions from this, so requests and empty tables do not count.
        let key_bytes = if self.shard.store.has_keys() { self.shard.memory_for_limit() } else { 0 };
        flags.used_bytes.store(key_bytes, Ordering::Relaxed);
        flags.has_dumps.store(self.shard.store.has_dumps(), Ordering::Relaxed);
        let Some(directive) = &member.slots.directive else { return };
        let (generation, plan, was_settled) =
            (directive.generation, directive.plan, member.slots.is_settled());
        if member.route != Route::Local {
            self.shard.availability = Availability::NoWrites(READ_ONLY);
        }
        if was_settled && member.slots.dirty.is_empty() {
            return;
        }
        let (mut cx, protocols) = self.split(driver);
        if !was_settled && !protocols.follow_slot_plan(&mut cx, generation, plan) {
            return;
        }
        let is_behind = cx.is_journal_behind();
        cx.commit.member.iter_mut().for_each(|member| member.slots.discard(cx.shard, is_behind));
        // The thread takes the node's last batch as the end of all that came before.
        cx.end_batch();
        let Some(member) = &mut self.commit.member else { return };
        let (flags, is_clean) = (member.port.flags(), member.slots.dirty.is_empty());
        flags.is_clean.store(is_clean, Ordering::Release);
        flags.slots_settled.store(generation, Ordering::Release);
        member.slots.settled = generation;
        if is_clean || !was_settled {
            member.port.shared.notify_thread();
        }
    }
}
