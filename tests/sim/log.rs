//! The operation log beside expiry, long scripts and blocked clients.
//!
//! With two shards, `b` and `c` belong to the first, and `a` and `d` to the second.

use std::cell::Cell;
use std::ops::Range;

use driver::sim::Rng;

use super::cases::{ask, report};
use super::client::Client;
use super::plan::{Fault, Plan};
use super::resp;
use super::roles::Twins;
use super::trace::Trace;
use super::world::World;
use super::{seeds, teardown};

const SEEDS: Range<u64> = 0..40;
const TWIN_STEPS: u64 = 6_000;

#[test]
#[ignore = "sampled: seeds"]
fn expiry_seeds() {
    for seed in seeds::wanted(SEEDS) {
        seeds::check(seed, "log::expiry_seeds", expire_twins);
    }
}

fn expire_twins(seed: u64, trace: &mut Trace) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::quiet(*rng.pick(&[2, 2, 3, 4]), &mut rng);
    plan.faults = vec![Fault::Stall, Fault::Delay, Fault::Reset];
    let mut world = World::with(plan, rng, None, trace);
    for number in 0..6 {
        let role = Box::new(Twins::new(seed.is_multiple_of(3)));
        world.clients.push(Client::new(number, role, &mut world.rng));
    }
    world.plan_faults(0);
    world.run(|world| world.trace.steps >= TWIN_STEPS, true)?;
    world.heal()?;
    teardown::leave_nothing(&mut world)
}

#[test]
fn one_step_operations_take_no_lock() {
    let mut trace = Trace::new(false);
    let mut world = World::quiet(2, 1, &mut trace);
    let lines = ["MSET a 1 b 2", "MGET b a", "MULTI", "INCR a", "DEL b d", "EXEC", "EXISTS a b"];
    let (replies, locks) = (ask(&mut world, 0, &lines), Cell::new(0));
    let is_done = |world: &World<'_>| {
        locks.set(locks.get() + world.node.outstanding().iter().map(|it| it.locks).sum::<usize>());
        replies.borrow().len() == lines.len()
    };
    world.run(is_done, false).unwrap();
    assert_eq!((resp::render(&replies.borrow()[6]), locks.get()), (":1".into(), 0));
}

/// The write may enter the log just before the script announces itself, or just after it.
#[test]
#[ignore = "ci: slow"]
fn a_write_beside_an_endless_script_is_applied_or_refused_whole() {
    let mut refused = 0;
    for seed in 0..20 {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, seed, &mut trace);
        report(&mut world, 0, &["CONFIG SET busy-reply-threshold 1"]);
        report(&mut world, 1, &["PING"]);
        let script = ask(&mut world, 0, &["EVAL while\ttrue\tdo\tend 1 a"]);
        let padding = "v".repeat(seed as usize * 10 + 1);
        let is_refused = report(&mut world, 1, &[&format!("MSET a {padding} b 2")])[0] != "+OK";
        refused += usize::from(is_refused);
        let expected = if is_refused { ":0" } else { ":1" };
        assert_eq!(report(&mut world, 1, &["EXISTS b d"]), [expected], "seed {seed}");
        while report(&mut world, 1, &["SCRIPT KILL"]) != ["+OK"] {}
        world.run(|_| script.borrow().len() == 1, false).unwrap();
        assert_eq!(report(&mut world, 1, &["EXISTS a"]), [expected], "seed {seed}");
    }
    assert!((1..20).contains(&refused), "both orders occur: {refused}");
}

#[test]
#[ignore = "ci: slow"]
fn a_client_blocked_on_two_shards_precedes_later_operations() {
    for (seed, later) in (0..30).zip(["DEL a b", "LMPOP 2 b a LEFT"].into_iter().cycle()) {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, seed, &mut trace);
        let popped = ask(&mut world, 0, &["BLPOP b a 0"]);
        while !report(&mut world, 1, &["INFO clients"])[0].contains("blocked_clients:1") {}
        match seed % 3 {
            0 => report(&mut world, 1, &["RPUSH c x", "RENAME c a", later]),
            _ => report(&mut world, 1, &["MULTI", "RPUSH a x", "SET c 1", "EXEC", later]),
        };
        world.run(|_| popped.borrow().len() == 1, false).unwrap();
        assert_eq!(popped.borrow()[0].items()[1].text(), "x", "seed {seed}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn operations_behind_a_long_script_stop_no_other_key() {
    for (seed, (waiting, expected)) in (0..6).zip(
        [("DBSIZE", ":3"), ("MSET a 1 b 1", "+OK"), ("MSETNX a 1 b 1", ":0")].into_iter().cycle(),
    ) {
        let mut trace = Trace::new(false);
        let mut world = World::quiet(2, seed, &mut trace);
        let script = ask(&mut world, 0, &["EVAL while\ttrue\tdo\tend 1 a"]);
        let wait = |world: &mut World<'_>, millis: u64| {
            let until = world.node.net.borrow().now().mono.0 + millis * 1_000_000;
            world.run(|world| world.node.net.borrow().now().mono.0 > until, false).unwrap();
        };
        wait(&mut world, 20);
        let reply = ask(&mut world, 1, &[waiting]);
        wait(&mut world, 10);
        assert_eq!(report(&mut world, 2, &["SET b 1", "MSET c 1 d 1"]), ["+OK", "+OK"]);
        assert!(reply.borrow().is_empty() && script.borrow().is_empty(), "seed {seed}");
        assert_eq!(report(&mut world, 2, &["SCRIPT KILL"]), ["+OK"]);
        world.run(|_| reply.borrow().len() == 1, false).unwrap();
        assert_eq!(resp::render(&reply.borrow()[0]), expected, "seed {seed}");
    }
}

#[test]
fn brief_scripts_of_a_pipeline_share_an_entry_and_keep_their_order() {
    let mut trace = Trace::new(false);
    let mut world = World::quiet(2, 1, &mut trace);
    let calls = ["a", "b", "a", "b", "a", "b", "a", "b"]
        .map(|key| format!("EVAL return(redis.call('incr',KEYS[1])) 1 {key}"));
    let replies = report(&mut world, 0, &calls.each_ref().map(String::as_str));
    assert_eq!(replies, [":1", ":1", ":2", ":2", ":3", ":3", ":4", ":4"]);
    let (pipelines, requests) = world.node.request_runs();
    assert!(requests > pipelines, "{requests} requests in {pipelines} pipelines");
}
