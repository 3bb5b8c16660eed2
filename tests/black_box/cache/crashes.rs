//! Crashes a node at random moments under load, and restarts it with a different shard count. With
//! durability `always`, every acknowledged write survives. No operation is ever applied in part.
//!
//! To run more crashes, including power cuts on a private file system: `CORELANE_CRASHES=200 ./test
//! quick crashes:: --nocapture`

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::durability::{Disk, start};
use support::node::fresh_dir;
use support::resp::request;
use support::rng::Rng;
use support::{Client, Value};

/// Default number of crashes per test.
const CRASHES: usize = 4;
const CLIENTS: usize = 4;
/// Maximum number of rounds of writes, summed over all clients, before a crash.
const MAX_ROUNDS: usize = 250;
/// Maximum age of the writes that `everysec` may lose.
const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Hash tags that map to the first and the last shard for any shard count. Each client moves values
/// between the two tags.
const HOMES: [&str; 2] = ["{hello}", "{foo}"];

fn key(home: i64, client: usize, what: &str) -> String {
    format!("{}:{client}:{what}", HOMES[(home % 2) as usize])
}

/// Returns the write commands that test client number `client` sends in its round `n`.
/// Even-numbered clients wrap them in a transaction.
fn round(client: usize, n: i64) -> Vec<Vec<String>> {
    let (from, to) = (n + 1, n);
    let (one, two) = (key(0, client, "number"), key(1, client, "number"));
    let number = n.to_string();
    let line = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
    let place = |what| (key(from, client, what), key(to, client, what));
    let (ball, set, list) = (place("ball"), place("set"), place("list"));
    let work = [
        line(&["MSET", &one, &number, &two, &number]),
        line(&["RENAME", &ball.0, &ball.1]),
        line(&["SMOVE", &set.0, &set.1, "member"]),
        line(&["LMOVE", &list.0, &list.1, "LEFT", "RIGHT"]),
    ];
    if client.is_multiple_of(2) {
        [&[line(&["MULTI"])][..], &work, &[line(&["EXEC"])]].concat()
    } else {
        work.to_vec()
    }
}

/// Records which of one test client's numbered rounds of writes the node has acknowledged, and
/// when.
#[derive(Default)]
struct Progress {
    /// The last round of writes that the node has acknowledged.
    acknowledged: i64,
    requested: i64,
    /// The number of the round of writes at which the client started.
    began: i64,
    /// The client's recently acknowledged rounds of writes, as (time of acknowledgement, round
    /// number).
    lately: VecDeque<(Instant, i64)>,
}

impl Progress {
    /// Returns the number of the last round of writes that the node acknowledged at or before
    /// `then`.
    fn told_before(&self, then: Instant) -> i64 {
        self.lately.iter().rev().find(|(at, _)| *at <= then).map_or(self.began, |(_, n)| *n)
    }
}

