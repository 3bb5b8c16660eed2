//! The hash type: fields with values and optional expiries.
//!
//! A small hash is stored inside its key's entry in insertion order and searched linearly; the
//! `field_names` module may intern its names. A large hash looks fields up by their hash codes (the
//! `fields` module). Field expiries require the large form, and are kept in a sorted set scored by
//! Unix milliseconds.

#![forbid(unsafe_code)]

use base::time::UnixMs;

use super::field_names::{FieldNames, NamedValues};
use super::fields::Fields;
use super::object::{Collection, Kind, PACKED_BYTES, in_object};
use super::packed::{Length, string, string_end};
use super::sequence::{Items, Place, Sequence, SequenceRef};
use super::sorted_set::{Edge, SortedSet};
use crate::journal::{Part, put_string};
use crate::store::{Change, Expiry, Hasher, Packing, View};

/// Maximum expired fields removed in one step.
const MAX_EXPIRED: usize = 256;

/// The layout of a small hash that is stored inside its key's entry: alternating fields and values.
#[derive(Clone, Debug)]
pub(in crate::store) struct Pairs;

impl Items for Pairs {
    type Low = ();
    const LEAF_BYTES: usize = usize::MAX;

    fn low(_: &[u8]) {}

    #[inline]
    fn end(leaf: &[u8], at: usize) -> usize {
        string_end(leaf, string_end(leaf, at))
    }
}

/// Splits one encoded entry of a small Redis hash into its field name and value.
#[inline]
fn pair(item: &[u8]) -> (&[u8], &[u8]) {
    let (field, value) = string(item, 0);
    (field, string(item, value).0)
}

/// A Redis hash.
#[derive(Clone, Debug)]
pub struct Hash(Form);

#[derive(Clone, Debug)]
enum Form {
    Small(Sequence<Pairs>),
    Large(Large),
}

#[derive(Clone, Debug)]
struct Large {
    fields: Fields<true>,
    /// Fields scored by expiry time. `None` if no field has one.
    expiring: Option<Box<SortedSet>>,
    /// Whether the hash has exceeded the `hash-max-listpack-*` limits.
    beyond: bool,
}

/// A borrowed hash, either packed into its key's entry or stored separately.
#[derive(Clone, Copy, Debug)]
pub struct HashRef<'a>(FormRef<'a>);

