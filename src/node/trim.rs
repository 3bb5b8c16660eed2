//! Returns heap memory to the system after bursts and large deletions. Runs on the control thread
//! because trimming is slow.

use std::sync::Arc;
use std::time::Duration;

use dataplane::shard::ShardHandle;

/// Interval between checks whether a shard has had a burst of memory use, after which the heap is
/// trimmed.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// Trims the heap after the shards report bursts or large deletions.
pub(crate) struct MemoryTrimmer {
    node: Arc<[Arc<ShardHandle>]>,
    bursts: u64,
    /// Checks left to skip after a trim, which limits the trim rate.
    checks_to_skip: u32,
}

impl MemoryTrimmer {
    pub(crate) fn new(node: Arc<[Arc<ShardHandle>]>) -> Self {
        Self { node, bursts: 0, checks_to_skip: 0 }
    }

    /// Trims the heap if a shard has reported a burst of memory use since the last check.
    pub(crate) fn look(&mut self) {
        if self.checks_to_skip > 0 {
            self.checks_to_skip -= 1;
            return;
        }
        let of = |shard: &Arc<ShardHandle>| {
            shard.protocols.http.bursts.get()
                + shard.loop_stats.large_operations.get()
                + shard.shard_stats.heap_trim_requests.get()
        };
        let bursts = self.node.iter().map(of).sum();
        if std::mem::replace(&mut self.bursts, bursts) != bursts {
            dataplane::trim::trim_heap();
            self.checks_to_skip = 2;
        }
    }
}
