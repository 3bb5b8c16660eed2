//! Every node serves the same keys, and every replica really has them.

use std::collections::BTreeMap;

use rustix::process::Signal;
use support::commands::{apply_soon, must};
use support::control_api::ControlApi;
use support::resp::{render, request};
use support::{Node, Value, eventually};

use super::{Cluster, SOON, call, gauge, isolated};

/// Writes keys of all types, including some that are too large to serialize in one step.
fn write_everything(node: &Node, tag: &str) {
    let mut client = node.client();
    let long = "v".repeat(300 << 10);
    let mut commands = vec![
        format!("SET {tag}long {long}"),
        format!("APPEND {tag}long tail"),
        format!("DEL {tag}list"),
    ];
    for n in 0..30 {
        let items: Vec<String> =
            (0..100).map(|item| format!("{n}.{item} member-with-a-long-name-{n}-{item}")).collect();
        let items = items.join(" ");
        commands.extend(
            ["RPUSH", "HSET", "SADD", "ZADD"]
                .iter()
                .zip(["list", "hash", "set", "zset"])
                .map(|(verb, key)| format!("{verb} {tag}{key} {items}")),
        );
        commands.push(format!("MSET {tag}a{n} 1 {tag}b{n} 2 {tag}c{n} 3"));
    }
    let others = "LPOP @list 7, EXPIRE @a1 100000, RENAME @b1 @renamed, HSET @fields a 1 b 2, HPEXPIRE @fields 1 FIELDS 1 a, \
                  SELECT 3, SET @swapped 1, SWAPDB 3 4, SET @flushed 1, SELECT 5, SET @flushed 1, FLUSHDB";
    commands.extend(others.split(", ").map(|words| words.replace('@', tag)));
    // DBSIZE locks all slots, and some of these keys are transferred to another shard.
    commands.extend(["MULTI".into(), "DBSIZE".into()]);
    commands.extend((0..8).map(|n| format!("LMOVE {tag}list {tag}moved{n} LEFT LEFT")));
    commands.extend((0..8).map(|n| format!("SUNIONSTORE {tag}union{n} {tag}set")));
    commands.push("EXEC".into());
    for words in commands {
        let reply = client.call(&words);
        assert!(!reply.is_error(), "{}: {}", &words[..words.len().min(40)], render(&reply));
    }
    client.call("SELECT 0");
    eventually("the field expires", SOON, || {
        client.call(&format!("HGETALL {tag}fields")).items().len() == 2
    });
}

/// All keys of all databases, with their expiry and their sorted content.
fn dump(node: &Node) -> BTreeMap<String, (i64, Vec<String>)> {
    let (mut client, mut all) = (node.client(), BTreeMap::new());
    for db in 0..16 {
        client.call(&format!("SELECT {db}"));
        for key in client.call("KEYS *").items().iter().map(Value::text) {
            let read = match &*client.call(&format!("TYPE {key}")).text() {
                "string" => format!("MGET {key}"),
                "list" => format!("LRANGE {key} 0 -1"),
                "hash" => format!("HGETALL {key}"),
                "set" => format!("SMEMBERS {key}"),
                _ => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            };
            let mut items: Vec<String> =
                client.call(&read).items().iter().map(Value::text).collect();
            if !read.starts_with("LRANGE") {
                items.sort();
            }
            all.insert(
                format!("{db}/{key}"),
                (client.call(&format!("PEXPIRETIME {key}")).int(), items),
            );
        }
    }
    all
}

