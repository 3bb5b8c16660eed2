//! The decisions of each configured rate limit, for metrics.

#![forbid(unsafe_code)]

use base::ids::ShardId;
use store::stats::Counter;

use super::Verdict;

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

    /// Classifies a decision.
    #[inline]
    pub fn new(is_admitted: bool, is_dry_run_rejection: bool) -> Self {
        match (is_admitted, is_dry_run_rejection) {
            (false, _) => Self::Rejected,
            (true, true) => Self::DryRunRejected,
            (true, false) => Self::Admitted,
        }
    }

    /// Classifies a bucket's verdict.
    pub fn of(verdict: Verdict, is_dry_run_rejection: bool) -> Self {
        Self::new(verdict == Verdict::Admit, is_dry_run_rejection)
    }
}

/// One shard's counters for one limit, indexed by [`LimitResult`].
#[derive(Debug, Default)]
#[repr(C, align(128))]
pub struct LimitCounts([Counter; LimitResult::LABELS.len()]);

impl LimitCounts {
    /// Counts a decision. Only the thread of `shard` may call this.
    #[inline]
    pub fn add(by_shard: &[Self], shard: ShardId, result: LimitResult) {
        by_shard[usize::from(shard.0)].0[result as usize].add(1);
    }

    /// A limit's decisions on all shards, indexed by [`LimitResult`].
    pub fn total(by_shard: &[Self]) -> [u64; 3] {
        std::array::from_fn(|result| by_shard.iter().map(|counts| counts.0[result].get()).sum())
    }
}
