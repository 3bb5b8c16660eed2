//! ROLE, WAIT, SENTINEL and the replication section of INFO.
//!
//! With one primary, clients of the Redis port always reach it, directly or through a relay, so
//! these commands describe the primary. Elsewhere they report the node's own role.

#![forbid(unsafe_code)]

use std::fmt::Write;

use replication::{Endpoint, ReplicaInfo, Successor, Topology};
use store::journal::Position;
use store::number;

use super::disk_wait::DiskWait;
use crate::command::{CommandError, Context, Flow, IncrementalOp, Shard};
use crate::replica_map::Acknowledge;
use crate::reply::Reply;
use crate::time::{Nanos, Now};

type Done = Result<(), CommandError>;

/// The service name under which Sentinel clients find the cache. Equals the Keyspace's name.
const SERVICE_NAME: &str = "default";

fn topology(shard: &Shard) -> Option<&Topology> {
    shard.replication.as_ref().map(|replication| &*replication.topology)
}

/// The full and the partial resyncs that this node has served, while it is a primary.
pub(super) fn resyncs(shard: &Shard) -> [u64; 2] {
    let counters = topology(shard).map(|it| it.progress.counters).unwrap_or_default();
    [counters.full_resyncs, counters.partial_resyncs]
}

fn connected(topology: &Topology) -> impl Iterator<Item = &ReplicaInfo> {
    topology.replicas.iter().filter(|replica| replica.state.is_connected)
}

/// The primary that this node follows as a replica or as a spare (a node without a copy of the
/// keys), as ROLE and INFO report it.
pub(crate) struct FollowedPrimary<'a> {
    host: &'a str,
    port: u16,
    is_connected: bool,
}

/// The primary that ROLE and INFO report for this node. `None` unless the node serves clients
/// itself while it is not a primary.
pub(crate) fn followed_primary(shard: &Shard) -> Option<FollowedPrimary<'_>> {
    if let Some(replica) = shard.replica.as_ref().filter(|_| !shard.is_sharded()) {
        let (primary, is_connected) =
            (&replica.upstream.primary, replica.upstream.serving.is_some());
        return Some(FollowedPrimary {
            host: &primary.host,
            port: primary.direct_port(),
            is_connected,
        });
    }
    // Health checks look for the one master. The Redis address of the source cluster is unknown.
    if shard.store.keeps_expired
        && let Some((host, is_connected)) = topology(shard).and_then(|it| it.paired_with.as_ref())
    {
        return Some(FollowedPrimary { host, port: 0, is_connected: *is_connected });
    }
    let node = shard.routing.as_ref().filter(|it| !it.is_primary)?.topology.followed_primary()?;
    let (host, port) = (&node.endpoint.host, node.endpoint.port);
    Some(FollowedPrimary { host, port, is_connected: node.is_connected })
}

/// This node's replication offset: the number of the last batch of writes that it has, as a replica
/// or as the primary.
fn own_offset(shard: &Shard) -> u64 {
    let as_replica = shard.replica.as_ref().and_then(|replica| replica.upstream.progress.offset);
    as_replica.or(topology(shard).map(Topology::offset)).unwrap_or(0)
}

pub(crate) fn role(c: &mut Context<'_>) -> Done {
    if let Some(FollowedPrimary { host, port, is_connected }) = followed_primary(c.shard) {
        c.reply.array(5);
        c.reply.bulk(b"slave");
        c.reply.bulk(host.as_bytes());
        c.reply.integer(port.into());
        c.reply.bulk(if is_connected { b"connected" } else { b"connect" });
        c.reply.integer(own_offset(c.shard) as i64);
        return Ok(());
    }
    let port = c.session.local.map(|address| address.port());
    let topology = topology(c.shard).map(|topology| topology.for_client_of(port));
    let topology = topology.as_ref();
    c.reply.array(3);
    c.reply.bulk(b"master");
    c.reply.integer(topology.map_or(0, Topology::offset) as i64);
    c.reply.array(topology.into_iter().flat_map(connected).count());
    for ReplicaInfo { endpoint, state } in topology.into_iter().flat_map(connected) {
        c.reply.array(3);
        c.reply.bulk(endpoint.host.as_bytes());
        c.reply.text(if c.session.is_direct { endpoint.direct_port() } else { endpoint.port });
        c.reply.text(state.confirmed.unwrap_or(0));
    }
    Ok(())
}

