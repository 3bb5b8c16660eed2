//! A shard's part in a replicated cache: it streams its writes to the replication thread or applies
//! the primary's, and holds replies until they are replicated.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use driver::{ConnKey, Payload, Wait};
use replication::{ResyncChunk, ShardReplica, ShardReplication};
use shards::change_table::ReadSet;
use shards::command::Shard;
use shards::ids::{ClientId, DbId, SlotId};
use shards::room::{self, Need};
use shards::stripes::StripeSet;
use shards::time::{Nanos, Now};
use store::journal::{BatchHead, Loader, Position, Recorder, SlotRange, WholeValues};
use store::snapshot::{Chunk, Walk};
use store::{ReplicaRepacking, Store};

use super::rebalance::SharedRebalance;
use super::slots::ShardSlots;
use super::standby::DeferredBatches;
use super::verification::Verification;
use crate::replication::port::{Directive, Mode, Route, StreamBuffer};
use crate::replication::{BatchIndex, ReplicationPort, lease_clock};

/// Retry interval of a shard's replication work while a ring is full, a hash slot is locked or
/// local work is unfinished.
const RETRY_NS: u64 = Nanos::MILLISECOND.0;

/// Chunks of a full resync below this size use no flow-control credit, so that scanning nearly
/// empty hash slots never waits for the replication thread.
const FREE_CHUNK_BYTES: usize = 512;

/// Maximum capacity of the buffer that a scan keeps for its next step.
const MAX_KEPT_CHUNK_BYTES: usize = 256 << 10;

/// Size of applied batches up to which a snapshot follows their changes without asking for room.
const SHORT_BATCH_BYTES: usize = 1 << 20;
/// The copies of applied batches that following their changes can take.
const FOLLOWED_COPIES: usize = 4;

/// How long a scan waits for the room to copy a long element, before it logs that.
const ROOM_WARNING_DELAY: Duration = Duration::from_secs(10);

/// The client ID under which the shard dumps its keys for the backup before a full resync. Real
/// clients are numbered from 1.
const BACKUP: ClientId = ClientId(0);

/// A reply that waits for replication: the position of the node's last write batch when it was
/// built, its connection and its bytes.
pub(super) type HeldReply = (Position, ConnKey, Payload);

struct OutgoingWalk {
    id: u64,
    walk: Walk,
    /// The buffer of each step, which is empty between two steps.
    chunk: Chunk,
    /// The hash slot ranges whose keys remain to be sent to another node after the current range,
    /// in reverse order.
    rest: Vec<SlotRange>,
    /// Whether the last step of the scan that sends keys to another node had to wait for a
    /// multi-shard operation or a snapshot.
    is_held: bool,
    /// Whether the scan that sends keys to another node is partway through a large collection, so
    /// that concurrent changes to that collection are being tracked.
    is_following: bool,
    /// The current wait for room, if there is one.
    room_wait: Option<RoomWait>,
}

/// A scan's wait for the room of its next step.
struct RoomWait {
    since: Instant,
    is_logged: bool,
}

impl OutgoingWalk {
    fn walk_of(slots: SlotRange) -> Walk {
        Walk::new(slots).with_strings_in_parts().asking_for_room()
    }

    /// Notes that a step has lacked room. After a while the scan uses the reserve, and then it logs.
    fn wait_for_room(&mut self) {
        let wait =
            self.room_wait.get_or_insert(RoomWait { since: Instant::now(), is_logged: false });
        let waited = wait.since.elapsed();

        if waited >= Walk::RESERVE_DELAY {
            self.walk.use_reserve();
        }
        if waited >= ROOM_WARNING_DELAY && !std::mem::replace(&mut wait.is_logged, true) {
            tracing::warn!(
                "cannot send the keys to another node: too little free memory for a copy of a \
                 collection's longest element, or of the users and functions; delete keys or \
                 raise the limit"
            );
        }
    }
}

pub(super) struct ShardMember {
    pub(super) port: ReplicationPort,
    pub(super) mode: Mode,
    pub(super) route: Route,
    /// The version and arrival time of the replication thread's latest mode change, while the shard
    /// has not completed it.
    pub(super) unsettled: Option<(u64, Nanos)>,
    /// On a replica, the replication stream position of the last batch of writes applied to the
    /// store.
    pub(super) applied: Option<Position>,
    /// On a standby, the batches that a read in progress keeps the shard from applying.
    pub(super) deferred: Option<DeferredBatches>,
    /// Batches of writes that have not been sent to the replication thread yet.
    buffer: Option<Box<StreamBuffer>>,
    walk: Option<OutgoingWalk>,
    is_dumping: bool,
    /// The number with which the replication thread has started the last dump.
    dump_number: u64,
    /// While this guard is held, RENAME is replicated as a write of the whole value instead of as a
    /// rename. This is needed because a snapshot or full resync may have captured the source and
    /// destination keys at different times.
    whole_values: Option<WholeValues>,
    pub(super) gated: VecDeque<HeldReply>,
    /// Replies to reads that wait until the changes before them are recorded by key.
    pub(super) gated_reads: VecDeque<(ReadSet, HeldReply)>,
    pub(super) slots: ShardSlots,
    pub(super) verification: Verification,
    repacking: ReplicaRepacking,
}

