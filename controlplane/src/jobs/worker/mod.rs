//! Runs what a scheduler has committed, on a thread of its own: programs and HTTP requests.
//!
//! Decides nothing: it begins a try when it is told to, ends it when it is told to, and reports how
//! it ended. Tries go on while the scheduler is another one, or there is none.

mod account;
mod command;
mod control_group;
mod launcher;
mod lease;
mod output;
mod own_listeners;
mod process_tree;
mod reaper;
mod request;
mod session;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use self::output::Output;
pub(super) use self::output::{PART as OUTPUT_PART, left_out, note_place, read as read_output};
pub(super) use self::reaper::Reaper;
use super::job_state::JobState;
use super::protocol::{Channel, Order, Report, Task};
use super::state::{Ending, FencingToken, RunId};
pub use crate::http_client::Trusted;
use crate::schedule::Action;
pub(crate) use account::refused_user;
pub use control_group::memory_limit;
pub use launcher::{LAUNCH, Preparation, become_command};
pub use own_listeners::OwnListeners;
pub use reaper::{REAP, reap};

/// What a worker needs to know of its node.
pub(super) struct Place {
    /// Where output is kept.
    pub(super) directory: PathBuf,
    /// Bytes that are kept of the beginning of each.
    pub(super) output_limit: u64,
    /// What no other node's processes are marked with.
    pub(super) identity: String,
    /// Where requests for names go.
    pub(super) own_listeners: Arc<Mutex<OwnListeners>>,
    pub(super) reaper: Reaper,
    /// Whom requests with TLS trust.
    pub(super) trusted: Trusted,
    /// Tries succeed at once, and nothing is started.
    pub(super) starts_nothing: bool,
}

/// A worker that runs; dropped, it ends all that it has started and says so.
pub(super) struct Worker {
    running: Arc<AtomicUsize>,
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// What is under way.
struct WorkerState {
    place: Arc<Place>,
    /// Drawn at the start.
    session: u64,
    tries: RefCell<HashMap<FencingToken, Running>>,
    /// Tries that have ended, until the scheduler has committed that.
    ended: RefCell<Vec<Report>>,
    reports: mpsc::UnboundedSender<Report>,
    /// Files with output: a run, and which try of it. There may be very many to look through.
    outputs: RefCell<BTreeSet<(RunId, u32)>>,
    /// Orders that were taken from the latest channel.
    taken: Cell<(Channel, u64)>,
    count: Arc<AtomicUsize>,
    /// When the last message was sent that the scheduler has acknowledged.
    acknowledged: Cell<Instant>,
}

struct Running {
    /// It is to end when this is dropped.
    stop: Option<oneshot::Sender<()>>,
    task: AbortHandle,
    needs_lease: bool,
}

impl Place {
    /// The file that has what a try has written.
    fn output(directory: &Path, run: RunId, attempt: u32) -> PathBuf {
        directory.join(format!("{}.{attempt}", run.0))
    }

    /// The mark of a try's processes.
    fn tree(&self, token: FencingToken) -> String {
        format!("{}-{}", self.identity, token.0)
    }

    /// Ends processes and removes control groups that outlived the node that had started them.
    fn clear(&self) {
        let mark = format!("{}-", self.identity);
        process_tree::kill_marked(|value| value.starts_with(&mark));
        control_group::remove_left_over(&mark);
    }
}

impl Worker {
    /// Starts one that takes orders from whoever schedules.
    pub(super) fn start(place: Place, shared: Arc<JobState>) -> io::Result<Self> {
        std::fs::create_dir_all(&place.directory)?;
        let running: Arc<AtomicUsize> = Arc::default();
        let (end, ended) = oneshot::channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let count = running.clone();
        let work = move || {
            place.clear();
            runtime.block_on(work(place, shared, count, ended));
        };
        let thread = std::thread::Builder::new().name("jobs-worker".into()).spawn(work)?;
        Ok(Self { running, end: Some(end), thread: Some(thread) })
    }

    /// Tries that are under way.
    pub(super) fn running(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.end = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that runs jobs has failed");
        }
    }
}

async fn work(
    place: Place,
    shared: Arc<JobState>,
    count: Arc<AtomicUsize>,
    ended: oneshot::Receiver<()>,
) {
    let (reports, mut queue) = mpsc::unbounded_channel();
    let outputs = RefCell::new(outputs(&place.directory));
    let state = WorkerState {
        place: Arc::new(place),
        session: crate::runtime::random().max(1),
        tries: RefCell::default(),
        ended: RefCell::default(),
        reports,
        outputs,
        taken: Cell::default(),
        count,
        acknowledged: Cell::new(Instant::now()),
    };
    let news = tokio::sync::Notify::new();
    let collect = async {
        while let Some(report) = queue.recv().await {
            state.end(report);
            news.notify_one();
        }
    };
    tokio::select! {
        () = collect => {}
        () = session::talk(&state, &shared, &news) => {}
        () = lease::enforce(&state, &shared) => {}
        _ = ended => {}
    }
    // What has ended by itself is not said to have been ended.
    while let Ok(report) = queue.try_recv() {
        state.end(report);
    }
    state.abort(|_| true, "its node has ended during the run");
    session::say_last(&state, &shared).await;
}

