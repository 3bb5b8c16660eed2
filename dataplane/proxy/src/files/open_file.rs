//! A large file that is being served. A shard reads only the parts that are in the page cache.

use std::fs::{File, Metadata};
use std::hash::{DefaultHasher, Hasher};
use std::io::IoSliceMut;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{AtFlags, FileType, StatxFlags, StatxTimestamp, fstatfs, makedev, statx};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use zlib_rs::crc32::crc32;

use super::changes::Watch;
use super::page_cache;
use crate::error::ProxyError;

/// Number of blocks of a file that are hashed to detect that it was overwritten.
const SAMPLES: u64 = 8;
const SAMPLE_BYTES: usize = 4 << 10;
/// Bytes that are read at a time for a checksum.
const CHECKSUM_BLOCK_BYTES: usize = 64 << 10;

/// An open static file. Its content stays readable even if its path is replaced.
#[derive(Debug)]
pub(crate) struct OpenFile {
    file: File,
    pub(super) version: Version,
    /// A hash of sampled blocks of the content, which distinguishes an overwrite from an append or
    /// a rename.
    fingerprint: Option<u64>,
    watch: Option<Watch>,
    /// The CRC-32 of the whole content, which takes the place of `fingerprint` and `watch`.
    checksum: Option<u32>,
    file_system: FileSystem,
}

/// The kind of a file system, by the ways in which it can block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileSystem {
    /// A tmpfs, which has no disk and may not support `RWF_NOWAIT`.
    Memory,
    /// It opens a cached path without waiting, and supports `RWF_NOWAIT`.
    LocalDisk,
    /// Any other, such as NFS, FUSE or an overlay.
    Other,
}

/// Identifies one version of a file by its inode, size and timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Version {
    inode: (u64, u64),
    pub(super) is_directory: bool,
    pub(super) len: u64,
    pub(super) modified: (i64, i64),
    /// The inode's change time, which a program cannot set back.
    pub(super) changed: (i64, i64),
}

impl FileSystem {
    pub(super) fn of(file: &File) -> Self {
        match fstatfs(file).map(|it| it.f_type) {
            Ok(libc::TMPFS_MAGIC) => Self::Memory,
            Ok(
                libc::EXT4_SUPER_MAGIC
                | libc::XFS_SUPER_MAGIC
                | libc::BTRFS_SUPER_MAGIC
                | libc::F2FS_SUPER_MAGIC,
            ) => Self::LocalDisk,
            _ => Self::Other,
        }
    }
}

impl Version {
    pub(super) fn of(metadata: &Metadata) -> Self {
        Self {
            inode: (metadata.dev(), metadata.ino()),
            is_directory: metadata.is_dir(),
            len: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    /// The version of an open file as the kernel has it cached, without disk or network I/O.
    pub(super) fn cached(file: impl AsFd) -> Result<Self, Errno> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat = statx(file, c"", flags, StatxFlags::BASIC_STATS)?;

        let time = |it: StatxTimestamp| (it.tv_sec, i64::from(it.tv_nsec));
        Ok(Self {
            inode: (makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino),
            is_directory: FileType::from_raw_mode(stat.stx_mode.into()).is_dir(),
            len: stat.stx_size,
            modified: time(stat.stx_mtime),
            changed: time(stat.stx_ctime),
        })
    }

    /// Whether both are versions of one inode. A new directory can get the number of a removed file.
    pub(super) fn is_same_inode(self, other: Self) -> bool {
        self.inode == other.inode && self.is_directory == other.is_directory
    }
}

impl OpenFile {
    pub(super) fn new(file: File, version: Version, file_system: FileSystem) -> Self {
        let mut open = Self {
            fingerprint: fingerprint(&file, version.len),
            watch: Watch::new(&file),
            checksum: None,
            file,
            version,
            file_system,
        };
        // The watch has missed a write since `version`.
        if open.is_modified() {
            open.watch = None;
        }
        open
    }

    /// Wraps a file whose checksum is known. Unlike [`Self::new`], this makes no system call.
    pub(super) fn with_checksum(
        file: File,
        version: Version,
        checksum: u32,
        file_system: FileSystem,
    ) -> Self {
        Self {
            file,
            version,
            fingerprint: None,
            watch: None,
            checksum: Some(checksum),
            file_system,
        }
    }

