//! Pub/Sub of a Redis proxy client. No I/O.
//!
//! Channels and patterns are subscribed on the first replica set, and sharded channels on the owner
//! of their hash slot. The proxy writes the confirmations itself, and subscribes again after a
//! failover or slot migration. Each request to a primary is followed by HELLO, which no ACL rule
//! can deny, so that HELLO's reply shows that the request has completed.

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

#[derive(Default)]
pub(super) struct Subscriptions {
    topics: Topics,
    /// Pub/Sub messages that are held back while a SUBSCRIBE is in progress, so that the client
    /// gets the confirmation first.
    held: Option<Vec<u8>>,
    /// Whether a primary may have lost some of the subscriptions.
    pub(super) needs_renewal: bool,
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.0.iter().all(|names| names.is_empty())
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held.as_ref().map_or(0, Vec::len)
    }

    /// Handles a RESP3 push from a primary.
    pub(super) fn receive(&mut self, push: &[u8], out: &mut Reply) {
        match split_header(push).and_then(|(_, elements)| string(elements)) {
            Some((b"message" | b"pmessage" | b"smessage", _)) => {
                let marker = if out.protocol == Protocol::Resp3 { b'>' } else { b'*' };
                let bytes = self.held.as_mut().unwrap_or(&mut out.bytes);
                bytes.push(marker);
                bytes.extend_from_slice(&push[1..]);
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
            self.topics.0[topic as usize].insert(name.clone());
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
            self.add_subscription_request(SUBSCRIBE, topic, &names);
            SessionEffect::Subscribe(topic, names)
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
        names.chunks(size).for_each(|names| self.add_subscription_request(commands, topic, names));
    }

    fn add_subscription_request(&mut self, commands: [&str; 3], topic: Topic, names: &[Box<[u8]>]) {
        let sharded = names.first().filter(|_| topic == Topic::Sharded);
        let target = sharded.map_or(Target::Set(0), |name| Target::Slot(slot_of(name)));
        let dispatch = Dispatch {
            target,
            lane: LinkKind::Subscriptions,
            replies: 1,
            is_repeatable: true,
            is_script: false,
        };
        self.round.add_request(dispatch, |out| {
            out.array(1 + names.len());
            out.text(commands[topic as usize]);
            names.iter().for_each(|name| out.bulk(name));
            put_request(out, &[b"HELLO"]);
        });
    }
}
