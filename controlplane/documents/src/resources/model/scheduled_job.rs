//! The parsed form of a ScheduledJob document.

use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderName, HeaderValue};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use super::{Id, ModelReader, SourceLocation, Spanned, job_pipeline, job_secrets, job_settings};
use crate::resources::formats::{bytes, duration, processors};
use crate::resources::job_name;
use crate::resources::tree::{Node, Value};
use crate::schedule;
use crate::schedule::{
    Action, ActiveLimits, Alerts, CommandSpec, ConcurrencyPolicy, Delivery, Expression,
    HistoryLimits, HttpSpec, Job, JobName, JobSpec, LaunchPolicy, Limits, MissedRuns, Placement,
    QueuePolicy, Retries, Strategy, TriggerRule, Url, Variables, check_header_value,
    check_variable,
};

/// A parsed ScheduledJob.
#[derive(Clone, Debug)]
pub struct ScheduledJob {
    /// The ScheduledJob's namespace and name.
    pub id: Id,
    /// Source location of the job's name.
    pub location: SourceLocation,
    /// The jobs in `dependsOn` and `withItemsFrom`.
    pub depends_on: Vec<JobReference>,
    /// The jobs in `waitFor`.
    pub waits_for: Vec<JobReference>,
    /// The job's specification; `None` if it is invalid.
    pub spec: Option<Arc<JobSpec>>,
}

/// The name of another job in a ScheduledJob.
#[derive(Clone, Debug)]
pub struct JobReference {
    /// The path of the field that has the name, for messages.
    pub field: String,
    /// The referenced job's name, without a namespace.
    pub name: Spanned<String>,
}

impl ScheduledJob {
    /// All jobs that must end before this one starts.
    pub(crate) fn references(&self) -> impl Iterator<Item = &JobReference> {
        self.depends_on.iter().chain(&self.waits_for)
    }
}

const MAX_PARAMETERS: usize = 64;

/// Headers that the node sets itself in a job's requests.
pub(super) const RESERVED: [&str; 4] =
    ["host", "content-length", "transfer-encoding", "connection"];

