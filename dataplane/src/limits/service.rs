//! Starts the limit service, and holds the handle through which the rest of the node uses it.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use driver::peer::{IncomingLink, PeerDirectory};
use driver::{Waker, clock};
use limit::managed::{Caller, Coordinator, CoordinatorSetup, Router, owner};
use shards::partition::Partition;
use shards::time::{Nanos, Now};

use super::delegation::{Delegate, Delegation};
use super::engine::Engine;
use super::file::QuotaFile;
use super::handover::Handover;
use super::links::Links;
use super::mailbox::Mailbox;
use super::port::{Command, LimitPort};
use super::remote_clusters::{ClusterLinks, RemoteClusters};
use super::saves::Saves;
use super::worker::{Inputs, Step, Worker};
use crate::channel::ring::{Sender, ring};
use crate::publish::Publisher;

/// Capacity of each shard's queue of admin API commands.
const WAITING_COMMANDS: usize = 1_024;
/// Maximum number of incoming connections from other nodes that may be queued for the limit
/// service's thread.
const WAITING_LINKS: usize = 256;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of a [`LimitService`].
pub struct LimitServiceSetup {
    /// The number of shards.
    pub shards: usize,
    /// Maximum number of buckets (`--limit-buckets`).
    pub max_buckets: u32,
    /// The members of the cluster.
    pub directory: Publisher<PeerDirectory>,
    /// Where quotas are saved; `None` without a data directory.
    pub data_dir: Option<PathBuf>,
    /// Whether the node was a member of a cluster before this start.
    pub is_rejoining: bool,
}

/// The handle to a node's limit service, the thread that connects the shards' rate limits to other
/// nodes and to the quota file. Shards never take its locks.
pub struct LimitService {
    waker: Waker,
    steps: mpsc::Sender<(Step, mpsc::Sender<()>)>,
    incoming: mpsc::SyncSender<IncomingLink>,
    commands: Mutex<Vec<Sender<Command>>>,
    round_trip_ns: Arc<AtomicU64>,
    clusters: ClusterLinks,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Creates the coordinator of each shard, with its buckets from the quota file.
fn load(
    setup: &LimitServiceSetup,
    partition: Partition,
    now: Now,
) -> io::Result<(Vec<Coordinator<Caller>>, Option<QuotaFile>)> {
    // A shard sends far fewer than eight requests per microsecond.
    let (process, seed) = (now.wall_us << 3, RandomState::new().hash_one(()));
    let common = CoordinatorSetup { partition, max_buckets: setup.max_buckets, process, seed };
    let mut coordinators = Coordinator::for_node(common);
    if setup.is_rejoining {
        coordinators.iter_mut().for_each(|coordinator| coordinator.await_members(now));
    }
    let restore = |name: &[u8], state: &[u8], age| {
        coordinators[usize::from(owner(partition, name).0)].restore(name, state, age, now);
    };
    let file = setup.data_dir.as_ref().map(|dir| QuotaFile::open(dir, now, restore));
    Ok((coordinators, file.transpose()?))
}

impl LimitService {
    /// Loads the saved quotas and starts the thread. Returns a port for each shard.
    ///
    /// # Errors
    /// If the quota file cannot be read, or the thread cannot start.
    pub fn start(setup: LimitServiceSetup) -> io::Result<(Self, Vec<LimitPort>)> {
        let partition = u16::try_from(setup.shards).ok().and_then(Partition::new);
        let partition = partition.ok_or(io::ErrorKind::InvalidInput)?;
        let (coordinators, file) = load(&setup, partition, clock::now())?;
        let mut mailboxes = Mailbox::connect(setup.shards + 1);
        let mailbox = mailboxes.remove(setup.shards);
        let (steps, engines) = (mpsc::channel(), mpsc::channel());
        let (incoming, accepted) = mpsc::sync_channel(WAITING_LINKS);
        let directory = setup.directory;
        let round_trip_ns = Arc::<AtomicU64>::default();
        let ((started, outcome), round_trip) = (mpsc::channel(), round_trip_ns.clone());
        let run = move || match Links::new() {
            Ok(links) => {
                let clusters = RemoteClusters::new(links.waker());
                let _ = started.send(Ok((links.waker(), clusters.links.clone())));
                let (steps, engines, directory) = (steps.1, engines.1, directory.subscribe());
                let inputs = Inputs { steps, links: accepted, engines, directory, clusters };
                let routing = (Router::new(partition), mailbox);
                Worker::new(routing, links, Saves::new(file), inputs, round_trip).run();
            }
            Err(error) => drop(started.send(Err(error))),
        };
        let thread = std::thread::Builder::new().name("limits".into()).spawn(run)?;
        let (waker, clusters): (Waker, _) = outcome.recv().map_err(io::Error::other)??;
        let connect = |(coordinator, mailbox)| {
            let (commands, engine) = (ring(WAITING_COMMANDS), Engine { coordinator, mailbox });
            (commands.0, LimitPort::new(engine, commands.1, (engines.0.clone(), waker.clone())))
        };
        let (commands, ports) = coordinators.into_iter().zip(mailboxes).map(connect).unzip();
        let (commands, thread) = (Mutex::new(commands), Mutex::new(Some(thread)));
        Ok((
            Self { waker, steps: steps.0, incoming, commands, round_trip_ns, clusters, thread },
            ports,
        ))
    }

