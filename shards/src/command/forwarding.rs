//! The column of the command table for nodes that pass commands on to a primary.

#![forbid(unsafe_code)]

use super::spec::{Flags, Group, KeySpec};

/// How the proxy port combines the replies of all primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// The first reply.
    First,
    /// The first reply that is neither an error nor null.
    Any,
    /// The sum of the integers.
    Sum,
    /// The smallest integer, or the smallest of each element.
    Minimum,
    /// One array with all elements.
    Concatenate,
    /// The INFO of one server with all keys.
    Info,
}

/// Where the proxy port sends a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyRoute {
    /// To the primary that owns its keys.
    Keys,
    /// To the primary of the first replica set, which has all subscribers.
    FirstSet,
    /// To any reachable primary.
    AnyPrimary,
    /// To all primaries.
    All(Combine),
    /// To all primaries, on connections of its own, since it blocks or must pass a running script.
    AllUnshared(Combine),
    /// To one primary after the other, by its cursor.
    Scan,
    /// It begins, ends or guards a transaction.
    Transaction,
    /// It changes the client's subscriptions.
    Subscription,
    /// Nowhere: it concerns the client's connection, and the proxy replies itself.
    Connection,
    /// Nowhere: the proxy replies with an error.
    Unsupported,
}

/// How a replica treats a command of a relayed client that has sent READONLY.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayRoute {
    /// A read that the replica may serve.
    Read,
    /// A command for the primary that has one reply.
    Primary,
    /// A command that may not have exactly one reply, or that leaves state which the replica would
    /// lack. Unless the relay follows that state, the primary gets all later commands.
    Opaque,
}

/// The routes that follow from a command's keys and flags. The table rejects
/// [`ProxyRoute::Keys`] for a command without keys, so most such rows must name their routes.
pub(super) const fn default_routes(
    group: Group,
    flags: Flags,
    keys: KeySpec,
) -> (ProxyRoute, RelayRoute) {
    match group {
        // A container is what remains of an unknown subcommand, with which clients probe.
        _ if flags.has(Flags::CONTAINER) => (ProxyRoute::Unsupported, RelayRoute::Primary),
        Group::Transactions => (ProxyRoute::Transaction, RelayRoute::Primary),
        Group::Memcached => (ProxyRoute::Unsupported, RelayRoute::Opaque),
        Group::PubSub if flags.has(Flags::NOSCRIPT) => {
            (ProxyRoute::Subscription, RelayRoute::Opaque)
        }
        Group::Scripting | Group::Limits => (ProxyRoute::Keys, RelayRoute::Primary),
        _ if flags.has(Flags::WRITE) => (ProxyRoute::Keys, RelayRoute::Primary),
        _ if keys.is_none() || !flags.has(Flags::READONLY) => {
            (ProxyRoute::Keys, RelayRoute::Opaque)
        }
        _ if flags.has(Flags::BLOCKING) => (ProxyRoute::Keys, RelayRoute::Primary),
        _ => (ProxyRoute::Keys, RelayRoute::Read),
    }
}
