//! The memory layout of one entry: header, expiry, key and value.
//!
//! ```text
//! header, 64 bits: value length 14 | LFU counter 8 | item 3 | free 1 | kind 4 | key length 8 | expires 1
//!                  | marked 1 | value external 1 | wide 1
//!                  | last use 22 (seconds of the shard's clock)
//! [wide:    u32 key length, u32 1 + index of the blob that holds the key, or 0]
//! [expires: u64 Unix time in milliseconds]
//! key (unless in a blob), value (or its u64 index in `LargeValues`)
//! [u32 memcached flags] [u64 CAS token, u8 state]
//! ```
//!
//! Only keys longer than 255 bytes need the wide word. Numbers are little-endian.

#![forbid(unsafe_code)]

use base::time::{Now, UnixMs};

use super::ItemMeta;
use super::expiry::use_count::NEW_KEY;
use super::memory::size_classes::{MAX_BYTES, SizeClass};
use super::memory::slab::{Slab, SlabPtr};
use super::types::field_names::list_of;
use super::types::object::Kind;

const VALUE_BITS: u32 = 14;
const USES_SHIFT: u32 = 14;
const HAS_FLAGS: u64 = 1 << 22;
const HAS_CAS: u64 = 1 << 23;
/// Header bit that is set once a memcached client has read the value.
const FETCHED: u64 = 1 << 24;
const FLAGS_BYTES: usize = 4;
const CAS_BYTES: usize = 9;
const KIND_SHIFT: u32 = 26;
const KIND_MASK: u64 = 0xf << KIND_SHIFT;
const KEY_SHIFT: u32 = 30;
const EXPIRES: u64 = 1 << 38;
const MODIFIED: u64 = 1 << 39;
const LONG: u64 = 1 << 40;
const WIDE: u64 = 1 << 41;
const USE_SHIFT: u32 = 42;
const USE_BITS: u32 = 22;
const USE_MASK: u64 = (1 << USE_BITS) - 1;
/// Maximum key length that fits in the entry header. Longer keys need an extra length word.
const NARROW_KEY: usize = 255;
/// Maximum length of a key that is stored inside its entry. Longer keys get a separate allocation,
/// so that an entry always has room for its key and a reference to its value.
pub(super) const INLINE_KEY: usize = 4 << 10;

const _: () = assert!(USE_SHIFT + USE_BITS == 64, "the header is full");
const _: () = assert!(VALUE_BITS == USES_SHIFT && USES_SHIFT + 8 <= KIND_SHIFT, "nothing overlaps");
const _: () = assert!(MAX_BYTES <= 1 << VALUE_BITS, "the length of a value in an entry fits");

/// When an entry was last used, in seconds of the shard's clock; wraps after 48 days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastUse(u32);

impl LastUse {
    #[inline]
    pub(super) fn at(now: Now) -> Self {
        Self(((now.mono.0 / 1_000_000_000) & USE_MASK) as u32)
    }

    /// A use `seconds` before `now`. Longer times than 24 days are shortened, so that they do not
    /// wrap soon.
    pub(super) fn before(now: Now, seconds: u64) -> Self {
        let seconds = seconds.min(USE_MASK / 2) as u32;
        Self(Self::at(now).0.wrapping_sub(seconds) & USE_MASK as u32)
    }

    /// Seconds since the last use.
    pub(super) fn idle(self, now: Now) -> u64 {
        let now = Self::at(now).0;
        u64::from(now.wrapping_sub(self.0)) & USE_MASK
    }
}

/// The first 64 bits of a key's entry, with its type, lengths, flags and last use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header(u64);

impl Header {
    #[inline]
    pub(super) fn read(slab: &Slab, ptr: SlabPtr) -> Self {
        Self(slab.word(ptr))
    }

    pub(super) fn write(self, slab: &mut Slab, ptr: SlabPtr) {
        slab.bytes_mut(ptr, 8).copy_from_slice(&self.0.to_le_bytes());
    }

