//! The list type: a sequence of elements with fast access to both ends.
//!
//! A small list is stored inline in its entry, and a large one as an external object.

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::journal::{Part, put_string};

use super::element::Element;
use super::field_names::FieldNames;
use super::list_frame::{self, decode};
use super::object::{Collection, Kind, in_object};
use super::packed::Length;
use super::sequence::{Items, Place, Sequence, SequenceRef};
use crate::store::{Change, View};

/// Maximum size in bytes of a list that is stored inside its key's entry. It is lower than for
/// hashes, because every change rewrites the whole list, and lists change more often.
const PACKED_BYTES: usize = 1 << 10;
/// Upper bound of the factor between [`text_size`] and the size of the same element's frame.
const MAX_TEXT_FACTOR: usize = 3;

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
        list_frame::end(leaf, at)
    }

    #[inline]
    fn start(leaf: &[u8], end: usize) -> usize {
        list_frame::start(leaf, end)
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
    /// The sum of [`text_size`] over the elements. It is known only while the list's size is near
    /// `list-max-listpack-size`.
    text_bytes: Option<u32>,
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
        Self { elements: Sequence::packed(bytes), beyond, text_bytes: None }
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        let Self { elements, beyond, text_bytes } = self;
        elements.into_packed().map(|bytes| (bytes, beyond)).map_err(|elements| Self {
            elements,
            beyond,
            text_bytes,
        })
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
    pub fn get(self, rank: usize) -> Option<Element<'a>> {
        let elements = self.value.elements;
        elements.item(elements.at(rank)).map(decode)
    }

    /// The first or last element of the list.
    pub fn end(self, end: End) -> Option<Element<'a>> {
        let elements = self.value.elements;
        let place = match end {
            End::Left => Place::default(),
            End::Right => elements.before(elements.end())?,
        };
        elements.item(place).map(decode)
    }

    /// Visits the elements in `ranks`, starting at the end `from`, until `visit` returns `false`.
    pub fn walk(self, ranks: Range<usize>, from: End, mut visit: impl FnMut(&[u8]) -> bool) {
        let (elements, mut left) = (self.value.elements, ranks.len());
        if left == 0 {
            return;
        }
        let visit = |item| {
            left -= 1;
            visit(&decode(item)) && left > 0
        };
        match from {
            End::Left => elements.walk(elements.at(ranks.start), visit),
            End::Right => elements.walk_back(elements.at(ranks.end), visit),
        }
    }
}

/// The size with which an element counts against `list-max-listpack-size`: that of its text, with
/// its length at both ends.
fn text_size(element: &[u8]) -> usize {
    element.len() + 2 * Length::before(element.len()).bytes().len()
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
        list_frame::encode(element, |frame| self.value.elements.insert(place, frame));
        self.count_added(element);
        self.changed = true;
        self.weigh(0, 0);
    }

    /// Replaces the element at index `rank`.
    pub fn set(&mut self, rank: usize, element: &[u8]) {
        let place = self.value.elements.by_ref().at(rank);
        self.note(Part::Replaced, |out| {
            out.extend_from_slice(&(rank as u64).to_le_bytes());
            put_string(out, element);
        });

        let old_size = self.text_size_at(place);
        list_frame::encode(element, |frame| self.value.elements.replace(place, frame));
        self.count_removed(|_| old_size);
        self.count_added(element);
        self.changed = true;

        // As in Valkey, check the size limit with both the old and the new element.
        let bytes = (old_size + element.len()).saturating_sub(text_size(element));
        self.weigh(1, bytes);
        self.weigh(0, 0); // and again without the old element
    }

    /// Removes the elements in the index range `ranks`.
    pub fn remove(&mut self, ranks: Range<usize>) {
        if !ranks.is_empty() {
            self.count_removed(|list| list.text_size_of(ranks.clone()));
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
            End::Left => (!elements.is_empty()).then_some(Place::default()),
            End::Right => elements.before(elements.end()),
        };
        if let Some(place) = place {
            self.count_removed(|list| list.text_size_at(place));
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
                self.is_text_within(max / share, more_bytes)
            }
            size => self.view().len() + more <= (size as usize).max(1) / share,
        };
        self.value.beyond = !fits;
    }

    /// Whether the text of the elements and `more_bytes` are within `max` bytes. The text is measured
    /// only if the size of the frames leaves that open.
    fn is_text_within(&mut self, max: usize, more_bytes: usize) -> bool {
        let frame_bytes = self.value.elements.content();
        if frame_bytes > 2 * max {
            self.value.text_bytes = None;
            return false;
        }

        let text_bytes = match self.value.text_bytes {
            Some(known) => known as usize,
            None if frame_bytes * MAX_TEXT_FACTOR + more_bytes <= max => return true,
            None => self.text_size_of(0..self.view().len()),
        };

        self.value.text_bytes = u32::try_from(text_bytes).ok();
        text_bytes + more_bytes <= max
    }

    fn text_size_at(&self, place: Place) -> usize {
        self.value.elements.by_ref().item(place).map_or(0, |item| text_size(&decode(item)))
    }

    fn text_size_of(&self, ranks: Range<usize>) -> usize {
        let mut sum = 0;
        self.view().walk(ranks, End::Left, |element| {
            sum += text_size(element);
            true
        });
        sum
    }

    fn count_added(&mut self, element: &[u8]) {
        let add = |sum: u32| u32::try_from(sum as usize + text_size(element)).ok();
        self.value.text_bytes = self.value.text_bytes.and_then(add);
    }

    /// Subtracts `size` from the size of the text. It is called only if that size is known.
    fn count_removed(&mut self, size: impl FnOnce(&Self) -> usize) {
        if let Some(sum) = self.value.text_bytes {
            self.value.text_bytes = Some(sum - size(self) as u32);
        }
    }
}
