//! Draws random commands of the model, and encodes them as requests.

use driver::sim::Rng;

use super::model::{Command, ELEMENT_BYTES, KEYS, Key, LIST, ScriptKind, Text, VOLATILE};
use crate::resp::request;

const DECLARED: &str = "local old = redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], ARGV[1]) \
    redis.call('APPEND', KEYS[2], ARGV[1]) return old";
const SLOW: &str = "local old = redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], ARGV[1]) \
    for i = 1, 100000 do end redis.call('APPEND', KEYS[2], ARGV[1]) return old";
const UNDECLARED: &str = "local old = redis.call('GET', ARGV[1]) redis.call('SET', ARGV[1], ARGV[3]) \
    redis.call('APPEND', ARGV[2], ARGV[3]) return old";
const READ_LIST: &str = "return table.concat(redis.call('LRANGE', KEYS[1], 0, -1))";

/// The commands of one seed.
pub struct Commands {
    /// The name of each key. They differ between seeds, and so do their homes.
    names: [String; KEYS + 1],
    /// Percent of the values that span many blocks of the disk, and travel between shards by reference.
    pub large_percent: usize,
    /// Makes each written string unique.
    texts: u64,
    /// Whether there are scripts, beside which writes take their locks first.
    pub has_scripts: bool,
    /// Whether there are scripts of one step, although there may be no others.
    pub has_brief_scripts: bool,
    /// Percent of the drawn commands of several steps that are sent. They make all writes take locks
    /// for a while.
    pub locking_percent: usize,
    /// Whether some keys have a TTL, and so expire or are evicted.
    pub has_ttls: bool,
    /// Whether there are only SETs of values that no other one contains, and MGETs of all strings.
    only_sets_and_reads: bool,
}

impl Commands {
    pub fn new(rng: &mut Rng) -> Self {
        // Some keys share a slot, and thus a lock and a chunk of each snapshot.
        let first_tag = rng.below(1_000_000);
        let names =
            std::array::from_fn(|key| format!("{{{}}}{key}", first_tag + rng.below(2 * KEYS)));
        let large_percent = *rng.pick(&[0, 0, 0, 0, 0, 3, 3, 30]);
        let (locking_percent, has_ttls) = (*rng.pick(&[0, 0, 5, 100, 100, 100]), rng.chance(40));
        let has_scripts = locking_percent == 100 && rng.chance(70);
        let has_brief_scripts = rng.chance(30);
        Self {
            names,
            large_percent,
            texts: 0,
            has_scripts,
            has_brief_scripts,
            locking_percent,
            has_ttls,
            only_sets_and_reads: false,
        }
    }

    pub fn sets_and_reads(rng: &mut Rng) -> Self {
        Self {
            large_percent: 0,
            has_scripts: false,
            has_brief_scripts: false,
            locking_percent: 0,
            has_ttls: false,
            only_sets_and_reads: true,
            ..Self::new(rng)
        }
    }

    pub fn draw(&mut self, rng: &mut Rng) -> Command {
        loop {
            let command = self.any(rng);
            if has_one_step(&command) || rng.chance(self.locking_percent) {
                return command;
            }
        }
    }

    fn any(&mut self, rng: &mut Rng) -> Command {
        match rng.below(100) {
            0..30 if self.only_sets_and_reads => Command::Mget((0..KEYS).collect()),
            _ if self.only_sets_and_reads => {
                self.texts += 1;
                Command::Set(
                    rng.below(KEYS),
                    Text::new(format!("<value {}>", self.texts).as_bytes()),
                )
            }
            0..12 => Command::Transaction(self.several(rng)),
            12..15 => Command::Watched(self.several(rng)),
            15..18 => Command::Drain(rng.below(KEYS)),
            18..28 if !self.has_scripts && self.has_brief_scripts => {
                let key = rng.below(KEYS);
                Command::Script(ScriptKind::Declared, key, key, self.text(rng))
            }
            18..28 if self.has_scripts => {
                let kinds = [ScriptKind::Declared, ScriptKind::Slow, ScriptKind::Undeclared];
                let (first, second) = two_keys(rng);
                Command::Script(*rng.pick(&kinds), first, second, self.text(rng))
            }
            _ => self.single(rng),
        }
    }

    fn several(&mut self, rng: &mut Rng) -> Vec<Command> {
        (0..rng.between(1, 4)).map(|_| self.single(rng)).collect()
    }

    fn single(&mut self, rng: &mut Rng) -> Command {
        let ((key, other), keys) = (two_keys(rng), some_keys(rng));
        match rng.below(100) {
            0..8 => Command::Get(key),
            8..10 if self.has_scripts => Command::ReadList,
            8..26 => Command::Mget(keys),
            26..29 => Command::Exists(keys),
            // DBSIZE also counts expired keys.
            29..31 if self.has_ttls => Command::Get(key),
            29..31 => Command::DbSize,
            31..39 if self.has_ttls => {
                Command::Set(key, Text::new(&[&[VOLATILE], &*self.text(rng).bytes].concat()))
            }
            31..43 => Command::Set(key, self.text(rng)),
            43..55 => Command::Append(key, self.text(rng)),
            55..66 => {
                self.texts += 1;
                Command::Push(Text::new(format!("{:0ELEMENT_BYTES$}", self.texts).as_bytes()))
            }
            66..82 => Command::Mset(keys.into_iter().map(|key| (key, self.text(rng))).collect()),
            82..85 => Command::MsetNx(vec![(key, self.text(rng)), (other, self.text(rng))]),
            85..90 => Command::Del(keys),
            90..95 => Command::Rename(key, other),
            95..99 => Command::Copy(key, other),
            _ => Command::FlushDb,
        }
    }

