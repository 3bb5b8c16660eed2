//! Logs requests with an unknown admin token at a bounded rate. Never logs the token.

use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(60);
const MAX_LINES_PER_WINDOW: u32 = 10;
const MAX_PATH_CHARS: usize = 100;

/// The budget of all admin ports of this process.
static BUDGET: Mutex<LogBudget> = Mutex::new(LogBudget::new());

#[derive(Debug)]
struct LogBudget {
    window_start: Option<Instant>,
    lines: u32,
    /// Rejections since the last line.
    suppressed: u64,
}

impl LogBudget {
    const fn new() -> Self {
        Self { window_start: None, lines: 0, suppressed: 0 }
    }

    /// Counts a rejection. If it may be logged, returns the number of those before it that were not.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_start.is_none_or(|start| now.saturating_duration_since(start) >= WINDOW) {
            self.window_start = Some(now);
            self.lines = 0;
        }

        if self.lines >= MAX_LINES_PER_WINDOW {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Logs that `from` has sent an unknown token in a request for `path`.
pub(super) fn log_rejected_token(from: IpAddr, path: &str) {
    let admitted = BUDGET.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now());

    if let Some(suppressed) = admitted {
        let path: String = path.chars().take(MAX_PATH_CHARS).collect();
        tracing::warn!(%from, ?path, suppressed, "rejected an unknown admin token");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_few_lines_and_the_next_one_counts_the_rest() {
        let mut budget = LogBudget::new();
        let start = Instant::now();

        let lines = (0..1_000).filter_map(|_| budget.admit(start)).count();
        assert_eq!(lines, MAX_LINES_PER_WINDOW as usize);

        assert_eq!(budget.admit(start + WINDOW), Some(990));
        assert_eq!(budget.admit(start + WINDOW), Some(0));
    }
}
