//! Eviction enforces `maxmemory`, also when new values are much larger than the evicted ones and
//! when the limit is lowered. Also covers the precedence of the flag, CONFIG SET and the Keyspace
//! document.

use std::time::Duration;

use support::http_node::{Folder, configured, manifests, reload};
use support::resp::{self, Value};
use support::{Node, Options, eventually};

const LIMIT: u64 = 40 << 20;

fn used(node: &Node) -> u64 {
    node.info("used_memory").parse().expect("bytes")
}

fn what_is_too_much_goes(driver: &str, shards: u16) {
    let node = Node::start_with(
        Options::driver(driver)
            .arg("--shards")
            .arg(shards.to_string())
            .arg("--maxmemory")
            .arg(LIMIT.to_string()),
    );
    let mut client = node.client();
    assert_eq!(client.call("CONFIG SET maxmemory-policy allkeys-lru"), Value::ok());
    for round in 0..100 {
        let mut requests = Vec::new();
        for n in 0..1_000 {
            requests.extend(resp::request(&[
                "SET",
                &format!("small:{round}:{n}"),
                &"v".repeat(60),
            ]));
        }
        client.send(&requests);
        assert!(client.replies(1_000).iter().all(|reply| *reply == Value::ok()));
    }
    let long = "v".repeat(1 << 20);
    for n in 0..100 {
        assert_eq!(client.command(&["SET", &format!("long:{n}"), &long]), Value::ok());
    }
    let limit = Duration::from_secs(10);
    eventually("what is too much has gone", limit, || used(&node) <= LIMIT);
    assert!(used(&node) > LIMIT / 2, "and no more than that: {}", used(&node));
    let lower = (LIMIT / 4).to_string();
    assert_eq!(client.command(&["CONFIG", "SET", "maxmemory", &lower]), Value::ok());
    eventually("a lower limit is kept", limit, || used(&node) <= LIMIT / 4);
    assert!(node.metric("corelane_evicted_keys_total") > 1_000.0);
}

fn maxmemory_on_one_shard(driver: &str) {
    what_is_too_much_goes(driver, 1);
}

fn maxmemory_on_several_shards(driver: &str) {
    what_is_too_much_goes(driver, 3);
}

/// Returns the values of `maxmemory` and `maxmemory-policy`.
fn rules(node: &Node) -> [String; 2] {
    ["maxmemory", "maxmemory-policy"].map(|name| {
        node.client().command(&["CONFIG", "GET", name]).items().last().expect("a value").text()
    })
}

fn keyspace(maxmemory: &str, eviction: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\n\
         spec: {{maxmemory: {maxmemory}, eviction: {eviction}}}\n"
    )
}

/// SIGHUP applies only the fields that changed in the documents, and flags always take precedence.
fn sighup_applies_only_changed_fields(driver: &str) {
    let dir = Folder::new();
    let file = dir.write("config.yaml", &keyspace("1gb", "noeviction"));
    let options = || configured(Options::driver(driver).arg("--shards").arg("2"), &file);
    let apply = |node: &Node, maxmemory: &str, eviction: &str| {
        dir.write("config.yaml", &keyspace(maxmemory, eviction));
        assert!(reload(node), "{}", node.output());
        rules(node)
    };
    let flagged = Node::start_with(options().arg("--maxmemory").arg("100mb"));
    assert_eq!(rules(&flagged), ["104857600", "noeviction"]);
    assert_eq!(apply(&flagged, "1gb", "allkeys-lru"), ["104857600", "allkeys-lru"]);
    assert_eq!(apply(&flagged, "2gb", "allkeys-lru"), ["104857600", "allkeys-lru"]);
    let log = flagged.output();
    assert!(log.contains("--maxmemory") && log.contains("Keyspace"), "it says so: {log}");

    dir.write("config.yaml", &keyspace("1gb", "noeviction"));
    let node = Node::start_with(options());
    assert_eq!(rules(&node), ["1073741824", "noeviction"]);
    let set = |name, value| node.client().command(&["CONFIG", "SET", name, value]);
    assert_eq!(set("maxmemory", "200mb"), Value::ok());
    assert_eq!(apply(&node, "1gb", "allkeys-lru"), ["209715200", "allkeys-lru"]);
    assert_eq!(set("maxmemory-policy", "volatile-ttl"), Value::ok());
    assert_eq!(apply(&node, "1gb", "allkeys-lru"), ["209715200", "volatile-ttl"]);
    assert_eq!(apply(&node, "2gb", "allkeys-lru"), ["2147483648", "volatile-ttl"]);
    assert_eq!(apply(&node, "2gb", "noeviction"), ["2147483648", "noeviction"]);

    assert_eq!(apply(&node, "2gb", "allkeys-lru"), ["2147483648", "allkeys-lru"]);
    dir.write("config.yaml", &manifests(&[], "", ""));
    assert!(reload(&node), "{}", node.output());
    assert_eq!(rules(&node), ["0", "noeviction"], "removed fields have their defaults");
}

on_any_driver!(
    #[ignore = "ci: slow"]
    maxmemory_on_one_shard,
    #[ignore = "ci: slow"]
    maxmemory_on_several_shards,
    #[ignore = "ci: slow"]
    sighup_applies_only_changed_fields,
);

#[test]
fn long_values_that_a_client_holds_evict_no_key() {
    let node = Node::start_with(Options::default());
    let mut client = node.client();
    let mut holder = node.client();
    let value = "v".repeat(100_000);
    assert!(!client.call("CONFIG SET maxmemory 8mb maxmemory-policy allkeys-lru").is_error());
    client.call("SET kept 1");

    holder.call("MULTI");
    for _ in 0..120 {
        assert_eq!(holder.command(&["SET", "queued", &value]).text(), "QUEUED");
    }

    assert_eq!(client.call("SET further 1").text(), "OK");
    assert_eq!(client.call("EXISTS kept further").int(), 2);
}

