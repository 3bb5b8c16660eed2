//! The leader's record of each member's status reports.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use net::instance_guard::{InstanceGuard, Verdict};
use raft::{GroupStatus, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::AUTOMATIC_VOTERS;
use super::NodeStatus;
use super::detector::Detector;
use super::fitness::{Progress, Unfit};

/// Interval of status reports while nothing changes.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum log entries that a new voter may lack, since it would delay commits.
pub(super) const MAX_VOTER_LAG: u64 = 100;
/// The feature level (a release's compatibility version) from which nodes report their availability
/// zone.
const ZONE_LEVEL: u32 = 4;
/// Smallest offset between a member's clock and the leader's that `corelane status` shows.
const NOTABLE_OFFSET_MS: i64 = 500;
/// How long a write of a Raft log may run before `corelane status` reports it.
const STALLED_LOG_SECONDS: u64 = 5;

/// A node's status report to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    /// The configuration revision that the node serves.
    pub(crate) serves: u64,
    /// The configuration revision that the node has rejected, with the error.
    pub(crate) refused: Option<(u64, String)>,
    /// The node's clock, in Unix milliseconds.
    pub(crate) clock_ms: u64,
    /// The expiry of the node's certificate, in Unix milliseconds.
    pub(crate) certified_until_ms: u64,
    /// Errors for the parts of the current configuration that the node has failed to activate.
    #[serde(default)]
    pub(crate) faults: Vec<String>,
    /// The sequence number of the latest CA rotation step that the node has applied.
    #[serde(default)]
    pub(crate) trust: u64,
    /// Background tasks that do not work, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failures: Vec<String>,
    /// How long the current write of a Raft log has been running.
    #[serde(default)]
    pub(crate) log_blocked_seconds: u64,
    /// Whether the node sees that both clusters of the pairing take writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) sees_second_source: bool,
    /// The node's `HOST:PORT`, if other nodes should reach it by host name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host_address: Option<String>,
    /// A random ID of the node's process; 0 from older releases.
    #[serde(default)]
    pub(crate) instance: u64,
    /// The node's feature level (compatibility version); see [`super::features::LEVEL`].
    #[serde(default)]
    pub(crate) feature_level: u32,
    /// The node's availability zone; empty if it has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) zone: String,
    /// The tokens of connected sidecars and workers that expire soon; see [`NodeStatus`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) expiring_tokens: BTreeMap<String, u64>,
    /// The services with a connected sidecar whose clock is wrong; see [`NodeStatus`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) skewed_sidecars: BTreeMap<String, i64>,
    /// The services with a connected sidecar behind outdated rules; see [`NodeStatus`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) outdated_interception: BTreeMap<String, std::net::IpAddr>,
}

/// The local state from which this node builds its status [`Report`] for the leader.
pub(crate) struct OwnState {
    pub(crate) served: watch::Receiver<Report>,
    pub(crate) faults: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    pub(crate) failures: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    /// How long the current write of the jobs' Raft log has been running.
    pub(crate) job_log_blocked_for: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Passes the leadership of the jobs' Raft group on, if this node has it.
    pub(crate) step_down_jobs: Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
    /// How far the other voters' clocks are ahead of this node's, in milliseconds, by the last readings.
    pub(crate) voter_clock_offsets: Arc<dyn Fn() -> BTreeMap<NodeId, i64> + Send + Sync>,
    pub(crate) data_plane: Option<Arc<dyn super::DataPlane>>,
}

#[derive(Debug)]
struct LastContact {
    report: Report,
    offsets: ClockOffsets,
    detector: Detector,
}

/// The differences between a member's clock and the leader's in its last reports, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
struct ClockOffsets([i64; 3]);

impl ClockOffsets {
    fn with(self, offset_ms: i64) -> Self {
        Self([self.0[1], self.0[2], offset_ms])
    }

    /// The smallest offset, if it is notable. A single delayed report looks like a slow clock.
    fn notable(self) -> Option<i64> {
        let smallest = self.0.into_iter().min_by_key(|offset| offset.unsigned_abs());
        smallest.filter(|offset| offset.abs() >= NOTABLE_OFFSET_MS)
    }
}

/// The latest report of each member, with its failure detector.
#[derive(Debug)]
pub(super) struct MemberReports {
    began: Instant,
    last_contact: HashMap<NodeId, LastContact>,
    instances: HashMap<NodeId, Instances>,
    progress: Progress,
}