    /// Accepts a connection from another node's limit service, or closes it if too many are already
    /// queued.
    pub fn accept(&self, link: IncomingLink) {
        if self.incoming.try_send(link).is_ok() {
            self.waker.wake();
        }
    }

    /// Returns the [`Delegate`] through which a sidecar forwards rate limits with `scope: cluster`
    /// to a node. From now on, their operations go to it.
    pub fn delegate(&self) -> Delegate {
        let (delegation, delegate) = Delegation::new(self.waker.clone());
        self.perform(Step::Delegate(delegation));
        delegate
    }

    /// The handle for the calls to and from other clusters that share limits.
    pub fn clusters(&self) -> &ClusterLinks {
        &self.clusters
    }

    /// Queues an admin API command for `shard`, or drops it if the queue is full. The caller must
    /// wake the shard.
    pub fn send(&self, shard: usize, command: Command) {
        let mut commands = self.commands.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = commands.get_mut(shard) {
            let _ = queue.push(Box::new(command));
        }
    }

    /// The longest measured round-trip time to another node. It is measured only while rate limits
    /// with `scope: cluster` are configured.
    pub fn round_trip(&self) -> Nanos {
        Nanos(self.round_trip_ns.load(Ordering::Relaxed))
    }

    /// Saves the quotas, and hands the quota file and the node's cluster role over to the new
    /// process of an upgrade.
    ///
    /// Afterwards, other cluster members decide this process's `scope: cluster` limits. Its usage
    /// of all other quotas is written to the memory file `handover`, which the new process passes
    /// to [`Self::inherit`].
    pub fn detach(&self, handover: Arc<File>) {
        self.perform(Step::Detach(Handover::new(handover)));
    }

    /// Adds the rate limit usage that the old process of an upgrade has counted since its
    /// [`Self::detach`], and keeps adding new usage until that process exits.
    pub fn inherit(&self, handover: Arc<File>) {
        self.perform(Step::Inherit(handover));
    }

    fn perform(&self, step: Step) {
        let (done, performed) = mpsc::channel();
        if self.steps.send((step, done)).is_ok() {
            self.waker.wake();
            let _ = performed.recv_timeout(STEP_TIMEOUT);
        }
    }

    /// Saves the quotas and ends the thread.
    pub fn close(&self) {
        self.perform(Step::Close);
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        let _ = thread.map(JoinHandle::join); // a panic has been reported already
    }
}
