//! State shared by a node's scheduler, worker and API: the job documents, the instructions queued
//! for workers, and the location of the current scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use documents::job_index::Jobs;
use documents::schedule::JobName;
use net::peer_services::JOB_CALLS;
use raft::peer::Peer;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::time::{Instant, sleep};

use super::calls::{Caller, JobError, Reply, SchedulerCall};
use super::disk_budget::DiskBudget;
use super::idle_peers::IdlePeers;
use super::light::Relay;
use super::outbox::Outboxes;
use super::protocol::{ASK, OUTPUT, OutputRequest, ProtocolError};
use super::queued_heartbeats::QueuedHeartbeats;
use super::replication::member::Member;
use super::results::{JobHealth, JobResults};
use super::scheduler::{Counts, QueueMetrics, TaskMetrics};
use super::scheduler_thread::Input;
use super::service::ServiceOptions;
use super::state::{State, WorkerId};
use super::worker::{OutputSpace, OwnListeners};

/// How long a request waits for a scheduler. An election takes about a second.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call to another node that must wait for a Raft commit.
pub(super) const LONG: Duration = Duration::from_secs(20);
/// Delay between attempts to find the scheduler.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of worker heartbeats in the scheduler's queue, enough for two commits. The limit
/// is needed because workers keep sending while the scheduler is stalled.
const MAX_QUEUED_HEARTBEATS: usize = 20_000;

/// Scheduler statistics for the metrics endpoint.
#[derive(Clone, Copy, Debug, Default)]
pub struct JobMetrics {
    /// The number of jobs.
    pub jobs: usize,
    /// The number of running attempts.
    pub running: usize,
    /// The number of runs that wait for a worker.
    pub waiting: usize,
    /// The number of live workers.
    pub workers: usize,
    /// Cumulative event counters.
    pub counts: Counts,
    /// The backlog of tasks.
    pub tasks: TaskMetrics,
    /// The approximate memory of all runs.
    pub history_bytes: usize,
}

/// The job definitions of one configuration revision.
#[derive(Clone, Default)]
pub(super) struct Documents {
    pub(super) jobs: Jobs,
    pub(super) revision: u64,
}

/// State shared by a node's scheduler thread, worker and API handlers.
pub(super) struct JobState {
    pub(super) options: ServiceOptions,
    documents: Mutex<Option<Documents>>,
    /// The queue of the scheduler thread, while this node is the scheduler.
    scheduler: Mutex<Option<Sender<Input>>>,
    /// Whether a scheduler thread has ever run on this node.
    has_scheduled: AtomicBool,
    /// Bounds the queued heartbeats to [`MAX_QUEUED_HEARTBEATS`].
    pub(super) heartbeat_permits: Arc<Semaphore>,
    pub(super) queued_heartbeats: Arc<QueuedHeartbeats>,
    pub(super) outboxes: Outboxes,
    /// The disk space of the output of this node's worker.
    pub(super) output_space: Arc<OutputSpace>,
    pub(super) disk: DiskBudget,
    /// The commands of this node's worker, if it shares their fate.
    pub(super) commands: Arc<crate::worker::CommandWatch>,
    /// Whether this node's worker offers the slots in `options`.
    pub(super) has_slots: AtomicBool,
    pub(super) relay: Relay,
    idle_peers: Mutex<IdlePeers>,
    /// Whether the job documents are loaded. Calls can arrive earlier.
    has_started: AtomicBool,
    metrics: Mutex<JobMetrics>,
    pub(super) queues: Mutex<Vec<QueueMetrics>>,
    pub(super) own_listeners: Arc<Mutex<OwnListeners>>,
    /// The paused jobs of a standalone node, kept outside the scheduler thread so that a backup
    /// works even if that thread is stuck.
    pub(super) paused: Mutex<BTreeSet<JobName>>,
    pub(super) results: Mutex<JobResults>,
    /// The jobs that no worker can run, each with the reason.
    pub(super) blocked: Mutex<BTreeMap<JobName, String>>,
    /// The problems of tasks and workers, which the scheduler thread publishes.
    pub(super) health: Mutex<JobHealth>,
    /// Why the scheduler on this node cannot commit changes.
    pub(super) failure: Mutex<Option<String>>,
    /// While the disk is full, the state in a standalone node's log. The first query reads it, and
    /// leaves `None` in the cell if that fails.
    pub(super) stored_state: Mutex<Option<Arc<OnceCell<Option<State>>>>>,
    /// This node's membership in the Raft group `jobs`, set once it is part of a cluster.
    pub(super) member: OnceLock<Arc<Member>>,
}

