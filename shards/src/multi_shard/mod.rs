//! Atomic, isolated commands across shards.
//!
//! Operations of one step form a [`Group`]. The others take locks, and have a [`MultiShardOp`] as
//! their coordinator: a state machine without I/O that emits tasks and consumes their replies. The
//! transport must deliver each once and in order. All lock requests of an operation enter the log
//! together, so each shard queues them in the same order, and there is no deadlock.
//!
//! With a journal, an operation's changes on all shards form one batch. The participants then keep
//! their locks until the coordinator has all their records.
//!
//! ```text
//! begin -> lock all shards -> [watches intact?] -> stage -> ... -> done
//!                                  | no             ^ |
//!                                  +-> release      +-+ the next stage
//! ```
//!
//! A single lock bypasses the log, and takes the commands along if they form one stage.

#![forbid(unsafe_code)]

mod first_key;
mod gather;
mod group;
mod isolation;
mod merge;
mod participant;
mod reservations;
mod scan;
mod script;
mod shared_barrier;
mod sort;
mod split;
mod staged;
mod sub_command;
#[cfg(test)]
mod tests;
mod transfer;

pub use group::{Atomicity, Destination, Group, Part, PartState, Progress, RepeatedRead};
pub use isolation::WaitTime;
pub use participant::{Granted, Participant, Refused, RunningTask};
pub use reservations::ReservationId;
pub use shared_barrier::needs_shared_barrier;
pub use sub_command::{ClientInfo, Started, SubCommand, SubReply, Visitor, Work};
pub use transfer::{FromThread, SendReply, SendTask, SendTaskReply, ToThread};

use crate::command::{
    Args, ClusterPort, CommandError, CommandSpec, OwnedArgs, RequestPolicy, ScriptCalls, hello_of,
    is_subscribe, note_watches, resolve, select_of, topic_of,
};
use crate::ids::{DbId, ShardId, SlotId};
use crate::partition::Partition;
use crate::pubsub::Subscriber;
use crate::reply::{Mark, Protocol, Reply};
use crate::script::{Caller, Limits, Scripts};
use crate::session::{Session, Topics, Transaction};
use crate::slot::slot_of;
use crate::time::{Nanos, Now};
use base::room::Reservation;
use isolation::Isolation;
use shared_barrier::SharedBarrier;
use split::{OpCommand, Parts, Splitter};
use store::journal::Records;
use store::lock_table::{LockRequest, OpId, SlotSet};
use store::pace;
use store::rdb::Dialect;

/// One shard's step in a multi-shard operation: acquire a lock, run commands in order, and release
/// the lock. The shard sends one reply, unless the task only releases.
#[derive(Debug)]
pub struct ShardTask {
    /// The operation that the task belongs to.
    pub op: OpId,
    /// The client on whose behalf the task runs.
    pub client: ClientInfo,
    /// The lock to acquire first, if any.
    pub lock: Option<LockRequest>,
    /// The commands to run, in order.
    pub commands: Vec<SubCommand>,
    /// Whether to release the lock afterwards.
    pub release: bool,
    /// Whether commands that normally yield to the event loop, such as KEYS, must run to completion
    /// at once, because the operation holds locks on other shards meanwhile.
    pub uninterrupted: bool,
    /// Whether the coordinator expects a reply to the task.
    pub wants_reply: bool,
    /// Whether the task's journal records are returned with its reply, to form one batch with those
    /// of the other shards.
    pub grouped: bool,
    /// Whether the task's lock request first lets blocked clients (as in BLPOP) be served from its
    /// hash slots. A request for the log does so before it is appended.
    pub yields_to_waiters: bool,
    /// The hash slots that the task has asked to lock; set when the task is submitted on its shard.
    held: Option<LockRequest>,
    isolation: Isolation,
    reservation: Reservation,
}

/// A shard's reply to a [`ShardTask`].
#[derive(Debug)]
pub struct TaskReply<R = SubReply> {
    /// One reply for each command of the task.
    pub replies: Vec<R>,
    /// Journal records of the task's changes, if the operation writes them as one batch.
    pub changes: Records,
    /// The operation's wall clock after this task, in microseconds since 1970.
    pub wall_us: u64,
    /// The wall clock at which the task has got its lock.
    pub started_us: u64,
}

