//! Drops ended runs beyond the history limits of their jobs. A failed run of a backfill stays until
//! it is repeated or dismissed.
//!
//! A graph run with a failed step is kept or dropped as a whole: `job run --again` needs all its
//! steps, and `backfill` must repeat it once it is gone.

use std::collections::{BTreeMap, HashMap};

use documents::schedule::JobName;
use jiff::Timestamp;

use super::Scheduler;
use super::graphs::Graph;
use super::model::Model;
use super::parameters::holds_parameters;
use super::retention::{MAX_RETAINED_RUNS, expiry};
use crate::finished_spans::Span;
use crate::state::{Change, Ending, Run, RunId};

/// Maps each failed dependency graph run, identified by its root job's run, to whether a failed
/// step is still within its job's history limit. A running step counts as one, since it may fail.
type FailedGraphRuns = HashMap<RunId, bool>;

/// A cache for [`supersedes_success`]. For each root job, it has the oldest successful
/// run of any step by scheduled time.
pub(super) type OldestSuccesses = HashMap<JobName, BTreeMap<Timestamp, RunId>>;

/// A job's ended runs, newest first, each with whether the history limits or `keepRunsFor` keep
/// it. Also returns the earliest expiry of a run that only `keepRunsFor` keeps.
fn history(
    model: &Model,
    job: &JobName,
    now: Timestamp,
) -> (Vec<(RunId, bool)>, Option<Timestamp>) {
    let Some(known) = model.known(job) else { return (Vec::new(), None) };
    let (retention, mut next_expiry) = (model.retention(&known.spec), None);
    let limits = known.spec.history;
    let (mut succeeded, mut skipped, mut others) = ((0, None), (0, None), (0, None));
    let ended = model.state.runs_of(job).ended.iter().rev();
    let runs = ended.filter_map(|id| Some((*id, model.state.run(*id)?)));
    let history = runs.enumerate().map(|(newer, (id, run))| {
        if run.needs_attention() && model.state.belongs_to_backfill(id, &run) {
            return (id, newer < MAX_RETAINED_RUNS);
        }

        let ((count, latest), limit) = match run.ending() {
            Some(Ending::Succeeded) => (&mut succeeded, limits.succeeded),
            // Skipped runs have no output, and must not displace runs that have.
            Some(Ending::Skipped) => (&mut skipped, limits.succeeded),
            _ => (&mut others, limits.failed),
        };
        // The runs for the items of one instant count as one.
        *count += usize::from(latest.replace(run.batch(id)) != Some(run.batch(id)));
        let retention = retention.filter(|_| *count > limit && newer < MAX_RETAINED_RUNS);
        let kept_until =
            retention.and_then(|it| expiry(model, &run, it, now)).filter(|at| *at > now);
        next_expiry = next_expiry.into_iter().chain(kept_until).min();
        (id, *count <= limit || kept_until.is_some())
    });
    (history.collect(), next_expiry)
}

/// Whether a run belongs to a backfill, and the history has an earlier success of a step of its
/// graph in the same period. A failed or cancelled rerun must stay as long as that success,
/// which would otherwise count again for `waitFor.jobs` and for `backfill`.
pub(super) fn supersedes_success(model: &Model, id: RunId, cache: &mut OldestSuccesses) -> bool {
    let run = model.state.run(id).filter(|run| model.state.belongs_to_backfill(id, run));
    let Some(run) = run else { return false };
    let (first, at) = (run.graph(id), run.scheduled);
    let root = &model.state.run(first).unwrap_or(run).job;
    let known = model.known(root);
    let next = known.and_then(|it| it.schedule?.since_before(at).next(&it.spec.zone, at));
    let is_in_period = |time: Timestamp| time == at || next.is_some_and(|next| time < next);
    let successes = cache.entry(root.clone()).or_insert_with(|| oldest_successes(model, root));
    let mut in_period = successes.range(at..).take_while(|(time, _)| is_in_period(**time));
    in_period.any(|(_, success)| *success < first)
}

fn oldest_successes(model: &Model, root: &JobName) -> BTreeMap<Timestamp, RunId> {
    let mut oldest = BTreeMap::new();
    for &id in model.graphs.steps_of(root).iter().flat_map(|step| &model.state.runs_of(step).ended)
    {
        let success = model.state.run(id).filter(|run| run.ending() == Some(Ending::Succeeded));
        if let Some(run) = success {
            let known = oldest.entry(run.scheduled).or_insert(id);
            *known = id.min(*known);
        }
    }
    oldest
}

