//! Stores the small outputs of ended attempts in a few shared files, since a file for each would
//! take an inode and a block.
//!
//! ```text
//! ended-N   length u32 | checksum u32 | run u64 | attempt u32 | output | length u32 | ...
//! ```
//! Outputs are appended to the newest segment, so the oldest segment has the oldest ones. A discard
//! overwrites its record with zeros, and a half-empty segment is rewritten. All methods block.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use atomic_file::{AtomicFile, PRIVATE};

use crate::state::RunId;

/// Size of the largest output that a segment takes.
pub(super) const MAX_OUTPUT_BYTES: usize = u16::MAX as usize;

const PREFIX: &str = "ended-";
const HEAD_BYTES: usize = 20;
/// A segment is deleted as a whole, so it takes at most this fraction of all, within these bounds.
const SEGMENT_DIVISOR: u64 = 16;
const MIN_SEGMENT_BYTES: u64 = 256 << 10;
const MAX_SEGMENT_BYTES: u64 = 16 << 20;
/// Number of consecutive runs that share a list of the index. A tree node for each takes twice the memory.
const GROUP_RUNS: u64 = 64;

/// The location of one output.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The remainder of the run's number, divided by [`GROUP_RUNS`].
    run: u8,
    length: u16,
    attempt: u32,
    segment: u32,
    offset: u32,
}

impl Entry {
    fn record_bytes(&self) -> usize {
        HEAD_BYTES + usize::from(self.length)
    }
}

#[derive(Debug)]
struct Segment {
    bytes: u64,
    /// The size of the records that are not discarded.
    live_bytes: u64,
    /// The segment is rewritten once `live_bytes` is below this.
    rewrite_below: u64,
    /// The end of its latest attempt, or a later time.
    modified: SystemTime,
}

impl Segment {
    fn new(modified: SystemTime) -> Self {
        Self { bytes: 0, live_bytes: 0, rewrite_below: 0, modified }
    }
}

/// One output in the bytes of a segment.
struct Record<'a> {
    run: RunId,
    attempt: u32,
    offset: usize,
    /// The head and the output.
    bytes: &'a [u8],
}

fn encode(run: RunId, attempt: u32, output: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEAD_BYTES + output.len());
    record.extend((output.len() as u32).to_le_bytes());
    record.extend([0; 4]);
    record.extend(run.0.to_le_bytes());
    record.extend(attempt.to_le_bytes());
    record.extend(output);

    let checksum = crc32c::crc32c(&record[8..]);
    record[4..8].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// The position of each complete record. A crash may have torn the last one.
fn positions(segment: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;

    std::iter::from_fn(move || {
        let start = end;
        let length = u32::from_le_bytes(*segment.get(start..)?.first_chunk()?) as usize;
        end += HEAD_BYTES + length;
        (length <= MAX_OUTPUT_BYTES && end <= segment.len()).then_some(start..end)
    })
}

/// The records that are neither discarded nor damaged.
fn decode(segment: &[u8]) -> impl Iterator<Item = Record<'_>> {
    positions(segment).filter_map(|position| {
        let offset = position.start;
        let bytes = &segment[position];
        let checksum = u32::from_le_bytes(*bytes[4..].first_chunk()?);
        let run = RunId(u64::from_le_bytes(*bytes[8..].first_chunk()?));
        let attempt = u32::from_le_bytes(*bytes[16..].first_chunk()?);

        let is_valid = run.0 > 0 && checksum == crc32c::crc32c(&bytes[8..]);
        is_valid.then_some(Record { run, attempt, offset, bytes })
    })
}

/// The number in the file name of a segment.
pub(super) fn parse_segment_name(name: &OsStr) -> Option<u32> {
    name.to_str()?.strip_prefix(PREFIX)?.parse().ok()
}

/// The segments of one worker, and the location of each output in them.
#[derive(Debug, Default)]
pub(super) struct Segments {
    directory: PathBuf,
    /// By the run's number, divided by [`GROUP_RUNS`].
    index: BTreeMap<u64, Vec<Entry>>,
    segments: BTreeMap<u32, Segment>,
    bytes: u64,
    /// The segment that takes new outputs. Each process begins its own.
    newest: Option<(u32, File)>,
}

impl Segments {
    /// Reads the segments with these numbers, which earlier processes have left. Changes none, since
    /// the old process of an upgrade may still write.
    pub(super) fn load(directory: &Path, mut numbers: Vec<u32>) -> Self {
        let mut all = Self { directory: directory.to_owned(), ..Self::default() };
        numbers.sort_unstable();

        for number in numbers {
            let path = all.path(number);
            let modified = fs::metadata(&path).and_then(|metadata| metadata.modified());
            match modified.and_then(|modified| Ok((modified, fs::read(&path)?))) {
                Ok((modified, records)) => {
                    all.segments.insert(number, Segment::new(modified));
                    let end = positions(&records).last().map_or(0, |last| last.end);
                    all.add_records(number, &records[..end]);
                }
                Err(error) => tracing::warn!("{}: {error}", path.display()),
            }
        }
        all
    }

