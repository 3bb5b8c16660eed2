//! A shard's idle backend connections and in-flight request counts, by node-wide endpoint number
//! (slot).
//!
//! Connections are reused in LIFO order: the most recently used one is the least likely to have
//! been closed by the backend, and surplus ones time out.

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::ids::ShardId;
use base::time::Nanos;
use driver::ConnKey;
use host_info::descriptors::is_scarce;
use routing::balance::{ErrorStreak, ResponseTimeEstimate};

use super::lenders::RecentLoans;
use crate::active_config::EndpointState;

/// Idle connections to one endpoint that are kept for the whole idle timeout.
const MAX_LASTING: usize = 256;
/// Idle connections to one endpoint, including the surplus of a burst.
const MAX_IDLE_PER_ENDPOINT: usize = 4_096;
/// How long a surplus connection waits for the next burst.
const SURPLUS_TIMEOUT: Nanos = Nanos::SECOND;
/// Interval between the deadlines of surplus connections, so that no turn has to close them all.
const SURPLUS_SPACING: Nanos = Nanos(100_000);

#[derive(Debug, Default)]
struct Entry {
    /// The idle connections, each with the time at which it became idle.
    idle: Vec<(ConnKey, Nanos)>,
    in_flight: u32,
    /// The part of `in_flight` that other shards see.
    published: u32,
    /// Moving average of the response time, for peak EWMA balancing.
    time: ResponseTimeEstimate,
    errors: ErrorStreak,
    loans: RecentLoans,
    /// The endpoint's node-wide state, and the shard whose idle connection counter in it this pool
    /// updates. Holding the state keeps the endpoint's number from being reassigned.
    held: Option<(Arc<EndpointState>, Option<ShardId>)>,
}

impl Entry {
    /// Whether the endpoint is expected to keep a connection open that has been idle `since`.
    #[inline]
    fn is_usable(&self, since: Nanos, now: Nanos) -> bool {
        self.held.as_ref().is_none_or(|(shared, _)| shared.idle_time.allows(now.since(since)))
    }

    #[cold]
    fn publish_requests(&mut self, requests: u32) {
        self.published = requests;
        if let Some((shared, Some(me))) = &self.held {
            shared.open_requests.set(*me, requests);
        }
    }

    #[inline]
    fn notify(&self) {
        if let Some((shared, Some(me))) = &self.held
            && let Some(idle) = shared.idle.get(usize::from(me.0))
        {
            idle.set(self.idle.len());
        }
    }
}

/// One shard's idle connections and load statistics for each endpoint.
#[derive(Debug, Default)]
pub(crate) struct UpstreamPool {
    entries: Vec<Entry>,
    idle: usize,
}

impl UpstreamPool {
    #[inline]
    fn entry(&mut self, slot: u32) -> &mut Entry {
        let index = slot as usize;
        if self.entries.len() <= index {
            self.entries.resize_with(index + 1, Entry::default);
        }
        &mut self.entries[index]
    }

