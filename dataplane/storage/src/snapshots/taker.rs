//! The steps of the snapshot thread. They never sleep, so a simulation can run them, too.
//!
//! ```text
//! Idle -> Collecting: chunks go to the file -> Syncing: the journal catches up -> publish -> Idle
//! ```

#![forbid(unsafe_code)]

use std::io;
use std::sync::atomic::Ordering;

use base::time::UnixMs;
use store::fault;
use store::journal::Position;

use super::trigger::DiskUse;
use super::{Lane, SnapshotLocation, Snapshots};
use crate::bulk::Bulk;
use crate::directory::SNAPSHOTS;
use crate::disk::{Disk, is_shortage};
use crate::log_thread::JournalHandle;
use crate::port::{JournalState, Wake};
use crate::snapshot_file::{FinishedSnapshot, SnapshotWriter, remove_outdated, remove_unfinished};

/// A buffer that a long element has enlarged beyond this is freed, not reused.
const MAX_KEPT_CHUNK_BYTES: usize = 512 << 10;

const NO_ROOM: &str = "too little free memory for a copy of a collection's longest element, \
    or of the users and functions; delete keys or raise the limit";

const LOG_TARGET: &str = "dataplane::storage::snapshots";

/// What must happen before the next [`SnapshotTaker::step`] can make progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The next step may follow at once.
    Nothing,
    /// A request for a snapshot, or growth of the journal.
    Request,
    /// Further chunks from the shards.
    Chunks,
    /// A sync of the journal.
    Journal,
}

/// Writes the shards' chunks to snapshot files, publishes them, and trims the journal.
pub struct SnapshotTaker<D: Disk> {
    snapshots: Snapshots,
    bulk: Bulk<D>,
    place: SnapshotLocation,
    journal: JournalHandle<D>,
    wakes: Vec<Wake>,
    phase: Phase<D>,
    /// The journal's written bytes when the latest snapshot began, even if that has failed.
    journal_bytes: u64,
    /// Size of the latest stored snapshot.
    snapshot_bytes: u64,
    /// Whether this process or an earlier one may have kept a snapshot beside a newer one.
    may_have_outdated: bool,
    /// Whether the latest snapshot has failed for lack of descriptors, and is to be repeated.
    is_postponed: bool,
}

enum Phase<D: Disk> {
    Idle,
    Collecting(Collection<D>),
    Syncing(Unpublished<D>),
}

struct Collection<D: Disk> {
    /// After an error the chunks are still drained, because the shards have started.
    file: io::Result<SnapshotWriter<D>>,
    /// The lane that has sent only some parts of a chunk. They must be contiguous in the file.
    open_lane: Option<usize>,
}

struct Unpublished<D: Disk> {
    file: FinishedSnapshot<D>,
    bytes: u64,
    sync: flume::Receiver<Result<Position, JournalState>>,
    /// The result of the sync, if it has already been taken from the channel.
    synced: Option<Result<Position, JournalState>>,
}

impl<D: Disk> SnapshotTaker<D> {
    /// Creates an idle taker. `wakes` wake the shards.
    pub fn new(
        snapshots: Snapshots,
        bulk: Bulk<D>,
        place: SnapshotLocation,
        journal: JournalHandle<D>,
        wakes: Vec<Wake>,
    ) -> Self {
        let (phase, journal_bytes, snapshot_bytes) = (Phase::Idle, 0, 0);
        Self {
            snapshots,
            bulk,
            place,
            journal,
            wakes,
            phase,
            journal_bytes,
            snapshot_bytes,
            may_have_outdated: true,
            is_postponed: false,
        }
    }

    /// Removes the snapshots that were kept for the new process of an upgrade, once that has ended.
    pub(super) fn remove_outdated(&mut self) {
        if !self.snapshots.persistence.keeps_journal()
            && std::mem::take(&mut self.may_have_outdated)
            && let Err(error) = remove_outdated(self.bulk.disk(), &self.place.root.join(SNAPSHOTS))
        {
            tracing::warn!(target: LOG_TARGET, %error, "cannot remove an outdated snapshot");
        }
    }

