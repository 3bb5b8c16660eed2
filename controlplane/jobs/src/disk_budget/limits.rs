//! The scheduler's view of the room that the members' disks have for tasks. Each member stores all.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::state::WorkerId;
use crate::tasks::{TaskError, Usage};

/// How long a member's limit holds without a heartbeat, so that a node that is gone refuses nothing.
const LIFETIME: Duration = Duration::from_secs(10);

/// The disk space up to which all tasks may grow, and the node that has no more.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskLimit {
    pub(crate) bytes: u64,
    pub(crate) node: WorkerId,
}

/// Admits new tasks by the lowest [`DiskLimit`].
#[derive(Debug, Default)]
pub(crate) struct DiskRoom {
    pub(crate) limit: Option<DiskLimit>,
    /// The refusals that are not published yet.
    pub(crate) refusals: u64,
}

impl DiskRoom {
    /// Checks that tasks which take `used` may grow by `added`.
    pub(crate) fn admit(&mut self, used: Usage, added: Usage) -> Result<(), TaskError> {
        let needed = used.disk_bytes() + added.disk_bytes();
        let Some(limit) = self.limit.filter(|limit| needed > limit.bytes) else { return Ok(()) };

        self.refusals += 1;
        Err(TaskError::OutOfDisk { node: limit.node, used })
    }
}

/// The latest limit of each member, with the time of its arrival.
#[derive(Debug, Default)]
pub(crate) struct DiskLimits(BTreeMap<WorkerId, (u64, Instant)>);

impl DiskLimits {
    pub(crate) fn set(&mut self, node: WorkerId, bytes: Option<u64>) {
        match bytes {
            Some(bytes) => self.0.insert(node, (bytes, Instant::now())),
            None => self.0.remove(&node),
        };
    }

    pub(crate) fn lowest(&mut self) -> Option<DiskLimit> {
        self.0.retain(|_, (_, arrival)| arrival.elapsed() < LIFETIME);

        let limits = self.0.iter().map(|(&node, &(bytes, _))| DiskLimit { bytes, node });
        limits.min_by_key(|limit| limit.bytes)
    }
}
