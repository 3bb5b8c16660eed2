//! What a server still has under way: nothing, once all clients are answered and gone.
//!
//! Owns no state; looks into everybody's.

#![forbid(unsafe_code)]

use super::EventLoop;
use crate::driver::Driver;

/// What is counted; all of it is 0 at rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outstanding {
    /// Clients, and those that are being taken over.
    pub clients: usize,
    /// Clients that are stopped from sending.
    pub paused: usize,
    /// Bytes of replies not taken.
    pub pending_output: usize,
    /// Connections with something to parse, to send, or amid a long command.
    pub busy: usize,
    /// Keys that somebody watches: 1 if there are any.
    pub watches: usize,
    /// Operations over several shards that began here, and what they want done.
    pub operations: usize,
    /// Parts of operations that take steps, here for anybody.
    pub running: usize,
    /// Operations and single commands that hold something here, and those in line.
    pub locks: usize,
    /// Commands that wait for holds to end.
    pub waiting: usize,
    /// Other shards' requests without an answer.
    pub remote_batches: usize,
    /// Batches that have not come back.
    pub batches: usize,
    /// Messages that have not left.
    pub messages: usize,
    /// Long values that other shards read.
    pub exported: usize,
}

impl<D: Driver> EventLoop<D> {
    /// What is under way now.
    pub fn outstanding(&self) -> Outstanding {
        let mut all = self.protocols.outstanding();
        all.clients += self.acceptor.waiting();
        all.watches = usize::from(!self.shard.store.watches.is_empty());
        let effects = &self.shard.effects;
        all.messages += effects.unwatch.len() + effects.evict.len();
        all.busy += effects.close.len();
        if let Some(mesh) = &self.mesh {
            all.batches = mesh.batches_in_flight();
            all.messages += mesh.queued_messages();
            all.exported = mesh.exported();
        }
        all
    }

    /// Bytes that the shard's data take.
    pub fn memory_used(&self) -> usize {
        self.shard.store.memory_used()
    }

    /// Refuses the next so many requests for memory, as the system might; says how many
    /// refusals asked for earlier have not happened.
    pub fn refuse_memory(&self, requests: u32) -> u32 {
        self.shard.store.refuse_memory(requests)
    }
}
