//! The plain token buckets of one shard, by name.
//!
//! A bucket that is not full is never removed. A full one is equivalent to none, so a sweep removes
//! it, and so does an insertion when room is scarce. The memory of all entries is reserved with the
//! first bucket, so that growing never copies them.
//!
//! ```text
//! entry   [bucket 32 | generation 4 | length and flag 2 | name 26]   one cache line
//! ```

#![forbid(unsafe_code)]

use base::time::Nanos;
use store::prefetch;
use store::{Hasher, KeyHash};

use super::MAX_BUCKET_NAME_BYTES;
use super::bucket::Bucket;
use super::index::{Index, PLACE_BITS};
use super::shares::Shares;

/// Maximum number of rate limit buckets per shard, limited by the bits that the hash index has for
/// a table position.
pub const MAX_BUCKETS: u32 = (1 << PLACE_BITS) - 1;

/// The longest name that is stored in its entry: `per-client:` and any IPv4 address fit.
const INLINE: usize = 26;

/// The value of a table entry's `len` field that marks the entry as unused.
const FREE: u16 = u16::MAX;

/// Flag in an entry's length field: the bucket belonged to a configured limit when it was inserted.
const OF_LIMIT: u16 = 1 << 14;

/// Number of entries searched for a completely refilled bucket to remove when the table is full,
/// which takes about 2 us.
const SEARCH: usize = 256;

/// Number of entries searched for completely refilled buckets to remove on each insertion, once the
/// table is seven eighths full.
const SEARCH_EARLY: usize = 8;

/// A bucket name of valid length, with its hash.
#[derive(Clone, Copy, Debug)]
pub struct BucketName<'a> {
    bytes: &'a [u8],
    at: KeyHash,
}

impl<'a> BucketName<'a> {
    /// Wraps a bucket name with its key hash `at`; `None` if the name has more than
    /// [`MAX_BUCKET_NAME_BYTES`] bytes.
    #[inline]
    pub fn new(bytes: &'a [u8], at: KeyHash) -> Option<Self> {
        (bytes.len() <= MAX_BUCKET_NAME_BYTES).then_some(Self { bytes, at })
    }

    /// The bytes of the bucket name.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }
}

/// The position of a rate limit bucket in its shard's table, valid until the bucket is removed. A
/// stale handle is detected unless its entry has been reused 2^32 times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketHandle {
    place: u32,
    generation: u32,
}

#[derive(Debug)]
#[repr(C, align(64))]
struct BucketEntry {
    bucket: Bucket,
    generation: u32,
    /// The length of the bucket's name, combined with the flag [`OF_LIMIT`]; [`FREE`] in an unused
    /// entry.
    len: u16,
    /// The bucket's name, if it has at most `INLINE` bytes. Otherwise holds a `u32`: the index of
    /// the name in `LongNames` or, in an unused entry, the link to the next free entry.
    inline: [u8; INLINE],
}

const _: () = assert!(size_of::<BucketEntry>() == 64, "one cache line");
const _: () =
    assert!(MAX_BUCKET_NAME_BYTES < OF_LIMIT as usize, "a length does not reach the flag");

impl BucketEntry {
    fn name_len(&self) -> usize {
        usize::from(self.len & !OF_LIMIT)
    }

    /// The `u32` that this entry stores in place of an inline name: the index of its name in
    /// [`LongNames`] or, if the entry is unused, the index of the next free entry plus one.
    fn link(&self) -> u32 {
        let [a, b, c, d, ..] = self.inline;
        u32::from_ne_bytes([a, b, c, d])
    }

    fn set_link(&mut self, link: u32) {
        self.inline[..4].copy_from_slice(&link.to_ne_bytes());
    }

    #[inline]
    fn name<'a>(&'a self, long_names: &'a LongNames) -> &'a [u8] {
        let short = self.inline.get(..self.name_len());
        short.unwrap_or_else(|| &long_names.names[self.link() as usize])
    }
}

/// Names that do not fit into their entries. The memory of a removed name is reused, so that a
/// steady stream of new buckets allocates nothing.
#[derive(Debug, Default)]
struct LongNames {
    names: Vec<Vec<u8>>,
    free: Vec<u32>,
    /// Total allocated bytes of all names.
    bytes: usize,
}

