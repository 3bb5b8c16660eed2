//! A cluster of nodes with one configuration: membership, joining, and status reports.
//!
//! ```text
//! write on any node --> leader --Raft--> every member --> its data path
//!                          ^                                  |
//!                          +------- report: serves N, or why not
//! ```
//! Up to three members become voters automatically; the others only receive committed entries. The
//! data path of a node never waits for any of this.

mod acme;
mod address;
mod budget;
mod ca_expiry;
pub(crate) mod clocks;
mod command_parts;
mod data_plane;
mod detector;
mod discovery;
mod edges;
mod failover;
pub mod features;
mod files;
mod fitness;
mod handshake_faults;
pub(crate) mod health;
mod identity;
mod issuers;
mod join;
mod keys;
mod light;
mod loading_replicas;
mod machine;
mod member;
mod member_reports;
mod member_room;
mod node_status;
mod peer_port;
mod purge;
pub mod quotas;
mod relocation;
mod removal;
mod renewal;
mod renewing_programs;
mod replication;
mod resignation;
mod rotation;
mod second_source;
mod stalls;
mod standby;
pub mod stats;
pub mod stopped;
mod successor;
pub(crate) mod tap;
mod tasks;
mod upgrade;
pub mod verify;
mod voter_spread;
mod workload;
mod workload_ca;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::replica_map::ReplicaSet;
use documents::configuration::{AuditEntry, Change, ConfigState, LoadedConfiguration, Secret};
use jobs::{JobService, Membership, WorkerGateway};
use net::peer_services::{CONFIG, JOBS, NODES};
use net::runtime::{random, start_runtime};
use raft::peer::{Authority, Endpoint, Identity, NodeKey, Services, serve};
use raft::{Group, NodeId, Settings};
use tokio::runtime::Handle;
use tokio::sync::watch;

pub(crate) use address::own_address;
pub use ca_expiry::CaExpiry;
pub use data_plane::{ClusterState, DataPlane, PeerAddress, RedisPort};
pub(crate) use discovery::Discovered;
pub use discovery::Discovery;
pub use edges::{Edge, TrafficReports};
pub(crate) use files::{CONFIGURATION, Files, Saved};
pub(crate) use identity::{Adoption, ClusterIdentity, INHERITED_IDENTITY};
pub use join::Join;
pub(crate) use join::{Applicant, check_join, join};
pub(crate) use light::RoleError;
pub use light::{CallCompletion, LinkedCluster, PullCompletion, RemoteKeys, RemoteLimits};
pub use light::{ExportRequest, InstanceList, InstanceStatus, RevokeRequest, RoleTokenRequest};
pub use light::{RevokeTokenRequest, TokenList, TokenState, TokenStatus};
use machine::{Command, ConfigMachine, Response};
pub(crate) use member::ClusterError;
pub use member::Management;
use member::{Member, lock};
pub(crate) use member_reports::{OwnState, Report};
pub use node_status::NodeStatus;
pub use peer_port::PeerPort;
pub(crate) use peer_port::advertised;
pub use purge::{PurgeFailure, PurgeRequest};
pub use renewing_programs::POLL_INTERVAL;
pub(crate) use replication::ReplicationPlan;
pub use standby::{
    StandbyPlane, SwitchoverCompletion, SwitchoverFailure, SwitchoverPreview, SwitchoverRequest,
    SwitchoverResult,
};
pub use stats::ByNode;
pub(crate) use stats::{NodeStats, SlowCommand, StatsSource, gateway_edges};
pub(crate) use successor::ServedKinds;
pub use workload::{
    AuthorityList, CertificateRequest, IssuedCertificate, WorkloadKey,
    authorities as authorities_pem, certificates_of, trust_bundle,
};
pub use workload_ca::{ExternalCa, WorkloadCa, WorkloadCaChange, WorkloadCaRequest};

