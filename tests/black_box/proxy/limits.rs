//! Route rate limits are exact across shards, share their buckets between HTTP and RESP, and never
//! evict a bucket in use.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured, counter, errors, manifests};
use support::http_server::Upstream;
use support::{Node, Options, Value, connect_from, eventually};

/// Starts a node with `shards` shards and a single route, to which the rate limits in the YAML
/// `limits` apply.
fn limited(driver: &str, shards: u16, upstream: &Upstream, limits: &str) -> (Node, Folder) {
    let policy = format!(
        "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: all}}\nspec:\n  \
         targetRefs: [{{kind: HTTPRoute, name: test}}]\n  limits:\n{limits}"
    );
    let dir = Folder::new();
    let file = dir.write("config.yaml", &manifests(&[upstream.addr], "", &policy));
    let options = Options::driver(driver).arg("--shards").arg(shards.to_string());
    (Node::start_with(configured(options, &file)), dir)
}

/// Send time and response time of an admitted request, in nanoseconds.
type Admitted = (u64, u64);

const BURST: u64 = 300;
/// Tokens per second. The rate is low so that clients exceed it even on a busy machine.
const RATE: u64 = 10;
/// Number of admitted requests after which the test ends: the burst plus two seconds of refill.
const ADMITTED: u64 = 320;
/// A generous timeout for admitting `ADMITTED` requests.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Request counts summed over all clients.
#[derive(Debug, Default)]
struct Progress {
    admitted: AtomicU64,
    refused: AtomicU64,
}

impl Progress {
    /// Returns whether enough requests were admitted and at least one was rejected, which can take
    /// a while on a busy machine.
    fn is_enough(&self) -> bool {
        self.admitted.load(Ordering::Relaxed) >= ADMITTED
            && self.refused.load(Ordering::Relaxed) > 0
    }
}

/// Sends requests until [`Progress::is_enough`]. Returns the times of the admitted ones and the
/// number rejected.
fn hammer(addr: SocketAddr, begin: Instant, all: &Progress) -> (Vec<Admitted>, u64) {
    let mut web = HttpClient::connect(addr);
    let (mut admitted, mut refused) = (Vec::new(), 0);
    while !all.is_enough() {
        assert!(begin.elapsed() < TIMEOUT, "{all:?} are admitted: what has been taken comes back");
        let sent = begin.elapsed().as_nanos() as u64;
        let response = web.get("/bytes/10");
        let came = begin.elapsed().as_nanos() as u64;
        match response.status {
            200 => {
                admitted.push((sent, came));
                all.admitted.fetch_add(1, Ordering::Relaxed);
            }
            429 => {
                refused += 1;
                all.refused.fetch_add(1, Ordering::Relaxed);
                rejection(&response);
            }
            _ => panic!("{}{}", response.head, response.text()),
        }
    }
    (admitted, refused)
}

/// Checks the headers and body of a 429 (RFC 6585 section 4, draft-ietf-httpapi-ratelimit-headers).
#[track_caller]
fn rejection(response: &Response) {
    let head = &response.head;
    assert_eq!(response.field("ratelimit-policy"), Some("\"hot\";q=10;w=1"), "{head}");
    assert!(matches!(response.field("ratelimit"), Some("\"hot\";r=0;t=1")), "{head}");
    assert_eq!(response.field("retry-after"), Some("1"), "{head}");
    assert!(response.text().contains("urn:corelane:limited"), "{}", response.text());
}

/// Clients on all shards drain one bucket. It refills, and no interval admits more than burst plus
/// refill.
fn one_bucket_for_the_node(driver: &str) {
    let upstream = Upstream::start();
    (1..=3).for_each(|shards| hammered(driver, shards, &upstream));
}

fn hammered(driver: &str, shards: u16, upstream: &Upstream) {
    let limits = format!("  - {{name: hot, rate: {RATE}, burst: {BURST}}}\n");
    let (node, _folder) = limited(driver, shards, upstream, &limits);
    let (addr, begin, all) = (node.http[0], Instant::now(), Progress::default());
    let (mut admitted, mut refused) = (Vec::new(), 0);
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..8).map(|_| scope.spawn(|| hammer(addr, begin, &all))).collect();
        // A refilled bucket is reclaimed, so sample the gauge while the clients are running.
        let mut buckets = 0;
        while !clients.iter().all(|client| client.is_finished()) {
            buckets = buckets.max(counter(&node, "corelane_limit_buckets", &[]));
            std::thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(buckets, 1, "one home");
        for client in clients {
            let (times, count) = client.join().expect("a client");
            admitted.extend(times);
            refused += count;
        }
    });
    every_interval_holds(&mut admitted);
    let count = admitted.len() as u64;
    assert_eq!(counter(&node, "corelane_limit_admitted_total", &[]), count);
    assert_eq!(counter(&node, "corelane_limit_refused_total", &[]), refused);
    assert_eq!(errors(&node, "limited"), refused);
}

