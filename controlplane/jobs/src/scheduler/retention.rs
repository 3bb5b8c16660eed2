//! Retention of ended runs (`keepRunsFor`), and the run results that the state stores.

use std::time::Duration;

use documents::schedule::JobName;
use jiff::{SignedDuration, Timestamp};

use super::Scheduler;
use super::model::Model;
use crate::job_timers::JobTimers;
use crate::run_result::RunResult;
use crate::state::{Phase, Run, RunId};

/// Maximum number of runs per job that `keepRunsFor` retains.
pub(super) const MAX_RETAINED_RUNS: usize = 10_000;
/// Number of runs visited per step of the background scan for expired run history. Steps are
/// `SWEEP_PAUSE` apart.
const SWEEP_RUNS: usize = 500;
const SWEEP_PAUSE: SignedDuration = SignedDuration::from_millis(100);
/// Number of ended runs from which the history of a queue is trimmed only every [`TRIM_INTERVAL`].
const LONG_HISTORY: usize = 500;
const TRIM_INTERVAL: SignedDuration = SignedDuration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Expiries {
    /// When the history of each job is to be trimmed again. Each trim schedules the next one.
    pub(super) timers: JobTimers,
    /// The next run to visit in the background scan that sets up the jobs' timers for trimming run
    /// history. Setting them all up at once would delay a new scheduler's start.
    sweep: Option<RunId>,
    last_step: Timestamp,
    /// When to look for failed tasks whose retention has ended.
    pub(super) next_task_search: Timestamp,
}

impl Expiries {
    pub(super) fn restart_sweep(&mut self) {
        self.sweep = Some(RunId(0));
        self.next_task_search = Timestamp::UNIX_EPOCH;
    }

    /// Schedules an immediate trim of a job's run history, if the job has a retention period
    /// (`keepRunsFor`), or still has runs that an earlier one retained.
    pub(super) fn review_history(&mut self, model: &Model, job: &str, now: Timestamp) {
        if !model.state.runs_of(job).ended.is_empty()
            && let Some(spec) = model.jobs.get(job)
            && (model.retention(&spec).is_some() || self.timers.contains(job))
        {
            self.timers.insert(now, &spec.name);
        }
    }

    fn sweep_history(&mut self, model: &Model, now: Timestamp) {
        let is_paused = now.duration_since(self.last_step).abs() < SWEEP_PAUSE;
        let Some(from) = self.sweep.filter(|_| !is_paused) else { return };
        let mut runs = model.state.runs_in(from..RunId(u64::MAX));
        // The oldest ended run stands for its job.
        let oldest = runs.by_ref().take(SWEEP_RUNS);
        let oldest =
            oldest.filter(|(id, run)| model.state.runs_of(&run.job).ended.first() == Some(id));
        let jobs: Vec<JobName> = oldest.map(|(_, run)| run.job.clone()).collect();
        self.sweep = runs.next().map(|(id, _)| id);
        self.last_step = now;
        drop(runs);
        jobs.iter().for_each(|job| self.review_history(model, job, now));
    }
}

/// The time at which an ended run expires from the run history, if runs are kept for `retention`
/// and the scheduler keeps running.
pub(super) fn expiry(
    model: &Model,
    run: &Run,
    retention: Duration,
    now: Timestamp,
) -> Option<Timestamp> {
    let Phase::Ended(_, ended) = run.phase else { return None };
    let left = retention.saturating_sub(model.uptime.age(ended).uptime.unsigned_abs());
    now.saturating_add(left).ok()
}

