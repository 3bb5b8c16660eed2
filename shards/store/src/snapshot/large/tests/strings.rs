//! Long strings that change while they are written in parts.

use super::*;
use crate::store::ItemMeta;

const DB: DbId = DbId(0);
const LEN: usize = 400_000;

/// Makes `change` after two parts of a string, and compares the key with its copy.
fn assert_copied(change: impl FnOnce(&mut Store)) {
    let mut shard = Shard::new();
    shard.walk = shard.walk.with_strings_in_parts();

    let key = shard.store.hasher().key(b"key");
    let value: Vec<u8> = (0..LEN).map(|at| (at / 10_000 % 3 * 50) as u8).collect();
    shard.store.set(DB, key, NewValue::Bytes(&value), Expiry::At(UnixMs(1 << 50)), NOW).unwrap();
    shard.end_turn();

    while shard.unfinished.is_empty() {
        shard.snapshot_step();
    }
    shard.snapshot_step();
    change(&mut shard.store);
    shard.end_turn();
    shard.finish_snapshot();

    let mut copy = store();
    let loader = Loader::new(Partition::SINGLE.slots(ShardId(0)));
    for (_, records) in &shard.chunks {
        loader.chunk(&mut copy, records, NOW).unwrap();
    }

    let meta = |store: &Store| store.stored_entry(DB, key).map(|entry| entry.meta);
    assert!(content(&copy) == content(&shard.store));
    assert_eq!(meta(&copy), meta(&shard.store));
    assert!(shard.longest < 100_000, "{}", shard.longest);
}

#[test]
#[ignore = "ci: slow"]
fn a_string_is_copied_in_short_parts_with_its_changes() {
    let key = store().hasher().key(b"key");

    assert_copied(|_| ());
    for offset in [15_000, 315_000, LEN, LEN + 50_000] {
        assert_copied(|store| _ = store.write_at(DB, key, offset, b"\0new\0", NOW).unwrap());
    }
    for value in [&b"short"[..], &[b'a'; LEN - 50_000]] {
        assert_copied(|it| it.set(DB, key, NewValue::Bytes(value), Expiry::Never, NOW).unwrap());
    }

    let meta = ItemMeta { flags: 7, cas: 0, state: 0 };
    assert_copied(|store| store.set_meta(DB, key, meta, NOW).unwrap());
    assert_copied(|store| _ = store.set_expiry(DB, key, None, NOW).unwrap());
    assert_copied(|store| _ = store.remove(DB, key, NOW));
    assert_copied(|store| store.swap(DB, DbId(1)));
}
