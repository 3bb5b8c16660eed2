//! What is known of jobs and their runs.
//!
//! Owns nothing but what committed changes say: the same changes in the same order make the same
//! state on each node and after each restart. Decides nothing.
//!
//! ```text
//!             Launch (a new token)          End
//! Waiting <------------------------> Running ----> Ended --Forget--> gone
//!    ^  \____________ Retry ____________/             |
//!    |________________________ Retry ________________/   (asked for once more)
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeBounds;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::finished_spans::{FinishedSpans, Span};
pub use super::job_record::{DroppedRun, JobRecord, JobRuns};
use super::notifications::{NotificationChange, Notifications};
use super::run_result::{OutputBudget, RunResult};
use super::submissions::{Submission, Submissions};
use crate::packed_map::PackedMap;
use crate::schedule::{JobName, Outcome, Variables};

/// A run by its number, which people use, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunId(pub u64);

/// Names one try of a run. A later try has a higher one, so that who has seen it can refuse what an
/// earlier one still does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FencingToken(pub u64);

/// Who runs tries: a node by its number in the cluster, or 0 for one that is alone.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct WorkerId(pub u64);

impl std::fmt::Display for WorkerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            0 => f.write_str("this node"),
            worker if self.is_light() => write!(f, "worker {worker}"),
            node => write!(f, "node {node}"),
        }
    }
}

/// Where a try was sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Destination {
    /// To whom.
    pub worker: WorkerId,
    /// A number that the worker has drawn at its start: with another one, it has begun anew since.
    pub session: u64,
}

/// One of the runs that a job with items has at an instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Part {
    /// The first of these runs.
    pub first: RunId,
    /// Its place among them, from 0.
    pub index: u32,
    /// What it is about.
    pub item: String,
}

/// Why there is a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    /// The schedule.
    Schedule,
    /// Somebody has asked for it.
    Request,
    /// Somebody has asked for the runs of a range.
    Backfill,
    /// Others have ended, in the graph of this first run.
    After(RunId),
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Ending {
    /// As it should.
    Succeeded,
    /// It did not do what it should.
    Failed,
    /// It took too long.
    TimedOut,
    /// Somebody has ended it, or the next run has.
    Cancelled,
    /// The node died meanwhile, and it must not run twice.
    Unknown,
    /// It has not run, since others have not ended as its trigger rule wants.
    Skipped,
    /// It has not run, since others have failed.
    UpstreamFailed,
}

/// Where a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// Not before this instant.
    Waiting(#[serde(with = "instant")] Timestamp),
    /// Its latest try may be running.
    Running,
    /// It is over since this instant.
    Ended(Ending, #[serde(with = "instant")] Timestamp),
}

/// A run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Run {
    /// Whose.
    pub job: JobName,
    /// The instant that names it.
    #[serde(with = "instant")]
    pub scheduled: Timestamp,
    /// Why there is one.
    pub cause: Cause,
    /// See [`Phase`].
    pub phase: Phase,
    /// The token of the latest try.
    pub token: Option<FencingToken>,
    /// When the first and the latest try began.
    pub tries: Option<Tries>,
    /// Tries that have failed.
    pub failures: u32,
    /// It is to end, and not to run again.
    pub cancelled: bool,
    /// Others that depend on it have not all ended.
    pub open: bool,
    /// What there is to say of its latest try.
    pub detail: String,
    /// Who has run its tries, the first one first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<WorkerId>,
    /// See [`Destination::session`]; of the latest try.
    #[serde(default)]
    pub session: u64,
    /// Which of several runs it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<Part>,
    /// Since when no other instant of the schedule was before its own; none for a run that the schedule does
    /// not have.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_instant")]
    pub after: Option<Timestamp>,
    /// The parameters that the request has set. Only the first run of a batch has them.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub parameters: Variables,
    /// The values and the end of the output, once the run has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Box<RunResult>>,
}

