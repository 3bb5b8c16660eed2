//! Delivers recovered records to the shards that now own their slots.
//!
//! Each shard has a ring of record chunks, each small enough for one event loop turn. The recovery
//! thread blocks while a ring is full; a shard never blocks. No shard gets far ahead of another, since
//! its new keys may need the memory of those that the other has yet to delete.
//!
//! ```text
//! files -> recovery thread -- Homes --ring--> LoadPort -> store of shard 0
//!                                   \--ring--> LoadPort -> store of shard 1
//! ```

#![forbid(unsafe_code)]

mod container;
mod heap;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::ids::{ShardId, SlotId};
use base::partition::Partition;
use base::room::{self, Need};
use base::time::Now;
use store::journal::{
    Batches, CrossShardTransfer, LoadError, Loader, Part, Position, Record, TransferredValue,
    split_records,
};
use store::snapshot::{ChunkHead, Positions};
use store::{Repacking, ScanCursor, Store};

use super::port::Wake;
pub use container::KeysExceedLimit;
use container::{Container, ContainerShortage, NEIGHBOUR_TIMEOUT, STEP_BYTES};
use heap::HeapTrimmer;
use lock_free::channel::ring::{Receiver, Sender, ring};

/// Target size of one chunk of records sent to a shard during recovery: about a thousand keys,
/// which it loads in 0.3 ms.
const CHUNK_BYTES: usize = 128 << 10;
/// Maximum number of chunks queued per shard: 2 MB, which keeps the shard busy during a read,
/// and fits beside the keys of a full node.
const PORTIONS: usize = 16;
/// Bytes of records for each key shard after which the shards confirm their progress. The recovery
/// thread is at most two such rounds ahead of the slowest shard.
const ROUND_BYTES_PER_SHARD: usize = 512 << 10;
/// Minimum size of a round, which keeps a single shard busy during a read.
const MIN_ROUND_BYTES: usize = 1 << 20;
/// Size of a round near the container's limit, where each is loaded before the next one is sent.
const TIGHT_ROUND_BYTES: usize = 32 << 10;
/// The memory that the store may need for each byte of records.
pub const MAX_EXPANSION: usize = 8;
/// The copies of a record while it loads: in the file's buffer, in a ring, and in the store.
const RECORD_COPIES: usize = 3;
/// Size from which a record is loaded only if the container has room for it. The heap's free memory
/// cannot take one of this size.
const CHECKED_RECORD_BYTES: usize = driver::MMAP_THRESHOLD_BYTES;
/// Interval at which the recovery thread checks on a shard that it waits for.
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// Interval at which it reads the container's memory while it waits for other processes.
const NEIGHBOUR_INTERVAL: Duration = Duration::from_millis(20);

/// A message from the recovery thread to a shard.
enum LoadItem {
    /// Records from a snapshot, and the cursors of their chunk.
    Chunk(Range<ScanCursor>, Vec<u8>),
    /// Marks the end of the snapshot. Holds the journal position at which each snapshot chunk was
    /// taken, so that the shard can skip journal records that the snapshot already includes.
    Known(Arc<Positions>),
    /// Batches from the journal.
    Batches(Batches),
    /// One long record of the batch at this position.
    LongRecord(Position, Vec<u8>),
    /// Asks for the value that a RENAME or COPY passes to another shard. The recovery thread waits
    /// for the response.
    TakeSource(CrossShardTransfer, flume::Sender<Option<TransferredValue>>),
    /// The value that a RENAME or COPY passes to this shard, which responds once it is stored.
    StoreValue(TransferredValue, flume::Sender<()>),
    /// Asks the shard to respond once it has loaded the earlier items.
    Barrier(flume::Sender<()>),
    /// Asks the shard to share equal strings and to repack collections, since the keys do not fit.
    Shrink,
    /// All records have been sent.
    End,
}

