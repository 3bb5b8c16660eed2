//! The Redis server of one shard: from received bytes to replies.
//!
//! It owns the shard's client connections, and executes commands that other shards forward for
//! local keys, from any protocol. The event loop passes it events and the shard (`Context`). One
//! turn:
//!
//! ```text
//! parse in place -> execute in batches -> step incremental work -> timers
//!      -> one send per connection
//! ```
//!
//! No client's work delays the others for longer than one step.

#![forbid(unsafe_code)]

mod backup;
mod blocking;
mod budget_hold;
mod client_budget;
mod client_table;
mod conn;
mod cross_shard;
mod drain;
mod execute;
mod input;
mod lifecycle;
mod lock_timer;
mod migration;
mod output;
mod overflow_clients;
mod rebalance;
mod relayed;
mod replica;
mod slow_subscribers;
mod socketless;
mod timers;
mod work;

use std::collections::VecDeque;
use std::sync::Arc;

use driver::conn::{Pool, SendList};
use driver::telemetry::{LoopStats, StageTimes};
use driver::{ConnKey, Socket};
use shards::blocking::AwaitedKeys;
use shards::command::NodeInfo;
use shards::effects::{Notice, Slow, Unsubscribed};
use shards::ids::{ClientId, ShardId};
use shards::multi_shard::{SendTask, SendTaskReply, TaskReply};
use shards::pubsub::Publication;
use shards::reply_queue::Seq;
use shards::reply_transit::TransitCharge;
use shards::script::Script;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use shards::timer_wheel::TimerWheel;
use store::lock_table::{LockRequest, OpId};
use store::pause::Pause;
use store::stats::ShardStats;
use store::{BlobSource, DumpChunk, DumpError};

use crate::publish::Publisher;
use crate::shard::{NewAddresses, ShardClock};
pub(crate) use backup::BackupSockets;
pub(crate) use blocking::awaited_filter::AwaitedFilter;
use blocking::blocked::BlockedClients;
pub(crate) use blocking::blocked::WaitEnd;
pub(crate) use blocking::guard::GuardObserver;
pub(crate) use blocking::reservations::ReservationProgress;
pub(crate) use budget_hold::NodeHolds;
pub(crate) use client_budget::{ClientBudget, ProxiedMemory, PublishedUsage};
use client_table::ClientTable;
use cross_shard::groups::GroupMessage;
use cross_shard::in_flight::CrossShard;
pub(crate) use cross_shard::long_scripts::LongScripts;
use execute::batch::Batch;
use execute::eviction::EvictionProgress;
use execute::node_view::Node;
use execute::prefetch::Prefetcher;
use execute::scripts::RunningScript;
use lock_timer::LockTimer;
use migration::Migrations;
pub(crate) use migration::MovedClient;
use output::export::ExportQueue;
use output::replies::Replies;
pub(crate) use overflow_clients::admits_forwarded_client;
use rebalance::{Moved, Rebalance};
pub(crate) use slow_subscribers::SlowTopics;
pub(crate) use socketless::SocketlessEvent;
use timers::Timer;

/// Maximum size of a buffer that is kept for reuse. Larger ones are freed.
const MAX_RETAINED_BUFFER_BYTES: usize = 64 << 10;

/// The dependencies of a [`RespServer`].
pub(crate) struct Setup {
    /// Static node information for INFO.
    pub(crate) node_info: NodeInfo,
    /// Publishes changes made by CONFIG SET.
    pub(crate) settings: Publisher<Settings>,
    /// Receives the listening sockets that `CONFIG SET bind` opens.
    pub(crate) new_addresses: Arc<NewAddresses>,
    /// Counters of this shard's event loop.
    pub(crate) stats: Arc<LoopStats>,
    /// Gets the clock readings of timed commands.
    pub(crate) clock: Arc<ShardClock>,
    /// Allocates large values for the shard's store.
    pub(crate) blobs: BlobSource,
    /// Statistics of all shards of the node.
    pub(crate) shards: Vec<Arc<ShardStats>>,
    /// This shard's ID, or `None` on a single-shard node.
    pub(crate) shard: Option<ShardId>,
    /// The node's file descriptor budget for connections of all protocols.
    pub(crate) descriptors: u64,
    /// Seed of the random number generator.
    pub(crate) seed: u64,
}

