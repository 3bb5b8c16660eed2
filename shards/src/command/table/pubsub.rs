//! Table entries of the pub/sub commands.

#![forbid(unsafe_code)]

use super::command;
use crate::command::connection::pubsub;
use crate::command::forwarding::{Combine, ProxyRoute, RelayRoute};
use crate::command::policy::{RequestPolicy, ResponsePolicy};
use crate::command::server::introspect;
use crate::command::spec::{CommandSpec, Flags, Group, KeySpec};

#[rustfmt::skip]
pub(super) const ALL: &[CommandSpec] = &[
    command("psubscribe", -2, "<pattern> ...", pubsub::subscribe)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::KEEPS_ARGS], KeySpec::NONE)
        .request_policy(RequestPolicy::Subscribe)
        .doc("2.0.0", "O(N) in the number of patterns", "Subscribes to all channels that match \
            the patterns."),
    command("publish", 3, "<channel> <message>", pubsub::publish)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE, Flags::FAST], KeySpec::NONE)
        .forward(ProxyRoute::FirstSet, RelayRoute::Primary)
        .request_policy(RequestPolicy::Channel)
        .doc("2.0.0", "O(N + M) in the number of subscribers and of all patterns", "Publishes a \
            message on a channel and returns the number of receivers."),
    command("pubsub", -2, "", introspect::help)
        .is(Group::PubSub, &[Flags::CONTAINER], KeySpec::NONE)
        .doc("2.8.0", "as the subcommand", "Tells of channels."),
    command("pubsub|channels", -2, "[ <pattern> ]", pubsub::channels)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::FirstSet, RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Arrays))
        .doc("2.8.0", "O(N) in the number of channels", "Returns the channels with subscribers."),
    command("pubsub|help", 2, "", introspect::help)
        .is(Group::PubSub, &[Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::AnyPrimary, RelayRoute::Opaque)
        .doc("6.2.0", "O(1)", "Returns the subcommands."),
    command("pubsub|numpat", 2, "", pubsub::numpat)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::FirstSet, RelayRoute::Opaque)
        .doc("2.8.0", "O(N) in the number of patterns", "Counts the subscribed patterns."),
    command("pubsub|numsub", -2, "[ <channel> ... ]", pubsub::numsub)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::FirstSet, RelayRoute::Opaque)
        .request_policy(RequestPolicy::EachChannel)
        .doc("2.8.0", "O(N) in the number of channels and their subscribers", "Counts the \
            subscribers of channels, without subscriptions by pattern."),
    command("pubsub|shardchannels", -2, "[ <pattern> ]", pubsub::shard_channels)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::All(Combine::Concatenate), RelayRoute::Opaque)
        .request_policy(RequestPolicy::AllShards(ResponsePolicy::Arrays))
        .doc("7.0.0", "O(N) in the number of sharded channels", "Returns the sharded channels \
            with subscribers."),
    command("pubsub|shardnumsub", -2, "[ <shardchannel> ... ]", pubsub::shard_numsub)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .forward(ProxyRoute::Unsupported, RelayRoute::Opaque)
        .request_policy(RequestPolicy::EachChannel)
        .doc("7.0.0", "O(N) in the number of channels and their subscribers", "Counts the subscribers of sharded channels."),
    command("punsubscribe", -1, "[ <pattern> ... ]", pubsub::unsubscribe)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .request_policy(RequestPolicy::Subscribe)
        .doc("2.0.0", "O(N) in the number of patterns", "Unsubscribes from these patterns, or \
            from all."),
    command("spublish", 3, "<shardchannel> <message>", pubsub::publish)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::LOADING, Flags::STALE, Flags::FAST], KeySpec::ONE)
        .forward(ProxyRoute::Keys, RelayRoute::Primary)
        .key_access(&["not_key"])
        .doc("7.0.0", "O(N) in the number of subscribers", "Publishes a message on a sharded \
            channel and returns the number of receivers."),
    command("ssubscribe", -2, "<shardchannel> ...", pubsub::subscribe)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::KEEPS_ARGS], KeySpec::ALL)
        .request_policy(RequestPolicy::Subscribe)
        .key_access(&["not_key"])
        .doc("7.0.0", "O(N) in the number of channels", "Subscribes to sharded channels."),
    command("subscribe", -2, "<channel> ...", pubsub::subscribe)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE, Flags::KEEPS_ARGS], KeySpec::NONE)
        .request_policy(RequestPolicy::Subscribe)
        .doc("2.0.0", "O(N) in the number of channels", "Subscribes to channels."),
    command("sunsubscribe", -1, "[ <shardchannel> ... ]", pubsub::unsubscribe)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::ALL)
        .request_policy(RequestPolicy::Subscribe)
        .key_access(&["not_key"])
        .doc("7.0.0", "O(N) in the number of channels", "Unsubscribes from these sharded \
            channels, or from all."),
    command("unsubscribe", -1, "[ <channel> ... ]", pubsub::unsubscribe)
        .is(Group::PubSub, &[Flags::PUBSUB, Flags::NOSCRIPT, Flags::LOADING, Flags::STALE], KeySpec::NONE)
        .request_policy(RequestPolicy::Subscribe)
        .doc("2.0.0", "O(N) in the number of channels", "Unsubscribes from these channels, or \
            from all."),
];
