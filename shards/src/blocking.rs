//! The wait queue of blocking commands.
//!
//! A command that finds no data is queued under its keys, in arrival order, and is retried from the
//! start when one of them changes. This module executes nothing and knows no connections: the type
//! `W` identifies the waiter.
//!
//! ```text
//! runs, no data -> waits <----- still no data -----+
//!                    |                             |
//!                    +-- a key changes --> retried +-> reply
//!                    +-- timeout or disconnect --> null reply, or dropped
//! ```

#![forbid(unsafe_code)]

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use store::journal::RecordsMark;
use store::{Key, Kind, Stream};

use crate::command::{Args, CommandSpec, OwnedArgs, Shard};
use crate::ids::{DbId, ShardId};
use crate::partition::MAX_SHARDS;
use crate::reply::Protocol;
use crate::script::ScriptRun;
use crate::session::ServerMode;
use crate::time::{Nanos, Now};
pub use store::watch::AwaitedKey;

/// A blocked command, with the session state needed to retry it.
#[derive(Debug)]
pub struct BlockedCommand {
    /// The blocked command's entry in the command table.
    pub spec: &'static CommandSpec,
    /// The command's arguments.
    pub args: OwnedArgs,
    /// The database that was selected.
    pub db: DbId,
    /// The protocol version of the reply.
    pub protocol: Protocol,
    /// Whether the client has set CLIENT NO-TOUCH.
    pub no_touch: bool,
    /// Whether the client uses the standalone or a cluster port.
    pub mode: ServerMode,
    /// The deadline, or `None` to wait forever.
    pub until: Option<Nanos>,
    /// Whether the reply is suppressed by CLIENT REPLY.
    pub silent: bool,
    /// Execution time so far.
    pub spent: Nanos,
    /// Set for a script that has yielded instead of blocking on a key. Also holds the position in
    /// the journal buffer at which the script's changes begin.
    pub script: Option<(ScriptRun, Option<RecordsMark>)>,
}

/// The keys on one shard that a multi-shard blocking command waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AwaitedKeys {
    /// The database of the awaited keys.
    pub db: DbId,
    /// The awaited keys that belong to the shard.
    pub keys: Vec<Box<[u8]>>,
    /// The value type that the command can read.
    pub kind: Kind,
    /// The consumer group of an XREADGROUP.
    pub group: Option<Box<[u8]>>,
    /// The CLAIM option of an XREADGROUP, in milliseconds.
    pub min_idle: Option<u64>,
}

/// The consumer group of a valid XREADGROUP call, or `None` for any other command.
pub fn consumer_group<'a>(spec: &CommandSpec, args: &Args<'a>) -> Option<&'a [u8]> {
    let (mut group, mut n) = (None, 1);
    while spec.name == "xreadgroup" && !args.get(n)?.eq_ignore_ascii_case(b"streams") {
        let is = |option: &[u8]| args.at(n).eq_ignore_ascii_case(option);
        (group, n) = match (is(b"group"), is(b"noack")) {
            (true, _) => (args.get(n + 1), n + 3),
            (_, true) => (group, n + 1),
            _ => (group, n + 2),
        };
    }
    group
}

/// The CLAIM option of a valid XREADGROUP call, in milliseconds.
pub fn claim_min_idle(spec: &CommandSpec, args: &Args<'_>) -> Option<u64> {
    let (mut min_idle, mut n) = (None, 1);
    while spec.name == "xreadgroup" && !args.get(n)?.eq_ignore_ascii_case(b"streams") {
        let is = |option: &[u8]| args.at(n).eq_ignore_ascii_case(option);
        let values = if is(b"group") { 2 } else { usize::from(!is(b"noack")) };
        if is(b"claim") {
            min_idle = u64::try_from(store::number::integer(args.get(n + 1)?)?).ok();
        }
        n += 1 + values;
    }
    min_idle
}

