//! `corelane job release`: continues the schedules that a wrong clock has left in the future.

use jobs::{JobRequest, JobResponse, MAX_RELEASED, ReleasedSchedule};

use super::{Failure, client};
use crate::cli::client::Server;
use crate::cli::namespace::Namespace;
use crate::stdout::print_text;

const MAX_LISTED_RUNS: usize = 10;

/// Releases the schedule of one job, or all schedules.
pub(super) fn run(
    job: Option<&str>,
    namespace: &Namespace,
    server: &Server,
) -> Result<(), Failure> {
    let request = JobRequest::Release(namespace.qualify_some(job)?);
    let client = server.client()?;
    let mut total = 0;

    loop {
        let JobResponse { released, .. } = client::request(&client, &request)?;
        print_text(&released.iter().map(describe).collect::<String>())?;

        total += released.len();
        if released.len() < MAX_RELEASED {
            break;
        }
    }

    if total == 0 {
        print_text("no schedule is held\n")?;
    }
    Ok(())
}

fn describe(ReleasedSchedule { job, from, until, runs }: &ReleasedSchedule) -> String {
    let mut line = format!("{job} is released; its runs due from {from} to {until} may repeat");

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