impl ShardMember {
    pub(super) fn new(port: ReplicationPort) -> Self {
        let (mode, route) = match port.starts_as_replica {
            true => (Mode::Replica, Route::Wait),
            false => (Mode::Standalone, Route::Local),
        };
        let gated = VecDeque::new();
        Self {
            port,
            mode,
            route,
            unsettled: None,
            applied: None,
            deferred: None,
            buffer: None,
            walk: None,
            is_dumping: false,
            dump_number: 0,
            whole_values: None,
            gated,
            gated_reads: VecDeque::new(),
            slots: ShardSlots::default(),
            verification: Verification::default(),
            repacking: ReplicaRepacking::default(),
        }
    }

    /// Applies a mode and routing update from the replication thread. Returns whether clients may
    /// stay connected if the routing has changed.
    pub(super) fn direct(
        &mut self,
        directive: Directive,
        shard: &mut Shard,
        has_journal: bool,
        now: Now,
    ) -> bool {
        let Directive { generation, mode, route, end, topology, slots, upstream, .. } = directive;
        if mode != self.mode || self.verification.has_expired(now.mono) {
            self.verification.end(&mut shard.store);
        }

        let was_serving = self.serves_keys(shard);
        self.slots.direct(slots, route, shard);
        let keeps_clients = shard.is_sharded() && !was_serving;
        if !has_journal && mode == Mode::Standalone {
            shard.store.recorder = None;
        } else if !has_journal && shard.store.recorder.is_none() {
            let slots = shard.partition.slots(shard.id);
            shard.store.record_changes(Recorder::without_lending(shard.id), slots);
        }
        if let Some(recorder) = &mut shard.store.recorder {
            recorder.set_replicated(matches!(mode, Mode::Primary | Mode::Fencing));
        }
        let recorder = shard.store.recorder.as_ref().filter(|_| mode != Mode::Standalone);
        self.whole_values = recorder.map(|recorder| recorder.require_whole_values());
        let since =
            self.unsettled.filter(|_| mode == self.mode).map_or(now.mono, |(_, since)| since);
        self.unsettled = Some((generation, since));
        (self.mode, self.route, self.applied) =
            (mode, route, matches!(mode, Mode::Replica | Mode::Standby).then_some(end));
        // While a standby is fenced, commands from other shards may still arrive.
        shard.store.keeps_expired =
            mode == Mode::Standby || mode == Mode::Fencing && shard.store.keeps_expired;
        if route != Route::Local && !keeps_clients {
            self.gated.clear();
            self.gated_reads.clear();
        }
        shard.replica = upstream.map(|(upstream, gate)| {
            Box::new(ShardReplica { upstream, gate, applied: end, now: Nanos(u64::MAX) })
        });
        let before = shard.replication.take().map(|it| (it.batch_ends, it.end, it.published));
        let (batch_ends, end, published) = before.unwrap_or((0, end, Vec::new()));
        let confirmed = &self.port.shared.confirmed_by_replicas;
        shard.orders_reads = topology.as_ref().is_some_and(|it| !it.replicas.is_empty());
        shard.replication = topology.map(|topology| ShardReplication {
            topology,
            confirmed: confirmed.clone(),
            has_new_records: self.port.shared.has_new_records.clone(),
            batch_ends,
            end,
            published,
        });
        self.port.flags().seen.store(generation, Ordering::Relaxed);
        keeps_clients
    }

    /// Whether the node executes commands for keys. Otherwise, as after all its slots have moved away,
    /// a change of its role leaves no reply in doubt.
    pub(super) fn serves_keys(&self, shard: &Shard) -> bool {
        let has_no_slots =
            shard.routing.as_ref().is_some_and(|it| (it.executed | it.held).is_empty());

        self.route == Route::Local && !has_no_slots
    }

