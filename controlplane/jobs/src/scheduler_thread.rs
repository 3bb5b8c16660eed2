//! The scheduler thread: reads the clock, commits changes, and sends instructions to workers.
//!
//! It runs on a standalone node, or on the leader of the jobs Raft group.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::api::JobRequest;
use super::calls::{AttemptList, Caller, JobError, Reply, SchedulerCall};
use super::committer::{Committer, PendingReply, Round};
use super::disk_budget::DiskLimits;
use super::job_state::{JobMetrics, JobState, lock};
use super::notifications::Notifier;
use super::protocol::{Channel, Heartbeat, ProtocolError};
use super::queued_heartbeats::QueuedHeartbeat;
use super::queues;
use super::replication::log::{Log, LogError};
use super::results::JobHealth;
use super::scheduler::listing::Listing;
use super::scheduler::{RequestError, Scheduler, TaskMetrics};
use super::sessions::Sessions;
use super::state::{RunId, WorkerId};
use super::step_detector::StepDetector;
use super::tasks::NewTask;

/// The `tracing` target of this module. It must stay stable, because users' log filters and JSON
/// log consumers depend on it.
pub(super) const LOG_TARGET: &str = "controlplane::jobs::conductor";

/// Maximum sleep, which bounds how late a clock step or a shutdown is noticed.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// Maximum sleep while runs wait for a worker to receive its earlier ones, or a commit is in flight.
const RECEIPT_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of queued messages that the scheduler thread processes per commit.
const BATCH: usize = 10_000;
/// Size of new tasks from which further ones wait for the next commit. Large log entries delay the
/// heartbeats of Raft.
const MAX_TASK_BYTES_PER_COMMIT: usize = 1 << 20;
/// Delay before the next commit, per change in the previous commit, so that a busy scheduler
/// batches more. See [`batch_interval`].
const INTERVAL_PER_CHANGE: Duration = Duration::from_micros(100);
const MAX_BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Sleep interval of the scheduler thread while the node shuts down. Jobs may then stay due without
/// starting, which would otherwise make the thread spin.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);
/// How long a new scheduler waits for heartbeats before it treats workers as absent.
const SETTLED: Duration = Duration::from_secs(3);
/// Minimum interval between two counts of the waiting runs, each of which reads thousands of them.
const WAITING_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two searches for jobs that no worker can run.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(2);

/// A message to the scheduler thread.
pub(super) enum Input {
    /// The job documents have changed.
    Jobs,
    /// A worker's heartbeat. It is answered once the attempt results in it are committed.
    Heartbeat {
        worker: WorkerId,
        heartbeat: Box<Heartbeat>,
        reply: oneshot::Sender<Result<Channel, ProtocolError>>,
        _permit: OwnedSemaphorePermit,
        _queued: QueuedHeartbeat,
    },
    /// A query or request, with the channel for its response.
    Ask(SchedulerCall, Caller),
    /// A notification was delivered or abandoned.
    Notified(u64),
    /// Stops the thread.
    Close,
}

/// Why the scheduler thread exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The thread received [`Input::Close`].
    Closed,
    /// The same, but the log may lack the latest changes.
    Failed,
    /// This node lost the leadership.
    Lost,
}

/// State of the scheduler thread.
pub(super) struct SchedulerThread<L> {
    pub(super) scheduler: Scheduler,
    committer: Committer<L>,
    shared: Arc<JobState>,
    sessions: Sessions,
    notifier: Notifier,
    began: Instant,
    steps: StepDetector,
    disk_limits: DiskLimits,
    replies: Vec<PendingReply>,
    /// API calls that a newly elected scheduler defers until the workers have sent their first
    /// heartbeats.
    early: Vec<(SchedulerCall, Caller)>,
    /// Whether `early` has tasks that did not fit into the last commit.
    has_deferred_tasks: bool,
    listings: Vec<Listing>,
    /// The number of runs that wait for a worker, and when they were counted.
    waiting: (usize, Instant),
    /// The tasks, as counted at the same time.
    tasks: TaskMetrics,
    /// When to search next for jobs that no worker can run.
    next_blocked_search: Instant,
}

