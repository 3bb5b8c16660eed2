//! Simulated rebalancing: random faults, and each kind of fault at each step of a move.

use super::checker::Violation;
use super::world::{MoveFault, World};
use super::{MUTANT, Mutant, assert_coverage, seeds};

/// The phases that the source of a slot move goes through.
const STEPS: [&str; 7] =
    ["Starting", "Copying", "CatchingUp", "Holding", "Sealing", "Sealed", "Finishing"];

fn worlds_with_one_fault(seed: u64) -> impl Iterator<Item = World> {
    let cases = STEPS.into_iter().flat_map(|step| MoveFault::ALL.map(|fault| (step, fault)));
    cases.zip(seed * 100..).map(|(case, seed)| World::sharded(seed, Some(case)))
}

#[test]
#[ignore = "all: slow"]
fn a_fault_at_any_step_of_a_move_loses_and_duplicates_nothing() {
    let mut cancelled = 0;
    for mut world in seeds(0..1).flat_map(worlds_with_one_fault) {
        if let Err(violation) = world.run() {
            panic!("{violation}\n{}", world.trace());
        }
        assert!(world.has_injected_planned_fault(), "the step was never seen\n{}", world.trace());
        cancelled += world.totals.cancelled_moves;
    }
    assert_coverage(cancelled > 0, "the faults did something");
}

#[test]
#[ignore = "sampled: seeds"]
fn rebalancing_under_random_faults_loses_and_duplicates_nothing() {
    let (mut replies, mut moves, mut cancelled) = (0, 0, 0);
    for seed in seeds(0..15) {
        let mut world = World::sharded(seed, None);
        if let Err(violation) = world.run() {
            panic!("seed {seed} failed: {violation}\n{}", world.trace());
        }
        replies += world.checker.replies;
        moves += world.totals.moves;
        cancelled += world.totals.cancelled_moves;
    }
    println!("{replies} replies, {moves} moves, {cancelled} cancelled");
    assert_coverage(replies > 0 && moves > 0 && cancelled > 0, "the runs did something");
}

#[test]
#[ignore = "ci: slow"]
fn a_move_waits_for_the_read_leases_of_unreachable_replicas() {
    let run = |seed| World::sharded(seed, Some(("Holding", MoveFault::DeafReplicas))).run();
    MUTANT.set(Some(Mutant::MovesLeasedSlots));
    let seed = (0..30).find(|seed| matches!(run(*seed), Err(Violation::OutdatedReadLease(_))));
    MUTANT.set(None);
    run(seed.expect("a move that skips the wait is noticed")).unwrap();
}

#[test]
#[ignore = "all: slow"]
fn breaking_any_rule_of_moves_is_noticed() {
    for mutant in [
        Mutant::ServesAfterProposingMove,
        Mutant::FinishesBeforeSeal,
        Mutant::ConfirmsMoveUnreplicated,
        Mutant::KeepsCancelledImport,
        Mutant::IgnoresFlushDuringMove,
    ] {
        MUTANT.set(Some(mutant));
        let fails =
            |mut world: World| world.run().err().filter(|it| !matches!(it, Violation::NoRecovery));
        let violation = (0..3).flat_map(worlds_with_one_fault).find_map(fails);
        println!(
            "{mutant:?}: {}",
            violation.unwrap_or_else(|| panic!("{mutant:?} was not noticed"))
        );
    }
}
