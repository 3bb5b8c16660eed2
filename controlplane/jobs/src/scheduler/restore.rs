//! The scheduler's part of restoring a backup: fencing tokens stay ascending, and paused jobs stay
//! paused.

use std::collections::BTreeSet;

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::Scheduler;
use crate::state::{Change, FencingToken};

/// How long the scheduler waits for a job that a restored backup marks as paused to appear, so that
/// it can pause the job. The job documents are normally restored within seconds.
const PENDING: SignedDuration = SignedDuration::from_mins(5);
/// The time after a step of a restore from which its absent jobs are reported.
const MAX_STEP_INTERVAL: SignedDuration = SignedDuration::from_secs(20);

/// The part of a backup that concerns the scheduler.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Restore {
    /// The wall-clock time of the backup, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) paused: BTreeSet<JobName>,
    /// Whether the backup's job documents have been restored. Until then, existing jobs are not
    /// paused, since the restore may still fail.
    pub(crate) is_applied: bool,
}

/// What waits for the job documents of a backup.
#[derive(Debug, Default)]
pub(super) struct PendingRestore {
    /// The jobs that must be paused as soon as their documents are restored.
    paused: BTreeSet<JobName>,
    since: Timestamp,
    /// The latest step of a restore whose jobs are absent only until their documents arrive.
    last_step: Option<Timestamp>,
}

impl PendingRestore {
    /// Notes that a restore has stored something for a job without a document.
    pub(super) fn expect_documents(&mut self, now: Timestamp) {
        self.last_step = Some(now);
    }

    /// Whether absent jobs are no problem yet, since a restore is about to bring their documents.
    pub(super) fn expects_documents(&self, now: Timestamp) -> bool {
        self.last_step.is_some_and(|step| now.duration_since(step).abs() < MAX_STEP_INTERVAL)
    }
}

/// Returns a fencing token higher than any that the backed-up cluster issued before the backup time
/// `at_ms`, namely that time in microseconds. This is safe because the counter starts at 1, or at
/// an earlier result of this function, and grows by less than a million per second.
pub(crate) fn token_floor(at_ms: u64) -> FencingToken {
    FencingToken(at_ms.saturating_mul(1_000).min(i64::MAX as u64))
}

impl Scheduler {
    /// Raises the fencing token counter above any token issued before the backup, and pauses the
    /// jobs that were paused in it. Called once before and once after the job documents are
    /// restored.
    pub(crate) fn restore(&mut self, restore: Restore, now: Timestamp) {
        let Restore { at_ms, paused, is_applied } = restore;
        let now_ms = u64::try_from(now.as_millisecond()).unwrap_or(0);
        self.record(self.model.state.skip_tokens(token_floor(at_ms.max(now_ms))));
        let state = &self.model.state;
        let is_new = |job: &JobName| state.job(job).is_none() || state.is_absent(job);
        let jobs = paused.into_iter().filter(|job| is_applied || is_new(job));
        self.pending_restore.paused = jobs.collect();
        self.pending_restore.since = now;
        if self.pending_restore.last_step.is_some() {
            self.pending_restore.expect_documents(now);
        }

        self.apply_pending_pauses(now);
        self.requeue_waiting();
    }

    pub(super) fn apply_pending_pauses(&mut self, now: Timestamp) {
        let jobs = std::mem::take(&mut self.pending_restore.paused);
        if now.duration_since(self.pending_restore.since) > PENDING {
            return;
        }
        let (known, jobs): (BTreeSet<_>, _) =
            jobs.into_iter().partition(|job| self.model.state.job(job).is_some());
        self.pending_restore.paused = jobs;

        // A restore in pages names the same jobs with each page.
        for job in known {
            if self.model.state.job(&job).is_some_and(|record| !record.paused) {
                self.record(Change::Pause(job));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::State;

    #[test]
    fn each_page_extends_the_wait_for_documents_even_after_a_slow_one() {
        let start = Timestamp::UNIX_EPOCH;
        let mut scheduler = Scheduler::new(State::default(), Vec::new(), 0, start);
        scheduler.pending_restore.expect_documents(start);

        let late = start + 2 * MAX_STEP_INTERVAL;
        scheduler.restore(Restore { at_ms: 0, paused: BTreeSet::new(), is_applied: true }, late);

        assert!(scheduler.pending_restore.expects_documents(late));
        assert!(!scheduler.pending_restore.expects_documents(late + MAX_STEP_INTERVAL));
    }
}
