//! Unmodified applications keep working through a failover: Sentinel clients of redis-py and
//! ioredis, and Celery.

use std::process::Command;
use std::time::Duration;

use support::{root, tools};

use super::{Cluster, isolated};

/// Runs a client script, passing it `PORT:PID` of each node so that it can kill the primary.
fn run(mut command: Command, script: &str) {
    isolated(|| {
        let cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        // The first primary comes last, because redis-py spends seconds on each dead Sentinel.
        let nodes = [2, 1, 0].map(|n| cluster.node(n));
        command.arg(root().join("tests/clients").join(script));
        command.args(nodes.map(|node| format!("{}:{}", node.resp.port(), node.pid())));
        let text = tools::must(&mut command, Duration::from_secs(60));
        assert!(text.lines().any(|line| line == "ok"), "{text}");
    });
}

#[test]
#[ignore = "ci: needs Python"]
fn redis_py_sentinel_and_celery_survive_a_failover() {
    run(Command::new(tools::python()), "failover.py");
}

#[test]
#[ignore = "ci: needs Node.js"]
fn ioredis_sentinel_survives_a_failover() {
    let mut node = Command::new("node");
    node.env("NODE_PATH", tools::node_modules());
    run(node, "ioredis_sentinel.js");
}
