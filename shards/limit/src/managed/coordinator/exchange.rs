//! Exchanges the buckets of shared limits with other clusters.
//!
//! A home sends the state of a changed bucket, with its ledger. The other cluster's home merges it,
//! and confirms with its own state: whoever lowers its reserve has then learnt the other's usage.
//! Merges are idempotent, so after any loss the shard just sends all unconfirmed buckets again.

use base::time::{Nanos, Now};

use super::Coordinator;
use super::passes::RESYNC_RATE;
use crate::managed::mail::Peer;
use crate::managed::protocol::{Message, SharedState};
use crate::managed::store::{Place, Recipients};

/// The buckets that a walk through the table sends again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resend {
    Unconfirmed,
    /// Confirmed buckets, too: the other cluster may have been rebuilt, or have dropped the limit.
    All,
}

#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Queued buckets that may still be sent in this timer interval.
    changed: usize,
    /// While the table is searched for buckets to send again: the next place.
    walk: Option<(Place, Resend)>,
    /// The walk that must follow the current one.
    next_walk: Option<Resend>,
    /// Buckets that the walk may still send in this timer interval.
    walk_allowance: usize,
    /// Whether a confirmation has arrived since the waiting requests were last tried.
    pub(super) has_news: bool,
    name: Vec<u8>,
    state: Vec<u8>,
}

impl Exchange {
    pub(super) fn is_running(&self) -> bool {
        self.changed > 0 || self.walk.is_some() && self.walk_allowance > 0
    }

    pub(super) fn is_walking(&self) -> bool {
        self.walk.is_some() || self.next_walk.is_some()
    }

    /// Schedules a walk that sends these buckets again.
    pub(super) fn repeat(&mut self, buckets: Resend) {
        self.next_walk = self.next_walk.max(Some(buckets));
    }
}

impl<T: Copy> Coordinator<T> {
    /// Called once per timer interval.
    pub(super) fn start_exchange(&mut self) {
        let (exchange, rate) =
            (&mut self.exchange, RESYNC_RATE.div_ceil(self.partition.shards().into()));
        (exchange.changed, exchange.walk_allowance) = (self.store.queued().shares.min(rate), rate);
        if exchange.walk.is_none()
            && let Some(buckets) = exchange.next_walk.take()
        {
            exchange.walk = (!self.shared.is_empty()).then_some((0, buckets));
        }
    }

    pub(super) fn step_exchange(&mut self, budget: usize, now: Now) {
        for _ in 0..budget.min(self.exchange.changed) {
            self.exchange.changed -= 1;
            if let Some(place) = self.store.next_share() {
                self.share(place, now);
            }
        }
        for _ in 0..budget {
            let walk = self.exchange.walk.filter(|_| self.exchange.walk_allowance > 0);
            let Some((place, buckets)) = walk else { return };
            if buckets == Resend::All {
                self.store.request_confirmation(place);
            }
            // The copy that a replica keeps is its home's concern.
            let is_home = |name| self.view.home(name) == self.view.own.id;
            if self.store.has_share(place) || self.store.name(place).is_some_and(is_home) {
                self.exchange.walk_allowance -= usize::from(self.share(place, now));
            }
            self.exchange.walk = self.store.place_after(place).map(|next| (next, buckets));
        }
    }

    /// Sends a bucket to the clusters that have yet to confirm it. Returns whether there was one.
    fn share(&mut self, place: Place, now: Now) -> bool {
        let Exchange { name, state, .. } = &mut self.exchange;
        name.clear();
        name.extend_from_slice(self.store.name(place).unwrap_or_default());
        let rule = self.policies.managed(name).filter(|rule| self.store.sums(rule));
        let Some((rule, partners)) = rule.and_then(|rule| Some((rule, self.shared.of(rule)?)))
        else {
            return false;
        };
        state.clear();
        self.store.encode(place, now.mono, state);
        let mut is_sent = false;
        for cluster in partners.responsive() {
            let sharing = (rule, &partners.counted[..]);
            let Some(mark) = self.store.unconfirmed_mark(sharing, name, cluster, now) else {
                continue;
            };
            let max_transit = self.view.cluster(cluster).map_or(Nanos(0), |it| it.round_trip);
            let shared =
                SharedState { call: 0, mark, wall_us: now.wall_us, max_transit, name, state };
            self.output.outbox.send(self.shard, Peer::Cluster(cluster), Message::Share(shared));
            is_sent = true;
        }
        is_sent
    }

    /// Merges another cluster's state. Returns `false` if this shard cannot speak for the bucket.
    fn merge_shared(&mut self, shared: SharedState<'_>, now: Now) -> bool {
        let rule = self.policies.managed(shared.name).filter(|rule| self.store.sums(rule));
        let Some((rule, partners)) = rule.and_then(|rule| Some((rule, self.shared.of(rule)?)))
        else {
            return false;
        };
        self.passes.count_change();
        self.store.merge_shared((rule, &partners.counted), shared, now);
        if self.view.count() > 1 && self.is_copied(rule) {
            self.store.queue_copy(shared.name, Recipients::ALL);
        }
        !self.transitions.awaits_copies(rule, now.mono)
    }

    pub(super) fn receive_share(&mut self, from: Peer, shared: SharedState<'_>, now: Now) {
        if !self.merge_shared(shared, now) {
            return;
        }
        let state = &mut self.exchange.state;
        state.clear();
        if let Some(place) = self.store.find(shared.name) {
            self.store.encode(place, now.mono, state);
        }
        let own = SharedState { wall_us: now.wall_us, state, ..shared };
        self.output.outbox.send(self.shard, from, Message::Confirm(own));
    }

    pub(super) fn receive_confirmation(&mut self, from: Peer, shared: SharedState<'_>, now: Now) {
        if let Peer::Cluster(cluster) = from {
            self.merge_shared(shared, now);
            self.store.confirm(shared.name, cluster, shared.mark);
            self.exchange.has_news = true;
        }
    }
}
