//! `corelane-bench agent`: sends the load that a coordinator assigns to it, one run at a time.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use driver::clock;
use shards::time::Nanos;

use super::channel::{Channel, ChannelError, Side};
use super::{AgentResult, DEFAULT_PORT, Job, Reply, Request, TokenOptions, check_remote};
use crate::files::Files;
use crate::interrupt::Interrupt;
use crate::machine;
use crate::options::{LoadOptions, Role};
use crate::plan::Plan;
use crate::progress::{LiveCounts, Snapshot};
use crate::run::{self, Supervisor};
use crate::socket::BlockingSocket;

/// Time without a message after which the agent considers the coordinator lost and stops the load.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a job waits for the previous one to end.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of open connections from coordinators. Further ones are closed at once.
const MAX_SESSIONS: usize = 64;

/// Flags of `corelane-bench agent`.
#[derive(Clone, Debug, Args)]
pub(crate) struct AgentOptions {
    /// Address for coordinators: HOST:PORT, a port on loopback, or an IP address.
    #[arg(long, value_name = "ADDRESS", default_value_t = format!("127.0.0.1:{DEFAULT_PORT}"))]
    listen: String,
    #[command(flatten)]
    token: TokenOptions,
}

impl AgentOptions {
    /// Serves coordinators until the process is killed.
    ///
    /// # Errors
    /// Fails without a token, or if the address cannot be bound.
    pub(crate) fn run(self) -> Result<Infallible, String> {
        let token = self.token.read()?;
        let failed = |error| format!("--listen {}: {error}", self.listen);
        let listener = match (self.listen.parse::<u16>(), self.listen.parse::<IpAddr>()) {
            (Ok(port), _) => TcpListener::bind(("127.0.0.1", port)),
            (_, Ok(address)) => TcpListener::bind((address, DEFAULT_PORT)),
            _ => TcpListener::bind(&self.listen),
        }
        .map_err(failed)?;
        outln!("agent listening on {}", listener.local_addr().map_err(failed)?);
        let agent = &Agent { token, running: Mutex::new(()), sessions: AtomicUsize::new(0) };
        std::thread::scope(|scope| {
            loop {
                match listener.accept() {
                    Ok(_) if agent.sessions.load(Ordering::Relaxed) >= MAX_SESSIONS => {}
                    Ok((stream, peer)) => {
                        agent.sessions.fetch_add(1, Ordering::Relaxed);
                        scope.spawn(move || agent.serve(stream, peer));
                    }
                    Err(_) => std::thread::sleep(RETRY_INTERVAL),
                }
            }
        })
    }
}

struct Agent {
    token: String,
    /// Held while a job runs, because two loads would disturb each other.
    running: Mutex<()>,
    sessions: AtomicUsize,
}

impl Agent {
    fn serve(&self, stream: TcpStream, peer: SocketAddr) {
        if let Err(error) = self.session(stream) {
            errln!("corelane-bench: coordinator {peer}: {error}");
        }
        self.sessions.fetch_sub(1, Ordering::Relaxed);
    }

