//! The final phases of a simulation with RESP clients: a leak check after all clients leave, and a
//! drain.

use dataplane::shard::Outstanding;
use shards::time::Nanos;

use super::client::{Client, Request, RoleContext};
use super::resp::Value;
use super::roles::Script;
use super::world::World;

/// Maximum memory of a shard without keys: the size of its empty hash table.
const EMPTY_BYTES: usize = 64 << 10;
/// A wait that exceeds the close and drain timeouts.
const TIMEOUT: Nanos = Nanos(31_000_000_000);

/// Disconnects all clients, and checks that the node releases all their resources.
pub fn leave_nothing(world: &mut World<'_>) -> Result<(), String> {
    world.trace.notify(format_args!("-- everybody goes"));
    half_close_all(world)?;
    let flushed = ask(world, &["FLUSHALL", "DBSIZE"])?;
    if flushed != [Value::ok(), Value::Int(0)] {
        return Err(format!("FLUSHALL, DBSIZE: {flushed:?}"));
    }
    half_close_all(world)?;
    let held = world.node.memory_used();
    if held.iter().any(|bytes| *bytes > EMPTY_BYTES) {
        return Err(format!("bytes held without keys: {held:?}"));
    }
    match world.node.net.borrow().served() {
        0 => Ok(()),
        open => Err(format!("{open} connections are open, and no client has any")),
    }
}

/// Half-closes all connections, then waits until the node has closed them and the shards are idle.
fn half_close_all(world: &mut World<'_>) -> Result<(), String> {
    for client in &mut world.clients {
        client.finish(&mut world.node.net.borrow_mut());
    }
    world.run(|world| world.clients.iter().all(|client| client.link.is_none()), false)?;
    let since = world.node.net.borrow().now().mono;
    let at_rest = |world: &World<'_>| {
        let now = world.node.net.borrow().now().mono;
        let none = world.node.outstanding().iter().all(|left| *left == Outstanding::default());
        none || now.since(since) > TIMEOUT
    };
    let outcome = world.run(at_rest, false);
    let left = world.node.outstanding();
    match outcome {
        Ok(()) if left.iter().all(|left| *left == Outstanding::default()) => Ok(()),
        _ => Err(format!("all clients are gone, and this is left: {left:#?}")),
    }
}

/// Sends commands on a new connection and returns their replies.
fn ask(world: &mut World<'_>, commands: &[&str]) -> Result<Vec<Value>, String> {
    let requests = commands.iter().enumerate().map(|(n, words)| Request::of(n as u32, words));
    converse(world, requests.collect())
}

/// Sends requests on a new connection and waits for all replies.
pub fn converse(world: &mut World<'_>, requests: Vec<Request>) -> Result<Vec<Value>, String> {
    let script = Script::new(requests);
    let replies = script.replies.clone();
    let expected = script.len();
    let number = world.clients.len();
    let mut client = Client::new(number, Box::new(script), &mut world.rng);
    client.connect(&mut world.node.net.borrow_mut());
    world.clients.push(client);
    query_all(world, number);
    world.run(|_| replies.borrow().len() == expected, false)?;
    let replies = replies.borrow().clone();
    Ok(replies)
}

/// Makes the simulated client `n` queue its workload's next requests, ignoring its pipeline depth.
pub fn query_all(world: &mut World<'_>, n: usize) {
    let World { clients, node, checks, rng, trace, .. } = world;
    let (at, wall_us) = (trace.steps, node.net.borrow().now().wall_us);
    let connection = clients[n].link.unwrap_or(usize::MAX);
    clients[n].query_all(&mut RoleContext { rng, checks, client: n, connection, at, wall_us });
}

/// Drains the node with requests in flight, and checks that all received requests are answered and
/// all shards stop.
pub fn drain(world: &mut World<'_>) -> Result<(), String> {
    world.trace.notify(format_args!("-- drains"));
    let first = world.clients.len();
    let mut scripts = Vec::new();
    for n in 0..world.rng.between(1, 4) {
        let requests: Vec<Request> = (0..world.rng.between(1, 40) as u32)
            .map(|tag| match tag % 3 {
                0 => Request::of(tag, &format!("SET drain:{n}:{tag} {tag}")),
                1 => Request::of(tag, &format!("MGET drain:{n}:{} drain:{n}:9", tag - 1)),
                _ => Request::of(tag, &format!("GET drain:{n}:{}", tag - 2)),
            })
            .collect();
        let script = Script::new(requests);
        scripts.push((script.replies.clone(), script.len()));
        let number = world.clients.len();
        let mut client = Client::new(number, Box::new(script), &mut world.rng);
        client.connect(&mut world.node.net.borrow_mut());
        world.clients.push(client);
    }
    // Let the node accept the clients first. Their requests are then delivered before the drain
    // starts.
    world.run(|world| !world.clients.iter().any(Client::waits), false)?;
    // Make reading the requests take many turns.
    {
        let rules = &mut world.node.net.borrow_mut().rates;
        (rules.cut_reads, rules.buffers) = (95, 1);
    }
    for n in first..world.clients.len() {
        query_all(world, n);
        world.clients[n].write_all(&mut world.node.net.borrow_mut());
    }
    let moving: Vec<_> = world.node.net.borrow().moving().collect();
    for (link, way) in moving {
        world.node.net.borrow_mut().deliver(link, way, usize::MAX);
    }
    world.checks.draining = true;
    world.node.drain();
    let since = world.node.net.borrow().now().mono;
    world.run(|world| world.node.has_ended(), false)?;
    let took = world.node.net.borrow().now().mono.since(since);
    if took > TIMEOUT {
        return Err(format!("draining took {took:?}"));
    }
    world.run(|world| world.clients.iter().all(|client| client.link.is_none()), false)?;
    for (replies, expected) in scripts {
        let received = replies.borrow().len();
        if received != expected {
            return Err(format!("{received} of {expected} were answered while draining"));
        }
    }
    Ok(())
}
