//! A shard's side of multi-shard operations: acquiring locks and running tasks.
//!
//! This module does no I/O. The caller delivers tasks and parts, and sends their replies.
//!
//! A request from the log may already have run on another shard. So while one waits here, nothing
//! overtakes a waiting request, and nothing ahead of it sees a later time. That also holds for a lock
//! task, since a part may wait behind it elsewhere. With one key shard no part runs without all locks,
//! so these rules are not needed.

#![forbid(unsafe_code)]

use std::collections::{HashMap, VecDeque};

use base::room::Reservation;
use store::EntryCopy;
use store::fault;
use store::journal::Records;
use store::lock_table::{LockRequest, LockTable, OpId, SlotSet};

use super::isolation::{Isolation, WaitTime};
use super::reservations::{ReservationId, Reservations};
use super::{
    Atomicity, ClientInfo, Part, PartState, ShardTask, Started, SubCommand, SubReply, TaskReply,
    Work,
};
use crate::command::{
    CommandSpec, IncrementalOp, NodeApi, RequestPolicy, STEP_ENTRIES, Shard, WriteBarrier,
};
use crate::ids::{DbId, SlotId};
use crate::partition::Partition;
use crate::reply::Reply;
use crate::session::Session;
use crate::time::{Nanos, Now};

/// A shard's side of multi-shard operations: its hash slot locks, and the tasks that wait for them.
/// At most one task waits per operation.
#[derive(Debug, Default)]
pub struct Participant {
    locks: LockTable,
    reservations: Reservations,
    waiting: HashMap<OpId, Granted, rapidhash::fast::RandomState>,
    /// The waiting requests from the log, in its order, with their times in microseconds.
    logged: VecDeque<(OpId, u64)>,
    granted: Vec<OpId>,
}

/// Work whose lock has been granted.
#[derive(Debug)]
pub enum Granted {
    /// This task of a multi-shard operation has got its lock and may run.
    Task(ShardTask),
    /// This part of a group may take its next step.
    Part(Box<Part>),
    /// A command that called [`Participant::lock`] may run, and must then release its lock.
    Command(OpId),
}

/// Work that has waited behind a busy script, and does not run.
#[derive(Debug)]
pub enum Refused {
    /// The lock request of this operation.
    Task(OpId),
    /// A part, which must return to its coordinator.
    Part(Box<Part>),
}

