//! Saves, copies and reports a shard's buckets in short steps, between which the shard serves
//! requests.
//!
//! A timer starts a *pass* over the buckets that are queued at that moment. A step also handles one
//! more bucket for each change since the previous step, so that passes keep up with any load.

use base::time::Nanos;

use super::Coordinator;
use crate::managed::mail::Peer;
use crate::managed::protocol::Message;
use crate::managed::store::{Place, Recipients};
use crate::{LimitRule, Scope};

/// How often changed buckets of durable limits are saved to disk and copied to other nodes.
const SAVE_INTERVAL: Nanos = Nanos::SECOND;
/// Number of small buckets in one step of a pass.
const STEP: usize = 64;
/// Bytes of a sliding log that count as one more bucket. At most 1 MiB is thus resynced per timer
/// interval, which does not delay heartbeats.
const BYTES_PER_BUCKET: usize = 256;
/// Number of buckets that a node copies per timer interval, after the set of reachable members has
/// changed.
pub(super) const RESYNC_RATE: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Passes {
    /// Queued buckets that the running passes have yet to report, copy and save.
    reports: usize,
    copies: usize,
    saves: usize,
    next_save: Nanos,
    /// While all durable buckets are being saved: the next place of the table.
    save_all: Option<Place>,
    /// While all durable buckets are being copied: the next place of the table.
    resync: Option<Place>,
    /// Buckets that the resync may still copy in this timer interval.
    resync_allowance: usize,
    /// Operations and merges since the last step.
    changes: usize,
    /// The encoded state of the bucket in hand.
    state: Vec<u8>,
}

impl Passes {
    pub(super) fn count_change(&mut self) {
        self.changes += 1;
    }

    /// The number of buckets that each pass may handle in this step.
    pub(super) fn take_budget(&mut self) -> usize {
        STEP + std::mem::take(&mut self.changes)
    }

    /// Whether the next step is due at once.
    pub(super) fn is_running(&self) -> bool {
        self.reports + self.copies + self.saves > 0
            || self.save_all.is_some()
            || self.is_resyncing() && self.resync_allowance > 0
    }

    pub(super) fn is_resyncing(&self) -> bool {
        self.resync.is_some()
    }

    pub(super) fn restart_resync(&mut self) {
        self.resync = Some(0);
    }
}

fn weight(state_bytes: usize) -> usize {
    1 + state_bytes / BYTES_PER_BUCKET
}

impl<T: Copy> Coordinator<T> {
    /// Starts the passes that are due. Called once per timer interval.
    pub(super) fn start_passes(&mut self, now: Nanos) {
        self.passes.reports = self.store.queued().reports;
        self.passes.resync_allowance = RESYNC_RATE.div_ceil(self.partition.shards().into());
        if self.view.is_guest() || self.view.count() == 1 {
            self.passes.resync = None;
        }
        if now >= self.passes.next_save || self.view.own.is_leaving {
            // All shards save at the same time, so that one write to the disk serves them all.
            self.passes.next_save = Nanos((now.0 / SAVE_INTERVAL.0 + 1) * SAVE_INTERVAL.0);
            self.start_save();
        }
    }

    fn start_save(&mut self) {
        let queued = self.store.queued();
        (self.passes.copies, self.passes.saves) = (queued.copies, queued.saves);
    }

    /// Starts the last passes of this member. `saves_all` includes unchanged buckets, for the new
    /// process of an upgrade that has no file to load them from.
    pub(super) fn start_final_save(&mut self, saves_all: bool) {
        self.start_save();
        self.passes.reports = self.store.queued().reports;
        (self.passes.save_all, self.passes.resync) = (saves_all.then_some(0), None);
    }

    pub(super) fn step_passes(&mut self, mut budget: usize, now: Nanos) {
        // A guest saves at once, since its successor may read the usage at any moment.
        if self.view.is_guest() {
            self.start_save();
            (budget, self.passes.resync) = (usize::MAX, None);
        }
        if !self.passes.is_running() {
            return;
        }
        self.passes.reports = self.step(self.passes.reports, budget, now, Self::report_next);
        self.passes.copies = self.step(self.passes.copies, budget, now, Self::copy_next);
        self.passes.saves = self.step(self.passes.saves, budget, now, Self::save_next);
        self.step_save_all(budget, now);
        self.step_resync(budget, now);
    }

    /// Handles up to `count` queued buckets with `next`, which returns the size of each. Returns
    /// how many are left when the budget is used up.
    fn step(
        &mut self,
        mut count: usize,
        mut budget: usize,
        now: Nanos,
        next: fn(&mut Self, Nanos) -> usize,
    ) -> usize {
        while count > 0 && budget > 0 {
            budget = budget.saturating_sub(weight(next(self, now)));
            count -= 1;
        }
        count
    }

    fn copy_next(&mut self, now: Nanos) -> usize {
        self.store.next_copy().map_or(0, |(place, recipients)| self.copy(place, recipients, now))
    }

    fn save_next(&mut self, now: Nanos) -> usize {
        let place = self.store.next_save();
        place.map_or(0, |place| self.store.save(place, now, &mut self.output.saved))
    }

    fn step_save_all(&mut self, mut budget: usize, now: Nanos) {
        while let Some(place) = self.passes.save_all.filter(|_| budget > 0) {
            let rule = self.store.name(place).and_then(|name| self.policies.managed(name));
            let bytes = match rule.is_some_and(LimitRule::is_durable) {
                true => self.store.save(place, now, &mut self.output.saved),
                false => 0,
            };
            budget = budget.saturating_sub(weight(bytes));
            self.passes.save_all = self.store.place_after(place);
        }
    }

    fn step_resync(&mut self, mut budget: usize, now: Nanos) {
        while budget > 0
            && self.passes.resync_allowance > 0
            && let Some(place) = self.passes.resync
        {
            let bytes = self.copy(place, Recipients::ALL, now);
            if bytes > 0 {
                let allowance = &mut self.passes.resync_allowance;
                *allowance = allowance.saturating_sub(weight(bytes));
            }
            budget = budget.saturating_sub(weight(bytes));
            self.passes.resync = self.store.place_after(place);
        }
    }

    /// Sends a bucket to those `recipients` that keep a copy, and returns its size.
    pub(super) fn copy(&mut self, place: Place, recipients: Recipients, now: Nanos) -> usize {
        let Some(name) = self.store.name(place) else { return 0 };
        let Some(rule) = self.policies.managed(name).filter(|rule| self.is_copied(rule)) else {
            return 0;
        };
        if rule.scope == Scope::Node && !self.transitions.is_rescoped(rule) {
            return 0;
        }
        let (state, outbox) = (&mut self.passes.state, &mut self.output.outbox);
        state.clear();
        self.store.encode(place, now, state);
        let send = |member| {
            if !state.is_empty() && recipients.include(member) {
                outbox.send(self.shard, Peer::Member(member), Message::Copy(name, state));
            }
        };
        match rule.scope {
            Scope::Strict => self.view.replicas(name).for_each(send),
            Scope::Node | Scope::Eventual => self.view.reachable().map(|it| it.id).for_each(send),
        }
        state.len()
    }

    pub(super) fn respond_with_copy(&mut self, to: Peer, name: &[u8], now: Nanos) {
        let state = &mut self.passes.state;
        state.clear();
        if let Some(place) = self.store.find(name) {
            self.store.encode(place, now, state);
        }
        if !state.is_empty() {
            self.output.outbox.send(self.shard, to, Message::Copy(name, state));
        }
    }
}
