//! Measures a full resync, the restart of a replica, and the move of half of the slots.

use std::time::Instant;

use super::connection::{Connection, key};
use super::node::wait_for_snapshot;
use super::server::{Layout, Server};
use super::{LargeError, Machine, Result, Subject, Table, check_keys, wait_until};
use crate::clients::redis::request;

const RESYNC: &str = "full resync";
const RESHARDING: &str = "move of half of the keys to a second primary";
const ONE_SHARD: Layout = Layout::Shards(1);
/// The share of the keys that is overwritten while the replica is down.
const KEYS_PER_MISSED_WRITE: u64 = 32;

/// Fills one node with `keys` keys, and copies them to others. Corelane gets `--durability`.
pub(crate) fn measure_cluster(
    (subject, machine): (&Subject, &Machine),
    keys: u64,
    durability: &str,
    table: &mut Table,
) -> Result<()> {
    let servers = [(); 3].map(|()| Server::new(subject, machine));
    let mut servers = servers.into_iter().collect::<Result<Vec<_>>>()?;
    if subject.is_corelane {
        measure_corelane(&mut servers, keys, durability, table)
    } else {
        measure_valkey(&mut servers, keys, table)
    }
}

fn apply(node: &Server<'_>, cluster: &str) -> Result<()> {
    let document = format!(
        "apiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {{name: default}}\n\
         spec: {{cluster: {{{cluster}, acknowledge: primary}}}}\n"
    );
    node.command("apply -f -", &document).map(drop)
}

fn gauge(node: &Server<'_>, name: &str) -> Result<u64> {
    node.metric(&format!("corelane_replication_{name}"))
}

fn measure_corelane(
    nodes: &mut [Server<'_>],
    keys: u64,
    durability: &str,
    table: &mut Table,
) -> Result<()> {
    for number in 0..nodes.len() {
        let mut flags =
            ["--peer", "127.0.0.1:0", "--durability", durability].map(String::from).to_vec();
        if number > 0 {
            let line = nodes[0].command("cluster token", "")?;
            flags.extend(
                ["--join", line.split_whitespace().last().unwrap_or_default()].map(String::from),
            );
        }
        nodes[number].flags = flags;
        nodes[number].start(ONE_SHARD)?;
    }
    let mut connection = nodes[0].connect()?;
    connection.fill(0..keys)?;
    wait_for_snapshot(&mut connection)?;

    let started = Instant::now();
    apply(&nodes[0], "replicas: 1")?;
    wait_until("the replica is in sync", || Ok(gauge(&nodes[0], "in_sync_copies")? == 2))?;
    table.add_per_key(RESYNC, started.elapsed(), keys);
    if durability != "none" {
        restart_replica(nodes, keys, table)?;
    }

    apply(&nodes[0], "replicas: 0")?;
    wait_until("the replica has dropped its copy", || {
        nodes[1..].iter().try_fold(true, |all, node| Ok(all && gauge(node, "offset")? == 0))
    })?;
    let started = Instant::now();
    apply(&nodes[0], "primaries: 2, replicas: 0")?;
    wait_until("the slots have moved", || Ok(gauge(&nodes[0], "slots")? == 8_192))?;
    table.add_per_key(RESHARDING, started.elapsed(), keys / 2);
    let count = |node: &Server<'_>| match gauge(node, "slots")? {
        0 => Ok(0),
        _ => Ok(node.connect()?.call("DBSIZE")?.number()?),
    };
    // The source deletes the moved keys afterwards.
    let total = || nodes.iter().map(count).sum::<Result<u64>>();
    wait_until("the moved keys are deleted", || Ok(total()? <= keys))?;
    check_keys("the move", keys, total()?)
}

