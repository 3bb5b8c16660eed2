//! The state of one node, as `corelane status` and other nodes see it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What is known of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Its name in the cluster; `this node` where it is alone or starts.
    pub name: String,
    /// Where other nodes reach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// `alone`, `leader`, `voter` or `member`; `starting` before a member has reached its cluster.
    pub role: String,
    /// The revision that it serves.
    pub serves: u64,
    /// The revision that it has refused, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<(u64, String)>,
    /// What of that revision it does not serve, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
    /// Background tasks that do not work, and why: the Raft groups, the scheduler and the journal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
    /// For how long nothing was heard of it, if that is too long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent: Option<String>,
    /// How far its clock is ahead of the leader's, if that is much.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// When its certificate ends, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certified_until_ms: Option<u64>,
    /// Its part in the cache, if that is replicated and the node answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache: Option<crate::placement::CacheStatus>,
}
