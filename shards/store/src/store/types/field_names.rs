//! Interns the field names that many small hashes share.
//!
//! Such a hash stores the ID of a name list instead of the names. Lists are immutable and
//! reference-counted ([`FieldNames::recount`]), so an ID keeps its meaning while any hash uses it.
//!
//! ```text
//! list  = string field ..
//! hash  = u16 ID of its list | string value ..       instead of (string field | string value) ..
//! ```
//!
//! A list is created when a second key uses recently seen names, so names unique to one hash cost
//! nothing here. An unused list stays until its space is needed, because its names may recur.

#![forbid(unsafe_code)]

use std::rc::Rc;

use super::object::Kind;
use super::packed::{MARKER, string, string_end};
use crate::store::memory::Memory;
use crate::store::{Hasher, Key};

/// Maximum interned lists of hash field names per database.
const MAX_LISTS: usize = 4_096;
/// Maximum total size of a database's interned lists of hash field names.
const MAX_BYTES: usize = 1 << 20;
/// Minimum total size of a hash's field names for them to be interned. Shorter ones stay inline,
/// since an ID takes two bytes.
const MIN_NAMES_BYTES: usize = 10;
/// Number of buckets in the hash table of interned field name lists, which keeps it at most half
/// full.
const PLACES: usize = 2 * MAX_LISTS;
/// Size of the cache of recently seen hash field name lists. A list in it is interned once a second
/// key uses it.
const MET: usize = 1_024;
/// Size of the ID of an interned field name list.
const NUMBER_BYTES: usize = 2;
/// Number of interned field name lists that one write examines for an unused one to evict.
const MAX_EVICTION_PROBES: usize = 32;

/// One interned list of a Redis hash's field names, shared by all small hashes that have the same
/// fields.
struct List {
    /// The encoded names. Empty while the ID is free.
    names: Box<[u8]>,
    hash: u32,
    /// Reference count: the number of hashes that use this list of field names.
    users: u32,
}

/// Lookup tables for the interned field name lists, and for the candidates for interning.
struct Tables {
    /// A linear-probing hash table of the interned field name lists. Each bucket holds a list's ID
    /// plus one, or 0 if it is empty.
    places: [u16; PLACES],
    /// Candidates for interning: the hash of each recently seen field name list, and the hash of
    /// the key that used it.
    met: [(u32, u64); MET],
}

/// The interned field name lists of one database.
pub struct FieldNames {
    lists: Vec<List>,
    /// IDs of removed field name lists, for reuse.
    free: Vec<u16>,
    /// Position of the circular scan that looks for unused field name lists to evict.
    hand: usize,
    /// The lookup tables for name lists, allocated on first use.
    tables: Option<Box<Tables>>,
    bytes: usize,
    /// Scratch buffer for the field names of the Redis hash that is being stored.
    names: Vec<u8>,
    values: Vec<u8>,
    memory: Rc<Memory>,
}

/// Returns the ID of the interned field name list, if the entry's value is a small hash that uses
/// one. `marked` is the entry header's encoding flag.
#[inline]
pub(in crate::store) fn list_of(kind: Kind, marked: bool, value: &[u8]) -> Option<u16> {
    (kind == Kind::Hash && marked).then(|| u16::from_le_bytes([value[0], value[1]]))
}

/// Splits a small hash with interned field names into the ID of its name list and its values.
fn parts(bytes: &[u8]) -> (usize, &[u8]) {
    let (number, values) = bytes.split_at(NUMBER_BYTES);
    (usize::from(u16::from_le_bytes([number[0], number[1]])), values)
}

impl FieldNames {
    pub(in crate::store) fn new(memory: Rc<Memory>) -> Self {
        let (names, values) = (Vec::new(), Vec::new());
        let (lists, free) = (Vec::new(), Vec::new());
        Self { lists, free, hand: 0, tables: None, bytes: 0, names, values, memory }
    }

    /// Counts the interned field name lists' memory against the counters `memory` from now on.
    pub(in crate::store) fn rebind(&mut self, memory: &Rc<Memory>) {
        std::mem::replace(&mut self.memory, memory.clone()).transfer(memory, self.bytes, 0);
    }

