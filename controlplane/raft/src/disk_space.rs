//! Rejects the entries and snapshots of a leader that do not fit on this node's disk.
//!
//! An accepted write is retried until it succeeds, and blocks all later ones. A rejected one leaves
//! the node able to vote, and to take a smaller snapshot that frees its log.

use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Space that stays free for a small snapshot, and for the segment that records the purge.
const RESERVED_BYTES: u64 = 256 << 10;
/// How long a rejection is reported. A leader repeats its message sooner.
const REPORT_TIME: Duration = Duration::from_secs(10);

/// The free space of the file system with `dir`; `u64::MAX` if it reports no sizes.
pub(crate) fn available_bytes(dir: &Path) -> u64 {
    let volume = rustix::fs::statvfs(dir).ok().filter(|volume| volume.f_blocks > 0);
    volume.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize))
}

/// Checks the free space, and remembers the latest rejection.
#[derive(Debug, Default)]
pub(crate) struct SpaceCheck(Mutex<Option<Instant>>);

impl SpaceCheck {
    /// Checks that `bytes` more fit into `dir`.
    pub(crate) fn admit(&self, dir: &Path, bytes: usize) -> io::Result<()> {
        if available_bytes(dir) >= bytes as u64 + RESERVED_BYTES {
            *self.rejected_at() = None;
            return Ok(());
        }

        let error = no_space(dir);
        if self.error(dir).is_none() {
            tracing::error!("{error}; the leader retries until it succeeds");
        }
        *self.rejected_at() = Some(Instant::now());
        Err(error)
    }

    /// The error of a recent rejection.
    pub(crate) fn error(&self, dir: &Path) -> Option<io::Error> {
        self.rejected_at().filter(|at| at.elapsed() < REPORT_TIME).map(|_| no_space(dir))
    }

    fn rejected_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn no_space(dir: &Path) -> io::Error {
    let cause = io::Error::from(rustix::io::Errno::NOSPC);
    io::Error::new(cause.kind(), format!("cannot write the Raft log in {}: {cause}", dir.display()))
}
