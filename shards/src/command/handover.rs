//! The state that shards exchange when the number of key-owning shards changes.
//!
//! Keys, watches and CL.FETCH leases go from their old owner to the new one. Subscriptions are
//! announced again by the subscriber's shard, so that a later unsubscribe cannot overtake them.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use store::MovedSlots;

use super::Shard;
use crate::ids::ShardId;
use crate::partition::Partition;
use crate::pubsub::{Subscriber, Topic};
use crate::slot::slot_of;

/// The state that one shard sends to another when the number of key-owning shards changes.
#[derive(Debug, Default)]
pub struct Handover {
    slots: Option<MovedSlots>,
    subscriptions: Vec<(Topic, Box<[u8]>, Subscriber)>,
}

impl Shard {
    /// Switches to a new number of key-owning shards, which must divide the number of shards.
    /// Returns the state to send to each other shard. No command may run until all shards have
    /// switched and installed the state sent to them.
    pub fn change_key_shards(&mut self, key_shards: u16) -> BTreeMap<ShardId, Handover> {
        let (old, new) = (self.partition, self.partition.with_key_shards(key_shards));
        assert!(new.shards().is_multiple_of(new.key_shards()), "homes own whole partitions");
        self.partition = new;
        let (own, mut handovers) = (old.slots(self.id), BTreeMap::<_, Handover>::new());
        for home in (0..new.key_shards()).map(ShardId).filter(|home| *home != self.id) {
            let theirs = new.slots(home);
            let slots = *own.start().max(theirs.start())..=*own.end().min(theirs.end());
            if !slots.is_empty() {
                handovers.entry(home).or_default().slots = Some(self.store.hand_over(&slots));
            }
        }
        self.store.set_own_slots(new.slots(self.id));
        self.move_subscriptions(old, &mut handovers);
        self.stats.key_shards.set((self.id.0 < new.key_shards()).into());
        // Before the receivers count the same memory, which would make them evict.
        self.publish_memory_usage();
        handovers
    }

    fn move_subscriptions(&mut self, old: Partition, handovers: &mut BTreeMap<ShardId, Handover>) {
        let (me, new) = (self.id, self.partition);
        self.subscriptions.retain(|topic, name, subscribers| {
            let slot = slot_of(name);
            let home = new.home(slot);
            if home == old.home(slot) || home == me || topic.is_known_everywhere(name) {
                return;
            }
            subscribers.retain(|subscriber| subscriber.shard == me);
            let own = subscribers.iter().map(|subscriber| (topic, name.into(), *subscriber));
            handovers.entry(home).or_default().subscriptions.extend(own);
        });
    }

    /// Installs the slots and subscriptions that another shard has handed over.
    pub fn take_over(&mut self, Handover { slots, subscriptions }: Handover) {
        slots.into_iter().for_each(|slots| self.store.take_over(slots));
        for (topic, name, subscriber) in subscriptions {
            self.subscriptions.add(topic, &name, subscriber);
        }
        self.publish_memory_usage();
    }

    /// Whether Redis connections may move between the shards.
    #[inline]
    pub fn moves_connections(&self) -> bool {
        self.settings.has_dynamic_key_shards || !self.partition.is_spread()
    }
}
