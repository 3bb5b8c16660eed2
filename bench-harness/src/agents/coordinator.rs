//! `run --agents`: starts the agents together, watches them and merges their results.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::OnceLock;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use driver::clock;
use serde::Serialize;
use serde_json::Value;
use shards::time::Nanos;

use super::channel::{Channel, ChannelError, Side};
use super::{AgentResult, DEFAULT_PORT, Job, Reply, Request, TokenOptions, check_remote};
use crate::arrivals::SequenceShare;
use crate::interrupt::Interrupt;
use crate::options::LoadOptions;
use crate::plan::Plan;
use crate::progress::{Progress, Snapshot};
use crate::run::Outcome;
use crate::socket::BlockingSocket;
use crate::units::show_ns;

/// Time without a reply after which the coordinator considers an agent lost.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after an interrupt in which the agents have to deliver their results.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between the last agent becoming ready and the start of the load. Every agent must receive
/// the start time within this delay.
const START_DELAY: Nanos = Nanos(700_000_000);
/// Send delay from which an agent counts as late, even if few requests were affected.
const MAX_SEND_DELAY: Nanos = Nanos(250_000_000);
/// Number of clock readings, of which the one with the shortest round trip is used.
const CLOCK_SAMPLES: usize = 5;
const MAX_AGENTS: usize = 256;

/// The flags that send the load from agents.
#[derive(Clone, Debug, Args)]
pub(crate) struct CoordinatorOptions {
    /// Divide the rate and the connections among these `corelane-bench agent` processes.
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with = "disturb",
        help_heading = "Agents"
    )]
    agents: Vec<String>,
    #[command(flatten)]
    token: TokenOptions,
}

/// An agent's part in a run, as reported.
#[derive(Debug, Default, Serialize)]
pub(crate) struct AgentSummary {
    pub(crate) address: String,
    /// Why the agent makes the run invalid: it was lost or late.
    pub(crate) problem: Option<String>,
    #[serde(skip)]
    pub(crate) is_lost: bool,
    pub(crate) requests: u64,
    pub(crate) p99_us: f64,
    threads: usize,
    driver: String,
    environment: Value,
}

/// Why an agent has delivered no result.
enum AgentError {
    /// The agent is unreachable. The run continues without it.
    Lost(String),
    /// The agent has rejected the token or the job.
    Rejected(String),
    /// The coordinator has withdrawn the job before the start.
    Cancelled,
}

impl From<ChannelError> for AgentError {
    fn from(error: ChannelError) -> Self {
        match error {
            ChannelError::Timeout | ChannelError::Closed | ChannelError::Io(_) => {
                Self::Lost(error.to_string())
            }
            _ => Self::Rejected(error.to_string()),
        }
    }
}

/// What the coordinator knows about an agent.
enum AgentState {
    Preparing,
    Ready,
    Running(Snapshot),
    Ended(Result<Box<AgentResult>, AgentError>),
}

/// The validated agents of a run.
pub(crate) struct Coordinator {
    addresses: Vec<String>,
    token: String,
    /// The start of the schedule on this machine's monotonic clock.
    start: OnceLock<Nanos>,
    /// Set when the agents have to end their load early.
    stop: Interrupt,
    /// Set when the coordinator no longer waits for the agents.
    disconnect: Interrupt,
}

impl Coordinator {
    /// Validates the flags. Returns `None` if there are no agents.
    pub(crate) fn new(
        options: &CoordinatorOptions,
        load: &LoadOptions,
    ) -> Result<Option<Self>, String> {
        let addresses: Vec<String> =
            options.agents.iter().map(|address| address.trim().into()).collect();
        if addresses.is_empty() {
            let has_token = options.token.token.is_some() || options.token.token_file.is_some();
            return if has_token { Err("--token: only with --agents".into()) } else { Ok(None) };
        }
        check_remote(load)?;
        let is_invalid =
            |(n, address): (usize, &String)| address.is_empty() || addresses[..n].contains(address);
        if addresses.len() > MAX_AGENTS || addresses.iter().enumerate().any(is_invalid) {
            return Err(format!("--agents: expected up to {MAX_AGENTS} different addresses"));
        }
        let token = options.token.read()?;
        let (start, stop, disconnect) = Default::default();
        Ok(Some(Self { addresses, token, start, stop, disconnect }))
    }

