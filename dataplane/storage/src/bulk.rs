//! Sequential reads and writes of large files: snapshots, and the journal during recovery.
//!
//! Several chunks are in flight at once on the glommio executor (`ring`). The calling thread does
//! the I/O itself if there is no executor, and repeats each request that the executor has not
//! completed in full. All I/O bypasses the page cache, where it would slow down the journal's syncs.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use base::room;
use store::journal::BLOCK_BYTES;

use super::disk::{Aligned, Disk, DiskFile};
use super::ring::{Completion, Outcome, Ring, RingFile};

/// Size of one read request for a large file, and maximum size of a write request.
const PIECE_BYTES: usize = 1 << 20;
/// Size of a write request while the disk keeps up. Copying and submitting a whole piece takes
/// 0.4 ms, for which a shard on the same core would have to wait.
const SHORT_WRITE_BYTES: usize = 256 << 10;
/// Maximum reads or writes in flight per file.
const DEPTH: usize = 4;

/// Opens files for sequential direct I/O.
#[derive(Clone)]
pub struct Bulk<D: Disk> {
    disk: D,
    ring: Option<Arc<Ring>>,
}

impl<D: Disk> Bulk<D> {
    /// Creates an instance that does all I/O on the calling thread.
    pub fn plain(disk: D) -> Self {
        Self { disk, ring: None }
    }

    /// Creates an instance that does I/O on the executor `ring` for as long as that responds.
    pub fn through(disk: D, ring: Arc<Ring>) -> Self {
        Self { disk, ring: Some(ring) }
    }

    /// The underlying disk.
    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Opens a file for sequential reading.
    ///
    /// # Errors
    /// Returns the I/O error if the file cannot be opened.
    pub fn reader(&self, path: &Path) -> io::Result<BlockReader<D>> {
        self.reader_from(path, 0)
    }

    /// Like [`Self::reader`], from the offset `start`, which must be that of a block.
    pub(super) fn reader_from(&self, path: &Path, start: u64) -> io::Result<BlockReader<D>> {
        let file = self.disk.open(path)?;
        let len = file.size()?;
        let ring = self.ring.as_ref().map(|ring| ring.open(path));
        let (pieces, depth) = (VecDeque::new(), DEPTH);
        Ok(BlockReader { file, ring, len, requested: start, depth, pieces, current: None })
    }

    /// Creates a file for sequential writing.
    ///
    /// # Errors
    /// Returns the I/O error if the file cannot be created.
    pub fn writer(&self, path: &Path) -> io::Result<BlockWriter<D>> {
        let file = self.disk.create(path)?;
        let ring = self.ring.as_ref().map(|ring| ring.open(path));
        let piece = Aligned::new(if room::is_short() { SHORT_WRITE_BYTES } else { PIECE_BYTES });
        let pieces = VecDeque::new();
        let (later, timed_out) = (Vec::new(), Vec::new());
        Ok(BlockWriter { file, ring, piece, filled: 0, at: 0, pieces, later, timed_out })
    }
}

/// A read in flight.
struct Reading {
    at: u64,
    response: Option<Completion>,
}

/// Reads a file sequentially, with read-ahead.
pub struct BlockReader<D: Disk> {
    file: D::File,
    ring: Option<RingFile>,
    len: u64,
    requested: u64,
    depth: usize,
    pieces: VecDeque<Reading>,
    current: Option<Aligned>,
}

impl<D: Disk> BlockReader<D> {
    /// Length of the file.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether the file is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Halves the reads in flight and their memory.
    pub(super) fn share_disk(&mut self) {
        self.depth = DEPTH / 2;
    }

    /// Continues at `offset`, which must be that of a block.
    pub(super) fn seek(&mut self, offset: u64) {
        self.pieces.clear();
        self.requested = offset;
    }

    fn ask(&mut self) {
        let depth = if room::is_short() { 1 } else { self.depth };

        while self.pieces.len() < depth && self.requested < self.len {
            let ring = self.ring.as_ref().filter(|ring| ring.responds());
            let response = ring.map(|ring| ring.read(self.requested, PIECE_BYTES));
            self.pieces.push_back(Reading { at: self.requested, response });
            self.requested += PIECE_BYTES as u64;
        }
    }

    /// Returns the next chunk, or `None` at the end of the file.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is shorter than when it was opened.
    pub fn next_piece(&mut self) -> io::Result<Option<&[u8]>> {
        self.ask();
        let Some(Reading { at, response }) = self.pieces.pop_front() else { return Ok(None) };
        let wanted = PIECE_BYTES.min((self.len - at) as usize);
        let outcome = response.zip(self.ring.as_ref()).map(|(response, ring)| ring.wait(&response));
        let piece = match outcome {
            Some(Outcome::Read(piece)) if piece.len() >= wanted => piece,
            _ => {
                let reusable = self.current.take().filter(|piece| piece.len() == PIECE_BYTES);
                let mut piece = reusable.unwrap_or_else(|| Aligned::new(PIECE_BYTES));
                read_at_least(&self.file, &mut piece, wanted, at)?;
                piece
            }
        };
        Ok(Some(&self.current.insert(piece)[..wanted]))
    }
}

