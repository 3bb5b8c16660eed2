//! The Raft log on disk. A dedicated thread writes it, with one sync for all records that arrived
//! during the previous sync. Segments and frames are those of `base::file`;
//! docs/internals/storage-format.md shows their layout.
//!
//! ```text
//! batch  u64 length | kind u8 | index u64 | body
//! ```
//! Each write begins a frame. An unacknowledged write at the end may be torn, and is dropped.
//! Damage before that means that acknowledged entries are gone: the node must not vote any more.

pub(super) mod readable;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use atomic_file::{AtomicFile, PRIVATE, writeback};
use base::file::{
    BLOCK_BYTES, FRAME_HEAD_BYTES, FileHeader, FileKind, FrameHead, MAX_FRAME_BYTES, NodeId,
    Position, Salt, ScanEnd, Scanned, SegmentScan,
};
use base::room::{self, Need};
use base::time::UnixMs;

use crate::disk_space::available_bytes;
use crate::now_ms;
use crate::storage_health::StorageHealth;

const LOG_TARGET: &str = "controlplane::raft::log_file";

/// The size of a segment, unless one write needs more or the disk is nearly full.
const SEGMENT_BYTES: usize = 8 << 20;
/// A segment takes at most this fraction of the free space, which a snapshot needs to shorten the log.
const AVAILABLE_PER_SEGMENT: u64 = 16;
/// Minimum size of a Raft log segment file. It holds 15 small writes, enough for an election and
/// the first entries after startup.
pub(crate) const MIN_SEGMENT_BYTES: usize = 64 << 10;
/// Maximum number of bytes that are batched into one write.
const WRITE_BYTES: usize = 1 << 20;
/// The same on a node without room for the two copies that a write makes.
const SHORT_WRITE_BYTES: usize = 128 << 10;
/// Maximum payload of one frame, the checksummed unit in which the log file is written.
const PAYLOAD_BYTES: usize = MAX_FRAME_BYTES - FRAME_HEAD_BYTES;
/// Size of a record's header: length, kind and index.
const BATCH_HEAD_BYTES: usize = 8 + 1 + 8;

/// The type of a log record. The numbers are stored on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Kind {
    /// An entry of the log at its index.
    Entry = 1,
    /// This node's vote.
    Vote = 2,
    /// Entries from this index on are deleted.
    Truncate = 3,
    /// Entries up to this index are covered by a snapshot and can be deleted.
    Purge = 4,
    /// Entries up to this index are committed.
    Committed = 5,
}

impl Kind {
    fn of(number: u8) -> Option<Self> {
        [Self::Entry, Self::Vote, Self::Truncate, Self::Purge, Self::Committed]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    /// Whether only the newest record of this kind matters. That record is copied into each new
    /// segment, so that older segments can be deleted.
    fn is_latest_only(self) -> bool {
        matches!(self, Self::Vote | Self::Purge | Self::Committed)
    }
}

/// One record of the log file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) kind: Kind,
    pub(super) index: u64,
    pub(super) body: Vec<u8>,
}

/// Called when records have been synced, or have failed.
pub(super) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// An ordered, durable sink for log records.
pub(super) trait Journal: Send + Sync + 'static {
    /// Appends records. `done` is called once they are synced; without it, the write is deferred
    /// until later records are written.
    fn append(&self, records: Vec<Record>, done: Option<Done>);
}

struct Order {
    records: Vec<Record>,
    done: Option<Done>,
}

/// The handle of the log's writer thread, which ends when this is dropped.
pub(super) struct FileJournal {
    orders: flume::Sender<Order>,
    pub(super) health: StorageHealth,
    /// The unused part of the current segment.
    preallocated: Arc<AtomicUsize>,
}

impl FileJournal {
    pub(super) fn preallocated_bytes(&self) -> usize {
        self.preallocated.load(Ordering::Relaxed)
    }

    /// Whether `bytes` of entries need no new segment.
    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        framed_bytes(bytes) <= self.preallocated_bytes()
    }
}

