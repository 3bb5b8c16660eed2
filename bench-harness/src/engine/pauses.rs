//! Detects periods in which a load thread did not run, such as a suspended process or VM.
//!
//! Requests that come due in such a period find all connections busy afterwards. Their wait would
//! otherwise count as the server's latency alone.

use dataplane::driver::Wait;
use shards::time::Nanos;

/// The delay of the event loop from which it counts as paused.
const MIN_PAUSE: Nanos = Nanos(50_000_000);

/// Remembers the latest pause of an event loop.
#[derive(Debug)]
pub(super) struct PauseDetector {
    polled_at: Nanos,
    /// The start and the end of the latest pause.
    latest: Option<(Nanos, Nanos)>,
}

impl PauseDetector {
    /// Creates a detector for an event loop that starts at `now`.
    pub(super) fn new(now: Nanos) -> Self {
        Self { polled_at: now, latest: None }
    }

    /// Notes that a poll with the timeout `wait` has returned at `now`. Returns the length of the
    /// pause since the previous poll, if there was one.
    pub(super) fn observe(&mut self, wait: Wait, now: Nanos) -> Option<Nanos> {
        let previous = std::mem::replace(&mut self.polled_at, now);
        let expected = match wait {
            Wait::Poll => previous,
            Wait::AtMost(ns) => previous.after(Nanos(ns)),
            Wait::Forever => now,
        };
        let pause = Some(now.since(expected)).filter(|pause| *pause >= MIN_PAUSE)?;
        self.latest = Some((expected, now));
        Some(pause)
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
        assert_eq!(pauses, [None, None, Some(ms(1_000))]);
        let delays = [1_000, 2_000, 3_000].map(|due| detector.delay_of(ms(due)));
        assert_eq!(delays, [ms(1_000), ms(110), ms(0)]);
    }
}
