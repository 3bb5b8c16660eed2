//! A shard's state for cross-shard work: locks, queued commands and pending replies.
//!
//! A single-shard node normally has none of it, and pays one branch per request.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use driver::{ConnKey, Wait};
use shards::command::{BUSY, FUNCTION_BUSY};
use shards::command::{CommandSpec, OperationTap, OperationTimer, RequestPolicy, Shard};
use shards::ids::{ClientId, DbId, ShardId, SlotId};
use shards::multi_shard::{
    Group, MultiShardOp, Participant, ReservationId, RunningTask, ShardTask, Step, TaskReply,
};
use shards::reply::Reply;
use shards::reply_transit::STEP_BYTES;
use shards::session::Session;
use shards::time::{Nanos, Now};
use store::fault;
use store::lock_table::{LockRequest, OpId};
use store::stats::ShardStats;

use super::groups::GroupMessage;
use super::held_clients::{HeldClients, held_from};
use super::lock_queue::{LockQueue, RemoteConn, WaitingCommand};
use super::long_scripts::OwnScripts;
use super::outgoing::Outgoing;
use crate::resp_server;
use crate::resp_server::blocking::blocked_across::WaitAcross;
use crate::resp_server::budget_hold::Hold;
use crate::resp_server::replica::queue::ReadQueues;
use crate::shard::links::Mesh;
use crate::shard::message::{CommandBatch, Message};
use crate::shard::{CacheHandle, Outstanding};

/// The locks, operations and queues through which a shard cooperates with other shards.
pub(in crate::resp_server) struct CrossShard {
    me: ShardId,
    /// The hash slot locks that multi-shard operations hold on this shard.
    pub(in crate::resp_server) home: Participant,
    /// Single-shard commands that wait for hash slot locks.
    pub(in crate::resp_server) lock_queue: LockQueue,
    /// The clients in `lock_queue` that wait for `maxmemory-clients` instead of a lock.
    pub(in crate::resp_server) held: HeldClients,
    /// On a replica, the reads that wait for a read lease, for a write to be committed, or for the
    /// primary's reply.
    pub(in crate::resp_server) reads: ReadQueues,
    /// The multi-shard operations that this shard coordinates. They are boxed, since the map moves
    /// its values.
    pub(in crate::resp_server) operations: BTreeMap<u64, Box<StartedOperation>>,
    /// The groups and lock requests of this shard's clients.
    pub(in crate::resp_server) outgoing: Outgoing,
    /// Receives the statistics of parts that run a second time.
    pub(super) discarded_stats: Option<Arc<ShardStats>>,
    /// Messages about groups that this shard has sent to itself.
    pub(in crate::resp_server) own_messages: VecDeque<GroupMessage>,
    /// When the shard next checks whether it still has to announce scripts or locks in the log.
    pub(super) claim_review: Option<Nanos>,
    /// What this shard has added to the node's `LongScripts`.
    pub(super) own_scripts: OwnScripts,
    /// Blocked commands of local clients whose keys belong to several shards.
    pub(in crate::resp_server) waits: HashMap<ConnKey, WaitAcross>,
    /// Local clients blocked on keys of several shards that were notified of new data, and whose
    /// commands must be retried.
    pub(in crate::resp_server) offers: VecDeque<ConnKey>,
    /// Hash slot reservations to release, because the blocked clients that they were made for have
    /// been served or have disconnected.
    pub(in crate::resp_server) ended_reservations: Vec<ReservationId>,
    pub(in crate::resp_server) next_operation: u64,
    /// Pending state machine steps of the multi-shard operations that this shard coordinates, by
    /// operation number.
    pub(in crate::resp_server) steps: VecDeque<(u64, Step)>,
    /// The parts (tasks) of this shard's own multi-shard operations that run on this shard.
    pub(in crate::resp_server) own_tasks: VecDeque<ShardTask>,
    /// Parts of multi-shard operations that are to be sent to other shards, once no batch of parsed
    /// requests references their arguments.
    pub(in crate::resp_server) departing: Vec<(ShardId, ShardTask)>,
    /// Results of the parts of this shard's own multi-shard operations that ran on this shard, by
    /// operation number.
    pub(in crate::resp_server) local_replies: VecDeque<(u64, TaskReply)>,
    /// Unfinished parts of multi-shard operations that run in steps over several event loop
    /// iterations.
    pub(in crate::resp_server) running: VecDeque<RunningTask>,
    /// Command batches from other shards that still lack replies.
    pub(in crate::resp_server) remote_batches: Vec<RemoteBatch>,
    /// Number of local clients' requests that were forwarded to other shards and have not returned.
    pub(in crate::resp_server) forwarded: usize,
    /// Stand-in session for executing the commands of other shards' clients.
    pub(in crate::resp_server) remote_session: Session,
    /// The IDs and start times of this shard's operations that may run scripts and have not yet
    /// exceeded `busy-reply-threshold`, oldest first.
    pub(in crate::resp_server) scripts: Vec<(u64, Nanos)>,
    /// Scripts that have exceeded `busy-reply-threshold`. Commands for their slots get a BUSY error
    /// instead of waiting.
    pub(in crate::resp_server) busy: Vec<BusyScript>,
    /// The lock request with which a snapshot waits for a hash slot, if any.
    pub(in crate::resp_server) snapshot: Option<OpId>,
    /// The lock request with which the batches of a standby wait for all slots, if any.
    pub(in crate::resp_server) standby: Option<OpId>,
    /// Connections whose queued requests can continue.
    pub(in crate::resp_server) runnable: Vec<ConnKey>,
    /// Connections that wait to forward commands because too many command batches to another shard
    /// are in flight.
    pub(in crate::resp_server) needs_credit: Vec<ConnKey>,
    /// When a single-shard node next checks whether it can free its locking state (`CrossShard`),
    /// because nothing uses it.
    pub(in crate::resp_server) next_unused_check: Nanos,
}