/// All replicas converge to the same keys. Covers full and partial resync, different shard counts,
/// and a node without a journal.
#[test]
#[ignore = "all: slow, needs root"]
fn all_members_end_up_with_the_same_keys() {
    isolated(|| {
        let mut cluster =
            Cluster::start(
                |n, options| if n == 2 { options.arg("--durability").arg("none") } else { options },
            );
        write_everything(cluster.node(1), "before:");
        let before = dump(cluster.node(1));
        cluster.replicate("");
        cluster.undisturbed(|_| {
            assert!(dump(cluster.node(0)).keys().eq(before.keys()), "keys from before stay")
        });
        cluster.undisturbed(|_| write_everything(cluster.node(0), "streamed:"));

        let resumed = |cluster: &Cluster| -> u64 {
            (1..3).map(|n| gauge(cluster.node(n), "partial_resyncs_total")).sum()
        };
        cluster.stop(0, Signal::TERM);
        cluster.undisturbed(|_| write_everything(cluster.node(2), "missed:"));
        let partial_resyncs = resumed(&cluster);
        cluster.restart(0);
        cluster.wait_until_in_sync();
        assert!(
            resumed(&cluster) > partial_resyncs,
            "the restarted replica resumed from the backlog"
        );

        let expected = cluster.undisturbed(|primary| dump(cluster.node(primary)));
        eventually("all have the same offset", SOON, || {
            (1..3).all(|n| gauge(cluster.node(n), "offset") == gauge(cluster.node(0), "offset"))
        });
        for (n, node) in cluster.running() {
            let api = ControlApi::new(node.admin, &cluster.dir.path(&n.to_string()));
            eventually("the key browser lists the node's copy", SOON, || {
                api.get("/api/v1/cache/keys").is_ok_and(|page| page["keys"][0].is_object())
            });
        }
        apply_soon(
            cluster.node(0).admin,
            "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}\nspec: {}\n",
        );
        eventually("replication has ended", SOON, || {
            cluster.running().all(|(_, node)| gauge(node, "epoch") == 0)
        });
        for (n, node) in cluster.running() {
            // The shards stop relaying a little after the metric has changed.
            let own = format!("process_id:{}", node.pid());
            eventually("the node answers itself", SOON, || {
                call(node, "INFO server").text().lines().any(|line| line == own)
            });
            assert!(dump(node) == expected, "node {n} has kept a complete copy");
            assert_eq!(call(node, "INCR own").int(), 1, "each node has its own keys again");
        }
        cluster.stop(0, Signal::TERM);
        cluster.restart(0);
        call(cluster.node(0), "DEL own");
        assert!(dump(cluster.node(0)) == expected, "the replica's journal has the same keys");
    });
}

#[test]
#[ignore = "ci: needs root"]
fn a_relayed_client_can_do_what_a_direct_one_can() {
    isolated(|| {
        let cluster = Cluster::start(|n, mut options| {
            options.driver = Some(support::DRIVERS[n % 2].into());
            options
        });
        cluster.replicate("");
        cluster.undisturbed(|primary| {
            let [mut one, mut other] =
                [1, 2].map(|step| cluster.node((primary + step) % 3).client());
            let mut direct = cluster.node(primary).client();
            direct.call("FLUSHALL");
            for words in ["MULTI", "INCR a", "INCR b"] {
                one.call(words);
            }
            assert_eq!(
                render(&one.call("EXEC")),
                render(&direct.command(&["EVAL", "return {1, 1}", "0"]))
            );
            assert_eq!(
                other.command(&["EVAL", "return redis.call('incr', KEYS[1])", "1", "a"]).int(),
                2
            );
            one.send(&request(&["BLPOP", "queue", "0"]));
            other.call("RPUSH queue job");
            assert_eq!(one.reply().items()[1].text(), "job");
            let long = "x".repeat(3 << 20);
            one.command(&["SET", "long", &long]);
            assert!(other.call("GET long").text() == long);
            assert!(one.call("SHUTDOWN").text().contains("would stop the primary"));
            assert_eq!(other.call("WAIT 2 0").int(), 2);
            assert_eq!(other.call("WAIT 3 20").int(), 2);
            one.call("SUBSCRIBE news");
            assert_eq!(other.call("PUBLISH news hello").int(), 1);
            assert_eq!(one.reply().items()[2].text(), "hello");
            let port = cluster.node(primary).resp.port().to_string();
            assert_eq!(
                other.call("SENTINEL get-master-addr-by-name default").items()[1].text(),
                port
            );
        });
        eventually("ROLE, INFO and status list the replicas", SOON, || {
            let (node, status) = (cluster.node(1), must(cluster.node(1).admin, &["status"]));
            call(node, "ROLE").items()[2].items().len() == 2
                && call(node, "INFO replication").text().matches("state=online").count() == 2
                && status.matches("in sync").count() == 2
        });
    });
}

#[test]
#[ignore = "ci: needs root"]
fn with_acknowledge_primary_wait_protects_a_write() {
    isolated(|| {
        let mut cluster = Cluster::start(|_, options| options);
        cluster.replicate("acknowledge: primary");
        cluster.undisturbed(|primary| {
            let mut client = cluster.node(primary).client();
            client.send(
                &[request(&["MSET", "a", "1", "b", "2", "c", "3"]), request(&["WAIT", "2", "0"])]
                    .concat(),
            );
            assert_eq!(client.replies(2)[1].int(), 2);
        });
        let primary = cluster.wait_until_in_sync();
        cluster.stop(primary, Signal::KILL);
        assert_eq!(call(cluster.node((primary + 1) % 3), "EXISTS a b c").int(), 3);
    });
}
