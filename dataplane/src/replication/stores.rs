//! The replication thread's control of the shards: their mode, their batches, and their walks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use shards::journal::{Batches, Position, Record, RecordError};
use shards::partition::Partition;
use shards::replication::{ResyncChunk, Topology};
use shards::store::{DumpChunk, DumpError};
use shards::time::Nanos;

use super::port::{Command, Directive, Mode, Parcel, Route, ShardFlags, ShardRings, Shared};
use crate::driver::Waker;

/// How often the directive is repeated.
const DIRECTIVE_INTERVAL: Nanos = Nanos(200 * Nanos::MILLISECOND.0);
/// A shard that has read no directive for this long hangs.
const STALL_TIMEOUT: Nanos = Nanos(3 * Nanos::SECOND.0);
/// Chunks that each shard may send ahead.
const CHUNK_CREDIT: u32 = 4;
/// A parcel with more memory is freed instead of reused.
const KEPT_PARCEL_BYTES: usize = 256 << 10;

/// What the shards have produced, in the order of the stream.
pub(super) enum Output {
    /// So many batches, each as its length and records.
    Batches(Vec<u8>, u64),
    Chunk(ResyncChunk),
    Dump(Result<DumpChunk, DumpError>),
}

struct Lane {
    rings: ShardRings,
    waker: Waker,
    /// Commands for which the ring had no room.
    overflow: VecDeque<Box<Command>>,
    /// Parcels, each with the index of its next batch.
    received: VecDeque<(Box<Parcel>, usize)>,
    to_apply: Batches,
    /// The last directive that the shard has read, and when that was noticed.
    last_seen: (u64, Nanos),
}

impl Lane {
    fn send(&mut self, command: Command) {
        self.overflow.push_back(Box::new(command));
    }

    fn positions(&self) -> impl Iterator<Item = Position> {
        let marks = self.received.iter().flat_map(|(parcel, next)| &parcel.marks[*next..]);
        marks.map(|(position, _)| *position)
    }

    /// Takes the first parcel's chunk if it precedes `next`, or its batch if that is `next`.
    fn take(&mut self, next: Position, limit: Position, out: &mut Vec<Output>) -> Option<Position> {
        let (parcel, index) = self.received.front_mut()?;
        let mut after = next;
        if let Some((_, chunk)) = parcel.chunk.take_if(|(end, _)| *end < next) {
            out.push(Output::Chunk(chunk));
        } else if let Some(chunk) = parcel.dump.take() {
            out.push(Output::Dump(chunk));
        } else {
            let &(_, end) =
                parcel.marks.get(*index).filter(|(at, _)| *at == next && next < limit)?;
            let start = index.checked_sub(1).map_or(0, |before| parcel.marks[before].1);
            match out.last_mut() {
                Some(Output::Batches(bytes, count)) if bytes.len() < KEPT_PARCEL_BYTES => {
                    bytes.extend_from_slice(&parcel.bytes[start..end]);
                    *count += 1;
                }
                // A long value is not copied again, which would delay the heartbeats.
                _ if parcel.marks.len() == 1 && end > KEPT_PARCEL_BYTES => {
                    out.push(Output::Batches(std::mem::take(&mut parcel.bytes), 1));
                }
                _ => out.push(Output::Batches(parcel.bytes[start..end].to_vec(), 1)),
            }
            (*index, after) = (*index + 1, next.next());
        }
        self.recycle();
        Some(after)
    }

    /// Drops the batches before `next`; `true` if there were any.
    fn discard_before(&mut self, next: Position) -> bool {
        let mut has_discarded = false;
        while let Some((parcel, index)) = self.received.front_mut()
            && parcel.marks.get(*index).is_some_and(|(position, _)| *position < next)
        {
            (*index, has_discarded) = (*index + 1, true);
            self.recycle();
        }
        has_discarded
    }

    fn recycle(&mut self) {
        if self.received.front().is_some_and(|(parcel, index)| *index == parcel.marks.len())
            && let Some((mut parcel, _)) = self.received.pop_front()
            && parcel.bytes.capacity() <= KEPT_PARCEL_BYTES
        {
            parcel.bytes.clear();
            parcel.marks.clear();
            let _ = self.rings.empty_parcels.push(parcel); // freed if the shard has enough
        }
    }
}

pub(super) struct Stores {
    pub(super) shared: Arc<Shared>,
    lanes: Vec<Lane>,
    partition: Partition,
    directive: Directive,
    directed_at: Nanos,
    /// The generation of the directive that set the current mode.
    mode_generation: u64,
    /// The next batch of the shards that belongs into the stream; `None` while none does.
    pub(super) next_batch: Option<Position>,
}