    /// Runs one job for a coordinator. The load stops when the connection fails.
    fn session(&self, stream: TcpStream) -> Result<(), ChannelError> {
        let socket = BlockingSocket::accepted(stream, COORDINATOR_TIMEOUT)?;
        let mut coordinator = Channel::open(socket, &self.token, Side::Agent)?;
        let job = loop {
            match coordinator.receive()? {
                Request::Job(job) => break job,
                _ => coordinator.send(&Reply::Clock { now_ns: clock::monotonic().0 })?,
            }
        };
        let ((starts, start), (states, updates)) = (channel(), channel());
        let interrupt = &Interrupt::default();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                let mut supervisor = RemoteSupervisor { start, states, interrupt, late: Nanos(0) };
                let result = self.run_job(*job, &mut supervisor);
                supervisor.publish(result.map_or_else(Reply::Failed, Reply::Done));
            });
            let result = answer_polls(&mut coordinator, &updates, &starts, interrupt);
            interrupt.set();
            result
        })
    }

    fn lock(&self) -> Result<MutexGuard<'_, ()>, String> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        loop {
            match self.running.try_lock() {
                Ok(guard) => return Ok(guard),
                Err(TryLockError::Poisoned(poisoned)) => return Ok(poisoned.into_inner()),
                Err(_) if Instant::now() > deadline => {
                    return Err("it is busy with another run".into());
                }
                Err(_) => std::thread::sleep(RETRY_INTERVAL),
            }
        }
    }

    fn run_job(
        &self,
        job: Job,
        supervisor: &mut RemoteSupervisor<'_>,
    ) -> Result<Box<AgentResult>, String> {
        check_remote(&job.options)?;
        if job.lane.index >= job.lane.count {
            return Err("the share of the load is invalid".into());
        }
        let _running = self.lock()?;
        let decode = |(path, text)| Ok((path, BASE64_STANDARD.decode::<String>(text)?.into()));
        let files: Result<_, base64::DecodeError> = job.files.into_iter().map(decode).collect();
        let files = Files::sealed(files.map_err(|error| error.to_string())?);
        let (dialect, role) = (job.dialect, Role::Agent(job.lane));
        let mut plan = Plan::new(&LoadOptions { dialect, role, files, ..job.options })?;
        plan.interrupt = supervisor.interrupt.clone();
        if job.lane.index == 0 {
            run::prepare(&plan)?;
        }
        let outcome = run::run_supervised(&plan, None, supervisor.interrupt, supervisor)?;
        Ok(Box::new(AgentResult {
            record: outcome.record,
            cpu_ns: outcome.cpu.0,
            wall_ns: outcome.wall.0,
            waited_ns: outcome.lost.waited.0,
            stolen_ns: outcome.lost.stolen.0,
            measured_ns: outcome.measured.0,
            late_ns: supervisor.late.0,
            threads: plan.cores.len(),
            driver: plan.driver.kind.name().into(),
            environment: machine::describe(),
        }))
    }
}

/// Answers each request with the latest state of the job, until that state is final.
fn answer_polls(
    coordinator: &mut Channel,
    updates: &Receiver<Reply>,
    starts: &Sender<Nanos>,
    interrupt: &Interrupt,
) -> Result<(), ChannelError> {
    let mut state = Reply::Preparing;
    loop {
        coordinator.send(&state)?;
        if matches!(state, Reply::Done(_) | Reply::Failed(_)) {
            return Ok(());
        }
        match coordinator.receive()? {
            // The receiver is gone if the job has failed, which the next state reports.
            Request::Start { at_ns } => starts.send(Nanos(at_ns)).unwrap_or_default(),
            Request::Stop => interrupt.set(),
            Request::Poll | Request::Clock | Request::Job(_) => {}
        }
        state = match updates.try_recv() {
            Ok(update) => updates.try_iter().last().unwrap_or(update),
            Err(TryRecvError::Empty) => state,
            Err(TryRecvError::Disconnected) => Reply::Failed("the job has panicked".into()),
        };
    }
}

/// Connects a running job to the session thread that talks to the coordinator.
struct RemoteSupervisor<'a> {
    start: Receiver<Nanos>,
    states: Sender<Reply>,
    interrupt: &'a Interrupt,
    /// How long after the scheduled start the agent received its start time.
    late: Nanos,
}

impl RemoteSupervisor<'_> {
    fn publish(&self, state: Reply) {
        // The session outlives the job, so the receiver exists.
        let _ = self.states.send(state);
    }
}

impl Supervisor for RemoteSupervisor<'_> {
    fn start_time(&mut self) -> Result<Nanos, String> {
        self.publish(Reply::Ready);
        loop {
            match self.start.recv_timeout(RETRY_INTERVAL) {
                Ok(start) => {
                    // A late agent shifts its schedule, so that its delay is not blamed on the server.
                    self.late = clock::monotonic().since(start);
                    return Ok(start.after(self.late));
                }
                Err(RecvTimeoutError::Timeout) if !self.interrupt.is_set() => {}
                Err(_) => return Err("the run was stopped before its start".into()),
            }
        }
    }

    fn observe(&mut self, threads: &[LiveCounts]) {
        self.publish(Reply::Running(Snapshot::of(threads)));
    }
}
