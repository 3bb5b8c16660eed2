//! The channels of the subscribers whose unread messages keep the node above `maxmemory-clients`.
//!
//! Only a client that publishes to one of them on a connection of its own waits. All other messages
//! *bypass* the hold, and their subscriber is closed once the budget is clearly exceeded.

#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use driver::ConnKey;
use shards::pubsub::Topic;
use shards::session::Topics;
use store::{glob, pace};

use crate::shard::CacheHandle;

/// The subscriptions of one shard's slow subscribers. All shards read them during an excess.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct SlowTopics {
    is_holding: AtomicBool,
    is_bypassed: AtomicBool,
    /// Shards only try this lock, and never wait for it.
    topics: RwLock<Arc<Topics>>,
}

/// The subscribers in a shard's [`SlowTopics`], each with the size of its names, which reveals a change.
#[derive(Debug, Default)]
pub(super) struct SlowSubscribers(Vec<(ConnKey, usize)>);

impl SlowTopics {
    /// Starts or ends the hold of publishers.
    pub(super) fn set_holding(&self, is_holding: bool) {
        if self.is_holding.load(Ordering::Relaxed) != is_holding {
            self.is_bypassed.store(false, Ordering::Relaxed);
            self.is_holding.store(is_holding, Ordering::Relaxed);
        }
    }

    /// Whether a message has reached the subscribers in spite of the hold.
    pub(super) fn is_bypassed(&self) -> bool {
        self.is_bypassed.load(Ordering::Relaxed)
    }

    /// Whether a message on `channel` reaches a slow subscriber; `None` while the topics are replaced.
    fn covers(&self, topic: Topic, channel: &[u8]) -> Option<bool> {
        if !self.is_holding.load(Ordering::Relaxed) {
            return Some(false);
        }

        // Matching may pause, so the lock is released first.
        let topics = self.topics.try_read().ok()?.clone();
        let mut patterns = pace::each(topics.0[Topic::Pattern as usize].iter());

        Some(
            topics.0[topic as usize].contains(channel)
                || topic == Topic::Channel && patterns.any(|it| glob::matches(it, channel, false)),
        )
    }
}

/// Whether a publisher of `channel` must wait for a slow subscriber on any shard.
pub(super) fn must_wait(node: &[Arc<CacheHandle>], topic: Topic, channel: &[u8]) -> bool {
    node.iter().any(|shard| shard.slow_topics.covers(topic, channel).unwrap_or(true))
}

/// Records a message on `channel` whose publisher cannot wait.
#[cold]
pub(super) fn record_bypass(node: &[Arc<CacheHandle>], topic: Topic, channel: &[u8]) {
    for slow in node.iter().map(|shard| &shard.slow_topics) {
        if !slow.is_bypassed() && slow.covers(topic, channel) == Some(true) {
            slow.is_bypassed.store(true, Ordering::Relaxed);
        }
    }
}

impl SlowSubscribers {
    /// Publishes the subscriptions of `subscribers`, if they have changed. After a conflict with a
    /// reader, the next call does so.
    pub(super) fn publish(&mut self, subscribers: &[(ConnKey, &Topics)], shared: &SlowTopics) {
        let current = subscribers.iter().map(|(key, topics)| (*key, topics.memory()));
        if current.clone().eq(self.0.iter().copied()) {
            return;
        }

        let mut all = Topics::default();
        for (_, topics) in subscribers {
            for (all_names, names) in all.0.iter_mut().zip(&topics.0) {
                pace::each(names.iter()).for_each(|name| _ = all_names.insert(name));
            }
        }

        let mut replaced = Arc::new(all);
        if let Ok(mut topics) = shared.topics.try_write() {
            std::mem::swap(&mut *topics, &mut replaced);
            self.0 = current.collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_channels_of_slow_subscribers_are_held() {
        let mut topics = Topics::default();
        topics.0[Topic::Channel as usize].insert(b"news");
        topics.0[Topic::Pattern as usize].insert(b"log.*");

        let node = [Arc::<CacheHandle>::default(), Arc::default()];
        let slow = &node[1].slow_topics;
        SlowSubscribers::default().publish(&[(ConnKey { index: 0, generation: 0 }, &topics)], slow);
        assert!(!must_wait(&node, Topic::Channel, b"news"));

        slow.set_holding(true);
        assert!(must_wait(&node, Topic::Channel, b"news"));
        assert!(must_wait(&node, Topic::Channel, b"log.error"));
        assert!(!must_wait(&node, Topic::Sharded, b"log.error"));

        record_bypass(&node, Topic::Channel, b"other");
        assert!(!slow.is_bypassed());
        record_bypass(&node, Topic::Channel, b"news");
        assert!(slow.is_bypassed());
    }
}
