//! Numbers the processes that have served a node's QUIC ports, so that they take turns with the two
//! banks of sockets.
//!
//! All of them share a memory file with the number of the live process. A draining process reads it
//! to learn that a later upgrade has taken its bank.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{pread, pwrite};

/// A process's place in the sequence of upgrades.
#[derive(Debug)]
pub struct Succession {
    file: Arc<OwnedFd>,
    number: u64,
}

impl Succession {
    /// The place of a process that no upgrade has started.
    ///
    /// # Errors
    /// If the process is out of descriptors.
    pub fn first() -> io::Result<Self> {
        let file = File::from(memfd_create("quic", MemfdFlags::CLOEXEC)?);
        file.set_len(size_of::<u64>() as u64)?;

        Ok(Self { file: Arc::new(file.into()), number: 0 })
    }

    /// The place after the live process, whose [`Self::file`] is given.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn after(file: Arc<OwnedFd>) -> io::Result<Self> {
        let number = live_number(&file)? + 1;
        Ok(Self { file, number })
    }

    /// The file to pass on in an upgrade.
    pub fn file(&self) -> &Arc<OwnedFd> {
        &self.file
    }

    pub(super) fn bank(&self) -> usize {
        (self.number % 2) as usize
    }

    /// Tells the earlier processes that this one is live.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn announce(&self) -> io::Result<()> {
        pwrite(&self.file, &self.number.to_le_bytes(), 0)?;
        Ok(())
    }

    /// How many processes have become live after this one.
    pub(super) fn successors(&self) -> u64 {
        live_number(&self.file).map_or(0, |live| live.saturating_sub(self.number))
    }
}

fn live_number(file: &OwnedFd) -> io::Result<u64> {
    let mut bytes = [0; size_of::<u64>()];
    pread(file, &mut bytes[..], 0)?;

    Ok(u64::from_le_bytes(bytes))
}