/// State shared by the recovery thread and the shards.
#[derive(Default)]
struct Shared {
    /// The first load error of any shard.
    error: OnceLock<LoadError>,
    /// Set if a shard dropped its `LoadPort` before it finished loading.
    gone: AtomicBool,
    /// Set when the recovery thread drops its `LoadRouter`, so that no more records will arrive.
    closed: AtomicBool,
    /// Number of shards that have finished loading.
    done: AtomicU16,
    /// The memory of the keys that all shards have loaded.
    key_bytes: AtomicU64,
}

/// A shard's receiving end of the recovered records.
pub struct LoadPort {
    from: Receiver<LoadItem>,
    loader: Loader,
    shared: Arc<Shared>,
    /// Whether the store must be compacted further before the next item.
    is_compacting: bool,
    /// The pass of a [`LoadItem::Shrink`], which must end before the next item.
    repacking: Option<Repacking>,
    /// This shard's part of [`Shared::key_bytes`].
    key_bytes: u64,
    done: bool,
}

/// Outcome of [`LoadPort::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadStep {
    /// One chunk was loaded or one step of compaction done, and more may be ready.
    Loaded,
    /// No records are queued. The shard is woken when more arrive.
    Waiting,
    /// All keys are loaded.
    Done,
    /// Recovery stopped early. The recovery thread reports the error.
    Abandoned,
}

impl LoadPort {
    /// Lets loading continue when stored records are missing, as in a damaged data directory; see
    /// [`Loader::allow_gaps`].
    pub fn allow_gaps(&mut self) {
        self.loader.allow_gaps();
    }

    /// Loads the next chunk, if one is ready.
    ///
    /// # Errors
    /// Fails if a record cannot be applied. The recovery thread sees the error too.
    pub fn step(&mut self, store: &mut Store, now: Now) -> Result<LoadStep, LoadError> {
        if self.done {
            return Ok(LoadStep::Done);
        }
        if let Some(repacking) = &mut self.repacking {
            if !repacking.step(store, now) {
                self.repacking = None;
                self.report_memory(store.memory_used() as u64);
            }
            return Ok(LoadStep::Loaded);
        }
        if self.is_compacting {
            self.is_compacting = store.compact_while_filling(now);
            return Ok(LoadStep::Loaded);
        }

        // Read the flag first: everything sent before the close is then in the ring.
        let closed = self.shared.closed.load(Ordering::Acquire);
        let Some(chunk) = self.from.pop() else {
            return Ok(if closed { LoadStep::Abandoned } else { LoadStep::Waiting });
        };
        store.set_filling(true);
        let loaded = match *chunk {
            LoadItem::Chunk(range, records) => {
                self.loader.chunk_of_range(store, &range, &records, now)
            }
            LoadItem::Batches(batches) => {
                let mut each = batches.iter();
                each.try_for_each(|(at, records)| self.loader.batch(store, at, records, now))
            }
            LoadItem::LongRecord(at, record) => self.loader.batch(store, at, &record, now),
            LoadItem::TakeSource(transfer, response) => {
                let value = self.loader.take_source(store, &transfer, now);
                // The send fails only if recovery has stopped.
                value.map(|value| drop(response.send(value)))
            }
            LoadItem::StoreValue(value, stored) => value.store(store, now).inspect(|()| {
                // The send fails only if recovery has stopped.
                let _ = stored.send(());
            }),
            LoadItem::Known(known) => {
                self.loader.after_snapshot(known);
                Ok(())
            }
            LoadItem::Barrier(response) => {
                let _ = response.send(()); // fails only if recovery has stopped
                Ok(())
            }
            LoadItem::Shrink => {
                store.share_equal_strings();
                self.repacking = Some(Repacking::new(driver::trim::trim_heap));
                Ok(())
            }
            LoadItem::End => {
                store.separate_shared_strings();
                self.done = true;
                self.shared.done.fetch_add(1, Ordering::AcqRel);
                store.set_filling(false);
                return Ok(LoadStep::Done);
            }
        };
        if let Err(error) = loaded {
            // Only the first error is reported.
            let _ = self.shared.error.set(error);
            return Err(error);
        }

        self.is_compacting = store.compact_while_filling(now);
        self.report_memory(store.memory_used() as u64);
        Ok(LoadStep::Loaded)
    }

