//! CLUSTER, ASKING, READONLY and READWRITE.
//!
//! `cluster_view` provides the list of nodes. The reply formats are Valkey 9.1's
//! (<https://valkey.io/commands/#cluster>).

#![forbid(unsafe_code)]

use std::fmt::Write;

use store::number;

use super::cluster_view::{self, Group, Instance};
use super::introspect;
use crate::command::{CommandError, Context, IncrementalOp};
use crate::ids::{DbId, SLOTS, SlotId};
use crate::session::ServerMode;
use crate::slot::slot_of;

type Done = Result<(), CommandError>;

/// Rejects cluster commands on a standalone port. They stay available after a sharded cache has
/// returned to one primary, so that cluster clients keep working.
pub(super) fn only_in_cluster(c: &Context<'_>) -> Done {
    if c.session.mode == ServerMode::Cluster || c.shard.routing.is_some() {
        return Ok(());
    }
    Err(CommandError::Text("ERR This instance has cluster support disabled"))
}

fn view(c: &Context<'_>) -> Result<Vec<Group>, CommandError> {
    only_in_cluster(c)?;
    Ok(match &c.shard.routing {
        Some(routing) => cluster_view::of_sets(c, &routing.topology),
        None => cluster_view::of_shards(c),
    })
}

fn me(groups: &[Group]) -> Result<(&Group, &Instance), CommandError> {
    let mut all = groups.iter().flat_map(|group| group.instances().map(move |it| (group, it)));
    all.find(|(_, it)| it.is_me)
        .ok_or(CommandError::Text("ERR internal error: this shard is no node"))
}

/// Finds the primary and replicas that include the node with this ID.
fn group_of<'a>(groups: &'a [Group], id: &[u8]) -> Result<&'a Group, CommandError> {
    let group = groups.iter().find(|group| group.instances().any(|it| it.id.as_bytes() == id));
    group.ok_or_else(|| {
        CommandError::Other(format!("ERR Unknown node {}", String::from_utf8_lossy(id)))
    })
}

pub(crate) fn help(c: &mut Context<'_>) -> Done {
    only_in_cluster(c)?;
    introspect::help(c)
}

pub(crate) fn slots(c: &mut Context<'_>) -> Done {
    let groups = view(c)?;
    let mut ranges: Vec<_> = groups
        .iter()
        .flat_map(|group| group.slots.iter().map(move |range| (range, group)))
        .collect();
    ranges.sort_by_key(|(range, _)| range.start());
    c.reply.array(ranges.len());
    for (range, group) in ranges {
        let replicas = || group.replicas.iter().filter(|replica| replica.is_connected);
        c.reply.array(3 + replicas().count());
        c.reply.integer((*range.start()).into());
        c.reply.integer((*range.end()).into());
        for instance in std::iter::once(&group.primary).chain(replicas()) {
            c.reply.array(4);
            c.reply.bulk(instance.host.as_bytes());
            c.reply.integer(instance.port.into());
            c.reply.bulk(instance.id.as_bytes());
            c.reply.map(0); // no additional endpoints
        }
    }
    Ok(())
}

pub(crate) fn shards(c: &mut Context<'_>) -> Done {
    let groups = view(c)?;
    let text = |c: &mut Context<'_>, name: &str, value: &str| {
        c.reply.bulk(name.as_bytes());
        c.reply.bulk(value.as_bytes());
    };
    c.reply.array(groups.len());
    for group in &groups {
        c.reply.map(3);
        c.reply.bulk(b"slots");
        c.reply.array(2 * group.slots.len());
        for range in &group.slots {
            c.reply.integer((*range.start()).into());
            c.reply.integer((*range.end()).into());
        }
        c.reply.bulk(b"nodes");
        c.reply.array(1 + group.replicas.len());
        for (n, instance) in group.instances().enumerate() {
            c.reply.map(7);
            text(c, "id", &instance.id);
            c.reply.bulk(b"port");
            c.reply.integer(instance.port.into());
            text(c, "ip", &instance.host);
            text(c, "endpoint", &instance.host);
            text(c, "role", if n == 0 { "master" } else { "replica" });
            c.reply.bulk(b"replication-offset");
            c.reply.integer(0);
            text(c, "health", if instance.is_connected { "online" } else { "fail" });
        }
        text(c, "id", &group.id);
    }
    Ok(())
}

