//! The scheduler's state machine, which is active on one node at a time.
//!
//! It decides the order in which runs start and what follows when they end. It reads no clock and
//! does no I/O: the caller commits the changes, and then carries out the effects.
//!
//! ```text
//! time, documents, reports, requests --> Scheduler --take--> changes --committed--> effects
//! ```

pub(super) mod absent;
mod alerts;
mod assignment;
mod attempts;
mod backfills;
pub(super) mod blocked;
mod cancellation;
mod clock_steps;
mod concurrency;
mod counts;
mod drop_streak;
mod due;
mod effects;
mod every_node;
mod fan_out;
mod fleet;
mod graphs;
mod held_schedules;
mod history;
mod job_search;
mod lifecycle;
pub(super) mod listing;
mod missed;
mod model;
mod open_failures;
mod overdue;
mod parameters;
mod pipeline_run;
mod pipelines;
mod queue;
mod queue_alerts;
mod ranking;
mod request_error;
mod requests;
mod restore;
mod retention;
mod returning;
mod run_backup;
mod run_index;
mod run_pages;
mod run_room;
mod sensors;
mod spec_cache;
pub(super) mod standby;
mod status;
mod stuck_slots;
mod successes;
mod task_backup;
mod task_retention;
mod task_status;
mod tasks;
pub(super) mod timetable;
mod watched;
mod workers;
mod workspaces;

use std::collections::{BTreeSet, HashMap, HashSet};

use documents::job_index::Jobs;
use documents::resources::JobDifference;
use documents::schedule::{ConcurrencyPolicy, Decision, JobName};
use jiff::{SignedDuration, Timestamp};

use self::absent::AbsenceClock;
use self::assignment::Reported;
pub use self::assignment::{UnknownWorker, WorkerHello};
use self::attempts::Attempts;
pub use self::backfills::{BackfillPlan, BackfillRange, Rerun};
use self::clock_steps::TaskReview;
pub use self::concurrency::PoolStatus;
use self::concurrency::Slots;
pub use self::counts::{Counts, Lateness};
use self::drop_streak::DropStreak;
pub(super) use self::due::{next_check, passed_instant};
pub use self::effects::{Effect, EndedRun, Launch};
use self::fan_out::InputsCache;
pub use self::fan_out::StepContext;
use self::fleet::Fleet;
use self::graphs::Graphs;
use self::held_schedules::HeldSchedules;
pub use self::held_schedules::{MAX_RELEASED, ReleaseRequest, Released, ReleasedSchedule};
pub(crate) use self::job_search::{FoundJobs, JobOrder};
pub use self::job_search::{JobCursor, JobSearch};
use self::model::Model;
use self::overdue::Deadlines;
pub use self::parameters::ParameterError;
pub use self::pipeline_run::PipelineStatus;
use self::pipelines::GraphProgress;
use self::queue::{RunQueue, Turn};
use self::queue_alerts::QueueAlerts;
pub use self::request_error::{RequestError, UnknownJob};
use self::restore::PendingRestore;
pub(super) use self::restore::{Restore, token_floor};
use self::retention::Expiries;
use self::returning::GivenUp;
pub use self::run_backup::{
    ExportedRuns, RestoredRuns, RunRestoreError, RunRestoreStep, SkippedRuns, assumed_runs,
};
use self::run_index::Entry;
pub(super) use self::run_pages::MAX_LISTED_TASKS;
pub use self::run_pages::RunFilter;
use self::sensors::Waiters;
pub(super) use self::status::NO_SCHEDULER;
pub use self::status::{JobStatus, RunStatus, WorkerStatus};
pub use self::task_backup::{RestoredTasks, TaskRestoreError, TaskRestoreStep};
pub use self::task_status::{QueueMetrics, TaskCounts, TaskMetrics};
use self::watched::Watched;
pub use self::workers::Offer;
use self::workers::kind;
pub use self::workspaces::WorkspaceUse;
use self::workspaces::Workspaces;
use super::FastMap;
use super::disk_budget::DiskRoom;
use super::queues::Queues;
use super::scheduler::standby::Standby;
use super::scheduler::timetable::Timetable;
use super::state::{Cause, Change, DroppedRun, Ending, Phase, RunId, State, WorkerId};

