//! The key index of one database: one leaf per slot, or a table of leaves for a slot with very many
//! keys (a popular hash tag).
//!
//! Each key has one 64-bit word in a leaf (see `leaf`). This module grows, shrinks and splits
//! leaves, whose memory is in the slab. It never reads entries, so callers compare keys. Each slot
//! can be counted, walked and dropped independently.
//!
//! ```text
//! slot -> LeafHead { leaf, lines, words }                        up to 256 lines
//! slot -> LeafHead { table } -> 2^depth numbers -> leaves        picked by the tag's top bits
//! ```
//!
//! The table uses extendible hashing (Fagin et al., 1979): a full leaf splits by its next tag bit,
//! and only the directory doubles.

pub(super) mod batch;
pub(super) mod leaf;
mod range;
pub(super) mod scan;
pub(super) mod slot_counts;

use std::ops::Range;
use std::rc::Rc;

use base::ids::SlotId;

use super::memory::Memory;
use super::memory::size_classes::SizeClass;
use super::memory::slab::{self, Slab, SlabPtr};
use super::{KeyHash, OutOfMemory};
use leaf::{EntryPos, IndexEntry, LINE_WORDS, MAX_LINES, TAG_BITS, Tag};
use slot_counts::SlotCounts;

/// Maximum global depth of the extendible hashing directory of one hash slot's keys. Its 2^16
/// buckets, each a small hash table, hold 70 million keys.
const MAX_DEPTH: u32 = 16;

/// Maximum number of keys in one leaf.
const MAX_WORDS: usize = MAX_LINES * leaf::FULL_WORDS;

/// Number of leaves that are checked for a sparse page whenever one leaf grows.
const REPACKED_PER_GROWTH: usize = 4;

/// Location and size of an index leaf: the small hash table for one slot, or for part of a large
/// slot.
#[derive(Clone, Copy, Debug, Default)]
struct LeafHead {
    /// Slab pointer to the cache lines of this hash table, or 0 if it has none.
    leaf: u64,
    lines: u16,
    words: u16,
    /// Number of entries removed since this hash table was last rebuilt.
    removed: u16,
    /// If the hash slot has so many keys that it is split into several hash tables: the index of
    /// its extendible hashing directory plus one. Otherwise 0.
    table: u16,
}

const _: () = assert!(size_of::<LeafHead>() == 16, "four heads share a cache line");

/// One of the small hash tables into which extendible hashing splits a hash slot with very many
/// keys.
#[derive(Clone, Copy)]
struct SubLeaf {
    head: LeafHead,
    /// The local depth in extendible hashing: the number of top hash bits that all keys in this
    /// hash table share.
    depth: u32,
}

struct Table {
    /// The global depth in extendible hashing: the number of top hash bits that index the directory
    /// `numbers`.
    depth: u32,
    numbers: Vec<u32>,
    leaves: Vec<SubLeaf>,
    words: usize,
}

impl Table {
    fn bytes(&self) -> usize {
        self.numbers.len() * size_of::<u32>() + self.leaves.len() * size_of::<SubLeaf>()
    }

    fn leaf(&self, tag: Tag) -> &SubLeaf {
        &self.leaves[self.numbers[(tag.0 >> (TAG_BITS - self.depth)) as usize] as usize]
    }

    fn leaf_mut(&mut self, tag: Tag) -> &mut SubLeaf {
        &mut self.leaves[self.numbers[(tag.0 >> (TAG_BITS - self.depth)) as usize] as usize]
    }
}

/// Maps key hashes to entries in the slab.
pub(super) struct Index {
    /// The slots that the index covers.
    slots: Range<u16>,
    /// Mask applied to a slot number to select its hash table in `heads`: 0 if all slots share one
    /// table, otherwise all ones.
    slot_mask: u16,
    /// The location and size of each slot's hash table. Empty before the first key.
    heads: Box<[LeafHead]>,
    tables: Vec<Option<Table>>,
    counts: SlotCounts,
    /// The slot that is being loaded, and its estimated number of keys; see [`Index::estimate`].
    estimate: Option<(SlotId, usize)>,
    /// The position in `heads` at which [`Index::repack_leaves`] continues.
    next_repacked: usize,
    /// Bytes of the per-slot headers and hash directories. The hash tables themselves are in the
    /// slab, and are counted there.
    bytes: usize,
    memory: Rc<Memory>,
}

