//! Rejects the entries and snapshots of a leader that do not fit into this node's memory.
//!
//! Tasks can outgrow a member while it is down. It then stays behind until they fit, and still votes.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::room::{self, Need, STEP_BYTES};
use tokio::sync::Notify;

use crate::disk_space::{HEARTBEAT_REJECTION_TIME, Message, REPORT_TIME};
use crate::log_store::LogStore;
use crate::peer::rejection_message;

/// Why a node rejects a message. The leader recognizes the text of `Lasting`, so that must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Shortage {
    #[error("this node has no free memory just now")]
    Brief,
    #[error(
        "this node has no memory left for the cluster's tasks or documents; delete keys or tasks, or \
         add memory"
    )]
    Lasting,
    #[error("this node catches up with its cluster once it has loaded its keys")]
    Loading,
}

/// The time after which a shortage is no peak of other work.
const LASTING_TIME: Duration = Duration::from_secs(2);
/// An entry is in the log, in a record for the file, in its batch and in its frames.
const PEAK_COPIES: u64 = 4;
/// It stays in the log and in the state.
const KEPT_COPIES: u64 = 2;
/// The longest wait for a compaction. The leader must not take its call for lost.
const MAX_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The shortest time between two compactions for members, since each rewrites the whole state.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);

/// The bytes that entries and snapshots may still add while a [`GrowthLimit`] exists.
static GROWTH_LEFT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Keeps the logs short, and limits what the leaders may add, until it is dropped. The free memory of a
/// node that is still loading its keys belongs to those.
#[derive(Debug)]
pub struct GrowthLimit(());

impl GrowthLimit {
    /// Allows a unit of [room](base::room), which the keys have left when they were stored.
    #[must_use]
    pub fn start() -> Self {
        GROWTH_LEFT.store(room::unit() as u64, Relaxed);
        Self(())
    }
}

impl Drop for GrowthLimit {
    fn drop(&mut self) {
        GROWTH_LEFT.store(u64::MAX, Relaxed);
    }
}

/// Whether a [`GrowthLimit`] exists.
pub(crate) fn is_loading() -> bool {
    GROWTH_LEFT.load(Relaxed) != u64::MAX
}

/// Counts `bytes` against the [`GrowthLimit`], if they fit.
fn take_growth(bytes: u64) -> bool {
    let take = |left: u64| if left == u64::MAX { Some(left) } else { left.checked_sub(bytes) };

    GROWTH_LEFT.try_update(Relaxed, Relaxed, take).is_ok()
}

/// Whether `bytes` fit, if need be once the heap has returned its free memory.
fn has_room(bytes: u64) -> bool {
    let fits = || room::has(Need::Work, bytes as usize);
    if bytes == 0 || fits() {
        return true;
    }

    room::reclaim();
    fits()
}

/// Whether the node has no room for more data, or owes it to its keys.
pub(crate) fn lacks_room() -> bool {
    is_loading() || !room::has(Need::Write, 0)
}

/// Whether the node [`lacks_room`], and a compaction of `log` will free some.
pub(crate) fn awaits_compaction(log: &LogStore) -> bool {
    lacks_room() && log.exceeds_limit()
}

