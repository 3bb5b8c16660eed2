//! The scheduler's part of restoring a backup: fencing tokens stay ascending, and paused jobs stay
//! paused.

use std::collections::BTreeSet;

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::Scheduler;
use crate::state::{Change, FencingToken};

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
    ///
    /// A job without a document is stored as absent and paused. So it stays paused however late its
    /// document is committed, and whichever node schedules by then.
    pub(crate) fn restore(&mut self, restore: Restore, now: Timestamp) {
        let Restore { at_ms, paused, is_applied } = restore;
        let now_ms = u64::try_from(now.as_millisecond()).unwrap_or(0);
        self.record(self.model.state.skip_tokens(token_floor(at_ms.max(now_ms))));

        if self.pending_restore.last_step.is_some() {
            self.pending_restore.expect_documents(now);
        }

        for job in paused {
            if self.model.state.job(&job).is_none() {
                self.keep_as_absent(&job, now);
            }

            // A restore in pages names the same jobs with each page.
            let state = &self.model.state;
            let is_paused = state.job(&job).is_some_and(|record| record.paused);
            if !is_paused && (is_applied || state.is_absent(&job)) {
                self.record(Change::Pause(job));
            }
        }
        self.requeue_waiting();
    }
}

#[cfg(test)]
mod tests {
    use documents::load_text;

    use super::*;
    use crate::State;

    #[test]
    fn a_pause_waits_for_its_document_across_a_change_of_the_scheduler() {
        let start = Timestamp::UNIX_EPOCH;
        let job = |name: &str| {
            format!(
                "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
                 spec: {{http: {{url: 'http://a/'}}, schedule: '@every 1s'}}\n"
            )
        };
        let jobs = |text: &str| load_text("a.yaml", text, 1).unwrap().jobs;
        let restore = |is_applied| Restore {
            at_ms: 0,
            paused: ["old".into(), "new".into()].into(),
            is_applied,
        };
        let is_paused = |scheduler: &Scheduler, job| scheduler.state().job(job).unwrap().paused;

        let mut first = Scheduler::new(State::default(), jobs(&job("old")), 1, start);
        first.restore(restore(false), start);

        let late = start + SignedDuration::from_hours(1);
        let mut second = Scheduler::new(first.state().clone(), jobs(&job("old")), 1, late);
        second.set_jobs(jobs(&(job("old") + &job("new"))), 2, late);
        assert!(is_paused(&second, "new") && !second.state().is_absent("new"));
        assert!(!is_paused(&second, "old"));

        second.restore(restore(true), late);
        assert!(is_paused(&second, "old"));
    }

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
