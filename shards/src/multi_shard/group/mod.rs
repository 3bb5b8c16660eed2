//! One-step operations of a shard's clients, which enter the log together as one entry.
//!
//! An operation has one step if none of its requests depends on another's reply: MGET, MSET, DEL,
//! EXISTS, a pipeline, or a simple transaction. Each of its keys becomes a request in the [`Part`] of
//! the key's home. All shards run their parts in the order of the log, so the operation is atomic
//! without a lock. A group is a state machine without I/O, and allocates nothing once it is warm.
//!
//! ```text
//! add operations -> depart: parts into the log -> parts return -> journal, release -> replies
//! ```

#![forbid(unsafe_code)]

mod part;
mod repetition;
mod replica;
mod replies;
mod reply_buffer;
mod reply_limit;
mod request_buffer;
mod simple;

pub use part::{Atomicity, Part, PartState};
pub use replica::RepeatedRead;

use crate::command::{
    Args, CommandSpec, Flags, Group as CommandGroup, RequestPolicy, Shard, Span, home_of_keys,
    resolve, script_of, sort,
};
use crate::ids::{ShardId, SlotId};
use crate::partition::Partition;
use crate::reply::Protocol;
use crate::session::{Session, Transaction};
use crate::time::Nanos;
use base::room::Reservation;
use request_buffer::{RequestKind, Requester};
use store::journal::Recorder;
use store::lock_table::OpId;
use store::{Blob, BlobSource, KeyHash};

/// Requests for each shard at which a group is full: about 100 us of work.
const MAX_REQUESTS_PER_PART: usize = 512;
/// Number of other requests that take as long as a script.
const SCRIPT_WEIGHT: usize = 8;
/// Operations at which a group is full.
const MAX_OPERATIONS: usize = 1_024;
/// Requests above which a group's buffers are not reused.
const MAX_POOLED_REQUESTS: usize = 64 << 10;
/// Bytes of copied arguments above which a group's buffers are not reused.
const MAX_POOLED_BYTES: usize = 1 << 20;

/// Where the requests of a one-step command run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The whole command runs on this shard.
    Home(ShardId),
    /// The command runs for each key, at its home.
    EachKey,
}

impl Destination {
    /// [`Self::EachKey`] for a valid call of MGET, MSET, DEL or the like, without large arguments.
    pub fn each_key(spec: &CommandSpec, args: &Args<'_>) -> Option<Self> {
        let is_valid = match spec.request_policy {
            RequestPolicy::Values | RequestPolicy::Sum => true,
            RequestPolicy::All => !args.len().is_multiple_of(2),
            _ => false,
        };
        (is_valid && args.blobs().is_empty()).then_some(Self::EachKey)
    }

    /// The destination of a command in a transaction, or `None` if it needs an operation with locks.
    pub fn in_transaction(
        partition: Partition,
        spec: &'static CommandSpec,
        args: &Args<'_>,
    ) -> Option<Self> {
        let uses_keys = spec.flags.has(Flags::READONLY) || spec.flags.has(Flags::WRITE);
        if !uses_keys
            || spec.request_policy == RequestPolicy::Script
            || spec.group == CommandGroup::Limits
            || spec.flags.has(Flags::BLOCKING)
            || sort::reads_any_slot(spec, args)
        {
            return None;
        }
        home_of_keys(partition, spec, args).map(Self::Home).or_else(|| Self::each_key(spec, args))
    }
}

/// The consecutive commands of one client in a group.
#[derive(Clone, Copy, Debug)]
struct Operation {
    connection: u64,
    protocol: Protocol,
    /// Number of its entries in [`Group::commands`].
    commands: u32,
    started: Nanos,
}

/// A command whose reply the coordinator owes.
#[derive(Clone, Copy, Debug)]
struct Command {
    spec: &'static CommandSpec,
    shape: Shape,
    /// Whether CLIENT REPLY suppresses the reply.
    is_silent: bool,
}

#[derive(Clone, Copy, Debug)]
enum Shape {
    /// One request, which its home admits and counts.
    Forwarded,
    /// Consecutive commands like [`Self::Forwarded`], none of which is silent.
    Run { requests: u32 },
    /// One request of a transaction.
    Whole,
    /// A request for each key. The command's arguments are copied up to `spans_end`, for SLOWLOG.
    EachKey { keys: u32, spans_end: u32 },
    /// EXEC of the following `commands`.
    Transaction { commands: u32 },
}

