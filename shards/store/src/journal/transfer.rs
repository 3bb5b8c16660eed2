//! Journals RENAME, MOVE and COPY of a large value by the names of the two keys, and replays that.
//!
//! Such a record is correct only if the source has the same value during replay. The whole value is
//! journaled wherever that is not certain:
//!
//! - A snapshot may capture the destination before the command, and the source after it.
//! - A replica takes its own snapshots, and may run a release that does not know the record.
//! - An operation has locked only one of the two slots, so their records are not ordered.
//!
//! An operation or paused script that has locked both slots collects their records in order, one
//! round trip after the other. A snapshot, full resync or slot migration that begins meanwhile
//! waits for the destination's lock, captures the new value, and so skips the record.
//!
//! At a restart the two slots can belong to different shards. The value then moves between them
//! as a [`TransferredValue`].

#![forbid(unsafe_code)]

use std::sync::Arc;

use base::ids::{DbId, SLOTS, ShardId, SlotId};
use base::partition::Partition;
use base::time::Now;

use super::load::known_database;
use super::record::TRANSFERRED;
use super::{LoadError, Loader, Position, Record, RecordError, SlotRange, TransferSource};
use crate::store::{Key, OutOfMemory, ScanCursor, SendEntry, Store, TransferMode};

/// Maximum work of replaying the [`Record::Transferred`]s of a node since its start or its last
/// snapshot, in copied bytes: a few seconds. These records are too short to make the next snapshot
/// due, so whole values follow them.
const MAX_REPLAY_BYTES: usize = 4 << 30;
/// The work of passing a value between two shards at a restart, in copied bytes.
const CROSS_SHARD_BYTES: usize = 64 << 10;

/// While this guard exists, whole values are journaled instead of the names of two keys.
#[derive(Clone, Debug, Default)]
pub struct WholeValues(Arc<()>);

impl WholeValues {
    fn is_required(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// Decides whether a shard may journal the move or copy of a value without its contents.
#[derive(Debug, Default)]
pub(super) struct TransferRules {
    /// Clones forbid [`Record::Renamed`] and [`Record::Transferred`].
    pub(super) everywhere: WholeValues,
    /// Clones forbid [`Record::Transferred`].
    pub(super) across_slots: WholeValues,
    /// See [`MAX_REPLAY_BYTES`].
    pub(super) replay_bytes: usize,
}

impl TransferRules {
    pub(super) fn accepts_rename(&self) -> bool {
        !self.everywhere.is_required()
    }

    /// Whether a [`Record::Transferred`] may be written whose replay copies `copied` bytes.
    pub(super) fn try_charge_transfer(&mut self, copied: usize, own_slots: &SlotRange) -> bool {
        // One thread passes the values of all shards, so each shard gets a share of the budget.
        let slots = (own_slots.start().get()..=own_slots.end().get()).count();
        let accepts = self.accepts_rename()
            && !self.across_slots.is_required()
            && self.replay_bytes < MAX_REPLAY_BYTES / usize::from(SLOTS) * slots;
        if accepts {
            self.replay_bytes += CROSS_SHARD_BYTES + copied;
        }
        accepts
    }
}

/// A [`Record::Transferred`] whose keys belong to different shards at a restart.
#[derive(Debug)]
pub struct CrossShardTransfer {
    /// The shard that owns the source.
    pub from: ShardId,
    /// The shard that owns the destination.
    pub to: ShardId,
    at: Position,
    record: Vec<u8>,
}

impl CrossShardTransfer {
    /// Returns `None` unless `record`, of the batch `at`, needs two shards of `partition`.
    pub fn of(record: &Record<'_>, at: Position, partition: Partition) -> Option<Self> {
        let Record::Transferred { slot, source, .. } = record else { return None };
        let (from, to) = (partition.home(source.slot), partition.home(*slot));
        (from != to).then(|| {
            let mut encoded = Vec::new();
            record.encode(&mut encoded);
            Self { from, to, at, record: encoded }
        })
    }
}

/// The value of a [`CrossShardTransfer`] on its way to the destination's shard.
#[derive(Debug)]
pub struct TransferredValue {
    db: DbId,
    key: Box<[u8]>,
    entry: Box<SendEntry>,
}

impl TransferredValue {
    /// Stores the value. The shard must have applied all earlier records, and no later one.
    ///
    /// # Errors
    /// Fails if memory is exhausted.
    pub fn store(self, store: &mut Store, now: Now) -> Result<(), LoadError> {
        let (db, key) = (known_database(store, self.db)?, store.hasher().key(&self.key));
        let entry = self.entry.unpack(&store.blobs());
        store.put_lifted(db, key, entry, Loader::clock(now)).map_err(|_| OutOfMemory)?;
        store.release_if_filling();
        Ok(())
    }
}

const MALFORMED: LoadError = LoadError::Record(RecordError::Malformed { kind: TRANSFERRED });

impl TransferSource<'_> {
    fn mode(&self) -> TransferMode {
        if self.is_kept { TransferMode::Copy } else { TransferMode::Take }
    }
}

impl Loader {
    /// Takes or copies the value from the source's shard, which must have applied all earlier
    /// records, and no later one. Returns `None` if the snapshot already includes the transfer.
    ///
    /// # Errors
    /// Fails if the source is missing or memory is exhausted.
    pub fn take_source(
        &self,
        store: &mut Store,
        transfer: &CrossShardTransfer,
        now: Now,
    ) -> Result<Option<TransferredValue>, LoadError> {
        let Some(Record::Transferred { db, slot, key, source }) =
            Record::next(&mut &transfer.record[..])?
        else {
            return Err(MALFORMED);
        };
        let (at, now) = (Some(transfer.at), Self::clock(now));
        if !self.is_newer(at, ScanCursor(placed_key(store, slot, key)?.at.short())) {
            return Ok(None);
        }
        let from = self.source_key(store, &source, at)?;
        let entry = store.lift(source.db, from, source.mode(), now)?.ok_or(MALFORMED)?;
        if !source.is_kept {
            store.remove(source.db, from, now);
        }
        let entry = Box::new(SendEntry::pack(*entry, &store.blobs()));
        Ok(Some(TransferredValue { db, key: key.into(), entry }))
    }