    fn report_memory(&mut self, key_bytes: u64) {
        let change = key_bytes.wrapping_sub(std::mem::replace(&mut self.key_bytes, key_bytes));
        self.shared.key_bytes.fetch_add(change, Ordering::Relaxed);
    }
}

impl Drop for LoadPort {
    fn drop(&mut self) {
        if !self.done {
            self.shared.gone.store(true, Ordering::Release);
        }
    }
}

/// The reason why the shards accept no more records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopped {
    /// A shard failed to load a record.
    Load(LoadError),
    /// The keys have filled the container.
    Full(KeysExceedLimit),
    /// The node is shutting down.
    Gone,
}

/// Routes the records that the recovery thread reads to the shards that own their hash slots.
pub struct LoadRouter<F = fn(ShardId)> {
    /// Called with the receiver of each item that was sent; see [`LoadRouter::inline`].
    after_send: F,
    partition: Partition,
    lanes: Vec<(Sender<LoadItem>, Wake)>,
    shared: Arc<Shared>,
    /// Journal batches buffered for each shard.
    batches: Vec<Batches>,
    round: Round,
    trimmer: Option<HeapTrimmer>,
    container: Container,
    /// The batches up to this one may be part of the snapshot, and then add nothing.
    snapshot_end: Position,
    /// The memory of the keys after they were last shrunk.
    shrunk_bytes: Option<u64>,
}

/// The records that have been routed since the shards were last asked to confirm their progress.
#[derive(Default)]
struct Round {
    bytes: usize,
    /// The shards' confirmations of the previous round.
    previous: Option<flume::Receiver<()>>,
    /// Whether the container may lack room for two rounds of the usual size.
    is_tight: bool,
    /// Whether the container had no room for another tight round.
    is_full: bool,
}

/// Whether all `records` remove keys or elements. Those from an undecodable one on are ignored.
fn only_removes(mut records: &[u8]) -> bool {
    use Part::{FieldsRemoved, MembersRemoved, ScoresRemoved, TakenOut};

    std::iter::from_fn(|| Record::next(&mut records).ok()?).all(|record| {
        matches!(
            record,
            Record::Removed { .. }
                | Record::Emptied { .. }
                | Record::Part {
                    part: FieldsRemoved | MembersRemoved | ScoresRemoved | TakenOut,
                    ..
                }
        )
    })
}

/// The total length of the long strings whose parts begin in `records`. Each is allocated at once.
fn announced_bytes(mut records: &[u8]) -> usize {
    let length = |record| match record {
        Record::Written { offset, bytes: [], .. } => offset as usize,
        _ => 0,
    };

    std::iter::from_fn(|| Record::next(&mut records).ok()?).map(length).sum()
}

/// Whether the first of `records` may need as much memory in the store as its own length.
fn adds_elements(mut records: &[u8]) -> bool {
    use Part::{FieldsExpire, FieldsRemoved, MembersRemoved, ScoresRemoved};

    !matches!(
        Record::next(&mut records),
        Ok(Some(Record::Part {
            part: FieldsRemoved | FieldsExpire | MembersRemoved | ScoresRemoved,
            ..
        }))
    )
}

impl<F> Drop for LoadRouter<F> {
    fn drop(&mut self) {
        self.shared.closed.store(true, Ordering::Release);
        self.lanes.iter().for_each(|(_, wake)| wake());
    }
}

impl LoadRouter {
    /// Creates the router, and a receiving end for each shard of `partition`.
    pub fn new(partition: Partition, wakes: Vec<Wake>) -> (Self, Vec<LoadPort>) {
        let (mut router, ports) = Self::inline(partition, wakes, |_| ());
        router.trimmer = HeapTrimmer::new();
        (router, ports)
    }