impl Shard {
    /// Whether a consumer group has an entry that has been pending for `min_idle` ms. If not,
    /// schedules a wakeup of the clients blocked on the stream for the earliest time at which one
    /// could qualify.
    pub fn has_claimable_entry(
        &mut self,
        db: DbId,
        key: &[u8],
        group: &[u8],
        min_idle: u64,
        now: Now,
    ) -> bool {
        /// Minimum delay before a blocked XREADGROUP with CLAIM rechecks a consumer group that has
        /// no pending entries.
        const MIN_RETRY_MS: u64 = 100;
        let key = self.hasher().key(key);
        let Some(view) = self.store.peek::<Stream>(db, key, now) else { return false };
        let stream = view.stream();
        let Some(group) = stream.groups.get(group) else { return false };

        let oldest = group.pending_by_delivery().find(|(id, _)| stream.entries.get(*id).is_some());
        let delay = match oldest {
            Some((_, delivery)) => {
                min_idle.saturating_sub(now.unix_ms().0.saturating_sub(delivery.at))
            }
            None => min_idle.max(MIN_RETRY_MS),
        };

        if delay > 0 {
            let at = now.mono.0.saturating_add(delay.saturating_mul(Nanos::MILLISECOND.0));
            self.store.watches.retry_at((db, key.at.short()), Nanos(at));
        }
        delay == 0
    }

    /// Whether a blocked XREADGROUP on `key` would end now: with new entries, or with an error
    /// because the stream or the group is gone.
    pub fn unblocks_group_reader(&self, db: DbId, key: &[u8], group: &[u8], now: Now) -> bool {
        let Some(view) = self.store.peek::<Stream>(db, self.hasher().key(key), now) else {
            return true;
        };
        let stream = view.stream();
        let group = stream.groups.get(group);
        group.is_none_or(|group| stream.entries.last_id() > Some(group.position.last_delivered))
    }
}

/// A consumer group of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamGroup {
    /// The stream's key.
    pub key: Box<[u8]>,
    /// The group's name.
    pub group: Box<[u8]>,
    /// The lowest CLAIM option, in milliseconds, with which a reader has waited for the group.
    pub min_idle: Option<u64>,
}

/// The waiters of one [`AwaitedKey`].
#[derive(Debug)]
struct KeyQueue {
    numbers: BTreeSet<u64>,
    /// See [`WaitQueue::required_key`].
    required_key: Option<Box<[u8]>>,
    /// See [`WaitQueue::only_group`].
    only_group: Option<StreamGroup>,
}

/// The clients that are blocked on keys, as in BLPOP, queued per key in arrival order. `W` is the
/// state of one blocked client.
#[derive(Debug)]
pub struct WaitQueue<W> {
    waiters: BTreeMap<u64, (W, Vec<AwaitedKey>)>,
    keys: BTreeMap<AwaitedKey, KeyQueue>,
    /// The timestamp, in microseconds, of the latest arrival sequence number that was issued here
    /// or seen on a blocked client from another shard.
    last_us: u64,
}

