//! Recovery: loads the files of a data directory into the shards.
//!
//! It reads the newest snapshot, then the journal after it. Corruption stops recovery with the file
//! and offset, unless salvage was requested. The only modification is truncating the journal's torn
//! tail.

#![forbid(unsafe_code)]

mod batches;
mod chunks;
mod follow;
mod scan;
mod sections;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::ids::ShardId;
use store::Hasher;
use store::journal::{
    BLOCK_BYTES, FileHeader, FileKind, HeaderError, LoadError, Position, RecordSplitter, Salt,
    ScanEnd, Scanned,
};
use store::snapshot::{ChunkHead, ChunkKind, Positions, places};

use super::bulk::Bulk;
use super::directory::{Identity, JOURNAL, SNAPSHOTS};
use super::disk::{Aligned, Disk, DiskFile};
use super::headers::{self, SegmentHead};
use super::loading::{KeysExceedLimit, LoadRouter, Stopped};
use super::segments::{Closed, LogEnd, LogLocation};
use super::snapshot_file::{path as snapshot_path, snapshots};
use batches::{BatchSender, Frame, FramePlace};
use chunks::{ChunkBody, ChunkError, LongChunk};
pub use follow::JournalFollower;
use scan::FileScan;

/// How recovery handles corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    /// Fail with the location of the corruption.
    Refuse,
    /// Skip the corrupt range and continue (salvage).
    Skip {
        /// Whether the directory's key hash seed is known. The key ranges that snapshot chunks
        /// cover depend on it.
        has_seed: bool,
    },
}

/// Error from recovery. The message names the file.
#[derive(Debug)]
pub enum RecoverError {
    /// An I/O operation failed.
    Io {
        /// The file that could not be accessed.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// A file has a header that this release cannot read.
    Header {
        /// The file with the unreadable header.
        path: PathBuf,
        /// The reason why the file's header cannot be decoded.
        error: HeaderError,
    },
    /// A file belongs to another data directory.
    Foreign {
        /// The file that belongs to another data directory.
        path: PathBuf,
    },
    /// Data that had been durable is corrupt or missing.
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// Byte offset of the corruption.
        at: u64,
        /// Description of the corruption.
        what: String,
    },
    /// The running node has removed a segment before its [`JournalFollower`] could read it.
    Compacted,
    /// The files are intact, but a shard cannot apply their records.
    Load(LoadError),
    /// The files are intact, but their keys do not fit.
    Full(KeysExceedLimit),
    /// The node shut down during recovery.
    Stopped,
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io { path, error } => write!(f, "{}: {error}", path.display()),
            Self::Header { path, error } => write!(f, "{} {error}", path.display()),
            Self::Foreign { path } => {
                write!(f, "{} belongs to another data directory", path.display())
            }
            Self::Damaged { path, at, what } => {
                write!(f, "{} is damaged at byte {at}: {what}", path.display())
            }
            Self::Compacted => {
                f.write_str("the node had to compact its journal for lack of disk space")
            }
            Self::Load(error) => error.fmt(f),
            Self::Full(error) => error.fmt(f),
            Self::Stopped => f.write_str("the node shut down while loading its keys"),
        }
    }
}

impl std::error::Error for RecoverError {}

impl From<LoadError> for RecoverError {
    fn from(error: LoadError) -> Self {
        Self::Load(error)
    }
}

impl From<Stopped> for RecoverError {
    fn from(stopped: Stopped) -> Self {
        match stopped {
            Stopped::Load(error) => Self::Load(error),
            Stopped::Full(error) => Self::Full(error),
            Stopped::Gone => Self::Stopped,
        }
    }
}

/// Progress of recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that recovery has read so far.
    pub read: u64,
    /// Total bytes that recovery has to read.
    pub total: u64,
}

/// Result of a recovery.
#[derive(Debug)]
pub struct Recovered {
    /// The point at which the journal continues.
    pub end: LogEnd,
    /// The existing journal segments.
    pub closed: Vec<Closed>,
    /// The sequence number for the next snapshot file.
    pub next_snapshot: u64,
    /// Number of keys in the snapshot.
    pub snapshot_entries: u64,
    /// Number of journal batches read.
    pub batches: u64,
    /// Total bytes that recovery has read.
    pub bytes: u64,
    /// Whether the journal had a torn tail of writes that were never reported as durable.
    pub torn: bool,
    /// Descriptions of the corruption that was skipped.
    pub damage: Vec<String>,
}

