//! The bodies of `POST /api/v1/cluster/verify`.

use std::fmt;

use base::ids::SLOTS;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Body of `POST /api/v1/cluster/verify`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VerifyRequest {
    /// The first slot to compare.
    pub first_slot: u16,
    /// The last slot to compare. The response may end earlier.
    pub last_slot: u16,
    /// Copies to leave out, such as those that have failed for earlier slots.
    pub skip: Vec<CopyId>,
    /// Whether to compare values over 1 MiB that keep changing. A shard pauses while it copies one.
    pub copy_large_values: bool,
}

impl Default for VerifyRequest {
    fn default() -> Self {
        Self { first_slot: 0, last_slot: SLOTS - 1, skip: Vec::new(), copy_large_values: false }
    }
}

/// Response of `POST /api/v1/cluster/verify`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedRange {
    /// The last slot that was compared. The next request begins after it.
    pub last_slot: u16,
    /// The copies of these slots.
    pub copies: Vec<CopyReport>,
    /// The number of further copies that `spec.cluster` asks for, and that no node holds.
    pub missing_copies: usize,
    /// Whether the range is one slot that was not compared, because a large value in it has changed.
    pub is_changing: bool,
}

/// Names a node with a copy of the keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct CopyId {
    /// The node's RemoteCluster; none for this cluster.
    pub cluster: Option<String>,
    /// The node's number; none for all nodes of a cluster that has not listed them.
    pub node: Option<u64>,
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.cluster, self.node) {
            (None, Some(node)) => write!(f, "node {node}"),
            (Some(cluster), Some(node)) => write!(f, "node {node} of {cluster}"),
            (Some(cluster), None) => write!(f, "cluster {cluster}"),
            (None, None) => f.write_str("this cluster"),
        }
    }
}

/// The role of a copy in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum CopyRole {
    /// The primary that takes the writes. All other copies are compared with it.
    Primary,
    /// A replica of that primary.
    Replica,
    /// A node of the standby cluster.
    Standby,
}

/// The result of comparing one copy with the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CopyReport {
    /// The copy's node.
    pub id: CopyId,
    /// The copy's role.
    pub role: CopyRole,
    /// The number of all slots that the copy holds.
    pub held_slots: u16,
    /// The number of slots that were compared.
    pub compared_slots: u16,
    /// The number of the copy's keys that were read.
    pub keys: u64,
    /// The slots whose keys differ from the primary's.
    pub differing_slots: Vec<u16>,
    /// Why the copy was not compared.
    pub error: Option<String>,
}