    /// Makes loading fail before it would exceed the limit of one of the `cgroups`.
    pub fn limit_memory(&mut self, cgroups: Vec<PathBuf>) {
        self.set_container(Container::new(cgroups));
    }
}

impl<F: FnMut(ShardId)> LoadRouter<F> {
    /// Like [`LoadRouter::new`], for shards that run on the recovery's own thread. `after_send` must
    /// let the shard take a step. It is also called while the router waits.
    pub fn inline(partition: Partition, wakes: Vec<Wake>, after_send: F) -> (Self, Vec<LoadPort>) {
        assert_eq!(wakes.len(), usize::from(partition.shards()), "each shard can be woken");
        let shared = Arc::<Shared>::default();
        let numbers = (0..partition.shards()).map(ShardId);
        let (lanes, ports): (Vec<_>, _) = numbers
            .zip(wakes)
            .map(|(shard, wake)| {
                let (to, from) = ring(PORTIONS);
                let loader = Loader::new(partition.slots(shard));
                let port = LoadPort {
                    from,
                    loader,
                    shared: shared.clone(),
                    is_compacting: false,
                    repacking: None,
                    key_bytes: 0,
                    done: false,
                };
                ((to, wake), port)
            })
            .unzip();
        let batches = lanes.iter().map(|_| Batches::default()).collect();
        (
            Self {
                after_send,
                partition,
                lanes,
                shared,
                batches,
                round: Round::default(),
                trimmer: None,
                container: Container::default(),
                snapshot_end: Position(0),
                shrunk_bytes: None,
            },
            ports,
        )
    }

    fn set_container(&mut self, container: Container) {
        self.container = container;
        // Nothing is known of its memory until the first round has ended.
        self.round.is_tight = true;
    }

    /// The number of shards that get keys.
    pub(super) fn key_shards(&self) -> u16 {
        self.partition.key_shards()
    }

    /// Sends a chunk of a snapshot to the shards that own its slots.
    pub fn chunk(&mut self, head: &ChunkHead, records: &[u8]) -> Result<(), Stopped> {
        if records.is_empty() {
            return Ok(());
        }
        // The first chunk has the catalog, which every shard needs.
        let end = if head.from.0 == 0 { ScanCursor::END } else { head.to };
        let last = ScanCursor(end.0 - 1);
        let slot = |at: ScanCursor| at.slot().unwrap_or(SlotId::LAST);
        let homes = self.partition.receivers(&(slot(head.from)..=slot(last)));
        let mut rest = records;
        while !rest.is_empty() {
            let (chunk, after) = split_records(rest, CHUNK_BYTES);
            self.admit(chunk)?;
            for shard in homes.clone() {
                // Each shard skips the slots that it does not own.
                self.send(ShardId(shard), LoadItem::Chunk(head.from..head.to, chunk.to_vec()))?;
            }
            self.add_to_round(chunk.len())?;
            rest = after;
        }
        Ok(())
    }

    /// Like [`Self::chunk`], for a piece of a long chunk. A long record is not copied.
    pub(super) fn chunk_piece(&mut self, head: &ChunkHead, piece: Vec<u8>) -> Result<(), Stopped> {
        if let bytes @ 1.. = announced_bytes(&piece) {
            self.drain()?;
            self.shrink_for(bytes)?;
        }

        let Some(home) = self.home_of_long_record(&piece) else { return self.chunk(head, &piece) };

        let bytes = piece.len();
        self.admit(&piece)?;
        self.make_room(bytes)?;
        self.send(home, LoadItem::Chunk(head.from..head.to, piece))?;
        self.add_to_round(bytes)
    }

    /// Like [`Self::batch`], for a piece of a long batch. A long record is not copied.
    pub(super) fn batch_piece(&mut self, at: Position, piece: Vec<u8>) -> Result<(), Stopped> {
        let Some(home) = self.home_of_long_record(&piece) else { return self.batch(at, &piece) };

        let bytes = piece.len();
        if at > self.snapshot_end && adds_elements(&piece) {
            self.admit(&piece)?;
            self.make_room(bytes)?;
        }
        self.end_batch(home, at, 1)?;
        self.send(home, LoadItem::LongRecord(at, piece))?;
        self.add_to_round(bytes)
    }

