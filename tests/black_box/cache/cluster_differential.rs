//! Differential test of the Redis Cluster ports against a Valkey cluster with the same slots.
//! Compares redirections, errors, transactions and the final keyspace.
//!
//! `CORELANE_SEED=N` selects other random command sequences.

use std::net::SocketAddr;

use base::partition::Partition;
use base::slot::slot_of;
use support::peer_cluster::PeerCluster;
use support::resp::{self, Value};
use support::scripts::{Writer, comparable, seed};
use support::{Client, Node, Options};

const SHARDS: u16 = 3;
const SCRIPTS: u64 = 60;
const COMMANDS: usize = 120;

/// Returns keys for a client of `node`: several in each of two local slots, and some in a foreign
/// slot.
fn keys_for(node: usize) -> Vec<String> {
    let partition = Partition::new(SHARDS).expect("shards");
    let is_home = |tag: &String| usize::from(partition.home(slot_of(tag.as_bytes())).0) == node;
    let tags = (0..1_000).map(|n| format!("t{n}"));
    let (own, others): (Vec<_>, Vec<_>) = tags.partition(is_home);
    let mut keys = Vec::new();
    for n in 1..=4 {
        keys.push(format!("{{{}}}{n}", own[0]));
    }
    keys.extend([own[0].clone(), format!("{{{}}}1", own[1]), own[1].clone()]);
    keys.extend([others[0].clone(), format!("{{{}}}1", others[0])]);
    keys
}

/// Generates a single command, or a transaction on one slot, two slots or any slots.
fn commands(writer: &mut Writer, keys: &[String]) -> Vec<Vec<String>> {
    if !writer.rng.chance(12) {
        return vec![command(writer, keys)];
    }
    let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<String>>();
    let mut script = Vec::new();
    if writer.rng.chance(40) {
        let n = writer.rng.below(4);
        script.push(words(&format!("WATCH {}", keys[n])));
    }
    script.push(words("MULTI"));
    let among = match writer.rng.below(10) {
        0..=5 => &keys[..5],
        6..=8 => &keys[..7],
        _ => keys,
    };
    writer.turn_to(among);
    for _ in 0..1 + writer.rng.below(3) {
        let shape =
            writer.rng.pick(&["SET k v", "GET k", "INCR k", "DEL k", "APPEND k v", "DBSIZE"]);
        script.push(writer.words(shape));
    }
    writer.turn_to(keys);
    script.push(words("EXEC"));
    script
}

/// Generates one command, occasionally a cluster-only one.
fn command(writer: &mut Writer, keys: &[String]) -> Vec<String> {
    if !writer.rng.chance(12) {
        return writer.command();
    }
    let key = keys[writer.rng.below(keys.len())].clone();
    let slot = slot_of(key.as_bytes()).get().to_string();
    let slot = if writer.rng.chance(15) { writer.words("i").remove(0) } else { slot };
    let words = match writer.rng.below(9) {
        0 => vec!["CLUSTER", "KEYSLOT", &key],
        1 | 2 => vec!["CLUSTER", "COUNTKEYSINSLOT", &slot],
        3 => vec!["CLUSTER", "GETKEYSINSLOT", &slot, "100"],
        4 => vec!["READONLY"],
        5 => vec!["READWRITE"],
        6 => vec!["ASKING"],
        7 => vec!["KEYS", "*"],
        _ => vec!["CLUSTER", "NONSENSE", &key],
    };
    words.into_iter().map(str::to_owned).collect()
}

/// Normalizes a reply: sorts key lists, and replaces node addresses by node numbers.
fn normalize_reply(words: &[String], reply: Option<Value>, nodes: &[SocketAddr]) -> String {
    let Some(reply) = reply else { return "closed".into() };
    let text = match reply {
        Value::Array(mut items) if items.iter().all(|item| matches!(item, Value::Bulk(_))) => {
            items.sort_by_key(resp::render);
            resp::render(&Value::Array(items))
        }
        // Round the TTLs within an EXEC reply, as for single commands.
        Value::Array(items) => {
            let name = |item: &Value| match item {
                Value::Int(n) if *n > 50_000 => format!(":{} or so", (*n as f64 / 1e6).round()),
                Value::Array(_) => normalize_reply(words, Some(item.clone()), nodes),
                item => resp::render(item),
            };
            items.iter().map(name).collect::<Vec<_>>().join(" ")
        }
        reply => comparable(words, &reply),
    };
    match text.strip_prefix("-MOVED ") {
        Some(rest) => {
            let (slot, address) = rest.split_once(' ').expect("slot and address");
            let number = nodes.iter().position(|node| node.to_string() == address);
            format!("-MOVED {slot} to node {}", number.unwrap_or_else(|| panic!("{address}?")))
        }
        None => text,
    }
}