impl Participant {
    /// Whether no hash slot is locked and none is reserved for a blocked client (as in BLPOP). This
    /// is the only check on the single-key fast path.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.locks.is_idle() && self.reservations.is_empty()
    }

    /// Whether commands on the slot have to wait, because it is locked, awaited, or reserved for a
    /// blocked client.
    #[inline]
    pub fn is_locked(&self, slot: SlotId) -> bool {
        self.locks.is_locked(slot)
            || self.is_ordered() && self.locks.is_requested(slot)
            || self.is_reserved(slot)
    }

    /// Whether a request from the log waits, so that no waiting request may be overtaken.
    #[inline]
    pub fn is_ordered(&self) -> bool {
        !self.logged.is_empty()
    }

    /// The time of the oldest waiting request from the log. No key may expire after it.
    #[inline]
    pub fn oldest_waiting_time(&self) -> Option<u64> {
        self.logged.front().map(|(_, wall_us)| *wall_us)
    }

    /// The time of work that has requested its lock at `requested_us`, and has got it. It is not
    /// later than that of the requests from the log behind it.
    pub fn time_of_grant(&self, requested_us: u64) -> Option<u64> {
        self.oldest_waiting_time().map(|oldest| oldest.max(requested_us))
    }

    /// Whether nobody waits for `slot`, and nobody but `holder` has locked it.
    pub fn is_uncontended(&self, slot: SlotId, holder: Option<OpId>) -> bool {
        !self.locks.is_requested(slot)
            || holder.is_some_and(|op| self.holds(op, slot)) && !self.locks.has_waiter(slot)
    }

    /// Whether `op` has locked `slot`.
    pub fn holds(&self, op: OpId, slot: SlotId) -> bool {
        self.locks.is_granted_to(op, slot)
    }

    /// The number of the last reservation, and the number up to which all have ended.
    pub fn reservation_progress(&self) -> (u64, u64) {
        self.reservations.progress()
    }

    /// Whether a single command on `slot` must request a lock. A script also queues behind a
    /// waiting request for all slots, which overlapping long scripts would otherwise starve.
    #[inline]
    pub fn must_wait(&self, spec: &CommandSpec, slot: SlotId) -> bool {
        self.is_locked(slot)
            || spec.request_policy == RequestPolicy::Script && self.locks.is_all_requested()
    }

    /// Whether an operation other than `holder` has locked the slot. Reservations for blocked
    /// clients do not count.
    pub fn is_locked_by_other(&self, slot: SlotId, holder: Option<OpId>) -> bool {
        self.locks.is_locked(slot) && !holder.is_some_and(|op| self.locks.is_granted_to(op, slot))
    }

    /// Whether the hash slot is reserved for a blocked client (as in BLPOP) that is about to be
    /// served.
    pub fn is_reserved(&self, slot: SlotId) -> bool {
        self.reservations.contains(slot)
    }

    /// Whether `op` holds the locks of all slots of the shard.
    pub fn holds_all(&self, op: OpId) -> bool {
        self.locks.is_all_locked() && self.locks.is_granted_to(op, SlotId::FIRST)
    }

    /// Reserves slots for a blocked client (as in BLPOP), so that new lock requests wait until it
    /// has been served and [`Participant::end_reservation`] is called.
    pub fn reserve(&mut self, slots: SlotSet) -> ReservationId {
        self.reservations.add(slots)
    }

    /// Ends a blocked client's reservation of hash slots. Returns the tasks and commands whose
    /// locks are granted as a result, in arrival order.
    pub fn end_reservation(&mut self, id: ReservationId) -> Vec<Granted> {
        for (op, slots) in self.reservations.remove(id) {
            if self.locks.request(op, slots) {
                self.granted.push(op);
            }
        }
        self.take_granted()
    }

    fn request(&mut self, op: OpId, slots: LockRequest, may_defer: bool) -> bool {
        let slots = if may_defer { self.reservations.defer(op, slots) } else { Some(slots) };
        slots.is_some_and(|slots| self.locks.request(op, slots))
    }

    /// Returns the number of granted locks plus reservations for blocked clients, and the number of
    /// waiting lock requests.
    pub fn counts(&self) -> (usize, usize) {
        (self.locks.granted() + self.reservations.len(), self.locks.waiting())
    }

    /// Requests the lock of a task that has come by message, if it needs one. Returns the task if it
    /// can run now, and otherwise queues it.
    pub fn submit(&mut self, mut task: ShardTask, now: Now) -> Option<ShardTask> {
        let Some(set) = task.lock.take() else { return Some(task) };
        (task.held, task.isolation.wall_us) = (Some(set.clone()), now.wall_us);
        if self.request(task.op, set, task.yields_to_waiters) {
            return Some(task);
        }
        self.waiting.insert(task.op, Granted::Task(task));
        None
    }

    /// Requests the lock of the next task of the log, whose entry has the time `wall_us`. Returns
    /// the task if it has got the lock, and otherwise queues it.
    pub fn admit_task(
        &mut self,
        mut task: ShardTask,
        partition: Partition,
        wall_us: u64,
    ) -> Option<Granted> {
        (task.isolation.wall_us, task.isolation.is_frozen) = (wall_us, partition.key_shards() > 1);
        task.held = task.lock.take();
        self.admit((task.op, wall_us), partition, task.held.clone(), Granted::Task(task))
    }

    /// Admits the next part of the log. Returns it if it may take its step, and otherwise queues it.
    /// `has_scripts` tells whether a script could start before its entry.
    pub fn admit_part(
        &mut self,
        mut part: Box<Part>,
        partition: Partition,
        wall_us: u64,
        has_scripts: bool,
    ) -> Option<Granted> {
        part.wall_us = wall_us;
        if has_scripts && part.atomicity == Atomicity::Ordered {
            part.atomicity = Atomicity::Locked; // the script may make one shard refuse its part
        }
        let is_behind = !self.locks.is_idle()
            && part.slots().any(|slot| self.locks.is_requested(slot))
            && !fault::is_active("parts_pass_locks");
        debug_assert!(self.locks.is_idle() || part.position.is_none(), "the gate was open");
        let lock = if is_behind || part.needs_lock() { part.lock_request() } else { None };
        part.has_lock = lock.is_some();
        self.admit((part.op, wall_us), partition, lock, Granted::Part(part))
    }

    fn admit(
        &mut self,
        (op, wall_us): (OpId, u64),
        partition: Partition,
        lock: Option<LockRequest>,
        work: Granted,
    ) -> Option<Granted> {
        if lock.is_none_or(|slots| self.locks.request(op, slots)) {
            return Some(work);
        }
        self.waiting.insert(op, work);
        if partition.key_shards() > 1 {
            self.logged.push_back((op, wall_us));
        }
        None
    }

    /// Requests a lock on a single command's hash slots, in the same FIFO queues as multi-shard
    /// operations. Returns `true` if granted immediately. This cannot deadlock, since the command
    /// holds no other lock.
    pub fn lock(&mut self, op: OpId, slots: SlotSet) -> bool {
        self.request(op, LockRequest::Slots(slots), true)
    }

    /// Requests a lock on all hash slots, behind earlier requests, for a script that may use any
    /// key of the shard. Returns `true` if granted immediately.
    pub fn lock_all(&mut self, op: OpId) -> bool {
        self.request(op, LockRequest::All, true)
    }

    /// Like [`Self::lock_all`], but without yielding to blocked clients, so that the request keeps
    /// its place in the order of the log.
    pub fn lock_all_in_order(&mut self, op: OpId) -> bool {
        self.request(op, LockRequest::All, false)
    }

    /// Whether one operation or command holds all slots of the shard.
    pub fn is_all_locked(&self) -> bool {
        self.locks.is_all_locked()
    }

    /// Requests a lock, ahead of all waiters, on the hash slots of a running script that has
    /// yielded to the event loop. Returns `false` if it is granted only once the lock under which
    /// the script started is released.
    pub fn seize(&mut self, op: OpId, slots: LockRequest) -> bool {
        self.locks.seize(op, slots)
    }

    /// Refuses one waiting task or part that needs a slot matching `wants` with `error`. Also
    /// returns the work whose locks are granted as a result.
    pub fn refuse(
        &mut self,
        wants: impl Fn(SlotId) -> bool,
        error: &'static str,
    ) -> Option<(Refused, Vec<Granted>)> {
        // Such a part only waits for the release of a script that has ended.
        let has_started = |work: &Granted| matches!(work, Granted::Part(it) if it.atomicity == Atomicity::Ordered);
        let waiting = self.waiting.iter().filter(|(_, work)| !has_started(work)).map(|(op, _)| *op);
        let op = waiting.filter(|op| self.locks.asks_for(*op, &wants)).min()?;
        let refused = self.withdraw_part(op, error).map_or(Refused::Task(op), Refused::Part);
        Some((refused, self.release(op)))
    }

    /// Refuses the part of the group `op` with `error`, if it waits. [`Self::release`] must follow.
    pub fn withdraw_part(&mut self, op: OpId, error: &'static str) -> Option<Box<Part>> {
        let Granted::Part(mut part) = self.take_waiting(op)? else { return None };
        part.state = PartState::Refused(error);
        Some(part)
    }

    /// Releases a lock, or withdraws its request. Returns the work that is now granted, in arrival
    /// order.
    pub fn release(&mut self, op: OpId) -> Vec<Granted> {
        self.take_waiting(op);
        self.reservations.withdraw(op);
        self.locks.release(op, &mut self.granted);
        self.take_granted()
    }

    fn take_waiting(&mut self, op: OpId) -> Option<Granted> {
        let work = self.waiting.remove(&op)?;
        if let Some(at) = self.logged.iter().position(|(other, _)| *other == op) {
            self.logged.remove(at);
        }
        Some(work)
    }

    fn take_granted(&mut self) -> Vec<Granted> {
        let mut granted = std::mem::take(&mut self.granted);
        let take = |op| {
            let mut work = self.take_waiting(op).unwrap_or(Granted::Command(op));
            if let Granted::Task(ShardTask { isolation, .. }) = &mut work
                && !isolation.is_frozen
                && let Some(wall_us) = self.time_of_grant(isolation.wall_us)
            {
                (isolation.wall_us, isolation.is_frozen) = (wall_us, true);
            }
            work
        };
        let ready = granted.drain(..).map(take).collect();
        self.granted = granted;
        ready
    }
}

