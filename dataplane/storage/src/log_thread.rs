//! The thread that writes the journal.
//!
//! It merges the batches of all shards in position order into one write. If replies wait for the
//! disk, it bypasses the page cache and syncs; batches that arrive meanwhile form the next write.
//! Otherwise it writes through the page cache and leaves the sync to another thread, so that batches
//! reach the file even while the device hangs. A helper thread preallocates segments. While the
//! disk is full, the thread keeps its batches and the shards reject writes. Without a descriptor
//! for the next segment, the current one grows. After a failed sync the thread writes nothing more.
//!
//! [`JournalWriter`] never sleeps itself, so a simulation can run it without the thread.

#![forbid(unsafe_code)]

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::ids::ShardId;
use driver::thread_scheduling::{self, TimeSlice};
use driver::{EventFd, Wait, Waker};
use store::ExportId;
use store::fault;
use store::journal::{Batches, Fragments, Merger, Position};

use super::delay::JournalDelay;
use super::disk::{Disk, is_shortage};
use super::group_commit::GroupCommit;
use super::host::{Host, RealHost};
use super::journal::Journal;
use super::port::{BUFFERS, JournalPort, JournalState, MAX_BACKLOG_BYTES, Shared, Wake};
use super::segments::{LogError, Spare, Synced, prepare};
use lock_free::channel::doorbell::{Notifier, Parker, doorbell};
use lock_free::channel::ring::{Receiver, Sender, ring};

/// Maximum delay of a journal sync that no reply waits for. It is half of the one second of writes
/// that a crash may lose; the other half is left for the sync itself.
const MAX_SYNC_DELAY: Duration = Duration::from_millis(500);
/// Bytes in the page cache from which a sync is not delayed, so that writes need not pause for it.
const SYNC_BYTES: u64 = MAX_BACKLOG_BYTES / 4;
/// After a write that no reply waits for, the next one waits until this many bytes have arrived,
/// or for [`GATHER_TIME`]. A wake-up costs as much as writing tens of kilobytes.
const GATHER_BYTES: u64 = 256 << 10;
const GATHER_TIME: Duration = Duration::from_millis(10);
/// Retry interval while the disk is full.
const FULL_RETRY: Duration = Duration::from_millis(500);
/// Maximum capacity that a buffer of journal records keeps when it is returned to its shard for
/// reuse.
const BUFFER_KEEPS_BYTES: usize = 256 << 10;

/// A message to the journal writer thread.
enum Command<F> {
    /// Remove the segments that hold no batch after this position.
    RemoveUntil(Position),
    /// Reply once all batches that have been assigned a journal position are durable.
    Sync(flume::Sender<Result<Position, JournalState>>),
    /// The result of preparing the next segment.
    Prepared(io::Result<Spare<F>>),
    /// The result of a sync in the background.
    Synced(io::Result<Synced>),
}

/// A cloneable handle for controlling the journal writer thread.
pub struct JournalHandle<D: Disk> {
    commands: flume::Sender<Command<D::File>>,
    shared: Arc<Shared>,
}

impl<D: Disk> Clone for JournalHandle<D> {
    fn clone(&self) -> Self {
        Self { commands: self.commands.clone(), shared: self.shared.clone() }
    }
}

impl<D: Disk> JournalHandle<D> {
    /// Sets whether every write is synced at once, because replies wait for durability.
    pub fn set_always(&self, always: bool) {
        self.shared.set_always(always);
    }

    /// Makes the journal thread bypass the page cache and sync by itself, whatever the durability.
    pub fn set_direct(&self) {
        self.shared.is_direct.store(true, Ordering::Release);
    }

    /// How far the disk is behind.
    pub fn delay(&self) -> JournalDelay {
        self.shared.delay()
    }

    /// Whether clients that write have to wait until the disk makes progress.
    pub fn holds_writes(&self) -> bool {
        self.shared.always.load(Ordering::Acquire)
            || self.shared.backlog_bytes() > MAX_BACKLOG_BYTES
    }

    /// Removes the journal segments that are obsolete because a snapshot covers all batches up to
    /// position `known`.
    pub fn remove_until(&self, known: Position) {
        self.notify(Command::RemoveUntil(known));
    }

