//! Bounds the memory of a shard's `--rls` calls, whose size Envoy's clients control.

use std::cell::Cell;
use std::rc::Rc;

use base::room::{self, Need};

/// Size up to which a call needs no share of [`MAX_SHARD_BYTES`], so that large ones cannot lock it out.
pub(super) const SMALL_CALL_BYTES: usize = 60 << 10;
/// Maximum total size of a shard's larger calls.
const MAX_SHARD_BYTES: usize = 32 << 20;

/// The bytes of a shard's large calls.
#[derive(Debug, Default)]
pub(crate) struct CallMemory(Rc<Cell<usize>>);

/// One call's share of [`CallMemory`], which ends when it is dropped.
#[derive(Debug)]
pub(super) struct Share {
    total: Rc<Cell<usize>>,
    bytes: usize,
}

impl CallMemory {
    /// A share of `bytes`; `None` if the shard or the node has no room for it.
    pub(super) fn share(&self, bytes: usize) -> Option<Share> {
        let total = self.0.get() + bytes;
        if total > MAX_SHARD_BYTES || !room::has(Need::Buffer, bytes) {
            return None;
        }

        self.0.set(total);
        Some(Share { total: self.0.clone(), bytes })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.total.set(self.total.get() - self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_refused_until_another_one_ends() {
        let memory = CallMemory::default();
        let first = memory.share(MAX_SHARD_BYTES - 1);
        assert!(first.is_some() && memory.share(2).is_none());

        drop(first);
        assert!(memory.share(MAX_SHARD_BYTES).is_some());
    }
}
