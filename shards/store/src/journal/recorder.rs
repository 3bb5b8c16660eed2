//! Records a shard's changes for the journal.
//!
//! The recorder holds the batch of the current event loop iteration, the finished batches not yet
//! sent, and the large values that the journal references instead of copying. Changes of
//! multi-shard operations are kept apart (`held`), to form one batch with the other shards'
//! changes. The recorder never blocks, and batch positions come from the node's counter
//! (`dataplane::storage`).

#![forbid(unsafe_code)]

use base::ids::{DbId, ShardId, SlotId};
use base::time::UnixMs;

use super::followed::FollowedKeys;
use super::held::HeldSlots;
use super::record::SetHead;
use super::transfer::TransferRules;
use super::{Batches, Position, Record, Records, RecordsMark, SlotRange, WholeValues};
use crate::lock_table::{LockRequest, OpId};
use crate::persistence::{Changes, Persistence};
use crate::store::{BlobExports, ExportId, StoredEntry};

/// Maximum buffer capacity that a recorder keeps between batches, on a node without a journal.
const KEPT_BYTES: usize = 256 << 10;

/// Collects one shard's changes into journal batches.
#[derive(Debug)]
pub struct Recorder {
    batches: Box<Batches>,
    held: HeldSlots,
    /// The multi-shard operation currently executing on this shard.
    running: Option<OpId>,
    lender: BlobExports,
    /// Whether records reference large values in place instead of copying them. This needs a
    /// journal, which releases the values after writing them.
    lends: bool,
    /// Whether each batch is copied for the replicas when it ends.
    is_replicated: bool,
    changes: Changes,
    /// The large collections that a snapshot is writing in several steps, with their changes since
    /// its last step.
    followed: Option<Box<FollowedKeys>>,
    transfers: TransferRules,
}

impl Recorder {
    /// Creates the recorder of a shard with a journal.
    pub fn new(shard: ShardId) -> Self {
        Self {
            batches: Box::default(),
            held: HeldSlots::default(),
            running: None,
            lender: BlobExports::new(shard),
            lends: true,
            is_replicated: false,
            changes: Changes::default(),
            followed: None,
            transfers: TransferRules::default(),
        }
    }

    /// Creates the recorder of a shard that has no journal and records only for replication.
    pub fn without_lending(shard: ShardId) -> Self {
        Self { lends: false, ..Self::new(shard) }
    }

    /// Sets whether batches are copied for the replicas. Those copies then count as used memory from the
    /// moment of each change, until [`Self::release_replica_copies`].
    pub fn set_replicated(&mut self, is_replicated: bool) {
        self.is_replicated = is_replicated;
    }

    /// The value last passed to [`Self::set_replicated`].
    pub fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    #[inline]
    fn reserve_replica_copies(&mut self, slot: SlotId) {
        if self.is_replicated {
            match self.held.records_of(slot) {
                Some(records) => records.reserve_replica_copies(),
                None => self.batches.reserve_replica_copies(),
            }
        }
    }

    /// Reports that the finished batches have been copied for the replicas.
    #[inline]
    pub fn release_replica_copies(&mut self) {
        self.batches.release_replica_copies();
    }

    /// Adds `changes` to the count of unsaved changes, and returns the buffer for the journal
    /// records of `slot`.
    #[inline]
    fn records_of(&mut self, slot: SlotId, changes: u64) -> &mut Records {
        self.changes.add(changes);
        match self.held.records_of(slot) {
            Some(records) => records,
            None => self.batches.records(),
        }
    }

    /// Records one change.
    #[inline]
    pub fn record(&mut self, record: &Record<'_>) {
        if let Some(followed) = &mut self.followed {
            followed.changed(record);
        }

        let slot = *record.slots().start();
        self.records_of(slot, 1).push(record);
        self.reserve_replica_copies(slot);
    }