/// Sends the client's rounds of writes after round `from`, until the node dies.
fn play(node: SocketAddr, client: usize, from: i64, rounds: &AtomicU64) -> Progress {
    let mut progress =
        Progress { acknowledged: from, requested: from, began: from, ..Progress::default() };
    let Ok(mut connection) = Client::try_connect(node) else { return progress };
    let mut replies = |words: &[String]| {
        connection.stream.write_all(&request(words)).is_ok()
            && matches!(connection.try_reply(), Ok(Some(reply)) if !reply.is_error())
    };
    loop {
        progress.requested = progress.acknowledged + 1;
        if !round(client, progress.requested).iter().all(|words| replies(words)) {
            return progress;
        }
        progress.acknowledged = progress.requested;
        progress.lately.push_back((Instant::now(), progress.acknowledged));
        if progress.lately.len() > 100_000 {
            progress.lately.pop_front();
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

/// Checks a client's keys after a restart, completes an interrupted round of writes, and returns
/// that round's number.
fn look(node: &mut Client, client: usize) -> i64 {
    let numbers = [0, 1].map(|home| node.command(&["GET", &key(home, client, "number")]));
    assert_eq!(numbers[0], numbers[1], "half an MSET of client {client}");
    let number: i64 = numbers[0].text().parse().expect("a number");
    for (what, count, back) in
        [("ball", "EXISTS", "RENAME"), ("set", "SCARD", "SMOVE"), ("list", "LLEN", "LMOVE")]
    {
        let there = [0, 1].map(|home| node.command(&[count, &key(home, client, what)]).int());
        assert_eq!(there[0] + there[1], 1, "half of what moves a {what} of client {client}");
        if there[(number % 2) as usize] == 1 {
            continue;
        }
        assert!(client % 2 == 1, "half a transaction of client {client}: {what} at {number}");
        let (from, to) = (key(number + 1, client, what), key(number, client, what));
        let more: &[&str] = match back {
            "SMOVE" => &["member"],
            "LMOVE" => &["LEFT", "RIGHT"],
            _ => &[],
        };
        let moved = node.command(&[&[back, &from, &to], more].concat());
        assert!(!moved.is_error(), "{moved:?}");
    }
    number
}

/// The way in which a node is crashed.
enum Crash<'a> {
    Kill,
    PowerCut(&'a mut Disk),
}

/// Crashes a node repeatedly under load, and checks its keys after each restart. `times` also
/// checks that `everysec` loses at most a second of writes, which needs an idle machine.
fn crash(driver: &str, durability: &str, how: &mut Crash<'_>, crashes: usize, times: bool) {
    let dir = match how {
        Crash::Kill => fresh_dir(),
        Crash::PowerCut(disk) => disk.at.clone(),
    };
    let data = dir.join("data").display().to_string();
    let mut rng = Rng::new(crashes as u64);
    let mut before: Vec<Progress> = Vec::new();
    let mut ended = Instant::now();
    for number in 0..=crashes {
        let mut node = start(driver, &data, durability, [2, 1, 3, 2, 4][number % 5]);
        let mut client = node.client();
        if before.is_empty() {
            // With `everysec`, the first crash could lose the initial keys, too.
            assert_eq!(client.call("CONFIG SET appendfsync always"), Value::ok());
            set_up(&mut client);
            assert_eq!(client.command(&["CONFIG", "SET", "appendfsync", durability]), Value::ok());
            before.extend((0..CLIENTS).map(|_| Progress::default()));
        }
        let found: Vec<i64> = (0..CLIENTS).map(|n| look(&mut client, n)).collect();
        for (n, (found, before)) in found.iter().zip(&before).enumerate() {
            let least = match durability {
                "always" => before.acknowledged,
                _ if times => before.told_before(ended - SECOND),
                _ => 0,
            };
            let range = least..=before.requested;
            assert!(
                range.contains(found),
                "crash {number}: client {n} is at {found}, not {range:?}"
            );
        }
        if number == crashes {
            drop(node);
            return std::fs::remove_dir_all(&data).expect("remove what it has stored");
        }
        let goal = rng.between(1, MAX_ROUNDS) as u64;
        let rounds = Arc::new(AtomicU64::new(0));
        let players: Vec<_> = (0..CLIENTS)
            .map(|n| {
                let (node, from, rounds) = (node.resp, found[n], rounds.clone());
                std::thread::spawn(move || play(node, n, from, &rounds))
            })
            .collect();
        if rng.chance(50) {
            client.call("BGSAVE");
        }
        wait_for(&rounds, goal);
        ended = Instant::now();
        if let Crash::PowerCut(disk) = how {
            disk.cut_power();
        }
        node.signal(Signal::KILL);
        node.wait(TIMEOUT);
        before = players.into_iter().map(|player| player.join().expect("a client")).collect();
        drop(node);
        if let Crash::PowerCut(disk) = how {
            disk.mount_again();
        }
    }
}

fn set_up(client: &mut Client) {
    for n in 0..CLIENTS {
        let [number, ball, set, list] =
            ["number", "ball", "set", "list"].map(|what| key(0, n, what));
        let other = key(1, n, "number");
        // The journal has only the names for the RENAME of a long value.
        let value = "x".repeat(if n < CLIENTS / 2 { 1 } else { 64 << 10 });
        let set_all = ["MSET", &number, "0", &other, "0", &ball, &value];
        assert_eq!(client.command(&set_all), Value::ok());
        assert_eq!(client.command(&["SADD", &set, "member"]), Value::Int(1));
        assert_eq!(client.command(&["RPUSH", &list, "element"]), Value::Int(1));
    }
}

fn wait_for(rounds: &AtomicU64, goal: u64) {
    let end = Instant::now() + TIMEOUT;
    while rounds.load(Ordering::Relaxed) < goal {
        assert!(Instant::now() < end, "{} of {goal} rounds", rounds.load(Ordering::Relaxed));
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Returns `CORELANE_CRASHES`, the number of crashes for a manual run on an idle machine.
fn crash_count() -> Option<usize> {
    std::env::var("CORELANE_CRASHES").ok().map(|count| count.parse().expect("a number"))
}

fn acknowledged_writes_survive_whole(driver: &str) {
    crash(driver, "always", &mut Crash::Kill, crash_count().unwrap_or(CRASHES), false);
}

fn no_operation_is_partially_recovered(driver: &str) {
    let crash_count = crash_count();
    crash(
        driver,
        "everysec",
        &mut Crash::Kill,
        crash_count.unwrap_or(CRASHES),
        crash_count.is_some(),
    );
}

on_any_driver!(
    #[ignore = "ci: slow"]
    acknowledged_writes_survive_whole,
    #[ignore = "ci: slow"]
    no_operation_is_partially_recovered,
);

#[test]
#[ignore = "all: slow, needs root"]
fn power_cuts() {
    for durability in ["always", "everysec"] {
        let mut disk = Disk::new(&fresh_dir());
        let crashes = crash_count().unwrap_or(CRASHES);
        crash("uring", durability, &mut Crash::PowerCut(&mut disk), crashes, true);
    }
}
