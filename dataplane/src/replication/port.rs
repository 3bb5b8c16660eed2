//! The rings and atomics between the shards and the replication thread.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use shards::journal::{Batches, Position};
use shards::link::MemberId;
use shards::replica_map::Epoch;
use shards::replication::{ClusterTopology, ConfirmedPositions, ResyncChunk, SlotPlan, Topology};
use shards::store::{DumpChunk, DumpError};
use shards::stripes::StripeSet;

use crate::channel::ring::{Receiver, Sender, ring};
use crate::driver::Waker;
use crate::shard::KeyShardPin;

/// Maximum number of commands that may wait for one shard, and buffers that may wait for the
/// thread.
const RING_SLOTS: usize = 64;

/// The source of changes to a shard's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The cache is not replicated.
    Standalone,
    /// Clients change the store. Batches go to the replication thread, and replies wait at the
    /// gate.
    Primary,
    /// Like `Primary`, but clients are disconnected and the shard finishes their commands.
    Fencing,
    /// Only the replication thread changes the store.
    Replica,
}

/// Where Redis clients are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Clients are served on this node.
    Local,
    /// Clients are relayed to the primary of this epoch.
    Remote(MemberId, Epoch),
    /// There is no primary yet, so new clients wait.
    Wait,
    /// Clients are redirected to the primaries of a sharded cache.
    Redirect,
}

impl Route {
    /// Whether this node reads the requests of new clients itself.
    pub(crate) fn is_here(self) -> bool {
        matches!(self, Self::Local | Self::Redirect)
    }
}

/// The slot plan and routing for the shards of a sharded cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotDirective {
    /// A counter that rises with each change of the plan or the route.
    pub(crate) generation: u64,
    pub(crate) plan: SlotPlan,
    /// Slots whose new commands run.
    pub(crate) admitted: StripeSet,
    /// Slots whose new commands wait: those of the plan, and those that some shard may not execute yet.
    pub(crate) held: StripeSet,
    pub(crate) topology: Arc<ClusterTopology>,
}

/// The state that a shard must take. The thread repeats it, to see that the shard is alive.
#[derive(Clone, Debug)]
pub(crate) struct Directive {
    pub(crate) generation: u64,
    pub(crate) mode: Mode,
    pub(crate) route: Route,
    /// The node's last batch. Earlier commands hold all of it that concerns a replica's shard.
    pub(crate) end: Position,
    pub(crate) topology: Option<Arc<Topology>>,
    pub(crate) slots: Option<SlotDirective>,
}

/// A command from the replication thread to a shard.
#[derive(Debug)]
pub(crate) enum Command {
    Direct(Directive),
    /// The shard's part of some batches of the primary.
    Apply(Batches),
    /// The shard's part of the records of slots that move to this node.
    Import(Vec<u8>),
    /// Messages that were published on another node.
    Publish(Arc<Vec<u8>>),
    /// Begin a walk with this id through these slots, or stop it.
    Walk(Option<(u64, StripeSet)>),
    /// Begin a dump of the store for a backup, or stop it.
    Dump(bool),
}

/// A command on its way to a shard.
#[derive(Debug)]
pub(crate) struct PinnedCommand {
    pub(crate) command: Command,
    /// Keeps the key shards as they were when the command was sent, until all shards have executed it.
    pub(crate) _pin: Option<Arc<KeyShardPin>>,
}

/// A shard's output for the replication thread: batches, or one chunk of a walk or dump.
#[derive(Debug, Default)]
pub(crate) struct StreamBuffer {
    /// The batches, each as its length and records.
    pub(crate) bytes: Vec<u8>,
    /// The position of each batch, and where it ends in `bytes`.
    pub(crate) marks: Vec<(Position, usize)>,
    /// A chunk, with the node's last batch when it was taken.
    pub(crate) chunk: Option<(Position, ResyncChunk)>,
    pub(crate) dump: Option<Result<DumpChunk, DumpError>>,
    /// Messages of PUBLISH for the other nodes.
    pub(crate) published: Vec<u8>,
}

/// Atomic state shared by one shard and the replication thread.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ShardFlags {
    /// The last directive that the shard has read.
    pub(crate) seen: AtomicU64,
    /// The last directive whose mode the shard has reached.
    pub(crate) settled: AtomicU64,
    /// The shard's key count when it settled.
    pub(crate) keys: AtomicU64,
    /// Whether any of those keys is a hash with expiring fields.
    pub(crate) fields_expire: AtomicBool,
    /// Chunks that the shard may still send.
    pub(crate) chunk_credit: AtomicU32,
    /// Whether the shard sleeps while replies wait at the gate.
    pub(crate) awaits_gate: AtomicBool,
    /// Whether the shard failed to apply a batch.
    pub(crate) has_failed: AtomicBool,
    pub(crate) has_ended: AtomicBool,
    /// The last [`SlotDirective`] whose plan the shard follows.
    pub(crate) slots_settled: AtomicU64,
    /// Whether the slots that this plan discards are empty.
    pub(crate) is_clean: AtomicBool,
    /// Whether imported keys did not fit into `maxmemory`.
    pub(crate) import_is_full: AtomicBool,
    /// Whether the shard failed to apply imported records.
    pub(crate) import_has_failed: AtomicBool,
    pub(crate) used_bytes: AtomicU64,
    pub(crate) has_dumps: AtomicBool,
}

