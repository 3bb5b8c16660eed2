//! Runs the attempts that the scheduler assigns: commands and HTTP requests.
//!
//! A worker decides nothing. It starts and stops attempts as instructed, and reports their results.
//! Attempts continue while the scheduler changes or is missing.

mod account;
mod attempt;
mod cgroup;
mod command;
mod container;
mod container_shell;
pub(crate) mod descriptor_share;
mod disk;
mod launcher;
mod lease;
mod mask;
mod memory_share;
mod oom_score;
mod output;
mod output_segments;
mod output_space;
mod own_listeners;
mod process_handle;
mod process_tree;
mod reaper;
mod request;
mod session;
mod shared_fate;
mod shortage;
mod step_outputs;
mod thread;
mod volumes;
mod workspaces;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use net::http_pool::Client;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

pub(super) use self::output::{PART as OUTPUT_PART, left_out, note_place};
pub(super) use self::output_space::OutputSpace;
pub(super) use self::reaper::Reaper;
pub(super) use self::session::Transport;
pub(super) use self::shared_fate::CommandWatch;
pub(super) use self::step_outputs::{INPUTS_VARIABLE, are_valid as are_valid_outputs};
pub(super) use self::thread::WorkerThread;
pub(super) use self::workspaces::Workspaces;
use super::protocol::{Assignment, AttemptResult, Order, OutputChunk, Poll, ProtocolError};
use super::state::{Ending, FencingToken, KEPT_CHECKS, RunId};
pub use account::refused_user;
pub use cgroup::{memory_groups, memory_limit};
pub use container::find_container_engine;
pub use launcher::{LAUNCH, Preparation, become_command};
pub use memory_share::room_for_responses;
pub use net::http_client::Trusted;
pub use own_listeners::OwnListeners;
pub use reaper::{REAP, reap};
pub use shared_fate::SharedFate;

/// Time between SIGTERM and SIGKILL for the commands of a worker that exits.
const EXIT_GRACE: Duration = Duration::from_millis(900);
/// The status message of an attempt that the exit of its worker has ended.
const EXITED: &str = "its node has ended during the run";

/// The settings and resources that all attempts of a worker share.
pub(super) struct Context {
    /// The directory for output.
    pub(super) directory: PathBuf,
    pub(super) space: Arc<OutputSpace>,
    pub(super) disk: Arc<disk::Disk>,
    /// Maximum number of bytes stored from the start of each attempt's output.
    pub(super) output_limit: u64,
    /// Distinguishes this worker's processes from those of others on the machine.
    pub(super) identity: String,
    /// This node's proxy listeners. An HTTP job whose URL has a host name is sent through them, so
    /// that the node's routes apply, unless it sets `direct: true`.
    pub(super) own_listeners: Arc<Mutex<OwnListeners>>,
    pub(super) reaper: Reaper,
    pub(super) commands: Arc<CommandWatch>,
    /// The path of the Podman or Docker executable.
    pub(super) engine: Option<PathBuf>,
    /// The paths at or below which containers may mount volumes.
    pub(super) allowed_volumes: Vec<String>,
    pub(super) workspaces: Workspaces,
    /// The client of HTTP jobs.
    pub(super) client: Client,
    /// If set, assignments are only passed to this function, and succeed at once.
    pub(super) dry_run: Option<DryRun>,
}

/// The callback that a worker in dry-run mode calls instead of starting an attempt
/// ([`Context::dry_run`]).
pub(super) type DryRun = Box<dyn Fn(&Assignment) + Send + Sync>;

impl Context {
    /// The context of a worker that only passes its assignments to `on_start`.
    pub(super) fn dry_run(on_start: DryRun) -> Self {
        Self {
            disk: Arc::default(),
            directory: PathBuf::new(),
            space: Arc::default(),
            output_limit: 0,
            identity: String::new(),
            own_listeners: Arc::default(),
            reaper: Default::default(),
            commands: Arc::default(),
            engine: None,
            allowed_volumes: Vec::new(),
            workspaces: Default::default(),
            client: Client::new(Arc::new(|| Err("a simulated worker sends no requests".into()))),
            dry_run: Some(on_start),
        }
    }

    /// The ID that is put in the environment of an attempt's processes, so that they can be found
    /// and killed.
    fn tree(&self, token: FencingToken) -> String {
        format!("{}-{}", self.identity, token.0)
    }

    /// Removes the processes, cgroups and temporary files that an earlier worker process has left
    /// behind.
    pub(super) fn clean_up(&self) {
        let mark = format!("{}-", self.identity);
        process_tree::kill_marked(|value| value.starts_with(&mark));
        cgroup::remove_left_over(&mark);
        self.workspaces.empty_trash();
        self.space.measure();
        step_outputs::remove_left_over(Some(&self.directory), &mark);
    }
}

