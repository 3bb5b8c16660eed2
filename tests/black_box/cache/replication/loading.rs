//! A member that is loading its stored keys.

use rustix::process::Signal;
use support::commands::{apply_soon, run_with};
use support::held_file::HeldFile;
use support::{Node, eventually};

use super::{Cluster, SOON, call, gauge, isolated, keyspace};

#[test]
#[ignore = "ci: needs root"]
fn a_loading_node_votes_shows_its_progress_and_resumes() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options);
        cluster.replicate("");
        call(cluster.node(0), "SET before 1");
        // Nodes relay their clients, so only the primary can be asked for a snapshot.
        let loading = cluster.undisturbed(|primary| {
            call(cluster.node(primary), "SAVE");
            let snapshots = cluster.dir.path(&format!("{primary}/snapshots"));
            assert_eq!(std::fs::read_dir(snapshots).expect("a directory").count(), 1);
            primary
        });
        cluster.stop(loading, Signal::TERM);
        let primary = cluster.wait_until_in_sync();
        let other = 3 - loading - primary;
        call(cluster.node(primary), "SET meanwhile 1");

        let options = cluster.options[loading].clone();
        let restarted = std::thread::scope(|scope| {
            let mut snapshot = HeldFile::snapshot_in(&cluster.dir.path(&loading.to_string()));
            let start = scope.spawn(|| Node::try_start(options).expect("the node starts"));
            snapshot.wait_for_reader();
            let admin = cluster.node(primary).admin;
            eventually("status names the loading node", SOON, || {
                run_with(admin, &["status"], "").out.contains("is still loading its keys: 0 %")
            });
            cluster.node(other).signal(Signal::STOP);
            apply_soon(admin, &keyspace("").replace("spec: {", "spec: {maxmemory: 1gb, "));
            cluster.node(other).signal(Signal::CONT);
            drop(snapshot);
            start.join().expect("the node has started")
        });
        cluster.nodes[loading] = Some(restarted);
        cluster.wait_until_in_sync();
        assert_eq!(call(cluster.node(loading), "EXISTS before meanwhile").int(), 2);
        let log = cluster.node(loading).output();
        // After a failover instead of a handover, its log may have had batches that no other has.
        assert!(
            !log.contains("a full resync") || gauge(cluster.node(primary), "epoch") > 2,
            "{log}"
        );
        eventually("INFO counts the resyncs", SOON, || {
            let primary = cluster.node(cluster.wait_until_in_sync());
            let counts =
                ["full", "partial"].map(|it| gauge(primary, &format!("{it}_resyncs_total")));
            let shown = ["sync_full", "sync_partial_ok"].map(|field| primary.info(field));
            counts != [0, 0] && shown == counts.map(|count| count.to_string())
        });
    });
}