/// One recovery of a data directory.
pub struct Recovery<'a, D: Disk> {
    bulk: &'a Bulk<D>,
    root: &'a Path,
    identity: Identity,
    on_damage: OnDamage,
    progress: &'a mut dyn FnMut(Progress),
    seen: Progress,
    found: Recovered,
}

impl<'a, D: Disk> Recovery<'a, D> {
    /// Prepares the recovery of the directory `root`.
    pub fn new(
        bulk: &'a Bulk<D>,
        root: &'a Path,
        identity: Identity,
        on_damage: OnDamage,
        progress: &'a mut dyn FnMut(Progress),
    ) -> Self {
        let found = Recovered {
            end: LogEnd::START,
            closed: Vec::new(),
            next_snapshot: 1,
            snapshot_entries: 0,
            batches: 0,
            bytes: 0,
            torn: false,
            damage: Vec::new(),
        };
        Self { bulk, root, identity, on_damage, progress, seen: Progress::default(), found }
    }

    /// Sends all keys to their shards.
    ///
    /// # Errors
    /// Fails at the first file or record that cannot be read or applied.
    pub fn run(
        mut self,
        homes: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<Recovered, RecoverError> {
        let segments = self.segments()?;
        let (known, needed) = self.newest_snapshot(homes)?;
        self.journal(&segments, known.earliest(), needed, homes)?;
        homes.end()?;
        self.found.bytes = self.seen.read;
        Ok(self.found)
    }

    /// Loads the newest snapshot, if there is one; see [`Self::snapshot`].
    fn newest_snapshot(
        &mut self,
        homes: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<(Arc<Positions>, Position), RecoverError> {
        let dir = self.root.join(SNAPSHOTS);
        let Some(&number) = snapshots(self.bulk.disk(), &dir).map_err(self.io(&dir))?.last() else {
            return Ok(Default::default());
        };
        self.found.next_snapshot = number + 1;
        let path = snapshot_path(&dir, number);
        let len = self.len(&path)?;
        self.seen.total += len;
        let (positions, end) = self.snapshot(&path, homes)?;
        self.advance(len);
        let known = Arc::new(positions);
        homes.known(&known)?;
        Ok((known, end))
    }

    fn io(&self, path: &Path) -> impl Fn(io::Error) -> RecoverError + use<D> {
        let path = path.to_owned();
        move |error| RecoverError::Io { path: path.clone(), error }
    }

    /// Records corruption when salvaging, and otherwise fails with it.
    fn damage(&mut self, path: &Path, at: u64, what: &str) -> Result<(), RecoverError> {
        let (path, what) = (path.to_owned(), what.to_owned());
        let error = RecoverError::Damaged { path, at, what };
        match self.on_damage {
            OnDamage::Refuse => Err(error),
            OnDamage::Skip { .. } => {
                self.found.damage.push(error.to_string());
                Ok(())
            }
        }
    }

    /// Reads a file's header. Returns `None` if it is corrupt and corruption is being skipped.
    fn header(&mut self, path: &Path, kind: FileKind) -> Result<Option<FileHeader>, RecoverError> {
        let mut block = Aligned::new(BLOCK_BYTES);
        let read = self.bulk.disk().open(path).and_then(|file| file.read_all_at(&mut block, 0));
        let len = read.map_err(self.io(path))?;
        match FileHeader::decode(&block[..len], kind) {
            Ok(header) if header.node == self.identity.node => Ok(Some(header)),
            Ok(_) => Err(RecoverError::Foreign { path: path.to_owned() }),
            Err(error @ HeaderError::Version(_)) => {
                Err(RecoverError::Header { path: path.to_owned(), error })
            }
            Err(error) => {
                self.damage(path, 0, &format!("it {error}"))?;
                Ok(None)
            }
        }
    }

    fn len(&self, path: &Path) -> Result<u64, RecoverError> {
        self.bulk.disk().open(path).and_then(|file| file.size()).map_err(self.io(path))
    }

    /// The segments of the journal, in order, with their headers.
    fn segments(&mut self) -> Result<Vec<Segment>, RecoverError> {
        let place = self.place();
        let names = self.bulk.disk().list(&place.dir).map_err(self.io(&place.dir))?;
        let mut segments: Vec<Segment> = Vec::new();
        for number in names.iter().filter_map(|name| name.parse().ok()) {
            let path = place.segment(number);
            let head = match self.header(&path, FileKind::Journal)? {
                Some(header) => Some(header.into()),
                None => headers::of_segment(self.bulk.disk(), &path).map_err(self.io(&path))?,
            };
            if let Some(head) = head {
                let len = self.len(&path)?;
                self.seen.total += len;
                segments.push(Segment { number, path, len, head });
            }
        }
        Ok(segments)
    }

    fn place(&self) -> LogLocation {
        LogLocation {
            dir: self.root.join(JOURNAL),
            kind: FileKind::Journal,
            node: self.identity.node,
        }
    }

    fn advance(&mut self, read: u64) {
        self.seen.read = read;
        (self.progress)(self.seen);
    }

    /// Sends a snapshot's keys to the shards. Returns the journal position at which each chunk was
    /// taken, and the position up to which the journal must be replayed for a consistent state.
    fn snapshot(
        &mut self,
        path: &Path,
        homes: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<(Positions, Position), RecoverError> {
        let salt = match self.header(path, FileKind::Snapshot)? {
            Some(header) => Salt::new(header.salt),
            None => headers::of_snapshot(self.bulk.disk(), path)
                .map_err(self.io(path))?
                .unwrap_or(Salt::new(0)),
        };
        let count = if self.on_damage == OnDamage::Refuse { homes.key_shards() } else { 1 };
        let sections = sections::open(self.bulk, path, salt, count).map_err(self.io(path))?;
        let mut sections = VecDeque::from(sections);
        let (mut heads, mut last) = (Vec::<ChunkHead>::new(), None);
        let (hasher, mut keys) = (Hasher::new(self.identity.seed), Vec::new());
        while let Some(mut section) = sections.pop_front() {
            let at = section.chunks.offset;
            let has_more = match section.chunks.next() {
                Ok((head, _)) if head.kind == ChunkKind::End => {
                    last = Some((at, head));
                    false
                }
                Ok((head, body)) => {
                    let mut note_keys = |records: &[u8]| -> Result<(), LoadError> {
                        if self.on_damage == (OnDamage::Skip { has_seed: false }) {
                            keys.extend(places(&hasher, &head, records)?);
                        }
                        Ok(())
                    };

                    match body {
                        ChunkBody::Short(records) => {
                            homes.chunk(&head, records)?;
                            note_keys(records)?;
                        }
                        ChunkBody::Long(chunk) => {
                            send_long_chunk(&head, chunk, path, homes, note_keys)?;
                        }
                    }

                    self.found.snapshot_entries += u64::from(head.entries);
                    heads.push(head);
                    true
                }
                Err(ChunkError::Io(error)) => return Err(self.io(path)(error)),
                Err(ChunkError::Damaged) => {
                    self.damage(path, at, "a chunk does not match its checksum")?;
                    section.chunks.skip_damage().map_err(self.io(path))?
                }
            };
            self.advance(self.seen.read + (section.chunks.offset - at));
            if has_more && !section.is_done() {
                sections.push_back(section);
            }
        }
        if let Some((at, _)) = last.filter(|(_, head)| head.from.0 != heads.len() as u64) {
            self.damage(path, at, "the number of chunks differs from the recorded total")?;
        }
        let positions = match self.on_damage {
            OnDamage::Skip { has_seed: true } => Positions::patched(heads),
            OnDamage::Skip { has_seed: false } => {
                let earliest = heads.iter().map(|head| head.position).min();
                Positions::of_keys(keys, earliest.unwrap_or_default())
            }
            OnDamage::Refuse => match Positions::new(heads) {
                Ok(positions) => positions,
                Err(error) => {
                    let what = error.to_string();
                    return Err(RecoverError::Damaged { path: path.to_owned(), at: 0, what });
                }
            },
        };
        Ok((positions, last.map_or(Position(0), |(_, head)| head.position)))
    }

    /// Replays the journal after position `known`, up to which the snapshot covers all changes. The
    /// journal must reach at least position `needed`.
    fn journal(
        &mut self,
        segments: &[Segment],
        known: Position,
        needed: Position,
        homes: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<(), RecoverError> {
        // Start with the last segment that begins at or before the first needed batch.
        let early = |segment: &Segment| segment.head.first_position <= known.next();
        let from = segments.iter().rposition(early).unwrap_or(0);
        let mut batches =
            BatchSender::new(self.bulk.disk().clone(), self.place(), known.next(), known);
        for (at, segment) in segments.iter().enumerate() {
            let first = segment.head.first_position;
            let next = segments.get(at + 1);
            if let Some(next) = next.filter(|_| at < from) {
                // A power loss can undo the removal of a segment. It will be removed again.
                let next_position = next.head.first_position;
                self.found.closed.push(Closed { number: segment.number, next_position });
                self.seen.total -= segment.len;
                continue;
            }
            if at == from {
                if first > known.next() {
                    self.damage(&segment.path, 0, "earlier segments are missing")?;
                }
                batches.replay.skip_to(first);
            } else if let Err(gap) = batches.replay.begin_segment(first) {
                self.damage(&segment.path, 0, &gap.to_string())?;
                batches.replay.skip_to(first);
            }
            if next.is_some_and(|next| next.number != segment.number + 1) {
                self.damage(&segment.path, 0, "the next segment is missing")?;
            }
            self.segment(segment, next, &mut batches, homes)?;
            self.advance(self.seen.read + segment.len);
            let next_position = next.map_or(batches.replay.next(), |next| next.head.first_position);
            self.found.closed.push(Closed { number: segment.number, next_position });
        }

        let replay = batches.replay;
        self.found.batches = batches.count;
        self.found.end.position = replay.next();
        if let Some(last) = segments.last() {
            self.found.end.segment = last.number + 1;
        }
        if replay.next() <= needed {
            let what = format!(
                "it ends at batch {}, and the snapshot was taken at {}",
                replay.next().previous().0,
                needed.0
            );
            self.damage(&self.place().dir, 0, &what)?;
            self.found.end.position = needed.next();
        }
        Ok(())
    }

    fn segment(
        &mut self,
        segment: &Segment,
        next: Option<&Segment>,
        batches: &mut BatchSender<D>,
        homes: &mut LoadRouter<impl FnMut(ShardId)>,
    ) -> Result<(), RecoverError> {
        let path = &segment.path;
        let io_error = self.io(path);
        let salt = segment.head.salt;
        let end = next.map(|next| next.head.first_frame);
        let mut scan = FileScan::open(self.bulk, path, salt, segment.head.first_frame, end)
            .map_err(&io_error)?;

        loop {
            let offset = (BLOCK_BYTES + scan.offset()) as u64;
            match scan.step().map_err(&io_error)? {
                Scanned::Frame(head, payload) => {
                    let place = FramePlace { segment: segment.number, salt, offset };
                    let frame = Frame { place, head, payload };

                    if let Some(gap) = batches.frame(&frame, homes)? {
                        self.damage(path, 0, &gap.to_string())?;
                        batches.replay.skip_to(head.position);
                        // There is no gap now: the replay expects this frame's position.
                        batches.frame(&frame, homes)?;
                    }
                }
                Scanned::End(ScanEnd::End { at, torn }) => {
                    if next.is_none() {
                        self.found.torn = torn;
                        self.cut(path, (BLOCK_BYTES + at) as u64)?;
                    }
                    break;
                }
                Scanned::End(ScanEnd::Damaged { at, .. }) => {
                    let at = (BLOCK_BYTES + at) as u64;
                    self.damage(path, at, "a synced frame is unreadable")?;
                    // The next intact frame may continue another batch.
                    batches.replay.skip_to(batches.replay.next());
                    if !scan.skip_damage().map_err(&io_error)? {
                        break;
                    }
                }
            }
        }
        self.found.end.frame = scan.next_frame();
        Ok(())
    }

    /// Truncates the last segment after its last valid frame.
    fn cut(&self, path: &Path, len: u64) -> Result<(), RecoverError> {
        if self.on_damage != OnDamage::Refuse {
            return Ok(());
        }
        let file = self.bulk.disk().open(path).map_err(self.io(path))?;
        let cut = file.truncate(len).and_then(|()| file.sync());
        cut.map_err(self.io(path))
    }
}

/// Passes the records of a long chunk of the snapshot `path` to `send`, in pieces.
fn send_long_chunk<D: Disk>(
    head: &ChunkHead,
    mut chunk: LongChunk<'_, D>,
    path: &Path,
    homes: &mut LoadRouter<impl FnMut(ShardId)>,
    mut inspect: impl FnMut(&[u8]) -> Result<(), LoadError>,
) -> Result<(), RecoverError> {
    let failed = |error| {
        let error = match error {
            ChunkError::Io(error) => error,
            ChunkError::Damaged => batches::changed(),
        };
        RecoverError::Io { path: path.to_owned(), error }
    };

    let mut splitter = RecordSplitter::default();
    while let Some(mut input) = chunk.next_bytes().map_err(failed)? {
        while let Some(piece) = splitter.next_piece(&mut input).map_err(LoadError::from)? {
            inspect(&piece)?;
            homes.chunk_piece(head, piece)?;
        }
        homes.make_room(splitter.missing_bytes())?;
    }

    let piece = splitter.finish().map_err(LoadError::from)?;
    inspect(&piece)?;
    Ok(homes.chunk_piece(head, piece)?)
}

/// A journal segment found on disk.
struct Segment {
    number: u64,
    path: PathBuf,
    len: u64,
    head: SegmentHead,
}