    /// Runs the load on the agents. `plan` must have been made from `load`.
    ///
    /// # Errors
    /// Fails if an agent rejects the token or the job, or if none is reachable.
    pub(crate) fn run(
        &self,
        load: &LoadOptions,
        plan: &Plan,
        interrupt: &Interrupt,
        quiet: bool,
    ) -> Result<Outcome, String> {
        let files = load.files.contents().into_iter();
        let files = files.map(|(path, content)| (path, BASE64_STANDARD.encode(content))).collect();
        let job =
            Job { options: load.clone(), dialect: load.dialect, lane: SequenceShare::WHOLE, files };
        let mut states: Vec<_> = self.addresses.iter().map(|_| AgentState::Preparing).collect();
        let (mut progress, mut began) = (Progress::new(plan.measured(), quiet), SystemTime::now());
        let mut snapshots = vec![Snapshot::default(); states.len()];
        std::thread::scope(|scope| {
            let (sender, updates) = channel();
            for index in 0..states.len() {
                let job =
                    Job { lane: SequenceShare::WHOLE.divide(index, states.len()), ..job.clone() };
                let sender = sender.clone();
                scope.spawn(move || {
                    sender.send((index, AgentState::Ended(self.run_agent(job, &sender)))).is_ok()
                });
            }
            drop(sender);
            let mut interrupted_at = None;
            loop {
                match updates.recv_timeout(POLL_INTERVAL) {
                    Ok((index, AgentState::Running(snapshot))) => snapshots[index] = snapshot,
                    Ok((index, state)) => states[index] = state,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => break,
                }
                if self.start_or_stop_agents(&states, interrupt) {
                    began = SystemTime::now() + Duration::from_nanos(START_DELAY.0);
                    progress.restart();
                }
                if interrupt.is_set() {
                    let waited = interrupted_at.get_or_insert_with(Instant::now).elapsed();
                    if self.start.get().is_none() || waited > INTERRUPT_TIMEOUT {
                        self.disconnect.set();
                    }
                }
                progress.show(|| snapshots.iter().fold(Snapshot::default(), Snapshot::plus));
            }
        });
        if self.start.get().is_none() {
            return Err(self.setup_error(&states, interrupt));
        }
        let mut outcome =
            Outcome { began, interrupted: interrupt.is_set(), ..Outcome::empty(plan) };
        self.addresses
            .iter()
            .zip(states)
            .for_each(|(address, state)| merge(&mut outcome, address, state));
        Ok(outcome)
    }

    /// Stops the agents after an interrupt or a rejected job, and starts them once all reachable
    /// ones are ready. Returns whether it has started them.
    fn start_or_stop_agents(&self, states: &[AgentState], interrupt: &Interrupt) -> bool {
        let is_waiting = self.start.get().is_none();
        let has_rejected =
            |state: &AgentState| matches!(state, AgentState::Ended(Err(AgentError::Rejected(_))));
        if interrupt.is_set() || (is_waiting && states.iter().any(has_rejected)) {
            self.stop.set();
        }
        !self.stop.is_set()
            && states.iter().any(|state| matches!(state, AgentState::Ready))
            && !states.iter().any(|state| matches!(state, AgentState::Preparing))
            && self.start.set(clock::monotonic().after(START_DELAY)).is_ok()
    }

    fn setup_error(&self, states: &[AgentState], interrupt: &Interrupt) -> String {
        if interrupt.is_set() {
            return "interrupted before the agents started".into();
        }
        let errors = self.addresses.iter().zip(states).filter_map(|(address, state)| match state {
            AgentState::Ended(Err(AgentError::Rejected(reason) | AgentError::Lost(reason))) => {
                Some(format!("agent {address}: {reason}"))
            }
            _ => None,
        });
        errors.collect::<Vec<_>>().join("; ")
    }

    /// Leads one agent through its job, and passes its states to `updates`.
    fn run_agent(
        &self,
        job: Job,
        updates: &Sender<(usize, AgentState)>,
    ) -> Result<Box<AgentResult>, AgentError> {
        let index = job.lane.index;
        let socket =
            connect(&self.addresses[index], &self.disconnect).map_err(ChannelError::from)?;
        let mut agent = Channel::open(socket, &self.token, Side::Coordinator)?;
        let (mut request, mut is_started) = (Request::Job(Box::new(job)), false);
        let offset = clock_offset(&mut agent)?;
        loop {
            agent.send(&request)?;
            let state = match agent.receive()? {
                Reply::Done(result) => return Ok(result),
                Reply::Failed(reason) => return Err(AgentError::Rejected(reason)),
                Reply::Running(snapshot) => AgentState::Running(snapshot),
                Reply::Ready => AgentState::Ready,
                Reply::Preparing | Reply::Clock { .. } => AgentState::Preparing,
            };
            // The receiver outlives this thread.
            let _ = updates.send((index, state));
            std::thread::sleep(POLL_INTERVAL);
            request = match self.start.get() {
                Some(start) if !std::mem::replace(&mut is_started, true) => {
                    Request::Start { at_ns: start.0.wrapping_add(offset) }
                }
                // Closing the connection cancels the job.
                None if self.stop.is_set() => return Err(AgentError::Cancelled),
                _ if self.stop.is_set() => Request::Stop,
                _ => Request::Poll,
            };
        }
    }
}

