//! FAILOVER and CLUSTER FAILOVER, which ask the replication thread to hand the primary role over to
//! a replica.
//!
//! As in Redis, the reply only says that the failover has begun. Only an in-sync replica can take
//! over, so FORCE and TAKEOVER have no effect; a failed primary is replaced automatically.

#![forbid(unsafe_code)]

use replication::{Endpoint, ReplicaInfo, Role, Successor};
use store::number;

use crate::command::{CommandError, Context};

type Done = Result<(), CommandError>;

fn has_address(endpoint: &Endpoint, host: &[u8], port: i64) -> bool {
    let ports = [Some(endpoint.port), endpoint.tls_port, endpoint.direct_port];
    endpoint.host.as_bytes() == host && ports.into_iter().flatten().any(|it| i64::from(it) == port)
}

/// The replicas that could take over from this primary.
pub(super) fn candidates<'a>(c: &'a Context<'_>) -> impl Iterator<Item = &'a ReplicaInfo> {
    let replicas = c.shard.replication.iter().flat_map(|it| &it.topology.replicas);
    replicas.filter(|replica| replica.state.is_in_sync && replica.state.is_connected)
}

pub(crate) fn failover(c: &mut Context<'_>) -> Done {
    let (mut to, mut n) = (None, 1);
    while let Some(word) = c.args.get(n) {
        n += match &*word.to_ascii_lowercase() {
            b"abort" if c.args.len() == 2 => {
                return Err(CommandError::Text("ERR No failover in progress."));
            }
            b"to" if n + 2 < c.args.len() && to.is_none() => {
                to = Some((c.args.at(n + 1), c.integer(n + 2)?));
                3
            }
            b"timeout" if n + 1 < c.args.len() => match number::integer(c.args.at(n + 1)) {
                Some(1..) => 2,
                _ => return Err(CommandError::Text("ERR FAILOVER timeout must be greater than 0")),
            },
            b"force" => 1,
            _ => return Err(CommandError::Syntax),
        };
    }
    if c.shard.replica.is_some() {
        return Err(CommandError::Text("ERR FAILOVER is not valid when server is a replica."));
    }
    if candidates(c).next().is_none() {
        return Err(CommandError::Text("ERR FAILOVER requires connected replicas."));
    }
    let successor = match to {
        None => Successor::Any,
        Some((host, port)) => candidates(c)
            .find(|replica| has_address(&replica.endpoint, host, port))
            .map(|replica| Successor::Node(replica.state.node))
            .ok_or(CommandError::Text("ERR FAILOVER target HOST and PORT is not a replica."))?,
    };
    c.shard.failover.set(successor);
    c.reply.ok();
    Ok(())
}

pub(crate) fn cluster_failover(c: &mut Context<'_>) -> Done {
    let is_option =
        |word: &[u8]| word.eq_ignore_ascii_case(b"force") || word.eq_ignore_ascii_case(b"takeover");
    c.limit_arguments(3)?;
    if !c.args.from(2).all(is_option) {
        return Err(CommandError::Syntax);
    }
    let upstream = c.shard.replica.as_ref().map(|replica| &replica.upstream);
    let Some(upstream) = upstream.filter(|it| it.progress.role == Role::Replica) else {
        super::cluster::only_in_cluster(c)?;
        return Err(CommandError::Text("ERR You should send CLUSTER FAILOVER to a replica"));
    };
    if !upstream.progress.is_in_sync {
        return Err(CommandError::Text("ERR This replica is not in sync, so it cannot take over"));
    }
    c.shard.failover.set(Successor::Node(upstream.me));
    c.reply.ok();
    Ok(())
}
