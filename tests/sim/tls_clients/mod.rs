//! Seeded runs with TLS clients of the RESP server and the proxy.
//!
//! The network fragments reads and sends at random, and some clients abort during a handshake or a
//! record. All others must get exact responses, and no connection may leak.
//!
//! To repeat a seed, run `SIM_SEEDS=7 ./test quick --in sim tls_seeds --nocapture`.
//! A seed reproduces the same steps although TLS session keys are random, because
//! all handshake messages, including signatures, have fixed lengths.

mod client;
mod world;

use std::ops::Range;

use super::seeds::{self, wanted};
use super::trace::Trace;
use world::World;

/// The seeds to run unless `SIM_SEEDS` is set.
const SEEDS: Range<u64> = 0..80;

/// Statistics of a successful TLS simulation run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Run {
    steps: u64,
    hash: u64,
    replies: usize,
    /// Number of clients that aborted.
    broken: usize,
    /// Number of full, not resumed, TLS handshakes.
    full: u64,
    resumed: u64,
    failed: u64,
    cut_reads: u64,
    short_sends: u64,
}

fn run(seed: u64, trace: &mut Trace) -> Result<Run, String> {
    let mut world = World::new(seed, false, trace);
    world.talk()?;
    world.leave_nothing()?;
    let counts = world.node.net.borrow().counts;
    let count = |name, label| world.node.tls_count(name, label);
    Ok(Run {
        steps: world.trace.steps,
        hash: world.trace.hash(),
        replies: world.clients.iter().map(|client| client.replies).sum(),
        broken: world.clients.iter().filter(|client| client.has_broken_off()).count(),
        full: count("tls_handshakes", Some(("kind", "full"))),
        resumed: count("tls_handshakes", Some(("kind", "resumed"))),
        failed: count("tls_handshake_failures", None),
        cut_reads: counts.cut_reads,
        short_sends: counts.short_sends,
    })
}

#[test]
#[ignore = "sampled: seeds"]
fn tls_seeds() {
    let mut sum = Run::default();
    let seeds = wanted(SEEDS);
    let count = seeds.clone().count();
    for seed in seeds {
        let run = seeds::check(seed, "tls_clients::tls_seeds", run);
        sum.steps += run.steps;
        sum.replies += run.replies;
        sum.broken += run.broken;
        sum.full += run.full;
        sum.resumed += run.resumed;
        sum.failed += run.failed;
        sum.cut_reads += run.cut_reads;
        sum.short_sends += run.short_sends;
    }
    println!("{count} runs: {sum:?}");
    if count >= 60 {
        let faults = [sum.broken as u64, sum.failed, sum.cut_reads, sum.short_sends];
        assert!(faults.iter().all(|count| *count > 0), "a fault never happened: {sum:?}");
        assert!(sum.full > 0 && sum.resumed > 0 && sum.replies > 1_000, "{sum:?}");
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn tls_seeds_with_moving_connections() {
    let run = |seed, trace: &mut Trace| {
        let mut world = World::new(seed, true, trace);
        world.talk()?;
        world.leave_nothing()?;
        Ok(world.node.moved_connections())
    };
    let name = "tls_clients::tls_seeds_with_moving_connections";
    let moves: Vec<u64> = wanted(0..30).map(|seed| seeds::check(seed, name, run)).collect();
    assert!(
        support::tier::is_sampled() || moves.iter().sum::<u64>() >= moves.len() as u64,
        "moved connections: {moves:?}"
    );
}

#[test]
#[ignore = "ci: slow"]
fn a_tls_seed_takes_the_same_steps_again() {
    for seed in [3, 14, 15] {
        let again = || seeds::check(seed, "tls_clients::tls_seeds", run);
        assert_eq!(again(), again(), "seed {seed}");
    }
}
