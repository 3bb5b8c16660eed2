//! Writes large collections to a snapshot in several chunks.
//!
//! A change that arrives meanwhile is translated into its effect on the chunks already written. For
//! a list or a JSON document, those chunks hold a prefix. For other types they hold the items that a
//! scan has visited, and a change may be recorded twice.

#![forbid(unsafe_code)]

use std::ops::Range;

use base::ids::{DbId, SlotId};
use base::time::UnixMs;

use super::part::{count_strings, take_string};
use super::record::{CollectionHead, begin, finish};
use super::{Bytes, LONGEST_ELEMENT, LongString, Part, PartLog, Record, put_string};
use crate::store::types::stream::{ExportCursor, StreamOp};
use crate::store::{End, StoredCollection, WrittenPrefix, export_sketch};

/// Size of the items after which a chunk ends early, since a snapshot asks for the room of one element only.
const MAX_UNCHECKED_BYTES: usize = 256 << 10;

/// Progress of writing one collection in chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Nothing is written yet.
    #[default]
    NotStarted,
    /// The collection has been written up to this scan cursor.
    Scan(u64),
    /// This many leading list elements are written.
    Elements(usize),
    /// A stream is written up to this item.
    Stream(ExportCursor),
    /// This prefix of a JSON document is written.
    Json(WrittenPrefix),
    /// These bytes of a string remain. Later ones arrive as changes.
    String(Range<usize>),
    /// The whole collection is written.
    Done,
}

impl Progress {
    fn cursor(&self) -> u64 {
        if let Self::Scan(cursor) = self { *cursor } else { 0 }
    }

    fn of_json(prefix: WrittenPrefix) -> Self {
        if prefix.is_complete() { Self::Done } else { Self::Json(prefix) }
    }

    fn after_scan(next: u64) -> Self {
        if next == 0 { Self::Done } else { Self::Scan(next) }
    }
}

/// Appends about `count` more items of a large collection to a snapshot, and returns the new
/// progress.
pub(crate) fn encode_chunk(
    (db, slot, key): (DbId, SlotId, &[u8]),
    collection: &StoredCollection<'_>,
    progress: Progress,
    count: usize,
    out: &mut Vec<u8>,
) -> Progress {
    let kind = collection.kind();
    let Some(part) = Part::of_whole(kind) else { return Progress::Done };
    let start = if progress == Progress::NotStarted {
        CollectionHead { db, slot, key, kind, expires: None }.begin(out)
    } else {
        begin(out, part, db, slot, key)
    };

    // The items may be far longer than those from which the caller has derived `count`.
    let max_len = out.len() + MAX_UNCHECKED_BYTES.max(key.len());
    let is_divisible =
        !matches!(collection, StoredCollection::Sketch(..) | StoredCollection::Json(_));
    let max_items =
        if is_divisible { LONGEST_ELEMENT.items_within(MAX_UNCHECKED_BYTES) } else { count };

    let mut expiring = Vec::new();
    let mut next = progress;
    let mut left = count;
    loop {
        let items = left.min(max_items);
        next = encode_items(collection, next, items, out, &mut expiring);
        left -= items;

        if left == 0 || next == Progress::Done || out.len() >= max_len {
            break;
        }
    }

    finish(out, start);
    let mut log = PartLog { out, db, slot, key, changes: &mut 0, last: None };
    for (field, at) in expiring {
        log.note(Part::FieldsExpire, |out| {
            out.extend_from_slice(&at.0.to_le_bytes());
            put_string(out, field);
        });
    }
    next
}

/// Appends about `count` items to the open record, and lists the hash fields among them that expire.
fn encode_items<'a>(
    collection: &'a StoredCollection<'_>,
    progress: Progress,
    count: usize,
    out: &mut Vec<u8>,
    expiring: &mut Vec<(&'a [u8], UnixMs)>,
) -> Progress {
    match collection {
        StoredCollection::Hash(hash) => {
            let next = hash.scan(progress.cursor(), count, |field, value| {
                put_string(out, field);
                put_string(out, value);
                if let Some(Some(at)) = hash.has_expiring().then(|| hash.expiry(field)).flatten() {
                    expiring.push((field, at));
                }
            });
            Progress::after_scan(next)
        }
        StoredCollection::Set(set) => {
            Progress::after_scan(
                set.scan(progress.cursor(), count, |member| put_string(out, &member)),
            )
        }
        StoredCollection::SortedSet(set) => {
            Progress::after_scan(set.export(progress.cursor(), count, |member, score| {
                out.extend_from_slice(&score.to_le_bytes());
                put_string(out, member);
            }))
        }
        StoredCollection::List(list) => {
            let from = if let Progress::Elements(known) = progress { known } else { 0 };
            let to = list.len().min(from + count);
            list.walk(from..to, End::Left, |element| {
                put_string(out, element);
                true
            });
            if to == list.len() { Progress::Done } else { Progress::Elements(to) }
        }
        StoredCollection::Sketch(_, buffer) => {
            let next =
                export_sketch(buffer, progress.cursor() as usize, count, &mut |write| write(out));
            next.map_or(Progress::Done, |offset| Progress::Scan(offset as u64))
        }
        StoredCollection::Json(document) => Progress::of_json(match progress {
            Progress::Json(prefix) => prefix.extend(document, out),
            _ => WrittenPrefix::begin(document, out),
        }),
        StoredCollection::Stream(view) => {
            let cursor =
                if let Progress::Stream(cursor) = progress { cursor } else { ExportCursor::Start };
            let next = view.stream().export(&cursor, count, &mut |op| op.encode(out));
            next.map_or(Progress::Done, Progress::Stream)
        }
    }
}

