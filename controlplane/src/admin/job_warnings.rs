//! Warns the user of a write about jobs that no worker can run, whose time has passed, whose host
//! has no route, that take no more tasks, or whose tasks are deleted with them.

use std::time::Duration;

use documents::resources::{JOB, job_name};
use jobs::JobQueries;
use serde_json::Value;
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
    warn_of_unrouted_hosts(control, queries.routed_hosts(&names), written);

    let closed = async { tokio::time::timeout(TIMEOUT, queries.closed_queues(&names)).await };
    if let Ok(Ok(closed)) = Handle::current().block_on(closed) {
        for (job, setting) in closed.into_iter().take(MAX_WARNINGS) {
            let text = format!("takes no more tasks, since it now has {setting}");
            written.warnings.push(warning(&job, text));
        }
    }

    let check = async { tokio::time::timeout(TIMEOUT, queries.without_worker(&names)).await };
    // Without a response from the scheduler, `corelane status` reports the jobs later.
    let Ok(Ok(blocked)) = Handle::current().block_on(check) else { return };
    let blocked = blocked.into_iter().take(MAX_WARNINGS);
    written
        .warnings
        .extend(blocked.map(|(job, cause)| warning(&job, format!("cannot start: {cause}"))));
}

/// Warns of the jobs, each given with the host of its URL, whose host no route or listener names.
/// Their requests would go to a default route, or nowhere.
fn warn_of_unrouted_hosts(
    control: &ControlPlane,
    mut jobs: Vec<(String, String)>,
    written: &mut Written,
) {
    let state = control.watch_known().borrow().clone();
    for key in state.documents().keys() {
        if jobs.is_empty() {
            return;
        }
        if ["HTTPRoute", "Gateway"].contains(&&*key.kind)
            && let Some(stored) = state.documents().get(&key)
            && let Ok(document) = serde_json::from_str::<Value>(&stored.text)
        {
            jobs.retain(|(_, host)| !names_host(&document["spec"], host));
        }
    }

    for (job, host) in jobs.into_iter().take(MAX_WARNINGS) {
        let text = format!(
            "its requests go to the routes of the node, and none of them names {host}; set \
             http.direct: true to call that host itself"
        );
        written.warnings.push(warning(&job, text));
    }
}

/// Whether the `spec` of a route or Gateway has a hostname that matches `host`.
fn names_host(spec: &Value, host: &str) -> bool {
    let items = |field: &str| spec[field].as_array().into_iter().flatten();
    let names = items("hostnames").chain(items("listeners").map(|it| &it["hostname"]));

    names.filter_map(Value::as_str).any(|name| match name.strip_prefix('*') {
        Some(suffix) => host.ends_with(suffix),
        None => name.eq_ignore_ascii_case(host),
    })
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_default_route_names_no_host() {
        assert!(!names_host(&json!({"rules": []}), "mailer"));
        assert!(!names_host(&json!({"hostnames": ["*.mailer"]}), "mailer"));
        assert!(names_host(&json!({"hostnames": ["a", "mailer"]}), "mailer"));
        assert!(names_host(&json!({"listeners": [{"hostname": "*.internal"}]}), "mail.internal"));
    }
}
