//! Loads a data directory that another process is still writing, and changes none of its files.
//!
//! A frame that is incomplete has not been written yet. While the writer changes segments, frames go
//! to both files, so the first frames of a segment may have been read already.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base::ids::ShardId;
use store::journal::{
    BLOCK_BYTES, FileHeader, FileKind, FrameHead, MAX_FRAME_BYTES, Position, Scanned, SegmentScan,
};

use super::batches::{BatchSender, Frame, FramePlace};
use super::{RecoverError, Recovered, Recovery};
use crate::directory::SNAPSHOTS;
use crate::disk::{Aligned, Disk, DiskFile};
use crate::headers::SegmentHead;
use crate::loading::LoadRouter;
use crate::segments::{Closed, LogEnd, LogLocation};
use crate::snapshot_file::snapshots;

/// Size of one read of the journal.
const WINDOW_BYTES: usize = 2 * MAX_FRAME_BYTES;

/// A segment that is being read.
struct OpenSegment<F> {
    file: F,
    number: u64,
    head: SegmentHead,
    /// The offset and the number of the next frame.
    offset: u64,
    frame: u64,
}

/// Reads the journal after a snapshot while it grows.
pub struct JournalFollower<D: Disk> {
    disk: D,
    root: PathBuf,
    location: LogLocation,
    segment: OpenSegment<D::File>,
    /// The number of the first segment that was read, and the position of its first batch.
    first: (u64, Position),
    /// The position up to which the journal must be read for the snapshot to be consistent.
    snapshot_end: Position,
    batches: BatchSender<D>,
    /// The number of the first frame that has not been replayed.
    next_frame: u64,
    window: Aligned,
    recovered: Recovered,
}

impl<D: Disk> Recovery<'_, D> {
    /// Sends the snapshot's keys to their shards, and returns the reader of the journal. The writer
    /// must not remove segments meanwhile.
    ///
    /// # Errors
    /// Fails at the first file or record that cannot be read or applied.
    pub fn follow(
        mut self,
        router: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<JournalFollower<D>, RecoverError> {
        let (known, snapshot_end) = self.newest_snapshot(router)?;
        let (disk, location, first_needed) =
            (self.bulk.disk().clone(), self.place(), known.earliest().next());
        // From the end, since the writer may still be removing obsolete segments.
        let segments = segment_numbers(&disk, &location)?.into_iter().rev();
        let mut segments = segments.filter_map(|it| open_segment(&disk, &location, it).transpose());
        let segment = segments
            .find(|segment| !matches!(segment, Ok(it) if it.head.first_position > first_needed))
            .ok_or_else(|| damaged(&location.dir, 0, "earlier segments are missing"))??;
        Ok(JournalFollower {
            first: (segment.number, segment.head.first_position),
            batches: BatchSender::new(
                disk.clone(),
                location.clone(),
                segment.head.first_position,
                known.earliest(),
            ),
            next_frame: segment.frame,
            root: self.root.to_owned(),
            window: Aligned::new(WINDOW_BYTES),
            recovered: Recovered { bytes: self.seen.read, ..self.found },
            disk,
            location,
            segment,
            snapshot_end,
        })
    }
}

impl<D: Disk> JournalFollower<D> {
    /// Bytes of the snapshot and the journal that have been read.
    pub fn read_bytes(&self) -> u64 {
        self.recovered.bytes
    }

