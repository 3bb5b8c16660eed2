//! A cluster member: its RPCs to other nodes, and its handlers for theirs.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use raft::peer::{
    Authority, CallRejection, Caller, Endpoint, JoinToken, Peer, Service, is_removed, time_for,
};
use raft::{Group, GroupStatus, NodeId, ProposeError, now_ms};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::features::{KnownLevels, LEVEL};
use super::files::{Files, Saved};
use super::fitness::{Unfit, Verdict};
use super::join::JoinRequest;
use super::machine::{Command, Replicated, Response};
use super::member_reports::{MemberReports, OwnState, Report, named, plain};
use super::member_room;
use super::renewing_programs::RenewingPrograms;
use super::rotation::Rotation;
use super::{NODES, NodeStatus, health, identity, stats, tap};
use crate::cluster::{CertificateRequest, IssuedCertificate};

/// The RPC number of a join request. RPC numbers are part of the protocol between nodes.
pub(super) const JOIN: u8 = 1;
/// Like [`JOIN`], with `--proxy-only`. An older release would ignore a field of the request, and admit
/// a full member. It rejects this call.
pub(super) const JOIN_PROXY_ONLY: u8 = 12;
const DECIDE: u8 = 2;
pub(super) const REPORT: u8 = 3;
const STATUS: u8 = 4;
const MANAGE: u8 = 5;
pub(super) const RENEW: u8 = 6;
pub(super) const AUTHORITIES: u8 = 7;
pub(super) const PING: u8 = 8;
pub(super) const HOLD: u8 = 9;
const ISSUE: u8 = 10;
pub(super) const LOCATE: u8 = 11;
pub(super) const FEATURE_LEVEL: u8 = 32;
pub(super) const CACHE_REPORT: u8 = 33;
pub(super) const CACHE_STATUS: u8 = 34;
pub(super) const LOADED_BYTES: u8 = 45;
pub(super) const FAILOVER: u8 = 39;
pub(super) const RENEW_LEASES: u8 = 40;
pub(super) const ACME_VERSION: u8 = 56;
pub(super) const PURGE: u8 = 57;

/// How long a write waits for a leader: an election takes about a second.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a small RPC to another node.
pub(super) const SHORT: Duration = Duration::from_secs(1);
/// Delay between attempts to reach a leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time without acknowledgement from a majority after which a leader may have been deposed.
const UNCONFIRMED: Duration = Duration::from_secs(1);

/// The error message shown on a node that was removed from its cluster.
const REMOVED: &str = "this node was removed from its cluster: it goes on with the configuration that it \
    has, and gets no changes. To let it join again, stop it, and run `corelane cluster leave` with its data \
    directory";

/// The response to a call that a node without a certificate may not make.
pub(super) const ONLY_MEMBERS: &str = "only members of the cluster may ask for this";

/// Why a command was not committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClusterError {
    /// Too few voters are reachable. The message names the missing ones.
    NoQuorum(String),
    /// The change was made, and has done the harm that the message names.
    Harmful(String),
    /// A member lacks the memory for a change, which was not made.
    NoRoom(String),
    /// Any other failure, with its message.
    Failed(String),
}

impl fmt::Display for ClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoQuorum(reason)
            | Self::Harmful(reason)
            | Self::NoRoom(reason)
            | Self::Failed(reason) => f.write_str(reason),
        }
    }
}

/// A change of the cluster's membership, leader or CA, or of a primary of its cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Management {
    /// Give a member a vote.
    Promote(NodeId),
    /// Remove a member from the cluster.
    Remove(NodeId),
    /// Make a voter the leader.
    Transfer(NodeId),
    /// Replace the authority that signs the nodes' certificates.
    Rotate,
    /// Replace that authority, and the key that signs the tokens with a role.
    RotateTokenKey,
    /// Make a replica the primary of its replica set. Without a node, any replica that is in sync.
    Failover(Option<NodeId>),
}

