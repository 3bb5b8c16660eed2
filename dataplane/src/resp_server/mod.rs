//! The Redis server of one shard: from received bytes to replies.
//!
//! Owns its clients' connections and what they wait for, and executes the commands of other shards
//! for keys that are at home here, whichever protocol has asked. Lives on the event loop, which
//! hands it events and the shard (`Context`). A turn:
//!
//! ```text
//! bytes are parsed where they lie -> all that came executes in batches -> steps of long work
//!      -> timers -> one send a connection
//! ```
//!
//! Never lets one client's work hold up the others for longer than a step.

#![forbid(unsafe_code)]

mod backlog;
mod batch;
mod blocked;
mod blocked_across;
mod conn;
mod eviction;
mod execute;
mod export;
mod in_flight;
mod input_buffer;
mod large_value;
mod lifecycle;
mod lock_queue;
mod multi_shard;
mod node_view;
mod notices;
mod output;
mod parse;
mod pause;
mod pipelines;
mod pubsub;
mod receive;
mod relayed;
mod remote;
mod reservations;
mod route;
mod scripts;
mod slots;
mod throttle;
mod timers;
mod work;

use std::collections::VecDeque;
use std::sync::Arc;

use shards::blocking::AwaitedKeys;
use shards::command::{CommandSpec, NodeInfo, lookup};
use shards::effects::{Notice, Slow, Unsubscribed};
use shards::ids::{ClientId, ShardId};

use shards::lock_table::{LockRequest, OpId};
use shards::multi_shard::{SendAnswer, SendTask, TaskAnswer};
use shards::pause::Pause;
use shards::pubsub::Publication;
use shards::reply_queue::Seq;
use shards::script::Script;
use shards::settings::Settings;
use shards::stats::ShardStats;
use shards::store::{BlobSource, DumpChunk, DumpError};
use shards::time::{Nanos, Now};
use shards::timer_wheel::TimerWheel;

use crate::conn::{Pool, SendList, Table};
use crate::driver::ConnKey;
use crate::publish::Publisher;
use crate::shard::NewAddresses;
use crate::telemetry::{LoopStats, StageTimes};
use batch::Batch;
use blocked::BlockedClients;
pub(crate) use blocked::WaitEnd;
use conn::Conn;
use eviction::EvictionProgress;
use in_flight::CrossShard;
use node_view::Node;
pub(crate) use reservations::WaiterCounts;
use scripts::RunningScript;
use timers::Timer;

/// Longer buffers are given back to the allocator.
const LONGEST_KEPT_BUFFER: usize = 64 << 10;

/// For clients without TLS on a port for TLS.
pub(crate) const PLAIN_REFUSAL: &[u8] =
    b"-ERR This port requires TLS. Use a rediss:// URL or redis-cli --tls\r\n";

/// What a server needs to start.
pub(crate) struct Setup {
    /// Facts for INFO.
    pub(crate) facts: NodeInfo,
    /// Where settings are changed.
    pub(crate) settings: Publisher<Settings>,
    /// Where sockets go for addresses that a command adds.
    pub(crate) new_addresses: Arc<NewAddresses>,
    /// Where it counts.
    pub(crate) stats: Arc<LoopStats>,
    /// Makes long values of the shard's store.
    pub(crate) blobs: BlobSource,
    /// What all shards of the node count.
    pub(crate) shards: Vec<Arc<ShardStats>>,
    /// Which shard this is, in a node of several.
    pub(crate) shard: Option<ShardId>,
    /// Descriptors of the node for connections of all kinds.
    pub(crate) descriptors: u64,
    /// Seed of choices.
    pub(crate) seed: u64,
}

