//! When the primary wrote its recent batches.

use std::collections::VecDeque;

use base::time::Nanos;

use crate::log::Offset;
use crate::millis;

/// Batches that follow each other within this time share one entry.
const RESOLUTION: Nanos = millis(5);
/// Covers at least 20 s. Older batches count as that old.
const MAX_ENTRIES: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// The last offset before each group of batches, and the time of the group's first batch.
    entries: VecDeque<(Offset, Nanos)>,
    end: Offset,
}

impl Timeline {
    /// Records that the log ends at `end`.
    pub(super) fn extend(&mut self, end: Offset, now: Nanos) {
        let is_new_group = self.entries.back().is_none_or(|(_, at)| now.since(*at) >= RESOLUTION);
        if end > self.end && is_new_group {
            if self.entries.len() == MAX_ENTRIES {
                self.entries.pop_front();
            }
            self.entries.push_back((self.end, now));
        }
        self.end = self.end.max(end);
    }

    /// The age of the first batch after `offset`; 0 if there is none.
    pub(super) fn age_after(&self, offset: Offset, now: Nanos) -> Nanos {
        let index = self.entries.partition_point(|(before, _)| *before <= offset);
        let entry = self.entries.get(index.saturating_sub(1)).filter(|_| offset < self.end);
        entry.map_or(Nanos(0), |(_, at)| now.since(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_as_old_as_its_group() {
        let mut timeline = Timeline::default();
        for (end, at) in [(2, 100), (3, 102), (3, 150), (7, 200)] {
            timeline.extend(end, millis(at));
        }
        let ages = [0, 2, 3, 6, 7].map(|offset| timeline.age_after(offset, millis(300)));
        assert_eq!(ages, [200, 200, 100, 100, 0].map(millis));
    }

    #[test]
    fn the_oldest_entry_stands_for_all_earlier_batches() {
        let mut timeline = Timeline::default();
        (1..=5_000).for_each(|end| timeline.extend(end, millis(10 * end)));
        assert_eq!(timeline.entries.len(), MAX_ENTRIES);
        assert_eq!(timeline.age_after(0, millis(50_000)), millis(40_950));
    }
}