/// Asserts that no time interval contains more admitted requests than the burst plus its refill.
/// Only requests that were both sent and answered within an interval count.
#[track_caller]
fn every_interval_holds(admitted: &mut [Admitted]) {
    admitted.sort_unstable_by_key(|(_, came)| *came);
    for (start, _) in admitted.iter() {
        let mut within = 0;
        for (sent, came) in admitted.iter().filter(|(sent, _)| sent >= start) {
            within += 1;
            let bound = BURST + RATE * (came - start) / 1_000_000_000;
            assert!(within <= bound, "{within} within {start}..{came} ns, {bound} at most: {sent}");
        }
    }
}

/// HTTP and Redis clients share a rate limit bucket, whose name consists of the limit's name and
/// the key value.
fn http_and_resp_share_a_bucket(driver: &str) {
    let upstream = Upstream::start();
    for shards in [1, 3] {
        let limits = "  - {name: slow, rate: 1, period: 1h, burst: 10, key: ['header:X-Key']}\n";
        let (node, _folder) = limited(driver, shards, &upstream, limits);
        let mut resp = node.client();
        for (value, name) in [("plain", "slow:plain"), ("a:b%c", "slow:a%3Ab%25c"), ("", "slow:")] {
            let ask = || {
                let mut web = HttpClient::connect(node.http[0]);
                let field =
                    if value.is_empty() { String::new() } else { format!("X-Key: {value}\r\n") };
                web.send(format!("GET /bytes/1 HTTP/1.1\r\nHost: a\r\n{field}\r\n"));
                let response = web.response();
                let left = response.field("ratelimit").map(str::to_owned);
                (response.status, left.expect("the limit is reported"))
            };
            for n in 0..5 {
                let left = 9 - 2 * n;
                let (status, reported) = ask();
                assert_eq!(status, 200, "{name}: {reported}");
                assert!(reported.starts_with(&format!("\"slow\";r={left};")), "{name}: {reported}");
                // The policy's parameters override those in the command.
                let reply = resp.command(&["CL.THROTTLE", name, "99", "1000", "1"]);
                let numbers: Vec<i64> = reply.items().iter().map(Value::int).collect();
                assert_eq!(numbers[..3], [0, 10, left - 1], "{name}");
            }
            assert_eq!(ask().0, 429, "{name}");
            let reply = resp.command(&["CL.THROTTLE", name, "99", "1000", "1"]);
            assert_eq!(reply.items()[0].int(), 1, "{name}");
        }
    }
}

/// Buckets are keyed by address, network prefix, path or route, and all limits of a route apply.
fn keys_select_separate_buckets(driver: &str) {
    let upstream = Upstream::start();
    let limits = "  - {name: one, rate: 1, period: 1h, burst: 4, key: [client.address, path]}\n  \
                  - {name: net, rate: 1, period: 1h, burst: 6, key: [client.address], ipv4Prefix: 24}\n  \
                  - {name: route, rate: 1, period: 1h, burst: 20, key: [route]}\n";
    for shards in [1, 2] {
        let (node, _folder) = limited(driver, shards, &upstream, limits);
        let mut refused_by = Vec::new();
        let mut ask = |address: &str, path: &str| {
            let response =
                HttpClient::over(connect_from(address.parse().expect("an address"), node.http[0]))
                    .get(path);
            let named =
                |name: &&str| response.head.contains(&format!("RateLimit: \"{name}\";r=0;t="));
            if response.status == 429 {
                let last = ["route", "net", "one"].into_iter().find(named);
                refused_by.push((address.to_owned(), last.expect("the rejecting limit is named")));
            }
            response.status
        };
        assert_eq!((0..5).filter(|_| ask("127.0.1.2", "/bytes/1") == 200).count(), 4, "by path");
        assert_eq!(ask("127.0.1.2", "/bytes/2"), 200, "another path");
        assert_eq!(ask("127.0.1.3", "/bytes/1"), 200, "another address of the network");
        assert_eq!(ask("127.0.1.3", "/bytes/3"), 429, "the network has had its six");
        assert_eq!(ask("127.0.2.3", "/bytes/3"), 200, "another network");
        for n in 0..13 {
            assert_eq!(ask(&format!("127.0.{}.1", 10 + n), "/bytes/1"), 200, "{n}");
        }
        assert_eq!(ask("127.0.99.1", "/bytes/1"), 429, "the route has had its twenty");
        let by: Vec<&str> = refused_by.iter().map(|(_, by)| *by).collect();
        assert_eq!(by, ["one", "net", "route"]);
        // A scrape reports a stale gauge for a shard that does not respond in time.
        eventually("each key has a bucket", Duration::from_secs(10), || {
            counter(&node, "corelane_limit_buckets", &[]) == 1 + 16 + 19
        });
    }
}