fn connect(address: &str, interrupt: &Interrupt) -> io::Result<BlockingSocket> {
    let addresses = match address.parse::<IpAddr>() {
        Ok(ip) => vec![SocketAddr::from((ip, DEFAULT_PORT))].into_iter(),
        Err(_) if address.contains(':') => address.to_socket_addrs()?,
        Err(_) => (address, DEFAULT_PORT).to_socket_addrs()?,
    };
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        result =
            result.or_else(|_| BlockingSocket::connect(address, None, AGENT_TIMEOUT, interrupt));
    }
    result
}

/// Returns the agent's monotonic clock minus ours, modulo 2^64. The error is at most half the
/// shortest round trip, and the wall clocks need not agree.
fn clock_offset(agent: &mut Channel) -> Result<u64, ChannelError> {
    let mut best = (u64::MAX, 0);
    for _ in 0..CLOCK_SAMPLES {
        let sent = clock::monotonic();
        agent.send(&Request::Clock)?;
        let Reply::Clock { now_ns } = agent.receive()? else {
            return Err(ChannelError::WrongProtocol);
        };
        let round_trip = clock::monotonic().since(sent).0;
        best = best.min((round_trip, now_ns.wrapping_sub(sent.0 + round_trip / 2)));
    }
    Ok(best.1)
}

/// Adds an agent's result to `outcome`, or the reason why it has none.
fn merge(outcome: &mut Outcome, address: &str, state: AgentState) {
    let result = match state {
        AgentState::Ended(Ok(result)) if result.record.measured == outcome.record.measured => {
            Ok(result)
        }
        AgentState::Ended(Err(AgentError::Lost(reason) | AgentError::Rejected(reason))) => {
            Err(reason)
        }
        _ => Err("it has not followed the schedule".into()),
    };
    let address = address.to_owned();
    let result = match result {
        Ok(result) => *result,
        Err(reason) => {
            let problem =
                Some(format!("was lost ({reason}); its share is missing from the results"));
            return outcome.agents.push(AgentSummary {
                address,
                problem,
                is_lost: true,
                ..AgentSummary::default()
            });
        }
    };
    let (latency, delay) = (result.record.latency(), result.record.lateness.max());
    let late_ns = result.late_ns.max(if delay > MAX_SEND_DELAY.0 { delay } else { 0 });
    outcome.agents.push(AgentSummary {
        address,
        problem: (late_ns > 0).then(|| format!("was late by {}", show_ns(late_ns as f64))),
        is_lost: false,
        requests: latency.len(),
        p99_us: latency.value_at_quantile(0.99) as f64 / 1e3,
        threads: result.threads,
        driver: result.driver,
        environment: result.environment,
    });
    outcome.record.absorb(result.record);
    outcome.cpu = outcome.cpu.after(Nanos(result.cpu_ns));
    outcome.wall = outcome.wall.after(Nanos(result.wall_ns));
    outcome.lost.waited = outcome.lost.waited.after(Nanos(result.waited_ns));
    outcome.lost.stolen = outcome.lost.stolen.after(Nanos(result.stolen_ns));
    outcome.measured = outcome.measured.max(Nanos(result.measured_ns));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_and_silent_agents_are_named_and_the_results_are_kept() {
        let options = LoadOptions { duration: Some("100ms".into()), ..LoadOptions::default() };
        let plan = Plan::new(&options).unwrap();
        let result = |late_ns: u64, send_delay: Nanos| {
            let mut record = Outcome::empty(&plan).record;
            record.note_latency(plan.warmup, Nanos(1_000));
            record.note_lateness(plan.warmup, send_delay);
            AgentState::Ended(Ok(Box::new(AgentResult {
                record,
                cpu_ns: 0,
                wall_ns: 0,
                waited_ns: 0,
                stolen_ns: 0,
                measured_ns: 0,
                late_ns,
                threads: 1,
                driver: String::new(),
                environment: Value::Null,
            })))
        };
        let mut outcome = Outcome::empty(&plan);
        merge(&mut outcome, "punctual", result(0, Nanos(1)));
        merge(&mut outcome, "late start", result(1, Nanos(1)));
        merge(&mut outcome, "paused", result(0, Nanos::SECOND));
        merge(&mut outcome, "silent", AgentState::Ended(Err(ChannelError::Timeout.into())));
        let problems: Vec<_> = outcome.agents.iter().map(|agent| agent.problem.is_some()).collect();
        assert_eq!(problems, [false, true, true, true]);
        assert_eq!(outcome.latency().len(), 3);
    }
}
