//! The room for a snapshot's copy of the longest element.
//!
//! The keys leave that room free, but replies and requests could take it while the snapshot runs.

#![forbid(unsafe_code)]

use base::room::{Need, Reservation};

/// Shorter elements fit into the node's last units.
const MIN_BYTES: usize = 512 << 10;
/// The steps that a snapshot waits for room, about a millisecond each. Then it goes on, because the
/// element may have been removed, and the journal grows meanwhile.
const MAX_WAITS: u32 = 1_000;

/// The reservation of one shard's snapshot.
#[derive(Debug, Default)]
pub(super) struct ElementRoom {
    reservation: Reservation,
    bytes: usize,
    waits: u32,
}

impl ElementRoom {
    /// Reserves the room for an element of `bytes`. Returns `false` if the next step should wait.
    pub(super) fn reserve(&mut self, bytes: usize) -> bool {
        if bytes < MIN_BYTES || bytes <= self.bytes {
            return true;
        }

        let Some(added) = Reservation::new(Need::Work, bytes - self.bytes) else {
            self.waits = self.waits.saturating_add(1);
            return self.waits > MAX_WAITS;
        };

        self.reservation.merge(added);
        self.bytes = bytes;
        true
    }
}

#[cfg(test)]
mod tests {
    use base::room::{Room, with_source};

    use super::*;

    const MIB: usize = 1 << 20;

    fn two_mebibytes() -> Option<Room> {
        Some(Room { free: 6 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn a_snapshot_waits_for_the_room_of_a_long_element_but_not_for_ever() {
        let mut room = ElementRoom::default();

        with_source(two_mebibytes, || {
            assert!(room.reserve(MIB));

            let waits = (0..2 * MAX_WAITS).filter(|_| !room.reserve(10 * MIB)).count();
            assert_eq!(waits, MAX_WAITS as usize);
        });
    }
}
