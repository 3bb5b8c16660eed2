//! One shard's share of a group: its requests on the way there, and their replies on the way back.
//!
//! A part belongs to the shard that fills it, and its buffers are reused.
//!
//! ```text
//! Unread --runs--------------------------------> Done, or Held until its records are journaled
//!    +---- beside scripts --> Locked --> Due --runs--^
//!    +---- behind a busy script --> Refused
//! ```

#![forbid(unsafe_code)]

mod execution;

use std::collections::VecDeque;
use std::sync::Arc;

use base::room::Reservation;
use store::journal::{Position, Recorder, Records};
use store::lock_table::{LockRequest, OpId, SlotSet};
use store::{Key, KeyHash, SendBlob};

use super::replica::ReplicaResults;
use super::reply_buffer::ReplyBuffer;
use super::reply_limit::ReplyLimit;
use super::request_buffer::{Head, RequestBuffer, RequestKind, Requester};
use crate::command::{Args, CommandSpec, NodeApi, RequestPolicy, Shard, Span, resolve};
use crate::ids::{ShardId, SlotId};
use crate::multi_shard::isolation::MAX_EVICTIONS;
use crate::multi_shard::{FromThread, SendTask, ToThread};
use crate::script::Script;
use crate::session::Session;
use crate::slot::slot_of;
use crate::time::Now;

/// Maximum size of a buffer that is kept for reuse. It includes the headers of requests and replies.
const MAX_POOLED_BYTES: usize = 512 << 10;

/// Bytes at the start of a buffer that are prefetched when a part arrives. The hardware continues.
const PREFETCHED_BYTES: usize = 512;

/// How far a [`Part`] has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PartState {
    /// Its shard has not run it, and has not replied.
    #[default]
    Unread,
    /// Its slots are locked. It runs when those of all parts are.
    Locked,
    /// All parts have their locks, so it may run.
    Due,
    /// It has run, and keeps its lock until the coordinator has journaled its records.
    Held,
    /// It has run, and has no lock.
    Done,
    /// It has not run and has no lock, because a script is busy. Holds the error.
    Refused(&'static str),
}

/// What keeps a group atomic. The coordinator and the log decide it alike for all parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Atomicity {
    /// The group only reads, or has one part. So each part may run or be refused by itself.
    #[default]
    Independent,
    /// Each part runs in the order of the log, and cannot be refused.
    Ordered,
    /// No part runs before all have their locks.
    Locked,
}

/// The item of a log entry for one shard.
#[derive(Debug, Default)]
pub struct Part {
    /// The lock requests of operations with several steps. An item that has any is no group's part.
    pub lock_tasks: Vec<SendTask>,
    /// Whether the item only marks the place at which a standby applies its source's next batches.
    pub applies_standby_batches: bool,
    /// The group, and the ID of its lock.
    pub op: OpId,
    pub(super) home: u16,
    /// How far the part has come.
    pub state: PartState,
    /// What keeps the group atomic.
    pub atomicity: Atomicity,
    /// The time of the entry, which all requests see, in microseconds since 1970.
    pub wall_us: u64,
    /// The wall clock when nothing was ahead of the part any more, or of any part if they all lock.
    pub(super) started_us: u64,
    /// Whether the part has asked for the lock of its slots.
    pub(in crate::multi_shard) has_lock: bool,
    pub(super) writes: bool,
    /// Whether the records return with the replies, to form one batch with those of the other parts.
    pub(super) returns_records: bool,
    /// The journal position of the group, if the log has given it one. Each part's shard then
    /// journals its own records, and none takes a lock.
    pub position: Option<Position>,
    /// Whether the part has seen changes that got their journal position after its entry.
    pub(super) is_overtaken: bool,
    /// Whether the part has run before, so that its shard has already counted the requests.
    pub is_repeated: bool,
    /// On a replica, the journal position whose state all reads of the group show.
    pub replica_position: Option<Position>,
    /// On a replica, the declined reads and the held log entries, if there are any.
    pub(super) replica_results: Option<Box<ReplicaResults>>,
    /// Number of the group's parts.
    pub parts: u16,
    changes: Records,
    pub(super) long_arguments: VecDeque<(u32, u32, SendBlob)>,
    /// The scripts of the requests. The part may overtake the message that announces a new one.
    scripts: Vec<Arc<Script>>,
    pub(super) requests: RequestBuffer,
    /// Room for the spans of a request with many arguments.
    many_spans: Vec<Span>,
    /// The slots of the keys whose hashes are not in `requests`.
    other_slots: Vec<SlotId>,
    locked_slots: Option<SlotSet>,
    pub(super) replies: ReplyBuffer,
    reply_limit: ReplyLimit,
    /// The group's room for writes.
    pub(super) reservation: Reservation,
}