impl Scheduler {
    /// Returns the part of a run's result to store in the job state, if any. Output values are kept
    /// only while its dependency graph is unfinished. The worker has the log tail in a local file, so
    /// it is left out on a standalone node, and while a member has no room for it.
    pub(super) fn stored_result(&self, id: RunId, result: &RunResult) -> Option<Box<RunResult>> {
        let state = &self.model.state;
        let run = state.run(id)?;
        let keeps_output = run.worker().0 != 0 && self.memory_limits.have_room(result.output.len());

        let mut stored = if keeps_output { result.clone() } else { RunResult::default() };
        let has_graph = state.run(run.graph(id)).is_some_and(|first| first.open);
        stored.values = if has_graph { result.values.clone() } else { Default::default() };
        (stored != RunResult::default()).then(|| stored.into())
    }

    /// Takes the result that a worker has just reported for this run's latest attempt. Returns an
    /// empty result if there is none.
    pub(super) fn take_result(&mut self, id: RunId) -> RunResult {
        let token = self.model.state.run(id).and_then(|run| run.token);
        let reported = self.reported.take_if(|reported| Some(reported.token) == token);
        reported.map(|reported| reported.result).unwrap_or_default()
    }

    /// Leaves the trim of a queue's long history to a timer, since each trim reads all of it. Returns
    /// whether it has done so.
    pub(super) fn defer_trim(&mut self, job: &JobName, now: Timestamp) -> bool {
        let is_long = self.model.state.runs_of(job).ended.len() > LONG_HISTORY;
        if !is_long || !self.has_queue(job) {
            return false;
        }

        self.expiries.timers.insert(now.saturating_add(TRIM_INTERVAL).unwrap_or(now), job);
        true
    }

    /// Drops the runs whose retention period has expired.
    pub(super) fn expire_history(&mut self, now: Timestamp) {
        self.expiries.sweep_history(&self.model, now);
        let jobs: Vec<JobName> = std::iter::from_fn(|| self.expiries.timers.pop_due(now)).collect();
        self.trim(&jobs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Ending, State, WorkerId};
    use crate::tasks::memory::MemberMemory;
    use crate::{AttemptResult, Effect, NewTask, Offer, WorkerHello};

    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);
    const OUTPUT: &str = "done";

    /// The output that is stored for a run beside a backlog, after another member's heartbeat.
    fn stored_output(reported: Option<MemberMemory>) -> Option<String> {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {command: {argv: [a]}}\n";
        let jobs = documents::load_text("a.yaml", text, 0).unwrap().jobs;
        let mut scheduler = Scheduler::new(State::default(), jobs, 1, NOW);
        let delayed = NewTask { delay: Some("1h".into()), ..NewTask::default() };
        scheduler.enqueue_tasks("a", &vec![delayed; 100], NOW).unwrap();

        let worker = WorkerId(1);
        let offer = Offer { commands: 1, ..Offer::default() };
        scheduler.join(worker, &WorkerHello { offer, ..WorkerHello::default() }, NOW);
        crate::api::act(&mut scheduler, crate::JobRequest::Run("a".into()), NOW).unwrap();
        scheduler.advance(NOW);
        let (_, effects) = scheduler.take();
        let [Effect::Launch(_, launch)] = &effects[..] else { panic!("{effects:?}") };

        scheduler.memory_limits.set(WorkerId(2), reported);
        let mut result = AttemptResult::new(launch.token, Ending::Succeeded, "");
        result.output_tail = OUTPUT.into();
        scheduler.report_result(worker, result, NOW);

        let run = scheduler.state().run(launch.run).unwrap();
        assert_eq!(run.ending(), Some(Ending::Succeeded));
        run.result.as_ref().map(|result| result.output.clone())
    }

    #[test]
    fn output_is_omitted_only_while_a_member_has_no_room_for_it() {
        let behind_the_backlog = |offer| Some(MemberMemory { tasks: 0, offer });

        // Members with ample room report nothing, like those of 0.5.0.
        assert_eq!(stored_output(None).as_deref(), Some(OUTPUT));
        assert_eq!(stored_output(behind_the_backlog(4)).as_deref(), Some(OUTPUT));
        assert_eq!(stored_output(behind_the_backlog(3)), None);
    }
}
