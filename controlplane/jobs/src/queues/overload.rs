//! Limits the attempts of a queue whose tasks time out.
//!
//! After [`MIN_TIMEOUTS`] timeouts in a row, a queue runs half as many attempts as have succeeded
//! within the last timeout. By Little's law, its handler then serves each in half of that time. A
//! limit at the first timeout would let a few tasks that always hang stall their queue.

use std::collections::VecDeque;
use std::time::Duration;

use jiff::Timestamp;

use crate::state::FencingToken;

/// Number of consecutive timeouts from which a queue is limited.
const MIN_TIMEOUTS: u32 = 100;
/// The lowest limit. With two, one task that hangs leaves a slot to the others.
const MIN_LIMIT: usize = 2;
/// The limit grows while there are this many successes for each timeout.
const SUCCESSES_PER_TIMEOUT: usize = 10;
/// Number of intervals into which the job's `timeout` is divided, to bound the memory.
const INTERVALS: u32 = 1_024;
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// An attempt that has just succeeded or timed out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) token: Option<FencingToken>,
    pub(super) ended: Timestamp,
    pub(super) duration: Duration,
    /// The job's `timeout`.
    pub(super) timeout: Duration,
    /// The job's running attempts, including this one.
    pub(super) running: usize,
}

impl Sample {
    /// Also correct after the clock was set back.
    fn time_since(&self, earlier: Timestamp) -> Duration {
        self.ended.duration_since(earlier).unsigned_abs()
    }
}

/// Counts the attempts that have ended recently.
#[derive(Debug, Default)]
struct RecentEnds {
    /// The start of each interval, with its number of attempts.
    intervals: VecDeque<(Timestamp, usize)>,
    count: usize,
}

impl RecentEnds {
    fn add(&mut self, sample: Sample) {
        self.keep(sample.timeout, sample);
        self.count += 1;

        let interval = MAX_INTERVAL.min(sample.timeout / INTERVALS);
        match self.intervals.back_mut() {
            Some((start, count)) if sample.time_since(*start) <= interval => *count += 1,
            _ => self.intervals.push_back((sample.ended, 1)),
        }
    }

    /// Forgets the attempts that have ended more than `span` before `sample`.
    fn keep(&mut self, span: Duration, sample: Sample) {
        while let Some(&(start, count)) = self.intervals.front()
            && sample.time_since(start) > span
        {
            self.intervals.pop_front();
            self.count -= count;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Overload {
    limit: Option<usize>,
    /// When the limit was last cut or raised.
    changed: Timestamp,
    successes: RecentEnds,
    timeouts: RecentEnds,
    consecutive_timeouts: u32,
    /// The latest attempt to start that has succeeded. It shows that earlier ones hang by themselves.
    newest_success: Option<FencingToken>,
    /// The duration of the latest timeout. It is shorter than the job's if a proxy gives up first.
    span: Duration,
    /// The most attempts that were running at a timeout. The limit ends above that.
    peak_running: usize,
}

impl Overload {
    /// The maximum number of running attempts, while the queue is limited.
    pub(super) fn limit(&self) -> Option<usize> {
        self.limit
    }

    /// Describes the limit, unless the queue has been idle for a timeout.
    pub(super) fn problem(&self, running: usize, now: Timestamp) -> Option<String> {
        let is_recent = now.duration_since(self.changed).unsigned_abs() < self.span;
        let limit = self.limit.filter(|_| running > 0 || is_recent)?;

        Some(format!(
            "its queue is limited: tasks timed out with {} running, so at most {limit} run for now",
            self.peak_running
        ))
    }

    pub(super) fn count_success(&mut self, sample: Sample) {
        self.newest_success = self.newest_success.max(sample.token);
        self.consecutive_timeouts = 0;
        self.successes.add(sample);

        self.adjust(sample);
    }

    pub(super) fn count_timeout(&mut self, sample: Sample) {
        if sample.token > self.newest_success {
            self.consecutive_timeouts = self.consecutive_timeouts.saturating_add(1);
        }
        self.span = sample.duration;
        self.peak_running = self.peak_running.max(sample.running);
        self.timeouts.add(sample);

        self.adjust(sample);
    }

    fn adjust(&mut self, sample: Sample) {
        if self.limit.is_none() && self.consecutive_timeouts < MIN_TIMEOUTS {
            return;
        }

        self.successes.keep(self.span, sample);
        self.timeouts.keep(self.span, sample);
        let successes = self.successes.count;
        let is_due = sample.time_since(self.changed) >= self.span;

        if self.timeouts.count * SUCCESSES_PER_TIMEOUT > successes {
            // Without successes, the limit halves once in each span.
            let running = self.limit.map_or(sample.running, |limit| limit.min(sample.running));
            if successes > 0 || is_due {
                let capacity = if successes > 0 { successes } else { running };
                self.limit = Some(MIN_LIMIT.max(capacity / 2));
                self.changed = sample.ended;
            }
        } else if let Some(mut limit) = self.limit {
            // A handler that is slow whatever its load shows its capacity only with more attempts.
            if is_due {
                limit += limit.div_ceil(4);
                self.changed = sample.ended;
            }
            self.limit = Some(limit.max(successes / 2)).filter(|it| *it <= self.peak_running);

            if self.limit.is_none() {
                self.peak_running = 0;
            }
        }
    }
}
