//! The openraft type configuration. Commands and responses are opaque bytes for the state machine.

use std::fmt;
use std::sync::Arc;

use openraft::type_config::alias;

/// The ID of a node in its cluster, from 1. IDs are never reused.
pub type NodeId = u64;

/// An encoded command for the state machine. The log, the state machine and the messages to each
/// follower share its bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Command(pub(crate) Arc<Vec<u8>>);

/// The state machine's encoded response to a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Response(pub(crate) Vec<u8>);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// The openraft types of all Raft groups.
    pub(crate) TypeConfig:
        D = Command,
        R = Response,
        // Plain Raft: an entry is named by term and index alone.
        LeaderId = openraft::vote::leader_id_std::LeaderId<u64, u64>,
);

pub(super) type LogId = alias::LogIdOf<TypeConfig>;
pub(super) type Vote = alias::VoteOf<TypeConfig>;
pub(super) type Entry = alias::EntryOf<TypeConfig>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(super) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
