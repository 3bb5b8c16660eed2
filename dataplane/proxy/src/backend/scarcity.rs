//! Keeps the requests to a hung Service from taking the node's last descriptors.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU32, Ordering};

use base::ids::ShardId;
use base::time::Nanos;
use routing::config::BackendId;

use super::target::Target;
use crate::ActiveConfig;

/// How long a shard uses its count of the busiest Service, which reads all endpoints.
const RECOUNT_INTERVAL: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// A Service with fewer requests than the descriptors divided by this value is never refused.
const SMALL_SHARE_DIVISOR: u64 = 32;

/// A lower bound of each shard's open requests to one endpoint.
///
/// A shard raises its own value only when it dials, and lowers it when requests end. So requests
/// over warm connections write nothing, while those that hang are all counted.
#[derive(Debug, Default)]
pub(crate) struct OpenRequests(Box<[AtomicU32]>);

impl OpenRequests {
    pub(crate) fn new(shards: usize) -> Self {
        Self((0..shards).map(|_| AtomicU32::new(0)).collect())
    }

    pub(super) fn set(&self, shard: ShardId, requests: u32) {
        if let Some(own) = self.0.get(usize::from(shard.0)) {
            own.store(requests, Ordering::Relaxed);
        }
    }

    fn total(&self) -> u64 {
        self.0.iter().map(|requests| u64::from(requests.load(Ordering::Relaxed))).sum()
    }
}

impl ActiveConfig {
    fn open_requests(&self, backend: BackendId) -> u64 {
        let endpoints = self.members(backend).map(|place| &self.endpoints[place as usize]);
        endpoints.map(|endpoint| endpoint.shared.open_requests.total()).sum()
    }

    /// The name of the backend with the most open requests over all shards, and their number.
    pub fn busiest_backend(&self) -> Option<(&str, u64)> {
        let backends = (0..self.config.backends()).map(BackendId);
        let counted = backends.map(|backend| (backend, self.open_requests(backend)));
        let (backend, requests) = counted.max_by_key(|(_, requests)| *requests)?;

        (requests > 0).then(|| (self.config.backend(backend).name(), requests))
    }
}

/// Decides which Services get no further connection while descriptors are scarce.
#[derive(Debug, Default)]
pub(crate) struct Scarcity {
    /// The open requests of the busiest Service.
    most_requests: u64,
    next_count: Nanos,
}

impl Scarcity {
    /// Whether the Service of `target` is one of the largest holders of the node's `descriptors`.
    #[cold]
    pub(super) fn blames(
        &mut self,
        served: &ActiveConfig,
        target: &Target,
        descriptors: u64,
        now: Nanos,
    ) -> bool {
        let requests = if target.generation == served.config.generation() {
            served.open_requests(target.backend)
        } else {
            served.find(target).map_or(0, |endpoint| endpoint.shared.open_requests.total())
        };

        if now >= self.next_count {
            self.next_count = now.after(RECOUNT_INTERVAL);
            self.most_requests = served.busiest_backend().map_or(0, |(_, requests)| requests);
        }

        // Two Services that hang together must not take turns at being the smaller one.
        requests >= descriptors / SMALL_SHARE_DIVISOR && 2 * requests >= self.most_requests
    }
}
