//! Commands that span several event loop iterations: KEYS, SCAN with a large COUNT, CLUSTER
//! GETKEYSINSLOT, SAVE and WAIT.
//!
//! A reply starts with its length, so matching keys are collected first: in a buffer while they are
//! few, then in chunks that are sent without copying. KEYS returns every key that exists during the
//! whole command, and may or may not return keys that are added or removed meanwhile. Within EXEC
//! it runs at once and is exact.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use store::glob::{GlobMatcher, literal_prefix};
use store::{
    Blob, BlobBuilder, Kind, OutOfMemory, OwnedValue, ScanCursor, ScanRange, Store, Value,
};

use super::cursors::KeyCursors;
use super::server::replication::ReplicaWait;
use super::{CommandError, Shard};
use crate::ids::{DbId, SlotId};
use crate::reply::{Protocol, Reply};
use crate::time::Now;

/// Number of keys that an incremental command such as KEYS visits per step, which takes 20 to 40
/// us.
pub const STEP_ENTRIES: usize = 256;

/// The glob matching budget of KEYS and SCAN, in byte comparisons per key visited. Using up the
/// budget of one whole step takes 100 us.
const WORK_PER_ENTRY: usize = 256;

/// Number of keys visited between two checks of the remaining budget for glob matching.
const PIECE: usize = 128;
/// Estimated time to visit [`PIECE`] entries.
const PIECE_NS: u64 = 10_000;

/// Initial capacity of the buffered reply of KEYS or SCAN, which saves growing it seven times.
const INITIAL_REPLY_BYTES: usize = 1_000;

/// Size at which the buffered reply of KEYS or SCAN is moved into separate chunks, which are sent
/// without copying.
const SPILL_BYTES: usize = 16 << 10;

/// Keys longer than this are sent by reference instead of being copied.
const SPLICED_FROM: usize = 64 << 10;

/// A command that runs in steps. Its state is boxed to keep [`super::Flow`] small.
#[derive(Debug)]
pub struct IncrementalOp(Work);

#[derive(Debug)]
enum Work {
    Walk(Box<Walk>),
    /// A SAVE command that waits for the snapshot with this sequence number.
    Save(u64),
    /// Waits for the save that SHUTDOWN SAVE has started. The client gets a reply only if the save
    /// fails.
    FinalSave(u64),
    /// Waits for replicas to acknowledge.
    Wait(Box<ReplicaWait>),
    /// A command that was cancelled because its client has turned replies off (CLIENT REPLY). It
    /// completes without a reply.
    Silenced,
}

/// The parsed arguments of SCAN.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScanOptions<'a> {
    pub(super) cursor: u64,
    /// The MATCH pattern, if any.
    pub(super) pattern: Option<&'a [u8]>,
    /// Approximate number of entries to visit.
    pub(super) count: u64,
    /// The TYPE filter, if any.
    pub(super) kind: Option<Kind>,
    /// Whether SCAN ends, returning cursor 0, after the last slot of the scanned range.
    pub(super) ends_here: bool,
}

/// An incremental scan over the keys of a database, for KEYS, SCAN or GETKEYSINSLOT.
#[derive(Debug)]
struct Walk {
    db: DbId,
    slots: RangeInclusive<SlotId>,
    cursor: ScanCursor,
    /// Whether the scan has advanced. From then on, cursor 0 means the end.
    began: bool,
    pattern: Option<Box<[u8]>>,
    /// Whether the glob pattern has so many `*` wildcards that, as in Valkey, it matches nothing.
    hopeless: bool,
    /// Number of entries that SCAN has yet to visit; `None` for other commands.
    wanted: Option<u64>,
    /// Maximum number of keys that the scan returns.
    max: usize,
    /// Whether to include expired keys that have not been removed yet.
    expired: bool,
    /// Whether SCAN returns cursor 0 after the last hash slot of the scanned range, instead of a
    /// cursor into the next slot.
    ends_here: bool,
    /// The TYPE filter, if any.
    kind: Option<Kind>,
    /// Keys that the scan has visited, but has not finished matching against the glob pattern.
    left: VecDeque<(OwnedValue, GlobMatcher)>,
    found: Found,
}

