//! One shard as a participant in operations: locks granted in turn, commands done one after
//! another.
//!
//! Owns what waits for a lock: tasks of operations, and the places of single commands among them.
//! Sans-IO; knows neither who sent a task nor how its answer goes back.

#![forbid(unsafe_code)]

use std::collections::HashMap;

use crate::command::{CommandSpec, IncrementalOp, NodeApi, STEP_ENTRIES, Shard};
use crate::ids::{DbId, SlotId};
use crate::journal::Records;
use crate::lock_table::{LockRequest, LockTable, OpId, SlotSet};
use crate::reply::Reply;
use crate::session::Session;
use crate::store::EntryCopy;
use crate::time::{Nanos, Now};

use super::isolation::Isolation;
use super::reservations::{ReservationId, Reservations};
use super::{ClientInfo, ShardTask, Started, SubCommand, SubReply, TaskAnswer, Work};

/// See the module's text. At most one task waits for each operation under way in the node,
/// and a client has one at a time.
#[derive(Debug, Default)]
pub struct Participant {
    locks: LockTable,
    reservations: Reservations,
    waiting: HashMap<OpId, ShardTask, rapidhash::fast::RandomState>,
    granted: Vec<OpId>,
}

/// What may run now that its lock is granted.
#[derive(Debug)]
pub enum Granted {
    /// A task may run.
    Task(ShardTask),
    /// A command that has called [`Participant::lock`] may run; it releases its lock then.
    Command(OpId),
}

impl Participant {
    /// Whether nothing is locked: the one test on the path of a single key.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.locks.is_idle() && self.reservations.is_empty()
    }

    /// Whether the slot is locked or reserved, so that commands have to wait.
    #[inline]
    pub fn is_locked(&self, slot: SlotId) -> bool {
        self.locks.is_locked(slot) || self.is_reserved(slot)
    }

    /// Whether an operation other than `holder` has locked the slot. Reservations do not count.
    pub fn is_locked_by_other(&self, slot: SlotId, holder: Option<OpId>) -> bool {
        self.locks.is_locked(slot) && !holder.is_some_and(|op| self.locks.is_granted_to(op, slot))
    }

    /// Whether the slot is reserved for a blocked client.
    pub fn is_reserved(&self, slot: SlotId) -> bool {
        self.reservations.contains(slot)
    }

    /// Reserves slots for a blocked client, until [`Participant::end_reservation`].
    pub fn reserve(&mut self, slots: SlotSet) -> ReservationId {
        self.reservations.add(slots)
    }

    /// Ends a reservation. Returns what may run now, in order of arrival.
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

    /// Operations and single commands that have locked something here, and those that wait.
    pub fn counts(&self) -> (usize, usize) {
        (self.locks.granted() + self.reservations.len(), self.locks.waiting())
    }

    /// A task has come; it is given back when it may run now.
    pub fn submit(&mut self, mut task: ShardTask) -> Option<ShardTask> {
        let Some(set) = task.lock.take() else { return Some(task) };
        task.held = Some(set.clone());
        if self.request(task.op, set, task.yields_to_waiters) {
            return Some(task);
        }
        self.waiting.insert(task.op, task);
        None
    }

    /// A single command asks for its slots, so that it has its place among operations; `true`
    /// when they are its own at once. It has no lock elsewhere and waits for nothing once they are,
    /// so nobody waits for it in turn.
    pub fn lock(&mut self, op: OpId, slots: SlotSet) -> bool {
        self.request(op, LockRequest::Slots(slots), true)
    }

    /// A command that has run for a while keeps its slots, or all of them, and goes on later; it
    /// releases its lock then. `false` while the lock by which it began is still held.
    pub fn seize(&mut self, op: OpId, slots: LockRequest) -> bool {
        self.locks.seize(op, slots)
    }

    /// Takes a task away that waits for one of these slots, and says what its end as one that waits
    /// lets run.
    pub fn refuse(&mut self, wants: impl Fn(SlotId) -> bool) -> Option<(ShardTask, Vec<Granted>)> {
        let op = *self.waiting.keys().find(|op| self.locks.asks_for(**op, &wants))?;
        let task = self.waiting.remove(&op)?;
        Some((task, self.release(op)))
    }

    /// Releases a lock: what may run now, in the order of arrival.
    pub fn release(&mut self, op: OpId) -> Vec<Granted> {
        self.reservations.withdraw(op);
        self.locks.release(op, &mut self.granted);
        self.take_granted()
    }

    fn take_granted(&mut self) -> Vec<Granted> {
        let granted = std::mem::take(&mut self.granted);
        let ready = granted
            .iter()
            .map(|op| self.waiting.remove(op).map_or(Granted::Command(*op), Granted::Task))
            .collect();
        self.granted = granted;
        self.granted.clear();
        ready
    }
}