/// Interval at which a single-shard node checks whether it can drop its locking state
/// ([`CrossShard`]), which it needs only for work such as long scripts. The first check is delayed
/// too, since another long script may follow soon.
pub(in crate::resp_server) const CHECK_UNUSED_EVERY: Nanos = Nanos::SECOND;

impl CrossShard {
    pub(in crate::resp_server) fn new(me: ShardId, now: Now) -> Self {
        Self {
            me,
            home: Participant::default(),
            lock_queue: LockQueue::default(),
            held: HeldClients::default(),
            reads: ReadQueues::default(),
            operations: BTreeMap::new(),
            outgoing: Outgoing::default(),
            discarded_stats: None,
            own_messages: VecDeque::new(),
            claim_review: None,
            own_scripts: OwnScripts::default(),
            waits: HashMap::new(),
            offers: VecDeque::new(),
            ended_reservations: Vec::new(),
            next_operation: 1,
            steps: VecDeque::new(),
            own_tasks: VecDeque::new(),
            departing: Vec::new(),
            local_replies: VecDeque::new(),
            running: VecDeque::new(),
            remote_batches: Vec::new(),
            forwarded: 0,
            remote_session: Session::remote(now),
            scripts: Vec::new(),
            busy: Vec::new(),
            snapshot: None,
            standby: None,

            runnable: Vec::new(),
            needs_credit: Vec::new(),
            next_unused_check: now.mono.after(CHECK_UNUSED_EVERY),
        }
    }

    /// Shortens the shard's sleep if work can proceed without a message from another shard.
    #[inline]
    pub(in crate::resp_server) fn limit_wait(&self, wait: Wait, now: Now) -> Wait {
        let is_busy = !self.running.is_empty()
            || !self.runnable.is_empty()
            || !self.ended_reservations.is_empty()
            || !self.own_messages.is_empty();
        let wait = self.claim_review.map_or(wait, |at| wait.at_most(at.since(now.mono).0));
        let wait = self.held.limit_wait(wait);
        if is_busy { Wait::Poll } else { self.outgoing.wait(wait) }
    }