/// Result of an index lookup: the key's entry, and its position in the index.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexHit {
    pub(super) ptr: SlabPtr,
    at: EntryPos,
}

/// Cursor of a scan over one slot: the smallest key hash not yet visited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TagBound(pub(super) u32);

impl TagBound {
    pub(super) const END: Self = Self(1 << TAG_BITS);

    pub(super) fn is_end(self) -> bool {
        self >= Self::END
    }
}

impl Index {
    pub(super) fn new(slots: Range<u16>, memory: Rc<Memory>) -> Self {
        Self {
            slots,
            slot_mask: u16::MAX,
            heads: Box::default(),
            tables: Vec::new(),
            counts: SlotCounts::new(),
            estimate: None,
            next_repacked: 0,
            bytes: 0,
            memory,
        }
    }

    /// Creates an index that keeps the keys of all slots in one hash table. It cannot count or scan
    /// a single slot.
    pub(super) fn unordered(memory: Rc<Memory>) -> Self {
        Self { slot_mask: 0, ..Self::new(0..1, memory) }
    }

    /// The numbers of the slots that the index covers.
    pub(super) fn slots(&self) -> Range<u16> {
        self.slots.clone()
    }

    /// Counts the key index's memory against the counters `memory` from now on.
    pub(super) fn rebind(&mut self, memory: &Rc<Memory>) {
        std::mem::replace(&mut self.memory, memory.clone()).transfer(memory, self.bytes, 0);
    }

    /// The position of a slot in `heads`. It is out of bounds if the index does not cover the slot.
    #[inline]
    fn position(&self, slot: SlotId) -> usize {
        usize::from(slot.get().wrapping_sub(self.slots.start) & self.slot_mask)
    }

    fn charge(&mut self, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        self.memory.grow(after.saturating_sub(before));
        self.memory.shrink(before.saturating_sub(after));
    }

    fn table(&self, number: u16) -> &Table {
        self.tables[usize::from(number) - 1].as_ref().expect("a slot head refers to this table")
    }

    fn table_mut(&mut self, number: u16) -> &mut Table {
        self.tables[usize::from(number) - 1].as_mut().expect("a slot head refers to this table")
    }

    /// Returns the location of the small hash table (leaf) that holds the key hash `tag` in `slot`,
    /// and the number of low hash bits that index that table.
    #[inline(always)]
    fn head(&self, slot: SlotId, tag: Tag) -> (LeafHead, u32) {
        let Some(&head) = self.heads.get(self.position(slot)) else {
            return (LeafHead::default(), TAG_BITS);
        };
        if head.table == 0 {
            return (head, TAG_BITS);
        }
        let leaf = self.sub_leaf(head.table, tag);
        (leaf.head, TAG_BITS - leaf.depth)
    }

    #[cold]
    #[inline(never)]
    fn sub_leaf(&self, table: u16, tag: Tag) -> &SubLeaf {
        self.table(table).leaf(tag)
    }

    fn head_mut(&mut self, slot: SlotId, tag: Tag) -> (&mut LeafHead, u32) {
        if self.heads.is_empty() {
            self.make_heads();
        }
        let head = &mut self.heads[self.position(slot)];
        if head.table == 0 {
            return (head, TAG_BITS);
        }
        let table = self.tables[usize::from(head.table) - 1]
            .as_mut()
            .expect("a slot head refers to this table");
        let leaf = table.leaf_mut(tag);
        (&mut leaf.head, TAG_BITS - leaf.depth)
    }

    #[cold]
    fn make_heads(&mut self) {
        let heads: Box<[LeafHead]> = vec![LeafHead::default(); self.slots.len()].into();
        self.memory.take(size_of_val(&*heads));
        self.charge(0, size_of_val(&*heads));
        self.heads = heads;
    }

    /// Frees the heads of an index without keys. The next key allocates them again.
    pub(super) fn release_heads(&mut self) {
        debug_assert_eq!(self.counts.next_occupied(0), base::ids::SLOTS, "no slot has keys");

        // A leaf that has been reserved for expected keys must stay reachable.
        if self.heads.iter().all(|head| head.lines == 0 && head.table == 0) {
            let heads = std::mem::take(&mut self.heads);
            self.charge(size_of_val(&*heads), 0);
            self.next_repacked = 0;
        }
    }

