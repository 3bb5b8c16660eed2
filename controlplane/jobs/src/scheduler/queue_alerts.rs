//! The alerts of a queue as a whole: a late backlog, and bursts of failed tasks.
//!
//! Only [`Alert::unreported`] is stored. A new scheduler derives the deadlines from the tasks, reports
//! the failures that its predecessor has held back, and begins a new burst with the next one.

use std::time::Duration;

use documents::schedule::{JobEvent, JobName, JobSpec, Webhook};
use jiff::Timestamp;

use super::Scheduler;
use super::alerts::{incident, notifies_once};
use super::overdue::{deadline, run_deadline, wants_overdue};
use crate::FastMap;
use crate::job_timers::JobTimers;
use crate::notifications::{Alert, Incident};

/// The time from the first notification of a burst to the second. It doubles with each further one.
const FIRST_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(3_600);
/// The time without a failure that ends a burst, unless its interval is longer.
const MIN_QUIET: Duration = Duration::from_secs(600);
/// Number of a job's undelivered notifications from which a webhook gets the next one about its
/// tasks only once it has room. Each has the number of all failed ones.
const MAX_TASK_BACKLOG: usize = 10;
/// How often a held notification checks whether its webhook has room.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);

/// The failures of a queue with `notifyOnce` since its first one.
#[derive(Debug)]
struct Burst {
    latest_notification: Timestamp,
    /// The time from that notification to the next one.
    interval: Duration,
}

/// The latest failure of a queue, and the webhooks that have not been told of it.
#[derive(Debug)]
struct Unreported {
    incident: Incident,
    webhooks: Vec<Webhook>,
}

#[derive(Debug, Default)]
pub(super) struct QueueAlerts {
    /// When the oldest waiting task of each job becomes overdue.
    backlog_timers: JobTimers,
    bursts: FastMap<JobName, Burst>,
    unreported: FastMap<JobName, Unreported>,
    /// When each unreported failure is due, or else when the burst ends.
    failure_timers: JobTimers,
}

fn after(start: Timestamp, length: Duration) -> Timestamp {
    start.saturating_add(length).unwrap_or(Timestamp::MAX)
}

impl QueueAlerts {
    /// The time of the next notification of a job's burst. `None` if this failure begins the burst.
    fn join_burst(&mut self, job: &JobName, now: Timestamp) -> Option<Timestamp> {
        if let Some(burst) = self.bursts.get_mut(job) {
            // The retry for a full webhook must not notify the others early.
            self.failure_timers.remove(job);
            burst.latest_notification = burst.latest_notification.min(now);
            return Some(after(burst.latest_notification, burst.interval));
        }

        let burst = Burst { latest_notification: now, interval: FIRST_INTERVAL };
        self.bursts.insert(job.clone(), burst);
        self.failure_timers.insert(after(now, MIN_QUIET), job);
        None
    }

    /// Doubles the interval of a job's burst, if it has one.
    fn count_notification(&mut self, job: &JobName, now: Timestamp) {
        let Some(burst) = self.bursts.get_mut(job) else { return };

        burst.latest_notification = now;
        burst.interval = MAX_INTERVAL.min(2 * burst.interval);
        self.failure_timers.insert(after(now, burst.interval.max(MIN_QUIET)), job);
    }

    /// Lets the next failure of a job that has recovered be reported at once.
    pub(super) fn end_burst(&mut self, job: &str) {
        self.bursts.remove(job);
        self.unreported.remove(job);
        self.failure_timers.remove(job);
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

        while let Some(job) = self.queue_alerts.failure_timers.pop_due(now) {
            match self.queue_alerts.unreported.remove(&job) {
                Some(unreported) => self.report_burst(unreported, now),
                None => self.queue_alerts.end_burst(&job),
            }
        }
    }

    /// Reports a task that has just failed. With `notifyOnce`, only the first of a burst is posted at
    /// once.
    pub(super) fn report_failed_task(&mut self, incident: Incident, now: Timestamp) {
        let job = incident.job.clone();
        let webhooks = self.failure_webhooks(&job);

        let is_folded = notifies_once(&self.model, &job) && !webhooks.is_empty();
        match is_folded.then(|| self.queue_alerts.join_burst(&job, now)).flatten() {
            Some(due) => self.hold(Unreported { incident, webhooks }, due),
            None => {
                let webhooks = self.post_if_room(&incident, webhooks, now);
                self.hold(Unreported { incident, webhooks }, after(now, ROOM_INTERVAL));
            }
        }
    }

    /// Takes over the failures that an earlier scheduler has not reported.
    pub(super) fn resume_bursts(&mut self) {
        let state = &self.model.state;
        let alerts = state.notifications();
        let jobs = alerts.failed_jobs().filter(|job| alerts.alert(job).unreported);

        for job in Vec::from_iter(jobs.cloned()) {
            let table = self.model.state.tasks();
            let latest = table.failed_of(&job).pop();
            let Some((id, run)) = latest.and_then(|id| Some((id, table.parked_of(&job, id)?)))
            else {
                continue;
            };

            let incident = incident(JobEvent::Failed, id, &run);
            self.hold(Unreported { incident, webhooks: self.failure_webhooks(&job) }, self.clock);
        }
    }

    fn failure_webhooks(&self, job: &str) -> Vec<Webhook> {
        let mut webhooks = self.model.webhooks(job, None);
        webhooks.retain(|webhook| webhook.events.contains(&JobEvent::Failed));
        webhooks
    }

    /// Posts a failure to the webhooks that have room for it, and returns the others.
    fn post_if_room(
        &mut self,
        incident: &Incident,
        webhooks: Vec<Webhook>,
        now: Timestamp,
    ) -> Vec<Webhook> {
        let pending = self.model.state.notifications();
        let has_room = |it: &Webhook| pending.backlog_of(&incident.job, &it.url) < MAX_TASK_BACKLOG;
        let (ready, full) = webhooks.into_iter().partition(has_room);

        self.post(incident, ready, now);
        full
    }

    /// Keeps a failure until `due` in place of an earlier one, unless all webhooks have it.
    fn hold(&mut self, failure: Unreported, due: Timestamp) {
        let job = failure.incident.job.clone();
        let unreported = !failure.webhooks.is_empty();
        let alert = self.model.state.notifications().alert(&job);
        self.set_alert(&job, Alert { failed: true, unreported, ..alert });

        if unreported {
            self.queue_alerts.failure_timers.insert(due, &job);
            self.queue_alerts.unreported.insert(job, failure);
        } else {
            self.queue_alerts.unreported.remove(&job);
        }
    }

    /// Posts the number of a job's failed tasks.
    fn report_burst(&mut self, failure: Unreported, now: Timestamp) {
        let Unreported { incident, mut webhooks } = failure;
        let job = incident.job.clone();

        // They may have been repeated or purged meanwhile, or the job deleted.
        let count = self.model.state.tasks().of(&job).map_or(0, |tasks| tasks.failed_count());
        if count == 0 {
            let alert = self.model.state.notifications().alert(&job);
            self.set_alert(&job, Alert { unreported: false, ..alert });
            return self.queue_alerts.end_burst(&job);
        }

        let mut summary = incident.clone();
        summary.cause = format!("{count} tasks have failed; the latest: {}", incident.cause);
        summary.details.count = Some(count);

        let waiting = webhooks.len();
        webhooks = self.post_if_room(&summary, webhooks, now);
        if webhooks.is_empty() || webhooks.len() < waiting {
            self.queue_alerts.count_notification(&job, now);
        }
        self.hold(Unreported { incident, webhooks }, after(now, ROOM_INTERVAL));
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
