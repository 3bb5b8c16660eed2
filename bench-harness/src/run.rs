//! Runs a load: starts the load threads, waits for them and merges their results.

mod thread;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, SystemTime};

use driver::clock;
use driver::net;
use hdrhistogram::Histogram;
use shards::time::Nanos;

use crate::agents::AgentSummary;
use crate::clients::redis::{BlockingClient, Topology};
use crate::disturb::{Disturb, Windows};
use crate::interrupt::{Interrupt, StuckGuard};
use crate::machine::LostTime;
use crate::pauses::{PauseReport, StealWatch};
use crate::plan::{Pace, Plan, Work};
use crate::progress::{LiveCounts, Progress, Snapshot};
use crate::record::Record;
#[cfg(test)]
use crate::record::Window;
use crate::script::{ScriptThread, Session};
use thread::LoadThread;

/// File descriptors reserved in addition to the load's connections.
const OWN_DESCRIPTORS: u64 = 64;
/// Delay between the last load thread connecting and the start of the load.
const START_DELAY: Nanos = Nanos(20_000_000);
/// How often the thread that waits for the load threads checks for Ctrl-C.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) record: Record,
    /// CPU time of the load threads since the start of the schedule.
    pub(crate) cpu: Nanos,
    /// Wall time, summed over the load threads.
    pub(crate) wall: Nanos,
    pub(crate) lost: LostTime,
    pub(crate) pauses: PauseReport,
    /// Wall-clock time at which the run began to send requests.
    pub(crate) began: SystemTime,
    /// Actual length of the measurement, which is shorter than planned if the run ended early.
    pub(crate) measured: Nanos,
    pub(crate) interrupted: bool,
    pub(crate) windows: Option<Windows>,
    /// Whether there were cores left for more load threads.
    pub(crate) has_spare_cores: bool,
    /// The run's Lua script, whose `done` callback has not been called yet.
    pub(crate) script: Option<Session>,
    /// The agents that sent the load. Empty if this process sent it.
    pub(crate) agents: Vec<AgentSummary>,
}

/// Decides when a run starts and watches its progress. Implemented for the local terminal, and for
/// an agent's connection to its coordinator.
pub(crate) trait Supervisor {
    /// Returns the start time of the schedule on the monotonic clock. Called once all threads are
    /// connected.
    fn start_time(&mut self) -> Result<Nanos, String>;

    /// Receives the counters of the load threads about every [`CHECK_INTERVAL`].
    fn observe(&mut self, threads: &[LiveCounts]);
}

impl Supervisor for Progress {
    fn start_time(&mut self) -> Result<Nanos, String> {
        self.restart();
        Ok(clock::monotonic().after(START_DELAY))
    }

    fn observe(&mut self, threads: &[LiveCounts]) {
        self.show(|| Snapshot::of(threads));
    }
}

/// The result of one load thread.
struct ThreadResult {
    record: Record,
    cpu: Nanos,
    wall: Nanos,
    waited: Nanos,
}

/// State shared by all threads of a run.
struct Shared<'a> {
    plan: &'a Plan,
    /// Whether to keep the timing of every single request, in addition to the histograms.
    keep: bool,
    stop: AtomicBool,
    live: Vec<LiveCounts>,
    /// The Lua script instance of each load thread; empty if the run has no script.
    scripts: Vec<ScriptThread>,
    cluster: Option<Topology>,
}

/// Preloads the keys if `--fill` is set. An interrupt ends that early, and is reported by the run.
///
/// # Errors
/// Returns a one-line message if the keys cannot be set.
pub(crate) fn prepare(plan: &Plan) -> Result<(), String> {
    match &plan.work {
        Work::Redis { fill: 0, .. }
        | Work::Http(_)
        | Work::Http2(_)
        | Work::Http3(_)
        | Work::Script(_) => Ok(()),
        Work::Memcached(work) if work.fill == 0 => Ok(()),
        Work::Memcached(work) => work.fill(&plan.target, plan.seed, &plan.interrupt),
        Work::Redis { work, fill } if work.is_cluster => {
            BlockingClient::fill_cluster(plan, work, *fill)
        }
        Work::Redis { work, fill } => BlockingClient::connect(plan, work)
            .and_then(|mut client| client.fill(*fill, &work.sizes, plan.seed)),
    }
    .or_else(|error| if plan.interrupt.is_set() { Ok(()) } else { Err(error) })
    .map_err(|error| format!("--fill: {}: {error}", plan.url))
}

