//! The hash type: fields with values and optional expiries.
//!
//! A small hash is stored inside its key's entry in insertion order and searched linearly; the
//! `field_names` module may intern its names. A large hash looks fields up by their hash codes (the
//! `fields` module). It keeps field expiries in a sorted set scored by Unix milliseconds, and a small
//! hash in its first pair (the `extended_hash` module).

#![forbid(unsafe_code)]

use base::room::{self, Need};
use base::time::UnixMs;

use super::extended_hash::{self, ExtendedHash};
use super::field_names::{FieldNames, NamedValues};
use super::fields::Fields;
use super::object::{Collection, Kind, PACKED_BYTES, PackedValue, in_object};
use super::packed::{Length, push_within, string, string_end};
use super::sequence::{Items, Place, Sequence, SequenceRef, pace_leaf};
use super::sorted_set::{Edge, SortedSet};
use crate::journal::{Part, put_string};
use crate::store::{Change, Expiry, Hasher, Packing, View};

/// Maximum expired fields removed in one step.
const MAX_EXPIRED: usize = 256;
/// The length of their names at which a step ends, since the journal copies them without asking.
const MAX_EXPIRED_BYTES: usize = room::STEP_BYTES;
/// The copies of an expired field's name: in the list of names, in the journal, and two for the replicas.
const EXPIRED_NAME_COPIES: usize = 4;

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

impl<'a> HashRef<'a> {
    #[inline]
    fn extended(self) -> Option<ExtendedHash<'a>> {
        match self.0 {
            FormRef::Small(pairs) => ExtendedHash::of_pairs(pairs.first()),
            FormRef::Named(hash) => ExtendedHash::of_named(hash),
            FormRef::Large(_) => None,
        }
    }

    /// The earliest expiry of a field, if any.
    #[inline]
    pub(in crate::store) fn next_expiry(self) -> Option<UnixMs> {
        match self.0 {
            FormRef::Large(large) => large.expiring.as_ref()?.first_score().map(instant),
            _ => self.extended()?.next_expiry(),
        }
    }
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
            Form::Small(pairs) => match extended_hash::view(pairs) {
                Some(hash) => hash.fields().next().is_none(),
                None => pairs.by_ref().is_empty(),
            },
            Form::Large(large) => large.fields.is_empty(),
        }
    }

    fn next_expiry(&self) -> Option<UnixMs> {
        self.by_ref().next_expiry()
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
    /// The packed form of a large hash, if no field expires and it fits into an entry.
    pub(super) fn repacked(&self) -> Option<PackedValue> {
        let Form::Large(Large { fields, expiring: None, .. }) = &self.0 else { return None };

        let mut bytes = Vec::new();
        let mut fits = true;
        fields.walk(|field, value| {
            fits = [field, value].iter().all(|it| push_within(&mut bytes, it, PACKED_BYTES));
            fits
        });
        fits.then_some(PackedValue { kind: Kind::Hash, bytes, marked: false })
    }

    /// Removes a bounded number of expired fields, appends their names to `names`, and returns the
    /// count. A field with a long name stays while the node has no room for the copies of that.
    pub(in crate::store) fn expire(
        &mut self,
        hasher: &Hasher,
        now: UnixMs,
        names: &mut Vec<u8>,
    ) -> usize {
        let mut removed = 0;
        while let Form::Small(pairs) = &mut self.0
            && let Some(hash) = extended_hash::view(pairs)
            && let Some((rank, field)) = hash.first_expired(now)
        {
            put_string(names, field.name);
            pairs.remove(pairs.by_ref().at(rank + 1));
            extended_hash::forget_rank(pairs, rank);
            removed += 1;
        }

        if let Form::Large(large) = &mut self.0
            && let Some(expiring) = &mut large.expiring
        {
            let view = expiring.view(hasher);
            let due = view.before(Edge::Score { score: now.0 as f64, behind: true });
            let max_len = names.len() + MAX_EXPIRED_BYTES;
            view.walk(0..due.min(MAX_EXPIRED), false, |field, _| {
                if !claim_for_expiry(field) {
                    return false;
                }

                crate::journal::put_string(names, field);
                large.fields.remove(hasher, field);
                removed += 1;
                names.len() < max_len
            });
            expiring.edit(hasher, &Packing::default()).remove_ranks(0..removed);
            if expiring.is_empty() {
                large.expiring = None;
            }
        }
        removed
    }
}

