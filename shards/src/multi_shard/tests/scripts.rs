//! Differential tests: nodes with any number of shards reply like a single shard.
//!
//! Two clients take turns with random commands. Replies must match byte for byte, except for the
//! order of KEYS, the pages of SCAN and the pick of RANDOMKEY.

use proptest::prelude::*;

use crate::command::{
    COMMANDS, CommandSpec, Flags, Flow, Group, STEP_ENTRIES, Shard, dispatch, lookup, tests::Alone,
};
use crate::ids::ClientId;
use crate::reply::{Protocol, Reply};
use crate::session::Session;

use super::lines::{LINES, Words, inventory, script};
use super::node::Node;
use super::seat::{ClientNo, NOW, arguments, flat, shard};
use super::tree::Tree;

/// A server under test.
pub(super) trait Server {
    fn reply(&mut self, client: usize, words: &[Vec<u8>]) -> Vec<u8>;
}

/// A standalone shard, as the reference.
pub(super) struct OneShard {
    pub(super) shard: Shard,
    pub(super) sessions: [Session; 2],
}

impl Server for OneShard {
    fn reply(&mut self, client: usize, words: &[Vec<u8>]) -> Vec<u8> {
        let (shard, session) = (&mut self.shard, &mut self.sessions[client]);
        let mut reply = Reply::new(session.protocol);
        let args = arguments(&shard.store.blobs(), words);
        let (spec, mut node) = (lookup(&words[0]), Alone::default());
        let args = args.as_args();
        if let Flow::Pending(mut op) =
            dispatch(shard, session, &mut node, spec, &args, NOW, &mut reply)
        {
            while !op.step(shard, NOW, STEP_ENTRIES, &mut reply) {}
        }
        flat(&reply)
    }
}

impl Server for Node {
    fn reply(&mut self, client: usize, words: &[Vec<u8>]) -> Vec<u8> {
        self.ask(ClientNo(client), words);
        loop {
            if let Some(reply) = self.take_reply(ClientNo(client)) {
                return reply;
            }
            assert!(self.step(), "never answered");
        }
    }
}

/// Normalizes one client's replies, so that those of nodes with different shard counts can be
/// compared.
#[derive(Debug, Default)]
struct Talk {
    /// Names of the commands queued since MULTI.
    queued: Option<Vec<&'static CommandSpec>>,
}

impl Talk {
    fn send_command(
        &mut self,
        server: &mut dyn Server,
        client: usize,
        words: &[Vec<u8>],
    ) -> Vec<u8> {
        let spec = lookup(&words[0]);
        let name = spec.map_or("", |spec| spec.name);
        let members = match (name, &self.queued) {
            ("randomkey", None) => server.reply(client, &[b"KEYS".into(), b"*".into()]),
            _ => Vec::new(),
        };
        let reply = server.reply(client, words);
        match (name, reply.first(), &mut self.queued) {
            (_, Some(b'-'), _) if name != "exec" => reply,
            ("multi", ..) => {
                self.queued = Some(Vec::new());
                reply
            }
            ("discard", ..) => {
                self.queued = None;
                reply
            }
            ("exec", ..) => match (Tree::of(&reply), self.queued.take()) {
                (Tree::List(items), Some(queued)) => common(items, &queued),
                _ => reply,
            },
            (_, _, Some(queued)) => {
                queued.extend(spec);
                reply
            }
            ("keys", ..) => displayed(&Tree::of(&reply).sorted()),
            ("randomkey", ..) => {
                let (picked, members) = (Tree::of(&reply), Tree::of(&members));
                let fits = match picked {
                    Tree::Null => members.list().is_empty(),
                    key => members.list().contains(&key),
                };
                assert!(fits, "none of the keys");
                Vec::new()
            }
            ("scan", ..) => walk(server, client, words, &reply),
            _ => reply,
        }
    }
}

fn displayed(tree: &Tree) -> Vec<u8> {
    format!("{tree:?}").into()
}

