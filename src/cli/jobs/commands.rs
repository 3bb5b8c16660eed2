//! Commands about the jobs of a running node, through its admin port.

use clap::Args;
use controlplane::api::Client;
use controlplane::table::table;
use jiff::{SignedDuration, Timestamp};
use jobs::{
    JobList, JobRequest, JobResponse, JobStatus, PoolList, Rerun, RunList, RunStatus, TaskCounts,
    WorkerId, WorkerList,
};
use serde::Serialize;

use super::client;
use super::pages::PagePrinter;
use super::pipelines::only_pipelines;
use super::tasks::one_line;
use crate::cli::args::Output;
pub(crate) use crate::cli::client::Server;
use crate::cli::namespace::Namespace;
use crate::stdout::print_text;

/// Output flags of the listing commands.
#[derive(Clone, Debug, Args)]
pub(crate) struct Show {
    /// Output format.
    #[arg(short = 'o', long, value_name = "FORMAT", value_enum, default_value_t = Output::Table)]
    pub(super) output: Output,
    #[command(flatten)]
    pub(super) server: Server,
}

/// Runs `corelane job ls`.
pub(crate) fn list(job: Option<&str>, namespace: &Namespace, show: Show) -> Result<(), String> {
    let job = namespace.qualify_some(job)?;
    let client = show.server.client()?;
    let mut printer = PagePrinter::new(show.output, job_rows);
    let mut after = Some(String::new());

    while let Some(cursor) = after {
        let mut page = match &job {
            Some(job) => {
                JobList { jobs: Vec::from_iter(job_of(job, &client)?), ..JobList::default() }
            }
            None => client::read(&client, &format!("/api/v1/jobs?after={cursor}"))?,
        };
        warn_if_stale(page.stale);
        page.jobs.retain(|job| namespace.lists(&job.name));
        after = page.next;

        printer.print(&page.jobs)?;
    }
    printer.finish()
}

fn job_rows(jobs: &[JobStatus]) -> Vec<Vec<String>> {
    let mut rows = vec![row(["NAME", "SCHEDULE", "STATE", "NEXT", "LAST RUN", "WHY"])];
    rows.extend(jobs.iter().map(|job| {
        let JobStatus { name, state, next, last, reason, .. } = job;
        let schedule = match &job.schedule {
            Some(schedule) if job.time_zone == "UTC" => schedule.clone(),
            Some(schedule) => format!("{schedule} ({})", job.time_zone),
            None if job.depends_on.is_empty() => "on request".into(),
            None => format!("after {}", job.depends_on.join(", ")),
        };
        let last = last.as_ref().map(|run| match job.last_items.len() {
            0 => format!("{} {}", run.run, run.state),
            _ => {
                let items = job.last_items.iter().map(|(state, runs)| format!("{runs} {state}"));
                format!("items: {}", items.collect::<Vec<_>>().join(", "))
            }
        });
        let next = next.as_ref().map(|at| until(at));
        let tasks = job.tasks.map(|TaskCounts { waiting, running, failed }| {
            format!("tasks: {waiting} waiting, {running} running, {failed} failed")
        });
        vec![
            name.clone(),
            schedule,
            state.clone(),
            next.unwrap_or_else(|| "-".into()),
            last.unwrap_or_else(|| "-".into()),
            tasks.into_iter().chain(reason.clone()).collect::<Vec<_>>().join("; "),
        ]
    }));
    rows
}

/// Runs `corelane job runs`.
pub(crate) fn runs(
    job: Option<&str>,
    pipeline: bool,
    namespace: &Namespace,
    show: Show,
) -> Result<(), String> {
    let (job, client) = (namespace.qualify_some(job)?, show.server.client()?);
    let mut printer = PagePrinter::new(show.output, run_rows);
    let mut print = |list: RunList| {
        warn_if_stale(list.stale);
        let mut runs = if pipeline { only_pipelines(list.runs) } else { list.runs };
        runs.retain(|run| namespace.lists(&run.job));
        printer.print(&runs).map(|()| list.next)
    };

    // One request for the runs of very many jobs would stall the scheduler.
    if job.is_none() && client::read::<JobList>(&client, "/api/v1/jobs?after=")?.next.is_some() {
        let mut next = Some(u64::MAX);
        while let Some(before) = next {
            next = print(client::read(&client, &format!("/api/v1/jobs/runs?before={before}"))?)?;
        }
    } else if let Some(next) = print(run_list(job.as_deref(), &client)?)?.filter(|_| !pipeline) {
        eprintln!("warning: tasks before run {next} are left out; the API lists all in pages");
    }
    printer.finish()
}

