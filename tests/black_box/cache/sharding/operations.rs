//! Operating a sharded cache: memory limits, node removal, backup and restore.

use support::cluster_client::ClusterClient;
use support::commands::{Message, run_with};
use support::peer::{Kind, Peer};
use support::{Client, Node, eventually, resp};

use super::super::follow::Follower;
use super::super::transfer;
use super::ledger::Load;
use super::{Cluster, SOON, data, gauge, isolated, unreplicated};

#[test]
#[ignore = "ci: needs root"]
fn a_move_that_does_not_fit_is_refused() {
    isolated(|| {
        let cluster = Cluster::start(3, 6381);
        let (value, mut client) = ("v".repeat(10_000), cluster.node(0).client());
        (0..2_000).for_each(|n| client.send(&resp::request(&["SET", &format!("key:{n}"), &value])));
        client.replies(2_000);
        for n in 1..3 {
            cluster.node(n).client().call("CONFIG SET maxmemory 6mb maxmemory-policy allkeys-lru");
        }
        cluster.apply(&unreplicated(2));
        eventually("status names the reason", SOON, || {
            run_with(cluster.any().admin, &["status"], "")
                .out
                .contains("is refused: they need about")
        });
        let count =
            || cluster.primaries().map(|node| node.client().call("DBSIZE").int()).sum::<i64>();
        assert_eq!(count(), 2_000, "nothing was evicted");

        cluster.running().for_each(|node| _ = node.client().call("CONFIG SET maxmemory 18mb"));
        cluster.wait_until_balanced(2, 0);
        assert_eq!(count(), 2_000);
        cluster.apply_until(&["--dry-run"], &unreplicated(1), |output| {
            !output.good && output.err.contains("would need about")
        });
        cluster.apply_until(
            &["--dry-run"],
            &format!("maxmemory: 64mb, {}", unreplicated(1)),
            |output| output.good,
        );
    });
}

/// Repeats the removal of one primary until `is_expected` accepts its outcome. Returns the node's index.
#[track_caller]
fn remove_primary(cluster: &Cluster, is_expected: fn(&Message) -> bool) -> usize {
    // An attempt that times out may still take effect, so all attempts must name the same node.
    let primary = cluster.primaries().last().expect("a primary");
    let index = cluster.index_of(primary.resp);
    let other = cluster.primaries().next().expect("another primary");
    let number = |node: &Node| (cluster.index_of(node.resp) + 1).to_string();

    eventually("`cluster remove` has its outcome", 3 * SOON, || {
        let output = run_with(other.admin, &["cluster", "remove", &number(primary)], "");
        println!("{output:?}");

        if output.err.contains("is the leader") {
            for voter in cluster.running().filter(|node| node.resp != primary.resp) {
                if run_with(other.admin, &["cluster", "transfer", &number(voter)], "").good {
                    break;
                }
            }
        }
        is_expected(&output)
    });
    index
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_removed_node_passes_its_slots_on() {
    isolated(|| {
        let mut cluster = Cluster::start(4, 6381);
        cluster.apply(&unreplicated(3));
        cluster.wait_until_balanced(3, 0);
        let mut client = cluster.client();
        data::fill(&mut client);
        let (samples, load) = (data::content(&mut client), Load::start(&cluster.seeds()));
        let removed = remove_primary(&cluster, |output| {
            output.good || output.err.contains("there is no node")
        });
        cluster.kill(removed);
        cluster.wait_until_balanced(3, 0);
        load.wait_for_writes();
        load.check(&mut client);
        data::assert_content(&mut client, &samples);
        remove_primary(&cluster, |output| output.err.contains("no spare can replace it"));
    });
}

#[test]
#[ignore = "all: slow, needs root"]
fn an_export_during_rebalancing_restores_into_another_cluster() {
    isolated(|| {
        let lost = Cluster::start(3, 6381);
        lost.apply(&unreplicated(2));
        lost.wait_until_balanced(2, 0);
        data::fill(&mut lost.client());
        let samples = data::content(&mut lost.client());
        let new = Cluster::start(3, 6391);
        let file = new.dir.path("backup.rdb").display().to_string();
        lost.apply(&unreplicated(3));
        // A cluster port lists each shard as a node, but each key must still be exported once.
        for from in [lost.node(2).resp, lost.node(0).cluster[1]] {
            let output = transfer::must(&["export", &file, "--from", &from.to_string()]);
            assert!(output.starts_with(&format!("{} keys exported", samples.len())), "{output}");
        }
        drop(lost);

        new.apply(&unreplicated(2));
        new.wait_until_balanced(2, 0);
        new.apply(&unreplicated(3));
        transfer::must(&["import", &file, "--to", &new.node(1).resp.to_string()]);
        new.wait_until_balanced(3, 0);
        data::assert_content(&mut new.client(), &samples);
        let count = new.running().map(|node| Client::connect(node.resp).call("DBSIZE").int());
        assert_eq!(count.sum::<i64>(), samples.len() as i64);
        assert!(new.running().all(|node| gauge(node, "problems") == 0));
    });
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_live_valkey_migrates_into_a_cluster_that_is_rebalancing() {
    isolated(|| {
        let cluster = Cluster::start(3, 6381);
        cluster.apply(&unreplicated(2));
        cluster.wait_until_balanced(2, 0);
        let source = Peer::start_with(Kind::Valkey, &["--repl-diskless-sync-delay", "0"]);
        let follower = Follower::start(source.addr, cluster.any().resp);
        let (mut writer, load) =
            (ClusterClient::new(vec![source.addr]), Load::start(&[source.addr]));
        cluster.apply(&unreplicated(3));
        data::fill(&mut writer);
        writer.call("MSET a 1 b 2 c 3");
        writer.call("DEL a b");
        cluster.wait_until_balanced(3, 0);
        load.stop();
        follower.finish();
        let mut client = cluster.client();
        load.check(&mut client);
        data::assert_content(&mut client, &data::content(&mut writer));
        assert_eq!(
            ["a", "b", "c"].map(|key| client.call(&format!("EXISTS {key}")).int()),
            [0, 0, 1]
        );
    });
}