/// The keys that KEYS or SCAN has matched so far, encoded as RESP.
#[derive(Debug)]
struct Found {
    count: usize,
    full: Vec<Blob>,
    /// The length of `full` at the last request for room.
    granted_chunks: usize,
    filling: Option<BlobBuilder>,
    /// The most recently encoded keys, which have not been moved into the reply's chunks yet.
    tail: Reply,
}

impl Found {
    /// Asks for room each time a chunk has filled up. A short reply needs none.
    fn has_room(&mut self) -> bool {
        let is_due = std::mem::replace(&mut self.granted_chunks, self.full.len()) < self.full.len();

        !is_due || self.full.last().is_none_or(|chunk| base::room::take(chunk.len()))
    }

    fn add(&mut self, key: Value<'_>, store: &Store) {
        self.count += 1;
        match key {
            Value::Blob(blob) if blob.len() > SPLICED_FROM => {
                self.tail.value(key);
                let end = self.tail.bytes.split_off(self.tail.blobs[0].0);
                self.tail.blobs.clear();
                self.spill(store);
                if !self.tail.bytes.is_empty() {
                    // No memory for a chunk, so copy the key into the buffer.
                    self.tail.bytes.extend_from_slice(blob.bytes());
                } else {
                    self.full.extend(self.filling.take().map(BlobBuilder::freeze));
                    self.full.push(blob.clone());
                }
                self.tail.bytes.extend_from_slice(&end);
            }
            key => self.tail.bulk(key.bytes()),
        }
        if self.tail.bytes.len() >= SPILL_BYTES {
            self.spill(store);
        }
    }

    /// Moves the buffered end of the reply into chunks that are sent without copying. Bytes for
    /// which no chunk can be allocated stay buffered.
    fn spill(&mut self, store: &Store) {
        let mut left = &self.tail.bytes[..];
        while !left.is_empty() {
            let mut chunk = match self.filling.take() {
                Some(chunk) => chunk,
                None => match store.chunk() {
                    Ok(chunk) => chunk,
                    Err(OutOfMemory) => break,
                },
            };
            let n = left.len().min(chunk.room());
            chunk.extend(&left[..n]);
            left = &left[n..];
            if chunk.room() == 0 {
                self.full.push(chunk.freeze());
            } else {
                self.filling = Some(chunk);
            }
        }
        let moved = self.tail.bytes.len() - left.len();
        self.tail.bytes.drain(..moved);
    }

    /// Appends the keys to `reply` as an array.
    fn put(&mut self, reply: &mut Reply) {
        reply.array(self.count);
        let at = reply.bytes.len();
        let chunks = self.full.drain(..).chain(self.filling.take().map(BlobBuilder::freeze));
        reply.blobs.extend(chunks.map(|chunk| (at, chunk)));
        reply.append(std::mem::take(&mut self.tail));
    }
}

impl IncrementalOp {
    /// Starts a KEYS command, which collects all matching keys in the given slots.
    pub(super) fn keys(
        slots: RangeInclusive<SlotId>,
        db: DbId,
        pattern: &[u8],
        protocol: Protocol,
    ) -> Self {
        let pattern = Some(pattern);
        let options = ScanOptions { cursor: 0, pattern, count: 0, kind: None, ends_here: true };
        let walk = Walk::new(slots, db, options, protocol);
        Self(Work::Walk(Box::new(Walk { wanted: None, ..walk })))
    }

    /// CLUSTER GETKEYSINSLOT: a limited number of keys of one slot. As in Redis, it includes
    /// expired keys that COUNTKEYSINSLOT still counts.
    pub(super) fn slot(slot: SlotId, max: usize, protocol: Protocol) -> Self {
        let options =
            ScanOptions { cursor: 0, pattern: None, count: 0, kind: None, ends_here: true };
        let walk = Walk::new(slot..=slot, DbId(0), options, protocol);
        Self(Work::Walk(Box::new(Walk { wanted: None, max, expired: true, ..walk })))
    }

