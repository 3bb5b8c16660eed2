//! Nodes that become slow instead of failing. `shards::replication::simulation` covers the rules.

use support::commands::run_with;
use support::hanging_sync::HangingSync;
use support::{eventually, http};

use super::{Cluster, SOON, call, gauge, isolated, try_call};

/// The first node has founded the cluster and holds the keys. So it begins as the primary, and as
/// the leader of both Raft groups.
#[test]
fn a_primary_with_a_stalled_disk_hands_over() {
    isolated(|| {
        let disks = HangingSync::build();
        let cluster = Cluster::start(|n, options| {
            disks.options(n, options.arg("--durability").arg("always"))
        });
        call(cluster.node(0), "SET before 1");
        cluster.replicate("");
        let stalled = cluster.wait_until_in_sync();
        let other = cluster.node((stalled + 1) % 3);
        disks.hang(stalled);
        call(other, "SET during 2");
        assert!(disks.has_blocked(stalled));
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
