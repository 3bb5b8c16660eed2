//! CL.THROTTLE is exact for any shard count, each bucket lives on one shard, and the number of
//! buckets is bounded.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use support::resp::{self, Value};
use support::{Client, Node, Options, eventually};

/// Number of clients that share one bucket. It exceeds the shard count.
const CLIENTS: usize = 8;
/// Pipeline depth of each client.
const DEPTH: usize = 16;

const BURST: u64 = 300;
const RATE: u64 = 700;
/// Number of admitted requests after which the test ends: the burst plus 1.5 s of refill.
const ADMITTED: u64 = 1_350;
/// A generous timeout for admitting `ADMITTED` requests.
const TIMEOUT: Duration = Duration::from_secs(60);

fn start(driver: &str, shards: u16) -> Node {
    Node::start_with(Options::driver(driver).arg("--shards").arg(shards.to_string()))
}

/// Counts of the requests that one client sent, and of the requests that were admitted.
#[derive(Default)]
struct Told {
    hits: u64,
    admitted: u64,
}

/// Sends pipelined requests for a bucket until all clients together have reached `ADMITTED`.
fn hammer(mut client: Client, bucket: &str, all: &AtomicU64) -> Told {
    let (max_burst, rate) = ((BURST - 1).to_string(), RATE.to_string());
    let one = resp::request(&["CL.THROTTLE", bucket, &max_burst, &rate, "1"]);
    let batch = one.repeat(DEPTH);
    let mut reported = Told::default();
    let end = Instant::now() + TIMEOUT;
    while all.load(Ordering::Relaxed) < ADMITTED {
        assert!(Instant::now() < end, "{all:?} are admitted: what has been taken comes back");
        client.send(&batch);
        for reply in client.replies(DEPTH) {
            let numbers: Vec<i64> = reply.items().iter().map(Value::int).collect();
            let [limited, limit, remaining, retry, reset] = numbers[..] else {
                panic!("{numbers:?}")
            };
            assert_eq!(limit, BURST as i64);
            assert!((0..BURST as i64).contains(&remaining) && (0..=1).contains(&reset));
            match limited {
                0 => assert_eq!(retry, -1),
                _ => assert!((0..=1).contains(&retry) && remaining == 0, "{numbers:?}"),
            }
            reported.hits += 1;
            reported.admitted += u64::from(limited == 0);
            all.fetch_add(u64::from(limited == 0), Ordering::Relaxed);
        }
    }
    reported
}

/// Returns a metric summed over all shards.
fn metric(node: &Node, name: &str) -> u64 {
    node.metric(name) as u64
}

/// Waits until the bucket gauge equals `count`. The gauge keeps its old value while a shard is slow
/// to report.
#[track_caller]
fn expect_buckets(node: &Node, count: u64) {
    eventually(&format!("{count} buckets"), Duration::from_secs(5), || {
        metric(node, "corelane_limit_buckets") == count
    });
}

/// Clients on all shards drain one bucket. It refills, and admits no more than burst plus refill.
fn all_shards_share_one_bucket(driver: &str) {
    (1..=3).for_each(|shards| hammered(driver, shards));
}

fn hammered(driver: &str, shards: u16) {
    let node = start(driver, shards);
    let clients: Vec<Client> = (0..CLIENTS).map(|_| node.client()).collect();
    let (begin, all) = (Instant::now(), AtomicU64::new(0));
    let reported: Vec<Told> = std::thread::scope(|scope| {
        let hammers: Vec<_> =
            clients.into_iter().map(|client| scope.spawn(|| hammer(client, "hot", &all))).collect();
        hammers.into_iter().map(|hammer| hammer.join().expect("a hammer")).collect()
    });
    // An upper bound on the time between the node's first and last decision.
    let max = begin.elapsed();
    let hits: u64 = reported.iter().map(|reported| reported.hits).sum();
    let admitted: u64 = reported.iter().map(|reported| reported.admitted).sum();
    let bound = BURST + RATE * max.as_nanos() as u64 / 1_000_000_000;
    assert!(admitted <= bound, "{admitted} of {hits}, {bound} at most: {shards} shards");
    assert!(reported.iter().all(|reported| reported.hits > 0), "everybody has had an answer");
    assert_eq!(metric(&node, "corelane_limit_admitted_total"), admitted);
    assert_eq!(metric(&node, "corelane_limit_refused_total"), hits - admitted);
    expect_buckets(&node, 1);
}