    /// Memory used, in bytes.
    pub(in crate::store) fn memory(&self) -> usize {
        self.bytes
    }

    fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.memory.grow(bytes);
    }

    /// Views the encoded bytes of a small hash with interned field names.
    #[inline]
    pub(in crate::store) fn read<'a>(&'a self, bytes: &'a [u8]) -> NamedValues<'a> {
        let (number, values) = parts(bytes);
        NamedValues { names: &self.lists[number].names, values }
    }

    /// Appends the fields and values of a hash with interned field names to `out`.
    pub(in crate::store) fn write_out(&self, bytes: &[u8], out: &mut Vec<u8>) {
        let (number, values) = parts(bytes);
        let (names, mut name, mut value) = (&self.lists[number].names, 0, 0);
        out.reserve(names.len() + values.len());
        while name < names.len() {
            let (name_end, value_end) = (string_end(names, name), string_end(values, value));
            out.extend_from_slice(&names[name..name_end]);
            out.extend_from_slice(&values[value..value_end]);
            (name, value) = (name_end, value_end);
        }
    }

    /// Encodes a small hash as the ID of its interned field name list followed by its values, if
    /// the names are interned. `pairs` holds its fields and values. The caller must return the
    /// buffer with [`FieldNames::put_back`].
    pub(in crate::store) fn shorten(
        &mut self,
        hasher: &Hasher,
        key: Key<'_>,
        pairs: &[u8],
    ) -> Option<Vec<u8>> {
        let (mut names, mut values) =
            (std::mem::take(&mut self.names), std::mem::take(&mut self.values));
        names.clear();
        values.clear();
        values.extend_from_slice(&[0; NUMBER_BYTES]);
        let mut at = 0;
        while at < pairs.len() {
            let name_end = string_end(pairs, at);
            let value_end = string_end(pairs, name_end);
            names.extend_from_slice(&pairs[at..name_end]);
            values.extend_from_slice(&pairs[name_end..value_end]);
            at = value_end;
        }
        let number =
            if names.len() < MIN_NAMES_BYTES { None } else { self.list(hasher, key, &names) };
        self.names = names;
        match number {
            Some(number) => {
                values[..NUMBER_BYTES].copy_from_slice(&number.to_le_bytes());
                Some(values)
            }
            None => {
                self.values = values;
                None
            }
        }
    }

    /// Takes back the buffer that [`FieldNames::shorten`] returned.
    pub(in crate::store) fn put_back(&mut self, values: Vec<u8>) {
        self.values = values;
    }

    /// Returns the ID of the interned list with these field names. Interns the names if another key
    /// has recently used them too, and otherwise returns `None`.
    fn list(&mut self, hasher: &Hasher, key: Key<'_>, names: &[u8]) -> Option<u16> {
        if self.tables.is_none() {
            self.tables = Some(Box::new(Tables { places: [0; PLACES], met: [(0, 0); MET] }));
            self.charge(size_of::<Tables>());
        }
        let tables = self.tables.as_mut()?;
        let hash = hasher.part(names);
        let mut place = hash as usize % PLACES;
        while let Some(number) = tables.places[place].checked_sub(1) {
            if *self.lists[usize::from(number)].names == *names {
                return Some(number);
            }
            place = (place + 1) % PLACES;
        }
        let (this, met) = ((hash, key.at.short() + 1), &mut tables.met[hash as usize % MET]);
        let before = std::mem::replace(met, this);
        let is_shared = before.0 == hash && before.1 != 0 && before.1 != this.1;
        (is_shared && self.make_room(names.len())).then(|| self.add(hash, names))
    }

    fn has_room(&self, bytes: usize) -> bool {
        let has_number = self.lists.len() < MAX_LISTS || !self.free.is_empty();
        has_number && self.bytes + bytes + size_of::<List>() <= MAX_BYTES
    }

    /// Evicts unused field name lists until a new one of `bytes` bytes fits. Returns whether it
    /// does.
    fn make_room(&mut self, bytes: usize) -> bool {
        for _ in 0..MAX_EVICTION_PROBES {
            if self.has_room(bytes) {
                return true;
            }
            self.hand = (self.hand + 1) % self.lists.len().max(1);
            if self.lists.get(self.hand).is_some_and(|list| list.users == 0) {
                self.remove(self.hand);
            }
        }
        self.has_room(bytes)
    }

    /// Interns a new list of field names, and returns its ID. The caller has checked that there is
    /// room.
    fn add(&mut self, hash: u32, names: &[u8]) -> u16 {
        let list = List { names: names.into(), hash, users: 0 };
        let number = match self.free.pop() {
            Some(number) => {
                self.lists[usize::from(number)] = list;
                number
            }
            None => {
                self.lists.push(list);
                self.lists.len() as u16 - 1
            }
        };
        if let Some(tables) = &mut self.tables {
            let mut place = hash as usize % PLACES;
            while tables.places[place] != 0 {
                place = (place + 1) % PLACES;
            }
            tables.places[place] = number + 1;
        }
        self.charge(names.len() + size_of::<List>());
        number
    }

    /// Removes the unused field name list with the ID `number`, if it exists, and frees the ID.
    fn remove(&mut self, number: usize) {
        let names = std::mem::take(&mut self.lists[number].names);
        let Some(tables) = self.tables.as_mut().filter(|_| !names.is_empty()) else { return };
        let places = &mut tables.places;
        let mut hole = self.lists[number].hash as usize % PLACES;
        while usize::from(places[hole]) != number + 1 {
            hole = (hole + 1) % PLACES;
        }
        // Backward-shift deletion: later entries fill the hole, unless that precedes their home
        // bucket.
        let mut at = (hole + 1) % PLACES;
        while let Some(other) = places[at].checked_sub(1) {
            let first = self.lists[usize::from(other)].hash as usize;
            if at.wrapping_sub(first) % PLACES >= at.wrapping_sub(hole) % PLACES {
                places[hole] = places[at];
                hole = at;
            }
            at = (at + 1) % PLACES;
        }
        places[hole] = 0;
        self.free.push(number as u16);
        let bytes = names.len() + size_of::<List>();
        self.bytes -= bytes;
        self.memory.shrink(bytes);
    }

    /// Updates the reference counts of interned field name lists when a key stops using the list
    /// `before` and starts using `after`.
    #[inline]
    pub(in crate::store) fn recount(&mut self, before: Option<u16>, after: Option<u16>) {
        if let Some(number) = after {
            self.lists[usize::from(number)].users += 1;
        }
        if let Some(number) = before {
            self.lists[usize::from(number)].users -= 1;
        }
    }
}