/// Writes the lines of `INFO replication`. Its replication offsets count journal batches, not
/// bytes.
pub(super) fn info(c: &Context<'_>, out: &mut String) {
    let topology = topology(c.shard);
    let mut line =
        |name: &str, value: &dyn std::fmt::Display| _ = write!(out, "{name}:{value}\r\n");
    if let Some(FollowedPrimary { host, port, is_connected }) = followed_primary(c.shard) {
        let progress = c.shard.replica.as_ref().map(|replica| replica.upstream.progress);
        line("role", &"slave");
        line("master_host", &host);
        line("master_port", &port);
        line("master_link_status", &if is_connected { "up" } else { "down" });
        line(
            "master_sync_in_progress",
            &u8::from(progress.is_some_and(|it| it.resync_percent.is_some())),
        );
        line("slave_repl_offset", &own_offset(c.shard));
        line("slave_read_only", &1);
    } else {
        line("role", &"master");
    }
    line("connected_slaves", &topology.into_iter().flat_map(connected).count());
    for (n, ReplicaInfo { endpoint, state }) in topology.into_iter().flat_map(connected).enumerate()
    {
        let (Endpoint { host, port, .. }, offset) = (endpoint, state.confirmed.unwrap_or(0));
        let phase = if state.is_in_sync { "online" } else { "sync" };
        line(
            &format!("slave{n}"),
            &format!("ip={host},port={port},state={phase},offset={offset},lag=0"),
        );
    }
    line("master_failover_state", &"no-failover");
    line("master_replid", &c.node.info().run_id);
    line("master_repl_offset", &own_offset(c.shard));
    line("repl_backlog_active", &u8::from(topology.is_some()));
    let Some(Topology { progress, acknowledge, .. }) = topology else { return };
    line("repl_backlog_size", &progress.backlog_limit);
    line("repl_backlog_histlen", &progress.backlog_bytes);
    line("corelane_epoch", &progress.epoch);
    line(
        "corelane_acknowledge",
        &if *acknowledge == Acknowledge::Primary { "primary" } else { "replicas" },
    );
}

/// A pending WAIT command.
#[derive(Debug)]
pub(crate) struct ReplicaWait {
    replicas: i64,
    pub(crate) deadline: Option<Nanos>,
    /// Number of write batches that the shard had completed when WAIT ran. The client's writes get
    /// a journal position only when the next batch is completed.
    batch_ends: u64,
    position: Option<Position>,
    /// The state of a WAITAOF, which counts the copies on disk; `None` for WAIT.
    disks: Option<DiskWait>,
}

impl ReplicaWait {
    pub(super) fn for_disks(disks: DiskWait, deadline: Option<Nanos>) -> Self {
        Self { replicas: 0, deadline, batch_ends: 0, position: None, disks: Some(disks) }
    }

    /// Replies and returns `true` once enough replicas have acknowledged or the timeout has passed.
    pub(crate) fn step(&mut self, shard: &Shard, now: Now, reply: &mut Reply) -> bool {
        if let Some(disks) = &mut self.disks {
            return disks.step(shard, self.deadline.is_some_and(|at| now.mono >= at), reply);
        }
        let Some(replication) = &shard.replication else {
            reply.integer(0);
            return true;
        };
        if replication.batch_ends == self.batch_ends {
            return false;
        }
        let count =
            replication.confirmed.received.count(*self.position.get_or_insert(replication.end));
        let is_done =
            count as i64 >= self.replicas || self.deadline.is_some_and(|at| now.mono >= at);
        if is_done {
            reply.count(count);
        }
        is_done
    }
}

/// Parses the timeout in milliseconds at argument `n` into a deadline; `None` waits forever.
pub(super) fn deadline_at(c: &Context<'_>, n: usize) -> Result<Option<Nanos>, CommandError> {
    let timeout = match number::integer(c.args.at(n)) {
        None => return Err(CommandError::Text("ERR timeout is not an integer or out of range")),
        Some(..0) => return Err(CommandError::Text("ERR timeout is negative")),
        Some(millis) => Nanos((millis as u64).saturating_mul(Nanos::MILLISECOND.0)),
    };
    Ok((timeout.0 > 0).then(|| c.now.mono.after(timeout)))
}

pub(crate) fn wait(c: &mut Context<'_>) -> Done {
    let (replicas, deadline) = (c.integer(1)?, deadline_at(c, 2)?);
    match &c.shard.replication {
        None => c.reply.integer(0),
        // A transaction cannot wait, so the count covers only earlier writes.
        Some(replication) if c.in_exec => {
            c.reply.count(replication.confirmed.received.count(replication.end))
        }
        Some(replication) => {
            let wait = ReplicaWait {
                disks: None,
                replicas,
                deadline,
                batch_ends: replication.batch_ends,
                position: None,
            };
            c.flow = Flow::Pending(IncrementalOp::wait(wait));
        }
    }
    Ok(())
}