/// With a million active buckets, memory is bounded, new keys are rejected and no bucket is
/// evicted. Refilled buckets are reclaimed.
fn a_million_keys(driver: &str) {
    const ROOM: usize = 1 << 20;
    let upstream = Upstream::start();
    let limits = "  - {name: each, rate: 1, period: 1h, burst: 1, key: ['header:X-Key']}\n  \
                  - {name: soon, rate: 1000, period: 1s, burst: 1, key: ['header:X-Soon']}\n";
    let (node, _folder) = limited(driver, 2, &upstream, limits);
    let before = node.resident_bytes();
    let (taken, full) = throttle_all(&node, "each", 0, ROOM + ROOM / 16);
    assert!(taken <= ROOM && full >= ROOM / 16, "{taken} taken, {full} had no room");
    assert!(taken > ROOM - ROOM / 16, "only {taken} have found room");
    let held = node.resident_bytes() - before;
    println!("{driver}: {held} bytes for {taken} buckets");
    assert!(held <= taken as u64 * 160 + (24 << 20), "{held} bytes for {taken} buckets");
    let mut web = HttpClient::connect(node.http[0]);
    let mut send_request = |key: usize| {
        let field = format!("X-Key: {key}\r\nX-Soon: {key}\r\n");
        web.send(format!("GET /bytes/1 HTTP/1.1\r\nHost: a\r\n{field}\r\n"));
        web.response().status
    };
    for n in 0..2_000 {
        let key = n * (ROOM / 2_000) / 2; // from the first half, which all got buckets
        assert_eq!(send_request(key), 429, "key {key} is remembered");
    }
    for key in [ROOM * 8, ROOM * 8 + 1] {
        assert_eq!(send_request(key), 503, "there is no room for another one");
    }
    assert_eq!(errors(&node, "no_bucket"), 2);
    // Buckets that refill within a millisecond are reclaimed fast enough to exceed the table's
    // capacity.
    let (node, _folder) = limited(driver, 2, &upstream, limits);
    let (taken, full) = throttle_all(&node, "soon", 0, 3 * ROOM / 2);
    assert_eq!((taken, full), (3 * ROOM / 2, 0), "more than there is room for, in turn");
    let held = node.anonymous_bytes();
    assert!(held <= 170 << 20, "{held} bytes after that many keys");
}

/// Takes one token for each key with pipelined CL.THROTTLE. Returns the numbers of successes and of
/// table-full errors.
fn throttle_all(node: &Node, limit: &str, from: usize, count: usize) -> (usize, usize) {
    const BATCH: usize = 4_096;
    let mut client = node.client();
    let mut replies = BufReader::new(client.stream.try_clone().expect("a second handle"));
    let (mut taken, mut full) = (0, 0);
    // Most replies are identical, so compare with the last one. Parsing millions is slow without
    // optimization.
    let mut last = String::new();
    for start in (from..from + count).step_by(BATCH) {
        let keys = start..(start + BATCH).min(from + count);
        let requests: String =
            keys.clone().map(|key| format!("CL.THROTTLE {limit}:{key} 0 1 1\r\n")).collect();
        client.send(requests.as_bytes());
        for key in keys {
            if !last.is_empty() && replies.buffer().starts_with(last.as_bytes()) {
                replies.consume(last.len());
                taken += 1;
                continue;
            }
            last.clear();
            replies.read_line(&mut last).expect("a reply");
            if last.starts_with("-ERR no room") {
                full += 1;
                last.clear();
                continue;
            }
            assert_eq!(last, "*5\r\n", "five numbers");
            (0..5).for_each(|_| assert!(replies.read_line(&mut last).expect("a line") > 0));
            assert!(last.starts_with("*5\r\n:0\r\n"), "key {key} is admitted: {last}");
            taken += 1;
        }
    }
    (taken, full)
}

on_any_driver!(
    #[ignore = "ci: slow"]
    one_bucket_for_the_node,
    http_and_resp_share_a_bucket,
    keys_select_separate_buckets,
    #[ignore = "all: slow"]
    a_million_keys,
);