    /// Blocks until all batches numbered so far are durable.
    ///
    /// # Errors
    /// Returns the journal's state if it is full or has failed.
    pub fn sync(&self) -> Result<Position, JournalState> {
        self.request_sync().recv().unwrap_or(Err(JournalState::Failed))
    }

    /// Like [`Self::sync`], but returns the channel on which the result arrives.
    pub(super) fn request_sync(&self) -> flume::Receiver<Result<Position, JournalState>> {
        let (done, response) = flume::bounded(1);
        self.notify(Command::Sync(done));
        response
    }

    /// The journal position up to which all batches of changes are durable.
    pub fn written(&self) -> Position {
        self.shared.written()
    }

    /// The last journal position assigned to a batch of changes.
    pub fn end(&self) -> Position {
        self.shared.end()
    }

    /// Bytes written to the journal since the process started.
    pub fn written_bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }

    /// Whether the journal accepts writes.
    pub fn state(&self) -> JournalState {
        self.shared.state()
    }

    /// Makes the thread write the remaining batches and exit. Call after the shards have stopped.
    pub fn close(&self) {
        self.shared.closing.store(true, Ordering::Release);
        self.shared.writer.wake();
    }

    fn notify(&self, command: Command<D::File>) {
        // If the thread has exited, a waiting caller sees its reply channel close.
        let _ = self.commands.send(command);
        self.shared.writer.wake();
    }
}

/// The journal writer thread's end of the message rings to and from one shard.
struct Lane {
    from: Receiver<Batches>,
    back: Sender<Batches>,
    /// IDs of large values that were borrowed from this shard and are now written to the journal,
    /// so that the shard may release them.
    returned: Vec<ExportId>,
}

impl Lane {
    /// Returns an empty buffer to the shard.
    fn give_back(&mut self, mut buffer: Box<Batches>) {
        buffer.returned.append(&mut self.returned);
        // A buffer for which the ring has no room is freed. Its values go with the next one.
        if let Err(mut extra) = self.back.push(buffer) {
            self.returned = std::mem::take(&mut extra.returned);
        }
    }
}

/// Writes the batches of all shards to the journal. Its caller alternates [`Self::step`],
/// [`Self::park`], a sleep and [`Self::unpark`].
pub struct JournalWriter<D: Disk, H> {
    host: H,
    disk: D,
    journal: Journal<D>,
    lanes: Vec<Lane>,
    /// The received buffers that have unwritten batches.
    merger: Merger<Batches>,
    /// Whether a lane has IDs of large values for which its ring had no room.
    owes_values: bool,
    parker: Parker,
    shared: Arc<Shared>,
    commands: flume::Receiver<Command<D::File>>,
    to_self: flume::Sender<Command<D::File>>,
    preparing: bool,
    /// Whether the last write cycle stopped early because the next journal segment was not ready.
    lacks_segment: bool,
    retry_at: Option<Instant>,
    unsynced_since: Option<Instant>,
    commit: GroupCommit,
    /// Until when batches that no reply waits for are gathered.
    gathers_until: Option<Instant>,
    waiting: Vec<(Position, flume::Sender<Result<Position, JournalState>>)>,
}

/// Starts the log thread. Returns one port per shard, the control handle and the thread.
///
/// # Errors
/// Fails if the thread or its eventfd cannot be created.
pub fn start<D: Disk>(
    disk: D,
    journal: Journal<D>,
    wakes: Vec<Wake>,
) -> io::Result<(Vec<JournalPort>, JournalHandle<D>, JoinHandle<()>)> {
    let eventfd = EventFd::new()?;
    let host = RealHost::start()?;
    let (writer, ports) = JournalWriter::new(host, disk, journal, eventfd.waker(None), wakes);
    let handle = writer.handle();
    let thread = std::thread::Builder::new().name("storage-log".into());
    Ok((ports, handle, thread.spawn(move || run(writer, &eventfd))?))
}

fn run<D: Disk>(mut writer: JournalWriter<D, RealHost>, eventfd: &EventFd) {
    // Clients wait for this thread, which runs only microseconds between disk operations.
    thread_scheduling::set(TimeSlice::Shortest);
    while writer.step().is_continue() {
        match writer.park() {
            Wait::Poll => {}
            Wait::AtMost(ns) => eventfd.wait_for(Duration::from_nanos(ns)),
            Wait::Forever => eventfd.wait(),
        }
        writer.unpark();
        eventfd.clear();
    }
}

