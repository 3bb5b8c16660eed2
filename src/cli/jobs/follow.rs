//! Streams the output of runs: `corelane job logs` and `corelane job run --wait`.
//!
//! Standard output gets only the run's output. Messages go to standard error.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use controlplane::api::Client;
use jobs::{JobRequest, JobResponse, JobStatus, OutputPart, RunList, RunStatus};

use super::commands::{job_of, runs_of};
use super::streams::{self, report};
use super::{Failure, client};
use crate::cli::client::Server;

/// Polling interval for new output.
const PAUSE: Duration = Duration::from_millis(200);
/// While a job run writes no output, its status is fetched once per this many polls, so that the
/// user can be told why it is silent.
const POLLS_BEFORE_REASON: u32 = 10;

/// How long to keep retrying a node that is unreachable. A restart can take this long, since
/// running jobs delay the shutdown and loading keys delays the startup.
const AWAY: Duration = Duration::from_secs(120);

/// Selects which output of a job run to show.
struct FollowOptions<'a> {
    /// The job name, if the user asked for the job's latest run.
    job: Option<&'a str>,
    /// The first attempt to show; by default the latest.
    attempt: Option<u32>,
    /// Whether only the selected attempt of the run is shown, and no later ones.
    is_alone: bool,
    /// Whether to keep waiting for new output.
    follow: bool,
    /// Whether the caller waits for the run's result and reports it, even if standard output is
    /// closed.
    awaits_end: bool,
}

/// Runs `corelane job logs` for a run, or for the latest run of a job.
pub(crate) fn logs(
    what: &str,
    attempt: Option<u32>,
    follow: bool,
    server: &Server,
) -> Result<(), String> {
    let client = server.client()?;
    let job = Some(what).filter(|what| what.parse::<u64>().is_err());
    let run = match job {
        Some(job) => latest_run(job, 0, follow, &client)?,
        None => what.parse().map_err(|_| format!("expected a run or a job, not '{what}'"))?,
    };
    if let Some(job) = job {
        report_failed_tasks(job, run, &client);
    }

    let is_alone = attempt.is_some();
    show(run, &FollowOptions { job, attempt, is_alone, follow, awaits_end: false }, &client)
}

/// Keeps the output of a queue's latest run from hiding that other tasks have failed.
fn report_failed_tasks(job: &str, run: u64, client: &Client) {
    // This is only a hint, so an error must not withhold the output.
    let status = job_of(job, client).ok().flatten();
    let tasks = status.and_then(|status| status.tasks);

    if let Some(failed @ 1..) = tasks.map(|tasks| tasks.failed) {
        report(&format!(
            "this is only run {run}, and {job} has failed tasks ({failed}); `corelane job tasks \
             {job} --state failed` lists their runs"
        ));
    }
}

/// Runs `corelane job run --wait`. Fails unless all runs succeed; with `is_pipeline`, all steps.
pub(crate) fn run_to_end(
    job_request: &JobRequest,
    is_pipeline: bool,
    server: &Server,
) -> Result<(), Failure> {
    let (client, runs) = start(job_request, server).map_err(Failure::without_result)?;
    let (mut failures, first) = (Vec::new(), runs.first().map(|(run, _)| *run));
    for (run, attempt) in runs {
        report(&format!("run {run}"));
        match wait_for(run, attempt, &client) {
            Ok(failure) => failures.extend(failure),
            Err(reason) => {
                let text =
                    format!("{reason}\nrun {run} may go on: `corelane job runs` shows how it ends");
                failures.push(Failure::without_result(text));
                break;
            }
        }
    }
    let is_known = failures.iter().all(|failure| failure.status == 1);
    if let Some(first) = first.filter(|_| is_pipeline && is_known) {
        failures.extend(super::pipelines::wait(first, &client).err());
    }
    Failure::all(failures)
}

/// Starts job runs, and returns each run's ID with the number of its first new attempt, so that the
/// output of a retried run's earlier attempts is not shown again.
fn start(job_request: &JobRequest, server: &Server) -> Result<(Client, Vec<(u64, u32)>), String> {
    let client = server.client()?;
    let before = match job_request {
        JobRequest::Again(_) => runs_of(None, &client)?,
        _ => Vec::new(),
    };
    let before: HashMap<u64, u32> = before.iter().map(|run| (run.run, run.tries)).collect();
    let JobResponse { runs, .. } = client::request(&client, job_request)?;
    let first = |run| (run, before.get(&run).map_or(1, |tries| tries + 1));
    let runs = runs.into_iter().map(first).collect();
    Ok((client, runs))
}

