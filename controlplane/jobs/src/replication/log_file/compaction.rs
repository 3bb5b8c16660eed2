//! Writes the snapshot that replaces a job log. With millions of runs that takes many seconds, so it
//! can happen on another thread while the log grows.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use atomic_file::{AtomicFile, PRIVATE};

use super::{MAGIC, NAME, encode};
use crate::state::{Change, State};

/// Number of changes per record in a compacted log.
const PART: usize = 1_000;
/// Size of the runs' data from which a record ends. Writing or reading one takes several times as much.
const PART_BYTES: usize = 128 << 10;
/// A snapshot is synced after this many bytes. One sync of all would stall the commits of the log.
const SYNC_BYTES: usize = 4 << 20;

/// A compacted log that has not replaced the old one yet.
pub(super) struct Snapshot {
    pub(super) file: AtomicFile,
    pub(super) length: u64,
}

impl Snapshot {
    /// Writes `state`, unless `is_cancelled` is set meanwhile.
    pub(super) fn write(
        directory: &Path,
        identity: &str,
        state: &State,
        is_cancelled: &AtomicBool,
    ) -> io::Result<Self> {
        let file = AtomicFile::create(&directory.join(NAME), PRIVATE)?;
        let mut to = BufWriter::new(file.file());
        writeln!(to, "{MAGIC}{identity}")?;

        let mut length = MAGIC.len() + identity.len() + 1;
        let mut synced = 0;
        let mut changes = state.snapshot();
        loop {
            let part = next_part(&mut changes);
            if part.is_empty() {
                break;
            }
            if is_cancelled.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::Interrupted.into());
            }

            let record = encode(&part)?;
            to.write_all(&record)?;
            atomic_file::writeback::throttle(file.file(), record.len());
            length += record.len();
            if length - synced >= SYNC_BYTES {
                file.file().sync_data()?;
                synced = length;
            }
        }

        to.flush()?;
        drop(to);
        Ok(Self { file, length: length as u64 })
    }
}

/// Takes the changes of the next record.
fn next_part(changes: &mut impl Iterator<Item = Change>) -> Vec<Change> {
    let mut part = Vec::new();
    let mut bytes = 0;

    while part.len() < PART
        && bytes < PART_BYTES
        && let Some(change) = changes.next()
    {
        bytes += match &change {
            Change::Run(_, run) => {
                run.input_bytes() + run.result.as_ref().map_or(0, |it| it.bytes())
            }
            // Rows of tasks are large enough for a record of their own.
            Change::Task(_) => PART_BYTES,
            _ => 0,
        };
        part.push(change);
    }
    part
}

/// A snapshot that another thread is writing. Dropping this cancels it.
#[derive(Debug)]
pub(super) struct Compaction {
    /// The length of the log with the snapshot's state. Later records must be copied.
    pub(super) log_length: u64,
    thread: Option<JoinHandle<io::Result<Snapshot>>>,
    is_cancelled: Arc<AtomicBool>,
}

impl Compaction {
    pub(super) fn start(
        directory: &Path,
        identity: &str,
        state: &State,
        log_length: u64,
    ) -> io::Result<Self> {
        let directory = directory.to_owned();
        let identity = identity.to_owned();
        let state = state.clone_for_snapshot();
        let is_cancelled = Arc::<AtomicBool>::default();

        let cancelled = is_cancelled.clone();
        let write = move || Snapshot::write(&directory, &identity, &state, &cancelled);
        let thread = std::thread::Builder::new().name("jobs-compact".into()).spawn(write)?;
        Ok(Self { log_length, thread: Some(thread), is_cancelled })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the snapshot.
    pub(super) fn finish(mut self) -> io::Result<Snapshot> {
        let written = self.thread.take().and_then(|thread| thread.join().ok());
        written.unwrap_or_else(|| Err(io::Error::other("the compaction has panicked")))
    }
}

/// The next compaction uses the same temporary file, so this one must have ended.
impl Drop for Compaction {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::state::{Cause, Run, RunId};

    #[test]
    fn large_parameters_end_a_record_early() {
        let part_len = |value_bytes: usize| {
            let mut run = Run::new("a".into(), Timestamp::UNIX_EPOCH, Cause::Request);
            run.parameters.insert("A".into(), "x".repeat(value_bytes));

            next_part(&mut std::iter::repeat(Change::Run(RunId(1), run.into()))).len()
        };

        assert_eq!(part_len(10), PART);
        assert_eq!(part_len(4_095), PART_BYTES / 4_096);
    }
}