fn max_sync_delay() -> Duration {
    if fault::is_active("journal_synced_late") { 4 * MAX_SYNC_DELAY } else { MAX_SYNC_DELAY }
}

fn lane(shard: usize, notifier: &Notifier, shared: &Arc<Shared>) -> (JournalPort, Lane) {
    let (to, from) = ring(BUFFERS);
    // Room for every buffer: the queued ones, and one at each end.
    let (give, back) = ring(BUFFERS + 2);
    let port = JournalPort::new(ShardId(shard as u16), to, back, notifier.clone(), shared.clone());
    (port, Lane { from, back: give, returned: Vec::new() })
}

impl<D: Disk, H: Host> JournalWriter<D, H> {
    /// Creates the writer, and a port for each of `wakes`. `waker` must end the writer's sleep.
    pub fn new(
        host: H,
        disk: D,
        mut journal: Journal<D>,
        waker: Waker,
        wakes: Vec<Wake>,
    ) -> (Self, Vec<JournalPort>) {
        let (parker, notifier) = doorbell();
        let shards = wakes.len();
        let timers = journal.segments().timers.clone();
        let shared = Arc::new(Shared::new(journal.durable(), timers, waker, wakes));
        let (ports, lanes) = (0..shards).map(|shard| lane(shard, &notifier, &shared)).unzip();
        let (to_self, commands) = flume::unbounded();
        let mut writer = Self {
            host,
            disk,
            journal,
            lanes,
            merger: Merger::new(shards),
            owes_values: false,
            parker,
            shared,
            commands,
            to_self,
            preparing: false,
            lacks_segment: false,
            retry_at: None,
            unsynced_since: None,
            commit: GroupCommit::default(),
            gathers_until: None,
            waiting: Vec::new(),
        };

        if !writer.journal.segments().has_begun() {
            writer.mark_full();
        }
        (writer, ports)
    }

    /// Creates a handle that controls the writer.
    pub fn handle(&self) -> JournalHandle<D> {
        JournalHandle { commands: self.to_self.clone(), shared: self.shared.clone() }
    }

