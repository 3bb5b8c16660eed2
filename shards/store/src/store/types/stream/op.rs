//! The changes that a stream can undergo, and their encoding in journal records.
//!
//! docs/internals/storage-format.md describes the bytes.

use crate::journal::{Bytes, LONGEST_ELEMENT, put_string, string_bytes, take_string};
use crate::pace;

use super::{
    Activity, Counters, Delivery, GroupPosition, MessageKey, Retention, StreamEntry, StreamId,
};

/// The encoded value of a number that is unknown or unset.
const NONE: u64 = u64::MAX;

/// One change of a stream. Each describes the resulting state rather than a delta, so it is
/// harmless to replay one that a snapshot already includes.
#[derive(Clone, Copy, Debug)]
pub enum StreamOp<'a> {
    /// Adds an entry at the end.
    Append(StreamEntry<'a>),
    /// Removes the entry with this ID.
    Delete(StreamId),
    /// Removes all entries up to and including this ID.
    Trim(StreamId),
    /// Replaces the stream's counters.
    SetCounters(Counters),
    /// Remembers the ID of the stream entry that an idempotent producer's message has added, so
    /// that a duplicate XADD can be detected.
    Remember(StreamId, MessageKey),
    /// Sets how long, and how many, messages of idempotent producers the stream remembers
    /// (XCFGSET). Changing the value forgets all of them.
    SetRetention(Retention),
    /// A change of the consumer group with this name.
    Group(&'a [u8], GroupOp<'a>),
}

/// One change of a consumer group.
#[derive(Clone, Copy, Debug)]
pub enum GroupOp<'a> {
    /// Sets the group's read position, and creates the group if necessary.
    SetPosition(GroupPosition),
    /// Removes the group.
    Destroy,
    /// Sets a consumer's activity times, and creates the consumer if necessary.
    SetConsumer(&'a [u8], Activity),
    /// Removes the consumer with this name.
    RemoveConsumer(&'a [u8]),
    /// Makes an entry pending for a consumer.
    Assign(StreamId, &'a [u8], Delivery),
    /// Removes an entry from the group's pending entries.
    Acknowledge(StreamId),
}

fn put(out: &mut Vec<u8>, tag: u8, numbers: &[u64], strings: &[&[u8]]) {
    out.push(tag);
    numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
    strings.iter().for_each(|string| put_string(out, string));
}

/// Encodes [`StreamOp::Append`] from alternating field names and values.
pub(super) fn encode_append<'a>(
    out: &mut Vec<u8>,
    id: StreamId,
    strings: impl Iterator<Item = &'a [u8]> + Clone,
) {
    let len: usize = strings.clone().map(string_bytes).sum();
    LONGEST_ELEMENT.note_entry(len);

    put(out, 1, &[id.ms, id.seq, len as u64], &[]);
    strings.for_each(|string| put_string(out, string));
}

fn take_id(items: &mut Bytes<'_>) -> Option<StreamId> {
    Some(StreamId { ms: items.u64()?, seq: items.u64()? })
}

impl<'a> StreamOp<'a> {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        pace::item();

        match self {
            Self::Append(entry) => encode_append(out, entry.id, entry.strings()),
            Self::Delete(id) => put(out, 2, &[id.ms, id.seq], &[]),
            Self::Trim(id) => put(out, 3, &[id.ms, id.seq], &[]),
            Self::SetCounters(Counters { last_id: last, max_deleted: deleted, entries_added }) => {
                put(out, 4, &[last.ms, last.seq, deleted.ms, deleted.seq, entries_added], &[]);
            }
            Self::Remember(id, MessageKey { producer, message }) => {
                put(out, 11, &[id.ms, id.seq], &[]);
                out.extend([producer, message].into_iter().flat_map(u128::to_le_bytes));
            }
            Self::SetRetention(it) => put(out, 12, &[it.seconds, it.per_producer], &[]),
            Self::Group(group, op) => match op {
                GroupOp::SetPosition(GroupPosition { last_delivered: id, entries_read }) => {
                    put(out, 5, &[id.ms, id.seq, entries_read.unwrap_or(NONE)], &[group]);
                }
                GroupOp::Destroy => put(out, 6, &[], &[group]),
                GroupOp::SetConsumer(name, Activity { seen_at, active_at }) => {
                    put(out, 7, &[seen_at, active_at.unwrap_or(NONE)], &[name, group]);
                }
                GroupOp::RemoveConsumer(name) => put(out, 8, &[], &[name, group]),
                GroupOp::Assign(id, name, Delivery { at, count }) => {
                    put(out, 9, &[id.ms, id.seq, at, count], &[name, group]);
                }
                GroupOp::Acknowledge(id) => put(out, 10, &[id.ms, id.seq], &[group]),
            },
        }
    }

    /// Decodes the next stream change from the front of a journal record's `items`; `None` if it is
    /// malformed or missing.
    pub(crate) fn decode(items: &mut Bytes<'a>) -> Option<Self> {
        let optional = |number: u64| (number != NONE).then_some(number);
        let op = match items.u8()? {
            1 => {
                let (id, len) = (take_id(items)?, usize::try_from(items.u64()?).ok()?);
                let body = items.take(len)?;

                LONGEST_ELEMENT.note_entry(len);
                return Some(Self::Append(StreamEntry { id, names: &[], body }));
            }
            2 => return take_id(items).map(Self::Delete),
            3 => return take_id(items).map(Self::Trim),
            4 => {
                let (last_id, max_deleted) = (take_id(items)?, take_id(items)?);
                let entries_added = items.u64()?;
                return Some(Self::SetCounters(Counters { last_id, max_deleted, entries_added }));
            }
            5 => GroupOp::SetPosition(GroupPosition {
                last_delivered: take_id(items)?,
                entries_read: optional(items.u64()?),
            }),
            6 => GroupOp::Destroy,
            7 => {
                let activity =
                    Activity { seen_at: items.u64()?, active_at: optional(items.u64()?) };
                GroupOp::SetConsumer(take_string(items)?, activity)
            }
            8 => GroupOp::RemoveConsumer(take_string(items)?),
            9 => {
                let id = take_id(items)?;
                let delivery = Delivery { at: items.u64()?, count: items.u64()? };
                GroupOp::Assign(id, take_string(items)?, delivery)
            }
            10 => GroupOp::Acknowledge(take_id(items)?),
            11 => {
                let id = take_id(items)?;
                let mut hash = || Some(u128::from_le_bytes(items.take(16)?.try_into().ok()?));
                return Some(Self::Remember(
                    id,
                    MessageKey { producer: hash()?, message: hash()? },
                ));
            }
            12 => {
                let retention = Retention { seconds: items.u64()?, per_producer: items.u64()? };
                return Some(Self::SetRetention(retention));
            }
            _ => return None,
        };
        Some(Self::Group(take_string(items)?, op))
    }
}
