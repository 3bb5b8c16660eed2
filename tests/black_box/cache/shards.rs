//! Several shards behave like one server: cross-shard commands are atomic and isolated, and
//! settings and clients are node-wide.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use support::resp::{self, Value};
use support::rng::Rng;
use support::{Client, Node, Options, eventually};

const ACCOUNTS: usize = 16;
const TOTAL: i64 = 1_600;
/// Minimum number of operations that each concurrent test client must complete.
const ROUNDS: u64 = 500;

fn start(driver: &str, shards: u16) -> Node {
    Node::start_with(Options::driver(driver).arg("--shards").arg(shards.to_string()))
}

fn account(n: usize) -> String {
    format!("account:{n}")
}

/// Transfers between random accounts until `stop`, and counts the rounds in `done`.
fn transfer(client: &mut Client, seed: u64, stop: &AtomicBool, done: &AtomicU64) {
    let mut rng = Rng::new(seed);
    while !stop.load(Ordering::Relaxed) {
        let (from, to) = (account(rng.below(ACCOUNTS)), account(rng.below(ACCOUNTS)));
        let amount = (1 + rng.below(50)).to_string();
        let mut script = resp::request(&["MULTI"]);
        script.extend(resp::request(&["DECRBY", &from, &amount]));
        script.extend(resp::request(&["INCRBY", &to, &amount]));
        script.extend(resp::request(&["EXEC"]));
        client.send(&script);
        let replies = client.replies(4);
        assert_eq!(replies[3].items().len(), 2, "{replies:?}");
        done.fetch_add(1, Ordering::Relaxed);
    }
}

fn sum(values: &[Value]) -> i64 {
    values.iter().map(|value| value.text().parse::<i64>().expect("an amount")).sum()
}

/// Checks that the balances add up, with both MGET and a transaction.
fn audit(client: &mut Client, stop: &AtomicBool, done: &AtomicU64) {
    let mut names = vec!["MGET".to_string()];
    names.extend((0..ACCOUNTS).map(account));
    while !stop.load(Ordering::Relaxed) {
        assert_eq!(sum(client.command(&names).items()), TOTAL, "money was made or lost");
        let mut script = resp::request(&["MULTI"]);
        (0..ACCOUNTS).for_each(|n| script.extend(resp::request(&["GET", &account(n)])));
        script.extend(resp::request(&["EXEC"]));
        client.send(&script);
        let replies = client.replies(ACCOUNTS + 2);
        assert_eq!(sum(replies[ACCOUNTS + 1].items()), TOTAL, "within a transaction");
        done.fetch_add(1, Ordering::Relaxed);
    }
}

/// Checks that MSET of two keys and RENAME between two keys are atomic.
fn twins(client: &mut Client, other: &mut Client, stop: &AtomicBool, done: &AtomicU64) {
    while !stop.load(Ordering::Relaxed) {
        let round = done.load(Ordering::Relaxed);
        let value = round.to_string();
        assert_eq!(client.command(&["MSET", "twin:a", &value, "twin:b", &value]), Value::ok());
        let seen = other.call("MGET twin:a twin:b");
        assert_eq!(seen.items()[0], seen.items()[1], "half of an MSET was seen");
        let (from, to) =
            if round.is_multiple_of(2) { ("here", "there") } else { ("there", "here") };
        assert_eq!(client.command(&["RENAME", from, to]), Value::ok());
        assert_eq!(other.call("EXISTS here there").int(), 1, "a moving value was seen twice");
        done.fetch_add(1, Ordering::Relaxed);
    }
}

