//! Simulated clients that maintain cross-shard invariants, and clients that check them.

use std::collections::VecDeque;

use crate::slot::slot_of;

use super::checks::{self, Check, Look};
use super::seat::{ClientNo, LONG_ARGUMENT};
use super::tree::Tree;

/// A kind of isolation violation that the simulated clients can detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wrong {
    /// The sum of all accounts changed, although transfers run in MULTI/EXEC.
    Sum,
    /// Two keys that MSET always sets together had different values.
    Pair,
    /// Of two keys that are always set together, the one that was read later had an older value.
    Order,
    /// A key that is renamed back and forth was seen under both of its names, or under neither.
    Names,
    /// DBSIZE changed during a RENAME, which must keep the number of keys constant.
    Count,
    /// Two clients wrote a counter after reading the same value (WATCH), or the counter and its
    /// copy differ.
    Update,
    /// EXEC succeeded although a watched key had changed.
    Watch,
    /// Two clients held the same lock, which they take with MSETNX and release with DEL.
    Lock,
    /// One read saw values from both of the databases that SWAPDB keeps swapping.
    Swap,
}

pub(super) const ALL_WRONGS: [Wrong; 9] = [
    Wrong::Sum,
    Wrong::Pair,
    Wrong::Order,
    Wrong::Names,
    Wrong::Count,
    Wrong::Update,
    Wrong::Watch,
    Wrong::Lock,
    Wrong::Swap,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The simulated client transfers an amount between two account keys in a transaction.
    Transfers,
    /// The client debits an account in a transaction that is rejected, so that the debit must not
    /// take effect.
    Spoils,
    /// The simulated client sets two keys to the same number, which increases with each round.
    Pairs,
    /// The simulated client checks the cross-shard invariants with atomic multi-key reads.
    Looks,
    /// The simulated client reads, with separate commands, two keys that another client always sets
    /// together.
    Follows,
    /// The simulated client renames a key back and forth.
    Renames,
    /// The simulated client increments a counter and, if the flag is `true`, its copy on another
    /// shard.
    Counts(bool),
    /// The simulated client takes two locks at once with MSETNX, or neither.
    Locks,
    /// The client keeps swapping two databases that have the same keys but different values.
    Swaps,
    /// The simulated client reads one of two databases that another client keeps swapping with
    /// SWAPDB.
    LooksAtSwapped,
    /// The simulated client pushes the same element to two lists.
    Pushes,
    /// The simulated client intersects two large sets, which temporarily moves one to the other's
    /// shard.
    Intersects,
    /// The simulated client moves elements back and forth between two lists.
    Moves,
}

pub(super) const ROLES: [Role; 20] = [
    Role::Transfers,
    Role::Transfers,
    Role::Spoils,
    Role::Pairs,
    Role::Looks,
    Role::Looks,
    Role::Follows,
    Role::Follows,
    Role::Renames,
    Role::Counts(true),
    Role::Counts(true),
    Role::Counts(false),
    Role::Counts(false),
    Role::Locks,
    Role::Locks,
    Role::Swaps,
    Role::LooksAtSwapped,
    Role::Pushes,
    Role::Intersects,
    Role::Moves,
];

/// A reduced set of simulated client roles: one client writes a pair of keys, and three read the
/// keys one after the other. With so few clients, each runs more rounds.
pub(super) const FOLLOWERS: [Role; 4] = [Role::Pairs, Role::Follows, Role::Follows, Role::Follows];

pub(super) const ACCOUNTS: usize = 4;
pub(super) const TOTAL: i64 = 4_000;
/// Number of keys in the isolation test's database, which DBSIZE must always report: the account
/// keys and 12 others.
pub(super) const KEYS: i64 = ACCOUNTS as i64 + 12;
/// Number of members that makes a set large enough to be stored in its own allocation, outside its
/// key's entry.
const MEMBERS: usize = 150;

/// Builds a key name from `stem` whose hash slot lies in the given fifth (`part`, 0 to 4) of the
/// slot range. Keys of parts 0 and 4 are on different shards of any multi-shard node.
fn key(stem: &str, part: u32) -> String {
    let fits = |name: &String| (u32::from(slot_of(name.as_bytes()).get()) * 5) >> 14 == part;
    (0..).map(|n| format!("{stem}{n}")).find(fits).expect("every slot has a name")
}

/// The key names of the scenario.
pub(super) struct Names {
    pub(super) accounts: [String; ACCOUNTS],
    pub(super) pair: [String; 2],
    /// Two key names that are never set, one on the shard of each key in `pair`.
    pub(super) near: [String; 2],
    pub(super) ball: [String; 2],
    pub(super) counter: [String; 2],
    pub(super) solo: String,
    pub(super) lock: [String; 2],
    pub(super) lists: [String; 2],
    sets: [String; 2],
    pub(super) queues: [String; 2],
}

