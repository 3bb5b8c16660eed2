//! Redis Cluster redirects: MOVED for keys of other nodes, and CROSSSLOT for keys in several slots.
//!
//! Follows <https://valkey.io/topics/cluster-spec/>. Nothing is forwarded: the client retries at
//! the right node.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

use crate::ids::{ShardId, SlotId};
use crate::reply::Reply;
use crate::session::{ServerMode, Session, Transaction};
use crate::slot::slot_of;

use super::connection::transaction;
use super::policy::RequestPolicy;
use super::{Args, CommandSpec, Flags, NodeApi, Shard, count_rejected, replica, sharded};

/// One shard as a node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNode {
    /// The node ID: forty hexadecimal digits, new with each start.
    pub id: String,
    /// The ID of this node's Redis Cluster shard, which has no replicas. Same format as `id`.
    pub shard_id: String,
    /// The plaintext port.
    pub port: u16,
    /// The TLS port, if any.
    pub tls_port: Option<u16>,
}

/// Why a command gets a cluster redirect or error instead of running on this shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redirect {
    /// Another shard owns the slot.
    Moved(SlotId, ShardId),
    /// The keys are in several slots.
    CrossSlot,
    /// Another node of the sharded cache owns the slot.
    OtherNode(SlotId),
    /// The command has no keys, but only a primary can run it.
    NotPrimary,
    /// The command is not a read, and this node is a replica of an unsharded cache.
    Replica,
}

/// Checks that all slots are the same and belong to this shard.
#[inline]
fn served(shard: &Shard, mut slots: impl Iterator<Item = SlotId>) -> Result<(), Redirect> {
    let Some(first) = slots.next() else { return Ok(()) };
    if slots.any(|slot| slot != first) {
        return Err(Redirect::CrossSlot);
    }
    let home = shard.port_partition().home(first);
    if home == shard.id { Ok(()) } else { Err(Redirect::Moved(first, home)) }
}

pub(super) fn slots_of(spec: &CommandSpec, args: &Args<'_>) -> impl Iterator<Item = SlotId> {
    spec.keys.of(args).map(|n| args.known_slot(n).unwrap_or_else(|| slot_of(args.at(n))))
}

/// Checks that the keys of all queued commands are in one slot.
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

/// Whether the command's keys are in one slot that this shard owns.
#[inline]
pub(super) fn serves(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    let one = spec.keys.is_single();
    match args.known_slot(spec.keys.first as usize).filter(|_| one) {
        Some(slot) => shard.port_partition().home(slot) == shard.id,
        None => serves_all_keys(shard, spec, args),
    }
}

#[inline(never)]
fn serves_all_keys(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    served(shard, slots_of(spec, args)).is_ok()
}

/// The redirect for a command, if it needs one. Commands in MULTI are checked one by one, and again
/// together at EXEC.
pub(super) fn redirect_for(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Option<Redirect> {
    if shard.replica.is_some() {
        if replica::queues_read(shard, session, spec, args) {
            return None;
        } else if !shard.is_sharded() {
            return replica::rejection(session, spec);
        }
    }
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
                return None; // EXEC reports these itself
            }
            are_in_one_slot(transaction)
        }
        Some(_) if spec.flags.has(Flags::NO_MULTI) => return None, // rejected when it is queued
        _ => served(shard, slots_of(spec, args)),
    };
    verdict.err()
}

/// Replies with the redirect error, and discards or fails the client's open transaction.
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
        Redirect::NotPrimary | Redirect::Replica if spec.flags.has(Flags::WRITE) => {
            sharded::READ_ONLY.into()
        }
        Redirect::Replica => "READONLY A replica cannot run this; send it to the primary".into(),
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
        transaction::discard_transaction(shard, session);
    } else if let Some(transaction) = &mut session.transaction {
        transaction.refused = true;
    }
    count_rejected(shard, spec, &text);
    let is_marked = matches!(redirect, Redirect::OtherNode(_))
        && spec.request_policy == RequestPolicy::Script
        && session.transaction.is_none()
        && (session.is_remote || session.is_proxy_link());
    if is_marked {
        reply.bytes.extend_from_slice(format!("!{}\r\n{text}\r\n", text.len()).as_bytes());
    } else {
        reply.error(text.as_bytes());
    }
}

/// The error text of a reply, if that is the redirect of a script that has not run.
///
/// A script can return any simple error, so the proxy port cannot trust a MOVED. Its links get these
/// redirects as blob errors of RESP3, which no script can return. So do other shards, which convert
/// them for all other clients.
#[inline]
pub fn script_redirect(reply: &[u8]) -> Option<&[u8]> {
    let rest = reply.strip_prefix(b"!")?;
    rest[rest.iter().position(|byte| *byte == b'\n')? + 1..].strip_suffix(b"\r\n")
}

/// The local IP address that the client connected to. Redirects use it, since the ports of the
/// node's other shards are reachable at the same address.
pub(super) fn reached_address(session: &Session) -> String {
    // A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6.
    let ip = session.local.as_ref().map(SocketAddr::ip);
    ip.map_or_else(String::new, |ip| ip.to_canonical().to_string())
}

/// The port of `node` for this client: the TLS port if the client uses TLS.
pub(super) fn reached_port(session: &Session, nodes: &[ClusterNode], node: &ClusterNode) -> u16 {
    let own = session.local.as_ref().map(SocketAddr::port);
    let is_tls = own.is_some() && nodes.iter().any(|node| node.tls_port == own);
    node.tls_port.filter(|_| is_tls).unwrap_or(node.port)
}

#[cfg(test)]
mod tests;
