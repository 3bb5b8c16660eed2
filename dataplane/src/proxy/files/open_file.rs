//! A large file that is being served. A shard reads only the parts that are in the page cache.

use std::fs::{File, Metadata};
use std::io::IoSliceMut;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{AtFlags, StatxFlags, fstatfs, statx};
use rustix::io::{ReadWriteFlags, preadv2};

use crate::proxy::error::ProxyError;

/// An open static file. Its content stays readable even if its path is replaced.
#[derive(Debug)]
pub(in crate::proxy) struct OpenFile {
    file: File,
    pub(super) version: Version,
    /// Whether the file is on a tmpfs, which has no disk and may not support `RWF_NOWAIT`.
    is_in_memory: bool,
}

/// Identifies the content of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Version {
    inode: (u64, u64),
    len: u64,
    modified: (i64, i64),
}

impl OpenFile {
    pub(super) fn new(file: File, metadata: &Metadata) -> Self {
        let version = Version {
            inode: (metadata.dev(), metadata.ino()),
            len: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        };
        let is_in_memory = fstatfs(&file).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC);
        Self { file, version, is_in_memory }
    }

    pub(in crate::proxy) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Reads from the page cache without blocking. Returns `None` if a file thread must do the
    /// read.
    pub(in crate::proxy) fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> Option<usize> {
        let flags =
            if self.is_in_memory { ReadWriteFlags::empty() } else { ReadWriteFlags::NOWAIT };
        preadv2(&self.file, &mut [IoSliceMut::new(buffer)], offset, flags).ok().filter(|n| *n > 0)
    }

    /// Whether `len` bytes are probably in the page cache. Pages are read ahead and evicted in
    /// order, so the first and the last one stand for those between them.
    pub(in crate::proxy) fn is_cached(&self, offset: u64, len: usize) -> bool {
        let has = |offset| self.read_cached(offset, &mut [0]).is_some();
        self.is_in_memory || has(offset) && has(offset + len as u64 - 1)
    }

    /// Whether the file has been written to since it was opened. Does no disk or network I/O.
    pub(in crate::proxy) fn is_modified(&self) -> bool {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        statx(&self.file, c"", flags, StatxFlags::SIZE | StatxFlags::MTIME).is_ok_and(|now| {
            let modified = (now.stx_mtime.tv_sec, i64::from(now.stx_mtime.tv_nsec));
            (now.stx_size, modified) != (self.version.len, self.version.modified)
        })
    }

    /// Reads exactly `len` bytes, and waits for the disk if necessary.
    pub(super) fn read_blocking(&self, offset: u64, len: usize) -> Result<Vec<u8>, ProxyError> {
        let mut bytes = vec![0; len];
        self.file.read_exact_at(&mut bytes, offset).map_err(|_| ProxyError::FileChanged)?;
        Ok(bytes)
    }
}
