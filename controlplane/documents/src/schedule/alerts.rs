//! The webhooks of a job, and the events that they subscribe to.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::secret_ref::{SecretKeyRef, SecretValue};

/// The notification settings of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alerts {
    /// The job's own webhooks. If `None`, those of its dependency graph's root job or of its
    /// namespace apply.
    pub notify: Option<Vec<Webhook>>,
    /// The time after a run's scheduled time by which it must have ended. After that, the run is
    /// reported as overdue.
    pub overdue_after: Option<Duration>,
    /// Time without a successful run after which [`JobEvent::NoSuccess`] is posted.
    pub no_success_within: Option<Duration>,
    /// Whether a pipeline that begins with this job reports its end, instead of each failed step
    /// (`notifyOnce`).
    pub notifies_once: bool,
}

/// An entry of `notify`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Webhook {
    /// The job events that are posted to this webhook.
    pub events: Vec<JobEvent>,
    /// The URL of the receiving webhook.
    pub url: WebhookUrl,
    /// The headers and the body format of the requests.
    pub options: WebhookOptions,
}

/// The settings of a webhook's requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WebhookOptions {
    /// Headers from Secrets of the job's namespace.
    pub headers_from: Vec<SecretValue>,
    /// The format of the notification body.
    pub format: MessageFormat,
}

impl WebhookOptions {
    /// Whether no option is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The form of a notification's body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MessageFormat {
    /// A JSON body with the event's fields, plus a message for Slack and Discord.
    #[default]
    Json,
    /// A body that contains only a Slack message.
    Slack,
    /// A body that contains only a Discord message.
    Discord,
    /// An Adaptive Card for Microsoft Teams.
    Teams,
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
    /// A run has succeeded, with all its items and dependent steps.
    Succeeded,
    /// No run has succeeded for the time in `noSuccessWithin`.
    NoSuccess,
}

impl JobEvent {
    /// All events.
    pub const ALL: [Self; 5] =
        [Self::Failed, Self::Overdue, Self::Recovered, Self::Succeeded, Self::NoSuccess];

    /// Whether a webhook without `events` gets this event.
    #[must_use]
    pub fn is_default(self) -> bool {
        matches!(self, Self::Failed | Self::Overdue | Self::Recovered)
    }
}
