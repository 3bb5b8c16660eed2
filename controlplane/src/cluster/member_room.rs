//! Refuses a large change of the configuration for which another member has no memory. Once it is in
//! the log, a member can neither skip it nor take the changes after it.

use std::time::Duration;

use base::room::{self, Need, STEP_BYTES};
use futures_util::future::join_all;

use super::ClusterError;
use super::member::Member;

/// Asks whether a member has this many bytes free.
pub(super) const HAS_ROOM: u8 = 86;

/// A member holds a change in its log and the log's buffers, decoded, and in its configuration.
const COPIES: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Handles [`HAS_ROOM`].
pub(super) fn has_room(bytes: usize) -> bool {
    room::has(Need::Work, bytes)
}

impl Member {
    /// Checks that the other members have room for a command of `command_bytes`. One that does not
    /// answer, or has an earlier release, bounds nothing.
    pub(super) async fn check_room_of_members(
        &self,
        command_bytes: usize,
    ) -> Result<(), ClusterError> {
        if command_bytes < STEP_BYTES {
            return Ok(());
        }

        let bytes = COPIES * command_bytes;
        let members = self.group.status().members;
        let others = members.iter().filter(|(node, _)| **node != self.id());
        let responses = others.map(|(&node, address)| async move {
            let response = self.ask::<bool>((node, address), HAS_ROOM, &bytes, TIMEOUT).await;
            (response == Ok(false)).then_some(node)
        });

        match join_all(responses).await.into_iter().flatten().next() {
            None => Ok(()),
            Some(node) => Err(ClusterError::NoRoom(format!(
                "node {node} has no memory left for these documents, which need about {} MiB; add fewer \
                 at a time, or see `corelane status --budgets` there",
                bytes.div_ceil(1 << 20)
            ))),
        }
    }
}