/// Runs the load to completion.
///
/// # Errors
/// Returns a one-line message if the run fails without a result.
pub(crate) fn run(
    plan: &Plan,
    disturb: Option<&Disturb>,
    interrupt: &Interrupt,
    quiet: bool,
) -> Result<Outcome, String> {
    // No progress line with `--disturb`, because the run's length is not known in advance.
    let mut progress = Progress::new(plan.measured(), quiet || disturb.is_some());
    run_supervised(plan, disturb, interrupt, &mut progress)
}

/// Runs the load to completion, from the start time that `supervisor` chooses.
///
/// # Errors
/// Returns a one-line message if the run fails without a result.
pub(crate) fn run_supervised(
    plan: &Plan,
    disturb: Option<&Disturb>,
    interrupt: &Interrupt,
    supervisor: &mut dyn Supervisor,
) -> Result<Outcome, String> {
    let _guard = plan.has_script_file().then(StuckGuard::new);
    match (!interrupt.is_set()).then(|| start_and_run(plan, disturb, interrupt, supervisor)) {
        Some(result) if result.is_ok() || !interrupt.is_set() => result,
        _ => Ok(Outcome { interrupted: true, began: SystemTime::now(), ..Outcome::empty(plan) }),
    }
}

fn start_and_run(
    plan: &Plan,
    disturb: Option<&Disturb>,
    interrupt: &Interrupt,
    supervisor: &mut dyn Supervisor,
) -> Result<Outcome, String> {
    let files = net::raise_file_limit();
    let loads = plan.turns.map_or(1, |turns| turns.loads);
    let needed = loads * plan.connections as u64 + OWN_DESCRIPTORS;
    if files < needed {
        return Err(format!(
            "--connections {}: only {files} open files are allowed; raise `ulimit -n` to {needed}",
            plan.connections
        ));
    }
    let (mut script, mut cluster) = (None, None);
    match &plan.work {
        Work::Script(source) => {
            let session = Session::start(source, &plan.target, plan.cores.len(), plan.seed);
            script = Some(session.map_err(|error| error.to_string())?);
        }
        Work::Redis { work, .. } if work.is_cluster => {
            let topology = BlockingClient::discover(plan, work);
            cluster = Some(topology.map_err(|error| format!("--cluster: {}: {error}", plan.url))?);
        }
        Work::Redis { .. }
        | Work::Memcached(_)
        | Work::Http(_)
        | Work::Http2(_)
        | Work::Http3(_) => {}
    }
    let shared = Shared {
        plan,
        keep: disturb.is_some(),
        stop: AtomicBool::new(false),
        live: plan.cores.iter().map(|_| LiveCounts::default()).collect(),
        scripts: script.as_ref().map_or_else(Vec::new, |script| script.threads().to_vec()),
        cluster,
    };
    let outcome = run_threads(&shared, disturb, interrupt, supervisor)?;
    script.iter().try_for_each(Session::flush_output).map_err(|error| error.to_string())?;
    let cores = core_affinity::get_core_ids().map_or(0, |cores| cores.len());
    Ok(Outcome { script, has_spare_cores: plan.cores.len() < cores, ..outcome })
}

