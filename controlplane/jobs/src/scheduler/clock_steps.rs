//! What the scheduler does when the wall clock steps (docs/internals/clocks.md).
//!
//! A clock that was ahead leaves stored times in the future. The scheduler reviews them after each
//! step, and at its start, since it cannot know what the clock has done meanwhile. Waits that it
//! has chosen itself are shortened. Schedules and the delays of users are only reported.

use std::collections::BTreeMap;

use documents::schedule::{JobName, JobSpec};
use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use super::lifecycle::longest_wait;
use super::status::SET_BACK;
use crate::notifications::{NotificationChange, SuccessWatch};
use crate::queues::MAX_RETRY_AFTER;
use crate::state::{Change, Run, RunId};
use crate::tasks::{REPEATED, TaskChange, WaitingTimes};

/// Number of tasks that one pass of the scheduler reviews.
const TASKS_PER_PASS: usize = 5_000;
/// A wait is shortened only by more than this. The clocks of two schedulers may differ by half of it.
const MIN_EXCESS: SignedDuration = SignedDuration::from_secs(10);
/// Maximum number of jobs, and of the tasks of each, that are remembered as delayed.
const MAX_REPORTED: usize = 1_000;
/// Maximum number of jobs whose delayed tasks are counted for `corelane status`.
const MAX_DESCRIBED: usize = 50;

/// The review of the waiting tasks.
#[derive(Debug, Default)]
pub(super) struct TaskReview {
    /// The jobs that are left, each with the number of its next task.
    pending: Vec<(JobName, RunId)>,
    /// The tasks whose delay counts from a time in the future.
    delayed: BTreeMap<JobName, Vec<RunId>>,
}

impl WaitingTimes {
    pub(super) fn is_delayed_from_future(self, now: Timestamp) -> bool {
        self.is_users_choice && self.created.duration_since(now) > SET_BACK
    }
}

/// The latest time at which a task can be due, unless its user has chosen that time.
fn latest_due(spec: &JobSpec, id: RunId, run: &Run, due: Timestamp, now: Timestamp) -> Timestamp {
    let Some(tries) = run.tries.filter(|_| run.detail != REPEATED) else { return now };

    let mut wait = longest_wait(spec, id, run).max(MAX_RETRY_AFTER);
    if tries.latest > now {
        wait = wait.min(due.duration_since(tries.latest).try_into().unwrap_or_default());
    }
    now.saturating_add(wait).unwrap_or(Timestamp::MAX)
}

impl Scheduler {
    /// Notes that the wall clock has stepped from `before` to `now`. Call it before passing `now` to
    /// any other method, which would take a step forward for time that has passed.
    pub fn note_clock_step(&mut self, before: Timestamp, now: Timestamp) {
        self.model.uptime.advance(before);
        self.model.uptime.step(now);
        self.clock = now;

        // All timers hold times of the old clock.
        self.begin_review();
        self.requeue_waiting();

        // Stored even if nothing ages, since waits are corrected by it.
        self.store_uptime_if_due();
    }

    /// Stores the periods in which a scheduler has run, if that is due and anything may be ageing.
    pub(super) fn store_uptime(&mut self) {
        let tasks = self.model.state.tasks();
        let is_needed = tasks.usage().tasks > 0
            || tasks.oldest_remembered().is_some()
            || self.expiries.timers.first().is_some();

        if is_needed {
            self.store_uptime_if_due();
        }
    }

    pub(super) fn store_uptime_if_due(&mut self) {
        if self.model.uptime.is_ahead_of(self.model.state.uptime()) {
            self.record(self.model.uptime.to_change());
        }
    }

    /// Begins to look for stored times that are further ahead than they can be.
    pub(super) fn begin_review(&mut self) {
        let jobs = self.model.state.tasks().jobs();
        let pending = jobs.map(|(job, _)| (job.clone(), RunId(0))).collect();
        self.task_review = TaskReview { pending, ..TaskReview::default() };

        self.held_schedules.restart_search();
        self.expiries.restart_sweep();
        self.workspaces.limit_waits(self.clock);
        self.limit_success_watches();
    }

