//! Connects the Enqueue filters of the shards to the job scheduler.
//!
//! ```text
//! shards --submissions--> `turns` --> `task` verifies --> `bridge` batches --> scheduler --> commit
//! ```

mod bridge;
mod id;
mod signature_log;
mod task;
mod turns;

use std::io;
use std::sync::{Mutex, PoisonError};

use driver::{EventFd, Waker};
use jobs::{JobQueries, JobService};
use net::runtime::start_runtime;
use proxy::ActiveConfig;
use proxy::enqueue::{BridgePort, TaskPort, task_ports};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use self::bridge::{Bridge, Shard};

/// The node's bridge between the shards and the scheduler. Its thread starts with the first Enqueue
/// filter.
pub(crate) struct TaskBridge {
    jobs: JobQueries,
    doorbell: EventFd,
    /// The rings of each shard, until the thread takes them.
    ports: Mutex<Vec<BridgePort>>,
}

/// The bridge has no descriptor or no thread.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect the Enqueue filter to the jobs: {0}")]
pub(crate) struct BridgeError(#[from] io::Error);

impl TaskBridge {
    /// Creates the bridge, and the port of each shard.
    pub(crate) fn new(
        jobs: &JobService,
        shards: usize,
    ) -> Result<(Self, Vec<TaskPort>), BridgeError> {
        let doorbell = EventFd::new()?;
        let (shard_ports, bridge_ports): (Vec<_>, Vec<_>) =
            (0..shards).map(|_| task_ports(doorbell.clone(), shards)).unzip();

        Ok((
            Self { jobs: JobQueries::new(jobs), doorbell, ports: Mutex::new(bridge_ports) },
            shard_ports,
        ))
    }

    /// Starts the thread if `config` is the first to need it. `wakers` are those of the shards.
    #[expect(
        deprecated,
        reason = "its successor is unsafe for descriptors that change; this one is owned"
    )]
    pub(crate) fn prepare_for(
        &self,
        config: &ActiveConfig,
        wakers: &[Waker],
    ) -> Result<(), BridgeError> {
        let mut ports = self.ports.lock().unwrap_or_else(PoisonError::into_inner);
        if ports.is_empty() || !config.has_enqueue_filter() {
            return Ok(());
        }

        let runtime = start_runtime("enqueue")?;
        let _context = runtime.enter();
        let doorbell = AsyncFd::with_interest(self.doorbell.clone(), Interest::READABLE)?;

        let shards = ports.drain(..).zip(wakers).map(|(port, it)| Shard::new(port, it.clone()));
        runtime.spawn(Bridge::new(self.jobs.clone(), shards.collect()).run(doorbell));
        Ok(())
    }
}
