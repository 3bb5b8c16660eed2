//! Writes and lists snapshot files.
//!
//! A snapshot gets its final name only when it is complete and the journal is durable up to its
//! end, because it may hold half of an operation whose other half is in the journal.

#![forbid(unsafe_code)]

use std::io;
use std::path::{Path, PathBuf};

use base::time::UnixMs;
use store::journal::{BLOCK_BYTES, FileHeader, FileKind, NodeId, Position, Salt};
use store::snapshot::{CHUNK_HEAD_BYTES, Chunk, ChunkHead, ChunkKind};
use store::{ExportId, ScanCursor};

use super::bulk::{BlockWriter, Bulk};
use super::disk::{Disk, unfinished};

/// A snapshot that is being written.
pub struct SnapshotWriter<D: Disk> {
    file: BlockWriter<D>,
    disk: D,
    dir: PathBuf,
    number: u64,
    salt: Salt,
    chunks: u64,
    entries: u64,
    /// The earliest journal position at which any chunk of the snapshot was taken.
    earliest: Option<Position>,
    /// The snapshot chunk that is being written, while its shard is still sending further parts of
    /// it.
    open: Option<OpenChunk>,
}

/// A snapshot chunk that is written in several parts. Its length is not yet known, so its header is
/// filled in last.
struct OpenChunk {
    at: u64,
    len: u64,
    sum: u32,
}

impl<D: Disk> SnapshotWriter<D> {
    /// Creates the file of snapshot `number`. `salt` must be random.
    ///
    /// # Errors
    /// Returns the I/O error if the file cannot be created.
    pub fn new(
        bulk: &Bulk<D>,
        dir: &Path,
        number: u64,
        node: NodeId,
        salt: u64,
        now: UnixMs,
    ) -> io::Result<Self> {
        let mut file = bulk.writer(&unfinished(&path(dir, number)))?;
        let header = FileHeader {
            kind: FileKind::Snapshot,
            node,
            salt,
            first_frame: 0,
            first_position: Position(0),
            created: now,
        };
        let mut block = [0; BLOCK_BYTES];
        let bytes = header.encode();
        block[..bytes.len()].copy_from_slice(&bytes);
        file.write(&block)?;
        let (disk, dir, salt) = (bulk.disk().clone(), dir.to_owned(), Salt::new(salt));
        Ok(Self {
            file,
            disk,
            dir,
            number,
            salt,
            chunks: 0,
            entries: 0,
            earliest: None,
            open: None,
        })
    }

    /// Appends a chunk or part of one, and clears it. Adds its borrowed large values to `returned`.
    ///
    /// # Errors
    /// Returns the I/O error, after which the snapshot is unusable.
    pub fn add(&mut self, chunk: &mut Chunk, returned: &mut Vec<ExportId>) -> io::Result<()> {
        let written = self.write(chunk);
        chunk.records.clear(returned);
        written
    }

    fn write(&mut self, chunk: &Chunk) -> io::Result<()> {
        let open = self.open.take();
        if open.is_none() && !chunk.continues {
            let mut sum = self.salt.start();
            chunk.records.pieces(&mut |piece| sum = Salt::extend_sum(sum, piece));
            self.file.write(&chunk.head.encode(sum, self.salt))?;
            self.write_records(chunk)?;
            self.count(&chunk.head);
            return Ok(());
        }
        let mut open = match open {
            Some(open) => open,
            None => {
                let at = self.file.len();
                self.file.write(&[0; CHUNK_HEAD_BYTES])?;
                OpenChunk { at, len: 0, sum: self.salt.start() }
            }
        };
        chunk.records.pieces(&mut |piece| open.sum = Salt::extend_sum(open.sum, piece));
        open.len += chunk.records.len() as u64;
        self.write_records(chunk)?;
        if chunk.continues {
            self.open = Some(open);
            return Ok(());
        }
        let head = ChunkHead { len: open.len, ..chunk.head };
        self.file.write_over(open.at, &head.encode(open.sum, self.salt));
        self.count(&head);
        Ok(())
    }

    fn write_records(&mut self, chunk: &Chunk) -> io::Result<()> {
        let mut written = Ok(());
        chunk.records.pieces(&mut |piece| {
            if written.is_ok() {
                written = self.file.write(piece);
            }
        });
        written
    }

