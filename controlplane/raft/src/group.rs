//! One replicated log with its state machine, as the rest of the control plane uses it.
//!
//! The methods return boxed futures. An `async fn` is compiled in each crate that polls it, and all
//! of openraft with it.

mod follower;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::room::{self, Need};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::errors::{
    ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError,
};
use openraft::{BasicNode, ChangeMembers, Instant, ReadPolicy};

use super::compaction::compact_log;
use super::config::{SNAPSHOT_MS, config};
use super::heartbeat::{self, LastContact};
use super::joint_consensus::complete_changes;
use super::log_file::{self, FileJournal, Journal, Place};
use super::log_store::LogStore;
use super::machine::{Machine, StateMachine};
use super::network::{APPEND, Dialer, Raft, SNAPSHOT, respond};
use super::reversion::{Floor, lift_floors};
use super::types::{Command, NodeId, TypeConfig};
use crate::disk_space::{Message, SpaceCheck, available_bytes};
use crate::memory_check::{self, EarlyCompaction, MemoryCheck};
use crate::peer::{Body, CallRejection, Caller, Endpoint, Service};
use crate::snapshot::{self, Content};
use crate::storage_health::StorageHealth;

/// Timeout for handling a call other than a snapshot, so that a stalled disk does not make
/// connections pile up.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(10);
/// A longer message of the leader has entries.
const MAX_HEARTBEAT_BYTES: usize = 128;
/// A shorter snapshot is always received into memory, so that it needs no space on a full disk.
const MIN_SPOOLED_BYTES: usize = 1 << 20;
/// How long a membership change waits for an earlier one to complete.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(5);
const MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a leader that steps down waits for its successor.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of a Raft group on one node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The ID of this node.
    pub node: NodeId,
    /// The directory of the log and snapshot, which only this group writes to.
    pub dir: PathBuf,
    /// The ID that routes RPCs between nodes to this Raft group. It must be the same on all nodes.
    pub service: u8,
    /// The random ID of the node's data directory, which is stored in the header of each Raft file.
    pub directory: u64,
    /// A random salt for the checksums of new files.
    pub salt: u64,
}

/// One Raft group on this node: a replicated log with its state machine.
pub struct Group {
    raft: Raft,
    dir: PathBuf,
    /// Tracks the time of the leader's last message.
    last_contact: Arc<LastContact>,
    floor: Arc<Floor>,
    log_health: StorageHealth,
    snapshot_health: StorageHealth,
    space: SpaceCheck,
    memory: MemoryCheck,
    is_removed: OnceLock<IsRemoved>,
    log: LogStore,
    /// The writers of the Raft log and of the snapshot file, which [`Group::stop`] closes.
    files: (Arc<FileJournal>, Machine),
}

/// Tells whether a node was removed from the cluster.
pub type IsRemoved = Arc<dyn Fn(NodeId) -> bool + Send + Sync>;

/// Why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// Another node is the leader. Holds its ID and address.
    Elsewhere(NodeId, String),
    /// There is no leader. If leadership changed during the call, the command may still have
    /// committed.
    NoLeader,
    /// Any other failure, with its message. The command may still have committed.
    Failed(String),
}

impl fmt::Display for ProposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Elsewhere(node, address) => write!(f, "node {node} at {address} leads"),
            Self::NoLeader => f.write_str("nobody leads just now; try again"),
            Self::Failed(reason) => f.write_str(reason),
        }
    }
}

/// This node's view of a Raft group's membership and leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The current leader, if one is known.
    pub leader: Option<NodeId>,
    /// The members that count towards a quorum.
    pub voters: BTreeSet<NodeId>,
    /// All members, with their addresses.
    pub members: BTreeMap<NodeId, String>,
    /// The replication lag of each member, in log entries. Known only on the leader.
    pub behind: BTreeMap<NodeId, u64>,
    /// The index of the last entry in this node's log.
    pub last_index: u64,
    /// The index of the last entry that this node knows to be committed.
    pub committed: u64,
    /// Time since each member last responded to the leader, if it has. Known only on the leader.
    pub unanswered: BTreeMap<NodeId, Duration>,
    /// Time since a majority last acknowledged the leader. Known only on the leader.
    pub unconfirmed: Option<Duration>,
    /// The fatal error that has stopped the group on this node.
    pub failed: Option<String>,
}

