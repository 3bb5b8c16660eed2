//! The ring buffers and atomic flags through which the shards and the replication thread
//! communicate.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock};

use driver::Waker;
use replication::standby::LocalCatalog;
use replication::{
    ConfirmedPositions, FailoverRequest, ReadGate, ResyncChunk, SlotPlan, Topology, Upstream,
};
use shards::change_table::ChangeTable;
use shards::link::MemberId;
use shards::replica_map::Epoch;
use shards::room::PendingBytes;
use shards::slot_routing::ClusterTopology;
use shards::stripes::StripeSet;
use store::journal::{Position, Recorder};
use store::{DumpChunk, DumpError};

use super::BatchIndex;
use super::stream::KEPT_BUFFER_BYTES;
use crate::channel::ring::{Receiver, Sender, ring};
use crate::shard::KeyShardPin;

/// Capacity of the rings between a shard and the replication thread: commands in one direction,
/// stream buffers in the other.
const RING_SLOTS: usize = 64;
/// Growth of a stream buffer from which its copy counts as used memory. A ring of shorter ones holds 1 MiB.
const MERGE_STEP_BYTES: usize = (1 << 20) / RING_SLOTS;

/// A shard's replication mode, which determines who may change its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The cache is not replicated.
    Standalone,
    /// The shard is part of a primary: clients change the store. Their writes go to the replication
    /// thread in batches, and replies are held until replication allows them.
    Primary,
    /// The shard is stepping down as primary: clients are disconnected, and their commands in
    /// progress are finished and replicated.
    Fencing,
    /// The shard is a replica: only the replication thread changes the store.
    Replica,
    /// The shard is part of the primary of a standby cluster, or of a sealed source: only the
    /// replication thread changes the store, but clients read, and the changes go to the replicas.
    Standby,
}

impl Mode {
    /// Whether the shard is part of a primary that serves clients.
    pub(crate) fn is_primary(self) -> bool {
        matches!(self, Self::Primary | Self::Standby)
    }
}

/// Where Redis clients are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Clients are served on this node.
    Local,
    /// Clients are relayed to this node, which is the primary in this epoch (failover term).
    Remote(MemberId, Epoch),
    /// There is no primary yet, so new clients wait.
    Wait,
    /// Clients are redirected to the primaries of a sharded cache.
    Redirect,
}

impl Route {
    /// Whether this node parses the requests of new Redis clients itself, instead of relaying the
    /// clients or making them wait.
    pub(crate) fn is_here(self) -> bool {
        matches!(self, Self::Local | Self::Redirect)
    }
}

/// Tells the shards of a sharded cache which hash slots to serve, hold back or discard, and the
/// cluster topology for redirecting clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotDirective {
    /// The directive's version, incremented whenever the handling of hash slots or the routing of
    /// clients changes.
    pub(crate) generation: u64,
    pub(crate) plan: SlotPlan,
    /// The hash slots for which new commands are executed.
    pub(crate) admitted: StripeSet,
    /// Hash slots for which new commands wait: those that a slot migration holds back, and those
    /// that not all shards serve yet.
    pub(crate) held: StripeSet,
    pub(crate) topology: Arc<ClusterTopology>,
}

/// The replication mode and client routing that the replication thread tells a shard to adopt. It
/// is resent periodically, to check that the shard is alive.
#[derive(Clone, Debug)]
pub(crate) struct Directive {
    pub(crate) generation: u64,
    pub(crate) mode: Mode,
    pub(crate) route: Route,
    /// Whether the former primary has drained its clients, if `route` has changed. Their last replies
    /// may still be on their way to this node's relay.
    pub(crate) is_planned: bool,
    /// The replication stream position of the node's last batch of writes. On a replica, the shard
    /// has already been sent its part of all batches up to this position.
    pub(crate) end: Position,
    pub(crate) topology: Option<Arc<Topology>>,
    pub(crate) slots: Option<SlotDirective>,
    /// The current primary and the read lease, which a node that is not a primary needs to serve
    /// Redis clients itself. `None` on a primary.
    pub(crate) upstream: Option<(Arc<Upstream>, Arc<ReadGate>)>,
}

