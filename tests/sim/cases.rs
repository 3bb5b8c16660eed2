//! Regression tests, each a short scripted sequence of requests.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use shards::ids::ShardId;
use shards::partition::Partition;
use shards::slot::slot_of;

use super::client::{Client, Request};
use super::resp::{self, Value};
use super::roles::Script;
use super::teardown;
use super::trace::Trace;
use super::world::World;

/// Queues requests on the client with the index `client`, without waiting for the replies.
pub fn ask(world: &mut World<'_>, client: usize, requests: &[&str]) -> Rc<RefCell<Vec<Value>>> {
    let mut requested = Vec::new();
    for (words, silent) in requests.iter().zip(silent(requests)) {
        let request = Request::of(requested.len() as u32, words);
        requested.push(if silent { request.silent() } else { request });
    }
    let script = Script::new(requested);
    let replies = script.replies.clone();
    let role = Box::new(script);
    match world.clients.get_mut(client) {
        Some(known) => known.role = role,
        None => {
            let mut fresh = Client::new(client, role, &mut world.rng);
            fresh.resp3 = false; // until it asks for it
            fresh.connect(&mut world.node.net.borrow_mut());
            world.clients.push(fresh);
        }
    }
    teardown::query_all(world, client);
    replies
}

/// Returns which requests get no reply because of an earlier CLIENT REPLY
/// (<https://valkey.io/commands/client-reply/>). Does not handle transactions.
pub fn silent(requests: &[&str]) -> Vec<bool> {
    let (mut off, mut skip) = (false, false);
    let one = |words: &&str| match *words {
        "CLIENT REPLY ON" => {
            (off, skip) = (false, false);
            false
        }
        "CLIENT REPLY OFF" => {
            off = true;
            true
        }
        "CLIENT REPLY SKIP" => {
            skip = true;
            true
        }
        _ => std::mem::take(&mut skip) || off,
    };
    requests.iter().map(one).collect()
}

/// Sends the requests as one pipeline, and returns the rendered replies.
pub fn report(world: &mut World<'_>, client: usize, requests: &[&str]) -> Vec<String> {
    let replies = ask(world, client, requests);
    let loud = silent(requests).into_iter().filter(|silent| !silent).count();
    world.run(|_| replies.borrow().len() == loud, false).unwrap();
    replies.borrow().iter().map(resp::render).collect()
}

/// Returns `count` keys that `shard` owns.
fn keys_of(shard: u16, shards: u16, count: usize) -> Vec<String> {
    let partition = Partition::new(shards).unwrap();
    let all = (0..).map(|n| format!("key:{n}"));
    let own = all.filter(|key| partition.home(slot_of(key.as_bytes())) == ShardId(shard));
    own.take(count).collect()
}

/// A command that waits for a slot lock must not be overtaken by a later one on unlocked keys.
/// Otherwise an MGET could read its own client's later write.
#[test]
#[ignore = "ci: slow"]
fn a_command_waiting_for_a_lock_is_not_overtaken() {
    for seed in 0..20 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, seed, &mut trace);
        // The first client is served by the first shard, the second by the other.
        report(&mut world, 0, &["PING"]);
        report(&mut world, 1, &["PING"]);
        let (here, there) = (keys_of(0, 2, 2), keys_of(1, 2, 1));
        for n in 1..30 {
            let holds = format!("MSETNX {} x {} y", here[1], there[0]);
            let held = ask(&mut world, 1, &[holds.as_str(); 4]);
            let gap = world.rng.below(60);
            let end = world.trace.steps + gap as u64;
            world.run(|world| world.trace.steps >= end || held.borrow().len() == 4, false).unwrap();
            let (get, set) =
                (format!("MGET {} {}", here[0], here[1]), format!("SET {} {n}", here[0]));
            let replies = report(&mut world, 0, &[&get, &set]);
            let before = if n == 1 { "[$-1".into() } else { format!("[\"{}\"", n - 1) };
            assert!(replies[0].starts_with(&before), "seed {seed}, round {n}: {replies:?}");
            world.run(|_| held.borrow().len() == 4, false).unwrap();
        }
    }
}

