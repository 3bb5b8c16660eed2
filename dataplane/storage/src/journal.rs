//! The journal writer, which packs batches of changes into checksummed frames.
//!
//! It accepts batches only in sequence order, tracks the last durable batch, and can resume in the
//! middle of a batch after the disk was full.

#![forbid(unsafe_code)]

use base::time::UnixMs;
use store::journal::{
    BLOCK_BYTES, BatchHead, Batches, FRAME_HEAD_BYTES, Fragments, MAX_FRAME_BYTES, Position,
};

use super::disk::{Aligned, Disk};
use super::segments::{LogError, Segments, SyncJob, Synced};

/// The journal writer: packs batches of changes into checksummed frames, and writes them to segment
/// files.
pub struct Journal<D: Disk> {
    segments: Segments<D>,
    /// The current frame: space for the header, then the payload.
    frame: Aligned,
    len: usize,
    /// Journal position and payload offset of the first batch that starts in the current frame.
    first: Option<(Position, usize)>,
    /// Journal position of the batch being appended, or else of the next one.
    next: Position,
    /// Bytes of the batch being appended that have already been copied into frames.
    copied: usize,
    /// Journal position of the last batch that is completely written, though perhaps not synced.
    written: Position,
    durable: Position,
    /// Record bytes appended since the last sync began.
    unsynced_bytes: u64,
    /// The last batch and the record bytes that the running sync covers.
    syncing: Option<(Position, u64)>,
}

impl<D: Disk> Journal<D> {
    /// Creates a writer whose first batch has the position `next`.
    pub fn new(segments: Segments<D>, next: Position) -> Self {
        let before = next.previous();
        let frame = Aligned::new(MAX_FRAME_BYTES);
        let (written, durable) = (before, before);
        Self {
            segments,
            frame,
            len: 0,
            first: None,
            next,
            copied: 0,
            written,
            durable,
            unsynced_bytes: 0,
            syncing: None,
        }
    }

    /// Position of the next batch to append.
    pub fn next(&self) -> Position {
        self.next
    }

    /// The position up to which all batches are durable.
    pub fn durable(&self) -> Position {
        self.durable
    }

    /// Whether the journal needs a sync, beyond one that is running.
    pub fn is_behind(&self) -> bool {
        match self.syncing {
            Some((covered, _)) => covered < self.next.previous(),
            None => self.durable < self.next.previous() || self.segments.needs_sync(),
        }
    }

    /// The record bytes that the running sync covers; `None` if none is running.
    pub fn syncing_bytes(&self) -> Option<u64> {
        self.syncing.map(|(_, bytes)| bytes)
    }

    /// Bytes of records appended to the journal since the last sync began. Excludes batch headers,
    /// to match the byte counts that the shards keep.
    pub fn unsynced_bytes(&self) -> u64 {
        self.unsynced_bytes
    }

    /// The journal's segment files.
    pub fn segments(&mut self) -> &mut Segments<D> {
        &mut self.segments
    }

    /// Appends the batch with index `number` in `batches`.
    ///
    /// # Errors
    /// Fails if the journal has failed or the disk is full. After a full disk, pass the same batch
    /// again to resume.
    pub fn append(
        &mut self,
        batches: &Batches,
        number: usize,
        now: UnixMs,
    ) -> Result<(), LogError> {
        debug_assert_eq!(batches.marks()[number].position, self.next, "batches come in order");
        self.append_fragments(&Fragments(std::iter::once((batches, number))), now)
    }

    /// Like [`Self::append`], for a batch that several shards have recorded.
    ///
    /// # Errors
    /// As for [`Self::append`].
    pub fn append_fragments<'a>(
        &mut self,
        batch: &Fragments<impl Iterator<Item = (&'a Batches, usize)> + Clone>,
        now: UnixMs,
    ) -> Result<(), LogError> {
        let len = batch.file_bytes();
        loop {
            if FRAME_HEAD_BYTES + self.len == MAX_FRAME_BYTES {
                self.write(now)?;
            }
            if self.copied == 0 && self.first.is_none() {
                self.first = Some((self.next, self.len));
            }
            let room = &mut self.frame[FRAME_HEAD_BYTES + self.len..];
            let copied = batch.copy(self.copied, room);
            self.len += copied;
            self.copied += copied;
            if self.copied == len {
                self.unsynced_bytes += (len - BatchHead::BYTES) as u64;
                self.copied = 0;
                self.next = self.next.next();
                return Ok(());
            }
        }
    }

    /// Writes the current frame, without syncing.
    ///
    /// # Errors
    /// Fails if the disk is full or the journal has failed.
    pub fn write(&mut self, now: UnixMs) -> Result<(), LogError> {
        if self.len == 0 {
            return Ok(());
        }
        let (position, at) = self.first_in_frame();
        let bytes = FRAME_HEAD_BYTES + self.len;
        if !self.segments.may_grow() && !self.segments.has_room(bytes.next_multiple_of(BLOCK_BYTES))
        {
            self.segments.begin_segment(position, now)?;
        }
        self.segments.write(&mut self.frame, self.len, position, at)?;
        (self.len, self.first) = (0, None);
        self.written = self.next.previous();
        Ok(())
    }

    /// The first batch that starts in the current frame or after it, and its offset in the payload.
    fn first_in_frame(&self) -> (Position, usize) {
        let following = if self.copied > 0 { self.next.next() } else { self.next };
        self.first.unwrap_or((following, self.len))
    }

    /// Prepares a sync of the written frames for another thread. Batches may be appended and
    /// written while it runs, if the segments are cached.
    ///
    /// # Errors
    /// Fails if the header of the next segment cannot be written.
    pub fn begin_sync(&mut self, now: UnixMs) -> Result<SyncJob<D>, LogError> {
        debug_assert!(self.syncing.is_none(), "one sync runs at a time");
        if self.segments.can_roll_over() {
            self.segments.begin_successor(self.first_in_frame().0, now)?;
        }
        self.syncing = Some((self.written, std::mem::take(&mut self.unsynced_bytes)));
        Ok(self.segments.begin_sync())
    }

    /// Takes the result of the job from [`Self::begin_sync`].
    ///
    /// # Errors
    /// Fails if the sync has failed, or the next segment cannot get its name.
    pub fn end_sync(&mut self, result: std::io::Result<Synced>) -> Result<(), LogError> {
        let covered = self.syncing.take().map_or(self.durable, |(covered, _)| covered);
        let synced = result.map_err(LogError::Failed)?;
        self.durable = covered;
        self.segments.end_sync(&synced)
    }

    /// Makes the written frames durable. No other sync may be running.
    ///
    /// # Errors
    /// Fails if the sync fails or the journal has already failed.
    pub fn sync(&mut self) -> Result<(), LogError> {
        self.segments.sync()?;
        (self.durable, self.unsynced_bytes) = (self.written, 0);
        Ok(())
    }

    /// Syncs, then appends an empty frame that marks all earlier frames as durable, so that later
    /// corruption is not mistaken for a torn write.
    ///
    /// # Errors
    /// Fails if the disk is full or the journal has failed.
    pub fn close(&mut self, now: UnixMs) -> Result<(), LogError> {
        self.write(now)?;
        self.sync()?;
        if self.segments.has_room(BLOCK_BYTES) {
            self.segments.write(&mut self.frame, 0, self.next, 0)?;
            self.segments.sync()?;
        }
        Ok(())
    }
}
