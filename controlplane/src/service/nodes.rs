//! Cluster membership of the control plane: bootstraps or joins a cluster, and serves its committed
//! configuration.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atomic_file::stored_file::PreparedFile;
use base::room::{self, Need, STEP_BYTES};
use documents::configuration::{AuditEntry, ConfigState, LoadedConfiguration, Writer};
use documents::resources::SourceText;
use futures_util::FutureExt;
use raft::{Group, now_ms};

use super::{ControlPlane, WriteError, config_store, lock, not_served};
use crate::api::{Fault, Invitation, MembersRequest};
use crate::cluster::{
    self, Applicant, Cluster, ClusterError, Discovered, Discovery, Files, Join, Management,
    OwnState, PeerPort, Report, Start,
};

/// The default peer address, used without `--peer`. All traffic on it is authenticated, so it may
/// be open to the network.
const DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7900);

/// Delay before a newly activated configuration is written to its file, so that the write slows
/// neither other nodes nor the next change. The delay is safe because the Raft log already has the
/// configuration.
const KEEP: Duration = Duration::from_secs(2);

const PROXY_ONLY_ALONE: &str =
    "--proxy-only: the node needs a cluster to join; add --join or --initial-peers";

#[derive(Debug, thiserror::Error)]
#[error(
    "this node needs {mebibytes} MiB of free memory to move its documents and history into a cluster; \
     see `corelane status --budgets`"
)]
struct NoRoomToBootstrap {
    mebibytes: usize,
}

/// The command-line options for joining or forming a cluster.
#[derive(Clone, Debug, Default)]
pub struct PeerOptions {
    /// The peer address (`--peer`).
    pub address: Option<PeerPort>,
    /// The join token (`--join`).
    pub join: Option<Join>,
    /// Whether the node joins without keys, a vote or jobs (`--proxy-only`).
    pub is_proxy_only: bool,
    /// The settings of peer discovery (`--initial-peers` and `--cluster-secret-file`).
    pub discovery: Option<Discovery>,
    /// The files of `--initial-config`.
    pub initial_config: Vec<SourceText>,
    /// The mesh's trust domain (`--trust-domain`).
    pub trust_domain: Option<String>,
    /// The peer port listener inherited from the process that this one replaces.
    pub inherited: Option<Arc<TcpListener>>,
    /// The data plane, which receives the member list and other nodes' data plane connections.
    pub data_plane: Option<Arc<dyn cluster::DataPlane>>,
}

impl PeerOptions {
    fn listen(&self) -> Option<SocketAddr> {
        self.address.as_ref().map(PeerPort::listen)
    }

    pub(super) fn host(&self) -> Option<String> {
        self.address.as_ref()?.host()
    }

    pub(super) fn applicant<'a>(&self, listener: &'a TcpListener) -> Applicant<'a> {
        Applicant { listener, host: self.host(), is_proxy_only: self.is_proxy_only }
    }
}

impl ControlPlane {
    /// Rejoins, joins or bootstraps the node's cluster. Does nothing on a standalone node.
    ///
    /// # Errors
    /// If joining fails or the stored cluster state is unreadable.
    pub fn start(self: &Arc<Self>) -> Result<(), String> {
        self.start_membership()?;
        self.is_starting.store(false, Ordering::Release);
        if self.awaits_voters() {
            self.watch_voters().map_err(|error| format!("cannot start a thread: {error}"))?;
        }
        self.follow_discovery()
    }

