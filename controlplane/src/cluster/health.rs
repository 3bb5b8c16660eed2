//! A node's reports on its health and its recent traffic, and the calls that collect them.

use std::collections::BTreeMap;

use jobs::JobHealth;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::budget::Budget;
use super::member::lock;
use super::stalls::{LongTurn, RepeatedStalls};
use super::stats::{BackendHealth, CacheStats, LimitStats, RequestStats, StatsSource};
use super::{ByNode, Cluster};
use crate::mesh::Traffic;
use crate::placement::Memory;

/// RPC numbers, which are part of the protocol between nodes.
pub(super) const HEALTH: u8 = 70;
pub(super) const HISTORY: u8 = 71;
pub(super) const ROUTE_TRAFFIC: u8 = 72;

/// The body of a [`HEALTH`] call that also asks for host warnings. Older releases ignore it.
pub(super) const WITH_HOST: bool = true;

/// The length of one [`Interval`] of a node's history, in seconds.
pub const INTERVAL_SECONDS: u64 = 10;

/// The facts from which the problems of one node are derived.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeHealth {
    /// The use of memory and disk.
    pub resources: Resources,
    /// The use of memory, descriptors and disk by each consumer.
    pub budgets: Vec<Budget>,
    /// Whether writes were recently refused because the node had no memory left, below `maxmemory`.
    pub keys_lack_memory: bool,
    /// The memory of the cgroup or machine, if other programs have used nearly all of it.
    pub crowded_memory: Option<Usage>,
    /// The node's starts after a crash in the last ten minutes.
    pub recent_crashes: u32,
    /// The inodes in use on the file system of the data directory.
    pub used_inodes: u64,
    /// All inodes of that file system; 0 if it has no limit.
    pub total_inodes: u64,
    /// Whether the last snapshot of the keys has failed.
    pub has_snapshot_failed: bool,
    /// The errors of the last seconds.
    pub recent: RecentErrors,
    /// When each TLS certificate expires, in Unix time; 0 if it cannot be used.
    pub certificates: BTreeMap<String, u64>,
    /// Backends with an open circuit breaker or with endpoints that get no requests.
    pub unhealthy_backends: Vec<BackendHealth>,
    /// Jobs that have failed or cannot start.
    pub jobs: JobHealth,
    /// The errors of changed configuration and certificate files that the node has rejected.
    pub reload_errors: Vec<String>,
    /// The write or sync of the journal that hangs, if one does.
    pub disk_stall: Option<DiskStall>,
    /// The causes that have stalled the shards repeatedly in the last minute.
    pub stalls: Vec<RepeatedStalls>,
    /// The turns of shards that have been running for ten seconds.
    pub hung_turns: Vec<LongTurn>,
    /// The share of its stored keys that the node has read, in percent, while it loads them.
    pub loaded_percent: Option<u8>,
    /// The shared limits that a responsive cluster does not share in the same form, each with the names
    /// of such clusters.
    pub mismatched_limits: BTreeMap<String, Vec<String>>,
    /// The limits whose `chargeAfter` has recently found no number in a response, and has no default.
    pub uncharged_limits: Vec<String>,
    /// The requests that Enqueue filters have recently rejected, by route and by reason.
    pub rejected_webhooks: BTreeMap<String, BTreeMap<String, u64>>,
    /// What the node's host lacks; empty unless the caller has asked for it.
    pub host_warnings: Vec<HostWarning>,
}

/// A write or sync of the journal that has been running for seconds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DiskStall {
    /// Whether the operation is a write.
    pub is_write: bool,
    /// How long the operation has been running.
    pub seconds: u64,
    /// Whether clients that write wait for the disk.
    pub holds_writes: bool,
}

/// Something that a node's host lacks. The node works without it, with a fallback or a lower limit.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HostWarning {
    /// `ca_certificates`, `open_files`, `memory_mappings`, `system_call` or `shared_fate`. Later releases may add
    /// kinds.
    pub kind: String,
    /// What is missing, and the effect on the node.
    pub cause: String,
    /// How to provide it.
    pub remedy: String,
}

