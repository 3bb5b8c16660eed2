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

use std::collections::VecDeque;
use std::sync::Arc;

use store::journal::{Position, Recorder, Records};
use store::lock_table::{LockRequest, OpId, SlotSet};
use store::{Blob, EntryHint, ExportedBlob, Key, KeyHash, SendBlob};

use crate::command::{
    Args, CommandSpec, NodeApi, RequestPolicy, Shard, Span, dispatch, execute_read, read_piece,
    resolve, run_piece,
};
use crate::ids::{ClientId, DbId, ShardId, SlotId};
use crate::multi_shard::isolation::{MAX_EVICTIONS, WaitTime};
use crate::multi_shard::participant::Stopwatch;
use crate::multi_shard::{FromThread, SendTask, ToThread};
use crate::reply::{Protocol, Reply};
use crate::script::Script;
use crate::session::{ServerMode, Session};
use crate::slot::slot_of;
use crate::time::Now;

/// Number of requests whose keys are prefetched together.
const CHUNK: usize = 32;
/// Maximum size of a buffer that is kept for reuse.
const MAX_POOLED_BYTES: usize = 256 << 10;

/// Bytes at the start of a buffer that are prefetched when a part arrives. The hardware continues.
const PREFETCHED_BYTES: usize = 256;
const CACHE_LINE_BYTES: usize = 64;

/// Prefetches the start of a buffer that another core has written.
#[inline]
fn prefetch_start<T>(items: &[T]) {
    let start = items.as_ptr().cast::<u8>();

    for offset in (0..size_of_val(items).min(PREFETCHED_BYTES)).step_by(CACHE_LINE_BYTES) {
        store::prefetch(start.wrapping_add(offset));
    }
}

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

/// The session state with which a request runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Requester {
    pub(super) connection: u64,
    pub(super) db: DbId,
    pub(super) protocol: Protocol,
    pub(super) no_touch: bool,
    pub(super) mode: ServerMode,
}

/// The header of a request. Its arguments start where those of the previous request end.
#[derive(Clone, Copy, Debug)]
struct Head {
    spec: &'static CommandSpec,
    /// Hash of the first key, if `has_key`.
    at: KeyHash,
    spans_end: u32,
    /// Index in [`Part::requesters`].
    requester: u16,
    /// The requester's database, for prefetching.
    db: DbId,
    has_key: bool,
    /// Whether the request belongs to a command or transaction that the coordinator has admitted.
    is_piece: bool,
    /// Whether the request is one key of an MGET. The key is then its only argument.
    is_mget_key: bool,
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
    /// The indexes of the reads that a replica has declined, in ascending order. Their replies are empty.
    pub(super) unserved: Vec<usize>,
    /// Number of the group's parts.
    pub parts: u16,
    changes: Records,
    pub(super) long_arguments: VecDeque<(u32, u32, SendBlob)>,
    /// The scripts of the requests. The part may overtake the message that announces a new one.
    scripts: Vec<Arc<Script>>,
    heads: Vec<Head>,
    commands: u64,
    requesters: Vec<Requester>,
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// The slots of the keys that `heads` has no hash of.
    other_slots: Vec<SlotId>,
    locked_slots: Option<SlotSet>,
    replies: Vec<u8>,
    ends: Vec<usize>,
    /// Large values of the replies, with their offsets in `replies`.
    lent: VecDeque<(usize, ExportedBlob)>,
    /// Number of replies that the coordinator has taken.
    taken: usize,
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

    /// Prefetches the requests, so that the cache misses of their buffers overlap.
    #[inline]
    pub fn prefetch_requests(&self) {
        prefetch_start(&self.heads);
        prefetch_start(&self.requesters);
        prefetch_start(&self.spans);
        prefetch_start(&self.bytes);
    }

    /// Prefetches the replies, which the coordinator reads once all parts have returned.
    #[inline]
    pub(super) fn prefetch_replies(&self) {
        prefetch_start(&self.ends);
        prefetch_start(&self.replies);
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
        self.heads.len()
    }