impl<L: Log + 'static> SchedulerThread<L> {
    pub(super) fn new(mut scheduler: Scheduler, log: L, shared: Arc<JobState>, epoch: u64) -> Self {
        let sessions = Sessions::new(&mut scheduler, shared.clone(), epoch);
        lock(&shared.results).restore(&scheduler);
        let mut thread = Self {
            steps: StepDetector::new(scheduler.clock()),
            disk_limits: scheduler.state().disk_limits().clone(),
            scheduler,
            committer: Committer::new(log, shared.clone()),
            notifier: Notifier::new(shared.clone()),
            shared,
            sessions,
            began: Instant::now(),
            replies: Vec::new(),
            early: Vec::new(),
            has_deferred_tasks: false,
            listings: Vec::new(),
            waiting: (0, Instant::now()),
            tasks: TaskMetrics::default(),
            next_blocked_search: Instant::now() + SETTLED,
        };
        thread.store_disk_limits();
        thread
    }

    /// Runs until the thread is closed or another node takes over.
    pub(super) fn run(&mut self, queue: &Receiver<Input>) -> End {
        match self.run_rounds(queue).and_then(|end| self.committer.finish().map(|()| end)) {
            Ok(end) => end,
            Err(LogError::Lost(reason)) => {
                tracing::info!(target: LOG_TARGET, "another node schedules jobs from here on: {reason}");
                End::Lost
            }
            Err(error) => {
                tracing::error!(target: LOG_TARGET, "jobs are stopped: {error}");
                self.shared.set_fatal_failure(format!("jobs are stopped: {error}"));
                discard_until_closed(queue)
            }
        }
    }

    fn run_rounds(&mut self, queue: &Receiver<Input>) -> Result<End, LogError> {
        loop {
            let Some(now) = self.checked_time() else { return Ok(End::Lost) };
            let round_start = Instant::now();
            let is_ending = self.shared.is_ending();
            if is_ending && !self.replies.is_empty() {
                // These callers could not tell whether their requests have survived the transfer.
                self.commit()?;
            }
            if is_ending && self.committer.hand_over()? {
                return Ok(End::Lost);
            }
            let member = self.shared.member.get();
            self.scheduler.set_old_members(member.is_some_and(|it| (it.has_old_members)()));
            let is_done = self.advance(is_ending, now);
            let changes = self.commit()?;
            if !self.listings.is_empty() {
                // A listing must not show changes that a failover could undo.
                self.committer.finish()?;
            }
            let listings = std::mem::take(&mut self.listings).into_iter();
            self.listings = listings.filter_map(|it| it.advance(&self.scheduler, now)).collect();
            let is_idle = is_done && self.listings.is_empty() && !self.has_deferred_tasks;
            if is_idle {
                std::thread::sleep(batch_interval(changes).saturating_sub(round_start.elapsed()));
            }
            let wait = if is_idle { self.wait(is_ending) } else { Duration::ZERO };
            let first = match queue.recv_timeout(wait) {
                Ok(input) => Some(input),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(End::Closed),
            };
            let Some(now) = self.checked_time() else { return Ok(End::Lost) };
            self.sessions.tick();
            for input in first.into_iter().chain(queue.try_iter()).take(BATCH) {
                if matches!(input, Input::Close) {
                    // Commit the latest results, so that those attempts are not repeated.
                    if let Err(error) = self.commit().and_then(|_| self.committer.finish()) {
                        tracing::error!(target: LOG_TARGET, "the latest ends of jobs are not stored: {error}");
                        return Ok(End::Failed);
                    }
                    return Ok(End::Closed);
                }
                // A new session must not get the orders that were meant for the last one.
                if matches!(&input, Input::Heartbeat { heartbeat, .. } if heartbeat.channel.is_none())
                {
                    self.committer.finish()?;
                }
                self.take(input, now);
            }
            self.sessions.expire(&mut self.scheduler, now);
            self.answer_early(now);
        }
    }

    /// Starts the runs that are due, and returns `false` if more remain.
    fn advance(&mut self, is_ending: bool, now: Timestamp) -> bool {
        if is_ending {
            if self.scheduler.reachable() <= 1 {
                return true;
            }
            // No other voter has taken over. The other workers keep getting runs while this node drains.
            self.scheduler.drain_own_worker(self.shared.worker());
        }
        for (worker, count) in self.shared.outboxes.take_receipts() {
            self.scheduler.orders_received(worker, count);
        }
        self.scheduler.advance(now)
    }

    /// The current time, or `None` if this node's clock is far from those of the other voters.
    fn checked_time(&mut self) -> Option<Timestamp> {
        let now = Timestamp::now();
        let checked = self.shared.member.get().map_or(Ok(()), |member| member.check_clock(now));
        checked
            .inspect_err(|skew| tracing::warn!(target: LOG_TARGET, "this node stops scheduling jobs: {skew}"))
            .ok()?;

        if let Some(before) = self.steps.observe(now) {
            tracing::warn!(target: LOG_TARGET, "the clock has stepped from {before:.0} to {now:.0}");
            self.scheduler.note_clock_step(before, now);
        }
        Some(now)
    }

    fn take(&mut self, input: Input, now: Timestamp) {
        match input {
            Input::Jobs => {
                let documents = self.shared.documents();
                self.scheduler.set_jobs(documents.jobs.clone(), documents.revision, now);

                let state = self.scheduler.state();
                let is_kept = |job: &str| documents.jobs.contains(job) || state.is_absent(job);
                lock(&self.shared.results).by_job.retain(|job, _| is_kept(job));
            }
            Input::Heartbeat { worker, heartbeat, reply, .. } => {
                if !worker.is_light() {
                    self.disk_limits.set(worker, heartbeat.disk_limit);
                }
                if !worker.is_light() && worker != self.shared.worker() {
                    self.scheduler.memory_limits.set(worker, heartbeat.memory);
                }
                let channel = self.sessions.receive(&mut self.scheduler, worker, *heartbeat, now);
                self.replies.push(Box::new(move || _ = reply.send(channel)));
            }
            Input::Ask(call, reply) => self.early.push((call, reply)),
            Input::Notified(id) => self.scheduler.finish_notification(id),
            Input::Close => {}
        }
    }

    /// Responds to the API calls that were deferred while a newly elected scheduler gave its
    /// workers time to reconnect.
    fn answer_early(&mut self, now: Timestamp) {
        self.has_deferred_tasks = false;
        // These clients have gone, or got an error because the scheduler is stalled.
        self.early.retain(|(_, reply)| !reply.has_left());
        let missing_nodes = self.missing_nodes();

        self.disk_limits.set(self.shared.worker(), self.shared.disk.limit());
        self.scheduler.disk_room.limit = self.disk_limits.lowest();

        self.scheduler.commit_room.is_replicated = self.shared.member.get().is_some();

        let mut task_bytes = 0;
        for (call, reply) in std::mem::take(&mut self.early) {
            if awaits_nodes(&call, missing_nodes) {
                self.early.push((call, reply));
                continue;
            }
            if let Some(tasks) = call.new_tasks() {
                if task_bytes > MAX_TASK_BYTES_PER_COMMIT {
                    self.has_deferred_tasks = true;
                    self.early.push((call, reply));
                    continue;
                }
                task_bytes += tasks.iter().map(NewTask::size).sum::<usize>();
            }
            if started_job(&call).is_some_and(|job| self.scheduler.awaits_workers(job)) {
                self.early.push((call, reply));
                continue;
            }

            let reply = reply.begin();
            if matches!(call, SchedulerCall::Jobs) {
                self.listings.push(Listing::new(reply));
                continue;
            }
            if let Some(JobRequest::Forget(job)) = call.request() {
                let job = job.strip_prefix("default/").unwrap_or(job);
                if self.scheduler.state().is_absent(job) {
                    lock(&self.shared.results).by_job.remove(job);
                }
            }
            let answered = response(&mut self.scheduler, call, now);
            self.replies.push(Box::new(move || _ = reply.send(answered)));
        }
        self.report_disk_refusals();
    }

    /// The number of nodes for whose first heartbeats a new scheduler still waits.
    fn missing_nodes(&self) -> usize {
        if self.scheduler.has_workers() || self.began.elapsed() >= SETTLED {
            return 0;
        }
        self.shared.nodes().saturating_sub(self.scheduler.reachable())
    }

    /// Forgets the limits of removed members, and stores the others for the next scheduler.
    fn store_disk_limits(&mut self) {
        let members = self.shared.member.get().map(|it| it.config.status().members);
        let members = members.unwrap_or_default();
        self.disk_limits.retain(|node| members.contains_key(&node));

        // A node alone measures its disk before it admits a task.
        let none = DiskLimits::default();
        self.scheduler.store_disk_limits(if members.len() > 1 { &self.disk_limits } else { &none });
    }

    /// Publishes the requests that were refused for lack of disk space, for `status --budgets`.
    fn report_disk_refusals(&mut self) {
        let room = &mut self.scheduler.disk_room;
        let count @ 1.. = std::mem::take(&mut room.refusals) else { return };

        let node = room.limit.map(|limit| limit.node).filter(|node| *node != self.shared.worker());
        let job = self.scheduler.state().tasks().largest_job().cloned();
        self.shared.disk.count_refusals(count, job, node);
    }

    /// The time until the next deadline.
    fn wait(&self, is_ending: bool) -> Duration {
        if is_ending {
            return DRAIN_INTERVAL;
        }
        let max = if self.scheduler.awaits_receipts() || self.committer.is_busy() {
            RECEIPT_INTERVAL
        } else {
            MAX_SLEEP
        };
        let until = |at: Timestamp| at.duration_since(Timestamp::now()).max(SignedDuration::ZERO);
        let wait = self.scheduler.next_wakeup().map(until);
        let wait = wait.and_then(|wait| Duration::try_from(wait).ok());
        // Timers have millisecond resolution, and waking early costs another round.
        wait.map_or(max, |wait| wait + Duration::from_micros(100)).min(max)
    }

    /// Periodically publishes the jobs that no worker can run, and hides the failures of
    /// paused or suspended jobs.
    fn report_job_health(&mut self) {
        if Instant::now() < self.next_blocked_search || self.shared.is_ending() {
            return;
        }
        self.next_blocked_search = Instant::now() + BLOCKED_INTERVAL;
        lock(&self.shared.results).hide_stopped(|job| self.scheduler.is_stopped(job));
        let blocked = self.scheduler.blocked_jobs();
        let mut known = lock(&self.shared.blocked);
        if let Some((job, cause)) = blocked.first_key_value().filter(|_| known.is_empty()) {
            tracing::warn!(target: LOG_TARGET, "job {job} cannot start: {cause}");
        }
        *known = blocked;
    }

    /// Hands the output of a round to the committer. Returns the number of changes.
    fn commit(&mut self) -> Result<usize, LogError> {
        let is_report_due = self.waiting.1.elapsed() >= WAITING_INTERVAL;
        if is_report_due {
            self.store_disk_limits();
        }

        // The reservation must last until the commit has ended, which is when the replies run.
        let reserved = self.scheduler.commit_room.take();
        if !reserved.is_empty() {
            self.replies.push(Box::new(move || drop(reserved)));
        }

        let (changes, effects) = self.scheduler.take();
        let running = self.scheduler.running();
        let state = self.scheduler.state();
        let jobs = state.job_count() - state.absent_count();
        let history_bytes = state.history_bytes();
        crate::TASK_MEMORY.measure(state);
        let workers = self.scheduler.reachable();
        if is_report_due {
            self.waiting = (self.scheduler.waiting_for_workers(), Instant::now());
            self.tasks = self.scheduler.task_metrics();
            *lock(&self.shared.queues) = self.scheduler.queue_metrics();
            let silent_workers = self.sessions.silent_workers();
            *lock(&self.shared.health) = JobHealth { silent_workers, ..self.scheduler.health() };
        }
        let (waiting, counts) = (self.waiting.0, *self.scheduler.counts());
        let metrics = JobMetrics {
            jobs,
            running,
            waiting,
            workers,
            counts,
            tasks: self.tasks,
            history_bytes,
        };
        let (replies, ended_runs) =
            (std::mem::take(&mut self.replies), self.scheduler.ended_runs().to_vec());
        let count = changes.len();
        self.committer.commit(
            Round { changes, effects, replies, ended_runs, metrics },
            self.scheduler.state(),
        )?;
        if !self.committer.is_busy() {
            self.report_job_health();
            self.notifier.send_new(self.scheduler.state().notifications());
        }
        Ok(count)
    }
}

