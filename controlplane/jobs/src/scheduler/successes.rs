//! The `Succeeded` and `NoSuccess` events, which are sent only to webhooks that subscribe to them.

use documents::schedule::{JobEvent, JobName, Webhook};
use jiff::Timestamp;

use super::Scheduler;
use super::alerts::incident;
use super::model::Model;
use crate::notifications::{Alert, Incident, NotificationChange, SuccessWatch};
use crate::state::{Cause, Change, RunId};

/// The time at which a job exceeds `noSuccessWithin`; `None` if that has already been reported.
pub(super) fn success_deadline(model: &Model, job: &JobName) -> Option<Timestamp> {
    let watch =
        model.state.notifications().success_watches().get(job).filter(|it| !it.is_reported)?;
    let since = model.uptime.correct(watch.since).unwrap_or(watch.since);
    since.saturating_add(model.known(job)?.spec.alerts.no_success_within?).ok()
}

impl Scheduler {
    /// Starts or stops tracking `noSuccessWithin` for a new or edited job. Until the job's first
    /// success, the period counts from now.
    pub(super) fn set_success_watch(&mut self, job: &str, is_wanted: bool, now: Timestamp) {
        if is_wanted != self.model.state.notifications().success_watches().contains_key(job) {
            let watch = is_wanted.then_some(SuccessWatch { since: now, is_reported: false });
            self.record(Change::Notification(NotificationChange::Watch(job.into(), watch)));
        }
    }

    /// Sends the `NoSuccess` notification if a job's `noSuccessWithin` deadline has passed, and
    /// otherwise sets a timer for that deadline.
    pub(super) fn check_success(&mut self, job: JobName, now: Timestamp) {
        let Some(deadline) = success_deadline(&self.model, &job) else { return };
        if now < deadline {
            return self.deadlines.watch_success(&self.model, &job);
        }
        let Some(&SuccessWatch { since, .. }) =
            self.model.state.notifications().success_watches().get(&job)
        else {
            return;
        };
        let watch = Some(SuccessWatch { since, is_reported: true });
        self.record(Change::Notification(NotificationChange::Watch(job.clone(), watch)));
        let webhooks = self.model.webhooks(&job, None);
        let incident = Incident {
            event: JobEvent::NoSuccess,
            job,
            run: None,
            item: None,
            scheduled: deadline,
            ending: None,
            cause: format!("no run has succeeded since {since:.0} (noSuccessWithin)"),
            output: String::new(),
            details: Default::default(),
        };
        self.post(&incident, webhooks, now);
    }

    /// Sends the `Succeeded` notification for a run, once the runs for all its `withItems` items
    /// have succeeded. A dependency graph is reported only when it ends.
    pub(super) fn alert_run_success(&mut self, id: RunId, output: &str, now: Timestamp) {
        let Some(run) = self.model.state.run(id) else { return };
        let Some(known) = self.model.known(&run.job) else { return };
        // A step does not inherit `Succeeded`: its graph reports that once.
        let is_step = matches!(run.cause, Cause::After(_));
        let webhooks = match (&known.spec.alerts.notify, is_step) {
            (Some(own), _) => &own[..],
            (None, true) => &[],
            (None, false) => {
                self.model.jobs.context().defaults(&run.job).map_or(&[][..], |it| &it.notify)
            }
        };
        let is_wanted = known.spec.alerts.no_success_within.is_some()
            || webhooks.iter().any(|webhook| webhook.events.contains(&JobEvent::Succeeded));
        if is_wanted
            && self.model.state.run(run.batch(id)).is_none_or(|first| !first.open)
            && self.model.index.tally(&self.model.state, &run.job, run.graph(id)).has_succeeded()
        {
            let incident =
                Incident { output: output.into(), ..incident(JobEvent::Succeeded, id, &run) };
            self.report_success(incident, webhooks.into(), now);
        }
    }

    /// Sends the `Succeeded` notification for a dependency graph run that has ended without a
    /// failure. `first` is the root job's run.
    pub(super) fn alert_graph_end(&mut self, first: RunId, now: Timestamp) {
        let Some(run) = self.model.state.run(first) else { return };
        let cause = "all steps have ended".into();
        let incident = Incident { cause, item: None, ..incident(JobEvent::Succeeded, first, &run) };
        self.report_success(incident, self.model.webhooks(&run.job, Some(first)), now);
    }

    fn report_success(&mut self, incident: Incident, webhooks: Vec<Webhook>, now: Timestamp) {
        self.post(&incident, webhooks, now);
        let job = incident.job.clone();
        let Some(&old) = self.model.state.notifications().success_watches().get(&job) else {
            return;
        };
        let watch = Some(SuccessWatch { since: now, is_reported: false });
        self.record(Change::Notification(NotificationChange::Watch(job.clone(), watch)));
        if !old.is_reported {
            return;
        }
        self.deadlines.watch_success(&self.model, &job);
        // After `Failed` or `Overdue`, the ordinary recovery follows.
        if self.model.state.notifications().alert(&job) == Alert::default() {
            let mut webhooks = self.model.webhooks(&job, None);
            webhooks.retain(|webhook| webhook.events.contains(&JobEvent::NoSuccess));
            self.post(&Incident { event: JobEvent::Recovered, ..incident }, webhooks, now);
        }
    }
}