/// The times of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Tries {
    /// How many there were.
    pub count: u32,
    /// When the first began.
    #[serde(with = "instant")]
    pub first: Timestamp,
    /// When the latest began.
    #[serde(with = "instant")]
    pub latest: Timestamp,
}

/// A step from one state to the next, as it is stored. What it names and is not there changes
/// nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    /// A job is known, or has another schedule: what is due after this instant counts.
    Schedule {
        /// Which.
        job: JobName,
        /// From when on.
        #[serde(with = "instant")]
        since: Timestamp,
        /// See [`JobRecord::expression`].
        expression: u32,
    },
    /// A job is no more, nor are its runs.
    Remove(JobName),
    /// Nothing of a job is due until it is resumed.
    Pause(JobName),
    /// It goes on.
    Resume(JobName),
    /// Runs until an instant never start.
    Drop(JobName, DroppedRun),
    /// There is a run.
    Create {
        /// Its number, higher than all before.
        run: RunId,
        /// Whose.
        job: JobName,
        /// The instant that names it.
        #[serde(with = "instant")]
        scheduled: Timestamp,
        /// Why.
        cause: Cause,
        /// Whether others depend on it.
        open: bool,
        /// Which of several runs it is.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        part: Option<Part>,
        /// See [`Run::after`]; a run that is due by the schedule does without it.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "optional_instant")]
        after: Option<Timestamp>,
    },
    /// A try of it may begin once this is on the disk: the intent.
    Launch {
        /// Which.
        run: RunId,
        /// Higher than all before.
        token: FencingToken,
        /// When.
        #[serde(with = "instant")]
        at: Timestamp,
        /// Where it goes.
        #[serde(default)]
        to: Destination,
    },
    /// A try is over, and there is going to be another.
    Retry {
        /// Which.
        run: RunId,
        /// Not before.
        #[serde(with = "instant")]
        at: Timestamp,
        /// Failures that count, with this one.
        failures: u32,
        /// What happened.
        detail: String,
    },
    /// It is to end.
    Cancel(RunId, String),
    /// It is over.
    End {
        /// Which.
        run: RunId,
        /// How.
        ending: Ending,
        /// When.
        #[serde(with = "instant")]
        at: Timestamp,
        /// What there is to say.
        detail: String,
        /// See [`Run::result`]. Earlier releases ignore it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        result: Option<Box<RunResult>>,
    },
    /// Sets [`Run::parameters`]. Needs feature level 1.
    Parameters(RunId, Variables),
    /// Changes the notifications. Needs feature level 1.
    Notification(NotificationChange),
    /// Remembers an idempotency key. Needs feature level 1.
    Submission(Submission),
    /// Whether others that depend on it have something to do.
    Open(RunId, bool),
    /// Nobody wants to know of it any more.
    Forget(RunId),
    /// The jobs are those of this revision of the configuration.
    Documents(u64),
    /// Nothing begins on a worker any more, or it does again.
    Drain(WorkerId, bool),
    /// Closes a worker like `Drain`, but its attempts were left to finish. Needs feature level 1.
    Cordon(WorkerId),
    /// What a log that was made shorter begins with: the highest numbers so far,
    Counters(RunId, FencingToken),
    /// its jobs,
    Job(JobName, JobRecord),
    /// and their runs.
    Run(RunId, Run),
}

impl Change {
    /// The run that it is about.
    pub(super) fn run(&self) -> Option<RunId> {
        match self {
            Self::Create { run, .. }
            | Self::Launch { run, .. }
            | Self::Retry { run, .. }
            | Self::End { run, .. }
            | Self::Cancel(run, _)
            | Self::Open(run, _)
            | Self::Parameters(run, _)
            | Self::Forget(run)
            | Self::Run(run, _) => Some(*run),
            _ => None,
        }
    }

    /// The job that it is about, if it names one.
    fn job(&self) -> Option<&JobName> {
        match self {
            Self::Schedule { job, .. }
            | Self::Create { job, .. }
            | Self::Pause(job)
            | Self::Resume(job)
            | Self::Drop(job, _)
            | Self::Job(job, _) => Some(job),
            _ => None,
        }
    }
}

