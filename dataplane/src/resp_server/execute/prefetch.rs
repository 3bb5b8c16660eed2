//! Prefetches the keys and rate-limit buckets of a batch into the CPU cache, in two phases.

#![forbid(unsafe_code)]

use shards::command::{CommandSpec, Shard, lookup};

use super::batch::BatchEntry;

/// Whether a request's first key belongs to this shard, and so is worth prefetching.
#[inline]
fn is_here(shard: &Shard, entry: &BatchEntry) -> bool {
    entry.home(shard.partition) == shard.id
}

/// Prefetches for chunks of requests.
pub(in crate::resp_server) struct Prefetcher {
    /// CL.THROTTLE, whose requests address the rate limiter instead of the store.
    throttle: Option<&'static CommandSpec>,
}

impl Prefetcher {
    pub(in crate::resp_server) fn new() -> Self {
        Self { throttle: lookup(b"cl.throttle") }
    }

    pub(super) fn prefetch_index(&self, shard: &Shard, chunk: &[BatchEntry]) {
        let alone = shard.partition.owns_all_keys(shard.id);
        for entry in chunk.iter().filter(|q| q.key != 0 && (alone || is_here(shard, q))) {
            if self.is_limit(entry) {
                shard.limiter.prefetch_entry(entry.at);
            } else {
                shard.store.prefetch_line(entry.db, entry.at);
            }
        }
    }

    pub(super) fn prefetch_entries(&self, shard: &Shard, chunk: &mut [BatchEntry]) {
        let alone = shard.partition.owns_all_keys(shard.id);
        for entry in chunk.iter_mut().filter(|q| q.key != 0 && (alone || is_here(shard, q))) {
            if self.is_limit(entry) {
                shard.limiter.prefetch_bucket(entry.at);
            } else {
                entry.hint = shard.store.prefetch_entry(entry.db, entry.at);
            }
        }
    }

    /// Whether a request addresses a rate-limit bucket instead of a key.
    #[inline]
    fn is_limit(&self, entry: &BatchEntry) -> bool {
        match (entry.spec, self.throttle) {
            (Some(spec), Some(throttle)) => std::ptr::eq(spec, throttle),
            _ => false,
        }
    }
}
