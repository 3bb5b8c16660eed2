//! Applies `missedRuns` and the start deadline to runs that had no worker or were paused.
//!
//! Missed runs do not pile up: all that come due while a run is waiting are coalesced into one.
//! Manually requested runs are never missed.

use documents::schedule::launch::ON_TIME;
use documents::schedule::{Dropped, JobName, MissedRuns};
use jiff::{SignedDuration, Timestamp};

use super::model::Model;
use super::workers::kind;
use super::{BUDGET, Scheduler};
use crate::state::{Cause, Change, DroppedRun, Ending, Phase, Run, RunId};

/// Maximum number of waiting scheduled runs with `missedRuns: All`. Further ones are created later.
const MAX_WAITING: usize = 100;
/// The minimum interval between two scheduled times of a job.
const SHORT: SignedDuration = SignedDuration::from_secs(1);

/// Number of dropped runs that are counted one by one. After an outage there can be millions.
const MAX_COUNTED: u64 = 100;

/// The number of a job's scheduled times up to `until` that have neither started nor been dropped.
/// Beyond [`MAX_COUNTED`] it is extrapolated.
pub(super) fn undecided_runs(model: &Model, job: &str, until: Timestamp) -> u64 {
    let Some((known, record)) = model.known(job).zip(model.state.job(job)) else { return 0 };
    let next = |after| known.schedule?.next(&known.spec.zone, after).filter(|at| *at <= until);
    let Some(first) = next(record.decided) else { return 0 };

    let mut last = first;
    for count in 1..MAX_COUNTED {
        match next(last) {
            Some(at) => last = at,
            None => return count,
        }
    }

    let interval = last.duration_since(first).as_nanos() / i128::from(MAX_COUNTED - 1);
    let rest = until.duration_since(last).as_nanos() / interval.max(1);
    MAX_COUNTED + u64::try_from(rest).unwrap_or(0)
}

/// Whether a job run is still waiting for its first attempt, and is not a rerun that a user
/// requested.
pub(super) fn is_new(run: &Run) -> bool {
    matches!(run.phase, Phase::Waiting(_))
        && run.tries.is_none()
        && run.detail.is_empty()
        && run.wait.is_none()
}

/// The suffix of the status message of a run that was skipped because a later run supersedes it
/// under `missedRuns`.
pub(super) const REPLACED: &str = "stands for it (missedRuns)";

/// How many more scheduled runs of a job may be created, given those that are already waiting.
/// Only one may wait unless the policy is `missedRuns: All`.
pub(super) fn waiting_capacity(model: &Model, job: &str, missed: MissedRuns) -> usize {
    let max = if missed == MissedRuns::All { MAX_WAITING } else { 1 };
    let waits = |run: &Run| run.cause == Cause::Schedule && is_new(run);
    // Waiting runs are the newest.
    let newest = model.state.runs_of(job).active.iter().rev();
    let waiting = newest.filter(|id| model.state.run(**id).is_some_and(|run| waits(&run)));
    max - waiting.take(max).count()
}

/// Whether none of the runs created together for `withItems` or `everyNode` has started. The
/// first of them always starts before the others.
fn is_new_batch(model: &Model, id: RunId, run: &Run) -> bool {
    let is_new = |id: RunId| model.state.run(id).is_some_and(|run| is_new(&run));
    is_new(run.batch(id)) && model.batch(id).into_iter().all(is_new)
}

/// Whether the run, or the root run of its dependency graph, was triggered by a schedule rather
/// than by a user.
fn is_of_schedule(model: &Model, run: &Run) -> bool {
    let first = match run.cause {
        Cause::After(first) => model.state.run(first).map(|first| first.cause),
        cause => Some(cause),
    };
    first == Some(Cause::Schedule)
}

impl Scheduler {
    /// Applies `missedRuns` and the start deadline to run `id`, which now has a worker. Returns the
    /// run to start: `id` itself, a later run that supersedes it, or none.
    pub(super) fn in_time(&mut self, id: RunId, now: Timestamp) -> Option<RunId> {
        let run = self.model.state.run(id)?;
        let Some(known) = self.model.known(&run.job) else { return Some(id) };
        let (spec, scheduled) = (&known.spec, run.scheduled);
        let due = now.saturating_sub(spec.policy.delay).unwrap_or(Timestamp::MIN);
        let late = due.duration_since(scheduled);
        if run.cause != Cause::Schedule || late < SHORT || !is_new_batch(&self.model, id, &run) {
            return Some(id);
        }
        let job = self.model.state.job(&run.job)?;
        let continues = spec.policy.missed != MissedRuns::All && !job.paused && !spec.suspended;
        let next = known.schedule.filter(|_| continues);
        let next = next.and_then(|schedule| schedule.next(&spec.zone, job.decided));
        let reason = match spec.policy.longest_wait() {
            Some(longest) if late > longest => Dropped::TooLate,
            _ if next.is_some_and(|next| next <= due) => Dropped::Superseded,
            _ => return Some(id),
        };
        let starved = (late > ON_TIME || reason == Dropped::TooLate).then_some(scheduled);
        self.drop_waiting(id, reason, starved);
        if spec.policy.missed == MissedRuns::All {
            // Runs that already wait go before new ones.
            self.has_changed(&spec.name);
            return None;
        }
        self.start_later(&spec.name, now)
    }

