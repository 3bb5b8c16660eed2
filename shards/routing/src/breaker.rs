//! What a service may get from the whole node: requests under way, others that wait for them, further
//! tries, and none for a while when too many have failed.
//!
//! Owns the counts, which all shards share. They are written for services with a policy only. Knows
//! no request: who is let in says when it leaves, and how it went. Requests are numbered as they
//! come, so that those which wait on several shards go on in the order of their arrival. Who gives up
//! waiting keeps its number until its turn, since the numbers behind it depend on it.
//!
//! ```text
//!         too many of a span fail                 its time is up
//! closed -------------------------> open ------------------------> half-open: one request
//!    ^                               ^------------ it fails ----------|  |
//!    |------------------------------------------- it succeeds -----------|
//! ```

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use base::time::Nanos;

use crate::retry_budget::RetryBudget;

/// Requests are counted for so long, and then anew.
const SPAN: Nanos = Nanos(10_000_000_000);
/// A failure, in the word that counts requests and failures.
const FAILURE: u64 = 1 << 32;

/// When a service gets no requests for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trip {
    /// Failures in a hundred requests.
    pub percent: u32,
    /// Requests in ten seconds from which on they count.
    pub least: u32,
    /// For how long.
    pub open: Nanos,
}

/// What a request has changed by how it went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The service gets no requests for a while.
    Opened,
    /// It gets all again.
    Closed,
}

/// The number of a request that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueNumber(u64);

/// See the module's text.
#[derive(Debug, Default)]
pub struct Breaker {
    /// Requests that have come in or wait, and those of them that have left, since the beginning.
    entered: AtomicU64,
    left: AtomicU64,
    /// Those that wait and have not given up.
    pending: AtomicU32,
    /// Retries that the Service may still get.
    pub retry_budget: RetryBudget,
    /// When the requests at hand began to be counted, and how many there are and have failed.
    counted_since: AtomicU64,
    outcomes: AtomicU64,
    /// Until when there are none; 0 while it is closed.
    open_until: AtomicU64,
    /// Whether one has been let in to see how the service is.
    is_probed: AtomicBool,
}

impl Breaker {
    /// Lets a request in, if there are fewer than `most`; it has to [`Breaker::leave`].
    pub fn enter(&self, most: u32) -> bool {
        self.take_number(most.into()).is_some()
    }

    /// Lets a request wait that was not let in, if fewer than `most_pending` do. It has to
    /// [`Breaker::leave`] as well, once [`Breaker::has_turn`] says so.
    pub fn enqueue(&self, most: u32, most_pending: u32) -> Option<QueueNumber> {
        let one_more = |there: u32| (there < most_pending).then_some(there + 1);
        let order = Ordering::Relaxed;
        self.pending.fetch_update(order, order, one_more).ok()?;
        // As many again may have given up and not had their turn: a service that answers nobody
        // would let the line grow for ever.
        let number = self.take_number(u64::from(most) + 2 * u64::from(most_pending));
        if number.is_none() {
            self.end_wait();
        }
        number.map(QueueNumber)
    }

    /// One that waited is let in, or has given up.
    pub fn end_wait(&self) {
        self.pending.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether a request that waits is let in.
    pub fn has_turn(&self, number: QueueNumber, most: u32) -> bool {
        number.0 < self.left.load(Ordering::Relaxed) + u64::from(most)
    }

    /// The next number, if fewer than `most` are there. An old count of those that have left lets
    /// nobody in too early.
    fn take_number(&self, most: u64) -> Option<u64> {
        let left = self.left.load(Ordering::Relaxed);
        let one_more = |entered: u64| (entered.saturating_sub(left) < most).then_some(entered + 1);
        self.entered.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()
    }

    /// One that was let in is over.
    pub fn leave(&self) {
        // So that whoever sees that one has left sees, too, that it had come.
        let before = self.left.fetch_add(1, Ordering::AcqRel);
        debug_assert!(before < self.entered.load(Ordering::Relaxed), "who leaves has come in");
    }

    /// Whether the circuit is open or half-open.
    pub fn is_open(&self) -> bool {
        self.open_until.load(Ordering::Relaxed) != 0
    }

    /// Whether a request is refused since too many have failed. When the time is up, one is let in; should
    /// nobody ever hear of it, the next one is after the same time again.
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

    /// A request has come to its end.
    pub fn note(&self, trip: &Trip, has_failed: bool, now: Nanos) -> Option<Change> {
        if self.open_until.load(Ordering::Relaxed) != 0 {
            // What was under way when it opened says nothing new.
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
            // Of two shards that do so at a time, one loses a request from the count.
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
    fn no_more_than_allowed_are_in() {
        let breaker = Breaker::default();
        assert!(breaker.enter(2) && breaker.enter(2) && !breaker.enter(2));
        assert!(breaker.enter(3), "another policy has come meanwhile");
        (0..2).for_each(|_| breaker.leave());
        assert!(breaker.enter(2) && !breaker.enter(2));
    }

    /// Two leave, and who waits goes on in the order of arrival; a newcomer does not overtake.
    #[test]
    fn requests_wait_in_line() {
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
    fn a_service_that_fails_is_left_alone_for_a_while() {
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
        assert_eq!(note(false, 5), None, "it was under way before");
        assert!(!refuses(6) && refuses(6), "one is let in");
        assert_eq!(note(true, 7), None);
        assert!(refuses(11) && !refuses(12) && refuses(12));
        assert_eq!(note(false, 12), Some(Change::Closed));
        assert!(!refuses(12) && !refuses(12));
        assert_eq!(note(true, 13), None, "counting begins anew");
    }

    /// The one that was let in has gone with its client: another one is, after the same time.
    #[test]
    fn a_lost_answer_keeps_nobody_out_for_ever() {
        let trip = Trip { percent: 1, least: 1, open: Nanos(5) };
        let breaker = Breaker::default();
        assert_eq!(breaker.note(&trip, true, Nanos(1)), Some(Change::Opened));
        assert!(!breaker.refuses(&trip, Nanos(6)) && breaker.refuses(&trip, Nanos(10)));
        assert!(!breaker.refuses(&trip, Nanos(11)));
    }

    #[test]
    fn failures_of_long_ago_do_not_count() {
        let trip = Trip { percent: 50, least: 4, open: Nanos(5) };
        let breaker = Breaker::default();
        (0..3).for_each(|_| assert_eq!(breaker.note(&trip, true, Nanos(1)), None));
        assert_eq!(breaker.note(&trip, true, Nanos(SPAN.0 + 2)), None);
    }
}