impl Group {
    /// Starts the group on the current runtime, from its log and snapshot on disk.
    ///
    /// # Errors
    /// If the stored log or snapshot is unreadable.
    pub fn start(
        settings: Settings,
        endpoint: Arc<Endpoint>,
        machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'static, Result<Self, String>> {
        Box::pin(async move {
            let Settings { node, dir, service, directory, salt } = settings;
            let text = |error: std::io::Error| format!("{}: {error}", dir.display());
            std::fs::create_dir_all(&dir).map_err(text)?;
            let (journal, records, _) =
                log_file::open(Place { dir: dir.clone(), directory, salt }).map_err(text)?;
            let log_health = journal.health.clone();
            let journal = Arc::new(journal);
            let store = LogStore::new(journal.clone(), records).map_err(text)?;
            let machine = Machine::open(&dir, machine).map_err(text)?;
            let files = (journal, machine.clone());
            let (log, snapshot_health) = (store.clone(), machine.health.clone());
            let floor = Arc::new(Floor::open(&dir).map_err(text)?);

            let config = config().validate().map_err(|error| error.to_string())?;
            let dialer = Dialer {
                endpoint,
                service,
                pools: Default::default(),
                floor: floor.clone(),
                early_compaction: Arc::new(EarlyCompaction::new(
                    machine.compaction_requested.clone(),
                )),
            };
            let raft = Raft::new(node, Arc::new(config), dialer, store, machine.clone()).await;
            let raft = raft.map_err(|error| error.to_string())?;
            tokio::spawn(compact_log(raft.clone(), log.clone(), machine, node));
            let last_contact: Arc<LastContact> = Arc::default();
            tokio::spawn(heartbeat::keep(raft.clone(), last_contact.clone()));
            tokio::spawn(complete_changes(raft.clone()));
            tokio::spawn(lift_floors(raft.clone(), floor.clone()));

            Ok(Self {
                raft,
                dir,
                last_contact,
                floor,
                log_health,
                snapshot_health,
                space: SpaceCheck::default(),
                memory: MemoryCheck::default(),
                is_removed: OnceLock::new(),
                log,
                files,
            })
        })
    }

    /// Installs the callback that identifies nodes removed from the cluster. RPCs from such a node
    /// are rejected once it has also left this Raft group. Only the first call has an effect.
    pub fn reject_removed(&self, is_removed: IsRemoved) {
        self.is_removed.get_or_init(|| is_removed);
    }

    /// Why this node cannot fully participate in Raft: the group has stopped, a write is being
    /// retried, or memory is lacking.
    pub fn failure(&self) -> Option<String> {
        let stopped = self.status().failed.map(|reason| format!("{reason}; restart the node"));
        let lacks_memory = || self.memory.error().map(|shortage| shortage.to_string());

        stopped.or_else(|| self.write_error()).or_else(lacks_memory)
    }

    /// Checks that the caller is a member.
    fn check_caller(&self, caller: Caller) -> Result<(), CallRejection> {
        let node = caller.node.ok_or("only members of the cluster may ask for this")?;
        // While it is a member of this group, its vote may be needed to remove it.
        let is_removed = self.is_removed.get().is_some_and(|is_removed| is_removed(node));
        if is_removed && !self.status().members.contains_key(&node) {
            return Err(CallRejection::Removed(format!(
                "node {node} was removed from the cluster"
            )));
        }
        Ok(())
    }

    /// Checks that the disk can store `bytes` of a call.
    fn check_disk(&self, call: u8, bytes: usize) -> Result<(), CallRejection> {
        let lacks_space = || self.check_space(call, bytes).err().map(|it| it.to_string());
        match self.log_health.error().or_else(lacks_space) {
            Some(error) => Err(self.reject(call, error)),
            None => Ok(()),
        }
    }

    /// Rejects a call. A leader that sends entries is still alive.
    fn reject(&self, call: u8, reason: String) -> CallRejection {
        if call == APPEND {
            self.last_contact.receive();
        }
        reason.into()
    }