/// Tracks the processes that report under one node ID, to detect a duplicate.
#[derive(Debug)]
struct Instances {
    guard: InstanceGuard,
    /// The address of a second process with the same node ID.
    duplicate: Option<IpAddr>,
}

impl Default for MemberReports {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            last_contact: HashMap::new(),
            instances: HashMap::new(),
            progress: Progress::default(),
        }
    }
}

impl MemberReports {
    /// Records a member's report. `clock_ms` is this node's clock.
    pub(super) fn receive(&mut self, node: NodeId, report: Report, clock_ms: u64) {
        let now = self.began.elapsed();
        let offset_ms = report.clock_ms as i64 - clock_ms as i64;
        match self.last_contact.get_mut(&node) {
            Some(contact) => {
                if contact.report.instance != report.instance {
                    self.progress.forget(node);
                }
                contact.detector.record_contact(now);
                (contact.report, contact.offsets) = (report, contact.offsets.with(offset_ms));
            }
            None => {
                let detector = Detector::new(now, INTERVAL);
                let offsets = ClockOffsets::default().with(offset_ms);
                self.last_contact.insert(node, LastContact { report, offsets, detector });
            }
        }
    }

    /// Whether a report comes from a second process with the node ID of a live member.
    pub(super) fn is_duplicate(&mut self, node: NodeId, instance: u64, from: IpAddr) -> bool {
        let now = Instant::now();
        let first = || Instances { guard: InstanceGuard::new(instance, now), duplicate: None };
        let instances = self.instances.entry(node).or_insert_with(first);
        let is_duplicate = instances.guard.check(instance, now) == Verdict::Duplicate;
        if is_duplicate && instances.duplicate.replace(from).is_none() {
            tracing::warn!("a second process at {from} claims to be node {node}, and is refused");
        }
        instances.duplicate.take_if(|_| !instances.guard.has_duplicate());
        is_duplicate
    }

    /// The host name and port that a member has reported.
    pub(super) fn host_address(&self, node: NodeId) -> Option<String> {
        self.last_contact.get(&node).filter(|_| self.is_here(node))?.report.host_address.clone()
    }

    /// Whether a member has reported recently enough to count as alive.
    pub(super) fn is_here(&self, node: NodeId) -> bool {
        let now = self.began.elapsed();
        self.last_contact.get(&node).is_some_and(|contact| !contact.detector.is_gone(now))
    }

    /// Samples the progress of all members. Call this once in each [`INTERVAL`].
    pub(super) fn observe(&mut self, group: &GroupStatus) {
        let members = group.members.keys().copied();
        let reporting: Vec<NodeId> = members.filter(|node| self.is_here(*node)).collect();
        self.progress.observe(group, reporting.into_iter(), Instant::now());
    }

    /// Why a member does not work, if it does not.
    pub(super) fn judge(&self, node: NodeId, group: &GroupStatus) -> Option<Unfit> {
        if !self.is_here(node) {
            return Some(Unfit::Silent);
        }
        self.progress.judge(node, group, Instant::now())
    }

    /// The availability zone of a member that is alive. Older releases report none.
    pub(super) fn zone_of(&self, node: NodeId) -> Option<String> {
        let report = &self.last_contact.get(&node).filter(|_| self.is_here(node))?.report;
        (report.feature_level >= ZONE_LEVEL).then(|| report.zone.clone())
    }

    /// How far the clock of a member that is alive is ahead of this node's, in milliseconds.
    pub(super) fn clock_offset_of(&self, node: NodeId) -> Option<i64> {
        let contact = self.last_contact.get(&node).filter(|_| self.is_here(node))?;
        Some(contact.offsets.notable().unwrap_or(0))
    }

    /// The number of the last CA rotation step that a member has applied.
    pub(super) fn trust_of(&self, node: NodeId) -> u64 {
        self.last_contact.get(&node).map_or(0, |contact| contact.report.trust)
    }