const _: () = assert!(PLACES.is_power_of_two(), "distances between places may wrap");

impl Drop for FieldNames {
    fn drop(&mut self) {
        self.memory.shrink(self.bytes);
    }
}

/// A view of a small hash with interned field names.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::store) struct NamedValues<'a> {
    names: &'a [u8],
    values: &'a [u8],
}

impl<'a> NamedValues<'a> {
    /// The value of a field.
    #[inline]
    pub(in crate::store) fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        let (mut name, mut value) = (0, 0);
        while name < self.names.len() {
            let (other, next) = string(self.names, name);
            if other == field {
                return Some(string(self.values, value).0);
            }
            (name, value) = (next, string_end(self.values, value));
        }
        None
    }

    /// If the first field is the [`MARKER`]: its value, and the other fields.
    #[inline]
    pub(in crate::store) fn split_marker(self) -> Option<(&'a [u8], Self)> {
        let names = self.names.strip_prefix(&MARKER)?;
        let (value, end) = string(self.values, 0);

        Some((value, Self { names, values: &self.values[end..] }))
    }

    /// All fields and values.
    pub(in crate::store) fn pairs(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let (mut name, mut value) = (0, 0);
        std::iter::from_fn(move || {
            if name == self.names.len() {
                return None;
            }
            let (field, next) = string(self.names, name);
            name = next;
            let (text, next) = string(self.values, value);
            value = next;
            Some((field, text))
        })
    }
}

#[cfg(test)]
mod tests;