fn claim_for_expiry(field: &[u8]) -> bool {
    field.len() < MAX_EXPIRED_BYTES
        || room::with_reserve(|| room::raise_claim(Need::Work, EXPIRED_NAME_COPIES * field.len()))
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
        if let Some(hash) = self.value.extended() {
            return hash.fields().filter(|field| field.lives(self.now)).count();
        }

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
        if beyond || self.value.extended().is_some() { "hashtable" } else { "listpack" }
    }

    /// The value of a field.
    #[inline]
    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        if let Some(hash) = self.value.extended() {
            return hash.field(field).filter(|it| it.lives(self.now)).map(|it| it.value);
        }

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
        if let Some(hash) = self.value.extended() {
            return hash.field(field).filter(|it| it.lives(self.now)).map(|it| it.expiry);
        }

        self.get(field)?;
        let FormRef::Large(large) = self.value.0 else { return Some(None) };
        Some(large.expiry(self.hasher, field))
    }

    /// Visits all fields and values.
    pub fn walk(self, mut visit: impl FnMut(&'a [u8], &'a [u8])) {
        self.scan(0, usize::MAX, &mut visit);
    }

    /// The earliest expiry of a field, if any.
    pub(crate) fn first_expiry(self) -> Option<UnixMs> {
        self.value.next_expiry()
    }

    /// Whether any field has an expiry.
    pub(crate) fn has_expiring(self) -> bool {
        match self.value.extended() {
            Some(hash) => hash.expiries().next().is_some(),
            None => matches!(self.value.0, FormRef::Large(Large { expiring: Some(_), .. })),
        }
    }

    /// Visits the fields that expire.
    pub(crate) fn walk_expiries(self, mut visit: impl FnMut(&'a [u8], UnixMs)) {
        for field in self.value.extended().into_iter().flat_map(ExtendedHash::fields) {
            if let Some(at) = field.expiry {
                visit(field.name, at);
            }
        }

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
        if let Some(hash) = self.value.extended() {
            hash.fields().filter(|it| it.lives(self.now)).for_each(|it| visit(it.name, it.value));
            return 0;
        }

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
        if let Some(hash) = self.value.extended() {
            let field = hash.fields().nth(rank)?;
            return field.lives(self.now).then_some((field.name, field.value));
        }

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
        if let Some(hash) = self.value.extended() {
            return hash.fields().count();
        }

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

    /// Prepares a new hash for distinct fields and values of `bytes` in all. If they exceed an entry,
    /// that saves searching the packed form for each of them.
    pub(crate) fn expect_bytes(&mut self, bytes: usize) {
        if bytes > PACKED_BYTES {
            self.enlarge(false);
        }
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
            // Converting afterwards would copy a long value once more.
            Form::Small(pairs) if field.len() + value.len() > PACKED_BYTES => {
                let is_extended = extended_hash::view(pairs).is_some();
                self.enlarge(is_extended);
                return self.put(field, value);
            }
            Form::Small(pairs) => {
                let Lookup { place: at, rank, found } = Lookup::of(pairs, field);
                let (before, between) = (Length::before(field.len()), Length::before(value.len()));
                let item = [before.bytes(), field, between.bytes(), value];
                if found {
                    pairs.replace(at, &item);
                } else {
                    pairs.insert(at, &item);
                }

                let gone = extended_hash::expiry(pairs, rank).is_some_and(|at| at <= self.now);
                if gone {
                    extended_hash::set_expiry(pairs, rank, None);
                }
                !found || gone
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

    /// Updates the encoding after a field was set, and converts the hash to the large form if it no
    /// longer fits its entry.
    fn outgrow(&mut self, longest: usize, has_more: bool) {
        if matches!(&self.value.0, Form::Large(Large { beyond: true, .. })) {
            return;
        }

        let is_long = longest as u64 > self.packing.hash_value;
        let count = if has_more || is_long { self.view().ranks() } else { 0 };
        let has_too_many = has_more && count as u64 > self.packing.hash_entries;

        match &mut self.value.0 {
            Form::Large(large) => large.beyond = is_long || has_too_many,
            Form::Small(pairs) => {
                let is_extended = is_long || extended_hash::view(pairs).is_some();
                let fits = pairs.packed_bytes() <= Some(PACKED_BYTES)
                    && (!is_extended || count <= extended_hash::MAX_FIELDS);

                if has_too_many || !fits {
                    self.enlarge(is_extended || has_too_many);
                } else if is_extended {
                    extended_hash::extend(pairs);
                }
            }
        }
    }

    fn enlarge(&mut self, beyond: bool) {
        if matches!(self.value.0, Form::Large(_)) {
            return;
        }

        let mut large = Large { fields: Fields::new(), expiring: None, beyond };
        let with_expired = View { now: UnixMs(0), ..self.view() };
        with_expired.walk(|field, value| _ = large.fields.put(self.hasher, field, value));
        with_expired.walk_expiries(|field, at| large.expire(self.hasher, self.packing, field, at));

        self.value.0 = Form::Large(large);
    }

    /// Removes a field. Returns `false` if it did not exist.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        let removed = match &mut self.value.0 {
            Form::Small(pairs) => {
                let Lookup { place, rank, found } = Lookup::of(pairs, field);
                let lives = extended_hash::expiry(pairs, rank).is_none_or(|at| at > self.now);
                if found {
                    pairs.remove(place);
                    extended_hash::forget_rank(pairs, rank);
                }
                self.changed |= found; // even if the field had expired
                found && lives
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
        self.changed = true;
        if at.is_none() && self.value.next_expiry().is_none() {
            return;
        }

        let is_small = matches!(self.value.0, Form::Small(_));
        let fits = is_small && self.view().ranks() <= extended_hash::MAX_FIELDS;
        if let Form::Small(pairs) = &mut self.value.0 {
            let Lookup { rank, found, .. } = Lookup::of(pairs, field);
            // The time must survive `enlarge`, which drops 0 and rounds it as a score.
            let at = at.map(|at| instant(at.0.max(1) as f64));
            if found && fits {
                extended_hash::extend(pairs);
                return extended_hash::set_expiry(pairs, rank, at);
            }
        }

        self.enlarge(true);
        let Form::Large(large) = &mut self.value.0 else { return };
        match at {
            None => large.forget_expiry(self.hasher, self.packing, field),
            Some(at) => large.expire(self.hasher, self.packing, field, at),
        }
    }
}

/// The position of a field in a small hash, or the end if it is missing.
struct Lookup {
    place: Place,
    rank: usize,
    found: bool,
}

impl Lookup {
    #[inline]
    fn of(pairs: &Sequence<Pairs>, field: &[u8]) -> Self {
        let all = pairs.by_ref();
        pace_leaf(all.first().len());

        let mut lookup = Self { place: Place::default(), rank: 0, found: false };
        if extended_hash::view(pairs).is_some() {
            lookup.place = all.after(lookup.place);
        }

        while let Some(item) = all.item(lookup.place) {
            if pair(item).0 == field {
                return Self { found: true, ..lookup };
            }
            lookup.place = all.after(lookup.place);
            lookup.rank += 1;
        }
        lookup
    }
}

impl Large {
    fn expire(&mut self, hasher: &Hasher, packing: &Packing, field: &[u8], at: UnixMs) {
        self.beyond = true;

        let empty = || Box::new(SortedSet::unpack(Vec::new(), false));
        self.expiring.get_or_insert_with(empty).edit(hasher, packing).set(field, at.0 as f64);
    }

    fn forget_expiry(&mut self, hasher: &Hasher, packing: &Packing, field: &[u8]) {
        let Some(expiring) = &mut self.expiring else { return };
        expiring.edit(hasher, packing).remove(field);
        if expiring.is_empty() {
            self.expiring = None;
        }
    }
}