fn cross_shard_commands_are_atomic(driver: &str) {
    for shards in [2, 3] {
        let node = start(driver, shards);
        let mut first = node.client();
        for n in 0..ACCOUNTS {
            let opening = (TOTAL / ACCOUNTS as i64).to_string();
            assert_eq!(first.command(&["SET", &account(n), &opening]), Value::ok());
        }
        first.call("MSET twin:a 0 twin:b 0 here value");
        let (stop, done) = (AtomicBool::new(false), [const { AtomicU64::new(0) }; 7]);
        std::thread::scope(|scope| {
            let mut workers = Vec::new();
            for (n, done) in done.iter().enumerate() {
                let (mut client, mut other, stop) = (node.client(), node.client(), &stop);
                workers.push(scope.spawn(move || match n {
                    0..4 => transfer(&mut client, n as u64 + 1, stop, done),
                    4 | 5 => audit(&mut client, stop, done),
                    _ => twins(&mut client, &mut other, stop, done),
                }));
            }
            let enough = || done.iter().all(|done| done.load(Ordering::Relaxed) >= ROUNDS);
            let end = Instant::now() + Duration::from_secs(30) * support::BUSY;
            // A worker that has exited early has failed, and the join below reports that.
            while !enough() && Instant::now() < end && !workers.iter().any(|w| w.is_finished()) {
                std::thread::sleep(Duration::from_millis(10));
            }
            stop.store(true, Ordering::Relaxed);
            workers.into_iter().for_each(|worker| worker.join().expect("a worker"));
            assert!(enough(), "{shards} shards: rounds of each: {done:?}");
        });
        assert_eq!(first.call("DBSIZE").int(), ACCOUNTS as i64 + 3);
    }
}

/// Counters on two shards that are updated with WATCH lose no update.
fn watched_counters_lose_nothing(driver: &str) {
    const EACH: usize = 100;
    let node = start(driver, 2);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            let mut client = node.client();
            scope.spawn(move || (0..EACH).for_each(|_| increment_both(&mut client)));
        }
    });
    let mut client = node.client();
    let expect = Value::Bulk((4 * EACH).to_string().into_bytes());
    assert_eq!(client.call("MGET counter:1 counter:2").items(), [expect.clone(), expect]);
}

/// Increments two counters on different shards with WATCH, and retries until the transaction
/// succeeds.
fn increment_both(client: &mut Client) {
    let end = Instant::now() + Duration::from_secs(20);
    loop {
        assert!(Instant::now() < end, "some client makes progress");
        assert_eq!(client.call("WATCH counter:1 counter:2"), Value::ok());
        let seen = client.call("MGET counter:1 counter:2");
        let next = match &seen.items()[0] {
            Value::Bulk(text) => String::from_utf8_lossy(text).parse::<u64>().expect("a count") + 1,
            _ => 1,
        };
        client.call("MULTI");
        client.command(&["MSET", "counter:1", &next.to_string(), "counter:2", &next.to_string()]);
        if client.call("EXEC") != Value::NullArray {
            return;
        }
    }
}

/// Single commands are not starved on a key that cross-shard transactions keep locked continuously.
fn single_commands_are_not_starved(driver: &str) {
    const HOLDERS: usize = 6;
    const PIPELINED: usize = 32;
    /// Maximum number of pipelines of cross-shard transactions that each competing client sends.
    /// The limit ensures that the test ends even if a single command is starved.
    const EACH: usize = 1_000;
    /// Maximum number of cross-shard transactions that may complete while two consecutive single
    /// commands wait for the same key. About one per competing client is typical.
    const MAX_TRANSACTIONS: i64 = 10 * HOLDERS as i64;
    let node = start(driver, 2);
    let mut script = Vec::new();
    for _ in 0..PIPELINED {
        script.extend(resp::request(&["MULTI"]));
        script.extend(resp::request(&["INCR", "hot"]));
        script.extend(resp::request(&["SET", "single", "1"]));
        (0..4).for_each(|n| script.extend(resp::request(&["SET", &account(n), "x"])));
        script.extend(resp::request(&["EXEC"]));
    }
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..HOLDERS {
            let (mut client, stop, script) = (node.client(), &stop, &script);
            scope.spawn(move || {
                for _ in 0..EACH {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    client.send(script);
                    client.replies(8 * PIPELINED);
                }
            });
        }
        // Connect to both shards, so that some clients are remote from the key.
        let mut others: Vec<Client> = (0..4).map(|_| node.client()).collect();
        // The key counts transactions. Pipeline all three commands, so that client-side delays are
        // not measured.
        let script = [["GET", "hot"], ["INCR", "single"], ["GET", "hot"]];
        let script: Vec<u8> = script.iter().flat_map(|words| resp::request(words)).collect();
        let count = |value: &Value| match value {
            Value::Bulk(text) => String::from_utf8_lossy(text).parse::<i64>().expect("a count"),
            _ => 0,
        };
        eventually("the holders are running", Duration::from_secs(10), || {
            count(&others[0].call("GET hot")) > (HOLDERS * PIPELINED) as i64
        });
        let waits = (0..100).map(|n| {
            let client = &mut others[n % 4];
            client.send(&script);
            let replies = client.replies(3);
            count(&replies[2]) - count(&replies[0])
        });
        let longest = waits.max().unwrap_or(0);
        stop.store(true, Ordering::Relaxed);
        assert!(longest <= MAX_TRANSACTIONS, "{longest} transactions went before two commands");
    });
    let at_rest = || node.metric("corelane_parked_commands") == 0.0;
    eventually("nothing is parked", Duration::from_secs(2), at_rest);
    let held = node.client().call("GET hot").text().parse::<usize>().expect("a number");
    assert!(held > HOLDERS * PIPELINED, "only {held} transactions");
}

