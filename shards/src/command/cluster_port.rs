//! The hash slots of the cluster ports, on which each shard acts as a Redis Cluster node. Clients
//! cache the assignment, so it stays the same when keys are rebalanced between shards.
//!
//! While the keys are not spread over all shards, a port's commands run on the one shard that owns
//! its slots, and cover only those slots.

#![forbid(unsafe_code)]

use store::journal::SlotRange;

use super::{Args, CommandSpec, Group, RequestPolicy, Shard, reach_of, resolve};
use crate::ids::{ShardId, SlotId};
use crate::partition::Partition;
use crate::script::Reach;
use crate::session::{ServerMode, Session};

/// The hash slots that one shard's Redis Cluster port advertises, and the shard that currently owns
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterPort {
    /// The shard that currently owns the hash slots of this Redis Cluster port.
    pub home: ShardId,
    first: SlotId,
    last: SlotId,
}

impl ClusterPort {
    /// Whether the port serves `slot`.
    pub fn contains(self, slot: SlotId) -> bool {
        self.slots().contains(&slot)
    }

    pub(crate) fn slots(self) -> SlotRange {
        self.first..=self.last
    }
}

impl Shard {
    /// The assignment of hash slots to the shards' Redis Cluster ports, as advertised to clients.
    #[inline]
    pub fn port_partition(&self) -> Partition {
        if self.settings.has_dynamic_key_shards { self.partition.spread() } else { self.partition }
    }

    /// Whether a client uses a per-shard Redis Cluster port while keys are not spread over all
    /// shards, so that the shards do not own the hash slots that their ports advertise.
    #[inline]
    pub fn lacks_port_slots(&self, session: &Session) -> bool {
        session.mode == ServerMode::Cluster && self.partition != self.port_partition()
    }

    /// The cluster port of a client, or `None` for a client of the standalone port.
    pub fn cluster_port(&self, session: &Session) -> Option<ClusterPort> {
        if session.mode != ServerMode::Cluster {
            return None;
        }
        let origin = session.stands_for.filter(|_| session.is_remote);
        let shard = origin.map_or(self.id, |(shard, _)| shard);
        let (first, last) = self.port_partition().slots(shard).into_inner();
        // The number of key shards divides that of the ports, so one shard has the whole range.
        Some(ClusterPort { home: self.partition.home(first), first, last })
    }

    /// The hash slots of the Redis Cluster port that the client uses, if this shard stores the keys
    /// of several ports, so that commands must be limited to those slots.
    pub(crate) fn shared_port_slots(&self, session: &Session) -> Option<SlotRange> {
        self.cluster_port(session)
            .filter(|_| self.lacks_port_slots(session))
            .map(ClusterPort::slots)
    }

    /// The hash slots of this shard that a client's KEYS or SCAN iterates over.
    pub(crate) fn listed_slots(&self, session: &Session) -> SlotRange {
        self.shared_port_slots(session).unwrap_or_else(|| self.partition.slots(self.id))
    }
}

/// Whether a command may access keys, either as its own arguments or through commands that it runs,
/// as EXEC and scripts do.
pub fn may_use_keys(spec: &CommandSpec) -> bool {
    !spec.keys.is_none()
        || matches!(spec.request_policy, RequestPolicy::Script | RequestPolicy::Exec)
}

/// Whether a command reads or removes keys that it does not name, such as SCAN and FLUSHALL.
pub(crate) fn covers_unnamed_keys(spec: &CommandSpec) -> bool {
    match spec.request_policy {
        RequestPolicy::Cursor => true,
        RequestPolicy::AllShards(response) => {
            response.is_for_key_shards() && spec.group != Group::PubSub
        }
        _ => matches!(spec.name, "cluster|countkeysinslot" | "cluster|getkeysinslot"),
    }
}

/// Whether a request may access keys that it does not name, as SCAN and FLUSHALL do, or a script or
/// transaction that contains such a command. On a Redis Cluster port, it then concerns all of that
/// port's hash slots.
pub fn covers_port(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> bool {
    let covers = |spec: &'static CommandSpec, args: &Args<'_>| match spec.request_policy {
        RequestPolicy::Script => reach_of(&shard.scripts, spec, args) != Reach::Keys,
        _ => covers_unnamed_keys(resolve(spec, args)),
    };
    match &session.transaction {
        None => covers(spec, args),
        Some(transaction) => {
            spec.request_policy == RequestPolicy::Exec
                && !transaction.refused
                && transaction.queue.iter().any(|(spec, args)| covers(spec, &args.as_args()))
        }
    }
}