/// Delays the entries of a leader for a moment while the node [`awaits_compaction`].
pub(crate) async fn wait_for_room(log: &LogStore) {
    let deadline = Instant::now() + MAX_DELAY;

    while awaits_compaction(log) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What a node already holds of its group, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeldBytes {
    /// The most that a snapshot replaces.
    pub(crate) replaceable: u64,
    /// The entries that the state has yet to copy.
    pub(crate) unapplied: u64,
}

/// The rejections since the last message that was admitted.
#[derive(Clone, Copy, Debug)]
struct Rejections {
    first: Instant,
    latest: Instant,
    shortage: Shortage,
}

/// Checks the room, and remembers the rejections.
#[derive(Debug, Default)]
pub(crate) struct MemoryCheck(Mutex<Option<Rejections>>);

impl MemoryCheck {
    /// Checks that the node has room for `message`.
    pub(crate) fn admit(
        &self,
        message: Message,
        held: HeldBytes,
        now: Instant,
    ) -> Result<(), Shortage> {
        let (peak, kept) = match message {
            Message::Heartbeat => {
                return self.shortage_within(HEARTBEAT_REJECTION_TIME, now).map_or(Ok(()), Err);
            }
            // Elections and deletions go on without any room.
            Message::Entries(bytes) if bytes < STEP_BYTES as u64 => (0, 0),
            Message::Entries(bytes) => {
                let peak = bytes.saturating_mul(PEAK_COPIES).saturating_add(held.unapplied);
                (peak, bytes.saturating_mul(KEPT_COPIES))
            }
            Message::Snapshot(bytes) => {
                let added = bytes.saturating_sub(held.replaceable);
                (added, added)
            }
        };

        let fits = has_room(peak);
        if fits && take_growth(kept) {
            *self.rejections() = None;
            return Ok(());
        }

        let mut rejections = self.rejections();
        let earlier = rejections.filter(|it| now.duration_since(it.latest) < REPORT_TIME);
        let first = earlier.map_or(now, |it| it.first);
        let shortage = match fits {
            true => Shortage::Loading,
            false if now.duration_since(first) < LASTING_TIME => Shortage::Brief,
            false => Shortage::Lasting,
        };

        if shortage == Shortage::Lasting && earlier.is_none_or(|it| it.shortage != shortage) {
            tracing::error!("{shortage}; the leader retries until it succeeds");
        }
        *rejections = Some(Rejections { first, latest: now, shortage });
        Err(shortage)
    }

    /// The shortage that keeps this node behind, if any.
    pub(crate) fn error(&self) -> Option<Shortage> {
        self.shortage_within(REPORT_TIME, Instant::now())
    }

    fn shortage_within(&self, period: Duration, now: Instant) -> Option<Shortage> {
        let recent = self.rejections().filter(|it| now.duration_since(it.latest) < period)?;

        match recent.shortage {
            Shortage::Brief => None,
            Shortage::Loading if !is_loading() => None,
            shortage => Some(shortage),
        }
    }

    fn rejections(&self) -> MutexGuard<'_, Option<Rejections>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Compacts a leader's log for a member that lacks memory. The current state may fit where the
/// history of the log, or an old snapshot, does not.
pub(crate) struct EarlyCompaction {
    requested: Arc<Notify>,
    requested_at: Mutex<Option<Instant>>,
}

impl EarlyCompaction {
    pub(crate) fn new(requested: Arc<Notify>) -> Self {
        Self { requested, requested_at: Mutex::default() }
    }

    /// Requests a compaction if `response` tells of a lasting shortage.
    pub(crate) fn observe(&self, response: &io::Result<Vec<u8>>) {
        let rejection = response.as_ref().err().and_then(rejection_message);
        if rejection.is_none_or(|message| message != Shortage::Lasting.to_string()) {
            return;
        }

        let mut requested_at = self.requested_at.lock().unwrap_or_else(PoisonError::into_inner);
        if requested_at.is_none_or(|at| at.elapsed() >= COMPACTION_INTERVAL) {
            *requested_at = Some(Instant::now());
            self.requested.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use base::room::Room;

    use super::*;

    const MB: u64 = 1_000_000;

    /// Checks `message` on a node that holds 30 MB, has yet to apply 1 MB, and has 4 MB left.
    fn admit(check: &MemoryCheck, message: Message, now: Instant) -> Result<(), Shortage> {
        fn nearly_full() -> Option<Room> {
            Some(Room { free: 8 * MB, unit: 2 * MB, has_mostly_keys: true, kept_for_copies: 0 })
        }

        let held = HeldBytes { replaceable: 30 * MB, unapplied: MB };
        room::with_source(nearly_full, || check.admit(message, held, now))
    }

    #[test]
    fn a_message_needs_room_for_its_copies_less_what_it_replaces() {
        let fits = |message| admit(&MemoryCheck::default(), message, Instant::now()).is_ok();

        assert_eq!([33 * MB, 40 * MB].map(Message::Snapshot).map(fits), [true, false]);
        assert_eq!([MB / 2, 9 * MB / 10].map(Message::Entries).map(fits), [true, false]);
    }

    #[test]
    fn only_a_lasting_shortage_rejects_heartbeats() {
        let check = MemoryCheck::default();
        let start = Instant::now();
        let admit = |message, seconds| admit(&check, message, start + Duration::from_secs(seconds));

        assert_eq!(admit(Message::Entries(2 * MB), 0), Err(Shortage::Brief));
        assert_eq!(admit(Message::Heartbeat, 1), Ok(()));
        assert_eq!(admit(Message::Entries(2 * MB), 2), Err(Shortage::Lasting));
        assert_eq!(admit(Message::Heartbeat, 3), Err(Shortage::Lasting));

        assert_eq!(admit(Message::Snapshot(MB), 3), Ok(()));
        assert_eq!(admit(Message::Heartbeat, 3), Ok(()));
    }
}