    fn text(&mut self, rng: &mut Rng) -> Text {
        self.texts += 1;
        let mut bytes = format!("{};", self.texts).into_bytes();
        if rng.chance(self.large_percent) {
            bytes.resize(rng.between(10_000, 100_000), b'.');
        } else if rng.chance(5) {
            bytes.resize(rng.between(100, 6_000), b'.');
        }
        Text::new(&bytes)
    }

    /// Appends the requests of a command, and returns their number. The last one has its reply.
    pub fn encode(&self, command: &Command, out: &mut Vec<u8>) -> usize {
        let name = |key: &Key| self.names[*key].as_bytes();
        let (verb, arguments): (&str, Vec<&[u8]>) = match command {
            Command::Get(key) => ("GET", vec![name(key)]),
            Command::Mget(keys) => ("MGET", keys.iter().map(name).collect()),
            Command::Exists(keys) => ("EXISTS", keys.iter().map(name).collect()),
            Command::DbSize => ("DBSIZE", vec![]),
            Command::ReadList => ("EVAL", vec![READ_LIST.as_bytes(), b"1", name(&LIST)]),
            Command::Push(text) => ("RPUSH", vec![name(&LIST), &text.bytes]),
            Command::Set(key, text) if text.bytes[0] == VOLATILE => {
                let ttls: [&[u8]; 4] = [b"1", b"2", b"300", b"100000"];
                let ttl =
                    ttls[text.bytes.iter().take(8).map(|it| usize::from(*it)).sum::<usize>() % 4];
                ("SET", vec![name(key), &text.bytes, b"PX", ttl])
            }
            Command::Set(key, text) => ("SET", vec![name(key), &text.bytes]),
            Command::Append(key, text) => ("APPEND", vec![name(key), &text.bytes]),
            Command::Mset(pairs) | Command::MsetNx(pairs) => (
                if matches!(command, Command::Mset(_)) { "MSET" } else { "MSETNX" },
                pairs.iter().flat_map(|(key, text)| [name(key), &text.bytes]).collect(),
            ),
            Command::Del(keys) => ("DEL", keys.iter().map(name).collect()),
            Command::Rename(from, to) => ("RENAME", vec![name(from), name(to)]),
            Command::Copy(from, to) => ("COPY", vec![name(from), name(to), b"REPLACE"]),
            Command::FlushDb => ("FLUSHDB", vec![]),
            Command::Rejected | Command::Recovered(_) => unreachable!("only the history has it"),
            Command::Script(kind, first, second, text) => {
                let (script, declared) = match kind {
                    ScriptKind::Declared => (DECLARED, b"2"),
                    ScriptKind::Slow => (SLOW, b"2"),
                    ScriptKind::Undeclared => (UNDECLARED, b"0"),
                };
                ("EVAL", vec![script.as_bytes(), declared, name(first), name(second), &text.bytes])
            }
            Command::Drain(key) => {
                let (list, empty) = (&self.names[LIST], format!("{}-empty", self.names[*key]));
                out.extend(request(&[
                    "BLMPOP", "0.003", "2", &empty, list, "LEFT", "COUNT", "999",
                ]));
                return 1;
            }
            Command::Watched(commands) => {
                out.extend(request(&["WATCH", "unchanged"]));
                return 1 + self.encode(&Command::Transaction(commands.clone()), out);
            }
            Command::Transaction(commands) => {
                out.extend(request(&["MULTI"]));
                let queued: usize = commands.iter().map(|it| self.encode(it, out)).sum();
                out.extend(request(&["EXEC"]));
                return queued + 2;
            }
        };
        out.extend(request(&[&[verb.as_bytes()], &arguments[..]].concat()));
        1
    }
}

fn has_one_step(command: &Command) -> bool {
    use Command::{Append, Del, Exists, Get, Mget, Mset, Push, Set, Transaction};
    match command {
        Get(_) | Mget(_) | Exists(_) | Set(..) | Append(..) | Push(_) | Mset(_) | Del(_) => true,
        Command::Script(ScriptKind::Declared, first, second, _) => first == second,
        Transaction(commands) => commands.iter().all(has_one_step),
        _ => false,
    }
}

/// Two different keys.
fn two_keys(rng: &mut Rng) -> (Key, Key) {
    let first = rng.below(KEYS);
    (first, (first + rng.between(1, KEYS - 1)) % KEYS)
}

/// Keys in any order, which may repeat.
fn some_keys(rng: &mut Rng) -> Vec<Key> {
    (0..rng.between(2, 5)).map(|_| rng.below(KEYS)).collect()
}
