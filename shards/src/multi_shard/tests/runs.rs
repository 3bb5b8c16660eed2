//! Tests that a pipeline across shards behaves like its requests sent one by one.

use proptest::prelude::*;

use crate::command::{CommandTarget, OwnedArgs, command_target, lookup};
use crate::ids::ClientId;
use crate::session::Session;

use super::super::*;
use super::node::Node;
use super::scripts::{OneShard, Server};
use super::seat::{Begun, Client, ClientNo, DATABASES, LONG_ARGUMENT, NOW, arguments, shard};
use super::tree::Tree;
use crate::command::BUSY;

type Words = Vec<Vec<u8>>;

fn words(line: &str) -> Words {
    line.split(' ').map(Vec::from).collect()
}

impl Node {
    /// Sends requests as one pipeline. Their replies arrive together, except those suppressed by
    /// CLIENT REPLY.
    fn ask_run(&mut self, number: ClientNo, lines: &[(Words, bool)]) {
        let Client { seat: at, session, .. } = &mut self.clients[number.0];
        let seat = &mut self.seats[usize::from(at.0)];
        let hasher = *seat.shard.hasher();
        let mut pipeline = Pipeline::default();
        for (words, silent) in lines {
            let (spec, args) = (lookup(&words[0]).unwrap(), arguments(&seat.blobs, words));
            let CommandTarget::Shard(home) =
                command_target(&seat.shard, session, spec, &args.as_args(), None)
            else {
                panic!("a request of a run has one home: {words:?}");
            };
            // As on a real connection, only some requests have a precomputed hash.
            let known = spec.keys.first > 0 && words.len() % 2 == 1;
            let first = known.then(|| hasher.hash(&words[spec.keys.first as usize]));
            pipeline.push(home, spec, &args.as_args(), first, *silent);
        }
        seat.started += 1;
        let id = OpId { shard: *at, number: seat.started };
        let start = OpStart {
            id,
            partition: self.partition,
            databases: DATABASES,
            random: 0,
            port: None,
            journaled: false,
            scripts: None,
        };
        let (operation, step) = MultiShardOp::from_pipeline(start, session, pipeline);
        seat.operations.insert(id.number, Begun { client: number, operation, watch: Vec::new() });
        self.advance(id, step);
    }

    fn answer_run(&mut self, client: ClientNo, lines: &[(Words, bool)]) -> Vec<u8> {
        self.ask_run(client, lines);
        loop {
            if let Some(reply) = self.take_reply(client) {
                return reply;
            }
            assert!(self.step(), "never answered");
        }
    }
}

/// Single-shard requests on a few keys, including invalid ones and large values.
fn request() -> impl Strategy<Value = Words> {
    let key = || (0..12u8).prop_map(|n| format!("k{n}"));
    let long = (LONG_ARGUMENT..3 * LONG_ARGUMENT).prop_map(|len| "v".repeat(len));
    prop_oneof![
        (key(), 0..100u8).prop_map(|(key, n)| words(&format!("SET {key} {n}"))),
        (key(), long.clone()).prop_map(|(key, long)| words(&format!("SET {key} {long}"))),
        (key(), long).prop_map(|(key, long)| words(&format!("APPEND {key} {long}"))),
        key().prop_map(|key| words(&format!("GET {key}"))),
        key().prop_map(|key| words(&format!("INCR {key}"))),
        key().prop_map(|key| words(&format!("DEL {key}"))),
        key().prop_map(|key| words(&format!("GETDEL {key}"))),
        key().prop_map(|key| words(&format!("OBJECT ENCODING {key}"))),
        key().prop_map(|key| words(&format!("EXPIRE {key} never"))),
        key().prop_map(|key| words(&format!("MSET {key} 1 {key} 2"))),
    ]
}

