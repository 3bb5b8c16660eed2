//! `--key-shards`: nodes on which only some shards own keys, and connections move between shards.

use std::time::Duration;

use rustix::process::Signal;
use support::commands::must;
use support::http_node::{Folder, counter};
use support::upgrade::Installation;
use support::{Client, Node, Options, Value, eventually, on_each_driver, resp};

const SOON: Duration = Duration::from_secs(20);
const LIBRARY: &str = "#!lua name=lib\nredis.register_function('one', function() return 1 end)";
/// A script that computes its key name at run time instead of declaring it.
const INCREMENT: &str = "EVAL return(redis.call('INCR','co'..'unt')) 0";

on_each_driver!(
    #[ignore = "ci: slow"]
    connections_move_with_their_state,
);

fn placed(options: Options, key_shards: u16) -> Options {
    options.arg("--shards").arg("3").arg(format!("--key-shards={key_shards}"))
}

fn call(client: &mut Client, words: &str) -> String {
    resp::render(&client.call(words))
}

fn per_shard(node: &Node, metric: &str) -> [u64; 3] {
    [0, 1, 2].map(|shard| counter(node, metric, &[&format!("shard=\"{shard}\"")]))
}

fn spread_connections(node: &Node, shards: u16) {
    assert_eq!(call(&mut node.client(), &format!("CONFIG SET connection-shards {shards}")), "+OK");
    eventually("the placement changes", SOON, || {
        node.metric("corelane_connection_shards") == f64::from(shards)
    });
}

fn connections_move_with_their_state(driver: &str) {
    let node = Node::start_with(placed(Options::driver(driver), 1).arg("--connection-shards=1"));
    node.client().call("ACL SETUSER ada on >secret ~* +@all");
    let mut clients: Vec<Client> = (0..6).map(|_| node.client()).collect();
    for (n, client) in clients.iter_mut().enumerate() {
        client.call(&format!("HELLO 3 AUTH ada secret SETNAME client{n}"));
        client.call("SELECT 2");
    }
    let mut count = 0;
    for (shards, expected) in [(1, [6, 0, 0]), (3, [2, 2, 2]), (2, [3, 3, 0]), (1, [6, 0, 0])] {
        spread_connections(&node, shards);
        eventually("the connections have moved", SOON, || {
            for (n, client) in clients.iter_mut().enumerate() {
                assert_eq!(client.call("GET missing"), Value::Null, "a reply in RESP3");
                count += 1;
                assert_eq!(client.call("INCR count").int(), count);
                let info = client.call("CLIENT INFO").text();
                for field in [&format!("name=client{n} "), "db=2 ", "user=ada ", "resp=3 "] {
                    assert!(info.contains(field), "no {field} in {info}");
                }
            }
            per_shard(&node, "corelane_connections") == expected
        });
    }
    spread_connections(&node, 3);
    eventually("clients with transactions return to the key shard", SOON, || {
        for client in &mut clients {
            count += 1;
            let replies = ["MULTI", INCREMENT, "EXEC"].map(|words| call(client, words));
            assert_eq!(replies[2], format!("[:{count}]"));
        }
        per_shard(&node, "corelane_connections") == [6, 0, 0]
    });
    let status = must(node.admin, &["status"]);
    assert!(
        status.contains("shards of this node: 3, keys on 1, Redis connections on 3"),
        "{status}"
    );
    assert_eq!(node.info("corelane_key_shards"), "1");
}

fn write_data(node: &Node, name: &str) {
    let mut client = node.client();
    (0..50).for_each(|n| assert_eq!(call(&mut client, &format!("SET {name}:{n} {n}")), "+OK"));
    assert_eq!(call(&mut client, &format!("ACL SETUSER {name} on >secret ~* +@all")), "+OK");
    assert_eq!(client.command(&["FUNCTION", "LOAD", "REPLACE", LIBRARY]).text(), "lib");
}