impl<R> TaskReply<R> {
    /// Converts the replies, to pass them between threads.
    pub fn map<T>(self, convert: impl FnMut(R) -> T) -> TaskReply<T> {
        let Self { replies, changes, wall_us, started_us } = self;
        let replies = pace::each(replies).map(convert).collect();
        TaskReply { replies, changes, wall_us, started_us }
    }
}

impl TaskReply {
    /// The reply to a task that did not run, because a long-running script has locked its slots.
    pub fn busy(error: &'static str) -> Self {
        let replies = vec![SubReply::Busy(error)];
        Self { replies, changes: Records::default(), wall_us: 0, started_us: 0 }
    }
}

/// Tasks, each with its destination shard.
pub type Tasks = Vec<(ShardId, ShardTask)>;

/// The next action of a [`MultiShardOp`].
#[derive(Debug)]
pub enum Step {
    /// Send these tasks and wait for their replies.
    Go(Tasks),
    /// Append these lock requests to the log, in one entry, and wait for their replies.
    Lock(Tasks),
    /// The operation is complete. Add the records to this shard's journal batch, then send the
    /// tasks, and call [`MultiShardOp::finish`].
    Done(Tasks, Records),
}

/// The result of a finished operation.
#[derive(Debug)]
pub struct Outcome {
    /// The reply for the client.
    pub reply: Reply,
    /// Whether the client's connection must be closed.
    pub closes: bool,
    /// Whether a WATCHed key had changed, which aborted the transaction.
    pub broken: bool,
    /// The failed commands of a transaction: the index of each, and the start of its error in
    /// `reply`.
    pub failed: Vec<(usize, Mark)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Single,
    Exec,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Locking,
    Running,
    /// A lock request has met a busy script. Replies of other shards no longer matter.
    Refused,
}

/// A reply that the coordinator of a multi-shard operation still expects from a shard, and the
/// commands that the reply's parts belong to.
#[derive(Debug)]
struct PendingAnswer {
    shard: ShardId,
    items: Vec<usize>,
}

/// The sub-commands of one round trip, grouped by destination shard. Each comes with the index of
/// its command in the operation, and its own index among that command's sub-commands.
type Stage = Vec<(ShardId, Vec<(usize, usize, SubCommand)>)>;

/// The coordinator of one command or transaction that takes locks or spans shards.
#[derive(Debug)]
pub struct MultiShardOp {
    id: OpId,
    client: ClientInfo,
    kind: Kind,
    locks: Vec<(ShardId, LockRequest)>,
    phase: Phase,
    /// Shards that have already been told to release the operation's lock.
    released: Vec<ShardId>,
    /// Shards on which the client's watches must be checked.
    watched: Vec<ShardId>,
    checking_watches: bool,
    broken: bool,
    refused: Option<CommandError>,
    closes: bool,
    items: Vec<OpCommand>,
    /// The protocol of each command's reply. A HELLO in a transaction changes the protocol for
    /// later commands.
    protocols: Vec<Protocol>,
    /// Number of commands started so far.
    started: usize,
    /// The sub-command replies of each running command, in the order of its sub-commands.
    replies: Vec<Vec<Option<SubReply>>>,
    pending: Vec<PendingAnswer>,
    random: u64,
    /// Number of sub-commands sent.
    parts: usize,
    /// Whether the operation's changes on all shards are collected in `changes`, to be journaled
    /// atomically as one batch.
    grouped: bool,
    changes: Records,
    isolation: Isolation,
    reservation: Reservation,
    barrier: Option<Box<SharedBarrier>>,
    /// The index of the first command of the current stage. All earlier ones have their replies.
    stage_start: usize,
}

/// The shard state that an operation needs to run scripts.
#[derive(Clone, Copy, Debug)]
pub struct ScriptContext<'a> {
    /// The coordinating shard's script cache.
    pub scripts: &'a Scripts,
    /// Whether `maxmemory` is exhausted.
    pub no_room: bool,
    /// Whether a command such as LMOVE may run despite `no_room`.
    pub allows_moves: bool,
    /// The error for writes, if the node rejects them.
    pub no_writes: Option<&'static str>,
    /// Bytes that a script may allocate.
    pub max_memory: usize,
    /// Bytes that the roomiest replica has left for a script's writes.
    pub replica_room: usize,
    /// Whether a script's writes are copied for replicas.
    pub is_replicated: bool,
    /// The hash slots that this node serves. None of them migrates to another node while an
    /// operation runs.
    pub served: crate::stripes::StripeSet,
    /// When the operation began.
    pub started: Nanos,
    /// The script's client, if ACL rules restrict it or MONITOR or tracking observes its commands.
    pub caller: Option<&'a Caller>,
    /// The list of the script's commands for `corelane tap`, if a tap is active.
    pub tapped_calls: Option<&'a ScriptCalls>,
}