impl Stores {
    pub(super) fn new(
        shared: Arc<Shared>,
        rings: Vec<ShardRings>,
        wakers: Vec<Waker>,
        is_held: bool,
        now: Nanos,
    ) -> Self {
        let lane = |(rings, waker)| Lane {
            rings,
            waker,
            overflow: VecDeque::new(),
            received: VecDeque::new(),
            to_apply: Batches::default(),
            last_seen: (0, now),
        };
        let lanes: Vec<Lane> = rings.into_iter().zip(wakers).map(lane).collect();
        let partition = Partition::new(lanes.len() as u16).unwrap_or(Partition::SINGLE);
        let (mode, route) =
            if is_held { (Mode::Replica, Route::Wait) } else { (Mode::Standalone, Route::Local) };
        let directive = Directive { generation: 0, mode, route, end: Position(0), topology: None };
        let (directed_at, mode_generation, next_batch) = (Nanos(0), 1, None);
        Self { shared, lanes, partition, directive, directed_at, mode_generation, next_batch }
    }

    pub(super) fn mode(&self) -> Mode {
        self.directive.mode
    }

    pub(super) fn route(&self) -> Route {
        self.directive.route
    }

    fn running(&self) -> impl Iterator<Item = &ShardFlags> {
        self.shared.shards.iter().filter(|flags| !flags.has_ended.load(Ordering::Acquire))
    }

    /// Whether all shards have reached the current mode.
    pub(super) fn is_settled(&self) -> bool {
        self.running().all(|flags| flags.settled.load(Ordering::Acquire) >= self.mode_generation)
    }

    pub(super) fn keys(&self) -> u64 {
        self.running().map(|flags| flags.keys.load(Ordering::Relaxed)).sum()
    }

    pub(super) fn fields_expire(&self) -> bool {
        self.running().any(|flags| flags.fields_expire.load(Ordering::Relaxed))
    }

    /// Whether a shard could not apply a batch since the last call.
    pub(super) fn take_failure(&self) -> bool {
        let failed = self.running().filter(|flags| flags.has_failed.swap(false, Ordering::AcqRel));
        failed.count() > 0
    }