    /// Whether an operation or a group with a number below `number` is unfinished.
    pub(in crate::resp_server) fn has_operation_before(&self, number: u64) -> bool {
        let oldest = self.operations.keys().next().copied().into_iter();
        oldest.chain(self.outgoing.oldest()).any(|oldest| oldest < number)
    }

    /// Whether a request, operation or lock is unfinished. Blocked commands and the queued reads of
    /// a replica do not count.
    pub(in crate::resp_server) fn is_using_keys(&self) -> bool {
        let Outstanding { operations, running, locks, remote_batches, .. } =
            self.outstanding(Outstanding::default());
        let waiting = self.lock_queue.len();

        let unfinished = operations - self.waits.len() + running + locks + waiting + remote_batches;
        unfinished + self.forwarded + self.ended_reservations.len() > 0 || !self.home.is_idle()
    }

    /// Whether there is no lock, queued command or running operation.
    pub(in crate::resp_server) fn is_unused(&self) -> bool {
        let noted = self.snapshot.is_some() || !self.scripts.is_empty() || !self.busy.is_empty();
        !noted && self.outstanding(Outstanding::default()) == Outstanding::default()
    }

    /// Returns each completed remote batch, with its replies, to its sender.
    pub(in crate::resp_server) fn return_batches(&mut self, mesh: &mut Mesh) {
        let is_done =
            |remote: &mut RemoteBatch| remote.batch.ends.len() == remote.batch.headers.len();
        for RemoteBatch { from, mut batch, reply, .. } in
            self.remote_batches.extract_if(.., is_done)
        {
            batch.replies = reply.bytes;
            let lend = |(at, blob)| (at, mesh.export(blob));
            batch.lent.extend(reply.blobs.into_iter().map(lend));
            mesh.give_back(from, batch);
        }
    }

    /// Begins a client's one-step operation, and returns the group that takes its commands.
    /// The caller must push at least one command, since an empty group never completes.
    pub(in crate::resp_server) fn begin_operation(
        &mut self,
        (shard, node): (&Shard, &[Arc<CacheHandle>]),
        session: &Session,
        writes: bool,
        now: Now,
    ) -> &mut Group {
        let group = self.outgoing.open_group((shard, node), writes, || {
            self.next_operation += 1;
            OpId { shard: self.me, number: self.next_operation - 1 }
        });
        group.begin(session, now.mono);
        group
    }

    /// Adds the outstanding cross-shard work to the server's `own` counts.
    pub(in crate::resp_server) fn outstanding(&self, own: Outstanding) -> Outstanding {
        let (granted, in_line) = self.home.counts();
        Outstanding {
            operations: self.operations.len()
                + self.outgoing.len()
                + self.own_messages.len()
                + self.steps.len()
                + self.own_tasks.len()
                + self.departing.len()
                + self.local_replies.len()
                + self.waits.len()
                + self.offers.len(),
            running: self.running.len(),
            locks: granted + in_line,
            waiting: self.lock_queue.len() + usize::from(!self.reads.is_empty()),
            remote_batches: self.remote_batches.len(),
            busy: own.busy + self.runnable.len() + self.needs_credit.len(),

            ..own
        }
    }

    /// Whether a script that has exceeded `busy-reply-threshold` has locked the hash slot `slot`.
    pub(in crate::resp_server) fn is_busy_with(&self, slot: SlotId) -> bool {
        is_busy_with(&self.busy, slot)
    }

    /// Queues a command until its slots are unlocked.
    pub(in crate::resp_server) fn wait(
        &mut self,
        client: RemoteConn,
        waiting: WaitingCommand,
        now: Now,
    ) {
        let op = self.next_op();
        self.lock_queue.wait(&mut self.home, (op, now), client, waiting);
    }

    /// Allocates an ID for a multi-shard operation, or for the lock request of a single command.
    pub(in crate::resp_server) fn next_op(&mut self) -> OpId {
        let op = OpId { shard: self.me, number: self.next_operation };
        self.next_operation += 1;
        op
    }
}