    /// Whether the entry qualifies for the fast paths: it has the type `kind`, a short key, an
    /// inline value, and neither an expiry nor memcached metadata.
    pub(super) fn plain(self, kind: Kind) -> bool {
        self.0 & (EXPIRES | LONG | WIDE | HAS_FLAGS | HAS_CAS | KIND_MASK)
            == kind.bits() << KIND_SHIFT
    }

    /// Encodes the header of an entry whose inline value is replaced by one of the same type. The
    /// entry must have a short key and no expiry.
    pub(super) fn rewritten(self, value_len: usize, marked: bool, used: LastUse) -> [u8; 8] {
        let mark = if marked { MODIFIED } else { 0 };
        let header =
            self.0 & !(MODIFIED | FETCHED | ((1 << VALUE_BITS) - 1)) | mark | value_len as u64;
        Self(header).used_at(used).0.to_le_bytes()
    }

    /// The type of the entry's value.
    pub(super) fn kind(self) -> Kind {
        Kind::of_bits(self.0 >> KIND_SHIFT & 0xf)
    }

    #[inline]
    pub(super) fn value_len(self) -> usize {
        (self.0 & ((1 << VALUE_BITS) - 1)) as usize
    }

    #[inline]
    fn narrow_key_len(self) -> usize {
        (self.0 >> KEY_SHIFT & 0xff) as usize
    }

    #[inline]
    pub(super) fn expires(self) -> bool {
        self.0 & EXPIRES != 0
    }

    pub(super) fn modified(self) -> bool {
        self.0 & MODIFIED != 0
    }

    pub(super) fn long(self) -> bool {
        self.0 & LONG != 0
    }

    #[inline]
    fn wide(self) -> bool {
        self.0 & WIDE != 0
    }

    #[inline]
    pub(super) fn last_use(self) -> LastUse {
        LastUse((self.0 >> USE_SHIFT) as u32)
    }

    pub(super) fn used_at(self, at: LastUse) -> Self {
        Self(self.0 & !(USE_MASK << USE_SHIFT) | u64::from(at.0) << USE_SHIFT)
    }

    /// The key's LFU counter. The header stores it relative to the initial value `NEW_KEY`, so that
    /// the field is all zeros for a new key.
    pub(super) fn uses(self) -> u8 {
        ((self.0 >> USES_SHIFT) as u8).wrapping_add(NEW_KEY)
    }

    pub(super) fn with_uses(self, uses: u8) -> Self {
        let uses = u64::from(uses.wrapping_sub(NEW_KEY)) << USES_SHIFT;
        Self(self.0 & !(0xff << USES_SHIFT) | uses)
    }

    /// Size of the memcached metadata after the value.
    pub(super) fn meta_bytes(self) -> usize {
        usize::from(self.0 & HAS_FLAGS != 0) * FLAGS_BYTES
            + usize::from(self.0 & HAS_CAS != 0) * CAS_BYTES
    }

    pub(super) fn is_fetched(self) -> bool {
        self.0 & FETCHED != 0
    }

    pub(super) fn fetched(self) -> Self {
        Self(self.0 | FETCHED)
    }

    pub(super) fn mark_modified(self) -> Self {
        Self(self.0 | MODIFIED)
    }
}

/// The contents of an entry that is about to be written.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewEntry<'a> {
    pub(super) key: &'a [u8],
    /// If the key is too long to be stored inside the entry: its index in the database's table of
    /// large values.
    pub(super) key_blob: Option<u32>,
    pub(super) kind: Kind,
    /// The type-specific flag that affects OBJECT ENCODING, such as whether APPEND has modified a
    /// string; see [`super::EntryInfo`].
    pub(super) marked: bool,
    pub(super) value: NewEntryValue<'a>,
    pub(super) expiry: Option<UnixMs>,
    pub(super) meta: ItemMeta,
    pub(super) last_use: LastUse,
    /// The LFU counter.
    pub(super) uses: u8,
}

/// The value of a new entry: stored inside the entry, or separately.
#[derive(Clone, Copy, Debug)]
pub(super) enum NewEntryValue<'a> {
    Inline(&'a [u8]),
    /// A value stored outside the entry, by its index in the database's table of large values.
    External(u32),
}

