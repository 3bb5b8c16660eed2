//! Detects periods in which a load thread did not run, such as a suspended process or VM.
//!
//! Requests that come due in such a period find all connections busy afterwards. Their wait would
//! otherwise count as the server's latency alone.

use dataplane::driver::Wait;
use shards::time::Nanos;

/// The delay of the event loop from which it counts as paused.
const MIN_PAUSE: Nanos = Nanos(50_000_000);

/// The delay beyond its work from which an iteration of the event loop counts as a pause of the host.
const MIN_HOST_PAUSE: Nanos = Nanos::MILLISECOND;
/// Generous estimates of the time for one request, for one send or event, and for one byte that is sent.
const REQUEST_NS: u64 = 1_000;
const OPERATION_NS: u64 = 25_000;
const BYTE_NS: u64 = 2;

/// Remembers the latest pause of an event loop.
#[derive(Debug)]
pub(super) struct PauseDetector {
    polled_at: Nanos,
    /// The most time that the work of the current iteration can take.
    work: Nanos,
    /// The start and the end of the latest pause.
    latest: Option<(Nanos, Nanos)>,
}

/// The timing of one iteration of the event loop.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Iteration {
    /// The time that the iteration took beyond its timeout.
    pub(super) delay: Nanos,
    work: Nanos,
}

impl Iteration {
    /// Whether the delay is long enough to be the client's fault, whatever has caused it.
    pub(super) fn is_pause(&self) -> bool {
        self.delay >= MIN_PAUSE
    }

    /// Whether the thread cannot have been running all the time.
    pub(super) fn is_host_pause(&self) -> bool {
        self.delay > self.work.after(MIN_HOST_PAUSE)
    }

    /// Whether the thread has only looked for work, and found none.
    pub(super) fn is_spin(&self) -> bool {
        self.work.0 == 0 && !self.is_host_pause()
    }
}

impl PauseDetector {
    /// Creates a detector for an event loop that starts at `now`.
    pub(super) fn new(now: Nanos) -> Self {
        Self { polled_at: now, work: Nanos(0), latest: None }
    }

    /// Notes that the current iteration has generated requests.
    pub(super) fn note_requests(&mut self, count: usize) {
        self.note_work(Nanos(count as u64 * REQUEST_NS));
    }

    /// Notes that the current iteration has sends or events, and passes `bytes` to the kernel.
    pub(super) fn note_operations(&mut self, count: usize, bytes: usize) {
        self.note_work(Nanos(count as u64 * OPERATION_NS + bytes as u64 * BYTE_NS));
    }

    /// Notes that the current iteration has spent `time` on the load.
    pub(super) fn note_work(&mut self, time: Nanos) {
        self.work = self.work.after(time);
    }

    /// Ends an iteration, whose poll with the timeout `wait` has returned at `now`.
    pub(super) fn observe(&mut self, wait: Wait, now: Nanos) -> Iteration {
        let previous = std::mem::replace(&mut self.polled_at, now);
        let expected = match wait {
            Wait::Poll => previous,
            Wait::AtMost(ns) => previous.after(Nanos(ns)),
            Wait::Forever => now,
        };
        let iteration =
            Iteration { delay: now.since(expected), work: std::mem::take(&mut self.work) };
        if iteration.is_pause() {
            self.latest = Some((expected, now));
        }
        iteration
    }

    /// How long the latest pause has delayed a request that was due at `due`.
    pub(super) fn delay_of(&self, due: Nanos) -> Nanos {
        self.latest.map_or(Nanos(0), |(from, to)| to.since(from.max(due)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_delays_the_requests_that_were_due_before_its_end() {
        let (mut detector, ms) =
            (PauseDetector::new(Nanos::SECOND), |ms: u64| Nanos(ms * 1_000_000));
        let pauses =
            [1_000, 1_060, 2_110].map(|at| detector.observe(Wait::AtMost(ms(50).0), ms(at)));
        let pauses = pauses.map(|iteration| iteration.is_pause().then_some(iteration.delay));
        assert_eq!(pauses, [None, None, Some(ms(1_000))]);
        let delays = [1_000, 2_000, 3_000].map(|due| detector.delay_of(ms(due)));
        assert_eq!(delays, [ms(1_000), ms(110), ms(0)]);
    }

    #[test]
    fn work_and_sleep_are_no_pauses_of_the_host() {
        let (mut detector, ms) = (PauseDetector::new(Nanos(0)), |ms: u64| Nanos(ms * 1_000_000));
        assert!(detector.observe(Wait::Poll, ms(5)).is_host_pause());
        assert!(!detector.observe(Wait::AtMost(ms(5).0), ms(10)).is_host_pause());
        detector.note_operations(500, 0);
        assert!(!detector.observe(Wait::Poll, ms(15)).is_host_pause());
        detector.note_work(ms(60));
        assert!(!detector.observe(Wait::Poll, ms(75)).is_host_pause());
        assert!(detector.observe(Wait::Poll, ms(76)).is_spin());
    }
}
