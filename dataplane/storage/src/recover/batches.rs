//! Sends the batches in the journal's frames to the shards.
//!
//! A batch can be as long as the largest key, and must be ignored unless it is complete. So the frames
//! of a long one are read a second time once its last frame has been verified, and sent in pieces.

use std::io;
use std::path::PathBuf;

use base::ids::ShardId;
use store::journal::{
    BLOCK_BYTES, BatchHead, FRAME_HEAD_BYTES, FileHeader, FrameHead, Gap, LoadError,
    MAX_FRAME_BYTES, Position, RecordSplitter, Replay, Replayed, Salt, Scanned, SegmentScan,
};

use super::RecoverError;
use crate::disk::{Aligned, Disk, DiskFile};
use crate::headers;
use crate::loading::LoadRouter;
use crate::segments::LogLocation;

/// The location of a frame.
#[derive(Clone, Copy)]
pub(super) struct FramePlace {
    pub(super) segment: u64,
    pub(super) salt: Salt,
    /// Offset in the segment's file.
    pub(super) offset: u64,
}

/// A verified frame of the journal.
pub(super) struct Frame<'a> {
    pub(super) place: FramePlace,
    pub(super) head: FrameHead,
    pub(super) payload: &'a [u8],
}

/// The location of a batch's header.
#[derive(Clone, Copy)]
struct BatchStart {
    frame: FramePlace,
    sequence: u64,
    /// Offset in the frame's payload.
    offset: usize,
}

/// Reassembles the batches of consecutive frames, and sends them to the shards.
pub(super) struct BatchSender<D: Disk> {
    disk: D,
    location: LogLocation,
    pub(super) replay: Replay,
    /// The number of complete batches so far.
    pub(super) count: u64,
    /// The snapshot includes all batches up to this one.
    covered: Position,
    /// The start of the last batch that has continued in another frame.
    unfinished: Option<BatchStart>,
}

impl<D: Disk> BatchSender<D> {
    /// Expects the batch `first`. Those up to `covered` are only counted.
    pub(super) fn new(disk: D, location: LogLocation, first: Position, covered: Position) -> Self {
        Self { disk, location, replay: Replay::new(first), count: 0, covered, unfinished: None }
    }

    /// Sends the batches that end in `frame`. Returns the gap if it does not continue the last frame.
    pub(super) fn frame(
        &mut self,
        frame: &Frame<'_>,
        router: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<Option<Gap>, RecoverError> {
        let mut sent = Ok(());
        let replayed = self.replay.frame(&frame.head, frame.payload, &mut |at, batch| {
            self.count += 1;
            if sent.is_err() || at <= self.covered {
                return;
            }

            sent = match batch {
                Replayed::Records(records) => router.batch(at, records).map_err(RecoverError::from),
                Replayed::Long { len } => {
                    let start = self.unfinished.expect("a long batch spans several frames");
                    FrameReader::new(&self.disk, &self.location, start).send(at, len, router)
                }
            };
        });
        sent?;

        let unfinished_bytes = self.replay.unfinished_bytes();
        let new_bytes = frame.payload.len() - frame.head.batch_at as usize;
        if replayed.is_ok() && (1..=new_bytes as u64).contains(&unfinished_bytes) {
            self.unfinished = Some(BatchStart {
                frame: frame.place,
                sequence: frame.head.sequence,
                offset: frame.payload.len() - unfinished_bytes as usize,
            });
        }
        Ok(replayed.err())
    }
}

/// Reads the frames of a long batch again.
struct FrameReader<'a, D: Disk> {
    disk: &'a D,
    location: &'a LogLocation,
    /// The location and the number of the next frame.
    place: FramePlace,
    sequence: u64,
    /// Payload bytes that remain before the batch's records.
    to_skip: usize,
    buffer: Aligned,
}

impl<'a, D: Disk> FrameReader<'a, D> {
    fn new(disk: &'a D, location: &'a LogLocation, start: BatchStart) -> Self {
        Self {
            disk,
            location,
            place: start.frame,
            sequence: start.sequence,
            to_skip: start.offset + BatchHead::BYTES,
            buffer: Aligned::new(MAX_FRAME_BYTES),
        }
    }

    /// Sends the `len` bytes of records of the batch `at`.
    fn send(
        mut self,
        at: Position,
        len: u64,
        router: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<(), RecoverError> {
        let mut splitter = RecordSplitter::default();
        let mut left = len;

        while left > 0 {
            let head = self.next_frame().map_err(|error| self.io_error(error))?;
            let payload = &self.buffer[FRAME_HEAD_BYTES..][..head.len as usize];

            let skipped = self.to_skip.min(payload.len());
            self.to_skip -= skipped;
            let rest = &payload[skipped..];
            let mut input = &rest[..left.min(rest.len() as u64) as usize];
            left -= input.len() as u64;

            while let Some(piece) = splitter.next_piece(&mut input).map_err(LoadError::from)? {
                router.batch_piece(at, piece)?;
            }
            router.make_room(splitter.missing_bytes())?;
        }

        let piece = splitter.finish().map_err(LoadError::from)?;
        Ok(router.batch_piece(at, piece)?)
    }

    /// Reads the next frame into the buffer. A writer that changes segments puts some frames into both
    /// files, and then cuts them off the first one.
    fn next_frame(&mut self) -> io::Result<FrameHead> {
        loop {
            let len = self.read(self.place.offset)?;
            let Some(head) = valid_frame(&self.buffer[..len], self.place.salt) else {
                self.enter_next_segment()?;
                continue;
            };
            if head.sequence > self.sequence {
                return Err(changed());
            }

            self.place.offset += head.frame_bytes() as u64;
            if head.sequence == self.sequence {
                self.sequence += 1;
                return Ok(head);
            }
        }
    }

    fn enter_next_segment(&mut self) -> io::Result<()> {
        self.place.segment += 1;
        self.place.offset = BLOCK_BYTES as u64;

        let len = self.read(0)?;
        self.place.salt = match FileHeader::decode(&self.buffer[..len], self.location.kind) {
            Ok(header) => Salt::new(header.salt),
            // Only a salvage gets past a damaged header.
            Err(_) => headers::of_segment(self.disk, &self.path())?.ok_or_else(changed)?.salt,
        };
        Ok(())
    }

    fn read(&mut self, offset: u64) -> io::Result<usize> {
        let file = self.disk.open(&self.path())?;

        file.read_all_at(&mut self.buffer, offset).or_else(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => file.read_all_at(&mut self.buffer, offset),
            _ => Err(error),
        })
    }

    fn path(&self) -> PathBuf {
        self.location.segment(self.place.segment)
    }

    fn io_error(&self, error: io::Error) -> RecoverError {
        RecoverError::Io { path: self.path(), error }
    }
}

/// The header of the frame at the start of `bytes`, if both of its checksums match.
fn valid_frame(bytes: &[u8], salt: Salt) -> Option<FrameHead> {
    let (head, _) = FrameHead::open(bytes, salt)?;
    let scanned = SegmentScan::new(bytes, salt, head.sequence, None).step();

    matches!(scanned, Scanned::Frame(..)).then_some(head)
}

/// The error for data that was intact in the first pass, but is not in the second one. Parts of it have
/// been loaded by then, so not even a salvage can skip it.
pub(super) fn changed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file has changed between two reads")
}