/// A command from the replication thread to a shard.
#[derive(Debug)]
pub(crate) enum Command {
    Direct(Box<Directive>),
    /// Applies the writes for this shard's keys from one or more batches that the primary has
    /// replicated.
    Apply(BatchIndex),
    /// Like `Apply`, for batches with the keys of a full resync.
    Load(BatchIndex),
    /// Like `Apply`, in [`Mode::Standby`]. With several key shards, it counts down the shards that
    /// have yet to receive their share, since all must apply it at the same place among the reads.
    ApplyAsStandby(BatchIndex, Option<Arc<AtomicUsize>>),
    /// Imports this shard's share of the keys of hash slots that are migrating to this node.
    Import(Vec<u8>),
    /// Deliver Pub/Sub messages that were published on another node.
    Publish(Arc<Vec<u8>>),
    /// Starts a scan, with this ID, that sends all keys of these hash slots to another node. `None`
    /// stops the scan.
    Walk(Option<(u64, StripeSet)>),
    /// Starts the dump with this number for a backup. `None` stops the dump.
    Dump(Option<u64>),
    /// Asks for the entries of the catalog that a standby does not copy.
    ReadCatalog(Arc<OnceLock<LocalCatalog>>),
}

/// A replication command in transit to a shard. Until it is executed, keys are not redistributed
/// among the shards.
#[derive(Debug)]
pub(crate) struct PinnedCommand {
    pub(crate) command: Command,
    /// Keeps keys from being redistributed among the shards, from when the command is sent until
    /// all shards have executed it.
    pub(crate) _pin: Option<Arc<KeyShardPin>>,
}

/// A shard's output for the replication thread: batches of writes to replicate, or one chunk of
/// keys for a full resync, slot migration or backup.
#[derive(Debug, Default)]
pub(crate) struct StreamBuffer {
    /// The batches of writes, each encoded as its length followed by its records.
    pub(crate) bytes: Vec<u8>,
    /// For each batch of writes, its position in the replication stream and its end offset in
    /// `bytes`.
    pub(crate) marks: Vec<(Position, usize)>,
    /// For each mark, the number of shards that each send a fragment of its batch.
    pub(crate) fragments: Vec<u16>,
    /// A chunk of keys for a full resync, slot migration or backup, with the replication stream
    /// position at which it was read.
    pub(crate) chunk: Option<(Position, ResyncChunk)>,
    /// A chunk of a backup, with the number of its dump.
    pub(crate) dump: Option<(u64, Result<DumpChunk, DumpError>)>,
    /// PUBLISH messages for the other nodes.
    pub(crate) published: Vec<u8>,
    /// The room for the copy of `bytes` that the replication thread makes when it merges them.
    pub(crate) merge_copy: PendingBytes,
}

impl StreamBuffer {
    /// Whether a batch of `bytes` enters the stream without a copy, if it has a buffer of its own.
    pub(crate) fn is_long_batch(bytes: usize) -> bool {
        bytes > KEPT_BUFFER_BYTES
    }

    /// Whether `bytes` are one long batch, which the stream takes over as it is.
    pub(super) fn is_whole_block(&self) -> bool {
        Self::is_long_batch(self.bytes.len()) && self.fragments == [1]
    }

    /// Copies the batch that `recorder` has just ended.
    pub(crate) fn push_batch(&mut self, position: Position, recorder: &mut Recorder) {
        self.bytes.reserve(recorder.last_batch_bytes());
        recorder.last_batch(&mut |piece| self.bytes.extend_from_slice(piece));
        self.marks.push((position, self.bytes.len()));
        self.fragments.push(recorder.last_fragments());

        if self.bytes.len() >= self.merge_copy.bytes() + MERGE_STEP_BYTES && !self.is_whole_block()
        {
            self.merge_copy.grow_to(self.bytes.len());
        }
        recorder.release_replica_copies();
    }
}

