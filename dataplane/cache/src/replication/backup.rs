//! Saves a node's pre-existing keys as an RDB file, before a full resync replaces them.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use atomic_file::{AtomicFile, PRIVATE};
use store::rdb::Envelope;
use store::{DumpChunk, DumpError};

#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error("the backup was interrupted")]
    Interrupted,
}

/// An RDB backup of the node's keys, which a helper thread is writing from chunks that the shards
/// send.
pub(super) struct Backup {
    path: PathBuf,
    chunks: flume::Sender<Result<DumpChunk, DumpError>>,
    thread: JoinHandle<Result<(), BackupError>>,
}

impl Backup {
    /// Starts the backup thread. `fields_expire`, whether any hash field has a TTL, selects the RDB
    /// version.
    pub(super) fn start(path: PathBuf, shards: usize, fields_expire: bool) -> io::Result<Self> {
        let (chunks, queue) = flume::unbounded();
        let target = path.clone();
        let work = move || write(&target, &queue, shards, fields_expire);
        let thread = std::thread::Builder::new().name("replica-backup".into()).spawn(work)?;
        Ok(Self { path, chunks, thread })
    }

    pub(super) fn wants_chunks(&self) -> bool {
        self.chunks.is_empty()
    }

    pub(super) fn add(&self, chunk: Result<DumpChunk, DumpError>) {
        let _ = self.chunks.send(chunk); // `finish` reports a thread that has failed
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub(super) fn finish(self) -> Result<PathBuf, BackupError> {
        drop(self.chunks);
        self.thread.join().unwrap_or(Err(BackupError::Interrupted)).map(|()| self.path)
    }
}

fn write(
    path: &Path,
    chunks: &flume::Receiver<Result<DumpChunk, DumpError>>,
    mut unfinished_shards: usize,
    fields_expire: bool,
) -> Result<(), BackupError> {
    let new = AtomicFile::create_at(path.with_extension("part"), path, PRIVATE)?;
    let mut file = new.file();
    let mut bytes = Vec::new();
    let mut envelope = Envelope::begin(fields_expire, &mut bytes);
    while unfinished_shards > 0 {
        let chunk = chunks.recv().map_err(|_| BackupError::Interrupted)??;
        unfinished_shards -= usize::from(chunk.is_last);
        envelope.append(&chunk.bytes, &mut bytes);
        file.write_all(&bytes)?;
        atomic_file::writeback::throttle(file, bytes.len());
        bytes.clear();
    }
    envelope.finish(&mut bytes);
    file.write_all(&bytes)?;
    new.commit()?;
    Ok(())
}
