//! A shard's port to the journal, and the state that all ports share.
//!
//! Each batch takes its position from one node-wide counter before the replies of its event loop
//! iteration are sent, so that a crash never keeps a later write and loses an earlier one. Shards
//! use only lock-free rings and atomics. Written buffers return empty, for reuse.
//!
//! ```text
//! Recorder -> end_turn -> position from the node's counter -> ring -> log thread -> disk
//!                                 written() <- atomic <---------------+
//! ```
//!
//! The log thread writes in position order, so a numbered batch must be sent soon:
//! [`JournalPort::end_turn`] returns the deadline of its next call.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering, fence};

use base::ids::ShardId;
use base::room::{self, Need};
use base::time::Nanos;
use driver::Waker;
use store::journal::{Batches, Position, Recorder};

use super::delay::{JournalDelay, JournalTimers, clock};
use lock_free::channel::doorbell::Notifier;
use lock_free::channel::ring::{Receiver, Sender};

/// Maximum number of batch buffers that one shard may queue for the journal writer thread.
pub(super) const BUFFERS: usize = 32;
/// Bytes that a shard accumulates before sending them, when no reply waits for durability.
const SEND_THRESHOLD_BYTES: usize = 64 << 10;
/// Maximum time that a shard holds a batch after assigning its journal position. Since the journal
/// is written in order, later batches of other shards wait as long.
const MAX_SEND_DELAY: Nanos = Nanos(5 * Nanos::MILLISECOND.0);
/// Unwritten or unsynced bytes per node above which writes are paused: about a second of an average
/// disk, so that one slow sync stalls no client.
pub(super) const MAX_BACKLOG_BYTES: u64 = 64 << 20;
/// Unwritten bytes per node that count as a burst of writes, after which a shard has spare buffers.
const BURST_BYTES: u64 = 512 << 10;
/// Time without a burst after which a shard frees its spare buffers, which can hold 8 MiB.
const SPARE_BUFFER_TIMEOUT: Nanos = Nanos(500 * Nanos::MILLISECOND.0);

/// Whether the journal accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum JournalState {
    /// Writes are accepted.
    Open = 0,
    /// The disk is full. Writes resume when there is space.
    Full = 1,
    /// The disk has failed. Writes are rejected until the process restarts.
    Failed = 2,
    /// The next segment cannot be created, although there may be space. Writes resume when it can.
    Blocked = 3,
}

/// Flag in the journal's state byte: the shards no longer delay replies until writes are durable,
/// because the disk is full or has failed.
const GIVEN_UP: u8 = 1 << 7;

/// State shared by the shards and the journal writer thread.
pub(super) struct Shared {
    /// The last journal position assigned to a batch.
    taken: AtomicU64,
    /// The journal position up to which all batches of changes are durable.
    written: AtomicU64,
    state: AtomicU8,
    /// Bytes written to the journal since the process started.
    pub(super) bytes: AtomicU64,
    /// Bytes of changes that the shards have recorded and the journal writer thread has not written
    /// yet.
    pub(super) waiting_bytes: AtomicU64,
    /// Bytes of changes that are only in the page cache.
    pub(super) cached_bytes: AtomicU64,
    /// Number of unwritten bytes (`waiting_bytes`) at which the journal writer thread must be
    /// woken.
    pub(super) wanted_bytes: AtomicU64,
    pub(super) closing: AtomicBool,
    /// Whether replies wait for the disk, so that each write is synced at once.
    pub(super) always: AtomicBool,
    /// See [`JournalPort::set_optional`].
    pub(super) is_optional: AtomicBool,
    /// Whether each write is synced at once although no reply waits, as during a slot move.
    pub(super) is_eager: AtomicBool,
    /// Whether the journal bypasses the page cache even if no reply waits for the disk.
    pub(super) is_direct: AtomicBool,
    pub(super) timers: Arc<JournalTimers>,
    /// Wakes the journal writer.
    pub(super) writer: Waker,
    sleepers: Box<[SleepingShard]>,
}

/// Wakeup request of a sleeping shard, on its own cache line.
#[repr(align(128))]
struct SleepingShard {
    /// The journal position that must become durable before the sleeping shard is woken, or 0 for
    /// none.
    wants: AtomicU64,
    wake: Wake,
}