impl<W> Default for WaitQueue<W> {
    fn default() -> Self {
        Self { waiters: BTreeMap::new(), keys: BTreeMap::new(), last_us: 0 }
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

    /// Adds a blocked client to the queue of each of its keys, at the place given by its arrival
    /// sequence number `number`. Returns the keys that had no waiter before. `group` is the consumer
    /// group of a client that waits only for the entries of that group, or for its deletion.
    pub fn insert(
        &mut self,
        number: u64,
        db: DbId,
        waiter: W,
        group: Option<&[u8]>,
        keys_of: impl FnOnce(&W) -> Vec<Key<'_>>,
    ) -> Vec<AwaitedKey> {
        self.last_us = self.last_us.max(number / u64::from(MAX_SHARDS));

        let mut all_keys = Vec::new();
        let mut new_keys = Vec::new();
        for key in keys_of(&waiter) {
            let awaited = (db, key.at.short());
            all_keys.push(awaited);

            match self.keys.entry(awaited) {
                Entry::Vacant(entry) => {
                    let numbers = BTreeSet::from([number]);
                    let required_key = Some(key.bytes.into());
                    let only_group = group.map(|group| StreamGroup {
                        key: key.bytes.into(),
                        group: group.into(),
                        min_idle: None,
                    });
                    entry.insert(KeyQueue { numbers, required_key, only_group });
                    new_keys.push(awaited);
                }
                Entry::Occupied(entry) => {
                    let queue = entry.into_mut();
                    queue.numbers.insert(number);
                    queue.required_key.take_if(|name| **name != *key.bytes);
                    queue
                        .only_group
                        .take_if(|it| *it.key != *key.bytes || Some(&*it.group) != group);
                }
            }
        }

        self.waiters.insert(number, (waiter, all_keys));
        new_keys
    }

    /// Records that the waiter `number` may also be woken by the deletion of one of its keys.
    pub fn wake_on_deletion(&mut self, number: u64) {
        let Some((_, keys)) = self.waiters.get(&number) else { return };
        for key in keys {
            if let Some(queue) = self.keys.get_mut(key) {
                queue.required_key = None;
            }
        }
    }

    /// Records that the waiter `number` also waits for entries that are pending for `min_idle` ms.
    pub fn wake_on_claim(&mut self, number: u64, min_idle: u64) {
        let Some((_, keys)) = self.waiters.get(&number) else { return };

        for key in keys {
            if let Some(group) = self.keys.get_mut(key).and_then(|it| it.only_group.as_mut()) {
                group.min_idle = Some(group.min_idle.unwrap_or(min_idle).min(min_idle));
            }
        }
    }

    /// The name of the key that must exist for any waiter of `key` to be served. `None` if several
    /// names share the hash, or if a deletion may wake a waiter.
    pub fn required_key(&self, key: AwaitedKey) -> Option<&[u8]> {
        self.keys.get(&key)?.required_key.as_deref()
    }

    /// The consumer group whose entries all waiters of `key` wait for. `None` if any client has
    /// waited for something else since the key got its first waiter.
    pub fn only_group(&self, key: AwaitedKey) -> Option<&StreamGroup> {
        self.keys.get(&key)?.only_group.as_ref()
    }

    /// All blocked clients with their arrival sequence numbers, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &W)> {
        self.waiters.iter().map(|(number, (waiter, _))| (*number, waiter))
    }

    /// The ID of the first client that waits for `key` and has arrived after the client `previous`.
    pub fn next_waiter(&self, key: AwaitedKey, previous: Option<u64>) -> Option<u64> {
        let start = previous.map_or(Bound::Unbounded, Bound::Excluded);
        self.keys.get(&key)?.numbers.range((start, Bound::Unbounded)).next().copied()
    }

    /// The keys that the blocked client with the arrival sequence number `number` waits for.
    pub fn keys_of(&self, number: u64) -> &[AwaitedKey] {
        self.waiters.get(&number).map_or(&[], |(_, keys)| keys)
    }

    /// The blocked client with the arrival sequence number `number`.
    pub fn get(&self, number: u64) -> Option<&W> {
        self.waiters.get(&number).map(|(waiter, _)| waiter)
    }

    /// A mutable reference to the blocked client with the arrival sequence number `number`.
    pub fn get_mut(&mut self, number: u64) -> Option<&mut W> {
        self.waiters.get_mut(&number).map(|(waiter, _)| waiter)
    }

    /// The arrival sequence number of the longest-blocked client that matches `wanted`.
    pub fn find(&self, wanted: impl Fn(&W) -> bool) -> Option<u64> {
        self.waiters.iter().find(|(_, (waiter, _))| wanted(waiter)).map(|(number, _)| *number)
    }

    /// Removes a waiter. Returns it with the keys that have no waiters left.
    pub fn remove(&mut self, number: u64) -> Option<(W, Vec<AwaitedKey>)> {
        let (waiter, mut keys) = self.waiters.remove(&number)?;
        keys.retain(|key| {
            let Some(queue) = self.keys.get_mut(key) else { return false };
            queue.numbers.remove(&number);
            let last = queue.numbers.is_empty();
            if last {
                self.keys.remove(key);
            }
            last
        });
        Some((waiter, keys))
    }
}

