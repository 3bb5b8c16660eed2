//! Runs that could not start at their time, since nobody had a place for them or their job was paused.
//!
//! Owns what `missedRuns` and the start deadline make of them, so that they do not pile up: one run of a
//! schedule waits, and stands for all that come due meanwhile. What somebody has asked for is never missed.

use jiff::{SignedDuration, Timestamp};

use super::workers::kind;
use super::{BUDGET, Scheduler};
use crate::jobs::state::{Cause, Change, DroppedRun, Ending, Phase, Run, RunId};
use crate::schedule::launch::ON_TIME;
use crate::schedule::{Dropped, JobName, MissedRuns};

/// Runs of a schedule that wait at a time where all of them are wanted. The others are created later.
const MOST_WAITING: usize = 100;
/// No schedule has two instants within this time.
const SHORT: SignedDuration = SignedDuration::from_secs(1);

/// Whether nothing has become of a run yet, and nobody has asked for it once more.
pub(super) fn is_new(run: &Run) -> bool {
    matches!(run.phase, Phase::Waiting(_)) && run.tries.is_none() && run.detail.is_empty()
}

impl Scheduler {
    /// How many more runs of its schedule a job may have before one of them has started.
    pub(super) fn room_for_waiting(&self, job: &str, missed: MissedRuns) -> usize {
        let most = if missed == MissedRuns::All { MOST_WAITING } else { 1 };
        let waits = |run: &Run| run.cause == Cause::Schedule && is_new(run);
        // The newest are those that wait.
        let newest = self.state.runs_of(job).active.iter().rev();
        let waiting = newest.filter(|id| self.state.run(**id).is_some_and(waits));
        most - waiting.take(most).count()
    }

    /// Who starts where a run has got a place: the run itself, a later one that is due by now, or nobody.
    pub(super) fn in_time(&mut self, id: RunId, now: Timestamp) -> Option<RunId> {
        let run = self.state.run(id)?;
        let Some(known) = self.known(&run.job) else { return Some(id) };
        let (spec, scheduled) = (&known.spec, run.scheduled);
        let due = now.saturating_sub(spec.policy.delay).unwrap_or(Timestamp::MIN);
        let late = due.duration_since(scheduled);
        if run.cause != Cause::Schedule || late < SHORT || !self.is_new_batch(id, run) {
            return Some(id);
        }
        let job = self.state.job(&run.job)?;
        let goes_on = spec.policy.missed != MissedRuns::All && !job.paused && !spec.suspended;
        let next = known.schedule.filter(|_| goes_on);
        let next = next.and_then(|schedule| schedule.next(&spec.zone, job.decided));
        let why = match spec.policy.longest_wait() {
            Some(longest) if late > longest => Dropped::TooLate,
            _ if next.is_some_and(|next| next <= due) => Dropped::Superseded,
            _ => return Some(id),
        };
        self.drop_waiting(id, why);
        if spec.policy.missed == MissedRuns::All {
            // Those that wait come before those that are still to be created.
            self.has_changed(&spec.name);
            return None;
        }
        self.start_later(&spec.name, now)
    }

    /// As if a run of a schedule, and those for its other items, had never been created.
    fn drop_waiting(&mut self, id: RunId, why: Dropped) {
        let Some(run) = self.state.run(id) else { return };
        // All are told of that were due before an instant, and this one is among them.
        let at = run.scheduled.saturating_add(SignedDuration::from_nanos(1));
        let (job, at) = (run.job.clone(), at.unwrap_or(run.scheduled));
        for run in self.batch(id) {
            self.record(Change::Forget(run));
        }
        self.counts.dropped += 1;
        self.record(Change::Drop(job.clone(), DroppedRun { at, why }));
        // Others may have waited for it.
        self.ended_jobs.insert(job);
    }

    /// Creates what is due of a job now; the first run, if it may start.
    fn start_later(&mut self, job: &JobName, now: Timestamp) -> Option<RunId> {
        let kind = self.known(job).map(|known| kind(&known.spec))?;
        let (mut left, mut decisions) = (BUDGET, Vec::new());
        self.held.remove(job);
        self.decide(job.clone(), kind, now, &mut left, &mut decisions);
        let decisions = decisions.into_iter();
        let runs = decisions.filter_map(|(job, decision)| self.carry_out(job, decision, now));
        let first = runs.collect::<Vec<_>>().first().copied();
        first.filter(|id| self.may_start(*id))
    }

    /// A job that follows others has another run, which stands for those before it that could not start.
    pub(super) fn stand_in(&mut self, id: RunId, now: Timestamp) {
        let Some(run) = self.state.run(id).filter(|run| self.is_of_schedule(run)) else { return };
        let Some((known, job)) = self.known(&run.job).zip(self.state.job(&run.job)) else { return };
        if known.spec.policy.missed == MissedRuns::All {
            return;
        }
        let is_held = job.paused || known.spec.suspended;
        let scheduled = run.scheduled;
        let is_missed = |old: RunId, run: &Run| {
            // Who waits for another run of its job is not late yet.
            let turn = self.turns.get(&old).filter(|_| self.has_turn(old, run));
            let is_late = || turn.is_some_and(|turn| now.duration_since(turn.since) > ON_TIME);
            // An older graph may have been asked for once more.
            run.scheduled <= scheduled
                && self.is_new_batch(old, run)
                && self.is_of_schedule(run)
                && (is_held || is_late())
        };
        let older = self.state.runs_of(&run.job).active.range(..id);
        let older = older.filter_map(|old| Some((*old, self.state.run(*old)?)));
        // One of each batch tells for all of it.
        let older = older.filter(|(old, run)| run.batch(*old) == *old && is_missed(*old, run));
        let older: Vec<RunId> = older.flat_map(|(old, _)| self.batch(old)).collect();
        let turns = older.iter().filter_map(|old| self.turns.get(old).copied());
        let turn = turns.min_by_key(|turn| turn.place);
        for old in older {
            let why = format!("run {} stands for it (missedRuns)", id.0);
            self.end(old, Ending::Skipped, why, now);
        }
        // Else it would always be behind others, where there are more than can run.
        let Some(turn) = turn.filter(|_| !is_held && self.may_start(id)) else { return };
        for id in self.batch(id) {
            self.turns.insert(id, turn);
            self.later.insert((turn.place, id));
        }
    }

    /// All runs for the items of an instant that have not ended, or the run alone.
    fn batch(&self, id: RunId) -> Vec<RunId> {
        let Some(run) = self.state.run(id) else { return Vec::new() };
        let first = run.batch(id);
        let is_same =
            |other: &RunId| self.state.run(*other).is_some_and(|it| it.batch(*other) == first);
        // Their numbers follow each other.
        let active = self.state.runs_of(&run.job).active.range(first..).copied();
        active.take_while(is_same).collect()
    }

    /// Whether all runs for the items of an instant are new: the first one is the first to start.
    fn is_new_batch(&self, id: RunId, run: &Run) -> bool {
        let is_new = |id: RunId| self.state.run(id).is_some_and(is_new);
        is_new(run.batch(id)) && self.batch(id).into_iter().all(is_new)
    }

    /// Whether there is a run since a schedule has asked for it, or for the first one of its graph.
    fn is_of_schedule(&self, run: &Run) -> bool {
        let first = match run.cause {
            Cause::After(first) => self.state.run(first).map(|first| first.cause),
            cause => Some(cause),
        };
        first == Some(Cause::Schedule)
    }
}
