//! The record that marks a position in the replication stream.
//!
//! It is the removal of a stored setting that does not exist. So it reaches all shards, and has no
//! effect on a node that does not wait for it, or when the journal is replayed.

use base::ids::SlotId;
use base::time::UnixMs;
use store::journal::{Bytes, Record, Records, SlotRange};
use store::{Section, VERIFY_MARKER_PREFIX};

/// A position in the replication stream at which all copies have the same keys in `slots`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    /// The random ID of the verification.
    pub id: u64,
    /// The slots to compare.
    pub slots: SlotRange,
    /// The primary's clock. Keys and fields that have expired by then are not compared.
    pub time: UnixMs,
}

impl Marker {
    /// Encodes the marker as a journal record.
    pub fn encode(&self) -> Records {
        let mut name = VERIFY_MARKER_PREFIX.to_vec();
        name.extend(self.id.to_le_bytes());
        name.extend(self.slots.start().get().to_le_bytes());
        name.extend(self.slots.end().get().to_le_bytes());
        name.extend(self.time.0.to_le_bytes());

        let mut records = Records::default();
        records.push(&Record::Defined { section: Section::Setting, name: &name, body: &[] });
        records
    }

    fn decode(record: &Record<'_>) -> Option<Self> {
        let Record::Defined { section: Section::Setting, name, .. } = record else { return None };
        let mut fields = Bytes(name.strip_prefix(VERIFY_MARKER_PREFIX)?);

        Some(Self {
            id: fields.u64()?,
            slots: SlotId::new(fields.u16()?)?..=SlotId::new(fields.u16()?)?,
            time: UnixMs(fields.u64()?),
        })
    }

    /// Searches a batch for the marker with this `id`. Also returns the offset after its record.
    pub fn find(batch: &[u8], id: u64) -> Option<(Self, usize)> {
        let mut rest = batch;

        loop {
            if Record::skip_keyed(&mut rest).is_some() {
                continue;
            }

            let record = Record::next(&mut rest).ok()??;
            if let Some(marker) = Self::decode(&record).filter(|marker| marker.id == id) {
                return Some((marker, batch.len() - rest.len()));
            }
        }
    }
}
