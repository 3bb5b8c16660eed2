//! What a shard needs to answer together with others: what is locked of it, what waits, and what its
//! clients are owed.
//!
//! Owns no socket. A node of one shard has none of this and pays one test a request.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap, VecDeque};

use shards::command::{BUSY, FUNCTION_BUSY};
use shards::command::{CommandSpec, OperationTimer, OwnedArgs};
use shards::fault;
use shards::ids::{ClientId, DbId, ShardId, SlotId};

use shards::lock_table::{LockRequest, OpId};
use shards::multi_shard::{
    MultiShardOp, Participant, Pipeline, ReservationId, RunningTask, ShardTask, Step, TaskAnswer,
};
use shards::reply::Reply;
use shards::reply_queue::Seq;
use shards::session::Session;
use shards::store::KeyHash;
use shards::time::{Nanos, Now};

use super::batch::Fault;
use super::blocked_across::WaitAcross;
use super::lock_queue::{LockQueue, RemoteConn, WaitingCommand};
use super::route::is_write;
use crate::driver::ConnKey;
use crate::shard::links::Mesh;
use crate::shard::message::{CommandBatch, ReplyTo};
use crate::shard::{Outstanding, Owner};

/// See the module's text.
pub(super) struct CrossShard {
    me: ShardId,
    /// What operations hold of this shard.
    pub(super) home: Participant,
    /// Single commands that wait for locks.
    pub(super) lock_queue: LockQueue,
    /// Operations that began here. Boxed, since the map moves what it holds.
    pub(super) operations: BTreeMap<u64, Box<StartedOperation>>,
    /// Emptied ones, to be used again.
    pub(super) spare_pipelines: Vec<Pipeline>,
    /// Blocking commands of our clients whose keys have several homes.
    pub(super) waits: HashMap<ConnKey, WaitAcross>,
    /// Those of them for which a home has something.
    pub(super) offers: VecDeque<ConnKey>,
    /// Reservations whose clients have been served or have gone.
    pub(super) ended_reservations: Vec<ReservationId>,
    pub(super) next_operation: u64,
    /// What operations have come to, not yet looked at.
    pub(super) steps: VecDeque<(u64, Step)>,
    /// Tasks of own operations for this shard.
    pub(super) own_tasks: VecDeque<ShardTask>,
    /// Tasks for others; they leave once no batch holds their arguments.
    pub(super) departing: Vec<(ShardId, ShardTask)>,
    /// Answers to own operations from this shard.
    pub(super) own_answers: VecDeque<(u64, TaskAnswer)>,
    /// Tasks that take many steps.
    pub(super) running: VecDeque<RunningTask>,
    /// Batches of others with requests that have not all been answered.
    pub(super) remote_batches: Vec<RemoteBatch>,
    /// Stands for clients of other shards.
    pub(super) remote_session: Session,
    /// Operations that began here and may run scripts, and when; none of them is known as busy.
    pub(super) scripts: Vec<(u64, Nanos)>,
    /// Locks of scripts that have taken too long for anybody to wait for them.
    pub(super) busy: Vec<BusyScript>,
    /// By which number a snapshot has asked for the slot that it waits for.
    pub(super) snapshot: Option<OpId>,
    /// Connections that may go on with what waits behind their replies.
    pub(super) runnable: Vec<ConnKey>,
    /// Connections that wait for a batch to come back.
    pub(super) needs_credit: Vec<ConnKey>,
    /// When a node of one shard looks next whether it can do without all this.
    pub(super) look_again: Nanos,
}

/// How often a node of one shard checks all its connections, whether it can do without this. The first
/// check comes as late, since another long script may follow soon.
pub(super) const CHECK_UNUSED_EVERY: Nanos = Nanos::SECOND;

/// Pipelines whose memory is kept: about as many as are under way at once.
const SPARE_PIPELINES: usize = 32;

impl CrossShard {
    pub(super) fn new(me: ShardId, now: Now) -> Self {
        Self {
            me,
            home: Participant::default(),
            lock_queue: LockQueue::default(),
            operations: BTreeMap::new(),
            spare_pipelines: Vec::new(),
            waits: HashMap::new(),
            offers: VecDeque::new(),
            ended_reservations: Vec::new(),
            next_operation: 1,
            steps: VecDeque::new(),
            own_tasks: VecDeque::new(),
            departing: Vec::new(),
            own_answers: VecDeque::new(),
            running: VecDeque::new(),
            remote_batches: Vec::new(),
            remote_session: Session::remote(now),
            scripts: Vec::new(),
            busy: Vec::new(),
            snapshot: None,

            runnable: Vec::new(),
            needs_credit: Vec::new(),
            look_again: now.mono.after(CHECK_UNUSED_EVERY),
        }
    }

