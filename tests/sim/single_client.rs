//! Checks that sharding is invisible to a single client: under a controlled clock, a random
//! sequence of pipelines gets the same replies from several shards as from one.

use std::ops::Range;

use driver::sim::Rng;
use shards::time::Nanos;

use super::cases::{report, silent};
use super::seeds::wanted;
use super::trace::Trace;
use super::world::World;

/// The default seeds. Each generates a command sequence that runs with two, three and four shards.
const SCRIPTS: Range<u64> = 0..60;
/// The simulated time at which each command sequence starts. It is fixed so that runs are
/// comparable, although connecting takes a variable time.
const START: Nanos = Nanos(10_000_000_000);
/// Number of keys per database.
const KEYS: usize = 12;
/// Number of pipelines in each random command sequence.
const PIPELINES: usize = 40;

/// Command templates for pipelines that use CLIENT REPLY.
const QUIET: &[&str] = &[
    "SET k v",
    "SET k v",
    "SET k v",
    "SET k V",
    "INCR k",
    "APPEND k v",
    "GET k",
    "DEL k",
    "GETDEL k",
    "MSET k v k v",
    "RENAME k k",
    "SETRANGE k i v",
];

/// Command templates: `k` is a key, `v` a value, `i` a number, `t` a duration, `d` a database, `V`
/// a large value.
const SHAPES: &[&str] = &[
    "GET k",
    "GET k",
    "SET k v",
    "SET k v",
    "SET k v NX GET",
    "SET k v XX KEEPTTL",
    "SET k v PX t",
    "SET k V",
    "GET k",
    "SETNX k v",
    "GETSET k v",
    "GETDEL k",
    "GETEX k PX t",
    "APPEND k v",
    "APPEND k V",
    "STRLEN k",
    "SETRANGE k i v",
    "GETRANGE k i -2",
    "MGET k k k",
    "MSET k v k v k v",
    "MSET k V k v",
    "MSETNX k v k v",
    "INCR k",
    "DECRBY k i",
    "INCRBYFLOAT k i",
    "CL.THROTTLE k 3 1 1",
    "CL.THROTTLE k 3 7 1 2",
    "CL.THROTTLE k 1 1 1 i",
    "SETEX k t v",
    "PSETEX k t v",
    "DEL k",
    "DEL k k k",
    "UNLINK k k",
    "EXISTS k k k",
    "TOUCH k k",
    "TYPE k",
    "RENAME k k",
    "RENAME k k",
    "RENAMENX k k",
    "COPY k k",
    "COPY k k REPLACE",
    "COPY k k DB d",
    "MOVE k d",
    "DBSIZE",
    "SWAPDB d d",
    "FLUSHDB",
    "FLUSHALL",
    "EXPIRE k t",
    "PEXPIRE k t NX",
    "PEXPIREAT k 1700000009100",
    "PTTL k",
    "TTL k",
    "PERSIST k",
    "EXPIRETIME k",
    "KEYS *",
    "KEYS k1*",
    "SCAN 0 COUNT 1000",
    "SELECT d",
    "SELECT 0",
    "ECHO v",
    "PING",
    "WATCH k k",
    "WATCH k",
    "UNWATCH",
    "MULTI",
    "MULTI",
    "EXEC",
    "EXEC",
    "EXEC",
    "DISCARD",
    "NONSENSE v",
    "GET",
    "MSET k v k",
    "OBJECT ENCODING k",
    "CLIENT SETNAME v",
    "CLIENT GETNAME",
    "HELLO 3",
    "HELLO 2",
];

fn word(shape: &str, rng: &mut Rng) -> String {
    match shape {
        "k" => format!("k{}", rng.below(KEYS)),
        "v" => (*rng.pick(&["1", "10", "value", "1.5", "abc"])).to_owned(),
        "i" => rng.below(40).to_string(),
        "t" => rng.between(1, 30).to_string(),
        "d" => rng.below(3).to_string(),
        "V" => "V".repeat(*rng.pick(&[1_000, 20_000, 33_000, 40_000])),
        other => other.to_owned(),
    }
}

fn fill(shape: &str, rng: &mut Rng) -> String {
    let words: Vec<String> = shape.split(' ').map(|part| word(part, rng)).collect();
    words.join(" ")
}

fn pick(shapes: &[&str], rng: &mut Rng) -> String {
    let shape = *rng.pick(shapes);
    fill(shape, rng)
}

/// Generates a pipeline in which CLIENT REPLY suppresses some replies. The last request always gets
/// one.
fn quiet(rng: &mut Rng) -> Vec<String> {
    // CLIENT REPLY must not be queued in a transaction.
    let mut requests = vec!["DISCARD".to_owned()];
    for _ in 0..rng.between(1, 4) {
        let switch = *rng.pick(&["SKIP", "SKIP", "OFF", "ON"]);
        let before = rng.between(0, 4);
        requests.extend((0..before).map(|_| pick(QUIET, rng)));
        requests.push(format!("CLIENT REPLY {switch}"));
        let behind = rng.between(1, 8);
        requests.extend((0..behind).map(|_| pick(QUIET, rng)));
    }
    requests.push("CLIENT REPLY ON".to_owned());
    requests
}