/// One shard's part of a multi-shard operation, which has got its lock and is executing.
#[derive(Debug)]
pub struct RunningTask {
    /// The operation that the task belongs to.
    pub op: OpId,
    /// Whether to release the lock when the task ends.
    pub release: bool,
    /// Whether the coordinator expects a reply.
    pub wants_reply: bool,
    /// The replies so far.
    replies: Vec<SubReply>,
    /// The finished task's journal records, if they are to be journaled in one batch with those of
    /// the operation's other shards.
    changes: Records,
    grouped: bool,
    /// The hash slots that the task has just locked. Taken by the task's first step, which exempts
    /// them from expiry and eviction.
    held: Option<LockRequest>,
    isolation: Isolation,
    reservation: Reservation,
    barrier: WriteBarrier,
    client: ClientInfo,
    uninterrupted: bool,
    left: std::vec::IntoIter<SubCommand>,
    incremental: Option<Incremental>,
}

/// A sub-command that continues in the next event loop iteration.
#[derive(Debug)]
enum Incremental {
    Command(Option<&'static CommandSpec>, IncrementalOp, Reply),
    Copy(Box<EntryCopy>),
    /// The task yields for one event loop iteration, and does no work.
    Pause,
}

/// Measures the time per command, and reads the clock only when the command changes.
#[derive(Default)]
pub(super) struct Stopwatch {
    running: Option<(&'static CommandSpec, Nanos)>,
}

impl Stopwatch {
    #[inline]
    pub(super) fn turn_to(
        &mut self,
        spec: Option<&'static CommandSpec>,
        shard: &Shard,
        node: &dyn NodeApi,
    ) {
        let same = match (&self.running, spec) {
            (None, None) => true,
            (Some((running, _)), Some(next)) => std::ptr::eq(*running, next),
            _ => false,
        };
        if same {
            return;
        }
        let now = node.monotonic();
        if let Some((spec, began)) = self.running.take() {
            shard.stats.command_ns.of(spec).add(now.since(began).0);
        }
        self.running = spec.map(|spec| (spec, now));
    }
}

impl From<ShardTask> for RunningTask {
    fn from(task: ShardTask) -> Self {
        debug_assert!(task.lock.is_none(), "the lock has been granted");
        let replies = Vec::with_capacity(task.commands.len());
        Self {
            op: task.op,
            release: task.release,
            wants_reply: task.wants_reply,
            replies,
            changes: Records::default(),
            grouped: task.grouped,
            held: task.held,
            isolation: task.isolation,
            reservation: task.reservation,
            barrier: WriteBarrier::default(),
            client: task.client,
            uninterrupted: task.uninterrupted,
            left: task.commands.into_iter(),
            incremental: None,
        }
    }
}

impl RunningTask {
    /// The connection of the operation's client.
    pub fn connection(&self) -> u64 {
        self.client.connection
    }

