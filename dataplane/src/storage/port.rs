//! A shard's end of the journal, and what all ends share.
//!
//! Owns the count of batches: each takes its number before the replies of its turn leave, so that
//! nobody finds a later write after a crash and an earlier one not. Shards touch rings and words
//! only. What the journal has written comes back as an empty buffer.
//!
//! ```text
//! Recorder -> end_turn -> number from the node's one count -> ring -> log thread -> disk
//!                                 written() <- one word <---------------+
//! ```
//!
//! The log thread writes in the order of numbers, so a batch that has one must be passed on soon:
//! [`JournalPort::end_turn`] says when it wants to be called again.

#![forbid(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering, fence};

use shards::ids::ShardId;
use shards::journal::{Batches, Position, Recorder};
use shards::time::Nanos;

use crate::driver::EventFd;
use crate::mesh::doorbell::Notifier;
use crate::mesh::ring::{Receiver, Sender};

/// Buffers of one shard that may wait for the log thread.
pub(super) const BUFFERS: usize = 32;
/// What a shard gathers before it passes it on, where nobody waits for the disk.
const PASS_ON_BYTES: usize = 64 << 10;
/// How long it gathers. The other shards' batches behind it wait as long.
const PASS_ON_WITHIN: Nanos = Nanos(5 * Nanos::MILLISECOND.0);
/// What may wait in the memory of the node while the disk is slower than the clients: a second's
/// writes on a middling disk, so that a slow sync stops nobody.
const BEHIND_BYTES: u64 = 64 << 20;

/// Whether the journal takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum JournalState {
    /// It does.
    Open = 0,
    /// The disk is full. It does again when there is room.
    Full = 1,
    /// The disk has failed. It never will in this process.
    Failed = 2,
}

/// Added to the state once a shard no longer waits for a journal that takes nothing.
const GIVEN_UP: u8 = 1 << 7;

/// What the shards and the log thread share.
pub(super) struct Shared {
    /// Numbers taken so far.
    taken: AtomicU64,
    /// The last batch that is on the disk with all before it.
    written: AtomicU64,
    state: AtomicU8,
    /// Bytes that the journal has written since the start.
    pub(super) bytes: AtomicU64,
    /// Bytes that the shards have for the journal and that it has not written.
    pub(super) waiting_bytes: AtomicU64,
    /// As many of them as the log thread wants to be woken for.
    pub(super) wanted_bytes: AtomicU64,
    pub(super) closing: AtomicBool,
    /// Whether replies wait for the disk, so that each write is synced at once.
    pub(super) always: AtomicBool,
    pub(super) eventfd: EventFd,
    sleepers: Box<[SleepingShard]>,
}

/// What a shard that sleeps waits for. Alone on its line.
#[repr(align(128))]
struct SleepingShard {
    /// The batch whose end it waits for; 0: none.
    wants: AtomicU64,
    wake: Wake,
}

/// Wakes a shard.
pub type Wake = Box<dyn Fn() + Send + Sync>;

impl Shared {
    pub(super) fn new(written: Position, eventfd: EventFd, wakes: Vec<Wake>) -> Self {
        let sleepers = wakes.into_iter();
        let sleepers = sleepers.map(|wake| SleepingShard { wants: AtomicU64::new(0), wake });
        Self {
            taken: AtomicU64::new(written.0),
            written: AtomicU64::new(written.0),
            state: AtomicU8::new(JournalState::Open as u8),
            bytes: AtomicU64::new(0),
            waiting_bytes: AtomicU64::new(0),
            wanted_bytes: AtomicU64::new(0),
            closing: AtomicBool::new(false),
            always: AtomicBool::new(false),
            eventfd,
            sleepers: sleepers.collect(),
        }
    }

