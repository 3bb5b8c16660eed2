//! Finds the queues whose attempts fill the workers and do not end, which leaves other jobs only
//! the spare slots.

use std::collections::BTreeMap;

use documents::schedule::JobName;
use jiff::SignedDuration;

use super::Scheduler;
use super::workers::{Demand, Target};
use crate::state::WorkerId;

/// The age from which an attempt counts as stuck: for commands, and for HTTP requests.
const MIN_AGES: [SignedDuration; 2] = [SignedDuration::from_mins(5), SignedDuration::from_secs(10)];

/// The stuck attempts of one job's tasks.
struct StuckAttempts<'a> {
    slots: u32,
    demand: &'a Demand,
}

impl Scheduler {
    /// The jobs that hold the most slots of a worker with stuck attempts, while no suitable worker
    /// has a free slot. Each comes with a description.
    pub(super) fn stuck_queues(&self) -> impl Iterator<Item = (String, String)> {
        let mut holders: BTreeMap<&JobName, StuckAttempts<'_>> = BTreeMap::new();

        for worker in self.workers.ids() {
            for kind in 0..MIN_AGES.len() {
                let Some((job, held)) = self.largest_holder(worker, kind) else { continue };
                holders.entry(job).or_insert(StuckAttempts { slots: 0, ..held }).slots +=
                    held.slots;
            }
        }

        holders.into_iter().filter_map(|(job, StuckAttempts { slots, demand })| {
            let suitable = self.workers.suitable(demand, Target::Any);
            let is_full = suitable.iter().all(|(_, it)| it.is_closed || !it.has_free_slot(demand));
            let seconds = MIN_AGES[demand.kind].as_secs();

            let cause =
                format!("{slots} of its tasks have run for over {seconds} s, and no slot is free");
            is_full.then(|| (job.to_string(), cause))
        })
    }

    /// `None` unless a worker is full, and stuck tasks hold over half of its slots.
    fn largest_holder(&self, id: WorkerId, kind: usize) -> Option<(&JobName, StuckAttempts<'_>)> {
        let worker = self.workers.get(id)?;
        let slots = worker.slots(kind);
        if worker.taken[kind] < slots || worker.taken_by_tasks[kind] <= slots / 2 {
            return None;
        }

        let mut holders: BTreeMap<&JobName, StuckAttempts<'_>> = BTreeMap::new();
        for (token, run) in self.attempts.on(id) {
            let Some(attempt) = self.attempts.get(token) else { continue };
            let Some(run) = self.model.state.unpacked_run(run) else { continue };

            let demand = &attempt.demand;
            let age = run.tries.map(|tries| self.clock.duration_since(tries.latest));
            let is_stuck = age.is_some_and(|age| age >= MIN_AGES[kind]);
            if is_stuck && demand.kind == kind && demand.needs_tasks && !demand.is_spare {
                holders.entry(&run.job).or_insert(StuckAttempts { slots: 0, demand }).slots += 1;
            }
        }

        let stuck: u32 = holders.values().map(|held| held.slots).sum();
        holders.into_iter().max_by_key(|(_, held)| held.slots).filter(|_| stuck > slots / 2)
    }
}
