//! The log to which the scheduler commits changes before it acts on them.

use std::{fmt, io};

use crate::state::{Change, State};

/// A durable log of changes: a file on a standalone node, or a Raft group.
pub trait Log: Send {
    /// Commits changes atomically. Once this returns they survive a crash, in call order.
    ///
    /// # Errors
    /// See [`LogError`].
    fn propose(&mut self, changes: &[Change]) -> Result<(), LogError>;

    /// Compacts the log if it has grown enough. Called when all changes of `state` are committed.
    ///
    /// # Errors
    /// See [`LogError`]. The committed state is unaffected.
    fn shorten(&mut self, state: &State) -> Result<(), LogError>;

    /// Like [`Self::shorten`], however little the log has grown.
    ///
    /// # Errors
    /// See [`LogError`]. The committed state is unaffected.
    fn compact(&mut self, state: &State) -> Result<(), LogError> {
        self.shorten(state)
    }

    /// Lets a log that keeps its own copy of the job state deduplicate that copy with `state`, to
    /// save memory. `state` equals the committed state. `changes` are those since the last call that
    /// end runs, add jobs or change tasks.
    fn share(&mut self, _state: &State, _changes: &[Change]) {}

    /// Whether another scheduler has taken over. An idle scheduler would not notice otherwise.
    fn is_superseded(&self) -> bool {
        false
    }

    /// Transfers the leadership at shutdown. Returns whether another node has taken over.
    fn hand_over(&mut self) -> bool {
        false
    }
}

/// Why changes were not committed.
#[derive(Debug)]
pub enum LogError {
    /// Nothing was written, and a retry may succeed, for example on a full disk.
    Later(io::Error),
    /// The outcome of a write is unknown. The log accepts no further writes.
    Broken(io::Error),
    /// Another node has taken over. The changes may or may not be committed.
    Lost(String),
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Later(error) => write!(f, "{error}"),
            Self::Lost(reason) => f.write_str(reason),
            Self::Broken(error) => write!(f, "{error}; repair this and restart the node"),
        }
    }
}

impl std::error::Error for LogError {}