fn read_at_least(file: &impl DiskFile, piece: &mut Aligned, len: usize, at: u64) -> io::Result<()> {
    if file.read_all_at(piece, at)? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

/// A write in flight.
struct Writing {
    at: u64,
    len: usize,
    piece: Arc<Aligned>,
    response: Completion,
}

/// Writes a file sequentially, with several writes in flight.
pub struct BlockWriter<D: Disk> {
    file: D::File,
    ring: Option<RingFile>,
    piece: Aligned,
    filled: usize,
    at: u64,
    pieces: VecDeque<Writing>,
    /// Pending overwrites of data that has already been submitted for writing, as file offsets and
    /// bytes. `finish` applies them.
    later: Vec<(u64, Box<[u8]>)>,
    /// Writes that were repeated after a timeout. The executor may still execute them.
    timed_out: Vec<Completion>,
}

impl<D: Disk> BlockWriter<D> {
    /// Appends bytes.
    ///
    /// # Errors
    /// Returns the I/O error, after which the file is unusable.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let len = bytes.len().min(SHORT_WRITE_BYTES - self.filled % SHORT_WRITE_BYTES);
            let (now, later) = bytes.split_at(len);
            self.piece[self.filled..self.filled + len].copy_from_slice(now);
            self.filled += len;
            bytes = later;
            if self.filled == self.piece.len()
                || self.filled.is_multiple_of(SHORT_WRITE_BYTES) && self.is_executor_idle()
            {
                self.pass_on(self.filled)?;
            }
        }
        Ok(())
    }

    /// Replaces previously written data at file offset `at` with `bytes`, which must be shorter
    /// than a disk block.
    pub fn write_over(&mut self, at: u64, bytes: &[u8]) {
        match at.checked_sub(self.at) {
            Some(at) => self.piece[at as usize..at as usize + bytes.len()].copy_from_slice(bytes),
            None => self.later.push((at, bytes.into())),
        }
    }

    /// Bytes written so far.
    pub fn len(&self) -> u64 {
        self.at + self.filled as u64
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Pads the last block with zeroes, completes all writes and syncs the file.
    ///
    /// # Errors
    /// Returns the I/O error, after which the file is unusable.
    pub fn finish(mut self) -> io::Result<()> {
        let len = self.filled.next_multiple_of(BLOCK_BYTES);
        self.piece[self.filled..len].fill(0);
        if len > 0 {
            self.pass_on(len)?;
        }
        while !self.pieces.is_empty() {
            self.wait_for_oldest()?;
        }
        if !self.later.is_empty() && !self.timed_out.drain(..).all(Completion::settle) {
            // A late write would restore the bytes that are about to be overwritten.
            return Err(io::Error::new(io::ErrorKind::TimedOut, "a write is still in flight"));
        }
        for (at, bytes) in std::mem::take(&mut self.later) {
            let (block, from) = (at - at % BLOCK_BYTES as u64, at as usize % BLOCK_BYTES);
            // The overwrite may span two blocks.
            let len = (from + bytes.len()).next_multiple_of(BLOCK_BYTES);
            let mut piece = Aligned::new(len);
            read_at_least(&self.file, &mut piece, len, block)?;
            piece[from..from + bytes.len()].copy_from_slice(&bytes);
            self.file.write_all_at(&piece, len, block)?;
        }
        self.file.sync()
    }

    /// Whether there is an executor, and it has completed all writes.
    fn is_executor_idle(&self) -> bool {
        self.ring.as_ref().is_some_and(RingFile::responds)
            && self.pieces.iter().all(|writing| writing.response.is_ready())
    }

    fn pass_on(&mut self, len: usize) -> io::Result<()> {
        let at = self.at;
        self.at += len as u64;
        self.filled = 0;

        // Each write in flight needs a buffer of its own.
        if room::is_short() {
            while !self.pieces.is_empty() {
                self.wait_for_oldest()?;
            }
            return self.file.write_all_at(&self.piece, len, at);
        }

        let is_done = self.pieces.front().is_some_and(|oldest| oldest.response.is_ready());
        let written =
            if is_done || self.pieces.len() == DEPTH { self.wait_for_oldest()? } else { None };
        let Some(ring) = self.ring.as_ref().filter(|ring| ring.responds()) else {
            return self.file.write_all_at(&self.piece, len, at);
        };
        // A new buffer would have to be zeroed, and its pages faulted in.
        let next = written.unwrap_or_else(|| Aligned::new(PIECE_BYTES));
        let piece = Arc::new(std::mem::replace(&mut self.piece, next));
        let response = ring.write(piece.clone(), len, at);
        self.pieces.push_back(Writing { at, len, piece, response });
        Ok(())
    }

    /// Completes the oldest write. Returns its buffer, unless the executor may still read that.
    fn wait_for_oldest(&mut self) -> io::Result<Option<Aligned>> {
        let Some(Writing { at, len, piece, response }) = self.pieces.pop_front() else {
            return Ok(None);
        };
        match self.ring.as_ref().map(|ring| ring.wait(&response)) {
            Some(Outcome::Written(written)) if written == len => return Ok(Arc::into_inner(piece)),
            Some(Outcome::TimedOut) => self.timed_out.push(response),
            _ => {}
        }
        self.file.write_all_at(&piece, len, at).map(|()| None)
    }
}

#[cfg(test)]
mod tests;
