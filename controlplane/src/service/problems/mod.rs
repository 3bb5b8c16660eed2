//! Computes the operational problems that `corelane status`, the console and the metric
//! `corelane_problems` show.
//!
//! Each node reports only raw health data. The node that serves the status request applies the
//! thresholds to all reports.

mod budgets;
mod clocks;
mod kinds;
mod node;
mod precautions;
mod replica_sets;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::panic::resume_unwind;

use base::replica_map::ReplicaMap;
use raft::peer::HandshakeFault;

use super::{ControlPlane, small_replicas};
use crate::api::{Budget, InstanceStatus, NodeStatus, Problem, RepeatedStalls, Status};
use crate::cluster::health::{HostWarning, NodeHealth, health_with_host};
use crate::cluster::{ByNode, Cluster, Edge};
use crate::placement::{CacheRole, CacheStatus, PairingRole, SlowReplica};
pub(crate) use kinds::KINDS;

/// Maximum number of listed problems of one kind.
const MAX_PER_KIND: usize = 20;
/// The window, in seconds, over which sidecars average the request rates that they report for the
/// service graph.
const EDGE_SECONDS: f64 = 15.0;
/// The remedy for a node whose certificate for other nodes is not valid now.
const REJOIN: &str = "Correct the clocks, and start a voter: it renews the certificate. If the node was \
    removed, stop it, run `corelane cluster leave DIR`, and let it join with a new token.";
/// The remedy for two nodes that trust different CAs.
const REPLACE: &str = "A node whose disk is from before a `corelane cluster rotate`, or of another \
    cluster, cannot return. Run `corelane cluster remove` for it, stop it, run `corelane cluster leave \
    DIR`, and let it join with a new token.";
/// The remedy for two nodes that disagree about the dates of a certificate.
const CORRECT_CLOCKS: &str = "Correct the clocks of both nodes. They then connect by themselves.";

/// Keeps [`MAX_PER_KIND`] problems of each kind. The last of them says if others are left out.
fn limit_each_kind(problems: Vec<Problem>) -> Vec<Problem> {
    let mut totals = BTreeMap::<String, usize>::new();
    problems.iter().for_each(|problem| *totals.entry(problem.kind.clone()).or_default() += 1);

    let mut listed = BTreeMap::<String, usize>::new();
    let limited = problems.into_iter().filter_map(|mut problem| {
        let count = listed.entry(problem.kind.clone()).or_default();
        *count += 1;

        let omitted = totals[&problem.kind].saturating_sub(MAX_PER_KIND);
        if *count == MAX_PER_KIND && omitted > 0 {
            problem.cause += &format!(" (at least {omitted} more of this kind are not listed)");
        }
        (*count <= MAX_PER_KIND).then_some(problem)
    });
    limited.collect()
}

/// The cluster status, node health reports and mesh traffic from which the problems in
/// `corelane status` are derived.
#[derive(Default)]
struct Observations {
    status: Status,
    /// The report of each node; `None` if the node does not respond, or runs an older release.
    health: ByNode<NodeHealth>,
    instances: Vec<InstanceStatus>,
    edges: Vec<Edge>,
    /// The name of this node, in a cluster.
    own_name: Option<String>,
    /// The name of this node and the reason, if other nodes reject the dates of its certificate.
    rejected_node: Option<(String, &'static str)>,
    /// The nodes, by name, whose TLS handshake with this one fails.
    handshake_faults: BTreeMap<String, HandshakeFault>,
    /// Whether the last change of the Keyspace has ended replication.
    is_cache_split: bool,
    /// The placement of the cache, if that has several replica sets.
    sharded_map: Option<ReplicaMap>,
    /// The name of this node, if it was removed from its cluster.
    removed_node: Option<String>,
    /// The name of this node, if its initial peers belong to another cluster.
    replaced_node: Option<String>,
    /// The current time in Unix seconds.
    now: u64,
}

impl ControlPlane {
    /// The status of all nodes, with the operational problems detected on them. An unresponsive
    /// node delays the result by up to two seconds.
    pub(crate) fn status_with_problems(&self) -> Status {
        self.observe(|| self.by_node(Cluster::health_with_host, health_with_host))
    }

