//! Gives memory back to the system after bursts and large deletions. Lives on the control side, since that takes its
//! time.

use std::sync::Arc;
use std::time::Duration;

use dataplane::shard::ShardHandle;

/// How often shards are looked at.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// See the module's text.
pub(crate) struct MemoryTrimmer {
    node: Arc<[Arc<ShardHandle>]>,
    bursts: u64,
    /// Looks to be left out, so that it is not done over and over.
    looks_to_skip: u32,
}

impl MemoryTrimmer {
    pub(crate) fn new(node: Arc<[Arc<ShardHandle>]>) -> Self {
        Self { node, bursts: 0, looks_to_skip: 0 }
    }

    /// Gives memory back if a shard has had a burst since the last look.
    pub(crate) fn look(&mut self) {
        if self.looks_to_skip > 0 {
            self.looks_to_skip -= 1;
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
            self.looks_to_skip = 2;
        }
    }
}
