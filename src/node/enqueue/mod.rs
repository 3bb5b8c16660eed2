//! Connects the Enqueue filters of the shards to the job scheduler.
//!
//! ```text
//! shards --submissions--> `turns` --> `task` verifies --> `bridge` batches --> scheduler --> commit
//! ```

mod bridge;
mod destination;
mod id;
mod rejections;
mod successor;
mod task;
mod turns;

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, OnceLock, PoisonError};

use driver::{EventFd, Waker};
use jobs::{JobQueries, JobService};
use net::runtime::start_runtime;
use proxy::ActiveConfig;
use proxy::enqueue::{BridgePort, TaskPort, task_ports};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use self::bridge::{Bridge, Shard};
use self::destination::{Destination, Hold};
pub(crate) use self::rejections::Rejections;
use self::successor::{Successor, serve_predecessor};

/// The node's bridge between the shards and the scheduler. Its thread starts with the first Enqueue
/// filter.
pub(crate) struct TaskBridge {
    destination: Destination,
    pub(crate) rejections: Rejections,
    runtime: OnceLock<Handle>,
    doorbell: EventFd,
    /// The rings of each shard, until the thread takes them.
    ports: Mutex<Vec<BridgePort>>,
}

/// Makes the requests of Enqueue filters wait while an upgrade has closed the jobs. If it is dropped
/// without a successor, they get 503.
pub(crate) struct HeldTasks {
    hold: Hold,
    runtime: Handle,
}

impl HeldTasks {
    /// Sends these requests, and all later ones, over `socket` to the new process.
    pub(crate) fn forward_to(self, socket: UnixStream) {
        self.hold.release_to(Successor::connect(socket, &self.runtime));
    }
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
        let destination = Destination::new(JobQueries::new(jobs));
        let ports = |_| task_ports(doorbell.clone(), destination.extension.clone(), shards);
        let (shard_ports, bridge_ports): (Vec<_>, Vec<_>) = (0..shards).map(ports).unzip();

        let bridge = Self {
            destination,
            rejections: Rejections::default(),
            runtime: OnceLock::new(),
            doorbell,
            ports: Mutex::new(bridge_ports),
        };
        Ok((bridge, shard_ports))
    }

    /// Waits for the tasks that are being committed, and holds further ones. `None` if the node has
    /// never had an Enqueue filter.
    pub(crate) fn hold_for_upgrade(&self) -> Option<HeldTasks> {
        let runtime = self.runtime.get()?.clone();
        Some(HeldTasks { hold: self.destination.hold(&runtime), runtime })
    }

    /// Enqueues the tasks that the previous process of an upgrade sends over `socket`. A node
    /// without an Enqueue filter closes the socket instead.
    pub(crate) fn serve_predecessor(&self, socket: UnixStream) {
        let Some(runtime) = self.runtime.get() else { return };

        let served = serve_predecessor(socket, self.destination.clone());
        runtime.spawn(async move {
            if let Err(error) = served.await {
                tracing::warn!(%error, "cannot take the tasks of the previous process");
            }
        });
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
        let bridge =
            Bridge::new(self.destination.clone(), self.rejections.clone(), shards.collect());
        runtime.spawn(bridge.run(doorbell));
        self.runtime.get_or_init(|| runtime.clone());
        Ok(())
    }
}