    /// The time that the task's commands see.
    pub fn clock(&self, now: Now) -> Now {
        self.isolation.clock(now)
    }

    /// Reads the wall clock if the task has just got its lock.
    pub fn record_grant(&mut self, read_clock: impl FnOnce() -> Now) {
        if self.held.is_some() {
            self.isolation.started_us = read_clock().wall_us;
        }
    }

    /// Whether the task is a WATCH, which takes no lock but removes expired keys.
    pub fn is_watch(&self) -> bool {
        let first = self.left.as_slice().first().map(|part| &part.work);
        matches!(first, Some(Work::Command(spec, _)) if spec.request_policy == RequestPolicy::Watch)
    }

    /// Number of commands that the task has not started yet.
    pub fn commands(&self) -> u64 {
        self.left.len() as u64
    }

    /// Runs the task's sub-commands. Returns `true` when all are done, or `false` if a long one,
    /// such as KEYS, has yielded to the event loop. `session` stands in for the client's session.
    pub fn step(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        now: Now,
    ) -> bool {
        let _transaction = base::quota::Transaction::begin();
        if let Some(slots) = self.held.take() {
            self.isolation.enter(shard, self.op, &slots, now);
            if let Some(recorder) = shard.store.recorder.as_mut().filter(|_| self.grouped) {
                recorder.hold(self.op, slots);
            }
        }
        shard.transaction_has_room = !self.isolation.no_room;
        shard.waited = self.isolation.waited();
        let done = self.run_recorded(shard, session, node, self.isolation.clock(now));
        shard.waited = WaitTime::default();
        if done && self.release && self.isolation.is_atomic {
            shard.store.pins.unpin(self.op);
        }
        done
    }

