//! Fuzzes the decoding and loading of journal and snapshot records.

use std::sync::Arc;

use shards::ids::{ShardId, SlotId};
use shards::partition::Partition;
use shards::time::{Nanos, Now};
use store::journal::{FrameHead, Loader, Position, Record, Recorder, Replay, Replayed};
use store::stats::ShardStats;
use store::{ScanCursor, Store, StoreConfig};

const NOW: Now = Now { mono: Nanos(0), wall_us: 1_700_000_000_000_000 };

fn store() -> Store {
    Store::new(StoreConfig { databases: 16, seed: 1, stats: Arc::new(ShardStats::default()) })
}

/// Encodes all entries of `store` as records.
fn written(store: &Store) -> Vec<u8> {
    let mut recorder = Recorder::new(ShardId(0));
    store.export(ScanCursor(0), ScanCursor::END, &mut |entry| recorder.record_entry(&entry));
    recorder.end_batch(Position(1));
    let batches = recorder.take(Box::default());
    let mut bytes = Vec::new();
    batches.pieces(0, &mut |piece| bytes.extend_from_slice(piece));
    bytes.split_off(8)
}

/// Splits `records` into single records and sorts them, because the store's iteration order depends
/// on the insertion history.
fn sorted(mut records: &[u8]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    while let Ok(Some(record)) = Record::next(&mut records) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        all.push(bytes);
    }
    all.sort_unstable();
    all
}

/// Checks that any input is either loaded or rejected, and that loaded entries round-trip.
pub fn stored_records(data: &[u8]) {
    let mut rest = data;
    while let Ok(Some(record)) = Record::next(&mut rest) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        assert_eq!(Record::next(&mut &bytes[..]), Ok(Some(record)), "it is read as it is written");
    }
    let len = data.len() as u32;
    let head = FrameHead { len, position: Position(1), ..FrameHead::default() };
    let mut replay = Replay::new(Position(1));
    let mut replayed = 0;
    let whole = replay.frame(&head, data, &mut |_, batch| match batch {
        Replayed::Records(records) => replayed += 8 + records.len(),
        Replayed::Long { .. } => panic!("a long batch spans several frames"),
    });
    assert!(whole.is_ok() && replayed <= data.len(), "no more comes out than went in");

    // Skip writes at large offsets, which would only slow down the fuzzer.
    let mut rest = data;
    while let Ok(Some(record)) = Record::next(&mut rest) {
        if matches!(record, Record::Written { offset, .. } if offset > 1 << 20) {
            return;
        }
    }
    let slots = Partition::SINGLE.slots(ShardId(0));
    assert_eq!(*slots.end(), SlotId::LAST);
    let (loader, mut first, mut second) = (Loader::new(slots), store(), store());
    // Records before the first invalid one stay loaded.
    let _ = loader.batch(&mut first, Position(1), data, NOW);
    let bytes = written(&first);
    loader.chunk(&mut second, &bytes, NOW).expect("what a store writes is loaded");
    assert!(sorted(&written(&second)) == sorted(&bytes), "the same entries");
}
