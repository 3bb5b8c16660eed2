//! Pub/sub commands: SUBSCRIBE and its variants, PUBLISH, SPUBLISH and PUBSUB.
//!
//! With several shards, the shard that owns a channel learns of a subscribe or unsubscribe before
//! the client gets its confirmation ([`crate::multi_shard`]). The client therefore receives exactly
//! the messages published between the two confirmations.

#![forbid(unsafe_code)]

use base::room::{self, Need, Reservation, STEP_BYTES};
use store::glob;
use store::pace;

use crate::command::working_memory::ask;
use crate::command::{CommandError, CommandSpec, Context, Flags, Shard};
use crate::effects::Unsubscribed;
use crate::ids::ShardId;
use crate::pubsub::{Publication, SHARED_PAYLOAD_BYTES, Subscriber, Topic};
use crate::reply::Protocol;
use crate::session::{Session, Topics};
use crate::slot::slot_of;

/// The copies of a message on its way to other nodes.
const CLUSTER_COPIES: usize = 3;

type Done = Result<(), CommandError>;

/// The error for a command that a RESP2 subscriber may not run, because it could not tell the reply
/// from a message.
pub(crate) fn refused_to_subscriber(session: &Session, spec: &CommandSpec) -> Option<String> {
    if may_run_subscribed(session, spec) {
        return None;
    }
    Some(format!(
        "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
         allowed in this context",
        spec.name
    ))
}

/// Whether the client's subscriptions allow it to run this command.
pub(crate) fn may_run_subscribed(session: &Session, spec: &CommandSpec) -> bool {
    !session.is_subscriber()
        || session.protocol == Protocol::Resp3
        || is_confirmed(spec)
        || matches!(spec.name, "ping" | "quit")
}

/// Whether the command subscribes or unsubscribes. Its confirmation is pushed like a Pub/Sub
/// message, even after `CLIENT REPLY OFF`.
pub fn is_confirmed(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::PUBSUB) && spec.flags.has(Flags::NOSCRIPT) || spec.name == "reset"
}

/// Whether the command is SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE.
pub(crate) fn is_subscribe(spec: &CommandSpec) -> bool {
    matches!(spec.name, "subscribe" | "psubscribe" | "ssubscribe")
}

/// Whether a pub/sub command takes channels, patterns or sharded channels.
pub(crate) fn topic_of(spec: &CommandSpec) -> Topic {
    match spec.name {
        "psubscribe" | "punsubscribe" => Topic::Pattern,
        "ssubscribe" | "sunsubscribe" | "spublish" => Topic::Sharded,
        _ => Topic::Channel,
    }
}

/// The other shards that must be told of a subscription: the one that owns the channel, or all of
/// them for subscriptions that every shard tracks.
fn homes(shard: &Shard, topic: Topic, name: &[u8]) -> impl Iterator<Item = ShardId> + use<> {
    let (me, home) = (shard.id, shard.partition.home(slot_of(name)));
    let everywhere = topic.is_known_everywhere(name);
    let all = (0..shard.partition.shards()).map(ShardId);
    all.filter(move |other| *other != me && (everywhere || *other == home))
}

/// Removes a subscription, and queues notifications for the other shards that know of it.
pub(crate) fn forget(shard: &mut Shard, topic: Topic, name: &[u8], connection: u64) {
    let subscriber = Subscriber { shard: shard.id, connection };
    shard.subscriptions.remove(topic, name, subscriber);
    let reported: Vec<ShardId> = homes(shard, topic, name).collect();
    let unsubscribed = |home| (home, Unsubscribed { topic, name: name.into(), subscriber });
    shard.effects.unsubscribe.extend(reported.into_iter().map(unsubscribed));
}

/// Removes all subscriptions of a client.
pub(crate) fn forget_all(shard: &mut Shard, session: &mut Session) {
    let Some(topics) = session.topics.take() else { return };
    for topic in Topic::ALL {
        for name in &topics.0[topic as usize] {
            forget(shard, topic, name, session.connection);
        }
    }
}