/// A read of a slot that is locked continuously must join the lock queue instead of starving.
#[test]
#[ignore = "all: slow"]
fn a_read_of_a_contended_slot_does_not_starve() {
    const HOLDERS: usize = 5;
    const EACH: usize = 200;
    /// Maximum number of replies that the clients which keep a slot locked may get while one read
    /// of it waits. It allows for operations that are ahead of the read in the lock queue, that
    /// arrived while the read was in transit, or whose replies had not been delivered yet.
    const MAX_HOLDER_REPLIES: usize = 20 * HOLDERS;
    for seed in 0..20 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, seed, &mut trace);
        let hot = keys_of(seed as u16 % 2, 2, 1).remove(0);
        let hold = format!("MSETNX {hot} x {} y", keys_of(1 - seed as u16 % 2, 2, 1)[0]);
        for reader in [0, 1] {
            report(&mut world, reader, &["PING"]);
        }
        let held: Vec<_> =
            (2..2 + HOLDERS).map(|n| ask(&mut world, n, &[hold.as_str(); EACH])).collect();
        let done = || held.iter().map(|replies| replies.borrow().len()).sum::<usize>();
        world.run(|_| done() >= 2 * HOLDERS, false).unwrap();
        // One reader is on the shard that owns the slot, the other is not.
        for n in 0..10 {
            let before = done();
            assert_eq!(report(&mut world, n % 2, &[&format!("GET {hot}")]), ["\"x\""]);
            let took = done() - before;
            assert!(
                took <= MAX_HOLDER_REPLIES,
                "seed {seed}, read {n}: {took} operations went before it"
            );
            assert!(done() < HOLDERS * (EACH - 1), "seed {seed}: the slot was held all along");
        }
        world.run(|_| done() == HOLDERS * EACH, false).unwrap();
    }
}

/// Checks that when a client pipelines reads of two locked slots, only a bounded number of them
/// wait on the owning shard. The rest must stay in the connection's input buffer, and all replies
/// must be in order.
#[test]
#[ignore = "all: slow"]
fn parked_commands_per_client_are_bounded() {
    const WAIT: usize = 64;
    // The first client is on the shard that owns the slots, the second is not.
    let max = [0, 1].map(|client| {
        let parked = (0..10).map(|seed| {
            let mut trace = Trace::new(false);
            let mut world = World::quiet(2, seed, &mut trace);
            let carried = if client == 1 { 256 * world.plan.parcels } else { 0 };
            let parked = ask_for_held_slots(&mut world, client);
            assert!(parked <= WAIT + carried, "client {client}, seed {seed}: {parked} wait");
            parked
        });
        parked.max().expect("some seeds")
    });
    assert!(max[0] == WAIT && max[1] >= WAIT, "they have come to their bound: {max:?}");
}

/// Pipelines reads of locked slots, and returns the peak number of commands that waited for a lock.
fn ask_for_held_slots(world: &mut World<'_>, client: usize) -> usize {
    const REQUESTED: usize = 1_500;
    const HOLDERS: usize = 4;
    const HOLDS: usize = 100;
    let (hot, cold) = (keys_of(0, 2, 2), keys_of(1, 2, 2));
    (0..2).for_each(|n| drop(report(world, n, &["PING"])));
    let holds = [0, 1].map(|n| format!("MSETNX {} {n} {} {n}", hot[n], cold[n]));
    let held: Vec<_> =
        (0..HOLDERS).map(|n| ask(world, n + 2, &vec![holds[n % 2].as_str(); HOLDS])).collect();
    world.run(|_| held.iter().all(|replies| !replies.borrow().is_empty()), false).unwrap();
    let gets = [0, 1].map(|n| format!("GET {}", hot[n]));
    let requested: Vec<&str> = (0..REQUESTED).map(|n| gets[n % 2].as_str()).collect();
    let replies = ask(world, client, &requested);
    let max = Cell::new(0);
    let done = |world: &World<'_>| {
        let parked = world.node.outstanding().iter().map(|left| left.waiting).sum();
        max.set(max.get().max(parked));
        replies.borrow().len() == REQUESTED
    };
    world.run(done, false).unwrap();
    for (n, response) in replies.borrow().iter().enumerate() {
        assert_eq!(resp::render(response), format!("\"{}\"", n % 2), "answer {n}");
    }
    world.run(|_| held.iter().all(|replies| replies.borrow().len() == HOLDS), false).unwrap();
    assert!(world.node.outstanding().iter().all(|left| left.waiting == 0));
    max.get()
}

/// UNWATCH or DISCARD, followed by WATCH in the same event loop iteration: the unwatch message to
/// the key's shard must not overtake and cancel the new WATCH.
#[test]
fn watch_right_after_unwatch_stays_active() {
    for key in 0..8 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, key, &mut trace);
        let key = format!("key:{key}");
        let watch = format!("WATCH {key}");
        let set = format!("SET {key} mine");
        assert_eq!(report(&mut world, 0, &[&watch]), ["+OK"]);
        for give_up in [&["UNWATCH"][..], &["MULTI", "DISCARD"]] {
            let requests: Vec<&str> = give_up.iter().copied().chain([watch.as_str()]).collect();
            report(&mut world, 0, &requests);
            report(&mut world, 1, &[&format!("SET {key} theirs")]);
            let replies = report(&mut world, 0, &["MULTI", &set, "EXEC", &watch]);
            let refused = ["*-1", "_"].contains(&replies[2].as_str());
            assert!(refused, "{key}: {replies:?}");
        }
    }
}