#[cfg(test)]
mod tests {
    use store::Hasher;

    use super::*;

    type Names = &'static [&'static str];

    fn awaited(name: &str) -> AwaitedKey {
        (DbId(0), Hasher::new(7).hash(name.as_bytes()).short())
    }

    fn keys_of(names: &Names) -> Vec<Key<'_>> {
        names.iter().map(|name| Hasher::new(7).key(name.as_bytes())).collect()
    }

    fn waiters_of(queue: &WaitQueue<Names>, name: &str) -> Vec<u64> {
        let next = |previous| queue.next_waiter(awaited(name), previous);
        std::iter::successors(next(None), |number| next(Some(*number))).collect()
    }

    #[test]
    fn waiters_are_fifo_per_key() {
        let mut queue = WaitQueue::<Names>::default();
        let [first, second, other] = [2, 1, 0].map(|shard| queue.ticket(ShardId(shard), Nanos(5)));

        assert_eq!(queue.insert(second, DbId(0), &["b"], None, keys_of), [awaited("b")]);
        assert_eq!(queue.insert(first, DbId(0), &["a", "b"], None, keys_of), [awaited("a")]);
        queue.insert(other, DbId(1), &["b", "c"], None, keys_of);
        assert_eq!(waiters_of(&queue, "b"), [first, second]);
        assert!(waiters_of(&queue, "c").is_empty());
        assert_eq!(queue.find(|names| *names == ["b"]), Some(second));

        assert_eq!(queue.remove(first).unwrap().1, [awaited("a")]);
        assert_eq!(waiters_of(&queue, "b"), [second]);
        assert_eq!(queue.remove(second).unwrap().1, [awaited("b")]);
        assert_eq!(queue.remove(second), None);
        assert_eq!(queue.len(), 1);
    }

    #[test]
    fn a_group_has_the_lowest_claim_option_of_its_readers() {
        let mut queue = WaitQueue::<Names>::default();
        queue.insert(1, DbId(0), &["a"], Some(b"workers"), keys_of);

        for (number, min_idle) in [(2, 5_000), (3, 50), (4, 700)] {
            queue.insert(number, DbId(0), &["a"], Some(b"workers"), keys_of);
            queue.wake_on_claim(number, min_idle);
        }

        assert_eq!(queue.only_group(awaited("a")).unwrap().min_idle, Some(50));
    }

    #[test]
    fn a_key_has_an_only_group_until_another_kind_of_waiter_joins() {
        let mut queue = WaitQueue::<Names>::default();
        queue.insert(1, DbId(0), &["a", "b", "c"], Some(b"workers"), keys_of);
        queue.insert(2, DbId(0), &["a"], Some(b"workers"), keys_of);
        queue.insert(3, DbId(0), &["b"], Some(b"auditors"), keys_of);
        queue.insert(4, DbId(0), &["c"], None, keys_of);

        let expected =
            StreamGroup { key: b"a"[..].into(), group: b"workers"[..].into(), min_idle: None };
        assert_eq!(queue.only_group(awaited("a")), Some(&expected));
        assert_eq!(queue.only_group(awaited("b")), None);
        assert_eq!(queue.only_group(awaited("c")), None);
    }

    #[test]
    fn no_key_is_required_after_a_collision_or_for_a_deletion() {
        let mut queue = WaitQueue::<Names>::default();
        queue.insert(1, DbId(0), &["a", "b"], None, keys_of);
        queue.insert(2, DbId(0), &["b"], None, keys_of);
        assert_eq!(queue.required_key(awaited("a")), Some(&b"a"[..]));
        assert_eq!(queue.required_key(awaited("b")), Some(&b"b"[..]));

        queue.wake_on_deletion(2);
        assert_eq!(queue.required_key(awaited("b")), None);

        let colliding = Key { bytes: b"other", ..Hasher::new(7).key(b"a") };
        queue.insert(3, DbId(0), &[], None, |_| vec![colliding]);
        assert_eq!(queue.required_key(awaited("a")), None);
    }
}
