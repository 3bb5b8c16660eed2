//! A segmented log: consecutive frames in preallocated files.
//!
//! Frame payloads are opaque here. A synced frame is never rewritten, and a segment starts only
//! after the previous one is durable. After a failed write or sync the log accepts nothing more.
//!
//! ```text
//! 0000000007      0000000008      0000000009      0000000010.new
//! closed          closed          current         spare: preallocated
//! ```
//!
//! For direct I/O the spare is zero-filled, so that a sync has no metadata to write. Cached writes are
//! synced rarely, so their spare is only allocated, which halves the bytes that the disk gets.

#![forbid(unsafe_code)]

mod sync;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::time::UnixMs;
use store::journal::{
    BLOCK_BYTES, FRAME_HEAD_BYTES, FileHeader, FileKind, FrameHead, MAX_FRAME_BYTES, NodeId,
    Position, Salt,
};

use super::delay::JournalTimers;
use super::disk::{Aligned, Disk, DiskFile, OpenDirectory};
use sync::{Extent, Successor};
pub use sync::{SyncJob, Synced};

/// Size of the first segment. Each further one doubles, up to [`SEGMENT_BYTES`].
pub const FIRST_SEGMENT_BYTES: u64 = 2 << 20;
/// Maximum preallocated size of a segment.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// A segment takes at most this fraction of the available space, since no snapshot frees the current
/// segment or the spare one.
const AVAILABLE_PER_SEGMENT: u64 = 16;

/// Space that segments leave to the logs of the configuration and of jobs, so that the commands which
/// make room can still commit. On a small disk it is the fraction below.
const CONTROL_RESERVE_BYTES: u64 = 16 << 20;
const CONTROL_RESERVE_DIVISOR: u64 = 16;

const _: () = assert!(FIRST_SEGMENT_BYTES as usize >= MAX_FRAME_BYTES + BLOCK_BYTES);

/// A preallocated segment, which reads as zeroes.
#[derive(Debug)]
pub struct Spare<F> {
    file: F,
    path: PathBuf,
    len: u64,
}

/// Preallocates the next segment, or a smaller one if the disk is nearly full. This may write
/// the whole file, so call it off the log thread.
///
/// # Errors
/// Returns the I/O error, typically a full disk.
pub fn prepare<D: Disk>(disk: &D, next: &NextSegment) -> io::Result<Spare<D::File>> {
    let mut next = next.clone();
    let available = next.path.parent().and_then(|dir| disk.available_bytes(dir));
    while next.len > FIRST_SEGMENT_BYTES
        && available.is_some_and(|bytes| next.len > bytes / AVAILABLE_PER_SEGMENT)
    {
        next.len /= 2;
    }

    let total = next.path.parent().and_then(|dir| disk.total_bytes(dir));
    let reserve = total.map(|bytes| CONTROL_RESERVE_BYTES.min(bytes / CONTROL_RESERVE_DIVISOR));
    if available.zip(reserve).is_some_and(|(available, reserve)| available < next.len + reserve) {
        return Err(io::ErrorKind::StorageFull.into());
    }

    loop {
        match make(disk, &next) {
            Err(error) if LogError::is_full(&error) && next.len > FIRST_SEGMENT_BYTES => {
                next.len /= 2;
            }
            created => return created,
        }
    }
}

fn make<D: Disk>(disk: &D, next: &NextSegment) -> io::Result<Spare<D::File>> {
    let created = (|| {
        let file = disk.create(&next.path)?;
        // After a failed allocation, the writes either succeed or report why the disk refuses.
        if !next.is_cached || file.allocate(next.len).is_err() {
            fill_with_zeroes(&file, next.len)?;
        }
        file.sync()?;
        Ok(Spare { file, path: next.path.clone(), len: next.len })
    })();
    if created.is_err() {
        // Free the space of the partly written segment.
        let _ = disk.remove(&next.path);
    }
    created
}

fn fill_with_zeroes(file: &impl DiskFile, len: u64) -> io::Result<()> {
    let zeroes = Aligned::new(MAX_FRAME_BYTES);

    for at in (0..len).step_by(zeroes.len()) {
        file.write_all_at(&zeroes, zeroes.len().min((len - at) as usize), at)?;
    }
    Ok(())
}

/// Path and size of the segment to preallocate.
#[derive(Clone, Debug)]
pub struct NextSegment {
    path: PathBuf,
    len: u64,
    /// Whether the log is written through the page cache.
    is_cached: bool,
}

/// The point at which writing continues in a segmented log: the next segment, frame and batch
/// numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The number of the next segment.
    pub segment: u64,
    /// The sequence number of the next frame.
    pub frame: u64,
    /// The position of the first batch that will start in that frame.
    pub position: Position,
}

impl LogEnd {
    /// The start of an empty log.
    pub const START: Self = Self { segment: 1, frame: 1, position: Position(1) };
}

/// Error from writing to a log.
#[derive(Debug)]
pub enum LogError {
    /// The disk is full. The write can be retried when there is space.
    Full,
    /// A write or sync failed. The file's contents are unknown, so the log is unusable.
    Failed(io::Error),
}