/// Two pipelined writes whose keys belong to two different remote shards run as one multi-shard
/// operation if they arrive together. Two writes for a single shard never do.
#[test]
fn pipelined_writes_for_several_shards_are_batched() {
    let mut together = 0;
    for seed in 0..20 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(3, seed, &mut trace);
        report(&mut world, 0, &["PING"]);
        let (second, third) = (keys_of(1, 3, 2), keys_of(2, 3, 1));
        let set = |key: &str| format!("SET {key} v");
        let (a, b, c) = (set(&second[0]), set(&second[1]), set(&third[0]));
        assert_eq!(report(&mut world, 0, &[&a, &b]), ["+OK"; 2]);
        assert_eq!(world.node.request_runs(), (0, 0), "one home");
        assert_eq!(report(&mut world, 0, &[&a, &c]), ["+OK"; 2]);
        let (times, requests) = world.node.request_runs();
        assert_eq!(requests, 2 * times, "both or none");
        together += times;
    }
    assert!((5..=20).contains(&together), "{together} times");
}

/// Once an unsubscribe is confirmed, a later PUBLISH must neither count nor reach the client, even
/// if another shard owns the channel.
#[test]
#[ignore = "ci: slow"]
fn an_unsubscribed_client_gets_no_message() {
    let names = ["UNSUBSCRIBE {}", "UNSUBSCRIBE", "RESET", "SUNSUBSCRIBE", "PUNSUBSCRIBE"];
    for seed in 0..40 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(3, seed, &mut trace);
        (0..2).for_each(|client| drop(report(&mut world, client, &["PING"])));
        let channel = keys_of(seed as u16 % 3, 3, 1).remove(0);
        for end in names {
            let (subscribe, publish) = match end {
                "SUNSUBSCRIBE" => ("SSUBSCRIBE", "SPUBLISH"),
                "PUNSUBSCRIBE" => ("PSUBSCRIBE", "PUBLISH"),
                _ => ("SUBSCRIBE", "PUBLISH"),
            };
            report(&mut world, 0, &[&format!("{subscribe} {channel}")]);
            report(&mut world, 0, &[&end.replace("{}", &channel)]);
            let receivers = report(&mut world, 1, &[&format!("{publish} {channel} x")]);
            assert_eq!(receivers, [":0"], "seed {seed}: after {end}");
        }
    }
}

/// A transaction unsubscribes and subscribes again. The channel's shard must see that order.
#[test]
fn subscription_changes_of_a_transaction_keep_their_order() {
    for seed in 0..10 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, seed, &mut trace);
        (0..2).for_each(|client| drop(report(&mut world, client, &["PING"])));
        for channel in [keys_of(0, 2, 1), keys_of(1, 2, 1)].concat() {
            let subscribe = format!("SUBSCRIBE {channel}");
            let requests = ["MULTI", &subscribe, "UNSUBSCRIBE", &subscribe, "EXEC"];
            report(&mut world, 0, &requests);
            let numbers = report(&mut world, 1, &[&format!("PUBSUB NUMSUB {channel}")]);
            assert_eq!(numbers, [format!("[\"{channel}\" :1]")], "seed {seed}");
            report(&mut world, 0, &["RESET"]);
        }
    }
}

/// Checks that a client blocked on keys of several shards gets a pushed element, although taking it
/// needs some round trips between the shards. Commands after the push must not take it first,
/// whether alone or in a pipeline with writes for other shards.
#[test]
#[ignore = "ci: slow"]
fn a_blocked_client_is_served_before_the_next_command() {
    for seed in 0..30 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(3, seed, &mut trace);
        let keys = [0, 1, 2].map(|shard| keys_of(shard, 3, 2));
        (0..3).for_each(|client| drop(report(&mut world, client, &["PING"])));
        let (list, other) = (&keys[seed as usize % 3][0], &keys[(seed as usize + 1) % 3][1]);
        let (push, pop, set) =
            (format!("RPUSH {list} job"), format!("LPOP {list}"), format!("SET {other} v"));
        let across = format!("BLPOP {} {} {} 0", keys[0][0], keys[1][0], keys[2][0]);
        for wait in [across, format!("BLPOP {list} 0")] {
            for requests in [&[&*push, &pop][..], &[&set, &push, &set, &pop]] {
                let waiter = world.rng.below(3);
                let served = ask(&mut world, waiter, &[&wait]);
                world.settle();
                let replies = report(&mut world, (waiter + 1) % 3, requests);
                assert_eq!(replies.last().unwrap(), "$-1", "seed {seed}: {wait}, {requests:?}");
                world.run(|_| served.borrow().len() == 1, false).unwrap();
            }
        }
    }
}