    /// Records that a database or hash slot was emptied, and counts its `keys` removed keys as
    /// unsaved changes.
    pub(crate) fn record_emptied(&mut self, record: &Record<'_>, keys: usize) {
        self.record(record);
        self.changes.add((keys as u64).saturating_sub(1));
    }

    /// Counts the last two changes as one in the count of unsaved changes, for a command that moves
    /// an element between two keys.
    pub(crate) fn count_as_one(&mut self) {
        self.changes.take_back();
    }

    /// Fast path of the most common write: a key was set to a string.
    #[inline]
    pub(crate) fn record_string(
        &mut self,
        (db, slot): (DbId, SlotId),
        key: &[u8],
        value: &[u8],
        expires: Option<UnixMs>,
    ) {
        if let Some(followed) = &mut self.followed {
            followed.replaced(slot, db, key);
        }
        let head = SetHead { db, slot, key, expires, modified: false };
        self.records_of(slot, 1).push_string(&head, value);
        self.reserve_replica_copies(slot);
    }

    /// Moves already encoded journal records for the hash slot `slot` here, and adds `changes` to the
    /// count of unsaved changes.
    #[inline]
    pub(crate) fn record_encoded(&mut self, slot: SlotId, records: &mut [u8], changes: u64) {
        if let Some(followed) = &mut self.followed {
            followed.parts_changed(slot, records);
        }
        self.records_of(slot, changes).move_encoded(records);
        self.reserve_replica_copies(slot);
    }

    /// Records the entire current value and expiry of an entry.
    #[inline]
    pub fn record_entry(&mut self, entry: &StoredEntry<'_>) {
        if let Some(followed) = &mut self.followed {
            followed.replaced(entry.slot, entry.db, entry.key.bytes());
        }
        self.changes.add(1);
        let records = match self.held.records_of(entry.slot) {
            Some(records) => records,
            None => self.batches.records(),
        };
        records.push_entry_with(entry, self.lends.then_some(&mut self.lender));
        self.reserve_replica_copies(entry.slot);
    }

    /// Diverts the journal records of changes in `slots` to the multi-shard operation `op`. They
    /// stay out of this shard's batches until [`Recorder::release`].
    pub fn hold(&mut self, op: OpId, slots: LockRequest) {
        let records = match &slots {
            LockRequest::All => Records::default(),
            LockRequest::Slots(slots) => Records::with_room(slots.as_slice().len()),
        };
        self.hold_in(op, slots, records);
    }

    /// Like [`Recorder::hold`], with `records` as the empty buffer.
    pub fn hold_in(&mut self, op: OpId, slots: LockRequest, records: Records) {
        if let Some(followed) = &mut self.followed {
            followed.held(&slots);
        }
        self.held.hold(op, slots, records);
    }

    /// Starts capturing changes to collections that a snapshot writes in several steps, until
    /// [`Recorder::unfollow`].
    pub(crate) fn follow(&mut self, slot: SlotId, keys: Vec<(DbId, Box<[u8]>)>) {
        self.followed = Some(Box::new(FollowedKeys::new(slot, keys)));
    }

    /// Takes the changes captured for the collections that a snapshot is writing in steps. Returns
    /// `None` if there are no such collections, or if they changed in a way that is not
    /// incremental.
    pub(crate) fn followed_changes(&mut self) -> Option<Vec<u8>> {
        self.followed.as_mut()?.take()
    }

    /// Stops capturing changes to the large collections that a snapshot was writing in several
    /// steps.
    pub fn unfollow(&mut self) {
        self.followed = None;
    }

    /// Whether a snapshot or full resync is in the middle of writing a large collection in steps.
    /// Only one of them may do so at a time.
    pub fn is_following(&self) -> bool {
        self.followed.is_some()
    }

    /// Reports `records` that were applied without this recorder. A snapshot that is amid one of their
    /// keys writes that again.
    pub fn note_unrecorded(&mut self, mut records: &[u8]) {
        while let Some(followed) = &mut self.followed
            && let Ok(Some(record)) = Record::next(&mut records)
        {
            followed.missed(&record);
        }
    }