/// Shows a run's output until it ends. Returns the failure, if it did not succeed.
fn wait_for(run: u64, attempt: u32, client: &Client) -> Result<Option<Failure>, String> {
    let attempt = Some(attempt);
    let wanted =
        FollowOptions { job: None, attempt, is_alone: false, follow: true, awaits_end: true };
    show(run, &wanted, client)?;
    let Some(status) = with_retries(true, || status_of(run, client))? else {
        let text = format!("run {run} has left the history: nobody knows how it ended");
        return Ok(Some(Failure::without_result(text)));
    };
    let text = format!("run {run}: {}, {}", status.state, status.detail);
    Ok(match &status.state[..] {
        "Succeeded" => None,
        "Unknown" => Some(Failure::without_result(text)),
        _ => Some(text.into()),
    })
}

/// Writes the output of a run to standard output.
fn show(mut run: u64, wanted: &FollowOptions<'_>, client: &Client) -> Result<(), String> {
    let FollowOptions { job, attempt: first, is_alone, follow, awaits_end } = *wanted;
    let (mut attempt, mut from) = (first, 0);
    let (mut idle, mut reported, mut is_closed) = (0, String::new(), false);
    loop {
        let read = || read_output(run, attempt, from, wanted, client);
        let part: OutputPart = match (with_retries(awaits_end, read), job) {
            // A later run may have superseded this one before it started.
            (Err(_), Some(job))
                if follow && (attempt, from) == (first, 0) && status_of(run, client)?.is_none() =>
            {
                run = latest_run(job, run, follow, client)?;
                continue;
            }
            (part, _) => part?,
        };
        is_closed = is_closed || streams::write(&part.text).is_err();
        if is_closed && !awaits_end {
            return Ok(()); // the reader has closed the pipe
        }
        match (&part.only_tail, part.left_out) {
            (Some(reason), _) => {
                report(&format!("this is only the stored end of the output of run {run}: {reason}"))
            }
            (None, Some(missing)) => notify_missing(run, missing),
            (None, None) => {}
        }
        let is_idle = part.next == from;
        let is_last = part.is_whole || is_idle && !follow;
        if is_last || is_idle && idle % POLLS_BEFORE_REASON == 1 {
            let status = with_retries(awaits_end, || status_of(run, client))?;
            let tries = status.as_ref().map_or(0, |status| status.tries);
            let only = first.filter(|_| is_alone);
            if let Some(missing_attempt) =
                only.filter(|only| is_last && !(1..=tries).contains(only))
            {
                return Err(format!(
                    "run {run} has no attempt {missing_attempt}; attempts so far: {tries}"
                ));
            }
            let has_next = follow && !is_alone && part.attempt < tries;
            let is_reported = has_next || is_last && awaits_end;
            let reason =
                status.filter(|_| !is_reported).and_then(|it| why_silent(&it, part.next == 0));
            if let Some(reason) = reason.filter(|reason| *reason != reported) {
                report(&reason);
                reported = reason;
            }
            if is_last && has_next {
                (attempt, from, idle) = (Some(part.attempt + 1), 0, 0);
                report(&format!("attempt {}", part.attempt + 1));
                continue;
            }
        }
        if is_last {
            return Ok(());
        }
        if part.attempt > 0 {
            (attempt, from) = (Some(part.attempt), part.next);
        }
        if is_idle {
            idle += 1;
            std::thread::sleep(PAUSE);
        }
    }
}

/// Reads the output of an attempt (by default the latest) from the offset `from`.
fn read_output(
    run: u64,
    attempt: Option<u32>,
    from: u64,
    wanted: &FollowOptions<'_>,
    client: &Client,
) -> Result<OutputPart, String> {
    let FollowOptions { follow, awaits_end, .. } = *wanted;
    let which = attempt.map_or_else(String::new, |attempt| format!("&attempt={attempt}"));
    let path = format!("/api/v1/jobs/output?run={run}&from={from}{which}");
    let read_once = || client::read(client, &path);
    let is_running = || has_ended(run, attempt, client) == Ok(false);
    match read_once() {
        // The node that has the output may be lost, and the run has ended elsewhere.
        Err(reason) if awaits_end && has_ended(run, attempt, client)? => {
            report(&format!("no more output: {reason}"));
            let (attempt, text) = (attempt.unwrap_or_default(), String::new());
            Ok(OutputPart {
                attempt,
                text,
                next: from,
                is_whole: true,
                left_out: None,
                only_tail: None,
            })
        }
        Err(reason) if follow && !awaits_end => retry_while_running(&reason, read_once, is_running),
        part => part,
    }
}

/// Warns of truncated output, so that a pipeline does not take it for complete.
fn notify_missing(run: u64, bytes: u64) {
    report(&format!(
        "the output of run {run} is not complete: {bytes} bytes before its end are missing. The flag \
         --worker-output of the node sets how much it stores"
    ));
}

