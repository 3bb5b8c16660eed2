//! Writes a large JSON document to a snapshot as a series of edits, while clients change it.
//!
//! The edits build the document in the order of its text. A large array, object or string starts
//! empty and is *open* until all of its content has been appended. A client's edit is passed on as
//! far as it concerns the written prefix; the rest arrives with later parts.

use std::ops::Range;

use super::{Document, Edit, put_insert, put_set, put_splice};
use crate::journal::Bytes;
use crate::json::{Json, Location};

/// Approximate size of one part.
const PART_BYTES: usize = if cfg!(test) { 256 } else { 32 << 10 };
/// What a value counts towards [`PART_BYTES`], beside its text. It bounds the values in a part.
const VALUE_BYTES: usize = 32;

/// The part of a document that a snapshot has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WrittenPrefix {
    /// The written children or bytes of each open value, from the root on. Each further open value
    /// is the last written child of the one before.
    written: Vec<usize>,
}

impl WrittenPrefix {
    /// Appends the edit that creates the document.
    pub(crate) fn begin(document: &Document, out: &mut Vec<u8>) -> Self {
        match empty_if_large(document.root()) {
            Some(empty) => {
                put_set(out, &[], &empty);
                Self { written: vec![0] }
            }
            None => {
                document.export(out);
                Self { written: Vec::new() }
            }
        }
    }

    /// Whether the whole document is written.
    pub(crate) fn is_complete(&self) -> bool {
        self.written.is_empty()
    }

    /// Appends the edits of the next part.
    pub(crate) fn extend(mut self, document: &Document, out: &mut Vec<u8>) -> Self {
        let location = self.location_of_last();
        let Some(written) = self.written.last_mut() else { return self };
        let value = document.root().at(&location).expect("an open value exists");

        let end = end_of_part(value, *written);
        if end > *written {
            put_content(out, &location, value, *written..end);
            *written = end;
        } else if let Some(empty) = value.child(end).and_then(empty_if_large) {
            put_child(out, &location, value, end, &empty);
            *written += 1;
            self.written.push(0);
        } else {
            self.written.pop();
        }
        self
    }

    /// Appends the effect that the encoded `edits` of a client have on the prefix.
    pub(crate) fn follow(&mut self, mut edits: Bytes<'_>, out: &mut Vec<u8>) {
        while let Some((mut location, mut edit)) = Edit::decode(&mut edits) {
            if let Edit::Remove = edit
                && let Some(position) = location.pop()
            {
                edit = Edit::RemoveChildren(vec![position]);
            }

            if let Some(edit) = self.restrict(&location, edit) {
                edit.encode(&location, out);
            }
        }
    }

    /// The location of the innermost open value.
    fn location_of_last(&self) -> Location {
        let parents = &self.written[..self.written.len().saturating_sub(1)];

        parents.iter().map(|written| *written as u32 - 1).collect()
    }

    fn restrict<'a>(&mut self, location: &[u32], edit: Edit<'a>) -> Option<Edit<'a>> {
        if self.is_complete() {
            return Some(edit);
        }

        for (depth, position) in location.iter().map(|it| *it as usize).enumerate() {
            if position >= self.written[depth] {
                return None;
            }
            if self.open_child(depth) != Some(position) {
                return Some(edit);
            }
        }
        self.restrict_to_open(location.len(), edit)
    }

    /// Restricts an edit of the open value at `depth`.
    fn restrict_to_open<'a>(&mut self, depth: usize, edit: Edit<'a>) -> Option<Edit<'a>> {
        let written = self.written[depth];
        let complete = self.open_child(depth).unwrap_or(written);

        match edit {
            Edit::Set(_) | Edit::Remove => {
                self.written.truncate(depth);
                Some(edit)
            }
            // Both append: the journal has a replaced member as `Set`.
            Edit::Insert(..) | Edit::Append(_) => None,
            Edit::Splice(range, _) if range.start >= written => None,
            Edit::Splice(range, items) if range.end <= complete => {
                self.written[depth] = written - range.len() + items.len();
                Some(Edit::Splice(range, items))
            }
            Edit::Splice(range, _) => {
                self.written[depth] = range.start;
                self.written.truncate(depth + 1);
                Some(Edit::Splice(range.start..written, Vec::new()))
            }
            Edit::RemoveChildren(mut positions) => {
                positions.retain(|position| (*position as usize) < written);
                if *positions.last()? as usize == complete {
                    self.written.truncate(depth + 1);
                }

                self.written[depth] -= positions.len();
                Some(Edit::RemoveChildren(positions))
            }
        }
    }

    /// The position of the open child of the open value at `depth`.
    fn open_child(&self, depth: usize) -> Option<usize> {
        (depth + 1 < self.written.len()).then(|| self.written[depth] - 1)
    }
}

/// Subtracts the size of `value` from `budget`. Stops with `None` if that is too small.
fn charge(value: &Json, budget: &mut usize) -> Option<()> {
    *budget = budget.checked_sub(VALUE_BYTES)?;

    match value {
        Json::String(text) => *budget = budget.checked_sub(text.len())?,
        Json::Array(items) => items.iter().try_for_each(|item| charge(item, budget))?,
        Json::Object(members) => {
            for (name, value) in members.iter() {
                *budget = budget.checked_sub(name.len())?;
                charge(value, budget)?;
            }
        }
        _ => {}
    }
    Some(())
}

/// The empty value of the same type, if `value` does not fit into one part.
fn empty_if_large(value: &Json) -> Option<Json> {
    let mut budget = PART_BYTES;
    if charge(value, &mut budget).is_some() {
        return None;
    }

    match value {
        Json::String(_) => Some(Json::String("".into())),
        Json::Array(_) => Some(Json::Array(<_>::default())),
        Json::Object(_) => Some(Json::Object(<_>::default())),
        _ => None,
    }
}

/// The end of the children or bytes from `start` on that fit into one part.
fn end_of_part(value: &Json, start: usize) -> usize {
    if let Json::String(text) = value {
        return text.floor_char_boundary(start + PART_BYTES);
    }

    let mut budget = PART_BYTES;
    let mut end = start;
    while value.child(end).is_some_and(|child| charge(child, &mut budget).is_some()) {
        budget = budget.saturating_sub(name_of(value, end).map_or(0, str::len));
        end += 1;
    }
    end
}

fn name_of(parent: &Json, position: usize) -> Option<&str> {
    let Json::Object(members) = parent else { return None };

    members.get(position).map(|(name, _)| &**name)
}

/// Appends the edits that append the children or bytes in `range` to the open `value`.
fn put_content(out: &mut Vec<u8>, location: &[u32], value: &Json, range: Range<usize>) {
    match value {
        Json::String(text) => Edit::Append(&text[range]).encode(location, out),
        Json::Array(items) => put_splice(out, location, range.start..range.start, &items[range]),
        Json::Object(members) => {
            for (name, member) in range.filter_map(|position| members.get(position)) {
                put_insert(out, location, name, member);
            }
        }
        _ => {}
    }
}

/// Appends the edit that appends `child` to the open `parent`, in place of its child at `position`.
fn put_child(out: &mut Vec<u8>, location: &[u32], parent: &Json, position: usize, child: &Json) {
    match name_of(parent, position) {
        Some(name) => put_insert(out, location, name, child),
        None => put_splice(out, location, position..position, std::slice::from_ref(child)),
    }
}