    /// Whether there is work that does not wait for others.
    pub(super) fn is_busy(&self) -> bool {
        !self.running.is_empty() || !self.runnable.is_empty() || !self.ended_reservations.is_empty()
    }

    /// Whether nothing is locked, waits, or is under way.
    pub(super) fn is_unused(&self) -> bool {
        let noted = self.snapshot.is_some() || !self.scripts.is_empty() || !self.busy.is_empty();
        !noted && self.outstanding(Outstanding::default()) == Outstanding::default()
    }

    /// Sends batches home all of whose commands have been answered.
    pub(super) fn return_batches(&mut self, mesh: &mut Mesh) {
        let is_done =
            |remote: &mut RemoteBatch| remote.batch.ends.len() == remote.batch.headers.len();
        for RemoteBatch { from, mut batch, reply } in self.remote_batches.extract_if(.., is_done) {
            batch.replies = reply.bytes;
            let lend = |(at, blob)| (at, mesh.export(blob));
            batch.lent.extend(reply.blobs.into_iter().map(lend));
            mesh.give_back(from, batch);
        }
    }

    /// A pipeline without requests.
    pub(super) fn new_pipeline(&mut self) -> Pipeline {
        self.spare_pipelines.pop().unwrap_or_default()
    }

    /// A pipeline is done with: the next one uses its memory.
    pub(super) fn keep_pipeline(&mut self, mut pipeline: Pipeline) {
        if self.spare_pipelines.len() < SPARE_PIPELINES {
            pipeline.clear();
            self.spare_pipelines.push(pipeline);
        }
    }

    /// What is under way, beside what the server itself has.
    pub(super) fn outstanding(&self, own: Outstanding) -> Outstanding {
        let (granted, in_line) = self.home.counts();
        Outstanding {
            operations: self.operations.len()
                + self.steps.len()
                + self.own_tasks.len()
                + self.departing.len()
                + self.own_answers.len()
                + self.waits.len()
                + self.offers.len(),
            running: self.running.len(),
            locks: granted + in_line,
            waiting: self.lock_queue.len(),
            remote_batches: self.remote_batches.len(),
            busy: own.busy + self.runnable.len() + self.needs_credit.len(),

            ..own
        }
    }

    /// Whether a script that is busy holds a slot.
    pub(super) fn is_busy_with(&self, slot: SlotId) -> bool {
        is_busy_with(&self.busy, slot)
    }

    /// A command waits until its slots are free.
    pub(super) fn wait(&mut self, client: RemoteConn, waiting: WaitingCommand) {
        let op = self.next_op();
        self.lock_queue.wait(&mut self.home, op, client, waiting);
    }

    /// The number of an operation, or of a command that asks for its slots like one.
    pub(super) fn next_op(&mut self) -> OpId {
        let op = OpId { shard: self.me, number: self.next_operation };
        self.next_operation += 1;
        op
    }
}

/// Whether one of these locks has a slot.
pub(super) fn is_busy_with(busy: &[BusyScript], slot: SlotId) -> bool {
    busy.iter().any(|script| script.slots.contains(slot))
}

/// The BUSY error, which names the command that kills the busy script.
pub(super) fn busy_error(busy: &[BusyScript]) -> &'static str {
    if busy.iter().any(|script| script.is_function) { FUNCTION_BUSY } else { BUSY }
}

/// A script that has held its locks for longer than `busy-reply-threshold`.
pub(super) struct BusyScript {
    pub(super) op: OpId,
    pub(super) slots: LockRequest,
    pub(super) is_function: bool,
}

/// An operation that began here.
pub(super) struct StartedOperation {
    pub(super) operation: MultiShardOp,
    pub(super) client: ClientId,
    pub(super) conn: ConnKey,
    /// Whether its client wants no reply (CLIENT REPLY).
    pub(super) silent: bool,
    /// What it counts as.
    pub(super) specs: Vec<&'static CommandSpec>,
    /// Keys that are watched once it is done.
    pub(super) watch: Vec<(DbId, Box<[u8]>)>,
    /// Takes its time, where it is a command of its own.
    pub(super) timer: Option<OperationTimer>,
}

/// A batch of another shard, and the replies so far.
pub(super) struct RemoteBatch {
    pub(super) from: ShardId,
    pub(super) batch: Box<CommandBatch>,
    pub(super) reply: Reply,
}

/// Requests of a connection that may wait for locks before all others wait behind them. Those
/// that have left meanwhile come on top: what its batches take.
const MAX_DEFERRED: i32 = 64;