/// On the cluster ports, only the owner of a bucket's slot serves it, and other shards reply MOVED.
fn a_cluster_client_is_redirected_to_the_buckets_shard(driver: &str) {
    let node = start(driver, 3);
    let mut admitted = 0;
    for n in 0..30 {
        let call = format!("CL.THROTTLE bucket:{n} 0 1 1000");
        let replies: Vec<Value> =
            (0..3).map(|shard| node.cluster_client(shard).call(&call)).collect();
        for reply in &replies {
            match reply {
                Value::Array(items) => admitted += u64::from(items[0].int() == 0),
                Value::Error(text) => assert!(text.starts_with(b"MOVED "), "{reply:?}"),
                other => panic!("{other:?}"),
            }
        }
        let here = replies.iter().filter(|reply| matches!(reply, Value::Array(_))).count();
        assert_eq!(here, 1, "one home: {replies:?}");
        // The standalone port reaches the same bucket.
        assert_eq!(node.client().call(&call).items()[0].int(), 1);
    }
    assert_eq!(admitted, 30);
    let mut client = node.cluster_client(0);
    client.call("MULTI");
    let own = (0..)
        .map(|n| format!("CL.THROTTLE x{n} 0 1 9"))
        .find(|call| matches!(node.cluster_client(0).call(&format!("{call} 0")), Value::Array(_)));
    assert_eq!(client.call(&own.expect("a name of shard 0")), Value::Simple(b"QUEUED".to_vec()));
    assert_eq!(client.call("EXEC").items().len(), 1);
}

/// A transaction takes tokens from rate limit buckets on several shards atomically.
fn a_transaction_over_shards_takes_all_at_once(driver: &str) {
    let node = start(driver, 3);
    let mut client = node.client();
    let names: Vec<String> = (0..12).map(|n| format!("CL.THROTTLE of:{n} 1 1 1000")).collect();
    for round in 0..3 {
        client.call("MULTI");
        names.iter().for_each(|call| assert_eq!(client.call(call).text(), "QUEUED"));
        let replies = client.call("EXEC");
        for reply in replies.items() {
            let numbers: Vec<i64> = reply.items().iter().map(Value::int).collect();
            assert_eq!(numbers[0], i64::from(round == 2), "{numbers:?}");
            assert_eq!(numbers[2], [1, 0, 0][round], "{numbers:?}");
        }
    }
    expect_buckets(&node, 12);
}

/// A full bucket table rejects new buckets and retains the existing ones. Buckets that have
/// refilled are reclaimed.
fn a_full_table_gives_an_error_and_keeps_used_buckets(driver: &str) {
    let options = Options::driver(driver).arg("--shards").arg("2");
    let node = Node::start_with(options.arg("--limit-buckets").arg("200"));
    let mut client = node.client();
    assert_eq!(client.call("CONFIG GET limit-buckets").items()[1].text(), "200");
    let (mut taken, mut full) = (Vec::new(), 0);
    for n in 0..1_000 {
        match client.call(&format!("CL.THROTTLE slow:{n} 0 1 1000")) {
            Value::Array(items) => taken.push((n, items[0].int())),
            Value::Error(text) => {
                assert!(text.starts_with(b"ERR no room for another rate limit"));
                full += 1;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((taken.len(), full), (200, 800));
    assert_eq!(metric(&node, "corelane_limit_full_total"), 800);
    expect_buckets(&node, 200);
    for (n, limited) in taken {
        assert_eq!(limited, 0);
        let again = client.call(&format!("CL.THROTTLE slow:{n} 0 1 1000"));
        assert_eq!(again.items()[0].int(), 1, "slow:{n} is remembered");
    }
    assert_eq!(client.call("SET k v"), Value::ok(), "keys have nothing to do with it");
    // Many short-lived buckets fit in a small table.
    let node = Node::start_with(Options::driver(driver).arg("--limit-buckets").arg("200"));
    let mut client = node.client();
    let mut full = 0;
    for n in 0..20_000 {
        let reply = client.call(&format!("CL.THROTTLE fast:{n} 0 100000 1"));
        full += usize::from(matches!(reply, Value::Error(_)));
    }
    assert_eq!(full, 0);
    eventually("reclaimed buckets are reported", Duration::from_secs(5), || {
        metric(&node, "corelane_limit_reclaimed_total") >= 19_800
    });
    assert!(metric(&node, "corelane_limit_buckets") <= 200);
}

on_any_driver!(
    #[ignore = "ci: slow"]
    all_shards_share_one_bucket,
    a_cluster_client_is_redirected_to_the_buckets_shard,
    a_transaction_over_shards_takes_all_at_once,
    #[ignore = "ci: slow"]
    a_full_table_gives_an_error_and_keeps_used_buckets,
);
