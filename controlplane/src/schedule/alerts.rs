//! The webhooks of a job, and the events that they subscribe to.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::secret_ref::SecretKeyRef;

/// The notification settings of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alerts {
    /// The job's own webhooks. Without them, those of its graph or namespace apply.
    pub notify: Option<Vec<Webhook>>,
    /// Time after its due time by which a run must have ended.
    pub overdue_after: Option<Duration>,
}

/// An entry of `notify`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// The job events that are posted to this webhook.
    pub events: Vec<JobEvent>,
    /// The URL of the receiving webhook.
    pub url: WebhookUrl,
}

/// The URL of a webhook.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum WebhookUrl {
    /// A URL in the document.
    Plain(String),
    /// A URL in a Secret of the job's namespace.
    Secret(SecretKeyRef),
}

/// The reason for a notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobEvent {
    /// A run has failed, timed out or been lost, and no retry is left.
    Failed,
    /// A run has not started or ended in time.
    Overdue,
    /// A run has succeeded after `Failed` or `Overdue`.
    Recovered,
}

impl JobEvent {
    /// All kinds of job events.
    pub const ALL: [Self; 3] = [Self::Failed, Self::Overdue, Self::Recovered];
}
