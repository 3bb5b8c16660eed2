//! A Service's node-wide concurrency limit, wait queue, retry budget and circuit breaker.
//!
//! All shards share these atomics, which are written only for Services with a policy. Requests take
//! numbered tickets, so that waiters on different shards proceed in arrival order. A cancelled
//! waiter keeps its number until its turn, since later numbers depend on it.
//!
//! ```text
//!          error rate too high                open time expires
//! closed -------------------------> open ------------------------> half-open: one probe
//!    ^                               ^----------- probe fails --------|  |
//!    |---------------------------------------- probe succeeds -----------|
//! ```

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use base::time::Nanos;

use crate::adaptive::AdaptiveLimit;
use crate::retry_budget::RetryBudget;

/// Length of the window in which the circuit breaker measures the error rate.
const SPAN: Nanos = Nanos(10_000_000_000);
/// The value to add to the breaker's `outcomes` counter for one failure. Failures are counted in
/// its upper 32 bits, and requests in the lower.
const FAILURE: u64 = 1 << 32;

/// The conditions that open a circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trip {
    /// Error rate in percent at which the circuit opens.
    pub percent: u32,
    /// Minimum number of requests in the ten-second window before the circuit can open.
    pub least: u32,
    /// How long the circuit stays open.
    pub open: Nanos,
}

/// A state transition of the circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The circuit has opened, and requests are rejected.
    Opened,
    /// The circuit has closed after a successful probe.
    Closed,
}

/// A request's position in the node-wide queue of requests that wait for a Service's concurrency
/// limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueNumber(u64);

/// The node-wide admission state of one Service: concurrency, queue, retry budget and circuit
/// breaker.
#[derive(Debug, Default)]
pub struct Breaker {
    /// Total requests admitted or queued.
    entered: AtomicU64,
    /// Total admitted or queued requests that have finished.
    left: AtomicU64,
    /// Queued requests that have not been cancelled.
    pending: AtomicU32,
    /// The Service's node-wide retry budget.
    pub retry_budget: RetryBudget,
    /// The limit that follows the capacity of the Service, if its policy asks for one.
    pub adaptive: AdaptiveLimit,
    /// Start of the window in which the error rate is currently measured.
    counted_since: AtomicU64,
    /// The failures and requests of the current error rate window, packed into one word.
    outcomes: AtomicU64,
    /// When the open circuit allows a probe. 0 while it is closed.
    open_until: AtomicU64,
    /// Whether a half-open probe is in flight.
    is_probed: AtomicBool,
}

impl Breaker {
    /// Admits a request if the concurrency limit allows. The caller must later call
    /// [`Breaker::leave`].
    pub fn enter(&self, max: u32) -> bool {
        self.take_number(max.into()).is_some()
    }

    /// Queues a request for a concurrency permit, if the queue has room. The caller must later call
    /// [`Breaker::leave`] for it, even if it is cancelled, but not before [`Breaker::has_turn`]
    /// returns `true`.
    pub fn enqueue(&self, max: u32, max_pending: u32) -> Option<QueueNumber> {
        let one_more = |there: u32| (there < max_pending).then_some(there + 1);
        let order = Ordering::Relaxed;
        self.pending.try_update(order, order, one_more).ok()?;
        // Allow as many cancelled waiters again, but no more: otherwise an unresponsive Service
        // would grow the queue without bound.
        let number = self.take_number(u64::from(max) + 2 * u64::from(max_pending));
        if number.is_none() {
            self.end_wait();
        }
        number.map(QueueNumber)
    }