impl NewEntry<'_> {
    #[inline]
    pub(super) fn size(&self) -> usize {
        let key = if self.key_blob.is_some() { 0 } else { self.key.len() };
        let value = match self.value {
            NewEntryValue::Inline(bytes) => bytes.len(),
            NewEntryValue::External(_) => 8,
        };
        let wide = if self.key.len() > NARROW_KEY { 8 } else { 0 };
        let expiry = if self.expiry.is_some() { 8 } else { 0 };
        let meta = usize::from(self.meta.flags != 0) * FLAGS_BYTES
            + usize::from(self.meta.cas != 0) * CAS_BYTES;
        8 + wide + expiry + key + value + meta
    }

    /// The ID of the shared field name list, if the value is a small hash that uses one.
    pub(super) fn shared_names(&self) -> Option<u16> {
        match self.value {
            NewEntryValue::Inline(value) => list_of(self.kind, self.marked, value),
            NewEntryValue::External(_) => None,
        }
    }

    /// Writes the entry into an allocation of at least [`NewEntry::size`] bytes.
    pub(super) fn write(&self, slab: &mut Slab, ptr: SlabPtr) {
        let wide = self.key.len() > NARROW_KEY;
        let (value_len, long) = match self.value {
            NewEntryValue::Inline(bytes) => (bytes.len(), false),
            NewEntryValue::External(_) => (0, true),
        };
        let key_len = if wide { 0 } else { self.key.len() as u64 };
        let flag = |on: bool, bit: u64| if on { bit } else { 0 };
        let header = value_len as u64
            | self.kind.bits() << KIND_SHIFT
            | key_len << KEY_SHIFT
            | flag(self.expiry.is_some(), EXPIRES)
            | flag(self.marked, MODIFIED)
            | flag(self.meta.flags != 0, HAS_FLAGS)
            | flag(self.meta.cas != 0, HAS_CAS)
            | flag(long, LONG)
            | flag(wide, WIDE);
        let header = Header(header).used_at(self.last_use).with_uses(self.uses);
        let bytes = slab.bytes_mut(ptr, self.size());
        let (word, mut rest) = bytes.split_at_mut(8);
        word.copy_from_slice(&header.0.to_le_bytes());
        let mut put = |part: &[u8]| {
            let (here, after) = std::mem::take(&mut rest).split_at_mut(part.len());
            here.copy_from_slice(part);
            rest = after;
        };
        if wide {
            put(&(self.key.len() as u32).to_le_bytes());
            put(&self.key_blob.map_or(0, |number| number + 1).to_le_bytes());
        }
        if let Some(at) = self.expiry {
            put(&at.0.to_le_bytes());
        }
        if self.key_blob.is_none() {
            put(self.key);
        }
        match self.value {
            NewEntryValue::Inline(bytes) => put(bytes),
            NewEntryValue::External(number) => put(&u64::from(number).to_le_bytes()),
        }
        if self.meta.flags != 0 {
            put(&self.meta.flags.to_le_bytes());
        }
        if self.meta.cas != 0 {
            put(&self.meta.cas.to_le_bytes());
            put(&[self.meta.state]);
        }
    }
}

/// A decoded view of an entry in the slab.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) header: Header,
    /// Offset of the key in `bytes`.
    key_at: usize,
    key_len: usize,
    key_blob: Option<u32>,
    bytes: &'a [u8],
}

impl<'a> Entry<'a> {
    #[inline]
    pub(super) fn read(slab: &'a Slab, ptr: SlabPtr) -> Self {
        let header = Header::read(slab, ptr);
        let mut key_at = 8;
        let (mut key_len, mut key_blob) = (header.narrow_key_len(), None);
        if header.wide() {
            let word = slab.bytes(ptr, 16);
            key_len = number(&word[8..12]) as usize;
            key_blob = (number(&word[12..16]) as u32).checked_sub(1);
            key_at += 8;
        }
        if header.expires() {
            key_at += 8;
        }
        let inline_key = if key_blob.is_some() { 0 } else { key_len };
        let value = if header.long() { 8 } else { header.value_len() };
        let bytes = slab.bytes(ptr, key_at + inline_key + value + header.meta_bytes());
        Self { header, key_at, key_len, key_blob, bytes }
    }

