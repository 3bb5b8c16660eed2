//! The file of a spool, and its share of the node's limits.

use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use super::storage::{BodyStorage, Refusal, WriteError};
use crate::error::ProxyError;
use crate::files::OpenFile;

/// A nameless file, which its first write creates. Dropping it frees its blocks, which can be slow,
/// so only the spool thread may drop the last reference.
#[derive(Debug)]
pub(super) struct SpoolFile {
    file: OnceLock<OpenFile>,
    storage: Arc<BodyStorage>,
    client_counter: usize,
    reserved_bytes: AtomicU64,
}

impl SpoolFile {
    pub(super) fn reserve(storage: &Arc<BodyStorage>, client: IpAddr) -> Result<Self, Refusal> {
        storage.reserve_file()?;

        Ok(Self {
            file: OnceLock::new(),
            storage: storage.clone(),
            client_counter: storage.counter_of(client),
            reserved_bytes: AtomicU64::new(0),
        })
    }

    /// Counts `bytes` more towards the limits of the client and the node.
    pub(super) fn grow(&self, bytes: u64) -> Result<(), Refusal> {
        self.storage.reserve_bytes(self.client_counter, bytes)?;
        self.reserved_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    pub(super) fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes.load(Relaxed)
    }

    pub(super) fn opened(&self) -> Option<&OpenFile> {
        self.file.get()
    }

    /// Writes `blocks` from `offset` on, and waits for the disk if necessary.
    pub(super) fn write(&self, offset: u64, blocks: &[Arc<Vec<u8>>]) -> Result<(), Refusal> {
        self.try_write(offset, blocks).map_err(|error| {
            self.storage.warn(&error);
            Refusal::Disk
        })
    }

    fn try_write(&self, mut offset: u64, blocks: &[Arc<Vec<u8>>]) -> Result<(), WriteError> {
        self.storage.check_room(blocks.iter().map(|block| block.len() as u64).sum())?;

        let file = match self.file.get() {
            Some(file) => file,
            None => {
                let created = OpenFile::nameless(self.storage.create_file()?)?;
                self.file.get_or_init(|| created)
            }
        };

        for block in blocks {
            file.file().write_all_at(block, offset)?;
            offset += block.len() as u64;
        }
        Ok(())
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
        self.storage.release_file(self.client_counter, self.reserved_bytes());
    }
}