/// Checks the data of [`write_data`] with a client on each shard.
fn check_data(node: &Node, names: &[String]) {
    for mut client in [(); 3].map(|()| node.client()) {
        assert_eq!(client.call("DBSIZE").int(), 50 * names.len() as i64);
        for name in names {
            assert_eq!(call(&mut client, &format!("AUTH {name} secret")), "+OK");
            assert_eq!(call(&mut client, &format!("MGET {name}:0 {name}:49")), r#"["0" "49"]"#);
            assert_eq!(call(&mut client, "FCALL one 0"), ":1");
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn data_survives_restarts_with_other_placements() {
    let (dir, mut names) = (Folder::new(), Vec::new());
    for (round, key_shards) in [3, 1, 2, 1, 3].into_iter().enumerate() {
        let options = placed(Options::default(), key_shards).arg("--connection-shards=3");
        let directory = dir.path("data").display().to_string();
        let mut node = Node::start_with(options.arg("--data-dir").arg(directory));
        check_data(&node, &names);
        names.extend([format!("saved{round}"), format!("journaled{round}")]);
        write_data(&node, &names[2 * round]);
        assert_eq!(call(&mut node.client(), "SAVE"), "+OK");
        write_data(&node, &names[2 * round + 1]);
        eventually("only the key shards have keys", SOON, || {
            per_shard(&node, "corelane_keys").map(|keys| keys > 0)
                == [0, 1, 2].map(|shard| shard < key_shards)
        });
        node.signal(Signal::TERM);
        assert!(node.wait(SOON).success());
    }
}

#[test]
fn data_survives_an_upgrade() {
    let installation = Installation::new();
    let options = placed(Options::default(), 1).arg("--connection-shards=3");
    let mut node = Node::start_with(installation.options(options));
    write_data(&node, "old");
    node.signal(Signal::USR2);
    assert!(node.wait(SOON).success());
    check_data(&node, &["old".into()]);
}

#[test]
fn only_key_shards_are_cluster_nodes() {
    let node = Node::start_with(placed(Options::default(), 2));
    assert_eq!(node.cluster.len(), 2);
    let mut client = node.cluster_client(0);
    assert_eq!(client.call("CLUSTER SLOTS").items().len(), 2);
    assert_eq!(call(&mut client, "SET b 1"), "+OK");
    assert_eq!(call(&mut client, "GET a"), format!("-MOVED 15495 {}", node.cluster[1]));
}

#[test]
fn token_buckets_stay_on_all_shards() {
    let node = Node::start_with(placed(Options::default(), 1));
    // The slots of these names belong to three different shards when all own some.
    for name in ["b", "c", "a"] {
        let throttle = format!("CL.THROTTLE {name} 99 1 3600");
        let script = format!("EVAL return(redis.call('cl.throttle',KEYS[1],99,1,3600)) 1 {name}");
        let mut remaining = Vec::new();
        for mut client in [node.client(), node.cluster_client(0)] {
            let (single, scripted) = (client.call(&throttle), client.call(&script));
            let [.., queued] = ["MULTI", &throttle, "EXEC"].map(|words| client.call(words));
            remaining
                .extend([&single, &scripted, &queued.items()[0]].map(|it| it.items()[2].int()));
        }
        assert_eq!(remaining, [99, 98, 97, 96, 95, 94], "{name}");
    }
    assert_eq!(per_shard(&node, "corelane_limit_admitted_total"), [6; 3]);
}

#[test]
fn time_under_locks_of_all_slots_is_counted() {
    let node = Node::start_with(Options::default().arg("--shards").arg("3"));
    assert_eq!(node.info("corelane_all_slots_locked_usec"), "0");
    assert_eq!(node.client().call(INCREMENT).int(), 1);
    eventually("the lock is counted", SOON, || {
        node.metric("corelane_all_slots_locked_ns_total") > 0.0
    });
}