impl Names {
    pub(super) fn new() -> Self {
        let two = |stem| [key(stem, 4), key(stem, 0)];
        Self {
            accounts: [0, 4, 1, 3].map(|part| key("account", part)),
            pair: two("pair"),
            near: two("near"),
            ball: two("ball"),
            counter: two("counter"),
            solo: key("solo", 2),
            lock: two("lock"),
            lists: two("list"),
            sets: two("set"),
            queues: two("queue"),
        }
    }

    pub(super) fn setup(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.accounts.iter().map(|name| format!("SET {name} {}", TOTAL / 4)).collect();
        let [a, b] = &self.pair;
        lines.push(format!("MSET {a} 0 {b} 0"));
        lines.push(format!("SET {} {}", self.ball[0], "b".repeat(LONG_ARGUMENT)));
        lines.push(format!("MSET {} 0 {} 0 {} 0", self.counter[0], self.counter[1], self.solo));
        lines.push("MULTI".into());
        lines.extend(self.lists.iter().map(|list| format!("RPUSH {list} first")));
        lines.push("EXEC".into());
        lines.extend(self.queues.iter().map(|queue| format!("RPUSH {queue} 1 2 3")));
        let members: Vec<String> = (0..MEMBERS).map(|n| n.to_string()).collect();
        lines.extend(self.sets.iter().map(|set| format!("SADD {set} {}", members.join(" "))));
        for db in [1, 2] {
            lines.push(format!("SELECT {db}"));
            lines.push(format!("MSET {a} {db} {b} {db}"));
        }
        lines.push("SELECT 0".into());
        lines
    }
}

/// A simulated client that acts out one [`Role`].
pub(super) struct Actor {
    pub(super) client: ClientNo,
    pub(super) role: Role,
    /// Number of times that the simulated client has yet to repeat its role's commands.
    pub(super) left: usize,
    /// The simulated client's step within the current repetition of its role's commands.
    stage: usize,
    /// A value that the simulated client has chosen or read, and needs in a later step of the same
    /// round.
    memo: i64,
    /// Unsent commands of the current batch. `received` has the replies so far.
    pub(super) lines: VecDeque<String>,
    pub(super) received: Vec<Tree>,
    pub(super) waits: bool,
    /// The consistency check to run on the replies to the client's current commands, once all have
    /// arrived.
    check: Option<Check>,
    /// Number of the actor's successful counter updates.
    pub(super) updates: i64,
    pub(super) wrongs: Vec<(Wrong, String)>,
}

pub(super) fn exec(lines: &[String]) -> Vec<String> {
    let (first, last) = (["MULTI".to_owned()], ["EXEC".to_owned()]);
    first.iter().chain(lines).chain(&last).cloned().collect()
}

impl Actor {
    pub(super) fn new(client: ClientNo, role: Role, rounds: usize) -> Self {
        Self {
            client,
            role,
            left: rounds,
            stage: 0,
            memo: 0,
            lines: VecDeque::new(),
            received: Vec::new(),
            waits: false,
            check: None,
            updates: 0,
            wrongs: Vec::new(),
        }
    }

    /// The actor's next command; `None` once it has finished all rounds.
    pub(super) fn next(&mut self, names: &Names, random: usize) -> Option<String> {
        while self.lines.is_empty() && self.left > 0 {
            let batch = match self.role {
                Role::Transfers => self.transfer(names, random),
                Role::Spoils => self.spoil(names, random),
                Role::Pairs => self.pair(names, random),
                Role::Looks => self.look(checks::at_once, names, random),
                Role::Follows => self.look(checks::one_by_one, names, random),
                Role::Renames => self.rename(names),
                Role::Counts(copied) => self.count(names, copied),
                Role::Locks => self.lock(names),
                Role::Swaps => self.once(&["SWAPDB 1 2".into()]),
                Role::LooksAtSwapped => self.look(checks::at_swapped, names, random),
                Role::Pushes => {
                    self.once(&exec(&names.lists.each_ref().map(|list| format!("RPUSH {list} x"))))
                }
                Role::Intersects => self.intersect(names),
                Role::Moves => {
                    let [a, b] = &names.queues;
                    self.once(&[
                        format!("LMOVE {a} {b} LEFT RIGHT"),
                        format!("LMOVE {b} {a} RIGHT LEFT"),
                    ])
                }
            };
            self.received.clear();
            self.lines = batch.into();
            if self.lines.is_empty() {
                (self.left, self.stage) = (self.left - 1, 0);
            } else {
                self.stage += 1;
            }
        }
        self.lines.pop_front()
    }

