//! The list type: a sequence of elements with fast access to both ends.
//!
//! A small list is stored inline in its entry, and a large one as an external object.

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::journal::{Part, put_string};

use super::field_names::FieldNames;
use super::object::{Collection, Kind, in_object};
use super::packed::{Length, frame_end, frame_start, framed};
use super::sequence::{Items, Place, Sequence, SequenceRef};
use crate::store::{Change, View};

/// Maximum size in bytes of a list that is stored inside its key's entry. It is lower than for
/// hashes, because every change rewrites the whole list, and lists change more often.
const PACKED_BYTES: usize = 1 << 10;

/// The layout of a Redis list's elements in a B+ tree leaf, which can be traversed in both
/// directions.
#[derive(Clone, Debug)]
pub(in crate::store) struct Elements;

impl Items for Elements {
    type Low = ();
    const LEAF_BYTES: usize = (2 << 10) - 8;
    const TWO_WAY: bool = true;

    fn low(_: &[u8]) {}

    #[inline]
    fn end(leaf: &[u8], at: usize) -> usize {
        frame_end(leaf, at)
    }

    #[inline]
    fn start(leaf: &[u8], end: usize) -> usize {
        frame_start(leaf, end)
    }
}

/// One of the ends of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The head of the list.
    Left,
    /// The tail of the list.
    Right,
}

/// A Redis list.
#[derive(Clone, Debug)]
pub struct List {
    elements: Sequence<Elements>,
    /// Whether the list has exceeded `list-max-listpack-size` and not shrunk to half of it since.
    beyond: bool,
}

/// A borrowed list, either packed into its key's entry or stored separately.
#[derive(Clone, Copy, Debug)]
pub struct ListRef<'a> {
    elements: SequenceRef<'a, Elements>,
    beyond: bool,
}

impl Collection for List {
    const KIND: Kind = Kind::List;
    type Ref<'a> = ListRef<'a>;

    fn packed_ref<'a>(bytes: &'a [u8], beyond: bool, _: &'a FieldNames) -> ListRef<'a> {
        ListRef { elements: SequenceRef::packed(bytes), beyond }
    }

    fn by_ref(&self) -> ListRef<'_> {
        ListRef { elements: self.elements.by_ref(), beyond: self.beyond }
    }

    fn unpack(bytes: Vec<u8>, beyond: bool) -> Self {
        Self { elements: Sequence::packed(bytes), beyond }
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        let Self { elements, beyond } = self;
        elements
            .into_packed()
            .map(|bytes| (bytes, beyond))
            .map_err(|elements| Self { elements, beyond })
    }

    fn is_empty(&self) -> bool {
        self.elements.by_ref().is_empty()
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.elements.bytes()
    }

    fn free_step(&mut self) -> bool {
        self.elements.drop_leaf() > 0
    }

    in_object!(List);
}

impl<'a> View<'a, List> {
    /// Number of elements.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection is deleted")]
    pub fn len(self) -> usize {
        self.value.elements.len()
    }

    /// The name that OBJECT ENCODING reports.
    pub fn encoding(self) -> &'static str {
        if self.value.beyond { "quicklist" } else { "listpack" }
    }

    /// The element at index `rank`.
    pub fn get(self, rank: usize) -> Option<&'a [u8]> {
        let elements = self.value.elements;
        elements.item(elements.at(rank)).map(|item| framed(item, 0))
    }

    /// The first or last element of the list.
    pub fn end(self, end: End) -> Option<&'a [u8]> {
        let elements = self.value.elements;
        let place = match end {
            End::Left => Place::default(),
            End::Right => elements.before(elements.end())?,
        };
        elements.item(place).map(|item| framed(item, 0))
    }

    /// Visits the elements in `ranks`, starting at the end `from`, until `visit` returns `false`.
    pub fn walk(self, ranks: Range<usize>, from: End, mut visit: impl FnMut(&'a [u8]) -> bool) {
        let (elements, mut left) = (self.value.elements, ranks.len());
        if left == 0 {
            return;
        }
        let visit = |item| {
            left -= 1;
            visit(framed(item, 0)) && left > 0
        };
        match from {
            End::Left => elements.walk(elements.at(ranks.start), visit),
            End::Right => elements.walk_back(elements.at(ranks.end), visit),
        }
    }
}

