//! Value types, and the interface common to all collections.
//!
//! Small collections are packed into their entry, and large ones are external objects. Each type
//! has its own module (`hash`, `list`, `set`, `sorted_set`).

#![forbid(unsafe_code)]

use base::time::UnixMs;

use super::field_names::FieldNames;
use super::hash::Hash;
use super::list::List;
use super::set::Set;
use super::sketch::{Bloom, CountMin};
use super::sorted_set::SortedSet;
use super::stream::Stream;
use crate::store::Document;
use crate::store::Hasher;

/// Maximum size in bytes of a collection that is stored inside its key's entry. Up to this size,
/// searching it linearly and rewriting it on each change is as fast as using an index.
pub(in crate::store) const PACKED_BYTES: usize = 4 << 10;

/// Memory of an [`Object`] beside its collection: the allocator's header, and its place in the table
/// of large values, which grows by doubling.
const OBJECT_COST: usize = 48;

/// The type of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A byte string.
    #[default]
    String,
    /// A list of elements.
    List,
    /// A set of unique members.
    Set,
    /// A set of members ordered by score.
    SortedSet,
    /// A map of fields to values.
    Hash,
    /// A stream of entries ordered by ID.
    Stream,
    /// A Bloom filter.
    Bloom,
    /// A Count-Min sketch.
    CountMin,
    /// A JSON document.
    Json,
}

impl Kind {
    /// All types, indexed by their number in an entry header.
    pub const ALL: [Self; 9] = [
        Self::String,
        Self::List,
        Self::Set,
        Self::SortedSet,
        Self::Hash,
        Self::Stream,
        Self::Bloom,
        Self::CountMin,
        Self::Json,
    ];

    /// The name that TYPE reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Hash => "hash",
            Self::Stream => "stream",
            Self::Bloom => "MBbloom--",
            Self::CountMin => "CMSk-TYPE",
            Self::Json => "ReJSON-RL",
        }
    }

    /// Parses a type name, ignoring case.
    pub fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| name.eq_ignore_ascii_case(kind.name().as_bytes()))
    }

    pub(in crate::store) fn bits(self) -> u64 {
        self as u64
    }

    pub(in crate::store) fn of_bits(bits: u64) -> Self {
        Self::ALL.get(bits as usize).copied().unwrap_or_default()
    }
}

/// Error for a key that holds another type (WRONGTYPE).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKind;

/// A collection that is stored in its own allocation, rather than inside its key's entry.
#[derive(Clone, Debug)]
pub enum Object {
    /// A large list.
    List(Box<List>),
    /// A large set.
    Set(Box<Set>),
    /// A large sorted set.
    SortedSet(Box<SortedSet>),
    /// A large hash.
    Hash(Box<Hash>),
    /// A stream of any size.
    Stream(Box<Stream>),
    /// A Bloom filter of any size.
    Bloom(Box<Bloom>),
    /// A Count-Min sketch of any size.
    CountMin(Box<CountMin>),
    /// A JSON document of any size.
    Json(Box<Document>),
}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<Object>();
};

/// Evaluates an expression for whichever collection an object holds.
macro_rules! each {
    ($object:expr, $it:ident => $do:expr) => {
        match $object {
            Object::List($it) => $do,
            Object::Set($it) => $do,
            Object::SortedSet($it) => $do,
            Object::Hash($it) => $do,
            Object::Stream($it) => $do,
            Object::Bloom($it) => $do,
            Object::CountMin($it) => $do,
            Object::Json($it) => $do,
        }
    };
}

/// A collection in the form that its key's entry holds.
pub(in crate::store) struct PackedValue {
    pub(in crate::store) kind: Kind,
    pub(in crate::store) bytes: Vec<u8>,
    /// The encoding flag of the entry's header.
    pub(in crate::store) marked: bool,
}

impl Object {
    /// The packed form of a set, hash or sorted set, if that fits into an entry.
    pub(in crate::store) fn repacked(&self, hasher: &Hasher) -> Option<PackedValue> {
        match self {
            Self::Set(set) => set.repacked(),
            Self::Hash(hash) => hash.repacked(),
            Self::SortedSet(set) => set.repacked(hasher),
            _ => None,
        }
    }

    /// Memory used, in bytes.
    pub fn bytes(&self) -> usize {
        each!(self, it => it.bytes()) + OBJECT_COST
    }

    /// The earliest expiry of a hash field, if any.
    pub(in crate::store) fn next_expiry(&self) -> Option<UnixMs> {
        if let Self::Hash(hash) = self { hash.next_expiry() } else { None }
    }

    /// Removes a bounded number of expired hash fields. Returns their count, and whether the hash
    /// is now empty.
    pub(in crate::store) fn expire(
        &mut self,
        hasher: &Hasher,
        now: UnixMs,
        names: &mut Vec<u8>,
    ) -> (usize, bool) {
        let Self::Hash(hash) = self else { return (0, false) };
        (hash.expire(hasher, now, names), hash.is_empty())
    }

    /// Frees part of the object, leaving it unusable. Returns `false` when nothing is left.
    pub(in crate::store) fn free_step(&mut self) -> bool {
        each!(self, it => it.free_step())
    }
}