    fn count(&mut self, head: &ChunkHead) {
        self.chunks += 1;
        self.entries += u64::from(head.entries);
        self.earliest = Some(self.earliest.map_or(head.position, |at| at.min(head.position)));
    }

    /// Bytes written so far.
    pub fn len(&self) -> u64 {
        self.file.len()
    }

    /// Whether no chunk has been written to the snapshot file yet.
    pub fn is_empty(&self) -> bool {
        self.chunks == 0
    }

    /// Writes the end chunk and syncs the file. `end` is the journal's end position, read after the
    /// last chunk was taken.
    ///
    /// # Errors
    /// Returns the I/O error, after which the snapshot is unusable.
    pub fn finish(mut self, end: Position) -> io::Result<FinishedSnapshot<D>> {
        let head = ChunkHead {
            len: 0,
            position: end,
            from: ScanCursor(self.chunks),
            to: ScanCursor(self.entries),
            entries: 0,
            kind: ChunkKind::End,
        };
        self.file.write(&head.encode(self.salt.start(), self.salt))?;
        let (number, earliest) = (self.number, self.earliest.unwrap_or(end));
        let (disk, dir, entries) = (self.disk, self.dir, self.entries);
        self.file.finish()?;
        Ok(FinishedSnapshot { disk, dir, number, end, earliest, entries })
    }
}

/// A snapshot file that is complete and synced but still has its temporary name, so that recovery
/// ignores it until it is published.
#[must_use = "recovery ignores a snapshot until it is published"]
pub struct FinishedSnapshot<D: Disk> {
    disk: D,
    dir: PathBuf,
    number: u64,
    /// The journal must be durable up to this position before the snapshot is published.
    pub end: Position,
    /// The snapshot makes the journal up to this position obsolete.
    pub earliest: Position,
    /// Number of keys in the snapshot.
    pub entries: u64,
}

impl<D: Disk> FinishedSnapshot<D> {
    /// Gives the snapshot its final name and removes older ones. `written` is the journal's durable
    /// position.
    ///
    /// # Errors
    /// Returns the I/O error. The previous snapshot is removed only after this one is in place.
    pub fn publish(self, written: Position) -> io::Result<()> {
        self.rename(written)?;
        self.remove_older()
    }

    /// The first step of [`Self::publish`].
    pub(super) fn rename(&self, written: Position) -> io::Result<()> {
        assert!(written >= self.end, "the journal must be durable up to the snapshot");
        let path = path(&self.dir, self.number);
        self.disk.rename(&unfinished(&path), &path)?;
        self.disk.sync_dir(&self.dir)
    }

    /// The second step of [`Self::publish`].
    pub(super) fn remove_older(&self) -> io::Result<()> {
        remove_before(&self.disk, &self.dir, self.number)
    }
}

/// Removes the published snapshots whose number is below `number`.
fn remove_before<D: Disk>(disk: &D, dir: &Path, number: u64) -> io::Result<()> {
    let mut older = snapshots(disk, dir)?.into_iter().filter(|older| *older < number);
    older.try_for_each(|older| disk.remove(&path(dir, older)))
}

/// Removes all published snapshots but the newest.
pub(super) fn remove_outdated<D: Disk>(disk: &D, dir: &Path) -> io::Result<()> {
    let [_, .., newest] = snapshots(disk, dir)?[..] else { return Ok(()) };
    // An earlier process may have ended before the name of the newest was durable.
    disk.sync_dir(dir)?;
    remove_before(disk, dir, newest)
}

/// Removes the snapshots that were never published. None may be in progress.
pub(super) fn remove_unfinished<D: Disk>(disk: &D, dir: &Path) -> io::Result<()> {
    let paths = disk.list(dir)?.into_iter().map(|name| dir.join(name));

    paths.filter(|path| *path == unfinished(path)).try_for_each(|path| disk.remove(&path))
}

/// Path of a snapshot.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:010}"))
}

/// Lists the numbers of the published snapshots, in ascending order.
pub(super) fn snapshots<D: Disk>(disk: &D, dir: &Path) -> io::Result<Vec<u64>> {
    Ok(disk.list(dir)?.iter().filter_map(|name| name.parse().ok()).collect())
}