impl Journal for FileJournal {
    fn append(&self, records: Vec<Record>, done: Option<Done>) {
        if let Err(flume::SendError(order)) = self.orders.send(Order { records, done })
            && let Some(done) = order.done
        {
            done(Err(io::ErrorKind::BrokenPipe.into()));
        }
    }
}

/// The directory of a Raft log, and the identifiers stored in its files.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) dir: PathBuf,
    /// The random ID of the node's data directory, which is stored in each segment's header.
    pub(super) directory: u64,
    /// A random salt for the checksums of new segments.
    pub(super) salt: u64,
}

/// Opens or creates a log, and returns its records and writer thread.
///
/// # Errors
/// If the log is damaged or unreadable.
pub(super) fn open(place: Place) -> io::Result<(FileJournal, Vec<Record>, JoinHandle<()>)> {
    let (segments, records) = Segments::open(place)?;
    let (to, from) = flume::unbounded();
    let thread = std::thread::Builder::new().name("raft-log".into());
    let health = StorageHealth::default();
    let preallocated = segments.preallocated.clone();
    let journal = FileJournal { orders: to, health: health.clone(), preallocated };
    let thread = thread.spawn(move || write_orders(segments, &from, &health))?;
    Ok((journal, records, thread))
}

fn write_orders(mut segments: Segments, from: &flume::Receiver<Order>, health: &StorageHealth) {
    let (mut records, mut waiting) = (Vec::new(), Vec::new());
    let name = format!("the Raft log in {}", segments.place.dir.display());
    while let Ok(first) = from.recv() {
        let has_room = room::left(Need::Spare) > 2 * WRITE_BYTES;
        let max_bytes = if has_room { WRITE_BYTES } else { SHORT_WRITE_BYTES };

        let (mut next, mut bytes) = (Some(first), 0);
        while let Some(order) = next {
            bytes += order.records.iter().map(|record| record.body.len()).sum::<usize>();
            records.extend(order.records);
            waiting.extend(order.done);
            next = if bytes < max_bytes { from.try_recv().ok() } else { None };
        }
        if waiting.is_empty() {
            continue;
        }
        health.retry(&name, || segments.write(&records));
        records.clear();
        waiting.drain(..).for_each(|done| done(Ok(())));
    }
    if !records.is_empty() {
        // No caller waits for these records. Losing them only makes a restart slower.
        let _ = segments.write(&records);
    }
}

/// A Raft log segment file that is no longer written, with the highest entry index in it.
#[derive(Debug)]
struct Closed {
    number: u64,
    highest: Option<u64>,
    /// The length of the segment's header and valid frames.
    valid_bytes: usize,
}

/// The segment files and the current write position.
struct Segments {
    place: Place,
    number: u64,
    file: File,
    at: usize,
    length: usize,
    /// The difference of `length` and `at` after the last write.
    preallocated: Arc<AtomicUsize>,
    frame: u64,
    position: Position,
    highest: Option<u64>,
    /// Whether a write to this segment has failed, so that its end is unknown.
    is_torn: bool,
    closed: VecDeque<Closed>,
    latest: BTreeMap<Kind, Record>,
}

impl Segments {
    fn open(place: Place) -> io::Result<(Self, Vec<Record>)> {
        let found = read(&place)?;
        // A killed process may have left frames in the page cache, and the new segment counts on them.
        if let Some(last) = found.closed.back() {
            File::open(path(&place, last.number))?.sync_data()?;
        }
        for segment in &found.closed {
            if let Err(error) = trim(&place, segment) {
                let path = path(&place, segment.number);
                tracing::warn!(target: LOG_TARGET, "cannot shorten {}: {error}", path.display());
            }
        }
        // Each start begins a segment: nothing is written behind a torn end.
        let number = found.closed.back().map_or(1, |last| last.number + 1);
        let (file, length) = create_fitting(&place, number, (found.frame, found.position), 0)?;
        let mut latest = BTreeMap::new();
        for record in found.records.iter().filter(|record| record.kind.is_latest_only()) {
            latest.insert(record.kind, record.clone());
        }
        let mut segments = Self {
            place,
            number,
            file,
            at: BLOCK_BYTES,
            length,
            preallocated: Arc::default(),
            frame: found.frame,
            position: found.position,
            highest: None,
            is_torn: false,
            closed: found.closed,
            latest,
        };
        segments.write(&[])?;
        segments.remove_purged();
        Ok((segments, found.records))
    }