/// The latest run of a job with a number above `after`. With `waits`, blocks until there is one.
fn latest_run(job: &str, after: u64, waits: bool, client: &Client) -> Result<u64, String> {
    let (mut idle, mut reported) = (0, String::new());
    loop {
        let latest = runs_of(Some(job), client)?.into_iter().next();
        if let Some(latest) = latest.filter(|latest| latest.run > after) {
            if let Some(item) = latest.item {
                let others = format!("`corelane job runs {job}` lists those of other items");
                report(&format!("run {} is that of {item}; {others}", latest.run));
            }
            return Ok(latest.run);
        }
        if !waits {
            return Err(format!(
                "{job} has not run yet; with -f, its output is shown once it runs"
            ));
        }
        if idle % POLLS_BEFORE_REASON == 0 {
            let status = job_of(job, client)?;
            let reason = status.map_or_else(String::new, |status| why_no_run(&status));
            if reason != reported {
                report(&reason);
                reported = reason;
            }
        }
        idle += 1;
        std::thread::sleep(PAUSE);
    }
}

/// Explains when the first run of a job is due, or why none is.
fn why_no_run(job: &JobStatus) -> String {
    let JobStatus { name, state, next, reason, depends_on, .. } = job;
    let cause = match (reason, next) {
        (Some(reason), _) => reason.clone(),
        (None, Some(next)) => format!("it is due at {next}"),
        (None, None) if !depends_on.is_empty() => {
            format!("it starts after {}", depends_on.join(", "))
        }
        (None, None) if job.schedule.is_none() => format!("`corelane job run {name}` starts it"),
        (None, None) => format!("its schedule is {state}"),
    };
    format!("waiting for a run of {name}: {cause}")
}

/// Explains a lack of output: the run is waiting, or has failed without writing any.
fn why_silent(status: &RunStatus, is_empty: bool) -> Option<String> {
    let RunStatus { run, state, tries, detail, .. } = status;
    match &state[..] {
        "Waiting" => Some(format!("run {run} waits: {detail}")),
        "Running" | "Ending" | "Succeeded" => None,
        _ if *tries == 0 => Some(format!("run {run} never started: {state}, {detail}")),
        _ => is_empty.then(|| format!("run {run} has written nothing: {state}, {detail}")),
    }
}

/// Sends a request with `ask`. With `is_patient`, retries while the node restarts or the job
/// scheduler fails over.
pub(super) fn with_retries<T, E: std::fmt::Display>(
    is_patient: bool,
    ask: impl Fn() -> Result<T, E>,
) -> Result<T, E> {
    let mut since = None;
    loop {
        let reason = match ask() {
            Err(reason) if is_patient => reason,
            response => return response,
        };
        let since = *since.get_or_insert_with(|| {
            report(&format!("waiting for the node: {reason}"));
            Instant::now()
        });
        if since.elapsed() > AWAY {
            return Err(reason);
        }
        std::thread::sleep(PAUSE);
    }
}

/// Retries a failed read of a job run's output while the attempt is running, since its worker may
/// be reconnecting. Reads once more after the attempt has ended, because the end may have been
/// reported by a worker that has only just reconnected.
fn retry_while_running<T>(
    error: &str,
    read: impl Fn() -> Result<T, String>,
    is_running: impl Fn() -> bool,
) -> Result<T, String> {
    if is_running() {
        report(&format!("waiting for the output: {error}"));
        let deadline = Instant::now() + AWAY;
        while Instant::now() < deadline && is_running() {
            std::thread::sleep(PAUSE);
            if let Ok(part) = read() {
                return Ok(part);
            }
        }
    }
    read()
}

/// Whether the run, or the given attempt, has ended.
fn has_ended(run: u64, attempt: Option<u32>, client: &Client) -> Result<bool, String> {
    let is_over = |status: RunStatus| {
        status.ended.is_some() || attempt.is_some_and(|attempt| attempt < status.tries)
    };
    Ok(status_of(run, client)?.is_none_or(is_over))
}

pub(super) fn status_of(run: u64, client: &Client) -> Result<Option<RunStatus>, String> {
    // A node of an earlier release ignores the filter, and a scheduler of one refuses it.
    let filtered = client::read::<RunList>(client, &format!("/api/v1/jobs/runs?run={run}"));
    let runs = filtered.map(|list| list.runs).or_else(|_| runs_of(None, client))?;
    Ok(runs.into_iter().find(|status| status.run == run))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn following_waits_for_a_worker_only_while_its_attempt_runs() {
        // The worker returns at the third read. The attempt ends after `running` reads.
        for (running, expected) in [(9, Ok(3)), (2, Ok(3)), (1, Err(2)), (0, Err(1))] {
            let reads = Cell::new(0);
            let read = || {
                reads.set(reads.get() + 1);
                if reads.get() < 3 { Err(reads.get().to_string()) } else { Ok(reads.get()) }
            };
            let result = retry_while_running("no response", read, || reads.get() < running);
            assert_eq!(result, expected.map_err(|count: u32| count.to_string()));
        }
    }
}