    /// Frees the space of the records that earlier processes have discarded.
    pub(super) fn reclaim_all(&mut self) {
        for number in Vec::from_iter(self.segments.keys().copied()) {
            self.reclaim(number);
        }
    }

    /// The size of all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn files(&self) -> usize {
        self.segments.len()
    }

    /// The runs that have an output, some of them several times.
    pub(super) fn runs(&self) -> impl Iterator<Item = RunId> {
        self.index.iter().flat_map(|(group, entries)| {
            entries.iter().map(move |entry| RunId(group * GROUP_RUNS + u64::from(entry.run)))
        })
    }

    /// Adds an output of up to [`MAX_OUTPUT_BYTES`].
    pub(super) fn append(&mut self, run: RunId, attempt: u32, output: &[u8]) -> io::Result<()> {
        let is_full = |(number, _): &mut (u32, File)| {
            let limit = segment_limit(self.bytes);
            self.segments.get(number).is_none_or(|segment| segment.bytes >= limit)
        };
        if let Some((full, _)) = self.newest.take_if(is_full) {
            self.reclaim(full);
        }

        // After an error, the next output begins a new segment.
        let (number, file) = self.newest.take().map_or_else(|| self.create(), Ok)?;
        let record = encode(run, attempt, output);
        if let Err(error) = self.write_records(number, &file, &record, SystemTime::now()) {
            self.reclaim(number);
            return Err(error);
        }

        self.newest = Some((number, file));
        Ok(())
    }

    /// The output of an attempt; empty if there is none.
    pub(super) fn read(&self, run: RunId, attempt: u32) -> io::Result<Vec<u8>> {
        let Some(entry) = self.find(run, attempt) else { return Ok(Vec::new()) };

        let mut bytes = vec![0; entry.record_bytes()];
        File::open(self.path(entry.segment))?.read_exact_at(&mut bytes, entry.offset.into())?;

        let record = decode(&bytes).next().filter(|it| it.run == run && it.attempt == attempt);
        let damaged = || io::Error::other("the stored output is damaged");
        Ok(record.ok_or_else(damaged)?.bytes[HEAD_BYTES..].to_vec())
    }

    /// Deletes the outputs of these attempts of a run.
    pub(super) fn discard(&mut self, run: RunId, attempts: RangeInclusive<u32>) {
        // One by one, since a rewrite moves the other ones.
        while let Some(entry) = self.unlist(run, &attempts) {
            let zeros = vec![0; entry.record_bytes() - 4];
            let erase = |file: &File| file.write_all_at(&zeros, u64::from(entry.offset) + 4);

            // If this fails, the scheduler discards the output again after the next start.
            let _ = match &self.newest {
                Some((number, file)) if *number == entry.segment => erase(file),
                _ => self.open(entry.segment).and_then(|file| {
                    erase(&file)?;
                    self.restore_age(entry.segment, &file);
                    Ok(())
                }),
            };
            self.reclaim(entry.segment);
        }
    }

    /// The time of the latest output in the oldest segment.
    pub(super) fn oldest(&self) -> Option<SystemTime> {
        self.segments.first_key_value().map(|(_, segment)| segment.modified)
    }

    /// Deletes the oldest segment, and returns the number of its outputs.
    pub(super) fn delete_oldest(&mut self) -> u64 {
        let Some(&oldest) = self.segments.keys().next() else { return 0 };
        let lost = self.unlist_segment(oldest);
        self.delete(oldest);
        lost
    }

    /// Removes the outputs of a segment from the index, and returns their number.
    fn unlist_segment(&mut self, number: u32) -> u64 {
        if self.segments.get(&number).is_none_or(|segment| segment.live_bytes == 0) {
            return 0;
        }

        let mut lost = 0;
        self.index.retain(|_, entries| {
            lost += entries.extract_if(.., |entry| entry.segment == number).count() as u64;
            !entries.is_empty()
        });
        lost
    }

    /// Resets the time of a changed file, from which the next process takes the segment's age.
    fn restore_age(&self, number: u32, file: &File) {
        if let Some(segment) = self.segments.get(&number) {
            let _ = file.set_modified(segment.modified); // only the order of deletions depends on it
        }
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(format!("{PREFIX}{number}"))
    }

    fn open(&self, number: u32) -> io::Result<File> {
        OpenOptions::new().write(true).open(self.path(number))
    }

    fn create(&mut self) -> io::Result<(u32, File)> {
        let mut number = self.segments.last_key_value().map_or(0, |(newest, _)| *newest);
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(PRIVATE);

        let file = loop {
            number = number.checked_add(1).ok_or(io::ErrorKind::StorageFull)?;
            match options.open(self.path(number)) {
                // A segment that could not be read.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                file => break file?,
            }
        };

        self.segments.insert(number, Segment::new(SystemTime::now()));
        Ok((number, file))
    }

    fn delete(&mut self, number: u32) {
        self.bytes -= self.segments.remove(&number).map_or(0, |segment| segment.bytes);
        self.newest.take_if(|(newest, _)| *newest == number);
        let _ = fs::remove_file(self.path(number)); // a leftover is found at the next start
    }

    fn find(&self, run: RunId, attempt: u32) -> Option<&Entry> {
        let mut entries = self.index.get(&(run.0 / GROUP_RUNS))?.iter();
        entries.find(|it| u64::from(it.run) == run.0 % GROUP_RUNS && it.attempt == attempt)
    }

    /// Removes one of these attempts from the index.
    fn unlist(&mut self, run: RunId, attempts: &RangeInclusive<u32>) -> Option<Entry> {
        let group = run.0 / GROUP_RUNS;
        let entries = self.index.get_mut(&group)?;
        let is_wanted =
            |it: &Entry| u64::from(it.run) == run.0 % GROUP_RUNS && attempts.contains(&it.attempt);

        let entry = entries.swap_remove(entries.iter().position(is_wanted)?);
        if entries.is_empty() {
            self.index.remove(&group);
        } else if entries.len() < entries.capacity() / 4 {
            entries.shrink_to_fit();
        }

        if let Some(segment) = self.segments.get_mut(&entry.segment) {
            segment.live_bytes = segment.live_bytes.saturating_sub(entry.record_bytes() as u64);
        }
        Some(entry)
    }

    /// Writes records to the end of a segment.
    fn write_records(
        &mut self,
        number: u32,
        file: &File,
        records: &[u8],
        modified: SystemTime,
    ) -> io::Result<()> {
        let segment = self.segments.get_mut(&number).ok_or(io::ErrorKind::NotFound)?;
        if let Err(error) = file.write_all_at(records, segment.bytes) {
            let _ = file.set_len(segment.bytes);
            return Err(error);
        }
        atomic_file::writeback::throttle(file, records.len());

        segment.modified = segment.modified.max(modified);
        self.add_records(number, records);
        Ok(())
    }

    /// Indexes the records at the end of a segment. Each replaces an earlier copy.
    fn add_records(&mut self, number: u32, records: &[u8]) {
        let start = self.segments.get(&number).map_or(0, |segment| segment.bytes);

        for Record { run, attempt, offset, bytes } in decode(records) {
            self.unlist(run, &(attempt..=attempt));
            self.index.entry(run.0 / GROUP_RUNS).or_default().push(Entry {
                run: (run.0 % GROUP_RUNS) as u8,
                length: (bytes.len() - HEAD_BYTES) as u16,
                attempt,
                segment: number,
                offset: (start + offset as u64) as u32,
            });
            self.segments.entry(number).and_modify(|it| it.live_bytes += bytes.len() as u64);
        }

        self.bytes += records.len() as u64;
        if let Some(segment) = self.segments.get_mut(&number) {
            segment.bytes += records.len() as u64;
            segment.rewrite_below = segment.bytes / 2;
        }
    }

    /// Frees the space of a segment's discarded records, if they take over half of it.
    fn reclaim(&mut self, number: u32) {
        let is_newest = self.newest.as_ref().is_some_and(|(newest, _)| *newest == number);
        let Some(segment) = self.segments.get_mut(&number).filter(|_| !is_newest) else { return };

        if segment.live_bytes == 0 {
            self.delete(number);
        } else if segment.live_bytes < segment.rewrite_below {
            // A full disk must not cause a further attempt for each discard.
            segment.rewrite_below /= 2;
            let modified = segment.modified;

            if let Err(error) = self.rewrite(number, modified) {
                tracing::warn!("{} is not shortened: {error}", self.path(number).display());
            }
        }
    }

    /// Moves the records of a segment to the end of the previous one, so that rare jobs do not keep a
    /// file each. If that has no room, they replace their own segment.
    fn rewrite(&mut self, number: u32, modified: SystemTime) -> io::Result<()> {
        let old = fs::read(self.path(number))?;
        let is_live = |record: &Record<'_>| {
            let entry = self.find(record.run, record.attempt);
            entry.is_some_and(|it| it.segment == number && it.offset as usize == record.offset)
        };
        let records = Vec::from_iter(decode(&old).filter(is_live).map(|it| it.bytes)).concat();

        let room = segment_limit(self.bytes).saturating_sub(records.len() as u64);
        let previous = self.segments.range(..number).next_back();

        if let Some((&previous, segment)) = previous.filter(|(_, segment)| segment.bytes <= room) {
            let file = self.open(previous)?;
            file.set_len(segment.bytes)?; // cuts off a torn record
            self.write_records(previous, &file, &records, modified)?;
            self.restore_age(previous, &file);
            file.sync_data()?;

            self.unlist_segment(number); // damaged records
            self.delete(number);
            return Ok(());
        }

        let new = AtomicFile::create(&self.path(number), PRIVATE)?;
        new.file().write_all_at(&records, 0)?;
        self.restore_age(number, new.file());
        new.commit()?;

        // Before the segment is emptied, whose live bytes these entries would otherwise reduce.
        for Record { run, attempt, .. } in decode(&records) {
            self.unlist(run, &(attempt..=attempt));
        }
        self.unlist_segment(number); // damaged records
        self.bytes -= self.segments.insert(number, Segment::new(modified)).map_or(0, |it| it.bytes);
        self.add_records(number, &records);
        Ok(())
    }
}

