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
