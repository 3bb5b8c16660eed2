//! Rejects the entries and snapshots of a leader that do not fit on this node's disk.
//!
//! An accepted write is retried until it succeeds, and blocks all later ones. A rejected one leaves
//! the node able to vote, and to take a smaller snapshot that frees its log.

use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::log_file::MIN_SEGMENT_BYTES;

/// Space that entries leave free for a small snapshot, and for the segment that records the purge.
const RESERVED_BYTES: u64 = 256 << 10;
/// How long a rejection is reported. A leader repeats its message sooner.
pub(crate) const REPORT_TIME: Duration = Duration::from_secs(10);
/// How long heartbeats are rejected after entries. A leader that needs this voter would otherwise
/// report a quorum while nothing commits. It repeats entries within a second.
pub(crate) const HEARTBEAT_REJECTION_TIME: Duration = Duration::from_secs(2);
/// The longest wait of a leader before it sends a rejected snapshot again.
pub(crate) const MAX_SNAPSHOT_DELAY: Duration = Duration::from_secs(5);

/// The free space of the file system with `dir`; `u64::MAX` if it reports no sizes.
pub(crate) fn available_bytes(dir: &Path) -> u64 {
    let volume = rustix::fs::statvfs(dir).ok().filter(|volume| volume.f_blocks > 0);
    let Some(volume) = volume else { return u64::MAX };

    // Root may use the reserved blocks.
    let is_root = rustix::process::geteuid().is_root();
    let blocks = if is_root { volume.f_bfree } else { volume.f_bavail };
    blocks.saturating_mul(volume.f_frsize)
}

/// A message of the leader, with its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Heartbeat,
    Entries(u64),
    Snapshot(u64),
}

/// Checks the free space, and remembers the latest rejection.
#[derive(Debug, Default)]
pub(crate) struct SpaceCheck(Mutex<Option<Instant>>);

impl SpaceCheck {
    /// Checks that `message` fits into `dir`.
    pub(crate) fn admit(&self, dir: &Path, message: Message) -> io::Result<()> {
        let now = Instant::now();
        let is_reported = self.has_rejected_within(REPORT_TIME, now);
        if self.admits(message, || available_bytes(dir), now) {
            return Ok(());
        }

        let error = no_space(dir);
        if !is_reported {
            tracing::error!("{error}; the leader retries until it succeeds");
        }
        Err(error)
    }

    fn admits(&self, message: Message, available: impl FnOnce() -> u64, now: Instant) -> bool {
        let needed = match message {
            Message::Heartbeat => return !self.has_rejected_within(HEARTBEAT_REJECTION_TIME, now),
            Message::Entries(bytes) => bytes + RESERVED_BYTES,
            Message::Snapshot(bytes) => bytes + MIN_SEGMENT_BYTES as u64,
        };

        let fits = available() >= needed;
        *self.rejected_at() = (!fits).then_some(now);
        fits
    }

    /// The error of a recent rejection.
    pub(crate) fn error(&self, dir: &Path) -> Option<io::Error> {
        self.has_rejected_within(REPORT_TIME, Instant::now()).then(|| no_space(dir))
    }

    fn has_rejected_within(&self, period: Duration, now: Instant) -> bool {
        self.rejected_at().is_some_and(|at| now.duration_since(at) < period)
    }

    fn rejected_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn no_space(dir: &Path) -> io::Error {
    let cause = io::Error::from(rustix::io::Errno::NOSPC);
    io::Error::new(cause.kind(), format!("cannot write the Raft log in {}: {cause}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AVAILABLE: u64 = 200 << 10;

    #[test]
    fn the_space_that_entries_leave_takes_a_small_snapshot() {
        let admits = |message| SpaceCheck::default().admits(message, || AVAILABLE, Instant::now());

        assert!(!admits(Message::Entries(200)));
        assert!(admits(Message::Snapshot(2 << 10)));
        assert!(!admits(Message::Snapshot(AVAILABLE)), "the purge needs a segment");
    }

    #[test]
    fn heartbeats_are_rejected_while_entries_are() {
        let check = SpaceCheck::default();
        let start = Instant::now();
        let admits = |message, seconds| {
            check.admits(message, || AVAILABLE, start + Duration::from_secs(seconds))
        };

        assert!(admits(Message::Heartbeat, 0));
        assert!(!admits(Message::Entries(200), 0));
        assert!(!admits(Message::Heartbeat, 1));
        assert!(admits(Message::Heartbeat, 2), "a new leader begins without entries");

        assert!(!admits(Message::Entries(200), 3));
        assert!(admits(Message::Snapshot(200), 3));
        assert!(admits(Message::Heartbeat, 3));
    }
}
