//! A disk that stops a process between any two of its operations.
//!
//! The journal writer, the snapshot taker and recovery each perform several operations in one step.
//! Without this, no crash could fall between a write and its sync, or between a rename and its sync.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use dataplane::storage::disk::{Aligned, Disk, DiskFile};
use dataplane::storage::sim::{SimDisk, SimFile};

/// One process's access to a [`SimDisk`].
#[derive(Clone)]
pub struct CrashingDisk {
    disk: SimDisk,
    /// The number of changes that still succeed. Negative after the crash.
    changes_left: Arc<AtomicI64>,
}

pub struct CrashingFile(SimFile, CrashingDisk);

impl CrashingDisk {
    pub fn new(disk: SimDisk) -> Self {
        Self { disk, changes_left: Arc::new(AtomicI64::new(i64::MAX)) }
    }

    /// Lets `changes` more changes succeed, and none after them.
    pub fn crash_after(&self, changes: usize) {
        self.changes_left.store(changes as i64, Ordering::Relaxed);
    }

    /// Whether a change has failed. The process must then take no further step.
    pub fn has_crashed(&self) -> bool {
        self.changes_left.load(Ordering::Relaxed) < 0
    }

    fn change<T>(&self, perform: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.changes_left.fetch_sub(1, Ordering::Relaxed);
        if self.has_crashed() {
            Err(io::Error::other("the process has crashed"))
        } else {
            perform()
        }
    }
}

impl Disk for CrashingDisk {
    type File = CrashingFile;

    fn create(&self, path: &Path) -> io::Result<CrashingFile> {
        Ok(CrashingFile(self.change(|| self.disk.create(path))?, self.clone()))
    }

    fn open(&self, path: &Path) -> io::Result<CrashingFile> {
        Ok(CrashingFile(self.disk.open(path)?, self.clone()))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|| self.disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(|| self.disk.remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.change(|| self.disk.sync_dir(dir))
    }
}

impl DiskFile for CrashingFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, buffer: &mut Aligned, from: usize, at: u64) -> io::Result<usize> {
        self.0.read_at(buffer, from, at)
    }

    fn write_at(&self, buffer: &Aligned, from: usize, len: usize, at: u64) -> io::Result<usize> {
        self.1.change(|| self.0.write_at(buffer, from, len, at))
    }

    fn sync(&self) -> io::Result<()> {
        self.1.change(|| self.0.sync())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.1.change(|| self.0.allocate(len))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.1.change(|| self.0.truncate(len))
    }
}
