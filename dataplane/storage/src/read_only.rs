//! Access to the files of a stopped node that opens nothing for writing.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use atomic_file::readable::read_blocks;
use store::journal::NodeId;

use super::disk::{Aligned, Disk, DiskFile, RealDisk};
use super::headers;

/// The ID of a data directory whose identity file is lost, from the newest readable file header.
pub fn owner(root: &Path) -> Option<NodeId> {
    headers::owner(&ReadOnlyDisk::default(), root)
}

/// The real disk without any way to change it. A missing folder counts as empty.
///
/// Bad blocks read as zeros, and a file with a bad inode as empty. Recovery then skips them like other
/// damage, and [`Self::failures`] names their files.
#[derive(Clone, Debug, Default)]
pub struct ReadOnlyDisk {
    /// The first error of each file.
    failures: Arc<Mutex<BTreeMap<PathBuf, io::Error>>>,
}

impl ReadOnlyDisk {
    /// One line for each file that had an I/O error.
    pub fn failures(&self) -> Vec<String> {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.iter().map(|(path, error)| format!("{}: {error}", path.display())).collect()
    }

    /// Adds a file to [`Self::failures`].
    pub fn record_failure(&self, path: &Path, error: io::Error) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.entry(path.to_owned()).or_insert(error);
    }
}

/// Whether the device or the file system is damaged. ext4 and XFS report that with the last two codes.
pub fn is_media_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
}

/// A file of a [`ReadOnlyDisk`].
#[derive(Debug)]
pub struct ReadOnlyFile {
    disk: ReadOnlyDisk,
    path: PathBuf,
    /// `None` if a media error has prevented opening it.
    file: Option<File>,
}

impl DiskFile for ReadOnlyFile {
    fn size(&self) -> io::Result<u64> {
        self.file.as_ref().map_or(Ok(0), DiskFile::size)
    }

    fn read_at(&self, buffer: &mut Aligned, from: usize, at: u64) -> io::Result<usize> {
        let Some(file) = &self.file else { return Ok(0) };
        match DiskFile::read_at(file, buffer, from, at) {
            Err(error) if is_media_error(&error) => {}
            result => return result,
        }

        let len = file.size()?.saturating_sub(at).min((buffer.len() - from) as u64) as usize;
        let read_block = |block: &mut [u8], offset| file.read_exact_at(block, at + offset);

        if let Some(error) = read_blocks(&mut buffer[from..from + len], read_block) {
            self.disk.record_failure(&self.path, error);
        }
        Ok(len)
    }

    fn write_at(&self, _: &Aligned, _: usize, _: usize, _: u64) -> io::Result<usize> {
        read_only()
    }

    fn sync(&self) -> io::Result<()> {
        read_only()
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        read_only()
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    type File = ReadOnlyFile;

    fn create(&self, _: &Path) -> io::Result<ReadOnlyFile> {
        read_only()
    }

    fn open(&self, path: &Path) -> io::Result<ReadOnlyFile> {
        let file = match File::open(path) {
            Err(error) if is_media_error(&error) => {
                self.record_failure(path, error);
                None
            }
            opened => Some(opened?),
        };
        Ok(ReadOnlyFile { disk: self.clone(), path: path.to_owned(), file })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match RealDisk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only()
    }
}
