//! How the rest of the node starts, informs and stops the replication thread.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use driver::Waker;
use driver::peer::{IncomingLink, PeerDirectory};
use replication::standby::PairStatus;
use replication::{Capacity, Endpoint, Progress, ReplicaDelay, Successor};
use shards::link::MemberId;
use shards::pairing::{Pairing, PairingProposal};
use shards::replica_map::{Incarnation, Proposal, ReplicaMap};
use shards::settings::Settings;
use storage::port::{JournalPort, Wake};

use super::port::{Shared, ThreadPorts};
use super::replica_set::ReplicaSetView;
use super::service::Service;
use super::standby::StandbyLink;
use crate::publish::Publisher;
use crate::shard::CacheHandle;

/// Maximum number of incoming replication connections that may be queued for the replication
/// thread.
const WAITING_LINKS: usize = 64;

/// The inputs of the replication thread.
pub struct ReplicationSetup {
    /// The replication thread's end of the message rings to the shards.
    pub ports: ThreadPorts,
    /// The shards, with their wakers.
    pub shards: (Arc<[Arc<CacheHandle>]>, Vec<Waker>),
    /// The node's settings.
    pub settings: Publisher<Settings>,
    /// The members of the cluster.
    pub directory: Publisher<PeerDirectory>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The hash seed of the stores.
    pub seed: u64,
    /// A random number that distinguishes this process from the node's earlier runs.
    pub incarnation: Incarnation,
    /// The address announced to clients. An empty host means the host of the peer address.
    pub announced: Endpoint,
}

/// An update from the control plane: the committed placement of the cache's primaries and replicas
/// on nodes, and the cluster membership.
#[derive(Clone)]
pub struct ClusterUpdate {
    /// The placement of the cache's primaries and replicas on nodes; `None` if the cache is not
    /// replicated.
    pub map: Option<Arc<ReplicaMap>>,
    /// The ID of this node.
    pub me: MemberId,
    /// All nodes of the cluster.
    pub nodes: BTreeSet<MemberId>,
    /// Whether this node is in contact with a Raft leader.
    pub has_leader: bool,
    /// Whether the cluster's feature level excludes nodes of older releases, which cannot read all
    /// of this release's write-ahead log record types.
    pub requires_new_records: bool,
    /// Sends a proposal to Raft without waiting.
    pub propose: Arc<dyn Fn(Proposal) + Send + Sync>,
    /// The pairing with a standby or source cluster, as committed together with `map`.
    pub pairing: Option<Pairing>,
    /// Sends a change of the pairing to Raft without waiting.
    pub propose_pairing: Arc<dyn Fn(PairingProposal) + Send + Sync>,
}

/// The replication status of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The state of the replication protocol.
    pub progress: Progress,
    /// The cache primary that serves this node's Redis clients, if there is one.
    pub primary: Option<MemberId>,
    /// Number of in-sync copies of the data, including the primary's.
    pub in_sync: usize,
    /// Number of copies, summed over all replica sets, that are missing to match `spec.cluster`.
    pub missing_copies: usize,
    /// The node's replica set and hash slots, if the cache is sharded or has been.
    pub share: Option<ShareStatus>,
    /// The node's memory capacity and usage.
    pub capacity: Capacity,
    /// The delay of each replica that responds, on a primary.
    pub replica_delays: Vec<ReplicaDelay>,
    /// The clients that this node has closed with commands in doubt since its latest handover began.
    pub unanswered_clients: u64,
    /// Problems for the operator, one sentence each.
    pub problems: Vec<String>,
    /// The file with the keys that the node had before it replicated.
    pub saved_keys: Option<PathBuf>,
    /// The pairing with a standby or source cluster.
    pub pairing: Option<PairStatus>,
}

/// A node's replica set in a sharded cache, and the hash slots that this set owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareStatus {
    /// The index of the node's replica set (a primary with its replicas); `None` for a spare node,
    /// which holds no keys.
    pub set: Option<usize>,
    /// The number of slots that the node's replica set owns.
    pub slots: usize,
    /// Number of hash slots, across the whole cache, that still have to migrate to another replica
    /// set.
    pub unbalanced_slots: usize,
    /// The configured number of primaries (`spec.cluster.primaries`).
    pub primaries: usize,
    /// The current number of replica sets, each a primary with its replicas.
    pub sets: usize,
    /// Whether Redis clients can connect to this node.
    pub takes_clients: bool,
}

/// The replication thread's mailbox. Shards never take its lock.
#[derive(Default)]
pub(super) struct Mailbox {
    pub(super) update: Option<ClusterUpdate>,
    pub(super) links: Vec<IncomingLink>,
    /// The nodes that have reported to be loading their stored keys.
    pub(super) loading_nodes: BTreeSet<MemberId>,
    pub(super) is_closing: bool,
    is_closed: bool,
    pub(super) status: Option<ReplicationStatus>,
    pub(super) replica_set: Option<Arc<ReplicaSetView>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default)]
struct Thread {
    setup: Option<ReplicationSetup>,
    journal: Option<JournalPort>,
    running: Option<JoinHandle<()>>,
    /// Whether the node's keys have been loaded. Until then the latest update waits in `deferred`.
    has_keys: bool,
    deferred: Option<ClusterUpdate>,
}

/// The node's handle on replication.
pub struct Replication {
    /// The node's end of the calls between a standby cluster and its source.
    pub standby: Arc<StandbyLink>,
    shared: Arc<Shared>,
    incarnation: Incarnation,
    settings: Publisher<Settings>,
    mailbox: Arc<Mutex<Mailbox>>,
    thread: Mutex<Thread>,
}