impl LogError {
    /// Classifies a write error as a full disk, which can be retried, or as a permanent failure.
    /// Use it only where no durable data depends on the failed write yet.
    pub(super) fn of_write(error: io::Error) -> Self {
        if Self::is_full(&error) { Self::Full } else { Self::Failed(error) }
    }

    pub(super) fn is_full(error: &io::Error) -> bool {
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}

impl std::fmt::Display for LogError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Full => f.write_str("the disk is full"),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for LogError {}

/// Location and identity of a log.
#[derive(Clone, Debug)]
pub struct LogLocation {
    /// The directory of the segments.
    pub dir: PathBuf,
    /// The file kind in the segment headers.
    pub kind: FileKind,
    /// The ID of the data directory.
    pub node: NodeId,
}

impl LogLocation {
    /// The path of a segment.
    pub fn segment(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:010}"))
    }
}

/// The segment being written.
struct Current<F> {
    file: Arc<F>,
    number: u64,
    len: u64,
    at: u64,
    salt: Salt,
    /// Whether a frame has not fitted into the preallocated length.
    is_full: bool,
}

/// A segment that is no longer written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed {
    /// The sequence number of the log segment.
    pub number: u64,
    /// Position of the first batch that starts after this segment.
    pub next_position: Position,
}

/// Writer of a segmented log.
pub struct Segments<D: Disk> {
    disk: D,
    place: LogLocation,
    directory: OpenDirectory<D>,
    current: Option<Current<D::File>>,
    spare: Option<Spare<D::File>>,
    successor: Option<Successor<D::File>>,
    /// The previous segment, until the name of the current one is durable.
    replaced: Option<Extent<D::File>>,
    is_cached: bool,
    /// Whether the process lacks the descriptor or the thread to prepare a spare segment.
    is_spare_delayed: bool,
    pub(super) timers: Arc<JournalTimers>,
    closed: VecDeque<Closed>,
    next: LogEnd,
    next_len: u64,
    /// Sequence number of the last durable frame.
    synced: u64,
    /// Total bytes of the frames written by this process.
    written_bytes: u64,
    /// Random generator state for the salts (checksum seeds) of new segments.
    random: u64,
}

impl<D: Disk> Segments<D> {
    /// Continues a log at `end`, in a new segment. `closed` lists the existing segments, and
    /// `random` seeds the per-segment checksum salts.
    pub fn new(disk: D, place: LogLocation, end: LogEnd, closed: Vec<Closed>, random: u64) -> Self {
        Self {
            directory: OpenDirectory::new(disk.clone(), place.dir.clone()),
            disk,
            place,
            current: None,
            spare: None,
            successor: None,
            replaced: None,
            is_cached: false,
            is_spare_delayed: false,
            timers: Arc::default(),
            closed: closed.into(),
            next: end,
            next_len: FIRST_SEGMENT_BYTES,
            synced: end.frame - 1,
            written_bytes: 0,
            random,
        }
    }

    /// Whether this process has begun a segment. It has not if the disk was full at its start.
    pub fn has_begun(&self) -> bool {
        self.current.is_some()
    }

    /// Whether a frame of this size fits in the current segment.
    pub fn has_room(&self, frame_bytes: usize) -> bool {
        self.current.as_ref().is_some_and(|current| current.at + frame_bytes as u64 <= current.len)
    }

    /// Returns the path and size of the next log segment to preallocate, or `None` if one is
    /// already prepared.
    pub fn wanted(&self) -> Option<NextSegment> {
        let path = self.place.segment(self.next.segment).with_extension("new");
        self.spare.is_none().then_some(NextSegment {
            path,
            len: self.next_len,
            is_cached: self.is_cached,
        })
    }

    /// Continues with the smallest segments, which are the fastest to prepare. Writes are rejected
    /// from a full disk until the next segment is ready.
    pub fn shrink_next(&mut self) {
        self.next_len = FIRST_SEGMENT_BYTES;
    }

    /// Supplies the preallocated next segment.
    pub fn supply(&mut self, spare: Spare<D::File>) {
        self.spare = Some(spare);
        self.is_spare_delayed = false;
    }

    /// Lets the current segment grow until the next [`Self::supply`]. Returns whether that is new.
    pub(super) fn delay_spare(&mut self) -> bool {
        !std::mem::replace(&mut self.is_spare_delayed, true)
    }

    /// Whether a frame may go beyond the preallocated length of the current segment.
    pub(super) fn may_grow(&self) -> bool {
        self.has_begun() && (self.is_cached || self.is_spare_delayed)
    }

    /// Switches to the spare segment. `first` is the first batch that will start in it.
    ///
    /// # Errors
    /// Fails if there is no spare, or on an I/O error.
    pub fn begin_segment(&mut self, first: Position, now: UnixMs) -> Result<(), LogError> {
        self.sync()?;
        let (segment, path) = self.open_spare(first, now)?;
        let publish = || {
            segment.file.sync()?;
            self.disk.rename(&path, &self.place.segment(segment.number))?;
            self.directory.sync()
        };
        self.timers.sync.time(publish).map_err(LogError::of_write)?;
        self.switch_to(segment, first);
        self.advance_segment();
        Ok(())
    }

