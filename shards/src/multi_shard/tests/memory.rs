//! Tests of moving values between shards while allocations fail. An error changes nothing, and no
//! value is lost or duplicated.

use crate::ids::{DbId, ShardId};
use crate::slot::slot_of;

use super::node::Node;
use super::scripts::Server;
use super::seat::{ClientNo, LONG_ARGUMENT, NOW};

const SHARDS: u16 = 3;
/// The source shard of the tests' key moves.
const FROM: ShardId = ShardId(0);
const TO: ShardId = ShardId(2);

/// A hash-tagged key that belongs to `home`.
fn key(node: &Node, home: ShardId) -> String {
    let mut names = (0..).map(|n| format!("{{{n}}}"));
    names.find(|name| node.partition.home(slot_of(name.as_bytes())) == home).unwrap()
}

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(Vec::from).collect()
}

fn value(len: usize) -> String {
    (0..len).map(|n| char::from(b'a' + (n % 23) as u8)).collect()
}

/// The observable state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Seen {
    value: Vec<u8>,
    encoding: Vec<u8>,
    expires: Vec<u8>,
}

/// The memory state of the destination shard in a test of a cross-shard key move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// The target shard has not allocated any memory yet, so storing the entry needs an allocation
    /// that can fail.
    Cold,
    /// The target shard has allocated memory to spare, so only copying the value can fail.
    Warm,
    /// The target key is long enough to need its own allocation.
    LongName,
}

struct Scene {
    node: Node,
    from: String,
    to: String,
}

impl Scene {
    /// Sets up a source key with an expiry, and a value of `len` bytes that APPEND has modified.
    fn new(seed: u64, len: usize, target: Target) -> Self {
        let mut node = Node::new(SHARDS, seed);
        node.connect();
        let (from, mut to) = (key(&node, FROM), key(&node, TO));
        let beside = format!("{to}beside");
        if target == Target::LongName {
            to.push_str(&"n".repeat(5_000));
        }
        let mut scene = Self { node, from, to };
        let long = value(len);
        for line in ["SET * 1", "SET * 2", "DEL *"] {
            if target != Target::Cold {
                scene.call(&line.replace('*', &beside));
            }
        }
        for line in ["SET * +", "APPEND * end", "PEXPIREAT * 1800000000000"] {
            let line = line.replace('*', &scene.from).replace('+', &long);
            scene.call(&line);
        }
        scene
    }

    fn call(&mut self, line: &str) -> Vec<u8> {
        let reply = self.node.reply(0, &words(line));
        self.node.drain();
        reply
    }

    fn seen(&mut self, key: &str) -> Option<Seen> {
        (self.call(&format!("EXISTS {key}")) == b":1\r\n").then(|| Seen {
            value: self.call(&format!("GET {key}")),
            encoding: self.call(&format!("OBJECT ENCODING {key}")),
            expires: self.call(&format!("PEXPIRETIME {key}")),
        })
    }

    /// Sends a command while the given numbers of allocations fail on the two shards.
    fn say_refused(&mut self, line: &str, at_from: u32, at_to: u32) -> Vec<u8> {
        for (home, rejections) in [(FROM, at_from), (TO, at_to)] {
            self.node.seats[usize::from(home.0)].shard.store.refuse_memory(rejections);
        }
        let reply = self.call(line);
        for seat in &self.node.seats {
            seat.shard.store.refuse_memory(0);
        }
        reply
    }

    fn used(&self, home: ShardId) -> usize {
        self.node.seats[usize::from(home.0)].shard.store.memory_used()
    }
}

const LENGTHS: [usize; 4] = [40, 9_000, LONG_ARGUMENT, 2 << 20];

/// Runs `command` across two shards with each number of failing allocations, with and without an
/// existing target key, and checks that no value is lost.
fn nothing_is_lost(command: &str, options: &str, copies: bool, overwrites: bool) {
    let (mut refused, mut done) = (0, 0);
    for (len, n) in LENGTHS.into_iter().flat_map(|len| (0..32).map(move |n| (len, n))) {
        let (at_from, at_to, there) = (n % 4, n / 4 % 4, overwrites && n >= 16);
        let target = match n % 2 {
            _ if there => Target::Warm,
            0 => Target::LongName,
            _ => Target::Cold,
        };
        let mut scene = Scene::new(u64::from(n), len, target);
        let (from, to) = (scene.from.clone(), scene.to.clone());
        if there {
            scene.call(&format!("SET {to} old"));
        }
        let (before, old, used) = (scene.seen(&from), scene.seen(&to), scene.used(FROM));
        assert_eq!((before.is_some(), old.is_some()), (true, there));
        let line = format!("{command} {from} {to}{options}");
        let reply = scene.say_refused(&line, at_from, at_to);
        let context = format!("{line:.60}, {len} bytes, refused {at_from} and {at_to} times");
        let (source, target) = (scene.seen(&from), scene.seen(&to));
        if reply.starts_with(b"-OOM ") {
            refused += 1;
            assert_eq!((&source, &target), (&before, &old), "{context}");
            assert_eq!(scene.used(FROM), used, "{context}");
        } else {
            done += 1;
            assert!(reply == b"+OK\r\n" || reply == b":1\r\n", "{context}: {reply:?}");
            assert_eq!(
                (&source, &target),
                (if copies { &before } else { &None }, &before),
                "{context}"
            );
        }
    }
    assert!(refused > 10 && done > 10, "{command}: {refused} refused, {done} done");
}