impl WorkerState {
    fn take(&self, order: Order) {
        match order {
            Order::Begin(task) => self.begin(*task),
            Order::Stop(token) => {
                let mut tries = self.tries.borrow_mut();
                drop(tries.get_mut(&token).and_then(|running| running.stop.take()));
            }
            Order::Discard(run) => self.discard(run),
        }
    }

    fn begin(&self, task: Task) {
        let (token, needs_lease) = (task.token, task.needs_lease);
        if self.tries.borrow().contains_key(&token) {
            return;
        }
        if !self.place.starts_nothing {
            self.outputs.borrow_mut().insert((task.run, task.attempt));
        }
        let (stop, stopped) = oneshot::channel();
        let attempt = tokio::spawn(attempt(task, self.place.clone(), stopped));
        let abort = attempt.abort_handle();
        let reports = self.reports.clone();
        tokio::spawn(async move {
            let report = attempt.await.unwrap_or_else(|error| {
                let detail = format!("the node has a fault: {error}");
                Report { token, ending: Ending::Failed, detail }
            });
            // Nobody listens any more when the node ends.
            let _ = reports.send(report);
        });
        self.tries
            .borrow_mut()
            .insert(token, Running { stop: Some(stop), task: abort, needs_lease });
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes what all tries of a run have written here: some may have run elsewhere.
    fn discard(&self, run: RunId) {
        let mut outputs = self.outputs.borrow_mut();
        let its: Vec<_> = outputs.range((run, 0)..=(run, u32::MAX)).copied().collect();
        for output in its {
            outputs.remove(&output);
            let _ = std::fs::remove_file(Place::output(&self.place.directory, run, output.1));
        }
    }

    fn end(&self, report: Report) {
        if self.tries.borrow_mut().remove(&report.token).is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
            self.ended.borrow_mut().push(report);
        }
    }

    /// Kills the selected attempts at once, reports them as `Unknown`, and returns their number.
    fn abort(&self, is_selected: impl Fn(&Running) -> bool, detail: &str) -> usize {
        let tries: HashMap<_, _> =
            self.tries.borrow_mut().extract_if(|_, running| is_selected(running)).collect();
        self.count.fetch_sub(tries.len(), Ordering::Relaxed);
        tries.values().for_each(|running| running.task.abort());
        let trees: HashSet<String> = tries.keys().map(|token| self.place.tree(*token)).collect();
        if !trees.is_empty() {
            process_tree::kill_marked(|value| trees.contains(value));
        }
        let report = |token| Report { token, ending: Ending::Unknown, detail: detail.into() };
        self.ended.borrow_mut().extend(tries.into_keys().map(report));
        trees.len()
    }

    /// The node was removed from its cluster, which runs elsewhere what ran here.
    fn abandon_all(&self) {
        // Nobody wants to know how they have ended.
        self.ended.borrow_mut().clear();
        let mut tries = self.tries.borrow_mut();
        let stopped = tries.values_mut().filter_map(|running| running.stop.take()).count();
        if stopped > 0 {
            tracing::warn!(
                "this node was removed from its cluster: {stopped} runs of jobs end here"
            );
        }
    }
}

async fn attempt(task: Task, place: Arc<Place>, stopped: oneshot::Receiver<()>) -> Report {
    let token = task.token;
    if place.starts_nothing {
        return Report { token, ending: Ending::Succeeded, detail: String::new() };
    }
    let path = Place::output(&place.directory, task.run, task.attempt);
    let mut output = match Output::create(&path, place.output_limit) {
        Ok(output) => output,
        Err(error) => {
            let detail = format!("{}: {error}", path.display());
            return Report { token, ending: Ending::Failed, detail };
        }
    };
    let (ending, detail) = match &task.action {
        Action::Command(spec) => command::run(&task, spec, &place, stopped, &mut output).await,
        Action::Http(spec) => request::run(&task, spec, &place, stopped, &mut output).await,
    };
    drop(output); // before anybody hears of its end
    Report { token, ending, detail }
}

/// What earlier nodes with this directory have kept.
fn outputs(directory: &Path) -> BTreeSet<(RunId, u32)> {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let run = |name: &str| {
        let (run, attempt) = name.split_once('.')?;
        Some((RunId(run.parse().ok()?), attempt.parse().ok()?))
    };
    files.filter_map(|file| run(file.file_name().to_str()?)).collect()
}