impl LongNames {
    fn insert(&mut self, name: &[u8]) -> u32 {
        let position = self.free.pop().unwrap_or_else(|| {
            self.names.push(Vec::new());
            self.names.len() as u32 - 1
        });
        let stored = &mut self.names[position as usize];
        self.bytes -= stored.capacity();
        stored.clear();
        stored.reserve_exact(name.len().next_multiple_of(8));
        stored.extend_from_slice(name);
        self.bytes += stored.capacity();
        position
    }

    fn memory(&self) -> usize {
        self.bytes + size_of_val(&*self.names) + size_of_val(&*self.free)
    }
}

/// Whether two names are equal, without reading past their ends. memcmp loads 32 bytes at a time
/// and stalls on the next cache line, which took a quarter of CL.THROTTLE's time with 100,000
/// buckets.
#[inline]
fn are_same(a: &[u8], b: &[u8]) -> bool {
    let (a_words, b_words) = (a.as_chunks::<8>().0, b.as_chunks::<8>().0);
    a.len() == b.len()
        && match (a.last_chunk::<8>(), b.last_chunk::<8>()) {
            (Some(a_end), Some(b_end)) => a_end == b_end && a_words.iter().eq(b_words),
            _ => a.iter().eq(b),
        }
}

/// Whether the node has no memory for another bucket.
fn lacks_memory_for(name: BucketName<'_>) -> bool {
    let bytes = 2 * size_of::<BucketEntry>() + name.bytes.len();

    !base::room::take_unless_exhausted(bytes)
}

/// The buckets of one shard.
#[derive(Debug)]
pub(super) struct Table {
    capacity: u32,
    /// Rehashes a removed bucket's name to find its index entry. Entries have no room for their
    /// hash.
    pub(super) hasher: Hasher,
    index: Index,
    places: Vec<BucketEntry>,
    /// Head of the free list: the index of the last freed entry plus one, or 0 if the list is
    /// empty.
    free: u32,
    live: usize,
    /// Index of the next entry that the circular scan for refilled buckets visits.
    hand: usize,
    long_names: LongNames,
    pub(super) shares: Shares,
    /// Total number of buckets that have been removed from the table.
    pub(super) reclaimed: u64,
}