    /// Applies a [`Record::Transferred`] whose keys both belong to this shard.
    pub(super) fn transfer(
        &self,
        store: &mut Store,
        source: &TransferSource<'_>,
        destination: (DbId, Key<'_>),
        at: Option<Position>,
        now: Now,
    ) -> Result<(), LoadError> {
        let from = (source.db, self.source_key(store, source, at)?);
        let transfer = || store.transfer(from, destination, source.mode(), now);

        base::room::unlimited(transfer)?.then_some(()).ok_or(MALFORMED)
    }

    /// Hashes the source's name. Fails unless this shard has the source as it was at position `at`.
    fn source_key<'a>(
        &self,
        store: &mut Store,
        source: &TransferSource<'a>,
        at: Option<Position>,
    ) -> Result<Key<'a>, LoadError> {
        known_database(store, source.db)?;
        let key = placed_key(store, source.slot, source.key)?;
        let is_current = self.owns(source.slot) && self.is_newer(at, ScanCursor(key.at.short()));
        is_current.then_some(key).ok_or(MALFORMED)
    }
}

/// Hashes a key, which must belong to the `slot` that its record names.
pub(super) fn placed_key<'a>(
    store: &Store,
    slot: SlotId,
    name: &'a [u8],
) -> Result<Key<'a>, RecordError> {
    let key = store.hasher().key(name);
    if key.at.slot == slot { Ok(key) } else { Err(RecordError::Misplaced { slot }) }
}

#[cfg(test)]
mod tests {
    use base::slot::slot_of;

    use super::*;
    use crate::journal::Recorder;
    use crate::lock_table::{LockRequest, OpId, SlotSet};
    use crate::store::{Expiry, NewValue, StoreConfig};

    /// `COPY b c DB 1`, as stored: its length, kind, database and slot 7365, then its body.
    const COPY: &[u8] = b"\x0a\0\0\0\x16\x01\xc5\x1c\x01\0\0\0\x01\0\xe4\x0ccb";

    #[test]
    fn the_stored_form_is_stable() {
        let source = TransferSource { db: DbId(0), slot: slot_of(b"b"), key: b"b", is_kept: true };
        let record = Record::Transferred { db: DbId(1), slot: slot_of(b"c"), key: b"c", source };
        assert_eq!(Record::next(&mut &COPY[..]), Ok(Some(record)));
    }

    #[test]
    fn a_missing_source_is_an_error_and_salvage_removes_the_outdated_destination() {
        let config = StoreConfig { databases: 2, seed: 1, stats: Default::default() };
        let (mut store, now) = (Store::new(config), Now::default());
        let key = store.hasher().key(b"c");
        store.set(DbId(1), key, NewValue::Bytes(b"outdated"), Expiry::Never, now).unwrap();
        let mut loader = Loader::new(SlotId::FIRST..=SlotId::LAST);
        assert_eq!(loader.batch(&mut store, Position(1), COPY, now), Err(MALFORMED));
        loader.allow_gaps();
        assert_eq!(loader.batch(&mut store, Position(1), COPY, now), Ok(()));
        assert_eq!(store.len(DbId(1)), 0);
    }

    #[test]
    fn the_work_of_a_restart_is_bounded() {
        let accepted = |(copied, shards)| {
            let slots = Partition::new(shards).unwrap().slots(ShardId(0));
            let mut rules = TransferRules::default();
            (0..100_000).filter(|_| rules.try_charge_transfer(copied, &slots)).count()
        };
        assert_eq!([(0, 1), (0, 4), (1 << 30, 1)].map(accepted), [65_536, 16_384, 4]);
    }

    #[test]
    fn an_operation_must_hold_both_slots_or_none() {
        let [a, b, c, d] = [b"a", b"b", b"c", b"d"].map(|key| slot_of(key));
        let mut recorder = Recorder::new(ShardId(0));
        let locked = LockRequest::Slots(SlotSet::new(vec![a, b]).unwrap());
        recorder.hold(OpId { shard: ShardId(0), number: 1 }, locked);
        let own_slots = SlotId::FIRST..=SlotId::LAST;
        let accepted = [[a, b], [c, d], [a, c], [c, a]]
            .map(|slots| recorder.try_charge_transfer(slots, &own_slots, 0));
        assert_eq!(accepted, [true, true, false, false]);
    }
}
