//! Metrics of the control plane: Raft groups, background tasks, and the results of each job.

use jobs::{AttemptCounts, QueueMetrics, TaskCounts};

use super::exposition::Page;
use crate::service::{ControlPlane, GroupHealth};

/// The name, help text and value function of a per-group gauge.
type GroupGauge = (&'static str, &'static str, fn(&GroupHealth) -> u64);

const GROUP_GAUGES: [GroupGauge; 5] = [
    (
        "has_quorum",
        "1 if the Raft group had a working leader within the last 3 s. 0 without a cluster.",
        |group| group.has_quorum.into(),
    ),
    ("leader", "Node number of the leader of the Raft group, or 0.", |group| {
        group.leader.unwrap_or(0)
    }),
    ("is_leader", "1 if this node leads the Raft group.", |group| group.is_leader.into()),
    ("members", "Members of the Raft group, including voters. 0 without a cluster.", |group| {
        group.members as u64
    }),
    ("voters", "Voters of the Raft group.", |group| group.voters as u64),
];

pub(super) fn render(control: &ControlPlane) -> String {
    let mut page = Page::default();
    page.family(
        "corelane_config_revision",
        "gauge",
        "Revision of the configuration that the node serves.",
    );
    page.sample("", &[], control.served_revision());
    let groups = control.groups();
    for (name, help, value) in GROUP_GAUGES {
        page.family(&format!("corelane_raft_{name}"), "gauge", help);
        for (group, health) in &groups {
            page.sample("", &[("group", group)], value(health));
        }
    }
    page.family(
        "corelane_task_failed",
        "gauge",
        "1 while a background task does not work. `corelane status` has the reason.",
    );
    for (task, has_failed) in control.failed_tasks() {
        page.sample("", &[("task", task)], u8::from(has_failed));
    }
    let help = "On the leader, 1 for each RemoteCluster that responds, and 0 for one that is down.";
    page.family("corelane_remote_cluster_up", "gauge", help);
    for cluster in control.linked_clusters() {
        page.sample("", &[("peer", &cluster.name)], u8::from(cluster.error.is_none()));
    }
    let results = control.jobs().results();
    let help =
        "When a run of each job last succeeded, or 0. At most 1,000 jobs, failing ones first.";
    page.family("corelane_job_last_success_timestamp_seconds", "gauge", help);
    for (job, result) in &results {
        page.sample("", &[("job_name", job)], result.last_success.map_or(0, |at| at.as_second()));
    }
    page.family(
        "corelane_job_failures_total",
        "counter",
        "Runs of the same jobs that ended as Failed, TimedOut or Unknown.",
    );
    for (job, result) in &results {
        page.sample("", &[("job_name", job)], result.failures);
    }
    show_queues(&mut page, &control.jobs().queue_metrics());
    page.finish()
}

fn show_queues(page: &mut Page, queues: &[QueueMetrics]) {
    let help = "Waiting, running and failed tasks of each job. At most 1,000 jobs.";
    page.family("corelane_queue_tasks", "gauge", help);
    for queue in queues {
        let TaskCounts { waiting, running, failed } = queue.counts;
        for (state, count) in [("waiting", waiting), ("running", running), ("failed", failed)] {
            page.sample("", &[("job_name", &queue.job), ("state", state)], count);
        }
    }

    let help = "How long the oldest waiting task of the same jobs has been due.";
    page.family("corelane_queue_oldest_age_seconds", "gauge", help);
    for queue in queues {
        page.sample("", &[("job_name", &queue.job)], queue.oldest_age.as_secs_f64());
    }

    let help = "Attempts of their tasks that have succeeded or failed.";
    page.family("corelane_queue_attempts_total", "counter", help);
    for queue in queues {
        let AttemptCounts { succeeded, failed } = queue.attempts;
        for (result, count) in [("succeeded", succeeded), ("failed", failed)] {
            page.sample("", &[("job_name", &queue.job), ("result", result)], count);
        }
    }
}
