//! A deterministic simulation of two paired clusters, with cuts, outdated reports, late proposals,
//! failovers and crashes on both sides. `world` checks at each step that:
//!
//! - a complete copy has the keys and users that the source had at the position of its cursor
//! - a full resync destroys only keys that are saved, and half a copy is never promoted
//! - without `--force`, only one cluster takes writes, and a switchover loses none

mod cluster;
mod world;

use super::{Access, PairProblem, SavedKeys, SwitchoverError};
use crate::millis;
use crate::simulation::{assert_coverage, seeds};
use base::pairing::PairRole;
use cluster::KEY_CAPACITY;
use world::{Loss, World};

const EAST: usize = 0;
const WEST: usize = 1;

fn following() -> World {
    let mut world = World::new(1);
    assert_eq!(world.settle(), Some(EAST));
    world.run(1_000);
    world
}

fn inject_fault(world: &mut World, loses_writes: bool) {
    let index = world.rng.below(2);
    world.clusters[index].is_full |= world.rng.chance(10);

    match world.rng.below(if loses_writes { 13 } else { 9 }) {
        0 | 1 => world.cut_until = world.time + world.rng.below(6_000),
        2 | 3 => world.lose_primary(index, Loss::Failover),
        4 => world.lose_primary(index, Loss::Restart),
        5..=8 => world.switch_over(index, false),
        9 | 10 => world.switch_over(index, true),
        11 => world.lose_primary(index, Loss::Crash),
        _ => world.lose_primary(index, Loss::Empty),
    }
}

#[test]
#[ignore = "sampled: seeds"]
fn the_copy_is_exact_and_the_pairing_recovers_from_all_faults() {
    let mut totals = [0; 4];
    for seed in seeds(0..24) {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for round in 0..40 {
            world.is_faulty = round % 4 != 0;
            let pause = world.rng.below(3_000);
            world.run(pause);
            inject_fault(&mut world, seed % 2 == 1);
        }
        world.is_faulty = false;
        world.run(20_000);
        let bereft = (0..2).find(|it| world.problem(*it) == Some(PairProblem::SourceLostKeys));
        bereft.into_iter().for_each(|standby| world.recover_from_empty_source(standby));
        assert!(world.settle().is_some(), "{:?}", world.clusters.each_ref().map(|it| it.pairing()));
        let run =
            [world.totals.resyncs, world.totals.lossless, world.totals.forced, world.totals.failed];
        totals = std::array::from_fn(|n| totals[n] + run[n]);
    }
    println!("full resyncs, and lossless, forced and failed switchovers: {totals:?}");
    assert_coverage(totals.iter().all(|count| *count > 0), "the runs did something");
}

#[test]
fn cuts_failovers_and_switchovers_need_no_full_resync() {
    let mut world = following();
    assert_eq!(world.saved[WEST].len(), 1, "a new standby saves its own keys");
    for source in [EAST, WEST, EAST] {
        world.cut_until = world.time + 5_000;
        world.run(5_000);
        for (index, loss) in
            [(source, Loss::Failover), (1 - source, Loss::Failover), (1 - source, Loss::Restart)]
        {
            world.lose_primary(index, loss);
            world.run(1_000);
        }
        assert_eq!(world.settle(), Some(source));
        world.switch_over(1 - source, false);
        world.run(2_000);
        assert_eq!(world.results.pop().unwrap().unwrap().lost, None);
    }
    assert_eq!((world.settle(), world.totals.resyncs), (Some(WEST), 1));
}

#[test]
fn an_unreachable_source_needs_force_and_saves_its_keys_when_it_returns() {
    let mut world = following();
    world.cut_until = usize::MAX;
    world.switch_over(WEST, false);
    world.run(8_000);
    assert!(matches!(world.results.pop(), Some(Err(SwitchoverError::Source(..)))));
    assert_eq!(
        [EAST, WEST].map(|it| world.role(it)),
        [PairRole::Source, PairRole::Standby].map(Some)
    );
    world.switch_over(WEST, true);
    world.run(1_000);
    assert!(world.results.pop().unwrap().unwrap().lost.unwrap().0 >= 8_000_000_000);
    let diverged = world.clusters[EAST].keys();
    world.cut_until = 0;
    world.lose_primary(EAST, Loss::Restart);
    world.run(3_000);
    assert_eq!(world.saved[EAST], [(SavedKeys::Own, diverged)], "it has asked before it served");
    assert_eq!(world.settle(), Some(WEST));
}

