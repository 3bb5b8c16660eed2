//! The final phases of a proxy simulation: recovery from faults, a leak check, and a drain under
//! load.

use std::collections::BTreeMap;

use dataplane::shard::Outstanding;
use shards::time::Nanos;

use super::client::Client;
use super::request_log::Outcome;
use super::world::World;

/// A wait that exceeds every idle timeout.
const TIMEOUT: Nanos = Nanos(80 * Nanos::SECOND.0);
/// Maximum response time after recovery, when no request may depend on a timeout.
const AT_ONCE: Nanos = Nanos(Nanos::SECOND.0);
/// Maximum duration of a drain.
const DRAIN: Nanos = Nanos(31 * Nanos::SECOND.0);

/// Stops all faults, and checks that pending requests finish and new ones are served promptly.
pub fn recover(world: &mut World<'_>) -> Result<(), String> {
    world.heal()?;
    world.run(|world| !world.waits())?;
    world.settle()?;
    // Failed endpoints receive requests again.
    let now = world.now();
    world.log.healed = Some(now);
    world.trace.notify(format_args!("-- a round in which all is well"));
    world.asks = true;
    let enough = world.requested + 4 * world.clients.len();
    world.run(|world| world.requested >= enough)?;
    world.asks = false;
    let since = world.now();
    world.run(|world| !world.waits())?;
    let took = world.now().since(since);
    if took > AT_ONCE {
        return Err(format!("all was well, and the last answers took {took:?}"));
    }
    Ok(())
}

/// Disconnects all clients, and checks that the node releases all their resources.
pub fn leave_nothing(world: &mut World<'_>) -> Result<(), String> {
    world.trace.notify(format_args!("-- everybody goes"));
    for client in &mut world.clients {
        client.finish(&mut world.node.net.borrow_mut());
    }
    world.run(|world| world.clients.iter().all(|client| client.link.is_none()))?;
    let since = world.now();
    let over = |world: &World<'_>| is_empty(world) || world.now().since(since) > TIMEOUT;
    let outcome = world.run(over);
    if outcome.is_ok() && is_empty(world) {
        return counts_agree(world);
    }
    let gauge = |name, label| world.node.proxy_count(name, label);
    Err(format!(
        "all are gone, and this is left: {} clients, {} servers, {} idle, {} bytes, {} open; {:#?}",
        gauge("http_connections", Some(("side", "client"))),
        gauge("http_connections", Some(("side", "upstream"))),
        gauge("http_idle_upstreams", None),
        gauge("http_pending_bytes", None),
        world.node.net.borrow().served(),
        world.node.outstanding()
    ))
}

fn is_empty(world: &World<'_>) -> bool {
    let node = &world.node;
    let gauges = ["http_connections", "http_idle_upstreams", "http_pending_bytes"];
    gauges.iter().all(|name| node.proxy_count(name, None) == 0)
        && node.outstanding().iter().all(|left| *left == Outstanding::default())
        && node.net.borrow().served() == 0
}

/// Checks that the node's counters match what clients saw, allowing for lost responses.
fn counts_agree(world: &World<'_>) -> Result<(), String> {
    let (log, node) = (&world.log, &world.node);
    let unseen = log.entries.iter().filter(|entry| {
        !entry.request.dead && entry.outcome == Outcome::Lost && entry.first_at.is_some()
    });
    let unseen = unseen.count() as u64;
    let between = |what: &str, seen: u64, counted: u64, more: u64| {
        if (seen..=seen + more).contains(&counted) {
            return Ok(());
        }
        Err(format!("{what}: {seen} seen, {counted} counted, {unseen} got no answer"))
    };
    let mut spare = unseen;
    for class in 2..=5u16 {
        let label = format!("{class}xx");
        let counted = PAIRS[usize::from(class)];
        let counted = node.proxy_count("http_responses", Some(counted));
        let seen = log.classes.get(&class).copied().unwrap_or(0);
        between(&label, seen, counted, spare)?;
        spare -= counted - seen;
    }
    let switched = log.classes.get(&1).copied().unwrap_or(0);
    let interim = node.proxy_count("http_responses", Some(PAIRS[1]));
    let (sent, seen) = log.interims;
    if interim < seen || interim > sent + switched + log.entries.len() as u64 {
        return Err(format!("1xx: {seen} seen, {interim} counted, {sent} sent"));
    }
    let to_head = log.causes.get("head").copied().unwrap_or(0);
    let mut causes = BTreeMap::new();
    node.causes().for_each(|(cause, count)| *causes.entry(cause).or_insert(0) += count);
    for (cause, counted) in causes {
        let seen = log.causes.get(cause).copied().unwrap_or(0);
        if !["client_gone", "truncated", "stalled", "slow_reader"].contains(&cause) {
            between(cause, seen, counted, unseen + to_head + log.truncated)?;
        }
    }
    Ok(())
}

const PAIRS: [(&str, &str); 6] = [
    ("class", "0xx"),
    ("class", "1xx"),
    ("class", "2xx"),
    ("class", "3xx"),
    ("class", "4xx"),
    ("class", "5xx"),
];

/// Drains the node with requests in flight, and checks that all shards stop in time and close their
/// connections.
pub fn drain(world: &mut World<'_>) -> Result<(), String> {
    world.trace.notify(format_args!("-- drains"));
    for client in &mut world.clients {
        client.connect(&mut world.node.net.borrow_mut());
    }
    world.asks = true;
    let enough = world.requested + world.clients.len();
    world.run(|world| world.requested >= enough)?;
    world.asks = false;
    world.log.drains = true;
    world.node.drain();
    let since = world.now();
    world.run(|world| world.node.has_ended())?;
    let took = world.now().since(since);
    if took > DRAIN {
        return Err(format!("draining took {took:?}"));
    }
    world.settle()?;
    let left = world.clients.iter().filter(|client| client.link.is_some()).count();
    // Idle backend connections are closed only when the process exits.
    let idle = world.node.proxy_count("http_idle_upstreams", None) as usize;
    let open = world.node.net.borrow().served();
    if left > 0 || open > idle || world.clients.iter().any(Client::waits) {
        return Err(format!("drained: {left} clients have a connection, {open} are open"));
    }
    Ok(())
}
