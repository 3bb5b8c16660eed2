//! The memory at whose end the kernel kills the node.
//!
//! Loading does not ask `base::room`, since a node must start even if its keys exceed `--memory-limit`.

use std::cell::OnceCell;
use std::fmt;
use std::path::PathBuf;

use host_info::memory::{MemoryGauge, MemoryReading};

/// Stays free for page tables, and for the pages of the files that are being read.
const MARGIN_BYTES: u64 = 1 << 20;
/// Must be free besides, for the records that are loaded until the next check.
const STEP_BYTES: u64 = 1 << 20;

/// Loading has stopped, since the kernel would have killed the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeysExceedLimit {
    /// The container's limit in bytes.
    pub limit: u64,
}

impl fmt::Display for KeysExceedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the stored keys need more than the container's {} MiB; the files are intact, so raise \
             the memory limit",
            self.limit >> 20
        )
    }
}

/// The cgroups of the process. The default has no limit.
#[derive(Default)]
pub(super) struct Container {
    cgroups: Vec<PathBuf>,
    /// Opened at its first use, since it takes several descriptors.
    gauge: OnceCell<Option<MemoryGauge>>,
}

impl Container {
    pub(super) fn new(cgroups: Vec<PathBuf>) -> Self {
        Self { cgroups, gauge: OnceCell::new() }
    }

    /// By how much `bytes` more would exceed the limit.
    pub(super) fn missing_bytes(&self, bytes: usize) -> u64 {
        self.read().map_or(0, |it| (it.used + bytes as u64 + MARGIN_BYTES).saturating_sub(it.limit))
    }

    /// Fails if the memory is used up, even after a trim of the heap.
    pub(super) fn check(&self) -> Result<(), KeysExceedLimit> {
        if self.missing_bytes(STEP_BYTES as usize) == 0 {
            return Ok(());
        }

        driver::trim::trim_heap();
        match self.read().filter(|it| it.used + STEP_BYTES + MARGIN_BYTES > it.limit) {
            Some(reading) => Err(KeysExceedLimit { limit: reading.limit }),
            None => Ok(()),
        }
    }

    fn read(&self) -> Option<MemoryReading> {
        let open = || MemoryGauge::of_groups(self.cgroups.clone()).filter(|it| !it.is_of_machine());
        self.gauge.get_or_init(open).as_ref()?.read()
    }
}