/// A callback that wakes a shard.
pub type Wake = Box<dyn Fn() + Send + Sync>;

impl Shared {
    pub(super) fn new(
        written: Position,
        timers: Arc<JournalTimers>,
        writer: Waker,
        wakes: Vec<Wake>,
    ) -> Self {
        let sleepers = wakes.into_iter();
        let sleepers = sleepers.map(|wake| SleepingShard { wants: AtomicU64::new(0), wake });
        Self {
            taken: AtomicU64::new(written.0),
            written: AtomicU64::new(written.0),
            state: AtomicU8::new(JournalState::Open as u8),
            bytes: AtomicU64::new(0),
            waiting_bytes: AtomicU64::new(0),
            cached_bytes: AtomicU64::new(0),
            wanted_bytes: AtomicU64::new(0),
            closing: AtomicBool::new(false),
            always: AtomicBool::new(false),
            is_optional: AtomicBool::new(false),
            is_eager: AtomicBool::new(false),
            is_direct: AtomicBool::new(false),
            timers,
            writer,
            sleepers: sleepers.collect(),
        }
    }

    pub(super) fn wake(&self, lane: usize) {
        if let Some(shard) = self.sleepers.get(lane) {
            (shard.wake)();
        }
    }

    /// Publishes the durable position, and wakes the shards that wait for it.
    pub(super) fn publish(&self, written: Position) {
        self.written.store(written.0, Ordering::Release);
        // Pairs with the fence in `may_sleep_until`: either the shard sees the new position, or we
        // see its wakeup request.
        fence(Ordering::SeqCst);
        for parker in &self.sleepers {
            let wants = parker.wants.load(Ordering::Relaxed);
            let reached = wants != 0 && wants <= written.0;
            // Compare-and-swap, because the shard may be waiting for a later position by now.
            let exchange = |wants| {
                let wanted = &parker.wants;
                wanted.compare_exchange(wants, 0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
            };
            if reached && exchange(wants) {
                (parker.wake)();
            }
        }
    }

    #[inline]
    fn take_position(&self) -> Position {
        Position(self.taken.fetch_add(1, Ordering::AcqRel) + 1)
    }

    fn may_sleep_until(&self, lane: ShardId, wanted: Position) -> bool {
        let parker = &self.sleepers[usize::from(lane.0)];
        parker.wants.store(wanted.0, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let may_sleep = self.written() < wanted;
        if !may_sleep {
            parker.wants.store(0, Ordering::Relaxed);
        }
        may_sleep
    }

    pub(super) fn set_always(&self, always: bool) {
        self.always.store(always, Ordering::Release);
        self.writer.wake();
    }

    /// Sets the journal's state. Only the journal writer thread calls this; shards only set the
    /// `GIVEN_UP` flag.
    pub(super) fn set_state(&self, state: JournalState) {
        if self.state() != state {
            self.state.store(state as u8, Ordering::Release);
            self.sleepers.iter().for_each(|parker| (parker.wake)());
        }
    }

    #[inline]
    pub(super) fn state(&self) -> JournalState {
        match self.state.load(Ordering::Acquire) & !GIVEN_UP {
            0 => JournalState::Open,
            1 => JournalState::Full,
            3 => JournalState::Blocked,
            _ => JournalState::Failed,
        }
    }

    /// Whether enough bytes are waiting that the journal writer thread must be woken. If its
    /// threshold is nonzero, the thread also wakes by timeout.
    pub(super) fn has_enough(&self) -> bool {
        // Either the log thread sees the bytes, or we see its threshold.
        fence(Ordering::SeqCst);
        let waiting = self.waiting_bytes.load(Ordering::Relaxed);
        waiting >= self.wanted_bytes.load(Ordering::Relaxed)
    }

    /// The unwritten or the unsynced bytes, whichever are more.
    #[inline]
    pub(super) fn backlog_bytes(&self) -> u64 {
        self.waiting_bytes.load(Ordering::Relaxed).max(self.cached_bytes.load(Ordering::Relaxed))
    }

    /// Whether the batches that wait in memory or in the page cache are too many for the node's room.
    #[inline]
    pub(super) fn lacks_room(&self) -> bool {
        let waiting = self.waiting_bytes.load(Ordering::Relaxed);

        // The room includes unsynced pages, which only the disk can free.
        let is_cache_too_large =
            || self.cached_bytes.load(Ordering::Relaxed) > room::left(Need::Buffer) as u64;

        waiting > BURST_BYTES && (room::is_long_queue(waiting) || is_cache_too_large())
    }

    /// Whether the backlog exceeds `limit` or the node's room, in which case the caller pauses its
    /// writes.
    #[inline]
    fn must_pause(&self, limit: u64) -> bool {
        let must_pause = self.backlog_bytes() > limit || self.lacks_room();
        if must_pause {
            self.timers.pauses.record(clock());
        }
        must_pause
    }

    pub(super) fn delay(&self) -> JournalDelay {
        self.timers.delay(self.waiting_bytes.load(Ordering::Relaxed) > 0, clock())
    }

    #[inline]
    pub(super) fn written(&self) -> Position {
        Position(self.written.load(Ordering::Acquire))
    }

    #[inline]
    pub(super) fn end(&self) -> Position {
        Position(self.taken.load(Ordering::Acquire))
    }
}

/// Sends one shard's batches of changes to the journal writer thread. Owned by the shard's thread.
pub struct JournalPort {
    shard: ShardId,
    to: Sender<Batches>,
    back: Receiver<Batches>,
    /// Empty batch buffers that the journal writer thread has returned for reuse.
    #[expect(clippy::vec_box, reason = "the rings carry boxes")]
    blanks: Vec<Box<Batches>>,
    notifier: Notifier,
    shared: Arc<Shared>,
    /// The time at which the oldest unsent batch was assigned its journal position.
    waiting_since: Option<Nanos>,
    /// Bytes of this shard's recorded changes that are already included in `Shared::waiting_bytes`.
    counted: u64,
    /// The setting last reported to the journal writer thread: whether replies wait for durability.
    always: Option<bool>,
    /// The value last passed to [`JournalPort::set_eager`].
    is_eager: bool,
    /// The time at which [`JournalPort::free_spare_buffers`] frees the buffers of the last burst.
    spares_expire: Option<Nanos>,
}

impl std::fmt::Debug for JournalPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "JournalPort(shard {})", self.shard.0)
    }
}