    /// Whether the part has no request.
    pub fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    /// Number of requests, of which those of one command or transaction count as one.
    pub fn commands(&self) -> u64 {
        self.commands
    }

    /// Size of the requests or replies that the next shard reads.
    pub fn transferred_bytes(&self) -> usize {
        match self.state {
            PartState::Unread | PartState::Due => {
                let heads = size_of_val(&self.heads[..]) + size_of_val(&self.requesters[..]);
                heads + size_of_val(&self.spans[..]) + self.bytes.len()
            }
            _ => self.replies.len() + size_of_val(&self.ends[..]) + self.changes.bytes_copied(),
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
        is_piece: bool,
    ) -> usize {
        let (keys, before) = (resolve(spec, args).keys, self.bytes.len());
        if first.is_none() || !keys.is_single() {
            self.other_slots.extend(keys.of(args).map(|n| slot_of(args.at(n))));
        }
        args.append_to(&mut self.bytes, &mut self.spans);
        self.push_head(requester, spec, first, (is_piece, false));
        size_of::<Head>() + args.len() * size_of::<Span>() + self.bytes.len() - before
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
        let before = self.bytes.len();
        args.append_short_to(&mut self.bytes, &mut self.spans);
        self.push_head(requester, spec, Some(at), (false, false));

        size_of::<Head>() + args.len() * size_of::<Span>() + self.bytes.len() - before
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
        let is_mget_key = spec.request_policy == RequestPolicy::Values;
        if !is_mget_key {
            self.spans.push(Span { start: 0, len: 0 }); // the name is in the head
        }
        self.push_word(key.bytes);
        if let Some(value) = value {
            self.push_word(value);
        }
        self.push_head(requester, spec, Some(key.at), (true, is_mget_key));
    }

    #[inline(always)]
    fn push_word(&mut self, word: &[u8]) {
        self.spans.push(Span { start: self.bytes.len() as u32, len: word.len() as u32 });
        self.bytes.extend_from_slice(word);
    }

    #[inline(always)]
    fn push_head(
        &mut self,
        requester: Requester,
        spec: &'static CommandSpec,
        first: Option<KeyHash>,
        (is_piece, is_mget_key): (bool, bool),
    ) {
        let is_new_requester = self.requesters.last() != Some(&requester);
        if is_new_requester {
            self.requesters.push(requester);
        }
        let continues =
            is_piece && !is_new_requester && self.heads.last().is_some_and(|it| it.is_piece);
        self.commands += u64::from(!continues);
        self.heads.push(Head {
            spec,
            at: first.unwrap_or_default(),
            spans_end: self.spans.len() as u32,
            requester: (self.requesters.len() - 1) as u16,
            db: requester.db,
            has_key: first.is_some(),
            is_piece,
            is_mget_key,
        });
    }

    /// The slots of all keys, in any order and with repetitions.
    pub(in crate::multi_shard) fn slots(&self) -> impl Iterator<Item = SlotId> {
        let hashed = self.heads.iter().filter(|head| head.has_key).map(|head| head.at.slot);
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

    fn execute(
        &mut self,
        shard: &mut Shard,
        session: &mut Session,
        node: &mut dyn NodeApi,
        packer: &mut ToThread<'_>,
        now: Now,
    ) {
        let mut reply = Reply { bytes: std::mem::take(&mut self.replies), ..Reply::default() };
        let mut hints = [EntryHint::default(); CHUNK];
        let mut stopwatch = Stopwatch::default();
        let mut blobs = Vec::new();
        let mut spans_start = 0;
        let mut requester = None;

        let waited = WaitTime::between(now.wall_us, self.started_us);
        // The pieces of a transaction must set the same deadlines on all shards.
        let is_start_shared = self.parts == 1 || self.atomicity == Atomicity::Locked;
        let waited_by_piece = if is_start_shared { waited } else { WaitTime::default() };
        let has_long_arguments = !self.long_arguments.is_empty();

        for (n, head) in self.heads.iter().enumerate() {
            if n % CHUNK == 0 {
                self.prefetch(n, shard, &mut hints);
            }
            if requester.replace(head.requester) != Some(head.requester) {
                let Requester { connection, db, protocol, no_touch, mode } = self.requester(head);
                session.impersonate(ClientId(0), protocol, db, no_touch);
                (session.mode, session.stands_for) = (mode, Some((self.op.shard, connection)));
                reply.protocol = protocol;
            }
            let spans = &self.spans[spans_start..head.spans_end as usize];
            spans_start = head.spans_end as usize;
            if let Some(position) = self.replica_position
                && !shard.can_read_at(session.db, self.key(head, spans), position, now)
            {
                self.unserved.push(n);
                self.ends.push(reply.bytes.len());
                continue;
            }

            // The requests of a pipeline are timed one by one.
            stopwatch.turn_to(head.is_piece.then_some(head.spec), shard, node);
            if head.is_mget_key {
                let bytes = &self.bytes[spans[0].start as usize..][..spans[0].len as usize];
                let key = Key { bytes, at: head.at, hint: hints[n % CHUNK] };
                read_piece(shard, session, key, now, &mut reply);
                self.ends.push(reply.bytes.len());
                continue;
            }
            shard.waited = if head.is_piece { waited_by_piece } else { waited };
            if has_long_arguments {
                adopt_long_arguments(&mut self.long_arguments, n, packer, &mut blobs);
            }
            let mut args = Args::new(&self.bytes, spans, &blobs);
            if head.has_key {
                args = args.with_key(head.spec.keys.first as u32, head.at, hints[n % CHUNK]);
            }
            if head.is_piece {
                run_piece(shard, session, node, head.spec, &args, now, &mut reply);
            } else if self.replica_position.is_some() {
                execute_read(shard, session, node, (head.spec, &args), now, &mut reply);
            } else {
                // Commands with keys are never incremental and never close the connection.
                dispatch(shard, session, node, Some(head.spec), &args, now, &mut reply);
                if shard.effects.blocked.take().is_some() {
                    // Only CL.THROTTLE gets here, if its limit has changed since it was routed.
                    reply.error(b"TRYAGAIN The rate limit has just been changed");
                }
            }
            self.ends.push(reply.bytes.len());
        }
        shard.waited = WaitTime::default();
        stopwatch.turn_to(None, shard, node);
        self.replies = reply.bytes;
        self.lent.extend(reply.blobs.into_iter().map(|(at, it)| (at, packer.exports.export(it))));
    }

    /// The only key of a request that has its hash.
    #[inline(never)]
    fn key(&self, head: &Head, spans: &[Span]) -> Key<'_> {
        let span = spans[if head.is_mget_key { 0 } else { head.spec.keys.first as usize }];
        let bytes = &self.bytes[span.start as usize..][..span.len as usize];

        Key { bytes, at: head.at, hint: EntryHint::default() }
    }

    /// The arguments of a whole command without large ones.
    pub(super) fn args(&self, request: usize) -> Args<'_> {
        let start = request.checked_sub(1).map_or(0, |previous| self.heads[previous].spans_end);
        let spans = &self.spans[start as usize..self.heads[request].spans_end as usize];

        Args::new(&self.bytes, spans, &[])
    }