    /// The problems of all nodes, without the cost of checking their hosts.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let status = self.observe(|| self.by_node(Cluster::health, |it| it.health()));
        status.problems.unwrap_or_default()
    }

    fn observe(&self, health: impl Fn() -> ByNode<NodeHealth> + Sync) -> Status {
        let reports = || (health(), self.edges().edges);
        let (status, (health, edges)) = match self.cluster.get() {
            None => (self.status(), reports()),
            // Each of the two makes two calls that may wait for the same frozen node.
            Some(_) => std::thread::scope(|scope| {
                let thread = std::thread::Builder::new().spawn_scoped(scope, reports);
                let status = self.status();
                match thread {
                    Ok(thread) => (status, thread.join().unwrap_or_else(|it| resume_unwind(it))),
                    Err(_) => (status, reports()),
                }
            }),
        };
        let rejected = |cluster: &Cluster| Some((cluster.own_name(), cluster.certificate_fault()?));
        let seen = Observations {
            own_name: self.cluster.get().map(Cluster::own_name),
            rejected_node: self.cluster.get().and_then(rejected),
            handshake_faults: self.cluster.get().map(Cluster::handshake_faults).unwrap_or_default(),
            is_cache_split: self.cluster.get().is_some_and(Cluster::is_cache_split),
            sharded_map: self.cluster.get().and_then(Cluster::sharded_map),
            removed_node: self.cluster.get().filter(|it| it.is_removed()).map(Cluster::own_name),
            replaced_node: self
                .cluster
                .get()
                .filter(|_| self.replaced.get())
                .map(Cluster::own_name),
            status,
            health,
            edges,
            instances: self.instances().items,
            now: raft::now_ms() / 1_000,
        };
        Status {
            problems: Some(seen.problems()),
            host_warnings: seen.host_warnings(),
            budgets: seen.budgets(),
            stalls: seen.stalls(),
            ..seen.status
        }
    }
}

impl Observations {
    /// All problems, critical ones first. One that several nodes report is listed once.
    fn problems(&self) -> Vec<Problem> {
        // All that such a node knows of the others is outdated.
        if let Some(name) = &self.replaced_node {
            let cause =
                "its initial peers belong to another cluster, and it serves its last configuration";
            let problem = kinds::CLUSTER_REPLACED.problem(format!("Node {name}"), cause);
            return vec![Problem { nodes: vec![name.clone()], ..problem }];
        }
        if let Some(name) = &self.removed_node {
            let cause = "was removed from its cluster, and still serves its last configuration";
            let problem = kinds::NODE_REMOVED.problem(format!("Node {name}"), cause);
            return vec![Problem { nodes: vec![name.clone()], ..problem }];
        }

        let mut problems = self.cluster_problems();
        problems.extend(self.spread_crashes());
        problems.extend(self.slow_replicas());
        problems.extend(self.lost_safety());
        problems.extend(precautions::problems(&self.status.nodes, self.now));
        problems.extend(self.mesh_problems());
        problems.extend(self.unreachable_clusters());
        for status in &self.status.nodes {
            let subject = match status.name.parse::<u64>() {
                Ok(number) => format!("Node {number}"),
                Err(_) => "This node".into(),
            };
            let health = self.health.get(&status.name).and_then(Option::as_ref);
            let own = health.map(|health| node::problems(&subject, health, self.now));
            let reported = self.member_problems(&subject, status, health.is_some());
            let earlier = problems.len();
            for problem in reported.into_iter().chain(own.into_iter().flatten()) {
                let is_same =
                    |it: &Problem| (&it.kind, &it.subject) == (&problem.kind, &problem.subject);
                match problems[..earlier].iter().position(is_same) {
                    Some(index) => problems[index].nodes.push(status.name.clone()),
                    None => problems.push(Problem { nodes: vec![status.name.clone()], ..problem }),
                }
            }
        }
        self.blame_expired_certificate(&mut problems);
        self.blame_clocks(&mut problems);
        if self.status.stale.is_none() {
            replica_sets::explain_small_replica(&self.status.nodes, &mut problems);
        }
        // Without a leader, the sets may have changed, and their nodes may only be cut off.
        if let Some(map) = self.sharded_map.as_ref().filter(|_| self.status.stale.is_none()) {
            replica_sets::add_unavailable(map, &mut problems);
        }
        let mut problems = limit_each_kind(problems);
        problems.sort_by_key(|problem| problem.severity);
        problems
    }

