//! A shard's state for cross-shard work: locks, queued commands and pending replies.
//!
//! A single-shard node normally has none of it, and pays one branch per request.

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

/// The locks, operations and queues through which a shard cooperates with other shards.
pub(super) struct CrossShard {
    me: ShardId,
    /// The locks that operations hold on this shard.
    pub(super) home: Participant,
    /// Single commands that wait for locks.
    pub(super) lock_queue: LockQueue,
    /// Operations that this shard coordinates. Boxed, since the map moves its values.
    pub(super) operations: BTreeMap<u64, Box<StartedOperation>>,
    /// Empty pipelines, kept for reuse.
    pub(super) spare_pipelines: Vec<Pipeline>,
    /// Blocked commands of local clients whose keys belong to several shards.
    pub(super) waits: HashMap<ConnKey, WaitAcross>,
    /// Clients in `waits` that have received an offer and need a retry.
    pub(super) offers: VecDeque<ConnKey>,
    /// Reservations whose clients have been served or have gone.
    pub(super) ended_reservations: Vec<ReservationId>,
    pub(super) next_operation: u64,
    /// Unprocessed steps of the operations, by operation number.
    pub(super) steps: VecDeque<(u64, Step)>,
    /// Tasks of local operations that run on this shard.
    pub(super) own_tasks: VecDeque<ShardTask>,
    /// Tasks for other shards. They are sent once no batch references their arguments.
    pub(super) departing: Vec<(ShardId, ShardTask)>,
    /// Results of `own_tasks`, by operation number.
    pub(super) own_answers: VecDeque<(u64, TaskAnswer)>,
    /// Incremental tasks that need more steps.
    pub(super) running: VecDeque<RunningTask>,
    /// Command batches from other shards that still lack replies.
    pub(super) remote_batches: Vec<RemoteBatch>,
    /// Proxy session for the clients of other shards.
    pub(super) remote_session: Session,
    /// Local operations that may run scripts and are not yet busy, by ascending start time.
    pub(super) scripts: Vec<(u64, Nanos)>,
    /// Scripts whose slots reply BUSY instead of queueing commands.
    pub(super) busy: Vec<BusyScript>,
    /// The lock request of a snapshot that waits for a slot.
    pub(super) snapshot: Option<OpId>,
    /// Connections whose queued requests can continue.
    pub(super) runnable: Vec<ConnKey>,
    /// Connections that wait for a free command batch.
    pub(super) needs_credit: Vec<ConnKey>,
    /// When a single-shard node next checks whether it can drop this state.
    pub(super) look_again: Nanos,
}

/// Interval at which a single-shard node checks whether it can drop its [`CrossShard`]. The first
/// check is delayed too, since another long script may follow soon.
pub(super) const CHECK_UNUSED_EVERY: Nanos = Nanos::SECOND;

/// Maximum pooled pipelines: about as many as run concurrently.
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

    /// Whether there is work that can proceed without a message from another shard.
    pub(super) fn is_busy(&self) -> bool {
        !self.running.is_empty() || !self.runnable.is_empty() || !self.ended_reservations.is_empty()
    }

    /// Whether there is no lock, queued command or running operation.
    pub(super) fn is_unused(&self) -> bool {
        let noted = self.snapshot.is_some() || !self.scripts.is_empty() || !self.busy.is_empty();
        !noted && self.outstanding(Outstanding::default()) == Outstanding::default()
    }

    /// Returns each completed remote batch, with its replies, to its sender.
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

    /// Takes an empty pipeline from the pool, or creates one.
    pub(super) fn new_pipeline(&mut self) -> Pipeline {
        self.spare_pipelines.pop().unwrap_or_default()
    }

    /// Returns a finished pipeline to the pool.
    pub(super) fn keep_pipeline(&mut self, mut pipeline: Pipeline) {
        if self.spare_pipelines.len() < SPARE_PIPELINES {
            pipeline.clear();
            self.spare_pipelines.push(pipeline);
        }
    }

    /// Adds the outstanding cross-shard work to the server's `own` counts.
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

    /// Whether a busy script has locked `slot`.
    pub(super) fn is_busy_with(&self, slot: SlotId) -> bool {
        is_busy_with(&self.busy, slot)
    }

    /// Queues a command until its slots are unlocked.
    pub(super) fn wait(&mut self, client: RemoteConn, waiting: WaitingCommand) {
        let op = self.next_op();
        self.lock_queue.wait(&mut self.home, op, client, waiting);
    }

    /// Allocates an ID for an operation, or for the lock request of a single command.
    pub(super) fn next_op(&mut self) -> OpId {
        let op = OpId { shard: self.me, number: self.next_operation };
        self.next_operation += 1;
        op
    }
}

