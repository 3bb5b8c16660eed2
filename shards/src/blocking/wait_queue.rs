//! The order of the clients that are blocked on each key.
//!
//! The waiters of a key form one *line* for each [`Interest`]. If the key cannot serve the front of a
//! line, it can serve nobody in that line. So a change of a key costs one check for each line, and
//! one for each client that is served.

#![forbid(unsafe_code)]

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use store::Key;
use store::types::stream::StreamId;

use super::{AwaitedKey, Interest};
use crate::ids::{DbId, ShardId};
use crate::partition::MAX_SHARDS;
use crate::time::Nanos;

/// The position of a blocked client in a line of one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition {
    /// The awaited key.
    pub key: AwaitedKey,
    /// The interest that all clients of the line share.
    pub interest: Interest,
    /// The ID after which an XREAD reads. It orders the line, since XREAD consumes nothing.
    pub after: StreamId,
    /// The client's arrival sequence number.
    pub number: u64,
}

#[derive(Debug)]
struct Waiting<W> {
    waiter: W,
    interest: Interest,
    keys: Vec<(AwaitedKey, StreamId)>,
}

/// The clients that are blocked on keys, as in BLPOP, queued per key in arrival order. `W` is the
/// state of one blocked client.
#[derive(Debug)]
pub struct WaitQueue<W> {
    waiters: BTreeMap<u64, Waiting<W>>,
    positions: BTreeSet<QueuePosition>,
    /// The name of each awaited key; `None` once several names have shared its hash.
    names: BTreeMap<AwaitedKey, Option<Box<[u8]>>>,
    /// The timestamp, in microseconds, of the latest arrival sequence number that was issued here
    /// or seen on a blocked client from another shard.
    last_us: u64,
}

impl<W> Default for WaitQueue<W> {
    fn default() -> Self {
        Self {
            waiters: BTreeMap::new(),
            positions: BTreeSet::new(),
            names: BTreeMap::new(),
            last_us: 0,
        }
    }
}

impl<W> WaitQueue<W> {
    /// Number of waiters.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Whether there are no waiters.
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Issues the arrival sequence number of a blocked client, which also serves as its ID. Numbers
    /// are unique within the node and increase with time, so a client keeps its place in the queue
    /// when its keys move to another shard.
    pub fn ticket(&mut self, shard: ShardId, now: Nanos) -> u64 {
        self.last_us = (now.0 / 1_000).max(self.last_us + 1);
        self.last_us * u64::from(MAX_SHARDS) + u64::from(shard.0)
    }

    /// Adds a blocked client to a line of each of its keys, at the place given by its arrival
    /// sequence number `number`. Returns the keys that had no waiter before.
    pub fn insert(
        &mut self,
        number: u64,
        db: DbId,
        waiter: W,
        interest: Interest,
        keys_of: impl FnOnce(&W) -> Vec<(Key<'_>, StreamId)>,
    ) -> Vec<AwaitedKey> {
        self.last_us = self.last_us.max(number / u64::from(MAX_SHARDS));

        let mut keys = Vec::new();
        let mut new_keys = Vec::new();
        for (name, after) in keys_of(&waiter) {
            let key = (db, name.at.short());
            keys.push((key, after));
            self.positions.insert(QueuePosition { key, interest: interest.clone(), after, number });

            match self.names.entry(key) {
                Entry::Vacant(entry) => {
                    entry.insert(Some(name.bytes.into()));
                    new_keys.push(key);
                }
                Entry::Occupied(entry) => {
                    entry.into_mut().take_if(|known| **known != *name.bytes);
                }
            }
        }

        self.waiters.insert(number, Waiting { waiter, interest, keys });
        new_keys
    }

    /// The name of an awaited key. `None` if several names share its hash.
    pub fn name_of(&self, key: AwaitedKey) -> Option<&[u8]> {
        self.names.get(&key)?.as_deref()
    }

    /// The first position of each line of `key`.
    pub fn fronts(&self, key: AwaitedKey) -> impl Iterator<Item = &QueuePosition> {
        let next_line = move |front: &&QueuePosition| {
            let end = QueuePosition { after: StreamId::MAX, number: u64::MAX, ..(*front).clone() };
            self.next_of_key(&end)
        };

        std::iter::successors(self.first_of_key(key), next_line)
    }

    /// The next position in the line of `position`, whose client may have left the queue.
    pub fn behind(&self, position: &QueuePosition) -> Option<&QueuePosition> {
        self.next_of_key(position).filter(|next| next.interest == position.interest)
    }

    fn first_of_key(&self, key: AwaitedKey) -> Option<&QueuePosition> {
        let start =
            QueuePosition { key, interest: Interest::Entries, after: StreamId::MIN, number: 0 };

        self.positions.range(start..).next().filter(|first| first.key == key)
    }

    fn next_of_key(&self, position: &QueuePosition) -> Option<&QueuePosition> {
        let mut later = self.positions.range((Bound::Excluded(position), Bound::Unbounded));

        later.next().filter(|next| next.key == position.key)
    }

    /// All blocked clients with their arrival sequence numbers, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &W)> {
        self.waiters.iter().map(|(number, waiting)| (*number, &waiting.waiter))
    }

