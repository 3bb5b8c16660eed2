//! The kinds of values, and collections in general: small ones are packed into their entry,
//! large ones are objects beside it.
//!
//! Owns what all collections have in common. What they hold and how is their own business
//! (`hash`, `list`, `set`, `sorted_set`).

#![forbid(unsafe_code)]

use super::Hasher;
use super::field_names::FieldNames;
use super::hash::Hash;
use super::list::List;
use super::set::Set;
use super::sketch::{Bloom, CountMin};
use super::sorted_set::SortedSet;
use super::stream::Stream;
use crate::time::UnixMs;

/// Most bytes of a collection that is packed into its entry: up to here walking over them is
/// as fast as looking them up, and so is writing them anew.
pub(super) const PACKED_BYTES: usize = 4 << 10;

/// What kind of value a key has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// Bytes.
    #[default]
    String,
    /// Elements in an order.
    List,
    /// Members, each once.
    Set,
    /// Members in the order of their scores.
    SortedSet,
    /// Fields and their values.
    Hash,
    /// Entries of fields, in the order of their time.
    Stream,
    /// A Bloom filter.
    Bloom,
    /// A Count-Min sketch.
    CountMin,
}

impl Kind {
    /// All, by their numbers in an entry.
    pub const ALL: [Self; 8] = [
        Self::String,
        Self::List,
        Self::Set,
        Self::SortedSet,
        Self::Hash,
        Self::Stream,
        Self::Bloom,
        Self::CountMin,
    ];

    /// As TYPE names it.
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
        }
    }

    /// The kind of that name, in any case.
    pub fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| name.eq_ignore_ascii_case(kind.name().as_bytes()))
    }

    pub(super) fn bits(self) -> u64 {
        self as u64
    }

    pub(super) fn of_bits(bits: u64) -> Self {
        Self::ALL.get(bits as usize).copied().unwrap_or_default()
    }
}

/// The value of a key is of another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKind;

/// A collection too large for an entry.
#[derive(Clone, Debug)]
pub enum Object {
    /// See the types' own texts.
    List(Box<List>),
    /// The same.
    Set(Box<Set>),
    /// The same.
    SortedSet(Box<SortedSet>),
    /// The same.
    Hash(Box<Hash>),
    /// A stream of any size.
    Stream(Box<Stream>),
    /// A Bloom filter of any size.
    Bloom(Box<Bloom>),
    /// A Count-Min sketch of any size.
    CountMin(Box<CountMin>),
}

const _: () = {
    const fn travels<T: Send>() {}
    travels::<Object>();
};

/// Does the same with whichever it is.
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
        }
    };
}

impl Object {
    /// Bytes that it takes.
    pub fn bytes(&self) -> usize {
        each!(self, it => it.bytes())
    }

    /// When the first of its parts expires.
    pub(super) fn next_expiry(&self) -> Option<UnixMs> {
        if let Self::Hash(hash) = self { hash.next_expiry() } else { None }
    }

    /// Removes some of the parts that have expired: how many, and whether nothing is left.
    pub(super) fn expire(
        &mut self,
        hasher: &Hasher,
        now: UnixMs,
        names: &mut Vec<u8>,
    ) -> (usize, bool) {
        let Self::Hash(hash) = self else { return (0, false) };
        (hash.expire(hasher, now, names), hash.is_empty())
    }

    /// Lets go of some of its memory, whatever is in it; `false` when nothing is left.
    pub(super) fn free_step(&mut self) -> bool {
        each!(self, it => it.free_step())
    }
}

/// A kind of collection: the same type is a small one, while it is changed, and a large one.
pub(crate) trait Collection: Sized + 'static {
    const KIND: Kind;
    /// One to be read, wherever it lies.
    type Ref<'a>: Copy;

    /// A small one that lies in its entry.
    fn packed_ref<'a>(bytes: &'a [u8], marked: bool, names: &'a FieldNames) -> Self::Ref<'a>;

    /// By reference.
    fn by_ref(&self) -> Self::Ref<'_>;

    /// A small one with the bytes and the mark of its entry; an empty one of no bytes.
    fn unpack(bytes: Vec<u8>, marked: bool) -> Self;

    /// The bytes and the mark of a small one, for its entry.
    fn pack(self) -> Result<(Vec<u8>, bool), Self>;

    /// Whether nothing is in it.
    fn is_empty(&self) -> bool;

    /// When the first of its parts expires.
    fn next_expiry(&self) -> Option<UnixMs> {
        None
    }

    /// Bytes that it takes.
    fn bytes(&self) -> usize;

    /// See [`Object::free_step`].
    fn free_step(&mut self) -> bool;

    fn into_object(self) -> Object;

    fn of(object: &Object) -> Option<&Self>;

    fn of_mut(object: &mut Object) -> Option<&mut Self>;
}

/// Implements what joins a collection to [`Object`].
macro_rules! in_object {
    ($kind:ident) => {
        fn into_object(self) -> $crate::store::object::Object {
            $crate::store::object::Object::$kind(Box::new(self))
        }

        fn of(object: &$crate::store::object::Object) -> Option<&Self> {
            match object {
                $crate::store::object::Object::$kind(it) => Some(it),
                _ => None,
            }
        }

        fn of_mut(object: &mut $crate::store::object::Object) -> Option<&mut Self> {
            match object {
                $crate::store::object::Object::$kind(it) => Some(it),
                _ => None,
            }
        }
    };
}
pub(super) use in_object;

/// Up to which size collections are packed, as CONFIG sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packing {
    /// `hash-max-listpack-entries`.
    pub hash_entries: u64,
    /// `hash-max-listpack-value`.
    pub hash_value: u64,
    /// `set-max-intset-entries`.
    pub set_integers: u64,
    /// `set-max-listpack-entries`.
    pub set_entries: u64,
    /// `set-max-listpack-value`.
    pub set_value: u64,
    /// `zset-max-listpack-entries`.
    pub sorted_set_entries: u64,
    /// `zset-max-listpack-value`.
    pub sorted_set_value: u64,
    /// `list-max-listpack-size`: elements, or, negative, -1 for 4 KiB to -5 for 64 KiB.
    pub list_size: i32,
    /// `stream-node-max-entries`; 0 for no limit.
    pub stream_node_entries: u64,
    /// `stream-node-max-bytes`; 0 for no limit.
    pub stream_node_bytes: u64,
    /// `hll-sparse-max-bytes`.
    pub hll_sparse_bytes: u64,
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
