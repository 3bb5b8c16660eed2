//! `corelane job tasks`, and the retry and deletion of one task.

use clap::Args;
use controlplane::api::{CallError, Client, jobs as api};
use controlplane::table::table;
use jiff::Timestamp;
use jobs::{TaskAction, TaskCounts, TaskGroup, TaskPage, TaskStatus};

use super::commands::{Show, length, row, warn_if_stale};
use super::error::CommandError;
use crate::cli::args::Output;
use crate::cli::namespace::Namespace;
use crate::stdout::print;

const MAX_PAGE_SIZE: usize = 1_000;
/// Number of characters of a body that a list shows.
const PREVIEW_CHARS: usize = 40;

/// Flags of `corelane job tasks`.
#[derive(Debug, Args)]
pub(crate) struct TasksOptions {
    /// Name of the job.
    job: String,
    /// ID of a task, or the run of a task without one.
    id: Option<String>,
    /// Only the tasks in this state.
    #[arg(long, value_name = "waiting|running|failed", conflicts_with = "id")]
    state: Option<TaskGroup>,
    /// Maximum number of listed tasks.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    namespace: Namespace,
    #[command(flatten)]
    pub(super) show: Show,
}

pub(super) fn show(options: &TasksOptions, client: &Client) -> Result<(), CommandError> {
    let job = options.namespace.qualify(&options.job)?;
    let is_json = options.show.output == Output::Json;

    let text = if let Some(id) = &options.id {
        let task = api::task(client, &job, id, TaskAction::Read)?;
        warn_if_stale(task.stale.clone());
        if is_json { serde_json::to_string_pretty(&task)? + "\n" } else { describe_task(&task) }
    } else {
        let page = list(client, &job, options)?;
        warn_if_stale(page.stale.clone());
        if is_json { serde_json::to_string_pretty(&page)? + "\n" } else { describe_page(&page) }
    };
    Ok(print(&text)?)
}

/// Retries or deletes one task.
pub(super) fn change(
    client: &Client,
    job: &str,
    id: &str,
    action: TaskAction,
) -> Result<(), CommandError> {
    let task = api::task(client, job, id, action)?;
    let effect = if action == TaskAction::Delete { "is deleted" } else { "is due now" };
    Ok(print(&format!("the task of run {} {effect}\n", task.run))?)
}

/// Joins pages up to the limit.
fn list(client: &Client, job: &str, options: &TasksOptions) -> Result<TaskPage, CallError> {
    let mut tasks = Vec::new();
    let mut from = 0;

    loop {
        let limit = options.limit.saturating_sub(tasks.len()).min(MAX_PAGE_SIZE);
        let mut page = api::task_page(client, job, options.state, from, limit)?;

        tasks.append(&mut page.tasks);
        match page.next {
            Some(next) if tasks.len() < options.limit => from = next,
            _ => return Ok(TaskPage { tasks, ..page }),
        }
    }
}

/// An application's text must not control the terminal.
pub(super) fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn describe_page(page: &TaskPage) -> String {
    let TaskCounts { waiting, running, failed } = page.counts;
    let mut text = format!("{waiting} waiting, {running} running, {failed} failed");
    if let Some(due) = page.oldest_due.as_ref().and_then(|at| at.parse().ok()) {
        let age = length(Timestamp::now().duration_since(due));
        text += &format!("; the oldest has been due for {age}");
    }
    text += "\n";

    let mut rows = vec![row(["RUN", "ID", "STATE", "TRIES", "BODY", "DETAIL"])];
    for task in &page.tasks {
        let body = match (&task.body, task.body_bytes) {
            (Some(body), _) if body.chars().nth(PREVIEW_CHARS).is_some() => {
                body.chars().take(PREVIEW_CHARS).chain("...".chars()).collect()
            }
            (Some(body), _) => body.clone(),
            (None, Some(bytes)) => format!("({bytes} bytes)"),
            (None, None) => "-".into(),
        };
        rows.push(vec![
            task.run.to_string(),
            one_line(task.id.as_deref().unwrap_or("-")),
            task.state.clone(),
            task.attempts.to_string(),
            one_line(&body),
            one_line(&task.detail),
        ]);
    }
    if !page.tasks.is_empty() {
        text += &table(&rows);
    }

    if page.next.is_some() {
        text += "there are more; --limit and --state select them\n";
    }
    text
}

fn describe_task(task: &TaskStatus) -> String {
    let fields = [
        ("run", Some(task.run.to_string())),
        ("id", task.id.clone()),
        ("state", Some(task.state.clone())),
        ("attempts", Some(task.attempts.to_string())),
        ("priority", task.priority.map(|priority| priority.to_string())),
        ("due", task.due.clone()),
        ("ended", task.ended.clone()),
        ("detail", Some(task.detail.clone()).filter(|detail| !detail.is_empty())),
    ];
    let fields = fields.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let parameters = task.parameters.iter().map(|(name, it)| ("param", format!("{name}={it}")));
    let headers = task.headers.iter().map(|(name, it)| ("header", format!("{name}: {it}")));
    let mut text: String = fields
        .chain(parameters)
        .chain(headers)
        .map(|(name, value)| format!("{name:<9} {}\n", one_line(&value)))
        .collect();

    match (&task.body, task.body_bytes) {
        (Some(body), _) => {
            let is_unsafe = |c: char| c.is_control() && c != '\n' && c != '\t';
            text += &format!("\n{}\n", body.replace(is_unsafe, " "));
        }
        (None, Some(bytes)) => {
            text += &format!("\nits body has {bytes} bytes, and needs the role tasks or write\n");
        }
        (None, None) => {}
    }
    text
}