/// Generates pipelines, each with the delay before it in milliseconds.
fn script(seed: u64) -> Vec<(u64, Vec<String>)> {
    let mut rng = Rng::new(seed);
    let mut pipelines = Vec::new();
    for _ in 0..PIPELINES {
        let wait = if rng.chance(30) { rng.between(1, 20) as u64 } else { 0 };
        if rng.chance(20) {
            pipelines.push((wait, quiet(&mut rng)));
            continue;
        }
        let mut requests = Vec::new();
        for _ in 0..rng.between(1, 12) {
            let shape = *rng.pick(SHAPES);
            if shape == "DBSIZE" {
                // DBSIZE counts expired keys until they are accessed.
                requests.push((0..KEYS).fold("TOUCH".into(), |words, n| format!("{words} k{n}")));
            }
            requests.push(fill(shape, &mut rng));
        }
        pipelines.push((wait, requests));
    }
    pipelines
}

/// Sends a sequence of pipelines to a simulated node with `shards` shards, and returns the replies.
/// Lists with an unspecified order are sorted.
fn play(script: &[(u64, Vec<String>)], shards: u16, seed: u64) -> Vec<String> {
    let mut trace = Trace::new(false);
    let mut world = World::quiet(shards, seed, &mut trace);
    // Clients are assigned to shards round-robin, so earlier clients vary the shard of this one.
    let others = seed as usize % 4;
    (0..others).for_each(|n| assert_eq!(report(&mut world, n, &["PING"]), ["+PONG"]));
    assert_eq!(report(&mut world, others, &["PING"]), ["+PONG"]);
    world.frozen = true;
    let now = world.node.net.borrow().now().mono;
    world.node.net.borrow_mut().advance(START.since(now));
    let mut replies = Vec::new();
    for (wait, requests) in script {
        world.node.net.borrow_mut().advance(Nanos(wait * Nanos::MILLISECOND.0));
        world.settle();
        let words: Vec<&str> = requests.iter().map(String::as_str).collect();
        for (request, response) in loud(&words).into_iter().zip(report(&mut world, others, &words))
        {
            let sorted = request.starts_with("KEYS") || request.starts_with("SCAN");
            replies.push(if sorted { sort(&response) } else { response });
        }
    }
    replies
}

/// Returns the requests that get a reply.
fn loud<'a>(requests: &[&'a str]) -> Vec<&'a str> {
    let both = requests.iter().zip(silent(requests));
    both.filter(|(_, silent)| !silent).map(|(words, _)| *words).collect()
}

fn sort(list: &str) -> String {
    let mut words: Vec<&str> = list.split([' ', '[', ']']).collect();
    words.sort_unstable();
    words.join(" ")
}

/// Formats the requests and replies leading up to index `last`, for a failure message.
fn transcript(script: &[(u64, Vec<String>)], replies: &[String], last: usize) -> String {
    let waits = script.iter().flat_map(|(wait, all)| {
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        loud(&all).into_iter().map(move |words| (wait, words))
    });
    let lines = waits.zip(replies).enumerate().take(last + 1).skip(last.saturating_sub(25));
    let line = |(n, ((wait, words), response)): (usize, ((&u64, &str), &String))| {
        format!("{n} (+{wait} ms) {words:.60} -> {response:.80}")
    };
    lines.map(line).collect::<Vec<_>>().join("\n")
}

#[test]
#[ignore = "sampled: seeds"]
fn several_shards_reply_like_one() {
    let (mut nils, mut errors, mut all) = (0, 0, 0);
    for seed in wanted(SCRIPTS) {
        let script = script(seed);
        let expected = play(&script, 1, seed);
        for shards in 2..=4 {
            let replies = play(&script, shards, seed);
            for (n, (response, expected)) in replies.iter().zip(&expected).enumerate() {
                let transcript = || transcript(&script, &replies, n);
                assert_eq!(response, expected, "script {seed}, {shards} shards:\n{}", transcript());
            }
            assert_eq!(replies.len(), expected.len());
        }
        nils += expected
            .iter()
            .filter(|response| ["$-1", "*-1", "_"].contains(&response.as_str()))
            .count();
        errors += expected.iter().filter(|response| response.starts_with('-')).count();
        all += expected.len();
    }
    assert!(
        support::tier::is_sampled() || all > 5_000 && nils * 3 < all && errors * 3 < all,
        "{all}: {nils} nil, {errors} errors"
    );
}