    /// Prefetches the header that locates a slot's hash table.
    #[inline]
    pub(super) fn prefetch_head(&self, slot: SlotId) {
        if let Some(head) = self.heads.get(self.position(slot)) {
            slab::prefetch(std::ptr::from_ref(head).cast());
        }
    }

    /// Prefetches the cache line of the index in which a key's lookup starts.
    #[inline(always)]
    pub(super) fn prefetch_line(&self, slab: &Slab, at: KeyHash) {
        let (head, bits) = self.head(at.slot, at.tag());
        if head.lines != 0 {
            let line = leaf::home(at.tag(), bits, head.lines.into());
            slab.prefetch(SlabPtr::from_bits(head.leaf), line * size_of::<[u64; LINE_WORDS]>());
        }
    }

    /// Prefetches the first entry whose stored hash matches, in the index cache line where the
    /// key's lookup starts. Returns the entry's pointer.
    #[inline(always)]
    pub(super) fn prefetch_entry(&self, slab: &Slab, at: KeyHash) -> Option<SlabPtr> {
        let (head, bits) = self.head(at.slot, at.tag());
        if head.lines == 0 {
            return None;
        }
        let lines = slab.lines(SlabPtr::from_bits(head.leaf), head.lines.into());
        let ptr = SlabPtr::from_bits(leaf::candidate(lines, bits, at.tag())?);
        // Small entries span up to three cache lines. Without the third, copying a 64-byte value
        // misses the cache one time in four.
        for offset in [0, 64, 120] {
            slab.prefetch(ptr, offset);
        }
        Some(ptr)
    }

    /// Looks up a key. `is_match` checks whether a candidate entry has the key.
    #[inline]
    pub(super) fn find(
        &self,
        slab: &Slab,
        at: KeyHash,
        mut is_match: impl FnMut(SlabPtr) -> bool,
    ) -> Option<IndexHit> {
        let (head, bits) = self.head(at.slot, at.tag());
        if head.lines == 0 {
            return None;
        }
        let lines = slab.lines(SlabPtr::from_bits(head.leaf), head.lines.into());
        let mut ptr = None;
        let at = leaf::find(lines, bits, at.tag(), |place| {
            let candidate = SlabPtr::from_bits(place);
            ptr = Some(candidate);
            is_match(candidate)
        })?;
        Some(IndexHit { ptr: ptr?, at })
    }

    /// Updates the index entry that a lookup has found, so that it points to the key's relocated
    /// entry.
    pub(super) fn replace(&mut self, slab: &mut Slab, at: KeyHash, found: IndexHit, ptr: SlabPtr) {
        let (head, _) = self.head(at.slot, at.tag());
        let lines = slab.lines_mut(SlabPtr::from_bits(head.leaf), head.lines.into());
        leaf::replace(lines, found.at, ptr.bits());
    }

    /// Adds a key that is not in the index.
    pub(super) fn insert(
        &mut self,
        slab: &mut Slab,
        at: KeyHash,
        ptr: SlabPtr,
    ) -> Result<(), OutOfMemory> {
        self.make_room(slab, at.slot, at.tag())?;
        let (head, bits) = self.head_mut(at.slot, at.tag());
        let lines = slab.lines_mut(SlabPtr::from_bits(head.leaf), head.lines.into());
        leaf::insert(lines, bits, IndexEntry::new(at.tag(), ptr.bits()));
        head.words += 1;
        self.count(at.slot, 1);
        Ok(())
    }

    /// Reserves room in the key index for `words` more keys in a hash slot. Best effort: if memory
    /// is short or the slot already has several hash tables, the index grows on demand instead.
    pub(super) fn expect(&mut self, slab: &mut Slab, slot: SlotId, words: usize) {
        let head = self.slot_head(slot);
        let after = usize::from(head.words) + words;
        let lines = leaf::lines_for(after.saturating_sub(1));
        if head.table == 0 && lines > usize::from(head.lines) {
            let _ = rebuild(slab, head, TAG_BITS, lines);
        }
    }

