//! Bounds the rate of the log lines that scripts cause on one shard.

use base::time::Nanos;
use store::tap::printable;

/// Maximum number of lines that one [`LogBudget`] admits per second.
const MAX_LINES_PER_SECOND: u32 = 20;

/// Counts the lines of the current second.
#[derive(Debug, Default)]
pub(super) struct LogBudget {
    window_end: Nanos,
    lines_in_window: u32,
    /// The number of lines that were rejected since the last admitted one.
    dropped: u64,
}

impl LogBudget {
    /// Admits a line, and returns the number of those that were dropped before it. `None` if this
    /// line is dropped, too.
    pub(super) fn admit(&mut self, now: Nanos) -> Option<u64> {
        if now >= self.window_end {
            self.window_end = now.after(Nanos::SECOND);
            self.lines_in_window = 0;
        }
        if self.lines_in_window == MAX_LINES_PER_SECOND {
            self.dropped += 1;
            return None;
        }

        self.lines_in_window += 1;
        Some(std::mem::take(&mut self.dropped))
    }

    /// Implements `req.log` for a script of `rule`.
    pub(super) fn write(&mut self, rule: &str, text: &[u8], now: Nanos) {
        let Some(dropped) = self.admit(now) else { return };
        let dropped = (dropped > 0).then_some(dropped);

        tracing::info!(dropped, "{rule}, script: {}", printable(text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_of_a_second_counts_the_dropped_ones() {
        let mut budget = LogBudget::default();

        assert_eq!((0..25).filter_map(|_| budget.admit(Nanos(0))).count(), 20);
        assert_eq!(budget.admit(Nanos::SECOND), Some(5));
        assert_eq!(budget.admit(Nanos::SECOND), Some(0));
    }
}
