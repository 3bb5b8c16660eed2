//! Where changes are committed before anything is done about them.

use std::{fmt, io};

use crate::jobs::state::{Change, State};

/// A log of changes: one file of a node that is alone, or a group of nodes.
pub trait Log: Send {
    /// Commits changes, all or none: once this returns, they outlive a crash, in the order of the
    /// calls.
    ///
    /// # Errors
    /// See [`LogError`].
    fn propose(&mut self, changes: &[Change]) -> Result<(), LogError>;

    /// May forget how the state came to be. Called after each commit.
    ///
    /// # Errors
    /// See [`LogError`]; the state is safe still.
    fn shorten(&mut self, state: &State) -> Result<(), LogError>;

    /// These changes are committed, and this is the state with them: a log that has one, too, may share
    /// what is in it.
    fn share(&mut self, _state: &State, _changes: &[Change]) {}

    /// Whether another scheduler has taken over. An idle one would not notice otherwise.
    fn is_superseded(&self) -> bool {
        false
    }

    /// This node ends: has another one go on, if there is one.
    fn hand_over(&mut self) -> bool {
        false
    }
}

/// Why changes were not committed.
#[derive(Debug)]
pub enum LogError {
    /// Nothing was written, and it may work later: the disk is full.
    Later(io::Error),
    /// Nobody knows what was written. Nothing more will be.
    Broken(io::Error),
    /// Another node goes on. It knows whether these changes were committed.
    Lost(String),
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Later(error) => write!(f, "{error}"),
            Self::Lost(why) => f.write_str(why),
            Self::Broken(error) => write!(f, "{error}; repair this and restart the node"),
        }
    }
}

impl std::error::Error for LogError {}
