//! Delay as a part of health: stalled disks and slow replicas.
//!
//! Every verdict compares a node with its peers, so that nodes which are equally slow stay as they
//! are. A verdict only makes the primary propose a change. It never lets a reply pass a replica.
//!
//! ```text
//! in sync --slow for most of 5 s, or disk stalled--> probation --fast for 5 s, after a backoff--> in sync
//! ```

mod disk;
mod pace;
mod timeline;

use std::collections::BTreeMap;

use base::link::MemberId;
use base::replica_map::SlowNodes;
use base::time::Nanos;

use super::context::Context;
use super::feed::Feed;
use super::log::Offset;
use super::message::Ack;
use super::{HEARTBEAT_INTERVAL, millis};
pub use disk::{DISK_STALL_TIME, DiskLatency};
pub(super) use disk::{exceeds_stall_time, has_stalled, is_stalled, should_yield_takeover};
use pace::{Pace, SAMPLE_INTERVAL};
use timeline::Timeline;

/// Delay below which no replica is slow.
const MIN_SLOW_DELAY: Nanos = millis(100);
/// How many times the delay of the fastest other replica a slow replica has.
const SLOW_RATIO: u64 = 10;
/// Number of working copies, including the primary's, that delay never reduces a set below.
pub(super) const MIN_COPIES: usize = 2;
/// Age of its oldest unsynced batch below which the disk of an older release counts as healthy. It
/// covers the sync interval of `everysec` and the interval of status messages.
const MAX_HEALTHY_SYNC_LAG: Nanos = millis(1_000);

/// The primary's measurement of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaDelay {
    /// The replica's node.
    pub node: MemberId,
    /// Age of the oldest batch that the replica has not confirmed; 0 if it has all.
    pub delay: Nanos,
    /// Whether the replica is slow, or has been and has not proved its speed since.
    pub is_slow: bool,
}

/// The primary's record of how fast its replicas are.
#[derive(Debug, Default)]
pub(super) struct Delays {
    timeline: Timeline,
    replicas: BTreeMap<MemberId, Pace>,
    next_sample: Nanos,
}

type Feeds = BTreeMap<MemberId, Feed>;

