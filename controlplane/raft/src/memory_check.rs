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
use crate::footprint::Footprint;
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
    /// The latest message, and what it needs.
    message: Message,
    demand: Demand,
}

/// The memory that a message needs, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    /// What must be free.
    free: u64,
    /// The part of that which the message uses up.
    kept: u64,
}

impl Demand {
    fn of_growth(growth: Footprint) -> Self {
        // The node's other consumers do not leave the first unit of a reserve free either.
        let reserve = growth.reserve.saturating_sub(room::unit() as u64);

        Self { free: growth.resident + reserve, kept: growth.resident }
    }
}

/// Checks the room, and remembers the rejections. A message is checked by its size before it is read,
/// and then by its contents.
#[derive(Debug, Default)]
pub(crate) struct MemoryCheck {
    rejections: Mutex<Option<Rejections>>,
    /// The growth by entries that were admitted without a check.
    unchecked_bytes: AtomicU64,
}

impl MemoryCheck {
    /// Checks that the node has room to receive `message`.
    pub(crate) fn admit_size(
        &self,
        message: Message,
        held: HeldBytes,
        now: Instant,
    ) -> Result<(), Shortage> {
        let demand = match message {
            Message::Heartbeat => {
                return self.shortage_within(HEARTBEAT_REJECTION_TIME, now).map_or(Ok(()), Err);
            }
            // Elections and deletions go on without any room.
            Message::Entries(bytes) if bytes < STEP_BYTES as u64 => return Ok(()),
            Message::Entries(bytes) => Demand {
                free: bytes.saturating_mul(PEAK_COPIES).saturating_add(held.unapplied),
                kept: bytes.saturating_mul(KEPT_COPIES),
            },
            Message::Snapshot(bytes) => {
                let added = bytes.saturating_sub(held.replaceable);

                // The leader repeats a snapshot, which need not be stored and read each time.
                let repeated = self.rejections().filter(|it| it.message == message);
                repeated.map_or(Demand { free: added, kept: added }, |it| it.demand)
            }
        };

        self.check(message, demand, now)
    }

    /// Checks that the node has room for entries that add `added_bytes` to the state. `growth` also
    /// counts the earlier entries that are not applied yet.
    pub(crate) fn admit_entries(
        &self,
        message: Message,
        added_bytes: u64,
        growth: impl FnOnce() -> Footprint,
        now: Instant,
    ) -> Result<(), Shortage> {
        let mut unchecked_bytes = self.unchecked_bytes.load(Relaxed) + added_bytes;
        if unchecked_bytes >= STEP_BYTES as u64 {
            self.check(message, Demand::of_growth(growth()), now)?;
            unchecked_bytes = 0;
        }

        self.unchecked_bytes.store(unchecked_bytes, Relaxed);
        *self.rejections() = None;
        Ok(())
    }

    /// Checks that the node has room for a snapshot that makes the state grow by `growth`.
    pub(crate) fn admit_snapshot(
        &self,
        message: Message,
        growth: Footprint,
        now: Instant,
    ) -> Result<(), Shortage> {
        self.check(message, Demand::of_growth(growth), now)?;

        *self.rejections() = None;
        Ok(())
    }

    fn check(&self, message: Message, demand: Demand, now: Instant) -> Result<(), Shortage> {
        let fits = has_room(demand.free);
        if fits && take_growth(demand.kept) {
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
        *rejections = Some(Rejections { first, latest: now, shortage, message, demand });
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
        self.rejections.lock().unwrap_or_else(PoisonError::into_inner)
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

    const HELD: HeldBytes = HeldBytes { replaceable: 30 * MB, unapplied: MB };

    /// A node with 4 MB left.
    fn nearly_full() -> Option<Room> {
        Some(Room { free: 8 * MB, unit: 2 * MB, has_mostly_keys: true, kept_for_copies: 0 })
    }

    #[test]
    fn a_message_needs_room_for_its_copies_less_what_it_replaces() {
        let fits =
            |message| MemoryCheck::default().admit_size(message, HELD, Instant::now()).is_ok();

        room::with_source(nearly_full, || {
            assert_eq!([33 * MB, 40 * MB].map(Message::Snapshot).map(fits), [true, false]);
            assert_eq!([MB / 2, 9 * MB / 10].map(Message::Entries).map(fits), [true, false]);
        });
    }

    #[test]
    fn only_a_lasting_shortage_rejects_heartbeats() {
        let check = MemoryCheck::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let admit = |message, seconds| check.admit_size(message, HELD, at(seconds));

        room::with_source(nearly_full, || {
            assert_eq!(admit(Message::Entries(2 * MB), 0), Err(Shortage::Brief));
            assert_eq!(admit(Message::Heartbeat, 1), Ok(()));
            assert_eq!(admit(Message::Entries(2 * MB), 2), Err(Shortage::Lasting));
            assert_eq!(admit(Message::Heartbeat, 3), Err(Shortage::Lasting));

            let snapshot = Message::Snapshot(MB);
            assert_eq!(check.admit_snapshot(snapshot, Footprint::default(), at(3)), Ok(()));
            assert_eq!(admit(Message::Heartbeat, 3), Ok(()));
        });
    }

    #[test]
    fn a_small_snapshot_of_a_large_state_is_read_only_once() {
        let check = MemoryCheck::default();
        let start = Instant::now();
        let later = start + LASTING_TIME;
        let message = Message::Snapshot(MB);
        let growth = Footprint { resident: 3 * MB, reserve: 4 * MB };

        room::with_source(nearly_full, || {
            assert_eq!(check.admit_size(message, HELD, start), Ok(()));
            assert_eq!(check.admit_snapshot(message, growth, start), Err(Shortage::Brief));

            assert_eq!(check.admit_size(message, HELD, later), Err(Shortage::Lasting));
            assert_eq!(check.admit_size(Message::Snapshot(MB / 2), HELD, later), Ok(()));
        });
    }

    #[test]
    fn small_entries_add_up_but_deletions_always_pass() {
        let check = MemoryCheck::default();
        let too_much = || Footprint { resident: 5 * MB, reserve: 0 };
        let fits = |added_bytes| {
            check
                .admit_entries(Message::Entries(200), added_bytes, too_much, Instant::now())
                .is_ok()
        };

        room::with_source(nearly_full, || {
            assert_eq!([30_000, 30_000, 30_000, 0].map(fits), [true, true, false, true]);
        });
    }
}
