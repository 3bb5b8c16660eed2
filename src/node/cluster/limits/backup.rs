//! Exports and imports the node's quotas for a backup, in short steps of its shards.

use std::time::{Duration, Instant};

use controlplane::admin::quotas::{QuotaCursor, QuotaError, Quotas};
use dataplane::limits::{Command, import_steps};
use limit::managed::BackupScope;
use shards::partition::Partition;

use super::NodeLimits;

/// Size of the records, and time, after which a page of an export ends.
const PAGE_BYTES: usize = 256 << 10;
const PAGE_TIME: Duration = Duration::from_secs(1);
/// How long an import waits for the limits of a configuration that has just been restored.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

fn scope(is_local: bool) -> BackupScope {
    if is_local { BackupScope::All } else { BackupScope::Cluster }
}

impl Quotas for NodeLimits {
    fn export(
        &self,
        mut cursor: QuotaCursor,
        is_local: bool,
    ) -> Result<(Vec<u8>, Option<QuotaCursor>), QuotaError> {
        let (mut records, start) = (Vec::new(), Instant::now());
        while usize::from(cursor.shard) < self.wakers.len() {
            if records.len() >= PAGE_BYTES || start.elapsed() >= PAGE_TIME {
                return Ok((records, Some(cursor)));
            }
            let export = |reply| Command::Export(cursor.place, scope(is_local), reply);
            let step = self.ask(cursor.shard.into(), export).map_err(|_| QuotaError::Busy)?;
            records.extend(step.records);
            cursor = match step.next {
                Some(place) => QuotaCursor { place, ..cursor },
                None => QuotaCursor { shard: cursor.shard + 1, place: 0 },
            };
        }
        Ok((records, None))
    }

    fn import(&self, buckets: &[u8], is_local: bool) -> Result<(), QuotaError> {
        let partition = Partition::new(self.wakers.len() as u16).unwrap_or(Partition::SINGLE);
        let (mut unknown, mut without_room, start) = (0, 0, Instant::now());
        for (shard, records) in import_steps(buckets, partition).ok_or(QuotaError::Damaged)? {
            let skipped = loop {
                let import = |reply| Command::Import(records.clone(), scope(is_local), reply);
                let skipped = self.ask(shard, import).map_err(|_| QuotaError::Busy)?;
                if skipped.unknown == 0 || start.elapsed() >= CONFIG_TIMEOUT {
                    break skipped;
                }
                std::thread::sleep(RETRY_INTERVAL);
            };
            unknown += skipped.unknown;
            without_room += skipped.without_room;
        }
        match (unknown, without_room) {
            (0, 0) => Ok(()),
            (_, 0) => Err(QuotaError::UnknownLimits(unknown)),
            _ => Err(QuotaError::NoRoom(without_room)),
        }
    }
}
