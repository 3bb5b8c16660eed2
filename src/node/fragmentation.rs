//! Decides from the resident memory whether the shards should compact the collections on the heap.

/// Unused memory that is always accepted.
const MIN_EXCESS_BYTES: u64 = 16 << 20;
/// Unused memory is accepted up to the used memory divided by this value.
const EXCESS_DIVISOR: u64 = 6;
/// Checks without progress after which the excess is taken to have another cause, such as the proxy.
const MAX_FRUITLESS_CHECKS: u32 = 10;
/// Checks from then until the next attempt.
const RESTING_CHECKS: u32 = 150;

/// Follows the resident memory that keys do not account for.
#[derive(Debug, Default)]
pub(super) struct Fragmentation {
    /// The lowest excess so far, which the process needs beside its keys.
    baseline: Option<u64>,
    /// The excess at the last notable change.
    reference: u64,
    checks_without_change: u32,
    /// The lowest excess since the last trim, such as cached responses, which no trim returns.
    untrimmable: u64,
}

impl Fragmentation {
    /// Returns whether compaction is worthwhile until the next check.
    pub(super) fn check(&mut self, resident_bytes: u64, used_bytes: u64) -> bool {
        let unused = resident_bytes.saturating_sub(used_bytes);
        self.baseline = Some(self.baseline.unwrap_or(unused).min(unused));
        let excess = self.excess(resident_bytes, used_bytes);
        let accepted = accepted_excess(used_bytes);

        self.untrimmable = self.untrimmable.min(excess);
        self.checks_without_change += 1;
        if excess <= accepted
            || excess.abs_diff(self.reference) > accepted / 2
            || self.checks_without_change == MAX_FRUITLESS_CHECKS + RESTING_CHECKS
        {
            self.reference = excess;
            self.checks_without_change = 0;
        }

        excess > accepted && self.checks_without_change < MAX_FRUITLESS_CHECKS
    }

    /// Like [`Self::check`], between two checks while keys are being evicted. It reacts to less growth.
    pub(super) fn needs_compaction(&self, resident_bytes: u64, used_bytes: u64) -> bool {
        let excess = self.excess(resident_bytes, used_bytes);
        let accepted = accepted_excess(used_bytes);
        let has_grown = excess > self.reference + accepted / 4;

        excess > accepted && (has_grown || self.checks_without_change < MAX_FRUITLESS_CHECKS)
    }

    /// Whether a trim should not wait for the next check. It costs less than compaction, so it comes first.
    /// Until compaction is due, a trim is not repeated for the memory that the last one has left.
    pub(super) fn needs_trim(&self, resident_bytes: u64, used_bytes: u64) -> bool {
        let accepted = accepted_excess(used_bytes);
        let threshold = (self.untrimmable + accepted / 4).clamp(accepted / 2, accepted);

        self.excess(resident_bytes, used_bytes) > threshold
    }

    /// Whether so much memory is unused that a trim is worth delaying the clients.
    pub(super) fn is_wasteful(&self, resident_bytes: u64, used_bytes: u64) -> bool {
        self.excess(resident_bytes, used_bytes) > self.untrimmable + 2 * accepted_excess(used_bytes)
    }

    /// Records the memory that is left after a trim.
    pub(super) fn note_trim(&mut self, resident_bytes: u64, used_bytes: u64) {
        self.untrimmable = self.excess(resident_bytes, used_bytes);
    }

    fn excess(&self, resident_bytes: u64, used_bytes: u64) -> u64 {
        resident_bytes.saturating_sub(used_bytes).saturating_sub(self.baseline.unwrap_or(0))
    }
}

fn accepted_excess(used_bytes: u64) -> u64 {
    MIN_EXCESS_BYTES.max(used_bytes / EXCESS_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn memory_that_a_trim_has_left_is_not_waste() {
        let mut fragmentation = Fragmentation::default();
        let used = 600 * MIB;
        fragmentation.check(used, used);
        assert!(!fragmentation.is_wasteful(790 * MIB, used));
        assert!(fragmentation.is_wasteful(900 * MIB, used));

        fragmentation.note_trim(850 * MIB, used);
        assert!(!fragmentation.is_wasteful(900 * MIB, used));

        fragmentation.check(used, used);
        assert!(fragmentation.is_wasteful(900 * MIB, used));
    }

    #[test]
    fn a_fruitless_trim_is_repeated_only_after_growth_or_before_compaction() {
        let mut fragmentation = Fragmentation::default();
        let used = 600 * MIB;
        fragmentation.check(used, used);

        fragmentation.note_trim(655 * MIB, used);
        assert!(!fragmentation.needs_trim(680 * MIB, used));
        assert!(fragmentation.needs_trim(681 * MIB, used));

        fragmentation.note_trim(800 * MIB, used);
        assert!(fragmentation.needs_trim(701 * MIB, used));
    }

    #[test]
    fn growth_ends_the_rest_before_the_next_check() {
        let mut fragmentation = Fragmentation::default();
        let used = 600 * MIB;
        fragmentation.check(used, used);
        assert!(!fragmentation.needs_trim(640 * MIB, used));
        assert!(fragmentation.needs_trim(660 * MIB, used));
        assert!(!fragmentation.needs_compaction(660 * MIB, used));

        while fragmentation.check(750 * MIB, used) {}

        assert!(!fragmentation.needs_compaction(760 * MIB, used));
        assert!(fragmentation.needs_compaction(780 * MIB, used));
    }

    #[test]
    fn an_excess_that_compaction_does_not_reduce_is_retried_rarely() {
        let mut fragmentation = Fragmentation::default();
        let mut attempts = |resident: u64, checks: usize| {
            (0..checks).filter(|_| fragmentation.check(resident * MIB, 600 * MIB)).count()
        };

        assert_eq!(attempts(700, 5), 0, "the baseline");
        assert_eq!(attempts(790, 5), 0);
        assert_eq!(attempts(900, 160), 10);
        assert_eq!(attempts(900, 100), 10);
        assert_eq!(attempts(1_000, 20), 10, "growth ends the rest");
        assert_eq!(attempts(750, 5), 0);
    }
}
