//! A member's local storage of the replication stream: its journal and its checkpoint.
//!
//! A helper thread writes both in order, so that a slow disk never delays heartbeats.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use replication::{Checkpoint, DiskLatency};
use storage::delay::{OperationTimer, clock};
use storage::disk::is_shortage;
use storage::port::{JournalCursor, JournalPort, JournalState};
use store::journal::{Batches, Position};

use super::batch_index::{BatchIndex, SharedRecords};
use super::port::Shared;

/// The file name of the replication checkpoint in the data directory. A node that has this file
/// waits for its cluster before it serves keys.
pub const CHECKPOINT_FILE: &str = "replication";
/// Maximum number of queued disk jobs before the replica applies backpressure to its primary.
const MAX_JOBS: usize = 64;
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Reads the replication checkpoint file of a data directory, if it has one. A corrupt file is read
/// as a checkpoint that claims no replicated data.
pub fn read_checkpoint(directory: &Path) -> Option<Checkpoint> {
    match std::fs::read(directory.join(CHECKPOINT_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.ok().and_then(|bytes| Checkpoint::decode(&bytes)).unwrap_or_default()),
    }
}

enum Job {
    Append(BatchIndex),
    /// Overwrites the replication checkpoint file, or removes it if `None`.
    Checkpoint(Option<Checkpoint>),
}

pub(super) struct Disk {
    shared: Arc<Shared>,
    /// The write-ahead log; `None` with `durability: none`.
    journal: Option<JournalCursor>,
    unsent: BatchIndex,
    jobs: flume::Sender<Job>,
    /// The size of the batches in `jobs`.
    queued_bytes: Arc<AtomicU64>,
    checkpoints: Arc<OperationTimer>,
    thread: JoinHandle<()>,
}