    /// Continues the review. Returns false if work remains.
    pub(super) fn review(&mut self, now: Timestamp) -> bool {
        let mut budget = TASKS_PER_PASS;
        while budget > 0
            && let Some((job, first)) = self.task_review.pending.pop()
        {
            budget -= self.review_tasks(&job, first, budget, now);
        }

        self.search_held_schedules(now) && self.task_review.pending.is_empty()
    }

    /// Reviews up to `max` tasks of a job, from the number `first` on, and returns how many.
    fn review_tasks(&mut self, job: &JobName, first: RunId, max: usize, now: Timestamp) -> usize {
        let Some(tasks) = self.model.state.tasks().of(job) else { return 0 };
        let mut rest = tasks.times_from(first);
        let reviewed: Vec<_> = rest.by_ref().take(max).collect();
        self.task_review.pending.extend(rest.next().map(|(next, _)| (job.clone(), next)));
        drop(rest);

        for &(id, times) in &reviewed {
            match times.filter(|times| times.due.duration_since(now) > MIN_EXCESS) {
                Some(times) if times.is_delayed_from_future(now) => self.note_delayed(job, id),
                Some(times) if !times.is_users_choice => self.limit_wait(job, id, times.due, now),
                _ => {}
            }
        }
        reviewed.len()
    }

    fn note_delayed(&mut self, job: &JobName, id: RunId) {
        let delayed = &mut self.task_review.delayed;
        if delayed.len() >= MAX_REPORTED && !delayed.contains_key(job) {
            return;
        }

        let runs = delayed.entry(job.clone()).or_default();
        if runs.len() < MAX_REPORTED {
            runs.push(id);
        }
    }

    /// Shortens the wait of a task that is `due` later than it can be. The task keeps its failures.
    fn limit_wait(&mut self, job: &JobName, id: RunId, due: Timestamp, now: Timestamp) {
        let Some(run) = self.model.state.tasks().parked_of(job, id) else { return };
        let Some(known) = self.model.known(job) else { return };

        let at = latest_due(&known.spec, id, &run, due, now);
        if due.duration_since(at) <= MIN_EXCESS {
            return;
        }

        self.record(Change::Task(TaskChange::Start(job.clone(), id)));
        self.record(Change::Retry { run: id, at, failures: run.failures, detail: run.detail });
        self.park_task(id);
    }

    /// Lets `noSuccessWithin` count from now, if the last success lies in an unknown future.
    fn limit_success_watches(&mut self) {
        let watches = self.model.state.notifications().success_watches().iter();
        let ahead = watches.filter(|(_, watch)| self.model.uptime.correct(watch.since).is_none());
        let ahead: Vec<_> = ahead.map(|(job, watch)| (job.clone(), *watch)).collect();

        for (job, watch) in ahead {
            let watch = Some(SuccessWatch { since: self.clock, ..watch });
            self.record(Change::Notification(NotificationChange::Watch(job.clone(), watch)));
            self.deadlines.watch_success(&self.model, &job);
        }
    }

    /// Counts the tasks of each job whose delay counts from the future, for `corelane status`.
    pub(super) fn describe_delayed_tasks(&self) -> BTreeMap<String, String> {
        let jobs = self.task_review.delayed.iter();
        let described = jobs
            .filter_map(|(job, runs)| Some((job.to_string(), self.describe_delayed(job, runs)?)));
        described.take(MAX_DESCRIBED).collect()
    }

    fn describe_delayed(&self, job: &JobName, runs: &[RunId]) -> Option<String> {
        let tasks = self.model.state.tasks().of(job)?;
        let mut delayed = runs.iter().filter_map(|&id| {
            let (_, times) = tasks.times_from(id).next().filter(|(found, _)| *found == id)?;
            Some((id, times.filter(|it| it.is_delayed_from_future(self.clock))?))
        });
        let (id, WaitingTimes { created, due, .. }) = delayed.next()?;

        let run = self.model.state.tasks().parked_of(job, id)?;
        let name = match run.task.as_deref() {
            None | Some("") => id.0.to_string(),
            Some(name) => format!("'{}'", name.escape_debug()),
        };
        let bound = if runs.len() == MAX_REPORTED { "at least " } else { "" };
        let count = 1 + delayed.count();
        Some(format!(
            "{bound}{count} in all; {name} was enqueued at {created:.0}, and is due at {due:.0}"
        ))
    }
}