#[derive(Clone, Copy, Debug)]
enum FormRef<'a> {
    Small(SequenceRef<'a, Pairs>),
    /// A small hash stored inside its key's entry as values only, whose field names are interned
    /// and shared with other hashes.
    Named(NamedValues<'a>),
    Large(&'a Large),
}

impl Collection for Hash {
    const KIND: Kind = Kind::Hash;
    type Ref<'a> = HashRef<'a>;

    fn packed_ref<'a>(bytes: &'a [u8], marked: bool, names: &'a FieldNames) -> HashRef<'a> {
        HashRef(match marked {
            true => FormRef::Named(names.read(bytes)),
            false => FormRef::Small(SequenceRef::packed(bytes)),
        })
    }

    fn by_ref(&self) -> HashRef<'_> {
        match &self.0 {
            Form::Small(pairs) => HashRef(FormRef::Small(pairs.by_ref())),
            Form::Large(large) => HashRef(FormRef::Large(large)),
        }
    }

    fn unpack(bytes: Vec<u8>, _: bool) -> Self {
        Self(Form::Small(Sequence::packed(bytes)))
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        match self.0 {
            Form::Small(pairs) => match pairs.into_packed() {
                Ok(bytes) => Ok((bytes, false)),
                Err(pairs) => Err(Self(Form::Small(pairs))),
            },
            Form::Large(_) => Err(self),
        }
    }

    fn is_empty(&self) -> bool {
        match &self.0 {
            Form::Small(pairs) => pairs.by_ref().is_empty(),
            Form::Large(large) => large.fields.is_empty(),
        }
    }

    fn next_expiry(&self) -> Option<UnixMs> {
        let Form::Large(Large { expiring: Some(expiring), .. }) = &self.0 else { return None };
        expiring.first_score().map(instant)
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.0 {
                Form::Small(pairs) => pairs.bytes(),
                Form::Large(Large { fields, expiring, .. }) => {
                    fields.bytes() + expiring.as_ref().map_or(0, |expiring| expiring.bytes())
                }
            }
    }

    fn free_step(&mut self) -> bool {
        match &mut self.0 {
            Form::Small(_) => false,
            Form::Large(Large { fields, expiring, .. }) => {
                expiring.as_mut().is_some_and(|expiring| expiring.free_step()) || fields.free_step()
            }
        }
    }

    in_object!(Hash);
}

impl Hash {
    /// Removes a bounded number of expired fields, appends their names to `names`, and returns the
    /// count.
    pub(in crate::store) fn expire(
        &mut self,
        hasher: &Hasher,
        now: UnixMs,
        names: &mut Vec<u8>,
    ) -> usize {
        let mut removed = 0;
        if let Form::Large(large) = &mut self.0
            && let Some(expiring) = &mut large.expiring
        {
            let view = expiring.view(hasher);
            let due = view.before(Edge::Score { score: now.0 as f64, behind: true });
            removed = due.min(MAX_EXPIRED);
            let due = 0..removed;
            view.walk(due.clone(), false, |field, _| {
                crate::journal::put_string(names, field);
                large.fields.remove(hasher, field)
            });
            expiring.edit(hasher, &Packing::default()).remove_ranks(due);
            if expiring.is_empty() {
                large.expiring = None;
            }
        }
        removed
    }
}

/// Converts a score in the sorted set of field expiries back to a timestamp. Saturates, because the
/// largest timestamps may have been rounded up as `f64`.
fn instant(score: f64) -> UnixMs {
    UnixMs(score as i64 as u64)
}

impl Large {
    /// A field's expiry time, if any.
    fn expiry(&self, hasher: &Hasher, field: &[u8]) -> Option<UnixMs> {
        let expiring = self.expiring.as_ref()?.view(hasher);
        expiring.score(field).map(instant)
    }

    /// Whether a field has not expired by `now`.
    fn lives(&self, hasher: &Hasher, field: &[u8], now: UnixMs) -> bool {
        self.expiry(hasher, field).is_none_or(|at| at > now)
    }
}

impl<'a> View<'a, Hash> {
    /// Number of fields.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection is deleted")]
    pub fn len(self) -> usize {
        match self.value.0 {
            FormRef::Small(pairs) => pairs.len(),
            FormRef::Named(hash) => hash.pairs().count(),
            FormRef::Large(large) => {
                let now = Edge::Score { score: self.now.0 as f64, behind: true };
                let expiring = large.expiring.as_ref();
                let gone = expiring.map_or(0, |expiring| expiring.view(self.hasher).before(now));
                large.fields.len() - gone
            }
        }
    }

    /// The name that OBJECT ENCODING reports.
    pub fn encoding(self) -> &'static str {
        let beyond = matches!(self.value.0, FormRef::Large(Large { beyond: true, .. }));
        if beyond { "hashtable" } else { "listpack" }
    }

    /// The value of a field.
    #[inline]
    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        match self.value.0 {
            FormRef::Small(pairs) => {
                let mut found = None;
                pairs.walk(Place::default(), |item| {
                    let (other, value) = pair(item);
                    found = (other == field).then_some(value);
                    found.is_none()
                });
                found
            }
            FormRef::Named(hash) => hash.get(field),
            FormRef::Large(large) => {
                let value = large.fields.get(self.hasher, field)?;
                large.lives(self.hasher, field, self.now).then_some(value)
            }
        }
    }

    /// A field's optional expiry time. The outer `None` means that the field does not exist.
    pub fn expiry(self, field: &[u8]) -> Option<Option<UnixMs>> {
        self.get(field)?;
        let FormRef::Large(large) = self.value.0 else { return Some(None) };
        Some(large.expiry(self.hasher, field))
    }

    /// Visits all fields and values.
    pub fn walk(self, mut visit: impl FnMut(&'a [u8], &'a [u8])) {
        self.scan(0, usize::MAX, &mut visit);
    }

    /// Whether any field has an expiry.
    pub(crate) fn has_expiring(self) -> bool {
        matches!(self.value.0, FormRef::Large(Large { expiring: Some(_), .. }))
    }

    /// Visits the fields that expire.
    pub(crate) fn walk_expiries(self, mut visit: impl FnMut(&'a [u8], UnixMs)) {
        if let FormRef::Large(Large { expiring: Some(expiring), .. }) = self.value.0 {
            let expiring = expiring.view(self.hasher);
            expiring.walk(0..expiring.len(), false, |field, at| {
                visit(field, instant(at));
                true
            });
        }
    }

    /// Visits about `count` fields from `cursor`, and returns the next cursor; 0 is both start and
    /// end. A field that exists throughout is visited once. A small hash is scanned in one call.
    pub fn scan(self, cursor: u64, count: usize, mut visit: impl FnMut(&'a [u8], &'a [u8])) -> u64 {
        match self.value.0 {
            FormRef::Small(pairs) => {
                pairs.walk(Place::default(), |item| {
                    let (field, value) = pair(item);
                    visit(field, value);
                    true
                });
                0
            }
            FormRef::Named(hash) => {
                hash.pairs().for_each(|(field, value)| visit(field, value));
                0
            }
            FormRef::Large(large) => large.fields.scan(cursor, count, |field, value| {
                if large.expiring.is_none() || large.lives(self.hasher, field, self.now) {
                    visit(field, value);
                }
            }),
        }
    }

    /// Returns the field and value at `rank`, or `None` if it has expired. The order is stable
    /// while the hash is unchanged. Ranks are below [`View::ranks`].
    pub fn nth(self, rank: usize) -> Option<(&'a [u8], &'a [u8])> {
        match self.value.0 {
            FormRef::Small(pairs) => pairs.item(pairs.at(rank)).map(pair),
            FormRef::Named(hash) => hash.pairs().nth(rank),
            FormRef::Large(large) => large
                .fields
                .nth(rank)
                .filter(|(field, _)| large.lives(self.hasher, field, self.now)),
        }
    }

    /// Number of stored fields, including expired ones not yet removed.
    pub fn ranks(self) -> usize {
        match self.value.0 {
            FormRef::Small(pairs) => pairs.len(),
            FormRef::Named(hash) => hash.pairs().count(),
            FormRef::Large(large) => large.fields.len(),
        }
    }
}

