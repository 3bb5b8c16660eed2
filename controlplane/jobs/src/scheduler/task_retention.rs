//! Deletes failed tasks and forgets the IDs of finished ones, by an age that no step of the clock
//! changes.

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use crate::state::{Change, RunId};
use crate::tasks::{ID_RETENTION, MAX_RUNS_PER_CHANGE, NewTask, TaskChange};

/// How long a failed task is kept, in time in which a scheduler runs.
const FAILED_RETENTION: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Maximum time between two searches for expired tasks.
const SEARCH_INTERVAL: SignedDuration = SignedDuration::from_mins(1);
/// How long expired IDs may stay in memory, so that one change forgets many.
const ID_EXPIRY_DELAY: SignedDuration = SignedDuration::from_mins(1);

impl Scheduler {
    /// Deletes the failed tasks and forgets the IDs whose retention has ended.
    pub(super) fn expire_tasks(&mut self, now: Timestamp) {
        self.expire_ids(ID_EXPIRY_DELAY);

        if now >= self.expiries.next_task_search {
            let wait = self.expire_failed_tasks(now);
            self.expiries.next_task_search = now.saturating_add(wait).unwrap_or(now);
        }
    }

    /// Returns the time until the next search.
    fn expire_failed_tasks(&mut self, now: Timestamp) -> SignedDuration {
        let state = &self.model.state;
        let ranges = self.model.uptime.ranges();
        let mut wait = SEARCH_INTERVAL;
        let mut budget = MAX_RUNS_PER_CHANGE;
        let mut expired: Vec<(JobName, Vec<RunId>)> = Vec::new();

        for (job, tasks) in state.tasks().jobs() {
            if tasks.failed_count() == 0 || state.is_absent(job) {
                continue;
            }

            let mut runs = Vec::new();
            for range in &ranges {
                let failed = tasks.failed_from(range.start);
                for (run, ended) in failed.take_while(|(_, ended)| range.contains(ended)) {
                    let left = FAILED_RETENTION - self.model.uptime.age(ended).uptime;
                    if left.is_positive() || budget == 0 {
                        wait = wait.min(left);
                        break;
                    }
                    budget -= 1;
                    runs.push(run);
                }
            }
            expired.push((job.clone(), runs));
        }

        for (job, runs) in expired {
            self.delete_tasks(&job, &runs, now);
        }
        wait
    }

    /// Lets these new tasks of a job have the IDs whose retention has ended.
    pub(super) fn free_expired_ids(&mut self, job: &JobName, tasks: &[NewTask], now: Timestamp) {
        self.model.uptime.advance(now);
        self.expire_ids(SignedDuration::ZERO);

        // IDs are forgotten in the order of their times, which a step has mixed up.
        if !self.model.uptime.has_steps() {
            return;
        }
        for id in tasks.iter().filter_map(|task| task.id.as_ref()) {
            let ended = self.model.state.tasks().end_of(job, id);
            if ended.is_some_and(|ended| self.model.uptime.age(ended).total >= ID_RETENTION) {
                self.free_task_id(job.clone(), id.clone());
            }
        }
    }

    /// Forgets the oldest IDs, if the first has been expired for `delay`.
    fn expire_ids(&mut self, delay: SignedDuration) {
        while let Some(oldest) = self.model.state.tasks().oldest_remembered() {
            let overdue = self.model.uptime.age(oldest).total - ID_RETENTION;
            if overdue < delay {
                return;
            }

            // The age of the oldest ID says nothing about those beyond its range.
            let ranges = self.model.uptime.ranges();
            let Some(range) = ranges.iter().find(|range| range.contains(&oldest)) else { return };
            let rest_of_range = range.end.duration_since(oldest) - SignedDuration::from_millis(1);

            let Ok(until) = oldest.checked_add(overdue.min(rest_of_range) + ID_RETENTION) else {
                return;
            };
            self.record(Change::Task(TaskChange::ExpireIds(until)));
            if overdue <= rest_of_range {
                return;
            }
        }
    }
}