/// What a group needs after one of its parts has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Other parts are away.
    Waits,
    /// A write has met a busy script. Release the group's locks on all shards, which also returns
    /// the parts that wait for them.
    Refused(&'static str),
    /// All parts have their locks. Send them again: [`Group::take_parts`].
    Due,
    /// Call [`Group::journal`], release the locks of [`Group::holders`], and write the replies.
    Done,
}

/// One-step operations that share an entry of the log. Either all of them may write, or none.
#[derive(Debug, Default)]
pub struct Group {
    id: OpId,
    writes: bool,
    is_on_replica: bool,
    /// Whether the group takes no further operation.
    is_sealed: bool,
    /// The part of each shard, unless it is away or has never been needed.
    parts: Vec<Option<Box<Part>>>,
    /// The shards with requests.
    homes: Vec<ShardId>,
    away: usize,
    /// The error of a refused part, if that keeps all parts from running.
    rejection: Option<&'static str>,
    operations: Vec<Operation>,
    commands: Vec<Command>,
    /// The home of each request.
    order: Vec<ShardId>,
    /// Number of requests that are scripts.
    scripts: usize,
    /// Number of pipelined reads for other shards that the metrics have not counted.
    forwarded_reads: u64,
    /// Large arguments with their home, request and index. Parsed requests still refer to them.
    long_arguments: Vec<(ShardId, u32, u32, Blob)>,
    /// Size of the requests that are not in `copied_bytes`.
    other_bytes: usize,
    copied_bytes: Vec<u8>,
    copied_spans: Vec<Span>,
    cursor: replies::Cursor,
    /// The room for the requests and writes of long operations.
    pub reservation: Reservation,
}

impl Group {
    /// Prepares an empty group for the operations that write, or for those that only read.
    pub fn open(&mut self, id: OpId, writes: bool, shard: &Shard) {
        self.id = id;
        self.writes = writes;
        self.is_on_replica = shard.replica.is_some();
        self.is_sealed = false;
        self.parts.resize_with(shard.partition.shards().into(), || None);
    }

    /// The group's ID, which is also that of its locks.
    pub fn id(&self) -> OpId {
        self.id
    }

    /// Whether the group is for operations that write.
    pub fn writes(&self) -> bool {
        self.writes
    }

    /// Makes the current operation the last one, since it may wake a blocked client. Such a client is
    /// served only when a part ends.
    pub fn seal(&mut self) {
        self.is_sealed = true;
    }

    /// The shards that have a part.
    pub fn homes(&self) -> &[ShardId] {
        &self.homes
    }

    /// The slots of all keys, in any order and with repetitions, until the parts are taken.
    pub fn slots(&self) -> impl Iterator<Item = SlotId> {
        self.present_parts().flat_map(|part| part.slots())
    }

    /// The parts with requests that are not away.
    fn present_parts(&self) -> impl Iterator<Item = &Part> {
        self.homes.iter().filter_map(|home| self.parts[usize::from(home.0)].as_deref())
    }

    /// Whether further operations should go into the next group.
    pub fn is_full(&self) -> bool {
        self.is_sealed
            || self.order.len() + self.scripts * SCRIPT_WEIGHT
                >= MAX_REQUESTS_PER_PART * self.homes.len().max(1)
            || self.operations.len() >= MAX_OPERATIONS
            || self.has_long_requests()
    }

    /// Whether the group is full by the size of its requests.
    pub fn has_long_requests(&self) -> bool {
        self.copied_bytes.len() + self.other_bytes >= MAX_POOLED_BYTES / 2
    }

    /// Begins a client's operation. The next commands belong to it.
    pub fn begin(&mut self, session: &Session, started: Nanos) {
        let Session { connection, protocol, .. } = *session;
        self.operations.push(Operation { connection, protocol, commands: 0, started });
    }

