//! Differential test: random command sequences must get the same replies as from Debian's
//! redis-server and Valkey.
//!
//! `CORELANE_SEED=N` selects other sequences. Intended differences are listed in `differences.txt`,
//! each with its reason.

use std::net::SocketAddr;

use support::collections;
use support::peer::{Kind, Peer};
use support::resp::{self, Value};
use support::scripts::{Writer, comparable, seed};
use support::{Client, Node, format};

const SCRIPTS: usize = 60;
const COMMANDS: usize = 150;
/// A run stops after this many differences, since further ones are likely duplicates.
const MAX_REPORTED: usize = 8;

/// An intended difference between Corelane's replies and those of Redis or Valkey, from
/// `differences.txt`.
struct Allowed {
    server: Kind,
    command: String,
    theirs: String,
    ours: String,
    /// Whether both servers still hold the same data after this difference, so that the random
    /// command sequence can continue.
    continues: bool,
}

fn allowed() -> Vec<Allowed> {
    let text = include_str!("../../differences.txt");
    let lines = text.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines.map(rule).collect()
}

fn rule(line: &str) -> Allowed {
    let parts: Vec<_> = line.split(" | ").collect();
    let [server, command, theirs, ours, then, _why] = parts[..] else {
        panic!("differences.txt: six parts in {line:?}")
    };
    let server = match server {
        "redis" => Kind::Redis,
        "valkey" => Kind::Valkey,
        other => panic!("differences.txt: no server {other:?}"),
    };
    let continues = match then {
        "goes on" => true,
        "ends" => false,
        other => panic!("differences.txt: {other:?} is neither `goes on` nor `ends`"),
    };
    let [command, theirs, ours] = [command, theirs, ours].map(str::to_owned);
    Allowed { server, command, theirs, ours, continues }
}

fn find<'a>(
    rules: &'a [Allowed],
    kind: Kind,
    words: &[String],
    theirs: &str,
    ours: &str,
) -> Option<&'a Allowed> {
    let name = words[0].to_lowercase();
    rules.iter().find(|rule| {
        rule.server == kind
            && rule.command == name
            && format::matches(&rule.theirs, theirs)
            && format::matches(&rule.ours, ours)
    })
}

fn fresh(addr: SocketAddr, protocol: u64) -> Client {
    let mut client = Client::connect(addr);
    assert_eq!(client.call("FLUSHALL"), Value::ok());
    assert_eq!(client.call("FUNCTION FLUSH"), Value::ok());
    assert!(!client.call("ACL DELUSER u").is_error());
    if protocol == 3 {
        client.call("HELLO 3");
    }
    client
}

/// The connection to one of the compared servers, and the commands queued since MULTI.
struct Side {
    client: Client,
    queued: Vec<Vec<String>>,
}

impl Side {
    fn new(addr: SocketAddr, protocol: u64) -> Self {
        Self { client: fresh(addr, protocol), queued: Vec::new() }
    }

    /// All keys with their values, and whether they expire.
    fn keyspace(&mut self) -> Vec<(usize, String, String, bool)> {
        let mut all = Vec::new();
        self.client.call("RESET");
        for db in 0..16 {
            self.client.call(&format!("SELECT {db}"));
            for key in self.client.call("KEYS *").items() {
                let key = key.text();
                let kind = self.client.command(&["TYPE", &key]).text();
                let value = collections::shows(&kind).map_or(kind, |words| {
                    let words = [&words[..1], &[&key], &words[1..]].concat();
                    // Valkey caches the count within the string, and we do not.
                    let is_estimate = key.starts_with("{t}h") || key == "h3";
                    let words = if is_estimate { vec!["PFCOUNT", &key] } else { words };
                    let any_order = ["HGETALL", "SMEMBERS"].contains(&words[0]);
                    resp::displayed(self.client.command(&words), any_order)
                });
                let expires = self.client.command(&["PTTL", &key]).int() >= 0;
                all.push((db, key, value, expires));
            }
        }
        all.sort();
        all
    }

    /// Sends a command and returns normalized `(command, reply)` pairs: one, or one per queued
    /// command for EXEC.
    fn send_command(&mut self, words: &[String]) -> Vec<(Vec<String>, String)> {
        self.client.send(&resp::request(words));
        let reply = match self.client.try_reply() {
            Ok(Some(value)) => value,
            Ok(None) => Value::Error(b"nothing: it closes the connection".to_vec()),
            Err(error) => Value::Error(format!("nothing: {error}").into_bytes()),
        };
        let name = words[0].to_lowercase();
        match &reply {
            Value::Simple(text) if text == b"QUEUED" => self.queued.push(words.to_vec()),
            Value::Array(items) if name == "exec" => {
                let queued = std::mem::take(&mut self.queued).into_iter();
                assert_eq!(queued.len(), items.len(), "one reply for each that was queued");
                return queued
                    .zip(items)
                    .map(|(words, item)| {
                        let text = comparable(&words, item);
                        (words, text)
                    })
                    .collect();
            }
            _ if matches!(name.as_str(), "exec" | "discard" | "reset")
                && !reply_to_arity(&reply) =>
            {
                self.queued.clear();
            }
            _ => {}
        }
        vec![(words.to_vec(), comparable(words, &reply))]
    }
}

/// Returns whether a reply is an arity error, which means that the command had no effect.
fn reply_to_arity(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with(b"ERR wrong number"))
}

