//! The state of one node, as `corelane status` and other nodes see it.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The status of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// The node's name in the cluster; `this node` while it is alone or starting.
    pub name: String,
    /// The node's peer address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// `alone`, `leader`, `voter` or `member`; `starting` before a member has reached its cluster.
    pub role: String,
    /// Whether the node has joined with `--proxy-only`, and so gets no keys, no vote and no jobs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proxy_only: bool,
    /// The revision that the node serves.
    pub serves: u64,
    /// The revision that the node has refused, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<(u64, String)>,
    /// Errors for the parts of that revision that the node does not serve.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
    /// Background tasks that do not work, and why: the Raft groups, the scheduler and the journal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
    /// How long the node has not reported, if it counts as down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent: Option<String>,
    /// Why the node does not work although it reports: it lags, or the leader cannot call it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_working: Option<String>,
    /// How long a write of one of the node's Raft logs has been blocked, from 5 s on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_blocked_seconds: Option<u64>,
    /// Whether the node sees that both clusters of the pairing take writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sees_second_source: bool,
    /// How far the node's clock is ahead of the leader's, if they differ by 500 ms or more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_ms: Option<i64>,
    /// The expiry of the node's certificate, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certified_until_ms: Option<u64>,
    /// The node's cache status, if the cache is replicated and the node responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache: Option<crate::placement::CacheStatus>,
    /// Whether `cache` is missing although the cache is replicated, as during the node's start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cache_pending: bool,
    /// On the leader, which polls them, the RemoteClusters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub linked_clusters: Vec<super::LinkedCluster>,
    /// The node's availability zone, if it has one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The names of the node's sidecars and workers whose token expires within 14 days, each with the
    /// earliest expiry in Unix seconds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub expiring_tokens: BTreeMap<String, u64>,
    /// The services with a sidecar whose clock differs from this node's by over an hour, each with the
    /// seconds by which it is ahead.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub skewed_sidecars: BTreeMap<String, i64>,
    /// The services with a sidecar whose machine lacks the current rules of `corelane intercept`, each
    /// with the address of one such machine.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub outdated_interception: BTreeMap<String, std::net::IpAddr>,
    /// On the leader, the services that have only sidecars which no longer call, each with their number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lost_instances: BTreeMap<String, usize>,
    /// On the leader, the expiry of the CAs that sign.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ca_expiries: Vec<super::CaExpiry>,
}

impl NodeStatus {
    /// Why the replicated cache is not fully in sync from this node's view, or `None` if it is in
    /// sync.
    pub fn sync_fault(&self) -> Option<&str> {
        let Some(cache) = &self.cache else {
            return self.cache_pending.then_some("it has not joined the replicated cache");
        };
        cache
            .sync_fault()
            .or(cache.problems.first().map(String::as_str))
            .or((cache.missing_copies > 0).then_some("a replica is not in sync"))
    }
}
