//! The disk space that spooled bodies and the output of jobs leave to the node's own data.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Free space for the writes that arrive during a snapshot. With less, snapshots begin early.
pub const HEADROOM_BYTES: u64 = 768 << 20;
/// The headroom is at most this fraction of the file system's size.
const HEADROOM_DIVISOR: u64 = 4;
/// Inodes that stay free, at most the same fraction of all. The node's own data needs a few dozen.
const HEADROOM_INODES: u64 = 1_024;
/// How long the measured size of the node's own files is used.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// The reserve of the file system that has a directory.
#[derive(Debug, Default)]
pub struct DiskReserve {
    directory: PathBuf,
    /// Files and directories whose content must fit on their disk once more, as for a new snapshot.
    protected: Vec<PathBuf>,
    /// Space that stays free besides that.
    headroom_bytes: u64,
    /// The size of `protected`, and when it was measured.
    protected_bytes: Mutex<Option<(u64, Instant)>>,
}

/// The state of a file system. The sizes are bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The total size.
    pub size: u64,
    /// The free space, including the reserve.
    pub available: u64,
    /// The space that is to stay free.
    pub reserve: u64,
    /// The number of inodes; 0 if they are not limited.
    pub inodes: u64,
    /// The number of free inodes, including the reserved ones.
    pub free_inodes: u64,
}

impl Volume {
    /// Whether `bytes` more leave the reserve free.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        self.available >= self.reserve.saturating_add(bytes) && !self.lacks_inodes()
    }

    /// Whether only reserved inodes are left.
    pub fn lacks_inodes(&self) -> bool {
        self.free_inodes < HEADROOM_INODES.min(self.inodes / HEADROOM_DIVISOR)
    }
}

impl DiskReserve {
    /// Creates the reserve for the files in `directory`.
    pub fn new(directory: PathBuf, protected: Vec<PathBuf>, headroom_bytes: u64) -> Self {
        Self { directory, protected, headroom_bytes, protected_bytes: Mutex::default() }
    }

    /// Measures the file system, and blocks. `None` for the network and FUSE file systems that report
    /// no sizes.
    ///
    /// # Errors
    /// If the directory is missing.
    pub fn volume(&self) -> io::Result<Option<Volume>> {
        let stat = rustix::fs::statvfs(&self.directory)?;
        if stat.f_blocks == 0 {
            return Ok(None);
        }

        let size = stat.f_blocks.saturating_mul(stat.f_frsize);
        Ok(Some(Volume {
            size,
            available: stat.f_bavail.saturating_mul(stat.f_frsize),
            reserve: self.headroom_bytes.min(size / HEADROOM_DIVISOR) + self.protected_bytes(),
            inodes: stat.f_files,
            free_inodes: stat.f_favail,
        }))
    }

    /// The size of the protected files on this file system. A new snapshot is hardly larger than the
    /// last one and the journal since then.
    fn protected_bytes(&self) -> u64 {
        let mut measured = self.protected_bytes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((bytes, _)) = measured.filter(|(_, at)| at.elapsed() < MEASURE_INTERVAL) {
            return bytes;
        }

        let device = |path: &Path| rustix::fs::stat(path).ok().map(|stat| stat.st_dev);
        let own_device = device(&self.directory);
        let paths = self.protected.iter().filter(|path| device(path) == own_device);
        let bytes = paths.map(|path| tree_bytes(path, fs::metadata(path))).sum();

        *measured = Some((bytes, Instant::now()));
        bytes
    }
}

/// The size of a file, or of the files below a directory. Files that vanish meanwhile do not count.
fn tree_bytes(path: &Path, metadata: io::Result<fs::Metadata>) -> u64 {
    match metadata {
        Ok(metadata) if metadata.is_dir() => {
            let entries = fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| tree_bytes(&entry.path(), entry.metadata())).sum()
        }
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    }
}