/// Whether any script in `busy` has locked `slot`.
pub(in crate::resp_server) fn is_busy_with(busy: &[BusyScript], slot: SlotId) -> bool {
    busy.iter().any(|script| script.slots.contains(slot))
}

/// The BUSY error, which names the command that kills the busy script.
pub(in crate::resp_server) fn busy_error(busy: &[BusyScript]) -> &'static str {
    if busy.iter().any(|script| script.is_function) { FUNCTION_BUSY } else { BUSY }
}

/// A script that has held its locks for longer than `busy-reply-threshold`.
pub(in crate::resp_server) struct BusyScript {
    pub(in crate::resp_server) op: OpId,
    pub(in crate::resp_server) slots: LockRequest,
    pub(in crate::resp_server) is_function: bool,
}

/// A multi-shard operation that this shard coordinates.
pub(in crate::resp_server) struct StartedOperation {
    pub(in crate::resp_server) operation: MultiShardOp,
    pub(in crate::resp_server) client: ClientId,
    pub(in crate::resp_server) conn: ConnKey,
    /// Whether the reply is suppressed by CLIENT REPLY.
    pub(in crate::resp_server) silent: bool,
    /// The commands under which the operation is counted in the command statistics.
    pub(in crate::resp_server) specs: Vec<&'static CommandSpec>,
    /// Keys that the operation is adding to the client's WATCH list, to be unwatched if the client
    /// disconnects.
    pub(in crate::resp_server) watch: Vec<(DbId, Box<[u8]>)>,
    /// Measures the duration, if the operation is a single command.
    pub(in crate::resp_server) timer: Option<OperationTimer>,
    /// The operation's commands for `corelane tap`, if a tap was active when it began.
    pub(in crate::resp_server) tap: Option<Box<OperationTap>>,
}

impl StartedOperation {
    /// Whether a script of the operation may be running, on this shard or whole on its home.
    pub(super) fn may_run_script(&self) -> bool {
        self.specs.iter().any(|spec| spec.request_policy == RequestPolicy::Script)
    }
}

/// A command batch from another shard, with the replies produced so far.
pub(in crate::resp_server) struct RemoteBatch {
    pub(in crate::resp_server) from: ShardId,
    pub(in crate::resp_server) batch: Box<CommandBatch>,
    pub(in crate::resp_server) reply: Reply,
    /// Only kept while `maxmemory-clients` is set.
    run: Option<ReplyRun>,
    /// Size of the replies that are not in the batch's transit charge yet.
    uncharged: usize,
}

/// The latest consecutive replies of one client in a batch.
#[derive(Clone, Copy)]
struct ReplyRun {
    conn: ConnKey,
    bytes: usize,
    is_evicted: bool,
}

impl RemoteBatch {
    pub(super) fn new(from: ShardId, mut batch: Box<CommandBatch>) -> Self {
        // Reuses the batch's reply buffer from earlier round trips.
        let reply = Reply { bytes: std::mem::take(&mut batch.replies), ..Reply::default() };

        Self { from, batch, reply, run: None, uncharged: 0 }
    }

    #[inline]
    fn run_of(&self, request: usize) -> ReplyRun {
        let conn = self.batch.reply_to[request].conn;

        self.run.filter(|run| run.conn == conn).unwrap_or(ReplyRun {
            conn,
            bytes: 0,
            is_evicted: false,
        })
    }

    /// The hold from which `request` waits, given the replies that its client has got right before it.
    #[inline]
    pub(super) fn held_from(&self, request: usize) -> Hold {
        held_from(self.batch.headers[request].spec, self.run_of(request).bytes)
    }

    /// Counts the reply to `request` against `maxmemory-clients`.
    #[inline]
    pub(super) fn charge_reply(&mut self, shard: &Shard, request: usize, bytes: usize) {
        let run = self.run_of(request);
        if run.is_evicted {
            return;
        }
        self.run = Some(ReplyRun { bytes: run.bytes + bytes, ..run });

        self.uncharged += bytes;
        if self.uncharged >= STEP_BYTES {
            let charged = self.batch.transit.bytes() + std::mem::take(&mut self.uncharged);
            self.batch.transit.resize(shard, charged);
        }
    }