    /// Removes the files of snapshots that have failed, since they may be what fills the disk.
    pub(super) fn remove_unfinished(&self) {
        if let Err(error) = remove_unfinished(self.bulk.disk(), &self.place.root.join(SNAPSHOTS)) {
            tracing::warn!(target: LOG_TARGET, %error, "cannot remove an unfinished snapshot");
        }
    }

    /// Whether [`Self::step`] would make progress now.
    pub fn is_ready(&self) -> bool {
        match &self.phase {
            Phase::Idle => self.is_due(),
            Phase::Collecting(collection) => (self.snapshots.lanes.iter().enumerate())
                .any(|(number, lane)| collection.accepts(number) && !lane.from.is_empty()),
            Phase::Syncing(snapshot) => snapshot.synced.is_some() || !snapshot.sync.is_empty(),
        }
    }

    /// Begins a snapshot that is due, or continues the current one. `now` reads the wall clock.
    pub fn step(&mut self, now: &dyn Fn() -> UnixMs) -> Awaited {
        let awaited;
        (self.phase, awaited) = match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Idle if self.is_due() => (self.begin(now()), Awaited::Nothing),
            Phase::Idle => (Phase::Idle, Awaited::Request),
            Phase::Collecting(mut collection) => {
                let has_progressed = collection.drain(&mut self.snapshots.lanes);
                if self.snapshots.lanes.iter().any(|lane| !lane.done) {
                    let awaited = if has_progressed { Awaited::Nothing } else { Awaited::Chunks };
                    (Phase::Collecting(collection), awaited)
                } else {
                    match collection.file.and_then(|file| self.finish(file)) {
                        Ok(snapshot) => (Phase::Syncing(snapshot), Awaited::Journal),
                        Err(error) => self.end(Err(error), now()),
                    }
                }
            }
            Phase::Syncing(snapshot) => {
                match snapshot.synced.or_else(|| snapshot.sync.try_recv().ok()) {
                    Some(synced) => {
                        let stored = self.publish(snapshot, synced);
                        self.end(stored, now())
                    }
                    None => (Phase::Syncing(snapshot), Awaited::Journal),
                }
            }
        };
        awaited
    }

    /// Blocks until the sync of the journal that the snapshot needs has ended.
    pub(super) fn wait_for_journal(&mut self) {
        if let Phase::Syncing(Unpublished { sync, synced, .. }) = &mut self.phase {
            synced.get_or_insert_with(|| sync.recv().unwrap_or(Err(JournalState::Failed)));
        }
    }

    /// Gives up the current snapshot, at shutdown.
    pub(super) fn abandon(self, now: UnixMs) {
        self.snapshots.persistence.end(None, now);
    }

    fn is_due(&self) -> bool {
        self.snapshots.persistence.is_requested()
            || (self.disk_use().needs_snapshot() || self.can_repeat()) && !self.keeps_journal()
    }

    /// Whether a postponed snapshot would get a descriptor now.
    fn can_repeat(&self) -> bool {
        self.is_postponed && self.bulk.disk().list(&self.place.root.join(SNAPSHOTS)).is_ok()
    }

    /// Whether another process is reading the journal. A disk that is nearly full takes precedence.
    fn keeps_journal(&self) -> bool {
        self.snapshots.persistence.keeps_journal() && !self.disk_use().is_tight()
    }

    pub(super) fn disk_use(&self) -> DiskUse {
        DiskUse {
            growth: self.journal.written_bytes() - self.journal_bytes,
            snapshot: self.snapshot_bytes,
            available: self.bulk.disk().available_bytes(&self.place.root),
        }
    }

    fn begin(&mut self, now: UnixMs) -> Phase<D> {
        self.journal_bytes = self.journal.written_bytes();
        self.snapshots.persistence.begin(now);
        let SnapshotLocation { node, next, random, .. } = self.place;
        self.place.next += 1;
        self.place.random = random.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(1);
        let dir = self.place.root.join(SNAPSHOTS);
        let file = SnapshotWriter::new(&self.bulk, &dir, next, node, random, now);
        self.snapshots.started.fetch_add(1, Ordering::AcqRel);
        self.snapshots.lanes.iter_mut().for_each(|lane| lane.done = false);
        self.wakes.iter().for_each(|wake| wake());
        Phase::Collecting(Collection { file, open_lane: None })
    }

    /// Finishes the file, and asks for a sync of the journal up to its end.
    fn finish(&self, file: SnapshotWriter<D>) -> io::Result<Unpublished<D>> {
        let bytes = file.len();
        let file = file.finish(self.journal.end())?;
        let synced = fault::is_active("snapshot_ahead_of_journal").then_some(Ok(file.end));
        Ok(Unpublished { file, bytes, sync: self.journal.request_sync(), synced })
    }

    /// Publishes the snapshot, trims the journal, and returns the number of keys.
    fn publish(
        &mut self,
        Unpublished { file, bytes, .. }: Unpublished<D>,
        synced: Result<Position, JournalState>,
    ) -> io::Result<u64> {
        let failed = |state| io::Error::other(format!("cannot sync the journal: {state:?}"));
        file.rename(synced.map_err(failed)?)?;
        // Checked last: a reader that starts later finds the new snapshot.
        if self.snapshots.persistence.keeps_journal() && self.disk_use().is_ample() {
            self.may_have_outdated = true;
        } else {
            file.remove_older()?;
        }
        if !self.keeps_journal() {
            self.journal.remove_until(file.earliest);
        }
        self.snapshot_bytes = bytes;
        Ok(file.entries)
    }

    fn end(&mut self, stored: io::Result<u64>, now: UnixMs) -> (Phase<D>, Awaited) {
        self.is_postponed = stored.as_ref().is_err_and(is_shortage);
        if stored.is_err() && !self.is_postponed {
            self.remove_unfinished();
        }

        let number = self.snapshots.started.load(Ordering::Relaxed);
        self.snapshots.persistence.end(stored.is_ok().then_some(number), now);
        match stored {
            Ok(entries) => {
                let keys = if entries == 1 { "key" } else { "keys" };
                tracing::info!(target: LOG_TARGET, "a snapshot of {entries} {keys} has been stored");
            }
            Err(error) => tracing::error!(
                target: LOG_TARGET, %error, "no snapshot could be stored: the journal keeps growing"
            ),
        }
        (Phase::Idle, Awaited::Request)
    }
}

impl<D: Disk> Collection<D> {
    fn accepts(&self, lane: usize) -> bool {
        self.open_lane.is_none_or(|open| open == lane)
    }

    /// Writes the chunks that have arrived, and returns whether there were any.
    fn drain(&mut self, lanes: &mut [Lane]) -> bool {
        let mut has_progressed = false;
        for (number, lane) in lanes.iter_mut().enumerate() {
            while self.accepts(number)
                && let Some(mut part) = lane.from.pop()
            {
                has_progressed = true;
                self.open_lane = part.chunk.continues.then_some(number);
                if part.lacks_room {
                    self.file = Err(io::Error::other(NO_ROOM));
                }
                match &mut self.file {
                    Ok(file) if !part.is_blank => {
                        if let Err(error) = file.add(&mut part.chunk, &mut part.returned) {
                            self.file = Err(error);
                        }
                    }
                    _ => part.chunk.records.clear(&mut part.returned),
                }
                if part.chunk.records.capacity() > MAX_KEPT_CHUNK_BYTES {
                    part.chunk.records = store::journal::Records::default();
                }
                lane.done = part.last;
                // Cannot fail: the ring fits all buffers.
                let _ = lane.back.push(part);
            }
        }
        has_progressed
    }
}
