//! The walk of one shard through its slots, a chunk a step.
//!
//! Owns how large a step is. A chunk covers whole slots, or a part of one that holds very many
//! keys, in all databases at once, so that what changes databases as a whole finds a slot's
//! entries at one place in the journal or knows the parts.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;

use crate::ids::SlotId;
use crate::journal::{Position, Recorder, WholeValues};
use crate::store::{ScanCursor, Store};

use super::large::LargePlace;
use super::{Chunk, ChunkKind};

/// Bytes that a step copies, about: 20 us.
pub(super) const STEP_BYTES: usize = 64 << 10;
/// Bytes that a step copies at most, unless one entry has more: 50 us.
const MAX_STEP_BYTES: usize = 128 << 10;
/// Most entries of a step: 30 us, and as long again where all of them are at the upper end of
/// what lies in an entry.
const STEP_ENTRIES: usize = 256;
/// Slots looked at in a step, most of them empty.
const STEP_SLOTS: usize = 256;

/// See the module's text.
#[derive(Clone, Debug)]
pub struct Walk {
    next: ScanCursor,
    last: SlotId,
    /// Parts into which the present slot is divided, and how many were taken.
    parts: Option<(u64, u64)>,
    /// Entries of the next step, by the length of those before.
    entries: usize,
    /// Places of the entries at hand, what writing them down copies, and which are large
    /// collections.
    weights: Vec<(ScanCursor, usize, bool)>,
    /// Large collections that are under way.
    large: Option<LargePlace>,
    /// Held while only a part of a slot has been taken.
    within_slot: Option<WholeValues>,
    has_catalog: bool,
}

impl Walk {
    /// A walk through these slots.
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
            has_catalog: false,
        }
    }

    /// The same walk as part of a whole node's copy: the first chunk of slot 0 also has the catalog.
    pub fn with_catalog(self) -> Self {
        Self { has_catalog: true, ..self }
    }

    /// Whether all slots have been taken.
    pub fn is_done(&self) -> bool {
        self.next >= ScanCursor::within(self.last, 1, 1)
    }

    /// Takes the next chunk. `now_at` is the journal's end, behind all that this shard has
    /// changed so far: its batch of this turn must have ended.
    ///
    /// # Errors
    /// The next slot, when an operation over several shards holds it: what has changed there is not
    /// in the journal yet, and values may be away.
    pub fn step(
        &mut self,
        store: &Store,
        recorder: &mut Recorder,
        now_at: Position,
        chunk: &mut Chunk,
    ) -> Result<(), SlotId> {
        let outcome = self.take_chunk(store, recorder, now_at, chunk);
        if self.has_catalog && outcome.is_ok() && !chunk.goes_on && chunk.head.from == ScanCursor(0)
        {
            store.catalog.records().for_each(|record| chunk.records.push(&record));
            chunk.head.len = chunk.records.len() as u64;
        }
        let is_between_slots =
            self.next.slot().is_none_or(|slot| self.next == ScanCursor::within(slot, 0, 1));
        self.within_slot =
            (self.large.is_some() || !is_between_slots).then(|| recorder.require_whole_values());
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
        chunk.goes_on = false;
        Ok(())
    }

    /// Where the step has to end so that it copies no more than it may. It begins with a large
    /// collection if that is the first entry.
    fn within_budget(&mut self, store: &Store, from: ScanCursor, to: ScanCursor) -> ScanCursor {
        let (mut total, mut large) = (0, false);
        self.weights.clear();
        store.weigh(from, to, &mut |at, bytes, is_large| {
            (total, large) = (total + bytes, large | is_large);
            self.weights.push((at, bytes, is_large));
        });
        if total <= MAX_STEP_BYTES && !large {
            return to;
        }
        self.parts = None;
        if self.weights.iter().any(|(at, _, is_large)| *is_large && *at == from) {
            self.large = from.slot().map(|slot| LargePlace::new(from, slot));
            return from;
        }
        self.weights.sort_unstable();
        let mut sum = 0;
        for (at, bytes, is_large) in &self.weights {
            sum += bytes;
            if *is_large || sum > MAX_STEP_BYTES && sum > *bytes {
                // Entries of the same place stay together.
                return (*at).max(ScanCursor(from.0 + 1));
            }
        }
        to
    }

    /// The same where there are large collections, of which a chunk takes several steps.
    fn step_large(
        &mut self,
        store: &Store,
        recorder: &mut Recorder,
        position: Position,
        chunk: &mut Chunk,
    ) -> Result<(), SlotId> {
        let Some(large) = &mut self.large else { return Ok(()) };
        let entries = large.step(store, recorder, &mut chunk.records)?;
        let (from, to) = (large.at(), ScanCursor(large.at().0 + 1));
        chunk.goes_on = entries.is_none();
        if let Some(entries) = entries {
            let (len, kind) = (chunk.records.len() as u64, ChunkKind::Entries);
            chunk.head = super::ChunkHead { len, position, from, to, entries, kind };
            (self.next, self.large) = (to, None);
        }
        Ok(())
    }

    /// Whole slots while they hold no more entries than a step may have, or part of one; none that
    /// is held.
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
        // A large collection may have ended amid the slot.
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
