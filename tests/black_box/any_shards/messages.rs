//! Blocked clients and subscribers that are unblocked, disconnect or stop reading.
//! `tests/conversations` covers their normal replies.

use std::net::Shutdown;
use std::time::Duration;

use support::peer::free_address;
use support::resp::{self, Value};
use support::{Client, Node, Options, eventually};

const SOON: Duration = Duration::from_secs(20);

/// Space-separated key names that belong to different shards.
const KEYS: &str = "jobs urgent later";

fn waiting_clients(client: &mut Client, expected: &str) {
    let line = format!("blocked_clients:{expected}\r\n");
    eventually(&line, SOON, || client.call("INFO clients").text().contains(&line));
}

/// CLIENT UNBLOCK releases a client that is blocked on one shard or on several.
fn client_unblock_releases_a_blocked_client(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    for keys in ["jobs", KEYS] {
        for (how, reply) in [
            ("", Value::NullArray),
            (" TIMEOUT", Value::NullArray),
            (" ERROR", Value::Error(b"UNBLOCKED client unblocked via CLIENT UNBLOCK".to_vec())),
        ] {
            let mut waiting = node.client();
            let id = waiting.call("CLIENT ID").int();
            let words = format!("BLPOP {keys} 0");
            waiting.send(&resp::request(&words.split(' ').collect::<Vec<_>>()));
            waiting_clients(&mut client, "1");
            assert_eq!(client.call(&format!("CLIENT UNBLOCK {id}{how}")).int(), 1);
            assert_eq!(waiting.reply(), reply);
            assert_eq!(client.call(&format!("CLIENT UNBLOCK {id}")).int(), 0, "it waits no more");
            assert_eq!(waiting.call("PING").text(), "PONG");
        }
    }
    let stats = client.call("INFO errorstats commandstats").text();
    assert!(stats.contains("errorstat_UNBLOCKED:count=2\r\n"), "{stats}");
    let blpop = stats.lines().find(|line| line.starts_with("cmdstat_blpop:"));
    assert!(blpop.is_some_and(|line| line.contains("failed_calls=2")), "{stats}");
}

/// No element is popped for a blocked client that has closed or half-closed its connection.
fn a_disconnected_client_pops_nothing(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    for keys in ["jobs", KEYS] {
        let words = format!("BLPOP {keys} 0");
        let request = resp::request(&words.split(' ').collect::<Vec<_>>());
        let (mut closes, mut ends) = (node.client(), node.client());
        closes.send(&request);
        ends.send(&request);
        waiting_clients(&mut client, "2");
        drop(closes);
        ends.stream.shutdown(Shutdown::Write).expect("the end of requests");
        waiting_clients(&mut client, "0");
        assert_eq!(client.call("RPUSH jobs 1").int(), 1);
        assert_eq!(client.call("LPOP jobs").text(), "1");
    }
}

/// A subscriber that never reads is disconnected at the output buffer limit.
fn a_subscriber_that_never_reads_is_closed(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", "pubsub 4mb 0 0"];
    assert_eq!(client.command(&limit), Value::ok());
    let (mut deaf, mut reader) = (node.client(), node.client());
    deaf.call("SUBSCRIBE news");
    reader.call("SUBSCRIBE news");
    let message = "m".repeat(100_000);
    let mut receivers = 2;
    // Kernel buffers absorb several megabytes first.
    for n in 0..1_000 {
        receivers = client.command(&["PUBLISH", "news", &message]).int();
        assert_eq!(reader.reply().items()[2].text().len(), message.len(), "message {n}");
        if receivers == 1 {
            break;
        }
    }
    assert_eq!(receivers, 1, "one of them has been cut");
    assert_eq!(client.call("PUBSUB NUMSUB news").items()[1].int(), 1);
}

