//! The file system interface of storage: block-aligned direct I/O and durable syncs.
//!
//! Tests replace the real disk with a simulated one (`sim`). A failed sync is never retried,
//! because the file's contents are unknown afterwards.

#![forbid(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_getfl, fcntl_setfl};
use store::journal::BLOCK_BYTES;

/// Number of reads in a row that may bring no new bytes before the end of a file.
const MAX_EMPTY_READS: u32 = 3;

/// A file system: the real one, or a simulation.
pub trait Disk: Clone + Send + 'static {
    /// An open file.
    type File: DiskFile;

    /// Creates or truncates a file, and opens it for reading and writing.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn create(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn open(&self, path: &Path) -> io::Result<Self::File>;

    /// Returns the sorted names of the files in a directory.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Renames a file, replacing `to` if it exists.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Syncs a directory, making its entries durable.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Opens a directory for an [`OpenDirectory`], if this is a real file system.
    fn open_dir(&self, _dir: &Path) -> Option<File> {
        None
    }

    /// The bytes that are still available to the files in a directory, if that is known.
    fn available_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }

    /// The size of the file system that has a directory, if that is known.
    fn total_bytes(&self, _dir: &Path) -> Option<u64> {
        None
    }
}

/// An open file. Offsets and lengths must be multiples of the block size.
pub trait DiskFile: Send + Sync + 'static {
    /// Returns the file size in bytes.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn size(&self) -> io::Result<u64>;

    /// Reads into `buffer[from..]` at offset `at`, and returns the number of bytes read. Like
    /// `pread`, it may stop before the end of the file: use [`Self::read_all_at`].
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn read_at(&self, buffer: &mut Aligned, from: usize, at: u64) -> io::Result<usize>;

    /// Writes up to `len` bytes of `buffer[from..]` at offset `at`, and returns the number written.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn write_at(&self, buffer: &Aligned, from: usize, len: usize, at: u64) -> io::Result<usize>;

    /// Makes all earlier writes durable (`fdatasync`).
    ///
    /// # Errors
    /// Returns the I/O error. Writes since the last sync may then be lost.
    fn sync(&self) -> io::Result<()>;

    /// Truncates the file to `len` bytes.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn truncate(&self, len: u64) -> io::Result<()>;

    /// Extends an empty file to `len` bytes that read as zeroes, and reserves their space without
    /// writing them.
    ///
    /// # Errors
    /// Fails if the disk is full, or the file system cannot do that.
    fn allocate(&self, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Chooses between the page cache and direct I/O, with which a file is opened.
    fn set_cached(&self, _is_cached: bool) {}

    /// Frees the page cache of the first `len` bytes, which are durable.
    fn release_cache(&self, _len: u64) {}

    /// Fills a buffer from offset `at`, as far as the file reaches, and returns the number of bytes
    /// read. The end is taken from the file's size, never from a short read.
    ///
    /// # Errors
    /// Returns the I/O error, or `UnexpectedEof` if reads keep ending before the file does.
    fn read_all_at(&self, buffer: &mut Aligned, at: u64) -> io::Result<usize> {
        let len = self.size()?.saturating_sub(at).min(buffer.len() as u64) as usize;
        let (mut done, mut empty_reads) = (0, 0);
        while done < len {
            // Direct I/O must resume at a block boundary.
            let from = done / BLOCK_BYTES * BLOCK_BYTES;
            match self.read_at(buffer, from, at + from as u64) {
                Ok(n) if from + n > done => (done, empty_reads) = (from + n, 0),
                Ok(_) if empty_reads < MAX_EMPTY_READS => empty_reads += 1,
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(len)
    }

    /// Writes all of the first `len` bytes of a buffer.
    ///
    /// # Errors
    /// Returns the I/O error. Part of the buffer may have been written.
    fn write_all_at(&self, buffer: &Aligned, len: usize, at: u64) -> io::Result<()> {
        let (mut done, mut stuck) = (0, 0);
        while done < len {
            match self.write_at(buffer, done, len - done, at + done as u64) {
                Ok(n) if done + n == len => return Ok(()),
                // Direct I/O must resume at a block boundary. After a write of less than a block,
                // the retry usually reports the real error.
                Ok(n) if n < BLOCK_BYTES && stuck > 0 => {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                Ok(n) => {
                    done += n / BLOCK_BYTES * BLOCK_BYTES;
                    stuck = usize::from(n < BLOCK_BYTES);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A directory that stays open, so that it can be synced while the process has no free descriptor.
#[derive(Clone)]
pub(super) struct OpenDirectory<D> {
    disk: D,
    path: PathBuf,
    file: Option<Arc<File>>,
}

impl<D: Disk> OpenDirectory<D> {
    pub(super) fn new(disk: D, path: PathBuf) -> Self {
        let file = disk.open_dir(&path).map(Arc::new);
        Self { disk, path, file }
    }

    /// Makes the directory's entries durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        match &self.file {
            Some(file) => file.sync_all(),
            None => self.disk.sync_dir(&self.path),
        }
    }
}

/// Whether an operation has failed for lack of descriptors, threads or kernel memory. That says
/// nothing about the disk, and passes.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EAGAIN))
}

/// A fixed-size, block-aligned buffer, as direct I/O requires.
pub struct Aligned {
    bytes: Vec<u8>,
    start: usize,
    len: usize,
}

impl Aligned {
    /// Allocates `len` zero bytes.
    pub fn new(len: usize) -> Self {
        let bytes = vec![0; len + BLOCK_BYTES];
        let start = bytes.as_ptr().align_offset(BLOCK_BYTES);
        Self { bytes, start, len }
    }
}

impl Deref for Aligned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..self.start + self.len]
    }
}

impl DerefMut for Aligned {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..self.start + self.len]
    }
}

