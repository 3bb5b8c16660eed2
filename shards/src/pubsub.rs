//! A shard's Pub/Sub subscriptions.
//!
//! A shard knows the subscriptions of its own clients, all subscriptions to channels that it owns,
//! and all patterns. A channel belongs to the shard that would own a key of the same name. That
//! shard counts the receivers and orders the messages, and each subscriber's shard delivers them.
//! Keyspace events are published by the shard that owns the key, which keeps them in order.

#![forbid(unsafe_code)]

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use base::room::Reservation;
use store::glob;
use store::pace;
use store::{Blob, Value};

use crate::ids::{ShardId, SlotId};
use crate::reply::{Protocol, Reply};
use crate::slot::slot_of;

/// Estimated time to add or remove a subscription.
const CHANGE_NS: u64 = 1_000;

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A subscription to one channel (SUBSCRIBE).
    Channel,
    /// A subscription to all channels that match a pattern (PSUBSCRIBE).
    Pattern,
    /// A subscription to a sharded channel, which belongs to a cluster slot (SSUBSCRIBE).
    Sharded,
}

impl Topic {
    /// All kinds of subscription.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::Sharded];

    /// Whether a subscription must be registered on every shard. That holds for patterns and for
    /// keyspace channels, on which any shard may publish.
    pub fn is_known_everywhere(self, name: &[u8]) -> bool {
        match self {
            Self::Pattern => true,
            Self::Channel => name.starts_with(b"__key"),
            Self::Sharded => false,
        }
    }
}

/// Identifies a subscribed client within the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subscriber {
    /// The shard that serves the client.
    pub shard: ShardId,
    /// The subscriber's connection number on its shard.
    pub connection: u64,
}

/// Payloads of at least this size are shared between the subscribers of a shard instead of copied.
pub const SHARED_PAYLOAD_BYTES: usize = 16 << 10;

/// A published message.
#[derive(Clone, Debug)]
pub struct Publication {
    /// The kind of channel that the message was published on: `Channel` or `Sharded`.
    pub topic: Topic,
    /// The channel's name.
    pub channel: Arc<[u8]>,
    /// The message payload.
    pub payload: Arc<[u8]>,
    /// Whether the node itself has published the message, as a keyspace notification.
    pub is_key_event: bool,
    /// Whether a client of this node has sent the message as a command of its own, so that it can be
    /// held for a slow subscriber. Scripts, EXEC and key events cannot.
    pub is_direct: bool,
    /// For a keyspace notification, the shard that owns the key. Where each shard has its own Redis
    /// Cluster port, only clients of that shard's port get the notification. `None` reaches all ports.
    pub key_owner: Option<ShardId>,
    /// The room for the copies that the subscribers' shards make, if those are many or long.
    pub reservation: Reservation,
}

type Audience = BTreeMap<Box<[u8]>, BTreeSet<Subscriber>>;

/// The subscribers of each channel and pattern that a shard knows.
#[derive(Debug, Default)]
pub struct Subscriptions {
    audiences: [Audience; 3],
    name_counts: [NameCounts; 3],
    len: usize,
}

/// The number of channels or patterns in each slot, so that INFO need not visit them.
#[derive(Debug, Default)]
struct NameCounts(BTreeMap<SlotId, usize>);

impl NameCounts {
    fn add(&mut self, name: &[u8]) {
        *self.0.entry(slot_of(name)).or_default() += 1;
    }