/// Pushes the confirmation of a subscribe or unsubscribe, with the remaining subscription count.
fn confirm(c: &mut Context<'_>, topic: Topic, name: Option<&[u8]>, what: &str) {
    let count = c.session.topics.as_ref().map_or(0, |topics| match topic {
        Topic::Sharded => topics.0[Topic::Sharded as usize].len(),
        _ => topics.0[Topic::Channel as usize].len() + topics.0[Topic::Pattern as usize].len(),
    });
    c.reply.push(3);
    c.reply.bulk(what.as_bytes());
    match name {
        Some(name) => c.reply.bulk(name),
        None => c.reply.null(),
    }
    c.reply.count(count);
}

pub(crate) fn subscribe(c: &mut Context<'_>) -> Done {
    let (topic, connection) = (topic_of(c.spec), c.session.connection);
    let shards = usize::from(c.shard.partition.shards());

    for name in c.args.from(1) {
        if c.session.is_remote {
            // The client disconnected while the other shards were being notified.
            forget(c.shard, topic, name, connection);
            continue;
        }
        let topics = c.session.topics.get_or_insert_with(|| Box::new(Topics::new(shards)));
        if topics.0[topic as usize].insert(name) {
            let subscriber = Subscriber { shard: c.shard.id, connection };
            c.shard.subscriptions.add(topic, name, subscriber);
        }
        confirm(c, topic, Some(name), c.spec.name);
    }
    Ok(())
}

pub(crate) fn unsubscribe(c: &mut Context<'_>) -> Done {
    let topic = topic_of(c.spec);
    let mut names: Vec<Box<[u8]>> = c.args.from(1).map(Box::from).collect();
    if names.is_empty() {
        let own = c.session.topics.as_ref().map(|topics| &topics.0[topic as usize]);
        names = pace::each(own.into_iter().flatten()).cloned().collect();
        if names.is_empty() {
            confirm(c, topic, None, c.spec.name);
        }
    }
    for name in names {
        if let Some(topics) = &mut c.session.topics
            && topics.0[topic as usize].remove(&name)
        {
            if topics.0.iter().all(|names| names.is_empty()) {
                c.session.topics = None;
            }
            let subscriber = Subscriber { shard: c.shard.id, connection: c.session.connection };
            c.shard.subscriptions.remove(topic, &name, subscriber);
        }
        confirm(c, topic, Some(&name), c.spec.name);
    }
    Ok(())
}

pub(crate) fn publish(c: &mut Context<'_>) -> Done {
    let topic = topic_of(c.spec);
    let (channel, payload) = (c.args.at(1), c.args.at(2));

    let len = channel.len() + payload.len();

    // The copies for other nodes are made last, and must outlast the claims for this node's.
    let mut _for_cluster = Reservation::default();
    if len >= STEP_BYTES && c.shard.published().is_some() {
        _for_cluster =
            Reservation::new(Need::Work, CLUSTER_COPIES * len).ok_or(CommandError::NoRoom)?;
    }

    let mut receivers = 0;
    if !c.shard.subscriptions.is_empty() {
        ask(len)?;
        let mut message = Publication {
            topic,
            channel: channel.into(),
            payload: payload.into(),
            is_key_event: false,
            is_direct: c.counted && !c.in_exec, // a script on several shards sends uncounted parts
            key_owner: None,
            reservation: Reservation::default(),
        };

        let audience = Audience::of(c.shard, &message);
        if c.shard.memory_ceiling > 0 && audience.receivers > 0 {
            message.reservation = reserve_copies(&message, &audience)?;
        }
        receivers = audience.receivers;
        audience.queue(c.shard, message);
    }

    if topic == Topic::Channel {
        c.shard.publish_to_cluster(channel, payload);
    }
    c.reply.count(receivers);
    Ok(())
}

