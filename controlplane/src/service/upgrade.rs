//! The control plane's part in an upgrade, in the process that is being replaced.

use std::net::TcpListener;
use std::sync::atomic::Ordering;

use super::{ControlPlane, WriteError, lock};

impl ControlPlane {
    /// Transfers the Raft leadership to other nodes, so that the cluster needs no election during
    /// the upgrade.
    pub fn step_down(&self) {
        if let Some(cluster) = self.cluster.get() {
            cluster.step_down(self.jobs.group());
        }
    }

    /// Stops all writes to the data directory and all traffic with other nodes, before a hot
    /// upgrade. Returns the peer port's listener, if it is open.
    pub fn release(&self) -> Option<TcpListener> {
        self.is_released.store(true, Ordering::Release);
        drop(lock(&self.writing)); // waits for a change in progress
        let listener = self.cluster.get().and_then(|cluster| cluster.release(self.jobs.group()));
        drop(lock(&self.following));
        self.close();
        *lock(&self.kept) = u64::MAX;
        listener
    }

    /// Fails once a hot upgrade has handed the data directory to a new process.
    pub(super) fn require_unreleased(&self) -> Result<(), WriteError> {
        match self.is_released.load(Ordering::Acquire) {
            true => Err(WriteError::Unavailable("this node is being upgraded; try again".into())),
            false => Ok(()),
        }
    }
}
