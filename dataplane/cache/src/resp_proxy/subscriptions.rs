//! Pub/Sub of a Redis proxy client. No I/O.
//!
//! Channels and patterns are subscribed on the first replica set, and sharded channels on the owner
//! of their hash slot. Key events stay on their primary, so names that can match them are also
//! subscribed on all other sets. The proxy writes the confirmations itself, and subscribes again
//! after a failover or slot migration. Each request to a primary is followed by HELLO, which no ACL
//! rule can deny, so that HELLO's reply shows that the request has completed.

use shards::command::{Args, CommandSpec};
use shards::pubsub::Topic;
use shards::reply::{Protocol, Reply};
use shards::session::Topics;
use shards::slot::slot_of;

use super::frames::{put_request, string};
use super::merge::Merge;
use super::plan::{Concurrency, PlanOutcome, Planner, Rejection};
use super::round::{Dispatch, LinkKind};
use super::routes::Target;
use super::session::SessionEffect;
use crate::resp::split_header;

/// The name of the command that subscribes to each kind of [`Topic`]: channel, pattern and sharded
/// channel.
const SUBSCRIBE: [&str; 3] = ["subscribe", "psubscribe", "ssubscribe"];
const UNSUBSCRIBE: [&str; 3] = ["unsubscribe", "punsubscribe", "sunsubscribe"];

/// The beginnings of the channels of key events.
const KEY_EVENT_PREFIXES: [&[u8]; 2] = [b"__keyspace@", b"__keyevent@"];

/// Whether a subscription to `name` may get key events.
fn may_match_key_events(topic: Topic, name: &[u8]) -> bool {
    let wildcard = name.iter().position(|byte| b"*?[\\".contains(byte));
    let literal = wildcard.filter(|_| topic == Topic::Pattern).map(|at| &name[..at]);
    let may_match = |prefix: &&[u8]| {
        name.starts_with(prefix) || literal.is_some_and(|literal| prefix.starts_with(literal))
    };
    topic != Topic::Sharded && KEY_EVENT_PREFIXES.iter().any(may_match)
}

/// Whether a RESP3 push is a message on the channel of a key event.
pub(super) fn is_key_event(push: &[u8]) -> bool {
    let channel = match split_header(push).and_then(|(_, elements)| string(elements)) {
        Some((b"message", rest)) => string(rest),
        Some((b"pmessage", rest)) => string(rest).and_then(|(_, rest)| string(rest)),
        _ => None,
    };
    channel.is_some_and(|(channel, _)| may_match_key_events(Topic::Channel, channel))
}

#[derive(Default)]
pub(super) struct Subscriptions {
    pub(super) topics: Topics,
    /// Pub/Sub messages that are held back while a SUBSCRIBE is in progress, so that the client
    /// gets the confirmation first.
    held: Option<Vec<u8>>,
    /// Bytes of the messages since the client's last reply.
    pub(super) trailing_bytes: usize,
    /// Whether a primary may have lost some of the subscriptions.
    pub(super) needs_renewal: bool,
    /// Whether a primary has discarded messages. Only a disconnect can tell the client.
    pub(super) has_lost_messages: bool,
    /// Whether the client has asked for key events by name, and not only with a pattern such as `*`.
    /// Only then is a replica set that is down an error.
    pub(super) needs_all_sets: bool,
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.0.iter().all(|names| names.is_empty())
    }

    /// Whether the client is a subscriber, and its last `unsent_bytes` are all messages.
    pub(super) fn covers(&self, unsent_bytes: usize) -> bool {
        !self.is_empty() && unsent_bytes <= self.trailing_bytes
    }

    /// Whether a subscription may get key events. So may any that is in progress.
    pub(super) fn may_get_key_events(&self) -> bool {
        let has_match = |topic: Topic| {
            self.topics.0[topic as usize].iter().any(|name| may_match_key_events(topic, name))
        };
        self.held.is_some() || Topic::ALL.into_iter().any(has_match)
    }

    /// Discards the messages that have arrived during a SUBSCRIBE.
    pub(super) fn discard_messages(&mut self) {
        self.held = None;
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held.as_ref().map_or(0, Vec::len)
    }

    /// Bytes of the names and of the held messages.
    pub(super) fn memory(&self) -> usize {
        self.topics.memory() + self.held_bytes()
    }

    /// Handles a RESP3 push from a primary.
    pub(super) fn receive(&mut self, push: &[u8], out: &mut Reply) {
        match split_header(push).and_then(|(_, elements)| string(elements)) {
            Some((b"message" | b"pmessage" | b"smessage", _)) => {
                let marker = if out.protocol == Protocol::Resp3 { b'>' } else { b'*' };
                let bytes = self.held.as_mut().unwrap_or(&mut out.bytes);
                bytes.push(marker);
                bytes.extend_from_slice(&push[1..]);
                self.trailing_bytes += push.len();
            }
            // The channel's slot has moved, unless the client has unsubscribed.
            Some((b"sunsubscribe", rest)) => {
                let channels = &self.topics.0[Topic::Sharded as usize];
                self.needs_renewal |= self.held.is_some()
                    || string(rest).is_some_and(|(name, _)| channels.contains(name));
            }
            _ => {}
        }
    }

    pub(super) fn release_messages(&mut self, out: &mut Reply) {
        out.bytes.extend(self.held.take().unwrap_or_default());
    }

    pub(super) fn confirm_subscribe(
        &mut self,
        topic: Topic,
        names: Vec<Box<[u8]>>,
        out: &mut Reply,
    ) {
        for name in names {
            self.topics.0[topic as usize].insert(&name);
            self.confirm(SUBSCRIBE, topic, Some(&name), out);
        }
    }

    pub(super) fn confirm_unsubscribe(
        &mut self,
        topic: Topic,
        names: &[Box<[u8]>],
        out: &mut Reply,
    ) {
        if names.is_empty() {
            self.confirm(UNSUBSCRIBE, topic, None, out);
        }
        for name in names {
            self.topics.0[topic as usize].remove(name);
            self.confirm(UNSUBSCRIBE, topic, Some(name), out);
        }
    }

    fn confirm(&self, commands: [&str; 3], topic: Topic, name: Option<&[u8]>, out: &mut Reply) {
        out.push(3);
        out.text(commands[topic as usize]);
        match name {
            Some(name) => out.bulk(name),
            None => out.null(),
        }
        out.count(match topic {
            Topic::Sharded => self.topics.count(Topic::Sharded),
            _ => self.topics.count(Topic::Channel) + self.topics.count(Topic::Pattern),
        });
    }
}

