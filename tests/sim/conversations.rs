//! Replays the requests and replies recorded from a real server against a simulated node with one
//! to three shards.
//!
//! It reads all files of `tests/conversations` and `tests/conversations_extensions` with the parser
//! of the black-box tests, and sends them over the simulated network.

use std::collections::BTreeMap;

use driver::sim::{Read, Rng};
use shards::time::Nanos;

use super::format::{self, Exchange, Section, Step};
use super::plan::Plan;
use super::resp::{self, Value};
use super::trace::Trace;
use super::world::World;

/// Maximum number of 10 ms waits for a reply.
const MAX_WAITS: usize = 100;

/// A client connection on which recorded requests are replayed.
struct Talk {
    link: usize,
    inbox: Vec<u8>,
}

impl Talk {
    fn connect(world: &mut World<'_>) -> Self {
        let link = world.node.net.borrow_mut().connect().expect("the node listens");
        Self { link, inbox: Vec::new() }
    }

    /// Sends a request, and runs the simulation until it is idle.
    fn send(&mut self, world: &mut World<'_>, args: &[Vec<u8>]) {
        let bytes = resp::request(args);
        let mut sent = 0;
        loop {
            sent += world.node.net.borrow_mut().write(self.link, &bytes[sent..]);
            world.settle();
            self.read(world);
            let gone = world.node.net.borrow().room(self.link) == 0;
            if sent == bytes.len() || gone {
                return;
            }
        }
    }

    /// Reads the available bytes. Returns `false` once the connection is closed.
    fn read(&mut self, world: &mut World<'_>) -> bool {
        loop {
            let before = self.inbox.len();
            let end = world.node.net.borrow_mut().read(self.link, usize::MAX, &mut self.inbox);
            world.settle(); // there is room for more
            if self.inbox.len() == before {
                return end == Read::Open;
            }
        }
    }

    /// The next reply; `None` when the connection is closed.
    fn reply(&mut self, world: &mut World<'_>) -> Option<Value> {
        // Some replies come only after a timeout.
        for _ in 0..MAX_WAITS {
            let open = self.read(world);
            if let Some((value, len)) = resp::parse(&self.inbox) {
                self.inbox.drain(..len);
                return Some(value);
            }
            if !open {
                return None;
            }
            world.node.net.borrow_mut().advance(Nanos(10 * Nanos::MILLISECOND.0));
            world.settle();
        }
        panic!("no reply, and the connection is open");
    }

    fn call(&mut self, world: &mut World<'_>, words: &str) -> Value {
        let args: Vec<Vec<u8>> = words.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        self.send(world, &args);
        self.reply(world).expect("an answer")
    }
}

/// Whether a reply matches the expected one.
fn fits(exchange: &Exchange, protocol: u8, reply: &str) -> bool {
    let expected = &exchange.expected;
    let third = expected.resp3.as_ref().filter(|_| protocol == 3);
    let wanted = third.or(expected.resp2.as_ref()).expect("a reply is written");
    if expected.pattern { format::matches(wanted, reply) } else { wanted == reply }
}

fn play(world: &mut World<'_>, section: &Section, protocol: u8, wrong: &mut Vec<String>) -> usize {
    let mut talks: BTreeMap<&str, Talk> = BTreeMap::new();
    let mut played = 0;
    assert_eq!(Talk::connect(world).call(world, "FLUSHALL"), Value::ok());
    for step in &section.steps {
        let exchange = match step {
            Step::Text(_) => continue,
            Step::Wait { ms } => {
                world.node.net.borrow_mut().advance(Nanos(ms * Nanos::MILLISECOND.0));
                world.settle();
                continue;
            }
            Step::Exchange(exchange) => exchange,
        };
        let talk = talks.entry(&exchange.connection).or_insert_with(|| {
            let mut talk = Talk::connect(world);
            if protocol == 3 {
                talk.call(world, "HELLO 3");
            }
            talk
        });
        if world.plan.has_placement() {
            world.change_placement();
            world.settle();
        }
        if !exchange.args.is_empty() {
            talk.send(world, &exchange.args);
        }
        played += 1;
        if exchange.silent {
            talk.read(world);
            assert!(talk.inbox.is_empty(), "line {}: no reply was expected", exchange.line);
            continue;
        }
        let reply = talk.reply(world);
        let reply =
            reply.map_or("closed".into(), |value| resp::displayed(value, exchange.any_order));
        if !fits(exchange, protocol, &reply) {
            wrong.push(format!(
                "line {} (RESP{protocol}): {}\n  got {reply}",
                exchange.line, exchange.words
            ));
        }
    }
    for talk in talks.into_values() {
        world.node.net.borrow_mut().finish(talk.link);
    }
    world.settle();
    played
}

/// Titles of the recorded test sections that the simulation skips: its clock stands still during a
/// command, so no command is ever slow.
const NEED_A_REAL_CLOCK: [&str; 1] = ["A slow command is a spike"];

#[test]
#[ignore = "all: slow"]
fn conversations_hold_in_process() {
    let tests = support::root().join("tests");
    let dirs = ["conversations", "conversations_extensions"].map(|dir| tests.join(dir));
    let listed = dirs.into_iter().flat_map(|dir| std::fs::read_dir(dir).unwrap());
    let mut files: Vec<_> = listed.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    let (mut wrong, mut played) = (Vec::new(), 0);
    for path in &files {
        let file = format::parse(&std::fs::read_to_string(path).unwrap());
        let name = path.file_name().unwrap().to_string_lossy();
        // `None` lets the keys move before each request.
        for (shards, key_shards) in
            [(1, Some(0)), (2, Some(0)), (3, Some(0)), (3, Some(1)), (4, None)]
        {
            let mut trace = Trace::new(false);
            let mut rng = Rng::new(shards.into());
            let mut plan = Plan::quiet(shards, &mut rng);
            (plan.settings.key_shards, plan.settings.has_dynamic_key_shards) =
                (key_shards.unwrap_or(0), key_shards.is_none());
            let mut world = World::with(plan, rng, None, &mut trace);
            let sections = file.sections.iter();
            for section in sections.filter(|one| !NEED_A_REAL_CLOCK.contains(&&*one.title)) {
                for protocol in [2, 3] {
                    if section.only.is_none_or(|only| only == protocol) {
                        let mut here = Vec::new();
                        played += play(&mut world, section, protocol, &mut here);
                        wrong.extend(here.iter().map(|text| {
                            format!("{name}, {shards} shards, key-shards {key_shards:?}, {text}")
                        }));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} of {played} differ:\n{}", wrong.len(), wrong.join("\n"));
    assert!(played > 5_000, "{played} were played");
}