    /// Stops counting a request as queued, because it has been admitted or cancelled.
    pub fn end_wait(&self) {
        self.pending.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether the queued request with this queue position may now proceed under the concurrency
    /// limit `max`.
    pub fn has_turn(&self, number: QueueNumber, max: u32) -> bool {
        number.0 < self.left.load(Ordering::Relaxed) + u64::from(max)
    }

    /// Takes the next position in the admission order, unless `max` requests are already admitted
    /// or queued. Reading a stale count of finished requests can only cause a needless rejection,
    /// never exceed the limit.
    fn take_number(&self, max: u64) -> Option<u64> {
        let left = self.left.load(Ordering::Relaxed);
        let one_more = |entered: u64| (entered.saturating_sub(left) < max).then_some(entered + 1);
        self.entered.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()
    }

    /// Releases an admitted request's permit.
    pub fn leave(&self) {
        // AcqRel, so that a thread that sees the departure also sees the matching entry.
        let before = self.left.fetch_add(1, Ordering::AcqRel);
        debug_assert!(before < self.entered.load(Ordering::Relaxed), "leave without enter");
    }

    /// Whether the circuit is open or half-open.
    pub fn is_open(&self) -> bool {
        self.open_until.load(Ordering::Relaxed) != 0
    }

    /// Whether the open circuit rejects a request. Once per open period it admits one probe, so a
    /// lost probe does not keep it open forever.
    pub fn refuses(&self, trip: &Trip, now: Nanos) -> bool {
        let until = self.open_until.load(Ordering::Relaxed);
        if until == 0 {
            return false;
        }
        if until > now.0 {
            return true;
        }
        let next = now.0.saturating_add(trip.open.0);
        let order = Ordering::Relaxed;
        if self.open_until.compare_exchange(until, next, order, order).is_err() {
            return true; // another shard was quicker
        }
        self.is_probed.store(true, Ordering::Relaxed);
        false
    }

    /// Records the outcome of a request, and returns the resulting state transition.
    pub fn note(&self, trip: &Trip, has_failed: bool, now: Nanos) -> Option<Change> {
        if self.open_until.load(Ordering::Relaxed) != 0 {
            // Ignore requests that started before the circuit opened.
            if !self.is_probed.swap(false, Ordering::Relaxed) {
                return None;
            }
            if has_failed {
                self.open_until.store(now.0.saturating_add(trip.open.0), Ordering::Relaxed);
                return None;
            }
            self.outcomes.store(0, Ordering::Relaxed);
            self.open_until.store(0, Ordering::Relaxed);
            return Some(Change::Closed);
        }
        let since = self.counted_since.load(Ordering::Relaxed);
        if now.0.saturating_sub(since) > SPAN.0 {
            // If two shards reset the window concurrently, one request may go uncounted.
            self.counted_since.store(now.0, Ordering::Relaxed);
            self.outcomes.store(0, Ordering::Relaxed);
        }
        let one = if has_failed { FAILURE + 1 } else { 1 };
        let sum = self.outcomes.fetch_add(one, Ordering::Relaxed) + one;
        let (failed, all) = (sum >> 32, sum & (FAILURE - 1));
        if all < trip.least.into() || failed * 100 < all * u64::from(trip.percent) {
            return None;
        }
        let until = now.0.saturating_add(trip.open.0).max(1);
        (self.open_until.swap(until, Ordering::Relaxed) == 0).then_some(Change::Opened)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrency_is_limited() {
        let breaker = Breaker::default();
        assert!(breaker.enter(2) && breaker.enter(2) && !breaker.enter(2));
        assert!(breaker.enter(3), "another policy has come meanwhile");
        (0..2).for_each(|_| breaker.leave());
        assert!(breaker.enter(2) && !breaker.enter(2));
    }

    /// Waiters proceed in arrival order, and a new request does not overtake them.
    #[test]
    fn waiters_proceed_in_arrival_order() {
        let breaker = Breaker::default();
        assert!(breaker.enter(2) && breaker.enter(2) && !breaker.enter(2));
        let line: Vec<_> = (0..4).map(|_| breaker.enqueue(2, 3)).collect();
        assert_eq!(line[3], None, "three may wait");
        let has_turn = |n: usize| line[n].is_some_and(|number| breaker.has_turn(number, 2));
        assert!(!has_turn(0));
        breaker.leave();
        assert!(has_turn(0) && !has_turn(1) && !breaker.enter(2), "the place is the first one's");
        breaker.leave();
        assert!(has_turn(1) && !has_turn(2));
        breaker.end_wait(); // the second has given up: there is room for another one
        assert!(breaker.enqueue(2, 3).is_some() && breaker.enqueue(2, 3).is_none());
        breaker.leave(); // and it leaves when it is its turn
        assert!(has_turn(2));
        breaker.leave(); // the last one has given up, too
        (0..2).for_each(|_| breaker.leave());
        assert!(breaker.enter(2) && breaker.enter(2) && !breaker.enter(2), "nobody waits");
    }

    #[test]
    fn circuit_opens_probes_and_closes() {
        let trip = Trip { percent: 50, least: 10, open: Nanos(5) };
        let breaker = Breaker::default();
        let note = |failed, now| breaker.note(&trip, failed, Nanos(now));
        let refuses = |now| breaker.refuses(&trip, Nanos(now));
        for n in 0..9 {
            assert_eq!(note(n % 2 == 0, 1), None, "too few, or too few that fail");
        }
        assert!(!refuses(1));
        assert_eq!(note(true, 1), Some(Change::Opened));
        assert!(refuses(1) && refuses(5));
        assert_eq!(note(false, 5), None, "the request started before the circuit opened");
        assert!(!refuses(6) && refuses(6), "one is let in");
        assert_eq!(note(true, 7), None);
        assert!(refuses(11) && !refuses(12) && refuses(12));
        assert_eq!(note(false, 12), Some(Change::Closed));
        assert!(!refuses(12) && !refuses(12));
        assert_eq!(note(true, 13), None, "the counts were reset");
    }

    /// If a probe never completes, another is admitted after the next open period.
    #[test]
    fn a_lost_probe_is_replaced() {
        let trip = Trip { percent: 1, least: 1, open: Nanos(5) };
        let breaker = Breaker::default();
        assert_eq!(breaker.note(&trip, true, Nanos(1)), Some(Change::Opened));
        assert!(!breaker.refuses(&trip, Nanos(6)) && breaker.refuses(&trip, Nanos(10)));
        assert!(!breaker.refuses(&trip, Nanos(11)));
    }

    #[test]
    fn old_failures_do_not_count() {
        let trip = Trip { percent: 50, least: 4, open: Nanos(5) };
        let breaker = Breaker::default();
        (0..3).for_each(|_| assert_eq!(breaker.note(&trip, true, Nanos(1)), None));
        assert_eq!(breaker.note(&trip, true, Nanos(SPAN.0 + 2)), None);
    }
}