    /// Adds a command. One for [`Destination::EachKey`] must have been admitted. `first` is the hash
    /// of its first key, if known.
    pub fn push(
        &mut self,
        (shard, session): (&Shard, &Session),
        destination: Destination,
        command: (&'static CommandSpec, &Args<'_>),
        first: Option<KeyHash>,
        is_silent: bool,
    ) {
        let shape = match destination {
            Destination::Home(home) => {
                self.push_request(home, session, command, first, RequestKind::Command);
                self.forwarded_reads +=
                    u64::from(home != shard.id && command.0.flags.has(Flags::READONLY));
                if command.0.request_policy == RequestPolicy::Script {
                    self.scripts += 1;
                    let script = script_of(&shard.scripts, command.0, command.1);
                    let part = self.parts[usize::from(home.0)].as_mut();
                    part.zip(script).into_iter().for_each(|(part, script)| part.bring(script));
                }
                Shape::Forwarded
            }
            Destination::EachKey => {
                command.1.append_to(&mut self.copied_bytes, &mut self.copied_spans);
                self.push_keys(shard, session, command)
            }
        };
        self.push_command(Command { spec: command.0, shape, is_silent });
    }

    /// Adds an admitted EXEC, whose commands all have a [`Destination::in_transaction`].
    pub fn push_transaction(
        &mut self,
        (shard, session): (&Shard, &Session),
        exec: &'static CommandSpec,
        transaction: &Transaction,
        is_silent: bool,
    ) {
        let shape = Shape::Transaction { commands: transaction.queue.len() as u32 };
        self.push_command(Command { spec: exec, shape, is_silent });
        for (spec, args) in &transaction.queue {
            store::pace::lookup();

            let args = args.as_args();
            let command = (resolve(spec, &args), &args);
            let shape = match home_of_keys(shard.partition, command.0, &args) {
                Some(home) => {
                    self.push_request(home, session, command, None, RequestKind::Piece);
                    Shape::Whole
                }
                None => {
                    self.other_bytes += args.from(1).map(<[u8]>::len).sum::<usize>();
                    self.push_keys(shard, session, command)
                }
            };
            self.commands.push(Command { spec: command.0, shape, is_silent });
        }
    }

    fn push_command(&mut self, command: Command) {
        self.commands.push(command);
        self.operations.last_mut().into_iter().for_each(|operation| operation.commands += 1);
    }

    fn push_request(
        &mut self,
        home: ShardId,
        session: &Session,
        command: (&'static CommandSpec, &Args<'_>),
        first: Option<KeyHash>,
        kind: RequestKind,
    ) {
        let part = self.part_for_request(home);
        let request = part.len() as u32;
        let added_bytes = part.push(requester_of(session), command, first, kind);
        self.other_bytes += added_bytes;
        for (index, blob) in command.1.blobs() {
            self.long_arguments.push((home, request, *index, blob.clone()));
        }
    }

    fn push_keys(
        &mut self,
        shard: &Shard,
        session: &Session,
        (spec, args): (&'static CommandSpec, &Args<'_>),
    ) -> Shape {
        let (requester, step) = (requester_of(session), spec.keys.step as usize);
        for n in (1..args.len()).step_by(step) {
            let (key, value) = (args.key(n, shard.hasher()), (step > 1).then(|| args.at(n + 1)));
            self.part_for_request(shard.partition.home(key.at.slot))
                .push_key(requester, spec, key, value);
        }
        let keys = ((args.len() - 1) / step) as u32;
        Shape::EachKey { keys, spans_end: self.copied_spans.len() as u32 }
    }

    #[inline(always)]
    fn part_for_request(&mut self, home: ShardId) -> &mut Part {
        self.order.push(home);
        let part = self.parts[usize::from(home.0)].get_or_insert_default();
        if part.is_empty() {
            self.homes.push(home);
        }
        part
    }

    /// Whether the group needs one place in the journal for all its parts.
    pub fn is_in_journal_order(&self, shard: &Shard) -> bool {
        self.homes.len() > 1
            && shard.store.recorder.is_some()
            && (self.writes || (shard.orders_reads && !self.is_on_replica))
    }

