//! Tests the removal of voters, and the cache's in-sync readiness probe and `corelane status --strict`
//! while a node of the cluster is replaced.

use rustix::process::Signal;
use support::commands::{apply_soon, run_with};
use support::http_node::Folder;
use support::{Node, eventually, http};

use super::control_plane::{SOON, settled, start, status, token, wait_for_job_voters};

const JOB: &str = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: report}\n\
                   spec: {schedule: '@yearly', command: {argv: ['true']}}\n";

fn succeeds(node: &Node, args: &[&str]) -> bool {
    run_with(node.admin, args, "").good
}

#[test]
#[ignore = "ci: slow"]
fn a_new_node_is_in_sync_only_once_both_groups_survive_the_next_stop() {
    let dir = Folder::new();
    let first = start(&dir, "a", &["--worker"]);
    apply_soon(first.admin, JOB);
    let join = token(&first);
    let [second, lost] = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    [&first, &second, &lost].into_iter().for_each(wait_for_job_voters);
    // A stopped process keeps its ports, so no other test gets them.
    lost.signal(Signal::STOP);
    eventually("the lost node is silent", SOON, || {
        let status = status(&first);
        status["stale"].is_null() && status["nodes"][2]["silent"].is_string()
    });

    let new = start(&dir, "d", &["--join", &join]);
    eventually("the new node serves", SOON, || http::get(new.admin, "/readyz").0 == 200);
    eventually("it reaches the scheduler", SOON, || succeeds(&new, &["job", "runs", "report"]));
    let (code, _, reason) = http::get(new.admin, "/readyz/sync");
    assert_eq!((code, reason.as_str()), (503, "waiting until all voters are present\n"));
    assert!(!succeeds(&new, &["status", "--strict"]));

    eventually("the lost node is removed", SOON, || {
        let output = run_with(first.admin, &["cluster", "remove", "3"], "");
        output.good || output.err.contains("there is no node")
    });
    eventually("the new node is in sync", SOON, || http::get(new.admin, "/readyz/sync").0 == 200);
    second.signal(Signal::STOP);
    apply_soon(new.admin, &JOB.replace("report", "later"));
    eventually("the jobs have a quorum", SOON, || succeeds(&new, &["job", "run", "later"]));
}

#[test]
#[ignore = "ci: slow"]
fn a_running_voter_is_not_removed_while_the_majority_needs_it() {
    let dir = Folder::new();
    let first = start(&dir, "a", &[]);
    let join = token(&first);
    let [lost, _needed] = ["b", "c"].map(|name| start(&dir, name, &["--join", &join]));
    settled(&first, 3);
    lost.signal(Signal::STOP);
    eventually("the removal is refused", SOON, || {
        // The removal of the leader is refused for another reason.
        succeeds(&first, &["cluster", "transfer", "1"]);
        let output = run_with(first.admin, &["cluster", "remove", "3"], "");
        assert!(!output.good, "{}", output.out);
        output.err.contains("no majority; first start or remove node 2")
    });
    apply_soon(first.admin, JOB);
}
