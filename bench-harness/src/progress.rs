//! The progress line shown during a run.
//!
//! Load threads only store counters. The thread that waits for them prints the line, and only to a
//! terminal.

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use shards::time::Nanos;

use crate::record::Record;

/// Refresh interval of the progress line.
const INTERVAL: Duration = Duration::from_millis(500);

/// Counters that a load thread publishes. Aligned to a cache line to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct LiveCounts {
    sent: AtomicU64,
    outstanding: AtomicU64,
    wrong: AtomicU64,
}

impl LiveCounts {
    pub(crate) fn note(&self, record: &Record, outstanding: u64) {
        self.sent.store(record.counts.sent, Ordering::Relaxed);
        self.outstanding.store(outstanding, Ordering::Relaxed);
        let counts = &record.counts;
        if !counts.wrong.is_empty() || counts.unanswered > 0 {
            self.wrong.store(counts.all_wrong() + counts.unanswered, Ordering::Relaxed);
        }
    }
}

/// Prints the progress line to stderr, and clears it on drop.
pub(crate) struct Progress {
    whole: Duration,
    start: Instant,
    written: Instant,
    sent: u64,
    is_displayed: bool,
}

impl Progress {
    /// Creates the progress line for a run of length `span`. Returns `None` if `quiet` is set or
    /// stderr is not a terminal.
    pub(crate) fn new(span: Nanos, quiet: bool) -> Option<Self> {
        let now = Instant::now();
        (!quiet && std::io::stderr().is_terminal()).then_some(Self {
            whole: Duration::from_nanos(span.0),
            start: now,
            written: now,
            sent: 0,
            is_displayed: false,
        })
    }

    /// Redraws the line if [`INTERVAL`] has elapsed.
    pub(crate) fn show(&mut self, threads: &[LiveCounts]) {
        let since = self.written.elapsed();
        if since < INTERVAL {
            return;
        }
        self.written = Instant::now();
        let sum = |part: fn(&LiveCounts) -> &AtomicU64| {
            threads.iter().map(|live| part(live).load(Ordering::Relaxed)).sum::<u64>()
        };
        let sent = sum(|live| &live.sent);
        let rate = (sent - self.sent) as f64 / since.as_secs_f64();
        let line = line(
            self.start.elapsed().min(self.whole),
            self.whole,
            rate,
            sum(|live| &live.outstanding),
            sum(|live| &live.wrong),
        );
        self.sent = sent;
        self.is_displayed = true;
        // A failed terminal write must not abort the run.
        let _ = write!(std::io::stderr(), "\r\x1b[K{line}");
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_displayed {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}

fn line(done: Duration, whole: Duration, rate: f64, outstanding: u64, wrong: u64) -> String {
    const WIDTH: usize = 20;
    let share = done.as_secs_f64() / whole.as_secs_f64().max(1e-9);
    let full = ((share * WIDTH as f64) as usize).min(WIDTH);
    format!(
        "[{}{}] {:.0} of {:.0} s, {rate:.0} requests/s, {outstanding} in flight, {wrong} failed",
        "#".repeat(full),
        ".".repeat(WIDTH - full),
        done.as_secs_f64(),
        whole.as_secs_f64(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_fits_a_terminal() {
        let second = Duration::from_secs;
        let line = line(second(15), second(30), 20_000.4, 3, 0);
        assert_eq!(
            line,
            "[##########..........] 15 of 30 s, 20000 requests/s, 3 in flight, 0 failed"
        );
        assert!(line.len() < 80);
    }
}
