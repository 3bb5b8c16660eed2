//! Digests of the logical values of keys. They depend on no encoding, hash seed or order of keys.

use base::slot::slot_of;
use base::time::UnixMs;
use rapidhash::v3::rapidhash_v3;
use store::Stream;
use store::rdb::{Entry, Value};
use store::types::stream::{ConsumerGroup, StreamId};

use super::Marker;

/// One digest for each slot of a [`Marker`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotDigests {
    marker: Marker,
    /// For each slot, the number of its keys.
    pub keys: Vec<u64>,
    /// For each slot, the sum of the digests of its keys.
    pub sums: Vec<u64>,
    /// The items so far of the next entry.
    items: Items,
}

impl SlotDigests {
    /// Creates the digests of empty slots.
    pub fn new(marker: Marker) -> Self {
        let slots = marker.slots.start().get()..=marker.slots.end().get();
        Self {
            marker,
            keys: vec![0; slots.len()],
            sums: vec![0; slots.len()],
            items: Items::default(),
        }
    }

    /// Adds items of the collection whose entry follows.
    pub fn add_items(&mut self, value: &Value) {
        self.items.add(value, self.marker.time);
    }

    /// Adds an entry of the dump that began at the marker.
    pub fn add(&mut self, entry: &Entry) {
        self.add_items(&entry.value);
        let items = std::mem::take(&mut self.items);

        let index = slot_of(&entry.key).get().checked_sub(self.marker.slots.start().get());
        let Some(index) = index.map(usize::from).filter(|index| *index < self.sums.len()) else {
            return;
        };
        let Some(value) = value_digest(&entry.value, items) else { return };

        let digest = value.number(entry.db.into()).bytes(&entry.key).expiry(entry.expires);
        self.sums[index] = self.sums[index].wrapping_add(digest.0);
        self.keys[index] += 1;
    }
}

/// A hash of a sequence of items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Digest(u64);

impl Digest {
    fn of(bytes: &[u8]) -> Self {
        Self(rapidhash_v3(bytes))
    }

    fn number(self, number: u64) -> Self {
        Self::of(&(u128::from(self.0) << u64::BITS | u128::from(number)).to_le_bytes())
    }

    fn bytes(self, bytes: &[u8]) -> Self {
        self.number(rapidhash_v3(bytes))
    }

    fn expiry(self, expires: Option<UnixMs>) -> Self {
        self.number(expires.map_or(0, |at| at.0))
    }

    fn stream_id(self, id: StreamId) -> Self {
        self.number(id.ms).number(id.seq)
    }

    fn ordered(self, items: impl Iterator<Item = Self>) -> Self {
        items.fold(self, |digest, item| digest.number(item.0))
    }
}

/// The items of a list in their order, or the sum of those of a set, sorted set or hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Items {
    list: Option<Digest>,
    sum: Option<u64>,
}

impl Items {
    /// Leaves out the fields that have expired at `time`.
    fn add(&mut self, value: &Value, time: UnixMs) {
        match value {
            Value::List(items) => {
                let list = self.list.unwrap_or_else(|| Digest::of(b"list"));
                self.list = Some(list.ordered(items.iter().map(|it| Digest::of(it))));
            }
            Value::Set(items) => self.add_unordered(items.iter().map(|it| Digest::of(it))),
            Value::SortedSet(members) => {
                // Adding 0 turns -0 into 0, as a compact encoding may.
                let scored = members.iter().map(|(score, name)| (name, (score + 0.0).to_bits()));
                self.add_unordered(scored.map(|(name, bits)| Digest::of(name).number(bits)));
            }
            Value::Hash(fields) => {
                let unexpired = fields.iter().filter(|(.., at)| at.is_none_or(|at| at > time));
                self.add_unordered(
                    unexpired.map(|(name, value, at)| Digest::of(name).bytes(value).expiry(*at)),
                );
            }
            _ => {}
        }
    }

    fn add_unordered(&mut self, items: impl Iterator<Item = Digest>) {
        for item in items {
            self.sum = Some(self.sum.unwrap_or(0).wrapping_add(item.0));
        }
    }
}

/// The digest of a value with its `items`. `None` for a hash whose fields have all expired.
fn value_digest(value: &Value, items: Items) -> Option<Digest> {
    let string = |bytes: &[u8], flags: u32| Digest::of(b"string").bytes(bytes).number(flags.into());

    Some(match value {
        Value::String(bytes) => string(bytes, 0),
        Value::Item(bytes, meta) => string(bytes, meta.flags),
        Value::List(_) => items.list?,
        Value::Set(_) => Digest::of(b"set").number(items.sum.unwrap_or(0)),
        Value::SortedSet(_) => Digest::of(b"zset").number(items.sum.unwrap_or(0)),
        Value::Hash(_) => Digest::of(b"hash").number(items.sum?),
        Value::Stream(stream) => stream_digest(stream),
        Value::Sketch(kind, bytes) => Digest::of(kind.name().as_bytes()).bytes(bytes),
        Value::Json(document) => Digest::of(b"json").bytes(&document.to_text()),
        Value::Foreign(name) => Digest::of(name.as_bytes()),
    })
}

fn stream_digest(stream: &Stream) -> Digest {
    let entries = stream.entries.range(StreamId::MIN, StreamId::MAX).map(|entry| {
        Digest::of(b"entry").stream_id(entry.id).ordered(entry.strings().map(Digest::of))
    });
    let groups = stream.groups.iter().map(|(name, group)| group_digest(name, group));

    Digest::of(b"stream")
        .stream_id(stream.counters.last_id)
        .stream_id(stream.counters.max_deleted)
        .number(stream.counters.entries_added)
        .ordered(entries)
        .ordered(groups)
}

/// Leaves out the times of consumers, which a read without a result changes only on the primary.
fn group_digest(name: &[u8], group: &ConsumerGroup) -> Digest {
    let pending = group.pending.iter().map(|(id, entry)| {
        Digest::of(&entry.consumer)
            .stream_id(*id)
            .number(entry.delivery.count)
            .number(entry.delivery.at)
    });

    Digest::of(name)
        .stream_id(group.position.last_delivered)
        .number(group.position.entries_read.unwrap_or(u64::MAX))
        .ordered(group.consumers.keys().map(|consumer| Digest::of(consumer)))
        .ordered(pending)
}