    pub(super) fn expect(&mut self, fine: bool, wrong: Wrong) {
        if !fine {
            self.wrongs.push((wrong, format!("{:?}", self.received)));
        }
    }

    fn last(&self) -> &Tree {
        self.received.last().expect("something was said")
    }

    /// Returns the commands `lines` at the first step of a simulated client's round, and none
    /// afterwards. For roles that send one batch of commands per round and ignore the replies.
    fn once(&self, lines: &[String]) -> Vec<String> {
        if self.stage == 0 { lines.to_vec() } else { Vec::new() }
    }

    fn intersect(&mut self, names: &Names) -> Vec<String> {
        if self.stage > 0 {
            self.expect(self.last().number() == MEMBERS as i64, Wrong::Sum);
        }
        self.once(&[format!("SINTERCARD 2 {}", names.sets.join(" "))])
    }

    fn transfer(&mut self, names: &Names, random: usize) -> Vec<String> {
        let (from, amount) = (random % ACCOUNTS, random / 16 % 100);
        let to = (from + 1 + random / 4 % (ACCOUNTS - 1)) % ACCOUNTS;
        let (from, to) = (&names.accounts[from], &names.accounts[to]);
        let lines = [format!("DECRBY {from} {amount}"), format!("INCRBY {to} {amount}")];
        self.once(&exec(&lines))
    }

    fn spoil(&mut self, names: &Names, random: usize) -> Vec<String> {
        if self.stage > 0 {
            self.expect(self.last().is_error(), Wrong::Sum);
        }
        let decrement = format!("DECRBY {} 1", names.accounts[random % ACCOUNTS]);
        self.once(&exec(&[decrement, "NOPE".into()]))
    }

    fn pair(&mut self, names: &Names, random: usize) -> Vec<String> {
        let [a, b] = &names.pair;
        if self.stage > 0 {
            return Vec::new();
        }
        self.memo += 1;
        let n = self.memo;
        match random % 3 {
            0 => vec![format!("MSET {a} {n} {b} {n}")],
            1 => exec(&[format!("SET {b} {n}"), format!("SET {a} {n}")]),
            _ => exec(&[format!("INCR {a}"), format!("MSET {b} {n}")]),
        }
    }

    fn look(
        &mut self,
        look: fn(&Names, usize) -> Look,
        names: &Names,
        random: usize,
    ) -> Vec<String> {
        if let Some(check) = self.check.take() {
            for (fine, wrong) in check(&self.received) {
                self.expect(fine, wrong);
            }
            return Vec::new();
        }
        let (lines, check) = look(names, random);
        self.check = Some(check);
        lines
    }

    fn rename(&mut self, names: &Names) -> Vec<String> {
        let [a, b] = &names.ball;
        if self.stage > 0 {
            let uninterrupted = *self.last() == Tree::Bulk(vec![b'b'; LONG_ARGUMENT]);
            self.expect(uninterrupted, Wrong::Names);
        }
        match self.stage {
            0 => vec![format!("RENAME {a} {b}"), format!("GET {b}")],
            1 => vec![format!("RENAMENX {b} {a}"), format!("GET {a}")],
            _ => Vec::new(),
        }
    }

    /// Increments a counter with WATCH, retrying until EXEC succeeds.
    fn count(&mut self, names: &Names, copied: bool) -> Vec<String> {
        let [counter, copy] = &names.counter;
        let counter = if copied { counter } else { &names.solo };
        match self.stage {
            1 => {
                self.memo = self.last().number();
                let set = |name| format!("SET {name} {}", self.memo + 1);
                let mut lines = vec![format!("GET {counter}"), set(counter)];
                lines.extend(copied.then(|| set(copy)));
                return exec(&lines);
            }
            2 => {
                if let Tree::List(replies) = self.last().clone() {
                    self.updates += 1;
                    self.expect(replies[0].number() == self.memo, Wrong::Update);
                    return Vec::new();
                }
                self.stage = 0;
            }
            _ => {}
        }
        vec![format!("WATCH {counter}"), format!("GET {counter}")]
    }

    /// Retries until both locks are acquired, then releases them.
    fn lock(&mut self, names: &Names) -> Vec<String> {
        let [a, b] = &names.lock;
        let own = self.client.0;
        match self.stage {
            1 if self.last().number() == 1 => {
                return vec![format!("MGET {a} {b}"), format!("DEL {b} {a}")];
            }
            2 => {
                let both = self.received[0].numbers() == [own as i64; 2];
                self.expect(both && self.received[1].number() == 2, Wrong::Lock);
                return Vec::new();
            }
            _ => self.stage = 0,
        }
        vec!["SELECT 3".into(), format!("MSETNX {a} {own} {b} {own}")]
    }
}