/// The parameters of a new [`MultiShardOp`].
#[derive(Clone, Copy, Debug)]
pub struct OpStart<'a> {
    /// The operation's ID.
    pub id: OpId,
    /// The assignment of slots to shards.
    pub partition: Partition,
    /// Number of logical databases.
    pub databases: u8,
    /// A random number, for RANDOMKEY.
    pub random: u64,
    /// The port on which the client connected, if it is a shard's own Redis Cluster port. The
    /// operation then covers only the hash slots of that port.
    pub port: Option<ClusterPort>,
    /// Whether changes are journaled.
    pub journaled: bool,
    /// The context for scripts; `None` if the operation cannot contain one.
    pub scripts: Option<ScriptContext<'a>>,
    /// The room for the operation's writes, if it has needed any.
    pub reservation: Option<&'a Reservation>,
}

impl MultiShardOp {
    /// Starts an operation for one command. WATCH keys are added to the session immediately, so
    /// that a disconnect also removes watches still in flight.
    pub fn from_command(
        start: OpStart<'_>,
        session: &mut Session,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> (Self, Step) {
        let spec = resolve(spec, args);
        let splitter = splitter(start, session, session.topics.as_deref());
        let mut slots = Vec::new();
        let has_buckets = splitter.needs_shards_without_keys(spec, args);
        let mut every = false;
        let item = if spec.request_policy == RequestPolicy::Watch {
            let parts = splitter.by_home(spec, args);
            note_watches(session, args);
            OpCommand::Split(spec, parts, split::Merge::All)
        } else {
            every = !splitter.slots(spec, args, &mut slots);
            splitter.split(spec, args)
        };
        let locks = match spec.request_policy {
            RequestPolicy::AllShards(gather) if !gather.needs_locks() => Vec::new(),
            _ if spec.changes_catalog() => lock_every_shard(start),
            _ if has_buckets => locks_with_buckets(start, every, slots),
            _ => locks(start, every, slots),
        };
        let mut operation = Self::new(start, session, Kind::Single, locks, vec![item]);
        let step = operation.start();
        (operation, step)
    }

    /// Starts an operation for EXEC, and ends the session's transaction and watches. If `refused`
    /// is set, no command runs and `refused` is the reply, unless a watched key has changed.
    pub fn from_exec(
        start: OpStart<'_>,
        session: &mut Session,
        refused: Option<CommandError>,
    ) -> (Self, Step) {
        debug_assert!(
            session.transaction.as_ref().is_some_and(|t| !t.refused),
            "see `command_target`"
        );
        let Transaction { mut queue, denied, .. } = *session.transaction.take().unwrap_or_default();
        if refused.is_some() {
            queue.clear();
        }
        let topics = topics_during(session, &queue);
        let mut splitter = splitter(start, session, topics.as_ref());
        let (mut items, mut slots, mut every) = (Vec::new(), Vec::new(), false);
        let (mut protocol, mut protocols) = (session.protocol, Vec::new());
        let has_script_change = queue.iter().any(crate::command::changes_scripts);
        let (mut has_buckets, mut has_deferred_script) = (false, false);
        for (n, (spec, args)) in queue.iter().enumerate() {
            pace::lookup();
            protocols.push(protocol);
            if let Some(error) = denied.get(&n) {
                items.push(OpCommand::Done(spec, sub_command::refused(error, protocol)));
                continue;
            }
            let args = args.as_args();
            every |= !splitter.slots(spec, &args, &mut slots);
            has_buckets |= splitter.needs_shards_without_keys(spec, &args);
            if has_script_change && let Some(call) = splitter.deferred_script(spec, &args, protocol)
            {
                has_deferred_script = true;
                items.push(call);
            } else {
                items.push(splitter.split(spec, &args));
            }
            if let Some(db) = select_of(spec, &args, start.databases) {
                splitter.db = db;
            }
            protocol = hello_of(spec, &args).unwrap_or(protocol);
        }
        let mut watching = Vec::new();
        for (_, key) in pace::each(session.watched.take()) {
            let slot = slot_of(&key);
            watching.push(start.partition.home(slot));
            slots.push(slot);
        }
        pace::sort_unstable_by(&mut watching, Ord::cmp);
        watching.dedup();
        let locks = if has_deferred_script || queue.iter().any(|(spec, _)| spec.changes_catalog()) {
            lock_every_shard(start)
        } else if has_buckets {
            locks_with_buckets(start, every, slots)
        } else {
            locks(start, every, slots)
        };
        let barrier = SharedBarrier::new(start.scripts.map(|it| it.scripts), &queue, &items);
        let mut operation = Self::new(start, session, Kind::Exec, locks, items);
        pace::free(queue);

        operation.barrier = barrier;
        operation.watched = watching;
        operation.refused = refused;
        operation.protocols = protocols;
        let step = operation.start();
        (operation, step)
    }

    /// Starts an operation that begins a point-in-time RDB dump on all shards. Its reply is the
    /// number of hashes that have fields with a TTL.
    pub fn from_dump(
        start: OpStart<'_>,
        session: &Session,
        spec: &'static CommandSpec,
        dialect: Dialect,
    ) -> (Self, Step) {
        let locks = locks(start, true, Vec::new());
        let parts = locks.iter().map(|(shard, _)| {
            (*shard, SubCommand::new(DbId(0), Work::BeginDump(start.port, dialect)))
        });
        let item = OpCommand::Split(spec, parts.collect(), split::Merge::Sum);
        let mut operation = Self::new(start, session, Kind::Single, locks, vec![item]);
        let step = operation.start();
        (operation, step)
    }

    fn new(
        start: OpStart<'_>,
        session: &Session,
        kind: Kind,
        locks: Vec<(ShardId, LockRequest)>,
        items: Vec<OpCommand>,
    ) -> Self {
        let several = locks.len() > 1 || items.iter().any(OpCommand::is_script);
        let grouped = start.journaled && several && items.iter().any(OpCommand::may_change);
        let isolation = Isolation {
            is_atomic: !locks.is_empty(),
            is_frozen: false,
            wall_us: 0,
            started_us: 0,
            no_room: start.scripts.is_some_and(|scripts| scripts.no_room),
        };
        Self {
            id: start.id,
            isolation,
            reservation: start.reservation.cloned().unwrap_or_default(),
            barrier: None,
            stage_start: 0,
            client: ClientInfo::of(session),
            grouped,
            changes: Records::default(),
            kind,
            locks,
            phase: Phase::Locking,
            released: Vec::new(),
            watched: Vec::new(),
            checking_watches: false,
            broken: false,
            refused: None,
            closes: false,
            replies: items.iter().map(|_| Vec::new()).collect(),
            protocols: vec![session.protocol; items.len()],
            items,
            started: 0,
            pending: Vec::new(),
            random: start.random,
            parts: 0,
        }
    }

    /// The operation's ID.
    pub fn id(&self) -> OpId {
        self.id
    }

    /// The locks that this operation holds for its Lua script. Empty if it has no script, or is
    /// still acquiring locks.
    pub fn held_by_script(&self) -> &[(ShardId, LockRequest)] {
        if self.phase == Phase::Running && self.has_script() { &self.locks } else { &[] }
    }

    /// Whether the operation locks any slot.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Whether the operation has an unfinished script, which may keep its locks for any time.
    pub fn has_script(&self) -> bool {
        self.items.iter().any(OpCommand::is_script)
    }

    /// Makes a pop such as BLPOP take no element, unless its last step is already under way.
    pub fn cancel_pop(&mut self) {
        self.items.iter_mut().for_each(OpCommand::cancel_pop);
    }

    /// The operation's commands, for statistics.
    pub fn commands(&self) -> impl Iterator<Item = &'static CommandSpec> {
        self.items.iter().map(OpCommand::spec)
    }