pub(crate) fn sentinel(c: &mut Context<'_>) -> Done {
    if c.shard.is_sharded() {
        return Err(CommandError::Text(
            "ERR The cache has several primaries; use a cluster client instead of SENTINEL",
        ));
    }
    if c.session.is_direct {
        // A client that gets a reply may take this port for a Sentinel.
        return Err(CommandError::Text("ERR This port is no Sentinel; use the port of --sentinel"));
    }
    let Some(topology) = topology(c.shard) else {
        return Err(CommandError::Text(
            "ERR SENTINEL needs a replicated cache: set spec.cluster in the Keyspace",
        ));
    };
    let topology = &topology.for_client_of(c.session.local.map(|address| address.port()));
    let subcommand = String::from_utf8_lossy(c.args.at(1)).to_lowercase();
    let is_named = matches!(
        &*subcommand,
        "get-master-addr-by-name"
            | "get-primary-addr-by-name"
            | "master"
            | "primary"
            | "replicas"
            | "slaves"
            | "sentinels"
            | "failover"
    );
    if !is_named && !matches!(&*subcommand, "masters" | "primaries") {
        let name: String = subcommand.chars().take(128).collect();
        return Err(CommandError::Other(format!("ERR unknown subcommand '{name}' of SENTINEL")));
    }
    if c.args.len() != 2 + usize::from(is_named) {
        let text = format!("ERR wrong number of arguments for 'sentinel|{subcommand}' command");
        return Err(CommandError::Other(text));
    }
    let is_known = !is_named || c.args.at(2) == SERVICE_NAME.as_bytes();
    let has_successor = super::failover::candidates(c).next().is_some();
    let may_fail_over = crate::command::access::may_run(c.shard, c.session, b"failover");
    let reply = &mut *c.reply;
    match &*subcommand {
        name if name.starts_with("get-") && !is_known => reply.null_array(),
        name if name.starts_with("get-") => {
            reply.array(2);
            reply.bulk(topology.primary.host.as_bytes());
            reply.text(topology.primary.port);
        }
        _ if !is_known => return Err(CommandError::Text("ERR No such master with that name")),
        // Users have been given SENTINEL only to find the primary.
        "failover" if !may_fail_over => {
            return Err(CommandError::Text(
                "NOPERM This user has no permissions to run the 'failover' command",
            ));
        }
        "failover" if !has_successor => {
            return Err(CommandError::Text("NOGOODSLAVE No suitable replica to promote"));
        }
        "failover" => {
            c.shard.failover.set(Successor::Any);
            reply.ok();
        }
        "master" | "primary" => describe_primary(reply, topology),
        "replicas" | "slaves" => {
            reply.array(topology.replicas.len());
            topology.replicas.iter().for_each(|replica| describe_replica(reply, topology, replica));
        }
        "sentinels" => {
            reply.array(topology.sentinels.len());
            topology
                .sentinels
                .iter()
                .for_each(|endpoint| describe(reply, None, endpoint, "sentinel", &[]));
        }
        _ => {
            reply.array(1);
            describe_primary(reply, topology);
        }
    }
    Ok(())
}

fn describe_primary(reply: &mut Reply, topology: &Topology) {
    let details = [
        ("role-reported", "master".to_owned()),
        ("config-epoch", topology.progress.epoch.to_string()),
        ("num-slaves", topology.replicas.len().to_string()),
        ("num-other-sentinels", topology.sentinels.len().to_string()),
        ("quorum", "1".to_owned()),
    ];
    describe(reply, Some(SERVICE_NAME), &topology.primary, "master", &details);
}

fn describe_replica(reply: &mut Reply, topology: &Topology, replica: &ReplicaInfo) {
    let state = replica.state;
    let details = [
        ("role-reported", "slave".to_owned()),
        ("master-link-status", if state.is_in_sync { "ok" } else { "err" }.to_owned()),
        ("master-host", topology.primary.host.clone()),
        ("master-port", topology.primary.port.to_string()),
        ("slave-repl-offset", state.confirmed.unwrap_or(0).to_string()),
    ];
    let flags = if state.is_connected { "slave" } else { "s_down,slave" };
    describe(reply, None, &replica.endpoint, flags, &details);
}

/// Encodes one primary, replica or sentinel in the format of SENTINEL replies. Without `name`, its
/// address serves as the name.
fn describe(
    reply: &mut Reply,
    name: Option<&str>,
    at: &Endpoint,
    flags: &str,
    details: &[(&str, String)],
) {
    let name = name.map_or_else(|| format!("{}:{}", at.host, at.port), str::to_owned);
    let common = [
        ("name", name),
        ("ip", at.host.clone()),
        ("port", at.port.to_string()),
        ("flags", flags.into()),
    ];
    reply.map(common.len() + details.len());
    for (field, value) in common.iter().chain(details) {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
}