/// The state of this node as a cluster member, shared by its tasks and RPC handlers.
pub(super) struct Member {
    pub(super) files: Files,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) group: Arc<Group>,
    /// The CAs whose private keys this node holds. Empty unless it is a voter.
    pub(super) authorities: Mutex<Vec<Authority>>,
    /// Held on the leader while it changes a CA. Concurrent changes would drop each other's keys.
    pub(super) changing_ca: tokio::sync::Mutex<()>,
    pub(super) replicated: watch::Receiver<Replicated>,
    pub(super) reports: Mutex<MemberReports>,
    pub(super) verdict: Mutex<Verdict>,
    pub(super) second_source: Mutex<super::second_source::SecondSource>,
    pub(super) own: OwnState,
    pub(super) saved: Mutex<Saved>,
    /// Whether other nodes have reported that this node was removed.
    pub(super) is_removed: AtomicBool,
    /// The programs that renew their certificates on this node.
    pub(super) programs: Mutex<RenewingPrograms>,
    pub(super) traffic: Mutex<super::edges::TrafficReports>,
    /// On the leader, the state of each RemoteCluster.
    pub(super) linked: Mutex<Vec<super::LinkedCluster>>,
    /// A random ID of this process.
    pub(super) instance: u64,
    pub(super) levels: KnownLevels,
    pub(super) handshake_faults: super::handshake_faults::HandshakeFaults,
    pub(super) leases: super::light::Leases,
    pub(super) paired_cluster: super::light::PairedCluster,
    pub(super) expiring_tokens: super::light::ExpiringTokens,
    pub(super) skewed_clocks: super::light::SkewedClocks,
    pub(super) outdated_interception: super::light::OutdatedInterception,
    pub(super) served_acme: super::acme::ServedVersion,
}