    /// Starts a SCAN command over the given slots.
    pub(super) fn scan(
        slots: RangeInclusive<SlotId>,
        db: DbId,
        options: ScanOptions<'_>,
        protocol: Protocol,
    ) -> Self {
        Self(Work::Walk(Box::new(Walk::new(slots, db, options, protocol))))
    }

    /// Creates the pending state of a SAVE, which waits for the snapshot with the sequence number
    /// `number`.
    pub(super) fn save(number: u64) -> Self {
        Self(Work::Save(number))
    }

    /// SHUTDOWN SAVE: waits for the save with this number, after which the node closes its clients.
    pub(super) fn final_save(number: u64) -> Self {
        Self(Work::FinalSave(number))
    }

    /// WAIT: waits for replicas to acknowledge.
    pub(super) fn wait(wait: ReplicaWait) -> Self {
        Self(Work::Wait(Box::new(wait)))
    }

    /// Ends a WAIT without a timeout, because its client has disconnected.
    pub fn stop_waiting(&mut self, now: Now) {
        if let Work::Wait(wait) = &mut self.0 {
            wait.deadline.get_or_insert(now.mono);
        }
    }

    /// Whether the command is only waiting, as SAVE and WAIT do, and has no keys to scan, so that
    /// its shard may sleep.
    pub fn only_waits(&self) -> bool {
        matches!(self.0, Work::Save(_) | Work::FinalSave(_) | Work::Wait(_))
    }

    /// Cancels the operation for a client with replies turned off. The next step completes it
    /// without a reply.
    pub(super) fn silenced(self) -> Self {
        Self(Work::Silenced)
    }

    /// Visits up to `budget` entries. Returns `true` when done, with the reply encoded.
    pub fn step(&mut self, shard: &Shard, now: Now, budget: usize, reply: &mut Reply) -> bool {
        let walk = match &mut self.0 {
            Work::Walk(walk) => walk,
            Work::Save(number) => return save_on(shard, *number, reply),
            Work::FinalSave(number) => {
                let has_ended = shard.saves().has_ended(*number);
                if has_ended && shard.saves().has_failed() {
                    reply.error(b"ERR Errors trying to SHUTDOWN. Check logs.");
                }
                return has_ended;
            }
            Work::Wait(wait) => return wait.step(shard, now, reply),
            Work::Silenced => return true,
        };
        let mut left = StepBudget { entries: budget, work: budget.saturating_mul(WORK_PER_ENTRY) };
        while left.entries > 0 && left.work > 0 {
            base::spend(PIECE_NS);

            if !walk.found.has_room() {
                shard.stats.refused_client_memory.add(1);
                reply.error(CommandError::NO_ROOM.as_bytes());
                return true;
            }
            if walk.left.is_empty() && !walk.is_at_end() {
                walk.continue_visiting(&shard.store, now, &mut left);
            }
            if walk.continue_comparing(&shard.store, &mut left) && walk.is_at_end() {
                walk.finish(KeyCursors::of(shard), reply);
                return true;
            }
        }
        false
    }
}

/// Replies to SAVE if its snapshot has ended.
fn save_on(shard: &Shard, number: u64, reply: &mut Reply) -> bool {
    let ended = shard.saves().has_ended(number);
    if ended && shard.saves().has_failed() {
        reply.error(b"ERR the snapshot could not be stored: the node's log says why");
    } else if ended {
        reply.ok();
    }
    ended
}

impl Walk {
    fn new(
        slots: RangeInclusive<SlotId>,
        db: DbId,
        options: ScanOptions<'_>,
        protocol: Protocol,
    ) -> Self {
        let mut tail = Reply::new(protocol);
        tail.bytes.reserve(INITIAL_REPLY_BYTES);
        Self {
            db,
            slots,
            cursor: ScanCursor(options.cursor),
            began: false,
            pattern: options.pattern.map(Box::from),
            hopeless: options.pattern.is_some_and(has_many_stars),
            wanted: Some(options.count),
            max: usize::MAX,
            expired: false,
            ends_here: options.ends_here,
            kind: options.kind,
            left: VecDeque::new(),
            found: Found { count: 0, full: Vec::new(), granted_chunks: 0, filling: None, tail },
        }
    }

