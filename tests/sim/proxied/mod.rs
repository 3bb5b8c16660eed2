//! Seeded runs of the proxy, with pipelining clients, backends, and faults in both and in the
//! network.
//!
//! `SIM_SEEDS=7 ./test quick --in sim proxy_seeds --nocapture` repeats a seed.
//! `request_log`, `limits` and `teardown` describe the invariants.

mod backend_receives;
mod cache;
mod client;
mod holdings;
mod http2;
mod limits;
mod local_ports;
mod lua;
mod mirrors;
mod plan;
mod policies;
mod preserved_paths;
mod reader;
mod request_log;
mod response;
mod scene;
mod scenes;
mod server;
mod short_memory;
mod silence;
mod spool;
mod teardown;
mod tunnel_tails;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;

use super::seeds::{self, wanted};
use super::trace::Trace;
use plan::{EVENTS, Event};
use world::World;

/// The proxy simulation seeds to run unless `SIM_SEEDS` is set.
const SEEDS: Range<u64> = 0..80;

/// The statistics of a proxy simulation run that passed.
#[derive(Default)]
struct Run {
    hash: u64,
    steps: u64,
    shards: u16,
    requested: usize,
    admitted: usize,
    refused: usize,
    replays: u64,
    truncated: u64,
    doorbells: u64,
    splices: u64,
    happened: BTreeMap<Event, u64>,
    causes: BTreeMap<String, u64>,
}

fn run(seed: u64, trace: &mut Trace) -> Result<Run, String> {
    let mut world = World::new(seed, trace);
    let enough = world.plan.requests;
    world.run(|world| world.requested >= enough)?;
    teardown::recover(&mut world)?;
    let end = world.now();
    let (admitted, refused) = limits::hold(&world.log, end)?;
    teardown::leave_nothing(&mut world)?;
    teardown::drain(&mut world)?;
    let (log, splices) = (&world.log, world.node.net.borrow().counts.splices);
    Ok(Run {
        hash: world.trace.hash(),
        steps: world.trace.steps,
        shards: world.plan.shards,
        requested: log.entries.len(),
        admitted,
        refused,
        replays: log.replays,
        truncated: log.truncated,
        doorbells: world.node.doorbells(),
        splices,
        happened: log.happened.clone(),
        causes: log.causes.clone(),
    })
}

fn check(seed: u64) -> Run {
    seeds::check(seed, "proxied::proxy_seeds", run)
}

/// The causes of proxy-generated error responses, each of which must occur in a large batch of
/// simulation runs.
const CAUSES: [&str; 9] = [
    "no_path",
    "no_endpoint",
    "limited",
    "connect_failed",
    "response_timeout",
    "request_timeout",
    "upstream_closed",
    "upstream_reset",
    "bad_response",
];

#[test]
#[ignore = "sampled: seeds"]
fn proxy_seeds() {
    let (mut sum, mut runs) = (Run::default(), 0);
    for seed in wanted(SEEDS) {
        let run = check(seed);
        runs += 1;
        sum.steps += run.steps;
        sum.requested += run.requested;
        sum.admitted += run.admitted;
        sum.refused += run.refused;
        sum.replays += run.replays;
        sum.truncated += run.truncated;
        sum.doorbells += run.doorbells;
        sum.splices += run.splices;
        sum.shards |= 1 << run.shards;
        run.happened.iter().for_each(|(e, n)| *sum.happened.entry(*e).or_default() += n);
        run.causes.iter().for_each(|(c, n)| *sum.causes.entry(c.clone()).or_default() += n);
        if runs % 100 == 0 {
            println!("{runs} seeds, to {seed}");
        }
    }
    println!(
        "{runs} runs, {} steps, {} requests, {} admitted, {} refused, {} replayed, {} cut, \
         {} doorbells\n{:?}\n{:?}",
        sum.steps,
        sum.requested,
        sum.admitted,
        sum.refused,
        sum.replays,
        sum.truncated,
        sum.doorbells,
        sum.happened,
        sum.causes
    );
    if runs >= 80 {
        for event in EVENTS {
            assert!(sum.happened.contains_key(&event), "all seeds failed: no {event:?}");
        }
        for cause in CAUSES {
            assert!(sum.causes.contains_key(cause), "all seeds failed: no client got {cause}");
        }
        assert!(sum.splices > 0, "all seeds failed: nothing was spliced");
        let all = sum.refused > 0 && sum.replays > 0 && sum.truncated > 0 && sum.doorbells > 0;
        assert!(all && sum.shards == 0b1110, "all seeds failed: nothing of a kind happened");
    }
}

#[test]
#[ignore = "all: slow"]
fn a_proxy_seed_is_replayed_to_the_byte() {
    for seed in [3, 14, 15] {
        let (one, two) = (check(seed), check(seed));
        assert_eq!((one.hash, one.steps), (two.hash, two.steps), "seed {seed}");
        assert_ne!(one.hash, check(seed + 1_000).hash, "the hash tells runs apart");
    }
}