    pub(super) fn is_unserved(&self, request: usize) -> bool {
        self.unserved.binary_search(&request).is_ok()
    }

    fn requester(&self, head: &Head) -> Requester {
        self.requesters[usize::from(head.requester)]
    }

    /// Prefetches the first keys of the [`CHUNK`] requests from index `from`.
    #[inline(never)]
    fn prefetch(&self, from: usize, shard: &Shard, hints: &mut [EntryHint; CHUNK]) {
        let heads = &self.heads[from..self.len().min(from + CHUNK)];
        let key = |head: &Head| head.has_key.then_some((head.db, head.at));
        let store = &shard.store;
        heads.iter().filter_map(key).for_each(|(db, at)| store.prefetch_head(db, at));
        heads.iter().filter_map(key).for_each(|(db, at)| store.prefetch_line(db, at));
        for (key, hint) in heads.iter().map(key).zip(hints) {
            *hint = key.map_or(EntryHint::default(), |(db, at)| store.prefetch_entry(db, at));
        }
    }

    /// Takes the next reply and its offset. It must have no large value.
    #[inline]
    pub(super) fn take_reply(&mut self) -> (usize, &[u8]) {
        let start = self.taken.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        self.taken += 1;
        (start, &self.replies[start..self.ends[self.taken - 1]])
    }

