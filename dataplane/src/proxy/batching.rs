//! Decides when a busy shard briefly waits for more events, to handle them in one iteration.
//!
//! A shard that is faster than its peers wakes up for each single request, with cold caches, and
//! pays one send for each HTTP/2 frame. Like a network card that coalesces interrupts, it waits for
//! several instead. The delay is a small part of the time that the backends take anyway.

use shards::time::Nanos;

use crate::driver::Gather;

/// Length of a traffic measurement period. The traffic of one period sets the delay of the next.
const PERIOD: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
const MAX_DELAY: Nanos = Nanos(100_000);
/// The delay is at most the mean backend response time divided by this number.
const RESPONSE_TIME_DIVISOR: u64 = 8;
/// Cap on each response time sample, so that a few slow requests cannot delay many fast ones.
const MAX_SAMPLE: Nanos = Nanos(2 * Nanos::MILLISECOND.0);
/// Minimum number of backend responses expected during a delay. With fewer, it would save nothing.
const MIN_RESPONSES_PER_DELAY: u64 = 2;
/// Number of events that end the delay early with HTTP/2 backends, whose requests share one send.
const SHARED_SEND_BATCH: usize = 128;
/// Number of events that end the delay early with other backends. It is small, so that a saturated
/// shard finds them at once and never waits.
const WAKE_UP_BATCH: usize = 16;

/// Recent backend response statistics of one proxy on a shard, and the delay derived from them.
#[derive(Debug, Default)]
pub(crate) struct Batching {
    period: Period,
    gather: Option<Gather>,
}

#[derive(Debug, Default)]
struct Period {
    start: Nanos,
    responses: u64,
    http2_responses: u64,
    response_nanos: u64,
}

impl Batching {
    /// Records a backend response whose first bytes arrived after `duration`.
    #[inline]
    pub(super) fn note_response(&mut self, duration: Nanos, is_http2: bool) {
        self.period.responses += 1;
        self.period.http2_responses += u64::from(is_http2);
        self.period.response_nanos += duration.min(MAX_SAMPLE).0;
    }

    /// How to wait for more events. `None` if batching would not help, or if the shard's
    /// `last_command` of the cache is recent, since those take far less time than the delay.
    #[inline]
    pub(crate) fn gather(&mut self, now: Nanos, last_command: Nanos) -> Option<Gather> {
        if self.period.start.after(PERIOD) <= now {
            self.gather = self.period.gather(now);
            self.period = Period { start: now, ..Period::default() };
        }
        self.gather.filter(|_| last_command.after(PERIOD) <= now)
    }
}

impl Period {
    fn gather(&self, end: Nanos) -> Option<Gather> {
        let mean = self.response_nanos.checked_div(self.responses)?;
        let delay = Nanos(mean / RESPONSE_TIME_DIVISOR).min(MAX_DELAY);
        let pays = |responses: u64| {
            responses * delay.0 / end.since(self.start).0 >= MIN_RESPONSES_PER_DELAY
        };
        let events = if pays(self.http2_responses) { SHARED_SEND_BATCH } else { WAKE_UP_BATCH };
        pays(self.responses).then_some(Gather { delay, events })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The delay in microseconds and the batch size, after one period with these responses and a
    /// cache command at the time `command`.
    fn after(responses: u64, micros: u64, is_http2: bool, command: u64) -> Option<(u64, usize)> {
        let mut batching = Batching::default();
        (0..responses).for_each(|_| batching.note_response(Nanos(micros * 1_000), is_http2));
        let gather = batching.gather(PERIOD, Nanos(command));
        assert_eq!(batching.gather(PERIOD.after(PERIOD), Nanos(0)), None, "the traffic has ended");
        gather.map(|gather| (gather.delay.0 / 1_000, gather.events))
    }

    #[test]
    fn only_many_concurrent_requests_are_delayed() {
        assert_eq!(after(1_000, 1_200, true, 0), Some((100, SHARED_SEND_BATCH)));
        assert_eq!(after(1_000, 400, false, 0), Some((50, WAKE_UP_BATCH)));
        for is_http2 in [true, false] {
            assert_eq!(after(1_000, 80, is_http2, 0), None, "8 requests at a time");
            assert_eq!(after(100, 50_000, is_http2, 0), None, "10,000 requests a second");
            assert_eq!(after(1_000, 1_200, is_http2, 1), None, "a Redis command");
        }
    }
}