fn run_rows(runs: &[RunStatus]) -> Vec<Vec<String>> {
    let mut rows = vec![row(["RUN", "JOB", "SCHEDULED", "STATE", "TRIES", "TOOK", "DETAIL"])];
    // Show the NODE and ITEM columns only if some run has a value.
    let has_nodes = runs.iter().any(|run| run.node.is_some());
    let has_items = runs.iter().any(|run| run.item.is_some());
    let more = |node: String, item: String| {
        [(has_items, item), (has_nodes, node)].into_iter().filter(|it| it.0).map(|it| it.1)
    };
    rows[0].splice(3..3, more("NODE".into(), "ITEM".into()));
    rows.extend(runs.iter().map(|run| {
        let RunStatus { job, scheduled, state, tries, started, ended, detail, .. } = run;
        // The duration of the latest attempt: days may pass between two attempts.
        let started = run.latest_started.as_ref().or(started.as_ref());
        let took = started.zip(ended.as_ref()).and_then(|(from, to)| {
            let (from, to): (Timestamp, Timestamp) = (from.parse().ok()?, to.parse().ok()?);
            Some(length(to.duration_since(from)))
        });
        let mut row = vec![
            run.run.to_string(),
            job.clone(),
            scheduled.clone(),
            state.clone(),
            tries.to_string(),
            took.unwrap_or_else(|| "-".into()),
            detail.clone(),
        ];
        let node = run.node.map_or_else(|| "-".into(), |node| node.to_string());
        // An item of `withItemsFrom` can have any character.
        let item = run.item.as_deref().unwrap_or("-").replace(char::is_control, " ");
        row.splice(3..3, more(node, item));
        row
    }));

    if runs.iter().any(|run| run.task.is_some()) {
        let ids = runs.iter().map(|run| run.task.as_deref().unwrap_or("-"));
        for (row, id) in rows.iter_mut().zip(["ID"].into_iter().chain(ids)) {
            row.insert(row.len() - 1, one_line(id));
        }
    }
    rows
}

/// Runs `corelane job workers`.
pub(crate) fn workers(show: Show) -> Result<(), String> {
    let WorkerList { workers } = client::read(&show.server.client()?, "/api/v1/jobs/workers")?;
    if show.output == Output::Json {
        return print_text(&json(&workers)?);
    }
    let mut rows = vec![row(["NODE", "STATE", "RUNNING", "CPU", "MEMORY", "COMMANDS", "LABELS"])];
    rows.extend(workers.iter().map(|worker| {
        let offer = &worker.offer;
        let cpu = |thousandths: u32| f64::from(thousandths) / 1_000.0;
        let labels = offer.labels.iter().map(|(name, value)| format!("{name}={value}"));
        vec![
            if worker.node == 0 { "this".into() } else { worker.node.to_string() },
            worker.state.clone(),
            worker.running.to_string(),
            format!("{} of {}", cpu(worker.cpu), cpu(offer.cpu)),
            format!("{} of {} MiB", worker.memory >> 20, offer.memory >> 20),
            if offer.commands > 0 { "yes" } else { "no" }.into(),
            labels.collect::<Vec<_>>().join(","),
        ]
    }));
    // Only light workers have names.
    if workers.iter().any(|worker| worker.offer.name.is_some()) {
        let names = workers.iter().map(|worker| worker.offer.name.as_deref().unwrap_or("-"));
        for (row, name) in rows.iter_mut().zip(["NAME"].into_iter().chain(names)) {
            row.insert(1, name.escape_debug().to_string());
        }
    }
    print_text(&table(&rows))
}

/// Runs `corelane job pools`.
pub(crate) fn pools(namespace: &Namespace, show: Show) -> Result<(), String> {
    let PoolList { mut pools } = client::read(&show.server.client()?, "/api/v1/jobs/pools")?;
    pools.retain(|pool| namespace.lists(&pool.name));
    if show.output == Output::Json {
        return print_text(&json(&pools)?);
    }
    let mut rows = vec![row(["NAME", "SLOTS", "RUNNING", "WAITING"])];
    rows.extend(pools.into_iter().map(|pool| {
        let counts = [pool.slots, pool.running, pool.waiting].map(|count| count.to_string());
        [pool.name].into_iter().chain(counts).collect()
    }));
    print_text(&table(&rows))
}

/// Parses the value of `--param`.
pub(crate) fn parameter(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, as in DAY=2027-01-31")?;
    Ok((name.into(), value.into()))
}

/// Parses the value of `--rerun`.
pub(crate) fn rerun(text: &str) -> Result<Rerun, &'static str> {
    match text {
        "failed" => Ok(Rerun::Failed),
        "all" => Ok(Rerun::All),
        _ => Err("expected failed or all"),
    }
}