    /// Number of sub-commands sent so far.
    pub fn parts(&self) -> usize {
        self.parts
    }

    /// The time that the operation's commands see: `now` with the wall clock frozen, so that no key
    /// expires in the middle of an atomic operation.
    pub fn clock(&self, now: Now) -> Now {
        self.isolation.clock(now)
    }

    /// How long the operation has waited for its locks.
    pub fn waited(&self) -> WaitTime {
        self.isolation.waited()
    }

    /// Processes a shard's reply to its task.
    pub fn task_reply(&mut self, shard: ShardId, sub_reply: TaskReply) -> Step {
        if self.phase == Phase::Refused {
            return Step::Go(Vec::new());
        }
        let TaskReply { replies, mut changes, wall_us, started_us } = sub_reply;
        self.isolation.started_us = self.isolation.started_us.max(started_us);
        self.isolation.wall_us = self.isolation.wall_us.max(wall_us);
        self.changes.append(&mut changes);
        let Some(at) = self.pending.iter().position(|owed| owed.shard == shard) else {
            debug_assert!(false, "unexpected task answer");
            return Step::Go(Vec::new());
        };
        let owed = self.pending.swap_remove(at);
        if let [SubReply::Busy(error)] = replies[..] {
            // A release also withdraws a request that still waits.
            (self.phase, self.refused) = (Phase::Refused, Some(CommandError::Text(error)));
            self.released.push(shard);
            return self.done();
        }
        debug_assert!(
            self.checking_watches || owed.items.len() == replies.len(),
            "one reply a part"
        );
        if self.checking_watches {
            self.broken |= replies.iter().any(|reply| matches!(reply, SubReply::Flag(false)));
        } else {
            for (packed, reply) in pace::each(owed.items).zip(replies) {
                self.closes |= matches!(reply, SubReply::Closing(_));
                let (item, nth) = (packed >> 32, packed & 0xFFFF_FFFF);
                self.replies[item][nth] = Some(reply);
            }
        }
        if !self.pending.is_empty() {
            return Step::Go(Vec::new());
        }
        self.next()
    }

