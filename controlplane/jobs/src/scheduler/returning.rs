//! Handles a worker that returns after it was declared lost. Its attempts still count unless a
//! newer attempt has started.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use documents::schedule::{Action, ConcurrencyPolicy, JobSpec};
use jiff::Timestamp;

use super::model::Model;
use super::{Effect, Scheduler};
use crate::state::{Change, Ending, FencingToken, Phase, Run, RunId, State, WorkerId};
use crate::tasks::TaskChange;

/// The status message of a run whose worker was declared lost. This stored text identifies the
/// attempts to reinstate if the worker returns.
const SILENT: &str = "its node was silent for too long";
/// The status message of a run whose worker has restarted while the scheduler waited for it.
pub(super) const RESTARTED: &str = "its node restarted during the run";
/// The same, if the scheduler has changed, too.
pub(super) const ENDED: &str = "its node ended during the run";
/// The first and the longest backoff of a command that may have ended its node.
const FIRST_CRASH_BACKOFF: Duration = Duration::from_secs(60);
const MAX_CRASH_BACKOFF: Duration = Duration::from_secs(3_600);
/// Number of times a run is retried without backoff after losing its worker.
const IMMEDIATE_REPEATS: u32 = 2;
/// Maximum exponent of the backoff before retrying a run whose worker was lost. The backoff doubles
/// from 1 to 32 seconds.
const MAX_BACKOFF_EXPONENT: u32 = 5;

/// Size at which the index of attempts that were declared lost ([`GivenUp`]) is rebuilt from the
/// job state, to drop outdated entries.
const MAX_INDEXED: usize = 1_000_000;

/// An index of the runs whose attempts may have been declared lost. It is built on first use.
#[derive(Debug, Default)]
pub(super) struct GivenUp(Option<HashMap<FencingToken, RunId>>);

impl GivenUp {
    pub(super) fn insert(&mut self, token: FencingToken, run: RunId, state: &State) {
        self.0.take_if(|index| index.len() >= MAX_INDEXED);
        self.index(state).insert(token, run);
    }

    fn index(&mut self, state: &State) -> &mut HashMap<FencingToken, RunId> {
        self.0.get_or_insert_with(|| {
            let runs = state.unpacked_runs().filter(|(_, run)| is_given_up(run));
            let tasks = state.tasks().lost().filter(|(_, run)| is_given_up(run));
            let tasks = tasks.filter_map(|(id, run)| Some((run.token?, id)));
            runs.filter_map(|(id, run)| Some((run.token?, id))).chain(tasks).collect()
        })
    }
}

pub(super) fn is_given_up(run: &Run) -> bool {
    matches!(run.phase, Phase::Waiting(_) | Phase::Ended(Ending::Unknown, _))
        && run.detail == SILENT
}

/// The number of a run's lost attempts. Unless they are counted, all attempts that have not failed
/// are taken for lost.
pub(super) fn lost_attempts(run: &Run) -> u32 {
    if run.losses > 0 {
        return run.losses.into();
    }

    let attempts = run.tries.map_or(0, |tries| tries.count);
    attempts.saturating_sub(run.failures + run.wait.map_or(0, |wait| wait.checks))
}

/// The backoff before a lost attempt is retried, in case the run itself is crashing its nodes.
pub(super) fn backoff(run: &Run) -> Duration {
    let exponent = lost_attempts(run).checked_sub(IMMEDIATE_REPEATS + 1);
    exponent.map_or(Duration::ZERO, |exponent| {
        Duration::from_secs(1 << exponent.min(MAX_BACKOFF_EXPONENT))
    })
}

/// Whether an attempt of `run` that has ended with `detail` was a command whose worker has crashed.
pub(super) fn is_command_lost_in_crash(spec: &JobSpec, run: &Run, detail: &str) -> bool {
    matches!(spec.action, Action::Command(_))
        && !run.workers.is_empty()
        && [SILENT, RESTARTED, ENDED].contains(&detail)
}

