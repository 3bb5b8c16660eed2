//! The batches that a standby writes. Each ends with a *cursor*, the position in the source's log.
//!
//! The cursor is an entry of the catalog. So the journal, snapshots and the standby's own replicas
//! always have the cursor that belongs to their keys.

use base::replica_map::Epoch;
use base::time::UnixMs;
use store::journal::{Bytes, Record, RecordError};
use store::{Catalog, STANDBY_CURSOR, STORED_SCRIPT_PREFIX, Section, VERIFY_MARKER_PREFIX};

use super::wire::{Term, encode_words, position_of, position_words};
use crate::log::LogPosition;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub(super) term: Term,
    /// The standby's own epoch when it wrote the cursor.
    pub(super) epoch: Epoch,
    /// `None` during a full resync.
    pub(super) position: Option<LogPosition>,
    /// The source's epoch that the keys come from, also during a full resync.
    pub(super) source_epoch: Epoch,
    /// The copy has all writes that the source had committed at this time.
    pub(super) current_at: UnixMs,
}

impl Cursor {
    pub(super) fn append_to(&self, batch: &mut Vec<u8>) {
        let ([_, offset], term, epoch) =
            (position_words(self.position), self.term, self.source_epoch);
        let words = [term.pairing, term.generation, self.epoch, epoch, offset, self.current_at.0];
        let (section, body) = (Section::Setting, &encode_words(&words));
        Record::Defined { section, name: STANDBY_CURSOR, body }.encode(batch);
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let mut body = Bytes(body);
        let term = Term { pairing: body.u64()?, generation: body.u64()? };
        let (epoch, source_epoch) = (body.u64()?, body.u64()?);
        let position = position_of(source_epoch, body.u64()?);
        Some(Self { term, epoch, position, source_epoch, current_at: UnixMs(body.u64()?) })
    }
}

/// Whether a record belongs to one cluster. Keys, users, functions, scripts and the markers of
/// `cluster verify` are copied; stored settings, such as `maxmemory`, are not.
fn is_local(record: &Record<'_>) -> bool {
    matches!(record, Record::Defined { section: Section::Setting, name, .. }
        if !name.starts_with(STORED_SCRIPT_PREFIX) && !name.starts_with(VERIFY_MARKER_PREFIX))
}

/// The entries of a catalog that are not copied between clusters.
#[derive(Clone, Debug, Default)]
pub struct LocalCatalog {
    pub(super) cursor: Option<Cursor>,
    /// The records that restore the stored settings after a full resync.
    pub(super) settings: Vec<u8>,
}

impl LocalCatalog {
    /// Reads the entries from a shard's catalog.
    pub fn read(catalog: &Catalog) -> Self {
        let mut local = Self::default();
        for record in catalog.records().filter(is_local) {
            match record {
                Record::Defined { name: STANDBY_CURSOR, body, .. } => {
                    local.cursor = Cursor::decode(body);
                }
                record => record.encode(&mut local.settings),
            }
        }
        local
    }
}

/// Appends the source's `records` to `batch`, except local ones and those that `is_wanted` rejects.
///
/// Each record is decoded here, since one that the shards cannot read would ruin the copy.
pub(super) fn copy_records(
    mut records: &[u8],
    batch: &mut Vec<u8>,
    is_wanted: impl Fn(&Record<'_>) -> bool,
) -> Result<(), RecordError> {
    loop {
        let before = records;
        let Some(record) = Record::next(&mut records)? else { return Ok(()) };
        if !is_local(&record) && is_wanted(&record) {
            batch.extend_from_slice(&before[..before.len() - records.len()]);
        }
    }
}