/// The file with the output of an attempt.
fn output_path(directory: &Path, run: RunId, attempt: u32) -> PathBuf {
    directory.join(format!("{}.{attempt}", run.0))
}

/// The run and the attempt in the file name of an [`output_path`].
fn parse_output_name(name: &OsStr) -> Option<(RunId, u32)> {
    let (run, attempt) = name.to_str()?.split_once('.')?;
    Some((RunId(run.parse().ok()?), attempt.parse().ok()?))
}

/// The state of one worker. All its methods run on one thread.
pub(super) struct Worker<T> {
    pub(super) transport: T,
    context: Arc<Context>,
    /// The random session ID of this worker process.
    session: u64,
    attempts: RefCell<HashMap<FencingToken, RunningAttempt>>,
    /// The number of running attempts, readable from other threads.
    running: Arc<AtomicUsize>,
    /// Results that the scheduler has not acknowledged.
    results: RefCell<Vec<AttemptResult>>,
    /// Output chunks that the scheduler requested, to be sent with the next heartbeat.
    chunks: RefCell<Vec<OutputChunk>>,
    /// Signals that there is something new to send with a heartbeat.
    pub(super) changed: Notify,
    finished: mpsc::UnboundedSender<AttemptResult>,
    read_chunks: mpsc::UnboundedSender<OutputChunk>,
    /// The worker's next long poll for scheduler instructions: the ID of its instruction stream,
    /// and the number of instructions received on it so far.
    position: Cell<Poll>,
    /// When the last acknowledged heartbeat was sent.
    acknowledged: Cell<Instant>,
}

struct RunningAttempt {
    /// Dropping this sender terminates the attempt gracefully.
    stop: Option<oneshot::Sender<()>>,
    task: AbortHandle,
    needs_lease: bool,
}

/// The channels on which a [`Worker`]'s tasks deliver results and chunks of output to
/// [`Worker::serve`].
pub(super) struct Finished(
    mpsc::UnboundedReceiver<AttemptResult>,
    mpsc::UnboundedReceiver<OutputChunk>,
);

impl<T: Transport> Worker<T> {
    pub(super) fn new(context: Arc<Context>, transport: T) -> (Self, Finished) {
        let (finished, receiver) = mpsc::unbounded_channel();
        let (read_chunks, chunks) = mpsc::unbounded_channel();
        let worker = Self {
            transport,
            context,
            session: net::runtime::random().max(1),
            attempts: RefCell::default(),
            running: Arc::default(),
            results: RefCell::default(),
            chunks: RefCell::default(),
            changed: Notify::new(),
            finished,
            read_chunks,
            position: Cell::new(Poll { channel: Default::default(), received: 0 }),
            acknowledged: Cell::new(Instant::now()),
        };
        (worker, Finished(receiver, chunks))
    }

    /// The number of running attempts.
    pub(super) fn running(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }

    /// Runs the worker until `stop` completes. Then ends the remaining attempts, and reports them.
    pub(super) async fn serve(
        &self,
        Finished(mut finished, mut chunks): Finished,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ProtocolError> {
        let collect = async {
            while let Some(result) = finished.recv().await {
                self.finish(result);
            }
        };
        let collect_chunks = async {
            while let Some(chunk) = chunks.recv().await {
                self.chunks.borrow_mut().push(chunk);
                self.changed.notify_one();
            }
        };
        let outcome = tokio::select! {
            () = collect => Ok(()),
            () = collect_chunks => Ok(()),
            error = self.run_sessions() => Err(error),
            never = lease::enforce(self) => match never {},
            () = stop => Ok(()),
        };
        // Attempts that have just finished keep their results.
        while let Ok(result) = finished.try_recv() {
            self.finish(result);
        }
        if outcome.is_ok() {
            tokio::select! {
                _ = timeout(EXIT_GRACE, self.terminate_all(&mut finished)) => {}
                never = lease::enforce(self) => match never {},
            }
        }
        self.abort(|_| true, EXITED);
        self.flush().await;
        outcome
    }

    /// Stops all attempts, which sends SIGTERM to commands, and waits until they have ended. They
    /// count as lost whatever their exit status, since they may not have done their work.
    async fn terminate_all(&self, finished: &mut mpsc::UnboundedReceiver<AttemptResult>) {
        for attempt in self.attempts.borrow_mut().values_mut() {
            attempt.stop = None;
        }

        while self.running() > 0
            && let Some(mut result) = finished.recv().await
        {
            if result.ending == Ending::Cancelled {
                result.ending = Ending::Unknown;
                result.detail = EXITED.into();
            }
            self.finish(result);
        }
    }

    fn execute(&self, order: Order) {
        match order {
            Order::Start(assignment) => self.start(Arc::unwrap_or_clone(assignment)),
            Order::Stop(token) => {
                let mut attempts = self.attempts.borrow_mut();
                drop(attempts.get_mut(&token).and_then(|attempt| attempt.stop.take()));
            }
            Order::Discard(run) => self.discard(run, u32::MAX),
            Order::RemoveWorkspace(run) => self.context.workspaces.remove(run, &self.context.disk),
            Order::ReadOutput(id, request) => {
                let space = self.context.space.clone();
                let bytes = self.context.disk.submit(move || space.read(request));
                let (disk, sender) = (self.context.disk.clone(), self.read_chunks.clone());
                tokio::spawn(async move {
                    let bytes = tokio::select! {
                        Ok(bytes) = bytes => bytes.map_err(|error| error.to_string()),
                        () = disk.stalled() => Err("the worker's disk is stalled".into()),
                    };
                    // The receiver is gone once the worker exits.
                    let _ =
                        sender.send(OutputChunk { id, data: bytes.map(|it| STANDARD.encode(it)) });
                });
            }
        }
    }

    fn start(&self, assignment: Assignment) {
        let (token, needs_lease) = (assignment.token, assignment.needs_lease);
        if let Some(observe) = &self.context.dry_run {
            observe(&assignment);
            self.results.borrow_mut().push(AttemptResult::new(token, Ending::Succeeded, ""));
            return self.changed.notify_one();
        }
        if self.attempts.borrow().contains_key(&token) {
            return;
        }
        if assignment.step.is_check {
            self.discard(assignment.run, assignment.attempt.saturating_sub(KEPT_CHECKS + 1));
        }
        let (stop, stopped) = oneshot::channel();
        let (context, may_decline) = (self.context.clone(), self.transport.is_clustered());
        let task = tokio::spawn(attempt::run(assignment, context, may_decline, stopped));
        let attempt = RunningAttempt { stop: Some(stop), task: task.abort_handle(), needs_lease };
        let finished = self.finished.clone();
        tokio::spawn(async move {
            let result = task.await.unwrap_or_else(|error| {
                AttemptResult::new(token, Ending::Failed, format!("the node has a fault: {error}"))
            });
            // The receiver is gone once the worker exits.
            let _ = finished.send(result);
        });
        self.attempts.borrow_mut().insert(token, attempt);
        self.running.fetch_add(1, Ordering::Relaxed);
    }

    /// Deletes the output that this worker has of a run's attempts, up to `last_attempt`.
    fn discard(&self, run: RunId, last_attempt: u32) {
        if self.context.dry_run.is_none() {
            let space = self.context.space.clone();
            self.context.disk.submit(move || space.discard(run, last_attempt));
        }
    }

    fn finish(&self, result: AttemptResult) {
        if self.attempts.borrow_mut().remove(&result.token).is_some() {
            self.running.fetch_sub(1, Ordering::Relaxed);
            self.results.borrow_mut().push(result);
            self.changed.notify_one();
        }
    }

    /// Kills the selected attempts at once, reports them as `Unknown`, and returns their number.
    fn abort(&self, is_selected: impl Fn(&RunningAttempt) -> bool, detail: &str) -> usize {
        let aborted: HashMap<_, _> =
            self.attempts.borrow_mut().extract_if(|_, attempt| is_selected(attempt)).collect();
        self.running.fetch_sub(aborted.len(), Ordering::Relaxed);
        aborted.values().for_each(|attempt| attempt.task.abort());
        let trees: HashSet<_> = aborted.keys().map(|token| self.context.tree(*token)).collect();
        if !trees.is_empty() {
            process_tree::kill_marked(|value| trees.contains(value));
        }
        let result = |token| AttemptResult::new(token, Ending::Unknown, detail);
        self.results.borrow_mut().extend(aborted.into_keys().map(result));
        trees.len()
    }

    /// Terminates all running attempts because this node was removed from the cluster, which
    /// retries them elsewhere.
    fn abandon_all(&self) {
        self.results.borrow_mut().clear();
        let mut attempts = self.attempts.borrow_mut();
        let stopped = attempts.values_mut().filter_map(|attempt| attempt.stop.take()).count();
        if stopped > 0 {
            tracing::warn!(
                "this node was removed from its cluster: {stopped} runs of jobs end here"
            );
        }
    }
}
