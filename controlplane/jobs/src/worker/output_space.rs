//! Keeps the output of jobs from filling the disk that the node's own data needs.
//!
//! At the disk's reserve, the oldest output is deleted until only a sixteenth of the volume is left
//! of it. After that, new output is truncated. All methods block.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use documents::schedule::JobName;
use host_info::disk_reserve::{DiskReserve, HEADROOM_BYTES, Volume};

use super::output::PART;
use super::output_segments::{Segments, parse_segment_name};
use super::{output_path, parse_output_name};
use crate::job_state::lock;
use crate::protocol::OutputRequest;
use crate::state::RunId;

/// Output is not deleted while it has at most this fraction of the volume's bytes and inodes.
const KEPT_DIVISOR: u64 = 16;
/// The unit in which files take space.
const BLOCK_BYTES: u64 = 4 << 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The disk space of one worker's output.
#[derive(Debug, Default)]
pub(crate) struct OutputSpace {
    directory: PathBuf,
    reserve: DiskReserve,
    /// `None` until the directory has been read.
    files: Mutex<Option<StoredOutput>>,
    last_warning: Mutex<Option<Instant>>,
    /// The size of `files`, for readers that must not wait for the disk.
    bytes: AtomicU64,
    lost_outputs: AtomicU64,
    /// The job that has written most of the recent output, and its lead over all others in bytes.
    main_writer: Mutex<Option<(JobName, u64)>>,
}

/// All output of a worker. An attempt may have its own file while it runs, and keeps it if that is large.
#[derive(Debug)]
struct StoredOutput {
    /// The run and the attempt of each file.
    own_files: BTreeSet<(RunId, u32)>,
    finished: FinishedFiles,
    segments: Segments,
}

/// The output files of the attempts that have ended.
#[derive(Debug, Default)]
struct FinishedFiles {
    /// Each file, by a number that grows with the time of its end.
    by_age: BTreeMap<u64, FinishedFile>,
    numbers: HashMap<Arc<Path>, u64>,
    bytes: u64,
}

#[derive(Debug)]
struct FinishedFile {
    path: Arc<Path>,
    bytes: u64,
    ended: SystemTime,
}

impl FinishedFiles {
    fn insert(&mut self, path: &Path, length: u64, ended: SystemTime) {
        self.remove(path);

        let number = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        let bytes = length.next_multiple_of(BLOCK_BYTES);
        let path = Arc::<Path>::from(path);
        self.numbers.insert(path.clone(), number);
        self.by_age.insert(number, FinishedFile { path, bytes, ended });
        self.bytes += bytes;
    }

    fn remove(&mut self, path: &Path) {
        let removed = self.numbers.remove(path).and_then(|number| self.by_age.remove(&number));
        self.bytes -= removed.map_or(0, |file| file.bytes);
    }
}

/// The run and the attempt of an output file.
fn attempt_of(path: &Path) -> Option<(RunId, u32)> {
    parse_output_name(path.file_name()?)
}

impl StoredOutput {
    /// Lists what earlier processes have left.
    fn read(directory: &Path) -> Self {
        let mut own_files = BTreeSet::new();
        let mut found = Vec::new();
        let mut segments = Vec::new();

        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            segments.extend(parse_segment_name(&name));

            let Some(attempt) = parse_output_name(&name) else { continue };
            own_files.insert(attempt);
            if let Ok(metadata) = entry.metadata() {
                let ended = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
                found.push((ended, metadata.len(), entry.path()));
            }
        }

        let mut finished = FinishedFiles::default();
        found.sort_unstable();
        for (ended, length, path) in found {
            finished.insert(&path, length, ended);
        }
        Self { own_files, finished, segments: Segments::load(directory, segments) }
    }

    /// The size of the output of the attempts that have ended.
    fn bytes(&self) -> u64 {
        self.finished.bytes + self.segments.bytes()
    }

    fn delete_file(&mut self, path: &Path) {
        self.finished.remove(path);
        if let Some(attempt) = attempt_of(path) {
            self.own_files.remove(&attempt);
        }
        let _ = fs::remove_file(path); // it may not have been created
    }

    /// Deletes the oldest file or segment, if output has more than its share of what `volume` lacks.
    /// Returns the number of its outputs.
    fn delete_oldest(&mut self, volume: &Volume) -> Option<u64> {
        let files = (self.finished.by_age.len() + self.segments.files()) as u64;
        let is_over_share = self.bytes() > volume.size / KEPT_DIVISOR
            || volume.lacks_inodes() && files > volume.inodes / KEPT_DIVISOR;
        if !is_over_share {
            return None;
        }

        let segment = self.segments.oldest();
        let file = self.finished.by_age.values().next();
        match file.filter(|file| segment.is_none_or(|segment| file.ended < segment)) {
            Some(file) => {
                let path = file.path.clone();
                self.delete_file(&path);
                Some(1)
            }
            None => segment.map(|_| self.segments.delete_oldest()),
        }
    }
}