    /// Makes the leaves of `slot` grow at once to their share of `words` keys. With 0, they grow
    /// on demand again.
    ///
    /// A snapshot delivers the keys of a slot in the order of their tags. In a leaf that is sized
    /// for the keys so far, all of them would have the same few home lines.
    pub(super) fn estimate(&mut self, slot: SlotId, words: usize) {
        self.estimate = (words > 0).then_some((slot, words.min(MAX_WORDS << MAX_DEPTH)));
    }

    /// Removes the index entry that a lookup has found.
    pub(super) fn remove(&mut self, slab: &mut Slab, at: KeyHash, found: IndexHit) {
        let (head, bits) = self.head_mut(at.slot, at.tag());
        let lines = slab.lines_mut(SlabPtr::from_bits(head.leaf), head.lines.into());
        leaf::remove(lines, found.at);
        head.words -= 1;
        head.removed += 1;
        if head.words == 0 {
            slab.free(SlabPtr::from_bits(head.leaf), class_of(head.lines.into()));
            *head = LeafHead::default();
        } else if head.removed >= head.words.max(LINE_WORDS as u16) {
            let lines = leaf::lines_for(head.words.into()).min(head.lines.into());
            // If memory is exhausted, the old leaf stays and the next removal retries.
            let _ = rebuild(slab, head, bits, lines);
        }
        self.count(at.slot, -1);
    }

    fn count(&mut self, slot: SlotId, change: isize) {
        let position = self.position(slot);
        let head = self.heads[position];
        let number = head.table;
        // An unordered index counts all its keys in its first slot.
        let counted = SlotId::of_crc(self.slots.start + position as u16);
        if number == 0 {
            return self.counts.add(counted, change, head.words != 0);
        }
        let table = self.table_mut(number);
        table.words = table.words.saturating_add_signed(change);
        let (words, bytes) = (table.words, table.bytes());
        self.counts.add(counted, change, words != 0);
        if words == 0 {
            self.charge(bytes, 0);
            self.tables[usize::from(number) - 1] = None;
            *self.slot_head(slot) = LeafHead::default();
        }
    }

    fn slot_head(&mut self, slot: SlotId) -> &mut LeafHead {
        if self.heads.is_empty() {
            self.make_heads();
        }
        &mut self.heads[self.position(slot)]
    }

    /// Grows or splits the small hash table (leaf) for the key hash `tag` in `slot`, so that one
    /// more key fits.
    fn make_room(&mut self, slab: &mut Slab, slot: SlotId, tag: Tag) -> Result<(), OutOfMemory> {
        loop {
            let estimate = self.estimate;
            let (head, bits) = self.head_mut(slot, tag);
            let (lines, words) = (usize::from(head.lines), usize::from(head.words));
            if words < lines * leaf::FULL_WORDS {
                return Ok(());
            }
            let estimate = estimate.filter(|(loaded, _)| *loaded == slot);
            let expected = estimate.map_or(0, |(_, words)| words >> (TAG_BITS - bits));
            if lines < MAX_LINES && expected <= MAX_WORDS {
                rebuild(slab, head, bits, leaf::lines_for(words.max(expected)))?;
                self.repack_leaves(slab);
                return Ok(());
            }
            self.split(slab, slot, tag)?;
        }
    }

    /// Moves the next few leaves out of sparse pages. All leaves grow through the same size
    /// classes, and the last few of a class would otherwise keep all its pages in use.
    fn repack_leaves(&mut self, slab: &mut Slab) {
        let from = self.next_repacked;
        let to = self.heads.len().min(from + REPACKED_PER_GROWTH);
        for head in self.heads[from..to].iter_mut().filter(|head| head.lines != 0) {
            head.leaf = slab.repack(SlabPtr::from_bits(head.leaf), head.lines.into()).bits();
        }
        self.next_repacked = if to == self.heads.len() { 0 } else { to };
    }

