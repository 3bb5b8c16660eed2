//! The size of the batches that a follower has been sent, and has not confirmed.
//!
//! The follower holds them in memory until it has stored them. The primary's backlog cannot tell their
//! size, since it may have dropped them already.

use std::collections::VecDeque;

use super::log::{Block, Offset};

#[derive(Clone, Copy, Debug)]
struct SentBlock {
    last: Offset,
    bytes: u64,
}

/// The blocks in flight to one follower, oldest first.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedBlocks {
    blocks: VecDeque<SentBlock>,
    bytes: u64,
}

impl UnconfirmedBlocks {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn push(&mut self, block: &Block) {
        self.bytes += block.memory();
        self.blocks.push_back(SentBlock { last: block.last(), bytes: block.memory() });
    }

    /// Removes the blocks that end at or before `confirmed`.
    pub(super) fn confirm(&mut self, confirmed: Offset) {
        while let Some(block) = self.blocks.pop_front_if(|block| block.last <= confirmed) {
            self.bytes -= block.bytes;
        }
    }

    /// Removes the blocks that end after `received`, since they were lost.
    pub(super) fn truncate(&mut self, received: Offset) {
        while let Some(block) = self.blocks.pop_back_if(|block| block.last > received) {
            self.bytes -= block.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_block_counts_until_it_is_wholly_confirmed_or_lost() {
        let block = |first| Block { epoch: 1, first, count: 10, bytes: Arc::new(vec![0; 100]) };
        let mut unconfirmed = UnconfirmedBlocks::default();
        [1, 11, 21].into_iter().for_each(|first| unconfirmed.push(&block(first)));

        unconfirmed.confirm(19);
        assert_eq!(unconfirmed.bytes(), 2 * block(1).memory());

        unconfirmed.truncate(20);
        assert_eq!(unconfirmed.bytes(), block(1).memory());
    }
}
