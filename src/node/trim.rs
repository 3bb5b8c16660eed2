//! Returns heap memory to the system after bursts and large deletions. Runs on the control thread
//! because trimming is slow.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dataplane::shard::ShardHandle;
use driver::Waker;

use super::fragmentation::Fragmentation;

/// Interval between checks whether a shard has had a burst of memory use, after which the heap is
/// trimmed.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);

/// The resident memory of this process in bytes, without that of files.
fn anonymous_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let row = status.lines().find_map(|row| row.strip_prefix("RssAnon:"))?;

    Some(row.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Trims the heap after the shards report bursts or large deletions.
pub(crate) struct MemoryTrimmer {
    node: Arc<[Arc<ShardHandle>]>,
    wakers: Vec<Waker>,
    fragmentation: Fragmentation,
    bursts: u64,
    /// Checks left to skip after a trim, which limits the trim rate.
    checks_to_skip: u32,
}

impl MemoryTrimmer {
    pub(crate) fn new(node: Arc<[Arc<ShardHandle>]>, wakers: Vec<Waker>) -> Self {
        let fragmentation = Fragmentation::default();
        let mut trimmer = Self { node, wakers, fragmentation, bursts: 0, checks_to_skip: 0 };

        trimmer.report_fragmentation(); // takes the baseline
        trimmer
    }

    /// Tells the shards whether to compact their collections.
    fn report_fragmentation(&mut self) {
        let Some(resident) = anonymous_memory() else { return };
        let stats = self.node.iter().map(|shard| &shard.shard_stats);
        let used = stats.map(|it| it.memory_used_bytes.get() + it.memory_waiting_bytes.get()).sum();
        let is_fragmented = self.fragmentation.check(resident, used);

        for (shard, waker) in self.node.iter().zip(&self.wakers) {
            shard.shard_stats.is_heap_fragmented.store(is_fragmented, Ordering::Relaxed);
            if is_fragmented {
                waker.wake();
            }
        }
    }

    /// Trims the heap if a shard has reported a burst of memory use since the last check.
    pub(crate) fn look(&mut self) {
        self.report_fragmentation();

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