/// The time from one commit to the next. Each commit costs a disk sync on all voters, so a busy
/// scheduler lets changes accumulate, while one with few changes commits them at once.
fn batch_interval(changes: usize) -> Duration {
    INTERVAL_PER_CHANGE
        .saturating_mul(changes.try_into().unwrap_or(u32::MAX))
        .min(MAX_BATCH_INTERVAL)
}

/// Whether a call waits for the first heartbeats of `missing_nodes`. New tasks need no worker, only the
/// members' limits, so they do not wait for the last one: that is usually the stopped predecessor.
fn awaits_nodes(call: &SchedulerCall, missing_nodes: usize) -> bool {
    missing_nodes > usize::from(call.new_tasks().is_some())
}

/// The name of the job that the request starts, if any.
fn started_job(call: &SchedulerCall) -> Option<&str> {
    match call.request()? {
        JobRequest::Run(job) | JobRequest::Start { job, .. } => Some(job),
        _ => None,
    }
}

/// Discards inputs after a fatal log error. Running attempts continue, and no new ones start.
fn discard_until_closed(queue: &Receiver<Input>) -> End {
    while !matches!(queue.recv(), Ok(Input::Close) | Err(_)) {}
    End::Failed
}

pub(super) fn response(scheduler: &mut Scheduler, call: SchedulerCall, now: Timestamp) -> Reply {
    let _reservation = crate::listing_room::reserve(scheduler, &call)?;

    let json = |value: serde_json::Result<_>| {
        value.map_err(|error| JobError { status: 500, message: error.to_string() })
    };
    match call {
        SchedulerCall::Jobs => unreachable!("`Listing` asks for parts"),
        SchedulerCall::JobsAfter(name, max) => {
            json(serde_json::to_value(scheduler.job_list(name.as_deref(), max, now)))
        }
        SchedulerCall::Search(search) => {
            json(serde_json::to_value(scheduler.search_jobs(&search, now)))
        }
        SchedulerCall::Workers => json(serde_json::to_value(scheduler.worker_list())),
        SchedulerCall::Pools => json(serde_json::to_value(scheduler.pool_list())),
        SchedulerCall::TasksToLose(jobs) => {
            json(serde_json::to_value(scheduler.tasks_to_lose(jobs)))
        }
        SchedulerCall::RunPage(filter) => {
            json(serde_json::to_value(scheduler.run_page(&filter).map_err(JobError::missing)?))
        }
        SchedulerCall::ActOnce(key, request) => {
            json(serde_json::to_value(super::api::act_once(scheduler, &key, request, now)?))
        }
        SchedulerCall::Submit(key, request) => {
            json(serde_json::to_value(super::api::submit(scheduler, key.as_deref(), request, now)?))
        }
        SchedulerCall::EnqueueEach(job, tasks) => {
            json(serde_json::to_value(queues::intake::enqueue_each(scheduler, &job, &tasks, now)))
        }
        SchedulerCall::Tasks(filter) => {
            json(serde_json::to_value(queues::api::list(scheduler, &filter)?))
        }
        SchedulerCall::Task(request) => {
            json(serde_json::to_value(queues::api::apply(scheduler, &request, now)?))
        }
        SchedulerCall::WithQueue(mut jobs) => {
            jobs.retain(|job| scheduler.has_queue(job));
            Ok(jobs.into())
        }
        SchedulerCall::PlanBackfill(range) => {
            json(serde_json::to_value(scheduler.plan_backfill(&range, now)?))
        }
        SchedulerCall::Runs(None) => json(serde_json::to_value(scheduler.run_list(None))),
        SchedulerCall::Runs(Some(job)) => {
            let runs = scheduler.runs_of(&job).map_err(JobError::missing)?;
            json(serde_json::to_value(runs))
        }
        SchedulerCall::Attempts(run) => {
            scheduler.watch(run, now);
            json(serde_json::to_value(attempt_list(scheduler, run)?))
        }
        SchedulerCall::Restore(restore) => {
            scheduler.restore(restore, now);
            Ok(serde_json::Value::Null)
        }
        SchedulerCall::ExportTasks(cursor) => {
            json(serde_json::to_value(scheduler.export_tasks(&cursor, now)))
        }
        SchedulerCall::RestoreTasks(step) => {
            json(serde_json::to_value(scheduler.restore_tasks(step, now)?))
        }
        SchedulerCall::ExportRuns(after) => {
            json(serde_json::to_value(scheduler.export_runs(&after)))
        }
        SchedulerCall::RestoreRuns(step) => {
            json(serde_json::to_value(scheduler.restore_runs(&step, now)?))
        }
        SchedulerCall::Act(request) => {
            let runs = super::api::act(scheduler, request, now)?;
            json(serde_json::to_value(runs))
        }
    }
}