    fn host_warnings(&self) -> BTreeMap<String, Vec<HostWarning>> {
        let reports = self.health.iter().filter_map(|(name, it)| Some((name, it.as_ref()?)));
        let warned = reports.filter(|(_, health)| !health.host_warnings.is_empty());
        warned.map(|(name, health)| (name.clone(), health.host_warnings.clone())).collect()
    }

    fn budgets(&self) -> BTreeMap<String, Vec<Budget>> {
        let reports = self.health.iter().filter_map(|(name, it)| Some((name, it.as_ref()?)));
        let known = reports.filter(|(_, health)| !health.budgets.is_empty());
        known.map(|(name, health)| (name.clone(), health.budgets.clone())).collect()
    }

    fn stalls(&self) -> BTreeMap<String, Vec<RepeatedStalls>> {
        let reports = self.health.iter().filter_map(|(name, it)| Some((name, it.as_ref()?)));
        let stalled = reports.filter(|(_, health)| !health.stalls.is_empty());
        stalled.map(|(name, health)| (name.clone(), health.stalls.clone())).collect()
    }

    /// Replaces the outage that a node with an invalid certificate sees by its cause.
    fn blame_expired_certificate(&self, problems: &mut Vec<Problem>) {
        let Some((name, fault)) =
            self.rejected_node.as_ref().filter(|_| self.status.stale.is_some())
        else {
            return;
        };
        problems.retain(|it| it.kind != kinds::NO_QUORUM.name && it.kind != kinds::NODE_DOWN.name);
        let cause = format!("its certificate {fault}, so the other nodes reject it");
        let problem = kinds::CERTIFICATE_INVALID.problem(format!("Node {name}"), cause);
        problems.insert(0, Problem { remedy: REJOIN.into(), nodes: vec![name.clone()], ..problem });
    }

    fn cluster_problems(&self) -> Vec<Problem> {
        let Status { stale, scheduler, nodes, .. } = &self.status;
        let mut problems = Vec::new();
        if let Some(reason) = stale {
            problems.push(kinds::NO_QUORUM.problem("Cluster", format!("has no quorum: {reason}")));
        }
        if scheduler.as_ref().is_some_and(|scheduler| scheduler.node.is_none()) {
            problems.push(kinds::NO_QUORUM.problem("Scheduler", "has no quorum, so no job starts"));
        }
        if problems.is_empty()
            && nodes.iter().all(|node| node.silent.is_none() && node.not_working.is_none())
        {
            let fault = self.status.voter_fault();
            problems.extend(fault.map(|fault| kinds::MEMBERSHIP.problem("Cluster", fault)));
        }
        let missing =
            nodes.iter().filter_map(|node| Some(node.cache.as_ref()?.missing_copies)).max();
        if let Some(missing @ 1..) = missing {
            let cause = format!("replication lacks {missing} of the configured copies");
            problems.push(kinds::REPLICATION.problem("Cache", cause));
        }
        problems
    }

