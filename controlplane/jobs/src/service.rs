//! The job service of a node: its worker, and the scheduler thread if this node is the scheduler.
//!
//! ```text
//! standalone  documents --> scheduler --> log file --> own worker
//! cluster     documents --> leader's scheduler --> Raft group --> workers of all nodes
//! ```
//! A standalone node starts no thread until it has a job. The data path never waits for these
//! threads.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use documents::job_index::Jobs;
use jiff::Timestamp;
use net::http_pool::Client;
use net::peer_services::{JOB_CALLS, JOBS};
use net::runtime::start_runtime;
use raft::peer::{Endpoint, Service, Services};
use raft::{Group, Settings};

use super::calls::JobError;
use super::disk_budget;
use super::job_state::{Documents, JobMetrics, JobState, RETRY_DELAY, lock};
use super::replication::group::{GroupLog, JobsMachine, adopt};
use super::replication::log::LogError;
use super::replication::log_file::{LogFile, LogFileError};
use super::replication::member::Member;
use super::scheduler::standby::Standby;
use super::scheduler::{Offer, Scheduler, absent};
use super::scheduler_thread::{End, Input, SchedulerThread};
use super::state::{Change, State};
use super::tasks::Tasks;
use super::transport::NodeTransport;
use super::worker::{
    Context, DryRun, OwnListeners, Trusted, WorkerThread, Workspaces, find_container_engine,
};

/// How long a new scheduler waits for this node to reach the configuration revision that the
/// previous scheduler had.
const DOCUMENTS: Duration = Duration::from_secs(5);

/// How often a follower updates the job due times that it precomputes for a fast scheduler
/// failover.
const LOOK: Duration = Duration::from_secs(1);

/// How long the keys wait for an adoption at the start. A node that does not lead never begins one.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the keys wait for a compaction. Entries that are not committed stay until a leader is back.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for committing the last results at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The node's settings for the job service.
pub struct ServiceOptions {
    /// The directory for the job log and output. `None` on a node without a data directory.
    pub directory: Option<PathBuf>,
    /// The node's files and directories that output and tasks must leave the room to be written once more.
    pub protected_paths: Vec<PathBuf>,
    /// The capacity and labels of this node's worker.
    pub offer: Offer,
    /// Time without a heartbeat after which the scheduler considers this node's attempts lost.
    pub worker_timeout: Duration,
    /// How many times `worker_timeout` the scheduler waits while most workers are silent.
    pub worker_outage_factor: u32,
    /// The CAs for HTTPS requests.
    pub trusted: Trusted,
    /// Dry run: attempts succeed without starting anything. For trying schedules and for
    /// benchmarks.
    pub starts_nothing: bool,
    /// Maximum number of bytes stored from the start of each attempt's output.
    pub output_limit: u64,
    /// The ID for the job log, if a new one is created.
    pub random: u64,
    /// Whether the node is shutting down.
    pub is_ending: Arc<dyn Fn() -> bool + Send + Sync>,
}

#[cfg(test)]
impl ServiceOptions {
    pub(crate) fn for_tests() -> Self {
        Self {
            directory: None,
            protected_paths: Vec::new(),
            offer: Offer::default(),
            worker_timeout: Duration::ZERO,
            worker_outage_factor: 1,
            trusted: Arc::new(|| Err("nobody".into())),
            starts_nothing: true,
            output_limit: 0,
            random: 1,
            is_ending: Arc::new(|| false),
        }
    }
}

/// Runs a node's job scheduler and worker.
pub struct JobService {
    pub(super) shared: Arc<JobState>,
    threads: Mutex<Threads>,
    ending: Arc<Ending>,
    is_adopting: Arc<AtomicBool>,
}

/// The shutdown stages of the scheduler thread.
#[derive(Debug, Default)]
pub(super) struct Ending {
    /// Set when the service must start no new work.
    soon: AtomicBool,
    /// Set when the service must stop waiting for other nodes.
    now: AtomicBool,
}

impl Ending {
    fn is_soon(&self) -> bool {
        self.soon.load(Ordering::Acquire)
    }

    pub(super) fn is_now(&self) -> bool {
        self.now.load(Ordering::Acquire)
    }
}

