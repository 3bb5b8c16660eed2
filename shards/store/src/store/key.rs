//! Key hashing, and hints to the location of a key's entry.
//!
//! A key's hash slot selects one of the key index's small hash tables, and a seeded hash selects
//! the position within it.

#![forbid(unsafe_code)]

use base::ids::SlotId;
use base::slot::slot_of;

use super::index::leaf::{TAG_BITS, Tag};
use super::memory::slab::{SLAB_PTR_BITS, SlabPtr};

/// A key's slot, and the hash bits that locate it within the slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyHash {
    /// The key's hash slot.
    pub slot: SlotId,
    tag: Tag,
}

const _: () = assert!(size_of::<KeyHash>() == 8, "a key hash fits one register");

impl KeyHash {
    #[inline]
    pub(super) fn tag(self) -> Tag {
        self.tag
    }

    pub(super) fn of_tag(slot: SlotId, tag: Tag) -> Self {
        Self { slot, tag }
    }

    /// Number of bits that [`KeyHash::short`] uses.
    pub const SHORT_BITS: u32 = TAG_BITS + 14;

    /// Packs the slot and the hash bits into one `u64`, for hash tables outside the store.
    #[inline]
    pub fn short(self) -> u64 {
        u64::from(self.slot.get()) << TAG_BITS | u64::from(self.tag().0)
    }

    /// The inverse of [`KeyHash::short`]. Ignores the bits from [`KeyHash::SHORT_BITS`] on.
    #[inline]
    pub fn from_short(bits: u64) -> Self {
        let slot = SlotId::of_crc((bits >> TAG_BITS) as u16);
        Self { slot, tag: Tag(bits as u32 % (1 << TAG_BITS)) }
    }
}

/// The entry location found while prefetching a key. Invalid in another database, and after any
/// entry has moved or been removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryHint {
    /// The entry's slab pointer, packed with an ID of the database that changes with FLUSHDB, so
    /// that a stale hint is detected. 0 means no hint.
    place: u64,
    /// The store's count of moved or removed entries when the hint was created. The hint is valid
    /// only while that count is unchanged.
    moves: u64,
}

impl EntryHint {
    #[inline]
    pub(super) fn new(generation: DbGeneration, ptr: SlabPtr, moves: u64) -> Self {
        Self { place: u64::from(generation.0) << SLAB_PTR_BITS | ptr.bits(), moves }
    }

    /// The prefetched pointer to the key's entry; `None` if it may be stale, because the database's
    /// contents (`generation`) or the count of moved entries (`moves`) has changed since.
    #[inline]
    pub(super) fn place(self, generation: DbGeneration, moves: u64) -> Option<SlabPtr> {
        let there = self.place >> SLAB_PTR_BITS == u64::from(generation.0);
        (there && self.place != 0 && self.moves == moves).then(|| SlabPtr::from_bits(self.place))
    }
}

/// A 26-bit ID of a database's contents, which follows them through SWAPDB and changes with
/// FLUSHDB. Used to detect stale prefetched entry pointers, which are long gone before an ID is
/// reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DbGeneration(pub(super) u32);

impl DbGeneration {
    /// Number of distinct IDs for a database's contents. Each flush takes a new ID, and they wrap
    /// around at this number.
    pub(super) const NUMBERS: u32 = 1 << (u64::BITS - SLAB_PTR_BITS);
}

/// A key with its hash.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    /// The key's bytes.
    pub bytes: &'a [u8],
    /// The key's slot and hash.
    pub at: KeyHash,
    /// The likely location of the key's entry.
    pub hint: EntryHint,
}

/// Hashes keys under one seed.
#[derive(Clone, Copy, Debug)]
pub struct Hasher {
    secrets: rapidhash::v3::RapidSecrets,
    /// Mask applied to every hash, so that tests can force collisions.
    #[cfg(test)]
    pub(super) hash_mask: u64,
}

impl Hasher {
    /// Creates a hasher. A random seed keeps clients from choosing colliding keys.
    pub fn new(seed: u64) -> Self {
        Self {
            secrets: rapidhash::v3::RapidSecrets::seed(seed),
            #[cfg(test)]
            hash_mask: u64::MAX,
        }
    }

    /// Computes a key's slot and hash.
    #[inline]
    pub fn hash(&self, bytes: &[u8]) -> KeyHash {
        let hash = rapidhash::v3::rapidhash_v3_seeded(bytes, &self.secrets);
        #[cfg(test)]
        let hash = hash & self.hash_mask;
        KeyHash { slot: slot_of(bytes), tag: Tag::of_hash(hash) }
    }

    /// The hash of a field or member within its collection.
    #[inline]
    pub fn part(&self, bytes: &[u8]) -> u32 {
        let hash = rapidhash::v3::rapidhash_v3_seeded(bytes, &self.secrets);
        #[cfg(test)]
        let hash = hash & self.hash_mask;
        (hash >> 32) as u32
    }

    /// Hashes `bytes` into a [`Key`].
    #[inline]
    pub fn key<'a>(&self, bytes: &'a [u8]) -> Key<'a> {
        Key { bytes, at: self.hash(bytes), hint: EntryHint::default() }
    }
}