pub(super) fn read(
    id: Id,
    location: SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<ScheduledJob> {
    let node = document.get("spec")?;
    let mut depends_on = references(node.get("dependsOn"), "spec.dependsOn", reader);
    let source = node.get("withItemsFrom").and_then(|source| source.get("job"));
    let source = source.and_then(|job| reference(job, "spec.withItemsFrom.job".into(), reader));
    let is_new = |new: &JobReference| depends_on.iter().all(|it| it.name.value != new.name.value);
    depends_on.extend(source.filter(is_new));
    let awaited = node.get("waitFor").and_then(|wait_for| wait_for.get("jobs"));
    let waits_for = references(awaited, "spec.waitFor.jobs", reader);
    let spec = spec(&id, node, &depends_on, reader).map(Arc::new);
    Some(ScheduledJob { id, location, depends_on, waits_for, spec })
}

fn references(list: Option<&Node>, field: &str, reader: &mut ModelReader<'_>) -> Vec<JobReference> {
    let items = list.map_or(&[][..], Node::items).iter().enumerate();
    items.filter_map(|(n, item)| reference(item, format!("{field}[{n}]"), reader)).collect()
}

fn reference(node: &Node, field: String, reader: &mut ModelReader<'_>) -> Option<JobReference> {
    let name = Spanned { value: node.text()?.to_owned(), location: reader.location(node.at) };
    reader.is_valid(Some(name)).map(|name| JobReference { field, name })
}

fn spec(
    id: &Id,
    node: &Node,
    depends_on: &[JobReference],
    reader: &mut ModelReader<'_>,
) -> Option<JobSpec> {
    let name: JobName = job_name(&id.namespace, &id.name).into();
    let word = |field: &str| node.get(field).and_then(Node::text);
    let zone = zone(node, reader);
    let schedule = schedule(&name, node, &zone, reader);
    let action = action(node, reader);
    let delivery = match word("delivery") {
        Some("atMostOnce") => Delivery::AtMostOnce,
        _ => Delivery::AtLeastOnce,
    };
    let retries = retries(node, delivery, reader);
    let limit = |field: &str, default: usize| {
        let given = node.get(field).and_then(Node::whole).and_then(|n| usize::try_from(n).ok());
        given.unwrap_or(default)
    };
    let history = HistoryLimits {
        succeeded: limit("successfulJobsHistoryLimit", 3),
        failed: limit("failedJobsHistoryLimit", 1),
    };
    Some(JobSpec {
        schedule,
        zone: zone.unwrap_or(TimeZone::UTC),
        policy: launch_policy(&name, node),
        suspended: is_true(node, "suspend"),
        action: action?,
        delivery,
        timeout: length(node, "timeout"),
        retries,
        depends_on: depends_on
            .iter()
            .map(|on| job_name(&id.namespace, &on.name.value).into())
            .collect(),
        rule: word("triggerRule")
            .and_then(|rule| rule.parse::<TriggerRule>().ok())
            .unwrap_or_default(),
        history,
        items: node.get("withItems").map_or(&[][..], Node::items).iter().filter_map(item).collect(),
        placement: Placement {
            labels: texts(node, "nodeSelector"),
            strategy: match word("placement") {
                Some("fit") => Strategy::Fit,
                _ => Strategy::Spread,
            },
            priority: limit("priority", 0) as i32,
            every_node: every_node(node, reader),
        },
        parameters: parameters(node, reader),
        active: ActiveLimits {
            max_runs: node.get("maxActiveRuns").map(|_| limit("maxActiveRuns", 1)),
            overlaps_backfills: is_true(node, "overlapBackfills"),
            pool: word("pool").map(|pool| job_name(&id.namespace, pool).into()),
            max_tasks: node.get("maxTasks").map(|_| limit("maxTasks", 0)),
            max_task_bytes: node
                .get("maxTaskMebibytes")
                .map(|_| limit("maxTaskMebibytes", 0) << 20),
        },
        alerts: Alerts {
            notify: job_settings::webhooks(node, reader),
            overdue_after: length(node, "overdueAfter"),
            no_success_within: job_settings::long_duration(node, "noSuccessWithin"),
            notifies_once: is_true(node, "notifyOnce"),
        },
        keep_runs_for: job_settings::keep_runs_for(node),
        pipeline: job_pipeline::read(&id.namespace, node, !depends_on.is_empty(), reader),
        queue: queue_policy(node, reader),
        name,
    })
}

fn launch_policy(name: &str, node: &Node) -> LaunchPolicy {
    let word = |field: &str| node.get(field).and_then(Node::text);
    let jitter = length(node, "jitter").unwrap_or_default();
    let jitter = SignedDuration::try_from(jitter).unwrap_or(SignedDuration::MAX);
    let deadline = node.get("startingDeadlineSeconds").and_then(Node::whole);
    LaunchPolicy {
        concurrency: match word("concurrencyPolicy") {
            Some("Forbid") => ConcurrencyPolicy::Forbid,
            Some("Replace") => ConcurrencyPolicy::Replace,
            _ => ConcurrencyPolicy::Allow,
        },
        missed: match word("missedRuns") {
            Some("skip") => MissedRuns::Skip,
            Some("all") => MissedRuns::All,
            _ => MissedRuns::Latest,
        },
        // No run starts exactly on time, so 0 would mean never.
        deadline: deadline
            .map(|seconds| SignedDuration::from_secs(seconds.clamp(1, 1 << 40) as i64)),
        delay: schedule::jitter(name, jitter),
    }
}

fn queue_policy(spec: &Node, reader: &mut ModelReader<'_>) -> QueuePolicy {
    let Some(queue) = spec.get("queue") else { return QueuePolicy::default() };
    let count = |field: &str| u32::try_from(queue.get(field)?.whole()?).ok();

    let period = length(queue, "period").unwrap_or(Duration::from_secs(1));
    if let Some(node) = queue.get("period") {
        if queue.get("rate").is_none() {
            reader.error(node.at, "spec.queue.period needs rate");
        } else if period.is_zero() {
            reader.error(node.at, "spec.queue.period: expected more than 0s");
        }
    }

    let statuses = queue.get("finalStatuses");
    if let Some(node) = statuses.filter(|_| spec.get("command").is_some()) {
        reader.error(node.at, "spec.queue.finalStatuses needs http, since a command has no status");
    }
    let statuses = statuses.map_or(&[][..], Node::items).iter();

    QueuePolicy {
        interval: count("rate").and_then(|rate| period.checked_div(rate)),
        max_lost_attempts: count("maxLostAttempts"),
        final_statuses: statuses.filter_map(|node| u16::try_from(node.whole()?).ok()).collect(),
        max_body_bytes: queue.get("maxBodySize").and_then(|node| max_body_bytes(node, reader)),
        throttles_tasks: queue.get("throttling").and_then(Node::text) == Some("Task"),
    }
}

fn max_body_bytes(node: &Node, reader: &mut ModelReader<'_>) -> Option<usize> {
    let size = node.text().map_or_else(|| node.whole(), bytes)?;

    if !(1..=QueuePolicy::MAX_BODY_LIMIT as u64).contains(&size) {
        reader.error(node.at, "spec.queue.maxBodySize: expected 1 byte to 2mb");
        return None;
    }
    Some(size as usize)
}

pub(super) fn is_true(node: &Node, field: &str) -> bool {
    matches!(node.get(field).map(|it| &it.value), Some(Value::Bool(true)))
}

fn every_node(node: &Node, reader: &mut ModelReader<'_>) -> bool {
    let is_set = is_true(node, "everyNode");
    if let Some(items) = node.get("withItems").filter(|_| is_set) {
        reader.error(items.at, "spec.withItems: expected withItems or everyNode, not both");
    }
    is_set
}

fn parameters(node: &Node, reader: &mut ModelReader<'_>) -> Variables {
    let Some(map) = node.get("parameters") else { return Variables::new() };
    if map.entries().len() > MAX_PARAMETERS {
        reader.error(map.at, format!("spec.parameters: expected at most {MAX_PARAMETERS}"));
    }
    let env = node.get("command").and_then(|command| command.get("env"));
    let (is_http, mut headers) = (node.get("http").is_some(), std::collections::HashSet::new());
    for entry in map.entries() {
        let (name, value) = (&entry.key, entry.value.text().unwrap_or_default());
        let as_header = |()| if is_http { check_header_value(name, value) } else { Ok(()) };
        if let Err(error) = check_variable(name, value).and_then(as_header) {
            reader.error(entry.at, format!("spec.parameters: {error}"));
        } else if is_http && !headers.insert(name.to_ascii_lowercase()) {
            reader.error(
                entry.at,
                format!("spec.parameters: {name} is the same header as another name"),
            );
        } else if env.is_some_and(|env| env.get(name).is_some()) {
            reader.error(entry.at, format!("spec.parameters: {name} is in command.env, too"));
        }
    }
    texts(node, "parameters").into_iter().collect()
}

fn item(node: &Node) -> Option<String> {
    node.text().map(str::to_owned)
}

fn length(node: &Node, field: &str) -> Option<Duration> {
    duration(node.get(field)?.text()?).map(|length| Duration::from_nanos(length.0))
}

/// Reads the job's time zone; `None` if it is invalid.
fn zone(node: &Node, reader: &mut ModelReader<'_>) -> Option<TimeZone> {
    let Some(name) = node.get("timeZone") else { return Some(TimeZone::UTC) };
    let read = schedule::zone(name.text()?);
    read.map_err(|reason| reader.error(name.at, format!("spec.timeZone: {reason}"))).ok()
}

fn schedule(
    job: &str,
    node: &Node,
    zone: &Option<TimeZone>,
    reader: &mut ModelReader<'_>,
) -> Option<String> {
    let follows = node.get("dependsOn").is_some_and(|on| !on.items().is_empty())
        || node.get("withItemsFrom").is_some();
    let schedule = node.get("schedule")?;
    if follows {
        let text = "spec.schedule: a job with dependsOn has none: it is due when those have ended";
        reader.error(schedule.at, text);
    }
    let (text, zone) = (schedule.text()?, zone.as_ref()?);
    match Expression::parse(text, Job { name: job, zone, since: Timestamp::UNIX_EPOCH }) {
        Ok(read) => {
            let warnings = read.warnings.into_iter().map(|text| format!("spec.schedule: {text}"));
            warnings.for_each(|text| reader.warning(schedule.at, text));
            Some(text.to_owned())
        }
        Err(error) => {
            reader.error(schedule.at, format!("spec.schedule: {error}"));
            None
        }
    }
}

fn retries(node: &Node, delivery: Delivery, reader: &mut ModelReader<'_>) -> Retries {
    let default = Retries::default();
    let Some(node) = node.get("retries") else { return default };
    let limit = reader.number(node, "limit").map_or(0, |limit| limit.value);
    if limit > 0 && delivery == Delivery::AtMostOnce {
        let text = "spec.retries.limit: expected 0 with delivery: atMostOnce, since a retry is a second time";
        reader.error(node.at, text);
    }
    Retries {
        limit,
        backoff: length(node, "backoff").unwrap_or(default.backoff),
        max_backoff: length(node, "maxBackoff").unwrap_or(default.max_backoff),
    }
}

fn action(node: &Node, reader: &mut ModelReader<'_>) -> Option<Action> {
    match (node.get("command"), node.get("http")) {
        (Some(command), None) => command_of(command, reader).map(Action::Command),
        (None, Some(http)) => http_of(http, reader).map(Action::Http),
        (Some(_), Some(http)) => {
            reader.error(http.at, "spec.http: expected command or http, not both");
            None
        }
        (None, None) => {
            if !super::is_misspelt(node, "command") && !super::is_misspelt(node, "http") {
                reader.error(node.at, "spec.command is required, or http");
            }
            None
        }
    }
}

fn texts(node: &Node, field: &str) -> Vec<(String, String)> {
    let entries = node.get(field).map_or(&[][..], Node::entries).iter();
    entries.filter_map(|entry| Some((entry.key.clone(), entry.value.text()?.to_owned()))).collect()
}

fn command_of(node: &Node, reader: &mut ModelReader<'_>) -> Option<CommandSpec> {
    for entry in node.get("env").map_or(&[][..], Node::entries) {
        let (name, value) = (&entry.key, entry.value.text().unwrap_or_default());
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            let text =
                format!("spec.command.env: '{}' cannot be in an environment", name.escape_debug());
            reader.error(entry.at, text);
        } else if name.starts_with("CORELANE_") {
            let text = format!("spec.command.env.{name}: names with CORELANE_ are the node's own");
            reader.error(entry.at, text);
        }
    }
    // The scheduler reads each job before its run, so a usual one skips the search for a misspelling.
    let is_plain = node.get("argv").is_some() && node.get("args").is_none();
    if !is_plain && node.get("image").is_none() && !super::is_misspelt(node, "image") {
        if let Some(args) = node.get("args") {
            reader.error(args.at, "spec.command.args needs image; did you mean argv?");
        } else if node.get("argv").is_none() && !super::is_misspelt(node, "argv") {
            reader.error(node.at, "spec.command.argv is required, or image");
        }
    }
    let list = |field: &str| node.get(field).map_or(&[][..], Node::items);
    let argv: Vec<_> = list("argv").iter().filter_map(Node::text).collect();
    let text = |field: &str| node.get(field).and_then(Node::text).map(str::to_owned);
    if let Some(first) = list("argv").first()
        && first.text() == Some("")
    {
        reader.error(first.at, "spec.command.argv[0]: expected a program");
    }
    if let Some((n, word)) = find_shell_syntax(&argv) {
        let at = list("argv").get(n).map_or(node.at, |word| word.at);
        let what =
            if n == 0 { "is the name of the program" } else { "is an argument of the program" };
        let text = format!(
            "spec.command.argv[{n}]: '{}' {what}; for a shell, write argv: [sh, -c, 'COMMAND']",
            word.escape_debug()
        );
        reader.warning(at, text);
    }
    Some(CommandSpec {
        argv: argv.into_iter().map(str::to_owned).collect(),
        env: texts(node, "env"),
        directory: text("directory"),
        user: text("user"),
        limits: node.get("limits").map_or_else(Limits::default, limits_of),
        env_from: job_secrets::env_from(node, reader),
        image: text("image"),
        args: list("args").iter().filter_map(item).collect(),
        volumes: job_pipeline::volumes(node, reader),
    })
}

