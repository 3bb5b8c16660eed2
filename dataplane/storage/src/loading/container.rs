//! The memory at whose end the kernel kills the node.
//!
//! Loading does not ask `base::room`, since a node must start even if its keys exceed `--memory-limit`.

use std::cell::OnceCell;
use std::path::PathBuf;

use host_info::memory::MemoryGauge;

/// Stays free for page tables, and for the pages of the files that are being read.
const MARGIN_BYTES: u64 = 1 << 20;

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
        let open = || MemoryGauge::of_groups(self.cgroups.clone()).filter(|it| !it.is_of_machine());
        let reading = self.gauge.get_or_init(open).as_ref().and_then(MemoryGauge::read);

        reading.map_or(0, |it| (it.used + bytes as u64 + MARGIN_BYTES).saturating_sub(it.limit))
    }
}
