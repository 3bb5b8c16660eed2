//! One logical database of a shard's store, divided into partitions: ranges of hash slots that can
//! move between shards.

#![forbid(unsafe_code)]

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use base::ids::{SLOTS, ShardId, SlotId};
use base::partition::Partition;

use super::Key;
use super::db::Db;
use super::index::Index;
use super::memory::Memory;

/// The key counters of one logical database.
#[derive(Debug, Default)]
pub(super) struct KeyCounts {
    keys: Cell<usize>,
    expiring: Cell<usize>,
}

impl KeyCounts {
    #[inline]
    pub(super) fn add(&self, keys: isize, expiring: isize) {
        self.keys.set(self.keys.get().wrapping_add_signed(keys));
        self.expiring.set(self.expiring.get().wrapping_add_signed(expiring));
    }
}

/// The keys and values of one logical database on one shard.
pub(super) struct Database {
    /// Maps each hash slot to its index in `partitions`.
    layout: Partition,
    /// The keys of each partition, a range of hash slots that can move between shards as a unit;
    /// `None` for the partitions of other shards. Empty if the store's slots never move.
    partitions: Vec<Option<Box<Db>>>,
    /// The keys that belong to no partition (movable range of hash slots). That is all keys if the
    /// database is not partitioned, and otherwise only keys borrowed from other shards for one
    /// command.
    other: Db,
    totals: Rc<KeyCounts>,
}

impl Database {
    /// Creates a database whose slots never move between shards, and that therefore has no
    /// partitions.
    pub(super) fn new(memory: &Rc<Memory>) -> Self {
        let totals = Rc::<KeyCounts>::default();
        let other = Db::new(Index::new(0..SLOTS, memory.clone()), memory.clone(), totals.clone());
        Self { layout: Partition::SINGLE, partitions: Vec::new(), other, totals }
    }

    /// Creates a database that is divided into movable ranges of hash slots, one for each shard of
    /// `layout`. Only the ranges that match `owns` are allocated.
    pub(super) fn partitioned(
        memory: &Rc<Memory>,
        layout: Partition,
        owns: impl Fn(u16) -> bool,
    ) -> Self {
        let totals = Rc::<KeyCounts>::default();
        let db = |index| Db::new(index, memory.clone(), totals.clone());
        let partition = |number| {
            let slots = layout.slots(ShardId(number));
            let slots = slots.start().get()..slots.end().get() + 1;
            Box::new(db(Index::new(slots, memory.clone())))
        };
        let partitions = (0..layout.shards()).map(|n| owns(n).then(|| partition(n))).collect();
        Self { layout, partitions, other: db(Index::unordered(memory.clone())), totals }
    }

    /// Creates an empty database that is divided into the same slot ranges.
    pub(super) fn emptied(&self) -> Self {
        match self.partitions.is_empty() {
            true => Self::new(&self.other.memory),
            false => Self::partitioned(&self.other.memory, self.layout, |number| {
                self.partitions[usize::from(number)].is_some()
            }),
        }
    }

    /// The part of the database that holds the keys of `slot`.
    #[inline]
    pub(super) fn part(&self, slot: SlotId) -> &Db {
        match self.partitions.get(usize::from(self.layout.home(slot).0)) {
            Some(Some(partition)) => partition,
            _ => &self.other,
        }
    }

    /// Mutable access to the part of the database that holds the keys of `slot`.
    #[inline]
    pub(super) fn part_mut(&mut self, slot: SlotId) -> &mut Db {
        match self.partitions.get_mut(usize::from(self.layout.home(slot).0)) {
            Some(Some(partition)) => partition,
            _ => &mut self.other,
        }
    }

    /// Adds an empty partition (a movable range of hash slots) for each one that exists only in
    /// `other`.
    pub(super) fn add_partitions_of(&mut self, other: &Self) {
        for (number, partition) in other.emptied().partitions.into_iter().enumerate() {
            partition
                .filter(|_| self.partitions[number].is_none())
                .into_iter()
                .for_each(|it| self.insert(it));
        }
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Db> {
        self.partitions.iter().flatten().map(|it| &**it).chain([&self.other])
    }

    pub(super) fn parts_mut(&mut self) -> impl Iterator<Item = &mut Db> {
        self.partitions.iter_mut().flatten().map(|it| &mut **it).chain([&mut self.other])
    }

    pub(super) fn into_parts(self) -> impl Iterator<Item = Db> {
        self.partitions.into_iter().flatten().map(|it| *it).chain([self.other])
    }

    /// Whether `key` is stored, even if it has expired.
    pub(super) fn contains(&self, key: Key<'_>) -> bool {
        self.part(key.at.slot).contains(key)
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.totals.keys.get()
    }

    #[inline]
    pub(super) fn expires(&self) -> usize {
        self.totals.expiring.get()
    }

    /// The lowest hash slot at or after `from` that has keys, or 16384 if there is none.
    pub(super) fn next_occupied(&self, from: u16) -> u16 {
        let next = |db: &Db| if db.len() == 0 { SLOTS } else { db.next_occupied(from) };
        let first = self.layout.home(SlotId::new(from).unwrap_or(SlotId::LAST));
        let mut parts = self.partitions.iter().skip(first.0.into()).flatten().map(|it| next(it));
        parts.find(|slot| *slot < SLOTS).unwrap_or_else(|| next(&self.other))
    }

    /// The hash slot of the key at the zero-based position `rank`, in an order that is stable while
    /// no key changes.
    pub(super) fn slot_at_rank(&self, mut rank: usize) -> Option<SlotId> {
        for part in self.parts() {
            match rank.checked_sub(part.len()) {
                Some(rest) => rank = rest,
                None => return part.index.slot_at_rank(rank),
            }
        }
        None
    }

    /// Replaces the partitions (movable ranges of hash slots) that lie within `slots` with empty
    /// ones, and returns the old ones.
    pub(super) fn replace_with_empty(&mut self, slots: &Range<u16>) -> Vec<Db> {
        let memory = self.other.memory.clone();
        let taken = self.take(slots, &memory);
        for partition in &taken {
            let index = Index::new(partition.index.slots(), memory.clone());
            self.insert(Box::new(Db::new(index, memory.clone(), self.totals.clone())));
        }
        taken.into_iter().map(|partition| *partition).collect()
    }

    /// Removes and returns the partitions (movable ranges of hash slots) that lie within `slots`,
    /// and charges their memory to `memory`.
    #[expect(clippy::vec_box, reason = "a partition travels as the box that it is kept in")]
    pub(super) fn take(&mut self, slots: &Range<u16>, memory: &Rc<Memory>) -> Vec<Box<Db>> {
        let totals = Rc::default();
        let is_within = |db: &mut Box<Db>| slots.contains(&db.index.slots().start);
        let mut taken: Vec<_> =
            self.partitions.iter_mut().filter_map(|it| it.take_if(is_within)).collect();
        taken.iter_mut().for_each(|db| db.rebind(memory, &totals));
        taken
    }

    /// Adds a partition, the keys of a range of hash slots, that another shard's store has handed
    /// over.
    pub(super) fn insert(&mut self, mut partition: Box<Db>) {
        let first = SlotId::new(partition.index.slots().start).expect("a partition has slots");
        partition.rebind(&self.other.memory, &self.totals);
        let previous = self.partitions[usize::from(self.layout.home(first).0)].replace(partition);
        assert!(previous.is_none(), "a partition has one owner");
    }
}