/// Sends one random command sequence to both servers, built from the templates `shapes` if there
/// are any. Returns a report of the first difference.
fn difference(
    node: &Node,
    peer: &Peer,
    (kind, shapes): (Kind, &[&str]),
    seed: u64,
    compared: &mut usize,
) -> Option<String> {
    let rules = allowed();
    let mut writer = Writer::new(seed);
    let protocol = 2 + seed % 2;
    let (mut ours, mut theirs) = (Side::new(node.resp, protocol), Side::new(peer.addr, protocol));
    let mut transcript = Vec::new();
    for _ in 0..COMMANDS {
        let words = if shapes.is_empty() {
            writer.command()
        } else {
            let shape = *writer.rng.pick(shapes);
            writer.words(shape)
        };
        if kind == Kind::Redis && !collections::redis_has(&words) {
            continue;
        }
        let (our, their) = (ours.send_command(&words), theirs.send_command(&words));
        *compared += 1;
        transcript.push(format!("  {words:?} -> {}", texts(&their)));
        if our.len() != their.len() {
            match find(&rules, kind, &words, &texts(&their), &texts(&our)) {
                Some(_) => return None,
                None => return Some(divergence(&transcript, &texts(&our), seed, protocol)),
            }
        }
        for ((words, our), (_, their)) in
            our.iter().zip(&their).filter(|(our, their)| our.1 != their.1)
        {
            match find(&rules, kind, words, their, our) {
                Some(rule) if rule.continues => {}
                Some(_) => return None,
                None => {
                    return Some(divergence(
                        &transcript,
                        &format!("{our} to {words:?}"),
                        seed,
                        protocol,
                    ));
                }
            }
        }
    }
    let (our, their) = (ours.keyspace(), theirs.keyspace());
    let keyspaces = format!("at the end ours holds\n  {our:?}\n  and not\n  {their:?}");
    (our != their).then(|| divergence(&transcript, &keyspaces, seed, protocol))
}

fn texts(replies: &[(Vec<String>, String)]) -> String {
    let texts: Vec<_> = replies.iter().map(|(_, text)| text.as_str()).collect();
    texts.join(" ")
}

fn divergence(transcript: &[String], ours: &str, seed: u64, protocol: u64) -> String {
    let tail = transcript[transcript.len().saturating_sub(30)..].join("\n");
    format!("{tail}\n  ours: {ours}\n  seed {seed}, RESP{protocol}")
}

/// Returns whether timing may explain a difference: expiry times that are compared with each other,
/// or that straddle a rounding boundary.
fn is_a_race(divergence: &str) -> bool {
    let ours = divergence.lines().rev().find(|line| line.starts_with("  ours: "));
    ours.map(str::to_uppercase).is_some_and(|line| {
        line.contains("EXPIRE") && ["GT", "LT", "EXPIRETIME"].iter().any(|word| line.contains(word))
    })
}

fn compare(driver: &str, kind: Kind, shapes: &[&str]) {
    let (mut node, peer) = (Node::start(driver), Peer::start(kind));
    let first = seed();
    println!("CORELANE_SEED={first} against {}", peer.version);
    let (mut found, mut compared) = (Vec::new(), 0);
    for seed in (first..).take(SCRIPTS) {
        let mut differs = difference(&node, &peer, (kind, shapes), seed, &mut compared);
        // With GT, repeating a relative expiry succeeds only if a millisecond has passed. Retry,
        // and report only differences that persist.
        for _ in 0..3 {
            if differs.as_deref().is_some_and(is_a_race) {
                differs = difference(&node, &peer, (kind, shapes), seed, &mut compared);
            }
        }
        found.extend(differs);
        if found.len() == MAX_REPORTED || node.try_wait().is_some() {
            break;
        }
    }
    assert!(
        found.is_empty(),
        "CORELANE_SEED={first} against {}: {} scripts differ:\n{}",
        peer.version,
        found.len(),
        found.join("\n\n")
    );
    // Intended differences that end a script must not cut most scripts short.
    let least = SCRIPTS * COMMANDS * if kind == Kind::Redis { 1 } else { 6 } / 10;
    assert!(compared >= least, "only {compared} commands were compared, {least} at least expected");
}

fn same_as_redis(driver: &str) {
    compare(driver, Kind::Redis, &[]);
}

fn same_as_valkey(driver: &str) {
    compare(driver, Kind::Valkey, &[]);
}

#[test]
#[ignore = "ci: needs Valkey"]
fn more_types_and_features_are_the_same_as_valkey() {
    compare("epoll", Kind::Valkey, super::more_shapes::SHAPES);
}

on_any_driver!(
    #[ignore = "ci: needs Redis"]
    same_as_redis,
    #[ignore = "ci: needs Valkey"]
    same_as_valkey,
);

/// Checks that the differential test can detect a difference, and that a seed reproduces its
/// command sequence.
#[test]
fn the_comparison_detects_differences() {
    let words = ["MULTI".to_owned()];
    let (ours, theirs) = (Value::ok(), Value::Error(b"ERR x".to_vec()));
    assert_ne!(comparable(&words, &ours), comparable(&words, &theirs));
    assert!(find(&allowed(), Kind::Valkey, &words, "-ERR x", "+OK").is_none());
    let first = Writer::new(7).command();
    let again = Writer::new(7).command();
    assert_eq!(first, again, "a seed repeats its script");
}