/// See the module's text.
pub(crate) struct RespServer {
    node: Node,
    stats: Arc<LoopStats>,
    blobs: BlobSource,
    conns: Table<Conn>,
    clients: usize,
    batch: Box<Batch>,
    /// Stands in for it while it is executed: moving boxes is cheaper than what is in them.
    spare_batch: Option<Box<Batch>>,
    /// CL.THROTTLE, whose memory is not the store's.
    throttle: Option<&'static CommandSpec>,
    pending_throttles: throttle::PendingThrottles,
    /// Connections with something to send.
    dirty: SendList,
    /// Connections with unread bytes that may be parsed.
    waiting: Vec<ConnKey>,
    /// Connections that have written while the journal or eviction was behind.
    awaiting_journal: Vec<ConnKey>,
    /// Connections with a long operation.
    long: VecDeque<ConnKey>,
    /// Connections whose export needs its next chunk.
    exports: Vec<ConnKey>,
    pool: Pool,
    pending_output: usize,
    paused: usize,
    wheel: TimerWheel<Timer>,
    sweeping: bool,
    eviction: EvictionProgress,
    /// Clients of the node that wait for keys of this shard.
    blocked: BlockedClients,
    /// Scripts that take more than a turn.
    scripts: VecDeque<RunningScript>,
    /// The pause that clients are known to be in (CLIENT PAUSE).
    pause: Option<Pause>,
    /// The change of slots that is under way in a sharded cache.
    slots: slots::SlotChange,
    /// The version of the node's observers that this shard has read.
    observers_version: u64,
    /// What a node of several shards needs besides, and one where a script holds locks.
    cross: Option<CrossShard>,
    descriptors: u64,
    rng: u64,
    stages: StageTimes,
    /// When parsing and executing ended in this turn.
    stage_ends: [Nanos; 2],
    /// Requests executed in this turn.
    requests: u64,
    /// Of them, those whose replies have been handed to the kernel.
    requests_sent: u64,
}

/// What the Redis servers of a node say to each other.
#[derive(Debug)]
pub enum Message {
    /// A part of an operation.
    Task(SendTask),
    /// What came of it, and what has changed.
    Answer(OpId, TaskAnswer<SendAnswer>),
    /// A client watches nothing any more.
    ForgetClient(ClientId),
    /// Asks for the next chunk of a client's dump.
    ReadDump(ConnKey, ClientId),
    /// The answer to [`Message::ReadDump`].
    DumpChunk(ConnKey, Result<DumpChunk, DumpError>),
    /// A client has abandoned its dump.
    EndDump(ClientId),
    /// The node is above `maxmemory`, and the receiver has the best keys to evict.
    Evict,
    /// The wait of a client's command has ended, unless it has been answered.
    EndWait(ConnKey, Seq, WaitEnd),
    /// A client of several homes waits for these keys.
    AwaitKeys(ConnKey, AwaitedKeys),
    /// There may be something for a client that waits so.
    OfferKeys(ConnKey),
    /// There was nothing for it, and it goes on waiting.
    DeclineKeys(ConnKey),
    /// It waits no more.
    AwaitNoMore(ConnKey),
    /// Something was said on a channel that clients there hear.
    Publish(Publication),
    /// A subscription has ended.
    Unsubscribe(Unsubscribed),
    /// A script has come to a shard for the first time.
    Learn(Arc<Script>),
    /// A script has held these slots for so long that nobody waits for them any more.
    Busy { op: OpId, slots: LockRequest, is_function: bool },
    /// Something has taken long: for the shard of its client, or for the first one's logs.
    Slow(Slow),
    /// Something for monitors or tracking clients.
    Notice(Notice),
}

impl RespServer {
    /// A server without clients, on the thread of its shard.
    pub(crate) fn new(setup: Setup, now: Now) -> Self {
        Self {
            node: Node::new(
                setup.facts,
                (setup.settings, setup.new_addresses),
                setup.stats.clone(),
                setup.shards,
            ),
            stats: setup.stats,
            blobs: setup.blobs,
            conns: Table::default(),
            clients: 0,
            batch: Box::default(),
            spare_batch: None,
            throttle: lookup(b"cl.throttle"),
            pending_throttles: throttle::PendingThrottles::default(),
            dirty: SendList::default(),
            waiting: Vec::new(),
            awaiting_journal: Vec::new(),
            long: VecDeque::new(),
            exports: Vec::new(),
            pool: Pool::new(LONGEST_KEPT_BUFFER),
            pending_output: 0,
            paused: 0,
            wheel: TimerWheel::new(now.mono.0),
            sweeping: false,
            eviction: EvictionProgress::default(),
            blocked: BlockedClients::new(now),
            scripts: VecDeque::new(),
            pause: None,
            slots: slots::SlotChange::default(),
            observers_version: 0,
            cross: setup.shard.map(|me| CrossShard::new(me, now)),
            descriptors: setup.descriptors,
            rng: setup.seed | 1,
            stages: StageTimes::default(),
            stage_ends: [now.mono; 2],
            requests: 0,
            requests_sent: 0,
        }
    }
}