    fn start(&mut self) -> Step {
        match &self.locks[..] {
            [] => self.next(),
            [(shard, slots)] => Step::Go(self.lock_one(*shard, slots.clone())),
            locks => {
                let owed = |(shard, _): &(_, _)| PendingAnswer { shard: *shard, items: Vec::new() };
                self.pending.extend(locks.iter().map(owed));
                let request = |(shard, slots): &(_, LockRequest)| {
                    (*shard, self.task(Some(slots.clone()), Vec::new(), false))
                };
                Step::Lock(locks.iter().map(request).collect())
            }
        }
    }

    /// Decides the next step, once all outstanding replies have arrived.
    fn next(&mut self) -> Step {
        self.phase = Phase::Running;
        if self.checking_watches {
            self.checking_watches = false;
            if self.broken {
                return self.done();
            }
        } else if !self.watched.is_empty() {
            return Step::Go(self.check_watches());
        }
        loop {
            let again = self.collect();
            let stage = if again.is_empty() { self.begin_stage() } else { again };
            if stage.is_empty() {
                if self.started < self.items.len() {
                    continue; // only commands without parts so far
                }
                return self.done();
            }
            let last =
                self.started == self.items.len() && self.items.iter().all(OpCommand::is_simple);
            return self.send(stage, last);
        }
    }

    /// Requests the only lock. If the operation is one round of sub-commands for that shard, they
    /// are sent along.
    fn lock_one(&mut self, shard: ShardId, slots: LockRequest) -> Tasks {
        let mut task = self.task(Some(slots), Vec::new(), false);
        let mut items = Vec::new();
        if self.watched.is_empty() && self.items.iter().all(|item| item.is_one_step_at(shard)) {
            self.barrier = None; // that shard sees all replies
            for (item, nth, part) in self.begin_stage().into_iter().flat_map(|(_, parts)| parts) {
                items.push(item << 32 | nth);
                task.commands.push(part);
            }
            task.release = !self.grouped;
            self.released.extend(task.release.then_some(shard));
        }
        self.pending.push(PendingAnswer { shard, items });
        vec![(shard, task)]
    }

    fn check_watches(&mut self) -> Tasks {
        self.checking_watches = true;
        let db = DbId(0); // ignored: each watch has its own database
        let homes = std::mem::take(&mut self.watched);
        homes
            .into_iter()
            .map(|shard| {
                self.pending.push(PendingAnswer { shard, items: Vec::new() });
                (shard, self.task(None, vec![SubCommand::new(db, Work::WatchesUnbroken)], false))
            })
            .collect()
    }

