//! Streams: entries in the order of their IDs, and consumer groups.
//!
//! Commands, the journal and RDB files all change a stream through [`StreamOp`], so a replay
//! cannot differ from the original.

#![forbid(unsafe_code)]

mod entries;
mod export;
mod group;
mod id;
mod idempotency;
mod op;

use std::collections::BTreeMap;

pub use entries::{Entries, StreamEntry};
pub(crate) use export::ExportCursor;
pub use group::{Activity, ConsumerGroup, Delivery, GroupPosition};
pub use id::StreamId;
pub(crate) use idempotency::Idempotency;
pub use idempotency::{MessageKey, Retention};
pub use op::{GroupOp, StreamOp};

use crate::journal::Part;
use crate::pace;

use super::field_names::FieldNames;
use super::object::{Collection, Kind, in_object};
use crate::store::{Change, Packing, View};

/// Stream metadata that outlives deleted entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counters {
    /// The last generated ID. New entries must have a greater one.
    pub last_id: StreamId,
    /// The greatest ID that XDEL has removed.
    pub max_deleted: StreamId,
    /// Number of entries ever added, including deleted ones.
    pub entries_added: u64,
}

/// A stream. Unlike other collections it keeps its key when it has no entries.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    /// The entries, in the order of their IDs.
    pub entries: Entries,
    /// The totals that XINFO STREAM reports.
    pub counters: Counters,
    /// The consumer groups, by name.
    pub groups: BTreeMap<Box<[u8]>, ConsumerGroup>,
    group_bytes: usize,
    /// The state of idempotent producers, created once a client uses IDMP, IDMPAUTO or XCFGSET.
    pub idempotency: Option<Box<Idempotency>>,
    /// Whether any change has been applied to the stream. Until then it is not stored, so that a
    /// failed command creates no key.
    exists: bool,
}

static MISSING: Stream = Stream::new();

impl Stream {
    pub(crate) const fn new() -> Self {
        let counters =
            Counters { last_id: StreamId::MIN, max_deleted: StreamId::MIN, entries_added: 0 };
        Self {
            entries: Entries::new(),
            counters,
            groups: BTreeMap::new(),
            group_bytes: 0,
            idempotency: None,
            exists: false,
        }
    }

    /// Bytes of memory that the stream uses.
    pub fn memory(&self) -> usize {
        let remembered = self.idempotency.as_deref().map_or(0, Idempotency::bytes);
        let groups = match self.groups.len() {
            0 => 0,
            len => crate::heap::btree::<Box<[u8]>, ConsumerGroup>(len),
        };

        size_of::<Self>() + self.entries.bytes() + groups + self.group_bytes + remembered
    }

    /// The ID of the first entry, or `0-0`.
    pub fn first_id(&self) -> StreamId {
        self.entries.first().map_or(StreamId::MIN, |entry| entry.id)
    }

    /// Appends an entry; `false` if `id` is not greater than that of the last entry.
    pub(crate) fn append<'a>(
        &mut self,
        id: StreamId,
        strings: impl Iterator<Item = &'a [u8]> + Clone,
        packing: &Packing,
    ) -> bool {
        if id <= self.entries.last_id().unwrap_or(StreamId::MIN) {
            return false;
        }
        self.entries.push(id, strings, packing);
        self.counters.last_id = id;
        self.counters.entries_added = self.counters.entries_added.saturating_add(1);
        self.exists = true;
        true
    }

    /// Applies a change; `false` if the entry, group or consumer that it targets does not exist.
    pub(crate) fn apply(&mut self, op: StreamOp<'_>, packing: &Packing) -> bool {
        pace::lookup();

        let applied = match op {
            StreamOp::Append(entry) => self.append(entry.id, entry.strings(), packing),
            StreamOp::Delete(id) => {
                let removed = self.entries.remove(id);
                if removed {
                    self.counters.max_deleted = self.counters.max_deleted.max(id);
                }
                removed
            }
            StreamOp::Trim(last) => {
                self.entries.trim(last);
                true
            }
            StreamOp::SetCounters(counters) => {
                self.counters = counters;
                true
            }
            StreamOp::Remember(id, key) => {
                self.idempotency.get_or_insert_default().remember(key, id);
                true
            }
            StreamOp::SetRetention(retention) => {
                if self.idempotency.as_ref().is_none_or(|it| it.retention != retention) {
                    self.idempotency = Some(Box::new(Idempotency::new(retention)));
                }
                true
            }
            StreamOp::Group(name, op) => self.apply_to_group(name, op),
        };
        self.exists |= applied;
        applied
    }

    fn apply_to_group(&mut self, name: &[u8], op: GroupOp<'_>) -> bool {
        if matches!(op, GroupOp::SetPosition(_)) && !self.groups.contains_key(name) {
            self.group_bytes += name.len() + self.groups.entry(name.into()).or_default().bytes();
        }
        let Some(group) = self.groups.get_mut(name) else { return false };
        self.group_bytes -= group.bytes();
        let mut applied = true;
        match op {
            GroupOp::Destroy => {
                group.clear();
                self.groups.remove(name);
                self.group_bytes -= name.len();
                return true;
            }
            GroupOp::SetPosition(position) => group.position = position,
            GroupOp::SetConsumer(consumer, activity) => group.set_consumer(consumer, activity),
            GroupOp::RemoveConsumer(consumer) => applied = group.remove_consumer(consumer),
            GroupOp::Assign(id, consumer, delivery) => {
                applied = group.assign(id, consumer, delivery)
            }
            GroupOp::Acknowledge(id) => applied = group.acknowledge(id),
        }
        self.group_bytes += group.bytes();
        applied
    }

    /// Whether a group has not yet read or acknowledged the entry `id`.
    pub fn is_referenced(&self, id: StreamId) -> bool {
        let needs = |group: &ConsumerGroup| {
            id > group.position.last_delivered || group.pending.contains_key(&id)
        };
        pace::each(self.groups.values()).any(needs)
    }

    /// Whether XDEL may have removed an entry at or after `id`.
    fn has_gaps_from(&self, id: StreamId) -> bool {
        let deleted = self.counters.max_deleted;
        !self.entries.is_empty() && deleted != StreamId::MIN && id <= deleted
    }

    /// Number of entries ever added to the stream up to and including `id`, if that can be derived
    /// from the stream's counters.
    fn added_up_to(&self, id: StreamId) -> Option<u64> {
        let Counters { last_id, max_deleted, entries_added } = self.counters;
        let len = self.entries.len() as u64;
        if entries_added == 0 || id == last_id || (len == 0 && id < last_id) {
            return Some(entries_added);
        }
        let first = self.first_id();
        let is_known = id < last_id && id <= first && max_deleted < first;
        is_known.then(|| entries_added.saturating_sub(len) + u64::from(id == first))
    }

    /// A consumer group's `entries-read` counter, unless it is unknown or XDEL may have removed
    /// entries that the group has not read.
    fn exact_entries_read(&self, position: GroupPosition) -> Option<u64> {
        position.entries_read.filter(|_| !self.has_gaps_from(position.last_delivered))
    }

    /// The position of a group after the delivery of its next entry, `id`.
    pub fn advance(&self, position: GroupPosition, id: StreamId) -> GroupPosition {
        let has_missed_none = position.last_delivered >= self.first_id();
        let read = self.exact_entries_read(position).filter(|_| has_missed_none);
        let counted = read.map(|read| read.saturating_add(1));
        GroupPosition { last_delivered: id, entries_read: counted.or_else(|| self.added_up_to(id)) }
    }

    /// The number of entries that a group has not read, if it is known.
    pub fn lag(&self, position: GroupPosition) -> Option<i64> {
        let added = self.counters.entries_added;
        if added == 0 {
            return Some(0);
        }
        let id = position.last_delivered;
        let read = self.exact_entries_read(position).or_else(|| self.added_up_to(id))?;
        Some(added.wrapping_sub(read) as i64)
    }
}

