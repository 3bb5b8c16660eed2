//! Group commit: when to sync the journal while replies wait for durability.
//!
//! Clients that have just received their replies send their next writes at once. A sync that
//! started with the first of these would make the others wait for a second sync, so each sync would
//! serve only half of the clients. The log thread therefore sleeps until most of the previous
//! volume has arrived; waking it for every write would cost more than the writes do.
//!
//! ```text
//! sync of 64 writes -> 64 replies -> 3 writes .. 20 .. 64 -> sync
//!                                    waits at most as long as the last sync took
//! ```

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

/// Upper bound on delaying a sync, however slow the disk is.
const MAX_DELAY: Duration = Duration::from_millis(2);

/// Delays a sync briefly, so that it covers more writes.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The number of pending bytes that the next journal sync waits for: three quarters of the
    /// bytes that the previous sync covered.
    wanted: u64,
    /// The deadline after which the next journal sync is no longer delayed.
    until: Option<Instant>,
}

impl GroupCommit {
    /// Decides whether to delay a journal sync, given that `there` bytes are pending. Returns how
    /// many more bytes to wait for and the time left, or `None` to sync now.
    pub(super) fn missing(&self, there: u64, now: Instant) -> Option<(u64, Duration)> {
        let missing = self.wanted.checked_sub(there).filter(|missing| *missing > 0)?;
        let left = self.until?.checked_duration_since(now).filter(|left| !left.is_zero())?;
        Some((missing, left))
    }

    /// Records a completed sync. If it covered only one batch, the next sync is not delayed: a lone
    /// client waits for its reply, so no further writes would arrive.
    pub(super) fn synced(&mut self, batches: u64, bytes: u64, took: Duration, now: Instant) {
        self.wanted = if batches > 1 { bytes / 4 * 3 } else { 0 };
        self.until = Some(now + took.min(MAX_DELAY));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_most_of_the_previous_volume() {
        let (mut commit, start) = (GroupCommit::default(), Instant::now());
        let ms = Duration::from_millis;
        assert_eq!(commit.missing(0, start), None, "there was no earlier sync");
        commit.synced(64, 6_400, ms(1), start);
        assert_eq!(commit.missing(300, start), Some((4_500, ms(1))));
        assert_eq!(commit.missing(4_800, start), None);
        assert_eq!(commit.missing(300, start + ms(1)), None, "the deadline has passed");
        commit.synced(2, 100, ms(100), start);
        assert_eq!(commit.missing(10, start), Some((65, MAX_DELAY)));
        commit.synced(1, 100, ms(100), start);
        assert_eq!(commit.missing(10, start), None, "one client alone never waits");
    }
}