    /// Writes records and waits until they are on the disk. After an error it can be called again.
    fn write(&mut self, records: &[Record]) -> io::Result<()> {
        for record in records.iter().filter(|record| record.kind.is_latest_only()) {
            self.latest.insert(record.kind, record.clone());
        }
        let mut batches = self.batches(records, self.at == BLOCK_BYTES);
        if self.is_torn || self.at + framed_bytes(batches.0.len()) > self.length {
            batches = self.batches(records, true);
            self.rotate(framed_bytes(batches.0.len()))?;
        }
        let first = (self.frame, self.position);
        let frames = self.frames(&batches);
        let written = self.file.write_all_at(&frames, self.at as u64);
        if let Err(error) = written.and_then(|()| self.file.sync_data()) {
            // A second sync would prove nothing. The next segment reuses the frame numbers, which
            // voids whatever reached this one.
            (self.frame, self.position) = first;
            self.is_torn = true;
            return Err(error);
        }
        self.at += frames.len();
        self.preallocated.store(self.length.saturating_sub(self.at), Ordering::Relaxed);
        let entries = records.iter().filter(|record| record.kind == Kind::Entry);
        self.highest = entries.map(|record| record.index).max().max(self.highest);
        if records.iter().any(|record| record.kind == Kind::Purge) {
            self.remove_purged();
        }
        Ok(())
    }

    /// Starts a new log segment with room for `bytes`. An empty segment is replaced, so that
    /// retries do not pile up.
    fn rotate(&mut self, bytes: usize) -> io::Result<()> {
        let is_empty = self.at == BLOCK_BYTES;
        let number = self.number + u64::from(!is_empty);
        let first = (self.frame, self.position);
        let (file, length) = create_fitting(&self.place, number, first, BLOCK_BYTES + bytes)?;
        self.file = file;
        if !is_empty {
            let (highest, valid_bytes) = (self.highest, self.at);
            self.closed.push_back(Closed { number: self.number, highest, valid_bytes });
        }
        (self.number, self.at, self.length) = (number, BLOCK_BYTES, length);
        (self.highest, self.is_torn) = (None, false);
        Ok(())
    }

    /// Encodes Raft log records, and returns the bytes and the offset of each record. The first
    /// write of a segment (`is_first`) also repeats the latest vote, purge and commit records, so
    /// that older segments can be deleted.
    fn batches(&self, records: &[Record], is_first: bool) -> (Vec<u8>, Vec<usize>) {
        let latest = self.latest.values().filter(|_| is_first);
        let others = records.iter().filter(|record| !is_first || !record.kind.is_latest_only());
        let (mut bytes, mut starts) = (Vec::new(), Vec::new());
        for record in latest.chain(others) {
            starts.push(bytes.len());
            let length = BATCH_HEAD_BYTES - 8 + record.body.len();
            bytes.extend_from_slice(&(length as u64).to_le_bytes());
            bytes.push(record.kind as u8);
            bytes.extend_from_slice(&record.index.to_le_bytes());
            bytes.extend_from_slice(&record.body);
        }
        (bytes, starts)
    }