impl Disk {
    pub(super) fn start(
        directory: PathBuf,
        mut port: Option<JournalPort>,
        shared: Arc<Shared>,
    ) -> io::Result<Self> {
        let (jobs, queue) = flume::unbounded();
        let journal = port.as_ref().map(JournalPort::cursor);
        let checkpoints = Arc::<OperationTimer>::default();
        let timer = checkpoints.clone();
        let queued_bytes = Arc::<AtomicU64>::default();
        let queued = queued_bytes.clone();
        let work = move || {
            for job in queue {
                match (job, &mut port) {
                    (Job::Append(batches), Some(port)) => {
                        append(port, batches.to_batches());
                        queued.fetch_sub(batches.bytes() as u64, Ordering::Release);
                    }
                    (Job::Append(_), None) => {}
                    (Job::Checkpoint(checkpoint), _) => {
                        if let Err(error) =
                            timer.time(|| await_checkpoint(&directory, checkpoint.as_ref()))
                        {
                            tracing::error!(%error, "cannot write the replication checkpoint; a restart needs a full resync");
                            // An outdated checkpoint would misname the batches that follow.
                            let path = directory.join(CHECKPOINT_FILE);
                            let _ = OpenOptions::new().write(true).truncate(true).open(path);
                        }
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("replica-disk".into()).spawn(work)?;
        Ok(Self {
            shared,
            journal,
            unsent: BatchIndex::default(),
            jobs,
            queued_bytes,
            checkpoints,
            thread,
        })
    }

    pub(super) fn has_journal(&self) -> bool {
        self.journal.is_some()
    }

    /// Position in the replication stream of the last batch of writes appended on this node.
    pub(super) fn end(&self) -> Position {
        let counted = || Position(self.shared.last_batch.load(Ordering::Acquire));
        self.journal.as_ref().map_or_else(counted, JournalCursor::end)
    }

    /// Position of the last batch of writes that is on disk. Without a journal, this is the last
    /// appended batch.
    pub(super) fn written(&self) -> Position {
        self.journal.as_ref().map_or_else(|| self.end(), JournalCursor::written)
    }

    /// Requests a wake-up when the journal next syncs. Returns `false` if it has already advanced
    /// past `written`, so that the caller must not sleep.
    pub(super) fn may_sleep_after(&self, written: Position) -> bool {
        self.journal.as_ref().is_none_or(|journal| journal.may_sleep_until(written.next()))
    }

    /// The disk fault that blocks writes, if there is one.
    pub(super) fn fault(&self) -> Option<&'static str> {
        match self.journal.as_ref().map(JournalCursor::state) {
            Some(JournalState::Full) => Some("its disk is full"),
            Some(JournalState::Blocked) => Some("its journal cannot create a file"),
            Some(JournalState::Failed) => Some("its journal has failed"),
            _ => None,
        }
    }

    /// The latency of the journal, and of the checkpoints that its batches wait for.
    pub(super) fn latency(&self) -> DiskLatency {
        let Some(delay) = self.journal.as_ref().map(JournalCursor::delay) else {
            return DiskLatency::default();
        };
        delay.write.worst(delay.sync).worst(self.checkpoints.latency(clock()))
    }

    pub(super) fn is_congested(&self) -> bool {
        self.jobs.len() > MAX_JOBS || self.journal.as_ref().is_some_and(JournalCursor::is_behind)
    }

    /// The size of the batches that are in memory until the journal has written them.
    pub(super) fn unwritten_bytes(&self) -> u64 {
        let queued = self.queued_bytes.load(Ordering::Acquire);
        queued + self.journal.as_ref().map_or(0, JournalCursor::waiting_bytes)
    }

    /// Assigns the next position in the replication stream to a batch of writes, and buffers it for
    /// the write-ahead log.
    pub(super) fn append(&mut self, batch: &SharedRecords<'_>) -> Position {
        let Some(journal) = &self.journal else {
            return Position(self.shared.last_batch.fetch_add(1, Ordering::AcqRel) + 1);
        };
        let position = journal.take_position();
        self.unsent.push(position, batch);
        position
    }

    /// Passes the buffered batches to the helper thread that writes the journal.
    pub(super) fn flush(&mut self) {
        if !self.unsent.is_empty() {
            self.queued_bytes.fetch_add(self.unsent.bytes() as u64, Ordering::Relaxed);
            // Cannot fail: the thread runs until this value is dropped.
            let _ = self.jobs.send(Job::Append(std::mem::take(&mut self.unsent)));
        }
    }

    /// Writes the replication checkpoint, or removes it if `None`. This reaches the disk before any
    /// batch of writes that is appended later.
    pub(super) fn save(&mut self, checkpoint: Option<Checkpoint>) {
        self.flush();
        let _ = self.jobs.send(Job::Checkpoint(checkpoint));
    }

    /// Stops the helper thread after it has passed all batches to the journal.
    pub(super) fn close(mut self) {
        self.flush();
        drop(self.jobs);
        if self.thread.join().is_err() {
            tracing::error!("the replica's disk thread has failed");
        }
    }
}

fn append(port: &mut JournalPort, mut batches: Box<Batches>) {
    while let Err(back) = port.pass_on(batches) {
        batches = back;
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Removes the checkpoint, or overwrites it in place, which also works on a full disk.
///
/// # Errors
/// When the change may not be on the disk.
pub fn write_checkpoint(directory: &Path, checkpoint: Option<&Checkpoint>) -> io::Result<()> {
    let path = directory.join(CHECKPOINT_FILE);
    let existed = path.exists();
    let changed_directory = (existed != checkpoint.is_some()).then(|| File::open(directory));
    let changed_directory = changed_directory.transpose()?;

    match checkpoint {
        Some(checkpoint) => {
            let mut options = OpenOptions::new();
            let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path)?;
            file.write_all_at(&checkpoint.encode(), 0)?;
            file.sync_data()?;
        }
        None if existed => std::fs::remove_file(&path)?,
        None => {}
    }
    changed_directory.map_or(Ok(()), |directory| directory.sync_all())
}

/// Like [`write_checkpoint`], but waits for a free descriptor. Without one, not even an outdated
/// checkpoint could be truncated.
fn await_checkpoint(directory: &Path, checkpoint: Option<&Checkpoint>) -> io::Result<()> {
    loop {
        match write_checkpoint(directory, checkpoint) {
            Err(error) if is_shortage(&error) => std::thread::sleep(RETRY_INTERVAL),
            written => return written,
        }
    }
}