/// One line of CLUSTER NODES: `id ip:port@bus-port flags primary ping-sent pong-received epoch link
/// slots`. There is no cluster bus, so its fields are 0.
fn node_line(group: &Group, Instance { id, host, port, is_me, is_connected }: &Instance) -> String {
    let is_primary = *id == group.primary.id;
    let myself = if *is_me { "myself," } else { "" };
    let (role, primary) = if is_primary { ("master", "-") } else { ("slave", &*group.primary.id) };
    let (fail, link) = if *is_connected { ("", "connected") } else { (",fail", "disconnected") };
    let mut line =
        format!("{id} {host}:{port}@0 {myself}{role}{fail} {primary} 0 0 {} {link}", group.epoch);
    for (first, last) in
        group.slots.iter().filter(|_| is_primary).map(|range| (range.start(), range.end()))
    {
        // Writing to a string cannot fail.
        let _ =
            if first == last { write!(line, " {first}") } else { write!(line, " {first}-{last}") };
    }
    line
}

pub(crate) fn nodes(c: &mut Context<'_>) -> Done {
    let groups = view(c)?;
    let lines =
        groups.iter().flat_map(|group| group.instances().map(|it| node_line(group, it) + "\n"));
    c.reply.verbatim(lines.collect::<String>().as_bytes());
    Ok(())
}

pub(crate) fn info(c: &mut Context<'_>) -> Done {
    let groups = view(c)?;
    let count = |is_connected: bool| -> u64 {
        let groups = groups.iter().filter(|group| group.primary.is_connected == is_connected);
        groups.flat_map(|group| &group.slots).map(|range| range.len() as u64).sum()
    };
    let instances = || groups.iter().flat_map(Group::instances);
    let version = c
        .shard
        .routing
        .as_ref()
        .and_then(|it| it.topology.map.slots.as_ref())
        .map_or(0, |it| it.version);
    // Clients refuse to connect in any other state, although the other slots are served.
    let mut text = String::from("cluster_state:ok\r\n");
    for (name, value) in [
        ("cluster_slots_assigned", SLOTS.into()),
        ("cluster_slots_ok", count(true)),
        ("cluster_slots_pfail", 0),
        ("cluster_slots_fail", u64::from(SLOTS) - count(true)),
        ("cluster_nodes_pfail", 0),
        ("cluster_nodes_fail", instances().filter(|it| !it.is_connected).count() as u64),
        ("cluster_voting_nodes_pfail", 0),
        ("cluster_voting_nodes_fail", 0),
        ("cluster_known_nodes", instances().count() as u64),
        ("cluster_size", groups.iter().filter(|group| !group.slots.is_empty()).count() as u64),
        ("cluster_current_epoch", version),
        ("cluster_my_epoch", me(&groups).map_or(0, |(group, _)| group.epoch)),
        ("cluster_stats_messages_sent", 0),
        ("cluster_stats_messages_received", 0),
        ("cluster_stats_bytes_sent", 0),
        ("cluster_stats_bytes_received", 0),
        ("cluster_stats_pubsub_bytes_sent", 0),
        ("cluster_stats_pubsub_bytes_received", 0),
        ("cluster_stats_module_bytes_sent", 0),
        ("cluster_stats_module_bytes_received", 0),
        ("total_cluster_links_buffer_limit_exceeded", 0),
    ] {
        let _ = write!(text, "{name}:{value}\r\n");
    }
    c.reply.verbatim(text.as_bytes());
    Ok(())
}