impl std::fmt::Debug for Replication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replication").finish_non_exhaustive()
    }
}

impl Replication {
    /// Creates the handle without starting the thread.
    pub fn new(setup: ReplicationSetup) -> Self {
        let (shared, incarnation) = (setup.ports.shared.clone(), setup.incarnation);
        let settings = setup.settings.clone();
        let thread = Mutex::new(Thread { setup: Some(setup), ..Thread::default() });
        let standby = StandbyLink::new(shared.clone());
        Self { standby, shared, incarnation, settings, mailbox: Arc::default(), thread }
    }

    /// A waker with which the journal wakes the replication thread.
    pub fn waker(&self) -> Wake {
        let shared = self.shared.clone();
        Box::new(move || shared.wake_thread())
    }

    /// Sets the replication thread's handle for writing to the journal. Call this before
    /// [`Self::finish_loading`].
    pub fn set_journal(&self, port: JournalPort) {
        lock(&self.thread).journal = Some(port);
    }

    /// The random ID that distinguishes this process from the node's earlier runs. It is recorded
    /// in the cluster state if the node becomes the cache's first primary.
    pub fn first_incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Passes an update from the control plane to the thread, starting it when first needed.
    pub fn update(&self, update: ClusterUpdate) {
        self.deliver(&mut lock(&self.thread), update);
    }

    /// Lets updates take effect. A node that has not loaded all its keys must not report its log.
    pub fn finish_loading(&self) {
        let mut thread = lock(&self.thread);
        thread.has_keys = true;
        if let Some(update) = thread.deferred.take() {
            self.deliver(&mut thread, update);
        }
    }

    /// Whether [`Self::finish_loading`] has yet to be called.
    pub fn is_loading(&self) -> bool {
        !lock(&self.thread).has_keys
    }

    /// Reports that `node` is loading its stored keys, so that no spare should replace it yet.
    pub fn keep_member(&self, node: MemberId) {
        lock(&self.mailbox).loading_nodes.insert(node);
    }

    fn deliver(&self, thread: &mut Thread, update: ClusterUpdate) {
        if !thread.has_keys {
            thread.deferred = Some(update);
            return;
        }
        let is_needed =
            |setup: &mut ReplicationSetup| update.map.is_some() || setup.ports.starts_as_replica;
        if let Some(setup) = thread.setup.take_if(is_needed) {
            let (journal, mailbox) = (thread.journal.take(), self.mailbox.clone());
            let standby = self.standby.clone();
            let run = move || {
                if let Err(error) =
                    Service::new(setup, journal, mailbox, standby).and_then(Service::run)
                {
                    fatal::exit(format_args!("replication has failed: {error}"));
                }
            };
            match std::thread::Builder::new().name("replication".into()).spawn(run) {
                Ok(running) => thread.running = Some(running),
                Err(error) => fatal::exit(format_args!("cannot start replication: {error}")),
            }
        }
        // Also during shutdown, because a handover needs the updates.
        if thread.setup.is_none() {
            lock(&self.mailbox).update = Some(update);
            self.shared.wake_thread();
        }
    }

    /// Hands an incoming replication link to the thread. The link is closed unless the cache is
    /// replicated.
    pub fn accept(&self, link: IncomingLink) {
        let mut mailbox = lock(&self.mailbox);
        if mailbox.status.is_some() && mailbox.links.len() < WAITING_LINKS {
            mailbox.links.push(link);
            self.shared.wake_thread();
        }
    }

    /// Whether new Redis clients must wait, because the cluster state has not arrived yet or no
    /// primary is available.
    pub fn holds_clients(&self) -> bool {
        self.shared.holds_clients.load(Ordering::Relaxed)
    }

    /// The node's replication status; `None` while the cache is not replicated.
    pub fn status(&self) -> Option<ReplicationStatus> {
        lock(&self.mailbox).status.clone()
    }

    /// This node's view of its replica set; `None` unless the cache is replicated with one primary.
    pub fn replica_set(&self) -> Option<Arc<ReplicaSetView>> {
        lock(&self.mailbox).replica_set.clone()
    }

    /// Whether this process has replicated a write-ahead log record of a type that nodes of older
    /// releases cannot read.
    pub fn has_new_records(&self) -> bool {
        self.shared.has_new_records.load(Ordering::Relaxed)
    }

    /// The node's availability zone; empty if it has none.
    pub fn zone(&self) -> String {
        String::from_utf8_lossy(&self.settings.subscribe().get().availability_zone).into_owned()
    }

    /// Requests a manual failover from the primary of this node's replica set to `successor`. Does
    /// not wait: the result appears in a later `ClusterUpdate`.
    pub fn request_failover(&self, successor: Successor) {
        self.shared.failover.set(successor);
    }

    /// Like [`Self::request_failover`] on a primary that has a fault, so that nothing cancels it.
    pub fn resign(&self) {
        self.shared.resigns.store(true, Ordering::Relaxed);
    }

    /// Stops the thread after the shards have ended. Waits a few seconds at most for a primary's
    /// handover.
    pub fn close(&self) {
        let running = {
            let mut thread = lock(&self.thread);
            thread.setup = None;
            thread.running.take()
        };
        lock(&self.mailbox).is_closing = true;
        self.shared.wake_thread();
        if running.is_some_and(|running| running.join().is_err()) {
            tracing::error!("the replication thread has failed");
        }
        lock(&self.mailbox).is_closed = true;
    }

    /// Whether [`Self::close`] has returned, so that this node's view of its replica set no longer
    /// changes.
    pub fn is_closed(&self) -> bool {
        lock(&self.mailbox).is_closed
    }
}
