//! Scans a shard's hash slots for a snapshot, producing one bounded chunk per step.
//!
//! A chunk covers whole slots, or part of a slot with very many keys. It always spans all
//! databases, so that each range of scan cursors has a single journal position, against which
//! FLUSHDB and SWAPDB can be replayed.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;
use std::time::Duration;

use base::ids::SlotId;

use super::copy_claims::CopyClaims;
use super::large::LargeCollectionWriter;
use super::{Chunk, ChunkKind};
use crate::journal::{Position, Recorder, WholeValues};
use crate::store::{LongStrings, ScanCursor, Store};

/// Target bytes copied per snapshot step: about 20 us.
pub(super) const STEP_BYTES: usize = 64 << 10;
/// Maximum bytes copied per snapshot step, unless a single entry is larger: about 50 us.
const MAX_STEP_BYTES: usize = 128 << 10;
/// Maximum entries per snapshot step: about 30 us, or twice that with the largest inline values.
const STEP_ENTRIES: usize = 256;
/// Maximum slots examined per snapshot step.
const STEP_SLOTS: usize = 256;

/// An incremental snapshot of one shard's slots.
#[derive(Clone, Debug)]
pub struct Walk {
    next: ScanCursor,
    last: SlotId,
    /// While a slot with many keys is written in parts: the number of parts done, and the total.
    parts: Option<(u64, u64)>,
    /// Entry limit of the next step, adapted to the average entry size.
    entries: usize,
    /// Scratch buffer: each candidate entry's cursor, its bytes to copy, and whether it is a large
    /// collection.
    weights: Vec<(ScanCursor, usize, bool)>,
    /// Large collections that are being written in several steps.
    large: Option<LargeCollectionWriter>,
    /// Held while the snapshot is partway through a hash slot. Makes RENAME journal the whole
    /// value, since the snapshot may capture one of the two keys before the rename and the other
    /// after it.
    within_slot: Option<WholeValues>,
    /// Held from the first chunk to the last one, since the snapshot may capture the destination of
    /// a RENAME, MOVE or COPY before the command, and a source in another slot after it.
    under_way: Option<WholeValues>,
    has_catalog: bool,
    strings: LongStrings,
    /// The room for the copy of a long element, a long name or the catalog.
    claims: CopyClaims,
    lacks_room: bool,
}

impl Walk {
    /// How long a walk that [lacks room](Self::lacks_room) waits before it [uses the
    /// reserve](Self::use_reserve).
    pub const RESERVE_DELAY: Duration = Duration::from_secs(1);

    /// Starts an incremental snapshot of `slots`.
    pub fn new(slots: RangeInclusive<SlotId>) -> Self {
        let next = ScanCursor::within(*slots.start(), 0, 1);
        Self {
            next,
            last: *slots.end(),
            parts: None,
            entries: STEP_ENTRIES,
            weights: Vec::new(),
            large: None,
            within_slot: None,
            under_way: None,
            has_catalog: false,
            strings: LongStrings::Lent,
            claims: CopyClaims::Unlimited,
            lacks_room: false,
        }
    }

    /// Includes the node's ACL users, function libraries and stored settings in the first chunk of
    /// slot 0, for a copy of the whole node.
    pub fn with_catalog(self) -> Self {
        Self { has_catalog: true, ..self }
    }

    /// Writes long strings in parts, like large collections, for a caller that copies each chunk.
    pub fn with_strings_in_parts(self) -> Self {
        Self { strings: LongStrings::InParts, ..self }
    }

    /// Lets a step do nothing while the node has no room for it; see [`Self::lacks_room`].
    pub fn asking_for_room(self) -> Self {
        Self { claims: CopyClaims::AboveReserve, ..self }
    }

    /// Lets the further steps take a part of the node's reserve.
    pub fn use_reserve(&mut self) {
        self.claims = CopyClaims::IntoReserve;
    }

    /// Whether the last step has left its chunk empty, because a long copy may not fit.
    pub fn lacks_room(&self) -> bool {
        self.lacks_room
    }

    /// Whether the snapshot has covered all slots.
    pub fn is_done(&self) -> bool {
        self.next >= ScanCursor::within(self.last, 1, 1)
    }

    /// Fills `chunk` with the next keys. `now_at` is the journal's end position, which must cover
    /// all changes of this shard: end the open batch first.
    ///
    /// # Errors
    /// Returns the next slot if a multi-shard operation holds it. Its changes are not journaled
    /// yet, and its values may be on another shard.
    pub fn step(
        &mut self,
        store: &Store,
        recorder: &mut Recorder,
        now_at: Position,
        chunk: &mut Chunk,
    ) -> Result<(), SlotId> {
        let needs_catalog = self.has_catalog && self.next == ScanCursor(0);
        let catalog_bytes = store.catalog.encoded_len();

        self.lacks_room = needs_catalog && !self.claims.claim(catalog_bytes);
        if self.lacks_room {
            chunk.continues = true;
            return Ok(());
        }

        let outcome = self.take_chunk(store, recorder, now_at, chunk);
        if needs_catalog && outcome.is_ok() && !chunk.continues {
            // A buffer that grows would take up to twice the claim.
            chunk.records.encoded().reserve_exact(catalog_bytes);
            store.catalog.records().for_each(|record| chunk.records.push(&record));
            chunk.head.len = chunk.records.len() as u64;
        }
        let is_between_slots =
            self.next.slot().is_none_or(|slot| self.next == ScanCursor::within(slot, 0, 1));
        self.within_slot =
            (self.large.is_some() || !is_between_slots).then(|| recorder.require_whole_values());
        self.under_way = (!self.is_done()).then(|| recorder.require_whole_values_across_slots());
        outcome
    }