/// The location of the current scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SchedulerLocation {
    /// The scheduler runs on this node.
    Here,
    /// The scheduler runs on the node with this ID and address.
    There(u64, String),
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning is harmless: the guarded values are replaced as a whole.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl JobState {
    pub(super) fn new(options: ServiceOptions) -> Self {
        let output_dir = output_dir(&options);
        let commands = options.offer.shares_fate.then(crate::worker::CommandWatch::new);

        Self {
            output_space: OutputSpace::new(output_dir, options.protected_paths.clone()),
            disk: DiskBudget::default(),
            commands: Arc::new(commands.unwrap_or_default()),
            has_slots: AtomicBool::new(true),
            options,
            documents: Mutex::default(),
            scheduler: Mutex::default(),
            has_scheduled: AtomicBool::new(false),
            heartbeat_permits: Arc::new(Semaphore::new(MAX_QUEUED_HEARTBEATS)),
            queued_heartbeats: Arc::default(),
            outboxes: Outboxes::default(),
            relay: Relay::default(),
            idle_peers: Mutex::default(),
            has_started: AtomicBool::new(false),
            metrics: Mutex::default(),
            queues: Mutex::default(),
            own_listeners: Arc::default(),
            paused: Mutex::default(),
            results: Mutex::default(),
            blocked: Mutex::default(),
            health: Mutex::default(),
            failure: Mutex::default(),
            stored_state: Mutex::default(),
            member: OnceLock::new(),
        }
    }

    /// Whether the node is shutting down and starts no new attempts.
    pub(super) fn is_ending(&self) -> bool {
        (self.options.is_ending)()
    }

    /// The job documents, or `None` before they are loaded.
    pub(super) fn known_documents(&self) -> Option<Documents> {
        lock(&self.documents).clone()
    }

    pub(super) fn documents(&self) -> Documents {
        self.known_documents().unwrap_or_default()
    }

    /// Replaces the job documents, unless a newer revision is already set.
    pub(super) fn set_documents(&self, new: Documents) {
        {
            let mut documents = lock(&self.documents);
            let known = documents.as_ref().map_or(0, |known| known.revision);
            if new.revision < known {
                return;
            }
            *documents = Some(new);
        }
        self.notify(Input::Jobs);
    }

    /// Sets the initial job documents, unless some are already set.
    pub(super) fn set_first_documents(&self, first: Documents) {
        lock(&self.documents).get_or_insert(first);
    }

    /// Marks the job documents as loaded, which lets waiting API calls proceed. A standalone node
    /// that has jobs must start its scheduler first.
    pub(super) fn set_started(&self) {
        self.has_started.store(true, Ordering::Release);
    }

    /// Waits until the job documents are loaded.
    pub(super) async fn wait_until_started(&self) -> Result<(), JobError> {
        let end = Instant::now() + TIMEOUT;
        while !self.has_started() {
            if Instant::now() >= end {
                return Err(JobError::unavailable("the node is still starting; ask again later"));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Whether the job documents are loaded.
    pub(super) fn has_started(&self) -> bool {
        self.has_started.load(Ordering::Acquire)
    }

    /// Whether this is a standalone node that has never had a job.
    pub(super) fn has_none(&self) -> bool {
        self.member.get().is_none() && !self.has_scheduled.load(Ordering::Acquire)
    }

    /// Registers the queue of the scheduler thread, or `None` once the thread has exited.
    pub(super) fn set_scheduler(&self, scheduler: Option<Sender<Input>>) {
        let is_gone = scheduler.is_none();
        *lock(&self.scheduler) = scheduler;
        self.has_scheduled.fetch_or(!is_gone, Ordering::Release);

        if is_gone {
            self.outboxes.close_all();
            self.show(JobMetrics::default());
            *lock(&self.results) = JobResults::default();
            lock(&self.blocked).clear();
            lock(&self.queues).clear();
            *lock(&self.health) = JobHealth::default();
            self.set_failure(None);
        }
    }

    /// Records why the scheduler cannot commit changes for now, or that it can again.
    pub(super) fn set_failure(&self, failure: Option<String>) {
        *lock(&self.stored_state) = failure.is_some().then(Arc::default);
        *lock(&self.failure) = failure;
    }

    /// Records why the scheduler has stopped. Its log may end with a change that was never
    /// acknowledged, so no query reads it.
    pub(super) fn set_fatal_failure(&self, failure: String) {
        *lock(&self.stored_state) = None;
        *lock(&self.failure) = Some(failure);
    }

    /// Sends a message to the local scheduler thread. Returns false if there is none.
    pub(super) fn notify(&self, input: Input) -> bool {
        lock(&self.scheduler).as_ref().is_some_and(|scheduler| scheduler.send(input).is_ok())
    }

    pub(super) fn show(&self, metrics: JobMetrics) {
        *lock(&self.metrics) = metrics;
    }

    pub(super) fn metrics(&self) -> JobMetrics {
        *lock(&self.metrics)
    }

    /// This node's worker ID.
    pub(super) fn worker(&self) -> WorkerId {
        WorkerId(self.member.get().map_or(0, |member| member.node))
    }

    /// The number of cluster members, or 1 on a standalone node.
    pub(super) fn nodes(&self) -> usize {
        self.member.get().map_or(1, |member| member.group.status().members.len().max(1))
    }

    /// Whether this node runs the scheduler.
    pub(super) fn is_scheduler(&self) -> bool {
        lock(&self.scheduler).is_some()
    }

    /// The current scheduler, if there is one.
    pub(super) fn lead(&self) -> Option<SchedulerLocation> {
        if lock(&self.scheduler).is_some() {
            return Some(SchedulerLocation::Here);
        }
        self.member.get()?.leader()
    }

    /// A connection to the scheduler, if that is another node.
    pub(super) fn peer(&self, lead: &SchedulerLocation) -> Option<Peer> {
        let (SchedulerLocation::There(node, address), Some(member)) = (lead, self.member.get())
        else {
            return None;
        };
        Some(Peer::new(member.endpoint.clone(), *node, address))
    }

    /// Calls the scheduler thread on this node. Returns `None` if there is none, or if it gives up
    /// its role before it begins the call. Returns an error if it exits before it responds.
    async fn ask_here(&self, call: SchedulerCall) -> Option<Result<Reply, ()>> {
        let (reply, response) = oneshot::channel();
        let has_begun = Arc::<AtomicBool>::default();
        self.notify(Input::Ask(call, Caller::new(reply, has_begun.clone()))).then_some(())?;

        let response = tokio::select! {
            response = response => response.map_err(|_| ()),
            cause = self.stall() => Ok(Err(JobError::unavailable(format!(
                "{cause}; a request to change something may still be carried out"
            )))),
        };

        let is_for_successor =
            response.is_err() && !has_begun.load(Ordering::Acquire) && self.member.get().is_some();
        (!is_for_successor).then_some(response)
    }

    /// Resolves, with the cause, once the job scheduler is stalled because this node cannot write
    /// job state to disk or has no quorum. The first check is delayed, since the other voters may
    /// be able to commit without this node.
    async fn stall(&self) -> String {
        loop {
            sleep(TIMEOUT).await;
            let own = lock(&self.failure).clone();
            if let Some(cause) = own.or_else(|| self.member.get()?.group.failure()) {
                return cause;
            }
            if self.member.get().is_some_and(|member| member.group.leaderless_for() > TIMEOUT) {
                return "the Raft group of the jobs has no quorum; `corelane status` shows its voters".into();
            }
        }
    }

    /// Passes a request from another node to the local scheduler. The error text is sent to that node.
    pub(super) async fn answer_other(&self, call: SchedulerCall) -> Result<Reply, String> {
        match self.ask_here(call).await {
            None => Err("this node schedules no jobs".into()),
            Some(Ok(reply)) => Ok(reply),
            Some(Err(())) => Ok(Err(uncertain())),
        }
    }

    /// Gives a scheduler that waits for its disk the time to try again.
    async fn wait_for_recovery(&self) {
        let end = Instant::now() + TIMEOUT;
        while lock(&self.failure).is_some() && Instant::now() < end {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Calls the scheduler, wherever it runs. Waits for an election if necessary.
    pub(super) async fn ask(self: &Arc<Self>, call: SchedulerCall) -> Reply {
        self.wait_until_started().await?;
        if call.deletes_tasks() && self.make_room() {
            self.wait_for_recovery().await;
        }

        let mut end = Instant::now() + TIMEOUT;
        let latest_end = end + LONG;
        while Instant::now() < end {
            if let Some(reply) = self.read_local_copy(&call) {
                return reply;
            }
            // The scheduler of a single node answers nothing while it waits for its disk.
            let failure = lock(&self.failure).clone().filter(|_| self.member.get().is_none());
            if let Some(failure) = failure {
                let stored = self.read_stored_copy(&call).await;
                return stored.unwrap_or_else(|| Err(JobError::unavailable(failure)));
            }
            match self.lead() {
                Some(SchedulerLocation::Here) => match self.ask_here(call.clone()).await {
                    None => {}
                    Some(Ok(reply)) => return reply,
                    Some(Err(())) if self.member.get().is_none() => {
                        return Err(JobError::unavailable(
                            "jobs are stopped; the log of the node has the reason",
                        ));
                    }
                    Some(Err(())) => return Err(uncertain()),
                },
                Some(lead) => match self.ask_there(&lead, &call).await {
                    Ok(Some(reply)) => return reply,
                    // The new scheduler needs a moment to start.
                    Ok(None) => end = latest_end.min(Instant::now() + TIMEOUT),
                    Err(error) => {
                        let may_retry = is_unapplied(&error) || call.is_idempotent();
                        match ProtocolError::from(error) {
                            error @ ProtocolError::UnknownRequest(_) => {
                                return Err(JobError::unknown(error.to_string()));
                            }
                            _ if may_retry => {}
                            _ => return Err(uncertain()),
                        }
                    }
                },
                None if self.has_none() => {
                    return Err(JobError::missing("this node has no jobs: give it a ScheduledJob"));
                }
                None if self.member.get().is_none() => {
                    return Err(JobError::unavailable(
                        "jobs are stopped, as during an upgrade; ask again later",
                    ));
                }
                None => {}
            }
            sleep(RETRY_DELAY).await;
        }
        Err(JobError::unavailable(
            "no node schedules jobs just now: a majority of the voters has to be there, as `corelane \
             status` shows",
        ))
    }

    /// Sends a request to the scheduler on another node. For an idempotent request, the wait ends
    /// early if this node's own copy of the job state can answer it, or with `None` if a different
    /// node becomes the scheduler.
    async fn ask_there(
        &self,
        lead: &SchedulerLocation,
        request: &SchedulerCall,
    ) -> io::Result<Option<Reply>> {
        // Only tasks come often enough to be worth an idle connection.
        let is_pooled = request.new_tasks().is_some();
        let idle = if is_pooled { lock(&self.idle_peers).take(lead) } else { None };
        let mut peer = idle.or_else(|| self.peer(lead)).ok_or(io::ErrorKind::NotConnected)?;
        peer.set_resend(request.is_idempotent());

        // A frozen node keeps its connections open, so only the timeout would end the call.
        let fallback = async {
            loop {
                sleep(RETRY_DELAY).await;
                let local = self.read_local_copy(request);
                if local.is_some() || self.lead().is_some_and(|current| current != *lead) {
                    return local;
                }
            }
        };
        let reply = tokio::select! {
            reply = call(&mut peer, ASK, request, LONG) => reply?,
            local = fallback, if request.is_idempotent() => return Ok(local),
        };

        if is_pooled {
            lock(&self.idle_peers).put(lead.clone(), peer);
        }
        Ok(Some(reply))
    }

    /// Reads a chunk of an attempt's output from the worker that ran it.
    pub(super) async fn output(
        self: &Arc<Self>,
        worker: WorkerId,
        wanted: OutputRequest,
    ) -> Result<Vec<u8>, JobError> {
        if worker.is_light() {
            return self.light_output(worker, wanted).await;
        }
        let member = self.member.get().filter(|member| worker.0 != member.node && worker.0 != 0);
        let Some(member) = member else {
            let read = self.output_space.read_async(wanted).await;
            return read.map_err(JobError::missing);
        };
        let away = |reason: &str| {
            let text =
                format!("what it has written is on {worker}, which cannot be reached: {reason}");
            JobError::unavailable(text)
        };
        let members = member.group.status().members;
        let address = members.get(&worker.0).ok_or_else(|| away("it has left the cluster"))?;
        let mut peer = Peer::new(member.endpoint.clone(), worker.0, address);
        let body = serde_json::to_vec(&wanted).unwrap_or_default();
        let response = peer.call(JOB_CALLS, OUTPUT, &body, TIMEOUT).await;
        response.map_err(|error| away(&error.to_string()))
    }

    /// The directory for the output of attempts.
    pub(super) fn output_dir(&self) -> PathBuf {
        output_dir(&self.options)
    }
}

fn output_dir(options: &ServiceOptions) -> PathBuf {
    options.directory.clone().unwrap_or_default().join("output")
}

/// The error for a request whose outcome is unknown.
fn uncertain() -> JobError {
    JobError::unavailable(
        "the cluster has lost its leader or its majority meanwhile: `corelane job runs` says whether it was done",
    )
}

/// Whether the error proves that the other node did not apply the request.
fn is_unapplied(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Other | io::ErrorKind::ConnectionRefused)
}

pub(super) async fn call<A: DeserializeOwned>(
    peer: &mut Peer,
    call: u8,
    body: &impl Serialize,
    limit: Duration,
) -> io::Result<A> {
    let body = serde_json::to_vec(body)?;
    let response = peer.call(JOB_CALLS, call, &body, limit).await?;
    Ok(serde_json::from_slice(&response)?)
}
