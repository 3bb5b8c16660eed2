//! Runs seeds, reports how to reproduce a failure, and sums up the statistics of many runs.

use std::collections::BTreeMap;
use std::fmt;

use super::client::Client;
use super::plan::{FAULTS, Fault};
use super::resp::Value;
use super::roles;
use super::seeds;
use super::teardown;
use super::trace::Trace;
use super::world::World;

/// The statistics of a simulation run that passed.
pub struct Run {
    pub hash: u64,
    pub steps: u64,
    pub operations: usize,
    pub undecided: usize,
    pub doorbells: u64,
    pub moved_connections: u64,
    pub key_shard_changes: u64,
    /// The number of pipelines that ran as one multi-shard operation, and the number of requests in
    /// them.
    pub request_runs: (u64, u64),
    pub shards: u16,
    pub happened: BTreeMap<Fault, u64>,
}

/// Runs the simulation for one seed. On failure, panics with the command that reproduces it.
pub fn check(seed: u64) -> Run {
    seeds::check(seed, "seeds", run)
}

fn run(seed: u64, trace: &mut Trace) -> Result<Run, String> {
    play(World::new(seed, trace))
}

/// Runs the clients and faults that a simulation has planned, and checks all invariants.
pub fn play(mut world: World<'_>) -> Result<Run, String> {
    let message = teardown::converse(&mut world, roles::preface())?;
    if message != [Value::ok(), Value::ok()] {
        return Err(format!("the preface: {message:?}, {:?} bytes", world.node.memory_used()));
    }
    world.trouble()?;
    world.heal()?;
    world.checks.histories_hold()?;
    teardown::leave_nothing(&mut world)?;
    teardown::drain(&mut world)?;
    let hash_of_faults: Vec<u64> = world.happened.values().copied().collect();
    world.trace.mix(&hash_of_faults);
    debug_assert!(!world.clients.iter().any(Client::waits), "all were answered");
    Ok(Run {
        hash: world.trace.hash(),
        steps: world.trace.steps,
        operations: world.checks.operations,
        undecided: world.checks.undecided,
        doorbells: world.node.doorbells(),
        moved_connections: world.node.moved_connections(),
        key_shard_changes: world.node.key_shard_changes(),
        request_runs: world.node.request_runs(),
        shards: world.plan.shards,
        happened: world.happened,
    })
}

/// The combined statistics of many simulation runs.
#[derive(Default)]
pub struct Summary {
    pub runs: u64,
    steps: u64,
    operations: usize,
    undecided: usize,
    doorbells: u64,
    request_runs: (u64, u64),
    by_shards: BTreeMap<u16, u64>,
    /// For each fault, the number of runs that had it, and its total count.
    faults: BTreeMap<Fault, (u64, u64)>,
}

impl Summary {
    pub fn add(&mut self, run: &Run) {
        self.runs += 1;
        self.steps += run.steps;
        self.operations += run.operations;
        self.undecided += run.undecided;
        self.doorbells += run.doorbells;
        self.request_runs.0 += run.request_runs.0;
        self.request_runs.1 += run.request_runs.1;
        *self.by_shards.entry(run.shards).or_default() += 1;
        for (fault, times) in &run.happened {
            let sum = self.faults.entry(*fault).or_default();
            *sum = (sum.0 + 1, sum.1 + times);
        }
    }

    /// Asserts that the runs covered enough faults and code paths to be meaningful.
    pub fn is_plausible(&self) {
        assert!(
            support::tier::is_sampled() || self.undecided * 50 <= self.runs as usize * 6,
            "{} undecided",
            self.undecided
        );
        if self.runs >= 100 {
            for fault in FAULTS {
                assert!(self.faults.contains_key(&fault), "{fault:?} never happened");
            }
            let (times, requests) = self.request_runs;
            assert!(
                times > self.runs && requests >= 2 * times,
                "all seeds failed: {requests} pipelined requests went together {times} times"
            );
            assert!(self.doorbells > 0 && self.operations > 0 && self.by_shards.len() == 4);
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} runs, {} steps, by shards {:?}", self.runs, self.steps, self.by_shards)?;
        writeln!(
            f,
            "{} operations in histories, {} of keys undecided, {} doorbells",
            self.operations, self.undecided, self.doorbells
        )?;
        let (times, requests) = self.request_runs;
        writeln!(f, "{requests} pipelined requests went together {times} times")?;
        for (fault, (runs, times)) in &self.faults {
            writeln!(f, "  {:<12} {times} times in {runs} runs", format!("{fault:?}"))?;
        }
        Ok(())
    }
}
