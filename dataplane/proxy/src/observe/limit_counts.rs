//! Counts each rate limit's decisions, both on proxied HTTP requests and on calls to the Envoy rate
//! limit service API (`--rls`).

use base::ids::ShardId;
use limit::{LimitCounts, LimitResult};
use routing::config::LimitId;

use crate::active_config::ActiveConfig;

impl ActiveConfig {
    #[inline]
    pub(crate) fn count_limit(&self, id: LimitId, shard: ShardId, result: LimitResult) {
        if let Some(Some(counts)) = self.counts.limits.get(id.0 as usize) {
            LimitCounts::add(counts, shard, result);
        }
    }

    /// The name of each limit and its decisions on all shards, indexed by [`LimitResult`].
    pub fn counted_limits(&self) -> impl Iterator<Item = (&str, [u64; 3])> {
        (0..).zip(&self.counts.limits).filter_map(|(id, counts)| {
            Some((self.config.limit(LimitId(id)).name(), LimitCounts::total(counts.as_ref()?)))
        })
    }
}
