//! A shard's end of the journal: takes down what changes.
//!
//! Owns the batch of this turn, those that were not passed on yet, and the long values that the
//! journal reads from where they lie. What operations over several shards change goes apart, to be
//! one batch with the other shards' parts (`held`). Never waits and never numbers a batch itself:
//! the node's one counter does (`dataplane::storage`).

#![forbid(unsafe_code)]

use std::sync::Arc;

use crate::ids::{DbId, ShardId, SlotId};
use crate::lock_table::{LockRequest, OpId};
use crate::persistence::{Changes, Persistence};
use crate::store::{BlobExports, ExportId, StoredEntry};
use crate::time::UnixMs;

use super::followed::FollowedKeys;
use super::held::HeldSlots;
use super::record::SetHead;
use super::{Batches, Position, Record, Records, RecordsMark};

/// Memory that a recorder without a journal keeps between batches.
const KEPT_BYTES: usize = 256 << 10;

/// See the module's text.
#[derive(Debug)]
pub struct Recorder {
    batches: Box<Batches>,
    held: HeldSlots,
    /// The operation over several shards that does something here at the moment.
    running: Option<OpId>,
    lender: BlobExports,
    /// Whether long values are lent instead of copied. This needs a journal, which returns them.
    lends: bool,
    changes: Changes,
    /// Collections that a snapshot is writing down.
    followed: Option<Box<FollowedKeys>>,
    whole_values: WholeValues,
}

/// While this guard exists, RENAME journals the whole value instead of a [`Record::Renamed`].
///
/// That record can only be loaded if the snapshot has both keys from the same side of it. A guard is
/// therefore needed whenever a snapshot of any node that loads these records may be within a slot.
#[derive(Clone, Debug, Default)]
pub struct WholeValues(Arc<()>);

impl Recorder {
    /// The recorder of a shard.
    pub fn new(shard: ShardId) -> Self {
        Self {
            batches: Box::default(),
            held: HeldSlots::default(),
            running: None,
            lender: BlobExports::new(shard),
            lends: true,
            changes: Changes::default(),
            followed: None,
            whole_values: WholeValues::default(),
        }
    }

    /// The recorder of a shard that has no journal, for replication alone.
    pub fn without_lending(shard: ShardId) -> Self {
        Self { lends: false, ..Self::new(shard) }
    }

    /// Where so many changes of a slot are written down.
    #[inline]
    fn records_of(&mut self, slot: SlotId, changes: u64) -> &mut Records {
        self.changes.add(changes);
        match self.held.records_of(slot) {
            Some(records) => records,
            None => self.batches.records(),
        }
    }

    /// Something has changed.
    #[inline]
    pub fn record(&mut self, record: &Record<'_>) {
        if let Some(followed) = &mut self.followed {
            followed.changed(record);
        }
        self.records_of(*record.slots().start(), 1).push(record);
    }

    /// A database, or a slot of one, with so many keys has been emptied.
    pub(crate) fn record_emptied(&mut self, record: &Record<'_>, keys: usize) {
        self.record(record);
        self.changes.add((keys as u64).saturating_sub(1));
    }

    /// The last two changes are one: something has moved from one key to another.
    pub(crate) fn count_as_one(&mut self) {
        self.changes.take_back();
    }