/// Number of nodes that become voters automatically. Three tolerate one failure; more need
/// `cluster promote`.
pub(crate) const AUTOMATIC_VOTERS: usize = 3;
/// The node ID of the member that bootstraps the cluster.
const FIRST_NODE: NodeId = 1;
/// The subdirectory of the Raft group `jobs` in the data directory.
const JOBS_DIR: &str = "raft/jobs";
const CONFIG_DIR: &str = "raft/config";
/// After each call of a debounced callback, its thread sleeps this many times as long as the call
/// took, which bounds its CPU share.
const LONG_BACKOFF_FACTOR: u32 = 4;
/// Maximum time for which debouncing delays a constantly changing value, as a multiple of the
/// debounce interval.
const MAX_BACKOFF_FACTOR: u32 = 10;
/// Delay before retrying to bind the peer port. Also the maximum wait for this node to apply a
/// given configuration revision.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The inputs for starting a cluster member.
pub(crate) struct Start<'a> {
    /// The node's data directory.
    pub(crate) directory: &'a Path,
    /// The listener of the peer port, if it is open already.
    pub(crate) listener: Option<TcpListener>,
    /// The configuration that the node loaded from its own file at startup, if any.
    pub(crate) served: Option<LoadedConfiguration>,
    /// The address in `--join`. The member looks for its cluster there if no known address
    /// responds.
    pub(crate) seed: Option<String>,
}

/// The handle of this node's cluster membership, which runs on its own thread until the process
/// ends.
pub(crate) struct Cluster {
    runtime: Handle,
    member: Arc<Member>,
    /// A duplicate of the peer port's listener, for handing over to a new process during an
    /// upgrade.
    listener: Arc<Mutex<Option<TcpListener>>>,
}

impl Cluster {
    /// Bootstraps a cluster with this node as its first member and `state` as its configuration. It
    /// inherits the identity that the directory keeps, if there is one.
    ///
    /// # Errors
    /// If the CA cannot be created or the state cannot be stored.
    pub(crate) fn found(
        directory: &Path,
        listener: TcpListener,
        (address, host): (String, Option<String>),
        state: &ConfigState,
        own: OwnState,
        jobs: &JobService,
    ) -> Result<Self, String> {
        let inherited = ClusterIdentity::read(directory).map_err(|error| error.to_string())?;
        let authority = Authority::create()?;
        let key = NodeKey::create()?;
        let (certificate, until_ms) = authority.sign(FIRST_NODE, &key.public())?;
        let identity = Identity {
            node: FIRST_NODE,
            authorities: vec![authority.certificate().to_vec()],
            certificate,
            until_ms,
            key: key.to_der(),
        };
        let listen = listener.local_addr().map_err(|error| error.to_string())?;
        let files = Files::new(directory).map_err(|error| error.to_string())?;
        files
            .save_authorities(std::slice::from_ref(&authority))
            .map_err(|error| error.to_string())?;
        let saved = Saved { identity, listen, address, trust: 0, host, proxy_only: false };
        let start = Start { directory, listener: Some(listener), served: None, seed: None };
        let cluster = Self::start(start, &files, &saved, own, jobs)?;
        cluster.runtime.block_on(async {
            let member = &cluster.member;
            member.group.found(FIRST_NODE, &saved.address).await?;
            if let Some(feature) = features::used_by(&features::documents_of(state)) {
                let required = member.require_feature(feature.as_deref()).await;
                required.map_err(|error| error.to_string())?;
            }
            let adopt = Command::Adopt(state.clone());
            member.commit_with_retry(&adopt).await.map_err(|error| error.to_string())?;

            // After the documents, so that no sidecar returns before its policies.
            let Some(identity) = inherited else { return Ok(()) };
            let adoption = Adoption { identity, keeps_own_authority: false };
            member.adopt_identity(adoption).await.map_err(|error| error.to_string())
        })?;
        // Last: without this file the node is standalone, and can bootstrap again.
        files.save(&saved).map_err(|error| error.to_string())?;
        if let Err(error) = ClusterIdentity::remove(directory) {
            tracing::warn!(%error, "cannot remove the file with the cluster's inherited keys");
        }
        Ok(cluster)
    }