/// The size from which a segment is full, if all together have `total` bytes.
fn segment_limit(total: u64) -> u64 {
    (total / SEGMENT_DIVISOR).clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(name: &str) -> PathBuf {
        let directory =
            std::env::temp_dir().join(format!("corelane-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir(&directory).unwrap();
        directory
    }

    fn load(directory: &Path) -> Segments {
        let names = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
        Segments::load(directory, names.filter_map(|name| parse_segment_name(&name)).collect())
    }

    #[test]
    fn outputs_survive_discards_of_others_and_restarts_in_few_files() {
        let directory = directory("segments");
        let mut segments = load(&directory);
        let mut rng = fastrand::Rng::with_seed(1);
        let mut kept = BTreeMap::new();

        // One run in fifty is of a rare job, and stays.
        for run in 1..=1_000 {
            let output = vec![rng.u8(1..); rng.usize(1..20_000)];
            segments.append(RunId(run), 1, &output).unwrap();
            kept.insert(run, output);

            let old = run.saturating_sub(40);
            if old % 50 > 0 {
                segments.discard(RunId(old), 0..=u32::MAX);
                kept.remove(&old);
            }
            if run % 300 == 0 {
                segments = load(&directory);
                segments.reclaim_all();
            }
        }

        for segments in [segments, load(&directory)] {
            for run in 1..=1_000 {
                let expected = kept.get(&run).cloned().unwrap_or_default();
                assert_eq!(segments.read(RunId(run), 1).unwrap(), expected, "{run}");
            }

            let live = kept.values().map(|output| (HEAD_BYTES + output.len()) as u64).sum::<u64>();
            assert!(segments.bytes() <= 2 * live + MIN_SEGMENT_BYTES);
            assert!(segments.files() <= 6, "{}", segments.files());
            assert_eq!(fs::read_dir(&directory).unwrap().count(), segments.files());
        }
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn loading_changes_no_file_and_a_damaged_record_does_not_outlive_a_rewrite() {
        let directory = directory("segments-damaged");
        let mut old = load(&directory);
        old.append(RunId(1), 1, b"bad").unwrap();
        old.append(RunId(2), 1, b"good").unwrap();
        old.append(RunId(3), 1, &[1; 1_000]).unwrap();
        let mut segments = load(&directory);

        old.discard(RunId(3), 1..=1);
        assert_eq!(load(&directory).bytes(), old.bytes());

        old.open(1).unwrap().write_all_at(b"x", HEAD_BYTES as u64).unwrap();
        segments.discard(RunId(3), 1..=1);
        segments.discard(RunId(1), 1..=1);
        assert_eq!(segments.read(RunId(2), 1).unwrap(), b"good");
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn a_discard_erases_its_output_and_a_torn_record_costs_no_other() {
        let directory = directory("segments-torn");
        let mut segments = load(&directory);
        for (run, output) in [(1, "secret"), (2, "an output that stays"), (3, "torn")] {
            segments.append(RunId(run), 1, output.as_bytes()).unwrap();
        }
        segments.discard(RunId(1), 1..=1);

        let stored = fs::read(segments.path(1)).unwrap();
        assert!(!stored.windows(6).any(|bytes| bytes == b"secret"));
        fs::write(segments.path(1), &stored[..stored.len() - 1]).unwrap();

        load(&directory).append(RunId(4), 2, b"later").unwrap();
        let segments = load(&directory);
        assert_eq!(segments.runs().collect::<Vec<_>>(), [RunId(2), RunId(4)]);
        assert_eq!(segments.read(RunId(4), 2).unwrap(), b"later");
        fs::remove_dir_all(directory).unwrap();
    }
}
