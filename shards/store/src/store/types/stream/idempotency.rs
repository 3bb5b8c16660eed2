//! The recent messages of idempotent producers, with which XADD detects a repeated message.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{StreamId, StreamOp};
use crate::pace;

/// Estimated memory of one remembered message of an idempotent producer, including its index
/// entries.
const MESSAGE_BYTES: usize = 220;

/// Identifies a message of an idempotent producer by the 128-bit XXH3 hashes of the producer's and
/// the message's IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageKey {
    /// The hash of the producer's ID.
    pub producer: u128,
    /// The hash of the message's ID.
    pub message: u128,
}

/// How long, and how many, messages of idempotent producers a stream remembers; set by XCFGSET.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long a message is remembered.
    pub seconds: u64,
    /// Maximum number of remembered messages of each producer.
    pub per_producer: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { seconds: 100, per_producer: 100 }
    }
}

/// The recent messages of idempotent producers (XADD IDMP) that one stream remembers, to detect
/// duplicates. A message's age comes from the timestamp in its entry ID.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Idempotency {
    pub retention: Retention,
    ids: BTreeMap<MessageKey, StreamId>,
    by_age: BTreeMap<StreamId, MessageKey>,
    by_producer: BTreeMap<u128, BTreeSet<StreamId>>,
}

impl Idempotency {
    pub(super) fn new(retention: Retention) -> Self {
        Self { retention, ..Self::default() }
    }

    fn has_expired(&self, id: StreamId, now_ms: u64) -> bool {
        now_ms.saturating_sub(id.ms) / 1_000 >= self.retention.seconds
    }

    /// The ID of the stream entry that an earlier XADD of the same idempotent message has added, if
    /// it is still remembered.
    pub fn find(&self, key: MessageKey, now_ms: u64) -> Option<StreamId> {
        self.ids.get(&key).copied().filter(|id| !self.has_expired(*id, now_ms))
    }

    /// Remembers which stream entry an idempotent message has added, and forgets the messages that
    /// exceed the retention limits.
    pub(super) fn remember(&mut self, key: MessageKey, id: StreamId) {
        self.forget(id);
        if let Some(earlier) = self.ids.get(&key) {
            self.forget(*earlier);
        }
        self.ids.insert(key, id);
        self.by_age.insert(id, key);
        let own = self.by_producer.entry(key.producer).or_default();
        own.insert(id);
        let is_over_limit = own.len() as u64 > self.retention.per_producer;
        if let Some(oldest) = own.first().copied().filter(|_| is_over_limit) {
            self.forget(oldest);
        }
        while let Some(oldest) = self.by_age.keys().next().copied()
            && self.has_expired(oldest, id.ms)
        {
            self.forget(oldest);
        }
    }

    fn forget(&mut self, id: StreamId) {
        pace::lookup();

        let Some(key) = self.by_age.remove(&id) else { return };
        self.ids.remove(&key);
        let own = self.by_producer.entry(key.producer).or_default();
        own.remove(&id);
        if own.is_empty() {
            self.by_producer.remove(&key.producer);
        }
    }

    /// The stream operations that recreate the remembered messages from an entry ID on, oldest first.
    pub(super) fn export(&self, from: Bound<StreamId>) -> impl Iterator<Item = StreamOp<'_>> {
        self.by_age.range((from, Bound::Unbounded)).map(|(id, key)| StreamOp::Remember(*id, *key))
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.ids.len() * MESSAGE_BYTES
    }
}
