//! Slots move between primaries, under load and with a crash.

use std::collections::BTreeSet;

use base::slot::slot_of;
use support::cluster_client::slot_owners;
use support::commands::run_with;
use support::{Client, eventually, resp};

use super::ledger::Load;
use super::{Cluster, SOON, data, gauge, has_role, isolated, unreplicated};

#[test]
#[ignore = "all: slow, needs root"]
fn six_nodes_go_from_two_primaries_to_three_and_back_and_lose_a_primary() {
    isolated(|| {
        let spec = |primaries: usize| format!("cluster: {{primaries: {primaries}, replicas: 1}}");
        let mut cluster = Cluster::start(6, 6381);
        cluster.apply(&spec(2));
        cluster.wait_until_balanced(2, 1);
        let mut client = cluster.client();
        data::fill(&mut client);
        let (samples, load) = (data::content(&mut client), Load::start(&cluster.seeds()));

        cluster.apply_until(&["--dry-run"], &spec(3), |output| {
            output.out.contains("add replica set 3")
                && output.out.matches("slots from replica set").count() == 2
        });
        // An export blocks one source, so the rebalancing is still in progress when that node is
        // killed.
        let (mut export, mut victim) = (None, 0);
        eventually("an export runs", SOON, || {
            let Some(primary) = cluster.primaries().next() else { return false };
            victim = cluster.index_of(primary.resp);
            let client = export.insert(Client::connect(primary.resp));
            client.send(&resp::request(&["CL.EXPORT"]));
            client.try_reply().is_ok_and(|reply| reply.is_some_and(|reply| !reply.is_error()))
        });
        cluster.apply(&spec(3));
        eventually("the other source has moved its slots", SOON, || {
            cluster.primaries().count() == 3
                && gauge(cluster.node(victim), "unbalanced_slots") < 3_000
        });
        drop(export);
        eventually("the victim moves its slots", SOON, || {
            let status = run_with(cluster.node(victim).admin, &["status"], "").out;
            status.contains("moving") || !status.contains("wait for an export")
        });
        cluster.kill(victim);
        cluster.restart(victim);
        cluster.wait_until_balanced(3, 1);
        load.wait_for_writes();
        data::assert_content(&mut client, &samples);

        // The new primary's replica must have all that was moved.
        let newest =
            cluster.primaries().min_by_key(|node| gauge(node, "slots")).expect("a primary");
        let newest = cluster.index_of(newest.resp);
        cluster.apply(&spec(2));
        cluster.kill(newest);
        cluster.restart(newest);
        cluster.wait_until_balanced(2, 1);
        load.wait_for_writes();
        load.check(&mut client);
        data::assert_content(&mut client, &samples);
    });
}

/// Returns a key that moves to the third primary when the cluster grows from two to three.
fn moving_key(prefix: &str) -> String {
    let keys = (0..).map(|n| format!("{prefix}{n}"));
    keys.into_iter().find(|key| slot_of(key.as_bytes()).get() % 256 == 255).expect("a key")
}

#[test]
#[ignore = "ci: needs root"]
fn clients_are_redirected_and_see_each_key_once() {
    isolated(|| {
        let cluster = Cluster::start(3, 6381);
        let mut first = cluster.node(0).client();
        first.call("SELECT 1");
        first.call("SET other 1");
        cluster.apply_until(&[], &unreplicated(2), |output| {
            output.err.contains("keys outside database 0")
        });
        first.call("FLUSHDB");
        first.call("SELECT 0");
        let keys: BTreeSet<String> = (0..500).map(|n| format!("key:{n}")).collect();
        first.send(
            &keys.iter().flat_map(|key| resp::request(&["SET", key, "1"])).collect::<Vec<_>>(),
        );
        first.replies(keys.len());
        cluster.apply(&unreplicated(2));
        cluster.wait_until_balanced(2, 0);
        assert!(first.call("MGET a b").text().starts_with("CROSSSLOT"));
        assert!(first.call("SELECT 1").is_error());

        let owner = |key: &str| {
            slot_owners(&cluster.any().client().call("CLUSTER SLOTS"))
                [&slot_of(key.as_bytes()).get()]
        };
        let key = moving_key("queue");
        let [mut blocked, mut watcher, mut subscriber] =
            [(); 3].map(|()| Client::connect(owner(&key)));
        blocked.send(&resp::request(&["BLPOP", &key, "0"]));
        watcher.command(&["WATCH", &key]);
        subscriber.command(&["SSUBSCRIBE", &key]);
        let spare = cluster.running().find(|node| has_role(node, "spare")).expect("a spare");
        assert!(spare.client().call("FLUSHALL").text().starts_with("READONLY"));
        let mut listener = spare.client();
        listener.call("SUBSCRIBE news");

        cluster.apply(&unreplicated(3));
        cluster.wait_until_balanced(3, 0);
        let moved = format!("MOVED {} {}", slot_of(key.as_bytes()).get(), spare.resp);
        assert_eq!(blocked.reply().text(), moved);
        assert_eq!(subscriber.reply().items()[0].text(), "sunsubscribe");
        watcher.call("MULTI");
        assert_eq!(watcher.call("EXEC"), support::Value::NullArray, "the watch is broken");
        let script = watcher.command(&["EVAL", "return redis.call('SET', ARGV[1], 1)", "0", &key]);
        assert!(script.text().contains("non local key"), "{script:?}");
        for node in cluster.running() {
            node.client().call(&format!("PUBLISH news {}", node.resp));
            assert_eq!(listener.reply().items()[2].text(), node.resp.to_string());
        }
        let mut listed = Vec::new();
        for node in cluster.running() {
            let own = node.client().call("KEYS *");
            assert_eq!(node.client().call("DBSIZE").int(), own.items().len() as i64);
            listed.extend(own.items().iter().map(support::Value::text));
        }
        listed.sort_unstable();
        assert!(listed.iter().eq(&keys));
        eventually("the sources have dropped what they moved", SOON, || {
            cluster.running().map(|node| node.metric("corelane_keys") as usize).sum::<usize>()
                == keys.len()
        });

        cluster.apply_until(&[], "maxmemory: 0", |output| {
            output.err.contains("apply `primaries: 1` first")
        });
        cluster.apply(&unreplicated(1));
        cluster.wait_until_balanced(1, 0);
        for node in cluster.running() {
            assert_eq!(
                node.client().call("EXISTS key:1 key:2 key:3").int(),
                3,
                "plain clients work again"
            );
        }
    });
}