/// Maximum length of a group or consumer name. The journal repeats both for each pending entry.
pub const MAX_NAME_BYTES: usize = 1_024;

impl Stream {
    /// Whether any group or consumer name exceeds [`MAX_NAME_BYTES`].
    pub fn has_long_names(&self) -> bool {
        self.groups.iter().any(|(name, group)| {
            name.len() > MAX_NAME_BYTES
                || group.consumers.keys().any(|it| it.len() > MAX_NAME_BYTES)
        })
    }
}

impl Collection for Stream {
    const KIND: Kind = Kind::Stream;
    type Ref<'a> = &'a Stream;

    /// Returns an empty stream. Streams are never stored inside their key's entry, so there are no
    /// bytes to view.
    fn packed_ref<'a>(_: &'a [u8], _: bool, _: &'a FieldNames) -> &'a Stream {
        &MISSING
    }

    fn by_ref(&self) -> &Stream {
        self
    }

    fn unpack(_: Vec<u8>, _: bool) -> Self {
        Self::new()
    }

    fn pack(self) -> Result<(Vec<u8>, bool), Self> {
        if self.exists { Err(self) } else { Ok((Vec::new(), false)) }
    }

    fn is_empty(&self) -> bool {
        !self.exists
    }

    fn bytes(&self) -> usize {
        self.memory()
    }

    fn free_step(&mut self) -> bool {
        if self.entries.free_step() {
            return true;
        }
        let Some(mut group) = self.groups.first_entry() else { return false };
        self.group_bytes -= group.get().bytes();
        if group.get_mut().free_step() {
            self.group_bytes += group.get().bytes();
        } else {
            group.remove();
        }
        true
    }

    in_object!(Stream);
}

impl<'a> View<'a, Stream> {
    /// The viewed stream.
    pub fn stream(self) -> &'a Stream {
        self.value
    }
}

impl Change<'_, Stream> {
    /// The stream with the changes so far.
    pub fn stream(&self) -> &Stream {
        self.value
    }

    /// Appends and journals an entry whose ID is greater than the stream's last ID.
    pub fn append<'a>(&mut self, id: StreamId, strings: impl Iterator<Item = &'a [u8]> + Clone) {
        if self.value.append(id, strings.clone(), self.packing) {
            self.changed = true;
            self.note(Part::StreamChanged, |out| op::encode_append(out, id, strings));
        }
    }

    /// Applies and journals a change; `false` if the entry, group or consumer that it targets does
    /// not exist.
    pub fn apply(&mut self, op: StreamOp<'_>) -> bool {
        let existed = self.value.exists;
        let applied = self.value.apply(op, self.packing);
        if applied {
            // Changes of groups neither break a WATCH nor wake blocked readers, which would
            // otherwise wake each other for ever.
            self.changed |= !existed || !matches!(op, StreamOp::Group(..));
            self.note(Part::StreamChanged, |out| op.encode(out));
        }
        applied
    }

    /// Applies and journals a change of the group `name`.
    pub fn apply_to_group(&mut self, name: &[u8], op: GroupOp<'_>) -> bool {
        self.apply(StreamOp::Group(name, op))
    }
}