impl Planner<'_> {
    pub(super) fn plan_subscription(
        &mut self,
        spec: &CommandSpec,
        args: &Args<'_>,
    ) -> Result<PlanOutcome, Rejection> {
        let has_name = |commands: [&'static str; 3]| {
            Topic::ALL.into_iter().find(|topic| commands[*topic as usize] == spec.name)
        };
        let (subscribed, unsubscribed) = (has_name(SUBSCRIBE), has_name(UNSUBSCRIBE));
        let topic = subscribed.or(unsubscribed).ok_or(Rejection::Other("ERR unknown command"))?;
        if subscribed.is_some() {
            self.common_slot(spec, args, None)?;
        }
        if !self.join(Concurrency::Exclusive) {
            return Ok(PlanOutcome::Deferred);
        }
        let mut names: Vec<Box<[u8]>> = args.from(1).map(Box::from).collect();
        let effect = if subscribed.is_some() {
            self.session.subscriptions.held = Some(Vec::new());
            self.session.subscriptions.needs_all_sets |=
                names.iter().any(|name| name.starts_with(b"__key"));
            let spans_sets = self.add_subscription_request(SUBSCRIBE, topic, &names);
            SessionEffect::Subscribe { topic, names, spans_sets }
        } else {
            let current = &self.session.subscriptions.topics.0[topic as usize];
            if names.is_empty() {
                names = current.iter().cloned().collect();
            }
            let known: Vec<_> = names.iter().filter(|it| current.contains(*it)).cloned().collect();
            self.add_subscription_requests(UNSUBSCRIBE, topic, &known);
            SessionEffect::Unsubscribe(topic, names)
        };
        self.round.end_command(Merge::Session(effect.into()));
        Ok(PlanOutcome::Added)
    }

    /// Renews all subscriptions, if some may have been lost.
    pub(super) fn resubscribe(&mut self) {
        let subscriptions = &mut self.session.subscriptions;
        if !std::mem::take(&mut subscriptions.needs_renewal) || subscriptions.is_empty() {
            return;
        }
        self.join(Concurrency::Exclusive);
        for topic in Topic::ALL {
            let names = &self.session.subscriptions.topics.0[topic as usize];
            let names: Vec<_> = names.iter().cloned().collect();
            self.add_subscription_requests(SUBSCRIBE, topic, &names);
        }
        self.round.end_command(Merge::Session(SessionEffect::Resubscribe.into()));
    }

    /// Adds the subscribe or unsubscribe requests for `names`: a single one for channels or
    /// patterns, but one per name for sharded channels, which may belong to different primaries.
    fn add_subscription_requests(
        &mut self,
        commands: [&str; 3],
        topic: Topic,
        names: &[Box<[u8]>],
    ) {
        let size = if topic == Topic::Sharded { 1 } else { usize::MAX };
        for names in names.chunks(size) {
            self.add_subscription_request(commands, topic, names);
        }
    }

    /// Returns whether the request goes to several replica sets.
    fn add_subscription_request(
        &mut self,
        commands: [&str; 3],
        topic: Topic,
        names: &[Box<[u8]>],
    ) -> bool {
        let mut add = |target, lane, names: &[Box<[u8]>]| {
            let dispatch = Dispatch { lane, is_repeatable: true, ..Dispatch::to(target) };
            self.round.add_request(dispatch, |out| {
                out.array(1 + names.len());
                out.text(commands[topic as usize]);
                names.iter().for_each(|name| out.bulk(name));
                put_request(out, &[b"HELLO"]);
            });
        };
        let sharded = names.first().filter(|_| topic == Topic::Sharded);
        let target = sharded.map_or(Target::Set(0), |name| Target::Slot(slot_of(name)));
        add(target, LinkKind::Subscriptions, names);
        let events: Vec<_> =
            names.iter().filter(|name| may_match_key_events(topic, name)).cloned().collect();
        let sets = if events.is_empty() { 1 } else { self.routes.sets() };
        (1..sets).for_each(|set| add(Target::Set(set), LinkKind::KeyEvents, &events));
        sets > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_can_match_key_events_span_all_sets() {
        let matches = |topic, name: &str| may_match_key_events(topic, name.as_bytes());
        for pattern in ["*", "__key*__:*", "__keyevent@*__:expired", "_[_]k*", "__keyspace@0__:a"] {
            assert!(matches(Topic::Pattern, pattern), "{pattern}");
        }
        assert!(!matches(Topic::Pattern, "news.*") && !matches(Topic::Pattern, "__key"));
        assert!(matches(Topic::Channel, "__keyevent@0__:set") && !matches(Topic::Channel, "*"));
        assert!(!matches(Topic::Sharded, "__keyevent@0__:set"));
    }
}