    /// Starts this node as a member of its cluster. Without a listener, it binds its saved peer
    /// address as soon as that is free.
    ///
    /// # Errors
    /// If the stored Raft state is unreadable.
    pub(crate) fn start(
        Start { directory, listener, served, seed }: Start<'_>,
        files: &Files,
        saved: &Saved,
        own: OwnState,
        jobs: &JobService,
    ) -> Result<Self, String> {
        let runtime = start_runtime("cluster").map_err(|error| format!("no thread: {error}"))?;
        let endpoint = Arc::new(Endpoint::default());
        endpoint.identify(&saved.identity)?;
        let (machine, replicated) = ConfigMachine::new(served);
        let settings = Settings {
            node: saved.identity.node,
            dir: directory.join(CONFIG_DIR),
            service: CONFIG,
            directory: files::number(directory).map_err(|error| error.to_string())?,
            salt: random(),
        };
        let of_jobs = Settings { dir: directory.join(JOBS_DIR), service: JOBS, ..settings.clone() };
        let group = Group::start(settings, endpoint.clone(), Box::new(machine));
        let group = Arc::new(runtime.block_on(group)?);
        let member = Arc::new(Member {
            files: files.clone(),
            endpoint: endpoint.clone(),
            group: group.clone(),
            authorities: Mutex::new(files.authorities().map_err(|error| error.to_string())?),
            replicated: replicated.clone(),
            reports: Mutex::default(),
            verdict: Mutex::default(),
            second_source: Mutex::default(),
            own,
            saved: Mutex::new(saved.clone()),
            is_removed: AtomicBool::new(false),
            programs: Mutex::default(),
            linked: Mutex::default(),
            traffic: Mutex::default(),
            instance: random().max(1),
            levels: features::KnownLevels::default(),
            handshake_faults: handshake_faults::HandshakeFaults::default(),
            changing_ca: tokio::sync::Mutex::default(),
            leases: light::Leases::default(),
            paired_cluster: light::PairedCluster::default(),
            expiring_tokens: light::ExpiringTokens::default(),
            skewed_clocks: light::SkewedClocks::default(),
            outdated_interception: light::OutdatedInterception::default(),
            served_acme: acme::ServedVersion::default(),
        });
        let (own, state) = (saved.identity.node, replicated.clone());
        let is_removed: raft::IsRemoved =
            Arc::new(move |node| state.borrow().removed.contains(&node));
        group.reject_removed(is_removed.clone());
        let weak_member = Arc::downgrade(&member);
        let mut services = jobs.belong(Membership {
            settings: of_jobs,
            config: group.clone(),
            endpoint: endpoint.clone(),
            is_removed,
            // The oldest node that still belongs to the cluster.
            is_founder: Box::new(move || {
                let removed = &replicated.borrow().removed;
                (FIRST_NODE..).find(|node| !removed.contains(node)) == Some(own)
            }),
            has_old_members: Box::new(move || {
                weak_member
                    .upgrade()
                    .is_some_and(|it| it.has_member_below(features::PIPELINE_RECORDS))
            }),
        })?;
        services.insert(NODES, member.clone());
        services.insert(CONFIG, group);
        light::start(&runtime, &member, WorkerGateway::new(jobs));
        let duplicate = Arc::<Mutex<_>>::default();
        let accept = listen(listener, saved.listen, duplicate.clone(), endpoint.clone(), services);
        runtime.spawn(endpoint.until_closed(accept));
        tasks::start(&runtime, &member, seed);
        Ok(Self { runtime, member, listener: duplicate })
    }

    /// Calls `act` with the newest configuration, and again after each change.
    pub(crate) fn watch(&self, act: impl Fn(Arc<ConfigState>) + Send + Sync + 'static) {
        let replicated = self.member.replicated.clone();
        self.act_on(replicated, move |state| act(state.configuration.clone()));
    }