    /// Tells the replication thread that the shard has completed the last requested change of
    /// replication mode.
    pub(super) fn settle(&mut self, shard: &Shard) {
        let Some((generation, _)) = self.unsettled.take_if(|_| self.buffer.is_none()) else {
            return;
        };
        let (flags, store) = (self.port.flags(), &shard.store);
        let keys = (0..store.databases()).map(|db| store.len(DbId(db)) as u64).sum();
        flags.keys.store(keys, Ordering::Relaxed);
        let fields_expire =
            (0..store.databases()).any(|db| store.with_expiring_fields(DbId(db)) > 0);
        flags.fields_expire.store(fields_expire, Ordering::Relaxed);
        flags.settled.store(generation, Ordering::Release);
        self.port.shared.notify_thread();
    }

    /// Applies batches of replicated writes to the store, after the replication thread has added
    /// them to the write-ahead log.
    pub(super) fn apply(&mut self, batches: &BatchIndex, shard: &mut Shard, now: Now) {
        let slots = shard.partition.slots(shard.id);
        let loader = Loader::new(slots.clone());
        let store = &mut shard.store;
        // A snapshot that is amid a large collection must see its changes, which only the recorder shows.
        // Without room for that, the snapshot starts the collection again.
        let lacks_room = batches.bytes() > SHORT_BATCH_BYTES
            && !room::has(Need::Spare, FOLLOWED_COPIES * batches.bytes());
        let mut idle_recorder = store.recorder.take_if(|it| lacks_room || !it.is_following());
        let mark = store.recorder.as_mut().map(|recorder| recorder.mark());
        let load = |store: &mut Store| {
            batches.try_for_each(|at, mut records| {
                if lacks_room && let Some(recorder) = &mut idle_recorder {
                    recorder.note_unrecorded(records);
                }
                if let Some((marker, end)) = self.verification.find_marker(records) {
                    loader.batch(store, at, &records[..end], now)?;
                    self.verification.begin_dump(marker, &slots, store);
                    records = &records[end..];
                }
                loader.batch(store, at, records, now)
            })
        };
        let applied = match self.mode {
            Mode::Standby => shard.with_invalidations(load),
            _ => shard.without_key_events(load),
        };
        let store = &mut shard.store;
        match store.recorder.as_mut().zip(mark) {
            Some((recorder, mark)) => recorder.discard_open(mark),
            None => store.recorder = idle_recorder,
        }
        self.repacking.check(store, now);
        self.applied = batches.last_position().or(self.applied);
        self.port.flags().applied_bytes.fetch_add(batches.bytes() as u64, Ordering::Relaxed);
        if let Err(error) = applied {
            tracing::error!(%error, "cannot apply the primary's changes");
            self.port.flags().has_failed.store(true, Ordering::Release);
        }
    }

    /// Like [`Self::apply`], for batches with the keys of a full resync.
    pub(super) fn load(&mut self, batches: &BatchIndex, shard: &mut Shard, now: Now) {
        let loader = Loader::new(shard.partition.slots(shard.id));
        // `apply` reports the same error.
        let _ = batches.try_for_each(|_, it| loader.expect_keys(&mut shard.store, it));
        self.apply(batches, shard, now);
    }

    /// On a replica, refreshes the clock reading and the applied replication position that the
    /// shard uses to decide whether it may serve a read locally.
    #[inline]
    pub(super) fn refresh_reads(&self, shard: &mut Shard) {
        if let Some((replica, applied)) = shard.replica.as_mut().zip(self.applied) {
            // After a failed batch the store is incomplete, so every lease counts as expired.
            let has_failed = self.port.flags().has_failed.load(Ordering::Acquire);
            replica.now = if has_failed { Nanos(u64::MAX) } else { lease_clock() };
            replica.applied = applied;
        }
    }

    /// Copies the batch of writes that has just ended into the buffer for the replication thread.
    pub(super) fn stream(&mut self, position: Position, recorder: &mut Recorder) {
        // A long batch gets a buffer of its own, which neither grows nor is copied again.
        let is_long = StreamBuffer::is_long_batch(recorder.last_batch_bytes());
        if is_long {
            self.flush();
        }

        let empty = &mut self.port.empty_buffers;
        let buffer = self.buffer.get_or_insert_with(|| empty.pop().unwrap_or_default());
        buffer.push_batch(position, recorder);

        if is_long {
            self.flush();
        }
    }

    /// On a standby, streams an empty fragment for each of the applied `batches`, as all `shards` do.
    pub(super) fn report_applied(&mut self, batches: &BatchIndex, shards: u16) {
        let empty = &mut self.port.empty_buffers;
        let buffer = self.buffer.get_or_insert_with(|| empty.pop().unwrap_or_default());
        for position in batches.positions() {
            buffer.bytes.extend_from_slice(&BatchHead(0).encode());
            buffer.marks.push((position, buffer.bytes.len()));
            buffer.fragments.push(shards);
        }
        self.flush();
    }

