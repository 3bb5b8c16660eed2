//! Benchmarks of a node with very many keys, and of moving them to other nodes.
//!
//! One server runs at a time, so the machine needs memory for one copy of the keys. An upgrade and a
//! resync need two.

mod cluster;
mod connection;
mod expiry;
mod footprint;
mod node;
mod probe;
mod server;
mod table;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::clients::redis::ReplyError;
use crate::interrupt::Interrupt;

pub(crate) use cluster::measure_cluster;
pub(crate) use footprint::{measure_idle_shards, measure_json};
pub(crate) use node::measure_node;
pub(crate) use table::Table;

/// Timeout of one step, such as a restart or a resync.
const STEP_TIMEOUT: Duration = Duration::from_secs(1_800);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a benchmark has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LargeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the server replied {0}")]
    Reply(String),
    #[error("{0}")]
    Process(String),
    #[error("expected {expected} keys after {step}, found {found}")]
    KeyCount { step: &'static str, expected: u64, found: u64 },
    #[error("timeout while waiting until {0}")]
    Timeout(&'static str),
    #[error("interrupted")]
    Interrupted,
}

impl From<ReplyError> for LargeError {
    fn from(error: ReplyError) -> Self {
        match error {
            ReplyError::Io(error) => Self::Io(error),
            ReplyError::Unexpected(reply) => Self::Reply(reply),
        }
    }
}

type Result<T> = std::result::Result<T, LargeError>;

/// A measurement of `corelane-bench large` that can be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    Scan,
    Upgrade,
    Expiry,
    LongTtls,
    Eviction,
    Flush,
    IdleShards,
    Json,
}

/// A server to measure.
#[derive(Clone, Debug)]
pub(crate) struct Subject {
    /// The title of its columns.
    pub(crate) name: String,
    pub(crate) program: PathBuf,
    /// `false` for Valkey and Redis.
    pub(crate) is_corelane: bool,
}

/// Where the benchmarks run.
#[derive(Clone, Debug)]
pub(crate) struct Machine {
    /// The directory in which each server gets one of its own.
    pub(crate) dir: PathBuf,
    pub(crate) cores: Vec<usize>,
}

impl Machine {
    /// The core of a server's only shard.
    fn shard_core(&self) -> usize {
        self.cores.first().copied().unwrap_or(0)
    }

    /// The cores of the clients and of the server's other threads.
    fn other_cores(&self) -> &[usize] {
        self.cores.get(1..).filter(|cores| !cores.is_empty()).unwrap_or(&self.cores)
    }
}

/// Polls `is_done`, and returns the time until it was true.
fn wait_until(state: &'static str, mut is_done: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let started = Instant::now();
    while !is_done()? {
        if Interrupt::of_signals().is_set() {
            return Err(LargeError::Interrupted);
        }
        if started.elapsed() > STEP_TIMEOUT {
            return Err(LargeError::Timeout(state));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(started.elapsed())
}

fn check_keys(step: &'static str, expected: u64, found: u64) -> Result<()> {
    if found == expected { Ok(()) } else { Err(LargeError::KeyCount { step, expected, found }) }
}
