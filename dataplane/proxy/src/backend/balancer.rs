//! Endpoint selection, shared by the HTTP and TCP proxies.

#![forbid(unsafe_code)]

use base::time::Nanos;
use routing::config::{BackendId, RuleId};

use super::upstream_pool::UpstreamPool;
use crate::active_config::{ActiveConfig, SelectionInput};
use crate::backend::target::{FailedEndpoints, Target};
use crate::error::ProxyError;
use crate::observe::request_id::Random;
use crate::state::Backends;

/// Selects endpoints, using state borrowed from one shard's proxy.
pub(crate) struct Balancer<'a> {
    pub(crate) served: &'a ActiveConfig,
    pub(crate) pool: &'a UpstreamPool,
    /// Round-robin counter of each backend.
    pub(crate) turns: &'a mut Vec<u64>,
    pub(crate) random: &'a mut Random,
    pub(crate) now: Nanos,
}

impl Backends {
    #[inline]
    pub(crate) fn balancer<'a>(
        &'a mut self,
        served: &'a ActiveConfig,
        random: &'a mut Random,
        now: Nanos,
    ) -> Balancer<'a> {
        Balancer { served, pool: &self.pool, turns: &mut self.turns, random, now }
    }
}

impl Balancer<'_> {
    /// Selects an endpoint like [`Self::choose`], or fails with the reason why there is none.
    #[inline]
    pub(crate) fn endpoint(self, to: (RuleId, BackendId), key: u64) -> Result<Target, ProxyError> {
        let served = self.served;
        self.choose(to, key).ok_or_else(|| served.missing_endpoint(to.1))
    }

    /// Selects an endpoint for a rule's backend. `key` is used by consistent hashing.
    pub(crate) fn choose(self, to: (RuleId, BackendId), key: u64) -> Option<Target> {
        self.choose_after(to, key, Default::default())
    }

    /// Selects an endpoint, preferring endpoints that are not in `failed`.
    pub(super) fn choose_after(
        self,
        (rule, backend): (RuleId, BackendId),
        key: u64,
        failed: FailedEndpoints,
    ) -> Option<Target> {
        let Self { served, pool, turns, random, now } = self;
        let draw = SelectionInput { pool, turns, random: random.next(), key, now, failed };
        served.choose(rule, backend, draw)
    }

    /// Selects another endpoint after connecting to `failed` has failed. If the configuration has
    /// changed meanwhile, the rule and backend IDs in `failed` are stale, so the same address is
    /// tried again.
    pub(crate) fn choose_again(self, failed: Target) -> Option<Target> {
        if self.served.config.generation() != failed.generation {
            return Some(failed);
        }
        let (to, before) = ((failed.rule, failed.backend), failed.failed.with(failed.slot));
        let next = self.choose_after(to, failed.key, before)?;
        (next.slot != failed.slot).then_some(next)
    }
}
