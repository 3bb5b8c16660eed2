//! Light workers: `corelane worker` processes that only dial out and hold no replicated state.
//!
//! ```text
//! process --two connections--> gateway of any node --relay, in batches--> scheduler
//! ```
//! They speak the same protocol as the workers of nodes. The gateway derives a worker's number from
//! its token, and enforces the token's scope.

mod data_dir;
mod gateway;
mod output;
mod process;
mod relay;
mod simulation;
mod transport;

use serde::{Deserialize, Serialize};

pub(crate) use gateway::{WorkerGateway, WorkerToken};
pub use process::{LightWorker, LightWorkerError, LightWorkerOptions, StopHandle};
pub(super) use relay::Relay;
pub use simulation::simulate_workers;

/// The body of each call of a light worker.
#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    /// A random number that only this worker knows. It outlives a restart with a data directory.
    key: u64,
    message: T,
}