    /// A key has this string and this expiry now: what most writes come to.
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
    }

    /// So much has changed in a slot, and is written down already.
    #[inline]
    pub(crate) fn record_encoded(&mut self, slot: SlotId, records: &[u8], changes: u64) {
        if let Some(followed) = &mut self.followed {
            followed.parts_changed(slot, records);
        }
        self.records_of(slot, changes).push_encoded(records);
    }

    /// A key is now what this entry of the store is.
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
    }

    /// An operation over several shards holds these slots from now on. What changes in them is no
    /// part of this shard's batches until it releases them.
    pub fn hold(&mut self, op: OpId, slots: LockRequest) {
        if let Some(followed) = &mut self.followed {
            followed.held(&slots);
        }
        self.held.hold(op, slots);
    }

    /// A snapshot writes these collections of a slot down in several steps, and wants to know of
    /// all that changes in them until [`Recorder::unfollow`].
    pub(crate) fn follow(&mut self, slot: SlotId, keys: Vec<(DbId, Box<[u8]>)>) {
        self.followed = Some(Box::new(FollowedKeys::new(slot, keys)));
    }

    /// Records of what has changed in them since the last time; none when more than that has
    /// happened, or none are followed.
    pub(crate) fn followed_changes(&mut self) -> Option<Vec<u8>> {
        self.followed.as_mut()?.take()
    }

    /// The snapshot has all of them.
    pub fn unfollow(&mut self) {
        self.followed = None;
    }

    /// Whether a snapshot or resync is partway through a large collection. Only one at a time can be.
    pub fn is_following(&self) -> bool {
        self.followed.is_some()
    }

    /// Visits the bytes of the batch that has ended last, its head first.
    pub fn last_batch(&self, visit: &mut dyn FnMut(&[u8])) {
        if let Some(last) = self.batches.marks().len().checked_sub(1) {
            self.batches.pieces(last, visit);
        }
    }

    /// Drops the records of the batch that has not ended, because the journal has them already.
    pub fn discard_open(&mut self, since: RecordsMark) {
        let mut lent = Vec::new();
        self.batches.records().split_off(since).clear(&mut lent);
        lent.into_iter().for_each(|id| self.lender.release(id));
    }

    /// Drops all batches, on a node without a journal.
    pub fn discard_all(&mut self) {
        self.batches.clear(KEPT_BYTES);
    }

    /// Makes RENAME journal whole values until the guard is dropped.
    pub fn require_whole_values(&self) -> WholeValues {
        self.whole_values.clone()
    }

    /// Whether a [`Record::Renamed`] may be written.
    pub(crate) fn accepts_renames(&self) -> bool {
        Arc::strong_count(&self.whole_values.0) == 1
    }

    /// How much of this turn has been written down.
    pub fn mark(&mut self) -> RecordsMark {
        self.batches.records().mark()
    }

    /// A script goes on in a later turn: what it has changed since the mark belongs together with what
    /// is to come, and these slots are its own until [`Recorder::release`].
    pub fn hold_since(&mut self, mark: RecordsMark, op: OpId, slots: LockRequest) {
        let mut begun = self.batches.records().split_off(mark);
        self.hold(op, slots);
        self.held.append(op, &mut begun);
    }

    /// An operation does something here from now on, or has done it.
    pub(crate) fn set_running(&mut self, op: Option<OpId>) {
        self.running = op;
    }

    /// A key of another shard's slot is here for the time of one command of the running operation.
    /// What changes in it is written down here.
    pub(crate) fn admit(&mut self, slot: SlotId) {
        if let Some(op) = self.running {
            self.held.admit(op, slot);
        }
    }

    /// It is about to go home.
    pub(crate) fn dismiss(&mut self, slot: SlotId) {
        self.held.dismiss(slot);
    }

    /// What has changed in the slots of an operation since the last time, for the shard where it
    /// began.
    pub fn take_held(&mut self, op: OpId) -> Records {
        self.held.take(op)
    }

    /// An operation has ended, and what was taken of it has its place in the journal. What has
    /// changed in its slots since then is this shard's own.
    pub fn release(&mut self, op: OpId) {
        let mut records = self.held.release(op);
        self.batches.records().append(&mut records);
    }

    /// Whether an operation holds the slot: its content has no place in the journal yet.
    pub fn is_held(&self, slot: SlotId) -> bool {
        self.held.is_held(slot)
    }

    /// What an operation has changed at all its homes joins this turn's batch, whole. Before any
    /// of them releases its slots.
    pub fn join(&mut self, records: &mut Records) {
        self.batches.records().append(records);
    }

    /// Whether something has changed since the last batch ended.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.batches.is_open()
    }

    /// Ends this turn's batch, which has this place from now on.
    pub fn end_batch(&mut self, position: Position) {
        self.batches.end(position);
    }

    /// Bytes of the batches that were not passed on.
    pub fn waiting_bytes(&self) -> usize {
        self.batches.bytes()
    }

    /// Whether there is a batch to pass on.
    pub fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// A snapshot of this number begins at this shard.
    pub fn snapshot_begins(&mut self, number: u64, node: &Persistence) {
        self.changes.snapshot_begins(number, node);
    }

    /// Changes that the last snapshot does not hold.
    pub(crate) fn unsaved(&self, node: &Persistence) -> u64 {
        self.changes.unsaved(node)
    }

    /// Takes the batches that have ended, for an empty buffer that is used from now on.
    /// Nothing may have changed since the last one ended.
    pub fn take(&mut self, mut blank: Box<Batches>) -> Box<Batches> {
        assert!(!self.is_open(), "a batch is passed on whole");
        self.take_returned(&mut blank);
        debug_assert!(blank.bytes() == 0, "a buffer comes back empty");
        std::mem::replace(&mut self.batches, blank)
    }

    /// Frees the long values that an empty buffer has brought home.
    pub fn take_returned(&mut self, blank: &mut Batches) {
        blank.returned.drain(..).for_each(|id| self.lender.release(id));
    }

    /// Whether long values are out.
    #[inline]
    pub fn is_lending(&self) -> bool {
        self.lender.outstanding() > 0
    }

    /// Bytes of deleted values that the journal has not written yet.
    pub fn abandoned_bytes(&self) -> usize {
        self.lender.abandoned_bytes()
    }

    /// A long value is read no more.
    pub fn take_back(&mut self, id: ExportId) {
        self.lender.release(id);
    }

    /// Who lends long values to the storage threads.
    pub fn lender(&mut self) -> &mut BlobExports {
        &mut self.lender
    }
}
