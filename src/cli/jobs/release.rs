//! `corelane job release`: continues the schedules and tasks that a wrong clock has left in the future.

use jobs::{JobRequest, JobResponse, MAX_RELEASED, ReleaseRequest, Released, ReleasedSchedule};

use super::{Failure, client};
use crate::cli::client::Server;
use crate::stdout::print_text;

const MAX_LISTED_RUNS: usize = 10;

/// Releases all that `request` selects, and prints it.
pub(super) fn run(request: &ReleaseRequest, server: &Server) -> Result<(), Failure> {
    let client = server.client()?;
    let mut is_first = true;

    loop {
        let response = client::request(&client, &JobRequest::Release(request.clone()));
        let response = response.map_err(explain_old_release)?;
        let JobResponse { released, .. } = response;
        let Released { schedules, held_tasks } = released.unwrap_or_default();

        let mut text: String = schedules.iter().map(|it| describe(it, request.dry_run)).collect();
        if is_first && schedules.is_empty() {
            text += "no schedule is held\n";
        }
        if is_first {
            text.extend(held_tasks.iter().map(|(job, count)| describe_tasks(job, *count, request)));
        }

        let has_more = schedules.len() == MAX_RELEASED;
        if has_more && request.dry_run {
            text += "further schedules may be held\n";
        }
        print_text(&text)?;

        if !has_more || request.dry_run {
            return Ok(());
        }
        is_first = false;
    }
}

fn explain_old_release(error: String) -> String {
    if error.contains("unknown variant `release`") {
        return "this node, or the scheduler's node, runs an older release; upgrade it first"
            .into();
    }
    error
}

fn describe_tasks(job: &str, count: usize, request: &ReleaseRequest) -> String {
    let outcome = match (request.tasks, request.dry_run) {
        (false, _) => "still held; --tasks starts them now",
        (true, true) => "would start now",
        (true, false) => "due now",
    };
    format!("{job}: {count} held task{}, {outcome}\n", if count == 1 { "" } else { "s" })
}

fn describe(
    ReleasedSchedule { job, from, until, runs }: &ReleasedSchedule,
    dry_run: bool,
) -> String {
    let verb = if dry_run { "would be" } else { "is" };
    let mut line = format!("{job} {verb} released; its runs due from {from} to {until} may repeat");

    if let [first, .., last] = runs.as_slice()
        && runs.len() > MAX_LISTED_RUNS
    {
        line += &format!(" (in the history: {} runs, from {first} to {last})", runs.len());
    } else if !runs.is_empty() {
        let numbers: Vec<_> = runs.iter().map(u64::to_string).collect();
        line += &format!(" (in the history: {})", numbers.join(", "));
    }
    line + "\n"
}