impl Delays {
    /// Measures an acknowledgement, before `feed` receives it.
    pub(super) fn receive(&mut self, node: MemberId, feed: &Feed, ack: &Ack, now: Nanos) {
        let Some(pace) = self.replicas.get_mut(&node) else { return };
        if let Some(before) = feed.confirmed.filter(|before| ack.confirmed > Some(*before)) {
            pace.confirmation = self.timeline.age_after(before, now);
        }
        if ack.heartbeat > feed.ack.heartbeat {
            pace.round_trip = now.since(ack.heartbeat);
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context, feeds: &Feeds) {
        self.timeline.extend(cx.log.end(), cx.now);
        if cx.now < self.next_sample {
            return;
        }
        // After a pause of this process, the missed samples are not made up for.
        let is_late = cx.now.since(self.next_sample) >= SAMPLE_INTERVAL;
        self.next_sample = if is_late { cx.now } else { self.next_sample }.after(SAMPLE_INTERVAL);
        self.replicas.retain(|node, _| cx.view.set.has(*node));
        for (&node, feed) in feeds {
            if cx.view.set.has(node) {
                self.sample(cx, node, feed, feeds);
            }
        }
    }

    fn sample(&mut self, cx: &mut Context, node: MemberId, feed: &Feed, feeds: &Feeds) {
        let others = feeds.iter().filter(|(other, _)| **other != node);
        let fastest = others.filter_map(|(other, feed)| self.latency(*other, feed, cx.now)).min();
        // A lone replica is only excused by a disk that is no slower than the primary's.
        let shared_disk_delay = disk::latency_of(cx, node).map(|it| it.recent);
        let reference = fastest.or(shared_disk_delay.map(|it| it.min(cx.local.disk.recent)));
        let limit = Nanos(reference.unwrap_or_default().0.saturating_mul(SLOW_RATIO));
        let (age, latency) = (self.age(feed, cx.now), self.latency(node, feed, cx.now));
        let is_listed = cx.view.set.is_in_sync(node, feed.ack.incarnation);
        let pace = self.replicas.entry(node).or_default();
        // The batch of a lone client is younger than the replica's delay for most of its wait.
        let age = if age > Nanos(0) { age.max(pace.confirmation) } else { age };
        if pace.is_on_probation() {
            // Without writes, only the heartbeats show how fast the replica is.
            let silence = cx.now.since(feed.ack.heartbeat.after(HEARTBEAT_INTERVAL));
            let delay = age.max(pace.round_trip).max(silence.since(SAMPLE_INTERVAL));
            let is_slow = |latency: Nanos| delay > MIN_SLOW_DELAY && latency.max(delay) > limit;
            let is_fast = !latency.is_none_or(is_slow) && !has_stalled(cx, node);
            let has_left = pace.sample_probation(is_fast, is_listed, cx.now);
            cx.counters.slow_removals += u64::from(has_left);
            return;
        }
        // A replica that catches up is behind without being slow.
        let is_awaited = is_listed || feed.joining_at.is_some();
        let is_slow = is_awaited && age > MIN_SLOW_DELAY && latency.is_some_and(|it| it > limit);
        pace.sample(is_slow, fastest.is_some());
        if pace.is_mostly_slow() && fastest.is_some() || is_stalled(cx, node) {
            pace.begin_probation(is_listed, cx.now);
        }
    }

    fn age(&self, feed: &Feed, now: Nanos) -> Nanos {
        feed.confirmed.map_or(Nanos(0), |offset| self.timeline.age_after(offset, now))
    }

    /// How long a replica currently takes to confirm a batch; `None` unless it gets the stream.
    fn latency(&self, node: MemberId, feed: &Feed, now: Nanos) -> Option<Nanos> {
        let pace = self.replicas.get(&node)?;
        let is_live = feed.is_streaming() && feed.confirmed.is_some() && !feed.is_silent(now);
        is_live.then(|| self.age(feed, now).max(pace.confirmation).max(pace.round_trip))
    }

    /// The round trip of the last heartbeat to the most distant in-sync replica.
    pub(super) fn longest_round_trip(&self, cx: &Context) -> Nanos {
        let paces = cx.view.set.in_sync.keys().filter_map(|node| self.replicas.get(node));
        paces.map(|pace| pace.round_trip).max().unwrap_or_default()
    }

    /// Whether the primary should do without the replica on `node` where it can.
    pub(super) fn is_avoided(&self, cx: &Context, node: MemberId) -> bool {
        cx.view.spec.slow_nodes == SlowNodes::Avoid
            && self.replicas.get(&node).is_some_and(Pace::is_on_probation)
    }

    /// The replicas that should not be in sync: those on probation or with a stalled disk, except
    /// for the best ones that the set needs for [`MIN_COPIES`] working copies.
    pub(super) fn excluded(&self, cx: &Context, feeds: &Feeds) -> Vec<MemberId> {
        let is_listed = |node, feed: &Feed| cx.view.set.is_in_sync(node, feed.ack.incarnation);
        // A primary that has handed over for its disk would join before its probation begins.
        let must_not_join = |node, feed: &Feed| {
            cx.view.spec.slow_nodes == SlowNodes::Avoid
                && !is_listed(node, feed)
                && disk::may_be_stalled(cx, node)
        };
        let mut avoided: Vec<_> = feeds
            .iter()
            .filter(|(node, feed)| self.is_avoided(cx, **node) || must_not_join(**node, feed))
            .collect();
        if avoided.is_empty() {
            return Vec::new();
        }
        let is_good = |(node, feed): &(&MemberId, &Feed)| {
            is_listed(**node, feed) && feed.is_working(cx) && !self.is_avoided(cx, **node)
        };
        let mut copies = 1 + feeds.iter().filter(is_good).count();
        // A stalled primary needs that many other copies to hand over.
        let wanted = MIN_COPIES + usize::from(is_stalled(cx, cx.me));
        avoided.sort_by_key(|(node, feed)| (is_stalled(cx, **node), !is_listed(**node, feed)));
        avoided.retain(|(node, feed)| {
            let limit = if is_stalled(cx, **node) { MIN_COPIES } else { wanted };
            let is_needed = copies < limit && feed.is_working(cx);
            copies += usize::from(is_needed);
            !is_needed
        });
        avoided.into_iter().map(|(node, _)| *node).collect()
    }

    /// Whether the replica on `node` may get a full resync now. A slow replica loses the race with
    /// the backlog again and again, and one with a stalled disk would lose its copy for nothing.
    pub(super) fn may_resync(&self, cx: &Context, node: MemberId, excluded: &[MemberId]) -> bool {
        let has_waited = self.replicas.get(&node).is_none_or(|pace| pace.has_waited(cx.now));
        !excluded.contains(&node) || has_waited && !is_stalled(cx, node)
    }

    pub(super) fn record_resync(&mut self, node: MemberId, now: Nanos) {
        if let Some(pace) = self.replicas.get_mut(&node) {
            pace.prolong_probation(now);
        }
    }

    /// Whether this primary's disk is stalled, and that of the replica on `node` is healthy.
    pub(super) fn has_better_disk(&self, cx: &Context, node: MemberId) -> bool {
        let Some(status) = cx.peers.status(node, cx.now) else { return false };
        let own = cx.local.disk.pending;
        // An older release reports only how far it has synced.
        let keeps_up = |durable: Offset| {
            Some(durable) > cx.local.durable
                && self.timeline.age_after(durable, cx.now) < MAX_HEALTHY_SYNC_LAG
        };
        match status.disk {
            Some(peer) => disk::is_stall(own, peer),
            None => own >= DISK_STALL_TIME && status.durable.is_some_and(keeps_up),
        }
    }

    /// The measurements of the replicas that respond.
    pub(super) fn report(&self, feeds: &Feeds, now: Nanos) -> Vec<ReplicaDelay> {
        let report = |(&node, pace): (&MemberId, &Pace)| {
            let feed = feeds.get(&node).filter(|feed| !feed.is_silent(now))?;
            let is_slow = pace.is_on_probation() || pace.is_mostly_slow();
            Some(ReplicaDelay { node, delay: self.age(feed, now), is_slow })
        };
        self.replicas.iter().filter_map(report).collect()
    }
}