impl Table {
    /// An empty table for names that `hasher` has hashed. The capacity is at least 1.
    pub(super) fn new(capacity: u32, hasher: Hasher) -> Self {
        let capacity = capacity.clamp(1, MAX_BUCKETS);
        Self {
            capacity,
            hasher,
            index: Index::new(),
            places: Vec::new(),
            free: 0,
            live: 0,
            hand: 0,
            long_names: LongNames::default(),
            shares: Shares::new((capacity / 4).min(MAX_BUCKETS - capacity)),
            reclaimed: 0,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.live
    }

    pub(super) fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Bytes of memory that the table uses.
    pub(super) fn memory(&self) -> usize {
        self.index.memory() + size_of_val(&*self.places) + self.long_names.memory()
    }

    /// Prefetches the index entry for a hash.
    #[inline]
    pub(super) fn prefetch_entry(&self, at: KeyHash) {
        self.index.prefetch(at.short());
    }

    /// Prefetches into the CPU cache the bucket whose name hashes to `at`. Call this after
    /// `prefetch_entry`, because it reads the hash index.
    #[inline]
    pub(super) fn prefetch_place(&self, at: KeyHash) {
        if let Some(place) = self.index.find(at.short(), |_| true) {
            prefetch((&raw const self.places[place as usize]).cast());
        }
    }

    /// The handle of the bucket with this name.
    #[inline]
    pub(super) fn find(&self, name: BucketName<'_>) -> Option<BucketHandle> {
        let matches_name =
            |place: u32| are_same(self.places[place as usize].name(&self.long_names), name.bytes);
        let place = self.index.find(name.at.short(), matches_name)?;
        Some(BucketHandle { place, generation: self.places[place as usize].generation })
    }

    /// The bucket of a handle, unless the handle is stale.
    #[inline]
    pub(super) fn at(&mut self, handle: BucketHandle) -> Option<&mut Bucket> {
        let place = self.places.get_mut(handle.place as usize)?;
        (place.generation == handle.generation).then_some(&mut place.bucket)
    }

    /// The name of the bucket at a valid handle.
    pub(super) fn name_at(&self, handle: BucketHandle) -> &[u8] {
        self.places[handle.place as usize].name(&self.long_names)
    }

    /// Inserts a new bucket. Returns `None` if there is no room.
    pub(super) fn insert(
        &mut self,
        name: BucketName<'_>,
        bucket: Bucket,
        now: Nanos,
    ) -> Option<BucketHandle> {
        debug_assert!(self.find(name).is_none(), "one bucket a name");
        self.make_room(now);
        if self.live >= self.capacity as usize && !self.shares.has_room(name.bytes) {
            return None;
        }
        if self.free == 0 && lacks_memory_for(name) {
            self.sweep(now, SEARCH);
            if self.free == 0 {
                return None;
            }
        }

        let place = self.take_place()?;
        let entry = &mut self.places[place as usize];
        entry.bucket = bucket;
        entry.len =
            name.bytes.len() as u16 | if self.shares.add(name.bytes) { OF_LIMIT } else { 0 };
        match entry.inline.get_mut(..name.bytes.len()) {
            Some(inline) => inline.copy_from_slice(name.bytes),
            None => entry.set_link(self.long_names.insert(name.bytes)),
        }
        let generation = entry.generation;
        self.index.insert(name.at.short(), place);
        self.live += 1;
        Some(BucketHandle { place, generation })
    }

    /// Visits up to `places` entries, and removes the buckets that have refilled completely.
    pub(super) fn sweep(&mut self, now: Nanos, places: usize) {
        for _ in 0..places.min(self.places.len()) {
            self.sweep_next(now);
        }
    }

    /// Reclaims the entries of completely refilled buckets when the table is nearly full.
    fn make_room(&mut self, now: Nanos) {
        let capacity = self.capacity as usize;
        if self.live < capacity - capacity / 8 {
            return;
        }
        for _ in 0..SEARCH_EARLY {
            self.sweep_next(now);
        }
        let mut checks = SEARCH.min(self.places.len());
        while self.live >= capacity && checks > 0 {
            self.sweep_next(now);
            checks -= 1;
        }
    }

    /// Removes the next bucket of the circular scan if it has refilled completely, and advances the
    /// scan.
    fn sweep_next(&mut self, now: Nanos) {
        if self.hand >= self.places.len() {
            self.hand = 0;
        }
        let Some(place) = self.places.get(self.hand) else { return };
        if place.len != FREE && place.bucket.is_full(now) {
            self.forget(self.hand as u32);
        }
        self.hand += 1;
    }

    fn forget(&mut self, number: u32) {
        let entry = &mut self.places[number as usize];
        let name = entry.name(&self.long_names);
        self.index.remove(self.hasher.hash(name).short(), number);
        self.shares.remove(name, entry.len & OF_LIMIT != 0);
        if entry.name_len() > INLINE {
            self.long_names.free.push(entry.link());
        }
        entry.generation = entry.generation.wrapping_add(1);
        entry.len = FREE;
        entry.set_link(self.free);
        self.free = number + 1;
        self.live -= 1;
        self.reclaimed += 1;
    }

    /// Allocates a free entry.
    fn take_place(&mut self) -> Option<u32> {
        if let Some(number) = self.free.checked_sub(1) {
            self.free = self.places[number as usize].link();
            return Some(number);
        }
        let max_entries = (self.capacity + self.shares.reserve()) as usize;
        if self.places.capacity() == 0 {
            self.places.try_reserve_exact(max_entries).ok()?;
        }
        if self.places.len() == max_entries {
            return None;
        }
        let bucket = Bucket::default();
        self.places.push(BucketEntry { bucket, generation: 0, len: FREE, inline: [0; INLINE] });
        Some(self.places.len() as u32 - 1)
    }
}

#[cfg(test)]
mod tests;
