//! Decides which webhooks are notified when a job fails, is overdue or recovers.

use documents::schedule::{JobEvent, JobName, Webhook};
use jiff::Timestamp;

use super::Scheduler;
use super::status::state_name;
use crate::notifications::{Alert, Incident, Notification, NotificationChange};
use crate::state::{Cause, Change, Ending, Run, RunId};

impl Scheduler {
    /// Removes a notification that was delivered or abandoned.
    pub fn finish_notification(&mut self, id: u64) {
        self.last_notification = self.last_notification.max(id);
        self.record(Change::Notification(NotificationChange::Done(id)));
    }

    /// Returns the webhooks to notify for a job: its own, else those of the root job of the run's
    /// graph, else the namespace defaults.
    pub(super) fn webhooks(&self, job: &str, run: Option<RunId>) -> Vec<Webhook> {
        let own = |job: &str| self.known(job)?.spec.alerts.notify.clone();
        let of_graph = || match self.state.run(run?)?.cause {
            Cause::After(first) => own(&self.state.run(first)?.job),
            _ => None,
        };
        let of_namespace = || Some(self.jobs.context().defaults(job)?.notify.clone());
        own(job).or_else(of_graph).or_else(of_namespace).unwrap_or_default()
    }

    /// Reports a run that has just ended, if it has failed or its job has recovered.
    pub(super) fn alert_ending(&mut self, id: RunId, output: &str, now: Timestamp) {
        let is_reported = self.readopted.remove(&id);
        if self.state.run(id).and_then(Run::ending) == Some(Ending::Succeeded) {
            self.alert_run_success(id, output, now);
        }
        let Some(run) = self.state.run(id) else { return };
        let alert = self.state.notifications().alert(&run.job);
        let (event, next) = match run.ending() {
            Some(ending) if ending.is_failure() && !is_reported => {
                (JobEvent::Failed, Alert { failed: true, ..alert })
            }
            Some(Ending::Succeeded)
                if (alert != Alert::default() || self.has_recovered_late(&run.job))
                    && self.has_batch_succeeded(id, run) =>
            {
                // An overdue graph recovers with its last step.
                let is_open = self.state.run(run.batch(id)).is_some_and(|it| it.open);
                let overdue =
                    if is_open { alert.overdue } else { self.is_overdue_after_success(id, now) };
                let next = Alert { failed: false, overdue };
                if next == alert {
                    return;
                }
                (JobEvent::Recovered, next)
            }
            _ => return,
        };
        let Some(run) = self.state.run(id) else { return };
        let incident = Incident { output: output.into(), ..incident(event, id, run) };
        self.raise(incident, next, now);
    }

    /// Sends the notifications for a dependency graph run that has just ended without a failure,
    /// and clears its `Overdue` alert unless it is still late. `first` is the root job's run.
    pub(super) fn alert_graph_success(&mut self, first: RunId, now: Timestamp) {
        self.alert_graph_end(first, now);
        if self.is_overdue_after_success(first, now) {
            return;
        }
        let Some(run) = self.state.run(first) else { return };
        if self.state.notifications().alert(&run.job).overdue {
            let cause = "all steps have ended".into();
            let incident = Incident { cause, ..incident(JobEvent::Recovered, first, run) };
            self.raise(incident, Alert::default(), now);
        }
    }

    /// Reports an overdue run, unless the job is overdue already.
    pub(super) fn alert_overdue(
        &mut self,
        job: JobName,
        run: Option<RunId>,
        scheduled: Timestamp,
        cause: String,
    ) {
        let alert = self.state.notifications().alert(&job);
        if !alert.overdue {
            let item = run.and_then(|id| Some(self.state.run(id)?.part.as_ref()?.item.clone()));
            let (event, ending, output) = (JobEvent::Overdue, None, String::new());
            let incident = Incident { event, job, run, item, scheduled, ending, cause, output };
            self.raise(incident, Alert { overdue: true, ..alert }, self.clock);
        }
    }

    /// Whether all runs that `withItems` or `everyNode` created together with this run have
    /// succeeded. Skipped runs, such as those of cordoned workers, count as successes.
    pub(super) fn has_batch_succeeded(&self, id: RunId, run: &Run) -> bool {
        let batch = run.batch(id);
        run.part.is_none()
            || self.state.runs_of(&run.job).all().all(|other| {
                let other = self.state.run(other).filter(|it| it.batch(other) == batch);
                other.is_none_or(|it| {
                    matches!(it.ending(), Some(Ending::Succeeded | Ending::Skipped))
                })
            })
    }

    /// Sets the alert state of the affected job, and queues a notification for each webhook that
    /// subscribes to the event.
    fn raise(&mut self, incident: Incident, alert: Alert, now: Timestamp) {
        let job = &incident.job;
        let webhooks = self.webhooks(job, incident.run);
        // A failure is stored also without webhooks: its run can leave the history, and the next
        // scheduler must still report it.
        let alert = Alert { overdue: alert.overdue && !webhooks.is_empty(), ..alert };
        if alert != self.state.notifications().alert(job) {
            self.record(Change::Notification(NotificationChange::Alert(job.clone(), alert)));
        }
        self.post(&incident, webhooks, now);
    }

    /// Adds a notification for each webhook that subscribes to the incident's event.
    pub(super) fn post(&mut self, incident: &Incident, webhooks: Vec<Webhook>, now: Timestamp) {
        let job = &incident.job;
        for Webhook { url, options, .. } in
            webhooks.into_iter().filter(|it| it.events.contains(&incident.event))
        {
            let pending = self.state.notifications().pending();
            let newest =
                pending.keys().next_back().copied().unwrap_or(0).max(self.last_notification);
            let id = (newest + 1).max(now.as_microsecond().unsigned_abs());
            let notification = Notification { id, url, incident: incident.clone(), options };
            if self.state.notifications().is_full(&notification) {
                tracing::error!(
                    "a notification for job {job} is dropped: too many are undelivered"
                );
                continue;
            }
            self.record(Change::Notification(NotificationChange::Add(notification.into())));
        }
    }
}

pub(super) fn incident(event: JobEvent, id: RunId, run: &Run) -> Incident {
    Incident {
        event,
        job: run.job.clone(),
        run: Some(id),
        item: run.part.as_ref().map(|part| part.item.clone()),
        scheduled: run.scheduled,
        ending: run.ending(),
        // A command that succeeds leaves no detail.
        cause: if run.detail.is_empty() { state_name(run) } else { run.detail.clone() },
        output: String::new(),
    }
}