    /// Fails unless the container has room for `bytes` of a long record.
    pub(super) fn make_room(&mut self, bytes: usize) -> Result<(), Stopped> {
        if bytes < CHECKED_RECORD_BYTES {
            return Ok(());
        }

        match self.lasting_shortage(bytes)? {
            Some(ContainerShortage { missing, .. }) => {
                Err(Stopped::Load(LoadError::LongRecord { missing }))
            }
            None => Ok(()),
        }
    }

    /// Fails if the container is full, unless the `records` make room.
    fn admit(&mut self, records: &[u8]) -> Result<(), Stopped> {
        if self.round.is_tight && records.len() > CHUNK_BYTES {
            self.shrink_for(RECORD_COPIES * records.len().min(STEP_BYTES))?;
        }

        if !self.round.is_full || only_removes(records) {
            return Ok(());
        }
        if let Some(shortage) = self.lasting_shortage(STEP_BYTES)? {
            return Err(Stopped::Full(shortage.into()));
        }

        self.round.is_full = false;
        Ok(())
    }

    /// The shortage that `bytes` more would cause, even after the keys have been shrunk.
    fn lasting_shortage(&mut self, bytes: usize) -> Result<Option<ContainerShortage>, Stopped> {
        if self.settled_shortage(bytes)?.is_none() {
            return Ok(None);
        }

        self.shrink()?;
        Ok(self.container.shortage(bytes))
    }

    /// Shrinks the keys unless `bytes` more fit beside a step. That is only an estimate, so a shortage
    /// is no error yet, and keys that have not grown since the last pass are left alone.
    fn shrink_for(&mut self, bytes: usize) -> Result<(), Stopped> {
        if self.container.shortage(bytes + STEP_BYTES).is_none() {
            return Ok(());
        }

        self.drain()?;
        driver::trim::trim_heap();

        let key_bytes = self.shared.key_bytes.load(Ordering::Relaxed);
        let has_grown = self.shrunk_bytes.is_none_or(|shrunk| key_bytes > shrunk);
        if has_grown && self.container.shortage(bytes + STEP_BYTES).is_some() {
            self.shrink()?;
        }
        Ok(())
    }

    /// Gives the loaded keys their smallest form, which they may have had when they were stored.
    fn shrink(&mut self) -> Result<(), Stopped> {
        if self.shrunk_bytes.is_none() {
            tracing::info!("memory is short; sharing equal strings and packing small collections");
        }

        self.flush()?;
        self.each(|_| LoadItem::Shrink)?;
        self.drain()?;
        driver::trim::trim_heap();

        self.shrunk_bytes = Some(self.shared.key_bytes.load(Ordering::Relaxed));
        Ok(())
    }

    /// The shortage that `bytes` more would cause, even after the shards have caught up, the heap has
    /// been trimmed, and other processes have had time to end a peak.
    fn settled_shortage(&mut self, bytes: usize) -> Result<Option<ContainerShortage>, Stopped> {
        if self.container.shortage(bytes).is_none() {
            return Ok(None);
        }

        self.drain()?;
        driver::trim::trim_heap();

        let deadline = Instant::now() + NEIGHBOUR_TIMEOUT;
        loop {
            let shortage = self.container.shortage(bytes);
            if !shortage.is_some_and(ContainerShortage::is_foreign) || Instant::now() >= deadline {
                return Ok(shortage);
            }

            self.check()?;
            std::thread::sleep(NEIGHBOUR_INTERVAL);
        }
    }

    /// The shard that needs `piece`, if that is a single long record of a collection.
    fn home_of_long_record(&self, piece: &[u8]) -> Option<ShardId> {
        let mut rest = piece;
        let record = Record::next(&mut rest).ok()??;
        let (Record::Collection { slot, .. } | Record::Part { slot, .. }) = record else {
            return None;
        };

        (piece.len() > CHUNK_BYTES && rest.is_empty()).then(|| self.partition.home(slot))
    }

