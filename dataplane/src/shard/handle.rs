//! The state through which the control plane stops a shard and reads its statistics.

#![forbid(unsafe_code)]

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use driver::telemetry::{Mailbox, Stages, TlsStats};
use shards::time::Nanos;

use super::{CacheHandle, ProtocolStats};

/// Default time that in-flight requests get at shutdown.
const DRAIN: Nanos = Nanos(30_000_000_000);

/// The state that one shard shares with the control plane and the other shards. It dereferences to
/// the cache's part.
#[derive(Debug, Default)]
pub struct ShardHandle {
    pub(super) cache: Arc<CacheHandle>,
    /// Whether the shard has stopped accepting clients.
    pub(super) closed: AtomicBool,
    /// The time limit for in-flight requests at shutdown, if [`ShardHandle::limit_drain`] has set
    /// one.
    drain_limit: OnceLock<Nanos>,
    /// Whether idle HTTP/1 clients get time for one more request at shutdown.
    pub(super) has_keep_alive_grace: AtomicBool,
    /// The node's HTTP response cache. Used only on the first shard's handle.
    pub response_cache: Arc<proxy::ResponseCache>,
    /// Whether Redis databases other than 0 had keys when the shard last reported its statistics.
    pub has_other_databases: AtomicBool,
    /// The durations of the event loop's turns, its stalls and its load.
    pub turns: Arc<super::stalls::TurnStats>,
    /// Counters of the proxies.
    pub protocols: ProtocolStats,
    /// Counters of TLS connections.
    pub tls_stats: Arc<TlsStats>,
    /// Mailbox for requesting the shard's histograms.
    pub stages: Mailbox<Stages>,
    /// Mailbox for requesting the latest SLOWLOG entries. Used only on the first shard's handle.
    pub slow_commands: Mailbox<Vec<shards::slow_log::SlowCommand>>,
}

impl Deref for ShardHandle {
    type Target = CacheHandle;

    #[inline]
    fn deref(&self) -> &CacheHandle {
        &self.cache
    }
}

impl ShardHandle {
    /// The cache's part of each handle of a node.
    pub fn caches(node: &[Arc<Self>]) -> Arc<[Arc<CacheHandle>]> {
        node.iter().map(|shard| shard.cache.clone()).collect()
    }

    /// Sets how long in-flight requests may take at shutdown. Only the first call has an effect.
    pub fn limit_drain(&self, limit: Nanos) {
        let _ = self.drain_limit.set(limit);
    }

    /// Gives idle HTTP/1 clients the same time for one more request at shutdown as in an upgrade.
    pub fn grant_keep_alive_grace(&self) {
        self.has_keep_alive_grace.store(true, Ordering::Relaxed);
    }

    pub(super) fn drain_limit(&self) -> Nanos {
        self.drain_limit.get().copied().unwrap_or(DRAIN)
    }

    /// See [`CacheHandle::redis_client_bytes`].
    pub fn redis_client_bytes(node: &[Arc<Self>]) -> u64 {
        CacheHandle::redis_client_bytes(&Self::caches(node))
    }
}
