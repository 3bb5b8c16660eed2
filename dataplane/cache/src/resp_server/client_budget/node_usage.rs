//! The memory of each shard's clients, which the shards publish to each other.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::Driver;
use shards::ids::ShardId;
use store::stats::Counter;

use super::ClientBudget;
use crate::shard::{CacheHandle, Context};

/// The memory of one shard's clients, as the other shards see it.
#[derive(Debug, Default)]
#[repr(align(128))] // avoids false sharing, even with adjacent-line prefetch
pub(crate) struct PublishedUsage {
    total: Counter,
    referenced: Counter,
    unstored: Counter,
    popped: Counter,
    /// Upper bound of the largest client that the shard would close; 0 if it would close none.
    candidate: Counter,
}

impl PublishedUsage {
    /// Whether the shard counts any memory. Without a budget, it does not.
    pub(crate) fn is_counted(&self) -> bool {
        self.total.get() > 0
    }

    /// The memory of the clients of all shards, as the budget counts it.
    pub(crate) fn of_node(node: &[Arc<CacheHandle>]) -> usize {
        ClientBudget::default().usage(OtherShards::sum(node.iter()))
    }
}

impl ClientBudget {
    pub(super) fn publish(&self, usage: &PublishedUsage) {
        usage.total.set(self.total as u64);
        usage.referenced.set(self.referenced as u64);
        usage.unstored.set(self.unstored as u64);
        usage.popped.set(self.popped as u64);
        usage.candidate.set(self.candidate() as u64);
    }
}

/// The combined [`PublishedUsage`] of all other shards.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OtherShards {
    pub(super) total: usize,
    pub(super) referenced: usize,
    pub(super) unstored: usize,
    pub(super) popped: usize,
    pub(super) candidate: usize,
}

impl OtherShards {
    pub(super) fn read<D: Driver>(cx: &Context<'_, D>) -> Self {
        Self::except(cx.shard.id, cx.node)
    }

    pub(super) fn except(own: ShardId, node: &[Arc<CacheHandle>]) -> Self {
        let own = usize::from(own.0);

        Self::sum(node[..own].iter().chain(&node[own + 1..]))
    }

    fn sum<'a>(shards: impl Iterator<Item = &'a Arc<CacheHandle>>) -> Self {
        let mut others = Self::default();

        for handle in shards {
            let usage = &handle.client_memory;
            others.total += usage.total.get() as usize;
            others.referenced += usage.referenced.get() as usize;
            others.unstored += usage.unstored.get() as usize;
            others.popped += usage.popped.get() as usize;
            others.candidate = others.candidate.max(usage.candidate.get() as usize);
        }

        others
    }
}