    /// Starts the next commands, up to and including the first one that needs several round trips
    /// to the shards. A write that the barrier delays also ends the stage.
    fn begin_stage(&mut self) -> Stage {
        self.stage_start = self.started;
        if let Some(barrier) = &mut self.barrier {
            barrier.begin_stage();
        }

        let mut stage = Vec::new();
        while self.started < self.items.len() {
            let n = self.started;
            if let Some(barrier) = &mut self.barrier
                && !barrier.admit(n, &mut self.items[n], self.protocols[n])
            {
                break;
            }

            self.started += 1;
            let parts = self.items[n].start();
            self.put(n, parts, &mut stage);
            if !self.items[n].is_simple() {
                break;
            }
        }
        stage
    }

    fn put(&mut self, item: usize, parts: Parts, stage: &mut Stage) {
        self.parts += parts.len();
        self.replies[item] = parts.iter().map(|_| None).collect();
        for (nth, (home, mut part)) in parts.into_iter().enumerate() {
            pace::lookup();
            if !self.items[item].is_script() {
                part.protocol = self.protocols[item];
            }
            match stage.iter_mut().find(|(shard, _)| *shard == home) {
                Some((_, list)) => list.push((item, nth, part)),
                None => stage.push((home, vec![(item, nth, part)])),
            }
        }
    }

    /// Passes the shards' replies to their commands, and returns the sub-commands of the next
    /// stage.
    fn collect(&mut self) -> Stage {
        let mut stage = Vec::new();
        for n in self.stage_start..self.started {
            if self.replies[n].is_empty() {
                continue;
            }
            pace::lookup();

            let replies: Option<Vec<SubReply>> =
                std::mem::take(&mut self.replies[n]).into_iter().collect();
            let replies = replies.expect("all parts are answered");
            let random = self.random.rotate_left(n as u32);
            if let Some(script) = self.items[n].script_mut() {
                script.note_records(&mut self.changes);
            }
            let parts = self.items[n].resume(replies, self.protocols[n], random);
            self.put(n, parts, &mut stage);

            if let Some(barrier) = &mut self.barrier {
                barrier.note(n, &self.items[n]);
            }
        }
        stage
    }

    /// Sends one round of sub-commands to their shards. If it is the `last` round, the shards are
    /// also told to release their locks where possible.
    fn send(&mut self, stage: Stage, last: bool) -> Step {
        let last = last && !self.grouped;
        let mut tasks: Tasks = Vec::new();
        for (shard, list) in stage {
            let items = list.iter().map(|(item, nth, _)| item << 32 | nth).collect();
            self.pending.push(PendingAnswer { shard, items });
            let parts = pace::each(list).map(|(_, _, part)| part).collect();
            let release = last && self.locks.iter().any(|(held, _)| *held == shard);
            if release {
                self.released.push(shard);
            }
            tasks.push((shard, self.task(None, parts, release)));
        }
        if last {
            tasks.extend(self.release_all());
        }
        Step::Go(tasks)
    }

    fn done(&mut self) -> Step {
        Step::Done(self.release_all(), std::mem::take(&mut self.changes))
    }

    /// Builds release tasks for all remaining locks.
    fn release_all(&mut self) -> Tasks {
        let held = self.locks.iter().map(|(shard, _)| *shard);
        let left: Vec<ShardId> = held.filter(|shard| !self.released.contains(shard)).collect();
        self.released.extend(&left);
        left.into_iter().map(|shard| (shard, self.task(None, Vec::new(), true))).collect()
    }

    fn task(
        &self,
        lock: Option<LockRequest>,
        commands: Vec<SubCommand>,
        release: bool,
    ) -> ShardTask {
        let uninterrupted = !self.locks.is_empty();
        let wants_reply = lock.is_some() || !commands.is_empty();
        ShardTask {
            op: self.id,
            client: self.client,
            lock,
            commands,
            release,
            uninterrupted,
            wants_reply,
            grouped: self.grouped,
            yields_to_waiters: self.phase == Phase::Locking,
            held: None,
            isolation: self.isolation,
            reservation: self.reservation.clone(),
        }
    }