/// Locks a mutex and ignores poisoning: guarded values are replaced whole, so a panic leaves them
/// consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Member {
    pub(super) fn id(&self) -> NodeId {
        lock(&self.saved).identity.node
    }

    /// The nodes that never get keys, a vote or jobs.
    pub(super) fn proxy_only_nodes(&self) -> BTreeSet<NodeId> {
        self.replicated.borrow().proxy_only.clone()
    }

    /// Whether this node is the leader and a majority has recently confirmed that.
    pub(super) fn leads(&self, status: &GroupStatus) -> bool {
        let is_confirmed = status.unconfirmed.is_some_and(|since| since < UNCONFIRMED);
        status.leader == Some(self.id()) && (is_confirmed || status.voters.len() == 1)
    }

    /// Why a member does not work, if it does not. Call this on the leader.
    pub(super) fn judge(&self, node: NodeId, status: &GroupStatus) -> Option<Unfit> {
        lock(&self.reports).judge(node, status)
    }

    /// This node's status report for the leader.
    pub(super) fn report(&self) -> Report {
        let (certified_until_ms, trust, host_address) = {
            let saved = lock(&self.saved);
            let host_address =
                saved.host.as_ref().map(|host| format!("{host}:{}", saved.listen.port()));
            (saved.identity.until_ms, saved.trust, host_address)
        };
        if self.replicated.borrow().mesh.is_replacing_anchor() {
            // Workers and linked clusters need time to fetch their new tokens, too.
            lock(&self.programs).note_request(std::time::Instant::now());
        }
        let trust = lock(&self.programs).followed(trust, std::time::Instant::now());
        let faults = (self.own.faults)();
        let served = self.own.served.borrow().clone();
        let failures = self.group.failure().into_iter().chain((self.own.failures)()).collect();
        Report {
            clock_ms: now_ms(),
            certified_until_ms,
            faults,
            trust,
            failures,
            log_blocked_seconds: self
                .group
                .log_blocked_for()
                .max((self.own.job_log_blocked_for)())
                .as_secs(),
            sees_second_source: lock(&self.second_source).exists(std::time::Instant::now()),
            expiring_tokens: self.expiring_tokens.in_use(std::time::Instant::now()),
            skewed_sidecars: self.skewed_clocks.current(std::time::Instant::now()),
            outdated_interception: self.outdated_interception.current(std::time::Instant::now()),
            host_address,
            instance: self.instance,
            feature_level: LEVEL,
            zone: self.own.data_plane.as_ref().map(|it| it.zone()).unwrap_or_default(),
            ..served
        }
    }

    /// Makes an RPC to another node, with JSON bodies.
    pub(super) async fn ask<A: DeserializeOwned>(
        &self,
        (node, address): (NodeId, &str),
        call: u8,
        body: &impl Serialize,
        limit: Duration,
    ) -> Result<A, String> {
        let body = serde_json::to_vec(body).map_err(|error| error.to_string())?;
        self.call((node, address), call, &body, limit).await
    }

    async fn call<A: DeserializeOwned>(
        &self,
        (node, address): (NodeId, &str),
        call: u8,
        body: &[u8],
        limit: Duration,
    ) -> Result<A, String> {
        let mut peer = Peer::new(self.endpoint.clone(), node, address);
        let response = peer.call(NODES, call, body, limit).await;
        self.handshake_faults.record(node, &response);

        let response = response.map_err(|error| error.to_string())?;
        serde_json::from_slice(&response).map_err(|error| error.to_string())
    }

    /// Commits a command through Raft, forwarding it to the leader if necessary.
    pub(super) async fn decide(&self, command: &Command) -> Result<Response, ProposeError> {
        self.decide_bytes(&encoded(command)?, TIMEOUT).await
    }

    async fn decide_bytes(
        &self,
        command: &[u8],
        forward_timeout: Duration,
    ) -> Result<Response, ProposeError> {
        let text = |error: serde_json::Error| ProposeError::Failed(error.to_string());
        match self.group.propose_to_majority(command.to_vec()).await {
            Ok(response) => serde_json::from_slice(&response).map_err(text),
            Err(ProposeError::Elsewhere(node, address)) => {
                let response = self.call((node, &address), DECIDE, command, forward_timeout).await;
                // The node may just have lost its leadership.
                response.map_err(|_| ProposeError::NoLeader)
            }
            Err(error) => Err(error),
        }
    }

    /// Commits a command through Raft, retrying during an election. Without a quorum, the error
    /// names the unreachable voters.
    pub(super) async fn commit_with_retry(
        &self,
        command: &Command,
    ) -> Result<Response, ClusterError> {
        let command = encoded(command).map_err(|error| ClusterError::Failed(error.to_string()))?;
        self.commit_encoded(&command, command.len()).await
    }

    /// Like [`Self::commit_with_retry`], for the JSON of a command. The timeout grows with
    /// `work_bytes`, the size of the change that the command runs.
    pub(super) async fn commit_encoded(
        &self,
        command: &[u8],
        work_bytes: usize,
    ) -> Result<Response, ClusterError> {
        // A call adds the time for its own body.
        let timeout = TIMEOUT + time_for(work_bytes.saturating_sub(command.len()));
        let end = Instant::now() + timeout + time_for(command.len());

        while Instant::now() < end {
            let status = self.group.status();
            // An isolated leader would append the command to its log, where it could commit later
            // although the caller got an error.
            let is_cut_off = status.leader == Some(self.id()) && !self.leads(&status);
            if !is_cut_off {
                match tokio::time::timeout_at(end, self.decide_bytes(command, timeout)).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(ProposeError::Failed(reason))) => {
                        return Err(ClusterError::Failed(reason));
                    }
                    Ok(Err(_)) => {}
                    Err(_) => break,
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(self.missing().await)
    }

    /// The error for a failed command, which names the unreachable voters.
    async fn missing(&self) -> ClusterError {
        if self.is_removed.load(Ordering::Relaxed) {
            return ClusterError::Failed(REMOVED.into());
        }
        let GroupStatus { voters, members, .. } = self.group.status();
        let own = self.id();
        let others = voters.iter().filter(|node| **node != own);
        let missing = join_all(others.map(async |node| {
            let address = members.get(node)?;
            let response = self.ask::<()>((*node, address), PING, &(), SHORT).await;
            response.is_err().then(|| named(&members, *node))
        }));
        let missing: Vec<String> = missing.await.into_iter().flatten().collect();
        if 2 * (voters.len() - missing.len().min(voters.len())) > voters.len() {
            return ClusterError::Failed("the cluster has no leader just now; try again".into());
        }
        ClusterError::NoQuorum(format!(
            "no quorum: {} of {} voters cannot be reached: {}; nodes keep their configuration. If a voter \
             failed during this command, `corelane history` shows later whether the change was made",
            missing.len(),
            voters.len(),
            missing.join(", ")
        ))
    }

    /// Fetches the status of all nodes from the leader. Without a leader, returns this node's own
    /// view and the reason why it may be stale.
    pub(super) async fn nodes(&self) -> (Vec<NodeStatus>, Option<String>) {
        let status = self.group.status();
        if self.leads(&status) {
            return (self.describe(&status), None);
        }
        let leader = status.leader.filter(|leader| *leader != self.id());
        if let Some((leader, address)) =
            leader.and_then(|node| Some((node, status.members.get(&node)?)))
            && let Ok(nodes) = self.ask((leader, address), STATUS, &(), SHORT).await
        {
            return (nodes, None);
        }
        // The last known leader is unreachable, so do not show it as the leader.
        let status = GroupStatus { leader: None, ..status };
        let mut nodes: Vec<NodeStatus> =
            status.members.iter().map(|(node, address)| plain(*node, address, &status)).collect();
        let own = self.id().to_string();
        for node in &mut nodes {
            if node.name == own {
                let report = self.report();
                (node.serves, node.refused) = (report.serves, report.refused);
                (node.faults, node.failures) = (report.faults, report.failures);
            } else {
                node.silent = Some("not known here".into());
            }
        }
        let reason = match self.is_removed.load(Ordering::Relaxed) {
            true => REMOVED,
            false => {
                "no leader can be reached; this is the state that the node knows, and it may be old"
            }
        };
        (nodes, Some(reason.into()))
    }

    /// The status of all members, on the leader. Includes its own report even before the first one
    /// is due.
    fn describe(&self, status: &GroupStatus) -> Vec<NodeStatus> {
        let own = self.report();
        let ca_expiries = self.ca_expiries();
        let mut reports = lock(&self.reports);
        if !reports.is_here(self.id()) {
            reports.receive(self.id(), own, now_ms());
        }
        let mut nodes = reports.describe(status, self.replicated.borrow().feature_level);
        if let Some(leader) = nodes.iter_mut().find(|node| node.name == self.id().to_string()) {
            leader.linked_clusters = lock(&self.linked).clone();
            leader.ca_expiries = ca_expiries;
            let mesh = self.replicated.borrow().mesh.clone();
            leader.lost_instances = self.leases.lost_instances(&mesh, std::time::Instant::now());
        }
        nodes
    }

    /// Learns from the outcome of a call whether this node was removed, and logs that once.
    pub(super) fn record_contact<T>(&self, called: &std::io::Result<T>) {
        let is_gone = match called {
            Ok(_) => false,
            Err(error) if is_removed(error) => true,
            Err(_) => return,
        };
        if !self.is_removed.swap(is_gone, Ordering::Relaxed) && is_gone {
            tracing::error!("{REMOVED}");
        }
    }

    /// Pings other members to learn whether this node was removed. A removed node gets no Raft
    /// messages, so it knows no leader.
    pub(super) async fn check_removal(&self, status: &GroupStatus) {
        let own = self.id();
        for (node, address) in status.members.iter().filter(|(node, _)| **node != own) {
            let mut peer = Peer::new(self.endpoint.clone(), *node, address);
            let response = peer.call(NODES, PING, b"null", SHORT).await;
            self.record_contact(&response);
            if response.is_ok() || self.is_removed.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    /// Creates the `TOKEN@HOST:PORT` value for `--join`.
    pub(super) async fn token(&self) -> Result<String, String> {
        let authority = self
            .signer()
            .ok_or("only voters can create tokens; `corelane cluster members` lists them")?;
        let token = JoinToken::create(&authority, now_ms());
        Ok(format!("{token}@{}", self.address_for_others().await?))
    }

    /// Runs a membership change on the leader.
    pub(super) async fn manage_with_retry(&self, change: Management) -> Result<(), ClusterError> {
        match change {
            Management::Failover(successor) => Ok(self.fail_over(successor).await?),
            Management::Remove(node) => self.remove(node).await,
            Management::RotateTokenKey => {
                // An older leader would not decode the request.
                let checked = self.check_feature(super::rotation::TOKEN_KEY).await;
                checked.map_err(|error| ClusterError::Failed(error.to_string()))?;
                self.manage_by_leader(change).await
            }
            _ => self.manage_by_leader(change).await,
        }
    }

    pub(super) async fn manage_by_leader(&self, change: Management) -> Result<(), ClusterError> {
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            let status = self.group.status();
            if self.leads(&status) {
                return self.manage(change).await.map_err(ClusterError::Failed);
            }
            let leader = status.leader.filter(|leader| *leader != self.id());
            if let Some(leader) = leader
                && let Some(address) = status.members.get(&leader)
                && let Ok(done) = self
                    .ask::<Result<(), String>>((leader, address), MANAGE, &change, TIMEOUT)
                    .await
            {
                return done.map_err(ClusterError::Failed);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(self.missing().await)
    }

    pub(super) async fn manage(&self, change: Management) -> Result<(), String> {
        let text = |error: ProposeError| error.to_string();
        let status = self.group.status();
        let node = match change {
            Management::Promote(node) | Management::Remove(node) | Management::Transfer(node) => {
                node
            }
            Management::Rotate => {
                return self.rotate(&status, Rotation::NodeCa).await.map_err(|it| it.to_string());
            }
            Management::RotateTokenKey => {
                return self.rotate_with_token_key(&status).await.map_err(|it| it.to_string());
            }
            Management::Failover(_) => return Err("a failover is no task of the leader".into()),
        };
        if !status.members.contains_key(&node) {
            return Err(format!("there is no node {node}; `corelane cluster members` lists them"));
        }
        let is_here = lock(&self.reports).is_here(node);
        let unfit = self.judge(node, &status);
        let not_working = |action: &str| {
            let reason = unfit.map(|unfit| unfit.to_string()).unwrap_or_default();
            format!("node {node} cannot {action}: it {reason}")
        };

        let mut voters: BTreeSet<NodeId> = status.voters.clone();
        match change {
            Management::Promote(_) | Management::Transfer(_)
                if self.proxy_only_nodes().contains(&node) =>
            {
                Err(format!("node {node} has joined with --proxy-only, and so gets no vote"))
            }
            Management::Promote(_) if !is_here => {
                Err(format!("node {node} does not respond, so its vote would delay the others"))
            }
            Management::Promote(_) if unfit.is_some() => Err(not_working("get a vote")),
            Management::Promote(_) => {
                voters.insert(node);
                self.promote(voters, &status).await
            }
            Management::Remove(_) if status.leader == Some(node) => Err(format!(
                "node {node} is the leader; make another node the leader first with `corelane \
                 cluster transfer`"
            )),
            Management::Remove(_) if is_here && self.has_only_copy(node) => Err(format!(
                "node {node} has the only current copy of the cache; wait until a replica is in sync, \
                 or stop the node first to give its keys up"
            )),
            Management::Remove(_) => {
                if voters.contains(&node) {
                    self.check_majority_without(node, &status)
                        .await
                        .map_err(|it| it.to_string())?;
                }
                // First, so that the leader does not make the node a voter again.
                self.decide(&Command::Removed(node)).await.map_err(text)?;
                if voters.remove(&node) {
                    self.group.set_voters(voters).await.map_err(text)?;
                }
                self.group.remove(node).await.map_err(text)
            }
            Management::Transfer(_) if status.leader == Some(node) => Ok(()),
            Management::Transfer(_) if !voters.contains(&node) => {
                Err(format!("node {node} is no voter; run `corelane cluster promote {node}` first"))
            }
            Management::Transfer(_) if !is_here => {
                Err(format!("node {node} does not respond, so it cannot become the leader"))
            }
            Management::Transfer(_) if unfit.is_some() => Err(not_working("become the leader")),
            Management::Transfer(_) => self.group.transfer(node).await,
            Management::Rotate | Management::RotateTokenKey | Management::Failover(_) => Ok(()),
        }
    }

    async fn answer_call(
        &self,
        caller: Caller,
        call: u8,
        body: &[u8],
    ) -> Result<Vec<u8>, CallRejection> {
        if call == JOIN || call == JOIN_PROXY_ONLY {
            let request: JoinRequest = read(body)?;
            return Ok(written(&self.admit(caller, request, call == JOIN_PROXY_ONLY).await?)?);
        }
        if call == super::renewal::RENEW_INVALID {
            return Ok(written(&self.renew_invalid(&read(body)?)?)?);
        }
        if call == super::successor::SERVED_KINDS {
            return Ok(written(&self.served_kinds(body)?)?);
        }

        let node = caller.node.ok_or(ONLY_MEMBERS)?;
        if self.replicated.borrow().removed.contains(&node) {
            let reason = format!("node {node} was removed from the cluster");
            return Err(CallRejection::Removed(reason));
        }
        if call == LOCATE {
            let addresses = self.answer_location(node, caller, &read(body)?).await;
            return Ok(written(&addresses)?);
        }
        if call == REPORT {
            let report: Report = read(body)?;
            self.reject_duplicate(node, report.instance, caller)?;
            lock(&self.reports).receive(node, report, now_ms());

            let status = self.group.status();
            let verdict = self.judge(node, &status).filter(|_| self.leads(&status));
            return Ok(written(&verdict)?);
        }
        Ok(self.answer_member(node, call, body).await?)
    }

    /// Rejects a second process that uses the node ID of a live member.
    pub(super) fn reject_duplicate(
        &self,
        node: NodeId,
        instance: u64,
        caller: Caller,
    ) -> Result<(), String> {
        if !lock(&self.reports).is_duplicate(node, instance, caller.from) {
            return Ok(());
        }
        Err(format!(
            "another process is node {node}, and this data directory is a copy: stop this node, run \
             `corelane cluster leave` with its data directory, and join again"
        ))
    }

    async fn answer_member(&self, node: NodeId, call: u8, body: &[u8]) -> Result<Vec<u8>, String> {
        match call {
            DECIDE => {
                let response = self.group.propose_to_majority(body.to_vec()).await;
                response.map_err(|error| error.to_string())
            }
            member_room::HAS_ROOM => written(&member_room::has_room(read(body)?)),
            STATUS => {
                let status = self.group.status();
                if !self.leads(&status) {
                    return Err("this node does not lead".into());
                }
                written(&self.describe(&status))
            }
            MANAGE if !self.leads(&self.group.status()) => Err("this node does not lead".into()),
            MANAGE => written(&self.manage(read(body)?).await),
            RENEW => written(&self.certify(node, &read::<Vec<u8>>(body)?)?),
            AUTHORITIES | HOLD if !self.group.status().voters.contains(&node) => {
                Err("voters alone have the authority's key".into())
            }
            AUTHORITIES => written(&*lock(&self.authorities)),
            HOLD => written(&self.hold(read(body)?)?),
            identity::BACKUP_KEY => {
                tracing::info!("node {node} fetches the key of the CA for a backup");
                written(&self.workload_signer())
            }
            identity::ADOPT_IDENTITY => {
                let adopted = self.adopt_identity(read(body)?).await;
                written(&adopted.map_err(|error| error.to_string())?)
            }
            super::workload_ca::SET_WORKLOAD_CA => {
                let ca = read(body)?;
                written(&self.set_workload_ca(&ca).await.map_err(|error| error.to_string())?)
            }
            ISSUE => written(&self.issue(&read(body)?)?),
            PING => written(&()),
            super::resignation::CALL_BACK => written(&self.call_back(node).await),
            FAILOVER => read(body).map(|it| self.request_failover(it)).and_then(|()| written(&())),
            super::standby::SWITCHOVER => written(&self.switch_over_here(read(body)?).await),
            super::verify::VERIFY => written(&self.verify_here(read(body)?).await),
            stats::STATS => written(&self.stats().await),
            stats::SLOW_COMMANDS => written(&self.slow_commands().await),
            stats::EDGES => written(&self.edges().await),
            health::HEALTH if matches!(read(body), Ok(health::WITH_HOST)) => {
                written(&self.read_source(health::health_with_host).await)
            }
            health::HEALTH => written(&self.read_source(|source| source.health()).await),
            health::HISTORY => written(&self.read_source(|source| source.history()).await),
            health::ROUTE_TRAFFIC => written(&self.read_source(|it| it.route_traffic()).await),
            tap::TAP => written(&self.tap(read(body)?).await),
            FEATURE_LEVEL => written(&LEVEL),
            PURGE => written(&self.purge(read(body)?).await),
            super::quotas::QUOTAS => written(&self.transfer_quotas(read(body)?).await),
            ACME_VERSION => written(&self.served_acme.get()),
            CACHE_REPORT => written(&self.cache_report().await),
            CACHE_STATUS => written(&self.cache_status()),
            LOADED_BYTES => written(&self.own.data_plane.as_ref().and_then(|it| it.loaded_bytes())),
            RENEW_LEASES => written(&self.renew_leases(&read::<Vec<u64>>(body)?)?),
            _ => Err(unknown_call(call)),
        }
    }

    /// The CA that currently signs certificates, if this node holds its key.
    pub(super) fn signer(&self) -> Option<Authority> {
        let trust = self.replicated.borrow().trust.clone();
        let keys = lock(&self.authorities);
        let is_target = |key: &&Authority| {
            key.chain_validity().is_none()
                && trust.signer().is_none_or(|certificate| *key.certificate() == *certificate)
        };
        keys.iter().find(is_target).cloned()
    }

    /// Signs a node's public key. Returns the certificate and its expiry in Unix milliseconds.
    pub(super) fn certify(&self, node: NodeId, key: &[u8]) -> Result<(Vec<u8>, u64), String> {
        self.signer().ok_or("this node has no authority's key")?.sign(node, key)
    }
}

impl Member {
    /// Signs a workload certificate, either locally or through the leader, which holds the CA key.
    pub(super) async fn issue_via_signer(
        &self,
        request: &CertificateRequest,
    ) -> Result<IssuedCertificate, String> {
        if self.workload_signer().is_some() {
            return self.issue(request);
        }
        let status = self.group.status();
        let leader = status.leader.ok_or("the cluster has no leader just now; try again")?;
        let address = status.members.get(&leader).ok_or("the leader's address is not known")?;
        self.ask((leader, address), ISSUE, request, SHORT).await
    }

    fn issue(&self, request: &CertificateRequest) -> Result<IssuedCertificate, String> {
        let authority = self.workload_signer();
        let authority =
            authority.ok_or("the leader does not have the key of the CA yet; try again")?;
        request.sign(&authority, &self.workload_authorities())
    }

    /// The CA certificates that nodes trust, the signing one first.
    pub(super) fn trusted(&self) -> Vec<Vec<u8>> {
        let mut all = lock(&self.saved).identity.authorities.clone();
        let trust = self.replicated.borrow().trust.clone();
        all.sort_by_key(|certificate| trust.signer() != Some(&certificate[..]));
        all
    }
}

impl Service for Member {
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        async move { self.answer_call(caller, call, &body).await }.boxed()
    }
}

/// The error for a call that this version lacks. Newer members recognize older ones by this text, so
/// it must not change.
pub(super) fn unknown_call(call: u8) -> String {
    format!("there is no call {call} in this version")
}

fn encoded(command: &Command) -> Result<Vec<u8>, ProposeError> {
    serde_json::to_vec(command).map_err(|error| ProposeError::Failed(error.to_string()))
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("the request does not decode: {error}"))
}

fn written(response: &impl Serialize) -> Result<Vec<u8>, String> {
    serde_json::to_vec(response).map_err(|error| error.to_string())
}