/// Finds an argument that only a shell would interpret, such as a pipe.
fn find_shell_syntax<'a>(argv: &[&'a str]) -> Option<(usize, &'a str)> {
    const SIGNS: [&str; 8] = ["|", "||", "&", "&&", "<", ">", ">>", "2>&1"];
    if let [line] = argv
        && line.trim().contains(' ')
    {
        return Some((0, *line));
    }
    // It may be the value of an option, as in `cut -d '|'`.
    let is_value = |n: usize| n > 0 && argv[n - 1].starts_with('-');
    argv.iter().copied().enumerate().find(|(n, word)| SIGNS.contains(word) && !is_value(*n))
}

fn limits_of(node: &Node) -> Limits {
    Limits {
        cpu: node.get("cpu").and_then(Node::text).and_then(processors),
        memory: node.get("memory").and_then(|node| match &node.value {
            Value::Text(text) => bytes(text),
            _ => node.whole(),
        }),
        processes: node.get("processes").and_then(Node::whole).and_then(|n| u32::try_from(n).ok()),
    }
}

fn http_of(node: &Node, reader: &mut ModelReader<'_>) -> Option<HttpSpec> {
    for entry in node.get("headers").map_or(&[][..], Node::entries) {
        let (name, value) = (&entry.key, entry.value.text().unwrap_or_default());
        let displayed = name.escape_debug();
        if HeaderName::try_from(name.as_str()).is_err()
            || HeaderValue::from_bytes(value.as_bytes()).is_err()
        {
            reader.error(entry.at, format!("spec.http.headers: '{displayed}' cannot be sent"));
        } else if RESERVED.iter().any(|own| name.eq_ignore_ascii_case(own)) {
            reader.error(entry.at, format!("spec.http.headers.{name}: the node sends its own"));
        }
    }
    let url = node.get("url")?;
    let direct = is_true(node, "direct");
    let read = Url::parse(url.text()?, direct);
    let read = read.map_err(|reason| reader.error(url.at, format!("spec.http.url: {reason}"))).ok();
    let text = |field: &str| node.get(field).and_then(Node::text);
    Some(HttpSpec {
        method: text("method").unwrap_or("GET").into(),
        url: read?,
        headers: texts(node, "headers"),
        body: text("body").map(Into::into).unwrap_or_default(),
        headers_from: job_secrets::headers_from(node, "spec.http", reader),
    })
}
