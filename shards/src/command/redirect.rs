//! What a cluster node does not serve: keys of other nodes, and keys of several slots at once.
//!
//! Owns the rule and the words of Redis Cluster (<https://valkey.io/topics/cluster-spec/>,
//! MOVED redirection and multi-key operations). Forwards nothing: who is turned away asks
//! elsewhere.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

use crate::ids::{ShardId, SlotId};
use crate::reply::Reply;
use crate::session::{ServerMode, Session, Transaction};
use crate::slot::slot_of;

use super::connection::transaction;
use super::policy::RequestPolicy;
use super::{Args, CommandSpec, Flags, NodeApi, Shard, count_rejected, sharded};

/// One shard as a node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNode {
    /// Forty hexadecimal digits, new with each start.
    pub id: String,
    /// The same of the group of this node and its replicas, of which there are none.
    pub shard_id: String,
    /// Where it listens.
    pub port: u16,
    /// Where it listens for clients with TLS.
    pub tls_port: Option<u16>,
}

/// Why a command is not served here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redirect {
    /// Its slot is another shard's.
    Moved(SlotId, ShardId),
    /// Its keys are in several slots.
    CrossSlot,
    /// Its slot is not served by this node of a sharded cache.
    OtherNode(SlotId),
    /// It has no keys, but only a primary can run it.
    NotPrimary,
}

/// Whether keys of these slots are served here together.
#[inline]
fn served(shard: &Shard, mut slots: impl Iterator<Item = SlotId>) -> Result<(), Redirect> {
    let Some(first) = slots.next() else { return Ok(()) };
    if slots.any(|slot| slot != first) {
        return Err(Redirect::CrossSlot);
    }
    let home = shard.partition.home(first);
    if home == shard.id { Ok(()) } else { Err(Redirect::Moved(first, home)) }
}

pub(super) fn slots_of(spec: &CommandSpec, args: &Args<'_>) -> impl Iterator<Item = SlotId> {
    spec.keys.of(args).map(|n| args.known_slot(n).unwrap_or_else(|| slot_of(args.at(n))))
}

/// Whether the keys of queued commands, each of which is served here, are in one slot.
fn are_in_one_slot(transaction: &Transaction) -> Result<(), Redirect> {
    let mut slot = None;
    for (spec, args) in &transaction.queue {
        for other in slots_of(spec, &args.as_args()) {
            if *slot.get_or_insert(other) != other {
                return Err(Redirect::CrossSlot);
            }
        }
    }
    Ok(())
}

/// Whether a command outside any transaction is served here, as far as its keys say.
#[inline]
pub(super) fn serves(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    let one = spec.keys.is_single();
    match args.known_slot(spec.keys.first as usize).filter(|_| one) {
        Some(slot) => shard.partition.home(slot) == shard.id,
        None => served(shard, slots_of(spec, args)).is_ok(),
    }
}

/// Why a command that might run or be queued is not served to this client, if it is not.
/// Queued commands are judged one by one, and together by EXEC.
pub(super) fn redirect_for(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Option<Redirect> {
    if let Some(redirect) =
        shard.routing.as_ref().and_then(|it| sharded::redirect_for(it, session, spec, args))
    {
        return Some(redirect);
    }
    if session.mode == ServerMode::Standalone {
        return None;
    }
    let verdict = match &session.transaction {
        Some(transaction) if spec.request_policy == RequestPolicy::Exec => {
            if transaction.refused || shard.store.watches.is_broken(session.id) {
                return None; // EXEC has its own answer
            }
            are_in_one_slot(transaction)
        }
        Some(_) if spec.flags.has(Flags::NO_MULTI) => return None, // refused for that
        _ => served(shard, slots_of(spec, args)),
    };
    verdict.err()
}

/// Says so, and ends or spoils the transaction that the command would have been part of.
pub(super) fn reply_redirect(
    shard: &mut Shard,
    session: &mut Session,
    node: &dyn NodeApi,
    spec: &'static CommandSpec,
    redirect: Redirect,
    reply: &mut Reply,
) {
    let topology = shard.routing.as_ref().map(|routing| &routing.topology);
    let text = match redirect {
        Redirect::NotPrimary if spec.flags.has(Flags::WRITE) => sharded::READ_ONLY.into(),
        Redirect::NotPrimary => {
            "ERR This node is not a primary; CLUSTER NODES lists the primaries".into()
        }
        Redirect::OtherNode(slot) => {
            shard.stats.redirected.add(1);
            topology.map(|topology| topology.redirection(slot, session)).unwrap_or_default()
        }
        Redirect::CrossSlot => {
            shard.stats.refused_cross_slot.add(1);
            "CROSSSLOT Keys in request don't hash to the same slot".into()
        }
        Redirect::Moved(slot, home) => {
            shard.stats.redirected.add(1);
            let nodes = &node.info().cluster;
            let home = nodes.get(usize::from(home.0));
            let port = home.map_or(0, |node| reached_port(session, nodes, node));
            let announced = topology.and_then(|topology| topology.moved_here(slot, session));
            announced.unwrap_or_else(|| {
                format!("MOVED {} {}:{port}", slot.get(), reached_address(session))
            })
        }
    };
    if spec.request_policy == RequestPolicy::Exec {
        transaction::forget(shard, session);
    } else if let Some(transaction) = &mut session.transaction {
        transaction.refused = true;
    }
    count_rejected(shard, spec, &text);
    reply.error(text.as_bytes());
}

/// The address under which the client has reached this node, without the port; it reaches
/// the others under the same.
pub(super) fn reached_address(session: &Session) -> String {
    // A socket of both families shows an IPv4 address as one of IPv6.
    let ip = session.local.as_ref().map(SocketAddr::ip);
    ip.map_or_else(String::new, |ip| ip.to_canonical().to_string())
}

/// The port at which a client reaches a node: one with TLS, if it has come to one.
pub(super) fn reached_port(session: &Session, nodes: &[ClusterNode], node: &ClusterNode) -> u16 {
    let own = session.local.as_ref().map(SocketAddr::port);
    let is_secured = own.is_some() && nodes.iter().any(|node| node.tls_port == own);
    node.tls_port.filter(|_| is_secured).unwrap_or(node.port)
}

#[cfg(test)]
mod tests;
