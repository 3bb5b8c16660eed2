//! `--key-shards auto`: the number of shards that own keys changes while clients work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use support::http_node::Folder;
use support::upgrade::Installation;
use support::{Client, Node, Options, eventually, on_each_driver, resp};

const SOON: Duration = Duration::from_secs(30);
const WRITERS: usize = 3;
const ACCOUNTS: &str = "a b c d";
/// A script that computes its key name at run time instead of declaring it.
const INCREMENT: &str = "EVAL return(redis.call('INCR','co'..'unt')) 0";

on_each_driver!(
    #[ignore = "ci: slow"]
    acknowledged_writes_survive_changes_snapshots_and_crashes,
);

fn automatic(options: Options, shards: u16) -> Options {
    options.arg("--shards").arg(shards.to_string()).arg("--key-shards=auto")
}

fn report(client: &mut Client, words: &str) -> String {
    resp::render(&client.call(words))
}

fn await_key_shards(node: &Node, count: u16) {
    eventually("the key shards change", SOON, || {
        node.info("corelane_key_shards") == count.to_string()
    });
}

fn set_key_shards(node: &Node, count: u16) {
    assert_eq!(report(&mut node.client(), &format!("CONFIG SET key-shards {count}")), "+OK");
    await_key_shards(node, count);
}

/// Appends the numbers from `first` on to lists, and transfers amounts between accounts, until
/// `stop` is set. Returns the next number.
fn write_until(node: &Node, writer: usize, first: i64, stop: &AtomicBool) -> i64 {
    let (mut client, accounts) = (node.client(), ACCOUNTS.split(' ').collect::<Vec<_>>());
    let mut number = first;
    while !stop.load(Ordering::Relaxed) {
        let length = client.call(&format!("RPUSH log:{writer}:{} {number}", number % 4)).int();
        assert_eq!(length, number / 4 + 1);
        let [from, to] = [0, 1].map(|n| accounts[(number as usize + n) % accounts.len()]);
        for words in
            ["MULTI", &format!("DECRBY {from} 5"), &format!("INCRBY {to} 5"), "EXEC", INCREMENT]
        {
            assert!(!client.call(words).is_error(), "{words}");
        }
        assert_eq!(balance(&mut client), 0);
        number += 1;
    }
    number
}

fn balance(client: &mut Client) -> i64 {
    let values = client.call(&format!("MGET {ACCOUNTS}"));
    values.items().iter().map(|value| value.text().parse::<i64>().expect("a number")).sum()
}

fn acknowledged_writes_survive_changes_snapshots_and_crashes(driver: &str) {
    let (dir, mut written) = (Folder::new(), [0; WRITERS]);
    let start = |shards| {
        let options = automatic(Options::driver(driver), shards).arg("--connection-shards=4");
        let options = options.arg("--data-dir").arg(dir.path("data").display().to_string());
        Node::start_with(options.arg("--durability").arg("always"))
    };
    let mut node = start(4);
    node.client().call("MSET a 0 b 0 c 0 d 0");
    for (levels, next_shards) in [(&[4, 1, 2, 4, 2, 1][..], 6), (&[2, 3, 6, 1, 3, 2], 1)] {
        let stop = AtomicBool::new(false);
        written = std::thread::scope(|scope| {
            let (node, stop) = (&node, &stop);
            let writers: [_; WRITERS] = std::array::from_fn(|n| {
                scope.spawn(move || write_until(node, n, written[n], stop))
            });
            let changes = scope.spawn(move || {
                for (round, level) in levels.iter().enumerate() {
                    let before = node.client().call(INCREMENT).int();
                    set_key_shards(node, *level);
                    if round == 2 {
                        assert!(!node.client().call("BGSAVE").is_error());
                    }
                    eventually("the writers make progress", SOON, || {
                        node.client().call("GET count").text().parse::<i64>().expect("a number")
                            > before + 10
                    });
                }
            });
            let outcome = changes.join();
            stop.store(true, Ordering::Relaxed);
            outcome.expect("no panic");
            writers.map(|writer| writer.join().expect("no panic"))
        });
        let state = format!("MGET count {ACCOUNTS}");
        let before = report(&mut node.client(), &state);
        node.signal(Signal::KILL);
        node.wait(SOON);
        node = start(next_shards);
        let mut client = node.client();
        eventually("the keys are loaded", SOON, || !client.call("DBSIZE").is_error());
        assert_eq!(report(&mut client, &state), before);
        for (writer, list) in (0..WRITERS).flat_map(|writer| (0..4).map(move |list| (writer, list)))
        {
            let log = client.call(&format!("LRANGE log:{writer}:{list} 0 -1"));
            let numbers =
                log.items().iter().map(|number| number.text().parse::<i64>().expect("a number"));
            assert!(numbers.eq((list..written[writer]).step_by(4)), "log {writer}:{list}");
        }
    }
}