    /// Drops a waiting scheduled run, and the runs created with it for other `withItems` items,
    /// without leaving a history entry. `starved` becomes [`DroppedRun::starved`].
    fn drop_waiting(&mut self, id: RunId, reason: Dropped, starved: Option<Timestamp>) {
        let Some(run) = self.model.state.run(id) else { return };
        // A drop covers the runs due strictly before `at`.
        let at = run.scheduled.saturating_add(SignedDuration::from_nanos(1));
        let (job, at) = (run.job.clone(), at.unwrap_or(run.scheduled));
        for run in self.model.batch(id) {
            self.record(Change::Forget(run));
        }
        self.counts.dropped += 1;
        self.drop_streak.count(&job, 1, self.clock);
        self.record(Change::Drop(job.clone(), DroppedRun { at, reason, starved }));
        // Other runs may have waited for this one.
        self.ended_jobs.insert(job);
    }

    /// Creates the job's due runs, and returns the first one if it may start.
    fn start_later(&mut self, job: &JobName, now: Timestamp) -> Option<RunId> {
        let kind = self.model.known(job).map(|known| kind(&known.spec))?;
        let (mut left, mut decisions) = (BUDGET, Vec::new());
        self.held.remove(job);
        self.decide(job.clone(), kind, now, &mut left, &mut decisions);
        let decisions = decisions.into_iter();
        let runs = decisions.filter_map(|(job, decision)| self.carry_out(job, decision, now));
        let first = runs.collect::<Vec<_>>().first().copied();
        // A run that waits for other schedules is in no queue.
        first.filter(|id| self.may_start(*id) && self.turns.contains_key(id))
    }

    /// Lets the new run `id` of a dependent job supersede that job's older runs: skips those that
    /// have not started, are late or paused, and have no items, values or files of their own.
    pub(super) fn stand_in(&mut self, id: RunId, now: Timestamp) {
        let Some(run) = self.model.state.run(id).filter(|run| is_of_schedule(&self.model, run))
        else {
            return;
        };
        let Some((known, job)) = self.model.known(&run.job).zip(self.model.state.job(&run.job))
        else {
            return;
        };
        let root = self.model.state.run(run.graph(id)).and_then(|root| self.model.known(&root.job));
        if root.iter().chain([&known]).any(|it| it.spec.policy.missed == MissedRuns::All)
            || self
                .model
                .graphs
                .of_run(&self.model.state, id)
                .is_some_and(|graph| graph.uses_pipelines)
        {
            return;
        }
        let is_held = job.paused || known.spec.suspended;
        let scheduled = run.scheduled;
        let is_missed = |old: RunId, run: &Run| {
            // A run that waits for another run of its job is not late yet.
            let turn = self.turns.get(&old).filter(|_| self.slots.has_turn(&self.model, old, run));
            let is_late = || turn.is_some_and(|turn| now.duration_since(turn.since) > ON_TIME);
            // An older graph run may have been repeated on request.
            run.scheduled <= scheduled
                && is_new_batch(&self.model, old, run)
                && is_of_schedule(&self.model, run)
                && (is_held || is_late())
                && self.model.pipeline(old).is_none_or(|pipeline| !pipeline.has_own_data())
        };
        let older = self.model.state.runs_of(&run.job).active.range(..id);
        let older = older.filter_map(|old| Some((*old, self.model.state.run(*old)?)));
        // The first run of a batch decides for the whole batch.
        let older = older.filter(|(old, run)| run.batch(*old) == *old && is_missed(*old, run));
        let older: Vec<RunId> = older.flat_map(|(old, _)| self.model.batch(old)).collect();
        let turns = older.iter().filter_map(|old| self.turns.get(old).copied());
        let turn = turns.min_by_key(|turn| turn.place);
        for old in older {
            let reason = format!("run {} {REPLACED}", id.0);
            self.end(old, Ending::Skipped, reason, now);
        }
        // Inherit the queue position. Under overload the newest run would otherwise starve.
        let Some(turn) = turn.filter(|_| !is_held && self.may_start(id)) else { return };
        for id in self.model.batch(id) {
            self.turns.insert(id, turn);
            self.later.insert((turn.place, id));
        }
    }
}
