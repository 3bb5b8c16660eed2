//! Decides when the journal has grown enough for an automatic snapshot.

#![forbid(unsafe_code)]

use crate::segments::FIRST_SEGMENT_BYTES;

/// Minimum journal growth that triggers a snapshot while the disk has ample space.
const MIN_JOURNAL_BYTES: u64 = 256 << 20;
/// A snapshot begins early if the space beside it is only this many times the journal's growth. That
/// space takes the writes that arrive during the snapshot.
const RESERVE_PER_GROWTH: u64 = 3;

/// The sizes that decide about a snapshot, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskUse {
    /// The journal's growth since the latest snapshot began.
    pub(super) growth: u64,
    /// Size of the latest stored snapshot.
    pub(super) snapshot: u64,
    /// The free space, if it is known.
    pub(super) available: Option<u64>,
}

impl DiskUse {
    pub(super) fn needs_snapshot(self) -> bool {
        let Self { growth, snapshot, .. } = self;
        let is_worthwhile = growth >= FIRST_SEGMENT_BYTES.max(snapshot / 4);
        growth >= MIN_JOURNAL_BYTES.max(snapshot) || is_worthwhile && self.lacks_reserve_for(growth)
    }

    /// Whether the journal may fill the disk before it has grown by the usual amount.
    pub(super) fn is_tight(self) -> bool {
        self.lacks_reserve_for(MIN_JOURNAL_BYTES)
    }

    /// Whether another snapshot and the usual growth of the journal still fit.
    pub(super) fn is_ample(self) -> bool {
        let needed = self.snapshot + RESERVE_PER_GROWTH * MIN_JOURNAL_BYTES;
        self.available.is_none_or(|bytes| bytes > needed)
    }

    /// `false` also if another snapshot does not fit, since trying would only fill the disk.
    fn lacks_reserve_for(self, growth: u64) -> bool {
        let reserve = self.available.and_then(|bytes| bytes.checked_sub(self.snapshot));
        reserve.is_some_and(|bytes| bytes <= RESERVE_PER_GROWTH * growth.min(MIN_JOURNAL_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_early_only_if_space_is_short_and_it_fits() {
        for (growth, snapshot, available, is_due) in [
            (255, 1, None, false),
            (256, 1, None, true),
            (255, 1, Some(10_000), false),
            (20, 1, Some(70), false),
            (25, 1, Some(70), true),
            (1, 0, Some(1), false),
            (30, 60, Some(50), false),
            (900, 1_000, Some(2_000), false),
            (900, 1_000, Some(1_700), true),
            (200, 1_000, Some(1_100), false),
        ] {
            let sizes = DiskUse {
                growth: growth << 20,
                snapshot: snapshot << 20,
                available: available.map(|mib: u64| mib << 20),
            };
            assert_eq!(sizes.needs_snapshot(), is_due, "{sizes:?}");
        }
    }

    #[test]
    fn a_disk_without_room_for_a_snapshot_is_not_ample() {
        let with = |mib: u64| DiskUse { growth: 0, snapshot: 10 << 30, available: Some(mib << 20) };
        assert_eq!([500, 10_500, 12_000].map(|mib| with(mib).is_ample()), [false, false, true]);
    }
}
