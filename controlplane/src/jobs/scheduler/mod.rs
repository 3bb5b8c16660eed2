//! The scheduler's state machine, which is active on one node at a time.
//!
//! It decides the order in which runs start and what follows when they end. It reads no clock and
//! does no I/O: the caller commits the changes, and then carries out the effects.
//!
//! ```text
//! time, documents, reports, requests --> Scheduler --take--> changes --committed--> effects
//! ```

mod alerts;
mod assignment;
mod attempts;
mod backfills;
pub(super) mod blocked;
mod cancellation;
mod concurrency;
mod due;
mod every_node;
mod fan_out;
mod fleet;
mod graphs;
mod history;
mod job_search;
pub(super) mod listing;
mod missed;
mod overdue;
mod parameters;
mod queue;
mod ranking;
mod request_error;
mod requests;
mod restore;
mod retention;
mod returning;
mod run_pages;
mod sensors;
mod spec_cache;
pub(super) mod standby;
mod status;
mod successes;
pub(super) mod timetable;
mod watched;
mod workers;
mod workspaces;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

pub use self::assignment::{UnknownWorker, WorkerHello};
use self::attempts::Attempts;
pub use self::backfills::Rerun;
pub use self::concurrency::PoolStatus;
use self::concurrency::{Slots, StoppingAttempt};
pub(super) use self::due::next_check;
use self::fan_out::InputsCache;
pub use self::fan_out::StepContext;
use self::fleet::Fleet;
use self::graphs::{Graph, GraphProgress};
pub(crate) use self::job_search::{FoundJobs, JobCursor, JobOrder, JobSearch};
use self::overdue::Deadlines;
pub use self::parameters::ParameterError;
use self::queue::{RunQueue, Turn};
pub use self::request_error::{RequestError, UnknownJob};
use self::restore::PendingPauses;
pub(super) use self::restore::{Restore, token_floor};
use self::retention::Expiries;
use self::returning::GivenUp;
pub(crate) use self::run_pages::RunFilter;
use self::sensors::Waiters;
use self::spec_cache::SharedKnownJobs;
pub(super) use self::status::NO_SCHEDULER;
pub use self::status::{JobStatus, RunStatus, WorkerStatus};
use self::watched::Watched;
pub use self::workers::Offer;
use self::workers::kind;
pub use self::workspaces::WorkspaceUse;
use super::FastMap;
use super::run_result::RunResult;
use super::scheduler::standby::Standby;
use super::scheduler::timetable::Timetable;
use super::secrets::SecretValues;
use super::state::{
    Cause, Change, DroppedRun, Ending, FencingToken, Part, Phase, Run, RunId, State, WorkerId,
};
use crate::job_index::Jobs;
use crate::resources::JobDifference;
use crate::schedule::{ConcurrencyPolicy, Decision, Delivery, JobName, JobSpec};

/// Maximum number of scheduling decisions per pass of the scheduler, so that requests and
/// heartbeats are not starved.
const BUDGET: usize = 10_000;
/// The start delay above which a run counts as late.
const LATE: SignedDuration = SignedDuration::from_secs(10);
/// If the wall clock steps backward by more than this, the scheduler rebuilds its queues of waiting
/// runs.
const BACK: SignedDuration = SignedDuration::from_secs(1);

/// An instruction for a worker, to be sent once the scheduler's changes are committed.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most effects are launches")]
pub enum Effect {
    /// Starts an attempt.
    Launch(WorkerId, Launch),
    /// Terminates an attempt and its child processes.
    Stop(WorkerId, FencingToken),
    /// Deletes the stored output of a run.
    Discard(WorkerId, RunId),
    /// Deletes the shared workspace directory of the dependency graph run that has this root run.
    RemoveWorkspace(WorkerId, RunId),
}

