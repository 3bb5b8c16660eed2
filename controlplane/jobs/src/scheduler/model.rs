//! What every decision reads: the state, the documents, and what is derived from them.
//!
//! The parts of the scheduler borrow it. Only `Scheduler::record` changes the state and its index.

use std::sync::Arc;
use std::time::Duration;

use documents::job_index::Jobs;
use documents::schedule::{Expression, Job, JobName, JobSpec, Webhook};
use documents::suggest::hint;

use super::graphs::Graphs;
use super::pipeline_run::PipelineRun;
use super::request_error::{RequestError, UnknownJob};
use super::run_index::RunIndex;
use super::spec_cache::{KnownJob, SharedKnownJobs};
use crate::state::{Cause, Phase, RunId, State, Uptime};

/// Maximum number of names searched for a spelling suggestion.
const MAX_HINT_CANDIDATES: usize = 100_000;

pub(super) struct Model {
    pub(super) state: State,
    pub(super) index: RunIndex,
    /// The record in `state`, continued up to the present.
    pub(super) uptime: Uptime,
    pub(super) jobs: Jobs,
    pub(super) known: SharedKnownJobs,
    pub(super) graphs: Graphs,
    /// Whether a member runs a release that would drop the records of pipelines.
    pub(super) has_old_members: bool,
}

impl Model {
    /// A model without documents.
    pub(super) fn new(state: State) -> Self {
        let (jobs, known, graphs) = Default::default();
        let index = RunIndex::new(&state);
        let uptime = state.uptime().clone();
        Self { index, uptime, state, jobs, known, graphs, has_old_members: false }
    }

    /// The parsed job, from the cache if possible.
    pub(super) fn known(&self, name: &str) -> Option<Arc<KnownJob>> {
        if let Some(job) = self.known.borrow_mut().get(name) {
            return Some(job);
        }
        let job = Arc::new(self.read(name)?);
        self.known.borrow_mut().insert(&job);
        Some(job)
    }

    /// Parses a job without caching it, for scans of all jobs.
    pub(super) fn read(&self, name: &str) -> Option<KnownJob> {
        let spec = self.jobs.get(name)?;
        let since = self.state.job(name).map(|job| job.since).unwrap_or_default();
        let job = Job { name, zone: &spec.zone, since };
        let schedule = spec.schedule.as_ref().and_then(|text| Expression::parse(text, job).ok());
        let schedule = schedule.map(|read| read.schedule);
        Some(KnownJob::new(spec, schedule))
    }

    /// The canonical name of an existing job.
    pub(super) fn name(&self, job: &str) -> Result<JobName, UnknownJob> {
        let job = job.strip_prefix("default/").unwrap_or(job);
        if self.jobs.contains(job) {
            return Ok(job.into());
        }
        if self.state.is_absent(job) {
            let hint = " in the configuration; its state is kept until it returns".into();
            return Err(UnknownJob { name: job.into(), hint });
        }
        let names = self.jobs.names().take(MAX_HINT_CANDIDATES);
        Err(UnknownJob { name: job.into(), hint: hint(job, names) })
    }

    pub(super) fn ensure_pool(&self, job: &JobName) -> Result<(), RequestError> {
        let pool = self.known(job).and_then(|known| known.spec.active.pool.clone());
        match pool.filter(|pool| !self.jobs.context().pools.contains_key(pool)) {
            Some(pool) => Err(RequestError::MissingPool { job: job.clone(), pool }),
            None => Ok(()),
        }
    }

    pub(super) fn waits(&self, id: RunId) -> bool {
        self.state.run(id).is_some_and(|run| matches!(run.phase, Phase::Waiting(_)))
    }

    /// The pipeline's run to which a run belongs.
    pub(super) fn pipeline(&self, id: RunId) -> Option<PipelineRun<'_>> {
        PipelineRun::of(&self.state, &self.index, &self.graphs, id)
    }

    /// The active runs that `withItems` or `everyNode` created together with `id`, or only `id`
    /// itself.
    pub(super) fn batch(&self, id: RunId) -> Vec<RunId> {
        let Some(run) = self.state.run(id) else { return Vec::new() };
        let first = run.batch(id);
        let is_same =
            |other: &RunId| self.state.run(*other).is_some_and(|it| it.batch(*other) == first);
        // The runs of a batch have consecutive IDs.
        let active = self.state.runs_of(&run.job).active.range(first..).copied();
        active.take_while(is_same).collect()
    }

    /// The root job of the dependency graph that `job` belongs to, whose schedule starts the graph.
    pub(super) fn first_job_of(&self, job: &JobName) -> Option<Arc<KnownJob>> {
        let upstream = |known: &Arc<KnownJob>| self.known(known.spec.depends_on.first()?);
        std::iter::successors(self.known(job), upstream).last()
    }

    /// Returns the webhooks to notify for a job: its own, else those of the root job of the run's
    /// graph, else the namespace defaults.
    pub(super) fn webhooks(&self, job: &str, run: Option<RunId>) -> Vec<Webhook> {
        let own = |job: &str| self.known(job)?.spec.alerts.notify.clone();
        let of_graph = || match self.state.run(run?)?.cause {
            Cause::After(first) => own(&self.state.run(first)?.job),
            _ => None,
        };
        let of_namespace = || Some(self.jobs.context().defaults(job)?.notify.clone());
        own(job).or_else(of_graph).or_else(of_namespace).unwrap_or_default()
    }

    /// The `keepRunsFor` of a job or of its namespace.
    pub(super) fn retention(&self, spec: &JobSpec) -> Option<Duration> {
        spec.keep_runs_for.or_else(|| self.jobs.context().defaults(&spec.name)?.keep_runs_for)
    }
}
