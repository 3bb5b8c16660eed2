//! The steps in which a shard exports its quotas for a backup, or imports those of one. Both use the
//! records of the quota file.

use limit::managed::{BackupScope, Caller, Coordinator, ImportError, SavedBuckets, owner};
use shards::partition::Partition;
use shards::time::Now;

use super::file::{Record, encode_bucket};

/// Size of the records that a shard imports in one step.
const IMPORT_STEP_BYTES: usize = 8 << 10;

/// The result of one step of an export.
#[derive(Debug)]
pub struct ExportStep {
    /// The encoded buckets.
    pub records: Vec<u8>,
    /// The table position of the shard's next step, if there is one.
    pub next: Option<u32>,
}

/// The numbers of buckets that an import has left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkippedBuckets {
    /// Buckets of limits that the shard does not know.
    pub unknown: u64,
    /// Buckets for which `--limit-buckets` has no room.
    pub without_room: u64,
}

/// Divides exported records into import steps, each with the number of its shard. Returns `None` if
/// a record is damaged.
pub fn import_steps(mut records: &[u8], partition: Partition) -> Option<Vec<(usize, Vec<u8>)>> {
    let (mut steps, mut open) = (Vec::new(), vec![Vec::new(); partition.shards().into()]);
    while !records.is_empty() {
        let (record, rest) = Record::decode(records)?;
        let shard = usize::from(owner(partition, record.name).0);
        open[shard].extend_from_slice(&records[..records.len() - rest.len()]);
        if open[shard].len() >= IMPORT_STEP_BYTES {
            steps.push((shard, std::mem::take(&mut open[shard])));
        }
        records = rest;
    }
    steps.extend(open.into_iter().enumerate().filter(|(_, records)| !records.is_empty()));
    Some(steps)
}

pub(super) fn export(
    coordinator: &Coordinator<Caller>,
    from: u32,
    scope: BackupScope,
    now: Now,
) -> ExportStep {
    let (mut buckets, mut records) = (SavedBuckets::default(), Vec::new());
    let next = coordinator.export(from, scope, now.mono, &mut buckets);
    for bucket in buckets.iter().filter(|bucket| !bucket.state.is_empty()) {
        encode_bucket(bucket, now.wall_us, &mut records);
    }
    ExportStep { records, next }
}

pub(super) fn import(
    coordinator: &mut Coordinator<Caller>,
    mut records: &[u8],
    scope: BackupScope,
    now: Now,
) -> SkippedBuckets {
    let mut skipped = SkippedBuckets::default();
    while let Some((record, rest)) = Record::decode(records) {
        records = rest;
        if record.expires_us <= now.wall_us {
            continue;
        }
        match coordinator.import((record.name, record.state, record.age(now.wall_us)), scope, now) {
            Ok(()) => {}
            Err(ImportError::UnknownLimit) => skipped.unknown += 1,
            Err(ImportError::NoRoom) => skipped.without_room += 1,
        }
    }
    skipped
}