/// CLIENT LIST, INFO and CLIENT KILL cover the clients of all shards.
fn client_commands_cover_all_shards(driver: &str) {
    let node = start(driver, 2);
    let mut clients: Vec<Client> = (0..6).map(|_| node.client()).collect();
    let ids: Vec<i64> = clients.iter_mut().map(|client| client.call("CLIENT ID").int()).collect();
    let list = clients[0].call("CLIENT LIST").text();
    for id in &ids {
        assert!(list.lines().any(|line| line.starts_with(&format!("id={id} "))), "{id}:\n{list}");
    }
    let info = clients[1].call("INFO clients").text();
    assert!(info.contains("connected_clients:6\r\n"), "{info}");
    for (victim, id) in ids.iter().enumerate().skip(1).rev() {
        assert_eq!(clients[0].call(&format!("CLIENT KILL ID {id}")).int(), 1);
        assert_eq!(clients[victim].until_closed(), b"");
    }
}

/// Settings apply to all shards at once, and `maxmemory` limits the whole node.
fn settings_and_memory_are_node_wide(driver: &str) {
    let node = start(driver, 2);
    let (mut one, mut two) = (node.client(), node.client());
    one.call("CONFIG SET maxmemory-policy allkeys-lru");
    one.call("CONFIG SET maxmemory 8mb");
    assert_eq!(two.call("CONFIG GET maxmemory").items()[1].text(), "8388608");
    let value = "v".repeat(10_000);
    for n in 0..3_000 {
        let client = if n % 2 == 0 { &mut one } else { &mut two };
        assert_eq!(client.command(&["SET", &format!("key:{n}"), &value]), Value::ok());
    }
    let info = two.call("INFO memory").text();
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")).expect("a line");
    let used: u64 = used.parse().expect("bytes");
    // Writes in flight may exceed the limit slightly.
    assert!((4 << 20..9 << 20).contains(&used), "{used} bytes under a limit of 8 MB");
}

/// `timeout` closes idle clients even if nothing else wakes their shards.
fn idle_clients_are_closed(driver: &str) {
    for shards in [1, 2] {
        let node = start(driver, shards);
        let mut clients: Vec<Client> = (0..6).map(|_| node.client()).collect();
        node.client().call("CONFIG SET timeout 2");
        // Reset the idle time, so that the first check does not close these clients yet.
        clients.iter_mut().for_each(|client| drop(client.call("PING")));
        for client in &mut clients {
            assert_eq!(client.until_closed(), b"");
        }
    }
}