/// Normalizes the replies inside an EXEC reply.
fn common(items: Vec<Tree>, queued: &[&'static CommandSpec]) -> Vec<u8> {
    assert_eq!(items.len(), queued.len(), "as many replies as commands");
    let items = items.into_iter().zip(queued).map(|(item, spec)| match (spec.name, item) {
        ("keys", item) => item.sorted(),
        ("scan", Tree::List(_)) => Tree::List(Vec::new()),
        ("randomkey", Tree::Bulk(_)) => Tree::List(Vec::new()),
        (_, item) => item,
    });
    displayed(&Tree::List(items.collect()))
}

/// Continues a SCAN to its end, and checks that each key appears once.
fn walk(server: &mut dyn Server, client: usize, words: &[Vec<u8>], first: &[u8]) -> Vec<u8> {
    /// Maximum number of SCAN calls that a test makes for one full iteration. It is high because a
    /// call may cover only one empty hash slot.
    const MAX_PAGES: usize = 20_000;
    let (mut page, mut keys) = (Tree::of(first), Vec::new());
    for n in 0.. {
        assert!(n < MAX_PAGES, "a walk without an end");
        let (cursor, found) = (page.list()[0].bytes(), page.list()[1].list());
        keys.extend_from_slice(found);
        if cursor == b"0" {
            break;
        }
        let mut words = words.to_vec();
        words[1] = cursor.to_vec();
        page = Tree::of(&server.reply(client, &words));
    }
    keys.sort();
    let count = keys.len();
    keys.dedup();
    assert_eq!(keys.len(), count, "each key once");
    displayed(&Tree::List(keys))
}

fn transcript(server: &mut dyn Server, script: &[(usize, Words)]) -> Vec<Vec<u8>> {
    let mut talks = [Talk::default(), Talk::default()];
    script
        .iter()
        .map(|(client, words)| talks[*client].send_command(server, *client, words))
        .collect()
}

fn short(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(300)]).into_owned()
}

#[track_caller]
fn check(script: &[(usize, Words)], seed: u64, protocol: Protocol) {
    let inventory = inventory(script).into_iter().map(|words| (1, words));
    let script: &[_] = &script.iter().cloned().chain(inventory).collect::<Vec<_>>();
    let sessions = [1, 2].map(|n| Session::new(ClientId(n), true, NOW));
    let mut alone = OneShard { shard: shard(), sessions };
    alone.sessions[0].protocol = protocol;
    let expected = transcript(&mut alone, script);
    for shards in [1, 2, 3, 5] {
        let mut node = Node::new(shards, seed);
        let (first, _) = (node.connect(), node.connect());
        node.session(first).protocol = protocol;
        let replies = transcript(&mut node, script);
        for (((client, words), reply), expected) in script.iter().zip(&replies).zip(&expected) {
            let words: Vec<String> = words.iter().map(|word| short(word)).collect();
            let line = words.join(" ");
            let (reply, expected) = (short(reply), short(expected));
            assert!(
                reply == expected,
                "{shards} shards, client {client}: {line}\n{reply}\nexpected\n{expected}"
            );
        }
        assert!(replies == expected, "{shards} shards: the same at first");
        // The clients disconnect while a WATCH is in flight.
        node.ask(ClientNo(0), &words("WATCH k0 k1 k2 k3"));
        (0..2).for_each(|client| node.disconnect(ClientNo(client)));
        node.drain();
        assert_eq!(node.stray_watches(), [], "{shards} shards: marks of nobody");
    }
}

fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

/// Runs the commands in `lines` and checks that multi-shard nodes reply like a single shard. Lines
/// that start with `other: ` are sent by a second client.
#[track_caller]
fn check_lines(lines: &str) {
    let lines: Vec<(usize, Words)> = lines
        .lines()
        .map(|line| match line.trim().strip_prefix("other: ") {
            Some(line) => (1, line),
            None => (0, line.trim()),
        })
        .map(|(client, line)| (client, words(line)))
        .collect();
    for seed in 0..8 {
        check(&lines, seed, Protocol::Resp2);
    }
}

#[test]
fn a_key_renamed_to_itself_within_a_transaction_has_not_changed() {
    check_lines(
        "MSET a 1 b 2
         WATCH a
         other: MULTI
         other: RENAME a a
         other: MGET a b c d e
         other: EXEC
         MULTI
         GET a
         EXEC",
    );
}

#[test]
fn expiry_and_encoding_move_with_a_key() {
    check_lines(
        "SET a 12 EX 1000
         APPEND a 3
         RENAME a b
         OBJECT ENCODING b
         PEXPIRETIME b
         RENAMENX b a
         OBJECT ENCODING a
         COPY a b
         OBJECT ENCODING b
         PEXPIRETIME b
         SET c 12
         COPY c b REPLACE
         OBJECT ENCODING b
         PEXPIRETIME b",
    );
}

