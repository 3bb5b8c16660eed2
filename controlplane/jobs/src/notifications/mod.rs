//! Notifications about failed, overdue and recovered jobs.
//!
//! The scheduler commits a notification together with its cause. It stays in the replicated state until
//! `delivery` has posted it, so a new leader continues with it. A receiver may get it twice.

mod delivery;
mod payload;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use documents::resources::split_name;
use documents::schedule::{JobEvent, JobName, Variables, WebhookOptions, WebhookUrl};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub(super) use self::delivery::Notifier;
use super::state::{Ending, RunId, instant};

/// Maximum number of undelivered notifications over all webhooks.
const MAX_PENDING: usize = 10_000;
/// Maximum number of undelivered notifications of one webhook, so that an unreachable webhook
/// cannot use up the overall limit.
const MAX_BACKLOG: usize = 1_000;
/// Number of notifications that each job can still add to a webhook with a full backlog, up to twice
/// [`MAX_BACKLOG`] in all. One failing job thus cannot silence the others.
const RESERVED_PER_JOB: usize = 5;

/// A job event that webhooks are notified of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// The kind of incident.
    pub event: JobEvent,
    /// The name of the affected job.
    pub job: JobName,
    /// The affected run; `None` if the job is overdue before its run was created.
    pub run: Option<RunId>,
    /// The run's `withItems` item, if any.
    pub item: Option<String>,
    /// The scheduled time of the run.
    #[serde(with = "instant")]
    pub scheduled: Timestamp,
    /// How the run ended, if it has.
    pub ending: Option<Ending>,
    /// A human-readable cause.
    pub cause: String,
    /// The end of the run's output.
    pub output: String,
    /// Further facts, which earlier releases ignore.
    #[serde(default, skip_serializing_if = "IncidentDetails::is_empty")]
    pub details: IncidentDetails,
}

/// The fields that only some notifications have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct IncidentDetails {
    /// The number of failed items or tasks that the notification stands for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<usize>,
    /// The parameters that the request has set. Values whose names look like secrets are masked.
    #[serde(skip_serializing_if = "Variables::is_empty")]
    pub parameters: Variables,
    /// The `id` of a task that was enqueued with one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
}

impl IncidentDetails {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A job event, such as a failure, that is waiting to be delivered to one webhook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notification {
    /// A unique, ascending ID: the time of creation in microseconds since 1970, or a little later.
    pub id: u64,
    /// The URL of the receiving webhook.
    pub url: WebhookUrl,
    /// The event to deliver.
    pub incident: Incident,
    /// The webhook's headers and body format. Requires all nodes to have feature level
    /// (compatibility version) 4.
    #[serde(default, skip_serializing_if = "WebhookOptions::is_default")]
    pub options: WebhookOptions,
}

/// Identifies a webhook by namespace and URL. The name of a Secret is unique only in its namespace.
type WebhookKey = (String, WebhookUrl);

impl Notification {
    fn webhook(&self) -> WebhookKey {
        (split_name(&self.incident.job).0.to_owned(), self.url.clone())
    }
}

/// The alert state of a job: what has gone wrong since its last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// Whether a run has failed since the job's last success.
    pub failed: bool,
    /// Whether a run was overdue since the job's last success.
    pub overdue: bool,
    /// Whether a webhook has yet to be told the number of failed tasks. Older releases ignore this
    /// field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unreported: bool,
}

/// Tracks the last success of a job that sets `noSuccessWithin`, which alerts if no run succeeds in
/// that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SuccessWatch {
    /// The time of the job's last success, or else the time at which `noSuccessWithin` was set.
    #[serde(with = "instant")]
    pub since: Timestamp,
    /// Whether the `NoSuccess` notification has been sent for the period without a success that
    /// began at `since`.
    pub is_reported: bool,
}

/// A stored change of the notifications.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NotificationChange {
    /// Queues a notification for delivery.
    Add(Box<Notification>),
    /// The notification with this ID was delivered or abandoned.
    Done(u64),
    /// Sets a job's alert state: what has gone wrong since its last success.
    Alert(JobName, Alert),
    /// Sets or removes the last-success record of a job with `noSuccessWithin`. Requires all nodes
    /// to have feature level (compatibility version) 4.
    Watch(JobName, Option<SuccessWatch>),
}

