//! Consumer groups: their position, consumers and pending entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::StreamId;

/// Estimated memory of a group or consumer, excluding its name.
const NAMED_BYTES: usize = 256;
/// Estimated memory of a pending entry.
const PENDING_BYTES: usize = 112;

/// The read position of a consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupPosition {
    /// The ID of the last entry delivered to the group.
    pub last_delivered: StreamId,
    /// Number of entries ever added to the stream up to `last_delivered`, if known
    /// (`entries-read`).
    pub entries_read: Option<u64>,
}

/// Unix times in milliseconds of a consumer's last request and last delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The time of the last request.
    pub seen_at: u64,
    /// The time of the last delivery, if there was one.
    pub active_at: Option<u64>,
}

/// The time of an entry's last delivery, and the number of its deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Unix time of the last delivery, in milliseconds.
    pub at: u64,
    /// Number of deliveries.
    pub count: u64,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingEntry {
    pub consumer: Arc<[u8]>,
    pub delivery: Delivery,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Consumer {
    pub activity: Activity,
    pub pending: BTreeSet<StreamId>,
}

/// A consumer group. Each pending entry is also listed by exactly one consumer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsumerGroup {
    /// How far the group has read.
    pub position: GroupPosition,
    /// The delivered entries that are not acknowledged yet.
    pub pending: BTreeMap<StreamId, PendingEntry>,
    /// The group's consumers, by name.
    pub consumers: BTreeMap<Arc<[u8]>, Consumer>,
    name_bytes: usize,
}

impl ConsumerGroup {
    pub(super) fn bytes(&self) -> usize {
        (1 + self.consumers.len()) * NAMED_BYTES
            + self.pending.len() * PENDING_BYTES
            + self.name_bytes
    }

    pub(super) fn set_consumer(&mut self, name: &[u8], activity: Activity) {
        if let Some(consumer) = self.consumers.get_mut(name) {
            consumer.activity = activity;
        } else {
            self.name_bytes += name.len();
            self.consumers.insert(name.into(), Consumer { activity, pending: BTreeSet::new() });
        }
    }

    pub(super) fn remove_consumer(&mut self, name: &[u8]) -> bool {
        let Some(consumer) = self.consumers.remove(name) else { return false };
        self.name_bytes -= name.len();
        for id in &consumer.pending {
            self.pending.remove(id);
        }
        true
    }

    /// Makes `id` a pending entry of a consumer; `false` if the consumer does not exist.
    pub(super) fn assign(&mut self, id: StreamId, name: &[u8], delivery: Delivery) -> bool {
        let Some((consumer, _)) = self.consumers.get_key_value(name) else { return false };
        let entry = PendingEntry { consumer: consumer.clone(), delivery };
        if let Some(previous) = self.pending.insert(id, entry) {
            self.unlist(id, &previous);
        }
        if let Some(consumer) = self.consumers.get_mut(name) {
            consumer.pending.insert(id);
        }
        true
    }

    pub(super) fn acknowledge(&mut self, id: StreamId) -> bool {
        self.pending.remove(&id).map(|entry| self.unlist(id, &entry)).is_some()
    }

    fn unlist(&mut self, id: StreamId, entry: &PendingEntry) {
        if let Some(consumer) = self.consumers.get_mut(&entry.consumer) {
            consumer.pending.remove(&id);
        }
    }

    /// Frees some pending entries of a deleted stream; `false` if there were none.
    pub(super) fn free_step(&mut self) -> bool {
        (0..256)
            .map_while(|_| {
                let id = *self.pending.first_key_value()?.0;
                Some(self.acknowledge(id))
            })
            .count()
            > 0
    }
}