    fn remove(&mut self, name: &[u8]) {
        let Entry::Occupied(mut count) = self.0.entry(slot_of(name)) else { return };

        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

impl Subscriptions {
    /// Whether there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of subscriptions.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// All channels or patterns of one kind, with their subscribers.
    pub fn all(&self, topic: Topic) -> impl Iterator<Item = (&[u8], &BTreeSet<Subscriber>)> {
        self.audiences[topic as usize].iter().map(|(name, subscribers)| {
            pace::item();
            (&**name, subscribers)
        })
    }

    /// The number of channels or patterns of one kind whose slot matches `includes`.
    pub fn count_in(&self, topic: Topic, includes: impl Fn(SlotId) -> bool) -> usize {
        let counts = self.name_counts[topic as usize].0.iter();
        counts.filter(|(slot, _)| includes(**slot)).map(|(_, count)| count).sum()
    }

    /// Adds a subscription.
    pub fn add(&mut self, topic: Topic, name: &[u8], subscriber: Subscriber) {
        base::spend(CHANGE_NS);

        let audience = &mut self.audiences[topic as usize];
        let is_new = match audience.get_mut(name) {
            Some(subscribers) => subscribers.insert(subscriber),
            None => {
                self.name_counts[topic as usize].add(name);
                audience.insert(name.into(), BTreeSet::from([subscriber])).is_none()
            }
        };
        self.len += usize::from(is_new);
    }

    /// Removes a subscription.
    pub fn remove(&mut self, topic: Topic, name: &[u8], subscriber: Subscriber) {
        base::spend(CHANGE_NS);

        let audience = &mut self.audiences[topic as usize];
        if let Some(subscribers) = audience.get_mut(name) {
            self.len -= usize::from(subscribers.remove(&subscriber));
            if subscribers.is_empty() {
                audience.remove(name);
                self.name_counts[topic as usize].remove(name);
            }
        }
    }

    /// Lets `filter` remove subscribers of each channel and pattern.
    pub(crate) fn retain(
        &mut self,
        mut filter: impl FnMut(Topic, &[u8], &mut BTreeSet<Subscriber>),
    ) {
        for topic in Topic::ALL {
            self.audiences[topic as usize].retain(|name, subscribers| {
                self.len -= subscribers.len();
                filter(topic, name, subscribers);
                self.len += subscribers.len();
                if subscribers.is_empty() {
                    self.name_counts[topic as usize].remove(name);
                }
                !subscribers.is_empty()
            });
        }
    }

    /// Subscribes to `names` if `listens` is set, and otherwise unsubscribes.
    pub fn change(
        &mut self,
        listens: bool,
        topic: Topic,
        names: &[Box<[u8]>],
        subscriber: Subscriber,
    ) {
        names.iter().for_each(|name| match listens {
            true => self.add(topic, name, subscriber),
            false => self.remove(topic, name, subscriber),
        });
    }

    /// The subscribers of a channel or pattern.
    pub fn of(&self, topic: Topic, name: &[u8]) -> impl Iterator<Item = Subscriber> + '_ {
        self.audiences[topic as usize].get(name).into_iter().flatten().copied()
    }

    /// Visits the subscribers of a message's channel and of each matching pattern. A client may be
    /// visited more than once.
    pub fn for_each_receiver(
        &self,
        publication: &Publication,
        mut visit: impl FnMut(Option<&[u8]>, &BTreeSet<Subscriber>),
    ) {
        if let Some(subscribers) =
            self.audiences[publication.topic as usize].get(&*publication.channel)
        {
            visit(None, subscribers);
        }
        if publication.topic == Topic::Channel {
            let patterns = &self.audiences[Topic::Pattern as usize];
            for_each_candidate(patterns, &publication.channel, |pattern, subscribers| {
                if glob::matches(pattern, &publication.channel, false) {
                    visit(Some(pattern), subscribers);
                }
            });
        }
    }
}

/// Up to this number, trying each pattern costs less than seeking.
const MAX_SCANNED_PATTERNS: usize = 16;

/// Visits, in order, the patterns that may match `channel`. Patterns are sorted, so one seek skips all
/// that have the same wrong prefix.
fn for_each_candidate(
    patterns: &Audience,
    channel: &[u8],
    mut visit: impl FnMut(&[u8], &BTreeSet<Subscriber>),
) {
    if patterns.len() <= MAX_SCANNED_PATTERNS {
        return patterns.iter().for_each(|(pattern, subscribers)| visit(pattern, subscribers));
    }

    let mut seek_key = Vec::new();
    let mut remaining = patterns.range::<[u8], _>(..);
    while let Some((pattern, subscribers)) = remaining.next() {
        pace::lookup();
        let prefix = glob::literal_prefix(pattern);
        let Some(mismatch) = (0..prefix.len()).find(|&at| channel.get(at) != Some(&prefix[at]))
        else {
            visit(pattern, subscribers);
            continue;
        };

        // The next candidate has a greater byte at the mismatch, or else at an earlier position.
        let next = (0..=mismatch).rev().find_map(|at| {
            let possible = glob::METACHARACTERS.iter().chain(channel.get(at));
            possible.filter(|&&byte| byte > prefix[at]).min().map(|&byte| (at, byte))
        });
        let Some((at, byte)) = next else { return };

        seek_key.clear();
        seek_key.extend_from_slice(&channel[..at]);
        seek_key.push(byte);
        remaining = patterns.range::<[u8], _>((Bound::Included(&seek_key[..]), Bound::Unbounded));
    }
}

impl Publication {
    /// Encodes the message for a subscriber. `payload` is a shared copy of a large payload, which
    /// is referenced instead of copied.
    pub fn encode(
        &self,
        pattern: Option<&[u8]>,
        payload: Option<&Blob>,
        protocol: Protocol,
    ) -> Reply {
        let mut reply = Reply::new(protocol);
        reply.push(if pattern.is_some() { 4 } else { 3 });
        reply.bulk(match (self.topic, pattern) {
            (_, Some(_)) => b"pmessage",
            (Topic::Sharded, None) => b"smessage",
            _ => b"message",
        });
        pattern.into_iter().for_each(|pattern| reply.bulk(pattern));
        reply.bulk(&self.channel);
        match payload {
            Some(blob) => reply.value(Value::Blob(blob)),
            None => reply.bulk(&self.payload),
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(shard: u16, connection: u64) -> Subscriber {
        Subscriber { shard: ShardId(shard), connection }
    }

    fn publication(topic: Topic, channel: &str) -> Publication {
        let channel = channel.as_bytes().into();
        Publication {
            topic,
            channel,
            payload: b"hi"[..].into(),
            is_key_event: false,
            is_direct: true,
            key_owner: None,
            reservation: Reservation::default(),
        }
    }

    #[test]
    fn a_message_reaches_its_channel_and_matching_patterns() {
        let mut subscriptions = Subscriptions::default();
        let (a, b) = (client(0, 1), client(1, 1));
        for (topic, name, who) in [
            (Topic::Channel, "news", a),
            (Topic::Channel, "news", b),
            (Topic::Pattern, "n*", a),
            (Topic::Pattern, "x*", b),
            (Topic::Sharded, "news", b),
        ] {
            subscriptions.add(topic, name.as_bytes(), who);
            subscriptions.add(topic, name.as_bytes(), who); // once is enough
        }
        let receivers = |subscriptions: &Subscriptions, publication: &Publication| {
            let mut receivers = Vec::new();
            subscriptions.for_each_receiver(publication, |pattern, subscribers| {
                let pattern = pattern.map(|p| String::from_utf8_lossy(p).into_owned());
                receivers.extend(subscribers.iter().map(|who| (*who, pattern.clone())));
            });
            receivers
        };
        let news = publication(Topic::Channel, "news");
        assert_eq!(
            receivers(&subscriptions, &news),
            [(a, None), (b, None), (a, Some("n*".into()))]
        );
        assert_eq!(receivers(&subscriptions, &publication(Topic::Sharded, "news")), [(b, None)]);
        subscriptions.remove(Topic::Channel, b"news", a);
        subscriptions.remove(Topic::Channel, b"news", b);
        assert_eq!(receivers(&subscriptions, &news), [(a, Some("n*".into()))]);
        assert_eq!(subscriptions.all(Topic::Channel).count(), 0, "nothing is left of it");
        assert_eq!(subscriptions.count_in(Topic::Channel, |_| true), 0);
    }

    fn candidates(patterns: &Audience, channel: &[u8]) -> Vec<Box<[u8]>> {
        let mut found = Vec::new();
        for_each_candidate(patterns, channel, |pattern, _| found.push(pattern.into()));
        found
    }

    #[test]
    fn patterns_with_another_prefix_are_not_tried() {
        let names = (0..10_000).map(|room| format!("room.{room}.*")).chain(["*.news".into()]);
        let patterns = names.map(|name| (name.as_bytes().into(), BTreeSet::new())).collect();

        let expected: [Box<[u8]>; 2] = [b"*.news"[..].into(), b"room.5000.*"[..].into()];
        assert_eq!(candidates(&patterns, b"room.5000.news"), expected);
    }

    #[test]
    #[ignore = "ci: slow"]
    fn seeking_finds_the_same_patterns_as_a_scan() {
        let mut words = vec![Vec::new()];
        for index in 0..1 + 9 + 81 {
            for &byte in b"\0*0?[\\]a\xff" {
                words.push([&words[index][..], &[byte]].concat());
            }
        }

        // Gaps between the patterns make the seeks end in different places.
        for step in [1, 4, 7, 31] {
            let chosen = words.iter().step_by(step);
            let patterns: Audience =
                chosen.map(|word| (word[..].into(), BTreeSet::new())).collect();
            assert!(patterns.len() > MAX_SCANNED_PATTERNS);

            for channel in &words {
                let mut found = candidates(&patterns, channel);
                found.retain(|pattern| glob::matches(pattern, channel, false));

                let scanned = patterns.keys().filter(|it| glob::matches(it, channel, false));
                assert!(found.iter().eq(scanned), "{channel:?}");
            }
        }
    }

    #[test]
    fn a_message_is_an_array_or_a_push() {
        let text = |pattern: Option<&[u8]>, protocol| {
            let publication = publication(Topic::Channel, "c");
            String::from_utf8(publication.encode(pattern, None, protocol).bytes).unwrap()
        };
        assert_eq!(text(None, Protocol::Resp2), "*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$2\r\nhi\r\n");
        assert_eq!(
            text(Some(b"*"), Protocol::Resp3),
            ">4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$1\r\nc\r\n$2\r\nhi\r\n"
        );
    }
}