#[test]
fn scan_continues_on_the_next_shard_until_count() {
    for seed in 0..8 {
        let mut node = Node::new(5, seed);
        let client = node.connect();
        for n in 0..40 {
            node.reply(client.0, &words(&format!("SET key{n} v")));
        }
        let mut page = |line| Tree::of(&node.reply(client.0, &words(line)));
        let uninterrupted = page("SCAN 0 COUNT 1000");
        assert_eq!(
            (uninterrupted.list()[0].number(), uninterrupted.list()[1].list().len()),
            (0, 40)
        );
        let part = page("SCAN 0 COUNT 25");
        let found = part.list()[1].list().len();
        assert!(part.list()[0].number() > 0 && (25..40).contains(&found), "{found}");
    }
}

#[test]
fn a_transaction_ends_though_its_client_has_gone() {
    for seed in 0..8 {
        let mut node = Node::new(3, seed);
        let (first, second) = (node.connect(), node.connect());
        for line in ["WATCH k0 k5", "MULTI", "MSET k0 v k1 v k2 v k3 v", "SELECT 2", "GET k4"] {
            node.reply(first.0, &words(line));
        }
        node.ask(first, &words("EXEC"));
        node.disconnect(first);
        node.drain();
        assert_eq!(node.stray_watches(), []);
        assert_eq!(node.reply(second.0, &words("EXISTS k0 k1 k2 k3")), b":4\r\n");
    }
}

#[test]
fn scripts_have_every_command_on_keys_and_transactions() {
    let names = |line: &&str| {
        let mut words = line.split(' ').map(str::to_lowercase);
        let (first, second) = (words.next().unwrap(), words.next().unwrap_or_default());
        [format!("{first}|{second}"), first]
    };
    let named: Vec<String> = LINES.iter().flat_map(names).collect();
    let about_keys = |spec: &&CommandSpec| {
        let data = [Flags::READONLY, Flags::WRITE, Flags::KEYSPACE];
        // Blocking commands have their own clients in the simulator.
        let waits = spec.flags.has(Flags::BLOCKING);
        let is_data = data.iter().any(|flag| spec.flags.has(*flag));
        let always = matches!(spec.group, Group::Generic | Group::String | Group::Transactions);
        !waits && (always || is_data && !matches!(spec.group, Group::Scripting | Group::Memcached))
    };
    for spec in COMMANDS.iter().filter(about_keys) {
        assert!(named.iter().any(|name| name == spec.name), "{} is in no script", spec.name);
    }
}

proptest! {
    #[test]
    #[ignore = "all: slow"]
    fn replies_are_independent_of_the_shard_count(
        script in script(),
        seed: u64,
        resp3: bool,
    ) {
        let script: Vec<_> = script.iter().map(|step| (step.client, step.words())).collect();
        check(&script, seed, if resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
    }
}

#[test]
#[ignore = "ci: slow"]
fn commands_with_many_and_repeated_keys_match_one_shard() {
    let keys: Vec<_> = (0..150).map(|n| format!("k{}", n % 110)).collect();
    let pairs: Vec<_> = keys.iter().zip(0..).map(|(key, n)| format!("{key} {n}")).collect();
    let (keys, pairs) = (keys.join(" "), pairs.join(" "));
    check_lines(&format!(
        "MSET {pairs}
         MGET {keys} none
         EXISTS {keys}
         TOUCH {keys}
         DEL {keys}
         DBSIZE"
    ));
}

#[test]
#[ignore = "ci: slow"]
fn sort_with_patterns_matches_one_shard() {
    check_lines(
        "RPUSH ids 3 1 4 1 5 9 2 6
         MSET w1 30 w2 20 w3 10 w4 5 w5 7.5 w6 -1 name1 one name4 four name9 nine
         HSET user2 age 22
         HSET user5 age 5
         SORT ids BY w*
         SORT_RO ids BY w* DESC LIMIT 1 4 GET # GET name* GET user*->age GET constant
         SORT ids BY name* ALPHA GET name*
         SORT ids BY name*
         SORT ids BY nosort GET w* LIMIT 2 3
         SORT ids GET name* LIMIT 20 3
         SORT ids BY w* BAD
         SORT w1 BY w*
         SORT ids BY user*->age GET name* GET # STORE out
         LRANGE out 0 -1
         SORT none BY w* GET name* STORE out
         MULTI
         SET w9 100
         SORT_RO ids BY w* GET w*
         SORT ids BY w* STORE ids
         EXEC
         LRANGE ids 0 -1",
    );
}
