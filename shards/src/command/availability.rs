//! Rejects commands while a shard loads its keys, and writes while the journal is failing.

#![forbid(unsafe_code)]

use super::{CommandSpec, Flags, Group};

/// The commands that a shard currently accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Availability {
    /// All commands are accepted.
    #[default]
    Open,
    /// Keys are being loaded. Only commands that need no keys are accepted.
    Loading,
    /// Writes cannot be persisted and are rejected with this error.
    NoWrites(&'static str),
}

impl Availability {
    /// The error for a rejected command. Rate limit commands use no keys and are always accepted.
    #[cold]
    pub(super) fn rejection(self, spec: &CommandSpec) -> Option<&'static str> {
        match self {
            _ if spec.group == Group::Limits => None,
            _ if spec.group == Group::Memcached => None, // they encode their own errors
            Self::Loading if !spec.flags.has(Flags::LOADING) || spec.changes_catalog() => {
                Some("LOADING Corelane is loading the dataset in memory")
            }
            Self::NoWrites(reason) if spec.flags.has(Flags::WRITE) || spec.changes_catalog() => {
                Some(reason)
            }
            _ => None,
        }
    }
}
