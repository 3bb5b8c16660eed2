//! The scheduler's view of the room that the members' disks have for tasks. Each member stores all.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::state::{Change, RunId, WorkerId};
use crate::tasks::{TaskError, Usage};

/// The limit of a member that can no longer write. The cluster goes on without such a member, so this
/// refuses no task. It only makes the others compact their logs early.
pub(super) const CANNOT_WRITE: u64 = 0;
/// Neither tasks nor their log reach a higher limit, so it is not kept.
const MAX_LIMIT_BYTES: u64 = 1 << 30;
/// A limit is stored again once it has changed by this fraction.
const CHANGE_DIVISOR: u64 = 8;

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

/// The latest limit of each member. It holds until the member is removed, also while that is down,
/// since it must store all tasks when it returns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskLimits(BTreeMap<u64, u64>);

impl DiskLimits {
    /// The limits are stored as the cancellation of this run, which never exists. Earlier releases
    /// skip that.
    pub(crate) const CARRIER: RunId = RunId(u64::MAX);

    pub(crate) fn set(&mut self, node: WorkerId, bytes: Option<u64>) {
        match bytes.filter(|bytes| *bytes < MAX_LIMIT_BYTES) {
            Some(bytes) => self.0.insert(node.0, bytes),
            None => self.0.remove(&node.0),
        };
    }

    pub(crate) fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.0.retain(|node, _| is_member(*node));
    }

    /// The limit by which new tasks are admitted.
    pub(crate) fn lowest(&self) -> Option<DiskLimit> {
        let writing = self.0.iter().filter(|(_, bytes)| **bytes != CANNOT_WRITE);
        let limits = writing.map(|(&node, &bytes)| DiskLimit { bytes, node: WorkerId(node) });
        limits.min_by_key(|limit| limit.bytes)
    }

    /// Whether each member has room for a log of `bytes`.
    pub(super) fn have_room_for(&self, bytes: u64) -> bool {
        self.0.values().all(|limit| bytes <= *limit)
    }

    /// The change that stores these limits, unless they are close to the `stored` ones.
    pub(crate) fn change_from(&self, stored: &Self) -> Option<Change> {
        let is_close = |own: &u64, stored: &u64| own.abs_diff(*stored) <= stored / CHANGE_DIVISOR;
        let is_stored = self.0.keys().eq(stored.0.keys())
            && self.0.values().zip(stored.0.values()).all(|(own, stored)| is_close(own, stored));

        (!is_stored).then(|| Change::Cancel(Self::CARRIER, serde_json::json!(self).to_string()))
    }

    /// Reads the text in the result of [`Self::change_from`].
    pub(crate) fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::State;

    #[test]
    fn a_stored_limit_holds_until_its_member_is_removed() {
        let mut state = State::default();
        let record = r#"{"cancel":[18446744073709551615,"{\"2\":800,\"3\":0,\"4\":900}"]}"#;
        state.apply(serde_json::from_str(record).unwrap());

        let mut restored = State::default();
        state.snapshot().for_each(|change| restored.apply(change));
        let mut limits = restored.disk_limits().clone();
        assert_eq!(limits.lowest().map(|it| it.node), Some(WorkerId(2)));
        assert!(!limits.have_room_for(1), "node 3 cannot write");

        limits.set(WorkerId(2), Some(850));
        limits.set(WorkerId(5), Some(u64::MAX));
        assert!(limits.change_from(state.disk_limits()).is_none());

        limits.retain(|node| node == 4);
        state.apply(limits.change_from(state.disk_limits()).unwrap());
        assert_eq!(state.disk_limits().lowest().map(|it| it.bytes), Some(900));
    }
}
