//! The workloads of `corelane-bench scaling`.

use virtual_node::{Costs, NodeSetup, PLAIN_PATH, Placement, RouteLimit, USER_HEADER};

use crate::options::LoadOptions;
use crate::simulation::Load;

/// A load that is run against each server and thread count.
pub(crate) struct Workload {
    /// Name on the command line.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A command template that memcached also supports, and its pipeline depth. `{others}` expands
    /// to 19 more keys.
    KeyValue(&'static str, u32),
    Redis(&'static str),
    /// MGET of 20 keys, some of which are popular.
    SkewedMget(Skew),
    /// MSET of 10 keys.
    Mset(Option<Skew>),
    /// Two writes of different keys between MULTI and EXEC.
    Transaction,
    /// PUBLISH to [`CHANNEL`], which has subscribers.
    Publish,
    /// Job processing by the BullMQ queue library, run in Node.js.
    BullMq,
    /// HTTP requests through a route whose rate limit is never reached.
    Proxy,
    /// The same on three nodes that share the limit, with a bucket for each user. Only predicted.
    ClusterProxy,
    /// The same on one node, whose shards lease the tokens of one bucket. Only predicted.
    LeasedProxy,
    /// HTTP requests through a route without a limit. Only predicted.
    PlainProxy,
    /// A command template and its pipeline depth, on the cluster port of its key. Only predicted.
    ClusterPorts(&'static str, u32),
    /// SET on a node that stays below its `maxmemory`. Only predicted.
    SetWithMaxmemory,
    /// Pipelines of [`MIXED_DEPTH`] commands, which are drawn from these weighted templates.
    Mixed(&'static [&'static str]),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Skew {
    /// Two of the keys are the same in every request.
    Hot,
    /// Zipf's distribution with the exponent 0.99.
    Zipf,
}

const HOT_KEYS: [&str; 2] = ["key:000000000000", "key:000000000001"];
pub(super) const CHANNEL: &str = "news";
const USERS: u32 = 100_000;
const TRANSACTION_COMMANDS: u32 = 2;
const MIXED_DEPTH: u32 = 32;
const GET: &str = "GET {key}";
const SET: &str = "SET {key} {value}";

const fn workload(name: &'static str, title: &'static str, kind: Kind) -> Workload {
    Workload { name, title, kind }
}

/// All workloads of the scaling benchmark. Their Lua scripts contain no spaces, because a space
/// would split the command template's argument.
pub(crate) static WORKLOADS: [Workload; 26] = [
    workload("get", "GET", Kind::KeyValue("GET {key}", 1)),
    workload("set", "SET", Kind::KeyValue("SET {key} {value}", 1)),
    workload("get-pipelined", "GET, pipeline of 32", Kind::KeyValue("GET {key}", 32)),
    workload("set-pipelined", "SET, pipeline of 32", Kind::KeyValue("SET {key} {value}", 32)),
    workload("mget", "MGET of 20", Kind::KeyValue("MGET {key} {others}", 1)),
    workload("multi", "MULTI with two SETs", Kind::Transaction),
    workload(
        "script",
        "script with two keys",
        Kind::Redis(
            "EVAL redis.call('set',KEYS[1],ARGV[1]);return(redis.call('get',KEYS[2])) \
             2 {key} {other} {value}",
        ),
    ),
    workload(
        "script-names",
        "script that builds key names",
        Kind::Redis(
            "EVAL redis.call('set',ARGV[1]..':a',1);return(redis.call('get',ARGV[1]..':b')) 0 {key}",
        ),
    ),
    workload("publish", "PUBLISH to 4 subscribers", Kind::Publish),
    workload("bullmq", "BullMQ job, no hash tags", Kind::BullMq),
    workload("proxy", "rate-limited proxy route", Kind::Proxy),
    workload("mget-hot", "MGET of 20, two of them hot", Kind::SkewedMget(Skew::Hot)),
    workload("mget-zipf", "MGET of 20, Zipf 0.99", Kind::SkewedMget(Skew::Zipf)),
    workload("mset", "MSET of 10", Kind::Mset(None)),
    workload("mset-hot", "MSET of 10, two of them hot", Kind::Mset(Some(Skew::Hot))),
    workload("mset-zipf", "MSET of 10, Zipf 0.99", Kind::Mset(Some(Skew::Zipf))),
    workload("proxy-cluster", "route with a cluster-wide limit", Kind::ClusterProxy),
    workload("proxy-leased", "route with one leased limit", Kind::LeasedProxy),
    workload("proxy-plain", "route without a limit", Kind::PlainProxy),
    workload("get-ports", "GET on cluster ports", Kind::ClusterPorts(GET, 1)),
    workload("set-ports", "SET on cluster ports", Kind::ClusterPorts(SET, 1)),
    workload(
        "get-ports-pipelined",
        "GET on cluster ports, pipeline of 32",
        Kind::ClusterPorts(GET, 32),
    ),
    workload(
        "set-ports-pipelined",
        "SET on cluster ports, pipeline of 32",
        Kind::ClusterPorts(SET, 32),
    ),
    workload("set-maxmemory", "SET with maxmemory", Kind::SetWithMaxmemory),
    workload(
        "mixed",
        "nine GETs to one SET, pipeline of 32",
        Kind::Mixed(&["9=GET {key}", "1=SET {key} {value}"]),
    ),
    workload(
        "mixed-scripts",
        "GET, SET and 1 % scripts, pipeline of 32",
        Kind::Mixed(&[
            "89=GET {key}",
            "10=SET {key} {value}",
            "1=EVAL return(redis.call('get',KEYS[1])) 1 {key}",
        ]),
    ),
];

impl Workload {
    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        WORKLOADS.iter().find(|workload| workload.name == name)
    }

    /// Whether the workload is measured when none is named.
    pub(crate) fn is_measured_by_default(&self) -> bool {
        !self.kind.is_only_predicted()
            && !matches!(self.kind, Kind::SkewedMget(_) | Kind::Mset(_) | Kind::Mixed(_))
    }

    /// Whether the workload is predicted when none is named.
    pub(crate) fn is_predicted_by_default(&self) -> bool {
        matches!(self.kind, Kind::KeyValue(..) | Kind::SkewedMget(_) | Kind::Mset(_) | Kind::Proxy)
    }

    /// The same requests for a virtual node. `None` if the workload needs other clients, or keys that are
    /// not set beforehand.
    pub(crate) fn simulated(&self, connections: usize, keys: u64) -> Option<Load> {
        if matches!(self.kind, Kind::Publish | Kind::BullMq) || self.name == "script-names" {
            return None;
        }
        let scheme = if self.kind.has_keys() { "redis" } else { "http" };
        let base =
            LoadOptions { url: Some(format!("{scheme}://127.0.0.1")), ..LoadOptions::default() };
        let (requests, replies_per_request) = (self.kind.load(&base), self.kind.commands());
        let uses_cluster_ports = matches!(self.kind, Kind::ClusterPorts(..));
        Some(Load { requests, replies_per_request, connections, keys, uses_cluster_ports })
    }

    /// The virtual node for this workload, with keys on all `shards` and no journal.
    pub(crate) fn node(&self, shards: u16) -> NodeSetup {
        NodeSetup {
            shards,
            placement: Placement::Spread,
            has_journal: false,
            has_maxmemory: self.kind == Kind::SetWithMaxmemory,
            limit: match self.kind {
                Kind::ClusterProxy => RouteLimit::Cluster,
                Kind::LeasedProxy => RouteLimit::Leased,
                _ => RouteLimit::Exact,
            },
            costs: Costs::default(),
        }
    }
}

/// Returns the template of `command` with `count` keys, each followed by `suffix`.
fn many_keys(command: &str, count: usize, suffix: &str, skew: Option<Skew>) -> String {
    let hot = if skew == Some(Skew::Hot) { &HOT_KEYS[..] } else { &[] };
    let keys = hot.iter().copied().chain(["{key}"]).chain(std::iter::repeat("{other}"));
    keys.take(count).fold(command.to_owned(), |text, key| format!("{text} {key}{suffix}"))
}

impl Kind {
    /// Returns `base` with the requests of this workload.
    pub(super) fn load(self, base: &LoadOptions) -> LoadOptions {
        let mut load = base.clone();
        let command = match self {
            Kind::KeyValue(command, depth) | Kind::ClusterPorts(command, depth) => {
                load.pipeline = Some(depth.to_string());
                command.replace("{others}", &"{other} ".repeat(19))
            }
            Kind::Redis(command) => command.to_owned(),
            Kind::SkewedMget(skew) => many_keys("MGET", 20, "", Some(skew)),
            Kind::Mset(skew) => many_keys("MSET", 10, " {value}", skew),
            Kind::Transaction => {
                load.transaction = Some(TRANSACTION_COMMANDS.to_string());
                "SET {key} {value}".to_owned()
            }
            Kind::Publish => format!("PUBLISH {CHANNEL} {{value}}"),
            Kind::SetWithMaxmemory => SET.to_owned(),
            Kind::Mixed(commands) => {
                let command = commands.iter().map(|command| (*command).to_owned()).collect();
                let pipeline = Some(MIXED_DEPTH.to_string());
                return LoadOptions { command, pipeline, fill: true, ..load };
            }
            Kind::BullMq | Kind::Proxy | Kind::LeasedProxy => return load,
            Kind::PlainProxy => return LoadOptions { path: vec![PLAIN_PATH.into()], ..load },
            Kind::ClusterProxy => {
                let header = vec![format!("{USER_HEADER}: {{{{random:1:{USERS}}}}}")];
                return LoadOptions { header, template: true, ..load };
            }
        };
        if matches!(self, Kind::SkewedMget(Skew::Zipf) | Kind::Mset(Some(Skew::Zipf))) {
            load.popularity = Some("zipf:0.99".into());
        }
        LoadOptions { command: vec![command], fill: true, ..load }
    }

    pub(super) fn has_keys(self) -> bool {
        !matches!(self, Kind::Proxy | Kind::ClusterProxy | Kind::LeasedProxy | Kind::PlainProxy)
    }

    /// Whether the workload needs a setup that only a virtual node has.
    pub(super) fn is_only_predicted(self) -> bool {
        matches!(
            self,
            Kind::ClusterProxy
                | Kind::LeasedProxy
                | Kind::PlainProxy
                | Kind::ClusterPorts(..)
                | Kind::SetWithMaxmemory
        )
    }

    pub(super) fn writes(self) -> bool {
        match self {
            Kind::KeyValue(command, _) | Kind::ClusterPorts(command, _) => {
                command.starts_with("SET")
            }
            Kind::Redis(_) | Kind::Mset(_) | Kind::Transaction | Kind::BullMq => true,
            Kind::SetWithMaxmemory | Kind::Mixed(_) => true,
            Kind::SkewedMget(_) | Kind::Publish => false,
            Kind::Proxy | Kind::ClusterProxy | Kind::LeasedProxy | Kind::PlainProxy => false,
        }
    }

    /// Number of Redis commands that count as one request of this workload: 1, or a whole
    /// transaction including MULTI and EXEC.
    pub(super) fn commands(self) -> u32 {
        if self == Kind::Transaction { TRANSACTION_COMMANDS + 2 } else { 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;

    #[test]
    fn every_workload_has_a_valid_plan() {
        for workload in &WORKLOADS {
            let url = (!workload.kind.has_keys()).then(|| "http://127.0.0.1".into());
            let base = LoadOptions { url, closed: true, ..LoadOptions::default() };
            let mut load = workload.kind.load(&base);
            Plan::new(&load).unwrap();
            load.url = Some("memcached://127.0.0.1".into());
            let is_shared = matches!(workload.kind, Kind::KeyValue(..));
            assert!(!is_shared || Plan::new(&load).is_ok(), "{}", workload.name);
        }
    }
}