    /// Sends the next frames to the shards. If there are none for now, waits until the shards have
    /// loaded all earlier ones, and returns `false`.
    ///
    /// # Errors
    /// Fails if the journal is damaged, or a record cannot be applied.
    pub fn step(
        &mut self,
        router: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<bool, RecoverError> {
        // First, since a segment gets its name only after the previous one is complete.
        let next = open_segment(&self.disk, &self.location, self.segment.number + 1)?;
        let has_more = match next {
            Some(next) if next.frame <= self.next_frame => {
                self.enter(next)?;
                true
            }
            Some(next) => {
                let before = self.segment.offset;
                self.read_frames(Some(next.frame), router)?;
                if self.segment.offset == before {
                    return Err(self.damaged("a synced frame is unreadable"));
                }
                true
            }
            None => self.read_frames(None, router)?,
        };
        if !has_more {
            self.check_next_segment()?;
            router.drain()?;
        }
        Ok(has_more)
    }

    /// Replays the frames in the next window of the segment, up to the frame `end`. Returns whether
    /// the journal may continue beyond the window.
    fn read_frames(
        &mut self,
        end: Option<u64>,
        router: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<bool, RecoverError> {
        let (len, start) = (self.read_window()?, self.segment.offset);
        let segment = &mut self.segment;
        let mut scan = SegmentScan::new(&self.window[..len], segment.head.salt, segment.frame, end);
        while let Scanned::Frame(head, payload) = scan.step() {
            if head.sequence == self.next_frame {
                let place = FramePlace {
                    segment: segment.number,
                    salt: segment.head.salt,
                    offset: segment.offset,
                };
                if let Some(gap) = self.batches.frame(&Frame { place, head, payload }, router)? {
                    let path = self.location.segment(segment.number);
                    return Err(damaged(&path, segment.offset, &gap.to_string()));
                }

                self.next_frame += 1;
                self.recovered.bytes += head.frame_bytes() as u64;
            }
            segment.frame += 1;
            segment.offset += head.frame_bytes() as u64;
        }
        Ok(segment.offset - start > (WINDOW_BYTES - MAX_FRAME_BYTES) as u64)
    }

    /// Fills the window from the next frame, if that has been begun. Returns the bytes read.
    fn read_window(&mut self) -> Result<usize, RecoverError> {
        let OpenSegment { file, head, offset, number, .. } = &self.segment;
        let mut block = Aligned::new(BLOCK_BYTES);
        let read = file.read_all_at(&mut block, *offset).and_then(|len| {
            match FrameHead::open(&block[..len], head.salt) {
                Some(_) => file.read_all_at(&mut self.window, *offset),
                None => Ok(0),
            }
        });
        // The writer may have cut off the frames that the next segment has, too.
        let read = read.or_else(|error| match error.kind() {
            ErrorKind::UnexpectedEof => file.read_all_at(&mut self.window, *offset),
            _ => Err(error),
        });
        read.map_err(|error| RecoverError::Io { path: self.location.segment(*number), error })
    }

    /// Fails if the next segment has been removed, which a writer with a nearly full disk does.
    fn check_next_segment(&self) -> Result<(), RecoverError> {
        let next = self.segment.number + 1;
        let has_later = segment_numbers(&self.disk, &self.location)?.iter().any(|it| *it > next);
        // A listing can miss a file that is renamed meanwhile.
        match has_later && open_segment(&self.disk, &self.location, next)?.is_none() {
            true => Err(RecoverError::Compacted),
            false => Ok(()),
        }
    }

    fn enter(&mut self, next: OpenSegment<D::File>) -> Result<(), RecoverError> {
        let next_position = next.head.first_position;
        self.recovered.closed.push(Closed { number: self.segment.number, next_position });
        self.segment = next;
        if self.segment.frame < self.next_frame {
            return Ok(());
        }
        self.batches
            .replay
            .begin_segment(next_position)
            .map_err(|gap| self.damaged(&gap.to_string()))
    }

    fn damaged(&self, reason: &str) -> RecoverError {
        damaged(&self.location.segment(self.segment.number), self.segment.offset, reason)
    }

    /// Loads the rest, after the writer has closed its journal at the position `end`.
    ///
    /// # Errors
    /// As for [`Self::step`], and if the journal ends before `end`.
    pub fn finish(
        mut self,
        end: Position,
        router: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<Recovered, RecoverError> {
        while self.step(router)? {}
        let (position, end) = (self.batches.replay.next(), end.max(self.snapshot_end));
        if position <= end {
            let last = position.previous().0;
            return Err(self.damaged(&format!("it ends at batch {last} instead of {}", end.0)));
        }
        router.end()?;
        let (numbers, (first, first_position)) =
            (segment_numbers(&self.disk, &self.location)?, self.first);
        let obsolete = numbers.iter().filter(|number| **number < first);
        let closed = obsolete
            .map(|&number| Closed { number, next_position: first_position })
            .chain(self.recovered.closed.into_iter().filter(|it| numbers.contains(&it.number)))
            .chain([Closed { number: self.segment.number, next_position: position }]);
        let path = self.root.join(SNAPSHOTS);
        let stored =
            snapshots(&self.disk, &path).map_err(|error| RecoverError::Io { path, error })?;
        Ok(Recovered {
            end: LogEnd { segment: self.segment.number + 1, frame: self.next_frame, position },
            closed: closed.collect(),
            batches: self.batches.count,
            next_snapshot: stored.last().map_or(1, |number| number + 1),
            ..self.recovered
        })
    }
}

fn damaged(path: &Path, at: u64, reason: &str) -> RecoverError {
    RecoverError::Damaged { path: path.to_owned(), at, what: reason.to_owned() }
}

fn segment_numbers(disk: &impl Disk, location: &LogLocation) -> Result<Vec<u64>, RecoverError> {
    let names = disk.list(&location.dir);
    let names = names.map_err(|error| RecoverError::Io { path: location.dir.clone(), error })?;
    Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Opens a segment at its first frame; `None` if it does not exist.
fn open_segment<D: Disk>(
    disk: &D,
    location: &LogLocation,
    number: u64,
) -> Result<Option<OpenSegment<D::File>>, RecoverError> {
    let (path, mut block) = (location.segment(number), Aligned::new(BLOCK_BYTES));
    let opened = disk.open(&path).and_then(|file| Ok((file.read_all_at(&mut block, 0)?, file)));
    let (len, file) = match opened {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(RecoverError::Io { path, error }),
        Ok(opened) => opened,
    };
    let head: SegmentHead = match FileHeader::decode(&block[..len], FileKind::Journal) {
        Ok(header) if header.node == location.node => header.into(),
        Ok(_) => return Err(RecoverError::Foreign { path }),
        Err(error) => return Err(RecoverError::Header { path, error }),
    };
    let (offset, frame) = (BLOCK_BYTES as u64, head.first_frame);
    Ok(Some(OpenSegment { file, number, head, offset, frame }))
}
