//! Prefetches the keys and rate-limit buckets of a batch into the CPU cache, in two phases.

#![forbid(unsafe_code)]

use shards::command::{CommandSpec, Shard, lookup};

use super::batch::BatchEntry;

/// Returns a filter for the consecutive requests whose first key is worth prefetching.
///
/// Behind a request for another shard, those of the same client wait or join a group, which prefetches
/// its own keys.
#[inline]
fn runs_here(shard: &Shard) -> impl FnMut(&BatchEntry) -> bool {
    let owns_all_keys = shard.partition.owns_all_keys(shard.id);
    let mut waiting_origin = u32::MAX;

    move |entry| {
        if entry.key == 0 || owns_all_keys {
            return entry.key != 0;
        }
        if entry.origin != waiting_origin && entry.home(shard.partition) != shard.id {
            waiting_origin = entry.origin;
        }
        entry.origin != waiting_origin
    }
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

    #[inline]
    pub(super) fn prefetch_index(&self, shard: &Shard, chunk: &[BatchEntry]) {
        let mut runs_here = runs_here(shard);
        for entry in chunk.iter().filter(|entry| runs_here(entry)) {
            if self.is_limit(entry) {
                shard.limiter.borrow().prefetch_entry(entry.at);
            } else {
                shard.store.prefetch_line(entry.db, entry.at);
            }
        }
    }

    #[inline]
    pub(super) fn prefetch_entries(&self, shard: &Shard, chunk: &mut [BatchEntry]) {
        let mut runs_here = runs_here(shard);
        for entry in chunk.iter_mut().filter(|entry| runs_here(entry)) {
            if self.is_limit(entry) {
                shard.limiter.borrow().prefetch_bucket(entry.at);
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