/// Large values pass between shards intact.
fn large_values_cross_shards(driver: &str) {
    let node = start(driver, 3);
    let mut client = node.client();
    for n in 0..12 {
        let value: String =
            (0..300_000 + n * 100_000).map(|i| char::from(b'a' + (i % 23) as u8)).collect();
        let (name, copy, moved) = (format!("long:{n}"), format!("copy:{n}"), format!("moved:{n}"));
        assert_eq!(client.command(&["SET", &name, &value]), Value::ok());
        assert_eq!(client.command(&["COPY", &name, &copy]).int(), 1);
        assert_eq!(client.command(&["RENAME", &copy, &moved]), Value::ok());
        for key in [&name, &moved] {
            assert!(client.command(&["GET", key]).text() == value, "{key} came back changed");
        }
        assert_eq!(client.command(&["EXISTS", &copy]).int(), 0);
    }
}

/// Pipelined writes to keys of several shards are batched, and their replies keep their order.
fn pipelined_writes_are_batched(driver: &str) {
    for shards in [2, 3] {
        let node = start(driver, shards);
        let mut client = node.client();
        let (mut bytes, mut expected) = (Vec::new(), Vec::new());
        for n in 0..1_000 {
            bytes.extend(resp::request(&["SET", &format!("key:{}", n % 50), &n.to_string()]));
            bytes.extend(resp::request(&["INCR", &format!("count:{}", n % 7)]));
            expected.extend([Value::ok(), Value::Int(n / 7 + 1)]);
        }
        client.send(&bytes);
        assert_eq!(client.replies(expected.len()), expected);
        let (runs, requests) =
            (node.metric("corelane_runs_total"), node.metric("corelane_run_requests_total"));
        assert!(runs > 0.0 && requests >= 2.0 * runs, "{requests} requests in {runs} runs");
    }
}

/// Replies that exceed one message batch between shards are sent separately, and keep their order.
fn large_replies_cross_shards(driver: &str) {
    const KEYS: usize = 64;
    for shards in [2, 3] {
        let node = start(driver, shards);
        let mut client = node.client();
        let value = |n: usize| {
            let len = if n.is_multiple_of(4) { 40_000 } else { 15_000 };
            (0..len).map(|i| char::from(b'a' + ((i + n) % 23) as u8)).collect::<String>()
        };
        let values: Vec<String> = (0..KEYS).map(value).collect();
        for (n, value) in values.iter().enumerate() {
            assert_eq!(client.command(&["SET", &format!("key:{n}"), value]), Value::ok());
        }
        let mut bytes = Vec::new();
        for n in (0..KEYS).cycle().take(1_000) {
            bytes.extend(resp::request(&["GET", &format!("key:{n}")]));
            let name = format!("key:{n}");
            bytes.extend(resp::request(&["MGET", &name, &name]));
        }
        client.send(&bytes);
        for (round, value) in values.iter().cycle().take(1_000).enumerate() {
            assert!(client.reply().text() == *value, "GET {round}: another value");
            let both = client.reply();
            assert!(both.items().iter().all(|one| one.text() == *value), "MGET {round}");
        }

        // Only a pipeline for a single shard is forwarded. The one above has run in groups.
        for n in (1..KEYS).step_by(4) {
            client.send(&resp::request(&["GET", &format!("key:{n}")]).repeat(120));
            for round in 0..120 {
                assert!(client.reply().text() == values[n], "GET {round} of key {n}");
            }
        }
        assert!(node.metric("corelane_replies_apart_total") > 0.0, "some came by themselves");
    }
}

on_any_driver!(
    pipelined_writes_are_batched,
    #[ignore = "ci: slow"]
    large_replies_cross_shards,
    #[ignore = "ci: slow"]
    cross_shard_commands_are_atomic,
    #[ignore = "ci: slow"]
    watched_counters_lose_nothing,
    #[ignore = "ci: slow"]
    single_commands_are_not_starved,
    client_commands_cover_all_shards,
    #[ignore = "ci: slow"]
    settings_and_memory_are_node_wide,
    idle_clients_are_closed,
    #[ignore = "ci: slow"]
    large_values_cross_shards,
);