/// The use of a node's memory and disk.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Resources {
    /// The memory of keys, and `maxmemory`.
    pub cache: Usage,
    /// Whether the cache evicts keys at `maxmemory`. A `volatile-*` policy needs keys that expire.
    pub cache_evicts: bool,
    /// The memory of the keys that the node loaded in the last ten minutes, if they exceeded
    /// `maxmemory`; otherwise 0.
    pub cache_loaded_bytes: u64,
    /// The resident memory of the process, and the memory of its cgroup or machine.
    pub process: Usage,
    /// The file system of the data directory, without the blocks that are reserved for root.
    pub disk: Usage,
}

impl Resources {
    pub(crate) fn cache_memory(&self) -> Memory {
        let Usage { used_bytes, limit_bytes } = self.cache;
        Memory { used_bytes, limit_bytes, evicts: self.cache_evicts }
    }
}

/// The use of a resource.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// The bytes in use.
    pub used_bytes: u64,
    /// The limit; 0 if there is none.
    pub limit_bytes: u64,
}

/// Counts of a node's errors in the last seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RecentErrors {
    /// The length of the period.
    pub seconds: u64,
    /// Responses with a 5xx status, and all HTTP requests.
    pub http: (u64, u64),
    /// Server errors and all requests of the routes that fail most.
    pub routes: BTreeMap<String, (u64, u64)>,
    /// Writes that were rejected because of `maxmemory`.
    pub out_of_memory: u64,
    /// Connections that were refused for lack of descriptors, or because of `maxclients`.
    pub refused_connections: u64,
    /// Requests that were rejected because an authentication service or an issuer's keys were unavailable.
    pub auth_unavailable: u64,
    /// Commands that were rejected with BUSY because of a long script.
    pub script_busy: u64,
    /// Milliseconds for which writes have waited because the disk was slower than they were.
    pub disk_wait_ms: u64,
}

/// The requests of one route, as rates per second.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteTraffic {
    /// All requests, server errors and latencies.
    #[serde(flatten)]
    pub traffic: Traffic,
    /// Responses with a 4xx status, which include rejections by limits and authentication.
    pub client_errors: f64,
    /// Requests that a Cache filter has handled.
    pub cache_lookups: f64,
    /// Requests that were served from the response cache.
    pub cache_hits: f64,
}

/// The counts of one node in [`INTERVAL_SECONDS`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Interval {
    /// The end of the interval in Unix time, a multiple of [`INTERVAL_SECONDS`].
    pub end: u64,
    /// Requests of the HTTP proxy.
    pub http: RequestStats,
    /// Redis commands.
    pub commands: RequestStats,
    /// Lookups of keys.
    pub cache: CacheStats,
    /// Decisions of rate limits.
    pub limits: LimitStats,
}

/// The health of this node, with its host warnings.
pub(crate) fn health_with_host(source: &dyn StatsSource) -> NodeHealth {
    NodeHealth { host_warnings: source.host_warnings(), ..source.health() }
}

impl Cluster {
    pub(crate) fn health_with_host(&self) -> ByNode<NodeHealth> {
        self.collect_with(HEALTH, &WITH_HOST, self.member.read_source(health_with_host))
    }

    pub(crate) fn health(&self) -> ByNode<NodeHealth> {
        self.collect(HEALTH, self.member.read_source(|source| source.health()))
    }

    /// Why other nodes reject this node's certificate, if its dates are the reason.
    pub(crate) fn certificate_fault(&self) -> Option<&'static str> {
        let until_ms = lock(&self.member.saved).identity.until_ms;
        super::renewal::date_fault(until_ms, raft::now_ms())
    }

    pub(crate) fn history(&self) -> ByNode<Vec<Interval>> {
        self.collect(HISTORY, self.member.read_source(|source| source.history()))
    }

    pub(crate) fn route_traffic(&self) -> ByNode<BTreeMap<String, RouteTraffic>> {
        self.collect(ROUTE_TRAFFIC, self.member.read_source(|source| source.route_traffic()))
    }
}