    /// Checks that the disk has room for a message of the leader.
    fn check_space(&self, call: u8, bytes: usize) -> io::Result<()> {
        match leader_message(call, bytes) {
            Some(Message::Entries(_)) if self.files.0.has_room_for(bytes) => Ok(()),
            Some(message) => self.space.admit(&self.dir, message),
            None => Ok(()),
        }
    }

    /// Whether a snapshot of this size is received into a file rather than into memory.
    fn spools(&self, bytes: usize) -> bool {
        let doubled = bytes.saturating_mul(2);
        let fits_only_in_memory =
            || available_bytes(&self.dir) < doubled as u64 && room::has(Need::Work, doubled);

        bytes >= MIN_SPOOLED_BYTES
            && !snapshot::fits_in_memory(bytes as u64)
            && !fits_only_in_memory()
    }

    /// Writes a body to a file without a name.
    async fn spool(&self, body: Body<'_>) -> io::Result<File> {
        let path = self.dir.join(snapshot::FILE).with_extension("received");
        let file = snapshot::create_unlinked(&path)?;

        body.spool(file).await
    }

    /// The error of a failed log or snapshot write that this node or the leader still retries, if any.
    /// [`Self::stop`] does not return until a write of this node succeeds.
    pub fn write_error(&self) -> Option<String> {
        let lacks_space = || self.space.error(&self.dir).map(|error| error.to_string());
        self.log_health.error().or_else(|| self.snapshot_health.error()).or_else(lacks_space)
    }

    /// How long the current write of the log has been running; zero without one.
    pub fn log_blocked_for(&self) -> Duration {
        self.log_health.busy_for()
    }

    /// Begins to replace all applied entries by a snapshot, to free their disk space.
    pub fn compact(&self) {
        self.files.1.compaction_requested.notify_one();
    }

    /// Whether the node lacks memory that the next compaction will free. A caller that proposes
    /// megabytes must wait meanwhile.
    pub fn awaits_compaction(&self) -> bool {
        memory_check::awaits_compaction(&self.log)
    }

    /// The size of the log and the snapshot on the disk. This blocks.
    pub fn disk_bytes(&self) -> u64 {
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        // A temporary file is about to replace another one.
        let kept = files.filter(|file| file.path().extension().is_none());

        kept.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }

    /// The part of [`Self::disk_bytes`] that the log has not written yet.
    pub fn preallocated_bytes(&self) -> u64 {
        self.files.0.preallocated_bytes() as u64
    }

    /// Whether this node's log has gone back in time, and has not caught up since.
    pub fn has_lost_entries(&self) -> bool {
        self.floor.is_set()
    }

    /// Time since this node last knew of a working leader. On the leader, this is the time since a
    /// majority responded; on other nodes, since the leader's last message.
    pub fn leaderless_for(&self) -> Duration {
        use openraft::async_runtime::WatchReceiver;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() || metrics.running_state.is_err() {
            return self.silence();
        }
        if metrics.membership_config.membership().voter_ids().all(|voter| voter == metrics.id) {
            return Duration::ZERO;
        }
        metrics.last_quorum_acked.map_or_else(|| self.silence(), |acked| acked.elapsed())
    }

