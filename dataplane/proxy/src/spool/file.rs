//! The file of a spool, and its share of the node's limits.

use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use rustix::fs::{FallocateFlags, fallocate};

use super::BodyKind;
use super::storage::{BodyStorage, SpoolLimit, WriteError};
use crate::error::ProxyError;
use crate::files::OpenFile;

/// A nameless file, which its first write creates. Dropping it frees its blocks, which can be slow,
/// so only the spool thread may drop the last reference.
#[derive(Debug)]
pub(super) struct SpoolFile {
    file: OnceLock<OpenFile>,
    storage: Arc<BodyStorage>,
    client_counter: usize,
    kind: BodyKind,
    reserved_bytes: AtomicU64,
}

/// The size of the page cache's largest folio: 2 MiB with pages of 4 KiB. A hole in a part of a folio
/// would zero bytes that a socket has yet to send.
pub(super) fn hole_alignment() -> u64 {
    const MAX_FOLIO_PAGES: u64 = 2_048;
    let page_bytes = rustix::param::page_size() as u64;

    page_bytes * (page_bytes / size_of::<u64>() as u64).min(MAX_FOLIO_PAGES)
}

impl SpoolFile {
    pub(super) fn reserve(
        storage: &Arc<BodyStorage>,
        client: IpAddr,
        kind: BodyKind,
    ) -> Result<Self, SpoolLimit> {
        let client_counter = storage.counter_of(client);
        storage.reserve_file(client_counter, kind)?;

        Ok(Self {
            file: OnceLock::new(),
            storage: storage.clone(),
            client_counter,
            kind,
            reserved_bytes: AtomicU64::new(0),
        })
    }

    /// Counts `bytes` more towards the limits of the client and the node.
    pub(super) fn grow(&self, bytes: u64) -> Result<(), SpoolLimit> {
        self.storage.reserve_bytes(self.client_counter, self.kind, bytes)?;
        self.reserved_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    pub(super) fn opened(&self) -> Option<&OpenFile> {
        self.file.get()
    }

    /// Writes `blocks` from `offset` on, and waits for the disk if necessary.
    pub(super) fn write(&self, offset: u64, blocks: &[Arc<Vec<u8>>]) -> Result<(), SpoolLimit> {
        self.try_write(offset, blocks).map_err(|error| {
            self.storage.warn(&error);
            SpoolLimit::Disk
        })
    }

    fn try_write(&self, mut offset: u64, blocks: &[Arc<Vec<u8>>]) -> Result<(), WriteError> {
        self.storage.check_room(self.kind, blocks.iter().map(|block| block.len() as u64).sum())?;

        let file = match self.file.get() {
            Some(file) => file,
            None => {
                let file = host_info::descriptors::outside_reserve(self.storage.create_file()?);
                let created = OpenFile::nameless(file.map_err(std::io::Error::from)?)?;
                self.file.get_or_init(|| created)
            }
        };

        for block in blocks {
            file.file().write_all_at(block, offset)?;
            offset += block.len() as u64;
            atomic_file::writeback::throttle(file.fd(), block.len());
        }
        Ok(())
    }

    /// Frees the disk space of `range`, whose ends are multiples of [`hole_alignment`]. On a file system
    /// without holes, it stays in use until the file is closed.
    pub(super) fn free(&self, range: Range<u64>) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let len = range.end - range.start;

        if self.opened().is_some_and(|file| fallocate(file.fd(), flags, range.start, len).is_ok()) {
            self.reserved_bytes.fetch_sub(len, Relaxed);
            self.storage.release_bytes(self.client_counter, len);
        }
    }

    /// Reads exactly `len` bytes, and waits for the disk if necessary.
    pub(super) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, ProxyError> {
        let mut bytes = vec![0; len];
        let file = self.file.get().ok_or(io::Error::from(io::ErrorKind::NotFound));

        match file.and_then(|file| file.file().read_exact_at(&mut bytes, offset)) {
            Ok(()) => Ok(bytes),
            Err(error) => {
                self.storage.warn(&error);
                Err(ProxyError::SpoolUnreadable)
            }
        }
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        self.storage.release_bytes(self.client_counter, *self.reserved_bytes.get_mut());
        self.storage.release_file(self.client_counter);
    }
}