#[derive(Default)]
struct Threads {
    /// Whether the job service has been started with [`JobService::begin`].
    has_started: bool,
    /// A standalone scheduler returns its jobs if all of them are stored.
    scheduler: Option<JoinHandle<Option<StandaloneJobs>>>,
    worker: Option<WorkerThread>,
    /// The standalone log with its state, if [`JobService::preload`] has read it.
    preloaded: Option<(LogFile, State)>,
}

/// The contents of a standalone node's log.
struct StandaloneJobs {
    identity: String,
    state: State,
}

/// The cluster resources that the job service needs.
pub struct Membership {
    /// This node's settings for the Raft group `jobs`.
    pub settings: Settings,
    /// The configuration group, which defines the cluster's members.
    pub config: Arc<Group>,
    /// This node's endpoint for calls between nodes.
    pub endpoint: Arc<Endpoint>,
    /// Tells whether a node was removed from the cluster.
    pub is_removed: raft::IsRemoved,
    /// Whether this node bootstraps the group if it does not exist.
    pub is_founder: Box<dyn Fn() -> bool + Send>,
    /// Whether a member is known to run a release without records of pipelines.
    pub has_old_members: Box<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for JobService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobService").finish_non_exhaustive()
    }
}

impl JobService {
    /// Creates an idle service without jobs or threads.
    #[must_use]
    pub fn new(options: ServiceOptions) -> Self {
        let shared = Arc::new(JobState::new(options));
        Self {
            shared,
            threads: Mutex::default(),
            ending: Arc::default(),
            is_adopting: Arc::default(),
        }
    }

    /// Reads the log of a standalone node ahead of [`Self::begin`], which also reports any error.
    pub fn preload(&self) {
        let Some(directory) = self.directory().ok().filter(|it| LogFile::exists(it)) else {
            return;
        };

        let mut threads = lock(&self.threads);
        if threads.scheduler.is_none() {
            threads.preloaded = self.open_log(&mut threads, directory).ok();
        }
    }

    /// The tasks in the standalone log, unless its scheduler is running.
    fn preloaded_tasks(&self) -> Option<Tasks> {
        self.preload();

        lock(&self.threads).preloaded.as_ref().map(|(_, state)| state.tasks().clone())
    }

    fn open_log(
        &self,
        threads: &mut Threads,
        directory: &Path,
    ) -> Result<(LogFile, State), LogFileError> {
        let open = || LogFile::open(directory, self.shared.options.random);
        threads.preloaded.take().map_or_else(open, Ok)
    }

    /// Waits until a member that has just started holds its tasks only once: its logs are compacted,
    /// and an interrupted adoption is complete.
    pub fn wait_until_settled(&self) {
        let Some(member) = self.shared.member.get() else { return };

        self.wait_while(ADOPTION_TIMEOUT, || self.is_adopting.load(Ordering::Acquire));
        self.wait_while(COMPACTION_TIMEOUT, || {
            member.group.awaits_compaction() || member.config.awaits_compaction()
        });
    }