    /// Visits the bytes of the most recently ended batch, header first.
    pub fn last_batch(&self, visit: &mut dyn FnMut(&[u8])) {
        if let Some(last) = self.batches.marks().len().checked_sub(1) {
            self.batches.pieces(last, visit);
        }
    }

    /// The number of bytes that [`Self::last_batch`] visits.
    #[inline]
    pub fn last_batch_bytes(&self) -> usize {
        let last = self.batches.marks().len().checked_sub(1);

        last.map_or(0, |last| self.batches.file_bytes(last))
    }

    /// Drops the records after the mark `since` from the current, unfinished batch, because the
    /// journal already has those changes.
    pub fn discard_open(&mut self, since: RecordsMark) {
        let mut lent = Vec::new();
        self.batches.records().split_off(since).clear(&mut lent);
        lent.into_iter().for_each(|id| self.lender.release(id));
    }

    /// Drops all batches, on a node without a journal.
    pub fn discard_all(&mut self) {
        self.batches.clear(KEPT_BYTES);
    }

    /// Makes RENAME, MOVE and COPY journal whole values until the guard is dropped.
    pub fn require_whole_values(&self) -> WholeValues {
        self.transfers.everywhere.clone()
    }

    /// Like [`Recorder::require_whole_values`], except for a RENAME within one slot.
    pub(crate) fn require_whole_values_across_slots(&self) -> WholeValues {
        self.transfers.across_slots.clone()
    }

    /// Whether a RENAME within one slot may be journaled as a [`Record::Renamed`].
    pub(crate) fn accepts_renames(&self) -> bool {
        self.transfers.accepts_rename()
    }

    /// Whether a move or copy between two slots may be journaled as a [`Record::Transferred`]. If
    /// so, counts the `copied` bytes as work for the next restart.
    pub(crate) fn try_charge_transfer(
        &mut self,
        [from, to]: [SlotId; 2],
        own_slots: &SlotRange,
        copied: usize,
    ) -> bool {
        let is_ordered = if own_slots.contains(&from) {
            self.held.holder(from) == self.held.holder(to)
        } else {
            self.is_held(to) // an operation has taken the value from another shard
        };
        is_ordered
            && own_slots.contains(&to)
            && self.transfers.try_charge_transfer(copied, own_slots)
    }

    /// Returns the current end of the open batch's records.
    pub fn mark(&mut self) -> RecordsMark {
        self.batches.records().mark()
    }

    /// Keeps a yielding script's changes out of the journal: moves the records since `mark` to
    /// `op`, so that they stay atomic with its later changes, and diverts further changes in
    /// `slots` to `op` until [`Recorder::release`].
    pub fn hold_since(&mut self, mark: RecordsMark, op: OpId, slots: LockRequest) {
        let mut started = self.batches.records().split_off(mark);
        self.hold(op, slots);
        self.held.append(op, &mut started);
    }

    /// Sets or clears the multi-shard operation that is executing on this shard.
    pub fn set_running(&mut self, op: Option<OpId>) {
        self.running = op;
    }

    /// Records changes in `slot`, which another shard owns, as part of the running multi-shard
    /// operation, while one of the slot's keys has been moved here for a command.
    pub fn admit(&mut self, slot: SlotId) {
        if let Some(op) = self.running {
            self.held.admit(op, slot);
        }
    }

    /// Stops recording changes in another shard's `slot` (see [`Recorder::admit`]), before the key
    /// borrowed from it returns to its shard.
    pub fn dismiss(&mut self, slot: SlotId) {
        self.held.dismiss(slot);
    }

    /// Takes the journal records that the multi-shard operation `op` has made on this shard, to
    /// send them to the shard that coordinates it.
    pub fn take_held(&mut self, op: OpId) -> Records {
        self.held.take(op)
    }

