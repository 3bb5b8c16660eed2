//! Keeps large writes out of the room that snapshots and resyncs need for their copies.
//!
//! The ceiling of the keys stops only the next write, so a write can pass it by its own size. After
//! a large one, the node would have no room left to copy its longest element. A script needs no check:
//! it asks for the copies of its writes, and so leaves two thirds of the room.

#![forbid(unsafe_code)]

use base::room::{self, Need};

use super::{CommandError, Shard};

/// Size from which a write must itself fit. The mark of the keys leaves room for a smaller one.
const LARGE_WRITE_BYTES: usize = 1 << 20;

/// The bytes by which the keys may still grow; `None` if the node keeps no room for copies. It is
/// negative if the requests in memory do not fit.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyRoom(Option<i64>);

impl KeyRoom {
    /// Whether a write may store `bytes`, of which its request already holds `received` in memory.
    fn fits(self, bytes: usize, received: usize) -> bool {
        let growth = i64::try_from(bytes.saturating_sub(received)).unwrap_or(i64::MAX);

        bytes < LARGE_WRITE_BYTES || self.0.is_none_or(|left| growth <= left)
    }

    /// Asks for the room to store `bytes` that a command computes itself.
    pub(super) fn ask(self, bytes: usize) -> Result<(), CommandError> {
        self.fits(bytes, 0).then_some(()).ok_or(CommandError::NoRoom)
    }
}

impl Shard {
    /// The room for one large write. A cache that evicts returns to its ceiling afterwards.
    #[inline]
    pub(super) fn key_room(&self) -> KeyRoom {
        if self.memory_ceiling == 0 || self.follows_writer() || self.evicts_at_ceiling() {
            return KeyRoom(None);
        }

        let room = room::current().filter(|room| room.kept_for_copies > 0);
        KeyRoom(room.map(|room| room.above(Need::Keys)))
    }

    /// Like [`KeyRoom::ask`], but a small write needs no reading of the memory.
    #[inline]
    pub(super) fn ask_to_keep(&self, bytes: usize) -> Result<(), CommandError> {
        if bytes < LARGE_WRITE_BYTES { Ok(()) } else { self.key_room().ask(bytes) }
    }

    /// Whether the keys have room for `received` bytes of arguments. `claimed` is the estimate of
    /// all their copies, which shows how far they expand.
    pub(super) fn has_room_to_keep(&self, received: usize, claimed: usize) -> bool {
        let bytes = received.max(claimed / (self.copies_of_writes() + 1));

        bytes < LARGE_WRITE_BYTES || self.key_room().fits(bytes, received)
    }
}
