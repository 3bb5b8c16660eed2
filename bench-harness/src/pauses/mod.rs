//! Runs of searches and comparisons, which repeat the intervals that a pause of the host has spoiled.
//!
//! A pause is a time in which a load thread did not run, or in which the hypervisor took one of the
//! server's cores away. A slow server is neither, so its stalls stay in the results. `run` does not use
//! this module.

mod intervals;
mod steal;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::UdpSocket;

use serde_json::{Value, json};
use shards::time::Nanos;

use crate::interrupt::Interrupt;
use crate::machine;
use crate::plan::{Pace, Plan};
use crate::record::{PausedTime, Record, Window};
use crate::run::{self, Outcome, Supervisor};
use crate::units::show_ns;
use crate::verdict;

pub(crate) use intervals::Interval;
pub(crate) use steal::StealWatch;

/// Maximum number of further runs for the spoiled intervals of one run.
const MAX_REPEATS: u64 = 4;
/// The further runs together take at most this multiple of the first one's duration.
const MAX_REPEATED_FACTOR: u64 = 2;
/// Maximum warm-up of a further run. The server is warm, and only the connections are new.
const MAX_WARMUP: Nanos = Nanos(200_000_000);

/// How a run watches for pauses.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    /// The length of the intervals that can be repeated.
    pub(crate) interval: Nanos,
    /// The cores of this machine that the server may use.
    pub(crate) server_cores: Vec<usize>,
}

impl Watch {
    fn new(plan: &Plan) -> Self {
        // Only an address of this machine can be bound.
        let is_local = plan.target.unix_socket.is_some()
            || UdpSocket::bind((plan.target.address.ip(), 0)).is_ok();
        let server_cores = match &plan.server_cores {
            Some(cores) => cores.clone(),
            None if is_local => {
                machine::steal_by_core().into_iter().map(|(core, _)| core).collect()
            }
            None => Vec::new(),
        };
        Self { interval: Record::slice_length(plan.duration), server_cores }
    }
}

/// The pauses of the host during a run, and what was done about them.
#[derive(Debug, Default)]
pub(crate) struct PauseReport {
    /// The effect of the pauses on each interval of the result. Empty if they were not watched.
    pub(crate) intervals: Vec<Interval>,
    pub(crate) repeats: Vec<Repeat>,
    /// The length of the pauses that have no effect on the result.
    pub(crate) discarded: PausedTime,
}

impl PauseReport {
    /// The longest pause whose intervals are still in the result, if it spoils that.
    pub(crate) fn remaining(&self) -> Option<Nanos> {
        self.intervals.iter().filter(|it| it.has_long_pause()).map(|it| it.pause).max()
    }
}

/// Adjacent intervals that were measured again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Repeat {
    /// The intervals, relative to the end of the warm-up.
    window: Window,
    /// The longest pause that has affected them.
    pause: Nanos,
}

impl Repeat {
    pub(crate) fn to_json(self) -> Value {
        json!({
            "at_s": self.window.from.0 as f64 / 1e9,
            "seconds": self.window.length().0 as f64 / 1e9,
            "pause_ms": self.pause.0 as f64 / 1e6,
        })
    }
}

impl fmt::Display for Repeat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = [self.window.from, self.window.to].map(|time| time.0 as f64 / 1e9);
        let pause = show_ns(self.pause.0 as f64);
        write!(
            f,
            "the host paused for {pause}; the interval from {from:.2}s to {to:.2}s was repeated"
        )
    }
}

/// Runs a load, and repeats the intervals that pauses of the host have spoiled. `p99_limit` is that
/// of a search. A load whose intervals differ by design, such as a ramp, is only run once.
///
/// # Errors
/// Returns a one-line message if a run fails without a result.
pub(crate) fn run(
    plan: &Plan,
    p99_limit: Option<Nanos>,
    interrupt: &Interrupt,
    quiet: bool,
) -> Result<Outcome, String> {
    if plan.shape.is_some() || plan.count.is_some() {
        return run::run(plan, None, interrupt, quiet);
    }
    let mut part = plan.clone();
    part.watch = Some(Watch::new(plan));
    let first = run::run(&part, None, interrupt, quiet)?;
    repeat(first, &plan.pace, p99_limit, |duration| {
        (part.warmup, part.duration) = (plan.warmup.min(MAX_WARMUP), duration);
        part.seed = part.seed.wrapping_add(1);
        if let Pace::Open(arrivals) = &mut part.pace {
            (arrivals.steps[0].duration, arrivals.seed) = (part.warmup.after(duration), part.seed);
        }
        run::run(&part, None, interrupt, quiet)
    })
}

