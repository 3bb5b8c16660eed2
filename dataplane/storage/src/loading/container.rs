//! The memory at whose end the kernel kills the node.
//!
//! `base::room` never stops the loading, since a node must start even if its keys exceed `--memory-limit`.

use std::cell::OnceCell;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use host_info::memory::{MemoryGauge, MemoryReading};

/// Stays free for page tables, and for the pages of the files that are being read.
const MARGIN_BYTES: u64 = 1 << 20;
/// Must be free besides, for the records that are loaded until the next check.
pub(super) const STEP_BYTES: usize = 1 << 20;
/// Memory of other processes from which loading waits for them. A running node leaves more free.
const NEIGHBOUR_BYTES: u64 = 8 << 20;
/// How long loading waits for other processes to return memory.
pub(super) const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(30);

/// Loading has stopped, since the kernel would have killed the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeysExceedLimit {
    /// The container's limit in bytes.
    pub limit: u64,
    /// The part of it that other processes hold, if that matters.
    pub foreign: Option<u64>,
}

impl fmt::Display for KeysExceedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the stored keys need more than the container's {} MiB", self.limit >> 20)?;
        if let Some(foreign) = self.foreign {
            write!(f, ", of which other processes hold {} MiB", foreign >> 20)?;
        }
        f.write_str("; the files are intact, so raise the memory limit")
    }
}

/// A lack of memory in the container.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContainerShortage {
    pub(super) missing: u64,
    reading: MemoryReading,
}

impl ContainerShortage {
    /// Whether it would end if other processes returned their memory.
    pub(super) fn is_foreign(self) -> bool {
        self.reading.foreign() >= self.missing.max(NEIGHBOUR_BYTES)
    }
}

impl From<ContainerShortage> for KeysExceedLimit {
    fn from(shortage: ContainerShortage) -> Self {
        let reading = shortage.reading;

        Self { limit: reading.limit, foreign: shortage.is_foreign().then(|| reading.foreign()) }
    }
}

/// The memory of the process's cgroups. The default has no limit.
pub(super) struct Container {
    read: Box<dyn Fn() -> Option<MemoryReading> + Send>,
}

impl Default for Container {
    fn default() -> Self {
        Self::with_gauge(|| None)
    }
}

impl Container {
    pub(super) fn new(cgroups: Vec<PathBuf>) -> Self {
        // Opened at its first use, since it takes several descriptors.
        let gauge = OnceCell::new();
        let open = move || MemoryGauge::of_groups(cgroups.clone()).filter(|it| !it.is_of_machine());

        Self::with_gauge(move || gauge.get_or_init(&open).as_ref()?.read())
    }

    pub(super) fn with_gauge(read: impl Fn() -> Option<MemoryReading> + Send + 'static) -> Self {
        Self { read: Box::new(read) }
    }

    /// The shortage that `bytes` more would cause.
    pub(super) fn shortage(&self, bytes: usize) -> Option<ContainerShortage> {
        let reading = (self.read)()?;
        let missing = (reading.used + bytes as u64 + MARGIN_BYTES).saturating_sub(reading.limit);

        (missing > 0).then_some(ContainerShortage { missing, reading })
    }
}