    /// Moves the shard's PUBLISH messages into the next buffer for the replication thread, unless
    /// that buffer already has some.
    pub(super) fn take_published(&mut self, shard: &mut Shard) {
        if let Some(published) = shard.published().filter(|published| !published.is_empty()) {
            let empty = &mut self.port.empty_buffers;
            let buffer = self.buffer.get_or_insert_with(|| empty.pop().unwrap_or_default());
            if buffer.published.is_empty() {
                buffer.published = std::mem::take(published);
            }
        }
    }

    /// Sends the buffered batches of writes to the replication thread, unless its ring is full.
    pub(super) fn flush(&mut self) {
        if let Some(buffer) = self.buffer.take() {
            self.buffer = self.port.buffers.push(buffer).err();
            if self.port.buffers.is_full() {
                self.port.shared.end_gathering();
            }
            self.port.shared.notify_thread();
        }
    }

    pub(super) fn has_buffer(&self) -> bool {
        self.buffer.is_some()
    }

    /// Whether clients that write must wait for the replicas or the replication thread.
    pub(super) fn is_behind(&self) -> bool {
        self.buffer.is_some() || self.port.shared.is_behind.load(Ordering::Relaxed)
    }

    /// Whether commands that only remove data are exempt from [`Self::is_behind`].
    pub(super) fn admits_removals(&self) -> bool {
        self.buffer.is_none() && self.port.shared.admits_removals.load(Ordering::Relaxed)
    }

    /// Whether replication allows a reply to be sent: the primary's lease is valid, and replicas
    /// have confirmed all writes up to `end`, the stream position when the reply was built.
    pub(super) fn is_open_for(&self, end: Position) -> bool {
        let shared = &*self.port.shared;
        matches!(self.mode, Mode::Standalone | Mode::Replica | Mode::Standby)
            || self.route != Route::Local && self.slots.is_routing()
            || end.0 < shared.first_unconfirmed.load(Ordering::Acquire)
                && lease_clock().0 < shared.lease_until.load(Ordering::Acquire)
    }

    /// The last change that the first of `gated_reads` depends on, once that is known.
    fn first_read_change(&self) -> Option<Position> {
        let (reads, (end, ..)) = self.gated_reads.front()?;
        let changes = &self.port.shared.changes;
        let is_due = || self.is_open_for(*end) || !changes.is_recording();
        changes.last_change(reads, *end).or_else(|| is_due().then_some(*end))
    }

    pub(super) fn next_released(&mut self) -> Option<HeldReply> {
        while let Some(change) = self.first_read_change()
            && let Some((_, reply)) = self.gated_reads.pop_front()
        {
            if self.is_open_for(change) {
                return Some(reply);
            }
            self.gated.push_back(reply);
        }
        self.gated.front().filter(|(end, ..)| self.is_open_for(*end))?;
        self.gated.pop_front()
    }

    /// Announces that the shard is about to sleep. Returns `true` if a held reply can already be
    /// sent.
    pub(super) fn must_not_park(&self) -> bool {
        if self.gated.is_empty() && self.gated_reads.is_empty() {
            return false;
        }
        self.port.flags().awaits_gate.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        self.gated.front().is_some_and(|(end, ..)| self.is_open_for(*end))
            || self.first_read_change().is_some()
    }

    pub(super) fn set_walk(&mut self, walk: Option<(u64, StripeSet)>, shard: &mut Shard) {
        let new = |(id, stripes): (u64, StripeSet)| {
            let mut rest = stripes.ranges(&shard.partition.slots(shard.id));
            rest.reverse();
            Some(OutgoingWalk {
                id,
                walk: OutgoingWalk::walk_of(rest.pop()?).with_catalog(),
                chunk: Chunk::default(),
                rest,
                is_held: false,
                is_following: false,
                room_wait: None,
            })
        };
        if std::mem::replace(&mut self.walk, walk.and_then(new)).is_some_and(|old| old.is_following)
        {
            shard.store.recorder.iter_mut().for_each(|recorder| recorder.unfollow());
        }
    }

    pub(super) fn set_dump(&mut self, number: Option<u64>, shard: &mut Shard, now: Now) {
        shard.store.end_dump(BACKUP);
        self.is_dumping = number.is_some();

        if let Some(number) = number {
            self.dump_number = number;
            let _ = shard.store.begin_dump(BACKUP, now); // otherwise the first read reports an error
            shard.store.dump_hidden_slots(BACKUP);
            if shard.id.0 == 0 {
                shard.store.add_libraries_to_dump(BACKUP);
            }
        }
    }

