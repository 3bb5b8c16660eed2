//! Counts the cache lines of shared counters that a turn reads after another shard has written them.
//!
//! The simulation cannot see single accesses. It assumes that each turn writes its shard's counters,
//! and reads each shared line once, so these are estimates.

use crate::setup::NodeSetup;

/// Lines that all shards of a node with a journal write: the next position, and the size of the backlog.
const JOURNAL_LINES: usize = 2;

/// When each shared line was last written, as the number of a turn of the node.
pub(crate) struct SharedLines {
    has_maxmemory: bool,
    has_journal: bool,
    turns: u64,
    /// The number of each shard's last turn.
    last_turns: Vec<u64>,
    /// The number of the last turn before the newest entry of the operation log.
    last_append: Option<u64>,
}

impl SharedLines {
    pub(crate) fn new(setup: &NodeSetup) -> Self {
        Self {
            has_maxmemory: setup.has_maxmemory,
            has_journal: setup.has_journal,
            turns: 0,
            last_turns: vec![0; setup.shards.into()],
            last_append: None,
        }
    }

    /// Records that the head of the operation log has changed.
    pub(crate) fn note_append(&mut self) {
        self.last_append = Some(self.turns);
    }

    /// Begins a turn of the shard on `core`, and returns the number of lines that have changed since its
    /// last one.
    pub(crate) fn begin_turn(&mut self, core: usize) -> usize {
        let previous = self.last_turns[core];
        let writers = self.last_turns.iter().filter(|turn| **turn > previous).count();
        self.turns += 1;
        self.last_turns[core] = self.turns;

        let log_head = usize::from(self.last_append.is_some_and(|turn| turn >= previous));
        let memory_usage = if self.has_maxmemory { writers } else { 0 };
        let journal = if self.has_journal && writers > 0 { JOURNAL_LINES } else { 0 };
        log_head + memory_usage + journal
    }
}
