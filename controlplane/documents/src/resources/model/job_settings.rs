//! JobPool and JobDefaults, and the webhooks that JobDefaults shares with ScheduledJob.

use std::time::Duration;

use super::job_secrets::{headers_from, secret_key};
use super::{Diagnostic, Id, ModelReader, SourceLocation, is_misspelt};
use crate::resources::formats::retention;
use crate::resources::tree::Node;
use crate::schedule::{JobEvent, MessageFormat, Url, Webhook, WebhookOptions, WebhookUrl};

const MAX_WEBHOOKS: usize = 16;

/// A parsed JobPool: a concurrency limit shared by several jobs.
#[derive(Clone, Debug)]
pub struct JobPool {
    /// The JobPool's namespace and name.
    pub id: Id,
    /// Maximum number of running attempts.
    pub slots: usize,
}

/// Settings for the jobs of a namespace that lack their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobDefaults {
    /// The namespace whose jobs get these defaults.
    pub namespace: String,
    /// The default of `notify`.
    pub notify: Vec<Webhook>,
    /// The default of `keepRunsFor`.
    pub keep_runs_for: Option<Duration>,
}

pub(super) fn read_pool(id: Id, document: &Node) -> Option<JobPool> {
    let slots = document.get("spec")?.get("slots")?.whole()?;
    Some(JobPool { id, slots: usize::try_from(slots).ok()? })
}

pub(super) fn read_defaults(
    id: Id,
    location: &SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<JobDefaults> {
    if id.name != "default" {
        let text = format!("metadata.name: expected default for JobDefaults, not '{}'", id.name);
        reader.errors.push(Diagnostic::new(location, text));
        return None;
    }
    let spec = document.get("spec")?;
    Some(JobDefaults {
        namespace: id.namespace,
        notify: webhooks(spec, reader).unwrap_or_default(),
        keep_runs_for: keep_runs_for(spec),
    })
}

pub(super) fn keep_runs_for(spec: &Node) -> Option<Duration> {
    long_duration(spec, "keepRunsFor")
}

/// Reads a duration that may also be a number of days.
pub(super) fn long_duration(parent: &Node, field: &str) -> Option<Duration> {
    retention(parent.get(field)?.text()?).map(|length| Duration::from_nanos(length.0))
}

/// Reads `spec.notify`, if it is there.
pub(super) fn webhooks(spec: &Node, reader: &mut ModelReader<'_>) -> Option<Vec<Webhook>> {
    let list = spec.get("notify")?;
    if list.items().len() > MAX_WEBHOOKS {
        reader.error(list.at, format!("spec.notify: expected at most {MAX_WEBHOOKS} webhooks"));
    }
    let entries = list.items().iter().enumerate();
    Some(entries.filter_map(|(index, entry)| webhook(index, entry, reader)).collect())
}

fn webhook(index: usize, entry: &Node, reader: &mut ModelReader<'_>) -> Option<Webhook> {
    let url = match (entry.get("url"), entry.get("urlFrom")) {
        (Some(url), None) => {
            if let Err(reason) = Url::parse(url.text()?, true) {
                reader.error(url.at, format!("spec.notify[{index}].url: {reason}"));
            }
            WebhookUrl::Plain(url.text()?.to_owned())
        }
        (None, Some(source)) => WebhookUrl::Secret(secret_key(source)?),
        _ if is_misspelt(entry, "url") && entry.get("urlFrom").is_none() => return None,
        _ => {
            reader.error(entry.at, format!("spec.notify[{index}]: expected either url or urlFrom"));
            return None;
        }
    };
    let is_listed = |event: &JobEvent| {
        let name = format!("{event:?}");
        entry.get("events").map_or(event.is_default(), |list| {
            list.items().iter().any(|it| it.text() == Some(&name))
        })
    };
    let format = match entry.get("format").and_then(Node::text) {
        Some("slack") => MessageFormat::Slack,
        Some("discord") => MessageFormat::Discord,
        Some("teams") => MessageFormat::Teams,
        _ => MessageFormat::Json,
    };
    let headers_from = headers_from(entry, &format!("spec.notify[{index}]"), reader);
    let events = JobEvent::ALL.into_iter().filter(is_listed).collect();
    Some(Webhook { events, url, options: WebhookOptions { headers_from, format } })
}
