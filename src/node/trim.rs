//! Returns heap memory to the system after bursts and large deletions. Runs on the control thread
//! because trimming is slow.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use dataplane::shard::ShardHandle;
use driver::Waker;
use store::stats::ShardStats;

use super::fragmentation::Fragmentation;

/// Interval between checks whether a shard has had a burst of memory use, after which the heap is
/// trimmed.
const INTERVAL: Duration = Duration::from_secs(2);
/// Interval between the checks of a full cache, which can replace most of its keys within [`INTERVAL`].
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after an early trim, as a multiple of its duration. A trim delays the shards' allocations.
const PAUSE_PER_TRIM: u32 = 10;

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
    early: EarlyTrims,
}

/// The state of the checks at [`SHORT_INTERVAL`].
struct EarlyTrims {
    /// The node's evicted keys at the last check.
    evicted_keys: u64,
    /// The node's trim requests that have been handled.
    requests: u64,
    not_before: Instant,
}

impl MemoryTrimmer {
    pub(crate) fn new(node: Arc<[Arc<ShardHandle>]>, wakers: Vec<Waker>) -> Self {
        let fragmentation = Fragmentation::default();
        let early = EarlyTrims { evicted_keys: 0, requests: 0, not_before: Instant::now() };
        let mut trimmer = Self { node, wakers, fragmentation, bursts: 0, checks_to_skip: 0, early };

        trimmer.report_fragmentation(); // takes the baseline
        trimmer
    }

    /// Waits up to [`INTERVAL`] for a message, and meanwhile follows the memory of a full cache.
    pub(crate) fn wait_for<T>(&mut self, queue: &Receiver<T>) -> Result<T, RecvTimeoutError> {
        let deadline = Instant::now() + INTERVAL;

        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left <= SHORT_INTERVAL || !self.needs_short_interval() {
                return queue.recv_timeout(left);
            }

            match queue.recv_timeout(SHORT_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => self.trim_early(),
                received => return received,
            }
        }
    }

    fn sum(&self, value: impl Fn(&ShardStats) -> u64) -> u64 {
        self.node.iter().map(|shard| value(&shard.shard_stats)).sum()
    }

    fn used_bytes(&self) -> u64 {
        self.sum(|stats| stats.memory_used_bytes.get() + stats.memory_waiting_bytes.get())
    }

    /// A cache that has once been full keeps the short interval, since a burst can begin at any time.
    fn needs_short_interval(&self) -> bool {
        self.sum(|stats| stats.evicted_keys.get()) > 0
            || self.node[0].shard_stats.is_heap_fragmented.load(Ordering::Relaxed)
    }

    /// Trims the heap at once if a shard has asked for it and much resident memory is unused.
    fn trim_early(&mut self) {
        let evicted_keys = self.sum(|stats| stats.evicted_keys.get());
        let requests = self.sum(|stats| stats.heap_trim_requests.get());
        let is_requested = requests != self.early.requests;
        if evicted_keys == self.early.evicted_keys && !is_requested {
            return;
        }
        self.early.evicted_keys = evicted_keys;

        let Some(resident) = anonymous_memory() else { return };
        let used = self.used_bytes();
        self.publish(self.fragmentation.needs_compaction(resident, used));

        let began = Instant::now();
        if is_requested && began >= self.early.not_before {
            self.early.requests = requests;

            if self.fragmentation.needs_trim(resident, used) {
                dataplane::trim::trim_heap();
                self.early.not_before = Instant::now() + began.elapsed() * PAUSE_PER_TRIM;
            }
        }
    }

    fn report_fragmentation(&mut self) {
        let Some(resident) = anonymous_memory() else { return };
        let used = self.used_bytes();
        let is_fragmented = self.fragmentation.check(resident, used);

        self.publish(is_fragmented);
    }

    /// Tells the shards whether to compact their collections.
    fn publish(&self, is_fragmented: bool) {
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