fn run_threads(
    shared: &Shared<'_>,
    disturb: Option<&Disturb>,
    interrupt: &Interrupt,
    supervisor: &mut dyn Supervisor,
) -> Result<Outcome, String> {
    let plan = shared.plan;
    std::thread::scope(|scope| {
        let (messages, finished) = channel();
        let mut starts = Vec::new();
        for number in 0..plan.cores.len() {
            let (sender, start) = channel();
            starts.push(sender);
            let thread = LoadThread { shared, number, start, messages: messages.clone() };
            scope.spawn(move || thread.run());
        }
        drop(messages);
        for _ in &starts {
            match finished.recv() {
                Ok(Message::Connected) => {}
                Ok(Message::Done(Err(reason))) => return Err(reason),
                Ok(Message::Done(Ok(_))) | Err(_) => {
                    return Err("a load thread exited unexpectedly".into());
                }
            }
        }
        let (start, began) = (supervisor.start_time()?, SystemTime::now());
        for thread in &starts {
            // A thread that has exited has already sent its error, which `wait` receives.
            let _ = thread.send(start);
        }
        let disturbing = disturb.map(|disturb| {
            scope.spawn(move || {
                let windows = disturb.run(plan, start, interrupt);
                shared.stop.store(true, Ordering::Relaxed);
                windows
            })
        });
        let mut outcome = wait(shared, &finished, interrupt, start, supervisor)?;
        outcome.began = began;
        if let Some(disturbing) = disturbing {
            if !shared.stop.load(Ordering::Relaxed) {
                let s = plan.duration.0 / Nanos::SECOND.0;
                return Err(format!("the disturbances took more than {s} s; use a lower --rate"));
            }
            let windows = disturbing.join().map_err(|_| "the disturbing client has panicked")??;
            // The plan's duration is only an upper bound here. Report the actual length.
            let all = windows.idle.iter().chain(&windows.disturbed);
            if let Some(last) = all.map(|window| window.to).max() {
                outcome.measured = last.since(plan.warmup);
            }
            outcome.windows = Some(windows);
        }
        Ok(outcome)
    })
}

/// A message from a load thread to the thread that collects the results.
enum Message {
    Connected,
    Done(Result<Box<ThreadResult>, String>),
}

