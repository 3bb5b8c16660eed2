//! Decides which webhooks are notified when a job fails, is overdue or recovers.

use documents::resources::listed::masked_variables;
use documents::schedule::{JobEvent, JobName, Webhook};
use jiff::Timestamp;

use super::Scheduler;
use super::model::Model;
use super::open_failures::delays_recovery;
use super::status::state_name;
use crate::notifications::{Alert, Incident, IncidentDetails, Notification, NotificationChange};
use crate::state::{Change, Ending, Run, RunId};

/// Number of a step's failed items that are reported one by one. Further ones are only counted, for
/// one notification at the end of the step.
const MAX_REPORTED_ITEMS: u32 = 10;

pub(super) fn notifies_once(model: &Model, root: &str) -> bool {
    model.known(root).is_some_and(|known| known.spec.alerts.notifies_once)
}

impl Scheduler {
    /// Removes a notification that was delivered or abandoned.
    pub fn finish_notification(&mut self, id: u64) {
        self.last_notification = self.last_notification.max(id);
        self.record(Change::Notification(NotificationChange::Done(id)));
    }

    /// Reports a run that has just ended, if it has failed or its job has recovered.
    pub(super) fn alert_ending(&mut self, id: RunId, output: &str, now: Timestamp) {
        let is_reported = self.readopted.remove(&id);
        if self.model.state.run(id).and_then(|run| run.ending()) == Some(Ending::Succeeded) {
            self.alert_run_success(id, output, now);
        }
        let Some(run) = self.model.state.run(id) else { return };
        let alert = self.model.state.notifications().alert(&run.job);
        let items = self.model.index.tally(&self.model.state, &run.job, run.graph(id));
        if items.failures() > MAX_REPORTED_ITEMS {
            if items.has_ended() {
                let (count, total) = (items.failures(), items.total());
                let mut incident = incident(JobEvent::Failed, run.batch(id), &run);
                incident.cause = format!("{count} of {total} items have failed");
                (incident.item, incident.ending) = (None, Some(Ending::Failed));
                incident.details.count = Some(count as usize);
                self.raise_for_step(incident, Alert { failed: true, ..alert }, now);
            }
            return;
        }
        let failed_tasks =
            self.model.state.tasks().of(&run.job).map_or(0, |tasks| tasks.failed_count());
        let (event, next) = match run.ending() {
            Some(ending) if ending.is_failure() && !is_reported => {
                (JobEvent::Failed, Alert { failed: true, ..alert })
            }
            Some(Ending::Succeeded)
                if failed_tasks == 0
                    && (alert != Alert::default()
                        || self.deadlines.has_recovered_late(&run.job))
                    && self
                        .model
                        .index
                        .tally(&self.model.state, &run.job, run.graph(id))
                        .has_succeeded() =>
            {
                if self.has_queue(&run.job) && self.is_queue_behind(&run.job, now) {
                    return;
                }

                // An overdue graph recovers with its last step.
                let is_open = self.model.state.run(run.batch(id)).is_some_and(|it| it.open);
                let overdue = if is_open {
                    alert.overdue
                } else {
                    self.deadlines.is_overdue_after_success(&self.model, id, now)
                };
                let failed = alert.failed
                    && delays_recovery(&self.model, id, std::slice::from_ref(&run.job));
                let next = Alert { failed, overdue, unreported: false };
                if next == alert {
                    return;
                }
                (JobEvent::Recovered, next)
            }
            _ => return,
        };
        let Some(run) = self.model.state.run(id) else { return };
        let mut incident = Incident { output: output.into(), ..incident(event, id, &run) };
        if run.task.is_some() && event == JobEvent::Failed {
            incident.details.count = Some(failed_tasks + 1);
            return self.report_failed_task(incident, now);
        }
        if event == JobEvent::Recovered {
            self.queue_alerts.end_burst(&incident.job);
        }
        self.raise_for_step(incident, next, now);
    }

    /// Like [`Self::raise`], but leaves the event to the end of the pipeline if that has `notifyOnce`.
    fn raise_for_step(&mut self, incident: Incident, alert: Alert, now: Timestamp) {
        let pipeline =
            incident.run.and_then(|id| self.model.pipeline(id)).filter(|it| it.root.open);
        let Some(root) =
            pipeline.map(|it| it.root.job.clone()).filter(|it| notifies_once(&self.model, it))
        else {
            return self.raise(incident, alert, now);
        };
        if incident.job != root {
            let own = self.model.known(&incident.job).and_then(|it| it.spec.alerts.notify.clone());
            self.raise_to(incident, alert, own.unwrap_or_default(), now);
        }
    }