/// An attempt that a worker is to start.
#[derive(Clone, Debug, PartialEq)]
pub struct Launch {
    /// The run that the attempt belongs to.
    pub run: RunId,
    /// The attempt's number, starting at 1.
    pub attempt: u32,
    /// The attempt's fencing token.
    pub token: FencingToken,
    /// The scheduled time of the run.
    pub scheduled: Timestamp,
    /// The run's item and position, if it was created by `withItems` or `everyNode`.
    pub part: Option<Part>,
    /// The job, with the run's parameters applied.
    pub spec: Arc<JobSpec>,
    /// The values of the job's Secrets.
    pub secrets: SecretValues,
    /// The data that the attempt gets as a step of a dependency graph: its dependencies' outputs,
    /// the output keys that later steps fan out over, and the shared workspace.
    pub step: StepContext,
}

/// A run that has ended. The history may have dropped it already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndedRun {
    /// The run's job.
    pub job: JobName,
    /// The run's number.
    pub run: RunId,
    /// How the run ended.
    pub ending: Ending,
    /// The cause of the run's failure, if it failed.
    pub detail: String,
}

/// Event counters since this scheduler started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of runs that came due by a schedule.
    pub due: u64,
    /// Due runs that were dropped without starting.
    pub dropped: u64,
    /// Attempts that were started.
    pub started: u64,
    /// Runs whose start delay exceeded the scheduler's lateness threshold.
    pub late: u64,
    /// Failed attempts that were retried.
    pub retried: u64,
    /// Runs by how they ended, in the order of [`Ending::ALL`].
    pub ended: [u64; Ending::ALL.len()],
    /// The start delays of scheduled runs.
    pub lateness: Lateness,
}

/// A histogram of the start delays of runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lateness {
    /// Cumulative counts for the buckets in [`Lateness::BOUNDS_MS`].
    pub within: [u64; Self::BOUNDS_MS.len()],
    /// The number of observed runs.
    pub count: u64,
    /// The sum of all delays, in milliseconds.
    pub sum_ms: u64,
}

impl Lateness {
    /// Upper bounds of the buckets, in milliseconds.
    pub const BOUNDS_MS: [u64; 8] = [10, 100, 1_000, 5_000, 10_000, 60_000, 600_000, 3_600_000];

    fn add(&mut self, late: SignedDuration) {
        let late_ms = u64::try_from(late.as_millis()).unwrap_or(0);
        for (within, bound) in self.within.iter_mut().zip(Self::BOUNDS_MS) {
            *within += u64::from(late_ms <= bound);
        }
        self.count += 1;
        self.sum_ms = self.sum_ms.saturating_add(late_ms);
    }
}

