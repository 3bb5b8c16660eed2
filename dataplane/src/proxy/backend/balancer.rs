//! Which endpoint gets a request or a connection: the same for all proxies.
//!
//! Owns nothing; borrows what a proxy has of its own.

#![forbid(unsafe_code)]

use routing::config::{BackendId, RuleId};
use shards::time::Nanos;

use super::upstream_pool::UpstreamPool;
use crate::proxy::active_config::{ActiveConfig, Draw};
use crate::proxy::backend::target::Target;
use crate::proxy::observe::request_id::Random;

/// See the module's text.
pub(crate) struct Balancer<'a> {
    pub(crate) served: &'a ActiveConfig,
    pub(crate) pool: &'a UpstreamPool,
    /// Choices of each backend so far, for those that take turns.
    pub(crate) turns: &'a mut Vec<u64>,
    pub(crate) random: &'a mut Random,
    pub(crate) now: Nanos,
}

impl Balancer<'_> {
    /// An endpoint of a backend.
    pub(crate) fn choose(self, to: (RuleId, BackendId), key: u64) -> Option<Target> {
        self.choose_after(to, key, [None; 2])
    }

    fn choose_after(
        self,
        (rule, backend): (RuleId, BackendId),
        key: u64,
        failed: [Option<u32>; 2],
    ) -> Option<Target> {
        let Self { served, pool, turns, random, now } = self;
        let draw = Draw { pool, turns, random: random.next(), key, now, failed };
        served.choose(rule, backend, draw)
    }

    /// Another endpoint, after one could not take what it was to get. A generation that has come
    /// meanwhile may have other numbers: then the same address is tried once more.
    pub(crate) fn choose_again(self, failed: Target) -> Option<Target> {
        if self.served.config.generation() != failed.generation {
            return Some(failed);
        }
        let (to, before) = ((failed.rule, failed.backend), [Some(failed.slot), failed.failed[0]]);
        let next = self.choose_after(to, failed.key, before)?;
        (next.slot != failed.slot).then_some(next)
    }
}