/// The replicated state of notifications: pending deliveries and job alerts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notifications {
    pending: BTreeMap<u64, Arc<Notification>>,
    /// The number of pending notifications of each webhook.
    backlogs: HashMap<WebhookKey, usize>,
    /// The number of pending notifications of each job and URL.
    job_backlogs: HashMap<(JobName, WebhookUrl), usize>,
    alerts: BTreeMap<JobName, Alert>,
    watches: BTreeMap<JobName, SuccessWatch>,
}

impl Notifications {
    /// The undelivered notifications by ID.
    #[must_use]
    pub fn pending(&self) -> &BTreeMap<u64, Arc<Notification>> {
        &self.pending
    }

    /// Whether a new notification would exceed the limits.
    pub(super) fn is_full(&self, new: &Notification) -> bool {
        let backlog = self.backlogs.get(&new.webhook()).copied().unwrap_or(0);
        let has_reserve = self.backlog_of(&new.incident.job, &new.url) < RESERVED_PER_JOB;
        self.pending.len() >= MAX_PENDING || backlog >= MAX_BACKLOG * (1 + usize::from(has_reserve))
    }

    /// The number of a job's notifications that a webhook has not received yet.
    pub(super) fn backlog_of(&self, job: &JobName, url: &WebhookUrl) -> usize {
        self.job_backlogs.get(&(job.clone(), url.clone())).copied().unwrap_or(0)
    }

    pub(super) fn alert(&self, job: &str) -> Alert {
        self.alerts.get(job).copied().unwrap_or_default()
    }

    /// The jobs whose alert state has a failure.
    pub(super) fn failed_jobs(&self) -> impl Iterator<Item = &JobName> {
        self.alerts.iter().filter(|(_, alert)| alert.failed).map(|(job, _)| job)
    }

    pub(super) fn success_watches(&self) -> &BTreeMap<JobName, SuccessWatch> {
        &self.watches
    }

    pub(super) fn apply(&mut self, change: NotificationChange) {
        match change {
            NotificationChange::Add(new) => {
                *self.backlogs.entry(new.webhook()).or_default() += 1;
                *self
                    .job_backlogs
                    .entry((new.incident.job.clone(), new.url.clone()))
                    .or_default() += 1;
                self.pending.insert(new.id, new.into());
            }
            NotificationChange::Done(id) => {
                let Some(done) = self.pending.remove(&id) else { return };
                if let Some(backlog) = self.backlogs.remove(&done.webhook()).filter(|it| *it > 1) {
                    self.backlogs.insert(done.webhook(), backlog - 1);
                }
                let key = (done.incident.job.clone(), done.url.clone());
                if let Some(backlog) = self.job_backlogs.remove(&key).filter(|it| *it > 1) {
                    self.job_backlogs.insert(key, backlog - 1);
                }
            }
            NotificationChange::Alert(job, alert) if alert == Alert::default() => {
                _ = self.alerts.remove(&job)
            }
            NotificationChange::Alert(job, alert) => _ = self.alerts.insert(job, alert),
            NotificationChange::Watch(job, Some(watch)) => _ = self.watches.insert(job, watch),
            NotificationChange::Watch(job, None) => _ = self.watches.remove(&job),
        }
    }

    /// Drops the alert state and the last-success record of a deleted job.
    pub(super) fn remove(&mut self, job: &str) {
        self.watches.remove(job);
        self.alerts.remove(job);
    }

    pub(super) fn snapshot(&self) -> impl Iterator<Item = NotificationChange> {
        let pending = self.pending.values().map(|it| Box::new(Notification::clone(it)));
        let alerts =
            self.alerts.iter().map(|(job, it)| NotificationChange::Alert(job.clone(), *it));
        let watches =
            self.watches.iter().map(|(job, it)| NotificationChange::Watch(job.clone(), Some(*it)));
        pending.map(NotificationChange::Add).chain(alerts).chain(watches)
    }
}
