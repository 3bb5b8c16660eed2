//! Counts the decisions of each rate limit on HTTP requests and on descriptors of `--rls`.

use routing::config::LimitId;
use shards::ids::ShardId;
use shards::stats::Counter;

use crate::proxy::active_config::ActiveConfig;

/// The decision of a rate limit on one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitResult {
    /// The request was within the limit.
    Admitted,
    /// The request was rejected.
    Rejected,
    /// The request exceeded a limit with `dryRun`, and was admitted.
    DryRunRejected,
}

impl LimitResult {
    /// The metric label of each result, in the order of their discriminants.
    pub const LABELS: [&str; 3] = ["admitted", "rejected", "dry_run_rejected"];

    pub(in crate::proxy) fn new(is_admitted: bool, is_dry_run_rejection: bool) -> Self {
        match (is_admitted, is_dry_run_rejection) {
            (false, _) => Self::Rejected,
            (true, true) => Self::DryRunRejected,
            (true, false) => Self::Admitted,
        }
    }
}

/// One shard's counters for one limit, indexed by [`LimitResult`].
#[derive(Debug, Default)]
#[repr(C, align(128))]
pub(crate) struct LimitCounts([Counter; LimitResult::LABELS.len()]);

impl ActiveConfig {
    #[inline]
    pub(in crate::proxy) fn count_limit(&self, id: LimitId, shard: ShardId, result: LimitResult) {
        if let Some(Some(counts)) = self.counts.limits.get(id.0 as usize) {
            counts[usize::from(shard.0)].0[result as usize].add(1);
        }
    }

    /// The name of each limit and its decisions on all shards, indexed by [`LimitResult`].
    pub fn counted_limits(&self) -> impl Iterator<Item = (&str, [u64; 3])> {
        (0..).zip(&self.counts.limits).filter_map(|(id, shards)| {
            let shards = shards.as_ref()?;
            let sum = |result: usize| shards.iter().map(|counts| counts.0[result].get()).sum();
            Some((self.config.limit(LimitId(id)).name(), std::array::from_fn(sum)))
        })
    }
}
