//! The replicated state of jobs and their runs, and the queries on it.
//!
//! The state depends only on committed changes: the same changes in the same order give the same state on
//! each node and after each restart. The scheduler makes all decisions.

mod apply;
mod change;
pub(super) mod instant;
mod packed_run;
mod pipeline;
mod run;
mod runs;
mod uptime;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

pub use self::change::Change;
pub use self::pipeline::PipelineRecord;
use self::pipeline::StoredShapes;
pub(super) use self::pipeline::{GraphRef, GraphShape, PipelineEnd, StepShape};
pub(super) use self::run::KEPT_CHECKS;
pub use self::run::{
    AttemptHistory, Cause, Destination, Ending, FencingToken, Part, Phase, Run, RunId, Wait,
    WorkerId,
};
use self::runs::Runs;
pub(crate) use self::uptime::Uptime;
use documents::packed_map::PackedMap;
use documents::schedule::JobName;

use super::FastMap;
use super::disk_budget::DiskLimits;
pub use super::job_record::{DroppedRun, JobRecord, JobRuns};
use super::notifications::Notifications;
use super::run_result::OutputBudget;
use super::submissions::{Submission, Submissions};
use super::tasks::{TaskChange, Tasks};

/// The memory of a job's lists of runs, with its name and its entry in their table.
const JOB_RUNS_BYTES: usize = 180;

/// The jobs and their runs. Clones share the records of jobs and runs, and copy them on write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// Records of jobs by their names.
    jobs: PackedMap,
    /// The jobs whose records have [`JobRecord::absent_hours`].
    absent: BTreeSet<JobName>,
    /// The jobs whose records have [`DroppedRun::starved`].
    starved: BTreeSet<JobName>,
    /// The active and ended runs of each job that has any.
    job_runs: FastMap<JobName, Arc<JobRuns>>,
    runs: Runs,
    last_run: RunId,
    last_token: FencingToken,
    documents: u64,
    drained: BTreeSet<WorkerId>,
    /// The workers that are cordoned rather than drained: they get no new attempts, but finish
    /// their running ones. A subset of `drained`.
    cordoned: BTreeSet<WorkerId>,
    outputs: OutputBudget,
    lists: OutputBudget,
    notifications: Notifications,
    submissions: Submissions,
    tasks: Tasks,
    uptime: Uptime,
    disk_limits: DiskLimits,
}

impl Default for State {
    fn default() -> Self {
        Self {
            jobs: PackedMap::default(),
            absent: BTreeSet::new(),
            starved: BTreeSet::new(),
            job_runs: FastMap::default(),
            runs: Runs::default(),
            last_run: RunId(0),
            last_token: FencingToken(0),
            documents: 0,
            drained: BTreeSet::new(),
            cordoned: BTreeSet::new(),
            outputs: OutputBudget::default(),
            lists: OutputBudget::default(),
            notifications: Notifications::default(),
            submissions: Submissions::default(),
            tasks: Tasks::default(),
            uptime: Uptime::default(),
            disk_limits: DiskLimits::default(),
        }
    }
}

impl State {
    /// The record of a job.
    #[must_use]
    pub fn job(&self, name: &str) -> Option<JobRecord> {
        self.jobs.get(name).and_then(JobRecord::unpack)
    }

    /// The runs of a job; empty for an unknown job.
    #[must_use]
    pub fn runs_of(&self, job: &str) -> &JobRuns {
        self.job_runs.get(job).map_or(JobRuns::NONE, |runs| &**runs)
    }

    /// The names of all jobs.
    pub fn jobs(&self) -> impl Iterator<Item = &str> {
        self.jobs.iter().map(|(name, _)| name)
    }

    /// Whether a job only keeps its state, since its document is gone without a deletion.
    pub(crate) fn is_absent(&self, job: &str) -> bool {
        self.absent.contains(job)
    }

    /// The names of the [absent](Self::is_absent) jobs.
    pub(crate) fn absent_jobs(&self) -> impl Iterator<Item = &JobName> {
        self.absent.iter()
    }

    /// The jobs that have dropped a run for lack of capacity, and have not succeeded since.
    pub(crate) fn starved_jobs(&self) -> &BTreeSet<JobName> {
        &self.starved
    }