    /// Converts a finished task into its reply to the coordinator.
    pub fn into_answer(self) -> TaskReply {
        let Isolation { wall_us, started_us, .. } = self.isolation;
        TaskReply { replies: self.replies, changes: self.changes, wall_us, started_us }
    }

    fn run_recorded(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        now: Now,
    ) -> bool {
        if !self.grouped {
            return self.run(shard, session, node, now);
        }
        let op = self.op;
        shard.store.recorder.iter_mut().for_each(|recorder| recorder.set_running(Some(op)));
        let done = self.run(shard, session, node, now);
        if let Some(recorder) = &mut shard.store.recorder {
            recorder.set_running(None);
            if !done {
                return false;
            }
            if self.wants_reply {
                self.changes = recorder.take_held(self.op);
            }
            if self.release {
                recorder.release(self.op);
            }
        }
        done
    }

    fn run(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        now: Now,
    ) -> bool {
        let mut stopwatch = Stopwatch::default();
        let done = self.run_timed(shard, session, node, now, &mut stopwatch);
        stopwatch.turn_to(None, shard, node);
        done
    }

    fn run_timed(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        now: Now,
        stopwatch: &mut Stopwatch,
    ) -> bool {
        match self.incremental.take() {
            None => {}
            Some(Incremental::Command(spec, mut op, mut reply)) => {
                stopwatch.turn_to(spec, shard, node);
                if !op.step(shard, now, STEP_ENTRIES, &mut reply) {
                    self.incremental = Some(Incremental::Command(spec, op, reply));
                    return false;
                }
                self.replies.push(SubReply::Reply(reply));
            }
            Some(Incremental::Pause) => self.replies.push(SubReply::Flag(true)),
            Some(Incremental::Copy(mut copy)) => {
                if !copy.step() {
                    self.incremental = Some(Incremental::Copy(copy));
                    return false;
                }
                self.replies.push(SubReply::Taken(Ok(Some(copy.finish()))));
            }
        }
        let ClientInfo { client, no_touch, mode, connection, .. } = self.client;
        for part in self.left.by_ref() {
            if session.is_remote {
                session.impersonate(client, part.protocol, DbId(0), no_touch);
                session.mode = mode;
                session.stands_for = Some((self.op.shard, connection));
            }
            let spec = match &part.work {
                Work::Command(spec, args) | Work::Gather { spec, args, .. } => {
                    if !self.reservation.is_empty() {
                        shard.claim_reserved(&self.reservation, spec, &args.as_args());
                    }
                    Some(*spec)
                }
                _ => None,
            };

            stopwatch.turn_to(spec, shard, node);
            match part.run(shard, session, node, &mut self.barrier, self.uninterrupted, now) {
                Started::Done(reply) => self.replies.push(reply),
                Started::Incremental(op, reply) => {
                    self.incremental = Some(Incremental::Command(spec, op, reply));
                    return false;
                }
                Started::Pausing => {
                    self.incremental = Some(Incremental::Pause);
                    return false;
                }
                Started::Copying(copy) => {
                    self.incremental = Some(Incremental::Copy(copy));
                    return false;
                }
            }
        }
        true
    }
}
