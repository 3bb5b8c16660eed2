//! The alerts of a queue as a whole: a late backlog, and bursts of failed tasks.
//!
//! Nothing here is stored. A new scheduler derives the deadlines from the tasks, and begins a new
//! burst with the next failure.

use std::time::Duration;

use documents::schedule::{JobName, JobSpec};
use jiff::Timestamp;

use super::Scheduler;
use super::overdue::{deadline, run_deadline, wants_overdue};
use crate::FastMap;
use crate::job_timers::JobTimers;
use crate::notifications::Incident;

/// The time from the first notification of a burst to the second. It doubles with each further one.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(3_600);
/// The time without a failure that ends a burst, unless its interval is longer.
const MIN_QUIET: Duration = Duration::from_secs(600);

/// The failures of a queue with `notifyOnce` since its first one.
#[derive(Debug)]
struct Burst {
    /// The latest failure, if it is not reported yet.
    unreported: Option<Incident>,
    latest_notification: Timestamp,
    /// The time from that notification to the next one.
    interval: Duration,
}

#[derive(Debug, Default)]
pub(super) struct QueueAlerts {
    /// When the oldest waiting task of each job becomes overdue.
    backlog_timers: JobTimers,
    bursts: FastMap<JobName, Burst>,
    /// When each burst is due for a notification, or ends.
    burst_timers: JobTimers,
}

fn after(start: Timestamp, length: Duration) -> Timestamp {
    start.saturating_add(length).unwrap_or(Timestamp::MAX)
}

impl QueueAlerts {
    /// Returns the incident of a failed task if it begins a burst. Otherwise keeps it for the next
    /// notification of that burst.
    pub(super) fn fold_failure(&mut self, incident: Incident, now: Timestamp) -> Option<Incident> {
        let job = incident.job.clone();

        let Some(burst) = self.bursts.get_mut(&job) else {
            let burst =
                Burst { unreported: None, latest_notification: now, interval: FIRST_INTERVAL };
            self.burst_timers.insert(after(now, MIN_QUIET), &job);
            self.bursts.insert(job, burst);
            return Some(incident);
        };

        burst.unreported = Some(incident);
        self.burst_timers.insert(after(burst.latest_notification.min(now), burst.interval), &job);
        None
    }

    /// Lets the next failure of a job that has recovered be reported at once.
    pub(super) fn end_burst(&mut self, job: &str) {
        self.bursts.remove(job);
        self.burst_timers.remove(job);
    }

    /// The latest failure of a burst whose next notification is due.
    fn pop_due_failure(&mut self, now: Timestamp) -> Option<Incident> {
        loop {
            let job = self.burst_timers.pop_due(now)?;
            let Some(mut burst) = self.bursts.remove(&job) else { continue };
            let Some(incident) = burst.unreported.take() else { continue };

            burst.latest_notification = now;
            burst.interval = MAX_INTERVAL.min(2 * burst.interval);
            self.burst_timers.insert(after(now, burst.interval.max(MIN_QUIET)), &job);
            self.bursts.insert(job, burst);
            return Some(incident);
        }
    }
}

impl Scheduler {
    /// Sets the `Overdue` deadline of a queue whose due tasks wait without a head. A head has a
    /// deadline of its own.
    pub(super) fn watch_backlog(&mut self, spec: &JobSpec) {
        let job = &spec.name;
        let is_held = spec.queue.interval.is_some() || self.queues.overload_limit(spec).is_some();
        if !is_held || self.model.state.notifications().alert(job).overdue {
            return;
        }

        let due = self.model.state.tasks().of(job).and_then(|it| it.earliest_due(self.clock));
        if let Some(due) = due.filter(|_| wants_overdue(&self.model, job, None)) {
            self.queue_alerts.backlog_timers.insert(deadline(spec, due), job);
        }
    }

    /// Whether a queue is too late to count as recovered: a running task is overdue, or a waiting
    /// one is halfway there. The margin keeps a backlog at the threshold from alternating.
    pub(super) fn is_queue_behind(&self, job: &str, now: Timestamp) -> bool {
        let Some(known) = self.model.known(job) else { return false };

        let is_halfway = |due: Timestamp| {
            now.duration_since(due) >= deadline(&known.spec, due).duration_since(now)
        };
        let is_overdue = |id| run_deadline(&self.model, id).is_some_and(|at| at <= now);
        let oldest_run = self.model.state.runs_of(job).active.first().copied();

        self.oldest_due(job).is_some_and(is_halfway) || oldest_run.is_some_and(is_overdue)
    }

    fn oldest_due(&self, job: &str) -> Option<Timestamp> {
        self.backlog(job, self.model.state.tasks().of(job)?).oldest_due
    }

    /// Reports the late backlogs, and the bursts of failures that are due.
    pub(super) fn check_queue_alerts(&mut self, now: Timestamp) {
        while let Some(job) = self.queue_alerts.backlog_timers.pop_due(now) {
            self.check_backlog(job, now);
        }

        while let Some(mut incident) = self.queue_alerts.pop_due_failure(now) {
            let tasks = self.model.state.tasks().of(&incident.job);
            // They may have been repeated or purged meanwhile.
            let count @ 1.. = tasks.map_or(0, |tasks| tasks.failed_count()) else { continue };

            incident.cause = format!("{count} tasks have failed; the latest: {}", incident.cause);
            incident.details.count = Some(count);
            let webhooks = self.task_webhooks(&incident.job);
            self.post(&incident, webhooks, now);
        }
    }

    fn check_backlog(&mut self, job: JobName, now: Timestamp) {
        let known = self.model.known(&job).filter(|_| !self.is_stopped(&job));
        let Some((known, tasks)) = known.zip(self.model.state.tasks().of(&job)) else { return };
        let Some(due) = tasks.earliest_due(now) else { return };
        if deadline(&known.spec, due) > now {
            return self.watch_backlog(&known.spec);
        }

        let waiting = tasks.waiting_count();
        let seconds = now.duration_since(due).as_secs();
        let cause = format!("{waiting} tasks wait, and the oldest has been due for {seconds} s");
        self.alert_overdue(job, None, due, cause);
    }
}
