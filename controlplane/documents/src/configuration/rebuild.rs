//! The memory for the next change of the configuration.
//!
//! Each change rebuilds all routing tables beside the old ones, also a deletion, and also on the members
//! that only follow it. The keys therefore leave that much free.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use base::room::{self, Need, STEP_BYTES};

use super::load::Summary;

// The factors cover the measured peak. The number of shards hardly matters.
const BYTES_PER_DOCUMENT: usize = 1_024;
const BYTES_PER_RULE: usize = 768;
const BYTES_PER_LIMIT: usize = 640;
const BYTES_PER_ENDPOINT: usize = 96;

static SERVED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Notes the size of the configuration that this process serves from now on.
pub fn note_served(summary: &Summary) {
    // Jobs are in no table.
    let documents = summary.documents.saturating_sub(summary.jobs);
    let bytes = documents * BYTES_PER_DOCUMENT
        + summary.rules * BYTES_PER_RULE
        + summary.limits * BYTES_PER_LIMIT
        + summary.endpoints * BYTES_PER_ENDPOINT;

    SERVED_BYTES.store(bytes, Relaxed);
}

/// The memory that rebuilding the served configuration takes.
pub fn needed_bytes() -> usize {
    SERVED_BYTES.load(Relaxed)
}

/// The rebuild of the tables for one change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rebuild {
    pub(super) bytes: usize,
    only_deletes: bool,
}

impl Rebuild {
    /// The rebuild for a change from `before` to `after` documents.
    pub(super) fn new(before: usize, after: usize, only_deletes: bool) -> Self {
        let bytes = needed_bytes() / before.max(1) * after.min(before);

        Self { bytes, only_deletes }
    }

    /// Whether the node has room for it. A deletion may use the reserve, and any other change must leave
    /// the room for a later deletion.
    pub(super) fn fits(self) -> bool {
        let has_room = || match self.only_deletes {
            true => room::leaves_last_unit(self.bytes),
            false => room::has(Need::Write, self.bytes),
        };
        if self.bytes < STEP_BYTES || has_room() {
            return true;
        }

        // The tables before the previous change may still be resident.
        room::reclaim();
        has_room()
    }
}

#[cfg(test)]
mod tests {
    use base::room::Room;

    use super::*;

    const UNIT: usize = 2 << 20;

    fn five_units() -> Option<Room> {
        let unit = UNIT as u64;

        Some(Room { free: 5 * unit, unit, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn a_deletion_may_use_more_of_the_room_than_another_change() {
        let fitting = |only_deletes| {
            [1, 4, 5].map(|units| {
                let rebuild = Rebuild { bytes: units * UNIT, only_deletes };
                room::with_source(five_units, || rebuild.fits())
            })
        };

        assert_eq!(fitting(false), [true, false, false]);
        assert_eq!(fitting(true), [true, true, false]);
    }
}
