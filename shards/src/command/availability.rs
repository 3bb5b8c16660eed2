//! When a shard does not take all commands: while its keys are loaded, and while the journal takes
//! no writes.

#![forbid(unsafe_code)]

use super::{CommandSpec, Flags, Group};

/// See the module's text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Availability {
    /// All of them.
    #[default]
    Open,
    /// Keys are being loaded: what needs none is served.
    Loading,
    /// Writes would not outlive a restart, for this reason.
    NoWrites(&'static str),
}

impl Availability {
    /// Why a command is refused, if it is. Rate limits are no keys and are always served.
    #[cold]
    pub(super) fn refusal(self, spec: &CommandSpec) -> Option<&'static str> {
        match self {
            _ if spec.group == Group::Limits => None,
            Self::Loading if !spec.flags.has(Flags::LOADING) || spec.changes_catalog() => {
                Some("LOADING Corelane is loading the dataset in memory")
            }
            Self::NoWrites(why) if spec.flags.has(Flags::WRITE) || spec.changes_catalog() => {
                Some(why)
            }
            _ => None,
        }
    }
}