    /// Whether replication has unfinished work that depends on which hash slots this shard owns.
    pub(super) fn depends_on_slots(&self, rebalance: &SharedRebalance) -> bool {
        let is_frozen_by_mode = match self.mode {
            Mode::Standalone | Mode::Primary | Mode::Replica => false,
            Mode::Fencing => !rebalance.is_spread_requested(),
            Mode::Standby => true,
        };

        is_frozen_by_mode
            || self.deferred.is_some()
            || self.unsettled.is_some()
            || self.walk.is_some()
            || self.is_dumping
            || self.verification.is_prepared()
            || !self.slots.is_idle()
    }

    /// Whether the scan that sends keys to another node is tracking changes to a large collection.
    /// A snapshot needs the same tracking, and so must wait.
    pub(super) fn is_following(&self) -> bool {
        self.walk.as_ref().is_some_and(|walk| walk.is_following)
    }

    pub(super) fn may_walk(&self) -> bool {
        (self.walk.is_some() || self.may_dump())
            && self.port.flags().chunk_credit.load(Ordering::Acquire) > 0
    }

    fn may_dump(&self) -> bool {
        self.is_dumping && self.port.flags().has_dump_turn.load(Ordering::Acquire)
    }

    /// Sends the next chunk of keys for a full resync, slot migration or backup. Returns the
    /// chunk's hash slot if a multi-shard operation has locked it, so that the chunk must wait.
    pub(super) fn step_walk(&mut self, shard: &mut Shard, end: Position) -> Option<SlotId> {
        if !self.may_walk() || self.buffer.is_some() || self.port.buffers.is_full() {
            return None;
        }
        if self.may_dump() {
            let chunk = shard.store.read_dump(BACKUP);
            self.is_dumping = chunk.as_ref().is_ok_and(|chunk| !chunk.is_last);
            let dump = Some((self.dump_number, chunk));
            self.send_chunk(StreamBuffer { dump, ..StreamBuffer::default() });
            return None;
        }
        let walk = self.walk.as_mut()?;
        walk.is_held = true;
        let mut recorder =
            shard.store.recorder.take_if(|it| walk.is_following || !it.is_following())?;
        let chunk = &mut walk.chunk;
        let mut lent = Vec::new();
        let taken = walk.walk.step(&shard.store, &mut recorder, end, chunk);
        let records = chunk.records.take_bytes(MAX_KEPT_CHUNK_BYTES, &mut lent);
        lent.into_iter().for_each(|id| recorder.take_back(id));
        (walk.is_following, walk.is_held) = (recorder.is_following(), taken.is_err());
        shard.store.recorder = Some(recorder);
        if let Err(slot) = taken {
            return Some(slot);
        }
        if walk.walk.lacks_room() {
            walk.is_held = true;
            walk.wait_for_room();
            return None;
        }

        walk.room_wait = None;
        let range = (!chunk.continues).then_some((chunk.head.from, chunk.head.to));
        let chunk = ResyncChunk { resync: walk.id, shard: shard.id.0, range, records };
        if walk.walk.is_done()
            && let Some(slots) = walk.rest.pop()
        {
            walk.walk = OutgoingWalk::walk_of(slots);
        }
        self.walk.take_if(|walk| walk.walk.is_done());
        self.send_chunk(StreamBuffer { chunk: Some((end, chunk)), ..StreamBuffer::default() });
        None
    }

    fn send_chunk(&mut self, buffer: StreamBuffer) {
        if buffer.chunk.as_ref().is_none_or(|(_, chunk)| chunk.records.len() >= FREE_CHUNK_BYTES) {
            self.port.flags().chunk_credit.fetch_sub(1, Ordering::AcqRel);
        }
        self.buffer = Some(Box::new(buffer));
        self.flush();
    }

    /// Shortens the shard's sleep time `wait` if it has replication work to do or to retry.
    pub(super) fn wait(&self, wait: Wait) -> Wait {
        let wait = self.slots.wait(wait);
        let is_free =
            self.walk.as_ref().is_none_or(|walk| !walk.is_held) && !self.port.buffers.is_full();
        if !self.port.commands.is_empty() && self.deferred.is_none() || self.may_walk() && is_free {
            Wait::Poll
        } else if self.buffer.is_some()
            || self.unsettled.is_some()
            || self.may_walk()
            || self.deferred.as_ref().is_some_and(|it| it.owes_entry)
        {
            wait.at_most(RETRY_NS)
        } else {
            wait
        }
    }
}