proptest! {
    #[test]
    fn a_run_replies_like_its_requests_in_sequence(
        shards in 1..6u16,
        seed: u64,
        runs in prop::collection::vec(prop::collection::vec((request(), any::<bool>()), 1..40), 1..6),
    ) {
        let mut alone = OneShard {
            shard: shard(),
            sessions: [1, 2].map(|n| Session::new(ClientId(n), true, NOW)),
        };
        let mut node = Node::new(shards, seed);
        let client = node.connect();
        for run in &runs {
            let replies = run.iter().map(|(words, silent)| (alone.reply(0, words), silent));
            let received = replies.filter(|(_, silent)| !**silent).flat_map(|(reply, _)| reply);
            let expected: Vec<u8> = received.collect();
            let answered = node.answer_run(client, run);
            prop_assert!(answered == expected, "{run:?}");
            node.drain();
        }
    }
}

/// When a busy script holds a slot, each request of the pipeline gets BUSY.
#[test]
fn each_request_of_a_refused_run_is_answered() {
    let (session, partition) = (Session::new(ClientId(1), true, NOW), Partition::new(3).unwrap());
    let mut pipeline = Pipeline::default();
    for (n, silent) in [false, true, false, false].into_iter().enumerate() {
        let key = format!("k{n}");
        let args = OwnedArgs::of(&[b"DEL", key.as_bytes()]);
        let (home, spec) = (partition.home(slot_of(key.as_bytes())), lookup(b"DEL").unwrap());
        pipeline.push(home, spec, &args.as_args(), None, silent);
    }
    let start = OpStart {
        id: OpId { shard: ShardId(0), number: 1 },
        partition,
        databases: DATABASES,
        random: 0,
        port: None,
        journaled: false,
        scripts: None,
    };
    let (mut operation, _) = MultiShardOp::from_pipeline(start, &session, pipeline);
    let awaited = operation.awaits().next().unwrap();
    let step = operation.task_reply(awaited, crate::multi_shard::TaskReply::busy(BUSY));
    assert!(matches!(step, Step::Done(..)));
    let reply = operation.finish(&mut |_, _, _| unreachable!("nothing runs")).reply;
    assert_eq!(reply.bytes, format!("-{BUSY}\r\n").repeat(3).into_bytes());
}

/// Counts how often a simulated reader saw a later write of a pipeline but not an earlier one.
fn overtaken(shards: u16, seed: u64, locks: bool) -> usize {
    const KEYS: usize = 8;
    let mut node = Node::new(shards, seed);
    node.holds = locks;
    let (writer, reader) = (node.connect(), node.connect());
    let (mut runs, mut writes, mut reads, mut overtaken) = (0, true, true, 0);
    // The last key read and its value, while an earlier key is being read.
    let mut seen: Option<(usize, usize)> = None;
    let mut looked_at = 0;
    while runs < 24 {
        if std::mem::take(&mut writes) {
            runs += 1;
            let line = |n| (words(&format!("SET k{n} {runs}")), false);
            node.ask_run(writer, &(0..KEYS).map(line).collect::<Vec<_>>());
        }
        if std::mem::take(&mut reads) {
            looked_at = match seen {
                Some((later, _)) => node.random() % later,
                None => 1 + node.random() % (KEYS - 1),
            };
            node.ask(reader, &words(&format!("GET k{looked_at}")));
        }
        node.step();
        writes = node.take_reply(writer).is_some();
        if let Some(reply) = node.take_reply(reader) {
            reads = true;
            let value = match Tree::of(&reply) {
                Tree::Null => 0,
                value => String::from_utf8_lossy(value.bytes()).parse().unwrap(),
            };
            match seen.take() {
                Some((_, later)) => overtaken += usize::from(value < later),
                None => seen = Some((looked_at, value)),
            }
        }
    }
    node.drain();
    overtaken
}

#[test]
fn pipelined_writes_become_visible_in_order() {
    let seen = |locks| (0..64).map(|seed| overtaken(2 + seed as u16 % 4, seed, locks)).sum();
    assert_eq!(seen(true), 0);
    let without: usize = seen(false);
    assert!(without > 0, "without locks it is seen");
}
