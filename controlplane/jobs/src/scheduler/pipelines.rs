//! Advances the runs of pipelines: starts and skips their steps, ends, cancels and repeats them.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use documents::schedule::JobName;
use jiff::Timestamp;

use super::pipeline_run::{NextSteps, PipelineRun};
use super::{RequestError, Scheduler};
use crate::state::{Cause, Change, Ending, GraphRef, PipelineRecord, Run, RunId, State};
use crate::tasks::TaskError;

/// Above this number of steps, a dependency graph's run history is trimmed only when a run of the
/// whole graph ends, because trimming reads all steps.
const LARGE_GRAPH: usize = 100;
/// The status message of a step that ends because its pipeline was cancelled.
pub(super) const PIPELINE_CANCELLED: &str = "its pipeline was cancelled";

/// The progress of unfinished runs of dependency graphs, each identified by its root job's run.
#[derive(Debug, Default)]
pub(super) struct GraphProgress {
    /// The jobs that have ended, but whose dependents have not been started or skipped yet.
    ended: BTreeMap<RunId, BTreeSet<JobName>>,
    /// The runs in which every step's trigger rule has been evaluated once. Afterwards, only the
    /// direct dependents of an ended step need evaluation.
    followed: HashSet<RunId>,
}

impl GraphProgress {
    pub(super) fn step_ended(&mut self, first: RunId, job: JobName) {
        self.ended.entry(first).or_default().insert(job);
    }

    /// Makes the next evaluation of a run read all its steps.
    pub(super) fn forget(&mut self, first: RunId) {
        self.followed.remove(&first);
    }

    /// Evaluates all unfinished runs again, since a step that one waits for may have been deleted.
    pub(super) fn review(&mut self, state: &State) {
        self.followed.clear();
        for (first, _) in
            state.unpacked_runs().filter(|(_, run)| run.open && run.ending().is_some())
        {
            self.ended.entry(first).or_default();
        }
    }
}

/// The change that edits the record of the pipeline whose first run is `first`.
pub(super) fn edit_pipeline(
    state: &State,
    first: RunId,
    edit: impl FnOnce(&mut PipelineRecord),
) -> Option<Change> {
    let mut run = state.run(first)?.into_owned();
    let pipeline = run.pipeline.get_or_insert_default();
    pipeline.graph = pipeline.graph.take().map(|_| GraphRef::SameAs(first));
    edit(pipeline);
    Some(Change::Run(first, run.into()))
}

/// The change that notes in a pipeline's record that a running step is deleted.
pub(super) fn interrupt_step(state: &State, run: &Run) -> Option<Change> {
    let Cause::After(first) = run.cause else { return None };
    state.run(first)?.pipeline.as_ref().filter(|it| !it.interrupted.contains(&run.job))?;
    edit_pipeline(state, first, |it| it.interrupted.push(run.job.clone()))
}

impl Scheduler {
    /// While a member runs a release without records of pipelines, new runs follow the documents, as
    /// they would if that member took over.
    pub fn set_old_members(&mut self, has_old_members: bool) {
        self.model.has_old_members = has_old_members;
    }

    /// Starts or skips the dependents of all steps that have ended. Returns the jobs whose run
    /// history is trimmed only when their whole dependency graph run ends.
    pub(super) fn follow_graphs(&mut self, now: Timestamp) -> BTreeSet<JobName> {
        let mut trimmed_later = BTreeSet::new();
        while let Some((first, ended)) = self.graph_progress.ended.pop_first() {
            let Some(root) = self.model.state.run(first).filter(|run| run.open) else { continue };
            let (scheduled, cause) = (root.scheduled, Cause::After(first));
            let is_followed = !self.graph_progress.followed.insert(first);
            let pipeline =
                if is_followed { self.model.pipeline(first) } else { self.usable_pipeline(first) };
            let Some(pipeline) = pipeline else {
                self.close_pipeline(first, now);
                continue;
            };
            // A run that has never begun has nothing to clean up.
            if pipeline.root.is_pipeline_cancelled()
                && pipeline.all_runs().all(|(_, it)| it.tries.is_none())
            {
                if !pipeline.has_active_runs() {
                    self.close_pipeline(first, now);
                }
                continue;
            }
            let next = is_followed.then(|| pipeline.next_after(ended.iter())).flatten();
            let NextSteps { starts, left_out, is_done } =
                next.unwrap_or_else(|| pipeline.next_steps());
            if pipeline.graph.jobs.len() > LARGE_GRAPH {
                trimmed_later.extend(ended);
            }
            for (job, ending, reason) in left_out {
                let (run, open, part, after) = (self.model.state.next_run(), false, None, None);
                self.record(Change::Create { run, job, scheduled, cause, open, part, after });
                self.finish(run, ending, reason, now);
            }
            starts.iter().for_each(|job| _ = self.create(job, scheduled, None, cause, now));
            if is_done {
                self.close_pipeline(first, now);
            }
        }
        trimmed_later
    }

