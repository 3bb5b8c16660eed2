//! Lets a simulated node upgrade or act as a primary, and shows its keys afterwards.

use dataplane::replication::{InlinePrimary, ThreadPorts};
use dataplane::shard::UpgradePhase;
use shards::ids::DbId;
use store::List;

use super::{Node, Shard};

impl Node {
    /// Makes the node the primary of a replicated cache, whose replicas the caller plays.
    pub fn become_primary(&mut self) -> InlinePrimary {
        let (thread, ports) = ThreadPorts::new(self.len(), false);
        for (shard, port) in self.shards.iter_mut().zip(ports) {
            shard.server.with_replication(port);
        }

        InlinePrimary::new(thread, self.shards.iter().map(|shard| shard.waker.clone()).collect())
    }

    /// Begins the phase of an upgrade in which the old process ends its Redis clients.
    pub fn release_cache(&self) {
        for shard in &self.shards {
            shard.control.upgrade.set_phase(UpgradePhase::ReleaseCache);
            shard.waker.wake();
        }
    }

    pub fn has_released_cache(&self) -> bool {
        self.shards.iter().all(|shard| shard.control.upgrade.released().is_some())
    }

    /// The length of a list, read from the store of its shard.
    pub fn list_len(&self, name: &str) -> usize {
        let now = self.net.borrow().now();
        let len_on = |shard: &Shard| {
            let store = shard.server.store();
            let key = store.hasher().key(name.as_bytes());
            store.peek::<List>(DbId(0), key, now).map(|list| list.len())
        };

        self.shards.iter().filter_map(len_on).sum()
    }
}
