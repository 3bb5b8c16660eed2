//! Transactions that read data and then remove it, on a node that is short of room.

use std::collections::BTreeSet;

use driver::sim::Rng;
use shards::room::{Room, Source, with_source};

use super::{Scene, no_room};

/// The number of elements of a list, or of strings in a set of keys.
const ELEMENTS: usize = 44;
/// Together, the elements exceed the reply that a transaction gets without room. A longer
/// string would be sent without a copy.
const LONG_ELEMENT_BYTES: usize = 15_000;
/// The start of the counter that is incremented after each command. Its replies separate theirs.
const COUNTER: usize = 7_000_000;

fn room_of(free: u64) -> Option<Room> {
    Some(Room { free, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

const ROOMS: [Source; 4] = [no_room, no_room, || room_of(4 << 20), || room_of(64 << 20)];

/// Data with the commands that read and then remove it. `@` stands for its unique name.
struct Take {
    name: String,
    is_list: bool,
    read: &'static str,
    removal: &'static str,
}

impl Take {
    const LIST_READS: [&str; 5] = [
        "LRANGE @ 0 -1",
        "LPOP @ 99",
        "LMPOP 2 @:missing @ LEFT COUNT 99",
        "SORT_RO @ ALPHA",
        "EVAL \"return redis.call('lrange', KEYS[1], 0, -1)\" 1 @",
    ];
    const LIST_REMOVALS: [&str; 8] = [
        "DEL @",
        "LTRIM @ 99 -1",
        "SET @ new",
        "UNLINK @:other @ @:missing",
        "MSET @:other new @ new",
        "RENAME @:other @",
        "PEXPIRE @ 0",
        "EVAL \"return redis.call('del', KEYS[1])\" 1 @",
    ];
    /// `*` stands for all keys of the set.
    const STRING_REMOVALS: [&str; 4] = ["DEL * @:other", "DEL @:3", "SET @:4 new", "GETDEL @:5"];

    fn new(rng: &mut Rng, number: usize) -> Self {
        let name = format!("k{number}-{}", rng.below(1_000));
        let is_list = rng.chance(70);

        let read = if is_list { *rng.pick(&Self::LIST_READS) } else { "MGET *" };
        let removals: &[&str] = if is_list { &Self::LIST_REMOVALS } else { &Self::STRING_REMOVALS };
        let removal = *rng.pick(removals);

        Self { name, is_list, read, removal }
    }

    fn line(&self, template: &str) -> String {
        let keys: Vec<_> = (0..ELEMENTS).map(|n| format!("@:{n}")).collect();

        template.replace('*', &keys.join(" ")).replace('@', &self.name) + "\r\n"
    }

    fn marker(&self, element: usize) -> String {
        format!("<{}/{element}>", self.name)
    }

    fn setup(&self, element_bytes: usize) -> String {
        let store = |n| {
            let command = if self.is_list { "RPUSH @".to_owned() } else { format!("SET @:{n}") };
            let padding = "v".repeat(element_bytes);

            format!("{} {}{padding}\r\n", command.replace('@', &self.name), self.marker(n))
        };

        self.line("SET @:other old") + &(0..ELEMENTS).map(store).collect::<String>()
    }

    /// All that the keys of this data hold.
    fn stored(&self, scene: &mut Scene, client: usize) -> String {
        let read = if self.is_list { "LRANGE @ 0 -1" } else { "MGET *" };

        scene.ask(client, &(self.line(read) + &self.line("GET @:other")))
    }
}

/// Runs `lines` as one transaction, each followed by an increment of another key. Returns their replies.
fn run_transaction(
    scene: &mut Scene,
    client: usize,
    room: Source,
    lines: &[String],
) -> Vec<String> {
    scene.ask(client, &format!("SET counter {COUNTER}\r\nMULTI\r\n"));
    lines.iter().for_each(|line| _ = scene.ask(client, &format!("{line}INCR counter\r\n")));

    let replies = with_source(room, || scene.ask(client, "EXEC\r\n"));
    let mut rest = replies.split_once("\r\n").unwrap().1;

    let mut next_reply = |n| {
        let parts = rest.split_once(&format!(":{}\r\n", COUNTER + n));
        let (reply, later) = parts.unwrap_or_else(|| panic!("a write has not run: {rest:.200}"));
        rest = later;
        reply.to_owned()
    };
    (1..=lines.len()).map(&mut next_reply).collect()
}

/// How one read of a transaction has ended.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Outcome {
    read: &'static str,
    is_refused: bool,
}

fn check_transaction(seed: u64, shards: u16) -> Vec<Outcome> {
    let mut rng = Rng::new(seed);
    let mut scene = Scene::new(shards);
    let client = scene.connect();

    let takes: Vec<_> = (0..=rng.below(3)).map(|n| Take::new(&mut rng, n)).collect();
    let mut before = Vec::new();
    for take in &takes {
        scene.ask(client, &take.setup(if rng.chance(80) { LONG_ELEMENT_BYTES } else { 1 }));
        before.push(take.stored(&mut scene, client));
    }

    // Each read goes anywhere, and its removal anywhere behind it.
    let mut lines = Vec::new();
    for take in &takes {
        let read_at = rng.below(lines.len() + 1);
        lines.insert(read_at, take.line(take.read));
        lines.insert(read_at + 1 + rng.below(lines.len() - read_at), take.line(take.removal));
    }
    if rng.chance(30) {
        scene.ask(client, "WATCH watched\r\n");
    }
    let replies = run_transaction(&mut scene, client, *rng.pick(&ROOMS), &lines);

    let check_take = |(take, before): (&Take, String)| {
        let context = format!("seed {seed}, {shards} shards: {}; {}", take.read, take.removal);
        let reply_to =
            |template| &replies[lines.iter().position(|it| *it == take.line(template)).unwrap()];
        let after = take.stored(&mut scene, client);

        let read = reply_to(take.read);
        let is_kept = |n| read.contains(&take.marker(n)) || after.contains(&take.marker(n));
        assert!((0..ELEMENTS).all(is_kept), "{context}: elements are lost: {read:.99}");

        let is_refused = reply_to(take.removal).starts_with("-OOM");
        assert!(
            !is_refused || after == before || read.starts_with('*'),
            "{context}: it has written"
        );
        // GETDEL needs room of its own.
        let may_differ = take.removal.starts_with("GETDEL");
        assert!(is_refused == read.starts_with('-') || may_differ, "{context}: {read:.80}");

        Outcome { read: take.read, is_refused: read.starts_with('-') }
    };
    takes.iter().zip(before).map(check_take).collect()
}

#[test]
#[ignore = "ci: slow"]
fn a_transaction_removes_only_what_it_has_returned() {
    for shards in [1, 4] {
        let outcomes: BTreeSet<_> =
            (0..40).flat_map(|seed| check_transaction(seed, shards)).collect();

        // Each read, and MGET, has both succeeded and failed.
        assert_eq!(outcomes.len(), 2 * (Take::LIST_READS.len() + 1), "{outcomes:?}");
    }
}

#[test]
fn a_refused_read_of_all_keys_protects_all_keys() {
    for shards in [1, 4] {
        let mut scene = Scene::new(shards);
        let client = scene.connect();
        let padding = "k".repeat(2_000);
        (0..2_000).for_each(|n| _ = scene.ask(client, &format!("SET {n}{padding} 1\r\n")));

        scene.ask(client, &format!("MULTI\r\nKEYS *\r\nDEL 1{padding}\r\nFLUSHALL\r\n"));
        let replies = with_source(no_room, || scene.ask(client, "EXEC\r\n"));

        assert_eq!(replies.matches("-OOM").count(), 3, "{replies:.200}");
        assert_eq!(scene.ask(client, "DBSIZE\r\n"), ":2000\r\n");
    }
}

#[test]
fn a_long_transaction_of_deletions_may_use_the_reserve() {
    const KEYS: usize = 1_000;

    for shards in [1, 4] {
        let mut scene = Scene::new(shards);
        let client = scene.connect();
        let each_key = |line: &str| -> String {
            (0..KEYS).map(|n| line.replace('@', &format!("key:{n}"))).collect()
        };
        scene.ask(client, &each_key("SET @ 1\r\n"));

        let transaction = format!("MULTI\r\n{}EXEC\r\n", each_key("DEL @\r\n"));
        let replies = with_source(|| room_of(4 << 20), || scene.ask(client, &transaction));

        assert_eq!(replies.matches(":1\r\n").count(), KEYS, "{shards} shards");
    }
}