/// Write operations on a hash.
impl Change<'_, Hash> {
    /// Sets a field's value and expiry. Returns `true` if the field is new.
    pub fn set(&mut self, field: &[u8], value: &[u8], expiry: Expiry) -> bool {
        let is_new = self.put(field, value);
        self.note(Part::FieldsSet, |out| {
            put_string(out, field);
            put_string(out, value);
        });
        match expiry {
            Expiry::Keep if self.log.is_some() => {
                let at = self.view().expiry(field).flatten();
                at.into_iter().for_each(|at| self.note_expiry(field, Some(at)));
            }
            Expiry::Keep => {}
            Expiry::Never => self.expire_field(field, None),
            Expiry::At(at) => self.set_expiry(field, Some(at)),
        }
        is_new
    }

    fn note_expiry(&mut self, field: &[u8], at: Option<UnixMs>) {
        self.note(Part::FieldsExpire, |out| {
            out.extend_from_slice(&at.map_or(0, |at| at.0.max(1)).to_le_bytes());
            put_string(out, field);
        });
    }

    fn put(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.changed = true;
        let is_new = match &mut self.value.0 {
            Form::Small(pairs) => {
                let (mut at, mut found) = (Place::default(), false);
                let all = pairs.by_ref();
                while let Some(item) = all.item(at) {
                    if pair(item).0 == field {
                        found = true;
                        break;
                    }
                    at = all.after(at);
                }
                let (before, between) = (Length::before(field.len()), Length::before(value.len()));
                let item = [before.bytes(), field, between.bytes(), value];
                if found {
                    pairs.replace(at, &item);
                } else {
                    pairs.insert(at, &item);
                }
                !found
            }
            Form::Large(large) => {
                let gone = !large.lives(self.hasher, field, self.now);
                if gone {
                    large.forget_expiry(self.hasher, self.packing, field);
                }
                large.fields.put(self.hasher, field, value) || gone
            }
        };
        let longest = field.len().max(value.len());
        self.outgrow(longest, is_new);
        is_new
    }

    /// Converts the hash from its compact encoding to the large form if it has exceeded a size
    /// limit.
    fn outgrow(&mut self, longest: usize, has_more: bool) {
        if matches!(&self.value.0, Form::Large(Large { beyond: true, .. })) {
            return;
        }
        let limits = self.packing;
        let beyond = longest as u64 > limits.hash_value
            || has_more && self.view().ranks() as u64 > limits.hash_entries;
        match &mut self.value.0 {
            Form::Large(large) => large.beyond = beyond,
            Form::Small(pairs) if beyond || pairs.packed_bytes() > Some(PACKED_BYTES) => {
                self.enlarge(beyond);
            }
            Form::Small(_) => {}
        }
    }

    fn enlarge(&mut self, beyond: bool) {
        let Form::Small(pairs) = &self.value.0 else { return };
        let mut fields = Fields::new();
        pairs.by_ref().walk(Place::default(), |item| {
            let (field, value) = pair(item);
            fields.put(self.hasher, field, value);
            true
        });
        self.value.0 = Form::Large(Large { fields, expiring: None, beyond });
    }

    /// Removes a field. Returns `false` if it did not exist.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        let removed = match &mut self.value.0 {
            Form::Small(pairs) => {
                let (mut at, all) = (Place::default(), pairs.by_ref());
                let found = loop {
                    match all.item(at) {
                        None => break false,
                        Some(item) if pair(item).0 == field => break true,
                        Some(_) => at = all.after(at),
                    }
                };
                if found {
                    pairs.remove(at);
                }
                found
            }
            Form::Large(large) => {
                let lives = large.lives(self.hasher, field, self.now);
                large.forget_expiry(self.hasher, self.packing, field);
                let removed = large.fields.remove(self.hasher, field);
                self.changed |= removed; // even if the field had expired
                removed && lives
            }
        };
        if removed {
            self.changed = true;
            self.note(Part::FieldsRemoved, |out| put_string(out, field));
        }
        removed
    }

    /// Sets or clears the expiry of an existing field.
    pub fn set_expiry(&mut self, field: &[u8], at: Option<UnixMs>) {
        self.expire_field(field, at);
        self.note_expiry(field, at);
    }

    fn expire_field(&mut self, field: &[u8], at: Option<UnixMs>) {
        if at.is_some() {
            self.enlarge(true);
        }
        self.changed = true;
        let Form::Large(large) = &mut self.value.0 else { return };
        match at {
            None => large.forget_expiry(self.hasher, self.packing, field),
            Some(at) => {
                large.beyond = true;
                let empty = || Box::new(SortedSet::unpack(Vec::new(), false));
                let expiring = large.expiring.get_or_insert_with(empty);
                expiring.edit(self.hasher, self.packing).set(field, at.0 as f64);
            }
        }
    }
}

impl Large {
    fn forget_expiry(&mut self, hasher: &Hasher, packing: &Packing, field: &[u8]) {
        let Some(expiring) = &mut self.expiring else { return };
        expiring.edit(hasher, packing).remove(field);
        if expiring.is_empty() {
            self.expiring = None;
        }
    }
}
