//! A deterministic simulation of replication. Each node has its own clock and journal. Raft is a
//! register whose proposals and updates can be delayed. Clients append to lists, which reveals
//! every lost, repeated or reordered write.

mod checker;
mod node;
mod reads;
mod sharding;
mod world;

use std::cell::Cell;

use super::Mutant;
use checker::Violation;
use world::World;

thread_local! {
    /// The safety rule that the simulation on this thread breaks on purpose.
    pub(super) static MUTANT: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// The lower tiers of `./test` run one in this many seeds.
fn sample_divisor() -> u64 {
    std::env::var("CORELANE_SAMPLE").map_or(1, |text| text.parse().unwrap())
}

/// Asserts that the seeds have reached rare situations, which a sample of them need not.
#[track_caller]
pub(super) fn assert_coverage(is_covered: bool, expectation: &str) {
    assert!(is_covered || sample_divisor() > 1, "{expectation}");
}

/// The seeds to run: a range such as `SIM_SEEDS=0..1000`, or else this tier's sample of `default`.
pub(super) fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("SIM_SEEDS") else {
        return default.start..default.end.div_ceil(sample_divisor());
    };
    let (first, end) = text.split_once("..").expect("SIM_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
#[ignore = "sampled: seeds"]
fn no_acknowledged_write_is_lost_and_the_set_recovers() {
    let (mut replies, mut reads, mut promotions, mut full, mut partial) = (0, 0, 0, 0, 0);
    for seed in seeds(0..30) {
        let mut world = World::new(seed);
        world.is_proxied = seed % 2 == 1;
        if let Err(violation) = world.run() {
            panic!("seed {seed} failed: {violation}\n{}", world.trace());
        }
        replies += world.checker.replies;
        reads += world.checker.replica_reads;
        promotions += world.totals.promotions;
        full += world.totals.full_resyncs;
        partial += world.totals.partial_resyncs;
    }
    println!(
        "{replies} replies, {reads} replica reads, {promotions} promotions, {full} full and \
         {partial} partial resyncs"
    );
    assert_coverage(reads > replies / 5, "the replicas served reads");
    assert_coverage(
        replies > 0 && promotions > 1 && full > 0 && partial > 0,
        "the runs did something",
    );
}

#[test]
#[ignore = "sampled: seeds"]
fn handovers_and_removals_for_delay_lose_nothing() {
    let (mut removals, mut handovers) = (0, 0);
    for seed in seeds(0..20) {
        let mut world = World::with_delays(seed);
        world.is_proxied = seed % 2 == 1;
        if let Err(violation) = world.run() {
            panic!("seed {seed} failed: {violation}\n{}", world.trace());
        }
        removals += world.totals.slow_removals;
        handovers += world.totals.stall_handovers;
    }
    println!("{removals} removals and {handovers} handovers for delay");
    assert_coverage(removals > 0 && handovers > 0, "the delays did something");
}

/// Breaks each safety rule in turn, and expects a violation. Starts with the first seed known to
/// reveal it, and tries further seeds if that one no longer does.
#[test]
#[ignore = "ci: slow"]
fn breaking_any_safety_rule_is_noticed() {
    let mutants = [
        (Mutant::ServesWithoutLease, 2),
        (Mutant::RepliesBeforeConfirmation, 6),
        (Mutant::DropsReplicaBeforeCommit, 6),
        (Mutant::AddsReplicaThatLags, 14),
        (Mutant::ForgetsLateProposal, 38),
        (Mutant::LaggingReplicaTakesOver, 0),
        (Mutant::ShrinksToOneCopy, 10),
        (Mutant::SkipsLeaseWait, 21),
        (Mutant::TrustsRestartedNode, 2),
        (Mutant::ElectsWithoutAllCopies, 26),
        (Mutant::ElectsAnyCopy, 4),
        (Mutant::ServesDuringHandover, 105),
        (Mutant::ResumesDivergedLog, 8),
    ];
    let mut missed = Vec::new();
    for (mutant, first_seed) in mutants {
        MUTANT.set(Some(mutant));
        let fails = |seed| {
            let mut world = World::new(seed);
            // The wait for read leases would hide some of these faults.
            world.has_read_leases = false;
            let violation = world.run().err()?;
            (!matches!(violation, Violation::NoRecovery)).then_some((seed, violation))
        };
        match (first_seed..first_seed + 150).find_map(fails) {
            Some((seed, violation)) => println!("{mutant:?}: seed {seed}: {violation}"),
            None => missed.push(mutant),
        }
    }
    assert!(missed.is_empty(), "not noticed: {missed:?}");
}