    /// Counts routed records. If they end a round, waits until the shards have loaded the one before.
    fn add_to_round(&mut self, bytes: usize) -> Result<(), Stopped> {
        let limit = MIN_ROUND_BYTES.max(ROUND_BYTES_PER_SHARD * usize::from(self.key_shards()));
        self.round.bytes += bytes;

        let round_bytes = if self.round.is_tight { TIGHT_ROUND_BYTES } else { limit };
        if self.round.bytes < round_bytes {
            return Ok(());
        }

        let confirmations = self.send_barrier()?;
        if let Some(previous) = self.round.previous.take() {
            self.wait_for_all(&previous)?;
        }

        self.round.is_tight = self.container.shortage(2 * limit * MAX_EXPANSION).is_some();

        // A long record must be gone before the next one is read.
        if std::mem::take(&mut self.round.bytes) >= 2 * limit || self.round.is_tight {
            self.wait_for_all(&confirmations)?;
        } else {
            self.round.previous = Some(confirmations);
        }

        if let Some(trimmer) = &mut self.trimmer {
            trimmer.check(self.shared.key_bytes.load(Ordering::Relaxed));
        }
        self.round.is_full = self.round.is_tight && self.container.shortage(STEP_BYTES).is_some();
        Ok(())
    }

    /// Tells all shards that the snapshot is complete, and which journal positions it covers.
    pub(super) fn known(&mut self, known: &Arc<Positions>) -> Result<(), Stopped> {
        self.snapshot_end = known.latest();
        self.each(|_| LoadItem::Known(known.clone()))
    }

    /// Sends a batch of journal records to the shards that own its keys.
    pub(super) fn batch(&mut self, at: Position, mut records: &[u8]) -> Result<(), Stopped> {
        while self.round.is_tight && records.len() > CHUNK_BYTES {
            let (piece, rest) = split_records(records, CHUNK_BYTES);
            self.route(at, piece)?;
            records = rest;
        }
        self.route(at, records)
    }

    fn route(&mut self, at: Position, records: &[u8]) -> Result<(), Stopped> {
        self.admit(records)?;

        if self.partition.is_single() {
            self.batches[0].records().push_encoded(records);
        } else {
            self.divide(at, records)?;
        }
        (0..self.partition.shards())
            .try_for_each(|n| self.end_batch(ShardId(n), at, CHUNK_BYTES))?;
        self.add_to_round(records.len())
    }

    /// Ends a shard's part of the batch `at`, and sends its buffered batches if they have at least
    /// `min_bytes`.
    fn end_batch(&mut self, shard: ShardId, at: Position, min_bytes: usize) -> Result<(), Stopped> {
        let batches = &mut self.batches[usize::from(shard.0)];
        if batches.is_open() {
            batches.end(at);
        }
        if batches.bytes() < min_bytes {
            return Ok(());
        }
        let batches = std::mem::take(batches);
        self.send(shard, LoadItem::Batches(batches))
    }

    fn divide(&mut self, at: Position, mut records: &[u8]) -> Result<(), Stopped> {
        let mut before = records;
        while let Some(record) =
            Record::next(&mut records).map_err(|it| Stopped::Load(it.into()))?
        {
            let bytes = &before[..before.len() - records.len()];
            before = records;
            if let Some(transfer) = CrossShardTransfer::of(&record, at, self.partition) {
                self.pass_value(transfer, at)?;
                continue;
            }
            for shard in self.partition.receivers(&record.slots()) {
                self.batches[usize::from(shard)].records().push_encoded(bytes);
            }
        }
        Ok(())
    }

