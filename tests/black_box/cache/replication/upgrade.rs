//! A rolling `corelane upgrade` of all nodes.

use support::commands::{apply_soon, must};
use support::http_node::manifests;
use support::upgrade::Installation;

use super::history::History;
use super::{Cluster, isolated};
use crate::control::control_plane::settled;

#[test]
#[ignore = "ci: needs root"]
fn a_rolling_upgrade_loses_no_write() {
    isolated(|| {
        let installation = Installation::new();
        let cluster = Cluster::start(|_, options| installation.options(options));
        cluster.replicate("replicas: 2");
        let mut history = History::default();
        cluster.running().for_each(|(_, node)| history.add_client(node.resp, None));
        for (_, node) in cluster.running() {
            history.wait_for_progress();
            must(node.admin, &["upgrade"]);
            cluster.wait_until_in_sync();
        }
        history.wait_for_progress();
        history.check(cluster.node(0));
        apply_soon(cluster.node(2).admin, &manifests(&[], "", ""));
        settled(cluster.node(0), 3);
    });
}
