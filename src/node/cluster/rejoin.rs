//! Moves a proxy-only node to the cluster that has replaced its own.
//!
//! A process belongs to one cluster for life. So the node drains, leaves as `cluster leave` does, and
//! executes itself again. It keeps its process ID, since it may be process 1 of a container.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use controlplane::ControlPlane;
use controlplane::stopped::{ConvertError, Keep, StoredState};
use dataplane::shard::RunState;
use dataplane::storage::directory::DirectoryError;

use crate::node::observe::logging::Log;
use crate::node::signals::Orders;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::open_directory;
use crate::node::upgrade::PARENT_VARIABLE;

/// The time for open requests. It is short, since the node accepts no connection meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum RejoinError {
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("cannot leave the former cluster: {0}")]
    Directory(#[from] DirectoryError),
    #[error("cannot leave the former cluster: {0}")]
    Leave(#[from] ConvertError),
    #[error("cannot restart to join the new cluster; start the node again: {0}")]
    Restart(io::Error),
}

/// Ends a running node when it has to join another cluster.
pub(crate) struct Rejoin {
    is_due: Arc<AtomicBool>,
    plane: Arc<ControlPlane>,
    orders: Orders,
    directory: Option<PathBuf>,
    program: PathBuf,
}

impl Rejoin {
    /// Starts to watch the initial peers, if this is a proxy-only node. `program` is its binary.
    pub(crate) fn watch(
        plane: &Arc<ControlPlane>,
        orders: &Orders,
        shards: &ShardThreads,
        directory: Option<&Path>,
        program: &Path,
    ) -> Result<Self, RejoinError> {
        let is_due = Arc::new(AtomicBool::new(false));
        let flag = is_due.clone();
        let handles = shards.handles.clone();
        let wakers = shards.wakers.clone();

        let watched = plane.follow_successor(move || {
            if handles.iter().any(|shard| shard.run_state() != RunState::Run) {
                return;
            }
            tracing::warn!("the new cluster is ready, so this node restarts to join it");
            flag.store(true, Ordering::Release);

            let order = |state| {
                handles.iter().zip(&wakers).for_each(|(shard, waker)| shard.order(state, waker));
            };
            order(RunState::Drain);
            std::thread::sleep(DRAIN_TIMEOUT);
            order(RunState::Stop);
        });
        watched.map_err(RejoinError::Thread)?;

        Ok(Self {
            is_due,
            plane: plane.clone(),
            orders: orders.clone(),
            directory: directory.map(Path::to_owned),
            program: program.to_owned(),
        })
    }

    /// Call this once the node has ended. If it has to join another cluster, this moves its state
    /// aside and replaces the process.
    ///
    /// # Errors
    /// If either fails.
    pub(crate) fn finish(self, log: &Log) -> Result<(), RejoinError> {
        let is_due = self.is_due.load(Ordering::Acquire);
        let Some(directory) = self.directory.filter(|_| is_due) else { return Ok(()) };

        drop(self.plane.release());
        let lock = open_directory(&directory, "a node that changes its cluster")?;
        let left = StoredState::read(&directory).leave(Keep::Nothing)?;
        drop(lock);

        if let Some(archive) = left.archive {
            tracing::warn!("the state of the former cluster is moved to {}", archive.display());
        }
        if self.orders.is_ending() {
            return Ok(());
        }

        log.flush();
        let mut command = Command::new(self.program);
        command.args(std::env::args_os().skip(1));

        // After an upgrade in place, these would make the node wait for a process that has ended.
        if std::env::var_os(PARENT_VARIABLE).is_some() {
            command.env_remove(PARENT_VARIABLE).stdin(Stdio::null());
        }
        Err(RejoinError::Restart(command.exec()))
    }
}