    fn start_membership(self: &Arc<Self>) -> Result<(), String> {
        let directory = match self.home.directory() {
            Ok(directory) => directory,
            Err(reason) if self.peer.join.is_some() => return Err(format!("--join: {reason}")),
            Err(reason) if self.peer.discovery.is_some() => {
                return Err(format!("--initial-peers: {reason}"));
            }
            Err(_) if self.peer.is_proxy_only => return Err(PROXY_ONLY_ALONE.into()),
            Err(_) => return Ok(()),
        };
        let saved = Files::read(directory).map_err(|error| error.to_string())?;
        let (saved, listener) = match (saved, &self.peer.discovery) {
            (Some(saved), _) if self.peer.is_proxy_only && !saved.proxy_only => {
                return Err(format!(
                    "--proxy-only: this node has joined as a full member. Run `corelane cluster remove` for \
                     it and `corelane cluster leave {}`, and let it join again",
                    directory.display()
                ));
            }
            (None, None) if self.peer.is_proxy_only && self.peer.join.is_none() => {
                return Err(PROXY_ONLY_ALONE.into());
            }
            (Some(mut saved), _) => {
                if let Some(join) = &self.peer.join {
                    cluster::check_join(directory, join, &saved)
                        .map_err(|reason| format!("--join: {reason}"))?;
                }
                // Port 0 chose a free port at the first start, and the other nodes know that one.
                let requested = self.peer.listen().filter(|address| address.port() != 0);
                saved.listen = requested.unwrap_or(saved.listen);
                if self.peer.address.is_some() {
                    saved.host = self.peer.host();
                }
                (saved, self.peer.inherited.as_ref().and_then(|it| it.try_clone().ok()))
            }
            (None, Some(discovery)) => match self.discover(discovery, directory)? {
                (Discovered::Joined(saved), listener) => (saved, Some(listener)),
                (Discovered::Bootstrap, listener) => return self.found(directory, listener),
                (Discovered::Cancelled, _) => return Ok(()),
            },
            (None, None) => {
                let Some(join) = &self.peer.join else { return Ok(()) };
                if self.known().revision() > 0 {
                    return Err(format!(
                        "--join: this node has a configuration of its own, which would be lost; `corelane \
                         cluster leave {}` moves it aside",
                        directory.display()
                    ));
                }
                let listener = self.listen()?;
                let saved = cluster::join(directory, join, &self.peer.applicant(&listener));
                (saved.map_err(|reason| format!("--join: {reason}"))?, Some(listener))
            }
        };
        if saved.proxy_only {
            self.jobs.withdraw_slots();
        }

        let files = Files::new(directory).map_err(|error| error.to_string())?;
        let own = self.own_state();
        let served =
            LoadedConfiguration { state: self.known(), file: config_store::served_file(directory) };
        let seed = self.peer.join.as_ref().map(|join| join.address().to_owned());
        let start = Start { directory, listener, served: Some(served), seed };
        self.belong(Cluster::start(start, &files, &saved, own, &self.jobs)?);
        Ok(())
    }

    /// Whether this node is new to its cluster and does not serve the cluster's routes yet.
    pub(crate) fn is_joining(&self) -> bool {
        let serves_cluster = || {
            let first = u64::from(!self.peer.initial_config.is_empty());
            let revision = self.cluster.get().and_then(Cluster::revision_after_admission);
            let served = self.served.borrow();
            revision.is_some_and(|revision| served.serves >= revision.max(first))
                || served.refused.is_some() && served.serves > 0
        };
        if self.is_joining.load(Ordering::Relaxed) && serves_cluster() {
            self.is_joining.store(false, Ordering::Relaxed);
        }
        self.is_joining.load(Ordering::Relaxed)
    }

    /// The sources from which this node's status reports to other nodes are built: its served
    /// revision, configuration errors and task failures.
    fn own_state(&self) -> OwnState {
        let data_path = self.data_path.clone();
        let tasks = self.tasks.clone();

        let jobs = self.jobs.clone();
        let job_log_blocked_for =
            move || jobs.group().map_or(Duration::ZERO, Group::log_blocked_for);
        let jobs = self.jobs.clone();
        let step_down_jobs = move || {
            let jobs = jobs.clone();
            let step_down = async move {
                if let Some(group) = jobs.group() {
                    group.step_down().await;
                }
            };
            step_down.boxed()
        };
        let jobs = self.jobs.clone();
        let voter_clock_offsets = move || jobs.voter_clock_offsets();

        OwnState {
            served: self.served.subscribe(),
            faults: Arc::new(move || data_path.faults()),
            failures: Arc::new(move || tasks.failures()),
            job_log_blocked_for: Arc::new(job_log_blocked_for),
            step_down_jobs: Arc::new(step_down_jobs),
            voter_clock_offsets: Arc::new(voter_clock_offsets),
            data_plane: self.peer.data_plane.clone(),
        }
    }

    /// Creates the `--join` value for a new node. The first call turns this node into a cluster.
    pub(crate) fn invite(self: &Arc<Self>, writer: &Writer) -> Result<Invitation, WriteError> {
        let cluster = self.cluster_or_bootstrap()?;
        let join = cluster.token().map_err(WriteError::Refused)?;
        self.record(cluster, writer, "cluster token")?;
        Ok(self.invitation(join))
    }

