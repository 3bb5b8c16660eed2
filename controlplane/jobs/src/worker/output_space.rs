//! Keeps the output of jobs from filling the disk that the node's own data needs.
//!
//! At the disk's reserve, the oldest output is deleted until only a sixteenth of the volume is left
//! of it. After that, new output is truncated. All methods block.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use documents::schedule::JobName;
use host_info::disk_reserve::{DiskReserve, HEADROOM_BYTES, Volume};

use super::parse_output_name;
use crate::job_state::lock;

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
    files: Mutex<Option<FinishedFiles>>,
    last_warning: Mutex<Option<Instant>>,
    /// The size of `files`, for readers that must not wait for the disk.
    bytes: AtomicU64,
    lost_outputs: AtomicU64,
    /// The job that has written most of the recent output, and its lead over all others in bytes.
    main_writer: Mutex<Option<(JobName, u64)>>,
}

/// The output files of the attempts that have ended.
#[derive(Debug, Default)]
struct FinishedFiles {
    /// Each file and its size, by a number that grows with the time of its end.
    by_age: BTreeMap<u64, (Arc<Path>, u64)>,
    numbers: HashMap<Arc<Path>, u64>,
    bytes: u64,
}

impl FinishedFiles {
    /// Lists what earlier processes have left.
    fn read(directory: &Path) -> Self {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let outputs = entries.filter(|entry| parse_output_name(&entry.file_name()).is_some());
        let mut found: Vec<_> = outputs.filter_map(|it| Some((it.metadata().ok()?, it))).collect();
        found.sort_by_key(|(metadata, _)| metadata.modified().ok());

        let mut files = Self::default();
        for (metadata, entry) in found {
            files.insert(&entry.path(), metadata.len());
        }
        files
    }

    fn insert(&mut self, path: &Path, length: u64) {
        self.remove(path);

        let number = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        let bytes = length.next_multiple_of(BLOCK_BYTES);
        let path = Arc::<Path>::from(path);
        self.numbers.insert(path.clone(), number);
        self.by_age.insert(number, (path, bytes));
        self.bytes += bytes;
    }

    fn remove(&mut self, path: &Path) {
        let removed = self.numbers.remove(path).and_then(|number| self.by_age.remove(&number));
        self.bytes -= removed.map_or(0, |(_, bytes)| bytes);
    }

    /// The oldest file, if output has more than its share of what `volume` lacks.
    fn next_to_delete(&self, volume: &Volume) -> Option<Arc<Path>> {
        let is_over_share = self.bytes > volume.size / KEPT_DIVISOR
            || volume.lacks_inodes() && self.by_age.len() as u64 > volume.inodes / KEPT_DIVISOR;
        let (_, (oldest, _)) = self.by_age.first_key_value()?;

        is_over_share.then(|| oldest.clone())
    }
}

impl OutputSpace {
    /// `protected` are the paths that must have the room to be written once more.
    pub(crate) fn new(directory: PathBuf, protected: Vec<PathBuf>) -> Arc<Self> {
        let reserve = DiskReserve::new(directory.clone(), protected, HEADROOM_BYTES);
        Arc::new(Self { directory, reserve, ..Self::default() })
    }

    fn with_files<T>(&self, change: impl FnOnce(&mut FinishedFiles) -> T) -> T {
        let mut files = lock(&self.files);
        let files = files.get_or_insert_with(|| FinishedFiles::read(&self.directory));

        let result = change(files);
        self.bytes.store(files.bytes, Ordering::Relaxed);
        result
    }

    /// Reads the sizes of the files that earlier processes have left.
    pub(super) fn measure(&self) {
        self.with_files(|_| ());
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
        self.with_files(|files| files.remove(path));
        self.make_room(0);
    }

    /// Notes that an attempt has ended, so that its file may be deleted.
    pub(super) fn finish(&self, path: &Path, length: u64) {
        self.with_files(|files| files.insert(path, length));
    }

    pub(super) fn delete(&self, path: &Path) {
        self.with_files(|files| files.remove(path));
        let _ = fs::remove_file(path); // it may have made room already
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
            let Some(oldest) = self.with_files(|files| files.next_to_delete(&volume)) else {
                return false;
            };
            freed += fs::metadata(&oldest).map_or(0, |metadata| metadata.len());
            self.delete(&oldest);
            self.count_loss();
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
                space.finish(&path, FILE_BYTES);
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
