//! Follows the recovery procedures of the manual for each kind of survivor, and compares the result
//! with a ledger. `CORELANE_SEED` selects other cases for CI, and other companions of the survivor.

mod ledger;
mod page;
mod steps;
mod world;

use base::rng::Rng;
use support::machines::Machines;
use support::scripts::seed;

use world::{Survivor, World};

/// The number of procedures that CI follows, for one survivor.
const SAMPLE: usize = 3;

/// The state of the cluster in which a procedure begins.
#[derive(Clone, Copy)]
enum Procedure {
    Running(fn(World)),
    /// All nodes were killed. These procedures get copies of one cluster, which saves time.
    Stopped(fn(World)),
}

const PROCEDURES: [(&str, Procedure); 9] = [
    ("running: damaged keys", Procedure::Running(steps::replace_a_node_with_damaged_keys)),
    ("running: damaged log", Procedure::Running(steps::replace_a_node_with_a_damaged_log)),
    ("stopped: salvage keys", Procedure::Stopped(steps::salvage_damaged_keys)),
    ("stopped: salvage log", Procedure::Stopped(steps::salvage_a_damaged_log)),
    ("stopped: new cluster", Procedure::Stopped(steps::start_a_new_cluster)),
    ("stopped: survivors' backup", Procedure::Stopped(steps::back_up_the_survivors)),
    ("stopped: undo", Procedure::Stopped(steps::undo_a_leave)),
    ("stopped: restore", Procedure::Stopped(steps::restore_a_backup)),
    ("stopped: roll back", Procedure::Stopped(steps::roll_back_the_cache)),
];

fn run(survivor: Survivor, procedures: &[(&str, Procedure)], rng: &mut Rng) {
    let mut stopped = None;

    for (name, procedure) in procedures {
        println!("case: {survivor:?}, {name}");

        // Nodes keep calling the ports of lost nodes, so no other test may get those.
        Machines::new(1).on(0, || match procedure {
            Procedure::Running(follow) => follow(World::generate(survivor, rng)),
            Procedure::Stopped(follow) => {
                let world = stopped.get_or_insert_with(|| World::generate(survivor, rng));
                follow(world.kill_and_copy());
            }
        });
    }
}

#[test]
#[ignore = "ci: needs root"]
fn sampled_procedures_lose_nothing() {
    let mut rng = Rng::new(seed());
    let survivor = Survivor::ALL[rng.below(Survivor::ALL.len())];

    let mut all = PROCEDURES.to_vec();
    let sample: Vec<_> = (0..SAMPLE).map(|_| all.swap_remove(rng.below(all.len()))).collect();
    run(survivor, &sample, &mut rng);
}

/// Follows every procedure for one survivor. All survivors together would exceed a test's timeout.
///
/// `CORELANE_CASE=salvage` runs only the procedures with that text in their name.
fn run_all(survivor: Survivor) {
    let text = std::env::var("CORELANE_CASE").unwrap_or_default();

    let mut procedures = PROCEDURES.to_vec();
    procedures.retain(|(name, _)| name.contains(&text));
    assert!(!procedures.is_empty(), "no procedure has {text} in its name");

    run(survivor, &procedures, &mut Rng::new(seed()));
}

#[test]
#[ignore = "all: slow, needs root"]
fn all_procedures_lose_nothing_with_a_primary() {
    run_all(Survivor::Primary);
}

#[test]
#[ignore = "all: slow, needs root"]
fn all_procedures_lose_nothing_with_a_replica_in_sync() {
    run_all(Survivor::ReplicaInSync);
}

#[test]
#[ignore = "all: slow, needs root"]
fn all_procedures_lose_nothing_with_a_stale_replica() {
    run_all(Survivor::StaleReplica);
}

#[test]
#[ignore = "all: slow, needs root"]
fn all_procedures_lose_nothing_with_a_spare() {
    run_all(Survivor::Spare);
}

#[test]
#[ignore = "all: slow, needs root"]
fn all_procedures_lose_nothing_with_a_member_without_a_vote() {
    run_all(Survivor::MemberWithoutVote);
}

#[test]
#[ignore = "all: slow, needs root"]
fn all_procedures_lose_nothing_with_a_single_node_with_workers() {
    run_all(Survivor::SingleWithWorkers);
}

#[test]
#[ignore = "all: slow, needs root"]
fn the_survivors_of_a_sharded_cache_lose_nothing() {
    let mut rng = Rng::new(seed());
    Machines::new(1)
        .on(0, || steps::back_up_the_survivors_of_two_sets(World::generate_sharded(1), &mut rng));
}

#[test]
#[ignore = "all: slow, needs root"]
fn a_backup_refills_a_lost_replica_set() {
    let mut rng = Rng::new(seed());
    Machines::new(1).on(0, || steps::replace_a_lost_set(World::generate_sharded(0), &mut rng));
}

#[test]
#[ignore = "all: slow, needs root"]
fn replacing_compromised_keys_loses_nothing() {
    let procedure =
        ("running: compromised keys", Procedure::Running(steps::replace_compromised_keys));
    run(Survivor::ReplicaInSync, &[procedure], &mut Rng::new(seed()));
}
