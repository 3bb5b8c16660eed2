//! Decides when a busy shard briefly waits for more events, to fill its sends to HTTP/2 backends.
//!
//! The requests of one turn share a send to such a backend, so a shard that wakes up for each single
//! request pays a send for each. HTTP/1 and TCP need a send for each request anyway, and never cause
//! a wait. The delay is a small part of the time that the backends take.

use base::time::Nanos;
use driver::Gather;

/// Length of a traffic measurement period. The traffic of one period sets the delay of the next.
const PERIOD: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
const MAX_DELAY: Nanos = Nanos(100_000);
/// The delay is at most the mean backend response time divided by this number.
const RESPONSE_TIME_DIVISOR: u64 = 8;
/// Cap on each response time sample, so that a few slow requests cannot delay many fast ones.
const MAX_SAMPLE: Nanos = Nanos(2 * Nanos::MILLISECOND.0);
/// Minimum number of HTTP/2 responses expected during a delay. With fewer, it would save nothing.
const MIN_RESPONSES_PER_DELAY: u64 = 2;
/// Number of events that end the delay early.
const MAX_EVENTS: usize = 128;

/// Recent backend response statistics of one proxy on a shard, and the delay derived from them.
#[derive(Debug, Default)]
pub struct Batching {
    period: Period,
    /// `None` if the last period had no response.
    limits: Option<Limits>,
}

/// How long one proxy's recent traffic lets the shard wait.
#[derive(Clone, Copy, Debug)]
struct Limits {
    delay: Nanos,
    /// Whether the proxy had enough HTTP/2 responses to gain from waiting.
    saves_sends: bool,
}

#[derive(Debug, Default)]
struct Period {
    start: Nanos,
    responses: u64,
    http2_responses: u64,
    total_response_ns: u64,
}

impl Batching {
    /// Records a backend response whose first bytes arrived after `duration`.
    #[inline]
    pub(super) fn note_response(&mut self, duration: Nanos, is_http2: bool) {
        self.period.responses += 1;
        self.period.http2_responses += u64::from(is_http2);
        self.period.total_response_ns += duration.min(MAX_SAMPLE).0;
    }

    /// Ends the measurement period if it is over.
    #[inline]
    fn advance(&mut self, now: Nanos) {
        if self.period.start.after(PERIOD) <= now {
            self.limits = self.period.limits(now);
            self.period = Period { start: now, ..Period::default() };
        }
    }
}

/// How a shard may wait for more events, given the traffic of its HTTP and TCP proxies.
///
/// The proxy with the faster backends limits the delay. There is none for a period after the shard's
/// `last_command` to the cache, since a command takes far less time than the delay.
#[inline]
pub fn gather(mut proxies: [&mut Batching; 2], now: Nanos, last_command: Nanos) -> Option<Gather> {
    proxies.iter_mut().for_each(|proxy| proxy.advance(now));

    let limits = || proxies.iter().filter_map(|proxy| proxy.limits);
    if !limits().any(|limits| limits.saves_sends) {
        return None;
    }

    let delay = limits().map(|limits| limits.delay).min()?;
    (last_command.after(PERIOD) <= now).then_some(Gather { delay, events: MAX_EVENTS })
}

impl Period {
    #[inline]
    fn limits(&self, end: Nanos) -> Option<Limits> {
        let mean = self.total_response_ns.checked_div(self.responses)?;
        let delay = Nanos(mean / RESPONSE_TIME_DIVISOR).min(MAX_DELAY);
        let responses_per_delay = self.http2_responses * delay.0 / end.since(self.start).0;

        Some(Limits { delay, saves_sends: responses_per_delay >= MIN_RESPONSES_PER_DELAY })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(responses: u64, micros: u64, is_http2: bool) -> Batching {
        let mut batching = Batching::default();
        (0..responses).for_each(|_| batching.note_response(Nanos(micros * 1_000), is_http2));
        batching
    }

    /// The delay in microseconds and the batch size after the first period.
    fn after(mut proxies: [Batching; 2], last_command: Nanos) -> Option<(u64, usize)> {
        let first = gather(proxies.each_mut(), PERIOD, last_command);
        let second = gather(proxies.each_mut(), PERIOD.after(PERIOD), Nanos(0));
        assert_eq!(second, None, "the traffic has ended");
        first.map(|gather| (gather.delay.0 / 1_000, gather.events))
    }

    #[test]
    fn only_many_concurrent_requests_are_delayed() {
        let alone = |proxy| after([proxy, Batching::default()], Nanos(0));
        assert_eq!(alone(proxy(1_000, 1_200, true)), Some((100, MAX_EVENTS)));
        assert_eq!(alone(proxy(1_000, 400, true)), Some((50, MAX_EVENTS)));
        assert_eq!(alone(proxy(1_000, 80, true)), None, "8 requests at a time");
        assert_eq!(alone(proxy(100, 50_000, true)), None, "10,000 requests a second");
    }

    #[test]
    fn http1_and_tcp_cause_no_delay() {
        let busy = || proxy(10_000, 1_200, false);
        assert_eq!(after([busy(), busy()], Nanos(0)), None);

        let mut mixed = busy();
        mixed.note_response(Nanos::MILLISECOND, true);
        assert_eq!(after([mixed, busy()], Nanos(0)), None, "a single HTTP/2 response");
    }

    #[test]
    fn faster_traffic_of_the_shard_limits_the_delay() {
        let busy = || proxy(1_000, 1_200, true);
        assert_eq!(after([busy(), proxy(1, 40, false)], Nanos(0)), Some((5, MAX_EVENTS)));
        assert_eq!(after([busy(), Batching::default()], Nanos(1)), None, "a cache command");
    }
}