/// Waits for the load threads and merges their results.
fn wait(
    shared: &Shared<'_>,
    finished: &Receiver<Message>,
    interrupt: &Interrupt,
    start: Nanos,
    supervisor: &mut dyn Supervisor,
) -> Result<Outcome, String> {
    let measured = shared.plan.measured();
    let before = LostTime::so_far();
    let mut all: Option<Outcome> = None;
    let mut cut_at = None;
    let mut steal = shared.plan.watch.as_ref().map(|watch| StealWatch::start(&watch.server_cores));
    loop {
        match finished.recv_timeout(CHECK_INTERVAL) {
            Ok(Message::Connected) => {}
            Ok(Message::Done(seen)) => {
                let seen = *seen.inspect_err(|_| shared.stop.store(true, Ordering::Relaxed))?;
                match &mut all {
                    None => all = Some(Outcome::of(seen, measured.to.since(measured.from))),
                    Some(all) => all.absorb(seen),
                }
            }
            Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if interrupt.is_set() && cut_at.is_none() {
            cut_at = Some(clock::monotonic().since(start));
            shared.stop.store(true, Ordering::Relaxed);
        }
        steal.iter_mut().for_each(|steal| steal.sample(clock::monotonic().since(start)));
        supervisor.observe(&shared.live);
    }
    let mut outcome = all.ok_or("no load thread ran")?;
    outcome.lost.stolen = LostTime::so_far().since(before).stolen;
    steal.iter().flat_map(|steal| &steal.pauses).for_each(|it| outcome.record.record_pause(*it));
    // An interrupt after the end of the schedule abandons the last requests.
    outcome.interrupted = cut_at.is_some() && outcome.record.counts.unanswered > 0;
    if shared.plan.count.is_some() {
        let until_last_reply = outcome.record.last_reply.since(measured.from);
        outcome.measured = match shared.plan.pace {
            Pace::Open(_) => outcome.measured.max(until_last_reply),
            Pace::Closed { .. } => until_last_reply,
        };
    }
    if let Some(at) = outcome.record.stopped_at.filter(|at| *at < measured.to) {
        outcome.measured = at.since(measured.from);
    }
    if let Some(at) = cut_at.filter(|at| *at < measured.to) {
        outcome.interrupted = true;
        outcome.measured = at.since(measured.from);
    }
    Ok(outcome)
}

#[cfg(test)]
impl Outcome {
    /// Returns a valid one-second outcome with 100 requests.
    pub(crate) fn without_fault() -> Self {
        let second = Nanos::SECOND;
        let mut record = Record::new(Window { from: Nanos(0), to: second }, false);
        record.counts.sent = 100;
        for at in 0..100 {
            record.note_latency(Nanos(at), Nanos(50_000));
            record.note_lateness(Nanos(at), Nanos(1_000));
        }
        Self {
            record,
            cpu: Nanos(second.0 / 2),
            wall: second,
            lost: LostTime::default(),
            pauses: PauseReport::default(),
            began: SystemTime::UNIX_EPOCH,
            measured: second,
            interrupted: false,
            windows: None,
            has_spare_cores: false,
            script: None,
            agents: Vec::new(),
        }
    }
}

impl Outcome {
    /// Returns the latencies of the measurement window. With `--disturb`, only periods in which the
    /// disturbing client was idle count.
    pub(crate) fn latency(&self) -> Histogram<u64> {
        match &self.windows {
            Some(windows) => self.record.within(&windows.idle),
            None => self.record.latency(),
        }
    }

    /// Returns the outcome of a run in which nothing was sent.
    pub(crate) fn empty(plan: &Plan) -> Self {
        let (record, zero) = (thread::new_record(plan, false).without_threads(), Nanos(0));
        Self::of(ThreadResult { record, cpu: zero, wall: zero, waited: zero }, zero)
    }

    fn of(seen: ThreadResult, measured: Nanos) -> Self {
        Self {
            record: seen.record,
            cpu: seen.cpu,
            wall: seen.wall,
            lost: LostTime { waited: seen.waited, stolen: Nanos(0) },
            pauses: PauseReport::default(),
            began: SystemTime::UNIX_EPOCH,
            measured,
            interrupted: false,
            windows: None,
            has_spare_cores: false,
            script: None,
            agents: Vec::new(),
        }
    }

    fn absorb(&mut self, seen: ThreadResult) {
        self.record.absorb(seen.record);
        self.cpu = self.cpu.after(seen.cpu);
        self.wall = self.wall.after(seen.wall);
        self.lost.waited = self.lost.waited.after(seen.waited);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::options::LoadOptions;
    use crate::verdict;

    /// Plans a closed loop of 1,000 requests on one connection to `listener`.
    fn plan(listener: &TcpListener, timeout: &str) -> Plan {
        let options = LoadOptions {
            url: Some(format!("http://{}/", listener.local_addr().unwrap())),
            closed: true,
            count: Some("1000".into()),
            connections: Some("1".into()),
            timeout: Some(timeout.into()),
            ..LoadOptions::default()
        };
        Plan::new(&options).unwrap()
    }

    #[test]
    fn timeouts_are_no_progress_of_a_fixed_count() {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let plan = plan(&silent, "50ms");

        let outcome = run(&plan, None, &Interrupt::default(), true).unwrap();

        // At most one request is sent for each timeout.
        assert!(outcome.record.counts.unsent > 950, "{:?}", outcome.record.counts);
    }

    #[test]
    fn a_server_that_exits_leaves_a_partial_result() {
        // No other test uses this address, so none can take over the port.
        let listener = TcpListener::bind("127.0.0.77:0").unwrap();
        let plan = plan(&listener, "1s");
        std::thread::spawn(move || {
            let has_request = |stream: &TcpStream| stream.peek(&mut [0]).is_ok_and(|n| n > 0);
            listener.incoming().map(Result::unwrap).find(has_request)
        });

        let outcome = run(&plan, None, &Interrupt::default(), true).unwrap();

        assert!(verdict::is_partial(&plan.pace, &outcome), "{:?}", outcome.record.counts);
    }
}