/// A task that is being done.
#[derive(Debug)]
pub struct RunningTask {
    /// The operation that it belongs to.
    pub op: OpId,
    /// Whether its lock ends with it.
    pub release: bool,
    /// Whether an answer is awaited.
    pub wants_answer: bool,
    /// What was answered so far.
    replies: Vec<SubReply>,
    /// What it has changed, once it is done, where that goes into the journal with the changes of
    /// other shards.
    changes: Records,
    grouped: bool,
    /// Slots that its operation holds from now on.
    held: Option<LockRequest>,
    isolation: Isolation,
    client: ClientInfo,
    uninterrupted: bool,
    left: std::vec::IntoIter<SubCommand>,
    incremental: Option<Incremental>,
}

/// The part that takes steps.
#[derive(Debug)]
enum Incremental {
    Command(Option<&'static CommandSpec>, IncrementalOp, Reply),
    Copy(Box<EntryCopy>),
    /// Nothing but the next turn.
    Pause,
}

/// Takes the time of parts: the clock is read where another command begins.
struct Stopwatch {
    running: Option<(&'static CommandSpec, Nanos)>,
}

impl Stopwatch {
    fn turn_to(&mut self, spec: Option<&'static CommandSpec>, shard: &Shard, node: &dyn NodeApi) {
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
        debug_assert!(task.lock.is_none(), "its lock has been granted");
        let replies = Vec::with_capacity(task.commands.len());
        Self {
            op: task.op,
            release: task.release,
            wants_answer: task.wants_answer,
            replies,
            changes: Records::default(),
            grouped: task.grouped,
            held: task.held,
            isolation: task.isolation,
            client: task.client,
            uninterrupted: task.uninterrupted,
            left: task.commands.into_iter(),
            incremental: None,
        }
    }
}

impl RunningTask {
    /// The connection of the operation's client, if the task has just been granted its lock.
    pub fn locking_connection(&self) -> Option<u64> {
        self.held.as_ref().map(|_| self.client.connection)
    }

    /// Commands that it has still to begin.
    pub fn commands(&self) -> u64 {
        let of_part = |part: &SubCommand| match &part.work {
            Work::Pipeline(requests) => requests.len() as u64,
            _ => 1,
        };
        self.left.as_slice().iter().map(of_part).sum()
    }

    /// Does parts until all are done (`true`) or one of them has taken a step of many.
    /// `session` acts for the client.
    pub fn step(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        now: Now,
    ) -> bool {
        if let Some(slots) = self.held.take() {
            self.isolation.enter(shard, self.op, &slots, now);
            if let Some(recorder) = shard.store.recorder.as_mut().filter(|_| self.grouped) {
                recorder.hold(self.op, slots);
            }
        }
        shard.transaction_has_room = !self.isolation.no_room;
        let done = self.run_recorded(shard, session, node, self.isolation.clock(now));
        if done && self.release && self.isolation.is_atomic {
            shard.store.pins.unpin(self.op);
        }
        done
    }

    /// The answer of a task that is done.
    pub fn into_answer(self) -> TaskAnswer {
        TaskAnswer { replies: self.replies, changes: self.changes, wall_us: self.isolation.wall_us }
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
            if self.wants_answer {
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
        let mut stopwatch = Stopwatch { running: None };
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
                Work::Command(spec, _) | Work::Together { spec, .. } => Some(*spec),
                _ => None, // requests of a pipeline are timed one by one
            };
            stopwatch.turn_to(spec, shard, node);
            match part.run(shard, session, node, self.uninterrupted, now) {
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