    /// Appends the next reply to `out`.
    #[inline(always)]
    pub(super) fn copy_reply(&mut self, unpacker: FromThread<'_>, out: &mut Reply) {
        if self.lent.is_empty() {
            out.bytes.extend_from_slice(self.take_reply().1);
        } else {
            self.copy_reply_with_large_values(unpacker, out);
        }
    }

    #[inline(never)]
    fn copy_reply_with_large_values(&mut self, unpacker: FromThread<'_>, out: &mut Reply) {
        let (offset, (start, reply)) = (out.bytes.len(), self.take_reply());
        out.bytes.extend_from_slice(reply);
        let end = start + reply.len();
        while self.lent.front().is_some_and(|(at, _)| *at < end) {
            let borrow =
                |(at, lent)| (at - start + offset, Blob::imported(lent, unpacker.releases));
            out.blobs.extend(self.lent.pop_front().map(borrow));
        }
    }

    /// Whether the part brings no scripts, which its first run would consume.
    pub(super) fn is_repeatable(&self) -> bool {
        self.scripts.is_empty()
    }

    /// Drops the replies, so that the part can run again.
    pub(super) fn rewind(&mut self, unpacker: FromThread<'_>) {
        self.lent.drain(..).for_each(|(_, lent)| drop(Blob::imported(lent, unpacker.releases)));
        self.replies.clear();
        self.ends.clear();
        (self.state, self.has_lock, self.is_repeated) = (PartState::Unread, false, true);
    }

    /// Empties the part for reuse. Returns `false` if its buffers are too large to keep.
    pub(super) fn reset(&mut self) -> bool {
        debug_assert!(self.lent.is_empty() && self.changes.is_empty(), "all was taken out");
        self.long_arguments.clear();
        self.scripts.clear();
        self.heads.clear();
        self.commands = 0;
        self.requesters.clear();
        self.bytes.clear();
        self.spans.clear();
        self.other_slots.clear();
        self.unserved.clear();
        self.replies.clear();
        self.ends.clear();
        (self.state, self.has_lock, self.taken) = (PartState::Unread, false, 0);
        (self.position, self.is_overtaken, self.is_repeated) = (None, false, false);
        let heads = self.heads.capacity() * size_of::<Head>();
        let spans = self.spans.capacity() * size_of::<Span>();
        let sizes = [self.bytes.capacity(), self.replies.capacity(), self.changes.capacity()];
        sizes.into_iter().chain([heads, spans]).all(|size| size <= MAX_POOLED_BYTES)
    }
}

/// Replaces `blobs` with the large arguments of `request`, which are the first of `long_arguments`.
#[inline(never)]
fn adopt_long_arguments(
    long_arguments: &mut VecDeque<(u32, u32, SendBlob)>,
    request: usize,
    packer: &ToThread<'_>,
    blobs: &mut Vec<(u32, Blob)>,
) {
    blobs.clear();

    while long_arguments.front().is_some_and(|(owner, ..)| *owner as usize == request) {
        let long = long_arguments.pop_front();
        blobs.extend(long.map(|(_, index, blob)| (index, packer.blobs.adopt(blob))));
    }
}
