//! Tells all shards which keys have blocked clients.
//!
//! A group serves blocked clients only when its part ends. So the shard that builds a group must know
//! whether a command could wake one. The filter counts keys by hash: it never misses a key, and a
//! collision only costs a round trip.

#![forbid(unsafe_code)]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use shards::blocking::AwaitedKey;
use shards::command::{Args, CommandSpec, Shard, resolve};

/// Number of counters. With 1,000 awaited keys, 6 % of the other keys collide with one.
const BUCKETS: usize = 16_384;

/// A counting filter of the node's keys on which clients are blocked. A home writes to it only for
/// the first and the last waiter of a key.
#[derive(Debug, Default)]
pub(crate) struct AwaitedFilter {
    keys: AtomicU32,
    /// Allocated when the first client blocks.
    buckets: OnceLock<Box<[AtomicU32]>>,
}

impl AwaitedFilter {
    /// Adds a key that has got its first waiter.
    pub(super) fn insert(&self, key: AwaitedKey) {
        self.bucket(key.1).fetch_add(1, Ordering::Relaxed);
        self.keys.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes a key that has lost its last waiter.
    pub(super) fn remove(&self, key: AwaitedKey) {
        self.bucket(key.1).fetch_sub(1, Ordering::Relaxed);
        self.keys.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether no client of the node is blocked on a key.
    #[inline]
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.keys.load(Ordering::Relaxed) == 0
    }

    /// Whether a client may be blocked on a key of a valid command, in any database.
    #[inline]
    pub(in crate::resp_server) fn matches(
        &self,
        shard: &Shard,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> bool {
        let is_awaited = |index| {
            let hash = args.key(index, shard.hasher()).at.short();
            self.bucket(hash).load(Ordering::Relaxed) > 0
        };
        !self.is_empty() && resolve(spec, args).keys.of(args).any(is_awaited)
    }

    fn bucket(&self, hash: u64) -> &AtomicU32 {
        let buckets =
            self.buckets.get_or_init(|| (0..BUCKETS).map(|_| AtomicU32::new(0)).collect());
        &buckets[hash as usize % BUCKETS]
    }
}