    /// This node's cluster, which is bootstrapped if there is none.
    pub(super) fn cluster_or_bootstrap(self: &Arc<Self>) -> Result<&Cluster, WriteError> {
        let _no_change_meanwhile = lock(&self.writing);
        if self.cluster()?.is_none() {
            let directory =
                self.home.directory().map_err(|reason| WriteError::Refused(reason.into()))?;
            self.check_room_to_bootstrap(directory)
                .map_err(|error| WriteError::Refused(error.to_string()))?;
            self.listen()
                .and_then(|listener| self.found(directory, listener))
                .map_err(WriteError::Refused)?;
        }
        self.cluster.get().ok_or_else(|| WriteError::Refused(String::new()))
    }

    pub(super) fn invitation(&self, join: String) -> Invitation {
        let is_open = self.peer.listen().unwrap_or(DEFAULT).ip().is_unspecified();
        let note = (is_open && join.contains("@127.")).then(|| {
            "this machine has no default route, so that its address is not known. Replace 127.0.0.1 by the \
             address that the other machines use"
                .into()
        });
        Invitation { join, note }
    }

    fn found(self: &Arc<Self>, directory: &Path, listener: TcpListener) -> Result<(), String> {
        let listen = listener.local_addr().map_err(|error| error.to_string())?;
        // Without a default route, other nodes can only be on this machine.
        let own = || cluster::own_address().unwrap_or(Ipv4Addr::LOCALHOST).into();
        let ip = if listen.ip().is_unspecified() { own() } else { listen.ip() };
        let address = cluster::advertised(self.peer.host().as_deref(), ip, listen.port());
        let (state, own) = (self.known(), self.own_state());
        let cluster = Cluster::found(
            directory,
            listener,
            (address.clone(), self.peer.host()),
            &state,
            own,
            &self.jobs,
        )?;
        self.belong(cluster);
        tracing::info!("this node is the first of a cluster; others reach it on {address}");
        Ok(())
    }

    /// The documents and the history of jobs each enter a new cluster as one entry of its logs. The
    /// outcomes of tasks are scattered over the heap, so their old memory is no help.
    fn check_room_to_bootstrap(&self, directory: &Path) -> Result<(), NoRoomToBootstrap> {
        /// An entry is in memory decoded, encoded, and in the buffers of the log.
        const COPIES: u64 = 6;

        let documents = config_store::served_file(directory).metadata().map_or(0, |it| it.len());
        let jobs = self.jobs.usage();
        let bytes = (COPIES * documents.max(jobs.history_bytes) + jobs.outcome_bytes) as usize;
        if bytes < STEP_BYTES || room::has(Need::Work, bytes) {
            return Ok(());
        }

        Err(NoRoomToBootstrap { mebibytes: bytes.div_ceil(1 << 20) })
    }

    pub(super) fn listen(&self) -> Result<TcpListener, String> {
        let address = self.peer.listen().unwrap_or(DEFAULT);
        TcpListener::bind(address).map_err(|error| {
            format!("cannot listen for other nodes on {address}: {error}; choose with --peer")
        })
    }

    fn belong(self: &Arc<Self>, cluster: Cluster) {
        let control = Arc::downgrade(self);
        cluster.watch(move |state| {
            if let Some(control) = control.upgrade() {
                control.follow(state);
            }
        });
        let control = Arc::downgrade(self);
        let kept = cluster.debounce(self.to_keep.subscribe(), KEEP, move |state| {
            if let Some(control) = control.upgrade() {
                control.keep(state);
            }
        });
        if let Err(error) = kept {
            tracing::error!(
                "the configuration is stored in the cluster's log alone: no thread: {error}"
            );
        }
        // Cannot fail: callers hold `writing`, or no other thread runs yet.
        let _ = self.cluster.set(cluster);
    }

    /// Serves a committed configuration. If that fails, keeps the last good one and reports the
    /// error.
    pub(super) fn follow(&self, state: Arc<ConfigState>) {
        let _one_at_a_time = lock(&self.following);
        let revision = state.revision();
        let served = self.served.borrow().clone();
        let refused = served.refused.as_ref().map_or(0, |(revision, _)| *revision);
        // After a restart, Raft replays older revisions from the last snapshot on.
        if revision <= served.serves.max(refused) || self.require_unreleased().is_err() {
            return;
        }
        self.known.send_replace(state.clone());
        match self.publish(&state) {
            Ok(()) => drop(self.to_keep.send_replace(state)),
            Err(reason) => {
                let serves = served.serves;
                tracing::error!(
                    "revision {revision} is not served, and {serves} still is: {reason}"
                );
                self.served.send_replace(Report { refused: Some((revision, reason)), ..served });
            }
        }
    }