/// Like [`backoff`], for a command that may have taken the memory of its node. The node needs time to
/// load its keys, and to serve.
pub(super) fn crash_backoff(run: &Run) -> Duration {
    let factor = 2_u32.saturating_pow(lost_attempts(run).saturating_sub(1));
    FIRST_CRASH_BACKOFF.saturating_mul(factor).min(MAX_CRASH_BACKOFF)
}

/// Whether resuming this run would violate its job's concurrency policy, because another run of
/// the job has started meanwhile.
fn would_overlap(model: &Model, id: RunId, run: &Run) -> bool {
    let is_exclusive = model
        .known(&run.job)
        .is_some_and(|known| known.spec.policy.concurrency != ConcurrencyPolicy::Allow);
    is_exclusive && model.index.running_batches(&run.job).any(|batch| batch != run.batch(id))
}

impl Scheduler {
    /// Declares a silent worker lost. Its attempts are reinstated if it returns before they are
    /// retried.
    pub fn give_up(&mut self, worker: WorkerId, now: Timestamp) {
        self.lose(worker, SILENT, now);
    }

    /// Reinstates the attempts among `tokens` that were declared lost, but that `worker` still runs
    /// or has results for.
    pub(super) fn readopt(
        &mut self,
        worker: WorkerId,
        tokens: &HashSet<FencingToken>,
        now: Timestamp,
    ) {
        let unknown = tokens.iter().filter(|token| self.attempts.get(**token).is_none());
        let ids: BTreeSet<RunId> = unknown
            .filter_map(|token| self.given_up.index(&self.model.state).get(token).copied())
            .collect();
        let runs = ids.into_iter().filter_map(|id| {
            let run = self
                .model
                .state
                .run_or_task(id)
                .filter(|it| is_given_up(it) && it.worker() == worker)?;
            if self.workspaces.is_workspace_removed(&self.model, run.graph(id)) {
                return None;
            }
            Some((id, Run::clone(&run), run.token.filter(|token| tokens.contains(token))?))
        });
        for (id, run, token) in runs.collect::<Vec<_>>() {
            if self.model.state.run(id).is_none() {
                self.record(Change::Task(TaskChange::Start(run.job.clone(), id)));
            }
            let must_stop = would_overlap(&self.model, id, &run);
            if run.ending().is_some() {
                self.readopted.insert(id);
                self.reopen_graph(run.graph(id), id);
            }
            // `Retry` makes an ended run active, which `Run` alone does not. Older releases know both.
            let (job, failures) = (run.job.clone(), run.failures);
            self.record(Change::Retry { run: id, at: now, failures, detail: String::new() });
            let Some(active) = self.model.state.run(id).map(|run| run.into_owned()) else {
                continue;
            };
            let losses = active.losses.saturating_sub(1);
            self.record(Change::Run(id, Run { phase: Phase::Running, losses, ..active }.into()));
            self.confirm(id, token, worker);
            self.has_changed(&job);
            if must_stop {
                // If it has ended already, its result still counts.
                self.effects.push(Effect::Stop(worker, token));
            }
        }
    }

    /// Undoes the skipping of steps in the dependency graph run whose root run is `first`, so that
    /// they are evaluated again when `step` ends.
    fn reopen_graph(&mut self, first: RunId, step: RunId) {
        let pipeline = self.model.pipeline(first).filter(|it| !it.root.is_pipeline_cancelled());
        let Some(later) = pipeline.map(|it| it.runs_to_repeat(false).later) else { return };
        let is_left_out = |id: &RunId| {
            let ending = self.model.state.run(*id).and_then(|run| run.ending());
            *id != step && matches!(ending, Some(Ending::UpstreamFailed | Ending::Skipped))
        };
        let left_out: Vec<RunId> = later.into_iter().filter(is_left_out).collect();
        // A stored end would outlive the result of the attempt.
        if !left_out.is_empty()
            || self.model.state.run(first).is_some_and(|root| root.shape().is_some())
        {
            self.record(Change::Open(first, true));
        }
        left_out.into_iter().for_each(|id| self.forget(id));
    }
}