/// The job scheduler: a deterministic state machine that produces changes and effects.
pub struct Scheduler {
    state: State,
    jobs: Jobs,
    known: SharedKnownJobs,
    /// Dependency graphs, keyed by their root job.
    graphs: HashMap<JobName, Arc<Graph>>,
    /// Timer queues with the next due times of command jobs and of HTTP jobs. They are separate
    /// because one kind may have no worker.
    timetables: [Timetable; 2],
    /// Jobs that are due but must wait until an active run ends.
    held: HashSet<JobName>,
    workers: Fleet,
    /// Whether this scheduler only serves reads from a follower's state, and so knows no workers.
    is_copy: bool,
    given_up: GivenUp,
    /// Runs that wait for a point in time, such as a retry.
    later: BTreeSet<(Timestamp, RunId)>,
    /// Runs that wait for a worker with capacity.
    queue: RunQueue,
    /// The current queue position of each waiting run. Entries of the scheduler's `later` and
    /// `queue` fields that do not match it are stale, and are skipped.
    turns: FastMap<RunId, Turn>,
    attempts: Attempts,
    /// Runs that were running when this scheduler took over, by worker, for workers that have not
    /// connected yet.
    unconfirmed: HashMap<WorkerId, Vec<RunId>>,
    /// The number of running attempts by job and, within a job, by group of runs created together
    /// for `withItems` or `everyNode`. A group is identified by its first run.
    running: FastMap<JobName, BTreeMap<RunId, usize>>,
    /// Jobs with newly ended runs, whose history must still be trimmed and whose next run queued.
    /// This is done once per job, since thousands of runs may end together.
    ended_jobs: BTreeSet<JobName>,
    graph_progress: GraphProgress,
    inputs_cache: InputsCache,
    waiters: Waiters,
    /// The worker that holds each workspace directory, by the root run of the dependency graph run
    /// that uses it.
    workspaces: BTreeMap<RunId, WorkerId>,
    /// The workers that have shut down while holding workspaces, each with its deadline to
    /// reconnect.
    restarting: HashMap<WorkerId, Timestamp>,
    /// The volume paths that any worker has allowed containers to mount since this scheduler
    /// started.
    offered_volumes: Vec<String>,
    /// The active runs that backfills have created, including those of dependent steps, by job.
    backfills: FastMap<JobName, BTreeSet<RunId>>,
    slots: Slots,
    stopping: Vec<StoppingAttempt>,
    /// Runs that were reported as failed when their worker was declared lost, and that were
    /// reinstated when it returned.
    readopted: HashSet<RunId>,
    deadlines: Deadlines,
    expiries: Expiries,
    /// The result that a worker has just reported for an attempt, with the attempt's fencing token.
    /// Held here while the report is processed.
    reported: Option<(FencingToken, RunResult)>,
    /// The highest ID of a webhook notification that was delivered or abandoned.
    last_notification: u64,
    watched: Watched,
    pending_pauses: PendingPauses,
    /// The latest time that the caller has passed to the scheduler.
    clock: Timestamp,
    changes: Vec<Change>,
    effects: Vec<Effect>,
    counts: Counts,
    /// Ended runs, double-buffered: first those that ended since the last [`Self::take`], then
    /// those whose end that call returned for committing.
    ended_runs: (Vec<EndedRun>, Vec<EndedRun>),
}

impl std::fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Scheduler({} jobs, {} attempts)", self.jobs.len(), self.attempts.len())
    }
}

impl Scheduler {
    /// Resumes from `state`, with the `jobs` of this configuration revision. Runs that were running
    /// stay unconfirmed until their workers connect.
    #[must_use]
    pub fn new(state: State, jobs: impl Into<Jobs>, revision: u64, now: Timestamp) -> Self {
        let (mut scheduler, jobs) = (Self::without_jobs(state, now), jobs.into());
        let gone = scheduler.state.jobs().filter(|name| !jobs.contains(name));
        let gone: Vec<JobName> = gone.map(Into::into).collect();
        scheduler.set_jobs(jobs, revision, now);
        gone.into_iter().for_each(|name| scheduler.remove(name));
        scheduler
    }

    /// Creates a scheduler from the due times that this node precomputed as a follower, instead of
    /// reading every job.
    pub(super) fn take_over(state: State, ready: Standby, now: Timestamp) -> Self {
        let Standby { jobs, revision, timetables, .. } = ready;
        if revision == 0 || revision != state.documents() {
            return Self::new(state, jobs, revision, now);
        }
        let mut scheduler = Self::without_jobs(state, now);
        (scheduler.jobs, scheduler.timetables) = (jobs, timetables);
        scheduler.graphs = graphs::link(&scheduler.jobs.in_graphs());
        scheduler.requeue_waiting();
        scheduler.expiries.restart_sweep();
        scheduler
    }

    /// Creates a read-only scheduler that serves queries from a copy of the state.
    pub(super) fn for_reading(state: State, jobs: Jobs, now: Timestamp) -> Self {
        Self { jobs, is_copy: true, ..Self::without_jobs(state, now) }
    }

