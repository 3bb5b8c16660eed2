//! Atomic counters in a memory file, which the processes of an upgrade share.
//!
//! Uses `unsafe` to map the file. The mapping is never removed, since a process has at most one.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::sync::atomic::AtomicU32;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap};

/// The number of counters. All releases must agree on it.
const COUNTERS: usize = 1 << 14;
const BYTES: usize = COUNTERS * size_of::<AtomicU32>();

/// A table of counters that every process with the file can read and increment.
#[derive(Debug)]
pub(crate) struct SharedCounters {
    file: File,
    counters: &'static [AtomicU32; COUNTERS],
}

impl SharedCounters {
    /// Creates a table whose counters are 0.
    pub(crate) fn create(name: &str) -> io::Result<Self> {
        let file = File::from(memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        file.set_len(BYTES as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        Self::map(file)
    }

    /// Maps the table of another process.
    pub(crate) fn map(file: File) -> io::Result<Self> {
        let is_sealed = fcntl_get_seals(&file)?.contains(SealFlags::SHRINK);
        if !is_sealed || file.metadata()?.len() != BYTES as u64 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses an unused, page-aligned address. The file has `BYTES` bytes and
        // cannot shrink, the mapping lasts as long as the process, any bits are a valid `AtomicU32`,
        // and all processes access the memory only through atomics.
        let counters = unsafe {
            &*mmap(std::ptr::null_mut(), BYTES, access, MapFlags::SHARED, &file, 0)?.cast()
        };
        Ok(Self { file, counters })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn counter(&self, hash: u64) -> &'static AtomicU32 {
        &self.counters[hash as usize % COUNTERS]
    }
}
