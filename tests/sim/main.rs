//! Deterministic simulation of whole shards in one thread, with their channels, connections, clocks
//! and faults.
//!
//! The seed determines the whole run, so it reproduces a failure: `SIM_SEEDS=7 cargo test
//! --workspace --profile checked --test sim seeds -- --include-ignored --nocapture`.
//! `SIM_SEEDS=0..5000` runs a range. `roles`, `linearizability` and `teardown` describe the invariants.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod cases;
mod checks;
mod client;
mod client_order;
mod combined;
mod conversations;
mod crashes;
mod faults;
mod key_shards;
mod limit_checks;
mod linearizability;
mod log;
mod node;
mod pauses;
mod plan;
mod planned_changes;
mod proxied;
mod proxy_conversations;
mod rebalance;
mod roles;
mod runs;
mod seeds;
mod shortage;
mod single_client;
mod teardown;
mod tls_clients;
mod trace;
mod transparency;
mod world;

use std::ops::Range;

use support::{format, proxy_script, resp, strict_http_reader as strict};

/// The simulation seeds to run unless `SIM_SEEDS` is set.
const SEEDS: Range<u64> = 0..300;

/// Seeds that have found a bug, each with a description of the bug.
const ONCE_FAILED: &[(u64, &str)] = &[
    (10, "a WATCH behind UNWATCH in one turn was lost"),
    (48, "a drain closed over received bytes that nobody had looked at"),
    (2_178, "MGET waited for a hold, and a SET behind it did not"),
];

#[test]
#[ignore = "sampled: seeds"]
fn seeds() {
    let mut sum = runs::Summary::default();
    for seed in seeds::wanted(SEEDS) {
        sum.add(&runs::check(seed));
        if (seed + 1) % 100 == 0 {
            println!("{} seeds, to {seed}", sum.runs);
        }
    }
    println!("{sum}");
    sum.is_plausible();
}

#[test]
#[ignore = "ci: slow"]
fn seeds_that_once_failed() {
    for (seed, what) in ONCE_FAILED {
        println!("{seed}: {what}");
        runs::check(*seed);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_seed_is_replayed_to_the_byte() {
    for seed in [3, 14, 15, 92] {
        let (one, two) = (runs::check(seed), runs::check(seed));
        assert_eq!((one.hash, one.steps), (two.hash, two.steps), "seed {seed}");
        assert_ne!(one.hash, runs::check(seed + 1_000).hash, "the hash tells runs apart");
    }
}