pub(crate) fn myid(c: &mut Context<'_>) -> Done {
    c.reply.bulk(me(&view(c)?)?.1.id.as_bytes());
    Ok(())
}

pub(crate) fn myshardid(c: &mut Context<'_>) -> Done {
    c.reply.bulk(me(&view(c)?)?.0.id.as_bytes());
    Ok(())
}

/// CLUSTER KEYSLOT, the only subcommand that also works on a standalone port.
pub(crate) fn keyslot(c: &mut Context<'_>) -> Done {
    c.reply.integer(slot_of(c.args.at(2)).get().into());
    Ok(())
}

/// Parses an argument as a slot number.
fn slot_at(c: &Context<'_>, n: usize, none: &'static str) -> Result<SlotId, CommandError> {
    let number = number::integer(c.args.at(n)).ok_or(CommandError::NotInteger)?;
    let slot = u16::try_from(number).ok().and_then(SlotId::new);
    slot.ok_or(CommandError::Text(none))
}

/// CLUSTER COUNTKEYSINSLOT. As in Redis, the count includes expired keys that have not been removed
/// yet.
pub(crate) fn countkeysinslot(c: &mut Context<'_>) -> Done {
    only_in_cluster(c)?;
    let slot = slot_at(c, 2, "ERR Invalid slot")?;
    let is_listed = c.shard.listed_slots(c.session).contains(&slot);
    c.reply.count(if is_listed { c.shard.store.visible_keys_in_slot(DbId(0), slot) } else { 0 });
    Ok(())
}

pub(crate) fn getkeysinslot(c: &mut Context<'_>) -> Done {
    const WRONG: &str = "ERR Invalid slot or number of keys";
    only_in_cluster(c)?;
    let slot = slot_at(c, 2, WRONG);
    let count = number::integer(c.args.at(3)).ok_or(CommandError::NotInteger);
    // A non-integer argument is reported before an out-of-range one.
    let (slot, count) = match (slot, count) {
        (Err(CommandError::Text(_)), Err(error)) => return Err(error),
        (slot, count) => (slot?, count?),
    };
    let max = usize::try_from(count).map_err(|_| CommandError::Text(WRONG))?;
    let max = if c.shard.listed_slots(c.session).contains(&slot) { max } else { 0 };
    let op = IncrementalOp::slot(slot, max, c.reply.protocol);
    c.go_on(op);
    Ok(())
}

/// CLUSTER LINKS. The list is always empty, because there is no cluster bus.
pub(crate) fn links(c: &mut Context<'_>) -> Done {
    only_in_cluster(c)?;
    c.reply.array(0);
    Ok(())
}

pub(crate) fn count_failure_reports(c: &mut Context<'_>) -> Done {
    group_of(&view(c)?, c.args.at(2))?;
    c.reply.integer(0);
    Ok(())
}

pub(crate) fn replicas(c: &mut Context<'_>) -> Done {
    let groups = view(c)?;
    let group = group_of(&groups, c.args.at(2))?;
    if group.primary.id.as_bytes() != c.args.at(2) {
        return Err(CommandError::Text("ERR The specified node is not a master"));
    }
    c.reply.array(group.replicas.len());
    group.replicas.iter().for_each(|replica| c.reply.bulk(node_line(group, replica).as_bytes()));
    Ok(())
}

/// ASKING, accepted for compatibility. Slots move atomically, so no client is ever sent an ASK
/// redirect.
pub(crate) fn asking(c: &mut Context<'_>) -> Done {
    only_in_cluster(c)?;
    c.reply.ok();
    Ok(())
}

pub(crate) fn readonly(c: &mut Context<'_>) -> Done {
    c.session.readonly = true;
    c.reply.ok();
    Ok(())
}

pub(crate) fn readwrite(c: &mut Context<'_>) -> Done {
    c.session.readonly = false;
    c.reply.ok();
    Ok(())
}