impl OutputSpace {
    /// `protected` are the paths that must have the room to be written once more.
    pub(crate) fn new(directory: PathBuf, protected: Vec<PathBuf>) -> Arc<Self> {
        let reserve = DiskReserve::new(directory.clone(), protected, HEADROOM_BYTES);
        Arc::new(Self { directory, reserve, ..Self::default() })
    }

    fn with_files<T>(&self, change: impl FnOnce(&mut StoredOutput) -> T) -> T {
        let mut files = lock(&self.files);
        let files = files.get_or_insert_with(|| StoredOutput::read(&self.directory));

        let result = change(files);
        self.bytes.store(files.bytes(), Ordering::Relaxed);
        result
    }

    /// Reads what earlier processes have left. In an upgrade, that may have grown since a first read.
    pub(super) fn measure(&self) {
        *lock(&self.files) = None;
        self.with_files(|files| files.segments.reclaim_all());
    }

    /// The size of the output of the attempts that have ended. Does not block.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The number of outputs that were deleted or truncated for lack of room. Does not block.
    pub(crate) fn lost_outputs(&self) -> u64 {
        self.lost_outputs.load(Ordering::Relaxed)
    }

    pub(super) fn count_loss(&self) {
        self.lost_outputs.fetch_add(1, Ordering::Relaxed);
    }

    /// Notes the size of an attempt's output, with Boyer and Moore's majority vote. Does not block.
    pub(super) fn count_writer(&self, job: &JobName, bytes: u64) {
        let mut writer = lock(&self.main_writer);

        match &mut *writer {
            // Output that is deleted by now must not keep a job in the lead.
            Some((main, lead)) if main == job => *lead = (*lead).min(self.bytes()) + bytes,
            Some((_, lead)) if *lead >= bytes => *lead -= bytes,
            _ => *writer = Some((job.clone(), bytes)),
        }
    }

    /// The job that has written most of the recent output. Does not block.
    pub(crate) fn main_writer(&self) -> Option<JobName> {
        lock(&self.main_writer).as_ref().map(|(job, _)| job.clone())
    }

    /// Notes that an attempt is about to write this file, which must not be deleted meanwhile.
    pub(super) fn begin(&self, path: &Path) {
        self.with_files(|files| {
            files.finished.remove(path);
            if let Some((run, attempt)) = attempt_of(path) {
                // A recovered cluster uses the numbers of runs again.
                if !files.own_files.insert((run, attempt)) {
                    let _ = fs::remove_file(path);
                }
                files.segments.discard(run, attempt..=attempt);
            }
        });
        self.make_room(0);
    }

    /// Notes that an attempt has ended, so that its file may be deleted. With its `content`, the file
    /// moves into a segment. Returns whether the file stays, which the caller must then have created.
    pub(super) fn finish(&self, path: &Path, length: u64, content: Option<&[u8]>) -> bool {
        let Some((run, attempt)) = attempt_of(path) else { return true };

        self.with_files(|files| {
            let is_discarded = !files.own_files.contains(&(run, attempt));
            let mut append = |content| files.segments.append(run, attempt, content).is_ok();
            let stays = !is_discarded && !content.is_some_and(|it| it.is_empty() || append(it));

            if stays {
                files.finished.insert(path, length, SystemTime::now());
            } else {
                files.delete_file(path);
            }
            stays
        })
    }

    /// Deletes the output of a run's attempts, up to `last_attempt`.
    pub(super) fn discard(&self, run: RunId, last_attempt: u32) {
        self.with_files(|files| {
            let own = files.own_files.range((run, 0)..=(run, last_attempt));
            for (run, attempt) in Vec::from_iter(own.copied()) {
                files.delete_file(&output_path(&self.directory, run, attempt));
            }
            files.segments.discard(run, 0..=last_attempt);
        });
    }

    /// The runs that have output, in order.
    pub(super) fn runs(&self) -> Vec<RunId> {
        let mut runs: Vec<RunId> = self.with_files(|files| {
            files.own_files.iter().map(|(run, _)| *run).chain(files.segments.runs()).collect()
        });
        runs.sort_unstable();
        runs.dedup();
        runs
    }

    /// Reads a chunk of an attempt's output. Empty if there is no output or no more data.
    pub(crate) fn read(&self, wanted: OutputRequest) -> io::Result<Vec<u8>> {
        let OutputRequest { run, attempt, from } = wanted;

        // The file first, since it is deleted only once a segment has its content.
        let mut file = match File::open(output_path(&self.directory, run, attempt)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut output = self.with_files(|files| files.segments.read(run, attempt))?;
                output.drain(..from.min(output.len() as u64) as usize);
                return Ok(output);
            }
            file => file?,
        };

        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(PART).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Like [`Self::read`], on another thread, since that may wait for the rewrite of a segment.
    pub(crate) async fn read_async(self: &Arc<Self>, wanted: OutputRequest) -> io::Result<Vec<u8>> {
        let space = self.clone();
        tokio::task::spawn_blocking(move || space.read(wanted)).await?
    }