    fn without_jobs(state: State, now: Timestamp) -> Self {
        let mut unconfirmed: HashMap<WorkerId, Vec<RunId>> = HashMap::new();
        let mut running: FastMap<JobName, BTreeMap<RunId, usize>> = FastMap::default();
        for (id, run) in state.runs().filter(|(_, run)| run.phase == Phase::Running) {
            unconfirmed.entry(run.worker()).or_default().push(id);
            let batches: &mut BTreeMap<_, _> = running.entry(run.job.clone()).or_default();
            *batches.entry(run.batch(id)).or_default() += 1;
        }
        let workspaces = state.runs().filter_map(|(id, run)| Some((id, run.workspace?))).collect();
        let active = state.runs().filter(|(_, run)| run.ending().is_none());
        let active: Vec<RunId> = active.map(|(id, _)| id).collect();
        let mut scheduler = Self {
            state,
            jobs: Jobs::default(),
            is_copy: false,
            known: SharedKnownJobs::default(),
            graphs: HashMap::new(),
            timetables: Default::default(),
            held: HashSet::new(),
            workers: Fleet::default(),
            given_up: GivenUp::default(),
            later: BTreeSet::new(),
            queue: RunQueue::default(),
            turns: FastMap::default(),
            attempts: Attempts::default(),
            unconfirmed,
            running,
            ended_jobs: BTreeSet::new(),
            graph_progress: GraphProgress::default(),
            inputs_cache: None,
            waiters: Waiters::default(),
            workspaces,
            restarting: HashMap::new(),
            offered_volumes: Vec::new(),
            backfills: FastMap::default(),
            slots: Slots::default(),
            stopping: Vec::new(),
            readopted: HashSet::new(),
            deadlines: Deadlines::default(),
            expiries: Expiries::default(),
            reported: None,
            last_notification: 0,
            watched: Watched::default(),
            pending_pauses: PendingPauses::default(),
            clock: now,
            changes: Vec::new(),
            effects: Vec::new(),
            counts: Counts::default(),
            ended_runs: Default::default(),
        };
        active.into_iter().for_each(|id| scheduler.index_backfill(id));
        scheduler
    }

    /// Replaces the set of jobs. Runs of deleted jobs are stopped and dropped.
    pub fn set_jobs(&mut self, jobs: impl Into<Jobs>, revision: u64, now: Timestamp) {
        let jobs = jobs.into();
        let before = std::mem::replace(&mut self.jobs, jobs.clone());
        let mut has_changed = !jobs.context().has_settings_of(before.context());
        if has_changed || before.is_empty() {
            self.expiries.restart_sweep();
        }
        let mut checks = [Vec::new(), Vec::new()];
        jobs.compare(&before, |name, difference| {
            has_changed = true;
            match difference {
                JobDifference::Changed => {
                    let next = self.set_job(name, &before, now).into_iter();
                    next.for_each(|(kind, at)| checks[kind].push((at, name)));
                    if !before.is_empty() {
                        self.review_history(name);
                    }
                }
                JobDifference::Removed => self.remove(name.into()),
            }
        });
        let tables = self.timetables.iter_mut().zip(checks);
        tables.for_each(|(table, checks)| table.insert_all(checks));
        self.apply_pending_pauses(now);
        // Recorded last, so that a successor that sees this revision also has records of all its
        // jobs.
        if self.state.documents() != revision {
            self.record(Change::Documents(revision));
        }
        // Most configuration changes do not affect jobs.
        if has_changed {
            self.graphs = graphs::link(&self.jobs.in_graphs());
            self.graph_progress.followed.clear();
            self.requeue_waiting();
        }
    }

    /// Processes everything that is due. Returns false if work remains.
    pub fn advance(&mut self, now: Timestamp) -> bool {
        let is_back = now.saturating_add(BACK).is_ok_and(|later| later < self.clock);
        let before = std::mem::replace(&mut self.clock, now);
        if is_back {
            self.requeue_waiting();
        }
        self.settle(now);
        self.unwatch(before, now);
        self.known.get_mut().age(now);
        let (mut decisions, all) = self.due(now);
        // Runs that are due together get their IDs in name order, on every node alike.
        decisions.sort_by(|(a, _), (b, _)| a.cmp(b));
        for (job, decision) in decisions {
            self.carry_out(job, decision, now);
        }
        self.expire_waiters(now);
        self.settle(now);
        self.launch_within_limits(now);
        self.check_deadlines(now);
        self.expire_history(now);
        all
    }