    /// Bootstraps the group with this node as its only voter. Does nothing if it is initialized.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub fn found(&self, node: NodeId, address: &str) -> BoxFuture<'_, Result<(), String>> {
        let member = BasicNode::new(address);
        Box::pin(async move {
            if self.raft.is_initialized().await.map_err(|error| error.to_string())? {
                return Ok(());
            }
            let members = BTreeMap::from([(node, member)]);
            self.raft.initialize(members).await.map_err(|error| error.to_string())
        })
    }

    /// Commits a command and returns the state machine's response. Waits indefinitely without a
    /// majority, so callers must set a timeout.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(&self, command: Vec<u8>) -> BoxFuture<'_, Result<Vec<u8>, ProposeError>> {
        Box::pin(async move {
            let written = self.raft.client_write(Command(command.into())).await;
            written.map(|written| written.data.0).map_err(refused)
        })
    }

    /// Commits a command after confirming that a majority is reachable, so that a command rejected
    /// for lack of a quorum cannot commit later.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose_to_majority(
        &self,
        command: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, ProposeError>> {
        Box::pin(async move {
            // The confirmation is a heartbeat, too.
            if heartbeat::is_paused(&self.raft, &self.last_contact) {
                return Err(ProposeError::NoLeader);
            }

            match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    Err(ProposeError::NoLeader)
                }
                // If another node leads, the proposal returns that.
                _ => self.propose(command).await,
            }
        })
    }

    /// Adds a non-voting member, or changes its address.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn add(&self, node: NodeId, address: &str) -> BoxFuture<'_, Result<(), ProposeError>> {
        let nodes = BTreeMap::from([(node, BasicNode::new(address))]);
        self.change_members(ChangeMembers::AddNodes(nodes), true).boxed()
    }

    /// Changes a member's address.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn set_address(
        &self,
        node: NodeId,
        address: &str,
    ) -> BoxFuture<'_, Result<(), ProposeError>> {
        let change = ChangeMembers::SetNodes(BTreeMap::from([(node, BasicNode::new(address))]));
        self.change_members(change, true).boxed()
    }

    /// Replaces the set of voters. Former voters remain members.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn set_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.change_members(ChangeMembers::ReplaceAllVoters(voters), true).boxed()
    }

    /// Removes a non-voting member.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn remove(&self, node: NodeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        self.change_members(change, false).boxed()
    }

    /// Changes the membership, waiting for any change in progress, as when several nodes join at
    /// once.
    async fn change_members(
        &self,
        change: ChangeMembers<NodeId, BasicNode>,
        retain: bool,
    ) -> Result<(), ProposeError> {
        let end = std::time::Instant::now() + MEMBERSHIP_TIMEOUT;
        loop {
            match self.raft.change_membership(change.clone(), retain).await {
                Err(RaftError::APIError(error))
                    if is_retryable(&error) && std::time::Instant::now() < end =>
                {
                    tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
                }
                done => return done.map(drop).map_err(refused),
            }
        }
    }

    /// Transfers the leadership to a voter. Does nothing unless this node leads.
    ///
    /// # Errors
    /// If Raft has stopped.
    pub fn transfer(&self, to: NodeId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            self.raft.trigger().transfer_leader(to).await.map_err(|error| error.to_string())
        })
    }

    /// If this node leads, asks the most up-to-date other voter to lead, and waits briefly until it
    /// does.
    pub fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            use openraft::async_runtime::WatchReceiver;
            let (own, status) = (self.raft.metrics().borrow_watched().id, self.status());
            let others = status.voters.iter().copied().filter(|node| *node != own);
            let next =
                others.min_by_key(|node| status.behind.get(node).copied().unwrap_or(u64::MAX));
            let Some(next) = next.filter(|_| status.leader == Some(own)) else { return };
            let succeeded = async {
                while self.status().leader.is_none_or(|leader| leader == own) {
                    tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
                }
            };
            if self.transfer(next).await.is_ok() {
                // Without a successor, the other voters hold an election.
                let _ = tokio::time::timeout(STEP_DOWN_TIMEOUT, succeeded).await;
            }
        })
    }

    /// Stops the group and waits for its last writes, so that another process can open its files.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.raft.shutdown().await; // it may have stopped already
            let (journal, machine) = self.files.clone();
            let (done, written) = tokio::sync::oneshot::channel();
            journal.append(Vec::new(), Some(Box::new(move |outcome| drop(done.send(outcome)))));
            let _ = tokio::join!(written, tokio::task::spawn_blocking(move || machine.close()));
        })
    }

    /// Time since the last message from a leader. Not meaningful on the leader itself.
    pub fn silence(&self) -> Duration {
        self.last_contact.silence()
    }

    #[cfg(test)]
    pub(crate) fn metrics(&self) -> openraft::RaftMetrics<TypeConfig> {
        openraft::async_runtime::WatchReceiver::borrow_watched(&self.raft.metrics()).clone()
    }

    /// This node's current view of the group.
    pub fn status(&self) -> GroupStatus {
        use openraft::async_runtime::WatchReceiver;
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or_default();
        let behind = metrics.replication.iter().flatten().map(|(node, matching)| {
            (*node, last.saturating_sub(matching.as_ref().map_or(0, |matching| matching.index)))
        });
        let responses = metrics.heartbeat.iter().flatten();
        let unanswered =
            responses.filter_map(|(node, sent)| Some((*node, sent.as_ref()?.elapsed())));

        GroupStatus {
            last_index: last,
            committed: metrics.local_committed.map_or(0, |committed| committed.index),
            unanswered: unanswered.collect(),
            leader: metrics.current_leader,
            voters: membership.voter_ids().collect(),
            members: membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
            behind: behind.collect(),
            unconfirmed: metrics.last_quorum_acked.map(|acked| acked.elapsed()),
            failed: metrics.running_state.err().map(|error| error.to_string()),
        }
    }
}

