//! Replays journal batches in the tests of this crate and of the crates above it.

use base::partition::Partition;
use base::time::Now;

use super::{CrossShardTransfer, Loader, Position, Record};
use crate::store::Store;

/// Applies one batch to all shards of a restarted node.
///
/// # Panics
/// If a record is invalid or cannot be applied.
#[expect(clippy::unwrap_used, reason = "only tests call it")]
pub fn replay_on_shards(
    stores: &mut [Store],
    loaders: &[Loader],
    at: Position,
    mut records: &[u8],
) {
    let (partition, now) = (Partition::new(stores.len() as u16).unwrap(), Now::default());
    let mut before = records;
    while let Some(record) = Record::next(&mut records).unwrap() {
        let bytes = &before[..before.len() - records.len()];
        before = records;
        let Some(transfer) = CrossShardTransfer::of(&record, at, partition) else {
            for (store, loader) in stores.iter_mut().zip(loaders) {
                loader.batch(store, at, bytes, now).unwrap();
            }
            continue;
        };
        let [from, to] = [transfer.from, transfer.to].map(|shard| usize::from(shard.0));
        if let Some(value) = loaders[from].take_source(&mut stores[from], &transfer, now).unwrap() {
            value.store(&mut stores[to], now).unwrap();
        }
    }
}
