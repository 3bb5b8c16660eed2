//! Returns free heap memory to the system while the keys load.
//!
//! A journal replays the deletions of hours in seconds, which is too fast for the node's periodic trims.

use host_info::memory::MemoryGauge;

/// Minimum growth of the unused memory that causes a trim.
const MIN_GROWTH_BYTES: u64 = 2 << 20;
/// With many keys, their memory divided by this causes a trim.
const GROWTH_DIVISOR: u64 = 64;

/// Trims the heap whenever the resident memory has grown further beyond that of the keys.
pub(super) struct HeapTrimmer {
    gauge: MemoryGauge,
    /// The least resident memory beside the keys since the last trim.
    lowest_excess: u64,
}

impl HeapTrimmer {
    /// `None` if the process cannot measure its memory.
    pub(super) fn new() -> Option<Self> {
        Some(Self { gauge: MemoryGauge::of_process(u64::MAX)?, lowest_excess: u64::MAX })
    }

    pub(super) fn check(&mut self, key_bytes: u64) {
        let Some(excess) = self.excess(key_bytes) else { return };
        self.lowest_excess = self.lowest_excess.min(excess);

        if excess - self.lowest_excess >= MIN_GROWTH_BYTES.max(key_bytes / GROWTH_DIVISOR) {
            driver::trim::trim_heap();
            self.lowest_excess = self.excess(key_bytes).unwrap_or(excess);
        }
    }

    fn excess(&self, key_bytes: u64) -> Option<u64> {
        Some(self.gauge.read()?.own.saturating_sub(key_bytes))
    }
}
