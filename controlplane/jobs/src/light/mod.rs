//! Light workers: `corelane worker` processes that only dial out and hold no replicated state.
//!
//! ```text
//! process --two connections--> gateway of any node --relay, in batches--> scheduler
//! ```
//! They speak the same protocol as the workers of nodes. The gateway derives a worker's ID from
//! its token, and enforces the token's scope.

mod data_dir;
mod gateway;
mod output;
mod process;
mod relay;
mod simulation;
mod transport;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::protocol::Channel;
use super::state::WorkerId;

pub use gateway::{WorkerGateway, WorkerToken};
pub use process::{LightWorker, LightWorkerError, LightWorkerOptions, StopHandle};
pub(super) use relay::Relay;
pub use simulation::simulate_workers;

/// The body of each call from a `corelane worker` process to a node.
#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    /// The worker's secret random key. It survives restarts if the worker has a data directory.
    key: u64,
    /// The [`checksum`] of the worker's list of node addresses, by which the node detects that the
    /// list is outdated.
    nodes_checksum: u32,
    message: T,
}

/// The response to the heartbeat of a `corelane worker` process.
#[derive(Serialize, Deserialize)]
struct HeartbeatResponse {
    worker: WorkerId,
    channel: Channel,
    /// The node's `--worker-timeout`.
    timeout: Duration,
    /// The peer port addresses of all nodes, sent only if the worker's list is outdated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<String>,
    /// The number of connected workers; 0 from older releases.
    #[serde(default)]
    workers: usize,
}

fn checksum(nodes: &[String]) -> u32 {
    nodes.iter().fold(0, |sum, node| crc32c::crc32c_append(sum, node.as_bytes()))
}
