//! Nodes that are full of tasks and keys move their tasks through Raft's logs and snapshots.

use std::net::SocketAddr;

use support::commands::{apply_soon, run_with};
use support::machines::isolated;

use super::consumers::Consumer;
use super::{Container, Mix, document, load, start};
use crate::cache::replication::call;
use crate::control::control_plane::token;

/// A job with its own limit, so that its tasks may take most of a small node.
pub(super) const BACKLOG: &str = "backlog";
/// The same, for tasks that are deleted again.
const CHURN: &str = "churn";
/// The tasks of one request, which has half a mebibyte.
const TASKS_PER_REQUEST: u64 = 32;
const BODY_BYTES: usize = 16 << 10;
/// Keys that a full node deletes to admit a few requests. A single large one would reserve room for its
/// copies.
const SPARE_KEYS: usize = 100;
const SPARE_VALUE_BYTES: usize = 100_000;
/// The two segments that a compacted Raft log may span.
const SHORT_LOG_BYTES: u64 = 16 << 20;

pub(super) fn documents(backend: SocketAddr) -> String {
    let spec =
        format!("http: {{url: 'http://{backend}/echo'}}, maxTasks: 1000000, maxTaskMebibytes: 100");

    [BACKLOG, CHURN].map(|name| document("corelane.dev/v1", "ScheduledJob", name, &spec)).concat()
}

/// Adds tasks that are not due, and repeats each request that is refused.
pub(super) fn enqueue(container: &Container, job: &str, mebibytes: u64) {
    let task = format!("{{\"delay\": \"24h\", \"body\": \"{}\"}}\n", "x".repeat(BODY_BYTES));
    let request = task.repeat(TASKS_PER_REQUEST as usize);
    let send = || run_with(container.node.admin, &["job", "enqueue", job, "-f", "-"], &request);

    for _ in 0..2 * mebibytes {
        if !send().good {
            container.expect("tasks are admitted", || send().good);
        }
    }
}

fn cancel_churn(container: &Container) {
    let cancel = || run_with(container.node.admin, &["job", "cancel", "--all", CHURN], "");

    container.expect("the tasks are cancelled", || cancel().good);
}

/// The size of the tasks in the node's own copy.
fn task_bytes(container: &Container) -> u64 {
    const METRIC: &str = "corelane_budget_used{resource=\"memory\",consumer=\"tasks\"} ";
    assert_eq!(container.group.kills(), 0, "a member was killed");

    let (_, _, metrics) = support::http::get(container.node.admin, "/metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(METRIC));
    value.expect("the memory of tasks").parse().expect("a number")
}

/// The size of the segments of the node's Raft log of jobs.
fn log_bytes(container: &Container) -> u64 {
    let directory = container._data.0.join("raft/jobs");
    let files = std::fs::read_dir(directory).expect("the log's directory").flatten();
    let segments = files.filter(|file| file.file_name().to_string_lossy().parse::<u64>().is_ok());

    segments.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

#[track_caller]
pub(super) fn expect_equal(first: &Container, others: &[Container]) {
    first.expect("all members have the tasks", || {
        others.iter().all(|other| task_bytes(other) == task_bytes(first))
    });
}

/// A small node that only keys fill.
pub(super) fn plain_mix(seed: u64) -> Mix {
    Mix {
        mebibytes: 128,
        shards: 1,
        evicts: false,
        consumers: [Consumer::SmallKeys; 4],
        has_bookkeeping: false,
        crowd: None,
        ..Mix::new(seed)
    }
}

pub(super) fn join(mix: &Mix, first: &Container) -> [Container; 2] {
    [1, 2].map(|number| Container::start(mix, number, Some(token(&first.node))))
}

#[test]
#[ignore = "ci: needs root"]
fn a_full_node_takes_its_tasks_through_a_restart_and_into_a_cluster() {
    isolated(|| {
        let mix = plain_mix(2_000_000);
        let (mut first, _backend) = start(&mix);
        enqueue(&first, BACKLOG, 40);
        // The log keeps these tasks, but keys take their memory.
        enqueue(&first, CHURN, 10);
        cancel_churn(&first);
        load(&mix, &first);
        let bytes = task_bytes(&first);

        first.kill();
        first.start_again();
        first.expect("the tasks are back", || task_bytes(&first) == bytes);

        // The token comes before the tasks have moved.
        token(&first.node);
        first.kill();
        first.start_again();

        let others = join(&mix, &first);
        first.expect("the members have the tasks", || {
            others.iter().all(|other| task_bytes(other) == bytes)
        });

        first.kill();
        first.start_again();
        first.expect("the member has its tasks again", || task_bytes(&first) == bytes);
        assert!(first.call("DBSIZE").int() > 0, "the keys are back");
    });
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_full_leader_cancels_as_many_small_tasks_as_it_has_admitted() {
    isolated(|| {
        let mix = plain_mix(2_000_002);
        let (first, _backend) = start(&mix);

        let request = |number: u32| -> String {
            (0..1_000)
                .map(|n| format!("{{\"id\": \"{number}-{n}\", \"delay\": \"24h\"}}\n"))
                .collect()
        };
        let enqueue = ["job", "enqueue", CHURN, "-f", "-"];
        let admitted =
            (0..1_000).take_while(|n| run_with(first.node.admin, &enqueue, &request(*n)).good);
        assert!(admitted.count() > 100, "the job's own limit holds");

        load(&mix, &first);
        token(&first.node);
        cancel_churn(&first);
        first.expect("the tasks are gone", || task_bytes(&first) == 0);
    });
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_full_member_catches_up_and_follows_more_tasks_than_it_has_room_for() {
    isolated(|| {
        let mix = plain_mix(2_000_001);
        let (first, backend) = start(&Mix { mebibytes: 512, ..plain_mix(mix.seed) });
        let mut others = join(&mix, &first);
        apply_soon(first.node.admin, &documents(backend.addr));
        enqueue(&first, BACKLOG, 30);
        expect_equal(&first, &others);
        for n in 0..SPARE_KEYS {
            call(&others[0].node, &format!("SET spare{n} {}", "v".repeat(SPARE_VALUE_BYTES)));
        }

        // The member compacts its log only once room is short, which frees more than the jobs need.
        load(&mix, &others[0]);
        others[0].expect("the log is compacted", || log_bytes(&others[0]) <= SHORT_LOG_BYTES);
        load(&mix, &others[0]);

        let page = format!("http: {{url: 'http://a/', body: {}}}", "x".repeat(60_000));
        let job = |n| document("corelane.dev/v1", "ScheduledJob", &format!("job{n}"), &page);
        let jobs: String = (0..80).map(job).collect();
        let applied = run_with(first.node.admin, &["apply", "-f", "-"], &jobs);
        assert!(!applied.good && applied.err.contains("node 2 has no memory"), "{applied:?}");

        // More than the member has free, even if it has freed its log only after keys filled it again.
        others[0].kill();
        enqueue(&first, CHURN, 32);
        others[0].start_again();
        others[0].expect("the member reports that the tasks have outgrown it", || {
            run_with(others[0].node.admin, &["status"], "").out.contains("has no memory left")
        });

        // The leader has compacted its log for the member, which therefore gets a snapshot.
        cancel_churn(&first);
        expect_equal(&first, &others);

        // Its log must make way for each round.
        for n in 0..SPARE_KEYS {
            call(&others[0].node, &format!("DEL spare{n}"));
        }
        for _ in 0..12 {
            enqueue(&first, CHURN, 1);
            cancel_churn(&first);
        }
        expect_equal(&first, &others);
    });
}