/// See the module's text. Copies share the records of jobs and runs until one of them changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// Records of jobs by their names.
    jobs: PackedMap,
    /// The runs of jobs that have some.
    job_runs: HashMap<JobName, Arc<JobRuns>>,
    runs: BTreeMap<RunId, Arc<Run>>,
    last_run: RunId,
    last_token: FencingToken,
    documents: u64,
    drained: BTreeSet<WorkerId>,
    /// The workers in `drained` that are only cordoned.
    cordoned: BTreeSet<WorkerId>,
    outputs: OutputBudget,
    notifications: Notifications,
    submissions: Submissions,
}

impl Default for State {
    fn default() -> Self {
        Self {
            jobs: PackedMap::default(),
            job_runs: HashMap::new(),
            runs: BTreeMap::new(),
            last_run: RunId(0),
            last_token: FencingToken(0),
            documents: 0,
            drained: BTreeSet::new(),
            cordoned: BTreeSet::new(),
            outputs: OutputBudget::default(),
            notifications: Notifications::default(),
            submissions: Submissions::default(),
        }
    }
}

impl Ending {
    /// What it means to jobs that depend on the run.
    #[must_use]
    pub fn outcome(self) -> Outcome {
        match self {
            Self::Succeeded => Outcome::Success,
            Self::Skipped => Outcome::Skipped,
            Self::UpstreamFailed => Outcome::UpstreamFailed,
            Self::Failed | Self::TimedOut | Self::Cancelled | Self::Unknown => Outcome::Failed,
        }
    }
}

impl Run {
    /// One that nothing has happened to yet.
    fn new(job: JobName, scheduled: Timestamp, cause: Cause) -> Self {
        Self {
            job,
            scheduled,
            cause,
            phase: Phase::Waiting(scheduled),
            token: None,
            tries: None,
            failures: 0,
            cancelled: false,
            open: false,
            detail: String::new(),
            workers: Vec::new(),
            session: 0,
            part: None,
            after: None,
            parameters: Variables::new(),
            result: None,
        }
    }

    /// The first run of the graph that this one belongs to.
    #[must_use]
    pub fn graph(&self, own: RunId) -> RunId {
        if let Cause::After(first) = self.cause { first } else { self.batch(own) }
    }

    /// The first of the runs that its job has for the same reason, one for each item.
    #[must_use]
    pub fn batch(&self, own: RunId) -> RunId {
        self.part.as_ref().map_or(own, |part| part.first)
    }

    /// Who has, or had, its latest try.
    #[must_use]
    pub fn worker(&self) -> WorkerId {
        self.workers.last().copied().unwrap_or_default()
    }

    /// Who has, or had, a try of it, which count from 1. Tries of a node that was alone may not say.
    #[must_use]
    pub fn worker_of(&self, attempt: u32) -> WorkerId {
        let tries = self.tries.map_or(0, |tries| tries.count);
        let from_end = tries.checked_sub(attempt).map(|later| later as usize);
        let worker = from_end.and_then(|later| self.workers.iter().rev().nth(later));
        worker.copied().unwrap_or_default()
    }

    /// How it ended, if it has.
    #[must_use]
    pub fn ending(&self) -> Option<Ending> {
        if let Phase::Ended(ending, _) = self.phase { Some(ending) } else { None }
    }
}

impl State {
    /// A job.
    #[must_use]
    pub fn job(&self, name: &str) -> Option<JobRecord> {
        self.jobs.get(name).and_then(JobRecord::unpack)
    }

    /// The runs of a job; none where there is no such job.
    #[must_use]
    pub fn runs_of(&self, job: &str) -> &JobRuns {
        self.job_runs.get(job).map_or(JobRuns::NONE, |runs| &**runs)
    }

    /// The names of all jobs.
    pub fn jobs(&self) -> impl Iterator<Item = &str> {
        self.jobs.iter().map(|(name, _)| name)
    }