/// Maximum number of scheduling decisions per pass of the scheduler, so that requests and
/// heartbeats are not starved.
const BUDGET: usize = 10_000;
/// The start delay above which a run counts as late.
const LATE: SignedDuration = SignedDuration::from_secs(10);
/// If the wall clock steps backward by more than this, the scheduler rebuilds its queues of waiting
/// runs.
const BACK: SignedDuration = SignedDuration::from_secs(1);

/// The job scheduler: a deterministic state machine that produces changes and effects.
pub struct Scheduler {
    model: Model,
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
    /// Jobs with newly ended runs, whose history must still be trimmed and whose next run queued.
    /// This is done once per job, since thousands of runs may end together.
    ended_jobs: BTreeSet<JobName>,
    graph_progress: GraphProgress,
    inputs_cache: InputsCache,
    waiters: Waiters,
    workspaces: Workspaces,
    slots: Slots,
    /// Runs that were reported as failed when their worker was declared lost, and that were
    /// reinstated when it returned.
    readopted: HashSet<RunId>,
    deadlines: Deadlines,
    expiries: Expiries,
    queues: Queues,
    queue_alerts: QueueAlerts,
    pub(crate) disk_room: DiskRoom,
    /// The result that a worker has just reported, while it is processed.
    reported: Option<Reported>,
    pub(crate) memory_limits: crate::tasks::memory::MemberLimits,
    pub(crate) commit_room: crate::tasks::CommitRoom,
    /// The highest ID of a webhook notification that was delivered or abandoned.
    last_notification: u64,
    watched: Watched,
    pending_restore: PendingRestore,
    absence_clock: AbsenceClock,
    task_review: TaskReview,
    held_schedules: HeldSchedules,
    /// The latest time that the caller has passed to the scheduler.
    clock: Timestamp,
    changes: Vec<Change>,
    effects: Vec<Effect>,
    counts: Counts,
    drop_streak: DropStreak,
    /// Ended runs, double-buffered: first those that ended since the last [`Self::take`], then
    /// those whose end that call returned for committing.
    ended_runs: (Vec<EndedRun>, Vec<EndedRun>),
}

impl std::fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Scheduler({} jobs, {} attempts)", self.model.jobs.len(), self.attempts.len())
    }
}

impl Scheduler {
    /// Resumes from `state`, with the `jobs` of this configuration revision. Runs that were running
    /// stay unconfirmed until their workers connect.
    #[must_use]
    pub fn new(state: State, jobs: impl Into<Jobs>, revision: u64, now: Timestamp) -> Self {
        let mut scheduler = Self::without_jobs(state, now);
        let jobs = jobs.into();

        let gone = scheduler.model.state.jobs().filter(|name| !jobs.contains(name));
        let gone: Vec<JobName> = gone.map(Into::into).collect();
        scheduler.mark_absent(&gone, revision);

        scheduler.set_jobs(jobs, revision, now);
        scheduler.remove_deleted(gone);
        scheduler.queues.restore_health(&scheduler.model.state, &scheduler.model.jobs);
        scheduler.resume_bursts();
        scheduler.begin_review();
        scheduler
    }

    /// Creates a scheduler from the due times that this node precomputed as a follower, instead of
    /// reading every job.
    pub(super) fn take_over(state: State, ready: Standby, now: Timestamp) -> Self {
        let Standby { jobs, revision, timetables, .. } = ready;
        if revision == 0 || revision != state.documents() || state.absent_count() > 0 {
            return Self::new(state, jobs, revision, now);
        }
        let mut scheduler = Self::without_jobs(state, now);
        (scheduler.model.jobs, scheduler.timetables) = (jobs, timetables);
        scheduler.model.graphs = Graphs::new(&scheduler.model.jobs);
        scheduler.requeue_waiting();
        scheduler.queues.restore_health(&scheduler.model.state, &scheduler.model.jobs);
        scheduler.resume_bursts();
        scheduler.begin_review();
        scheduler
    }

    /// Creates a read-only scheduler that serves queries from a copy of the state.
    pub(super) fn for_reading(state: State, jobs: Jobs, now: Timestamp) -> Self {
        let mut scheduler = Self { is_copy: true, ..Self::without_jobs(state, now) };
        (scheduler.model.graphs, scheduler.model.jobs) = (Graphs::new(&jobs), jobs);
        scheduler
    }