    /// Runs one write cycle. Breaks when the journal has been closed.
    pub fn step(&mut self) -> ControlFlow<()> {
        // Read the flag first: every batch sent before the close is then in a ring.
        let closing = self.shared.closing.load(Ordering::Acquire);
        self.shared.timers.cycle.begin();
        let outcome = self.turn(closing);
        self.publish_backlog(outcome.is_ok());
        self.settle(outcome);
        let may_end = || self.merger.is_empty() || self.shared.state() != JournalState::Open;
        if closing && may_end() && !self.awaits_helper() {
            self.close();
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    /// Writes the received batches, and syncs if a sync is due.
    fn turn(&mut self, closing: bool) -> Result<(), LogError> {
        for (number, lane) in self.lanes.iter_mut().enumerate() {
            while let Some(buffer) = lane.from.pop() {
                self.merger.push(number, buffer);
            }
        }
        self.handle_commands()?;
        if self.shared.state() == JournalState::Failed {
            return Ok(());
        }
        if !self.is_syncing() {
            let is_direct = self.shared.always.load(Ordering::Acquire)
                || self.shared.is_direct.load(Ordering::Acquire);
            self.journal.segments().set_cached(!is_direct);
        }
        let before = self.journal.next();
        let written = self.write_all();
        let (bytes, now) = (self.journal.segments().written_bytes(), self.host.now());
        self.shared.bytes.store(bytes, Ordering::Relaxed);
        if self.journal.next() > before {
            self.shared.timers.unsynced.begin();
            self.gathers_until = Some(now + GATHER_TIME);
        }
        let outcome = match written {
            Ok(()) => self.sync_if_due(closing, now),
            // The frames so far must become durable, and the next segment may have room.
            Err(LogError::Full) if self.has_cached_frames() => self.begin_sync().and(written),
            Err(_) => written,
        };
        self.prepare_ahead();
        outcome
    }

    fn sync_if_due(&mut self, closing: bool, now: Instant) -> Result<(), LogError> {
        if !self.journal.is_behind() {
            return Ok(());
        }
        let since = *self.unsynced_since.get_or_insert(now);
        let bytes = self.journal.unsynced_bytes();
        let is_due = if self.is_awaited() {
            self.commit.missing(bytes, now).is_none()
        } else {
            now - since >= max_sync_delay()
        };
        if self.is_syncing() {
            Ok(())
        } else if closing || is_due && !self.journal.segments().is_cached() {
            self.sync()
        } else if is_due
            || self.journal.segments().can_roll_over()
            || bytes >= SYNC_BYTES && self.journal.segments().is_cached()
        {
            self.journal.write(self.host.wall_clock())?;
            self.begin_sync()
        } else {
            Ok(())
        }
    }

    fn is_syncing(&self) -> bool {
        self.journal.syncing_bytes().is_some()
    }

    /// Whether the journal cannot be closed before another thread has finished.
    fn awaits_helper(&self) -> bool {
        self.lacks_segment || self.is_syncing()
    }

    /// Whether a sync in the background could begin, and would have work to do.
    fn has_cached_frames(&mut self) -> bool {
        let is_idle = !self.is_syncing();
        let segments = self.journal.segments();
        is_idle && segments.is_cached() && segments.needs_sync()
    }

    /// Starts a sync of the written batches in the background.
    fn begin_sync(&mut self) -> Result<(), LogError> {
        let job = self.journal.begin_sync(self.host.wall_clock())?;
        self.unsynced_since = None;
        let timers = &self.shared.timers;
        timers.syncing.set(timers.unsynced.get());
        timers.unsynced.set(None);
        let (to_self, shared) = (self.to_self.clone(), self.shared.clone());
        self.host.run_sync(move || {
            // The receiver lives until the result has arrived.
            let _ = to_self.send(Command::Synced(job.run()));
            shared.writer.wake();
        });
        Ok(())
    }

    /// Publishes how much is only in the page cache, and whether all received batches are written.
    fn publish_backlog(&mut self, is_written: bool) {
        let bytes = self.journal.unsynced_bytes() + self.journal.syncing_bytes().unwrap_or(0);
        let is_cached = self.journal.segments().is_cached();
        self.shared.cached_bytes.store(if is_cached { bytes } else { 0 }, Ordering::Relaxed);
        if is_written {
            self.shared.timers.cycle.set(None);
        }
    }

    /// Whether replies or other threads wait for the next sync.
    fn is_awaited(&self) -> bool {
        self.shared.always.load(Ordering::Acquire)
            || self.shared.is_eager.load(Ordering::Acquire)
            || !self.waiting.is_empty()
    }

    /// Writes and syncs all appended batches, and publishes the durable position.
    fn sync(&mut self) -> Result<(), LogError> {
        let (bytes, began) = (self.journal.unsynced_bytes(), self.host.now());
        let before = self.journal.durable();
        self.journal.write(self.host.wall_clock())?;
        self.journal.sync()?;
        let now = self.host.now();
        let batches = self.journal.durable().0 - before.0;
        self.commit.synced(batches, bytes, now - began, now);
        self.unsynced_since = None;
        self.shared.timers.unsynced.set(None);
        self.shared.publish(self.journal.durable());
        Ok(())
    }

    /// Marks a clean shutdown in the journal.
    fn close(&mut self) {
        if self.shared.state() != JournalState::Failed
            && let Err(error) = self.journal.close(self.host.wall_clock())
        {
            tracing::error!(%error, "cannot close the journal cleanly");
        }
    }

    /// Appends received batches to the journal in order, until the next one has not arrived. If
    /// replies wait for durability, the last frame is held until the sync, so that more batches can
    /// join it.
    fn write_all(&mut self) -> Result<(), LogError> {
        let now = self.host.wall_clock();
        while self.merger.select(self.journal.next()) {
            self.journal.append_fragments(&Fragments(self.merger.selected()), now)?;
            self.merger.advance();
            self.give_back_finished();
        }

        if self.shared.always.load(Ordering::Acquire) { Ok(()) } else { self.journal.write(now) }
    }

    fn give_back_finished(&mut self) {
        while let Some((number, buffer)) = self.merger.pop_finished() {
            self.give_back(number, buffer);
        }
    }

    /// Returns a buffer to its shard, and borrowed large values to their owners.
    fn give_back(&mut self, number: usize, mut buffer: Box<Batches>) {
        self.shared.waiting_bytes.fetch_sub(buffer.bytes() as u64, Ordering::Relaxed);
        buffer.clear(BUFFER_KEEPS_BYTES);
        if buffer.returned.is_empty() && !self.owes_values {
            return self.lanes[number].give_back(buffer);
        }

        for id in buffer.returned.drain(..) {
            self.lanes[usize::from(id.home().0)].returned.push(id);
        }
        // The lender of a value may own no keys by now, and then never sends or awaits another buffer.
        let mut own = Some(buffer);
        for (index, lane) in self.lanes.iter_mut().enumerate() {
            let has_returns = !lane.returned.is_empty();
            if let Some(buffer) =
                own.take_if(|_| index == number).or_else(|| has_returns.then(Box::default))
            {
                lane.give_back(buffer);
            }
            if has_returns {
                self.shared.wake(index);
            }
        }
        self.owes_values = self.lanes.iter().any(|lane| !lane.returned.is_empty());
    }

    /// Updates the journal state from the outcome of one write cycle, and completes sync requests.
    fn settle(&mut self, outcome: Result<(), LogError>) {
        let may_get_segment = self.preparing || self.is_syncing();
        self.lacks_segment = may_get_segment && matches!(outcome, Err(LogError::Full));
        match outcome {
            Ok(()) => self.resume_writes(),
            // The next segment is still being prepared. The disk is full only if that fails.
            Err(LogError::Full) if self.lacks_segment => {}
            // The segment is missing for the reason that was reported.
            Err(LogError::Full) if self.shared.state() == JournalState::Blocked => {}
            Err(LogError::Full) => self.mark_full(),
            Err(LogError::Failed(error)) => {
                let dir = self.journal.segments().dir().display().to_string();
                tracing::error!(%error, folder = dir, "the journal has failed: rejecting all writes");
                self.shared.set_state(JournalState::Failed);
            }
        }
        let (state, written) = (self.shared.state(), self.journal.durable());
        if state == JournalState::Failed {
            for number in 0..self.lanes.len() {
                self.merger.discard_before(number, Position(u64::MAX));
            }
            self.give_back_finished();
        }
        self.waiting.retain(|(wanted, done)| {
            let response = match state {
                _ if *wanted <= written => Ok(written),
                JournalState::Open => return true,
                state => Err(state),
            };
            // The requester may have stopped waiting.
            let _ = done.send(response);
            false
        });
    }

    /// Accepts writes again once the next segment exists.
    fn resume_writes(&mut self) {
        let reason = match self.shared.state() {
            JournalState::Full => "the disk has space again",
            JournalState::Blocked => "the journal can create files again",
            JournalState::Open | JournalState::Failed => return,
        };

        if self.journal.segments().wanted().is_none() {
            tracing::info!("{reason}: accepting writes");
            self.shared.set_state(JournalState::Open);
        }
    }

    fn mark_full(&mut self) {
        self.refuse_writes(JournalState::Full, "the disk is full");
    }

    /// Enters `state`, in which the next segment is tried again and again.
    fn refuse_writes(&mut self, state: JournalState, cause: &str) {
        // A journal that resumed would sync again, and take the lost data for durable.
        if self.shared.state() == JournalState::Failed {
            return;
        }
        if self.shared.is_optional.load(Ordering::Relaxed) {
            tracing::error!("{cause}: until a restart, only saves of the RDB file store keys");
            return self.shared.set_state(JournalState::Failed);
        }

        if self.shared.state() != state {
            let recovery = match state {
                JournalState::Full => "there is room",
                _ => "the journal can create files again",
            };
            tracing::error!("{cause}: writes are refused until {recovery}");
        }
        self.shared.set_state(state);
        self.retry_at.get_or_insert_with(|| self.host.now() + FULL_RETRY);
    }

    /// Handles a failed preallocation of the next segment.
    fn miss_segment(&mut self, error: &io::Error) {
        if is_shortage(error) {
            if self.journal.segments().delay_spare() {
                tracing::warn!(%error, "the journal cannot create its next file yet; the current one grows");
            }
            self.retry_at = Some(self.host.now() + FULL_RETRY);
            return;
        }

        self.journal.segments().shrink_next();
        if LogError::is_full(error) {
            self.mark_full();
        } else {
            let dir = self.journal.segments().dir().display();
            let cause = format!("the journal cannot create a file in {dir}: {error}");
            self.refuse_writes(JournalState::Blocked, &cause);
        }
    }

    /// Handles all commands, and returns the error of a sync that has ended.
    fn handle_commands(&mut self) -> Result<(), LogError> {
        let mut outcome = Ok(());
        while let Ok(command) = self.commands.try_recv() {
            match command {
                Command::RemoveUntil(known) => {
                    self.journal.segments().remove_until(known);
                }
                Command::Sync(done) => self.waiting.push((self.shared.end(), done)),
                Command::Prepared(spare) => {
                    self.preparing = false;
                    match spare {
                        Ok(spare) => self.journal.segments().supply(spare),
                        Err(error) => self.miss_segment(&error),
                    }
                }
                Command::Synced(result) => {
                    outcome = self.journal.end_sync(result);
                    self.shared.timers.syncing.set(None);
                    self.shared.publish(self.journal.durable());
                }
            }
        }
        outcome
    }

    /// Starts preallocating the next journal segment, unless one is ready already.
    fn prepare_ahead(&mut self) {
        if self.preparing || self.retry_at.is_some_and(|at| self.host.now() < at) {
            return;
        }
        self.retry_at = None;
        let Some(next) = self.journal.segments().wanted() else { return };
        let (disk, to_self, shared) =
            (self.disk.clone(), self.to_self.clone(), self.shared.clone());
        let work = move || {
            // The log thread may have ended.
            let _ = to_self.send(Command::Prepared(prepare(&disk, &next)));
            shared.writer.wake();
        };
        match self.host.spawn("storage-prepare", work) {
            Ok(()) => self.preparing = true,
            Err(error) => self.miss_segment(&error),
        }
    }

    /// Announces a sleep, and returns its timeout: until a sync or retry is due. The waker ends it
    /// when enough batches or a command arrive.
    pub fn park(&mut self) -> Wait {
        let (there, now) = (self.journal.unsynced_bytes(), self.host.now());
        let missing = match self.shared.state() {
            JournalState::Open if self.is_awaited() => self.commit.missing(there, now),
            JournalState::Open => {
                let until = self.gathers_until.filter(|until| *until > now);
                until.map(|until| (GATHER_BYTES, until - now))
            }
            _ => None,
        };
        self.shared.wanted_bytes.store(missing.map_or(0, |(bytes, _)| bytes), Ordering::Relaxed);
        self.parker.prepare_to_park();
        let gathers = missing.is_some() && !self.shared.has_enough();
        let quiet = (gathers || self.lanes.iter().all(|lane| lane.from.is_empty()))
            && self.commands.is_empty()
            && (self.awaits_helper() || !self.shared.closing.load(Ordering::Acquire));
        if !quiet {
            return Wait::Poll;
        }
        let state = self.shared.state();
        // Do not spin on a disk that rejects writes. A helper wakes the thread when it is done.
        let may_sync = state == JournalState::Open && !self.awaits_helper();
        let unsynced_since = self.unsynced_since.filter(|_| may_sync);
        let retry_at = self.retry_at.filter(|_| state != JournalState::Failed);
        let sync = match missing {
            // The group commit deadline has passed since the last check.
            None if self.is_awaited() => unsynced_since.map(|_| Duration::ZERO),
            _ => unsynced_since.map(|since| max_sync_delay().saturating_sub(now - since)),
        };
        let retry = retry_at.map(|at| at.saturating_duration_since(now));
        let timeout = [sync, retry, missing.map(|(_, left)| left)].into_iter().flatten().min();
        timeout.map_or(Wait::Forever, |time| Wait::AtMost(time.as_nanos() as u64))
    }

    /// Announces that the sleep has ended.
    pub fn unpark(&mut self) {
        self.parker.unpark();
    }
}