/// Whether any script in `busy` has locked `slot`.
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

/// A multi-shard operation that this shard coordinates.
pub(super) struct StartedOperation {
    pub(super) operation: MultiShardOp,
    pub(super) client: ClientId,
    pub(super) conn: ConnKey,
    /// Whether the reply is suppressed by CLIENT REPLY.
    pub(super) silent: bool,
    /// The commands that the operation counts as in statistics.
    pub(super) specs: Vec<&'static CommandSpec>,
    /// Keys that the operation watches, to be unwatched if the client disconnects.
    pub(super) watch: Vec<(DbId, Box<[u8]>)>,
    /// Measures the duration, if the operation is a single command.
    pub(super) timer: Option<OperationTimer>,
}

/// A command batch from another shard, with the replies produced so far.
pub(super) struct RemoteBatch {
    pub(super) from: ShardId,
    pub(super) batch: Box<CommandBatch>,
    pub(super) reply: Reply,
}

/// Maximum requests of a connection that wait for locks before all further ones are queued.
/// Requests already in a batch may exceed it.
const MAX_DEFERRED: i32 = 64;

/// A connection's requests that other shards have not answered yet.
///
/// Reads may be in flight on several shards at once. A write waits until nothing is in flight on
/// other shards, and requests for other shards wait for a write. So an observer who sees a client's
/// later write also sees its earlier ones. All requests wait while too many wait for locks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InFlight {
    count: u32,
    writes: u32,
    /// Requests known to wait for a lock. Negative while a reply has overtaken the batch that
    /// reports the wait.
    late: i32,
    at: u16,
    mixed: bool,
}

impl InFlight {
    pub(super) fn is_empty(self) -> bool {
        self.count == 0
    }

    /// Whether a command for `home` may be sent now.
    pub(super) fn may_send(self, home: ShardId, write: bool) -> bool {
        let all_there = !self.mixed && self.at == home.0;
        let few = self.late < MAX_DEFERRED;
        let free = self.count == 0 || few && (all_there || !write && self.writes == 0);
        free || fault::is_active("order_ignored")
    }

    /// Records a request sent to `home`.
    pub(super) fn sent(&mut self, home: ShardId, write: bool) {
        if self.count == 0 {
            (self.at, self.mixed) = (home.0, false);
        }
        self.mixed |= self.at != home.0;
        self.count += 1;
        self.writes += u32::from(write);
    }

    /// Records that a sent request waits for a lock.
    pub(super) fn deferred(&mut self) {
        self.late += 1;
    }

    /// Records that a deferred request is about to complete.
    pub(super) fn deferred_done(&mut self) {
        self.late -= 1;
    }

    /// Whether any request is known to wait for a lock.
    pub(super) fn has_deferred(self) -> bool {
        self.late > 0
    }

    /// Records a completed request.
    pub(super) fn completed(&mut self, write: bool) {
        self.count -= 1;
        self.writes -= u32::from(write);
    }
}

/// A request that waits for earlier requests of its connection.
pub(super) enum QueuedRequest {
    Request { spec: Option<&'static CommandSpec>, args: OwnedArgs, first: Option<KeyHash> },
    Fault(Fault),
}

/// Builds the return address of a deferred or forwarded request.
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
    fn cross_shard_state_is_unused_without_locks_or_waiters() {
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
    fn deferred_requests_are_bounded() {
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