/// The Redis protocol server of one shard.
pub(crate) struct RespServer {
    node: Node,
    stats: Arc<LoopStats>,
    blobs: BlobSource,
    conns: ClientTable,
    socketless: socketless::Socketless,
    clients: usize,
    /// The clients that have connected without room. Some may have left.
    overflow_clients: Vec<ConnKey>,
    batch: Box<Batch>,
    /// A second request batch that takes the place of `batch` while that one executes. Swapping
    /// boxes is cheaper than moving their contents.
    spare_batch: Option<Box<Batch>>,
    prefetcher: Prefetcher,
    pending_throttles: execute::throttle::PendingThrottles,
    /// Connections with something to send.
    dirty: SendList,
    /// Connections with unread bytes that may be parsed.
    waiting: Vec<ConnKey>,
    /// Connections that are paused because they wrote while the journal's disk writes or eviction
    /// were lagging.
    awaiting_journal: Vec<ConnKey>,
    /// Held clients whose queued requests have no room. They end after the current batch.
    overfull: Vec<ConnKey>,
    /// Connections with a long command that runs in steps over several event loop iterations.
    long: VecDeque<ConnKey>,
    export_queue: ExportQueue,
    pool: Pool,
    pending_output: usize,
    client_budget: ClientBudget,
    budget_hold: budget_hold::BudgetHold,
    paused: usize,
    wheel: TimerWheel<Timer>,
    /// When blocked commands are next retried even if their keys have not changed.
    next_retry: Option<shards::time::Nanos>,
    sweeping: bool,
    eviction: EvictionProgress,
    /// Clients of the node that wait for keys of this shard.
    blocked: BlockedClients,
    /// Suspended scripts that need more than one event loop iteration.
    scripts: VecDeque<RunningScript>,
    /// The last CLIENT PAUSE that this shard has observed.
    pause: Option<Pause>,
    /// This shard's progress in applying a change of the hash slots that the node serves, in a
    /// cache with several primaries.
    slots: execute::slots::SlotChange,
    /// The last version of the node's MONITOR and client-tracking registrations that this shard has
    /// read.
    observers_version: u64,
    /// Cross-shard state. A single-shard node has it only while needed, as for a long script.
    cross: Option<CrossShard>,
    primary: replica::link::Primary,
    migrations: Migrations,
    rebalance: Rebalance,
    drain: drain::ServerDrain,
    lock_timer: LockTimer,
    descriptors: u64,
    rng: Rng,
    stages: StageTimes,
    /// The times at which the parsing stage and the execution stage of this event loop iteration
    /// ended.
    stage_ends: [Nanos; 2],
    /// Requests executed in this event loop iteration.
    requests: u64,
    /// How many of the requests executed in this event loop iteration have had their replies
    /// flushed.
    requests_sent: u64,
}