    pub(super) fn is_congested(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.overflow.is_empty())
    }

    /// Whether some shard has stopped reading its directives.
    pub(super) fn is_stalled(&mut self, now: Nanos) -> bool {
        let mut is_stalled = false;
        for (lane, flags) in self.lanes.iter_mut().zip(&self.shared.shards) {
            let seen = flags.seen.load(Ordering::Relaxed);
            let is_current = seen == self.directive.generation && lane.overflow.is_empty();
            if seen != lane.last_seen.0 || is_current || flags.has_ended.load(Ordering::Relaxed) {
                lane.last_seen = (seen, now);
            }
            is_stalled |= now.since(lane.last_seen.1) > STALL_TIMEOUT;
        }
        is_stalled
    }

    /// Whether [`Stores::direct`] would send a directive.
    pub(super) fn needs_directive(&self, mode: Mode, route: Route, now: Nanos) -> bool {
        let has_changed = (mode, route) != (self.directive.mode, self.directive.route);
        let is_idle = mode == Mode::Standalone && self.directive.generation > 0;
        has_changed
            || !is_idle && !self.is_congested() && now.since(self.directed_at) >= DIRECTIVE_INTERVAL
    }

    /// Tells the shards their state. `end` is the node's last batch.
    pub(super) fn direct(
        &mut self,
        (mode, route): (Mode, Route),
        topology: Option<Arc<Topology>>,
        end: Position,
        now: Nanos,
    ) {
        self.flush_batches();
        let generation = self.directive.generation + 1;
        if mode != self.directive.mode {
            self.mode_generation = generation;
        }
        (self.directive, self.directed_at) =
            (Directive { generation, mode, route, end, topology }, now);
        self.lanes.iter_mut().for_each(|lane| lane.send(Command::Direct(self.directive.clone())));
    }

    /// Divides a batch among the shards that own its slots.
    pub(super) fn apply(
        &mut self,
        position: Position,
        mut records: &[u8],
    ) -> Result<(), RecordError> {
        if self.partition.is_single() {
            self.lanes[0].to_apply.records().push_encoded(std::mem::take(&mut records));
        }
        let mut before = records;
        while let Some(record) = Record::next(&mut records)? {
            let (slots, bytes) = (record.slots(), &before[..before.len() - records.len()]);
            for shard in self.partition.home(*slots.start()).0..=self.partition.home(*slots.end()).0
            {
                self.lanes[usize::from(shard)].to_apply.records().push_encoded(bytes);
            }
            before = records;
        }
        let open = self.lanes.iter_mut().filter(|lane| lane.to_apply.is_open());
        open.for_each(|lane| lane.to_apply.end(position));
        Ok(())
    }

    /// Queues the batches that [`Stores::apply`] has gathered.
    pub(super) fn flush_batches(&mut self) {
        for lane in self.lanes.iter_mut().filter(|lane| !lane.to_apply.is_empty()) {
            let batches = std::mem::take(&mut lane.to_apply);
            lane.send(Command::Apply(batches));
        }
    }

    pub(super) fn walk(&mut self, id: Option<u64>) {
        self.lanes.iter_mut().for_each(|lane| lane.send(Command::Walk(id)));
    }

    pub(super) fn dump(&mut self, is_on: bool) {
        self.lanes.iter_mut().for_each(|lane| lane.send(Command::Dump(is_on)));
    }

    /// Lets the shards continue their walks or dumps.
    pub(super) fn grant_chunks(&self) {
        for (lane, flags) in self.lanes.iter().zip(&self.shared.shards) {
            if flags.chunk_credit.swap(CHUNK_CREDIT, Ordering::AcqRel) == 0 {
                lane.waker.wake();
            }
        }
    }

    /// Moves queued commands into the rings.
    pub(super) fn send_commands(&mut self, now: Nanos) {
        for (lane, flags) in self.lanes.iter_mut().zip(&self.shared.shards) {
            if flags.has_ended.load(Ordering::Acquire) {
                lane.overflow.clear();
            }
            let queued = lane.overflow.len();
            while let Some(command) = lane.overflow.pop_front() {
                if let Err(command) = lane.rings.commands.push(command) {
                    lane.overflow.push_front(command);
                    break;
                }
            }
            if lane.overflow.len() < queued {
                lane.waker.wake();
                // A congested shard gets no directives, but it is alive as long as its ring moves.
                if !lane.overflow.is_empty() {
                    lane.last_seen.1 = now;
                }
            }
        }
    }

    pub(super) fn has_parcels(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.rings.parcels.is_empty())
    }

    fn receive(&mut self) {
        for lane in &mut self.lanes {
            lane.received.extend(std::iter::from_fn(|| Some((lane.rings.parcels.pop()?, 0))));
        }
    }

    /// Merges what the shards have sent. The flag says that batches outside the stream were dropped.
    pub(super) fn collect(&mut self) -> (Vec<Output>, bool) {
        self.receive();
        // A chunk was sent before any later batch on its keys. So once a batch has been seen, the
        // second pass finds all chunks that must precede it.
        let newest = self.lanes.iter().filter_map(|lane| lane.positions().last()).max();
        let limit = newest.map_or(Position(0), Position::next);
        self.receive();
        let (mut out, mut has_discarded) = (Vec::new(), false);
        let mut next = self.next_batch.unwrap_or(Position(u64::MAX));
        loop {
            let before = (next, out.len());
            for lane in &mut self.lanes {
                has_discarded |= lane.discard_before(next);
                // With the limit 0 only chunks are taken, which go before the next batch of any lane.
                while lane.take(next, Position(0), &mut out).is_some() {}
            }
            if let Some(after) =
                self.lanes.iter_mut().find_map(|lane| lane.take(next, limit, &mut out))
            {
                next = after;
            }
            if (next, out.len()) == before {
                break;
            }
        }
        self.next_batch = self.next_batch.map(|_| next);
        (out, has_discarded)
    }

    /// Publishes when replies may leave, and wakes the shards that hold some.
    pub(super) fn set_gate(&self, lease_until: Nanos, confirmed_before: u64, is_behind: bool) {
        let shared = &*self.shared;
        shared.is_behind.store(is_behind, Ordering::Relaxed);
        let lease = shared.lease_until.swap(lease_until.0, Ordering::AcqRel);
        let confirmed = shared.confirmed_before.swap(confirmed_before, Ordering::AcqRel);
        if lease_until.0 <= lease && confirmed_before <= confirmed {
            return;
        }
        // Either a shard sees the new gate before it sleeps, or this sees that it sleeps.
        fence(Ordering::SeqCst);
        for (lane, flags) in self.lanes.iter().zip(&shared.shards) {
            if flags.awaits_gate.swap(false, Ordering::Relaxed) {
                lane.waker.wake();
            }
        }
    }
}