/// State shared by all shards and the replication thread.
#[derive(Debug)]
pub(crate) struct Shared {
    /// Replies may leave before this time on the lease clock.
    pub(crate) lease_until: AtomicU64,
    /// The position of the first batch that replies must wait for.
    pub(crate) first_unconfirmed: AtomicU64,
    /// Whether clients that write must wait for the replicas.
    pub(crate) is_behind: AtomicBool,
    pub(crate) confirmed_by_replicas: Arc<ConfirmedPositions>,
    /// Numbers the batches of a node without a journal.
    pub(crate) last_batch: AtomicU64,
    pub(crate) shards: Box<[ShardFlags]>,
    /// Whether the shards' route is [`Route::Wait`].
    pub(super) holds_clients: AtomicBool,
    pub(super) thread_sleeps: AtomicBool,
    pub(super) thread: OnceLock<Waker>,
}

impl Shared {
    /// Wakes the thread if it sleeps. Call this after writing to its ring or flag.
    pub(crate) fn notify_thread(&self) {
        // Either the thread sees the write before it sleeps, or this sees that it sleeps.
        fence(Ordering::SeqCst);
        if self.thread_sleeps.load(Ordering::Relaxed)
            && self.thread_sleeps.swap(false, Ordering::Relaxed)
        {
            self.wake_thread();
        }
    }

    pub(super) fn wake_thread(&self) {
        self.thread.get().into_iter().for_each(Waker::wake);
    }
}

/// One shard's connection to the replication thread.
pub struct ReplicationPort {
    pub(crate) shared: Arc<Shared>,
    pub(crate) shard: usize,
    /// Whether the shard must wait for its first directive before it serves or changes keys.
    pub(crate) starts_as_replica: bool,
    pub(crate) commands: Receiver<PinnedCommand>,
    pub(crate) buffers: Sender<StreamBuffer>,
    pub(crate) empty_buffers: Receiver<StreamBuffer>,
}

impl ReplicationPort {
    pub(crate) fn flags(&self) -> &ShardFlags {
        &self.shared.shards[self.shard]
    }
}

impl Drop for ReplicationPort {
    fn drop(&mut self) {
        self.flags().has_ended.store(true, Ordering::Release);
        self.shared.notify_thread();
    }
}

/// The thread's end towards one shard.
pub(super) struct ShardRings {
    pub(super) commands: Sender<PinnedCommand>,
    pub(super) buffers: Receiver<StreamBuffer>,
    pub(super) empty_buffers: Sender<StreamBuffer>,
}

/// The thread's end towards all shards.
pub struct ThreadPorts {
    pub(super) shared: Arc<Shared>,
    pub(super) rings: Vec<ShardRings>,
    pub(super) starts_as_replica: bool,
}

impl ThreadPorts {
    /// Creates both ends. With `starts_as_replica` the node may belong to a replica set, so Redis
    /// clients wait for the control plane's first update.
    pub fn new(shards: usize, starts_as_replica: bool) -> (Self, Vec<ReplicationPort>) {
        let shared = Arc::new(Shared {
            lease_until: AtomicU64::new(0),
            first_unconfirmed: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
            confirmed_by_replicas: Arc::default(),
            last_batch: AtomicU64::new(0),
            shards: (0..shards).map(|_| ShardFlags::default()).collect(),
            holds_clients: AtomicBool::new(starts_as_replica),
            thread_sleeps: AtomicBool::new(false),
            thread: OnceLock::new(),
        });
        let ends = |shard| {
            let (to_shard, commands) = ring(RING_SLOTS);
            let (buffers, from_shard) = ring(RING_SLOTS);
            let (back, empty_buffers) = ring(RING_SLOTS);
            let shared = shared.clone();
            (
                ShardRings { commands: to_shard, buffers: from_shard, empty_buffers: back },
                ReplicationPort {
                    shared,
                    shard,
                    starts_as_replica,
                    commands,
                    buffers,
                    empty_buffers,
                },
            )
        };
        let (rings, ports) = (0..shards).map(ends).unzip();
        (Self { shared, rings, starts_as_replica }, ports)
    }
}