/// Runs `corelane job run`, `pause`, `resume`, `cancel` or `backfill`.
pub(crate) fn request(job_request: &JobRequest, server: &Server) -> Result<(), String> {
    let JobResponse { runs, note, .. } = client::request(&server.client()?, job_request)?;
    if let Some(note) = note {
        return print_text(&(note + "\n"));
    }
    print_text(&match (job_request, &runs[..]) {
        (JobRequest::Pause(job), _) => format!("{job} is paused\n"),
        (JobRequest::Forget(job), _) => format!("{job} is forgotten\n"),
        (JobRequest::Resume(job), _) => format!("{job} goes on\n"),
        (JobRequest::Drain(node), _) => format!("nothing more begins on {}\n", WorkerId(*node)),
        (JobRequest::Cordon(node), _) => {
            format!("{} is cordoned: its runs finish, and nothing more begins\n", WorkerId(*node))
        }
        (JobRequest::Undrain(node), _) => format!("{} runs jobs again\n", WorkerId(*node)),
        (JobRequest::CancelPipeline(_), [run]) => format!("the pipeline of run {run} is ending\n"),
        (JobRequest::RetryTasks(job), _) => format!("repeated tasks of {job}: {}\n", runs.len()),
        (JobRequest::PurgeTasks(job), _) => format!("deleted tasks of {job}: {}\n", runs.len()),
        (JobRequest::Dismiss(_) | JobRequest::DismissAll(_), _) => {
            format!("dismissed runs: {}\n", runs.len())
        }
        (JobRequest::Cancel(run), _) => format!("run {run} is ending\n"),
        (JobRequest::CancelAll(job) | JobRequest::CancelBackfill(job), _) => {
            format!("cancelled runs of {job}: {}\n", runs.len())
        }
        (_, []) => "there is nothing to run\n".into(),
        (_, [run]) => format!("run {run}\n"),
        (_, [first, .., last]) => format!("{} runs, {first} to {last}\n", runs.len()),
    })
}

fn run_list(job: Option<&str>, client: &Client) -> Result<RunList, String> {
    client::read(client, &format!("/api/v1/jobs/runs{}", query(job)?))
}

pub(super) fn runs_of(job: Option<&str>, client: &Client) -> Result<Vec<RunStatus>, String> {
    let list = run_list(job, client)?;
    warn_if_stale(list.stale);
    Ok(list.runs)
}

/// Warns once that the node responded from its local copy of the job state, which may be stale.
pub(super) fn warn_if_stale(stale: Option<String>) {
    static WARNING: std::sync::Once = std::sync::Once::new();
    if let Some(reason) = stale {
        WARNING.call_once(|| eprintln!("warning: {reason}"));
    }
}

/// Resolves a run number, or the name of a job with exactly one active run, or run of its pipeline.
pub(super) fn active_run(what: &str, pipeline: bool, server: &Server) -> Result<u64, String> {
    if let Ok(run) = what.parse() {
        return Ok(run);
    }
    let runs = runs_of(Some(what), &server.client()?)?;
    let runs = if pipeline { only_pipelines(runs) } else { runs };
    let active: Vec<u64> = runs.iter().filter(|run| run.ended.is_none()).map(|it| it.run).collect();
    match active[..] {
        [run] => Ok(run),
        [] => Err(format!("no run of {what} is active")),
        [latest, ..] => Err(format!(
            "{what} has {} active runs, which `corelane job runs {what}` lists: name one, as in \
             `corelane job cancel {latest}`, or end all with `corelane job cancel --all {what}`",
            active.len()
        )),
    }
}

/// Parses the number of the run to repeat. A job name is ambiguous, so its error suggests the
/// latest failed run.
pub(super) fn failed_run(what: &str, server: &Server) -> Result<u64, String> {
    if let Ok(run) = what.parse() {
        return Ok(run);
    }
    const OTHERS: [&str; 2] = ["Succeeded", "Skipped"];
    let runs = runs_of(Some(what), &server.client()?)?;
    let has_failed = |run: &&RunStatus| run.ended.is_some() && !OTHERS.contains(&&run.state[..]);
    Err(match runs.iter().find(has_failed) {
        Some(RunStatus { run, .. }) => format!(
            "expected the number of a run, which `corelane job runs {what}` lists: the latest that failed is \
             repeated by `corelane job run --again {run}`"
        ),
        None => format!(
            "no failed run of {what} is in the history; `corelane job run {what}` starts another"
        ),
    })
}

/// Fetches the status of one job.
pub(super) fn job_of(job: &str, client: &Client) -> Result<Option<JobStatus>, String> {
    let JobList { jobs, stale, .. } =
        client::read(client, &format!("/api/v1/jobs{}", query(Some(job))?))?;
    warn_if_stale(stale);

    // An older node lists all.
    let job = job.strip_prefix("default/").unwrap_or(job);
    Ok(jobs.into_iter().find(|it| it.name == job))
}

fn query(job: Option<&str>) -> Result<String, String> {
    let good = |c: char| c.is_ascii_alphanumeric() || "-./".contains(c);
    match job {
        Some(job) if !job.chars().all(good) => {
            Err(format!("'{}' is not a valid job name", job.escape_debug()))
        }
        Some(job) => Ok(format!("?job={job}")),
        None => Ok(String::new()),
    }
}

fn json(value: &impl Serialize) -> Result<String, String> {
    serde_json::to_string_pretty(value).map(|text| text + "\n").map_err(|error| error.to_string())
}

fn until(at: &str) -> String {
    let at: Option<Timestamp> = at.parse().ok();
    at.map_or_else(
        || "-".into(),
        |at| format!("in {}", length(at.duration_since(Timestamp::now()))),
    )
}

/// Formats a duration in one coarse unit, such as `90s` or `3h`.
pub(super) fn length(time: SignedDuration) -> String {
    match time.as_secs().max(0) {
        0 => format!("{}ms", time.as_millis().max(0)),
        seconds @ 1..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

pub(super) fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(str::to_owned).into()
}
