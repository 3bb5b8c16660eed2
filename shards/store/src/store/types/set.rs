//! The set type.
//!
//! A small set is stored inside its key's entry in insertion order, and searched linearly, or as a
//! sorted array if it has only integers. A large set looks members up by their hash codes, using the
//! `fields` module without values.

#![forbid(unsafe_code)]

use crate::journal::{Part, put_string};
use crate::number;
use crate::pace;

use super::element::Element;
use super::field_names::FieldNames;
use super::fields::Fields;
use super::integer_set::{self, IntegerSet};
use super::object::{Collection, Kind, PACKED_BYTES, PackedValue, in_object};
use super::packed::{Length, MARKER, push_within, splice, string, string_end};
use super::sequence::{Items, Place, Sequence, SequenceRef, pace_leaf};
use crate::store::{Change, Packing, View};

/// Maximum factor between the sizes of two large sets that are intersected in one pass over both. A
/// lookup scans about half a leaf, so it only pays in a much larger set.
const MAX_MERGED_FACTOR: usize = 8;

/// The layout of a small set that is stored inside its key's entry.
#[derive(Clone, Debug)]
pub(in crate::store) struct Strings;

impl Items for Strings {
    type Low = ();
    const LEAF_BYTES: usize = usize::MAX;

    fn low(_: &[u8]) {}

    #[inline]
    fn end(leaf: &[u8], at: usize) -> usize {
        string_end(leaf, at)
    }
}

/// The encoding that Redis would use for a set under the `set-max-*` limits. A set never returns to
/// a more compact encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Packed {
    /// The `intset` encoding: all members so far were integers.
    Integers,
    /// The `listpack` encoding: the set is small, and has had a non-integer member.
    Strings,
    /// The `hashtable` encoding: the set has exceeded the `set-max-*` limits.
    Beyond,
}

impl Packed {
    /// The encoding after adding `member`, which brings the set to `len` members.
    fn with(self, member: &[u8], len: usize, limits: &Packing) -> Self {
        let integers = self == Self::Integers && number::integer(member).is_some();
        let fits = member.len() as u64 <= limits.set_value && len as u64 <= limits.set_entries;
        match self {
            Self::Integers if integers && len as u64 <= limits.set_integers => Self::Integers,
            // An overfull intset converts directly to a hashtable.
            Self::Integers if integers && len > 1 => Self::Beyond,
            Self::Integers | Self::Strings if fits => Self::Strings,
            _ => Self::Beyond,
        }
    }
}

/// A Redis set.
#[derive(Clone, Debug)]
pub struct Set {
    form: Form,
    packed: Packed,
}

#[derive(Clone, Debug)]
enum Form {
    /// The bytes of an [`IntegerSet`]. Only with [`Packed::Integers`].
    Integers(Vec<u8>),
    Small(Sequence<Strings>),
    Large(Fields<false>),
}

/// A borrowed set, either packed into its key's entry or stored separately.
#[derive(Clone, Copy, Debug)]
pub struct SetRef<'a> {
    form: FormRef<'a>,
    packed: Packed,
}