    fn take_chunk(
        &mut self,
        store: &Store,
        recorder: &mut Recorder,
        now_at: Position,
        chunk: &mut Chunk,
    ) -> Result<(), SlotId> {
        debug_assert!(chunk.records.is_empty(), "a chunk begins empty");
        if self.large.is_some() {
            return self.step_large(store, recorder, now_at, chunk);
        }
        let from = self.next;
        let end = self.end_of_step(store, recorder)?;
        let to = self.within_budget(store, from, end);
        if self.large.is_some() {
            return self.step_large(store, recorder, now_at, chunk);
        }

        self.lacks_room = !self.claims.claim(self.weight_before(to));
        if self.lacks_room {
            chunk.continues = true;
            return Ok(());
        }

        let lender = recorder.lender();
        let mut entries = 0;
        store.export(from, to, &mut |entry| {
            entries += 1;
            chunk.records.push_entry(&entry, lender);
        });
        self.next = to;
        if let Some(average) = chunk.records.bytes_copied().checked_div(entries) {
            self.entries = (STEP_BYTES / average.max(1)).clamp(8, STEP_ENTRIES);
        }
        let len = chunk.records.len() as u64;
        let (position, kind) = (now_at, ChunkKind::Entries);
        chunk.head = super::ChunkHead { len, position, from, to, entries: entries as u32, kind };
        chunk.continues = false;
        Ok(())
    }

    /// The bytes that a copy of the weighed entries before `to` takes.
    fn weight_before(&self, to: ScanCursor) -> usize {
        let entries = self.weights.iter().filter(|(at, ..)| *at < to);

        entries.map(|(_, bytes, _)| bytes).sum()
    }

    /// Shortens the scan cursor range `from..to` to fit one snapshot step's byte budget, and
    /// returns its new end. If the first entry is a large collection, starts writing that in steps
    /// instead.
    fn within_budget(&mut self, store: &Store, from: ScanCursor, to: ScanCursor) -> ScanCursor {
        let (mut total, mut large) = (0, false);
        self.weights.clear();
        store.weigh(from, to, self.strings, &mut |at, bytes, is_large| {
            (total, large) = (total + bytes, large | is_large);
            self.weights.push((at, bytes, is_large));
        });
        if total <= MAX_STEP_BYTES && !large {
            return to;
        }
        self.parts = None;
        if self.weights.iter().any(|(at, _, is_large)| *is_large && *at == from) {
            self.large =
                from.slot().map(|slot| LargeCollectionWriter::new(from, slot, self.strings));
            return from;
        }
        self.weights.sort_unstable();
        let mut sum = 0;
        for (at, bytes, is_large) in &self.weights {
            sum += bytes;
            if *is_large || sum > MAX_STEP_BYTES && sum > *bytes {
                // Entries with the same cursor stay in one chunk.
                return (*at).max(ScanCursor(from.0 + 1));
            }
        }
        to
    }

    /// Writes the next part of the large collections that the snapshot is writing over several
    /// steps.
    fn step_large(
        &mut self,
        store: &Store,
        recorder: &mut Recorder,
        position: Position,
        chunk: &mut Chunk,
    ) -> Result<(), SlotId> {
        let Some(large) = &mut self.large else { return Ok(()) };
        self.lacks_room = !self.claims.claim(large.max_copied_bytes(store));
        if self.lacks_room {
            chunk.continues = true;
            return Ok(());
        }

        let entries = large.step(store, recorder, &mut chunk.records)?;
        let (from, to) = (large.at(), ScanCursor(large.at().0 + 1));
        chunk.continues = entries.is_none();
        if let Some(entries) = entries {
            let (len, kind) = (chunk.records.len() as u64, ChunkKind::Entries);
            chunk.head = super::ChunkHead { len, position, from, to, entries, kind };
            (self.next, self.large) = (to, None);
        }
        Ok(())
    }

    /// Chooses the end of the next snapshot step: whole slots within the entry limit, or part of
    /// one slot. Stops before a slot that an operation has locked; if that is the first slot,
    /// returns it as the error.
    fn end_of_step(&mut self, store: &Store, recorder: &Recorder) -> Result<ScanCursor, SlotId> {
        let first = self.next.slot().expect("the walk is not done");
        if recorder.is_held(first) {
            return Err(first);
        }
        if self.parts.is_none() {
            let mut entries = 0;
            for (slot, seen) in (first.get()..=self.last.get()).filter_map(SlotId::new).zip(0..) {
                entries += store.slot_len(slot);
                if entries > self.entries || seen == STEP_SLOTS || recorder.is_held(slot) {
                    if slot > first {
                        return Ok(ScanCursor::within(slot, 0, 1));
                    }
                    self.parts = Some((0, entries.div_ceil(self.entries) as u64));
                    break;
                }
            }
        }
        let Some((taken, parts)) = &mut self.parts else {
            return Ok(ScanCursor::within(self.last, 1, 1));
        };
        // A large collection may have advanced the cursor past some parts.
        let mut to = self.next;
        while to <= self.next {
            *taken += 1;
            to = ScanCursor::within(first, *taken, *parts);
        }
        if taken == parts {
            self.parts = None;
        }
        Ok(to)
    }
}