/// Atomic state shared by one shard and the replication thread.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ShardFlags {
    /// The version of the last replication mode and routing update that the shard has read from the
    /// replication thread.
    pub(crate) seen: AtomicU64,
    /// The version of the last update from the replication thread whose mode (primary, replica or
    /// other) the shard has fully entered.
    pub(crate) settled: AtomicU64,
    /// The shard's key count when it completed its last change of replication mode.
    pub(crate) keys: AtomicU64,
    /// Whether the shard had a hash with expiring fields when it completed its last change of
    /// replication mode.
    pub(crate) fields_expire: AtomicBool,
    /// Flow-control credit: the number of chunks of keys that the shard may still send for a full
    /// resync, slot migration or backup.
    pub(crate) chunk_credit: AtomicU32,
    /// Whether it is the shard's turn to send its keys for a backup.
    pub(crate) has_dump_turn: AtomicBool,
    /// Whether the shard is sleeping while it holds replies or reads that wait for replication.
    pub(crate) awaits_gate: AtomicBool,
    /// The size of all replicated writes that the shard has applied.
    pub(crate) applied_bytes: AtomicU64,
    /// Whether the shard failed to apply a batch of replicated writes.
    pub(crate) has_failed: AtomicBool,
    pub(crate) has_ended: AtomicBool,
    /// The version of the last change to the hash slots to serve ([`SlotDirective`]) that the shard
    /// has applied.
    pub(crate) slots_settled: AtomicU64,
    /// Whether the shard has deleted all keys of the hash slots that it was told to discard.
    pub(crate) is_clean: AtomicBool,
    /// Whether imported keys did not fit into `maxmemory`.
    pub(crate) import_is_full: AtomicBool,
    /// Whether the shard failed to apply imported records.
    pub(crate) import_has_failed: AtomicBool,
    pub(crate) used_bytes: AtomicU64,
    pub(crate) has_dumps: AtomicBool,
    /// Whether the shard has drained its clients since [`Shared::drains_clients`] was set.
    pub(crate) has_drained_clients: AtomicBool,
    /// When the shard's oldest running script began, on the clock of leases; 0 if it has none.
    pub(crate) script_since: AtomicU64,
}

/// State shared by all shards and the replication thread.
#[derive(Debug)]
pub(crate) struct Shared {
    /// When the primary's lease ends, on a clock that keeps running during suspend. Replies to
    /// clients may be sent only before then.
    pub(crate) lease_until: AtomicU64,
    /// The position of the first batch of writes that replicas have not confirmed. Replies that
    /// depend on it or on later batches are held back.
    pub(crate) first_unconfirmed: AtomicU64,
    /// Whether the replicas, or the target of a slot migration, lag so far behind that clients
    /// which write must pause.
    pub(crate) is_behind: AtomicBool,
    /// Whether commands that only remove data are exempt from that pause.
    pub(crate) admits_removals: AtomicBool,
    /// Whether the primary is about to hand over, or to change its role in a pair of regions, and
    /// waits until the shards have drained their clients.
    pub(crate) drains_clients: AtomicBool,
    /// The clients that were closed with commands in doubt since the latest such drain began.
    pub(crate) unanswered_clients: AtomicU64,
    pub(crate) confirmed_by_replicas: Arc<ConfirmedPositions>,
    pub(crate) changes: ChangeTable,
    pub(crate) failover: Arc<FailoverRequest>,
    /// Set when a fault makes this primary resign, until the replication thread has noticed.
    pub(super) resigns: AtomicBool,
    /// Whether a shard has accepted a write whose write-ahead log record type nodes of older
    /// releases cannot read.
    pub(crate) has_new_records: Arc<AtomicBool>,
    /// Whether this primary of a standby has had an incomplete copy for some time.
    pub(crate) has_partial_copy: AtomicBool,
    /// Whether a client that this node relays has ever sent READONLY.
    pub(crate) has_readonly_clients: AtomicBool,
    /// On a node without a write-ahead log, the replication stream position of the latest batch of
    /// writes, from which new batches are numbered.
    pub(crate) last_batch: AtomicU64,
    pub(crate) shards: Box<[ShardFlags]>,
    /// Whether new Redis clients must wait because there is no primary yet ([`Route::Wait`]).
    pub(super) holds_clients: AtomicBool,
    pub(super) thread_sleeps: AtomicBool,
    /// Whether the replication thread leaves new batches in the rings for a moment.
    pub(super) thread_gathers: AtomicBool,
    pub(super) thread: OnceLock<Waker>,
}