    /// Calls `act` with the current value and each later one, skipping values that are replaced
    /// meanwhile.
    fn act_on<T: Clone + Send + Sync + 'static>(
        &self,
        mut values: watch::Receiver<T>,
        act: impl Fn(&T) + Send + Sync + 'static,
    ) {
        let act = Arc::new(act);
        self.runtime.spawn(async move {
            loop {
                let value = values.borrow_and_update().clone();
                let act = act.clone();
                // `act` is slow, and must not block Raft heartbeats.
                if tokio::task::spawn_blocking(move || act(&value)).await.is_err()
                    || values.changed().await.is_err()
                {
                    return;
                }
            }
        });
    }

    /// Calls `act` with each new value, debounced by `rest`, on a low-priority thread that pauses
    /// after slow calls. A value that keeps changing is delayed by at most [`MAX_BACKOFF_FACTOR`]
    /// times `rest`.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub(crate) fn debounce<T: Clone + Send + Sync + 'static>(
        &self,
        mut values: watch::Receiver<T>,
        rest: Duration,
        act: impl Fn(&T) + Send + 'static,
    ) -> io::Result<()> {
        /// Nice value of the debouncing thread, which gives it a lower priority than the thread
        /// that compiles configurations.
        const NICE: i32 = 10;
        let runtime = self.runtime.clone();
        let run = move || {
            let _ = rustix::process::nice(NICE);
            loop {
                let value = values.borrow_and_update().clone();
                let began = Instant::now();
                act(&value);
                let took = began.elapsed();
                drop(value); // a configuration takes much memory
                if runtime.block_on(values.changed()).is_err() {
                    return;
                }
                std::thread::sleep(LONG_BACKOFF_FACTOR * took);
                let end = Instant::now() + MAX_BACKOFF_FACTOR * rest;
                let mut is_replaced = || {
                    let changed = async { tokio::time::timeout(rest, values.changed()).await };
                    runtime.block_on(changed).is_ok_and(|changed| changed.is_ok())
                };
                while is_replaced() && Instant::now() < end {}
            }
        };
        std::thread::Builder::new().name("config-store".into()).spawn(run).map(drop)
    }

    /// Commits an audit entry for an operation that changes no document.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub(crate) fn record(&self, entry: AuditEntry) -> Result<(), ClusterError> {
        self.runtime.block_on(self.member.commit_with_retry(&Command::Record(entry))).map(drop)
    }

    /// Commits the secret that signs session cookies. Does nothing while any member's release is
    /// too old to support the secret.
    pub(crate) fn offer_session_key(&self, key: Secret) -> Result<(), ClusterError> {
        let feature = features::Feature { name: "a secret for session cookies", level: 4 };
        if self.require_feature(feature, false).is_err() {
            return Ok(());
        }
        self.runtime.block_on(self.member.commit_with_retry(&Command::SessionKey(key))).map(drop)
    }

    /// Installs a configuration with its history in a cluster that has none.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub(crate) fn adopt(&self, state: &ConfigState) -> Result<(), ClusterError> {
        let adopt = Command::Adopt(state.clone());
        let response = self.runtime.block_on(self.member.commit_configuration(adopt, 0))?;

        // A last part that was committed twice is stale, too.
        if response == Response::Stale && self.newest().revision() != state.revision() {
            return Err(ClusterError::Failed("another change has interfered; try again".into()));
        }
        Ok(())
    }

    /// Commits a change. Returns the new revision, or `None` if a concurrent change came first.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub(crate) fn write(
        &self,
        change: Change,
        first_set: Option<ReplicaSet>,
    ) -> Result<Option<u64>, ClusterError> {
        let base = change.base;
        let command = match first_set {
            Some(first_set) => Command::Replicate(change, first_set),
            None => Command::Write(change),
        };

        let response = self.runtime.block_on(self.member.commit_configuration(command, base))?;
        match response {
            Response::Revision(revision) => Ok(Some(revision)),
            Response::Stale => Ok(None),
            other => Err(ClusterError::Failed(format!("unexpected answer {other:?}"))),
        }
    }

    /// The newest configuration that this node knows.
    pub(crate) fn newest(&self) -> Arc<ConfigState> {
        self.member.replicated.borrow().configuration.clone()
    }

    /// The newest known configuration revision; `None` until this node has applied the Raft entry
    /// that added it to the cluster.
    pub(crate) fn revision_after_admission(&self) -> Option<u64> {
        let node = self.member.id();
        let state = self.member.replicated.borrow();
        state.knows_node(node).then(|| state.configuration.revision())
    }

    /// Waits up to a second until this node has applied `revision`.
    pub(crate) fn wait_for(&self, revision: u64) {
        let mut replicated = self.member.replicated.clone();
        let known = replicated.wait_for(|state| state.configuration.revision() >= revision);
        let _ =
            self.runtime.block_on(async { tokio::time::timeout(RETRY_DELAY, known).await.is_ok() });
    }

    /// Creates the `TOKEN@HOST:PORT` value for `--join`.
    ///
    /// # Errors
    /// If this node is not a voter, or has no address.
    pub(crate) fn token(&self) -> Result<String, String> {
        self.runtime.block_on(self.member.token())
    }

    /// Promotes or removes a member, transfers the leadership, or rotates the CA.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub(crate) fn manage(&self, change: Management) -> Result<(), ClusterError> {
        self.runtime.block_on(self.member.manage_with_retry(change))
    }

    /// Signs the certificate of a workload.
    ///
    /// # Errors
    /// If the request is invalid or no node with the CA key is reachable.
    pub(crate) fn issue(&self, request: &CertificateRequest) -> Result<IssuedCertificate, String> {
        lock(&self.member.programs).note_request(Instant::now());
        self.runtime.block_on(self.member.issue_via_signer(request))
    }

    /// The trusted CA certificates in PEM, for an external workload that renews its certificate.
    pub(crate) fn authorities(&self) -> String {
        lock(&self.member.programs).note_request(Instant::now());
        self.member.trust_bundle()
    }

    /// This node's ID and its configuration Raft group.
    pub(crate) fn config_group(&self) -> (NodeId, &Group) {
        (self.member.id(), &self.member.group)
    }

    /// Whether a cluster with a quorum has found that this node does not work, or its log has gone back
    /// and it is fetching the lost entries.
    pub(crate) fn is_unfit(&self) -> bool {
        let member = &self.member;
        let is_catching_up = member.group.has_lost_entries() && data_plane::has_leader(member);
        is_catching_up || lock(&member.verdict).get(Instant::now()).is_some()
    }

    /// Whether other nodes have reported that this node was removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.member.is_removed.load(Ordering::Relaxed)
    }

    /// The status of all cluster nodes and, if that status may be stale, the reason.
    pub(crate) fn nodes(&self) -> (Vec<NodeStatus>, Option<String>) {
        let (mut nodes, stale) = self.runtime.block_on(self.member.nodes());

        let proxy_only = self.member.proxy_only_nodes();
        for node in &mut nodes {
            node.proxy_only = node.name.parse().is_ok_and(|id| proxy_only.contains(&id));
        }
        (nodes, stale)
    }
}

/// Serves the peer port. A busy port is retried, since serving clients does not depend on it.
async fn listen(
    bound: Option<TcpListener>,
    address: SocketAddr,
    duplicate: Arc<Mutex<Option<TcpListener>>>,
    endpoint: Arc<Endpoint>,
    services: Services,
) {
    let listener = async |bound: Option<TcpListener>| {
        let bound = bound.map_or_else(|| TcpListener::bind(address), Ok)?;
        bound.set_nonblocking(true)?;
        *lock(&duplicate) = Some(bound.try_clone()?);
        tokio::net::TcpListener::from_std(bound)
    };
    let mut opened = listener(bound).await;
    let mut is_reported = false;
    while let Err(error) = &opened {
        if !std::mem::replace(&mut is_reported, true) {
            tracing::error!(
                "other nodes cannot reach this one: cannot listen on {address}: {error}"
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
        opened = listener(None).await;
    }
    if let Ok(listener) = opened {
        serve(listener, endpoint, Arc::new(services)).await;
    }
}
