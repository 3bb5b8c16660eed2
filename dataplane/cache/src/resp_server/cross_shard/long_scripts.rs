//! What the shards know about each other's long scripts.
//!
//! An entry that waits in the log's order ties up all its slots, and later entries then tie up theirs.
//! So work that needs the slots of a *blocker*, a long script that is not busy yet, waits before it
//! is appended. It waits for one blocker at most, and so cannot starve.

#![forbid(unsafe_code)]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use shards::ids::{SLOTS, SlotId};
use store::lock_table::{LockRequest, OpId};

/// The index in [`LongScripts::blockers`] for a lock of all slots.
const ALL_SLOTS: usize = SLOTS as usize;

/// The node's long scripts.
#[derive(Debug, Default)]
#[repr(align(128))] // read for each operation, and rarely written
pub(crate) struct LongScripts {
    /// Number of shards on which a long script runs.
    shards: AtomicU32,
    last_number: AtomicU32,
    /// For each slot the number of its blocker, or 0. The first blocker allocates the table.
    blockers: OnceLock<Box<[AtomicU32]>>,
}

/// What one shard has added to [`LongScripts`].
#[derive(Debug, Default)]
pub(super) struct OwnScripts {
    pub(super) is_long: bool,
    /// The shard's blockers, each with its number and its indexes in the table.
    blockers: Vec<(OpId, u32, Vec<usize>)>,
}

/// The blocker that some work has first met: its index in the table, and its number.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AwaitedBlocker(Option<(usize, u32)>);

/// The indexes of a lock in the table of blockers.
fn indexes(lock: &LockRequest) -> impl Iterator<Item = usize> {
    let (slots, all) = match lock {
        LockRequest::Slots(slots) => (slots.as_slice(), None),
        LockRequest::All => (&[][..], Some(ALL_SLOTS)),
    };
    slots.iter().map(|slot| usize::from(slot.get())).chain(all)
}

impl LongScripts {
    #[inline]
    pub(in crate::resp_server) fn any(&self) -> bool {
        self.shards.load(Relaxed) > 0
    }

    /// Replaces a shard's `own` contribution. `locks` are those of its blockers.
    pub(super) fn update<'a>(
        &self,
        own: &mut OwnScripts,
        is_long: bool,
        locks: impl Iterator<Item = (OpId, &'a LockRequest)> + Clone,
    ) {
        match (std::mem::replace(&mut own.is_long, is_long), is_long) {
            (false, true) => _ = self.shards.fetch_add(1, Relaxed),
            (true, false) => _ = self.shards.fetch_sub(1, Relaxed),
            _ => {}
        }
        let table = || self.blockers.get_or_init(|| (0..=ALL_SLOTS).map(|_| 0.into()).collect());
        let has_ended = |(op, ..): &mut (OpId, _, _)| locks.clone().all(|(other, _)| other != *op);
        for (_, number, indexes) in own.blockers.extract_if(.., has_ended) {
            for index in indexes {
                // The next blocker of the slot may already have marked it.
                let _ = table()[index].compare_exchange(number, 0, Relaxed, Relaxed);
            }
        }
        for (op, _) in locks.clone() {
            if own.blockers.iter().all(|(known, ..)| *known != op) {
                let number = self.last_number.fetch_add(1, Relaxed).wrapping_add(1);
                let own_locks = locks.clone().filter(|(other, _)| *other == op);
                let marked: Vec<_> = own_locks.flat_map(|(_, lock)| indexes(lock)).collect();
                marked.iter().for_each(|index| table()[*index].store(number, Relaxed));
                own.blockers.push((op, number, marked));
            }
        }
    }

    /// Whether a group with these slots should stay out of the log.
    #[inline]
    pub(super) fn holds_back_slots(
        &self,
        awaited: &mut AwaitedBlocker,
        slots: impl Iterator<Item = SlotId>,
    ) -> bool {
        self.any() && self.holds_back(awaited, slots.map(|slot| usize::from(slot.get())))
    }

    /// Whether an operation's lock requests should stay out of the log.
    pub(super) fn holds_back_locks<'a>(
        &self,
        awaited: &mut AwaitedBlocker,
        locks: impl Iterator<Item = &'a LockRequest> + Clone,
    ) -> bool {
        match locks.clone().any(|lock| matches!(lock, LockRequest::All)) {
            _ if !self.any() => false,
            true => self.holds_back(awaited, 0..ALL_SLOTS),
            false => self.holds_back(awaited, locks.flat_map(indexes)),
        }
    }

    fn holds_back(
        &self,
        awaited: &mut AwaitedBlocker,
        needed: impl Iterator<Item = usize>,
    ) -> bool {
        let Some(table) = self.blockers.get() else { return false };
        let mut entries =
            needed.chain([ALL_SLOTS]).map(|index| (index, table[index].load(Relaxed)));
        awaited.0 = awaited.0.or_else(|| entries.find(|(_, number)| *number != 0));
        awaited.0.is_some_and(|(index, number)| table[index].load(Relaxed) == number)
    }
}
