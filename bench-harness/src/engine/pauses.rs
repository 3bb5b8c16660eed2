//! Detects periods in which a load thread did not run, such as a suspended process or VM.
//!
//! Requests that come due in such a period find all connections busy afterwards. Their wait would
//! otherwise count as the server's latency alone.

use driver::Wait;
use shards::time::Nanos;

use crate::machine::RunQueueClock;

/// The delay of the event loop from which it counts as paused.
const MIN_PAUSE: Nanos = Nanos(50_000_000);

/// The delay beyond its work from which an iteration of the event loop counts as a pause of the host.
const MIN_HOST_PAUSE: Nanos = Nanos::MILLISECOND;
/// Generous estimates of the time for one request, for one send or event, and for one byte that is sent.
const REQUEST_NS: u64 = 1_000;
const OPERATION_NS: u64 = 25_000;
const BYTE_NS: u64 = 2;
/// The same for a byte that is received over QUIC.
const QUIC_BYTE_NS: u64 = 8;

/// Remembers the latest pause of an event loop.
#[derive(Debug)]
pub(super) struct PauseDetector {
    polled_at: Nanos,
    /// The most time that the work of the current iteration can take.
    work: Nanos,
    /// The start and the end of the latest pause.
    latest: Option<(Nanos, Nanos)>,
    /// Set if the server can take this thread's core. Its stall must not pass as a pause of the host.
    run_queue: Option<RunQueueClock>,
}

/// The timing of one iteration of the event loop.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Iteration {
    /// The time that the iteration took beyond its timeout.
    pub(super) delay: Nanos,
    work: Nanos,
    /// Whether the thread has spent the delay waiting for a core that it shares with the server.
    was_preempted: bool,
}

impl Iteration {
    /// Whether the delay is long enough to count as lateness of the client, whatever has caused it.
    pub(super) fn is_long(&self) -> bool {
        self.delay >= MIN_PAUSE
    }

    /// Whether neither the thread's own work nor the server's can have caused the delay.
    pub(super) fn is_host_pause(&self) -> bool {
        self.exceeds_work() && !self.was_preempted
    }

    /// Whether the thread has only looked for work, and found none.
    pub(super) fn is_spin(&self) -> bool {
        self.work.0 == 0 && !self.exceeds_work()
    }

    fn exceeds_work(&self) -> bool {
        self.delay > self.work.after(MIN_HOST_PAUSE)
    }
}

impl PauseDetector {
    /// Creates a detector for an event loop that starts at `now`.
    pub(super) fn new(now: Nanos) -> Self {
        Self { polled_at: now, work: Nanos(0), latest: None, run_queue: None }
    }

    /// Makes the detector tell waits for the core from pauses of the host.
    pub(super) fn watch_run_queue(&mut self) {
        self.run_queue = RunQueueClock::start();
    }

    /// Forgets the short waits for the core so far, which belong to no later delay.
    pub(super) fn forget_short_waits(&mut self) {
        self.run_queue.as_mut().map(RunQueueClock::lap);
    }

    /// Records that the current iteration has generated requests.
    pub(super) fn record_requests(&mut self, count: usize) {
        self.record_work(Nanos(count as u64 * REQUEST_NS));
    }

    /// Records that the current iteration has passed `bytes` to the kernel in one send.
    pub(super) fn record_send(&mut self, bytes: usize) {
        self.record_work(Nanos(OPERATION_NS + bytes as u64 * BYTE_NS));
    }

    /// Records that the current iteration has received `bytes` over QUIC.
    pub(super) fn record_quic_receive(&mut self, bytes: usize) {
        self.record_work(Nanos(bytes as u64 * QUIC_BYTE_NS));
    }

    /// Records that the current iteration has spent `time` on the load.
    pub(super) fn record_work(&mut self, time: Nanos) {
        self.work = self.work.after(time);
    }

    /// Ends an iteration, whose poll with the timeout `wait` has returned `events` events at `now`.
    pub(super) fn observe(&mut self, wait: Wait, events: usize, now: Nanos) -> Iteration {
        let previous = std::mem::replace(&mut self.polled_at, now);
        let expected = match wait {
            Wait::Poll => previous,
            Wait::AtMost(ns) => previous.after(Nanos(ns)),
            Wait::Forever => now,
        };
        // The kernel's work for the events was in this iteration, and ours is in the next one.
        let events = Nanos(events as u64 * OPERATION_NS);
        let (delay, work) =
            (now.since(expected), std::mem::replace(&mut self.work, events).after(events));
        let mut iteration = Iteration { delay, work, was_preempted: false };
        if let Some(run_queue) = self.run_queue.as_mut().filter(|_| iteration.exceeds_work()) {
            iteration.was_preempted = run_queue.lap().0 > delay.0 / 2;
        }
        if iteration.is_long() {
            self.latest = Some((expected, now));
        }
        iteration
    }

    /// The time at which the latest poll has returned.
    pub(super) fn polled_at(&self) -> Nanos {
        self.polled_at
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
            [1_000, 1_060, 2_110].map(|at| detector.observe(Wait::AtMost(ms(50).0), 0, ms(at)));
        let pauses = pauses.map(|iteration| iteration.is_long().then_some(iteration.delay));
        assert_eq!(pauses, [None, None, Some(ms(1_000))]);
        let delays = [1_000, 2_000, 3_000].map(|due| detector.delay_of(ms(due)));
        assert_eq!(delays, [ms(1_000), ms(110), ms(0)]);
    }

    #[test]
    fn work_and_sleep_are_no_pauses_of_the_host() {
        let (mut detector, ms) = (PauseDetector::new(Nanos(0)), |ms: u64| Nanos(ms * 1_000_000));
        assert!(detector.observe(Wait::Poll, 0, ms(5)).is_host_pause());
        assert!(!detector.observe(Wait::AtMost(ms(5).0), 0, ms(10)).is_host_pause());
        (0..500).for_each(|_| detector.record_send(0));
        assert!(!detector.observe(Wait::Poll, 0, ms(15)).is_host_pause());
        detector.record_work(ms(60));
        assert!(!detector.observe(Wait::Poll, 0, ms(75)).is_host_pause());
        assert!(detector.observe(Wait::Poll, 0, ms(76)).is_spin());
        detector.record_quic_receive(1 << 20);
        assert!(!detector.observe(Wait::Poll, 64, ms(82)).is_host_pause());
    }
}