impl Part {
    /// The shard that runs the part.
    pub fn home(&self) -> ShardId {
        ShardId(self.home)
    }

    /// Records what the log has decided for the part's entry. `is_overtaken` is set if the
    /// shard has taken a journal position since the entry was appended.
    pub fn stamp(&mut self, position: Option<Position>, has_locks: bool, is_overtaken: bool) {
        (self.position, self.is_overtaken) = (position, is_overtaken);
        self.returns_records &= self.writes || has_locks;
    }

    /// Prefetches the requests, which another core has written.
    #[inline]
    pub fn prefetch_requests(&self) {
        prefetch_start(self.requests.bytes());
    }

    /// Prefetches the replies, which the coordinator reads once all parts have returned.
    #[inline]
    pub(super) fn prefetch_replies(&self) {
        prefetch_start(self.replies.bytes());
    }

    /// Moves the part's records to the open batch of `recorder`.
    pub fn journal(&mut self, recorder: Option<&mut Recorder>) {
        match recorder {
            Some(recorder) => recorder.join(&mut self.changes),
            None => self.changes = Records::default(),
        }
    }

    /// Number of requests.
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Whether the part has no request.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of requests, of which those of one command or transaction count as one.
    pub fn commands(&self) -> u64 {
        self.requests.commands()
    }

    /// Size of the requests or replies that the next shard reads.
    pub fn transferred_bytes(&self) -> usize {
        match self.state {
            PartState::Unread | PartState::Due => self.requests.bytes().len(),
            _ => self.replies.bytes().len() + self.changes.bytes_copied(),
        }
    }

    /// Adds a request whose keys all belong to this part, and returns its size. The caller passes its
    /// large arguments.
    #[inline]
    pub(super) fn push(
        &mut self,
        requester: Requester,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        first: Option<KeyHash>,
        kind: RequestKind,
    ) -> usize {
        let keys = resolve(spec, args).keys;
        if first.is_none() || !keys.is_single() {
            self.other_slots.extend(keys.of(args).map(|n| slot_of(args.at(n))));
        }

        let before = self.requests.bytes().len();
        let head = Head::new(spec, kind, first);
        if args.blobs().is_empty() {
            self.requests.push_args(requester, head, args);
        } else {
            let short = |n| if args.blob(n).is_some() { &[][..] } else { args.at(n) };
            self.requests.push_words(requester, head, (0..args.len()).map(short));
        }
        self.requests.bytes().len() - before
    }

    /// Like [`Self::push`], for a whole command whose only key has the hash `at`.
    #[inline(always)]
    pub(super) fn push_with_key(
        &mut self,
        requester: Requester,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        at: KeyHash,
    ) -> usize {
        let before = self.requests.bytes().len();
        self.requests.push_args(requester, Head::new(spec, RequestKind::Command, Some(at)), args);
        self.requests.bytes().len() - before
    }

    /// Ensures that the part's shard knows `script`.
    pub(super) fn bring(&mut self, script: &Arc<Script>) {
        if !self.scripts.iter().any(|known| Arc::ptr_eq(known, script)) {
            self.scripts.push(script.clone());
        }
    }

    /// Adds the command `spec` for one key, with its value if it takes one.
    #[inline]
    pub(super) fn push_key(
        &mut self,
        requester: Requester,
        spec: &'static CommandSpec,
        key: Key<'_>,
        value: Option<&[u8]>,
    ) {
        if spec.request_policy == RequestPolicy::Values {
            let head = Head::new(spec, RequestKind::MgetKey, Some(key.at));
            return self.requests.push_words(requester, head, std::iter::once(key.bytes));
        }

        let head = Head::new(spec, RequestKind::Piece, Some(key.at));
        let name: &[u8] = &[]; // the head has the command
        match value {
            Some(value) => {
                self.requests.push_words(requester, head, [name, key.bytes, value].into_iter());
            }
            None => self.requests.push_words(requester, head, [name, key.bytes].into_iter()),
        }
    }

    /// The slots of all keys, in any order and with repetitions.
    pub(in crate::multi_shard) fn slots(&self) -> impl Iterator<Item = SlotId> {
        let hashed = self.requests.iter().filter_map(|request| Some(request.head.key()?.slot));
        hashed.chain(self.other_slots.iter().copied())
    }