/// Asks for the room of the copies that deliver a message. That of many is reserved, since other shards
/// may make them much later.
fn reserve_copies(message: &Publication, audience: &Audience) -> Result<Reservation, CommandError> {
    /// The bytes of a delivery besides the channel and the payload.
    const FRAMING_BYTES: usize = 64;
    const MIN_RESERVED_BYTES: usize = STEP_BYTES / 8;

    let is_shared = message.payload.len() >= SHARED_PAYLOAD_BYTES;
    let copies = if is_shared { audience.shards.len() } else { audience.receivers };
    let bytes = copies * message.payload.len()
        + audience.receivers * (FRAMING_BYTES + message.channel.len());

    if bytes < MIN_RESERVED_BYTES {
        return room::take(bytes).then(Reservation::default).ok_or(CommandError::NoRoom);
    }
    Reservation::new(Need::Work, bytes).ok_or(CommandError::NoRoom)
}

/// Publishes a keyspace notification about `key`.
pub(crate) fn publish_key_event(shard: &mut Shard, key: &[u8], channel: &[u8], payload: &[u8]) {
    if !shard.subscriptions.is_empty() {
        let (channel, payload) = (channel.into(), payload.into());
        let key_owner = (!shard.settings.broadcasts_key_events)
            .then(|| shard.port_partition().home(slot_of(key)));
        let message = Publication {
            topic: Topic::Channel,
            channel,
            payload,
            is_key_event: true,
            is_direct: false,
            key_owner,
            reservation: Reservation::default(),
        };
        Audience::of(shard, &message).queue(shard, message);
    }
}

/// The subscribers of a message.
struct Audience {
    receivers: usize,
    shards: Vec<ShardId>,
}

impl Audience {
    fn of(shard: &Shard, message: &Publication) -> Self {
        let mut receivers = 0;
        let mut shards = Vec::new();

        shard.subscriptions.for_each_receiver(message, |_, subscribers| {
            receivers += subscribers.len();
            let mut next = subscribers.first();
            while let Some(subscriber) = next {
                if !shards.contains(&subscriber.shard) {
                    shards.push(subscriber.shard);
                }
                let last = Subscriber { connection: u64::MAX, ..*subscriber };
                next = subscribers.range(last..).find(|other| other.shard != last.shard);
            }
        });
        Self { receivers, shards }
    }

    /// Queues the message for the shards of its subscribers.
    fn queue(self, shard: &mut Shard, message: Publication) {
        if self.receivers > 0 {
            shard.effects.publish.push((message, self.shards));
        }
    }
}

/// Lists the active channels that this shard owns, like one node of a Redis Cluster.
fn own_channels(c: &mut Context<'_>, topic: Topic) -> Done {
    if c.args.len() > 3 {
        let name = String::from_utf8_lossy(c.args.at(1)).into_owned();
        let text = format!(
            "ERR unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
        );
        return Err(CommandError::Other(text));
    }
    let pattern = if c.args.len() == 3 { Some(c.pattern(2)?) } else { None };
    let (partition, me) = (c.shard.partition, c.shard.id);
    let names: Vec<&[u8]> = c
        .shard
        .subscriptions
        .all(topic)
        .map(|(name, _)| name)
        .filter(|name| partition.home(slot_of(name)) == me)
        .filter(|name| pattern.is_none_or(|pattern| glob::matches(pattern, name, false)))
        .collect();

    c.reply.guarded(|reply| {
        reply.array(names.len());
        names.into_iter().for_each(|name| reply.bulk(name));
    })
}

pub(crate) fn channels(c: &mut Context<'_>) -> Done {
    own_channels(c, Topic::Channel)
}

pub(crate) fn shard_channels(c: &mut Context<'_>) -> Done {
    own_channels(c, Topic::Sharded)
}

fn numbers(c: &mut Context<'_>, topic: Topic) -> Done {
    c.reply.array(2 * (c.args.len() - 2));
    for name in c.args.from(2) {
        c.reply.bulk(name);
        c.reply.count(c.shard.subscriptions.of(topic, name).count());
    }
    Ok(())
}

pub(crate) fn numsub(c: &mut Context<'_>) -> Done {
    numbers(c, Topic::Channel)
}

pub(crate) fn shard_numsub(c: &mut Context<'_>) -> Done {
    numbers(c, Topic::Sharded)
}

pub(crate) fn numpat(c: &mut Context<'_>) -> Done {
    c.reply.count(c.shard.subscriptions.all(Topic::Pattern).count());
    Ok(())
}
