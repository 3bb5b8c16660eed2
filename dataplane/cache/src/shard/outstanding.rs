//! Counts a shard's unfinished work, for draining and for leak checks in tests.

#![forbid(unsafe_code)]

use super::CacheServer;

/// A shard's unfinished work. All counts are 0 when it is idle and has no clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outstanding {
    /// Connected clients, including those that await admission.
    pub clients: usize,
    /// Clients whose receiving is paused.
    pub paused: usize,
    /// Bytes of unsent replies.
    pub pending_output: usize,
    /// Connections that have input to parse, output to send, or a long command in progress.
    pub busy: usize,
    /// 1 if a client has a `WATCH` on any key of this shard, otherwise 0.
    pub watches: usize,
    /// Multi-shard operations that this shard coordinates, and their queued steps and tasks.
    pub operations: usize,
    /// The number of long multi-shard operations whose work on this shard is spread over several
    /// event loop iterations and has not finished.
    pub running: usize,
    /// Granted and queued lock requests.
    pub locks: usize,
    /// Commands that wait for a lock.
    pub waiting: usize,
    /// The number of command batches from other shards that this shard has not replied to yet.
    pub remote_batches: usize,
    /// The number of command batches that this shard has sent to other shards and whose replies
    /// have not arrived yet.
    pub batches: usize,
    /// Unsent messages to other shards.
    pub messages: usize,
    /// The number of large values of this shard that other shards have borrowed and are still
    /// reading.
    pub exported: usize,
}

impl CacheServer {
    /// Counts the cache's unfinished work.
    pub fn outstanding(&self) -> Outstanding {
        let mut all = self.protocols.outstanding();
        all.clients += self.waiting_clients();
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
}