/// Runs a load once, and records the pauses of the host.
///
/// # Errors
/// Returns a one-line message if the run fails without a result.
pub(crate) fn watch(
    plan: &Plan,
    interrupt: &Interrupt,
    supervisor: &mut dyn Supervisor,
) -> Result<Outcome, String> {
    let plan = Plan { watch: Some(Watch::new(plan)), ..plan.clone() };
    run::run_supervised(&plan, None, interrupt, supervisor)
}

/// Replaces the spoiled intervals of `outcome` with those of further runs, which `measure` makes for
/// the given duration.
fn repeat<E>(
    mut outcome: Outcome,
    pace: &Pace,
    p99_limit: Option<Nanos>,
    mut measure: impl FnMut(Nanos) -> Result<Outcome, E>,
) -> Result<Outcome, E> {
    let limit = p99_limit.unwrap_or_else(|| intervals::usual_latency(&outcome.record));
    outcome.pauses.intervals = intervals::judge(&outcome.record, limit);
    outcome.discard_pauses(outcome.record.paused_in_warmup());
    // The time that each interval of the result has lost.
    let mut paused = outcome.record.paused_by_slice();
    let mut time_left = Nanos(MAX_REPEATED_FACTOR * outcome.record.measured.length().0);
    for _ in 0..MAX_REPEATS {
        let spoiled = spoiled_intervals(&outcome, pace, p99_limit);
        let length = |index: &usize| outcome.record.slice_window(*index).length().0;
        let duration = Nanos(spoiled.iter().map(length).sum());
        if spoiled.is_empty() || duration > time_left {
            break;
        }
        time_left = time_left.since(duration);
        let part = measure(duration)?;
        if part.interrupted || part.record.stopped_at.is_some() {
            outcome.interrupted = part.interrupted;
            break;
        }
        outcome.pauses.repeats.extend(describe(&outcome, &spoiled));
        let mut discarded = part.record.paused_in_warmup();
        let new =
            intervals::judge(&part.record, limit).into_iter().zip(part.record.paused_by_slice());
        for (index, (interval, lost)) in spoiled.iter().zip(new) {
            outcome.pauses.intervals[*index] = interval;
            discarded = discarded.plus(std::mem::replace(&mut paused[*index], lost));
        }
        outcome.replace_intervals(&spoiled, part);
        outcome.discard_pauses(discarded);
    }
    Ok(outcome)
}

/// The indexes of the intervals that have to be repeated. Short pauses count only if they matter.
fn spoiled_intervals(outcome: &Outcome, pace: &Pace, p99_limit: Option<Nanos>) -> Vec<usize> {
    let record = &outcome.record;
    // A pause excuses no failed request.
    let has_errors = record.slices.iter().any(|row| row.errors > 0);
    if has_errors || outcome.interrupted || record.stopped_at.is_some() {
        return Vec::new();
    }
    let is_spoiled = match p99_limit {
        Some(limit) => outcome.latency().value_at_quantile(0.99) > limit.0,
        None => !verdict::warnings(pace, outcome).is_empty(),
    };
    let intervals = outcome.pauses.intervals.iter().enumerate();
    let spoiled = intervals.filter(|(_, it)| it.has_long_pause() || (it.is_excused && is_spoiled));
    spoiled.map(|(index, _)| index).collect()
}

fn describe(outcome: &Outcome, spoiled: &[usize]) -> Vec<Repeat> {
    let record = &outcome.record;
    let repeat = |adjacent: &[usize]| {
        let [first, last] =
            [adjacent[0], adjacent[adjacent.len() - 1]].map(|it| record.slice_window(it));
        let [from, to] = [first.from, last.to].map(|time| time.since(record.measured.from));
        let pause = adjacent.iter().map(|index| outcome.pauses.intervals[*index].pause).max();
        Repeat { window: Window { from, to }, pause: pause.unwrap_or_default() }
    };
    spoiled.chunk_by(|a, b| a + 1 == *b).map(repeat).collect()
}

impl Outcome {
    fn replace_intervals(&mut self, indexes: &[usize], part: Self) {
        self.record.replace_slices(indexes, part.record);
        self.cpu = self.cpu.after(part.cpu);
        self.wall = self.wall.after(part.wall);
        self.lost.waited = self.lost.waited.after(part.lost.waited);
        self.lost.stolen = self.lost.stolen.after(part.lost.stolen);
    }

    /// Stops counting `paused` as a disturbance, since it has no effect on the result.
    fn discard_pauses(&mut self, paused: PausedTime) {
        self.pauses.discarded = self.pauses.discarded.plus(paused);
        // A thread's pause is in one of the two counters, or in neither if it was stopped.
        let waited = self.lost.waited.min(paused.threads);
        self.lost.waited = self.lost.waited.since(waited);
        self.lost.stolen = self.lost.stolen.since(paused.cores).since(paused.threads.since(waited));
    }
}