/// Write operations on a list.
impl Change<'_, List> {
    /// Prepends or appends an element.
    pub fn push(&mut self, end: End, element: &[u8]) {
        let place = match end {
            End::Left => Place::default(),
            End::Right => self.value.elements.by_ref().end(),
        };
        let part = if end == End::Left { Part::PushedLeft } else { Part::PushedRight };
        self.note(part, |out| put_string(out, element));
        self.put(place, element);
    }

    /// Inserts an element at index `rank`.
    pub fn insert(&mut self, rank: usize, element: &[u8]) {
        let place = self.value.elements.by_ref().at(rank);
        self.note(Part::Inserted, |out| {
            out.extend_from_slice(&(rank as u64).to_le_bytes());
            put_string(out, element);
        });
        self.put(place, element);
    }

    fn put(&mut self, place: Place, element: &[u8]) {
        let (before, behind) = (Length::before(element.len()), Length::behind(element.len()));
        self.value.elements.insert(place, &[before.bytes(), element, behind.bytes()]);
        self.changed = true;
        self.weigh(0, 0);
    }

    /// Replaces the element at index `rank`.
    pub fn set(&mut self, rank: usize, element: &[u8]) {
        let place = self.value.elements.by_ref().at(rank);
        let (before, behind) = (Length::before(element.len()), Length::behind(element.len()));
        self.note(Part::Replaced, |out| {
            out.extend_from_slice(&(rank as u64).to_le_bytes());
            put_string(out, element);
        });
        let old = self.value.elements.content();
        self.value.elements.replace(place, &[before.bytes(), element, behind.bytes()]);
        self.changed = true;
        // As in Valkey, check the size limit with both the old and the new element.
        let bytes = (old + element.len()).saturating_sub(self.value.elements.content());
        self.weigh(1, bytes);
        self.weigh(0, 0); // and again without the old element
    }

    /// Removes the elements in the index range `ranks`.
    pub fn remove(&mut self, ranks: Range<usize>) {
        if !ranks.is_empty() {
            self.value.elements.remove_range(ranks.start, ranks.len());
            self.changed = true;
            self.note_taken(ranks);
            self.weigh(0, 0);
        }
    }

    /// Removes the first or last element.
    pub fn pop(&mut self, end: End) {
        let elements = self.value.elements.by_ref();
        let place = match end {
            End::Left => Some(Place::default()).filter(|_| !elements.is_empty()),
            End::Right => elements.before(elements.end()),
        };
        if let Some(place) = place {
            self.value.elements.remove(place);
            self.changed = true;
            if self.log.is_some() {
                let rank = if end == End::Left { 0 } else { self.view().len() };
                self.note_taken(rank..rank + 1);
            }
            self.weigh(0, 0);
        }
    }

    /// Moves `element`, which is at the end `taken`, to the end `put`.
    pub fn rotate(&mut self, taken: End, put: End, element: &[u8]) {
        // A replay deletes a list that a record empties, and its TTL with it. So the journal gets
        // the push of an only element before its pop.
        let suspended = if self.view().len() == 1 { self.log.take() } else { None };
        self.pop(taken);
        self.push(put, element);
        if suspended.is_some() {
            self.log = suspended;
            self.note(Part::PushedRight, |out| put_string(out, element));
            self.note_taken(0..1);
        }
    }

    fn note_taken(&mut self, ranks: Range<usize>) {
        self.note(Part::TakenOut, |out| {
            out.extend_from_slice(&(ranks.start as u64).to_le_bytes());
            out.extend_from_slice(&(ranks.len() as u64).to_le_bytes());
        });
        if let Some(log) = &mut self.log {
            *log.changes += ranks.len() as u64 - 1; // count one change per element
        }
    }

    /// Re-evaluates the list's size limits, as if it had `more` further elements and `more_bytes`
    /// further bytes. Updates the encoding that OBJECT ENCODING reports, and converts a list that
    /// has outgrown its key's entry to a tree.
    fn weigh(&mut self, more: usize, more_bytes: usize) {
        if self.value.elements.packed_bytes() > Some(PACKED_BYTES) {
            self.value.elements.spread();
        }
        // A quicklist converts back only at half the limit.
        let share = if self.value.beyond { 2 } else { 1 };
        let fits = match self.packing.list_size {
            size if size < 0 => {
                let max = 2048usize << size.unsigned_abs().min(5);
                self.value.elements.content() + more_bytes <= max / share
            }
            size => self.view().len() + more <= (size as usize).max(1) / share,
        };
        self.value.beyond = !fits;
    }
}
