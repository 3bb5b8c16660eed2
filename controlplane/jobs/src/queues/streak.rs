//! Recounts the failed attempts of a queue from the replicated state, for a new scheduler.

use std::borrow::Cow;

use documents::schedule::JobSpec;

use crate::state::{Ending, Phase, Run, State};
use crate::tasks::JobTasks;

/// Maximum number of a job's waiting tasks that are unpacked for the count.
const MAX_READ_TASKS: usize = 1_000;

/// The failed attempts since the last success of a job.
pub(super) struct Streak {
    pub(super) failures: u64,
    pub(super) latest_cause: String,
}

/// A lower bound of the streak, since only the first and the latest attempt of a task have a time.
pub(super) fn recount(state: &State, spec: &JobSpec, tasks: &JobTasks) -> Option<Streak> {
    let runs = state.runs_of(&spec.name);
    let successes = runs.ended.iter().filter_map(|id| match state.run(*id)?.phase {
        Phase::Ended(Ending::Succeeded, at) => Some(at),
        _ => None,
    });
    let last_success = successes.max();

    let active = runs.active.iter().filter_map(|id| state.run(*id)).filter(|it| it.task.is_some());
    let parked = tasks.attempted().take(MAX_READ_TASKS);
    let parked = parked.filter_map(|id| state.tasks().parked_of(&spec.name, id));

    let mut streak = Streak { failures: 0, latest_cause: String::new() };
    let mut latest = None;
    for run in active.chain(parked.map(Cow::Owned)) {
        let Some(tries) = run.tries else { continue };
        let is_waiting = run.phase != Phase::Running;

        let failures = match failed_attempts(spec, &run) {
            all if Some(tries.first) >= last_success => all,
            all if is_waiting && Some(tries.latest) >= last_success => all.min(1),
            _ => 0,
        };
        streak.failures += u64::from(failures);

        if failures > 0 && is_waiting && latest <= Some(tries.latest) {
            latest = Some(tries.latest);
            streak.latest_cause.clone_from(&run.detail);
        }
    }
    (streak.failures > 0).then_some(streak)
}

fn failed_attempts(spec: &JobSpec, run: &Run) -> u32 {
    if !spec.queue.obeys_throttling() {
        return run.failures;
    }

    // A throttled attempt is not among `failures`.
    let attempts = run.tries.map_or(0, |tries| tries.count);
    attempts.saturating_sub(u32::from(run.losses) + u32::from(run.phase == Phase::Running))
}
