//! A run's log output and the key-value outputs for dependent jobs, and the size budget for log
//! output and lists in the replicated state.

use std::collections::BTreeMap;

use documents::schedule::Variables;
use serde::{Deserialize, Serialize};

use super::protocol::MAX_OUTPUTS_BYTES;
use super::state::RunId;

/// Maximum total size of run output in the replicated state, and separately of long lists.
const MAX_OUTPUT_BYTES: usize = 64 << 20;
/// Memory overhead of one stored output, in addition to its text.
const ENTRY_BYTES: usize = 128;

/// The log output and the key-value outputs of a run's last attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunResult {
    /// The output values that the run passes to dependent jobs.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub values: Variables,
    /// The tail of the run's output, with Secrets masked.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub output: String,
    /// The number of bytes that the run wrote before `output`, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted: Option<u64>,
}

impl RunResult {
    /// The total size of the output and the values.
    pub(super) fn bytes(&self) -> usize {
        self.output.len() + self.values.values().map(String::len).sum::<usize>()
    }

    /// The total size of the values that only a `withItemsFrom` list can reach.
    pub(super) fn list_bytes(&self) -> usize {
        self.values.values().map(String::len).filter(|bytes| *bytes > MAX_OUTPUTS_BYTES).sum()
    }

    /// Drops the values that [`Self::list_bytes`] counts.
    pub(super) fn drop_lists(&mut self) {
        self.values.retain(|_, value| value.len() <= MAX_OUTPUTS_BYTES);
    }
}

/// Tracks the size of each run's stored output or lists against [`MAX_OUTPUT_BYTES`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OutputBudget {
    sizes: BTreeMap<RunId, usize>,
    total: usize,
}

impl OutputBudget {
    /// Sets the length of a run's output; 0 if it has none.
    pub(super) fn set(&mut self, run: RunId, length: usize) {
        self.total -= self.sizes.remove(&run).unwrap_or(0);
        if length > 0 {
            self.sizes.insert(run, length + ENTRY_BYTES);
            self.total += length + ENTRY_BYTES;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.total
    }

    /// The oldest evictable run, if the budget is exceeded. The caller drops that run's data.
    pub(super) fn evict(&mut self, is_evictable: impl Fn(RunId) -> bool) -> Option<RunId> {
        if self.total <= MAX_OUTPUT_BYTES {
            return None;
        }
        let oldest = self.sizes.keys().copied().find(|run| is_evictable(*run))?;
        self.set(oldest, 0);
        Some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_output_goes_first() {
        let mut budget = OutputBudget::default();
        for run in [2, 1, 2] {
            budget.set(RunId(run), MAX_OUTPUT_BYTES / 3);
        }
        assert_eq!(budget.evict(|_| true), None);
        budget.set(RunId(3), MAX_OUTPUT_BYTES / 3);
        assert_eq!([budget.evict(|_| true), budget.evict(|_| true)], [Some(RunId(1)), None]);
    }
}