    /// The status of all members, for `corelane status`.
    pub(super) fn describe(&self, group: &GroupStatus, feature_level: u32) -> Vec<NodeStatus> {
        let now = self.began.elapsed();
        let describe = |(node, address): (&NodeId, &String)| {
            let mut status = plain(*node, address, group);
            let Some(contact) = self.last_contact.get(node) else {
                status.silent = Some("not heard yet".into());
                return status;
            };
            status.serves = contact.report.serves;
            status.refused = contact.report.refused.clone();
            status.faults = contact.report.faults.clone();
            status.failures = contact.report.failures.clone();
            let duplicate = self.instances.get(node).and_then(|instances| instances.duplicate);
            status.failures.extend(duplicate.map(|from| {
                format!("a second process at {from} uses a copy of its data directory")
            }));
            if contact.report.feature_level < feature_level {
                status.faults.push("its version lacks features that the cluster uses".into());
            }
            status.sees_second_source = contact.report.sees_second_source;
            status.zone = contact.report.zone.clone();
            status.expiring_tokens = contact.report.expiring_tokens.clone();
            status.skewed_sidecars = contact.report.skewed_sidecars.clone();
            status.outdated_interception = contact.report.outdated_interception.clone();
            status.clock_offset_ms = contact.offsets.notable();
            status.certified_until_ms = Some(contact.report.certified_until_ms);
            status.log_blocked_seconds = Some(contact.report.log_blocked_seconds)
                .filter(|seconds| *seconds >= STALLED_LOG_SECONDS);

            match self.judge(*node, group) {
                Some(Unfit::Silent) => {
                    let seconds = contact.detector.silent(now).as_secs();
                    status.silent = Some(format!("silent for {seconds} s"));
                }
                unfit => status.not_working = unfit.map(|unfit| unfit.to_string()),
            }
            status
        };
        group.members.iter().map(describe).collect()
    }
}

/// The status of a member without a report: only its address and Raft role.
pub(super) fn plain(node: NodeId, address: &str, group: &GroupStatus) -> NodeStatus {
    let role = match () {
        () if group.leader == Some(node) => "leader",
        () if group.voters.contains(&node) => "voter",
        () => "member",
    };
    NodeStatus {
        name: node.to_string(),
        address: Some(address.into()),
        role: role.into(),
        ..NodeStatus::default()
    }
}

/// Returns a new voter set if live members can be promoted to reach three voters.
pub(super) fn voters_wanted(
    group: &GroupStatus,
    is_here: impl Fn(NodeId) -> bool,
) -> Option<std::collections::BTreeSet<NodeId>> {
    let is_ready = |node: &NodeId| {
        let behind = group.behind.get(node).copied().unwrap_or(u64::MAX);
        !group.voters.contains(node) && is_here(*node) && behind <= MAX_VOTER_LAG
    };
    let missing = AUTOMATIC_VOTERS.saturating_sub(group.voters.len());
    let new: Vec<NodeId> = group.members.keys().copied().filter(is_ready).take(missing).collect();
    // Two voters are worse than one: the failure of either loses the quorum.
    let is_better = !new.is_empty() && group.voters.len() + new.len() >= AUTOMATIC_VOTERS;
    is_better.then(|| group.voters.iter().copied().chain(new).collect())
}

/// Formats a member for messages: `node 2 at HOST:PORT`.
pub(super) fn named(members: &BTreeMap<NodeId, String>, node: NodeId) -> String {
    match members.get(&node) {
        Some(address) => format!("node {node} at {address}"),
        None => format!("node {node}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_clock_offset_is_notable() {
        let notable = |offsets: &[i64]| {
            offsets.iter().copied().fold(ClockOffsets::default(), ClockOffsets::with).notable()
        };
        assert_eq!(notable(&[-2_800]), None);
        assert_eq!(notable(&[-2_800, -1_800, -3]), None);
        assert_eq!(notable(&[0, -900, -2_800, -901]), Some(-900));
    }

    #[test]
    fn members_become_voters_only_when_three_are_alive() {
        let mut group = GroupStatus { leader: Some(1), ..GroupStatus::default() };
        let mut expect = |members: &[u64], voters: &[u64], gone: u64, wanted: Option<&[u64]>| {
            group.members = members.iter().map(|node| (*node, String::new())).collect();
            group.behind = members.iter().map(|node| (*node, 0)).collect();
            group.voters = voters.iter().copied().collect();
            let found = voters_wanted(&group, |node| node != gone);
            assert_eq!(found, wanted.map(|all| all.iter().copied().collect()), "{members:?}");
        };
        expect(&[1], &[1], 0, None);
        expect(&[1, 2], &[1], 0, None);
        expect(&[1, 2, 3], &[1], 0, Some(&[1, 2, 3]));
        expect(&[1, 2, 3, 4], &[1], 2, Some(&[1, 3, 4]));
        expect(&[1, 2, 3], &[1], 3, None);
        expect(&[1, 2, 3, 4], &[1, 2, 3], 0, None);
        expect(&[1, 2, 4, 5], &[1, 2], 0, Some(&[1, 2, 4]));
    }
}
