//! Warns the user of a write about jobs that no worker can run, whose time has passed, or whose
//! tasks are deleted with them.

use std::time::Duration;

use documents::resources::{JOB, job_name};
use jobs::JobQueries;
use tokio::runtime::Handle;

use crate::api::{Action, Fault, Written};
use crate::service::ControlPlane;

/// Maximum number of jobs of one request that are checked.
const MAX_CHECKED: usize = 100;
const MAX_WARNINGS: usize = 5;
/// Maximum number of deleted jobs of one request whose tasks are counted.
const MAX_DELETED: usize = 10_000;
/// How long the response waits for the scheduler.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Adds a warning for each new or changed job without a suitable worker. It must run on a blocking
/// thread of the admin port's runtime.
pub(super) fn add(control: &ControlPlane, written: &mut Written) {
    let jobs =
        written.documents.iter().filter(|it| it.key.kind == JOB && it.action != Action::Unchanged);
    let names: Vec<String> =
        jobs.take(MAX_CHECKED).map(|it| job_name(&it.key.namespace, &it.key.name).into()).collect();
    if names.is_empty() {
        return;
    }
    let queries = JobQueries::new(control.jobs());
    written.warnings.extend(queries.expired(&names).into_iter().take(MAX_WARNINGS).map(
        |(job, at)| {
            warning(
                &job,
                format!("does not run: {at} has passed; `corelane job run {job}` starts it now"),
            )
        },
    ));
    let check = async { tokio::time::timeout(TIMEOUT, queries.without_worker(&names)).await };
    // Without a response from the scheduler, `corelane status` reports the jobs later.
    let Ok(Ok(blocked)) = Handle::current().block_on(check) else { return };
    let blocked = blocked.into_iter().take(MAX_WARNINGS);
    written
        .warnings
        .extend(blocked.map(|(job, cause)| warning(&job, format!("cannot start: {cause}"))));
}

/// Adds a warning for each deleted job that has tasks, also in a dry run. It must run on a blocking
/// thread of the admin port's runtime.
pub(super) fn with_lost_tasks(control: &ControlPlane, mut written: Written) -> Written {
    let jobs =
        written.documents.iter().filter(|it| it.key.kind == JOB && it.action == Action::Deleted);
    let names: Vec<String> =
        jobs.take(MAX_DELETED).map(|it| job_name(&it.key.namespace, &it.key.name).into()).collect();
    if names.is_empty() {
        return written;
    }
    let queries = JobQueries::new(control.jobs());
    let count = async { tokio::time::timeout(TIMEOUT, queries.tasks_to_lose(names)).await };
    // A scheduler that is slow must not delay the write. It logs the tasks that it deletes.
    if let Ok(Ok(lost)) = Handle::current().block_on(count) {
        let describe = |(job, count): (String, usize)| {
            warning(
                &job,
                format!("deleting it also deletes its unfinished and failed tasks: {count}"),
            )
        };
        written.warnings.extend(lost.into_iter().map(describe));
    }
    written
}

fn warning(job: &str, text: String) -> Fault {
    Fault { file: format!("job {job}"), line: 0, column: 0, text }
}