    pub(crate) fn absent_count(&self) -> usize {
        self.absent.len()
    }

    /// The number of jobs, including the absent ones.
    #[must_use]
    pub fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// The run with this ID.
    #[must_use]
    pub fn run(&self, run: RunId) -> Option<Cow<'_, Run>> {
        self.runs.get(run)
    }

    /// Like [`Self::run`], for a run that is known to be among [`Self::unpacked_runs`].
    pub(crate) fn unpacked_run(&self, run: RunId) -> Option<&Run> {
        self.runs.get_unpacked(run)
    }

    pub(crate) fn has_run(&self, run: RunId) -> bool {
        self.runs.contains(run)
    }

    /// The memory that must stay free so that all unfinished runs other than tasks can be cancelled.
    pub(crate) fn needed_for_cancel(&self) -> usize {
        self.runs.needed_for_cancel()
    }

    /// The approximate memory of all runs, with their stored output.
    pub(crate) fn history_bytes(&self) -> usize {
        let results = self.outputs.bytes() + self.lists.bytes();
        self.runs.bytes() + results + self.job_runs.len() * JOB_RUNS_BYTES
    }

    /// Whether a run, or the first run of its graph, belongs to a backfill.
    pub(crate) fn belongs_to_backfill(&self, id: RunId, run: &Run) -> bool {
        match run.cause {
            Cause::After(_) => {
                self.run(run.graph(id)).is_some_and(|it| it.cause == Cause::Backfill)
            }
            cause => cause == Cause::Backfill,
        }
    }

    /// Like [`Self::belongs_to_backfill`], for a run that the caller has not looked up.
    pub(crate) fn is_backfill(&self, id: RunId) -> bool {
        self.run(id).is_some_and(|run| self.belongs_to_backfill(id, &run))
    }

    /// Like [`Self::run`], but also finds a waiting or failed task that is no run at present.
    #[must_use]
    pub fn run_or_task(&self, id: RunId) -> Option<Cow<'_, Run>> {
        self.run(id).or_else(|| self.tasks.parked(id).map(Cow::Owned))
    }

    pub(super) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    pub(super) fn into_tasks(self) -> Tasks {
        self.tasks
    }

    /// The periods in which a scheduler has run, as they were last stored.
    pub(crate) fn uptime(&self) -> &Uptime {
        &self.uptime
    }

    /// The room that the members' disks have for tasks, as it was last stored.
    pub(crate) fn disk_limits(&self) -> &DiskLimits {
        &self.disk_limits
    }

    /// The jobs whose names follow `name`, with their records.
    pub(crate) fn records_after(&self, name: &str) -> impl Iterator<Item = (&str, JobRecord)> {
        self.jobs.iter_after(name).filter_map(|(name, job)| Some((name, JobRecord::unpack(job)?)))
    }

    /// All runs, the oldest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = (RunId, Cow<'_, Run>)> {
        self.runs_in(RunId(0)..RunId(u64::MAX))
    }

    /// The runs with numbers in a range, the oldest first.
    pub(super) fn runs_in(
        &self,
        range: Range<RunId>,
    ) -> impl DoubleEndedIterator<Item = (RunId, Cow<'_, Run>)> {
        self.runs.range(range)
    }

    /// The active runs, steps, items, tasks, lost attempts and open failures of backfills, and few
    /// others, the oldest first. Unlike [`Self::runs`], they do not grow with the number of jobs.
    pub(super) fn unpacked_runs(&self) -> impl Iterator<Item = (RunId, &Run)> {
        self.runs.unpacked()
    }

    /// The undelivered notifications, and the alerts of jobs.
    #[must_use]
    pub fn notifications(&self) -> &Notifications {
        &self.notifications
    }

    /// The request that carried an idempotency key.
    pub(super) fn submission(&self, key: &str) -> Option<&Submission> {
        self.submissions.get(key)
    }

    /// The ID for the next run.
    #[must_use]
    pub fn next_run(&self) -> RunId {
        RunId(self.last_run.0 + 1)
    }

    /// The fencing token for the next attempt.
    #[must_use]
    pub fn next_token(&self) -> FencingToken {
        FencingToken(self.last_token.0 + 1)
    }

    /// Returns the change that raises all future fencing tokens above `floor`.
    pub(super) fn skip_tokens(&self, floor: FencingToken) -> Change {
        Change::Counters(self.last_run, self.last_token.max(floor))
    }

    /// Returns the change that raises the numbers of all future runs above `floor`.
    pub(super) fn skip_runs(&self, floor: RunId) -> Change {
        Change::Counters(self.last_run.max(floor), self.last_token)
    }

    /// The names of the paused jobs.
    pub(super) fn paused(&self) -> BTreeSet<JobName> {
        let paused = self
            .jobs
            .iter()
            .filter(|(_, job)| JobRecord::unpack(job).is_some_and(|job| job.paused));
        paused.map(|(name, _)| name.into()).collect()
    }

    /// The revision of the configuration that the jobs come from.
    #[must_use]
    pub fn documents(&self) -> u64 {
        self.documents
    }

    /// The workers that get no new attempts, because they are drained or cordoned.
    #[must_use]
    pub fn drained(&self) -> &BTreeSet<WorkerId> {
        &self.drained
    }

    /// Whether a worker that gets no new attempts is cordoned rather than drained.
    #[must_use]
    pub fn is_cordoned(&self, worker: WorkerId) -> bool {
        self.cordoned.contains(&worker)
    }

    /// A copy that is only good for [`Self::snapshot`]. It lacks the indexes, which take most of the
    /// time of a clone.
    pub(super) fn clone_for_snapshot(&self) -> Self {
        Self {
            jobs: self.jobs.clone(),
            absent: BTreeSet::new(),
            starved: BTreeSet::new(),
            job_runs: FastMap::default(),
            runs: self.runs.clone(),
            last_run: self.last_run,
            last_token: self.last_token,
            documents: self.documents,
            drained: self.drained.clone(),
            cordoned: self.cordoned.clone(),
            outputs: OutputBudget::default(),
            lists: OutputBudget::default(),
            notifications: self.notifications.clone(),
            submissions: self.submissions.clone(),
            tasks: self.tasks.clone(),
            uptime: self.uptime.clone(),
            disk_limits: self.disk_limits.clone(),
        }
    }

    /// The changes that rebuild this state from an empty one.
    pub fn snapshot(&self) -> impl Iterator<Item = Change> {
        let tasks = self.tasks.snapshot().map(|rows| Change::Task(TaskChange::Add { rows }));
        self.snapshot_without_tasks().chain(tasks)
    }

    /// The part of [`Self::snapshot`] that is stored as JSON.
    pub(super) fn snapshot_without_tasks(&self) -> impl Iterator<Item = Change> {
        let counters = [Change::Counters(self.last_run, self.last_token)].into_iter();
        let documents = (self.documents > 0).then_some(Change::Documents(self.documents));
        let drained = self.drained.iter().map(|worker| Change::Drain(*worker, true));
        let counters = counters.chain(documents).chain(drained);
        let counters = counters.chain(self.cordoned.iter().copied().map(Change::Cordon));
        // Jobs precede runs, because a run is added to the lists of an existing job only.
        let jobs = self.jobs.iter();
        let jobs =
            jobs.filter_map(|(name, job)| Some(Change::Job(name.into(), JobRecord::unpack(job)?)));
        let mut shapes = StoredShapes::default();
        let runs = self
            .runs()
            .map(move |(id, run)| Change::Run(id, shapes.deduplicate(id, run.into_owned()).into()));
        let notifications = self.notifications.snapshot().map(Change::Notification);
        let submissions = self.submissions.iter().cloned().map(Change::Submission);
        let restored = self.tasks.restored.clone().map(TaskChange::Restored).map(Change::Task);
        let uptime = (self.uptime != Uptime::default()).then(|| self.uptime.to_change());
        let disk_limits = self.disk_limits.change_from(&DiskLimits::default());

        let all = counters.chain(uptime).chain(disk_limits).chain(jobs).chain(runs);
        all.chain(notifications).chain(submissions).chain(restored)
    }
}
