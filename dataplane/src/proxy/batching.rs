//! Decides when a shard briefly waits for more events, so that several HTTP/2 frames go out in one
//! send.
//!
//! A shard that is faster than its peers wakes up for each single request, and pays one send for
//! it. Like a network card that coalesces interrupts, a busy shard waits for several instead. The
//! delay is a small part of the time that the backends take anyway.

use shards::time::Nanos;

/// Length of a traffic measurement period. The traffic of one period sets how long the shard waits
/// to batch HTTP/2 sends in the next.
const PERIOD: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
const MAX_DELAY: Nanos = Nanos(100_000);
/// A shard delays HTTP/2 sends for batching by at most the mean backend response time divided by
/// this number.
const RESPONSE_TIME_DIVISOR: u64 = 8;
/// Cap on the response time samples that set the HTTP/2 send batching delay, so that a few slow
/// requests cannot delay many fast ones.
const MAX_SAMPLE: Nanos = Nanos(2 * Nanos::MILLISECOND.0);
/// Minimum number of backend responses expected during an HTTP/2 send batching delay. With fewer,
/// the delay would save no send.
const MIN_RESPONSES_PER_DELAY: u64 = 2;

/// Recent backend response statistics of a shard, and the delay derived from them for batching
/// HTTP/2 sends.
#[derive(Debug, Default)]
pub(crate) struct Batching {
    period: Period,
    delay: Option<Nanos>,
}

#[derive(Debug, Default)]
struct Period {
    start: Nanos,
    /// The shard's count of Redis commands at the start of the period.
    commands: u64,
    responses: u64,
    http2_responses: u64,
    response_nanos: u64,
}

impl Batching {
    /// Records a backend response whose head arrived after `duration`.
    #[inline]
    pub(super) fn note_response(&mut self, duration: Nanos, is_http2: bool) {
        self.period.responses += 1;
        self.period.http2_responses += u64::from(is_http2);
        self.period.response_nanos += duration.min(MAX_SAMPLE).0;
    }

    /// How long to wait for more events, so that sends are batched. `None` if batching would not
    /// help, or if the shard's Redis command count `commands` has grown.
    #[inline]
    pub(crate) fn delay(&mut self, now: Nanos, commands: u64) -> Option<Nanos> {
        let has_commands = commands != self.period.commands;
        if self.period.start.after(PERIOD) <= now {
            self.delay = self.period.delay(now).filter(|_| !has_commands);
            self.period = Period { start: now, commands, ..Period::default() };
        }
        self.delay.filter(|_| !has_commands)
    }
}

impl Period {
    fn delay(&self, end: Nanos) -> Option<Nanos> {
        let mean = self.response_nanos.checked_div(self.responses)?;
        let delay = Nanos(mean / RESPONSE_TIME_DIVISOR).min(MAX_DELAY);
        let expected = self.http2_responses * delay.0 / end.since(self.start).0;
        (expected >= MIN_RESPONSES_PER_DELAY).then_some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The send batching delay in microseconds after one measurement period with these responses.
    fn delay_after(responses: u64, micros: u64, is_http2: bool, commands: u64) -> Option<u64> {
        let mut batching = Batching::default();
        (0..responses).for_each(|_| batching.note_response(Nanos(micros * 1_000), is_http2));
        let delay = batching.delay(PERIOD, commands);
        assert_eq!(batching.delay(PERIOD.after(PERIOD), commands), None, "the traffic has ended");
        delay.map(|delay| delay.0 / 1_000)
    }

    #[test]
    fn only_many_concurrent_http2_requests_are_delayed() {
        assert_eq!(delay_after(1_000, 1_200, true, 0), Some(100));
        assert_eq!(delay_after(1_000, 400, true, 0), Some(50));
        assert_eq!(delay_after(1_000, 80, true, 0), None, "8 requests at a time");
        assert_eq!(delay_after(100, 50_000, true, 0), None, "10,000 requests a second");
        assert_eq!(delay_after(1_000, 1_200, false, 0), None, "HTTP/1.1");
        assert_eq!(delay_after(1_000, 1_200, true, 1), None, "a Redis command");
    }
}