    fn wait_while(&self, timeout: Duration, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + timeout;

        while condition() && Instant::now() < deadline && !self.shared.is_ending() {
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Starts the service with the jobs loaded at startup, unless newer ones were set since.
    ///
    /// # Errors
    /// As for [`Self::set_jobs`].
    pub fn begin(&self, jobs: Jobs, revision: u64) -> Result<(), String> {
        self.shared.set_first_documents(Documents { jobs, revision });
        lock(&self.threads).has_started = true;
        self.start_if_needed()?;

        // Opening the log cuts off a partial record, so no scheduler may start meanwhile.
        let mut threads = lock(&self.threads);
        if threads.scheduler.is_none() && self.shared.has_none() {
            self.report_stored_jobs(&mut threads);
        }
        drop(threads);

        self.shared.set_started();
        Ok(())
    }

    /// Lets `corelane status` name the jobs in the log of a node that has no job documents.
    fn report_stored_jobs(&self, threads: &mut Threads) {
        let Some(directory) = self.directory().ok().filter(|it| LogFile::exists(it)) else {
            return;
        };
        match self.open_log(threads, directory) {
            Ok((_, state)) => lock(&self.shared.health).absent = absent::describe_stored(&state),
            Err(error) => tracing::warn!("the stored jobs cannot be read: {error}"),
        }
    }

    /// Starts the scheduler of a node that has stored jobs but no job documents, so that it can
    /// forget one. This may block.
    ///
    /// # Errors
    /// If the job log cannot be opened.
    pub fn load_absent_jobs(&self) -> Result<(), JobError> {
        if lock(&self.shared.health).absent.is_empty() {
            return Ok(());
        }
        self.start_scheduler().map_err(JobError::unavailable)
    }

    /// Replaces all jobs with those of a configuration revision.
    ///
    /// # Errors
    /// If these are the first jobs, and the job log cannot be opened.
    pub fn set_jobs(&self, jobs: Jobs, revision: u64) -> Result<(), String> {
        self.shared.set_documents(Documents { jobs, revision });
        self.start_if_needed()
    }

    /// Starts the scheduler of a standalone node once there is a job.
    fn start_if_needed(&self) -> Result<(), String> {
        if self.shared.documents().jobs.is_empty() { Ok(()) } else { self.start_scheduler() }
    }

    /// Starts the scheduler of a standalone node, unless it is running.
    pub(super) fn start_scheduler(&self) -> Result<(), String> {
        let mut threads = lock(&self.threads);
        // Cluster membership is unknown before `begin`.
        let is_alone = threads.has_started && self.shared.member.get().is_none();
        if is_alone && threads.scheduler.is_none() {
            self.start_alone(&mut threads)?;
        }
        Ok(())
    }

    /// Sets this node's proxy listeners. An HTTP job whose URL has a host name is sent through
    /// them, so that the node's routes apply, unless it sets `direct: true`.
    pub fn set_listeners(&self, listeners: OwnListeners) {
        *lock(&self.shared.own_listeners) = listeners;
    }

    /// Makes this node's worker take no attempts. Call it before the node joins its cluster.
    pub fn withdraw_slots(&self) {
        self.shared.has_slots.store(false, Ordering::Relaxed);
    }

    /// Scheduler statistics for the metrics endpoint.
    #[must_use]
    pub fn metrics(&self) -> JobMetrics {
        self.shared.metrics()
    }

    /// The Raft group of jobs, in a cluster.
    pub fn group(&self) -> Option<&Group> {
        self.shared.member.get().map(|member| &*member.group)
    }

    /// Why the scheduler on this node cannot commit changes.
    pub fn failure(&self) -> Option<String> {
        lock(&self.shared.failure).clone()
    }

    /// Shuts down. Waits for running attempts while `may_wait` returns true, and kills the rest.
    pub fn close(&self, may_wait: impl Fn() -> bool) {
        self.wait_for_runs(may_wait);

        let Threads { scheduler, worker, .. } = std::mem::take(&mut *lock(&self.threads));
        // The worker reports its killed attempts, so that they restart elsewhere.
        drop(worker);

        self.ending.soon.store(true, Ordering::Release);
        self.shared.notify(Input::Close);
        let Some(thread) = scheduler else { return };
        let end = Instant::now() + DRAIN_TIMEOUT;
        while !thread.is_finished() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.ending.now.store(true, Ordering::Release);
        if thread.join().is_err() {
            tracing::error!("the thread that schedules jobs has failed");
        }
    }

    /// The first step of [`Self::close`]: waits for the attempts of this node's worker while
    /// `may_wait` is true. The scheduler still takes requests.
    pub fn wait_for_runs(&self, may_wait: impl Fn() -> bool) {
        let running = || lock(&self.threads).worker.as_ref().map_or(0, |worker| worker.running());

        if running() > 0 && may_wait() {
            tracing::info!(
                "runs of jobs under way: {}; waiting for them until --drain-timeout",
                running()
            );
        }
        while running() > 0 && may_wait() {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn directory(&self) -> Result<&Path, String> {
        self.shared.options.directory.as_deref().ok_or_else(|| {
            "a ScheduledJob needs a data directory for its runs; start the node with --data-dir DIR"
                .into()
        })
    }

    fn start_alone(&self, threads: &mut Threads) -> Result<(), String> {
        let opened = self.open_log(threads, self.directory()?);
        let (log, mut state) = opened.map_err(|error| format!("jobs: {error}"))?;
        *lock(&self.shared.paused) = state.paused();
        let identity = log.identity().to_owned();
        self.start_worker(threads, &identity)?;
        let (inputs, queue) = mpsc::channel();
        let Documents { jobs, revision } = self.shared.documents();
        if self.shared.has_started() && revision > 0 {
            // The node began without the stored jobs, so its revisions did not delete them. Files
            // delete nothing, and the scheduler must see the old revision to log the change to them.
            state.apply(Change::Documents(0));
        }
        let shared = self.shared.clone();
        self.shared.set_scheduler(Some(inputs));
        let run = move || {
            let scheduler = Scheduler::new(state, jobs, revision, Timestamp::now());
            let mut thread = SchedulerThread::new(scheduler, log, shared.clone(), 0);
            let end = thread.run(&queue);
            shared.set_scheduler(None);

            (end == End::Closed)
                .then(|| StandaloneJobs { identity, state: thread.scheduler.into_state() })
        };
        threads.scheduler = Some(thread(run)?);
        Ok(())
    }

    fn start_worker(&self, threads: &mut Threads, identity: &str) -> Result<(), String> {
        if threads.worker.is_none() {
            let watched = disk_budget::watch(&self.shared, self.directory()?);
            watched.map_err(|error| format!("jobs: {error}"))?;

            let options = &self.shared.options;
            let context = Context {
                disk: Arc::default(),
                directory: self.shared.output_dir(),
                space: self.shared.output_space.clone(),
                identity: identity.to_owned(),
                own_listeners: self.shared.own_listeners.clone(),
                reaper: Default::default(),
                commands: self.shared.commands.clone(),
                engine: find_container_engine(),
                allowed_volumes: options.offer.volumes.clone(),
                workspaces: Workspaces::new(&self.shared.output_dir(), identity),
                client: Client::new(options.trusted.clone()),
                dry_run: options.starts_nothing.then(|| -> DryRun { Box::new(|_| {}) }),
                output_limit: options.output_limit,
            };
            let worker = WorkerThread::start(context, NodeTransport::new(self.shared.clone()));
            threads.worker = Some(worker.map_err(|error| format!("jobs: {error}"))?);
        }
        Ok(())
    }

    /// Lets the standalone scheduler commit its last changes before the cluster takes over. Its state
    /// stays in memory, since a full node may have no room to replay the log.
    fn close_standalone(
        &self,
        threads: &mut Threads,
        directory: &Path,
    ) -> Result<StandaloneJobs, String> {
        self.shared.notify(Input::Close);
        match threads.scheduler.take().map(JoinHandle::join) {
            Some(Ok(Some(own))) => return Ok(own),
            Some(Err(_)) => tracing::error!("the thread that schedules jobs has failed"),
            Some(Ok(None)) | None => {}
        }

        let opened = self.open_log(threads, directory);
        let (log, state) = opened.map_err(|error| format!("jobs: {error}"))?;
        Ok(StandaloneJobs { identity: log.identity().to_owned(), state })
    }

    /// Joins the cluster's Raft group `jobs`. Returns the services to offer on the peer port.
    ///
    /// # Errors
    /// If the stored state cannot be read.
    pub fn belong(&self, membership: Membership) -> Result<Services, String> {
        let Membership { settings, config, endpoint, is_removed, is_founder, has_old_members } =
            membership;
        let directory = self.directory()?.to_owned();
        let runtime = start_runtime("jobs-group").map_err(|error| format!("no thread: {error}"))?;
        let (node, machine) = (settings.node, JobsMachine::default());

        machine.share_tasks_with(self.preloaded_tasks());
        let group = Group::start(settings, endpoint.clone(), Box::new(machine.clone()));
        let group = Arc::new(runtime.block_on(group)?);
        // The adoption frees each task that it has moved.
        machine.share_tasks_with(None);

        group.reject_removed(is_removed);
        let mut threads = lock(&self.threads);
        let own = self.close_standalone(&mut threads, &directory)?;
        let identity = own.identity.clone();
        lock(&self.shared.health).absent.clear();
        let clocks = Default::default();
        let member = Member {
            node,
            group: group.clone(),
            runtime,
            machine,
            config,
            endpoint,
            clocks,
            has_old_members,
        };
        let member = Arc::new(member);
        if self.shared.member.set(member.clone()).is_err() {
            return Err("this node belongs to a cluster already".into());
        }
        self.shared.relay.enable(&self.shared);
        member.runtime.spawn(member.endpoint.until_closed(member.clone().maintain(is_founder)));
        self.start_worker(&mut threads, &identity)?;
        let (shared, ending) = (self.shared.clone(), self.ending.clone());
        let is_adopting = self.is_adopting.clone();
        is_adopting.store(true, Ordering::Release);
        threads.scheduler = Some(thread(move || {
            adopt_own_jobs(&member, &directory, own, &ending);
            is_adopting.store(false, Ordering::Release);

            schedule(&shared, &member, &directory, &ending);
            None
        })?);
        Ok(Services::from([
            (JOBS, group as Arc<dyn Service>),
            (JOB_CALLS, self.shared.clone() as Arc<dyn Service>),
        ]))
    }
}

fn thread<T: Send + 'static>(
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, String> {
    let started = std::thread::Builder::new().name("jobs".into()).spawn(run);
    started.map_err(|error| format!("jobs: {error}"))
}

/// Moves the jobs of a formerly standalone node into its new cluster, once it leads that. After an
/// error, [`take_over`] continues from the log.
fn adopt_own_jobs(member: &Member, directory: &Path, own: StandaloneJobs, ending: &Ending) {
    while own.state != State::default() && member.machine.epoch() == 0 && !ending.is_soon() {
        if member.group.status().leader == Some(member.node) {
            if let Err(reason) = adopt_and_forget(member, directory, own, ending) {
                tracing::warn!("the jobs of this node are not the cluster's yet: {reason}");
            }
            return;
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

fn adopt_and_forget(
    member: &Member,
    directory: &Path,
    own: StandaloneJobs,
    ending: &Ending,
) -> Result<(), String> {
    if adopt(member, own.state, || ending.is_soon()).map_err(|error| error.to_string())? {
        LogFile::forget(directory, &own.identity).map_err(|error| error.to_string())?;
        tracing::info!("the jobs of this node are the cluster's from here on");
    }
    Ok(())
}

/// Runs the scheduler whenever this node leads the Raft group `jobs`.
fn schedule(shared: &Arc<JobState>, member: &Member, directory: &Path, ending: &Arc<Ending>) {
    let (mut reported, mut ready, mut looked) = (String::new(), Standby::default(), Instant::now());
    while !ending.is_soon() {
        if member.group.status().leader != Some(member.node) {
            let documents = shared.known_documents();
            let new = documents.filter(|documents| documents.revision != ready.revision);
            if let Some(new) = new {
                ready.follow_documents(new, &member.machine.state(), Timestamp::now());
            }
            if looked.elapsed() > LOOK {
                ready.follow_runs(|| member.machine.lock_state(), Timestamp::now());
                looked = Instant::now();
            }
            std::thread::sleep(RETRY_DELAY);
            continue;
        }
        match take_over(shared, member, directory, ending, &mut ready) {
            Ok(()) => reported.clear(),
            Err(reason) => {
                if reported != reason {
                    tracing::warn!("this node does not schedule jobs yet: {reason}");
                    reported = reason;
                }
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }
}

/// Runs the scheduler until another node becomes the leader or this node shuts down.
fn take_over(
    shared: &Arc<JobState>,
    member: &Member,
    directory: &Path,
    ending: &Arc<Ending>,
    ready: &mut Standby,
) -> Result<(), String> {
    let text = |error: LogError| error.to_string();
    if member.machine.epoch() == 0 {
        let (log, state) = LogFile::open(directory, 0).map_err(|error| error.to_string())?;
        if state != State::default() {
            let own = StandaloneJobs { identity: log.identity().to_owned(), state };
            adopt_and_forget(member, directory, own, ending)?;
        }
    }
    let (mut log, state) = GroupLog::lead(member, ending.clone()).map_err(text)?;
    let Some(documents) = documents(shared, &state, ending) else {
        // Another voter may have that revision.
        super::replication::log::Log::hand_over(&mut log);
        let revision = state.documents();
        return Err(format!("it does not serve revision {revision} of the configuration"));
    };
    let (inputs, queue) = mpsc::channel();
    let (epoch, revision, now) = (log.epoch(), documents.revision, Timestamp::now());
    ready.follow_documents(documents, &state, now);
    let scheduler = Scheduler::take_over(state, std::mem::take(ready), now);
    tracing::info!("this node schedules the jobs of the cluster");
    shared.set_scheduler(Some(inputs));
    // `close` may have looked for the queue just before it was set.
    if ending.is_soon() {
        shared.notify(Input::Close);
    }
    if shared.documents().revision != revision {
        shared.notify(Input::Jobs); // the documents changed during the takeover
    }
    SchedulerThread::new(scheduler, log, shared.clone(), epoch).run(&queue);
    shared.set_scheduler(None);
    Ok(())
}

/// Waits until this node has job documents at least as new as the previous scheduler's, since jobs
/// missing from older ones would be treated as deleted. `None` on timeout or shutdown.
fn documents(shared: &JobState, state: &State, ending: &Ending) -> Option<Documents> {
    let end = Instant::now() + DOCUMENTS;
    while Instant::now() < end && !ending.is_soon() {
        let known = shared.known_documents();
        if let Some(known) = known.filter(|known| known.revision >= state.documents()) {
            return Some(known);
        }
        std::thread::sleep(RETRY_DELAY);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use documents::load_text;

    fn jobs(name: &str) -> Jobs {
        let text = format!(
            "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\n\
             spec: {{schedule: '@yearly', http: {{url: 'http://a/'}}}}\n"
        );
        load_text("a.yaml", &text, 1).expect("a job").jobs
    }

    fn new_directory() -> PathBuf {
        let directory =
            std::env::temp_dir().join(format!("corelane-jobs-{}", net::runtime::random()));
        std::fs::create_dir_all(&directory).expect("a folder");
        directory
    }

    fn service_in(directory: &Path) -> JobService {
        JobService::new(ServiceOptions {
            directory: Some(directory.to_owned()),
            protected_paths: Vec::new(),
            offer: Offer::default(),
            worker_timeout: Duration::from_secs(10),
            worker_outage_factor: 3,
            trusted: Arc::new(|| Err("nobody".into())),
            starts_nothing: true,
            output_limit: 0,
            random: 1,
            is_ending: Arc::new(|| false),
        })
    }

    /// A client takes 404 to mean that its job or task does not exist, and repeats only after 503.
    #[test]
    fn a_stopped_scheduler_is_unavailable_rather_than_without_jobs() {
        let directory = new_directory();
        let service = service_in(&directory);
        service.begin(jobs("a"), 0).expect("it schedules");
        service.close(|| false);

        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let reply = runtime.block_on(service.shared.ask(crate::calls::SchedulerCall::Workers));
        assert_eq!(reply.err().map(|error| error.status), Some(503));
        assert!(!service.shared.has_none());

        std::fs::remove_dir_all(directory).expect("remove");
    }

    /// A configuration reload before the node is ready takes effect, even though the old and new
    /// jobs both have revision 0, as jobs from files do.
    #[test]
    fn a_reload_before_readiness_takes_effect() {
        let directory = new_directory();
        let service = service_in(&directory);
        service.set_jobs(jobs("new"), 0).expect("nothing runs yet");
        service.begin(jobs("old"), 0).expect("it schedules");
        let names: Vec<_> =
            service.shared.documents().jobs.iter().map(|it| it.name.clone()).collect();
        assert_eq!(names, ["new".into()]);
        service.set_jobs(Jobs::default(), 0).expect("as before");
        service.begin(jobs("old"), 0).expect("as before");
        assert!(service.shared.documents().jobs.is_empty(), "none is a number, too");
        service.close(|| false);
        std::fs::remove_dir_all(directory).expect("remove");
    }
}