    /// Sends the reply to `request`, which does not fit into the batch, as a message of its own.
    ///
    /// A replica's reads cannot be held. If such a reply exceeds `maxmemory-clients`, it is discarded, and
    /// the client's shard closes the client.
    pub(super) fn send_apart(
        &mut self,
        shard: &Shard,
        mesh: &mut Mesh,
        request: usize,
        reply: Reply,
    ) {
        let run = self.run_of(request);
        if run.is_evicted {
            return;
        }

        let head = self.batch.headers[request];
        if head.is_replica_read && !head.no_evict && shard.must_discard_replies(run.bytes) {
            self.run = Some(ReplyRun { is_evicted: true, ..run });
            let evict = resp_server::Message::EvictClient(run.conn);
            return mesh.post(self.from, Message::Resp(evict));
        }

        let reply = mesh.packer().reply(reply);
        mesh.post(self.from, Message::DeferredReply(self.batch.reply_to[request], reply));
    }
}

/// Number of a connection's requests that may wait for hash slot locks before all its further
/// requests are held back. Requests already sent to another shard may exceed it.
const MAX_DEFERRED: i32 = 64;

/// A connection's requests that other shards have not answered yet.
///
/// They are all at one shard, which keeps their order. A request for another shard waits for them.
/// If too many requests are waiting for locks, all further ones are held back.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::resp_server) struct InFlight {
    count: u32,
    /// Number of the connection's requests known to wait for a lock on another shard. Temporarily
    /// negative if a request's reply arrives before the notice that it was waiting.
    late: i32,
    at: u16,
}

impl InFlight {
    pub(in crate::resp_server) fn is_empty(self) -> bool {
        self.count == 0
    }

    pub(in crate::resp_server) fn count(self) -> usize {
        self.count as usize
    }

    /// Whether a command may be sent to the shard `home` now, without breaking the connection's
    /// command order.
    pub(in crate::resp_server) fn may_send(self, home: ShardId) -> bool {
        let free = self.count == 0 || self.late < MAX_DEFERRED && self.at == home.0;
        free || fault::is_active("order_ignored")
    }

    /// Records a request sent to the shard `home`.
    pub(in crate::resp_server) fn sent(&mut self, home: ShardId) {
        self.at = home.0;
        self.count += 1;
    }

    /// Records that a sent request waits for a lock.
    pub(in crate::resp_server) fn deferred(&mut self) {
        self.late += 1;
    }

    /// Records that a request which had to wait for a lock is about to complete.
    pub(in crate::resp_server) fn deferred_done(&mut self) {
        self.late -= 1;
    }

    /// Whether any request is known to wait for a lock.
    pub(in crate::resp_server) fn has_deferred(self) -> bool {
        self.late > 0
    }

    /// Records a completed request.
    pub(in crate::resp_server) fn completed(&mut self) {
        self.count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_for_another_shard_wait() {
        let [a, b] = [1, 2].map(ShardId);
        let mut in_flight = InFlight::default();
        assert!(in_flight.may_send(a) && in_flight.may_send(b));

        in_flight.sent(a);
        assert!(in_flight.may_send(a), "one home keeps the order itself");
        assert!(!in_flight.may_send(b));

        in_flight.completed();
        assert!(in_flight.is_empty() && in_flight.may_send(b));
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
        let a = ShardId(1);
        let mut in_flight = InFlight::default();
        for _ in 0..MAX_DEFERRED {
            assert!(in_flight.may_send(a));
            in_flight.sent(a);
            in_flight.deferred();
        }
        assert!(!in_flight.may_send(a), "enough of them wait");
        in_flight.deferred_done();
        in_flight.completed();
        assert!(in_flight.may_send(a));
    }
}
