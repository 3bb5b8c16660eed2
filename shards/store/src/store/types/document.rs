//! Storage of JSON documents. Commands and the journal change one only through [`Edit`], so a replay
//! cannot differ from the original, and the journal gets only what has changed.
#![forbid(unsafe_code)]

mod parts;

use std::ops::Range;

use super::collections::{Change, View};
use super::field_names::FieldNames;
use super::object::{Collection, Kind, in_object};
use crate::heap::allocation;
use crate::journal::{Bytes, Part, put_string, take_string};
use crate::json::{Json, JsonError, JsonString, Location, MAX_DEPTH, Match, Path, cbor};
use crate::pace;
pub(crate) use parts::WrittenPrefix;

/// Number of JSON values freed in one incremental step.
const FREED_PER_STEP: usize = 256;

/// A JSON document stored under a key.
#[derive(Clone, Debug)]
pub struct Document {
    /// The root value; `None` before the first edit, and after the root has been removed.
    root: Option<Json>,
    /// The heap memory of `root`.
    content_bytes: usize,
}

static MISSING: Document = Document { root: None, content_bytes: 0 };

/// A change to the value at one location in a JSON document.
#[derive(Debug)]
pub enum Edit<'a> {
    /// Stores a value at the location.
    Set(Json),
    /// Removes the value at the location.
    Remove,
    /// Adds a member to an object, or replaces its value.
    Insert(&'a str, Json),
    /// Replaces a range of an array's elements.
    Splice(Range<usize>, Vec<Json>),
    /// Removes the elements or members at these ascending positions.
    RemoveChildren(Vec<u32>),
    /// Appends to a string.
    Append(&'a str),
}

fn put_head(out: &mut Vec<u8>, tag: u8, location: &[u32]) {
    out.extend([tag, location.len() as u8]);
    out.extend(location.iter().flat_map(|position| position.to_le_bytes()));
}

fn put_set(out: &mut Vec<u8>, location: &[u32], value: &Json) {
    put_head(out, 1, location);
    cbor::encode(value, out);
}

fn put_insert(out: &mut Vec<u8>, location: &[u32], name: &str, value: &Json) {
    put_head(out, 3, location);
    put_string(out, name.as_bytes());
    cbor::encode(value, out);
}

fn put_splice(out: &mut Vec<u8>, location: &[u32], range: Range<usize>, items: &[Json]) {
    put_head(out, 4, location);
    out.extend([range.start, range.end].into_iter().flat_map(|it| (it as u32).to_le_bytes()));
    cbor::encode_array(items, out);
}

impl<'a> Edit<'a> {
    /// Appends this JSON edit at `location` to a journal record; see
    /// docs/internals/storage-format.md.
    fn encode(&self, location: &[u32], out: &mut Vec<u8>) {
        match self {
            Self::Set(value) => put_set(out, location, value),
            Self::Remove => put_head(out, 2, location),
            Self::Insert(name, value) => put_insert(out, location, name, value),
            Self::Splice(range, items) => put_splice(out, location, range.clone(), items),
            Self::RemoveChildren(positions) => {
                put_head(out, 6, location);
                out.extend((positions.len() as u32).to_le_bytes());
                out.extend(positions.iter().flat_map(|position| position.to_le_bytes()));
            }
            Self::Append(text) => {
                put_head(out, 5, location);
                put_string(out, text.as_bytes());
            }
        }
    }

    /// Decodes the next edit of a journal record, with its location.
    fn decode(items: &mut Bytes<'a>) -> Option<(Location, Self)> {
        let tag = items.u8()?;
        let depth = items.u8()?;
        let location = (0..depth).map(|_| items.u32()).collect::<Option<_>>()?;

        Some((location, Self::decode_content(tag, items)?))
    }

    fn decode_content(tag: u8, items: &mut Bytes<'a>) -> Option<Self> {
        let text = |items: &mut Bytes<'a>| str::from_utf8(take_string(items)?).ok();
        Some(match tag {
            1 => Self::Set(cbor::decode(items)?),
            2 => Self::Remove,
            3 => Self::Insert(text(items)?, cbor::decode(items)?),
            4 => {
                let range = items.u32()? as usize..items.u32()? as usize;
                let Json::Array(mut new) = cbor::decode(items)? else { return None };
                Self::Splice(range, new.edit(std::mem::take))
            }
            5 => Self::Append(text(items)?),
            6 => {
                Self::RemoveChildren((0..items.u32()?).map(|_| items.u32()).collect::<Option<_>>()?)
            }
            _ => return None,
        })
    }

    /// The nesting depth of the values that the edit inserts.
    pub fn depth(&self) -> usize {
        match self {
            Self::Set(value) => value.depth(),
            Self::Insert(_, value) => 1 + value.depth(),
            Self::Splice(_, items) => 1 + items.iter().map(Json::depth).max().unwrap_or(0),
            Self::Remove | Self::RemoveChildren(_) | Self::Append(_) => 0,
        }
    }
}

fn content_bytes(items: &[Json]) -> usize {
    items.iter().map(Json::content_bytes).sum()
}

/// Removes the children of an array or object at ascending positions, and returns the memory of
/// their content and names.
fn remove_children(parent: &mut Json, positions: &[u32]) -> Option<usize> {
    match parent {
        Json::Array(items) => {
            let (mut positions, mut next, mut freed) = (positions.iter().peekable(), 0, 0);
            let keeps = |item: &Json| {
                pace::item();
                next += 1;
                let is_removed = positions.next_if(|position| **position == next - 1).is_some();
                freed += if is_removed { item.content_bytes() } else { 0 };
                !is_removed
            };
            items.edit(|items| items.retain(keeps));
            Some(freed)
        }
        Json::Object(members) => {
            // In this order, each hole is the last one so far.
            let positions = positions.iter().zip(0..).filter_map(|(it, gone)| it.checked_sub(gone));
            let removed =
                pace::each(positions).filter_map(|position| members.remove(position as usize));
            Some(removed.map(|(name, value)| name.heap_bytes() + value.content_bytes()).sum())
        }
        _ => None,
    }
}

/// Applies an edit within `root`, and returns the bytes that it has added and freed.
fn apply(root: &mut Json, location: &[u32], edit: Edit<'_>) -> Option<(usize, usize)> {
    if let (Edit::Remove, Some((position, parent))) = (&edit, location.split_last()) {
        root.at_mut(location)?;
        return apply(root, parent, Edit::RemoveChildren(vec![*position]));
    }
    let target = root.at_mut(location)?;
    let own_bytes = target.own_bytes();
    let (added, freed) = match (&mut *target, edit) {
        (old, Edit::Set(new)) => {
            return Some((new.content_bytes(), std::mem::replace(old, new).content_bytes()));
        }
        (Json::Object(members), Edit::Insert(name, value)) => {
            let added = value.content_bytes();
            match members.insert(name, value) {
                Some(old) => (added, old.content_bytes()),
                None => (added + JsonString::heap_bytes_for(name.len()), 0),
            }
        }
        (Json::Array(items), Edit::Splice(range, new)) => {
            let change = (content_bytes(&new), content_bytes(items.get(range.clone())?));
            items.edit(|items| pace::free(pace::each(items.splice(range, new)).collect()));
            change
        }
        (parent, Edit::RemoveChildren(positions)) => (0, remove_children(parent, &positions)?),
        (Json::String(text), Edit::Append(tail)) => {
            text.push_str(tail);
            (0, 0)
        }
        _ => return None,
    };
    Some((added + target.own_bytes(), freed + own_bytes))
}

impl Document {
    /// Creates a document with the value `root`.
    pub fn new(root: Json) -> Self {
        Self { content_bytes: root.content_bytes(), root: Some(root) }
    }

    /// The document's value. Only a document that is being created has none.
    pub fn root(&self) -> &Json {
        self.root.as_ref().unwrap_or(&Json::Null)
    }

    /// The values that `path` selects.
    ///
    /// # Errors
    /// As for [`Path::select`].
    pub fn select(&self, path: &Path<'_>) -> Result<Vec<Match<'_>>, JsonError> {
        path.select(self.root(), self.bytes())
    }

    /// Appends the encoded edit that recreates the whole JSON document to a journal record.
    pub(crate) fn export(&self, out: &mut Vec<u8>) {
        put_set(out, &[], self.root());
    }

    /// The position of the member `name`, if the object at `location` has one.
    fn position_of(&self, location: &[u32], name: &str) -> Option<u32> {
        let Json::Object(members) = self.root().at(location)? else { return None };

        members.find(name).map(|(position, _)| position as u32)
    }

    fn apply(&mut self, location: &[u32], edit: Edit<'_>) -> Option<()> {
        match (location, edit) {
            ([], Edit::Set(root)) => *self = Self::new(root),
            ([], Edit::Remove) => *self = MISSING.clone(),
            (_, edit) => {
                let (added, freed) = apply(self.root.as_mut()?, location, edit)?;
                self.content_bytes = self.content_bytes + added - freed;
            }
        }
        Some(())
    }
}

/// The number of values within `value`; `None` if that exceeds `max`.
fn count_values(value: &Json, max: usize) -> Option<usize> {
    pace::item();
    value.children().try_fold(0, |count: usize, child| {
        Some(count + 1 + count_values(child, max.checked_sub(count + 1)?)?)
    })
}

/// Drops up to `budget` of the last values within `value`. Returns whether it has no children left.
fn free_children(value: &mut Json, budget: &mut usize) -> bool {
    // Removing the children of a small value one by one would shrink it each time.
    if let Some(count) = count_values(value, *budget) {
        (*value, *budget) = (Json::Null, *budget - count);
        return true;
    }
    while *budget > 0 {
        let last = match value {
            Json::Array(items) => items.last_mut(),
            Json::Object(members) => {
                members.len().checked_sub(1).and_then(|it| members.value_mut(it))
            }
            _ => None,
        };
        match (last.map(|last| free_children(last, budget)), &mut *value) {
            (None, _) => return true,
            (Some(true), Json::Array(items)) => drop(items.edit(Vec::pop)),
            (Some(true), Json::Object(members)) => drop(members.remove(members.len() - 1)),
            _ => {}
        }
        *budget = budget.saturating_sub(1);
    }
    false
}

impl Collection for Document {
    const KIND: Kind = Kind::Json;
    type Ref<'a> = &'a Document;

    /// Returns an empty document. Documents are never stored inside their key's entry, so there are
    /// no bytes to view.
    fn packed_ref<'a>(_: &'a [u8], _: bool, _: &'a FieldNames) -> &'a Document {
        &MISSING
    }

    fn by_ref(&self) -> &Document {
        self
    }

    fn unpack(_: Vec<u8>, _: bool) -> Self {
        MISSING.clone()
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        if self.root.is_some() { Err(self) } else { Ok((Vec::new(), false)) }
    }

    fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    fn bytes(&self) -> usize {
        allocation(size_of::<Self>()) + self.content_bytes
    }

    fn free_step(&mut self) -> bool {
        let mut budget = FREED_PER_STEP;
        if self.root.as_mut().is_none_or(|root| free_children(root, &mut budget)) {
            *self = MISSING.clone();
        }
        self.root.is_some()
    }

    in_object!(Json);
}

impl<'a> View<'a, Document> {
    /// The viewed document.
    pub fn document(self) -> &'a Document {
        self.value
    }
}

impl Change<'_, Document> {
    /// Applies and journals an edit of a JSON document; `None` if the value at `location` does not
    /// exist or has the wrong type for it.
    pub fn edit(&mut self, location: &[u32], edit: Edit<'_>) -> Option<()> {
        // A snapshot that has written a part of an object must know which member is replaced.
        let edit = match edit {
            Edit::Insert(name, value) if self.log.is_some() => {
                match self.value.position_of(location, name) {
                    Some(position) => {
                        return self.edit(&[location, &[position]].concat(), Edit::Set(value));
                    }
                    None => Edit::Insert(name, value),
                }
            }
            edit => edit,
        };

        pace::lookup();

        let start = self.log.as_ref().map(|log| log.out.len());
        self.note(Part::JsonEdited, |out| edit.encode(location, out));
        let applied = self.value.apply(location, edit);
        if let (None, Some((log, start))) = (applied, self.log.as_mut().zip(start)) {
            log.undo(start);
        }
        self.changed |= applied.is_some();
        applied
    }

    /// Replays the JSON edits encoded in a journal record; `None` if they are malformed.
    pub(crate) fn replay(&mut self, mut items: Bytes<'_>) -> Option<()> {
        while !items.0.is_empty() {
            let (location, edit) = Edit::decode(&mut items)?;
            if location.len() + edit.depth() > MAX_DEPTH {
                return None;
            }

            self.edit(&location, edit)?;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use base::ids::{DbId, ShardId, SlotId};
    use base::time::{Nanos, Now};

    use super::*;
    use crate::journal::{Record, Recorder};
    use crate::store::{Packing, Store, StoreConfig};

    #[test]
    #[ignore = "ci: slow"]
    fn edits_keep_the_count_of_memory_exact_and_freeing_ends() {
        let long = "a name that is too long to be stored inline";
        let value = || Json::parse(format!(r#"["{long}",{{"{long}":[1]}}]"#).as_bytes()).unwrap();
        let mut document = Document::new(Json::parse(br#"{"o":{},"a":[],"s":""}"#).unwrap());
        let mut edit = |location: &[u32], edit: Edit<'_>| {
            document.apply(location, edit).unwrap();
            assert_eq!(document.content_bytes, document.root().content_bytes());
        };
        for n in 0..300 {
            edit(&[0], Edit::Insert(&format!("{}{}", &long[n % 2 * 40..], n % 250), value()));
            edit(&[1], Edit::Splice(0..0, vec![value()]));
            edit(&[2], Edit::Append("é"));
        }
        for parent in [0, 1].into_iter().cycle().take(120) {
            edit(&[parent], Edit::RemoveChildren(vec![0, 3]));
            edit(&[parent, 1], Edit::Remove);
            edit(&[parent, 0], Edit::Set(Json::Null));
        }
        let steps = (0..100).take_while(|_| document.free_step()).count();
        assert!((1..10).contains(&steps), "{steps}");
    }

    /// The journaled items of setting a number at each of the `locations`, in a key with a long name.
    fn journaled_items(locations: &[&[u32]]) -> Vec<u8> {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 7, stats: Arc::default() });
        store.record_changes(Recorder::new(ShardId(0)), SlotId::FIRST..=SlotId::LAST);

        let key = store.hasher().key(&[b'n'; 128]);
        let now = Now { mono: Nanos(0), wall_us: 0 };
        let edit = |document: &mut Change<'_, Document>| {
            for location in locations {
                let applied = document.edit(location, Edit::Set(Json::parse(b"1").unwrap()));
                assert_eq!(applied.is_some(), location.is_empty());
            }

            document.log.as_ref().unwrap().out.clone()
        };
        let journal = store.change(DbId(0), key, &Packing::default(), now, edit).unwrap();

        let mut rest = &journal[..];
        let mut all_items = Vec::new();
        while let Some(record) = Record::next(&mut rest).unwrap() {
            let Record::Part { items, .. } = record else { panic!("{record:?}") };
            all_items.extend_from_slice(items);
        }

        all_items
    }

    #[test]
    fn a_failed_edit_leaves_no_trace_in_the_journal() {
        const ROOT: &[u32] = &[];
        const MISSING_CHILD: &[u32] = &[9];

        let expected = journaled_items(&[ROOT; 2]);
        assert!(!expected.is_empty());

        for position in 0..=2 {
            let mut locations = vec![ROOT; 2];
            locations.insert(position, MISSING_CHILD);

            assert_eq!(journaled_items(&locations), expected, "{position}");
        }
    }
}