/// Kills the replica, overwrites keys, and measures the time until it is in sync again.
fn restart_replica(nodes: &mut [Server<'_>], keys: u64, table: &mut Table) -> Result<()> {
    let mut replica = 1;
    wait_until("the replica knows that it is in sync", || {
        replica = 3 - replica;
        Ok(gauge(&nodes[replica], "in_sync")? == 1)
    })?;
    // It must not lose its anchor, which is in the last second of its journal.
    wait_until("the replica's journal is synced", || {
        let reply = nodes[0].connect()?.call("WAITAOF 0 1 1000")?;
        Ok(reply.items().last().is_some_and(|replicas| replicas.text() == "1"))
    })?;
    let resyncs = gauge(&nodes[0], "full_resyncs_total")?;
    nodes[replica].kill()?;
    wait_until("the replica is out of sync", || Ok(gauge(&nodes[0], "in_sync_copies")? == 1))?;
    nodes[0].connect()?.pipeline(0..keys / KEYS_PER_MISSED_WRITE, |out, number| {
        request(out, &[b"SET", &key(number), &[b'w'; 64]]);
    })?;
    let started = Instant::now();
    nodes[replica].start(ONE_SHARD)?;
    wait_until("the replica is in sync", || Ok(gauge(&nodes[0], "in_sync_copies")? == 2))?;
    table.add_per_key("restart of a replica, until it is in sync", started.elapsed(), keys);
    let resyncs = gauge(&nodes[0], "full_resyncs_total")? - resyncs;
    table.add("full resyncs for that restart", resyncs.to_string());
    Ok(())
}

/// Starts a node of Valkey's cluster, and waits until it and `first` know each other.
fn join(node: &mut Server<'_>, first: Option<&Server<'_>>) -> Result<(Connection, String)> {
    let flags = format!(
        "--cluster-enabled yes --cluster-port {} --repl-diskless-sync-delay 0 \
         --repl-diskless-load swapdb --cluster-require-full-coverage no",
        node.second_port
    );
    node.flags = flags.split_whitespace().map(str::to_owned).collect();
    node.start(ONE_SHARD)?;
    let mut connection = node.connect()?;
    let id = connection.call("CLUSTER MYID")?.text().to_owned();
    let mut known = first.map(Server::connect).transpose()?;
    match first {
        Some(it) => {
            connection.call(&format!("CLUSTER MEET 127.0.0.1 {} {}", it.port, it.second_port))?
        }
        None => connection.call("CLUSTER ADDSLOTSRANGE 0 16383")?,
    };
    wait_until("the node has joined", || {
        let nodes = known.as_mut().unwrap_or(&mut connection).call("CLUSTER NODES")?;
        let info = connection.call("CLUSTER INFO")?;
        let is_ready = |line| info.text().contains(line);
        Ok(nodes.text().contains(&id)
            && ["cluster_state:ok", "assigned:16384"].into_iter().all(is_ready))
    })?;
    Ok((connection, id))
}

fn measure_valkey(nodes: &mut [Server<'_>], keys: u64, table: &mut Table) -> Result<()> {
    let [first, replica, target] = nodes else { return Ok(()) };
    let (mut source, source_id) = join(first, None)?;
    source.fill(0..keys)?;

    let (mut connection, _) = join(replica, Some(first))?;
    let started = Instant::now();
    connection.call(&format!("CLUSTER REPLICATE {source_id}"))?;
    wait_until("the replica is in sync", || {
        Ok(connection.info("master_link_status")?.text() == "up")
    })?;
    table.add_per_key(RESYNC, started.elapsed(), keys);
    check_keys("the resync", keys, connection.call("DBSIZE")?.number()?)?;
    replica.kill()?;

    let (_, target_id) = join(target, Some(first))?;
    let started = Instant::now();
    match source.call(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 8191 NODE {target_id}")) {
        Err(LargeError::Reply(error)) if error.contains("unknown subcommand") => {
            table.add(RESHARDING, "needs Valkey 9".into());
            return Ok(());
        }
        reply => reply?,
    };
    // The key `b` is in slot 3300.
    wait_until("the slots have moved", || match source.call("GET b") {
        Err(LargeError::Reply(error)) if error.starts_with("MOVED") => Ok(true),
        reply => reply.map(|_| false),
    })?;
    table.add_per_key(RESHARDING, started.elapsed(), keys / 2);
    Ok(())
}