    /// Packs encoded log records into checksummed on-disk frames, and advances the sequence numbers
    /// for the next write.
    fn frames(&mut self, (bytes, starts): &(Vec<u8>, Vec<usize>)) -> Vec<u8> {
        let (salt, synced) = (Salt::new(self.place.salt), self.frame - 1);
        let (mut frames, mut starts) = (Vec::new(), starts.iter().peekable());
        for (n, payload) in bytes.chunks(PAYLOAD_BYTES).enumerate() {
            let from = n * PAYLOAD_BYTES;
            let begins = starts.peek().map_or(payload.len(), |start| **start - from);
            let head = FrameHead {
                len: payload.len() as u32,
                sequence: self.frame,
                synced,
                position: self.position,
                batch_at: begins.min(payload.len()) as u32,
            };
            while starts.next_if(|start| **start < from + payload.len()).is_some() {
                self.position = self.position.next();
            }
            let at = frames.len();
            frames.resize(at + head.frame_bytes(), 0);
            let frame = &mut frames[at..];
            frame[FRAME_HEAD_BYTES..][..payload.len()].copy_from_slice(payload);
            head.seal(frame, salt);
            self.frame += 1;
        }
        frames
    }

    /// Removes old segments whose entries are all in a snapshot, oldest first.
    fn remove_purged(&mut self) {
        // `None` orders before `Some(0)`: the first entry has index 0, and stays until it is purged.
        let purged = self.latest.get(&Kind::Purge).map(|record| record.index);
        while let Some(oldest) = self.closed.front()
            && oldest.highest <= purged
            && std::fs::remove_file(path(&self.place, oldest.number)).is_ok()
        {
            self.closed.pop_front();
        }
    }
}

/// An upper bound on the file space that `bytes` of records need, including frame headers and
/// padding.
fn framed_bytes(bytes: usize) -> usize {
    bytes.div_ceil(PAYLOAD_BYTES) * (FRAME_HEAD_BYTES + BLOCK_BYTES) + bytes
}

/// The log as read at startup.
struct Found {
    records: Vec<Record>,
    closed: VecDeque<Closed>,
    /// The sequence number of the next frame, the checksummed unit in which the log file is
    /// written.
    frame: u64,
    position: Position,
}

fn read(place: &Place) -> io::Result<Found> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(&place.dir)? {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    let mut segments = Vec::new();
    for number in numbers {
        let mut block = Vec::new();
        File::open(path(place, number))?.take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        let header = FileHeader::decode(&block, FileKind::Raft);
        let header = header.map_err(|error| invalid(place, number, &error.to_string()))?;
        if header.node != NodeId(place.directory) {
            return Err(invalid(place, number, "is of another data directory"));
        }
        segments.push((number, header));
    }
    let mut found =
        Found { records: Vec::new(), closed: VecDeque::new(), frame: 1, position: Position(1) };
    // Segments that were removed count, too.
    if let Some((_, first)) = segments.first() {
        (found.frame, found.position) = (first.first_frame, first.first_position);
    }
    for (n, (number, header)) in segments.iter().enumerate() {
        let end = segments.get(n + 1).map(|(_, next)| next.first_frame);
        let bytes = std::fs::read(path(place, *number))?;
        let frames = bytes.get(BLOCK_BYTES..).unwrap_or_default();
        let before = found.records.len();
        let mut scan = SegmentScan::new(frames, Salt::new(header.salt), header.first_frame, end);
        let used = read_segment(&mut scan, &mut found)
            .map_err(|reason| invalid(place, *number, reason))?;
        let entries = found.records[before..].iter().filter(|record| record.kind == Kind::Entry);
        let highest = entries.map(|record| record.index).max();
        found.closed.push_back(Closed {
            number: *number,
            highest,
            valid_bytes: BLOCK_BYTES + used,
        });
    }
    Ok(found)
}

