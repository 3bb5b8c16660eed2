//! Keeps large writes out of the room that snapshots and resyncs need for their copies.
//!
//! The ceiling of the keys stops only the next write, so a write can pass it by its own size. After
//! a large one, the node would have no room left to copy its longest element. The many writes of one
//! script are not checked: they ask for two copies of themselves, and so take at most a third.

#![forbid(unsafe_code)]

use base::room::{self, Need};

use super::{CommandError, Context, Flags, Shard};

/// Size from which a write must itself fit. The mark of the keys leaves room for a smaller one.
const LARGE_WRITE_BYTES: usize = 1 << 20;

/// How far one write may enlarge the keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyRoom {
    /// The distance of the keys from their ceiling. Caches give way to that much.
    below_ceiling: usize,
    /// Whether the write is part of a script or transaction, which should not fail halfway.
    is_nested: bool,
}

impl KeyRoom {
    const UNLIMITED: Self = Self { below_ceiling: usize::MAX, is_nested: false };

    /// Whether a write may store `bytes`, of which its request already holds `received` in memory.
    fn fits(self, bytes: usize, received: usize) -> bool {
        if bytes < LARGE_WRITE_BYTES || bytes <= self.below_ceiling {
            return true;
        }

        let kept = room::current().map_or(0, |room| room.kept_for_copies as usize);
        let growth = bytes.saturating_sub(received);

        if kept == 0 {
            true
        } else if self.is_nested {
            room::has(Need::Write, growth.saturating_add(kept / 2))
        } else {
            room::has(Need::Keys, growth)
        }
    }

    /// Asks for the room to store `bytes` that a command computes itself.
    pub(super) fn ask(self, bytes: usize) -> Result<(), CommandError> {
        self.fits(bytes, 0).then_some(()).ok_or(CommandError::NoRoom)
    }
}

impl Shard {
    /// A cache that evicts needs no limit, since it returns to its ceiling after the write.
    fn key_room(&self) -> KeyRoom {
        if self.memory_ceiling == 0 || self.follows_writer() || self.evicts_at_ceiling() {
            return KeyRoom::UNLIMITED;
        }

        let below_ceiling = self.memory_ceiling.saturating_sub(self.node_memory_estimate());
        KeyRoom { below_ceiling: below_ceiling as usize, is_nested: false }
    }

    /// Whether a write may store `bytes`, of which its request already holds `received` in memory.
    #[inline]
    pub(crate) fn keys_have_room_for(&self, bytes: usize, received: usize) -> bool {
        bytes < LARGE_WRITE_BYTES || self.key_room().fits(bytes, received)
    }
}

impl Context<'_> {
    /// The room for this command. One that removes data has no limit, even if it rebuilds its key.
    pub(super) fn key_room(&self) -> KeyRoom {
        if !self.spec.flags.has(Flags::DENYOOM) {
            return KeyRoom::UNLIMITED;
        }

        KeyRoom { is_nested: self.in_exec, ..self.shard.key_room() }
    }

    /// Asks for the room to store `bytes` that this command computes itself.
    #[inline]
    pub(super) fn ask_to_keep(&self, bytes: usize) -> Result<(), CommandError> {
        if bytes < LARGE_WRITE_BYTES { Ok(()) } else { self.key_room().ask(bytes) }
    }
}