/// Appends up to `max_bytes` more of a long string, and returns the new progress.
pub(crate) fn encode_string_chunk(
    string: LongString<'_>,
    value: &[u8],
    progress: Progress,
    max_bytes: usize,
    out: &mut Vec<u8>,
) -> Progress {
    let rest = if let Progress::String(rest) = progress {
        rest
    } else {
        string.clear(out);
        string.extend_to(value.len(), out);
        0..value.len()
    };

    let end = rest.end.min(rest.start + max_bytes);
    string.write(rest.start, &value[rest.start..end], out);

    if end == rest.end { Progress::Done } else { Progress::String(end..rest.end) }
}

/// For a collection that a snapshot is writing in chunks, appends the part of a concurrent change
/// that affects the chunks already written. Returns the new progress.
pub(crate) fn encode_change(
    record: &Record<'_>,
    progress: Progress,
    out: &mut Vec<u8>,
) -> Progress {
    match (progress, record) {
        // The first chunk will include the change.
        (Progress::NotStarted, _) => Progress::NotStarted,
        (Progress::Elements(known), Record::Part { part, items, .. }) => {
            let known = change_elements(record, (*part, items), known, out);
            Progress::Elements(known)
        }
        (
            Progress::Stream(cursor),
            Record::Part { db, slot, key, part: Part::StreamChanged, items },
        ) => {
            let mut log = PartLog { out, db: *db, slot: *slot, key, changes: &mut 0, last: None };
            let mut items = Bytes(items);
            while let Some(op) = StreamOp::decode(&mut items) {
                if !cursor.is_before(op) {
                    log.note(Part::StreamChanged, |out| op.encode(out));
                }
            }
            Progress::Stream(cursor)
        }
        (
            Progress::Json(mut prefix),
            Record::Part { db, slot, key, part: Part::JsonEdited, items },
        ) => {
            let mut edits = Vec::new();
            prefix.follow(Bytes(items), &mut edits);

            if !edits.is_empty() {
                let start = begin(out, Part::JsonEdited, *db, *slot, key);
                out.extend_from_slice(&edits);
                finish(out, start);
            }
            Progress::of_json(prefix)
        }
        (progress, _) => {
            record.encode(out);
            progress
        }
    }
}

/// For a list whose first `known` elements a snapshot has already written, appends the part of a
/// concurrent change that affects those elements. Returns their new count.
fn change_elements(
    record: &Record<'_>,
    (part, items): (Part, &[u8]),
    mut known: usize,
    out: &mut Vec<u8>,
) -> usize {
    let Record::Part { db, slot, key, .. } = *record else { return known };
    let mut log = PartLog { out, db, slot, key, changes: &mut 0, last: None };
    let mut items = Bytes(items);
    match part {
        Part::PushedLeft => {
            known += count_strings(items.0);
            record.encode(log.out);
        }
        // Appended elements arrive with the last chunk.
        Part::PushedRight => {}
        Part::Inserted | Part::Replaced => {
            while let (Some(rank), Some(element)) = (items.u64(), take_string(&mut items)) {
                if rank < known as u64 {
                    known += usize::from(part == Part::Inserted);
                    log.note(part, |out| {
                        out.extend_from_slice(&rank.to_le_bytes());
                        put_string(out, element);
                    });
                }
            }
        }
        Part::TakenOut => {
            while let (Some(rank), Some(count)) = (items.u64(), items.u64()) {
                let count = count.min((known as u64).saturating_sub(rank));
                if count > 0 {
                    known -= count as usize;
                    log.note(part, |out| {
                        out.extend_from_slice(&rank.to_le_bytes());
                        out.extend_from_slice(&count.to_le_bytes());
                    });
                }
            }
        }
        // The list was deleted, and the key now holds another type.
        _ => record.encode(log.out),
    }
    known
}