/// The client with the most unread messages is closed, unless it has opted out.
fn maxmemory_clients_closes_a_slow_subscriber(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    let mut slow = node.client();
    let mut exempt = node.client();

    assert_eq!(client.call("CLIENT NO-EVICT ON"), Value::ok());
    assert_eq!(exempt.call("CLIENT NO-EVICT ON"), Value::ok());
    assert_eq!(
        client.command(&["CONFIG", "SET", "client-output-buffer-limit", "pubsub 0 0 0"]),
        Value::ok()
    );
    assert_eq!(client.call("CONFIG SET maxmemory-clients 2mb"), Value::ok());
    slow.call("SUBSCRIBE news");
    exempt.call("SUBSCRIBE news");

    // Kernel buffers absorb several megabytes first.
    let message = "m".repeat(100_000);
    let is_closed = (0..1_000).any(|_| client.command(&["PUBLISH", "news", &message]).int() == 1);

    assert!(is_closed);
    assert!(client.call("INFO stats").text().contains("evicted_clients:1\r\n"));
    assert!(client.call("CLIENT LIST TYPE pubsub").text().contains("flags=Pe"));
}

/// Names that a client makes the node keep count like its buffers.
fn maxmemory_clients_counts_watched_keys_and_subscriptions(driver: &str) {
    let node = Node::start(driver);
    let mut client = node.client();
    assert_eq!(client.call("CLIENT NO-EVICT ON"), Value::ok());

    let name = "n".repeat(200_000);
    let prefixes: Vec<String> = (0..1_000).map(|number| format!("PREFIX {number:03}")).collect();
    let commands = [
        format!("WATCH {name}"),
        format!("SUBSCRIBE {name}"),
        format!("PSUBSCRIBE {name}"),
        format!("CLIENT TRACKING ON BCAST {}", prefixes.join(" ")),
    ];

    for (closed, command) in (1..).zip(commands) {
        assert_eq!(client.call("CONFIG SET maxmemory-clients 0"), Value::ok());
        let mut holder = node.client();
        assert!(!holder.call(&command).is_error());

        assert_eq!(client.call("CONFIG SET maxmemory-clients 300kb"), Value::ok());
        let expected = format!("evicted_clients:{closed}\r\n");
        eventually(&command[..20], SOON, || client.call("INFO stats").text().contains(&expected));
    }

    assert_eq!(client.call("CONFIG SET maxmemory-clients 0"), Value::ok());
    let mut blocked = node.client();
    blocked.send(&resp::request(&["BLPOP", &"k".repeat(2 << 20), "0"]));
    waiting_clients(&mut client, "1");

    let clients = client.call("CLIENT LIST").text();
    let sizes = clients.split(' ').filter_map(|field| field.strip_prefix("tot-mem="));
    let largest = sizes.map(|bytes| bytes.parse::<usize>().expect("a size")).max();
    assert!(largest > Some(2 << 20), "{clients}");

    assert_eq!(client.call("CONFIG SET maxmemory-clients 1mb"), Value::ok());
    eventually("BLPOP", SOON, || {
        client.call("INFO stats").text().contains("evicted_clients:5\r\n")
    });
}

fn maxmemory_clients_closes_a_client_of_the_proxy_port(driver: &str) {
    let address = free_address();
    let node =
        Node::start_with(Options::driver(driver).arg("--resp-proxy").arg(address.to_string()));
    let mut client = node.client();
    assert_eq!(client.call("CONFIG SET maxmemory-clients 0"), Value::ok());

    // The proxy keeps a transaction until EXEC.
    let mut small = Client::connect(address);
    let mut large = Client::connect(address);
    assert_eq!(large.call("MULTI"), Value::ok());
    for _ in 0..20 {
        assert_eq!(large.command(&["SET", "key", &"v".repeat(100_000)]).text(), "QUEUED");
    }

    assert_eq!(client.call("CONFIG SET maxmemory-clients 1mb"), Value::ok());
    eventually("a client is closed", SOON, || {
        client.call("INFO stats").text().contains("evicted_clients:1\r\n")
    });
    assert_eq!(large.until_closed(), b"");
    assert_eq!(small.call("EXISTS key"), Value::Int(0));
}

on_each_driver!(
    maxmemory_clients_closes_a_client_of_the_proxy_port,
    maxmemory_clients_counts_watched_keys_and_subscriptions,
    maxmemory_clients_closes_a_slow_subscriber,
    client_unblock_releases_a_blocked_client,
    a_disconnected_client_pops_nothing,
    a_subscriber_that_never_reads_is_closed
);