impl JournalPort {
    pub(super) fn new(
        shard: ShardId,
        to: Sender<Batches>,
        back: Receiver<Batches>,
        notifier: Notifier,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            shard,
            to,
            back,
            blanks: Vec::new(),
            notifier,
            shared,
            waiting_since: None,
            counted: 0,
            always: None,
            is_eager: false,
            spares_expire: None,
        }
    }

    /// Sets whether replies wait for durability. Each shard reports the same setting when it learns
    /// it.
    #[inline]
    pub fn set_always(&mut self, always: bool) {
        if self.always != Some(always) {
            self.always = Some(always);
            self.shared.set_always(always);
        }
    }

    /// Sets whether a full disk ends the journal for good, because writes must go on without it.
    #[inline]
    pub fn set_optional(&self, is_optional: bool) {
        if self.shared.is_optional.load(Ordering::Relaxed) != is_optional {
            self.shared.is_optional.store(is_optional, Ordering::Relaxed);
        }
    }

    /// Sets whether each write is synced at once. Unlike with [`Self::set_always`], writes go on
    /// while a sync runs.
    #[inline]
    pub fn set_eager(&mut self, is_eager: bool) {
        if self.is_eager != is_eager {
            self.is_eager = is_eager;
            self.shared.is_eager.store(is_eager, Ordering::Release);
            self.shared.writer.wake();
        }
    }

    /// Releases the large values that the journal has finished writing. Until then they count
    /// towards `maxmemory`, and may cause writes to be rejected.
    #[inline]
    pub fn take_back(&mut self, recorder: &mut Recorder) {
        while recorder.is_lending()
            && let Some(mut blank) = self.back.pop()
        {
            recorder.take_returned(&mut blank);
            if self.blanks.len() < BUFFERS {
                self.blanks.push(blank);
            }
        }
    }

    /// Frees the empty buffers once a burst of writes is over, and returns their size. A shard that
    /// has given up its keys in an upgrade has no `recorder`.
    #[inline]
    pub fn free_spare_buffers(&mut self, mut recorder: Option<&mut Recorder>, now: Nanos) -> usize {
        if self.spares_expire.take_if(|at| *at <= now).is_none() || self.note_burst(now) {
            return 0;
        }
        let mut bytes = 0;
        while let Some(mut blank) = self.blanks.pop().or_else(|| self.back.pop()) {
            if let Some(recorder) = &mut recorder {
                recorder.take_returned(&mut blank);
            }
            bytes += blank.records().capacity();
        }
        bytes
    }

    /// The time at which [`JournalPort::free_spare_buffers`] has work to do.
    #[inline]
    pub fn spares_expire(&self) -> Option<Nanos> {
        self.spares_expire
    }

    /// Keeps the spare buffers for longer if there is a burst of writes, and returns whether so.
    fn note_burst(&mut self, now: Nanos) -> bool {
        let is_burst = self.shared.waiting_bytes.load(Ordering::Relaxed) > BURST_BYTES;
        if is_burst {
            self.spares_expire = Some(now.after(SPARE_BUFFER_TIMEOUT));
        }
        is_burst
    }

    /// Ends the current batch; call this before sending the replies of an event loop iteration.
    /// Sends batches immediately if `urgent`, and otherwise accumulates several iterations. Returns
    /// the deadline by which it must be called again, even without new changes.
    #[inline]
    pub fn end_turn(&mut self, recorder: &mut Recorder, now: Nanos, urgent: bool) -> Option<Nanos> {
        if recorder.is_open() {
            self.end_batch(recorder, now);
        }
        let since = self.waiting_since?;
        let due = since.after(MAX_SEND_DELAY);
        if !urgent && recorder.waiting_bytes() < SEND_THRESHOLD_BYTES && now < due {
            return Some(due);
        }
        self.count_waiting(recorder);
        self.note_burst(now);
        if self.to.is_full() {
            return Some(now.after(Nanos::MILLISECOND));
        }
        let blank = self.blanks.pop().or_else(|| self.back.pop()).unwrap_or_default();
        let pushed = self.to.push(recorder.take(blank));
        debug_assert!(pushed.is_ok(), "only this end fills the ring");
        (self.waiting_since, self.counted) = (None, 0);
        if (self.shared.has_enough() || self.to.is_full()) && self.notifier.needs_wakeup() {
            self.shared.writer.wake();
        }
        None
    }

    /// Ends the open batch of changes in `recorder`, and assigns its journal position.
    #[inline]
    pub fn end_batch(&mut self, recorder: &mut Recorder, now: Nanos) -> Position {
        let position = self.shared.take_position();
        recorder.end_batch(position);
        self.waiting_since.get_or_insert(now);
        position
    }

    /// Notes that the shard has ended a batch whose position it has taken in another way.
    #[inline]
    pub fn batch_ended(&mut self, now: Nanos) {
        self.waiting_since.get_or_insert(now);
    }

    /// Sends batches that a [`JournalCursor`] has numbered to the log thread.
    ///
    /// # Errors
    /// Gives the batches back if the ring is full.
    pub fn pass_on(&mut self, batches: Box<Batches>) -> Result<(), Box<Batches>> {
        while self.back.pop().is_some() {}
        if self.to.is_full() {
            return Err(batches);
        }
        self.shared.waiting_bytes.fetch_add(batches.bytes() as u64, Ordering::Relaxed);
        self.to.push(batches)?;
        self.shared.writer.wake();
        Ok(())
    }

    /// Creates a handle with which another thread assigns journal positions to this shard's
    /// batches, and tracks their durability.
    pub fn cursor(&self) -> JournalCursor {
        JournalCursor { lane: self.shard, shared: self.shared.clone() }
    }

    /// Adds the size of the changes in `recorder` to the node's journal backlog. Must precede
    /// sending them, because the journal writer thread subtracts them.
    fn count_waiting(&mut self, recorder: &Recorder) {
        let bytes = recorder.waiting_bytes() as u64;
        self.shared.waiting_bytes.fetch_add(bytes - self.counted, Ordering::Relaxed);
        self.counted = bytes;
    }

    /// Whether the backlog is so large that writes must pause. `was_behind` is the previous result,
    /// for hysteresis. The limit is node-wide, because a client of one shard writes keys of others.
    /// The time between calls that return `true` counts as [`JournalDelay::paused`].
    #[inline]
    pub fn is_behind(&self, was_behind: bool) -> bool {
        let limit = if was_behind { MAX_BACKLOG_BYTES / 2 } else { MAX_BACKLOG_BYTES };
        self.shared.must_pause(limit)
    }

    /// The last journal position assigned on any shard. Once it is durable, so is every change that
    /// a reply built so far can reflect.
    #[inline]
    pub fn end(&self) -> Position {
        self.shared.end()
    }

    /// The journal position up to which all batches of changes are durable.
    #[inline]
    pub fn written(&self) -> Position {
        self.shared.written()
    }

    /// Whether the journal accepts writes.
    #[inline]
    pub fn state(&self) -> JournalState {
        self.shared.state()
    }

    /// Stops all shards from holding back replies for a full or failed journal. It applies
    /// node-wide, because once one shard releases such replies, clients of other shards may learn
    /// of the same writes.
    pub fn give_up(&self) {
        let state = self.state() as u8;
        if state != JournalState::Open as u8 {
            // Fails only if the state has changed or another shard has set the flag.
            let _ = self.shared.state.compare_exchange(
                state,
                state | GIVEN_UP,
                Ordering::AcqRel,
                Ordering::Relaxed,
            );
        }
    }

    /// Whether the shards have stopped delaying replies for a full or failed journal
    /// ([`Self::give_up`]) since the journal's state last changed.
    #[inline]
    pub fn has_given_up(&self) -> bool {
        self.shared.state.load(Ordering::Acquire) & GIVEN_UP != 0
    }

    /// Requests a wakeup when `wanted` is durable. Returns `false` if it already is, in which case
    /// the shard must not sleep.
    #[inline]
    pub fn may_sleep_until(&self, wanted: Position) -> bool {
        self.shared.may_sleep_until(self.shard, wanted)
    }

    /// Cancels the shard's wakeup request.
    #[inline]
    pub fn awake(&self) {
        self.shared.sleepers[usize::from(self.shard.0)].wants.store(0, Ordering::Relaxed);
    }
}