/// Replies that a connection is owed by other shards.
///
/// Reads may be under way at several homes at once. A write waits until nothing is under way
/// elsewhere, and while one is under way everything for other homes waits, so that who sees
/// a client's later write sees its earlier ones too. Everything waits while too many wait for
/// locks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InFlight {
    count: u32,
    writes: u32,
    /// Of them, known to wait for a lock, here or elsewhere; below 0 while a reply has overtaken
    /// the batch that says so.
    late: i32,
    at: u16,
    mixed: bool,
}

impl InFlight {
    pub(super) fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Whether a command for `home` may go now.
    pub(super) fn may_send(self, home: ShardId, write: bool) -> bool {
        let all_there = !self.mixed && self.at == home.0;
        let few = self.late < MAX_DEFERRED;
        let free = self.count == 0 || few && (all_there || !write && self.writes == 0);
        free || fault::is_active("order_ignored")
    }

    /// One has gone.
    pub(super) fn sent(&mut self, home: ShardId, write: bool) {
        if self.count == 0 {
            (self.at, self.mixed) = (home.0, false);
        }
        self.mixed |= self.at != home.0;
        self.count += 1;
        self.writes += u32::from(write);
    }

    /// One of those that have gone waits for a lock.
    pub(super) fn deferred(&mut self) {
        self.late += 1;
    }

    /// One that waited for a lock is about to come back.
    pub(super) fn deferred_done(&mut self) {
        self.late -= 1;
    }

    /// Whether any are known to wait for a lock.
    pub(super) fn has_deferred(self) -> bool {
        self.late > 0
    }

    /// One has come back.
    pub(super) fn completed(&mut self, write: bool) {
        self.count -= 1;
        self.writes -= u32::from(write);
    }
}

/// A request that waits its turn behind its connection's earlier ones.
pub(super) enum QueuedRequest {
    Request { spec: Option<&'static CommandSpec>, args: OwnedArgs, first: Option<KeyHash> },
    Fault(Fault),
}

/// The hole that a parked or foreign request leaves.
pub(super) fn reply_to(conn: ConnKey, seq: Seq, spec: &CommandSpec, silent: bool) -> ReplyTo {
    let write = is_write(spec);
    ReplyTo { conn, asker: Owner::Resp, seq, write, silent }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_keep_their_order_and_reads_overlap() {
        let (a, b) = (ShardId(1), ShardId(2));
        let mut in_flight = InFlight::default();
        assert!(in_flight.may_send(a, true) && in_flight.may_send(b, false));
        in_flight.sent(a, false);
        assert!(in_flight.may_send(b, false), "reads overlap");
        assert!(!in_flight.may_send(b, true), "a write waits for reads elsewhere");
        assert!(in_flight.may_send(a, true), "one home keeps the order itself");
        in_flight.sent(a, true);
        assert!(!in_flight.may_send(b, false), "after a write, others wait");
        assert!(in_flight.may_send(a, false));
        in_flight.completed(false);
        in_flight.completed(true);
        assert!(in_flight.is_empty() && in_flight.may_send(b, true));
        in_flight.sent(a, false);
        in_flight.sent(b, false);
        assert!(!in_flight.may_send(a, true) && !in_flight.may_send(b, true), "under way at both");
        assert!(in_flight.may_send(a, false));
    }

    #[test]
    fn a_node_of_one_shard_can_do_without_once_nothing_waits() {
        let now = Now { mono: Nanos(0), wall_us: 0 };
        let mut cross = CrossShard::new(ShardId(0), now);
        assert!(cross.is_unused());
        let op = cross.next_op();
        assert!(cross.is_unused(), "a number is no work");
        cross.home.seize(op, LockRequest::All);
        assert!(!cross.is_unused(), "a script holds locks");
        cross.home.release(op);
        assert!(cross.is_unused());
        cross.snapshot = Some(op);
        assert!(!cross.is_unused());
    }

    #[test]
    fn few_wait_for_locks() {
        let (a, b) = (ShardId(1), ShardId(2));
        let mut in_flight = InFlight::default();
        for _ in 0..MAX_DEFERRED {
            assert!(in_flight.may_send(a, false) && in_flight.may_send(b, false));
            in_flight.sent(a, false);
            in_flight.deferred();
        }
        assert!(
            !in_flight.may_send(a, false) && !in_flight.may_send(b, false),
            "enough of them wait"
        );
        in_flight.deferred_done();
        in_flight.completed(false);
        assert!(in_flight.may_send(a, false) && in_flight.may_send(b, false));
    }
}