#[test]
#[ignore = "all: slow"]
fn a_rename_that_is_refused_has_changed_nothing() {
    nothing_is_lost("RENAME", "", false, true);
}

#[test]
#[ignore = "all: slow"]
fn a_renamenx_that_is_refused_has_changed_nothing() {
    nothing_is_lost("RENAMENX", "", false, false);
}

#[test]
#[ignore = "all: slow"]
fn a_copy_that_is_refused_has_changed_nothing() {
    nothing_is_lost("COPY", "", true, false);
    nothing_is_lost("COPY", " REPLACE", true, true);
}

/// Handing over a large value, or restoring it, allocates nothing on the source shard.
#[test]
fn a_large_value_moves_without_a_copy() {
    for len in [LONG_ARGUMENT, 2 << 20] {
        for at_to in [0, 1] {
            let mut scene = Scene::new(7, len, Target::LongName);
            let (from, to) = (scene.from.clone(), scene.to.clone());
            let place = |scene: &mut Scene, home: ShardId, key: &str| {
                let store = &mut scene.node.seats[usize::from(home.0)].shard.store;
                let key = store.hasher().key(key.as_bytes());
                let value = store.get(DbId(0), key, NOW, false).unwrap();
                value.map(|value| value.bytes().as_ptr().addr())
            };
            let before = place(&mut scene, FROM, &from);
            let reply = scene.say_refused(&format!("RENAME {from} {to}"), 1_000, at_to);
            assert_eq!(reply.starts_with(b"-OOM "), at_to == 1, "{reply:?}");
            let (home, key) = if reply == b"+OK\r\n" { (TO, &to) } else { (FROM, &from) };
            assert_eq!(place(&mut scene, home, key), before, "{len} bytes: {reply:?}");
        }
    }
}

/// Moving a value that a reply still holds requires a copy, whose allocation can fail.
#[test]
fn copying_a_shared_value_can_be_rejected() {
    for at_from in [0, 1] {
        let mut scene = Scene::new(3, 2 << 20, Target::Warm);
        let (from, to) = (scene.from.clone(), scene.to.clone());
        let before = scene.seen(&from);

        let store = &scene.node.seats[usize::from(FROM.0)].shard.store;
        let entry = store.stored_entry(DbId(0), store.hasher().key(from.as_bytes())).unwrap();
        let store::Value::Blob(blob) = entry.value else { panic!("the value is large") };
        let held = blob.clone();

        let reply = scene.say_refused(&format!("RENAME {from} {to}"), at_from, 0);
        assert_eq!(reply.starts_with(b"-OOM "), at_from == 1, "{reply:?}");
        let left = if at_from == 1 { &to } else { &from };
        let there = if at_from == 1 { &from } else { &to };
        assert_eq!((scene.seen(left), scene.seen(there)), (None, before));
        assert!(held.bytes() == format!("{}end", value(2 << 20)).as_bytes());
    }
}

/// A failed move does not break a watch on its keys.
#[test]
fn a_failed_move_keeps_watches_intact() {
    let mut scene = Scene::new(11, LONG_ARGUMENT, Target::LongName);
    let (from, to) = (scene.from.clone(), scene.to.clone());
    let ClientNo(other) = scene.node.connect();
    for line in [format!("WATCH {from} {to}"), "MULTI".into(), format!("STRLEN {from}")] {
        scene.node.reply(other, &words(&line));
    }
    let reply = scene.say_refused(&format!("RENAME {from} {to}"), 0, 9);
    assert!(reply.starts_with(b"-OOM "), "{reply:?}");
    let len = format!("*1\r\n:{}\r\n", LONG_ARGUMENT + 3);
    assert_eq!(scene.node.reply(other, &words("EXEC")), len.as_bytes());
}
