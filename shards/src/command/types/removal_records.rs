//! The memory of the journal's records for members that are removed from a sorted set.
//!
//! The records name each member, so they are about as large as the members.

#![forbid(unsafe_code)]

use std::ops::Range;

use store::{Key, SortedSet, View, pace};

use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};

const RECORD_BYTES: usize = 32;
/// Half of the members that share a record, which leaves room for their lengths.
const SHARING_MEMBERS: usize = 8;

/// What the removal of members from one key costs.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemovalRecords {
    /// The copies for the journal and the replicas; 0 if they need not ask.
    copies: usize,
    /// The bytes of a member in the records, besides its name.
    member_overhead: usize,
}

impl RemovalRecords {
    pub(super) fn new(c: &Context<'_>, key: Key<'_>) -> Self {
        let copies = if c.shard.memory_ceiling > 0 { c.shard.copies_of_writes() - 1 } else { 0 };

        Self { copies, member_overhead: (RECORD_BYTES + key.bytes.len()) / SHARING_MEMBERS }
    }

    /// Asks for the room to record the removal of the members at `ranks`.
    pub(super) fn ask(
        self,
        set: View<'_, SortedSet>,
        ranks: Range<usize>,
    ) -> Result<(), CommandError> {
        if self.copies == 0 {
            return Ok(());
        }

        let mut bytes = 0;
        set.walk(ranks, false, |member, _| {
            pace::lookup();
            bytes += self.member_overhead + member.len();
            true
        });
        ask(self.copies * bytes)
    }
}