    /// In-flight requests at an endpoint.
    pub(crate) fn load(&self, slot: u32) -> u32 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.in_flight)
    }

    /// Estimated response time of one more request at an endpoint.
    pub(crate) fn time(&self, slot: u32, now: Nanos) -> u64 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.time.load(entry.in_flight, now))
    }

    /// Records an endpoint's response time.
    pub(crate) fn note_time(&mut self, slot: u32, span: Nanos, now: Nanos) {
        self.entry(slot).time.note(span, now);
    }

    /// Records whether an endpoint's response was a server error.
    #[inline]
    pub(crate) fn note_response(&mut self, slot: u32, is_error: bool, now: Nanos) {
        self.entry(slot).errors.note(is_error, now);
    }

    /// The extra load that the balancer attributes to an endpoint whose latest responses were
    /// server errors.
    pub(crate) fn error_penalty(&self, slot: u32, now: Nanos) -> u64 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.errors.penalty(now))
    }

    /// Counts the start of a request at an endpoint.
    #[inline]
    pub(crate) fn begin(&mut self, slot: u32) {
        self.entry(slot).in_flight += 1;
    }

    /// Counts the end of a request at an endpoint.
    #[inline]
    pub(crate) fn end(&mut self, slot: u32) {
        let entry = self.entry(slot);
        debug_assert!(entry.in_flight > 0, "end without begin");
        entry.in_flight = entry.in_flight.saturating_sub(1);
        if entry.published > entry.in_flight {
            entry.publish_requests(entry.in_flight);
        }
    }

    /// Shows the other shards how many requests are in flight at an endpoint.
    pub(crate) fn publish_requests(&mut self, slot: u32) {
        let entry = self.entry(slot);
        entry.publish_requests(entry.in_flight);
    }

    /// Takes the most recently used idle connection to an endpoint, unless the endpoint is about to
    /// close it.
    #[inline]
    pub(crate) fn take(&mut self, slot: u32, now: Nanos) -> Option<ConnKey> {
        let entry = self.entries.get_mut(slot as usize)?;
        let (key, since) = *entry.idle.last()?;
        if !entry.is_usable(since, now) {
            let (shared, _) = entry.held.as_ref()?;
            let (_, oldest_since) = entry.idle[0];
            shared.idle_time.forget_if_disproved(now.since(oldest_since));
            return None;
        }

        entry.idle.pop();
        entry.notify();
        self.idle -= 1;
        Some(key)
    }

    /// The longest-idle connection to an endpoint.
    pub(crate) fn oldest(&self, slot: u32) -> Option<ConnKey> {
        self.entries.get(slot as usize)?.idle.first().map(|(key, _)| *key)
    }

    /// The longest-idle connection to an endpoint that the endpoint is not about to close.
    #[inline]
    pub(crate) fn oldest_usable(&self, slot: u32, now: Nanos) -> Option<ConnKey> {
        let entry = self.entries.get(slot as usize)?;
        entry.idle.iter().find(|(_, since)| entry.is_usable(*since, now)).map(|(key, _)| *key)
    }

    /// Counts a connection to an endpoint as borrowed. Returns `false` if the shard should dial
    /// instead.
    pub(crate) fn admit_loan(&mut self, slot: u32, now: Nanos) -> bool {
        self.entry(slot).loans.admit(now)
    }

    /// Whether an endpoint has an idle connection.
    #[inline]
    pub(crate) fn has(&self, slot: u32) -> bool {
        self.entries.get(slot as usize).is_some_and(|entry| !entry.idle.is_empty())
    }

    /// Keeps a reference to an endpoint's node-wide state while this shard uses the endpoint. If
    /// `me` is set, the pool also publishes its idle connection count there under that shard ID, so
    /// that other shards can borrow connections.
    #[inline]
    pub(crate) fn hold(&mut self, slot: u32, shared: &Arc<EndpointState>, me: Option<ShardId>) {
        let entry = self.entry(slot);
        if entry.held.is_none() {
            entry.held = Some((shared.clone(), me));
            entry.notify();
        }
    }

    /// Drops the pool's state for an endpoint that has left the configuration, unless it still has
    /// idle connections or in-flight requests.
    pub(crate) fn release(&mut self, slot: u32) {
        let entry = self.entry(slot);
        if entry.idle.is_empty() && entry.in_flight == 0 {
            *entry = Entry::default();
        }
    }

    /// Adds an idle connection, and returns the time at which it must be closed at the latest, or
    /// `None` if the pool is full.
    #[inline]
    pub(crate) fn put(&mut self, slot: u32, key: ConnKey, since: Nanos) -> Option<Nanos> {
        let entry = self.entry(slot);
        let deadline = match entry.idle.len().checked_sub(MAX_LASTING) {
            None => Nanos(u64::MAX),
            Some(_) if entry.idle.len() >= MAX_IDLE_PER_ENDPOINT || is_scarce() => return None,
            Some(surplus) => {
                Nanos(surplus as u64 * SURPLUS_SPACING.0).after(since).after(SURPLUS_TIMEOUT)
            }
        };

        entry.idle.push((key, since));
        entry.notify();
        self.idle += 1;
        Some(deadline)
    }

    /// Removes an idle connection that has closed.
    #[inline]
    pub(crate) fn forget(&mut self, slot: u32, key: ConnKey) {
        let entry = self.entry(slot);
        if let Some(at) = entry.idle.iter().rposition(|(idle, _)| *idle == key) {
            entry.idle.remove(at);
            entry.notify();
            self.idle -= 1;
        }
    }

    /// The node-wide numbers of the endpoints that this pool still tracks, but for which
    /// `is_served` is false.
    pub(crate) fn others(&self, is_served: impl Fn(u32) -> bool) -> Vec<u32> {
        let held = self.entries.iter().zip(0..).filter(|(entry, _)| entry.held.is_some());
        held.map(|(_, slot)| slot).filter(|slot| !is_served(*slot)).collect()
    }

    /// An idle connection to any endpoint: one of its surplus, or else its oldest.
    pub(crate) fn any(&self) -> Option<ConnKey> {
        let mut entries = self.entries.iter();
        let (key, _) =
            entries.find_map(|entry| entry.idle.get(MAX_LASTING).or(entry.idle.first()))?;
        Some(*key)
    }

    /// Total number of idle connections.
    pub(crate) fn idle(&self) -> usize {
        self.idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::share::IdleCount;

    #[test]
    fn the_surplus_of_a_burst_is_bounded_and_expires_soon() {
        let mut pool = UpstreamPool::default();
        let since = Nanos::SECOND;
        let put = |index| pool.put(0, ConnKey { index, generation: 0 }, since);
        let deadlines: Vec<_> = (0..10_000).map_while(put).collect();
        assert_eq!(deadlines.len(), MAX_IDLE_PER_ENDPOINT);

        let (lasting, surplus) = deadlines.split_at(MAX_LASTING);
        assert!(lasting.iter().all(|deadline| *deadline == Nanos(u64::MAX)));
        assert!(surplus.iter().all(|it| (1_000..1_500).contains(&(it.since(since).0 / 1_000_000))));
    }

    /// A second connection pool on the same shard does not change the idle connection count that
    /// the first one publishes to other shards.
    #[test]
    fn only_one_pool_publishes_the_idle_count() {
        let idle = [IdleCount::default(), IdleCount::default()].into();
        let shared = Arc::new(EndpointState {
            health: Default::default(),
            failure: Default::default(),
            failed_check: Default::default(),
            idle,
            idle_time: Default::default(),
            open_requests: Default::default(),
        });
        let (mut http, mut tcp) = (UpstreamPool::default(), UpstreamPool::default());
        http.hold(0, &shared, Some(ShardId(1)));
        assert!(http.put(0, ConnKey { index: 0, generation: 0 }, Nanos(0)).is_some());
        tcp.hold(0, &shared, None);
        assert!(shared.idle[1].any() && !shared.idle[0].any());
        assert!(http.take(0, Nanos(0)).is_some());
        assert!(!shared.idle[1].any());
    }
}