#[test]
fn a_restarted_source_serves_after_two_seconds_without_its_standby() {
    let mut world = following();
    world.cut_until = usize::MAX;
    world.run(100);
    world.lose_primary(EAST, Loss::Restart);
    world.run(1_900);
    assert_eq!(world.clusters[EAST].access, Some(Access::Held));
    world.run(500);
    assert_eq!(world.clusters[EAST].access, Some(Access::ReadWrite));
}

#[test]
fn a_source_that_waits_for_its_standby_restarts_without_a_full_resync() {
    let is_standby_behind = |world: &mut World| {
        let now = millis(world.time as u64);
        world.clusters[EAST].with_view(|pair, view| pair.is_standby_behind(view, now))
    };
    let mut world = following();
    world.has_clients = false;
    world.write_empty_batch(EAST);
    assert!(is_standby_behind(&mut world));
    while is_standby_behind(&mut world) {
        world.step();
    }
    world.lose_primary(EAST, Loss::Restart);
    world.has_clients = true;
    world.run(3_000);
    assert_eq!((world.settle(), world.totals.resyncs), (Some(EAST), 1));

    world.cut_until = usize::MAX;
    world.write_empty_batch(EAST);
    world.run(2_000);
    assert!(!is_standby_behind(&mut world), "a silent standby delays no stop");
}

#[test]
fn a_full_standby_keeps_its_copy_until_the_keys_of_its_source_fit() {
    let mut world = following();
    world.clusters[EAST].key_bytes = KEY_CAPACITY + 1;
    world.clusters[WEST].is_full = true;
    world.run(500);
    let keys = world.clusters[WEST].keys();

    world.run(12_000);
    assert_eq!(world.problem(WEST), Some(PairProblem::TooLarge));
    assert_eq!(world.clusters[WEST].keys(), keys);

    world.clusters[EAST].key_bytes = KEY_CAPACITY;
    assert_eq!(world.settle(), Some(EAST));
    assert_eq!(world.saved[WEST].last(), Some(&(SavedKeys::Copy, keys)));
    assert_eq!(world.problem(WEST), None);
}

#[test]
fn a_standby_whose_room_returns_during_a_cut_continues_its_copy() {
    let mut world = following();
    let resyncs = world.totals.resyncs;
    world.has_clients = false;
    world.clusters[WEST].is_full = true;
    world.cut_until = usize::MAX;
    world.run(12_000);

    world.clusters[WEST].is_full = false;
    world.run(6_000);
    world.cut_until = 0;
    world.run(6_000);

    assert_eq!(world.settle(), Some(EAST));
    assert_eq!(world.totals.resyncs, resyncs);
}

#[test]
fn a_source_keeps_its_backlog_only_for_a_standby_that_keeps_up() {
    let is_awaited =
        |world: &World| world.clusters[EAST].pair.sent(millis(world.time as u64)).is_some();
    let mut world = following();
    assert!(is_awaited(&world));

    // More than a window for each round trip, and less than the backlog in total.
    for _ in 0..75 {
        (0..60).for_each(|_| world.write_empty_batch(EAST));
        world.step();
    }
    assert!(!is_awaited(&world));

    assert_eq!(world.settle(), Some(EAST));
    assert!(is_awaited(&world));
}

