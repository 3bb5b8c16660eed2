//! `corelane job backfill`: starts, previews or awaits the runs of a past period.

use std::time::Duration;

use clap::Args;
use controlplane::api::{CallError, Client};
use jobs::{BackfillPlan, BackfillRange, JobRequest, Rerun};
use net::percent::encode;

use super::Failure;
use super::commands::{self, Server};
use super::error::CommandError;
use super::follow::with_retries;
use super::streams::report;
use crate::cli::namespace::Namespace;
use crate::stdout::print;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `corelane job backfill`.
#[derive(Debug, Args)]
pub(crate) struct BackfillOptions {
    /// Name of the job.
    job: String,
    /// Start of the period, such as 2027-01-01 or 2027-01-01T12:00:00Z. A time without an offset is in the
    /// job's time zone.
    #[arg(long, value_name = "INSTANT", required_unless_present = "cancel")]
    from: Option<String>,
    /// End of the period, included: a day without a time is included as a whole.
    #[arg(long, value_name = "INSTANT", required_unless_present = "cancel")]
    to: Option<String>,
    /// Also repeat the failed runs of the period, or all its runs.
    #[arg(long, value_name = "failed|all", value_parser = commands::rerun)]
    rerun: Option<Rerun>,
    /// End the waiting and running runs of the job's backfills instead.
    #[arg(long, conflicts_with_all = ["from", "to", "rerun"])]
    cancel: bool,
    /// Print the scheduled times that would start, and start nothing.
    #[arg(long, conflicts_with_all = ["cancel", "wait"])]
    dry_run: bool,
    /// Wait until all runs of the period have ended. The exit status is 0 if all have succeeded, 1 if one has
    /// failed or was cancelled, and 125 if the result is not known.
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    #[command(flatten)]
    namespace: Namespace,
    #[command(flatten)]
    server: Server,
}

pub(super) fn run(options: BackfillOptions) -> Result<(), Failure> {
    let BackfillOptions { job, from, to, rerun, cancel, dry_run, wait, namespace, server } =
        options;
    let job = namespace.qualify(&job)?;
    let Some((first, last)) = from.zip(to).filter(|_| !cancel) else {
        return Ok(commands::request(&JobRequest::CancelBackfill(job), &server)?);
    };
    let range = BackfillRange { job, first, last, rerun };

    if wait {
        return start_and_wait(range, &server);
    }

    let plan = plan(&range, &server.client()?);
    if dry_run {
        let plan = plan?;
        let lines: String = plan.starts.iter().map(|at| format!("{at}\n")).collect();
        print(&lines).map_err(CommandError::Output)?;
        report(&format!("scheduled times that would start: {}", plan.starts.len()));
        report_left_out(&plan);
        return Ok(());
    }

    commands::request(&request(&range), &server)?;
    // A node of an earlier release has no plan.
    if let Ok(plan) = plan {
        report_left_out(&plan);
    }
    Ok(())
}

fn report_left_out(plan: &BackfillPlan) {
    if !plan.failed.is_empty() {
        let count = plan.failed.len();
        report(&format!("failed runs that are left out: {count}; --rerun failed repeats them"));
    }
}

fn request(range: &BackfillRange) -> JobRequest {
    let BackfillRange { job, first: from, last: to, rerun } = range.clone();
    match rerun {
        Some(runs) => JobRequest::Rerun { job, from, to, runs },
        None => JobRequest::Backfill { job, from, to },
    }
}

fn plan(range: &BackfillRange, client: &Client) -> Result<BackfillPlan, CommandError> {
    let rerun = match range.rerun {
        Some(Rerun::Failed) => "&rerun=failed",
        Some(Rerun::All) => "&rerun=all",
        None => "",
    };
    let path = format!(
        "/api/v1/jobs/backfill?job={}&first={}&last={}{rerun}",
        encode(&range.job),
        encode(&range.first),
        encode(&range.last)
    );
    Ok(client.get(&path)?)
}

/// Waits for a node that is unavailable, but not after a rejection, as for a job that was deleted.
fn plan_with_retries(range: &BackfillRange, client: &Client) -> Result<BackfillPlan, CommandError> {
    let attempt = || match plan(range, client) {
        Err(CommandError::Call(CallError::Refused(rejection))) if rejection.is_final => {
            Ok(Err(CommandError::Call(CallError::Refused(rejection))))
        }
        result => result.map(Ok),
    };
    with_retries(true, attempt)?
}

/// Watches the period instead of the runs, since successful ones soon leave the history.
fn start_and_wait(mut range: BackfillRange, server: &Server) -> Result<(), Failure> {
    let client = server.client().map_err(Failure::without_result)?;
    // A period that ends today would otherwise grow during the wait.
    range.last = plan(&range, &client).map_err(Failure::without_result)?.last;
    commands::request(&request(&range), server).map_err(Failure::without_result)?;

    range.rerun = None;
    let rest = loop {
        let rest = plan_with_retries(&range, &client).map_err(Failure::without_result)?;
        if rest.active == 0 {
            break rest;
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    let failed = rest.failed.iter().map(|at| format!("the run for {at} has failed"));
    let missing = rest.starts.iter().map(|at| format!("the run for {at} has not succeeded"));
    Failure::all(failed.chain(missing).map(Failure::from).collect())
}
