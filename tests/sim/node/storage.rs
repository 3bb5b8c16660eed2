//! Lets a simulated node start from a disk, with [`dataplane::shard::InlineStorage::start`].

use dataplane::shard::{InlineShards, ShardStorage};
use driver::Waker;
use shards::ids::ShardId;
use shards::partition::Partition;
use shards::time::Now;

use super::Node;

impl InlineShards for Node {
    fn partition(&self) -> Partition {
        let key_shards = self.settings.subscribe().get().initial_key_shards();
        Partition::new(self.len() as u16).unwrap().with_key_shards(key_shards)
    }

    fn now(&self) -> Now {
        self.net.borrow().now()
    }

    fn waker(&self, shard: ShardId) -> Waker {
        self.shards[usize::from(shard.0)].waker.clone()
    }

    fn attach(&mut self, shard: ShardId, storage: ShardStorage) {
        self.shards[usize::from(shard.0)].server.with_storage(storage);
    }

    fn run_turn(&mut self, shard: ShardId) {
        let shard = usize::from(shard.0);
        if !self.is_dozing(shard) {
            self.step(shard);
        }
        self.step(shard);
    }
}