fn failed_runs(model: &Model, graph: &Graph, now: Timestamp) -> FailedGraphRuns {
    let mut failed = FailedGraphRuns::new();
    for (id, is_within_limit) in graph.jobs.iter().flat_map(|job| history(model, job, now).0) {
        if let Some(run) = model.state.run(id).filter(|run| run.has_failed()) {
            *failed.entry(run.graph(id)).or_default() |= is_within_limit;
        }
    }
    // `cancel --all` closes a graph run before its running steps have ended.
    for batch in graph.jobs.iter().flat_map(|job| model.index.running_batches(job)) {
        let first = model.state.run(batch).map_or(batch, |run| run.graph(batch));
        failed.insert(first, true);
    }
    failed
}

impl Scheduler {
    /// Applies the history limits of these jobs.
    pub(super) fn trim<'a>(&mut self, jobs: impl IntoIterator<Item = &'a JobName>) {
        let mut failures: HashMap<u64, FailedGraphRuns> = HashMap::new();
        let mut successes = OldestSuccesses::new();
        for job in jobs {
            let (history, next_expiry) = history(&self.model, job, self.clock);
            next_expiry.into_iter().for_each(|at| self.expiries.timers.insert(at, job));
            let expired = history.into_iter().filter(|(_, is_within_limit)| !is_within_limit);
            for (id, _) in expired {
                let Some(first) = self
                    .model
                    .state
                    .run(id)
                    .filter(|run| {
                        !self.is_needed(id, run) && !holds_parameters(&self.model, id, run)
                    })
                    .map(|run| run.graph(id))
                else {
                    continue;
                };
                let Some(graph) = self.model.graphs.of_run(&self.model.state, first) else {
                    let has_failed = self.model.state.run(id).is_some_and(|it| it.has_failed());
                    if !(has_failed && supersedes_success(&self.model, id, &mut successes)) {
                        self.forget(id);
                    }
                    continue;
                };
                let failed = failures
                    .entry(graph.shape.id)
                    .or_insert_with(|| failed_runs(&self.model, &graph, self.clock));
                match failed.get(&first).copied() {
                    None => self.forget(id),
                    Some(true) => {}
                    Some(false) if supersedes_success(&self.model, id, &mut successes) => {
                        failed.insert(first, true);
                    }
                    Some(false) => self.forget_graph_run(&graph, first),
                }
            }
        }
    }

    /// Whether a run must stay in the history, because its dependency graph is unfinished or a
    /// client is waiting for its result.
    fn is_needed(&self, id: RunId, run: &Run) -> bool {
        self.model.state.run(run.graph(id)).is_some_and(|first| first.open)
            || self.watched.has(run.batch(id))
            || self.workspaces.is_bound(run.graph(id))
    }

    /// Drops all steps of a failed dependency graph run, and marks its scheduled time as not run,
    /// so that a backfill repeats it.
    fn forget_graph_run(&mut self, graph: &Graph, first: RunId) {
        let steps: Vec<RunId> = graph
            .jobs
            .iter()
            .flat_map(|job| self.model.index.step_runs(&self.model.state, job, first))
            .collect();
        let is_needed = |id: &RunId| {
            self.model
                .state
                .run(*id)
                .is_some_and(|run| run.ending().is_none() || self.is_needed(*id, &run))
        };
        if steps.iter().any(is_needed) {
            return;
        }

        let is_dismissed =
            steps.iter().filter_map(|id| self.model.state.run(*id)).any(|it| it.is_dismissed);
        if !is_dismissed
            && let Some(run) =
                self.model.state.run(first).filter(|run| run.ending() == Some(Ending::Succeeded))
            && let Some((after, mut record)) = run.after.zip(self.model.state.job(&run.job))
        {
            record.mark_missing(Span { after, until: run.scheduled });
            self.record(Change::Job(run.job.clone(), record));
        }
        steps.into_iter().for_each(|step| self.forget(step));
    }

    /// Drops a run with its output.
    pub(super) fn forget(&mut self, run: RunId) {
        // The change marks the time of a failed run as missing, but a dismissed one counts as done.
        let dismissed =
            self.model.state.run(run).filter(|it| it.is_dismissed && it.after.is_some());
        let before =
            dismissed.and_then(|it| Some((it.job.clone(), self.model.state.job(&it.job)?)));

        self.discard(run);
        self.record(Change::Forget(run));
        if let Some((job, record)) = before {
            self.record(Change::Job(job, record));
        }
    }
}