    /// Stops diverting changes to the finished multi-shard operation `op`. Call this once the
    /// records taken from it have a journal position. Its remaining records join this shard's
    /// batch.
    pub fn release(&mut self, op: OpId) {
        let mut records = self.held.release(op);
        self.join(&mut records);
    }

    /// Whether changes in another shard's hash slot are recorded here because a key of it is
    /// borrowed; see [`Recorder::admit`]. Borrowing and returning a key are not recorded as
    /// changes.
    pub(crate) fn is_admitted(&self, slot: SlotId) -> bool {
        self.held.is_named(slot)
    }

    /// Whether a multi-shard operation has locked the slot, so that changes in it have no journal
    /// position yet.
    pub fn is_held(&self, slot: SlotId) -> bool {
        self.held.is_held(slot)
    }

    /// Adds the journal records that a multi-shard operation has made on all shards to this shard's
    /// current batch. Must be called before any shard releases the operation's locks.
    pub fn join(&mut self, records: &mut Records) {
        self.batches.records().append(records);

        if self.is_replicated {
            self.batches.reserve_replica_copies();
        }
    }

    /// Whether any change was recorded since the last batch ended.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.batches.is_open()
    }

    /// Ends the batch of this event loop iteration, and assigns its journal position.
    pub fn end_batch(&mut self, position: Position) {
        self.batches.end(position);
    }

    /// Ends the open batch as one of `fragments` of the batch at `position`. It may be empty.
    #[inline]
    pub fn end_fragment(&mut self, position: Position, fragments: u16) {
        self.batches.end_fragment(position, fragments);
    }

    /// Fills an unused position, ahead of the open batch.
    pub fn add_empty_batch(&mut self, position: Position) {
        self.batches.add_empty(position);
    }

    /// The number of fragments of the most recently ended batch.
    pub fn last_fragments(&self) -> u16 {
        self.batches.marks().last().map_or(1, |mark| mark.fragments)
    }

    /// Bytes of the batches not yet sent to the journal writer thread.
    pub fn waiting_bytes(&self) -> usize {
        self.batches.bytes()
    }

    /// Like [`Self::waiting_bytes`], with the records that operations and scripts hold.
    #[inline]
    pub fn recorded_bytes(&self) -> usize {
        self.batches.bytes() + self.held.bytes()
    }

    /// Whether a finished batch is waiting to be sent.
    pub fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Records that snapshot `number` starts on this shard.
    pub fn snapshot_begins(&mut self, number: u64, node: &Persistence) {
        self.changes.snapshot_begins(number, node);
        self.transfers.replay_bytes = 0;
    }

    /// Number of changes since the last snapshot.
    pub fn unsaved(&self, node: &Persistence) -> u64 {
        self.changes.unsaved(node)
    }

    /// Swaps the finished batches for the empty buffer `blank`. No batch may be open.
    pub fn take(&mut self, mut blank: Box<Batches>) -> Box<Batches> {
        assert!(!self.is_open(), "a batch is passed on whole");
        self.take_returned(&mut blank);
        debug_assert!(blank.bytes() == 0, "a buffer comes back empty");
        std::mem::replace(&mut self.batches, blank)
    }

    /// Releases the large values that the journal has finished writing, which the returned empty
    /// buffer `blank` lists.
    pub fn take_returned(&mut self, blank: &mut Batches) {
        blank.returned.drain(..).for_each(|id| self.lender.release(id));
    }

    /// Whether a storage thread still references any large value of this shard.
    #[inline]
    pub fn is_lending(&self) -> bool {
        self.lender.outstanding() > 0
    }

    /// Releases a large value that a storage thread has finished reading in place.
    pub fn take_back(&mut self, id: ExportId) {
        self.lender.release(id);
    }

    /// The registry of large values that storage threads are reading in place, which keeps them
    /// alive.
    pub fn lender(&mut self) -> &mut BlobExports {
        &mut self.lender
    }
}