#[derive(Clone, Copy, Debug)]
enum FormRef<'a> {
    Integers(IntegerSet<'a>),
    Small(SequenceRef<'a, Strings>),
    Large(&'a Fields<false>),
}

/// The encoding of a set that is packed into its entry, and the offset of its members. `marked` is
/// the flag in the entry's header.
fn packed_as(bytes: &[u8], marked: bool) -> (Packed, usize) {
    match marked {
        false => (Packed::Integers, 0),
        true if bytes.starts_with(&MARKER) => (Packed::Beyond, MARKER.len()),
        true => (Packed::Strings, 0),
    }
}

impl Collection for Set {
    const KIND: Kind = Kind::Set;
    type Ref<'a> = SetRef<'a>;

    fn packed_ref<'a>(bytes: &'a [u8], marked: bool, _: &'a FieldNames) -> SetRef<'a> {
        let (packed, start) = packed_as(bytes, marked);
        let form = match packed {
            Packed::Integers => FormRef::Integers(IntegerSet::new(bytes)),
            _ => FormRef::Small(SequenceRef::packed(&bytes[start..])),
        };
        SetRef { form, packed }
    }

    fn by_ref(&self) -> SetRef<'_> {
        let form = match &self.form {
            Form::Integers(bytes) => FormRef::Integers(IntegerSet::new(bytes)),
            Form::Small(members) => FormRef::Small(members.by_ref()),
            Form::Large(members) => FormRef::Large(members),
        };
        SetRef { form, packed: self.packed }
    }

    fn unpack(mut bytes: Vec<u8>, marked: bool) -> Self {
        let (packed, start) = packed_as(&bytes, marked);
        bytes.drain(..start);

        let form = match packed {
            Packed::Integers => Form::Integers(bytes),
            _ => Form::Small(Sequence::packed(bytes)),
        };
        Self { form, packed }
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        let Self { form, packed } = self;
        match form {
            Form::Integers(bytes) => Ok((bytes, false)),
            Form::Small(members) => match members.into_packed() {
                Ok(mut bytes) => {
                    if packed == Packed::Beyond {
                        splice(&mut bytes, 0..0, &[&MARKER]);
                    }
                    Ok((bytes, true))
                }
                Err(members) => Err(Self { form: Form::Small(members), packed }),
            },
            form => Err(Self { form, packed }),
        }
    }

    fn is_empty(&self) -> bool {
        match &self.form {
            Form::Integers(bytes) => IntegerSet::new(bytes).is_empty(),
            Form::Small(members) => members.by_ref().is_empty(),
            Form::Large(members) => members.is_empty(),
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.form {
                Form::Integers(bytes) => bytes.capacity(),
                Form::Small(members) => members.bytes(),
                Form::Large(members) => members.bytes(),
            }
    }

    fn free_step(&mut self) -> bool {
        match &mut self.form {
            Form::Integers(_) | Form::Small(_) => false,
            Form::Large(members) => members.free_step(),
        }
    }

    in_object!(Set);
}

impl Set {
    /// The packed form of a large set, if that fits into an entry.
    pub(super) fn repacked(&self) -> Option<PackedValue> {
        let Form::Large(members) = &self.form else { return None };
        if let Some(bytes) = as_integers(members) {
            return Some(PackedValue { kind: Kind::Set, bytes, marked: false });
        }

        let mut bytes = Vec::new();
        let mut fits = true;
        members.walk(|member, _| {
            fits = push_within(&mut bytes, member, PACKED_BYTES);
            fits
        });

        if self.packed == Packed::Beyond {
            splice(&mut bytes, 0..0, &[&MARKER]);
        }

        fits &= bytes.len() <= PACKED_BYTES;
        fits.then_some(PackedValue { kind: Kind::Set, bytes, marked: true })
    }
}

/// Converts a large set to an [`IntegerSet`], if it has only integers, and they fit into an entry.
fn as_integers(members: &Fields<false>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut fits = true;

    members.walk(|member, _| {
        fits = number::integer(member).is_some_and(|it| integer_set::insert(&mut bytes, it))
            && bytes.len() <= PACKED_BYTES;
        fits
    });
    fits.then_some(bytes)
}

impl<'a> View<'a, Set> {
    /// Number of members.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection is deleted")]
    pub fn len(self) -> usize {
        match self.value.form {
            FormRef::Integers(members) => members.len(),
            FormRef::Small(members) => members.len(),
            FormRef::Large(members) => members.len(),
        }
    }

    /// The name that OBJECT ENCODING reports.
    pub fn encoding(self) -> &'static str {
        match self.value.packed {
            Packed::Integers => "intset",
            Packed::Strings => "listpack",
            Packed::Beyond => "hashtable",
        }
    }

    /// Whether the set contains `member`.
    pub fn has(self, member: &[u8]) -> bool {
        match self.value.form {
            FormRef::Integers(members) => {
                number::integer(member).is_some_and(|it| members.contains(it))
            }
            FormRef::Small(members) => find(members, member).is_some(),
            FormRef::Large(members) => members.get(self.hasher, member).is_some(),
        }
    }

    /// Visits the members until `visit` returns `false`.
    pub fn walk(self, mut visit: impl FnMut(&[u8]) -> bool) {
        self.walk_elements(|member| visit(&member));
    }

    /// Like [`View::walk`], for a caller that keeps the members.
    pub fn walk_elements(self, mut visit: impl FnMut(Element<'a>) -> bool) {
        match self.value.form {
            FormRef::Integers(members) => {
                _ = pace::each(members.iter()).map(Element::integer).all(visit)
            }
            FormRef::Small(members) => {
                members.walk(Place::default(), |item| visit(string(item, 0).0.into()));
            }
            FormRef::Large(members) => members.walk(|member, _| visit(member.into())),
        }
    }

    /// Visits the members that `other` also has, in the order of [`View::walk`], until `visit` returns
    /// `false`. Both sets must be of one store, and this should be the smaller one.
    pub fn walk_common(self, other: Self, mut visit: impl FnMut(Element<'a>) -> bool) {
        debug_assert!(std::ptr::eq(self.hasher, other.hasher), "sets of one store");

        match (self.value.form, other.value.form) {
            (FormRef::Large(ours), FormRef::Large(theirs))
                if theirs.len() / MAX_MERGED_FACTOR <= ours.len() =>
            {
                ours.walk_common(theirs, |member| visit(member.into()));
            }
            _ => self.walk_elements(|member| !other.has(&member) || visit(member)),
        }
    }

    /// Visits about `count` members from `cursor`, and returns the next cursor; 0 is both start and
    /// end. A member that exists throughout is visited once. A small set is scanned in one call.
    pub fn scan(self, cursor: u64, count: usize, mut visit: impl FnMut(Element<'a>)) -> u64 {
        match self.value.form {
            FormRef::Integers(_) | FormRef::Small(_) => {
                self.walk_elements(|member| {
                    visit(member);
                    true
                });
                0
            }
            FormRef::Large(members) => {
                members.scan(cursor, count, |member, _| visit(member.into()))
            }
        }
    }

    /// The member at `rank`. The order is stable while the set is unchanged.
    pub fn nth(self, rank: usize) -> Option<Element<'a>> {
        match self.value.form {
            FormRef::Integers(members) => members.get(rank).map(Element::integer),
            FormRef::Small(members) => {
                members.item(members.at(rank)).map(|item| string(item, 0).0.into())
            }
            FormRef::Large(members) => members.nth(rank).map(|(member, _)| member.into()),
        }
    }
}

/// Finds a member of a small set.
fn find(members: SequenceRef<'_, Strings>, member: &[u8]) -> Option<Place> {
    pace_leaf(members.first().len());

    let mut at = Place::default();
    while let Some(item) = members.item(at) {
        if string(item, 0).0 == member {
            return Some(at);
        }
        at = members.after(at);
    }
    None
}

/// Converts an [`IntegerSet`] to a small set of strings.
fn as_strings(bytes: &[u8]) -> Sequence<Strings> {
    let mut members = Vec::new();
    for member in IntegerSet::new(bytes).iter().map(Element::integer) {
        members.extend_from_slice(Length::before(member.len()).bytes());
        members.extend_from_slice(&member);
    }
    Sequence::packed(members)
}

/// Write operations on a set.
impl Change<'_, Set> {
    /// Adds a member. Returns `false` if it already exists.
    pub fn add(&mut self, member: &[u8]) -> bool {
        let is_new = match &mut self.value.form {
            Form::Integers(bytes) => match number::integer(member) {
                Some(number) => integer_set::insert(bytes, number),
                None => {
                    self.value.form = Form::Small(as_strings(bytes));
                    return self.add(member);
                }
            },
            // Converting afterwards would copy a long member once more.
            Form::Small(_) if member.len() > PACKED_BYTES => {
                self.enlarge();
                return self.add(member);
            }
            Form::Small(members) => {
                let is_new = find(members.by_ref(), member).is_none();
                if is_new {
                    let end = members.by_ref().end();
                    members.insert(end, &[Length::before(member.len()).bytes(), member]);
                }
                is_new
            }
            Form::Large(members) => members.put(self.hasher, member, b""),
        };
        if is_new {
            self.changed = true;
            self.note(Part::MembersAdded, |out| put_string(out, member));
            self.outgrow(member);
        }
        is_new
    }

    /// Updates the encoding after adding `member`, and converts to the large form if needed.
    fn outgrow(&mut self, member: &[u8]) {
        if self.value.packed != Packed::Beyond {
            self.value.packed = self.value.packed.with(member, self.view().len(), self.packing);
        }

        if let Form::Integers(bytes) = &self.value.form
            && (self.value.packed != Packed::Integers || bytes.len() > PACKED_BYTES)
        {
            self.value.form = Form::Small(as_strings(bytes));
        }

        let needs_table = || match self.value.packed {
            // The array has outgrown the entry, whose header could not mark these strings as integers.
            Packed::Integers => true,
            Packed::Strings => false,
            Packed::Beyond => self.view().len() as u64 > self.packing.set_entries,
        };
        if let Form::Small(small) = &self.value.form
            && (needs_table() || small.packed_bytes() > Some(PACKED_BYTES))
        {
            self.enlarge();
        }
    }

    fn enlarge(&mut self) {
        if let Form::Small(small) = &self.value.form {
            let mut members = Fields::new();
            small
                .by_ref()
                .walk(Place::default(), |item| members.put(self.hasher, string(item, 0).0, b""));
            self.value.form = Form::Large(members);
        }
    }

    /// Removes a member. Returns `false` if it did not exist.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        let removed = match &mut self.value.form {
            Form::Integers(bytes) => {
                number::integer(member).is_some_and(|number| integer_set::remove(bytes, number))
            }
            Form::Small(members) => {
                let found = find(members.by_ref(), member);
                if let Some(place) = found {
                    members.remove(place);
                }
                found.is_some()
            }
            Form::Large(members) => members.remove(self.hasher, member),
        };
        if removed {
            self.changed = true;
            self.note(Part::MembersRemoved, |out| put_string(out, member));
        }
        removed
    }
}