    /// Deletes old output if necessary. Returns whether `bytes` more may be written.
    pub(super) fn make_room(&self, bytes: u64) -> bool {
        // If the disk cannot be measured, the write tells whether it has room.
        self.make_room_on(|| self.reserve.volume().ok().flatten(), bytes)
    }

    fn make_room_on(&self, measure: impl Fn() -> Option<Volume>, bytes: u64) -> bool {
        // Some file systems show freed space only later.
        let mut freed = 0;

        while let Some(volume) = measure().filter(|volume| !volume.has_room_for(bytes)) {
            if freed > bytes && !volume.lacks_inodes() {
                break;
            }

            self.warn(&volume);
            let before = self.bytes();
            let Some(lost) = self.with_files(|files| files.delete_oldest(&volume)) else {
                return false;
            };
            freed += before.saturating_sub(self.bytes());
            self.lost_outputs.fetch_add(lost, Ordering::Relaxed);
        }
        true
    }

    fn warn(&self, volume: &Volume) {
        let mut last = lock(&self.last_warning);

        if last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(
                directory = %self.directory.display(),
                free_bytes = volume.available,
                reserved_bytes = volume.reserve,
                free_inodes = volume.free_inodes,
                "the disk is nearly full: old output of jobs is deleted, or new output truncated"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 2 * BLOCK_BYTES;

    /// A directory with the output of eight attempts, of which the last is running.
    fn space(name: &str) -> Arc<OutputSpace> {
        let dir = std::env::temp_dir().join(format!("corelane-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).unwrap();
        let space = OutputSpace::new(dir.clone(), Vec::new());

        // The numbers of the runs say nothing about the age of their output.
        for run in (1..=8).rev() {
            let path = dir.join(format!("{run}.1"));
            space.begin(&path);
            fs::write(&path, [0; FILE_BYTES as usize]).unwrap();
            if run > 1 {
                space.finish(&path, FILE_BYTES, None);
            }
        }
        space
    }

    fn runs(space: &OutputSpace) -> Vec<u64> {
        (1..=8).filter(|run| space.directory.join(format!("{run}.1")).exists()).collect()
    }

    #[test]
    fn the_oldest_output_makes_room_down_to_its_share() {
        let space = space("output-bytes");
        // Output may keep two files, and there is room for `capacity` of them.
        let volume = |capacity: u64| {
            let size = 2 * FILE_BYTES * KEPT_DIVISOR;
            let available = size - runs(&space).len() as u64 * FILE_BYTES;
            let reserve = size - capacity * FILE_BYTES;
            Some(Volume { size, available, reserve, inodes: 0, free_inodes: 0 })
        };

        assert!(space.make_room_on(|| volume(9), FILE_BYTES));
        assert_eq!(runs(&space).len(), 8);

        assert!(space.make_room_on(|| volume(7), FILE_BYTES));
        assert_eq!(runs(&space), [1, 2, 3, 4, 5, 6]);

        assert!(!space.make_room_on(|| volume(0), 100 * FILE_BYTES));
        assert_eq!(runs(&space), [1, 2, 3]);
        fs::remove_dir_all(&space.directory).unwrap();
    }

    #[test]
    fn appended_output_counts_and_the_oldest_goes_first() {
        let space = space("output-appended");
        let content = [1; 60_000];
        for run in 11..=30 {
            let path = space.directory.join(format!("{run}.1"));
            space.begin(&path);
            space.finish(&path, content.len() as u64, Some(&content));
        }
        assert!(space.bytes() > 20 * 60_000);

        let volume = || {
            let available = 1_000_000_u64.saturating_sub(space.bytes());
            Some(Volume { size: 1_000_000, available, reserve: 0, inodes: 0, free_inodes: 0 })
        };
        assert!(space.make_room_on(volume, 200_000));

        // Run 1 has not ended, and five outputs fill a segment.
        let kept: Vec<u64> = space.runs().iter().map(|run| run.0).collect();
        assert_eq!(kept, Vec::from_iter([1].into_iter().chain(16..=30)));
        assert_eq!(space.lost_outputs(), 7 + 5);

        let end = space.read(OutputRequest { run: RunId(30), attempt: 1, from: 59_998 });
        assert_eq!(end.unwrap(), [1, 1]);
        fs::remove_dir_all(&space.directory).unwrap();
    }

    #[test]
    fn the_files_of_an_earlier_process_make_room_for_inodes() {
        let space = OutputSpace::new(space("output-inodes").directory.clone(), Vec::new());
        let volume = || {
            let free_inodes = 13 - runs(&space).len() as u64;
            Some(Volume { size: 1 << 30, available: 1 << 30, reserve: 0, inodes: 32, free_inodes })
        };

        assert!(space.make_room_on(volume, 0));
        assert_eq!(runs(&space).len(), 5);
        fs::remove_dir_all(&space.directory).unwrap();
    }
}