    /// Whether the part needs its lock even if nobody else has asked for its slots.
    pub(in crate::multi_shard) fn needs_lock(&self) -> bool {
        self.returns_records && self.position.is_none() || self.atomicity == Atomicity::Locked
    }

    /// Builds the part's lock request. Returns `None` if it has no key.
    pub(in crate::multi_shard) fn lock_request(&mut self) -> Option<LockRequest> {
        let spare = self.locked_slots.take();
        self.locked_slots = SlotSet::reusing(spare, self.slots());
        self.locked_slots.clone().map(LockRequest::Slots)
    }

    /// Takes the next step, when nothing is ahead of the part on its shard. It must then return to
    /// its coordinator. `now` is the current time. Returns whether its lock is to be released.
    pub fn step(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        packer: &mut ToThread<'_>,
        now: Now,
    ) -> bool {
        let has_entry_time = shard.partition.key_shards() > 1;
        if self.state == PartState::Unread {
            self.started_us = if has_entry_time { now.wall_us } else { 0 };
            self.is_overtaken |= shard.store.recorder.as_ref().is_some_and(|it| it.is_open());
        }
        let now = if has_entry_time { Now { wall_us: self.wall_us, ..now } } else { now };
        let lock = self.locked_slots.clone().filter(|_| self.has_lock).map(LockRequest::Slots);
        if self.state == PartState::Unread && self.atomicity == Atomicity::Locked {
            lock.into_iter().for_each(|slots| shard.store.pins.pin(self.op, slots, now.unix_ms()));
            self.state = PartState::Locked;
            return false;
        } else if self.state == PartState::Due {
            shard.store.pins.unpin(self.op);
        }
        if self.writes {
            // The pieces of a command evict nothing, and groups can follow each other without a gap.
            shard.evict_for_part(MAX_EVICTIONS.max(self.len()), now);
            shard.notify_changes();
        }
        let lock = lock.filter(|_| self.returns_records);
        self.state = if lock.is_some() { PartState::Held } else { PartState::Done };
        if let (Some(recorder), Some(slots)) = (&mut shard.store.recorder, lock) {
            recorder.hold_in(self.op, slots, std::mem::take(&mut self.changes));
        }
        self.scripts.retain(|script| shard.scripts.get(&script.sha).is_none());
        self.scripts.iter().for_each(|script| shard.scripts.add(script.clone(), false));
        self.execute(shard, session, node, packer, now);
        // Either its announcement follows, or SCRIPT FLUSH has removed it.
        self.scripts.drain(..).for_each(|script| shard.scripts.forget(&script.sha));
        if let (Some(recorder), PartState::Held) = (&mut shard.store.recorder, self.state) {
            self.changes = recorder.take_held(self.op);
        }
        self.has_lock && self.state == PartState::Done
    }

    /// The connections that have lost replies to `maxmemory-clients`, and must be closed.
    #[inline]
    pub(super) fn evicted(&self) -> &[u64] {
        &self.reply_limit.evicted
    }

    /// Whether the part brings no scripts, which its first run would consume.
    pub(super) fn is_repeatable(&self) -> bool {
        self.scripts.is_empty()
    }

    /// Drops the replies, so that the part can run again.
    pub(super) fn rewind(&mut self, unpacker: FromThread<'_>) {
        self.replies.discard(unpacker);
        self.reply_limit = ReplyLimit::default();
        (self.state, self.has_lock, self.is_repeated) = (PartState::Unread, false, true);
    }

    /// Empties the part for reuse. Returns `false` if its buffers are too large to keep.
    pub(super) fn reset(&mut self) -> bool {
        debug_assert!(self.changes.is_empty(), "all records were journaled");
        self.long_arguments.clear();
        self.scripts.clear();
        self.requests.clear();
        self.other_slots.clear();
        self.replies.clear();
        self.reply_limit = ReplyLimit::default();

        self.state = PartState::Unread;
        self.has_lock = false;
        self.position = None;
        self.is_overtaken = false;
        self.is_repeated = false;
        self.replica_results = None;
        self.reservation = Reservation::default();

        let sizes = [self.requests.capacity(), self.replies.capacity(), self.changes.capacity()];
        sizes.into_iter().all(|size| size <= MAX_POOLED_BYTES)
    }
}

/// Prefetches the start of a buffer that another core has written.
#[inline]
fn prefetch_start(bytes: &[u8]) {
    store::prefetch_range(bytes.as_ptr(), bytes.len().min(PREFETCHED_BYTES));
}