fn fresh(nodes: &[SocketAddr], node: usize, protocol: u64) -> Client {
    for address in nodes {
        assert_eq!(Client::connect(*address).call("FLUSHALL"), Value::ok());
    }
    let mut client = Client::connect(nodes[node]);
    if protocol == 3 {
        client.call("HELLO 3");
    }
    client
}

fn ask(client: &mut Client, words: &[String], nodes: &[SocketAddr]) -> String {
    client.send(&resp::request(words));
    normalize_reply(words, client.try_reply().expect("a reply in time"), nodes)
}

/// All keys of each node with their values.
fn keyspace(nodes: &[SocketAddr]) -> Vec<(usize, String, String)> {
    let mut all = Vec::new();
    for (number, address) in nodes.iter().enumerate() {
        let mut client = Client::connect(*address);
        for key in client.call("KEYS *").items() {
            let value = resp::render(&client.command(&["GET", &key.text()]));
            all.push((number, key.text(), value));
        }
    }
    all.sort();
    all
}

/// Sends one random command sequence to both clusters. Returns a report of the first difference.
fn difference(
    ours: &[SocketAddr],
    theirs: &[SocketAddr],
    seed: u64,
    counts: &mut Counts,
) -> Option<String> {
    let node = (seed % u64::from(SHARDS)) as usize;
    let keys = keys_for(node);
    let mut writer = Writer::over(seed, keys.clone());
    let protocol = 2 + seed / u64::from(SHARDS) % 2;
    let (mut our, mut their) = (fresh(ours, node, protocol), fresh(theirs, node, protocol));
    let mut transcript = Vec::new();
    let mut script = std::collections::VecDeque::new();
    for _ in 0..COMMANDS {
        while script.is_empty() {
            script.extend(commands(&mut writer, &keys));
        }
        let words = script.pop_front().expect("just filled");
        let (a, b) = (ask(&mut our, &words, ours), ask(&mut their, &words, theirs));
        counts.note(&words, &b);
        transcript.push(format!("  {words:?} -> {b}"));
        if a != b {
            let tail = transcript[transcript.len().saturating_sub(25)..].join("\n");
            return Some(format!("{tail}\n  ours: {a}\n  seed {seed}, RESP{protocol}"));
        }
    }
    let (our, their) = (keyspace(ours), keyspace(theirs));
    (our != their).then(|| format!("seed {seed}: ours holds\n  {our:?}\n  and not\n  {their:?}"))
}

/// Counts of reply kinds, used to check that the random command sequences cover the interesting
/// cases.
#[derive(Default)]
struct Counts {
    moved: usize,
    crossed: usize,
    crossed_exec: usize,
    aborted: usize,
    executed: usize,
    fine: usize,
}

impl Counts {
    fn note(&mut self, words: &[String], reply: &str) {
        let exec = words[0].eq_ignore_ascii_case("exec");
        match reply {
            _ if reply.starts_with("-MOVED") => self.moved += 1,
            _ if reply.starts_with("-CROSSSLOT") && exec => self.crossed_exec += 1,
            _ if reply.starts_with("-CROSSSLOT") => self.crossed += 1,
            _ if reply.starts_with("-EXECABORT") => self.aborted += 1,
            _ if reply.starts_with('-') => {}
            _ if exec => self.executed += 1,
            _ => self.fine += 1,
        }
    }
}

fn same_as_a_real_cluster(driver: &str) {
    let options = Options::driver(driver).arg("--shards").arg(SHARDS.to_string());
    let (node, peers) = (Node::start_with(options), PeerCluster::start(SHARDS));
    let first = seed();
    println!("CORELANE_SEED={first}");
    let mut counts = Counts::default();
    let mut found: Vec<String> = Vec::new();
    for seed in (first..).take(SCRIPTS as usize) {
        let mut differs = difference(&node.cluster, &peers.addresses(), seed, &mut counts);
        // With GT, repeating a relative expiry succeeds only if a millisecond has passed, so retry.
        for _ in 0..3 {
            if differs.as_ref().is_some_and(|reported| reported.contains("EXPIRE")) {
                differs = difference(&node.cluster, &peers.addresses(), seed, &mut counts);
            }
        }
        found.extend(differs);
        if found.len() > 4 {
            break;
        }
    }
    let differ = found.len();
    assert!(found.is_empty(), "CORELANE_SEED={first}: {differ} differ:\n{}", found.join("\n\n"));
    let Counts { moved, crossed, crossed_exec, aborted, executed, fine } = counts;
    let least = [(moved, 200), (crossed, 200), (crossed_exec, 5), (aborted, 20), (executed, 50)];
    assert!(fine > 2_000 && least.iter().all(|(n, least)| n >= least), "{least:?}, fine {fine}");
}

on_any_driver!(
    #[ignore = "ci: needs Valkey"]
    same_as_a_real_cluster,
);