    /// The problems that the cluster's membership status shows for the node named `subject`.
    /// `responds` tells whether that node answered the request for its health report.
    fn member_problems(&self, subject: &str, node: &NodeStatus, responds: bool) -> Vec<Problem> {
        // Without a leader all other nodes count as silent, although some may respond.
        match &node.silent {
            Some(_) if !responds => {
                return vec![node_down(subject, self.handshake_faults.get(&node.name))];
            }
            Some(silence) if self.status.stale.is_none() => {
                let cause = format!("does not report to the cluster: {silence}");
                return vec![kinds::MEMBERSHIP.problem(subject, cause)];
            }
            _ => {}
        }
        let mut found: Vec<_> =
            node.failures.iter().map(|it| (kinds::TASK_FAILED, it.clone())).collect();
        found.extend(node.faults.iter().map(|it| (kinds::CONFIG_INCOMPLETE, it.clone())));
        found.extend(node.not_working.iter().map(|it| (kinds::NODE_NOT_WORKING, it.clone())));
        if let Some(seconds) = node.log_blocked_seconds {
            let cause = format!("a write of its Raft log has been blocked for {seconds} s");
            found.push((kinds::DISK_STALLED, cause));
        }
        if let Some((revision, reason)) = &node.refused {
            found.push((
                kinds::CONFIG_REJECTED,
                format!("has rejected revision {revision}: {reason}"),
            ));
        }
        if node.cache_pending {
            found.push((kinds::REPLICATION, "takes no part in the cache's replication yet".into()));
        }
        if let Some(memory) = small_replicas::shortage(node, &self.health) {
            let cause = format!("could not take over with all keys: {memory}");
            found.push((kinds::REPLICA_TOO_SMALL, cause));
        }
        found.extend(node.cache.iter().flat_map(cache_faults));
        found.into_iter().map(|(kind, cause)| kind.problem(subject, cause)).collect()
    }

    /// The states in which the cache serves, but its keys diverge or would be lost at a switchover.
    fn lost_safety(&self) -> Vec<Problem> {
        let nodes = &self.status.nodes;
        let mut problems = Vec::new();

        if nodes.iter().any(|node| node.sees_second_source) {
            let cause = "this cluster and its former standby or source both take writes";
            problems.push(kinds::TWO_SOURCES.problem("Cache", cause));
        }

        if self.is_cache_split && nodes.len() > 1 {
            let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
            let cause = format!(
                "is no longer replicated: nodes {} take writes into separate copies",
                names.join(", ")
            );
            problems.push(Problem { nodes: names, ..kinds::CACHE_SPLIT.problem("Cache", cause) });
        }

        let is_standby = |node: &&NodeStatus| {
            let pairing = node.cache.as_ref().and_then(|cache| cache.pairing.as_ref());
            pairing.is_some_and(|pairing| pairing.role == PairingRole::Standby)
        };
        let reports =
            nodes.iter().filter(is_standby).filter_map(|node| self.health.get(&node.name));
        let mut memory = reports.flatten().map(|health| health.resources.cache_memory());
        if let Some(memory) = memory.find(|memory| memory.is_too_small()) {
            let cause = format!("could not take over with all keys: {memory}");
            problems.push(kinds::STANDBY_TOO_SMALL.problem("Standby", cause));
        }
        problems
    }

    /// A crash loop that no single node shows, because it follows a role from node to node.
    fn spread_crashes(&self) -> Option<Problem> {
        let crashes: BTreeMap<&String, u32> = self
            .health
            .iter()
            .filter_map(|(name, health)| Some((name, health.as_ref()?.recent_crashes)))
            .filter(|(_, count)| *count > 0)
            .collect();
        let total: u32 = crashes.values().sum();
        let highest = *crashes.values().max()?;

        // One crash of each node is a single event, such as a power cut.
        if total < node::CRASH_LOOP || !(2..node::CRASH_LOOP).contains(&highest) {
            return None;
        }

        let cause = format!("its nodes have crashed {total} times in ten minutes");
        let nodes = crashes.into_keys().cloned().collect();
        Some(Problem { nodes, ..kinds::NODE_RESTARTING.problem("Cluster", cause) })
    }