fn attempt_list(scheduler: &Scheduler, id: RunId) -> Result<AttemptList, JobError> {
    let run = scheduler
        .state()
        .run_or_task(id)
        .ok_or_else(|| JobError::missing(RequestError::UnknownRun(id)))?;
    let count = run.tries.map_or(0, |tries| tries.count);
    let workers = (1..=count).map(|attempt| (attempt, run.worker_of(attempt))).collect();
    let output_tail = run
        .result
        .as_ref()
        .filter(|it| !it.output.is_empty())
        .map(|it| (it.output.clone(), it.omitted));
    Ok(AttemptList { count, is_over: run.ending().is_some(), workers, output_tail })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, ServiceOptions, State};

    struct NoLog;

    impl Log for NoLog {
        fn propose(&mut self, _: &[Change]) -> Result<(), LogError> {
            Ok(())
        }

        fn shorten(&mut self, _: &State) -> Result<(), LogError> {
            Ok(())
        }
    }

    #[test]
    fn new_tasks_do_not_wait_for_the_last_missing_node() {
        let text = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
            spec: {http: {url: 'http://a/'}}\n";
        let jobs = documents::load_text("a.yaml", text, 1).unwrap().jobs;
        let now = Timestamp::UNIX_EPOCH;
        let scheduler = Scheduler::new(State::default(), jobs, 1, now);
        let shared = JobState::new(ServiceOptions::for_tests());
        let mut thread = SchedulerThread::new(scheduler, NoLog, shared.into(), 2);
        thread.began += Duration::from_secs(3_600);

        let enqueue = SchedulerCall::EnqueueEach("a".into(), [NewTask::default()].into());
        let _responses = [SchedulerCall::Workers, enqueue].map(|call| {
            let (reply, response) = oneshot::channel();
            thread.take(Input::Ask(call, Caller::new(reply, Arc::default())), now);
            response
        });
        thread.answer_early(now);

        assert_eq!(thread.scheduler.state().tasks().usage().tasks, 1);
        assert!(matches!(thread.early[..], [(SchedulerCall::Workers, _)]));
    }
}