    /// Reports a pipeline with `notifyOnce` that has just ended with a failed step.
    pub(super) fn alert_graph_failure(&mut self, first: RunId, cause: String, now: Timestamp) {
        let Some(pipeline) =
            self.model.pipeline(first).filter(|it| notifies_once(&self.model, &it.root.job))
        else {
            return;
        };
        let mut failed =
            pipeline.all_runs().filter(|(_, it)| it.ending().is_some_and(Ending::is_failure));
        let mut incident = incident(JobEvent::Failed, first, &pipeline.root);
        let result = failed.next().and_then(|(_, run)| run.result.clone());
        incident.output = result.map(|it| it.output).unwrap_or_default();
        incident.details.count = Some(1 + failed.count());
        (incident.cause, incident.item, incident.ending) = (cause, None, Some(Ending::Failed));
        let alert = self.model.state.notifications().alert(&incident.job);
        self.raise(incident, Alert { failed: true, ..alert }, now);
    }

    /// Sends the notifications for a dependency graph run that has just ended without a failure,
    /// and clears its `Overdue` alert unless it is still late. `first` is the root job's run.
    pub(super) fn alert_graph_success(&mut self, first: RunId, now: Timestamp) {
        self.alert_graph_end(first, now);
        let is_overdue = self.deadlines.is_overdue_after_success(&self.model, first, now);
        let Some(run) = self.model.state.run(first) else { return };
        let alert = self.model.state.notifications().alert(&run.job);
        let stays_failed = alert.failed
            && delays_recovery(&self.model, first, self.model.graphs.steps_of(&run.job));
        let recovers = alert.failed && !stays_failed && notifies_once(&self.model, &run.job);
        if alert.overdue && !is_overdue || recovers {
            let cause = "all steps have ended".into();
            let incident = Incident { cause, ..incident(JobEvent::Recovered, first, &run) };
            self.raise(incident, Alert { failed: stays_failed, overdue: is_overdue, ..alert }, now);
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
        let alert = self.model.state.notifications().alert(&job);
        if !alert.overdue {
            let item =
                run.and_then(|id| Some(self.model.state.run(id)?.part.as_ref()?.item.clone()));
            let (event, ending, output) = (JobEvent::Overdue, None, String::new());
            let details = IncidentDetails::default();
            let incident =
                Incident { event, job, run, item, scheduled, ending, cause, output, details };
            self.raise(incident, Alert { overdue: true, ..alert }, self.clock);
        }
    }

    /// Sets the alert state of the affected job, and queues a notification for each webhook that
    /// subscribes to the event.
    fn raise(&mut self, incident: Incident, alert: Alert, now: Timestamp) {
        let webhooks = self.model.webhooks(&incident.job, incident.run);
        self.raise_to(incident, alert, webhooks, now);
    }

    fn raise_to(
        &mut self,
        incident: Incident,
        alert: Alert,
        webhooks: Vec<Webhook>,
        now: Timestamp,
    ) {
        // A failure is stored also without webhooks: its run can leave the history, and the next
        // scheduler must still report it.
        let alert = Alert { overdue: alert.overdue && !webhooks.is_empty(), ..alert };
        self.set_alert(&incident.job, alert);
        self.post(&incident, webhooks, now);
    }

    pub(super) fn set_alert(&mut self, job: &JobName, alert: Alert) {
        if alert != self.model.state.notifications().alert(job) {
            self.record(Change::Notification(NotificationChange::Alert(job.clone(), alert)));
        }
    }

    /// Adds a notification for each webhook that subscribes to the incident's event.
    pub(super) fn post(&mut self, incident: &Incident, webhooks: Vec<Webhook>, now: Timestamp) {
        let job = &incident.job;
        for Webhook { url, options, .. } in
            webhooks.into_iter().filter(|it| it.events.contains(&incident.event))
        {
            let pending = self.model.state.notifications().pending();
            let newest =
                pending.keys().next_back().copied().unwrap_or(0).max(self.last_notification);
            let id = (newest + 1).max(now.as_microsecond().unsigned_abs());
            let notification = Notification { id, url, incident: incident.clone(), options };
            if self.model.state.notifications().is_full(&notification) {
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
        details: IncidentDetails {
            count: None,
            parameters: masked_variables(&run.parameters),
            task: run.task.as_deref().filter(|id| !id.is_empty()).map(Into::into),
        },
    }
}
