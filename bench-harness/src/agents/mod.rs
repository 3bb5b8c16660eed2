//! Load from several machines: agents send shares of one schedule, and a coordinator merges their
//! results.
//!
//! The coordinator sends a [`Request`] about every 100 ms, and the agent answers each with a
//! [`Reply`]. Either side takes silence as the loss of the other.
//!
//! ```text
//! Clock (several times) -> Job -> Poll until Ready -> Start -> Poll or Stop until Done
//! ```

mod agent;
mod channel;
mod coordinator;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::arrivals::SequenceShare;
use crate::options::{Dialect, LoadOptions, decode};
use crate::progress::Snapshot;
use crate::record::Record;

pub(crate) use agent::AgentOptions;
pub(crate) use coordinator::{AgentSummary, Coordinator, CoordinatorOptions};

/// The port of an agent whose address names none.
const DEFAULT_PORT: u16 = 7411;
const TOKEN_VARIABLE: &str = "CORELANE_BENCH_TOKEN";

/// The flags that give the secret of agents and their coordinator.
#[derive(Clone, Debug, Args)]
struct TokenOptions {
    /// Secret that the agents and their coordinator share [default: $CORELANE_BENCH_TOKEN].
    #[arg(long, value_name = "TOKEN", alias = "agent-token", help_heading = "Agents")]
    token: Option<String>,
    /// File that holds the token.
    #[arg(long, value_name = "FILE", conflicts_with = "token", help_heading = "Agents")]
    token_file: Option<PathBuf>,
}

impl TokenOptions {
    fn read(&self) -> Result<String, String> {
        let token = match &self.token_file {
            Some(path) => decode(
                &std::fs::read(path)
                    .map_err(|error| format!("--token-file {}: {error}", path.display()))?,
            ),
            None => self.token.clone().or_else(|| std::env::var(TOKEN_VARIABLE).ok()),
        };
        token.map(|token| token.trim().to_owned()).filter(|token| !token.is_empty()).ok_or_else(
            || format!("agents need a token: set --token, --token-file or {TOKEN_VARIABLE}"),
        )
    }
}

/// Rejects the options that would give a coordinator access to an agent's machine.
fn check_remote(options: &LoadOptions) -> Result<(), String> {
    if options.script.is_some() || options.unix_socket.is_some() {
        return Err("--agents: not with --script or --unix-socket".into());
    }
    Ok(())
}

/// A message from the coordinator to an agent.
#[derive(Serialize, Deserialize)]
enum Request {
    /// Asks for the agent's monotonic clock.
    Clock,
    /// Makes the agent connect to the server.
    Job(Box<Job>),
    /// Starts the schedule at this time of the agent's monotonic clock.
    Start { at_ns: u64 },
    /// Asks for the state of the job.
    Poll,
    /// Ends the job early, with a result.
    Stop,
}

/// A message from an agent to the coordinator.
#[derive(Serialize, Deserialize)]
enum Reply {
    Clock {
        now_ns: u64,
    },
    Preparing,
    /// All connections are open, and the agent waits for its start time.
    Ready,
    Running(Snapshot),
    Done(Box<AgentResult>),
    Failed(String),
}

/// An agent's share of a load.
#[derive(Clone, Serialize, Deserialize)]
struct Job {
    options: LoadOptions,
    dialect: Dialect,
    lane: SequenceShare,
    /// The contents of the files that `options` name, in Base64.
    files: BTreeMap<PathBuf, String>,
}

/// The result of an agent's share of a load.
#[derive(Serialize, Deserialize)]
struct AgentResult {
    record: Record,
    cpu_ns: u64,
    wall_ns: u64,
    waited_ns: u64,
    stolen_ns: u64,
    measured_ns: u64,
    /// How long after the scheduled start the agent received its start time, in nanoseconds.
    late_ns: u64,
    threads: usize,
    driver: String,
    environment: Value,
}
