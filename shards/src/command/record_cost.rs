//! The memory of a write's records, where stored data decides their number or size.
//!
//! The arguments of a write ask for their own copies. A removal that names each member does not
//! show its size there.

#![forbid(unsafe_code)]

use base::room::STEP_BYTES;
use store::Key;

use super::working_memory::ask;
use super::{CommandError, Context};
use crate::reply::{Recipient, Reply, small_work_bytes};

/// The length of a record without the name of its key and its payload.
const HEAD_BYTES: usize = 32;
/// A command lists the ID or rank of each item that it will record.
const LISTED_BYTES: usize = 16;

/// What the records of changes to one key cost.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecordCost {
    /// Whether the node may refuse the records.
    is_limited: bool,
    /// The copies for the journal and the replicas.
    copies: usize,
    /// The length of a record without its payload.
    empty_bytes: usize,
}

impl RecordCost {
    #[inline]
    pub(super) fn new(c: &Context<'_>, key: Key<'_>) -> Self {
        Self {
            is_limited: c.shard.memory_ceiling > 0 && !c.shard.follows_writer(),
            copies: c.shard.copies_of_writes() - 1,
            empty_bytes: HEAD_BYTES + key.bytes.len(),
        }
    }

    /// Whether a command must count its records.
    pub(super) fn is_limited(self) -> bool {
        self.is_limited
    }

    /// Asks for the room of `records`, with `payload_bytes` in all. The command has encoded `reply`,
    /// but changed nothing.
    pub(super) fn ask(
        self,
        records: usize,
        payload_bytes: usize,
        reply: &Reply,
    ) -> Result<(), CommandError> {
        let recorded = records * self.empty_bytes + payload_bytes;
        let bytes = self.copies * recorded + records * LISTED_BYTES;

        // A short removal also runs without room, so that a queue can be drained.
        if !self.is_limited || bytes < STEP_BYTES || bytes < small_work_bytes() {
            return Ok(());
        }

        // This claim replaces that for a script's copy of the reply.
        let lua_bytes = if reply.recipient == Recipient::Client { 0 } else { reply.bytes.len() };

        ask(bytes + lua_bytes).or_else(|error| {
            // An error would end the script, and lose the elements that it has removed.
            let is_exempt = reply.recipient == Recipient::WritingScript
                && reply.recipient.may_overdraw(bytes, bytes);
            is_exempt.then_some(()).ok_or(error)
        })
    }
}