#[test]
fn a_source_that_restarts_empty_does_not_wipe_its_standby() {
    let mut world = following();
    world.settle();
    let keys = world.clusters[WEST].keys();
    world.lose_primary(EAST, Loss::Empty);
    world.run(5_000);
    world.lose_primary(EAST, Loss::Failover);
    world.run(10_000);
    assert_eq!(world.problem(WEST), Some(PairProblem::SourceLostKeys));
    world.has_clients = false;
    world.switch_over(WEST, true);
    world.run(1_000);
    assert_eq!((world.settle(), world.clusters[EAST].keys()), (Some(WEST), keys));
}

#[test]
fn writes_that_only_the_standby_has_are_kept_and_a_resync_notices_an_empty_source() {
    let mut world = following();
    world.settle();
    let keys = world.clusters[WEST].keys();
    world.lose_batches(EAST, 5);
    while !world.clusters[WEST].pair.has_partial_copy() {
        assert!(world.time < 60_000, "no full resync has begun");
        world.step();
    }
    assert_eq!(world.saved[WEST].last(), Some(&(SavedKeys::Own, keys)));
    world.lose_primary(EAST, Loss::Empty);
    world.run(10_000);
    assert_eq!(world.problem(WEST), Some(PairProblem::SourceLostKeys));
}

#[test]
fn a_sealed_source_stays_sealed_until_it_knows_the_outcome() {
    let mut world = following();
    world.switch_over(WEST, false);
    while world.role(EAST) == Some(PairRole::Source) {
        world.step();
    }
    world.cut_until = world.time + 30_000;
    world.run(29_000);
    assert_eq!(world.problem(EAST), Some(PairProblem::Undecided));
    assert_eq!(world.clusters[EAST].access, Some(Access::ReadOnly));
    assert_eq!(world.settle(), Some(EAST));
}

/// The source restarts `restarts` times and takes writes. It then returns from an earlier snapshot, and
/// takes more writes than it has lost before the link is up.
fn restore_the_source(seed: u64, restarts: usize, has_unique_epochs: bool) {
    let mut world = World::new(seed);
    world.clusters[EAST].map.has_unique_epochs = has_unique_epochs;
    assert_eq!(world.settle(), Some(EAST));
    let snapshot = world.clusters[EAST].snapshot();

    for _ in 0..restarts {
        world.lose_primary(EAST, Loss::Restart);
        world.run(1_500);
        assert_eq!(world.settle(), Some(EAST));
    }
    let undone = world.clusters[WEST].keys();

    world.cut_until = world.time + 10_000;
    world.run(100);
    world.restore(EAST, snapshot);
    world.run(12_000);

    assert_eq!(world.settle(), Some(EAST));
    assert_eq!(world.saved[WEST].last(), Some(&(SavedKeys::Own, undone)));
}

#[test]
#[ignore = "sampled: seeds"]
fn a_standby_does_not_resume_in_the_new_history_of_a_restored_source() {
    for seed in seeds(0..6) {
        println!("seed {seed}");
        restore_the_source(seed, 1 + seed as usize % 3, true);
    }
}

#[test]
#[should_panic(expected = "the copy differs")]
fn the_simulation_notices_epochs_that_repeat_after_a_restore() {
    restore_the_source(0, 1, false);
}

#[test]
#[ignore = "ci: slow"]
fn a_source_that_is_restored_without_its_keys_does_not_wipe_its_standby() {
    for failovers in 0..5 {
        let mut world = following();
        let snapshot = world.clusters[EAST].snapshot();
        for _ in 0..3 {
            world.lose_primary(EAST, Loss::Restart);
            world.run(1_500);
        }
        assert_eq!(world.settle(), Some(EAST));
        let keys = world.clusters[WEST].keys();

        world.cut_until = world.time + 1_000 * failovers;
        world.restore(EAST, snapshot);
        world.lose_primary(EAST, Loss::Empty);
        for _ in 0..failovers {
            world.run(900);
            world.lose_primary(EAST, Loss::Failover);
        }
        world.run(10_000);

        assert_eq!(world.problem(WEST), Some(PairProblem::SourceLostKeys), "{failovers} failovers");
        assert_eq!(world.clusters[WEST].keys(), keys);
    }
}