    /// Builds the operation's reply. Keyless commands run now through `local`, which returns
    /// whether the connection must close.
    pub fn finish(
        self,
        local: &mut dyn FnMut(&'static CommandSpec, &Args<'_>, &mut Reply) -> bool,
    ) -> Outcome {
        let mut reply = Reply::new(self.client.protocol);
        let (mut closes, mut failed) = (self.closes, Vec::new());
        if self.broken {
            reply.null_array();
            return Outcome { reply, closes, broken: true, failed };
        }
        if let Some(error) = self.refused {
            reply.error(error.text().as_bytes());
            return Outcome { reply, closes, broken: false, failed };
        }
        if self.kind == Kind::Exec {
            reply.array(self.items.len());
        }
        for (index, item) in pace::each(self.items).enumerate() {
            let mark = reply.mark();
            match item {
                OpCommand::Local(spec, args) | OpCommand::Announced(spec, args, _) => {
                    closes |= local(spec, &args.as_args(), &mut reply);
                }
                OpCommand::Done(_, sub_reply) => reply.append(sub_reply),
                // Finished before its parts were answered.
                OpCommand::Split(..) | OpCommand::Staged(..) => {
                    reply.append(sub_command::missing_reply(reply.protocol));
                }
            }
            if self.kind == Kind::Exec && reply.is_error_since(mark) {
                failed.push((index, mark));
            }
        }
        Outcome { reply, closes, broken: false, failed }
    }
}

/// All channels and patterns that a client may be subscribed to at some point during the
/// transaction `queue`; `None` if the transaction changes no subscription.
fn topics_during(session: &Session, queue: &[(&'static CommandSpec, OwnedArgs)]) -> Option<Topics> {
    let of_pubsub = |spec: &CommandSpec| spec.request_policy == RequestPolicy::Subscribe;
    if !queue.iter().any(|(spec, _)| of_pubsub(spec)) {
        return None;
    }
    let mut topics = session.topics.as_deref().cloned().unwrap_or_default();
    for (spec, args) in queue.iter().filter(|(spec, _)| of_pubsub(spec) && is_subscribe(spec)) {
        let names = &mut topics.0[topic_of(spec) as usize];
        args.as_args().from(1).for_each(|name| _ = names.insert(name));
    }
    Some(topics)
}

fn splitter<'a>(start: OpStart<'a>, session: &Session, topics: Option<&'a Topics>) -> Splitter<'a> {
    let (db, connection) = (session.db, session.connection);
    let scripts = start.scripts.map(|context| {
        let limits = Limits {
            protocol: session.protocol,
            db,
            mode: session.mode,
            read_only: false,
            no_room: context.no_room,
            allows_moves: context.allows_moves,
            no_writes: context.no_writes,
            max_memory: context.max_memory,
            replica_room: context.replica_room,
            is_replicated: context.is_replicated,
        };
        (context, limits)
    });
    Splitter {
        partition: start.partition,
        db,
        databases: start.databases,
        port: start.port,
        subscriber: Subscriber { shard: start.id.shard, connection },
        topics,
        scripts,
    }
}

/// Groups `slots`, or all slots if `every` is set, into lock requests in ascending shard order.
fn locks(start: OpStart<'_>, every: bool, mut slots: Vec<SlotId>) -> Vec<(ShardId, LockRequest)> {
    let OpStart { partition, port, .. } = start;
    if let (true, Some(port)) = (every, port) {
        return vec![(port.home, LockRequest::All)];
    }
    if every {
        return (0..partition.key_shards()).map(|n| (ShardId(n), LockRequest::All)).collect();
    }
    pace::sort_unstable_by(&mut slots, Ord::cmp);
    slots.dedup();
    slots
        .chunk_by(|a, b| partition.home(*a) == partition.home(*b))
        .map(|chunk| (partition.home(chunk[0]), LockRequest::Slots(SlotSet::from_ascending(chunk))))
        .collect()
}

/// Locks all slots on every shard, including the shards without keys.
fn lock_every_shard(start: OpStart<'_>) -> Vec<(ShardId, LockRequest)> {
    (0..start.partition.shards()).map(|n| (ShardId(n), LockRequest::All)).collect()
}

/// Groups `slots` into lock requests, locking each slot both on the shard that owns its keys and on
/// the shard that owns its token buckets.
fn locks_with_buckets(
    start: OpStart<'_>,
    every: bool,
    slots: Vec<SlotId>,
) -> Vec<(ShardId, LockRequest)> {
    if every {
        return lock_every_shard(start);
    }
    let mut by_shard = std::collections::BTreeMap::<ShardId, Vec<SlotId>>::new();
    for slot in pace::each(slots) {
        for partition in [start.partition, start.partition.spread()] {
            by_shard.entry(partition.home(slot)).or_default().push(slot);
        }
    }
    let request = |(shard, slots)| Some((shard, LockRequest::Slots(SlotSet::new(slots)?)));
    by_shard.into_iter().filter_map(request).collect()
}