    /// Wraps a file that no other program can change.
    pub(crate) fn nameless(file: File) -> std::io::Result<Self> {
        Ok(Self {
            version: Version::of(&file.metadata()?),
            fingerprint: None,
            watch: None,
            checksum: None,
            file_system: FileSystem::of(&file),
            file,
        })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Reads from the page cache without blocking. Returns `None` if a file thread must do the
    /// read.
    pub(crate) fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> Option<usize> {
        read_cached(&self.file, self.file_system, offset, buffer).filter(|len| *len > 0)
    }

    /// Whether `len` bytes at `offset` are in the page cache. Where the kernel does not tell, samples
    /// decide, since pages are read ahead and evicted in order.
    pub(crate) fn is_cached(&self, offset: u64, len: usize) -> bool {
        let bytes = offset..offset + len as u64;
        let is_readable = |offset| self.read_cached(offset, &mut [0]).is_some();

        let has_all_pages = match self.file_system {
            FileSystem::Memory => return true,
            FileSystem::LocalDisk => page_cache::has_all_pages(&self.file, bytes.clone()),
            // The pages of an overlay's file belong to the file below it.
            FileSystem::Other => None,
        };

        // The last page shows whether the disk is still reading the range.
        has_all_pages.unwrap_or_else(|| page_cache::probes(bytes.clone()).all(is_readable))
            && is_readable(bytes.end - 1)
    }

    /// Whether the file or its inode has changed since it was opened. If so, the response's last
    /// chunk must be read on a file thread, which checks whether the content was overwritten. Does
    /// no disk or network I/O.
    pub(crate) fn is_modified(&self) -> bool {
        self.current_version() != self.version
    }

    fn current_version(&self) -> Version {
        match Version::cached(&self.file) {
            // An overlay can give a file another inode number when it copies the file up.
            Ok(now) => Version { inode: self.version.inode, ..now },
            // Older container profiles forbid `statx`.
            Err(_) => self.file.metadata().map_or(self.version, |now| Version::of(&now)),
        }
    }

    /// Whether the bytes that the file had when it was opened are still the same.
    fn is_intact(&self) -> bool {
        let (old, new) = (self.version, self.current_version());
        if self.checksum.is_some() {
            return new == old || checksum(&self.file, old.len) == self.checksum;
        }

        // A write that keeps the size may lie between the samples.
        let is_touched = || self.watch.as_ref().is_some_and(Watch::is_only_touched);
        let may_be_intact = new.len > old.len
            || new.len == old.len && (new.modified == old.modified || is_touched());
        new == old || may_be_intact && fingerprint(&self.file, old.len) == self.fingerprint
    }

    /// Reads exactly `len` bytes, and waits for the disk if necessary. Fails if the file has been
    /// overwritten.
    pub(super) fn read_blocking(&self, offset: u64, len: usize) -> Result<Vec<u8>, ProxyError> {
        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, offset).map_err(|_| ProxyError::FileChanged)?;
        if self.is_intact() { Ok(bytes) } else { Err(ProxyError::FileChanged) }
    }
}

/// Reads the bytes at `offset` as far as they are in the page cache.
pub(super) fn read_cached(
    file: &File,
    file_system: FileSystem,
    offset: u64,
    buffer: &mut [u8],
) -> Option<usize> {
    let flags = match file_system {
        FileSystem::Memory => ReadWriteFlags::empty(),
        _ => ReadWriteFlags::NOWAIT,
    };
    preadv2(file, &mut [IoSliceMut::new(buffer)], offset, flags).ok()
}

/// The CRC-32 of the first `len` bytes. It waits for the disk if necessary.
pub(super) fn checksum(file: &File, len: u64) -> Option<u32> {
    let mut block = vec![0; CHECKSUM_BLOCK_BYTES];

    (0..len).step_by(CHECKSUM_BLOCK_BYTES).try_fold(0, |checksum, offset| {
        let block = &mut block[..(len - offset).min(CHECKSUM_BLOCK_BYTES as u64) as usize];
        file.read_exact_at(block, offset).ok()?;
        Some(crc32(checksum, block))
    })
}

/// Hashes evenly spaced blocks of the first `len` bytes, including the first and the last one.
fn fingerprint(file: &File, len: u64) -> Option<u64> {
    let (mut hasher, mut block) = (DefaultHasher::new(), [0; SAMPLE_BYTES]);
    let last = len.checked_sub(SAMPLE_BYTES as u64)?;
    for n in 0..SAMPLES {
        file.read_exact_at(&mut block, last - last / (SAMPLES - 1) * n).ok()?;
        hasher.write(&block);
    }
    Some(hasher.finish())
}