    /// The keys that the blocked client with the arrival sequence number `number` waits for.
    pub fn keys_of(&self, number: u64) -> impl Iterator<Item = AwaitedKey> {
        let keys = self.waiters.get(&number).into_iter().flat_map(|waiting| &waiting.keys);
        keys.map(|(key, _)| *key)
    }

    /// The blocked client with the arrival sequence number `number`.
    pub fn get(&self, number: u64) -> Option<&W> {
        self.waiters.get(&number).map(|waiting| &waiting.waiter)
    }

    /// A mutable reference to the blocked client with the arrival sequence number `number`.
    pub fn get_mut(&mut self, number: u64) -> Option<&mut W> {
        self.waiters.get_mut(&number).map(|waiting| &mut waiting.waiter)
    }

    /// Removes a waiter. Returns it with the keys that have no waiters left.
    pub fn remove(&mut self, number: u64) -> Option<(W, Vec<AwaitedKey>)> {
        let Waiting { waiter, interest, keys } = self.waiters.remove(&number)?;

        let mut unwanted = Vec::new();
        for (key, after) in keys {
            self.positions.remove(&QueuePosition {
                key,
                interest: interest.clone(),
                after,
                number,
            });
            if self.first_of_key(key).is_none() && self.names.remove(&key).is_some() {
                unwanted.push(key);
            }
        }

        Some((waiter, unwanted))
    }
}

#[cfg(test)]
mod tests {
    use store::{Hasher, Kind};

    use super::*;

    /// Names of keys, each with the first part of a stream ID.
    type Names = &'static [(&'static str, u64)];

    const DB: DbId = DbId(0);
    const LIST: Interest = Interest::Value(Kind::List);

    fn awaited(name: &str) -> AwaitedKey {
        (DB, Hasher::new(7).hash(name.as_bytes()).short())
    }

    fn keys_of(names: &Names) -> Vec<(Key<'_>, StreamId)> {
        let key = |name: &'static str| Hasher::new(7).key(name.as_bytes());
        names.iter().map(|&(name, ms)| (key(name), StreamId { ms, seq: 0 })).collect()
    }

    fn lines_of(queue: &WaitQueue<Names>, name: &str) -> Vec<Vec<u64>> {
        let numbers = |front: &QueuePosition| {
            let line = std::iter::successors(Some(front), |&position| queue.behind(position));
            line.map(|position| position.number).collect()
        };
        queue.fronts(awaited(name)).map(numbers).collect()
    }

    #[test]
    fn waiters_are_fifo_per_key() {
        let mut queue = WaitQueue::<Names>::default();
        let [first, second, other] = [2, 1, 0].map(|shard| queue.ticket(ShardId(shard), Nanos(5)));

        assert_eq!(queue.insert(second, DB, &[("b", 0)], LIST, keys_of), [awaited("b")]);
        let names = &[("a", 0), ("b", 0), ("a", 0)];
        assert_eq!(queue.insert(first, DB, names, LIST, keys_of), [awaited("a")]);
        queue.insert(other, DbId(1), &[("b", 0), ("c", 0)], LIST, keys_of);
        assert_eq!(lines_of(&queue, "b"), [[first, second]]);
        assert!(lines_of(&queue, "c").is_empty());

        assert_eq!(queue.remove(first).unwrap().1, [awaited("a")]);
        assert_eq!(lines_of(&queue, "b"), [[second]]);
        assert_eq!(queue.remove(second).unwrap().1, [awaited("b")]);
        assert_eq!(queue.remove(second), None);
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn each_interest_has_a_line_and_stream_readers_are_ordered_by_id() {
        let mut queue = WaitQueue::<Names>::default();
        queue.insert(1, DB, &[("a", 900)], Interest::Entries, keys_of);
        queue.insert(2, DB, &[("a", 0)], LIST, keys_of);
        queue.insert(3, DB, &[("a", 0)], Interest::Value(Kind::SortedSet), keys_of);
        queue.insert(4, DB, &[("a", 5)], Interest::Entries, keys_of);
        queue.insert(5, DB, &[("a", 0)], LIST, keys_of);

        let mut lines = lines_of(&queue, "a");
        lines.sort();

        assert_eq!(lines, [&[2, 5][..], &[3], &[4, 1]]);
    }

    #[test]
    fn a_key_has_no_name_after_a_collision() {
        let mut queue = WaitQueue::<Names>::default();
        queue.insert(1, DB, &[("a", 0)], LIST, keys_of);
        assert_eq!(queue.name_of(awaited("a")), Some(&b"a"[..]));

        let colliding = Key { bytes: b"other", ..Hasher::new(7).key(b"a") };
        queue.insert(2, DB, &[], LIST, |_| vec![(colliding, StreamId::MIN)]);

        assert_eq!(queue.name_of(awaited("a")), None);
    }
}