    /// Closes the group. Its parts must then enter the log as one entry: [`Self::take_parts`].
    pub fn depart(&mut self, shard: &Shard, blobs: &BlobSource) {
        let atomicity = match self.writes && self.homes.len() > 1 {
            false => Atomicity::Independent,
            // The scripts of an only key shard do not announce themselves in the log.
            true if shard.partition.key_shards() == 1 => Atomicity::Locked,
            true => Atomicity::Ordered,
        };
        let returns_records = self.is_in_journal_order(shard);
        let parts = self.homes.len() as u16;
        let replica_position = self.is_on_replica.then(|| shard.recorded_position());

        for home in &self.homes {
            let Some(part) = &mut self.parts[usize::from(home.0)] else { continue };
            (part.op, part.home, part.atomicity) = (self.id, home.0, atomicity);
            (part.writes, part.returns_records, part.parts) = (self.writes, returns_records, parts);
            part.replica_position = replica_position;
            part.reservation = self.reservation.clone();
        }
        for (home, request, index, blob) in self.long_arguments.drain(..) {
            let Some(part) = &mut self.parts[usize::from(home.0)] else { continue };
            part.long_arguments.push_back((request, index, blobs.detach(blob)));
        }
    }

    /// The number of pipelined reads for other shards that were added since the last call.
    pub fn take_forwarded_reads(&mut self) -> u64 {
        std::mem::take(&mut self.forwarded_reads)
    }

    /// Takes all parts, to send them to their homes.
    pub fn take_parts(&mut self) -> impl Iterator<Item = Box<Part>> {
        self.away = self.homes.len();
        self.homes.iter().filter_map(|home| self.parts[usize::from(home.0)].take())
    }

    /// Takes back a part from its home.
    pub fn part_returned(&mut self, mut part: Box<Part>) -> Progress {
        let (state, atomicity, home) = (part.state, part.atomicity, usize::from(part.home));
        if state == PartState::Locked {
            part.state = PartState::Due;
        }
        part.prefetch_replies();
        self.parts[home] = Some(part);
        self.away -= 1;
        match state {
            PartState::Refused(error) if atomicity == Atomicity::Locked => {
                match self.rejection.replace(error) {
                    _ if self.away == 0 => Progress::Done,
                    None => Progress::Refused(error),
                    Some(_) => Progress::Waits,
                }
            }
            _ if self.away > 0 => Progress::Waits,
            PartState::Locked if self.rejection.is_none() => {
                let started_us = self.present_parts().map(|part| part.started_us).max();
                let parts = self.parts.iter_mut().flatten();
                parts.for_each(|part| part.started_us = started_us.unwrap_or(0));
                Progress::Due
            }
            _ => Progress::Done,
        }
    }

    /// Adds the records of all parts to this shard's batch, before any lock is released.
    pub fn journal(&mut self, mut recorder: Option<&mut Recorder>) {
        for home in &self.homes {
            let Some(part) = &mut self.parts[usize::from(home.0)] else { continue };
            part.journal(recorder.as_deref_mut());
        }
    }

    /// The shards on which a finished group may still have a lock.
    pub fn holders(&self) -> impl Iterator<Item = ShardId> {
        let is_holder = |part: &&Part| matches!(part.state, PartState::Held | PartState::Due);
        self.present_parts().filter(is_holder).map(Part::home)
    }

    /// The connections of a finished group that have lost replies to `maxmemory-clients`. They must be
    /// closed before any reply is written.
    pub fn evicted_connections(&self) -> impl Iterator<Item = u64> {
        self.present_parts().flat_map(Part::evicted).copied()
    }

    /// Empties a finished group for reuse. Returns `false` if it is too large to keep.
    pub fn reset(&mut self) -> bool {
        for home in self.homes.drain(..) {
            self.parts[usize::from(home.0)].take_if(|part| !part.reset());
        }
        self.operations.clear();
        self.commands.clear();
        self.order.clear();
        self.copied_bytes.clear();
        self.copied_spans.clear();
        (self.rejection, self.cursor, self.other_bytes) = (None, replies::Cursor::default(), 0);
        self.scripts = 0;
        self.reservation = Reservation::default();
        self.order.capacity() <= MAX_POOLED_REQUESTS
            && self.copied_bytes.capacity() <= MAX_POOLED_BYTES
    }
}

#[inline]
fn requester_of(session: &Session) -> Requester {
    let Session { connection, db, protocol, no_touch, mode, .. } = *session;
    // A home must not discard popped data.
    let no_evict = session.no_evict | session.awaits_pop;

    Requester { connection, db, protocol, no_touch, no_evict, mode }
}