    /// Writes the configuration file that a restart begins with. Later revisions are in the Raft
    /// log.
    fn keep(&self, state: &Arc<ConfigState>) {
        let Ok(directory) = self.home.directory() else { return };
        let (mut kept, revision) = (lock(&self.kept), state.revision());
        if revision <= *kept {
            return;
        }
        match config_store::prepare(directory, state).and_then(PreparedFile::commit) {
            Ok(()) => *kept = revision,
            Err(error) => {
                tracing::error!("revision {revision} is served, and cannot be stored: {error}");
            }
        }
    }

    /// Writes the newest served configuration to disk at shutdown.
    pub fn close(&self) {
        let newest = self.to_keep.borrow().clone();
        self.keep(&newest);
    }

    /// A warning if this node has rejected `revision` or a later one.
    pub(super) fn rejection(&self, revision: u64) -> Option<Fault> {
        let (refused, reason) = self.served.borrow().refused.clone()?;
        (refused >= revision).then(|| {
            not_served(format!("revision {revision} is written and not served here: {reason}"))
        })
    }

    /// Writes a request that changes no document to the audit log. It was carried out already, so a failure
    /// is only logged.
    pub(crate) fn record_request(&self, writer: &Writer, what: &str) {
        let kept = match (self.cluster.get(), self.home.directory()) {
            (Some(cluster), _) => self.record(cluster, writer, what),
            (None, Ok(directory)) => self.record_alone(directory, writer, what),
            (None, Err(_)) => {
                tracing::info!("{}", AuditEntry::new(writer, now_ms(), what));
                return;
            }
        };
        if let Err(error) = kept {
            tracing::warn!("cannot write '{what}' to the audit log: {error}");
        }
    }

    fn record_alone(
        &self,
        directory: &Path,
        writer: &Writer,
        what: &str,
    ) -> Result<(), WriteError> {
        let entry = AuditEntry::new(writer, now_ms(), what);
        tracing::info!("{entry}");
        let _one_at_a_time = lock(&self.writing);
        self.require_unreleased()?;
        let mut state = ConfigState::clone(&self.known());
        state.record(entry);
        let kept = config_store::prepare(directory, &state).and_then(PreparedFile::commit);
        kept.map_err(WriteError::Disk)?;
        self.known.send_replace(Arc::new(state));
        Ok(())
    }

    /// Writes an operation that changes no document to the cluster's audit log.
    pub(super) fn record(
        &self,
        cluster: &Cluster,
        writer: &Writer,
        what: &str,
    ) -> Result<(), WriteError> {
        let entry = AuditEntry::new(writer, now_ms(), what);
        tracing::info!("{entry}");
        Ok(cluster.record(entry)?)
    }

    pub(crate) fn manage(
        &self,
        writer: &Writer,
        request: &MembersRequest,
    ) -> Result<(), WriteError> {
        let alone = || {
            let text = "this node is alone; `corelane cluster token` prints how others join";
            WriteError::Refused(text.into())
        };
        let cluster = self.cluster()?.ok_or_else(alone)?;
        let what = match request.change {
            Management::Promote(node) => format!("cluster promote {node}"),
            Management::Remove(node) => format!("cluster remove {node}"),
            Management::Transfer(node) => format!("cluster transfer {node}"),
            Management::Failover(Some(node)) => format!("cluster failover {node}"),
            Management::Failover(None) => "cluster failover".into(),
            Management::Rotate => "cluster rotate".into(),
            Management::RotateTokenKey => "cluster rotate --token-key".into(),
        };
        let change = match request.change {
            Management::Failover(wanted) if !request.force => {
                Management::Failover(self.fitting_successor(wanted)?)
            }
            change => change,
        };

        let outcome = cluster.manage(change);
        if matches!(outcome, Ok(()) | Err(ClusterError::Harmful(_))) {
            self.record(cluster, writer, &what)?;
        }
        Ok(outcome?)
    }
}