    fn without_jobs(state: State, now: Timestamp) -> Self {
        let mut unconfirmed: HashMap<WorkerId, Vec<RunId>> = HashMap::new();
        for (id, run) in state.unpacked_runs().filter(|(_, run)| run.phase == Phase::Running) {
            unconfirmed.entry(run.worker()).or_default().push(id);
        }

        let mut model = Model::new(state);
        model.uptime.resume(now);

        Self {
            workspaces: Workspaces::new(&model.state, now),
            model,
            is_copy: false,
            timetables: Default::default(),
            held: HashSet::new(),
            workers: Fleet::default(),
            given_up: GivenUp::default(),
            later: BTreeSet::new(),
            queue: RunQueue::default(),
            turns: FastMap::default(),
            attempts: Attempts::default(),
            unconfirmed,
            ended_jobs: BTreeSet::new(),
            graph_progress: GraphProgress::default(),
            inputs_cache: InputsCache::default(),
            waiters: Waiters::default(),
            slots: Slots::default(),
            readopted: HashSet::new(),
            deadlines: Deadlines::default(),
            expiries: Expiries::default(),
            queues: Queues::default(),
            queue_alerts: QueueAlerts::default(),
            disk_room: DiskRoom::default(),
            reported: None,
            memory_limits: Default::default(),
            commit_room: Default::default(),
            last_notification: 0,
            watched: Watched::default(),
            pending_restore: PendingRestore::default(),
            absence_clock: AbsenceClock::new(now),
            task_review: TaskReview::default(),
            held_schedules: HeldSchedules::default(),
            clock: now,
            changes: Vec::new(),
            effects: Vec::new(),
            counts: Counts::default(),
            drop_streak: DropStreak::default(),
            ended_runs: Default::default(),
        }
    }

    /// Replaces the set of jobs, and stops the attempts of those that are gone. Their state is
    /// dropped if a later revision has deleted them, and kept if files lack them (revision 0).
    pub fn set_jobs(&mut self, jobs: impl Into<Jobs>, revision: u64, now: Timestamp) {
        self.model.uptime.advance(now);

        let jobs = jobs.into();
        let before = std::mem::replace(&mut self.model.jobs, jobs.clone());
        let mut has_changed = !jobs.context().has_settings_of(before.context());
        if has_changed || before.is_empty() {
            self.expiries.restart_sweep();
        }

        let returned = self.model.state.absent_jobs().filter(|job| jobs.contains(job));
        let returned: Vec<JobName> = returned.cloned().collect();
        for job in &returned {
            self.record_some(absent::end(&self.model.state, job));
        }

        let mut checks = [Vec::new(), Vec::new()];
        let mut deleted = Vec::new();
        jobs.compare(&before, |name, difference| {
            has_changed = true;
            match difference {
                JobDifference::Changed => {
                    let next = self.set_job(name, &before, now).into_iter();
                    next.for_each(|(kind, at)| checks[kind].push((at, name)));
                    if !before.is_empty() {
                        self.expiries.review_history(&self.model, name, now);
                    }
                }
                JobDifference::Removed => deleted.push(name.into()),
            }
        });
        if !deleted.is_empty() {
            self.queues.deleted_counts.clear();
        }
        self.mark_absent(&deleted, revision);
        self.remove_deleted(deleted);

        for id in returned
            .iter()
            .flat_map(|job| absent::unrepeatable_tasks(&self.model, job))
            .collect::<Vec<_>>()
        {
            self.end(id, Ending::Unknown, absent::INTERRUPTED.into(), now);
        }

        let tables = self.timetables.iter_mut().zip(checks);
        tables.for_each(|(table, checks)| table.insert_all(checks));
        if !returned.is_empty() {
            // The tasks of an absent job neither expire nor are reviewed.
            self.begin_review();
        }
        // Recorded last, so that a successor that sees this revision also has records of all its
        // jobs.
        if self.model.state.documents() != revision {
            self.record(Change::Documents(revision));
        }
        // Most configuration changes do not affect jobs.
        if has_changed {
            self.model.graphs = Graphs::new(&self.model.jobs);
            self.requeue_waiting();
        }
    }