#[test]
fn a_client_is_closed_before_its_pipeline_has_built_all_replies() {
    let node = Node::start_with(Options::default());
    let mut client = node.client();
    let mut reader = node.client();
    for _ in 0..100 {
        client.command(&["RPUSH", "list", &"v".repeat(2_000)]);
    }
    assert!(!client.call("CONFIG SET maxmemory-clients 1mb").is_error());

    reader.send("LRANGE list 0 -1\r\n".repeat(500).as_bytes());
    eventually("the reader is closed", Duration::from_secs(30), || {
        node.info("evicted_clients") == "1"
    });

    let executed: usize = node.info("keyspace_hits").parse().expect("a number");
    assert!(executed < 100, "{executed} replies were built");
}

#[test]
fn a_long_value_that_cannot_fit_is_rejected_and_evicts_no_key() {
    let node = Node::start_with(Options::default());
    let mut client = node.client();
    let value = "v".repeat(5 << 20);
    assert!(!client.call("CONFIG SET maxmemory 8mb").is_error());

    assert_eq!(client.command(&["SET", "first", &value]).text(), "OK");
    assert!(client.command(&["SET", "second", &value]).text().starts_with("OOM"));

    assert!(!client.call("CONFIG SET maxmemory-policy allkeys-lru").is_error());
    assert!(client.command(&["SET", "second", &value.repeat(2)]).text().starts_with("OOM"));
    assert_eq!(client.call("EXISTS first").int(), 1);
}

fn node_with_four_key_shards() -> Node {
    Node::start_with(Options::default().arg("--shards").arg("4").arg("--key-shards").arg("4"))
}

#[test]
#[ignore = "ci: slow"]
fn replies_that_other_shards_build_stay_within_the_client_budget() {
    const LISTS: [&str; 4] = ["a", "b", "c", "d"];
    const READERS: usize = 20;
    let node = node_with_four_key_shards();
    let mut client = node.client();
    for list in LISTS {
        (0..100).for_each(|_| _ = client.command(&["RPUSH", list, &"v".repeat(2_000)]));
    }
    let read = |list| format!("LRANGE {list} 0 -1\r\n");
    let mixed = LISTS.map(read).concat().repeat(25);
    assert!(!client.call("CONFIG SET maxmemory-clients 1mb").is_error());
    let before = node.peak_resident_bytes();

    // Each pipeline has 20 MB of replies. Mixed ones travel in groups, and the others in batches.
    let mut readers: Vec<_> = (0..READERS).map(|_| node.client()).collect();
    for (number, reader) in readers.iter_mut().enumerate() {
        reader.send(if number % 2 == 0 { mixed.clone() } else { read("a").repeat(100) }.as_bytes());
    }
    eventually("the readers are closed", Duration::from_secs(30), || {
        node.info("evicted_clients") == READERS.to_string()
    });

    let growth = node.peak_resident_bytes() - before;
    assert!(growth < 120 << 20, "{growth} bytes");

    client.call("CLIENT NO-EVICT ON");
    client.send(mixed.as_bytes());
    assert!(client.replies(100).iter().all(|reply| reply.items().len() == 100));
}

#[test]
fn a_pipeline_pauses_at_the_output_limit_before_it_exceeds_the_client_budget() {
    const READS: usize = 1_000;
    let node = Node::start_with(Options::default().arg("--shards").arg("1"));
    let mut client = node.client();
    for _ in 0..50 {
        client.command(&["RPUSH", "list", &"v".repeat(2_000)]);
    }
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", "normal 0 1mb 0"];
    assert!(!client.command(&limit).is_error());
    assert!(!client.call("CONFIG SET maxmemory-clients 32mb").is_error());

    // The replies have 100 MB.
    client.send("LRANGE list 0 -1\r\n".repeat(READS).as_bytes());

    for _ in 0..READS {
        assert_eq!(client.reply().items().len(), 50);
    }
}

#[test]
fn used_memory_counts_the_long_values_of_clients_once() {
    const VALUE_BYTES: u64 = 20 << 20;
    let node = Node::start_with(Options::default());
    let mut holder = node.client();
    let mut reader = node.client();
    let value = "v".repeat(VALUE_BYTES as usize);
    let before = used(&node);

    holder.command(&["SET", "stored", &value]);
    holder.call("MULTI");
    holder.command(&["SET", "queued", &value]);
    reader.send(b"GET stored\r\nGET stored\r\n");
    eventually("the replies wait", Duration::from_secs(30), || node.info("keyspace_hits") == "2");

    let growth = used(&node) - before;
    assert!((2 * VALUE_BYTES..3 * VALUE_BYTES).contains(&growth), "{growth} bytes");
}

#[test]
fn a_long_value_that_cannot_fit_is_rejected_on_several_shards() {
    let node = node_with_four_key_shards();
    let mut client = node.client();
    assert!(!client.call("CONFIG SET maxmemory 8mb maxmemory-policy allkeys-lru").is_error());

    let reply = client.command(&["MSET", "a", "1", "b", "2", "c", &"v".repeat(10 << 20)]);

    assert!(reply.text().starts_with("OOM"), "{reply:?}");
    assert_eq!(client.call("DBSIZE").int(), 0);
}

#[test]
fn a_database_costs_as_much_on_four_key_shards_as_on_one() {
    let node = node_with_four_key_shards();
    let mut client = node.client();
    let before = used(&node);

    for db in 0..16 {
        client.call(&format!("SELECT {db}"));
        client.call("MSET a 1 b 1 c 1 d 1");
    }

    let growth = used(&node) - before;
    assert!(growth < 6 << 20, "{growth} bytes");
}