impl Service for Group {
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        async move {
            let bytes = body.len();
            self.check_caller(caller)?;
            self.check_disk(call, bytes)?;

            match call {
                APPEND => with_timeout(call, bytes, self.append(body)).await,
                SNAPSHOT => {
                    let response = self.install_snapshot(Content::Memory(body), bytes);
                    with_timeout(call, bytes, response).await
                }
                _ => with_timeout(call, bytes, respond(&self.raft, &self.floor, call, body)).await,
            }
        }
        .boxed()
    }

    fn receive<'a>(
        &'a self,
        caller: Caller,
        call: u8,
        body: Body<'a>,
    ) -> BoxFuture<'a, io::Result<Result<Vec<u8>, CallRejection>>> {
        async move {
            if let Err(rejection) = self.check_caller(caller) {
                return body.discard().await.map(|()| Err(rejection));
            }

            let bytes = body.length() as usize;
            if let Some(message) = leader_message(call, bytes)
                && let Err(shortage) = self.check_memory(message).await
            {
                return body.discard().await.map(|()| Err(self.reject(call, shortage.to_string())));
            }
            if call != SNAPSHOT || !self.spools(bytes) {
                return Ok(self.respond(caller, call, body.read().await?).await);
            }

            // The disk holds the message beside the snapshot's file.
            if let Err(rejection) = self.check_disk(call, bytes.saturating_mul(2)) {
                return body.discard().await.map(|()| Err(rejection));
            }

            let file = self.spool(body).await.inspect_err(|error| {
                tracing::warn!("cannot receive a snapshot in {}: {error}", self.dir.display());
            })?;
            let response = self.install_snapshot(Content::File(file), bytes);
            Ok(with_timeout(call, bytes, response).await)
        }
        .boxed()
    }
}

/// What a call with a body of `bytes` brings from the leader, if it is the leader's.
fn leader_message(call: u8, bytes: usize) -> Option<Message> {
    match call {
        SNAPSHOT => Some(Message::Snapshot(bytes as u64)),
        APPEND if bytes <= MAX_HEARTBEAT_BYTES => Some(Message::Heartbeat),
        APPEND => Some(Message::Entries(bytes as u64)),
        _ => None,
    }
}

/// Waits for the response to a call with a body of `bytes`.
async fn with_timeout(
    call: u8,
    bytes: usize,
    response: impl Future<Output = Result<Vec<u8>, impl fmt::Display>>,
) -> Result<Vec<u8>, CallRejection> {
    let timeout =
        if call == SNAPSHOT { Duration::from_millis(SNAPSHOT_MS) } else { HANDLER_TIMEOUT };
    let response = tokio::time::timeout(timeout + crate::peer::time_for(bytes), response);
    let response = response.await.map_err(|_| "the Raft group does not respond")?;

    response.map_err(|error| error.to_string().into())
}

/// Whether a change of the membership must wait for an earlier one, or for a majority to confirm the
/// leader.
fn is_retryable(error: &ClientWriteError<TypeConfig>) -> bool {
    use openraft::errors::ChangeMembershipError::{InProgress, UncommittedLeaderLog};

    match error {
        ClientWriteError::ChangeMembershipError(InProgress(_) | UncommittedLeaderLog(_)) => true,
        ClientWriteError::ForwardToLeader(forward) => forward.reason == ForwardReason::LeaseExpired,
        _ => false,
    }
}

fn refused(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(ForwardToLeader {
            leader_id,
            leader_node,
            ..
        })) => match leader_id.zip(leader_node) {
            Some((id, node)) => ProposeError::Elsewhere(id, node.addr),
            None => ProposeError::NoLeader,
        },
        // Like a lost response from another leader: the command may still have committed.
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ProposeError::NoLeader,
        error => ProposeError::Failed(error.to_string()),
    }
}