    /// Whether all requested keys have been visited.
    fn is_at_end(&self) -> bool {
        let enough = self.wanted == Some(0) || self.found.count >= self.max;
        self.began && (self.cursor == ScanCursor(0) || self.is_beyond() || enough)
    }

    /// Whether the scan's cursor is past the last hash slot of its range.
    fn is_beyond(&self) -> bool {
        self.cursor.slot().is_none_or(|slot| slot > *self.slots.end())
    }

    /// Resumes the unfinished pattern matches. Returns `true` when none are left.
    fn continue_comparing(&mut self, store: &Store, left: &mut StepBudget) -> bool {
        let Some(pattern) = &self.pattern else { return true };
        while let Some((key, matcher)) = self.left.front_mut() {
            let bytes = key.as_value().bytes();
            let Some(fits) = matcher.resume(pattern, bytes, false, &mut left.work) else {
                return false;
            };
            if fits {
                self.found.add(key.as_value(), store);
            }
            self.left.pop_front();
        }
        true
    }

    /// Visits the next entries of the scan, within the step's budget.
    fn continue_visiting(&mut self, store: &Store, now: Now, left: &mut StepBudget) {
        let wanted = self.wanted.map_or(usize::MAX, |n| usize::try_from(n).unwrap_or(usize::MAX));
        let piece = left.entries.min(PIECE);
        let (first, last) = self.slots.clone().into_inner();
        let (max, expired, hopeless) = (self.max, self.expired, self.hopeless);
        let Self { found, pattern, kind, left: undone, .. } = self;
        let prefix = pattern.as_deref().map_or(&[][..], literal_prefix);
        let mut visit = |key: Value<'_>, of: Kind| {
            let Some(mut matcher) = GlobMatcher::after_prefix(prefix, key.bytes()) else { return };
            let fits = match &*pattern {
                _ if hopeless || found.count >= max => Some(false),
                _ if kind.is_some_and(|kind| kind != of) => Some(false),
                None => Some(true),
                Some(_) if !undone.is_empty() => None,
                Some(pattern) => matcher.resume(pattern, key.bytes(), false, &mut left.work),
            };
            match fits {
                Some(true) => found.add(key, store),
                Some(false) => {}
                None => undone.push_back((key.to_owned(), matcher)),
            }
        };
        let cursor = self.cursor.max(ScanCursor::of_slot(first));
        let (next, visited) = store.scan(
            self.db,
            ScanRange { from: cursor, last, expired },
            wanted,
            piece,
            now,
            &mut visit,
        );
        self.cursor = next;
        self.began = true;
        left.entries = left.entries.saturating_sub(piece.max(visited));
        if let Some(wanted) = &mut self.wanted {
            *wanted = wanted.saturating_sub(visited as u64);
        }
    }

    fn finish(&mut self, cursors: KeyCursors, reply: &mut Reply) {
        if self.wanted.is_some() {
            reply.array(2);
            let ended = self.ends_here && self.is_beyond();
            reply.text(if ended { 0 } else { cursors.encode(self.cursor) });
        }
        self.found.put(reply);
    }
}

/// Maximum number of `*` wildcards in a glob pattern. Valkey abandons a match at this many (util.c,
/// stringmatchlen).
const MAX_STARS: usize = 1_000;

/// Whether a glob pattern has so many `*` wildcards that it matches no key. Consecutive ones count
/// as one.
fn has_many_stars(pattern: &[u8]) -> bool {
    let rows = pattern.chunk_by(|a, b| a == b).filter(|row| row[0] == b'*');
    pattern.len() > MAX_STARS && rows.count() > MAX_STARS
}

/// The work that an incremental key scan may still do in its current step.
struct StepBudget {
    entries: usize,
    /// Byte comparisons left for pattern matching.
    work: usize,
}