    /// Applies a decision about a due job. Returns the run that it creates, if any.
    fn carry_out(&mut self, job: JobName, decision: Decision, now: Timestamp) -> Option<RunId> {
        match decision {
            Decision::Start { scheduled, .. } => {
                self.counts.due += 1;
                return Some(self.create(&job, scheduled, None, Cause::Schedule, now));
            }
            Decision::Drop { until, reason } => {
                self.counts.due += 1;
                self.counts.dropped += 1;
                self.record(Change::Drop(job, DroppedRun { at: until, reason }));
            }
            Decision::WaitUntil(_) | Decision::WaitForEnd | Decision::Finished => {}
        }
        None
    }

    /// Returns and clears the pending state changes, and the worker instructions to send once those
    /// changes are committed.
    pub fn take(&mut self) -> (Vec<Change>, Vec<Effect>) {
        self.settle(self.clock);
        self.ended_runs.1 = std::mem::take(&mut self.ended_runs.0);
        (std::mem::take(&mut self.changes), std::mem::take(&mut self.effects))
    }

    /// The runs ended by the changes that the last [`Self::take`] returned.
    #[must_use]
    pub fn ended_runs(&self) -> &[EndedRun] {
        &self.ended_runs.1
    }

    /// When to call [`Self::advance`] next. The time may be early.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        let waiting = self.later.first().map(|(at, _)| *at);
        waiting.into_iter().chain(self.next_check()).min()
    }

    /// The current job state, including changes that have not been committed yet.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The number of running attempts.
    #[must_use]
    pub fn running(&self) -> usize {
        self.attempts.len()
    }

    /// Event counters since this scheduler started.
    #[must_use]
    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    fn record(&mut self, change: Change) {
        let run = change.run();
        let before = run.and_then(|run| self.running_batch(run));
        match &change {
            Change::Remove(job) => _ = (self.running.remove(job), self.backfills.remove(job)),
            Change::Open(first, _) | Change::Forget(first) => {
                self.graph_progress.followed.remove(first);
                if !matches!(change, Change::Open(_, true)) {
                    self.release_graph(*first);
                }
            }
            Change::Drop(job, dropped) => self.alert_dropped(job, *dropped),
            _ => {}
        }
        if let Change::End { run, .. } | Change::Forget(run) = change {
            self.unindex_backfill(run);
        }
        run.into_iter().for_each(|run| self.invalidate_inputs(run));
        self.state.apply(change.clone());
        if let Change::Create { run, .. } | Change::Retry { run, .. } | Change::Run(run, _) = change
        {
            self.index_backfill(run);
        }
        let after = run.and_then(|run| self.running_batch(run));
        if before != after {
            if let Some((run, (job, _))) = run.zip(after.as_ref().or(before.as_ref())) {
                self.count_attempt(run, job, after.is_some());
            }
            before.into_iter().for_each(|(job, batch)| self.count_running(job, batch, false));
            after.into_iter().for_each(|(job, batch)| self.count_running(job, batch, true));
        }
        if let Some(run) = run.filter(|run| !self.waits(*run)) {
            self.turns.remove(&run);
        }
        self.changes.push(change);
    }

    fn waits(&self, id: RunId) -> bool {
        self.state.run(id).is_some_and(|run| matches!(run.phase, Phase::Waiting(_)))
    }

    /// For a run that is currently running: its job, and the first of the runs created together
    /// with it for `withItems` or `everyNode`.
    fn running_batch(&self, id: RunId) -> Option<(JobName, RunId)> {
        let run = self.state.run(id).filter(|run| run.phase == Phase::Running)?;
        Some((run.job.clone(), run.batch(id)))
    }

    fn count_running(&mut self, job: JobName, batch: RunId, is_more: bool) {
        let batches = self.running.entry(job.clone()).or_default();
        let count = batches.entry(batch).or_default();
        *count = if is_more { *count + 1 } else { count.saturating_sub(1) };
        if *count == 0 {
            batches.remove(&batch);
        }
        if batches.is_empty() {
            self.running.remove(&job);
        }
    }

    fn remove(&mut self, name: JobName) {
        self.known.get_mut().forget(&name);
        self.held.remove(&name);
        let runs: Vec<RunId> = self.state.runs_of(&name).all().collect();
        for run in runs {
            if let Some((Phase::Running, Some(token), worker)) =
                self.state.run(run).map(|run| (run.phase, run.token, run.worker()))
            {
                self.effects.push(Effect::Stop(worker, token));
                self.keep_slots(token, run, name.clone());
            }
            self.readopted.remove(&run);
            self.discard(run);
            self.turns.remove(&run);
        }
        if self.state.job(&name).is_some() {
            self.record(Change::Remove(name));
        }
    }

    /// Creates the run for a scheduled time, or one run per `withItems` item, and returns the
    /// first. `after` is the start of the schedule period that the run covers ([`Run::after`]).
    fn create(
        &mut self,
        job: &JobName,
        scheduled: Timestamp,
        after: Option<Timestamp>,
        cause: Cause,
        now: Timestamp,
    ) -> RunId {
        let first = self.state.next_run();
        let spec = self.known(job).map(|known| known.spec.clone());
        // Jobs from files, which have no revision, can be edited while the node is stopped.
        if cause == Cause::Backfill || cause == Cause::Schedule && self.state.documents() == 0 {
            spec.iter().for_each(|spec| self.store_schedule(spec));
        }
        let mut listed = None;
        if let (Some(spec), Cause::After(graph)) = (&spec, cause)
            && let Some(source) = &spec.pipeline.items_from
        {
            match self.listed_items(spec, source, graph) {
                Ok(items) => listed = Some(items),
                Err(end) => return self.end_without_items(job, (scheduled, cause), end, now),
            }
        }
        let replaces =
            spec.as_ref().is_some_and(|spec| spec.policy.concurrency == ConcurrencyPolicy::Replace);
        let older: Vec<RunId> = match replaces {
            true => self.state.runs_of(job).active.iter().copied().collect(),
            false => Vec::new(),
        };
        let is_first = !matches!(cause, Cause::After(_));
        let open = is_first && self.graphs.contains_key(job);
        let items = listed.or_else(|| Some(spec?.items.clone())).unwrap_or_default();
        let parts = (0..).zip(items).map(|(index, item)| Part { first, index, item });
        let mut parts: Vec<Option<Part>> = parts.map(Some).collect();
        if parts.is_empty() {
            parts.push(None);
        }
        for part in parts {
            let (run, job) = (self.state.next_run(), job.clone());
            let open = open && run == first;
            self.record(Change::Create { run, job, scheduled, cause, open, part, after });
            self.enqueue(run);
            self.watch_deadline(run);
        }
        self.split_for_workers(first);
        for old in older {
            self.stop(old, format!("replaced by run {}", first.0), now);
        }
        if !is_first {
            self.stand_in(first, now);
        }
        self.has_changed(job);
        first
    }

    /// Cancels an active run.
    fn stop(&mut self, id: RunId, reason: String, now: Timestamp) {
        let Some(run) = self.state.run(id) else { return };
        match (run.phase, run.token) {
            (Phase::Waiting(_), _) => self.end(id, Ending::Cancelled, reason, now),
            (Phase::Running, Some(token)) if !run.cancelled => {
                let worker = run.worker();
                self.record(Change::Cancel(id, reason));
                self.effects.push(Effect::Stop(worker, token));
            }
            _ => {}
        }
    }

    /// Orders every worker that attempted the run to delete its output.
    fn discard(&mut self, id: RunId) {
        let Some(run) = self.state.run(id) else { return };
        let mut workers = run.workers.clone();
        workers.sort_unstable();
        workers.dedup();
        self.effects.extend(workers.into_iter().map(|worker| Effect::Discard(worker, id)));
    }

    /// Retries or ends a run whose attempt has ended.
    fn over(&mut self, id: RunId, ending: Ending, detail: String, now: Timestamp) {
        // The retry delay counts from now, not from the last `advance`.
        self.clock = self.clock.max(now);
        let Some(run) = self.state.run(id) else { return };
        let failures = run.failures + 1;
        // The run was not cancelled, so a drain has stopped this attempt.
        let ending = match ending {
            Ending::Cancelled if !run.cancelled => Ending::Unknown,
            ending => ending,
        };
        // A newer node may have stored a document that this one cannot read.
        let Some(known) = self.known(&run.job) else { return self.end(id, ending, detail, now) };
        let spec = &known.spec;
        let again = match ending {
            Ending::Succeeded => None,
            _ if run.cancelled => {
                let reason = run.detail.clone();
                return self.end(id, Ending::Cancelled, reason, now);
            }
            Ending::Unknown if spec.delivery == Delivery::AtLeastOnce => Some((
                now.saturating_add(returning::backoff(run)).unwrap_or(Timestamp::MAX),
                run.failures,
            )),
            Ending::Failed | Ending::TimedOut if spec.check_interval().is_some() => {
                let wait_for = spec.pipeline.wait_for.as_ref();
                return wait_for.map_or((), |wait_for| self.check_again(id, wait_for, detail, now));
            }
            Ending::Failed | Ending::TimedOut if failures <= spec.retries.limit => {
                let wait = spec.retries.wait_after(failures, &salt(&spec.name, id));
                Some((now.saturating_add(wait).unwrap_or(Timestamp::MAX), failures))
            }
            _ => None,
        };
        match again {
            Some((at, failures)) => {
                self.counts.retried += 1;
                self.record(Change::Retry { run: id, at, failures, detail });
                self.enqueue(id);
            }
            None => self.end(id, ending, detail, now),
        }
    }

    fn end(&mut self, id: RunId, ending: Ending, detail: String, now: Timestamp) {
        let Some(job) = self.state.run(id).map(|run| run.job.clone()) else { return };
        self.finish(id, ending, detail, now);
        let first = self.state.run(id).map(|run| run.graph(id));
        let is_open = |first: &RunId| self.state.run(*first).is_some_and(|first| first.open);
        if let Some(first) = first.filter(is_open) {
            self.graph_progress.ended.entry(first).or_default().insert(job.clone());
        }
        self.has_changed(&job);
        self.ended_jobs.insert(job);
    }

    /// Follows up on ended runs: starts their dependent jobs, trims the run histories, and queues
    /// the runs that were waiting for them.
    fn settle(&mut self, now: Timestamp) {
        self.release_stopped();
        let trimmed_later = self.follow_graphs(now);
        let jobs = std::mem::take(&mut self.ended_jobs);
        self.release_waiters();
        if !jobs.is_empty() {
            self.release_workspaces();
        }
        self.trim(jobs.difference(&trimmed_later));
        for job in &jobs {
            self.give_turn(job);
            if self.state.runs_of(job).active.is_empty() {
                self.known.get_mut().release(job);
            }
        }
    }

    /// Queues the job's oldest active run, and the runs created with it for other `withItems`
    /// items. Does nothing if the job's concurrency policy is `Allow`, under which runs do not wait
    /// for each other.
    fn give_turn(&mut self, job: &JobName) {
        let policy = self.known(job).map(|known| known.spec.policy.concurrency);
        if policy == Some(ConcurrencyPolicy::Allow) {
            return;
        }
        let (active, batch) = (&self.state.runs_of(job).active, |id: &RunId| {
            self.state.run(*id).map(|run| run.batch(*id))
        });
        let Some(head) = self.next_in_turn(job) else { return };
        let next = active.range(head..).take_while(|id| batch(id) == batch(&head)).copied();
        next.collect::<Vec<_>>().into_iter().for_each(|next| self.enqueue(next));
    }

    fn finish(&mut self, run: RunId, ending: Ending, detail: String, at: Timestamp) {
        self.counts.ended[ending as usize] += 1;
        let job = self.state.run(run).map(|run| run.job.clone());
        job.iter().for_each(|job| self.waiters.wake(job));
        self.ended_runs.0.extend(job.map(|job| EndedRun {
            job,
            run,
            ending,
            detail: detail.clone(),
        }));
        let reported = self.take_result(run);
        let result = self.stored_result(run, &reported);
        self.record(Change::End { run, ending, at, detail, result });
        self.alert_ending(run, &reported.output, at);
    }

    /// Rebuilds the queues, concurrency counts and deadlines of all waiting runs.
    fn requeue_waiting(&mut self) {
        (self.later, self.queue, self.turns, self.waiters) = Default::default();
        self.release_workspaces();
        self.recount_slots();
        self.reset_deadlines();
        self.review_open_graphs();
        let waiting = self.state.runs().filter(|(_, run)| matches!(run.phase, Phase::Waiting(_)));
        let waiting: Vec<RunId> = waiting.map(|(id, _)| id).collect();
        waiting.into_iter().for_each(|run| self.enqueue(run));
    }

    /// Queues a waiting run, unless it is blocked by anything other than its start time or a free
    /// worker.
    fn enqueue(&mut self, id: RunId) {
        let Some(run) = self.state.run(id) else { return };
        let (Phase::Waiting(at), Some(job)) = (run.phase, self.state.job(&run.job)) else { return };
        let Some(known) = self.known(&run.job) else { return };
        let (spec, has_turn) = (&known.spec, self.has_turn(id, run));
        let is_held = matches!(run.cause, Cause::After(_)) && (job.paused || spec.suspended);
        if has_turn && !is_held {
            // A clock that was set back must not extend the delay.
            let longest = match run.failures {
                0 => Duration::ZERO,
                failures => spec.retries.wait_after(failures, &salt(&spec.name, id)),
            };
            let longest = longest.max(returning::backoff(run)).max(Duration::from_secs(1));
            let longest = longest.max(spec.check_interval().unwrap_or_default());
            if self.hold_for_other_schedules(id, spec) {
                return;
            }
            let latest = self.clock.saturating_add(longest).unwrap_or(Timestamp::MAX);
            let turn = Turn { place: at.min(latest), since: self.clock };
            self.later.insert((self.turns.entry(id).or_insert(turn).place, id));
        }
    }

    /// Whether the job's concurrency policy lets the run start. Runs created together for
    /// `withItems` or `everyNode` do not block each other.
    fn has_turn(&self, id: RunId, run: &Run) -> bool {
        let Some(known) = self.known(&run.job) else { return false };
        if known.spec.policy.concurrency == ConcurrencyPolicy::Allow {
            return true;
        }
        let batch = run.batch(id);
        if self.belongs_to_backfill(id, run) && self.regular_run_count(&run.job) > 0 {
            return false;
        }
        let first = self.next_in_turn(&run.job).and_then(|id| Some(self.state.run(id)?.batch(id)));
        let running = self.running.get(&run.job);
        first == Some(batch)
            && running.is_none_or(|running| running.keys().all(|it| *it == batch))
            && self.stopping_run(&run.job).is_none()
    }
}

/// The seed for a run's retry jitter, which spreads the retries of runs that fail together.
fn salt(job: &str, run: RunId) -> String {
    format!("{job}#{}", run.0)
}