/// A message between the Redis servers of two shards.
#[derive(Debug)]
pub enum Message {
    /// A step of a group of one-step operations.
    Group(GroupMessage),
    /// The receiver's part of a multi-shard operation.
    Task(SendTask),
    /// The result of one shard's part of a multi-shard operation, with the changes to record in the
    /// write-ahead log.
    TaskReply(OpId, TaskReply<SendTaskReply>),
    /// Makes the receiving shard drop a client's WATCHed keys.
    ForgetClient(ClientId),
    /// Requests the next chunk of the receiver's keys for a client's RDB export (SYNC or
    /// CL.EXPORT).
    ReadDump(ConnKey, ClientId),
    /// The reply to [`Message::ReadDump`]: the next chunk of the dump, or an error.
    DumpChunk(ConnKey, Result<DumpChunk, DumpError>),
    /// A client has abandoned its RDB export, so the receiver stops dumping its keys.
    EndDump(ClientId),
    /// Asks the receiving shard to evict keys, because the node is above `maxmemory` and that shard
    /// has the best candidates.
    Evict,
    /// Closes a client of the receiver, whose reply the sender has discarded because of
    /// `maxmemory-clients`.
    EvictClient(ConnKey),
    /// Follows the long replies of a client's commands that had to wait, and carries their charge.
    RepliesSent(ConnKey, TransitCharge),
    /// Unblocks a blocked command, unless it already has a reply.
    EndWait(ConnKey, Seq, WaitEnd),
    /// Adds a multi-shard blocking command to the wait queues of these keys.
    AwaitKeys(ConnKey, AwaitedKeys),
    /// Notifies a client that is blocked on keys of several shards that one of those keys may have
    /// data.
    OfferKeys(ConnKey),
    /// A blocked client that was notified with [`Message::OfferKeys`] found no data, and stays
    /// blocked.
    DeclineKeys(ConnKey),
    /// Removes the client from the receiver's wait queues.
    CancelAwait(ConnKey),
    /// A Pub/Sub message for subscribers on the receiving shard.
    Publish(Publication),
    /// Tells a shard that has a Pub/Sub subscription registered to remove it, because the client
    /// has unsubscribed or disconnected.
    Unsubscribe(Unsubscribed),
    /// Adds a newly loaded script to the receiver's script cache.
    Learn(Arc<Script>),
    /// A script has exceeded `busy-reply-threshold`, so commands for its slots get BUSY.
    Busy { op: OpId, slots: LockRequest, is_function: bool },
    /// A SLOWLOG entry. It goes first to the client's shard, which adds the client's details, and
    /// then to shard 0, which keeps the log.
    Slow(Slow),
    /// A MONITOR line or a client-tracking event.
    Notice(Notice),
    /// A connection that the receiver serves from now on.
    Client(Socket, Box<MovedClient>),
    /// State that the receiver takes over when keys are rebalanced between shards.
    Moved(Box<Moved>),
}

/// A generator of non-cryptographic random numbers.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.0 ^ self.0 >> 32
    }
}

impl Message {
    /// Size of the requests or replies that the message carries as the part of a group.
    pub(crate) fn part_bytes(&self) -> usize {
        match self {
            Self::Group(GroupMessage::Returned(it) | GroupMessage::Run(it)) => {
                it.transferred_bytes()
            }
            _ => 0,
        }
    }
}

impl RespServer {
    #[inline]
    fn replies(&mut self) -> Replies<'_> {
        let Self { conns, pool, dirty, waiting, cross, slots, .. } = self;
        Replies { conns, pool, dirty, waiting, cross, slots }
    }

    /// Creates a server without clients. Must be called on the shard's thread.
    pub(crate) fn new(setup: Setup, now: Now) -> Self {
        Self {
            node: Node::new(
                setup.node_info,
                (setup.settings, setup.new_addresses),
                setup.stats.clone(),
                setup.clock,
                setup.shards,
            ),
            stats: setup.stats,
            blobs: setup.blobs,
            conns: ClientTable::default(),
            socketless: socketless::Socketless::default(),
            clients: 0,
            overflow_clients: Vec::new(),
            batch: Box::default(),
            spare_batch: None,
            prefetcher: Prefetcher::new(),
            pending_throttles: execute::throttle::PendingThrottles::default(),
            dirty: SendList::default(),
            waiting: Vec::new(),
            awaiting_journal: Vec::new(),
            overfull: Vec::new(),
            long: VecDeque::new(),
            export_queue: ExportQueue::default(),
            pool: Pool::new(MAX_RETAINED_BUFFER_BYTES),
            pending_output: 0,
            client_budget: ClientBudget::default(),
            budget_hold: budget_hold::BudgetHold::default(),
            paused: 0,
            wheel: TimerWheel::new(now.mono.0),
            next_retry: None,
            sweeping: false,
            eviction: EvictionProgress::default(),
            blocked: BlockedClients::new(now),
            scripts: VecDeque::new(),
            pause: None,
            slots: execute::slots::SlotChange::default(),
            observers_version: 0,
            cross: setup.shard.map(|me| CrossShard::new(me, now)),
            primary: replica::link::Primary::default(),
            migrations: Migrations::default(),
            rebalance: Rebalance::default(),
            drain: drain::ServerDrain::default(),
            lock_timer: LockTimer::default(),
            descriptors: setup.descriptors,
            rng: Rng(setup.seed | 1),
            stages: StageTimes::default(),
            stage_ends: [now.mono; 2],
            requests: 0,
            requests_sent: 0,
        }
    }
}