    /// Splits a full hash table of the key index in two, doubling the slot's extendible hashing
    /// directory if needed.
    fn split(&mut self, slab: &mut Slab, slot: SlotId, tag: Tag) -> Result<(), OutOfMemory> {
        let number = self.table_of(slot)?;
        let table = self.table_mut(number);
        let SubLeaf { head: old, depth } = *table.leaf(tag);
        if depth == MAX_DEPTH {
            return Err(OutOfMemory); // 70 million keys of one slot
        }
        let bits = TAG_BITS - depth - 1;
        let mut low = SubLeaf { head: LeafHead::default(), depth: depth + 1 };
        let mut high = SubLeaf { head: LeafHead::default(), depth: depth + 1 };
        if old.lines != 0 {
            [low.head, high.head] = split_leaf(slab, old, bits)?;
        }
        let before = table.bytes();
        table.adopt(tag, low, high);
        let after = table.bytes();
        self.charge(before, after);
        Ok(())
    }

    /// Returns the number of a hash slot's extendible hashing directory, creating one if the slot
    /// has had only a single hash table.
    fn table_of(&mut self, slot: SlotId) -> Result<u16, OutOfMemory> {
        let head = *self.slot_head(slot);
        if head.table != 0 {
            return Ok(head.table);
        }
        let words = head.words.into();
        let leaves = vec![SubLeaf { head, depth: 0 }];
        let table = Table { depth: 0, numbers: vec![0], leaves, words };
        let hole = self.tables.iter().position(Option::is_none).unwrap_or(self.tables.len());
        let number = u16::try_from(hole + 1).map_err(|_| OutOfMemory)?;
        if hole == self.tables.len() {
            self.tables.push(None);
        }
        self.charge(0, table.bytes());
        self.tables[hole] = Some(table);
        *self.slot_head(slot) = LeafHead { table: number, ..LeafHead::default() };
        Ok(number)
    }

    /// Bytes of the per-slot headers and hash directories. The hash tables themselves are in the
    /// slab, and are counted there.
    pub(super) fn memory(&self) -> usize {
        self.bytes
    }

    /// The slot of the key at `rank`, counting keys in the order of their slots.
    pub(super) fn slot_at_rank(&self, rank: usize) -> Option<SlotId> {
        self.counts.slot_at_rank(rank, |slot| self.slot_len(slot))
    }

    /// The lowest hash slot at or after `from` that has keys, or 16384 if there is none.
    #[inline]
    pub(super) fn next_occupied(&self, from: u16) -> u16 {
        self.counts.next_occupied(from)
    }

    /// Reallocates the slot's hash table at the scan cursor `from`, if defragmentation is emptying
    /// the slab segment that holds it.
    pub(super) fn relocate_leaf(&mut self, slab: &mut Slab, slot: SlotId, from: TagBound) {
        let (head, bits) = self.head_mut(slot, Tag(from.0));
        if head.lines != 0
            && slab.is_draining(SlabPtr::from_bits(head.leaf))
            && slab.has_room_to_move(class_of(head.lines.into()))
        {
            // Without memory the leaf stays where it is.
            let _ = rebuild(slab, head, bits, head.lines.into());
        }
    }

    /// Number of keys in a slot.
    pub(super) fn slot_len(&self, slot: SlotId) -> usize {
        let Some(head) = self.heads.get(self.position(slot)) else { return 0 };
        if head.table == 0 { head.words.into() } else { self.table(head.table).words }
    }

    /// Visits the keys from the cursor `from` on that hash to one cache line of the index, and
    /// returns the next cursor. A key that exists throughout a scan is visited once, even if the
    /// index is resized meanwhile.
    pub(super) fn walk(
        &self,
        slab: &Slab,
        slot: SlotId,
        from: TagBound,
        mut visit: impl FnMut(Tag, SlabPtr),
    ) -> TagBound {
        if self.slot_len(slot) == 0 {
            return TagBound::END;
        }
        let (head, bits) = self.head(slot, Tag(from.0));
        let base = from.0 >> bits << bits;
        if head.lines == 0 {
            return TagBound(base + (1 << bits)); // an empty leaf of a table
        }
        let count = usize::from(head.lines);
        let lines = slab.lines(SlabPtr::from_bits(head.leaf), count);
        let line = leaf::home(Tag(from.0), bits, count);
        leaf::homed_at(lines, bits, line, |word| {
            slab.prefetch(SlabPtr::from_bits(word.place()), 0);
        });
        leaf::homed_at(lines, bits, line, |word| {
            if word.tag().0 >= from.0 {
                visit(word.tag(), SlabPtr::from_bits(word.place()));
            }
        });
        TagBound(base + leaf::first_of_line(line + 1, bits, count) as u32)
    }

