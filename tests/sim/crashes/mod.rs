//! A node with a journal that crashes and recovers, several times for each seed.
//!
//! The journal writer, the snapshots and recovery are the product's, on a disk that loses and tears
//! unsynced writes. Each process has its own number of shards, placement and durability. `history`
//! states what is checked.

mod client;
mod commands;
mod disk;
mod history;
mod history_tests;
mod model;
mod plan;
mod process;
mod read_order;

use std::collections::BTreeMap;
use std::ops::Range;

use dataplane::storage::directory::Identity;
use dataplane::storage::sim::{Faults, SimDisk};
use driver::sim::Rng;
use store::journal::NodeId;

use super::seeds;
use super::trace::Trace;
use commands::Commands;
use disk::CrashingDisk;
use history::{History, Verdict};
use model::State;
use plan::Plan;
use process::{Process, Shared};

const SEEDS: Range<u64> = 0..100;
const TEST: &str = "crashes::crash_seeds";
const CRASHES_PER_SEED: usize = 5;

/// Situations that the seeds must reach together, or they would check less than they seem to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Situation {
    Crash,
    CrashDuringStart,
    CrashDuringSnapshot,
    OperationWithoutReply,
    TornWrite,
    RecoveryFromSnapshot,
    RecoveryOfFullSegment,
    OtherShardCount,
    KeyShardChange,
    Expiry,
    Eviction,
    /// Not required, but limited.
    Undecided,
}

const REQUIRED: usize = Situation::Undecided as usize;

#[test]
#[ignore = "sampled: seeds"]
fn crash_seeds() {
    let (mut counts, mut runs) = (BTreeMap::<Situation, usize>::new(), 0);
    for seed in seeds::wanted(SEEDS) {
        seeds::check(seed, TEST, run)
            .0
            .into_iter()
            .for_each(|it| *counts.entry(it).or_default() += 1);
        runs += 1;
    }
    println!("{counts:?}");
    let undecided = counts.remove(&Situation::Undecided).unwrap_or(0);
    assert!(
        support::tier::is_sampled() || undecided * 50 <= runs * CRASHES_PER_SEED,
        "all seeds failed: {undecided} undecided"
    );
    assert!(runs < 100 || counts.len() == REQUIRED, "all seeds failed: they reach only {counts:?}");
}

#[test]
#[ignore = "ci: slow"]
fn a_seed_with_crashes_repeats() {
    for seed in [1, 2] {
        assert_eq!(seeds::check(seed, TEST, run), seeds::check(seed, TEST, run), "seed {seed}");
    }
}

/// The disk of one seed, and what has happened to it.
struct Machine {
    disk: SimDisk,
    identity: Identity,
    /// The time of the last crash, from which the next process continues.
    wall_us: u64,
    situations: Vec<Situation>,
}

/// What a process has left behind.
struct Crashed {
    plan: Plan,
    history: History,
    /// The number of the segment that the process began with.
    first_segment: u64,
}

/// Returns the situations that a seed has reached, and the hash of its steps.
fn run(seed: u64, trace: &mut Trace) -> Result<(Vec<Situation>, u64), String> {
    let mut rng = Rng::new(seed ^ 0x0063_7261_7368);
    let identity = Identity { node: NodeId(rng.draw()), seed: rng.draw() };
    let mut machine =
        Machine { disk: SimDisk::new(rng.draw()), identity, wall_us: 0, situations: Vec::new() };
    machine.disk.set_faults(Faults { short_writes: rng.chance(50), ..Faults::default() });
    let mut shared = Shared { commands: Commands::new(&mut rng), rng, trace };
    let mut process = machine.start(&mut shared)?;
    let mut keys = process.read_keys(&mut shared)?;
    for _ in 0..CRASHES_PER_SEED {
        let history = process.run_to_crash(keys, &mut shared)?;
        let crashed = machine.crash(process, history, &mut shared.rng);
        process = machine.start(&mut shared)?;
        keys = process.read_keys(&mut shared)?;
        machine.check(&crashed, &process, &keys)?;
    }
    Ok((machine.situations, shared.trace.hash()))
}

impl Machine {
    /// Starts processes until one survives its start.
    fn start(&mut self, Shared { rng, trace, .. }: &mut Shared<'_>) -> Result<Process, String> {
        loop {
            let (plan, disk) = (Plan::draw(rng), CrashingDisk::new(self.disk.clone()));
            trace.notify(format_args!("-- {plan:?}"));
            if rng.chance(15) {
                disk.crash_after(rng.below(12));
            }
            match Process::start(plan, disk.clone(), (self.identity, self.wall_us), rng) {
                Err(_) if disk.has_crashed() => self.record(Situation::CrashDuringStart, true),
                started => return started.map_err(|error| error.to_string()),
            }
            self.maybe_cut_power(rng);
        }
    }

    fn crash(&mut self, process: Process, history: History, rng: &mut Rng) -> Crashed {
        let has_open_operation = history.operations.iter().any(|it| it.outcome.is_none());
        let persistence = &process.storage.persistence;
        self.record(Situation::Crash, true);
        self.record(Situation::OperationWithoutReply, has_open_operation);
        self.record(
            Situation::CrashDuringSnapshot,
            persistence.is_busy() && !persistence.is_requested(),
        );
        self.record(Situation::KeyShardChange, process.node.key_shard_changes() > 0);
        let (expired, evicted) = process.node.removed_keys();
        self.record(Situation::Expiry, expired > 0);
        self.record(Situation::Eviction, evicted > 0);
        self.wall_us = process.now().wall_us;
        self.maybe_cut_power(rng);
        Crashed {
            first_segment: process.storage.recovered.end.segment,
            plan: process.plan,
            history,
        }
    }

    /// If only the process dies, its unsynced writes stay readable, and a later power cut may lose them.
    fn maybe_cut_power(&self, rng: &mut Rng) {
        if rng.chance(75) {
            self.disk.power_cut();
        }
    }

    fn check(&mut self, crashed: &Crashed, next: &Process, keys: &State) -> Result<(), String> {
        let recovered = &next.storage.recovered;
        self.record(Situation::TornWrite, recovered.torn);
        self.record(Situation::RecoveryFromSnapshot, recovered.snapshot_entries > 0);
        self.record(
            Situation::RecoveryOfFullSegment,
            recovered.end.segment > crashed.first_segment + 1,
        );
        self.record(Situation::OtherShardCount, next.plan.shards != crashed.plan.shards);
        let verdict = crashed.history.check(keys);
        self.record(Situation::Undecided, verdict == Verdict::Undecided);
        let reason = match verdict {
            Verdict::Valid | Verdict::Undecided => return Ok(()),
            Verdict::NotSerializable => "the replies are not strictly serializable",
            Verdict::WrongRecovery => "the recovered keys are no prefix with all durable writes",
        };
        Err(format!("{reason}\n{:?}\n{}", crashed.plan, crashed.history.describe(keys)))
    }

    fn record(&mut self, situation: Situation, has_happened: bool) {
        self.situations.extend(has_happened.then_some(situation));
    }
}
