//! Passes ranges of hash slots from one shard's store to another's, without copying keys or values.
//!
//! Unsafe because the keys of a range refer to their memory counters through `Rc`, and yet move to
//! another thread.

#![allow(unsafe_code)]

use std::fmt;
use std::rc::Rc;

use base::ids::{DbId, ShardId};
use base::partition::Partition;

use super::database::Database;
use super::db::Db;
use super::expiry::evict::EvictionPool;
use super::expiry::expiry_index::MovedSchedule;
use super::{Object, ScanCursor, Store};
use crate::fetch_leases::MovedLease;
use crate::journal::SlotRange;
use crate::watch::MovedWatch;

/// The keys of a range of hash slots, by database, in transit between two shards' stores.
#[expect(clippy::vec_box, reason = "a partition travels as the box that it is kept in")]
struct Partitions(Vec<Vec<Box<Db>>>);

// SAFETY: `Db::rebind` has replaced every `Rc` in the partitions with counters that only these
// partitions refer to. A slab is the sole owner of its mappings. Stored blobs are never imported ones,
// so they are counted atomically, and collections are `Send`.
unsafe impl Send for Partitions {}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<Object>();
    travels::<MovedSlots>();
};

/// The keys of a range of hash slots in transit between two shards' stores, with their expiry
/// timers, WATCHes and the refresh locks that CL.FETCH has granted.
pub struct MovedSlots {
    partitions: Partitions,
    expiries: Vec<(DbId, MovedSchedule)>,
    watches: Vec<MovedWatch>,
    leases: Vec<MovedLease>,
}

impl fmt::Debug for MovedSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MovedSlots")
    }
}

impl Store {
    /// Divides an empty store into partitions, one for the hash slots of each shard of `layout`, so
    /// that they can later move between shards. The store keeps only the partition of `shard`.
    pub fn divide(&mut self, layout: Partition, shard: ShardId) {
        assert!(self.dbs.iter().all(|db| db.len() == 0), "the store is empty");
        let empty = || Database::partitioned(&self.memory, layout, |number| number == shard.0);
        self.dbs.fill_with(empty);
        self.own_slots = layout.slots(shard);
    }

    /// The hash slots that this shard owns, and whose changes its store journals.
    pub fn own_slots(&self) -> SlotRange {
        self.own_slots.clone()
    }

    /// Sets the slots that this shard owns, whose changes the store records.
    pub fn set_own_slots(&mut self, slots: SlotRange) {
        self.own_slots = slots;
    }

    /// Detaches the keys of `slots` for another shard's store. The range must consist of whole
    /// partitions, as created by `divide`. No command or dump may be using the keys.
    pub fn hand_over(&mut self, slots: &SlotRange) -> MovedSlots {
        debug_assert!(self.dumps.is_empty() && self.pins.is_empty(), "the slots are unused");
        let numbers = slots.start().get()..slots.end().get() + 1;
        let hashes =
            ScanCursor::of_slot(*slots.start()).0..ScanCursor::within(*slots.end(), 1, 1).0;
        let memory = Rc::default();
        let partitions = self.dbs.iter_mut().map(|db| db.take(&numbers, &memory)).collect();
        self.eviction_pool = EvictionPool::default();
        self.memory.note_move();
        MovedSlots {
            partitions: Partitions(partitions),
            expiries: self.active_expiry.take(slots),
            watches: self.watches.take(&hashes),
            leases: self.refreshes.hand_over(&hashes),
        }
    }

    /// Installs the slots that another store has handed over.
    pub fn take_over(&mut self, moved: MovedSlots) {
        let MovedSlots { partitions, expiries, watches, leases } = moved;
        // The number of databases may have been raised on only one of the two shards so far.
        let known = partitions.0.len();
        self.add_databases(known as u8);
        for (db, partitions) in self.dbs.iter_mut().zip(partitions.0) {
            partitions.into_iter().for_each(|partition| db.insert(partition));
        }
        if let Some(([first, ..], added)) = self.dbs.split_at_mut_checked(known) {
            added.iter_mut().for_each(|db| db.add_partitions_of(first));
        }
        self.memory.note_move();
        expiries
            .into_iter()
            .for_each(|(db, moved)| self.active_expiry.adopt(db, moved, &self.memory));
        watches.into_iter().for_each(|watch| self.watches.insert(watch));
        leases.into_iter().for_each(|lease| self.refreshes.take_over(lease));
    }
}

#[cfg(test)]
mod tests;