#[test]
fn a_node_starts_with_one_key_shard_and_keeps_its_keys_in_an_upgrade() {
    let installation = Installation::new();
    let mut node = Node::start_with(installation.options(automatic(Options::default(), 4)));
    await_key_shards(&node, 1);
    node.client().call("MSET a 1 b 2 c 3");
    set_key_shards(&node, 2);
    node.signal(Signal::USR2);
    assert!(node.wait(SOON).success());
    assert_eq!(report(&mut node.client(), "MGET a b c"), r#"["1" "2" "3"]"#);
    await_key_shards(&node, 2);
    assert_eq!(report(&mut node.client(), "CONFIG SET key-shards auto"), "+OK");
    await_key_shards(&node, 1);
}

#[test]
fn journaled_values_are_freed_after_their_shard_has_given_up_its_keys() {
    let dir = Folder::new();
    let options = automatic(Options::default(), 2).arg("--data-dir");
    let node = Node::start_with(options.arg(dir.path("data").display().to_string()));
    let mut client = node.client();
    eventually("the keys are loaded", SOON, || !client.call("DBSIZE").is_error());
    set_key_shards(&node, 2);
    // One shard journals the operation, and the other lends it a value.
    let value = "x".repeat(4 << 20);
    for _ in 0..2 {
        assert_eq!(
            resp::render(&node.client().command(&["MSET", "a", &value, "b", &value])),
            "+OK"
        );
    }
    set_key_shards(&node, 1);
    client.call("FLUSHALL");
    eventually("the memory is freed", SOON, || {
        node.info("used_memory").parse::<usize>().unwrap() < value.len()
    });
}

#[test]
fn a_fixed_number_of_key_shards_cannot_be_changed() {
    let node = Node::start_with(Options::default().arg("--shards").arg("2").arg("--key-shards=2"));
    assert!(report(&mut node.client(), "CONFIG SET key-shards 1").contains("fixed --key-shards"));
}

#[test]
fn subscribers_get_every_message_in_order() {
    let node = Node::start_with(automatic(Options::default(), 4).arg("--connection-shards=4"));
    let mut subscribers = [(); 4].map(|()| node.client());
    subscribers.iter_mut().for_each(|client| drop(client.call("SUBSCRIBE a")));
    let mut publisher = node.client();
    for (round, key_shards) in [4, 1, 2, 4, 2, 1].into_iter().enumerate() {
        publisher.call(&format!("CONFIG SET key-shards {key_shards}"));
        let mut sent = Vec::new();
        eventually("the key shards change", SOON, || {
            let has_changed = node.info("corelane_key_shards") == key_shards.to_string();
            sent.push(format!("{round}.{}", sent.len()));
            assert_eq!(publisher.command(&["PUBLISH", "a", &sent[sent.len() - 1]]).int(), 4);
            has_changed
        });
        for client in &mut subscribers {
            let received: Vec<_> =
                client.replies(sent.len()).iter().map(|it| it.items()[2].text()).collect();
            assert_eq!(received, sent);
        }
    }
}

#[test]
fn a_client_of_a_cluster_port_spreads_the_keys() {
    let node = Node::start_with(automatic(Options::default(), 2));
    node.client().call("MSET a 1 b 2");
    await_key_shards(&node, 1);
    let mut client = node.cluster_client(1);
    assert_eq!(report(&mut client, "PING"), "+PONG");
    assert_eq!(node.info("corelane_key_shards"), "1", "a health check uses no keys");
    assert_eq!(report(&mut client, "KEYS *"), r#"["a"]"#);
    assert_eq!(report(&mut client, "GET b"), format!("-MOVED 3300 {}", node.cluster[0]));
    assert_eq!(node.info("corelane_key_shards"), "2");
}

#[test]
fn cluster_ports_serve_while_an_export_freezes_the_key_shards() {
    let node = Node::start_with(automatic(Options::default(), 2));
    await_key_shards(&node, 1);
    let mut exporter = node.client();
    // Several chunks, so that the export is unfinished after the first.
    for n in 0..8 {
        exporter.command(&["SET", &format!("{{b}}{n}"), &"x".repeat(200_000)]);
    }
    assert!(!exporter.call("CL.EXPORT").is_error());
    let mut client = node.cluster_client(1);
    assert_eq!(client.call("CLUSTER SLOTS").items().len(), 2);
    assert_eq!(report(&mut client, "GET b"), format!("-MOVED 3300 {}", node.cluster[0]));
    assert_eq!(report(&mut client, "INCR a"), ":1");
    assert_eq!(report(&mut client, "EVAL return(redis.call('INCR','{a}'..'x')) 1 a"), ":1");
    let replies = ["WATCH a", "MULTI", "INCR a", "EXEC"].map(|words| report(&mut client, words));
    assert_eq!(replies[3], "[:2]");
    assert!(report(&mut client, "MGET a d").starts_with("-CROSSSLOT"));
    check_commands_for_all_keys_of_a_port(&node);
    assert_eq!(node.info("corelane_key_shards"), "1");
    exporter.close();
    await_key_shards(&node, 2);
    assert_eq!(client.call("DBSIZE").int(), 2, "only the keys of this port");
}

/// Checks commands such as DBSIZE and KEYS that cover all keys of one shard's Redis Cluster port.
/// Expects 8 keys with the hash tag `b` on the first port, and `a` and `{a}x` on the second.
fn check_commands_for_all_keys_of_a_port(node: &Node) {
    let [mut first, mut second] = [0, 1].map(|port| node.cluster_client(port));
    assert_eq!([first.call("DBSIZE").int(), second.call("DBSIZE").int()], [8, 2]);
    assert_eq!(report(&mut second, "KEYS *x"), r#"["{a}x"]"#);
    assert_eq!(report(&mut second, "SCAN 0 MATCH a COUNT 100"), r#"["0" ["a"]]"#);
    assert_eq!(report(&mut first, "SCAN 0 MATCH a COUNT 100"), r#"["0" []]"#);
    assert!(second.call("RANDOMKEY").text().contains('a'));
    assert_eq!(second.call("CLUSTER COUNTKEYSINSLOT 15495").int(), 2);
    assert_eq!(second.call("CLUSTER GETKEYSINSLOT 15495 9").items().len(), 2);
    assert_eq!(first.call("CLUSTER COUNTKEYSINSLOT 15495").int(), 0);
    assert!(report(&mut first, "EVAL return(redis.call('GET','a')) 0").contains("non local key"));
    let flushes: [&[&str]; 3] =
        [&["FLUSHALL"], &["EVAL return(redis.call('flushdb')) 0"], &["MULTI", "FLUSHDB", "EXEC"]];
    for requests in flushes {
        requests.iter().for_each(|words| assert!(!second.call(words).is_error(), "{words}"));
        assert_eq!(node.client().call("DBSIZE").int(), 8, "{requests:?}");
        second.call("MSET a 1 {a}x 1");
    }
}

#[test]
fn scripts_can_take_the_name_of_the_throttle_command_from_data() {
    let node = Node::start_with(automatic(Options::default(), 2));
    await_key_shards(&node, 1);
    let mut client = node.client();
    // The bucket `a` belongs to the second shard.
    let call = format!(r#"["CL.THROTTLE","a",9,1,3600{}]"#, " ".repeat(1_000));
    let decoded = ["EVAL", "return redis.call(unpack(cjson.decode(ARGV[1])))", "0", &call];
    assert_eq!(client.command(&decoded).items()[2].int(), 9);
    let assembled = "EVAL return(redis.call('cl.'..'throttle','a',9,1,3600)) 0";
    assert!(client.call(assembled).is_error());
    assert_eq!(client.call(assembled).items()[2].int(), 8);
}

#[test]
fn a_flush_of_one_port_reaches_the_journal_and_spares_a_running_export() {
    let dir = Folder::new();
    let data = dir.path("data").display().to_string();
    let options = || automatic(Options::default(), 2).arg("--data-dir").arg(&data);
    let node = Node::start_with(options().arg("--durability").arg("always"));
    let mut exporter = node.client();
    eventually("the keys are loaded", SOON, || !exporter.call("DBSIZE").is_error());
    await_key_shards(&node, 1);
    // The export reaches the key `a` after several chunks.
    for n in 0..8 {
        exporter.command(&["SET", &format!("{{b}}{n}"), &"x".repeat(200_000)]);
    }
    exporter.call("SET a flushed EX 1000");
    let mut chunks = vec![exporter.call("CL.EXPORT")];
    let mut client = node.cluster_client(1);
    assert_eq!(["FLUSHALL", "SET {a}new 1"].map(|words| report(&mut client, words)), ["+OK"; 2]);
    assert_eq!(node.info("corelane_key_shards"), "1");
    while chunks.last() != Some(&resp::Value::NullBulk) {
        chunks.push(exporter.call("CL.EXPORT"));
    }
    let exported: String = chunks.iter().map(resp::render).collect();
    assert_eq!((exported.matches("flushed").count(), exported.contains("{a}new")), (1, false));
    node.signal(Signal::KILL);
    drop(node);
    let node = Node::start_with(options());
    let mut client = node.client();
    eventually("the keys are loaded", SOON, || !client.call("DBSIZE").is_error());
    assert_eq!([client.call("DBSIZE").int(), client.call("EXISTS a").int()], [9, 0]);
}
