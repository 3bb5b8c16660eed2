//! Cancels all runs of a job, or all runs of its backfills, with one request.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::Scheduler;
use super::history::{OldestSuccesses, supersedes_success};
use super::missed::is_new;
use super::model::Model;
use super::open_failures::repeats_failure;
use super::pipelines::edit_pipeline;
use super::request_error::UnknownJob;
use crate::state::{Cause, Change, RunId};

/// The status message of a run that `backfill --cancel` has ended. The next backfill recognizes
/// such runs by this stored text, and repeats them.
pub(super) const BACKFILL_CANCELLED: &str = "its backfill was cancelled";

/// Whether the pipeline of a run was cancelled before all its steps started.
pub(super) fn is_graph_cut_short(model: &Model, id: RunId) -> bool {
    model.pipeline(id).is_some_and(|pipeline| {
        (!pipeline.root.open || pipeline.root.is_pipeline_cancelled())
            && pipeline.graph.jobs.iter().any(|step| pipeline.tally(step).total() == 0)
    })
}

impl Scheduler {
    /// Cancels the active runs of a job the later steps of their graphs, and its waiting tasks.
    /// Returns these runs.
    ///
    /// # Errors
    /// When there is no such job.
    pub fn cancel_all(
        &mut self,
        job: &str,
        only_backfills: bool,
        now: Timestamp,
    ) -> Result<Vec<RunId>, UnknownJob> {
        let job = self.model.name(job)?;
        // A graph run that is between two steps has no run to record the cancellation in.
        self.settle(now);
        let mut steps = self.model.graphs.steps_of(&job).to_vec();
        // Unfinished runs may have kept steps that the documents no longer have in this graph.
        let open = self
            .model
            .state
            .runs_of(&job)
            .all()
            .filter_map(|id| self.model.state.unpacked_run(id).filter(|it| it.open));
        let (mut shapes, mut seen) = (BTreeSet::new(), BTreeSet::from_iter(steps.clone()));
        for shape in open.filter_map(|run| run.shape()).filter(|shape| shapes.insert(shape.id)) {
            steps.extend(
                shape.steps.iter().map(|it| it.job.clone()).filter(|it| seen.insert(it.clone())),
            );
        }
        let mut runs = Vec::new();
        let (mut firsts, mut started) = (BTreeSet::new(), BTreeSet::new());
        for id in steps.iter().flat_map(|step| self.model.state.runs_of(step).all()) {
            let Some(run) = self.model.state.run(id) else { continue };
            let first = run.graph(id);
            let cause = self.model.state.run(first).map_or(run.cause, |first| first.cause);
            let is_own = run.job == job || matches!(run.cause, Cause::After(_));
            if !is_own || only_backfills && cause != Cause::Backfill {
                continue;
            }
            // A job in the middle of a graph leaves the other steps to their trigger rules.
            firsts.extend((run.open && run.job == job).then_some(first));
            started.extend((cause != Cause::Backfill || !is_new(&run)).then_some(first));
            runs.extend(run.ending().is_none().then_some((id, first)));
        }
        for first in firsts {
            self.record(Change::Open(first, false));
            if !self.model.has_old_members
                && let Some(change) =
                    edit_pipeline(&self.model.state, first, |it| it.is_cancelled = true)
            {
                self.record(change);
            }
        }
        let mut successes = OldestSuccesses::new();
        for (id, first) in &runs {
            let has_started = started.contains(first);
            if has_started && !only_backfills {
                self.stop(*id, "cancelled on request".into(), now);
            } else if has_started
                || repeats_failure(&self.model, *id)
                || supersedes_success(&self.model, *id, &mut successes)
            {
                self.stop(*id, BACKFILL_CANCELLED.into(), now);
            } else {
                // Without a trace in the history, the next backfill starts this instant again.
                self.record(Change::Forget(*id));
            }
        }
        self.has_changed(&job);
        self.ended_jobs.extend(steps.iter().cloned());
        self.remove_deleted(steps);
        let tasks = self.model.state.tasks().of(&job).filter(|_| !only_backfills);
        let tasks: Vec<RunId> = tasks.into_iter().flat_map(|tasks| tasks.waiting()).collect();
        self.delete_tasks(&job, &tasks, now);
        Ok(runs.into_iter().map(|(id, _)| id).chain(tasks).collect())
    }
}
