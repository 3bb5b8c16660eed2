//! Spaces the attempts of a queue that has a rate.

use std::time::Duration;

use jiff::Timestamp;

/// How far a fast queue may catch up. The scheduler works in rounds, which are longer than the
/// interval of a high rate.
const MAX_CATCH_UP: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The time for which the latest attempt was planned.
    last_start: Option<Timestamp>,
    /// The start and the length of a pause that the handler has asked for.
    pause: Option<(Timestamp, Duration)>,
}

fn after(start: Timestamp, length: Duration) -> Timestamp {
    start.saturating_add(length).unwrap_or(Timestamp::MAX)
}

impl Pacer {
    /// The earliest start of the next attempt.
    pub(super) fn next_start(&mut self, interval: Duration, now: Timestamp) -> Timestamp {
        // A clock that was set back must not extend the wait.
        self.last_start = self.last_start.map(|start| start.min(now));
        self.pause = self.pause.map(|(start, length)| (start.min(now), length));

        let paced = self.last_start.map(|start| after(start, interval));
        paced.max(self.paused_until()).unwrap_or(now)
    }

    /// The end of the latest pause, which may have passed.
    pub(super) fn paused_until(&self) -> Option<Timestamp> {
        self.pause.map(|(start, length)| after(start, length))
    }

    pub(super) fn end_pause(&mut self, now: Timestamp) {
        self.pause = self.pause.map(|_| (now, Duration::ZERO));
    }

    pub(super) fn count_start(&mut self, interval: Duration, now: Timestamp) {
        let earliest = now.saturating_sub(MAX_CATCH_UP.saturating_sub(interval)).unwrap_or(now);
        // The time of a pause is not caught up on.
        let resumed = self.paused_until().map_or(earliest, |end| end.min(now));
        let planned = self.last_start.map_or(now, |start| after(start, interval)).max(resumed);
        self.last_start = Some(planned.clamp(earliest, now));
    }

    /// Notes an attempt that an earlier scheduler may have started.
    pub(super) fn observe_start(&mut self, at: Timestamp) {
        self.last_start = self.last_start.max(Some(at));
    }

    /// Starts nothing for `length`, unless a longer pause is under way.
    pub(super) fn pause(&mut self, length: Duration, now: Timestamp) {
        if self.pause.is_none_or(|(start, old)| after(start, old) < after(now, length)) {
            self.pause = Some((now, length));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_holds_whatever_the_length_of_a_round() {
        for rate in [5, 100, 10_000] {
            let interval = Duration::from_secs(1) / rate;
            let mut pacer = Pacer::default();
            let mut starts = 0;

            for round in 0..=1_000 {
                let now = Timestamp::UNIX_EPOCH + Duration::from_millis(10 * round);
                while pacer.next_start(interval, now) <= now {
                    pacer.count_start(interval, now);
                    starts += 1;
                }
            }

            assert_eq!(starts, 10 * rate + 1);
        }
    }

    #[test]
    fn a_pause_ends_without_a_burst() {
        let interval = Duration::from_millis(10);
        let end = Timestamp::UNIX_EPOCH + Duration::from_secs(1);
        let mut pacer = Pacer::default();
        pacer.count_start(interval, Timestamp::UNIX_EPOCH);
        pacer.pause(Duration::from_secs(1), Timestamp::UNIX_EPOCH);

        pacer.count_start(interval, end);
        assert_eq!(pacer.next_start(interval, end), end + interval);
    }

    #[test]
    fn a_clock_that_is_set_back_extends_no_wait() {
        let second = Duration::from_secs(1);
        let now = Timestamp::UNIX_EPOCH;
        let mut pacer = Pacer::default();
        pacer.count_start(second, now + 3_600 * second);
        pacer.pause(2 * second, now + 3_600 * second);

        assert_eq!(pacer.next_start(second, now), now + 2 * second);
    }
}
