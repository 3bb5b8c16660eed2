//! Nodes that become slow instead of failing. `replication::simulation` covers the rules.

use serde_json::Value;
use support::commands::run_with;
use support::hanging_sync::HangingSync;
use support::{eventually, http};

use super::{Cluster, SOON, call, gauge, isolated, try_call};

/// Makes the scheduler's node the primary and the cluster's leader too, and returns its index.
fn join_all_roles(cluster: &Cluster) -> usize {
    let (admin, mut primary) = (cluster.node(0).admin, 0);
    eventually("the primary leads both Raft groups", 3 * SOON, || {
        primary = cluster.wait_until_in_sync();
        let status: Value =
            serde_json::from_str(&http::get(admin, "/api/v1/status").2).unwrap_or_default();
        let Some(scheduler) = status["scheduler"]["node"].as_u64() else { return false };
        let number = scheduler.to_string();
        let is_leader = |node: &Value| {
            node["role"] == "leader"
                && node["name"].as_str().is_some_and(|it| it.ends_with(&number))
        };
        let verb = if scheduler != primary as u64 + 1 {
            "failover"
        } else if !status["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(is_leader)) {
            "transfer"
        } else {
            return true;
        };
        run_with(admin, &["cluster", verb, &number], "");
        false
    });
    primary
}

#[test]
#[ignore = "ci: needs root"]
fn a_primary_with_a_stalled_disk_hands_over() {
    isolated(|| {
        let disks = HangingSync::build();
        let cluster = Cluster::start(|n, options| {
            disks.options(n, options.arg("--worker").arg("--durability").arg("always"))
        });
        call(cluster.node(0), "SET before 1");
        cluster.replicate("");
        let stalled = join_all_roles(&cluster);
        let other = cluster.node((stalled + 1) % 3);
        disks.hang(stalled);
        call(other, "SET during 2");
        eventually("a sync hangs", SOON, || disks.has_blocked(stalled));
        // The stalled node still relays its clients.
        assert_eq!(call(cluster.node(stalled), "GET during").text(), "2");
        assert_eq!(call(other, "GET before").text(), "1");
        eventually("the node is out of sync, and ready", SOON, || {
            gauge(other, "in_sync_copies") == 2
                && http::get(cluster.node(stalled).admin, "/readyz/cache").0 == 200
        });
        eventually("status names the node", SOON, || {
            let status = run_with(other.admin, &["status"], "").out;
            let name = format!("Node {}", stalled + 1);
            let has = |text| status.lines().any(|line| line.contains(&name) && line.contains(text));
            has("its disk is stalled") && has("is a slow replica")
        });
        disks.heal(stalled);
        eventually("writes go on", SOON, || try_call(other.resp, "SET after 3").is_some());
    });
}
