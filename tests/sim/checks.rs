//! Invariants across all clients: linearizable key histories, and a reason for every closed
//! connection.

use std::collections::{BTreeMap, BTreeSet};

use super::linearizability::{self, Kind, Op, Seen, Verdict};

/// Maximum number of states that the linearizability search visits per key.
const BUDGET: usize = 200_000;

/// State shared by all clients of a simulation run, used to check invariants across them.
#[derive(Default)]
pub struct Checks {
    /// The recorded operations on each key, for the linearizability check.
    histories: BTreeMap<Vec<u8>, Vec<Op>>,
    /// Maps each `CLIENT ID` to the simulated client that has it.
    pub ids: BTreeMap<i64, usize>,
    /// Client IDs that were targets of `CLIENT KILL`.
    pub killed: BTreeSet<i64>,
    pub draining: bool,
    /// Whether the node may reject connections because of `maxclients`.
    pub crowded: bool,
    /// Whether allocations may fail during a transaction, which then applies only in part.
    pub memory_is_refused: bool,
    /// Highest wall clock value so far, in microseconds.
    pub wall_max: u64,
    /// A history of wall clock values in microseconds: one for each clock change, and one for each
    /// call of `start_of_low`. Used to find the lowest value since a given moment.
    lows: Vec<u64>,
    /// Whether keys with a TTL may be evicted.
    pub evicting: bool,
    /// Whether a client should send a `CLIENT KILL` next, as a planned fault.
    pub kills: bool,
    /// Number of key groups allocated so far for the write order check. Each group has some data
    /// keys, and a marker key that is written after them.
    pub pairs: usize,
    /// The list elements that clients have popped so far, to detect one that is popped twice.
    pub taken: BTreeSet<Vec<u8>>,
    /// The `(counter, value)` pairs written under WATCH.
    counted: BTreeSet<(usize, i64)>,
    pub undecided: usize,
    pub operations: usize,
}

/// Identifies an operation in a key's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Noted {
    pub key: Vec<u8>,
    pub index: usize,
}

impl Checks {
    pub fn new(evicting: bool, memory_is_refused: bool) -> Self {
        Self { evicting, memory_is_refused, ..Self::default() }
    }

    /// Records the invocation of an operation.
    pub fn called(&mut self, key: &[u8], connection: usize, kind: Kind, at: u64) -> Noted {
        let history = self.histories.entry(key.to_vec()).or_default();
        history.push(Op { connection, kind, called: at, done: None });
        self.operations += 1;
        Noted { key: key.to_vec(), index: history.len() - 1 }
    }

    /// Records the reply to an operation.
    pub fn done(&mut self, noted: &Noted, at: u64, seen: Seen) {
        if let Some(history) = self.histories.get_mut(&noted.key) {
            history[noted.index].done = Some((at, seen));
        }
    }

    /// Records that an operation was rejected. It had no effect, so it is treated as a read with an
    /// unknown result.
    pub fn refused(&mut self, noted: &Noted) {
        if let Some(history) = self.histories.get_mut(&noted.key) {
            history[noted.index].kind = Kind::Get;
        }
    }

    pub fn connected(&mut self, client: usize, id: i64) -> Result<(), String> {
        match self.ids.insert(id, client) {
            None => Ok(()),
            Some(other) => Err(format!("clients {client} and {other} both have number {id}")),
        }
    }

    pub fn departed(&mut self, id: i64) {
        self.ids.remove(&id);
    }

    /// Records that the wall clock was set to `wall_us`.
    pub fn set_clock(&mut self, wall_us: u64) {
        self.lows.push(wall_us);
        self.wall_max = self.wall_max.max(wall_us);
    }

    /// Starts tracking the lowest wall clock value from now on, beginning with `wall_us`. Returns
    /// the mark to pass to [`Self::lowest_since`].
    pub fn start_of_low(&mut self, wall_us: u64) -> u64 {
        self.lows.push(wall_us);
        self.lows.len() as u64 - 1
    }

    /// Returns the lowest value that the wall clock has had since `start_of_low` returned `mark`.
    pub fn lowest_since(&self, mark: u64) -> u64 {
        self.lows[mark as usize..].iter().copied().min().unwrap_or(u64::MAX)
    }

    /// Allocates the number of a new group of keys for the write order check: some data keys, and a
    /// marker key that is written after them.
    pub fn new_pair(&mut self) -> usize {
        self.pairs += 1;
        self.pairs - 1
    }

    /// Records the value `number` that a WATCH transaction has written to a counter. Fails if it
    /// was written before, which means a lost update.
    pub fn counted(&mut self, counter: usize, number: i64) -> Result<(), String> {
        if self.counted.insert((counter, number)) {
            Ok(())
        } else {
            Err(format!("lost update: two clients wrote {number} to counter {counter}"))
        }
    }

    /// Checks that every key's history is linearizable.
    pub fn histories_hold(&mut self) -> Result<(), String> {
        for (key, ops) in std::mem::take(&mut self.histories) {
            match linearizability::check(ops.clone(), BUDGET) {
                Verdict::Linearizable => {}
                Verdict::Undecided => self.undecided += 1,
                Verdict::Impossible => {
                    let key = String::from_utf8_lossy(&key);
                    let explanation = linearizability::explain(&ops, BUDGET);
                    return Err(format!("{key}: no order explains this\n{explanation}"));
                }
            }
        }
        Ok(())
    }
}