impl Shared {
    /// Wakes the replication thread if it is sleeping. Call this after writing to its ring or flag.
    pub(crate) fn notify_thread(&self) {
        // Either the thread sees the write before it sleeps, or this sees that it sleeps.
        fence(Ordering::SeqCst);
        if self.thread_sleeps.load(Ordering::Relaxed)
            && self.thread_sleeps.swap(false, Ordering::Relaxed)
        {
            self.wake_thread();
        }
    }

    /// Makes the replication thread take the batches that it is gathering, because a ring is full.
    pub(crate) fn end_gathering(&self) {
        if self.thread_gathers.swap(false, Ordering::Relaxed) {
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
    /// Whether the shard must wait for the replication thread to assign its mode before it serves
    /// or changes keys.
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

/// The replication thread's end of the rings to one shard.
pub(super) struct ShardRings {
    pub(super) commands: Sender<PinnedCommand>,
    pub(super) buffers: Receiver<StreamBuffer>,
    pub(super) empty_buffers: Sender<StreamBuffer>,
}

/// The replication thread's end of the rings to all shards.
pub struct ThreadPorts {
    pub(super) shared: Arc<Shared>,
    pub(super) rings: Vec<ShardRings>,
    pub(super) starts_as_replica: bool,
}

impl ThreadPorts {
    /// Creates the replication thread's end of the channels, and one end per shard.
    /// `starts_as_replica` says that the node may be part of a replicated cache, so Redis clients
    /// wait for the control plane's first update.
    pub fn new(shards: usize, starts_as_replica: bool) -> (Self, Vec<ReplicationPort>) {
        let shared = Arc::new(Shared {
            lease_until: AtomicU64::new(0),
            first_unconfirmed: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
            admits_removals: AtomicBool::new(false),
            drains_clients: AtomicBool::new(false),
            unanswered_clients: AtomicU64::new(0),
            confirmed_by_replicas: Arc::default(),
            changes: ChangeTable::default(),
            failover: Arc::default(),
            resigns: AtomicBool::new(false),
            has_new_records: Arc::default(),
            has_partial_copy: AtomicBool::new(false),
            has_readonly_clients: AtomicBool::new(false),
            last_batch: AtomicU64::new(0),
            shards: (0..shards).map(|_| ShardFlags::default()).collect(),
            holds_clients: AtomicBool::new(starts_as_replica),
            thread_sleeps: AtomicBool::new(false),
            thread_gathers: AtomicBool::new(false),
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

#[cfg(test)]
mod tests {
    use shards::ids::{DbId, ShardId, SlotId};
    use store::journal::Record;

    use super::*;

    fn push(buffer: &mut StreamBuffer, bytes: usize, fragments: u16) {
        let mut recorder = Recorder::new(ShardId(0));
        recorder.record(&Record::Removed {
            db: DbId(0),
            slot: SlotId::FIRST,
            key: &vec![0; bytes],
        });
        recorder.end_fragment(Position(1), fragments);

        buffer.push_batch(Position(1), &mut recorder);
    }

    #[test]
    fn a_buffer_keeps_room_for_its_merge_unless_it_is_one_long_batch() {
        let mut buffer = StreamBuffer::default();
        push(&mut buffer, KEPT_BUFFER_BYTES, 1);
        assert_eq!(buffer.merge_copy.bytes(), 0);

        push(&mut buffer, 10, 1);
        assert_eq!(buffer.merge_copy.bytes(), buffer.bytes.len());

        let mut buffer = StreamBuffer::default();
        push(&mut buffer, KEPT_BUFFER_BYTES, 2);
        assert_eq!(buffer.merge_copy.bytes(), buffer.bytes.len());
    }
}