/// Adds the records of a segment to `found`, and returns the length of its valid frames.
fn read_segment(scan: &mut SegmentScan<'_>, found: &mut Found) -> Result<usize, &'static str> {
    let mut open: Vec<u8> = Vec::new();
    loop {
        match scan.step() {
            Scanned::Frame(head, payload) => {
                if head.batch_at == 0 {
                    open.clear(); // a batch without its end was never acknowledged
                }
                open.extend_from_slice(payload);
                let mut rest = &open[..];
                while let Some(record) = next_record(&mut rest)? {
                    found.records.push(record);
                    found.position = found.position.next();
                }
                // A record may have many frames, and is not to be copied for each.
                let read = open.len() - rest.len();
                open.drain(..read);
                found.frame = scan.next_frame();
            }
            Scanned::End(ScanEnd::End { at, torn }) => {
                if torn {
                    tracing::warn!(target: LOG_TARGET, "Raft's log had a torn end, which was never acknowledged");
                }
                return Ok(at);
            }
            Scanned::End(ScanEnd::Damaged { .. }) => {
                return Err(
                    "is damaged, and this node may have forgotten what it has acknowledged",
                );
            }
        }
    }
}

/// Decodes the next record. `None` if it is incomplete.
fn next_record(bytes: &mut &[u8]) -> Result<Option<Record>, &'static str> {
    let newer = "was written by a newer release";
    let Some((length, rest)) = bytes.split_first_chunk::<8>() else { return Ok(None) };
    let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| newer)?;
    let Some((batch, rest)) = rest.split_at_checked(length) else { return Ok(None) };
    let (kind, batch) = batch.split_first().ok_or(newer)?;
    let (index, body) = batch.split_first_chunk::<8>().ok_or(newer)?;
    let kind = Kind::of(*kind).ok_or(newer)?;
    *bytes = rest;
    Ok(Some(Record { kind, index: u64::from_le_bytes(*index), body: body.to_vec() }))
}

fn invalid(place: &Place, number: u64, reason: &str) -> io::Error {
    let text = format!("{} {reason}", path(place, number).display());
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn path(place: &Place, number: u64) -> PathBuf {
    place.dir.join(format!("{number:010}"))
}

/// Frees the unused, preallocated end of a closed log segment. Each restart opens a new segment,
/// and an idle node would keep them all until its next snapshot.
fn trim(place: &Place, segment: &Closed) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path(place, segment.number))?;
    let metadata = file.metadata()?;
    // Through another hard link, a node may still be writing to the file.
    if metadata.len() > segment.valid_bytes as u64 && metadata.nlink() == 1 {
        file.set_len(segment.valid_bytes as u64)?;
    }
    Ok(())
}

/// Creates a segment of at least `needed` bytes, and returns its length. It is shorter than usual if the
/// disk is nearly full.
fn create_fitting(
    place: &Place,
    number: u64,
    first: (u64, Position),
    needed: usize,
) -> io::Result<(File, usize)> {
    let is_full = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    };
    let available = available_bytes(&place.dir);
    let share = (available / AVAILABLE_PER_SEGMENT).min(SEGMENT_BYTES as u64) as usize;

    let min = MIN_SEGMENT_BYTES.max(needed);
    let mut length = min.max(share.next_multiple_of(BLOCK_BYTES));
    loop {
        match create(place, number, first, length) {
            Err(error) if is_full(&error) && length > min => length = min.max(length / 2),
            created => return Ok((created?, length)),
        }
    }
}

/// Creates a zero-filled segment with its header. Preallocation makes each sync cheaper than
/// appending would.
fn create(
    place: &Place,
    number: u64,
    (first_frame, first_position): (u64, Position),
    length: usize,
) -> io::Result<File> {
    let path = path(place, number);
    let new = AtomicFile::create_at(path.with_extension("new"), &path, PRIVATE)?;
    let file = new.file();

    let zeros = vec![0; writeback::MIN_CHECKED_BYTES];
    for at in (0..length).step_by(zeros.len()) {
        file.write_all_at(&zeros[..zeros.len().min(length - at)], at as u64)?;
        writeback::throttle(file, zeros.len());
    }

    let header = FileHeader {
        kind: FileKind::Raft,
        node: NodeId(place.directory),
        salt: place.salt,
        first_frame,
        first_position,
        created: UnixMs(now_ms()),
    };
    file.write_all_at(&header.encode(), 0)?;
    new.commit()
}