    /// The pipeline to advance. A run with a deleted step that has not ended first switches to
    /// the graph of the documents, since a deleted job never starts.
    fn usable_pipeline(&mut self, first: RunId) -> Option<PipelineRun<'_>> {
        let pipeline = self.model.pipeline(first)?;
        let has_ended = |job: &JobName| pipeline.tally(job).has_ended();
        if pipeline.graph.jobs.iter().any(|job| !self.model.jobs.contains(job) && !has_ended(job)) {
            let old = pipeline.graph.clone();
            let shape = self.model.graphs.of_job(&pipeline.root.job)?.continuing(&old, has_ended);
            let added = shape.steps.iter().filter(|step| old.step(&step.job).is_none());
            let added: HashSet<u32> = added.map(|step| step.action).collect();
            self.record(edit_pipeline(&self.model.state, first, |it| {
                it.interrupted
                    .retain(|job| old.step(job).is_none_or(|step| !added.contains(&step.action)));
                it.graph = Some(GraphRef::Shape(shape.into()));
            })?);
            self.remove_deleted(old.jobs.clone());
        }
        self.model.pipeline(first)
    }

    /// Records the end of a pipeline's run, which starts no further step.
    pub(super) fn close_pipeline(&mut self, first: RunId, now: Timestamp) {
        let ended = self
            .model
            .pipeline(first)
            .filter(|it| !it.has_active_runs())
            .map(|it| (it.end(now), it.graph));
        self.record(Change::Open(first, false));
        let Some((end, graph)) = ended else { return };
        if !self.model.has_old_members
            && let Some(change) =
                edit_pipeline(&self.model.state, first, |it| it.end = Some(end.clone()))
        {
            self.record(change);
        }
        match end.ending {
            Ending::Succeeded => self.alert_graph_success(first, now),
            Ending::Failed => self.alert_graph_failure(first, end.detail, now),
            _ => {}
        }
        self.release_workspace(first);
        self.trim(&graph.jobs);
        self.remove_deleted(graph.jobs.clone());
    }

    /// Cancels the pipeline's run to which a run belongs. Its clean-up steps still run. Returns the
    /// first run.
    ///
    /// # Errors
    /// When the run is unknown, or has ended with all steps.
    pub fn cancel_pipeline(&mut self, id: RunId, now: Timestamp) -> Result<RunId, RequestError> {
        // A pipeline that is between two steps has no run to stop.
        self.settle(now);
        let Some(pipeline) = self.model.pipeline(id) else {
            let run = self.model.state.run(id).map(|run| (run.job.clone(), run.graph(id)));
            let runs =
                run.map(|(job, first)| self.model.index.step_runs(&self.model.state, &job, first));
            let items = runs.into_iter().flatten().filter(|item| *item != id);
            let stopped = items.filter(|item| self.cancel(*item, now).is_ok()).count();
            return self
                .cancel(id, now)
                .or_else(|error| if stopped > 0 { Ok(()) } else { Err(error) })
                .map(|()| id);
        };
        let first = pipeline.first;
        if !pipeline.root.open {
            return Err(RequestError::PipelineEnded(first));
        }
        let steps = pipeline.graph.shape.steps.iter().filter(|step| !step.is_clean_up());
        let runs: Vec<_> = steps.flat_map(|step| pipeline.runs(&step.job)).map(|it| it.0).collect();
        if let Some(change) = edit_pipeline(&self.model.state, first, |it| it.is_cancelled = true) {
            self.record(change);
        }
        runs.into_iter().for_each(|run| self.stop(run, PIPELINE_CANCELLED.into(), now));
        Ok(first)
    }

    /// Starts a new run with the scheduled time and the parameters of the pipeline's run to which
    /// `id` belongs. Returns its first run.
    ///
    /// # Errors
    /// When the run is unknown or has not ended with all steps, or its job cannot start.
    pub fn repeat_pipeline(&mut self, id: RunId, now: Timestamp) -> Result<RunId, RequestError> {
        self.settle(now);
        if self.model.state.tasks().contains(id) {
            return self.run_again(id, now);
        }
        let first = self.model.state.run(id).ok_or(RequestError::UnknownRun(id))?.graph(id);
        let root = self.model.state.run(first).ok_or(RequestError::UnknownRun(first))?;
        let is_active = self.model.index.tally(&self.model.state, &root.job, first).active > 0
            || self.model.pipeline(first).is_some_and(|it| it.has_active_runs());
        if root.open || is_active {
            return Err(RequestError::StillActive(first));
        }
        let (job, scheduled, parameters) =
            (root.job.clone(), root.scheduled, root.parameters.clone());
        if root.task.is_some() {
            return Err(TaskError::Deleted(first).into());
        }
        self.request_run(&job, &parameters, scheduled, now)
    }
}