    /// The replicas that their primaries report as slow.
    fn slow_replicas(&self) -> impl Iterator<Item = Problem> {
        let caches = self.status.nodes.iter().filter_map(|node| node.cache.as_ref());
        caches.flat_map(|cache| &cache.slow_replicas).map(|SlowReplica { node, delay_ms }| {
            let cause = match delay_ms {
                0..100 => {
                    "is a slow replica: it has lagged recently, or its disk is stalled".into()
                }
                _ => format!("is a slow replica: it is now {delay_ms} ms behind its primary"),
            };
            let problem = kinds::REPLICA_SLOW.problem(format!("Node {node}"), cause);
            Problem { nodes: vec![node.to_string()], ..problem }
        })
    }

    fn unreachable_clusters(&self) -> impl Iterator<Item = Problem> {
        self.status.nodes.iter().flat_map(|node| &node.linked_clusters).filter_map(|cluster| {
            let cause = format!("cannot be reached: {}", cluster.error.as_ref()?);
            Some(
                kinds::REMOTE_CLUSTER_DOWN
                    .problem(format!("RemoteCluster {}", cluster.name), cause),
            )
        })
    }

    fn mesh_problems(&self) -> Vec<Problem> {
        let mut services = BTreeMap::<String, (usize, usize)>::new();
        for instance in &self.instances {
            let (down, all) = services.entry(instance.service.to_string()).or_default();
            (*down, *all) = (*down + usize::from(!instance.ready), *all + 1);
        }
        let down = services.iter().filter(|(_, (down, _))| *down > 0).map(|(name, (down, all))| {
            let kind = if down == all { kinds::BACKEND_DOWN } else { kinds::BACKEND_DEGRADED };
            kind.problem(format!("Service {name}"), format!("{down} of {all} instances are down"))
        });
        let failing = self.edges.iter().filter(|edge| !edge.is_from_gateway()).filter_map(|edge| {
            let (errors, requests) = (edge.traffic.errors, edge.traffic.requests);
            node::is_failing(errors * EDGE_SECONDS, requests * EDGE_SECONDS).then(|| {
                let (percent, caller) = (100.0 * errors / requests, short_name(&edge.source));
                let cause = format!("{percent:.0} % of the requests from {caller} get an error");
                kinds::HTTP_ERRORS
                    .problem(format!("Service {}", short_name(&edge.destination)), cause)
            })
        });
        down.chain(failing).collect()
    }
}

fn node_down(subject: &str, fault: Option<&HandshakeFault>) -> Problem {
    let (cause, remedy) = match fault {
        None => return kinds::NODE_DOWN.problem(subject, "is down or unreachable"),
        Some(HandshakeFault::OtherAuthority) => {
            ("runs, but it and this node trust different CAs", REPLACE)
        }
        Some(HandshakeFault::Dates) => (
            "runs, but its clock or this node's is so far off that a certificate is not valid",
            CORRECT_CLOCKS,
        ),
    };
    Problem { remedy: remedy.into(), ..kinds::NODE_DOWN.problem(subject, cause) }
}

fn cache_faults(cache: &CacheStatus) -> Vec<(kinds::Kind, String)> {
    let is_about_memory =
        |problem: &str| matches!(problem, CacheStatus::LACKS_MEMORY | CacheStatus::AWAITS_MEMORY);
    let kind = |problem: &str| {
        if is_about_memory(problem) { kinds::REPLICA_TOO_SMALL } else { kinds::REPLICATION }
    };
    let lacks_memory = cache.problems.iter().any(|it| is_about_memory(it));

    let mut faults: Vec<_> = cache.problems.iter().map(|it| (kind(it), it.clone())).collect();
    let standby = cache.pairing.as_ref().and_then(|pairing| pairing.problem.clone());
    faults.extend(standby.map(|problem| (kinds::STANDBY, problem)));
    if cache.primary.is_none() {
        faults.push((kinds::CACHE_UNAVAILABLE, "no node serves its Redis clients".into()));
    } else if cache.role == CacheRole::Replica && !cache.in_sync && !lacks_memory {
        faults.push((kinds::REPLICATION, "replication to it has not caught up".into()));
    }
    faults
}

fn short_name(name: &str) -> &str {
    name.strip_prefix("default/").unwrap_or(name)
}
