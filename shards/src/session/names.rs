//! The names that a client watches or subscribes to, with the memory that they take on the node.

#![forbid(unsafe_code)]

use std::collections::{BTreeSet, btree_set};
use std::ops::Deref;

use store::heap::{allocation, btree, btree_pair};

use crate::ids::{ClientId, DbId};
use crate::pubsub::{Subscriber, Topic};

/// A key with its database.
type WatchedKey = (DbId, Box<[u8]>);

/// The keys that a client watches.
#[derive(Debug, Default)]
pub struct WatchedKeys {
    keys: Vec<WatchedKey>,
    bytes: usize,
}

impl WatchedKeys {
    /// Memory of a key's entries in the session and in the watch table, without its name.
    const ENTRY_BYTES: usize = size_of::<WatchedKey>()
        + btree_pair::<(DbId, u64, Box<[u8]>), ()>()
        + btree_pair::<(DbId, u64), BTreeSet<ClientId>>()
        + btree::<ClientId, ()>(1);

    /// Memory of the keys in the session and on the shards that own them, in bytes.
    pub fn memory(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, db: DbId, key: Box<[u8]>) {
        self.bytes += Self::ENTRY_BYTES + 2 * allocation(key.len());
        self.keys.push((db, key));
    }

    /// Removes and returns all keys.
    pub(crate) fn take(&mut self) -> Vec<WatchedKey> {
        std::mem::take(self).keys
    }
}

impl Deref for WatchedKeys {
    type Target = [WatchedKey];

    fn deref(&self) -> &[WatchedKey] {
        &self.keys
    }
}

/// The channels and patterns that a client is subscribed to, indexed by [`Topic`].
#[derive(Clone, Debug)]
pub struct Topics(pub [TopicNames; 3]);

impl Topics {
    /// Creates the empty subscriptions of a client of a node with this many shards.
    pub fn new(shards: usize) -> Self {
        Self(Topic::ALL.map(|topic| TopicNames { topic, shards, names: BTreeSet::new(), bytes: 0 }))
    }

    /// Number of subscriptions of one kind.
    pub fn count(&self, topic: Topic) -> usize {
        self.0[topic as usize].len()
    }

    /// Memory of the names in the session and in the tables of the shards, in bytes.
    pub fn memory(&self) -> usize {
        self.0.iter().map(|names| names.bytes).sum()
    }
}

impl Default for Topics {
    /// Subscriptions that are in no shard's table.
    fn default() -> Self {
        Self::new(0)
    }
}

/// A client's subscriptions of one kind.
#[derive(Clone, Debug)]
pub struct TopicNames {
    topic: Topic,
    shards: usize,
    names: BTreeSet<Box<[u8]>>,
    bytes: usize,
}

impl TopicNames {
    /// Adds a name. Returns whether it is new.
    pub fn insert(&mut self, name: &[u8]) -> bool {
        let is_new = self.names.insert(name.into());
        if is_new {
            self.bytes += self.cost(name);
        }
        is_new
    }

    /// Removes a name. Returns whether it was there.
    pub fn remove(&mut self, name: &[u8]) -> bool {
        let was_there = self.names.remove(name);
        if was_there {
            self.bytes -= self.cost(name);
        }
        was_there
    }

    /// The memory of a subscription, as if no other client had the same one.
    fn cost(&self, name: &[u8]) -> usize {
        let in_session = allocation(name.len()) + btree_pair::<Box<[u8]>, ()>();
        let in_table = allocation(name.len())
            + btree_pair::<Box<[u8]>, BTreeSet<Subscriber>>()
            + btree::<Subscriber, ()>(1);

        // Otherwise only the client's shard and the channel's owner know it.
        let is_everywhere = self.topic.is_known_everywhere(name);
        let tables = if is_everywhere { self.shards } else { self.shards.min(2) };

        in_session + tables * in_table
    }
}

impl Deref for TopicNames {
    type Target = BTreeSet<Box<[u8]>>;

    fn deref(&self) -> &Self::Target {
        &self.names
    }
}

impl<'a> IntoIterator for &'a TopicNames {
    type Item = &'a Box<[u8]>;
    type IntoIter = btree_set::Iter<'a, Box<[u8]>>;

    fn into_iter(self) -> Self::IntoIter {
        self.names.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_once_for_each_copy() {
        let name = vec![b'n'; 100_000];
        let mut topics = Topics::new(8);

        assert!(topics.0[Topic::Channel as usize].insert(&name));
        assert!(!topics.0[Topic::Channel as usize].insert(&name));
        assert_eq!(topics.memory() / name.len(), 3);

        assert!(topics.0[Topic::Pattern as usize].insert(&name));
        assert_eq!(topics.memory() / name.len(), 3 + 9);

        topics.0.iter_mut().for_each(|names| _ = names.remove(&name));
        assert_eq!(topics.memory(), 0);
    }
}
