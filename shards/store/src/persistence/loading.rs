//! The progress of loading the stored keys, for INFO, `status` and the metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use base::time::UnixMs;

/// How far a node has read its snapshot and its journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadProgress {
    /// When loading began.
    pub started: UnixMs,
    /// Bytes that have been read.
    pub read_bytes: u64,
    /// Bytes to read; 0 until the files have been listed.
    pub total_bytes: u64,
}

impl LoadProgress {
    /// The share that has been read, from 0 to 100.
    pub fn percent(self) -> f64 {
        (100.0 * self.read_bytes as f64 / self.total_bytes.max(1) as f64).min(100.0)
    }

    /// Seconds until the end at the rate so far. As in Redis, 1 while the rate is unknown.
    pub fn remaining_seconds(self, now: UnixMs) -> u64 {
        let elapsed_ms = u128::from(now.0.saturating_sub(self.started.0));
        let left = u128::from(self.total_bytes.saturating_sub(self.read_bytes));
        (elapsed_ms * left).checked_div(self.read_bytes.into()).map_or(1, |ms| (ms / 1_000) as u64)
    }
}

/// A [`LoadProgress`] that the loading thread shares with the others.
#[derive(Debug, Default)]
pub struct LoadState {
    /// 0 unless keys are being loaded.
    started_ms: AtomicU64,
    read_bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl LoadState {
    /// Publishes the progress; `None` once loading has ended.
    pub fn set(&self, progress: Option<LoadProgress>) {
        if let Some(progress) = progress {
            self.total_bytes.store(progress.total_bytes, Relaxed);
            self.read_bytes.store(progress.read_bytes, Relaxed);
        }
        self.started_ms.store(progress.map_or(0, |it| it.started.0.max(1)), Relaxed);
    }

    /// The progress; `None` unless stored keys are being loaded.
    pub fn get(&self) -> Option<LoadProgress> {
        let started = UnixMs(self.started_ms.load(Relaxed));
        (started.0 > 0).then(|| LoadProgress {
            started,
            read_bytes: self.read_bytes.load(Relaxed),
            total_bytes: self.total_bytes.load(Relaxed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_so_far_gives_the_remaining_time() {
        let progress = LoadProgress { started: UnixMs(1_000), read_bytes: 1, total_bytes: 4 };
        assert_eq!((progress.percent(), progress.remaining_seconds(UnixMs(3_000))), (25.0, 6));
        let unknown = LoadProgress::default();
        assert_eq!((unknown.percent(), unknown.remaining_seconds(UnixMs(3_000))), (0.0, 1));
    }
}
