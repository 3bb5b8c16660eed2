//! Notices a scheduler that keeps dropping runs.
//!
//! A job reports its own dropped run only after a wait of a minute, and only until its next success.
//! That misses an overload of jobs with short periods, whose runs are superseded sooner.

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

/// How long runs must keep being dropped. The drops after an outage or a pause end sooner.
const MIN_DURATION: SignedDuration = SignedDuration::from_mins(1);
/// The time without a dropped run that ends a streak.
const MAX_GAP: SignedDuration = SignedDuration::from_mins(1);

/// The latest series of dropped runs, of all jobs.
#[derive(Debug, Default)]
pub(super) struct DropStreak {
    runs: u64,
    first: Timestamp,
    latest: Timestamp,
    latest_job: JobName,
}

impl DropStreak {
    pub(super) fn count(&mut self, job: &JobName, runs: u64, now: Timestamp) {
        if !self.continues(now) {
            self.runs = 0;
            self.first = now;
        }

        self.runs += runs;
        self.latest = now;
        self.latest_job = job.clone();
    }

    /// The dropped runs, for `corelane status`. `None` if the streak is short, or has ended.
    pub(super) fn describe(&self, now: Timestamp) -> Option<String> {
        let Self { runs, first, latest, latest_job } = self;
        let is_reported = self.continues(now) && latest.duration_since(*first) >= MIN_DURATION;

        is_reported.then(|| format!("{runs} runs since {first:.0}, the latest of job {latest_job}"))
    }

    fn continues(&self, now: Timestamp) -> bool {
        self.runs > 0 && now.duration_since(self.latest).abs() < MAX_GAP
    }
}
