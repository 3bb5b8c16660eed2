//! Commands about a pipeline's run as a whole: `corelane job wait`, and the flag `--pipeline`.

use std::io::IsTerminal;
use std::time::Duration;

use controlplane::api::Client;
use jobs::{OutputPart, RunList, RunStatus};

use super::commands::runs_of;
use super::follow::{status_of, with_retries};
use super::streams::report;
use super::{Failure, client};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits for the end of the pipeline to which a run belongs, or of the run if it belongs to none.
pub(super) fn wait(run: u64, client: &Client) -> Result<(), Failure> {
    // Unlike an outage, a missing right is not worth waiting for.
    if let Err(error) = client.get::<RunList>(&format!("/api/v1/jobs/runs?run={run}"))
        && error.is_denied()
    {
        return Err(Failure::without_result(error.to_string()));
    }

    let mut first = run;
    loop {
        let status =
            with_retries(true, || status_of(first, client)).map_err(Failure::without_result)?;
        let Some(status) = status else {
            return Err(Failure::without_result(format!("run {first} is not in the history")));
        };
        if let Some(root) = status.cause.strip_prefix("after ").and_then(|it| it.parse().ok()) {
            first = root;
            continue;
        }
        if status.pipeline.is_none() && status.state == "Succeeded" {
            check_no_steps(first, client).map_err(Failure::without_result)?;
        }
        let RunStatus { run, state, ended, detail, .. } = as_whole(status);
        if ended.is_some() {
            let text = format!("run {run}: {state}, {detail}");
            return match &*state {
                "Succeeded" => {
                    // cron mails any output, so a script gets only the exit status.
                    if std::io::stderr().is_terminal() {
                        report(&format!("run {run}: {state}"));
                    }
                    Ok(())
                }
                "Unknown" => Err(Failure::without_result(text)),
                _ => Err(text.into()),
            };
        }
        // Asking for output keeps the run in the history until its end has been seen.
        let path = format!("/api/v1/jobs/output?run={first}&attempt=0");
        _ = client::read::<OutputPart>(client, &path);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if a run has later steps, which a scheduler of an earlier release does not sum up.
fn check_no_steps(first: u64, client: &Client) -> Result<(), String> {
    let path = format!("/api/v1/jobs/runs?graph={first}");
    let runs = client::read::<RunList>(client, &path)
        .map(|list| list.runs)
        .or_else(|_| runs_of(None, client))?;
    if runs.iter().any(|run| run.cause == format!("after {first}")) {
        return Err(format!(
            "the state of the pipeline of run {first} is unknown; upgrade the node that schedules jobs"
        ));
    }
    Ok(())
}

/// Gives the first run of a pipeline the state of all its steps.
fn as_whole(run: RunStatus) -> RunStatus {
    let Some(whole) = run.pipeline.clone() else { return run };
    let (state, ended, detail) = (whole.state, whole.ended, whole.detail);
    RunStatus { state, ended, detail, item: None, latest_started: None, ..run }
}

/// One entry for each pipeline's run.
pub(super) fn only_pipelines(runs: Vec<RunStatus>) -> Vec<RunStatus> {
    let is_first = |run: &RunStatus| run.pipeline.as_ref().is_some_and(|it| it.run == run.run);
    runs.into_iter().filter(is_first).map(as_whole).collect()
}