/// A Redis collection type, such as a list or a hash. An implementing type represents a large
/// collection, and also a small one that has been unpacked from its key's entry for modification.
pub trait Collection: Sized + 'static {
    /// The type of keys that hold this collection.
    const KIND: Kind;
    /// A borrowed view of a collection, whether it is packed into its entry or stored separately.
    type Ref<'a>: Copy;

    /// Views a collection that is packed into its entry.
    fn packed_ref<'a>(bytes: &'a [u8], marked: bool, names: &'a FieldNames) -> Self::Ref<'a>;

    /// Views this collection.
    fn by_ref(&self) -> Self::Ref<'_>;

    /// Unpacks a collection from its entry's bytes and the header's encoding flag `marked`. Empty
    /// bytes give an empty collection.
    fn unpack(bytes: Vec<u8>, marked: bool) -> Self;

    /// Packs a small collection into its entry's bytes and the header's encoding flag. Returns a
    /// large one unchanged as the error.
    fn pack(self) -> Result<(Vec<u8>, bool), Self>;

    /// Whether the collection is empty, so that its key must be deleted.
    fn is_empty(&self) -> bool;

    /// The earliest expiry of a hash field, if any.
    fn next_expiry(&self) -> Option<UnixMs> {
        None
    }

    /// Memory used, in bytes.
    fn bytes(&self) -> usize;

    /// Frees part of the collection, leaving it unusable. Returns `false` when nothing is left.
    fn free_step(&mut self) -> bool;

    /// Wraps the collection in the form that the store keeps.
    fn into_object(self) -> Object;

    /// The collection in `object`, if it has this type.
    fn of(object: &Object) -> Option<&Self>;

    /// The mutable collection in `object`, if it has this type.
    fn of_mut(object: &mut Object) -> Option<&mut Self>;
}

/// Implements the conversions between a collection and [`Object`].
macro_rules! in_object {
    ($kind:ident) => {
        fn into_object(self) -> $crate::store::types::object::Object {
            $crate::store::types::object::Object::$kind(Box::new(self))
        }

        fn of(object: &$crate::store::types::object::Object) -> Option<&Self> {
            match object {
                $crate::store::types::object::Object::$kind(it) => Some(it),
                _ => None,
            }
        }

        fn of_mut(object: &mut $crate::store::types::object::Object) -> Option<&mut Self> {
            match object {
                $crate::store::types::object::Object::$kind(it) => Some(it),
                _ => None,
            }
        }
    };
}
pub(in crate::store) use in_object;

/// Size limits of the compact encodings, as set by CONFIG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packing {
    /// Maximum fields of a compact hash (`hash-max-listpack-entries`).
    pub hash_entries: u64,
    /// Maximum field or value length in a compact hash (`hash-max-listpack-value`).
    pub hash_value: u64,
    /// Maximum members of an intset (`set-max-intset-entries`).
    pub set_integers: u64,
    /// Maximum members of a compact set (`set-max-listpack-entries`).
    pub set_entries: u64,
    /// Maximum member length in a compact set (`set-max-listpack-value`).
    pub set_value: u64,
    /// Maximum members of a compact sorted set (`zset-max-listpack-entries`).
    pub sorted_set_entries: u64,
    /// Maximum member length in a compact sorted set (`zset-max-listpack-value`).
    pub sorted_set_value: u64,
    /// Size limit of a compact list (`list-max-listpack-size`): a number of elements or, if
    /// negative, -1 for 4 KiB to -5 for 64 KiB.
    pub list_size: i32,
    /// Maximum entries in one block of a stream (`stream-node-max-entries`); 0 for no limit.
    pub stream_node_entries: u64,
    /// Maximum bytes in one block of a stream (`stream-node-max-bytes`); 0 for no limit.
    pub stream_node_bytes: u64,
    /// Maximum size of a sparse HyperLogLog (`hll-sparse-max-bytes`).
    pub hll_sparse_bytes: u64,
}

impl Packing {
    /// Raises the limits of hashes, sets and sorted sets that are lower than those of `other`.
    pub fn raise_to(&mut self, other: &Self) {
        self.hash_entries = self.hash_entries.max(other.hash_entries);
        self.hash_value = self.hash_value.max(other.hash_value);
        self.set_integers = self.set_integers.max(other.set_integers);
        self.set_entries = self.set_entries.max(other.set_entries);
        self.set_value = self.set_value.max(other.set_value);
        self.sorted_set_entries = self.sorted_set_entries.max(other.sorted_set_entries);
        self.sorted_set_value = self.sorted_set_value.max(other.sorted_set_value);
    }
}

impl Default for Packing {
    fn default() -> Self {
        Self {
            hash_entries: 512,
            hash_value: 64,
            set_integers: 512,
            set_entries: 128,
            set_value: 64,
            sorted_set_entries: 128,
            sorted_set_value: 64,
            list_size: -2,
            stream_node_entries: 100,
            stream_node_bytes: 4096,
            hll_sparse_bytes: 3000,
        }
    }
}