/// The replication thread's handle for assigning journal positions and tracking their durability.
/// The batches themselves are sent through a `JournalPort` on another thread.
pub struct JournalCursor {
    lane: ShardId,
    shared: Arc<Shared>,
}

impl JournalCursor {
    /// Assigns the journal position of the next batch of changes. The batch must be sent to the
    /// journal writer thread soon.
    pub fn take_position(&self) -> Position {
        self.shared.take_position()
    }

    /// The last journal position assigned to a batch of changes, like [`JournalPort::end`].
    pub fn end(&self) -> Position {
        self.shared.end()
    }

    /// The position up to which all batches are durable, like [`JournalPort::written`].
    pub fn written(&self) -> Position {
        self.shared.written()
    }

    /// Whether the journal accepts writes, like [`JournalPort::state`].
    pub fn state(&self) -> JournalState {
        self.shared.state()
    }

    /// Whether the journal's backlog is too large, because the local disk cannot keep up with the
    /// primary. The time between calls that return `true` counts as [`JournalDelay::paused`].
    pub fn is_behind(&self) -> bool {
        self.shared.must_pause(MAX_BACKLOG_BYTES)
    }

    /// The bytes of the batches that wait in memory for the journal writer thread.
    pub fn waiting_bytes(&self) -> u64 {
        self.shared.waiting_bytes.load(Ordering::Relaxed)
    }

    /// How far the disk is behind.
    pub fn delay(&self) -> JournalDelay {
        self.shared.delay()
    }

    /// Requests a wakeup when `wanted` is durable. Returns `false` if it already is, in which case
    /// the thread must not sleep.
    pub fn may_sleep_until(&self, wanted: Position) -> bool {
        self.shared.may_sleep_until(self.lane, wanted)
    }
}