    /// Rounds the cursor `from` down to the first key hash of its cache line in the index.
    pub(super) fn line_start(&self, slot: SlotId, from: TagBound) -> TagBound {
        if self.slot_len(slot) == 0 {
            return from;
        }
        let (head, bits) = self.head(slot, Tag(from.0));
        let (base, count) = (from.0 >> bits << bits, usize::from(head.lines));
        if count == 0 {
            return TagBound(base);
        }
        let line = leaf::home(Tag(from.0), bits, count);
        TagBound(base + leaf::first_of_line(line, bits, count) as u32)
    }
}

impl Table {
    /// Replaces the small hash table (leaf) for the key hash `tag` with the two tables into which
    /// it was split.
    fn adopt(&mut self, tag: Tag, low: SubLeaf, high: SubLeaf) {
        if low.depth > self.depth {
            self.numbers = self.numbers.iter().flat_map(|n| [*n, *n]).collect();
            self.depth += 1;
        }
        let old = self.numbers[(tag.0 >> (TAG_BITS - self.depth)) as usize];
        let new = self.leaves.len() as u32;
        let shift = self.depth - low.depth;
        let upper_half = ((tag.0 >> (TAG_BITS - low.depth) | 1) as usize) << shift;
        self.numbers[upper_half..upper_half + (1 << shift)].fill(new);
        self.leaves[old as usize] = low;
        self.leaves.push(high);
    }
}

/// Replaces a leaf with one for the tags whose bit number `bits` is 0, and one for the others.
fn split_leaf(slab: &mut Slab, old: LeafHead, bits: u32) -> Result<[LeafHead; 2], OutOfMemory> {
    let mut halves = [LeafHead::default(); 2];
    for half in &mut halves {
        half.lines = MAX_LINES as u16;
        half.leaf = slab.allocate(class_of(MAX_LINES))?.bits();
        slab.lines_mut(SlabPtr::from_bits(half.leaf), MAX_LINES).fill([0; LINE_WORDS]);
    }
    let lines = slab.lines(SlabPtr::from_bits(old.leaf), old.lines.into()).to_vec();
    for word in lines.iter().flat_map(leaf::words) {
        let half = &mut halves[(word.tag().0 >> bits & 1) as usize];
        leaf::insert(slab.lines_mut(SlabPtr::from_bits(half.leaf), MAX_LINES), bits, word);
        half.words += 1;
    }
    slab.free(SlabPtr::from_bits(old.leaf), class_of(old.lines.into()));
    for half in &mut halves {
        if half.words == 0 {
            slab.free(SlabPtr::from_bits(half.leaf), class_of(MAX_LINES));
            *half = LeafHead::default();
        } else {
            // Shrink the half-full leaves. Without memory they keep their size.
            let _ = rebuild(slab, half, bits, leaf::lines_for(half.words.into()));
        }
    }
    Ok(halves)
}

fn class_of(lines: usize) -> SizeClass {
    SizeClass::of(lines * size_of::<[u64; LINE_WORDS]>())
}

/// Rehashes one small hash table (leaf) of the key index into newly allocated cache lines, which
/// also clears their overflow flags.
fn rebuild(
    slab: &mut Slab,
    head: &mut LeafHead,
    bits: u32,
    lines: usize,
) -> Result<(), OutOfMemory> {
    let fresh = slab.allocate(class_of(lines))?;
    slab.lines_mut(fresh, lines).fill([0; LINE_WORDS]);
    if head.lines != 0 {
        let old = SlabPtr::from_bits(head.leaf);
        for line in 0..usize::from(head.lines) {
            let words = slab.lines(old, head.lines.into())[line];
            let into = slab.lines_mut(fresh, lines);
            leaf::words(&words).for_each(|word| leaf::insert(into, bits, word));
        }
        slab.free(old, class_of(head.lines.into()));
    }
    head.leaf = fresh.bits();
    head.lines = lines as u16;
    head.removed = 0;
    Ok(())
}

#[cfg(test)]
mod tests;