    /// The size class of the entry's allocation.
    pub(super) fn class(&self) -> SizeClass {
        SizeClass::of(self.bytes.len())
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn expiry(&self) -> Option<UnixMs> {
        let at = self.key_at - 8;
        self.header.expires().then(|| UnixMs(number(&self.bytes[at..at + 8])))
    }

    /// The key if it is stored inside the entry; otherwise `Err` with its index in the table of
    /// large values.
    pub(super) fn key(&self) -> Result<&'a [u8], u32> {
        match self.key_blob {
            Some(number) => Err(number),
            None => Ok(&self.bytes[self.key_at..self.key_at + self.key_len]),
        }
    }

    /// The value if it is stored inside the entry; otherwise `Err` with its index in the table of
    /// large values.
    pub(super) fn value(&self) -> Result<&'a [u8], u32> {
        let inline_key = if self.key_blob.is_some() { 0 } else { self.key_len };
        let value =
            &self.bytes[self.key_at + inline_key..self.bytes.len() - self.header.meta_bytes()];
        if self.header.long() { Err(number(value) as u32) } else { Ok(value) }
    }

    /// The memcached metadata of a string.
    #[inline]
    pub(super) fn meta(&self) -> ItemMeta {
        let (mut meta, mut rest) =
            (ItemMeta::default(), &self.bytes[self.bytes.len() - self.header.meta_bytes()..]);
        if self.header.0 & HAS_FLAGS != 0 {
            (meta.flags, rest) = (number(&rest[..FLAGS_BYTES]) as u32, &rest[FLAGS_BYTES..]);
        }
        if let [cas @ .., state] = rest {
            (meta.cas, meta.state) = (number(cas), *state);
        }
        meta
    }

    /// The ID of the shared field name list, if the value is a small hash that uses one.
    pub(super) fn shared_names(&self) -> Option<u16> {
        list_of(self.header.kind(), self.header.modified(), self.value().ok()?)
    }
}

/// Whether the entry at `ptr` has this key. Returns `None` if the stored key is longer than 255
/// bytes, in which case the caller must compare.
#[inline]
pub(super) fn has_key(slab: &Slab, ptr: SlabPtr, key: &[u8]) -> Option<bool> {
    let header = Header::read(slab, ptr);
    if header.wide() {
        return None;
    }
    let start = if header.expires() { 16 } else { 8 };
    let fits = header.narrow_key_len() == key.len();
    Some(fits && same(&slab.bytes(ptr, start + key.len())[start..], key))
}

/// Compares two keys, avoiding a `memcmp` call for common lengths.
#[inline]
fn same(a: &[u8], b: &[u8]) -> bool {
    let halves = |bytes: &[u8]| {
        let first = bytes.first_chunk::<8>().copied().map(u64::from_le_bytes);
        first.zip(bytes.last_chunk::<8>().copied().map(u64::from_le_bytes))
    };
    match (halves(a), halves(b)) {
        (Some(a), Some(b)) if a != b => false,
        (Some(_), Some(_)) if a.len() == b.len() && a.len() <= 16 => true,
        _ => a == b,
    }
}

/// Fast path: returns the value of a string entry with a short key and an inline value.
#[inline]
pub(super) fn plain_value(slab: &Slab, ptr: SlabPtr, header: Header) -> Option<&[u8]> {
    if header.0 & (LONG | WIDE | KIND_MASK) != 0 {
        return None;
    }
    let start = if header.expires() { 16 } else { 8 } + header.narrow_key_len();
    Some(&slab.bytes(ptr, start + header.value_len())[start..])
}

/// Maximum inline value length for a key of length `key_len`.
pub(super) fn inline_room(key_len: usize) -> usize {
    let key = if key_len > INLINE_KEY { 0 } else { key_len };
    MAX_BYTES - key - 24 - FLAGS_BYTES - CAS_BYTES
}

fn number(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word[..bytes.len()].copy_from_slice(bytes);
    u64::from_le_bytes(word)
}