    /// How many jobs there are.
    #[must_use]
    pub fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// A run.
    #[must_use]
    pub fn run(&self, run: RunId) -> Option<&Run> {
        self.runs.get(&run).map(|run| &**run)
    }

    /// All runs, the oldest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = (RunId, &Run)> {
        self.runs.iter().map(|(id, run)| (*id, &**run))
    }

    /// The runs with numbers in a range, the oldest first.
    pub(super) fn runs_in(
        &self,
        range: impl RangeBounds<RunId>,
    ) -> impl DoubleEndedIterator<Item = (RunId, &Run)> {
        self.runs.range(range).map(|(id, run)| (*id, &**run))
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

    /// A number that no run has had.
    #[must_use]
    pub fn next_run(&self) -> RunId {
        RunId(self.last_run.0 + 1)
    }

    /// A token that no try has had.
    #[must_use]
    pub fn next_token(&self) -> FencingToken {
        FencingToken(self.last_token.0 + 1)
    }

    /// The change after which all new tokens are above `floor`.
    pub(super) fn skip_tokens(&self, floor: FencingToken) -> Change {
        Change::Counters(self.last_run, self.last_token.max(floor))
    }

    /// The names of the paused jobs.
    pub(super) fn paused(&self) -> BTreeSet<JobName> {
        let paused = self
            .jobs
            .iter()
            .filter(|(_, job)| JobRecord::unpack(job).is_some_and(|job| job.paused));
        paused.map(|(name, _)| name.into()).collect()
    }

    /// The revision of the configuration whose jobs these are.
    #[must_use]
    pub fn documents(&self) -> u64 {
        self.documents
    }

    /// Workers that are to get nothing more.
    #[must_use]
    pub fn drained(&self) -> &BTreeSet<WorkerId> {
        &self.drained
    }

    /// Whether a closed worker is cordoned, and not drained.
    #[must_use]
    pub fn is_cordoned(&self, worker: WorkerId) -> bool {
        self.cordoned.contains(&worker)
    }

    /// Changes that make this state out of none.
    pub fn snapshot(&self) -> impl Iterator<Item = Change> {
        let counters = [Change::Counters(self.last_run, self.last_token)].into_iter();
        let documents = Some(Change::Documents(self.documents)).filter(|_| self.documents > 0);
        let drained = self.drained.iter().map(|worker| Change::Drain(*worker, true));
        let counters = counters.chain(documents).chain(drained);
        let counters = counters.chain(self.cordoned.iter().copied().map(Change::Cordon));
        // Its runs come after it, and enter its lists then.
        let jobs = self.jobs.iter();
        let jobs =
            jobs.filter_map(|(name, job)| Some(Change::Job(name.into(), JobRecord::unpack(job)?)));
        let runs = self.runs.iter().map(|(id, run)| Change::Run(*id, Run::clone(run)));
        let notifications = self.notifications.snapshot().map(Change::Notification);
        let submissions = self.submissions.iter().cloned().map(Change::Submission);
        counters.chain(jobs).chain(runs).chain(notifications).chain(submissions)
    }

    /// Takes a step.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Schedule { job, since, expression } => self.schedule(&job, since, expression),
            Change::Remove(job) => self.remove(&job),
            Change::Pause(job) => self.with_job(&job, |job| job.paused = true),
            Change::Resume(job) => self.with_job(&job, |job| job.paused = false),
            Change::Drop(job, dropped) => self.with_job(&job, |job| {
                job.decided = job.decided.max(dropped.at);
                job.dropped = Some(dropped);
            }),
            Change::Create { run, job, scheduled, cause, open, part, after } => {
                let after = self.count_instant(&job, scheduled, cause, part.as_ref(), after);
                self.add(run, Run { open, part, after, ..Run::new(job, scheduled, cause) });
            }
            Change::Launch { run, token, at, to } => self.launch(run, token, at, to),
            Change::Retry { run, at, failures, detail } => {
                self.with_run(run, |run| {
                    (run.failures, run.detail, run.cancelled) = (failures, detail, false);
                });
                self.set_result(run, None);
                self.enter(run, Phase::Waiting(at));
            }
            Change::Cancel(run, detail) => {
                self.with_run(run, |run| (run.cancelled, run.detail) = (true, detail));
            }
            Change::End { run, ending, at, detail, result } => {
                self.with_run(run, |run| run.detail = detail);
                self.set_result(run, result);
                self.enter(run, Phase::Ended(ending, at));
            }
            Change::Parameters(run, values) => self.with_run(run, |run| run.parameters = values),
            Change::Notification(change) => self.notifications.apply(change),
            Change::Submission(submission) => self.submissions.insert(submission),
            Change::Open(run, open) => self.with_run(run, |run| run.open = open),
            Change::Forget(run) => self.forget(run),
            Change::Documents(revision) => self.documents = revision,
            Change::Drain(worker, is_drained) => {
                self.cordoned.remove(&worker);
                _ = if is_drained {
                    self.drained.insert(worker)
                } else {
                    self.drained.remove(&worker)
                };
            }
            Change::Cordon(worker) => {
                _ = (self.drained.insert(worker), self.cordoned.insert(worker))
            }
            Change::Counters(run, token) => (self.last_run, self.last_token) = (run, token),
            Change::Job(name, record) => self.jobs.insert(&name, &record.pack()),
            Change::Run(id, mut run) => {
                let result = run.result.take();
                self.add(id, run);
                self.set_result(id, result);
            }
        }
    }

    /// Stores the result of a run, and drops the oldest output if there is too much.
    fn set_result(&mut self, id: RunId, result: Option<Box<RunResult>>) {
        if !self.runs.contains_key(&id) {
            return;
        }
        self.outputs.set(id, result.as_ref().map_or(0, |result| result.output.len()));
        self.with_run(id, |run| run.result = result);
        while let Some(oldest) = self.outputs.evict() {
            self.with_run(oldest, |run| {
                let values =
                    run.result.take().map(|result| result.values).filter(|it| !it.is_empty());
                run.result =
                    values.map(|values| RunResult { values, ..RunResult::default() }.into());
            });
        }
    }

    fn schedule(&mut self, job: &str, since: Timestamp, expression: u32) {
        let (paused, dropped) =
            self.job(job).map_or((false, None), |job| (job.paused, job.dropped));
        // Instants of another schedule say nothing about this one.
        let done = FinishedSpans::default();
        let record = JobRecord { since, decided: since, expression, paused, dropped, done };
        self.jobs.insert(job, &record.pack());
    }

    fn remove(&mut self, job: &str) {
        self.jobs.remove(job);
        let runs = self.job_runs.remove(job);
        for run in runs.iter().flat_map(|runs| runs.all()) {
            self.runs.remove(&run);
            self.outputs.set(run, 0);
        }
        self.notifications.clear(job);
    }

    fn forget(&mut self, id: RunId) {
        let Some(run) = self.runs.remove(&id) else { return };
        self.outputs.set(id, 0);
        if let Some(after) = run.after
            && run.ending() != Some(Ending::Succeeded)
        {
            let gone = Span { after, until: run.scheduled };
            self.with_job(&run.job, |job| job.done.remove(gone));
        }
        self.with_runs_of(&run.job, |runs| {
            runs.active.remove(&id);
            runs.ended.remove(&id);
        });
    }

    /// An instant of a job has its run, or one of its runs; see [`Run::after`] for what is returned.
    fn count_instant(
        &mut self,
        job: &str,
        scheduled: Timestamp,
        cause: Cause,
        part: Option<&Part>,
        after: Option<Timestamp>,
    ) -> Option<Timestamp> {
        let first = part.and_then(|part| self.runs.get(&part.first));
        let mut after = after.or_else(|| first?.after);
        if cause == Cause::Schedule || after.is_some() {
            self.with_job(job, |job| {
                if cause == Cause::Schedule {
                    after = after.or(Some(job.decided).filter(|decided| *decided < scheduled));
                    job.decided = job.decided.max(scheduled);
                }
                after.into_iter().for_each(|after| job.done.add(Span { after, until: scheduled }));
            });
        }
        after
    }

    fn add(&mut self, id: RunId, run: Run) {
        let is_over = run.ending().is_some();
        self.with_runs_of(&run.job, |runs| _ = runs.list(is_over).insert(id));
        self.runs.insert(id, run.into());
        self.last_run = self.last_run.max(id);
    }

    fn launch(&mut self, run: RunId, token: FencingToken, at: Timestamp, to: Destination) {
        self.last_token = self.last_token.max(token);
        self.with_run(run, |run| {
            let before = run.tries.unwrap_or(Tries { count: 0, first: at, latest: at });
            run.tries = Some(Tries { count: before.count + 1, latest: at, ..before });
            run.token = Some(token);
            run.workers.push(to.worker);
            run.session = to.session;
        });
        self.enter(run, Phase::Running);
    }

    /// Puts a run where it is now, and into the list of its job that this means.
    fn enter(&mut self, id: RunId, phase: Phase) {
        let Some(run) = self.runs.get_mut(&id).map(Arc::make_mut) else { return };
        let was_over = run.ending().is_some();
        run.phase = phase;
        let (is_over, job) = (run.ending().is_some(), run.job.clone());
        if was_over != is_over {
            self.with_runs_of(&job, |runs| {
                runs.list(was_over).remove(&id);
                runs.list(is_over).insert(id);
            });
        }
    }

    fn with_job(&mut self, job: &str, change: impl FnOnce(&mut JobRecord)) {
        let Some(mut record) = self.job(job) else { return };
        change(&mut record);
        self.jobs.insert(job, &record.pack());
    }

    fn with_runs_of(&mut self, job: &JobName, change: impl FnOnce(&mut JobRuns)) {
        if self.jobs.get(job).is_none() {
            return;
        }
        let runs = self.job_runs.entry(job.clone()).or_default();
        change(Arc::make_mut(runs));
        if **runs == *JobRuns::NONE {
            self.job_runs.remove(job);
        }
    }

    fn with_run(&mut self, run: RunId, change: impl FnOnce(&mut Run)) {
        self.runs.get_mut(&run).map(Arc::make_mut).map(change);
    }

    /// Shares the records that these changes have touched with an equal state, which has them, too.
    pub(super) fn share(&mut self, equal: &Self, changes: &[Change]) {
        self.jobs.share(&equal.jobs);
        for change in changes {
            let run = change.run().and_then(|id| self.runs.get_mut(&id).zip(equal.runs.get(&id)));
            let mut job = change.job();
            if let Some((own, theirs)) = run {
                debug_assert_eq!(own, theirs, "both have taken the same steps");
                own.clone_from(theirs);
                job = Some(&theirs.job);
            }
            let runs = job.and_then(|job| self.job_runs.get_mut(job).zip(equal.job_runs.get(job)));
            if let Some((own, theirs)) = runs {
                debug_assert_eq!(own, theirs, "both have taken the same steps");
                own.clone_from(theirs);
            }
        }
    }
}

/// Instants as they are stored: `2027-01-01T00:00:00Z`.
pub(super) mod instant {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(in crate::jobs) fn serialize<S: Serializer>(
        at: &Timestamp,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(at)
    }

    pub(in crate::jobs) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Timestamp, D::Error> {
        let text = std::borrow::Cow::<'_, str>::deserialize(from)?;
        text.parse().map_err(de::Error::custom)
    }
}

/// The same where there may be none.
mod optional_instant {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Instant(#[serde(with = "super::instant")] Timestamp);

    pub(super) fn serialize<S: Serializer>(
        at: &Option<Timestamp>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        at.map(Instant).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Timestamp>, D::Error> {
        Ok(Option::<Instant>::deserialize(from)?.map(|it| it.0))
    }
}