    /// Passes a value between two shards, after the earlier records of both.
    fn pass_value(&mut self, transfer: CrossShardTransfer, at: Position) -> Result<(), Stopped> {
        let (from, to) = (transfer.from, transfer.to);
        let (response, receiver) = flume::bounded(1);
        self.end_batch(from, at, 1)?;
        self.send(from, LoadItem::TakeSource(transfer, response))?;
        self.end_batch(to, at, 1)?;
        let Some(value) = self.receive(&receiver)? else { return Ok(()) };
        let (response, stored) = flume::bounded(1);
        self.send(to, LoadItem::StoreValue(value, response))?;
        // Copies must not pile up in the ring of a slow shard.
        self.receive(&stored)
    }

    /// Waits for a shard's response.
    fn receive<T>(&mut self, receiver: &flume::Receiver<T>) -> Result<T, Stopped> {
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(response) => return Ok(response),
                Err(flume::RecvTimeoutError::Timeout) => {}
                // The shard is about to report its error.
                Err(flume::RecvTimeoutError::Disconnected) => std::thread::sleep(POLL_INTERVAL),
            }
            self.check()?;
            self.run_inline_shards();
        }
    }

    /// Lets shards on this thread go on while the router waits, since a compaction takes several steps.
    fn run_inline_shards(&mut self) {
        (0..self.partition.shards()).map(ShardId).for_each(&mut self.after_send);
    }

    fn flush(&mut self) -> Result<(), Stopped> {
        let mut batches: Vec<_> = self.batches.iter_mut().map(std::mem::take).collect();
        self.each(|shard| LoadItem::Batches(std::mem::take(&mut batches[usize::from(shard.0)])))
    }

    /// Flushes the buffered batches, and waits until the shards have loaded all that was sent.
    pub(super) fn drain(&mut self) -> Result<(), Stopped> {
        let confirmations = self.send_barrier()?;
        self.wait_for_all(&confirmations)
    }

    /// Flushes the buffered batches. Each shard confirms once it has loaded all that was sent.
    fn send_barrier(&mut self) -> Result<flume::Receiver<()>, Stopped> {
        self.flush()?;

        let (response, confirmations) = flume::unbounded();
        self.each(|_| LoadItem::Barrier(response.clone()))?;
        Ok(confirmations)
    }

    fn wait_for_all(&mut self, confirmations: &flume::Receiver<()>) -> Result<(), Stopped> {
        (0..self.partition.shards()).try_for_each(|_| self.receive(confirmations))
    }

    /// Flushes the buffered batches, and waits until all shards have finished loading.
    pub fn end(&mut self) -> Result<(), Stopped> {
        self.drain()?;
        // The keys that came last would otherwise leave the node without room for its work.
        let lacks_room = room::current().is_some_and(|room| room.above(Need::Write) < 0);
        if self.shrunk_bytes.is_some() || lacks_room {
            self.shrink()?;
        }

        self.each(|_| LoadItem::End)?;
        while self.shared.done.load(Ordering::Acquire) < self.partition.shards() {
            self.check()?;
            self.run_inline_shards();
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Fails if a shard has reported an error or has stopped.
    fn check(&self) -> Result<(), Stopped> {
        if let Some(error) = self.shared.error.get() {
            return Err(Stopped::Load(*error));
        }
        if self.shared.gone.load(Ordering::Acquire) { Err(Stopped::Gone) } else { Ok(()) }
    }

    fn each(&mut self, mut chunk: impl FnMut(ShardId) -> LoadItem) -> Result<(), Stopped> {
        let shards = (0..self.partition.shards()).map(ShardId);
        shards.into_iter().try_for_each(|shard| {
            let chunk = chunk(shard);
            self.send(shard, chunk)
        })
    }

    /// Sends a chunk to a shard, blocking while its ring is full.
    fn send(&mut self, to: ShardId, chunk: LoadItem) -> Result<(), Stopped> {
        let mut chunk = Box::new(chunk);
        loop {
            self.check()?;
            let (ring, wake) = &mut self.lanes[usize::from(to.0)];
            match ring.push(chunk) {
                Ok(()) => {
                    wake();
                    (self.after_send)(to);
                    return Ok(());
                }
                Err(back) => chunk = back,
            }
            self.run_inline_shards();
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
