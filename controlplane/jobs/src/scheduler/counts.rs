//! The scheduler's event counters, which the job metrics report.

use jiff::SignedDuration;

use crate::state::Ending;

/// Event counters since this scheduler started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of runs that came due by a schedule.
    pub due: u64,
    /// Due runs that were dropped without starting.
    pub dropped: u64,
    /// Attempts that were started.
    pub started: u64,
    /// Runs whose start delay exceeded the scheduler's lateness threshold.
    pub late: u64,
    /// Failed attempts that were retried.
    pub retried: u64,
    /// Runs by how they ended, in the order of [`Ending::ALL`].
    pub ended: [u64; Ending::ALL.len()],
    /// The start delays of scheduled runs.
    pub lateness: Lateness,
}

/// A histogram of the start delays of runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lateness {
    /// Cumulative counts for the buckets in [`Lateness::BOUNDS_MS`].
    pub within: [u64; Self::BOUNDS_MS.len()],
    /// The number of observed runs.
    pub count: u64,
    /// The sum of all delays, in milliseconds.
    pub sum_ms: u64,
}

impl Lateness {
    /// Upper bounds of the buckets, in milliseconds.
    pub const BOUNDS_MS: [u64; 8] = [10, 100, 1_000, 5_000, 10_000, 60_000, 600_000, 3_600_000];

    pub(super) fn add(&mut self, late: SignedDuration) {
        let late_ms = u64::try_from(late.as_millis()).unwrap_or(0);
        for (within, bound) in self.within.iter_mut().zip(Self::BOUNDS_MS) {
            *within += u64::from(late_ms <= bound);
        }
        self.count += 1;
        self.sum_ms = self.sum_ms.saturating_add(late_ms);
    }
}