    /// Says that all is on the disk up to this batch, and wakes who waited for it.
    pub(super) fn publish(&self, written: Position) {
        self.written.store(written.0, Ordering::Release);
        // Either this fence comes first, and a shard that goes to sleep sees the new word; or the
        // shard's does, and we see what it waits for.
        fence(Ordering::SeqCst);
        for sleeper in &self.sleepers {
            let wants = sleeper.wants.load(Ordering::Relaxed);
            let reached = wants != 0 && wants <= written.0;
            // Exchanged, since the shard may have woken and wait for a later one by now.
            let exchange = |wants| {
                let wanted = &sleeper.wants;
                wanted.compare_exchange(wants, 0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
            };
            if reached && exchange(wants) {
                (sleeper.wake)();
            }
        }
    }

    #[inline]
    fn take_position(&self) -> Position {
        Position(self.taken.fetch_add(1, Ordering::AcqRel) + 1)
    }

    fn may_sleep_until(&self, lane: ShardId, wanted: Position) -> bool {
        let sleeper = &self.sleepers[usize::from(lane.0)];
        sleeper.wants.store(wanted.0, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let may_sleep = self.written() < wanted;
        if !may_sleep {
            sleeper.wants.store(0, Ordering::Relaxed);
        }
        may_sleep
    }

    pub(super) fn set_always(&self, always: bool) {
        self.always.store(always, Ordering::Release);
        self.eventfd.ring();
    }

    /// For the log thread alone: shards add no more than that they have given up.
    pub(super) fn set_state(&self, state: JournalState) {
        if self.state() != state {
            self.state.store(state as u8, Ordering::Release);
            self.sleepers.iter().for_each(|sleeper| (sleeper.wake)());
        }
    }

    pub(super) fn state(&self) -> JournalState {
        match self.state.load(Ordering::Acquire) & !GIVEN_UP {
            0 => JournalState::Open,
            1 => JournalState::Full,
            _ => JournalState::Failed,
        }
    }

    /// Whether so much waits for the log thread that it wants to be woken. While that is more than
    /// nothing, it looks by itself after a while.
    pub(super) fn has_enough(&self) -> bool {
        // As with the doorbell: either it sees the bytes, or we see what it wants.
        fence(Ordering::SeqCst);
        let waiting = self.waiting_bytes.load(Ordering::Relaxed);
        waiting >= self.wanted_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn written(&self) -> Position {
        Position(self.written.load(Ordering::Acquire))
    }

    pub(super) fn end(&self) -> Position {
        Position(self.taken.load(Ordering::Acquire))
    }
}

/// See the module's text. Belongs to its shard's thread.
pub struct JournalPort {
    shard: ShardId,
    to: Sender<Batches>,
    back: Receiver<Batches>,
    /// Empty buffers that have come back.
    #[expect(clippy::vec_box, reason = "the rings carry boxes")]
    blanks: Vec<Box<Batches>>,
    ringer: Notifier,
    shared: Arc<Shared>,
    /// When the first batch that was not passed on got its number.
    waiting_since: Option<Nanos>,
    /// Bytes of the recorder that the node's count of waiting ones has already.
    counted: u64,
    /// What it has said last of replies that wait for the disk.
    always: Option<bool>,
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
        ringer: Notifier,
        shared: Arc<Shared>,
    ) -> Self {
        Self {
            shard,
            to,
            back,
            blanks: Vec::new(),
            ringer,
            shared,
            waiting_since: None,
            counted: 0,
            always: None,
        }
    }

    /// Whether replies wait for the disk from now on. All shards say the same, each as soon as it knows.
    #[inline]
    pub fn set_always(&mut self, always: bool) {
        if self.always != Some(always) {
            self.always = Some(always);
            self.shared.set_always(always);
        }
    }

    /// Frees long values that the journal has written. The next write may be refused until then.
    #[inline]
    pub fn take_back(&mut self, recorder: &mut Recorder) {
        while recorder.is_lending()
            && let Some(mut blank) = self.back.pop()
        {
            recorder.take_returned(&mut blank);
            self.blanks.push(blank);
        }
    }

    /// Ends the turn's batch, if something has changed, before its replies leave. Passes batches
    /// on at once where somebody waits for the disk, else several turns' together. Says when it
    /// has to be called again, even if nothing changes.
    pub fn end_turn(&mut self, recorder: &mut Recorder, now: Nanos, urgent: bool) -> Option<Nanos> {
        if recorder.is_open() {
            self.end_batch(recorder, now);
        }
        let since = self.waiting_since?;
        let due = since.after(PASS_ON_WITHIN);
        if !urgent && recorder.waiting_bytes() < PASS_ON_BYTES && now < due {
            return Some(due);
        }
        self.count_waiting(recorder);
        if self.to.is_full() {
            return Some(now.after(Nanos::MILLISECOND));
        }
        let blank = self.blanks.pop().or_else(|| self.back.pop()).unwrap_or_default();
        let pushed = self.to.push(recorder.take(blank));
        debug_assert!(pushed.is_ok(), "only this end fills the ring");
        (self.waiting_since, self.counted) = (None, 0);
        if (self.shared.has_enough() || self.to.is_full()) && self.ringer.needs_wakeup() {
            self.shared.eventfd.ring();
        }
        None
    }

    /// Numbers the recorder's open batch.
    #[inline]
    pub fn end_batch(&mut self, recorder: &mut Recorder, now: Nanos) -> Position {
        let position = self.shared.take_position();
        recorder.end_batch(position);
        self.waiting_since.get_or_insert(now);
        position
    }

    /// Passes on batches that a [`JournalCursor`] has numbered.
    ///
    /// # Errors
    /// Returns them while the ring is full.
    pub fn pass_on(&mut self, batches: Box<Batches>) -> Result<(), Box<Batches>> {
        while self.back.pop().is_some() {}
        if self.to.is_full() {
            return Err(batches);
        }
        self.shared.waiting_bytes.fetch_add(batches.bytes() as u64, Ordering::Relaxed);
        self.to.push(batches)?;
        self.shared.eventfd.ring();
        Ok(())
    }

    /// Numbers and watches this port's batches from another thread.
    pub fn cursor(&self) -> JournalCursor {
        JournalCursor { lane: self.shard, shared: self.shared.clone() }
    }

    /// Adds to the node's count what waits here. Before it is passed on, since the log thread
    /// takes it off again.
    fn count_waiting(&mut self, recorder: &Recorder) {
        let bytes = recorder.waiting_bytes() as u64;
        self.shared.waiting_bytes.fetch_add(bytes - self.counted, Ordering::Relaxed);
        self.counted = bytes;
    }

    /// Whether the disk is so much slower than the clients of the node that no more writes are to
    /// be taken until it has caught up; `was_behind` is what this has said before. The same for all
    /// shards, since a client of one writes to the keys of others.
    pub fn is_behind(&self, was_behind: bool) -> bool {
        let limit = if was_behind { BEHIND_BYTES / 2 } else { BEHIND_BYTES };
        self.shared.waiting_bytes.load(Ordering::Relaxed) > limit
    }

    /// The last batch of all shards that has a number. What a reply knows of is on the disk when
    /// this one is.
    pub fn end(&self) -> Position {
        self.shared.end()
    }

    /// The last batch that is on the disk with all before it.
    pub fn written(&self) -> Position {
        self.shared.written()
    }

    /// Whether the journal takes writes.
    pub fn state(&self) -> JournalState {
        self.shared.state()
    }

    /// Replies of this shard no longer wait for a journal that takes nothing: neither do those of the
    /// others, whose clients may have heard of it.
    pub fn give_up(&self) {
        let state = self.state() as u8;
        if state != JournalState::Open as u8 {
            // Otherwise the state has changed, or another shard has said it.
            let _ = self.shared.state.compare_exchange(
                state,
                state | GIVEN_UP,
                Ordering::AcqRel,
                Ordering::Relaxed,
            );
        }
    }

    /// Whether a shard has given up, until the journal takes writes again.
    pub fn has_given_up(&self) -> bool {
        self.shared.state.load(Ordering::Acquire) & GIVEN_UP != 0
    }

    /// The shard is about to sleep and wants to be woken when this batch is on the disk. `false`:
    /// it is already, so there is something to do.
    pub fn may_sleep_until(&self, wanted: Position) -> bool {
        self.shared.may_sleep_until(self.shard, wanted)
    }

    /// The shard is awake: nobody needs to wake it.
    pub fn awake(&self) {
        self.shared.sleepers[usize::from(self.shard.0)].wants.store(0, Ordering::Relaxed);
    }
}

/// The replication thread's view of the journal. Its batches go through a port on another thread.
pub struct JournalCursor {
    lane: ShardId,
    shared: Arc<Shared>,
}

impl JournalCursor {
    /// The position of the next batch, which must be passed on soon.
    pub fn take_position(&self) -> Position {
        self.shared.take_position()
    }

    /// See [`JournalPort::end`].
    pub fn end(&self) -> Position {
        self.shared.end()
    }

    /// See [`JournalPort::written`].
    pub fn written(&self) -> Position {
        self.shared.written()
    }

    /// See [`JournalPort::state`].
    pub fn state(&self) -> JournalState {
        self.shared.state()
    }

    /// Whether the disk is much slower than the primary.
    pub fn is_behind(&self) -> bool {
        self.shared.waiting_bytes.load(Ordering::Relaxed) > BEHIND_BYTES
    }

    /// See [`JournalPort::may_sleep_until`].
    pub fn may_sleep_until(&self, wanted: Position) -> bool {
        self.shared.may_sleep_until(self.lane, wanted)
    }
}