impl std::fmt::Debug for Aligned {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Aligned({} bytes)", self.len)
    }
}

/// The real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl RealDisk {
    fn open_with(path: &Path, options: &OpenOptions) -> io::Result<File> {
        let direct = options.clone().custom_flags(libc::O_DIRECT).open(path);
        match direct {
            // Some file systems do not support direct I/O: fall back to the page cache.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => options.open(path),
            opened => opened,
        }
    }
}

impl Disk for RealDisk {
    type File = File;

    fn create(&self, path: &Path) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        Self::open_with(path, &options)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        Self::open_with(path, OpenOptions::new().read(true).write(true))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
        let mut names = names
            .map(|name| name.map(|name| name.to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        Ok(names)
    }

    fn available_bytes(&self, dir: &Path) -> Option<u64> {
        // Some network and FUSE file systems report no sizes.
        let volume = rustix::fs::statvfs(dir).ok().filter(|it| it.f_blocks > 0)?;
        Some(volume.f_bavail.saturating_mul(volume.f_frsize))
    }

    fn total_bytes(&self, dir: &Path) -> Option<u64> {
        let volume = rustix::fs::statvfs(dir).ok().filter(|it| it.f_blocks > 0)?;
        Some(volume.f_blocks.saturating_mul(volume.f_frsize))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn open_dir(&self, dir: &Path) -> Option<File> {
        File::open(dir).ok()
    }
}

impl DiskFile for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut Aligned, from: usize, at: u64) -> io::Result<usize> {
        FileExt::read_at(self, &mut buffer[from..], at)
    }

    fn write_at(&self, buffer: &Aligned, from: usize, len: usize, at: u64) -> io::Result<usize> {
        let written = FileExt::write_at(self, &buffer[from..from + len], at)?;

        atomic_file::writeback::throttle(self, written);
        Ok(written)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        Ok(fallocate(self, FallocateFlags::empty(), 0, len)?)
    }

    fn set_cached(&self, is_cached: bool) {
        // Fails on a file system without direct I/O, where the file is always cached.
        let _ = fcntl_getfl(self).and_then(|mut flags| {
            flags.set(OFlags::DIRECT, !is_cached);
            fcntl_setfl(self, flags)
        });
    }

    fn release_cache(&self, len: u64) {
        // After an error the kernel frees the pages when it needs them.
        let _ = fadvise(self, 0, NonZeroU64::new(len), Advice::DontNeed);
    }
}

/// Writes a small file atomically and durably: write, sync, rename.
///
/// # Errors
/// Returns the I/O error. The file is never left partly written.
pub(super) fn write_atomic<D: Disk>(disk: &D, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut block = Aligned::new(content.len().next_multiple_of(BLOCK_BYTES));
    block[..content.len()].copy_from_slice(content);
    let new = unfinished(path);
    let file = disk.create(&new)?;
    file.write_all_at(&block, block.len(), 0)?;
    file.sync()?;
    disk.rename(&new, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// The temporary name of a file that is being written.
pub(super) fn unfinished(path: &Path) -> PathBuf {
    path.with_extension("new")
}
