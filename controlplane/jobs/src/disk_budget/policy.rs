//! Decides how much disk space tasks may take, and when a log is compacted early. Does no I/O.

use host_info::disk_reserve::Volume;

/// Tasks may always take this much, or on a small volume the fraction below. That fits several times
/// into the space which the journal leaves free.
const MIN_SHARE_BYTES: u64 = 4 << 20;
const MIN_SHARE_DIVISOR: u64 = 64;
/// Tasks that hold less than this fraction of the free space are not to blame for a lacking reserve.
const HARMLESS_DIVISOR: u64 = 16;
/// The size of deleted tasks from which their space is freed even on a roomy volume.
const MIN_DELETED_BYTES: u64 = 16 << 20;
/// The garbage from which a log is compacted for a member that lacks room for it.
const MIN_GARBAGE_FOR_MEMBER: u64 = 1 << 20;

/// The space that tasks may take however full the volume is.
pub(super) fn min_share(volume: &Volume) -> u64 {
    MIN_SHARE_BYTES.min(volume.size / MIN_SHARE_DIVISOR)
}

/// The size up to which tasks may grow, if they take `task_bytes` now.
pub(super) fn task_limit(volume: &Volume, task_bytes: u64) -> u64 {
    // Each byte also enlarges the reserve, since the next snapshot must fit beside it.
    let keeping_reserve =
        volume.available.checked_sub(volume.reserve).map_or(0, |spare| task_bytes + spare / 2);

    keeping_reserve.max(volume.available / HARMLESS_DIVISOR).max(min_share(volume))
}

/// The size of a log with its snapshot, and that of the tasks in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogSize {
    pub(super) bytes: u64,
    pub(super) task_bytes: u64,
    /// Whether a member lacks room for the log. It gets a snapshot once the log is compacted.
    pub(super) exceeds_member: bool,
}

/// Estimates how much of a log a compaction would free.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    /// The least that the log has held besides tasks since the last compaction. It can be negative,
    /// since the size of tasks is an estimate.
    min_overhead: i64,
    /// The most that tasks have taken since then.
    max_task_bytes: u64,
}

impl Garbage {
    /// Takes a sample, and returns whether the log should be compacted.
    pub(super) fn needs_compaction(&mut self, log: LogSize, volume: &Volume) -> bool {
        let overhead = log.bytes as i64 - log.task_bytes as i64;
        self.min_overhead = self.min_overhead.min(overhead);
        self.max_task_bytes = self.max_task_bytes.max(log.task_bytes);

        // A compaction rewrites all tasks, so it must free a part of their size.
        let garbage = overhead.abs_diff(self.min_overhead);
        let frees = |min_bytes: u64| garbage >= min_bytes.max(log.task_bytes / 4);
        let is_tight = volume.available < volume.reserve + 2 * log.bytes;

        let deleted = self.max_task_bytes - log.task_bytes;
        is_tight && frees(min_share(volume))
            || log.exceeds_member && frees(MIN_GARBAGE_FOR_MEMBER)
            || deleted >= MIN_DELETED_BYTES.max(log.task_bytes)
    }

    /// Notes that a compaction begins.
    pub(super) fn reset(&mut self, log: LogSize) {
        self.min_overhead = log.bytes as i64 - log.task_bytes as i64;
        self.max_task_bytes = log.task_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(size: u64, available: u64, reserve: u64) -> Volume {
        Volume {
            size: size << 20,
            available: available << 20,
            reserve: reserve << 20,
            inodes: 0,
            free_inodes: 0,
        }
    }

    #[test]
    fn tasks_stop_at_the_reserve_unless_they_hold_little() {
        let limit = |volume, tasks: u64| task_limit(&volume, tasks << 20) >> 20;

        assert_eq!(limit(volume(100, 100, 25), 0), 37);
        assert_eq!(limit(volume(100, 70, 55), 30), 37);
        assert_eq!(limit(volume(100, 50, 75), 30), 3, "keys have grown");
        assert_eq!(limit(volume(10_000, 4_000, 6_768), 0), 250, "keys lack their reserve");
        assert_eq!(limit(volume(10_000, 0, 6_768), 0), 4);
    }

    #[test]
    fn a_log_is_compacted_for_a_tight_volume_or_for_many_deleted_tasks() {
        let compactions = |volume: Volume| {
            let mut garbage = Garbage::default();
            [(30, 30), (40, 30), (40, 30), (31, 30), (31, 2), (3, 2)].map(
                |(bytes, tasks): (u64, u64)| {
                    let log = LogSize {
                        bytes: bytes << 20,
                        task_bytes: tasks << 20,
                        exceeds_member: false,
                    };
                    let is_needed = garbage.needs_compaction(log, &volume);
                    if is_needed {
                        garbage.reset(log);
                    }
                    is_needed
                },
            )
        };

        assert_eq!(compactions(volume(100, 60, 65)), [false, true, false, false, true, false]);
        assert_eq!(
            compactions(volume(9_000, 8_000, 800)),
            [false, false, false, false, true, false]
        );
    }
}