    /// Writes the header of the spare segment, and returns it with its temporary path.
    fn open_spare(
        &mut self,
        first: Position,
        now: UnixMs,
    ) -> Result<(Current<D::File>, PathBuf), LogError> {
        let Spare { file, path, len } = self.spare.take().ok_or(LogError::Full)?;
        let salt = self.draw();
        let header = FileHeader {
            kind: self.place.kind,
            node: self.place.node,
            salt,
            first_frame: self.next.frame,
            first_position: first,
            created: now,
        };
        let mut block = Aligned::new(BLOCK_BYTES);
        let bytes = header.encode();
        block[..bytes.len()].copy_from_slice(&bytes);
        if self.is_cached {
            file.set_cached(true);
        }
        let write = || file.write_all_at(&block, BLOCK_BYTES, 0);
        self.timers.write.time(write).map_err(LogError::of_write)?;
        let (number, at, salt) = (self.next.segment, BLOCK_BYTES as u64, Salt::new(salt));
        Ok((Current { file: Arc::new(file), number, len, at, salt, is_full: false }, path))
    }

    fn advance_segment(&mut self) {
        self.next.segment += 1;
        self.next_len = (self.next_len * 2).min(SEGMENT_BYTES);
    }

    /// Closes the current segment, and returns its file.
    fn switch_to(&mut self, segment: Current<D::File>, first: Position) -> Option<Arc<D::File>> {
        let full = self.current.replace(segment)?;
        self.closed.push_back(Closed { number: full.number, next_position: first });
        Some(full.file)
    }

    /// Writes a frame whose `len` payload bytes follow the space for its header. With direct I/O, the
    /// caller checks [`Self::has_room`] first.
    ///
    /// # Errors
    /// Fails if the disk is full or the write fails.
    pub fn write(
        &mut self,
        frame: &mut Aligned,
        len: usize,
        position: Position,
        batch_at: usize,
    ) -> Result<(), LogError> {
        let may_grow = self.may_grow();
        let current = self.current.as_mut().expect("a segment has begun");
        let head = FrameHead {
            len: len as u32,
            sequence: self.next.frame,
            synced: self.synced,
            position,
            batch_at: batch_at as u32,
        };
        let bytes = head.frame_bytes();
        frame[FRAME_HEAD_BYTES + len..bytes].fill(0);
        let successor = self.successor.as_mut().map(|successor| &mut successor.segment);
        let mut targets = [Some(current), successor];
        for segment in targets.iter_mut().flatten() {
            let fits = segment.at + bytes as u64 <= segment.len;
            assert!(fits || may_grow, "a frame lies in one segment");
            segment.is_full |= !fits;
            head.seal(frame, segment.salt);
            let write = || segment.file.write_all_at(frame, bytes, segment.at);
            self.timers.write.time(write).map_err(LogError::of_write)?;
        }
        targets.into_iter().flatten().for_each(|segment| segment.at += bytes as u64);
        self.written_bytes += bytes as u64;
        self.next.frame += 1;
        Ok(())
    }

    /// Removes the segments that hold no batch after the journal position `known`, and returns how
    /// many were removed.
    pub fn remove_until(&mut self, known: Position) -> usize {
        let before = self.closed.len();
        // Recovery continues the numbers of segments and frames from the last segment.
        let kept = usize::from(!self.has_begun());

        while let Some(first) = self.closed.front()
            && self.closed.len() > kept
            && first.next_position <= known.next()
        {
            let path = self.place.segment(first.number);
            if let Err(error) = self.timers.write.time(|| self.disk.remove(&path)) {
                tracing::warn!(%error, segment = first.number, "cannot remove an obsolete segment");
                break;
            }
            self.closed.pop_front();
        }
        before - self.closed.len()
    }

    /// Bytes written to the log since the process started.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// The directory of the segments.
    pub fn dir(&self) -> &Path {
        &self.place.dir
    }

    fn draw(&mut self) -> u64 {
        // SplitMix64 (Steele et al., 2014): salts need to differ, not to be secret.
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.random;
        z = (z ^ z >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ z >> 31
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{Faults, SimDisk};

    fn next_segment(is_cached: bool) -> NextSegment {
        NextSegment { path: "journal/0000000001.new".into(), len: FIRST_SEGMENT_BYTES, is_cached }
    }

    #[test]
    fn only_a_segment_for_direct_io_is_written_in_advance() {
        let disk = SimDisk::new(1);
        disk.set_faults(Faults { failing_write: Some(0), ..Faults::default() });

        let spare = prepare(&disk, &next_segment(true)).unwrap();

        assert_eq!(spare.file.size().unwrap(), FIRST_SEGMENT_BYTES);
        assert!(prepare(&disk, &next_segment(false)).is_err());
    }

    #[test]
    fn an_allocated_segment_needs_its_space() {
        let disk = SimDisk::new(1);
        disk.set_faults(Faults { capacity: Some(FIRST_SEGMENT_BYTES - 1), ..Faults::default() });

        let error = prepare(&disk, &next_segment(true)).err().unwrap();

        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
