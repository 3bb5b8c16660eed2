//! Marks scan cursors with the node that has issued them.
//!
//! The order of a scan depends on the node's hash seed, and for a sorted set on its history in the
//! process. A client can reach another node without noticing, where the same position would skip
//! members. Such a cursor starts the scan again instead.
//!
//! ```text
//! SCAN                  slot (14 bits) | position (15) | hash seed's mark (10); no mark at a slot's start
//! HSCAN, SSCAN, ZSCAN   process's mark (20) | position (32)
//! ```
//! Both stay below 2^53, because some clients parse them as doubles.

#![forbid(unsafe_code)]

use store::ScanCursor;
use store::number;

use super::{Args, CommandSpec, Shard};

const POSITION_BITS: u32 = 32;
const PROCESS_MARKS: u32 = (1 << 20) - 1;

/// Converts between positions in the keyspace and the cursors of SCAN.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyCursors(u64);

impl KeyCursors {
    pub(super) fn of(shard: &Shard) -> Self {
        Self(1 + shard.hasher.hash(b"cursor").short() % (ScanCursor::STEP - 1))
    }

    pub(super) fn encode(self, position: ScanCursor) -> u64 {
        debug_assert!(position.0.is_multiple_of(ScanCursor::STEP), "the mark has room");
        if position == position.slot_start() { position.0 } else { position.0 | self.0 }
    }

    /// Slots have the same order on all nodes, so a foreign cursor repeats only its slot.
    pub(super) fn decode(self, cursor: u64) -> ScanCursor {
        match cursor % ScanCursor::STEP == self.0 {
            true => ScanCursor(cursor - self.0),
            false => ScanCursor(cursor).slot_start(),
        }
    }
}

/// Converts between positions in a collection and the cursors of HSCAN, SSCAN and ZSCAN.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberCursors(u64);

impl MemberCursors {
    pub(super) fn of(shard: &Shard) -> Self {
        Self(u64::from(1 + shard.settings.process_nonce % PROCESS_MARKS))
    }

    pub(super) fn encode(self, position: u64) -> u64 {
        if position == 0 { 0 } else { self.0 << POSITION_BITS | position }
    }

    /// The position of a cursor; `None` if another process has issued it.
    pub(super) fn decode(self, cursor: u64) -> Option<u64> {
        (cursor == 0 || cursor >> POSITION_BITS == self.0).then_some(cursor % (1 << POSITION_BITS))
    }
}

/// Whether a command continues a scan of a collection that another process has begun. A replica
/// leaves it to the primary, so that a client which alternates between nodes reaches the end.
#[inline]
pub(super) fn continues_foreign_scan(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    args.len() > 2
        && matches!(spec.name, "hscan" | "sscan" | "zscan")
        && number::unsigned(args.at(2))
            .is_some_and(|it| MemberCursors::of(shard).decode(it).is_none())
}