    /// Processes everything that is due. Returns false if work remains.
    pub fn advance(&mut self, now: Timestamp) -> bool {
        let is_back = now.saturating_add(BACK).is_ok_and(|later| later < self.clock);
        let before = std::mem::replace(&mut self.clock, now);
        self.model.uptime.advance(now);
        if is_back {
            self.begin_review();
            self.requeue_waiting();
        }
        self.settle(now);
        self.unwatch(before, now);
        if self.absence_clock.tick(now) {
            self.age_absent_jobs();
        }
        self.model.known.get_mut().age(now);
        let (mut decisions, all) = self.due(now);
        // Runs that are due together get their IDs in name order, on every node alike.
        decisions.sort_by(|(a, _), (b, _)| a.cmp(b));
        for (job, decision) in decisions {
            self.carry_out(job, decision, now);
        }
        self.expire_waiters(now);
        self.settle(now);
        let is_reviewed = self.review(now);
        self.queues.begin_pass(BUDGET);
        self.launch_within_limits(now);
        self.expire_tasks(now);
        self.check_deadlines(now);
        self.check_queue_alerts(now);
        self.expire_history(now);
        self.store_uptime();
        all && is_reviewed && self.queues.has_budget()
    }

    /// Applies a decision about a due job. Returns the run that it creates, if any.
    fn carry_out(&mut self, job: JobName, decision: Decision, now: Timestamp) -> Option<RunId> {
        match decision {
            Decision::Start { scheduled, .. } => {
                self.counts.due += 1;
                return Some(self.create(&job, scheduled, None, Cause::Schedule, now));
            }
            Decision::Drop { until, reason } => {
                let count = missed::undecided_runs(&self.model, &job, until);
                self.counts.due += count;
                self.counts.dropped += count;

                // With `Forbid`, the user has chosen to drop runs while one is active.
                let concurrency = self.model.known(&job).map(|it| it.spec.policy.concurrency);
                if concurrency != Some(ConcurrencyPolicy::Forbid) {
                    self.drop_streak.count(&job, count, now);
                }
                self.record(Change::Drop(job, DroppedRun { at: until, reason, starved: None }));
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
        waiting.into_iter().chain(self.next_check()).chain(self.queues.next_wakeup()).min()
    }

    /// The current job state, including changes that have not been committed yet.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.model.state
    }

    pub(crate) fn into_state(self) -> State {
        self.model.state
    }

    /// The latest time that the caller has passed.
    pub(crate) fn clock(&self) -> Timestamp {
        self.clock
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
        let before = run.and_then(|run| Entry::of(&self.model.state, run));
        match &change {
            Change::Remove(job) => {
                for id in self.model.state.runs_of(job).all() {
                    Entry::of(&self.model.state, id)
                        .iter()
                        .for_each(|it| self.model.index.remove(id, it));
                }
            }
            Change::Open(first, _) | Change::Forget(first) => {
                self.graph_progress.forget(*first);
                if !matches!(change, Change::Open(_, true)) {
                    self.slots.release_graph(&self.model, *first);
                }
            }
            Change::Drop(job, dropped) => self.alert_dropped(job, *dropped),
            _ => {}
        }
        run.into_iter().for_each(|run| self.inputs_cache.invalidate_inputs(&self.model, run));
        self.model.state.apply(change.clone());
        let after = run.and_then(|run| Entry::of(&self.model.state, run));
        if let Some(run) = run.filter(|_| before != after) {
            before.iter().for_each(|entry| self.model.index.remove(run, entry));
            after.iter().for_each(|entry| self.model.index.insert(run, entry));
            if let Some(entry) = before.as_ref().filter(|entry| entry.task_ready_at.is_some()) {
                self.queues.wake(&entry.job, self.clock);
            }
            match (before.filter(|it| it.is_running), after.filter(|it| it.is_running)) {
                (None, Some(started)) => {
                    self.slots.count_attempt(&self.model, run, &started.job, true)
                }
                (Some(ended), None) => {
                    self.slots.count_attempt(&self.model, run, &ended.job, false);
                    self.queues.attempt_ended(&ended.job, self.clock);
                    // An older run that became active during this attempt goes before its retry.
                    if self.model.waits(run) && !self.may_start(run) {
                        self.ended_jobs.insert(ended.job);
                    }
                }
                _ => {}
            }
        }
        if let Some(run) = run.filter(|run| !self.model.waits(*run)) {
            self.turns.remove(&run);
        }
        self.changes.push(change);
    }

    /// Records a change without an effect, so that the next commit fails if another node has taken over.
    pub(crate) fn require_commit(&mut self) {
        // The numbers of runs are above 0 anyway.
        self.record(self.model.state.skip_runs(RunId(0)));
    }

    fn record_some(&mut self, change: Option<Change>) {
        if let Some(change) = change {
            self.record(change);
        }
    }

    /// Makes the jobs that `revision` lacks absent, unless they were deleted on purpose.
    fn mark_absent(&mut self, names: &[JobName], revision: u64) {
        let is_deliberate = absent::is_deliberate(&self.model.state, revision);

        for name in names {
            // The documents of a backup must not delete the tasks that were restored before them.
            if is_deliberate && !self.is_queue_held(name) {
                continue;
            }

            let Some(change) = absent::begin(&self.model.state, name) else { continue };
            tracing::warn!(
                "job {name} is not in the configuration. It keeps its state for seven days, or until `corelane job forget {name}`"
            );
            self.record(change);
        }
    }

    fn age_absent_jobs(&mut self) {
        for job in Vec::from_iter(self.model.state.absent_jobs().cloned()) {
            match absent::add_hour(&self.model.state, &job) {
                Some(change) => self.record(change),
                None => self.drop_absent(job),
            }
        }
    }

    fn drop_absent(&mut self, job: JobName) {
        self.record_some(absent::end(&self.model.state, &job));
        self.remove_deleted(vec![job]);
    }

    /// Ends the runs of those jobs that have no document any more, and removes the jobs unless they
    /// are absent. A step that has ended stays, with its values, until the pipelines that contain it
    /// end too.
    fn remove_deleted(&mut self, mut names: Vec<JobName>) {
        names.reverse();
        while let Some(name) = names.pop() {
            if self.model.jobs.contains(&name) {
                continue;
            }
            self.model.known.get_mut().forget(&name);
            self.held.remove(&name);

            let is_absent = self.model.state.is_absent(&name);
            let is_kept = |id: &RunId| {
                self.model.pipeline(*id).is_some_and(|it| {
                    it.root.open
                        && it.root.shape().is_some()
                        && self.model.jobs.contains(&it.root.job)
                        && it.graph.step(&name).is_some()
                        && it.tally(&name).has_ended()
                })
            };
            let (kept, runs): (Vec<_>, Vec<_>) =
                self.model.state.runs_of(&name).all().partition(is_kept);

            let mut dropped = Vec::new();
            for id in runs {
                let Some(run) = self.model.state.run(id) else { continue };
                let steps = run.shape().filter(|_| run.open).into_iter().flat_map(|it| &it.steps);
                names.extend(steps.skip(1).map(|step| step.job.clone()));
                let stays = is_absent && absent::keeps_run(&self.model.state, id, &run);

                if let (Phase::Running, Some(token)) = (run.phase, run.token) {
                    self.effects.push(Effect::Stop(run.worker(), token));
                    self.slots.keep_slots(token, id, name.clone());
                    let change = match stays {
                        // The result of an attempt that this scheduler knows still counts.
                        true if self.attempts.get(token).is_some() => None,
                        true => Some(absent::interrupt_task(id, &run, self.clock)),
                        false => pipelines::interrupt_step(&self.model.state, &run),
                    };
                    self.record_some(change);
                }

                self.turns.remove(&id);
                if !stays {
                    self.readopted.remove(&id);
                    self.discard(id);
                    dropped.push(id);
                }
            }

            if is_absent || !kept.is_empty() {
                for id in dropped {
                    self.record_some(absent::reopen_period(&self.model.state, id));
                    self.record(Change::Forget(id));
                }
            } else if self.model.state.job(&name).is_some() {
                if let Some(tasks) = self.model.state.tasks().of(&name) {
                    tracing::warn!("job {name} is deleted, and with it {}", tasks.usage());
                    self.queues.deleted_counts.insert(name.clone(), tasks.usage().tasks);
                }
                self.record(Change::Remove(name));
            }
        }
    }
}
