//! Tests that collections are restored from their journal records, both from incremental changes
//! and from whole values.

use std::sync::Arc;

use base::ids::{DbId, ShardId, SlotId};
use base::time::{Nanos, Now, UnixMs};
use proptest::prelude::*;

use crate::journal::{Loader, Position, Record, RecordError, Recorder, Records};
use crate::store::{
    BlobExports, Change, End, Expiry, Hash, List, Packing, Set, SortedSet, Store, StoreConfig, View,
};

const NOW: Now = Now { mono: Nanos(0), wall_us: 1_000_000 };
const DB: DbId = DbId(0);

fn store() -> Store {
    Store::new(StoreConfig { databases: 1, seed: 5, stats: Arc::default() })
}

fn loader() -> Loader {
    Loader::new(SlotId::new(0).unwrap()..=SlotId::LAST)
}

#[test]
fn deleted_values_do_not_add_up_within_a_batch() {
    const VALUE_BYTES: usize = 2 << 20;

    let key = b"bits";
    let slot = base::slot::slot_of(key);
    let mut batch = Vec::new();
    for _ in 0..20 {
        for offset in [VALUE_BYTES as u32 / 4, VALUE_BYTES as u32] {
            Record::Written { db: DB, slot, key, offset, bytes: b"1" }.encode(&mut batch);
        }
        Record::Removed { db: DB, slot, key }.encode(&mut batch);
    }

    let mut store = store();
    loader().batch(&mut store, Position(1), &batch, NOW).unwrap();

    assert!(store.memory_waiting() <= 2 * VALUE_BYTES, "{} bytes", store.memory_waiting());
}

#[derive(Clone, Debug)]
struct Op {
    kind: u8,
    what: u8,
    name: u16,
    number: u32,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = (0..4u8, 0..8u8, 0..300u16, any::<u32>()).prop_map(|(kind, what, name, number)| Op {
        kind,
        what,
        name,
        number,
    });
    prop::collection::vec(op, 1..900)
}

/// Changes one of four keys, each of which has a collection of another kind.
fn apply(store: &mut Store, op: &Op) {
    let (hasher, packing) = (store.hasher(), Packing::default());
    let name = format!("{}{}", op.name, "x".repeat(usize::from(op.name % 50))).into_bytes();
    let number = op.number as usize;
    let key = hasher.key(["hash", "list", "set", "sorted"][usize::from(op.kind)].as_bytes());
    let at = UnixMs(2_000 + u64::from(op.number));
    let outcome = match op.kind {
        0 => store.change(DB, key, &packing, NOW, |hash: &mut Change<'_, Hash>| match op.what {
            0 => {
                hash.remove(&name);
            }
            1 => {
                hash.set(&name, b"expires", Expiry::At(at));
            }
            2 => {
                hash.set(&name, b"keeps", Expiry::Keep);
            }
            3 if hash.view().get(&name).is_some() => hash.set_expiry(&name, None),
            _ => {
                hash.set(&name, &name, Expiry::Never);
            }
        }),
        1 => store.change(DB, key, &packing, NOW, |list: &mut Change<'_, List>| {
            let len = list.view().len();
            match op.what {
                0 => list.pop(End::Left),
                1 => list.pop(End::Right),
                2 if len > 0 => list.set(number % len, &name),
                3 => list.insert(number % (len + 1), &name),
                4 if number.is_multiple_of(9) => list.remove(len / 3..len / 2),
                5 | 6 => list.push(End::Left, &name),
                _ => list.push(End::Right, &name),
            }
        }),
        2 => store.change(DB, key, &packing, NOW, |set: &mut Change<'_, Set>| {
            if op.what < 2 {
                set.remove(&name)
            } else {
                set.add(&name)
            };
        }),
        _ => store.change(DB, key, &packing, NOW, |set: &mut Change<'_, SortedSet>| {
            let len = set.view().len();
            match op.what {
                0 => {
                    set.remove(&name);
                }
                1 if number.is_multiple_of(9) => set.remove_ranks(len / 3..len / 2),
                _ => {
                    set.set(&name, f64::from(op.number) / 7.0);
                }
            }
        }),
    };
    outcome.unwrap();
}

/// The contents of the four keys, in an order that does not depend on their encoding.
fn content(store: &mut Store) -> Vec<Vec<String>> {
    let hasher = store.hasher();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (mut hash_parts, mut list_parts) = (Vec::new(), Vec::new());
    let (mut set_parts, mut sorted_parts) = (Vec::new(), Vec::new());
    let hash: Option<View<'_, Hash>> = store.read(DB, hasher.key(b"hash"), NOW, false).unwrap();
    if let Some(hash) = hash {
        hash.walk(|field, value| {
            let (field_text, expiry) = (text(field), hash.expiry(field));
            hash_parts.push(format!("{field_text}={} {expiry:?}", text(value)));
        });
    }
    let list: Option<View<'_, List>> = store.read(DB, hasher.key(b"list"), NOW, false).unwrap();
    if let Some(list) = list {
        list.walk(0..list.len(), End::Left, |element| {
            list_parts.push(text(element));
            true
        });
    }
    let set: Option<View<'_, Set>> = store.read(DB, hasher.key(b"set"), NOW, false).unwrap();
    if let Some(set) = set {
        set.walk(|member| {
            set_parts.push(text(member));
            true
        });
    }
    let sorted = hasher.key(b"sorted");
    let sorted: Option<View<'_, SortedSet>> = store.read(DB, sorted, NOW, false).unwrap();
    if let Some(sorted) = sorted {
        sorted.walk(0..sorted.len(), false, |member, score| {
            sorted_parts.push(format!("{} {score}", text(member)));
            true
        });
    }
    hash_parts.sort();
    set_parts.sort();
    vec![hash_parts, list_parts, set_parts, sorted_parts]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    #[ignore = "ci: slow"]
    fn collections_round_trip(ops in ops()) {
        let mut store = store();
        store.recorder = Some(Box::new(Recorder::new(ShardId(0))));
        ops.iter().for_each(|op| apply(&mut store, op));
        let expect = content(&mut store);
        let mut recorder = store.recorder.take().unwrap();
        recorder.end_batch(Position(1));
        let batches = recorder.take(Box::default());
        let mut by_parts = self::store();
        for (at, records) in batches.iter() {
            loader().batch(&mut by_parts, at, records, NOW).unwrap();
        }
        prop_assert_eq!(content(&mut by_parts), expect.clone());

        let (mut records, mut lender) = (Records::default(), BlobExports::new(ShardId(0)));
        for key in ["hash", "list", "set", "sorted"] {
            let key = store.hasher().key(key.as_bytes());
            if let Some(entry) = store.stored_entry(DB, key) {
                records.push_entry(&entry, &mut lender);
            }
        }
        let mut whole = self::store();
        loader().chunk(&mut whole, records.bytes(), NOW).unwrap();
        prop_assert_eq!(content(&mut whole), expect);
    }
}

/// A collection that exceeds the record size limit spans several records.
#[test]
fn a_very_large_collection_is_divided() {
    let mut store = store();
    let (key, value) = (store.hasher().key(b"hash"), vec![7; 100_000]);
    let fill = |hash: &mut Change<'_, Hash>| {
        for n in 0..25 {
            hash.set(format!("{n}").as_bytes(), &value, Expiry::Never);
        }
    };
    store.change(DB, key, &Packing::default(), NOW, fill).unwrap();
    let (mut records, mut lender) = (Records::default(), BlobExports::new(ShardId(0)));
    records.push_entry(&store.stored_entry(DB, key).unwrap(), &mut lender);
    let all = Record::all(records.bytes());
    assert!(
        matches!(all[..], [Record::Collection { .. }, Record::Part { .. }, ..]),
        "{}",
        all.len()
    );
    assert_eq!(all.len(), 3);
    let mut other = self::store();
    loader().chunk(&mut other, records.bytes(), NOW).unwrap();
    assert_eq!(content(&mut other), content(&mut store));
}

#[test]
fn the_expiry_times_of_a_small_hash_share_a_record() {
    let mut store = store();
    let key = store.hasher().key(b"hash");
    let fill = |hash: &mut Change<'_, Hash>| {
        for n in 0..50 {
            hash.set(format!("{n}").as_bytes(), b"value", Expiry::At(UnixMs(5_000 + n)));
        }
    };
    store.change(DB, key, &Packing::default(), NOW, fill).unwrap();

    let mut records = Records::default();
    records.push_entry(&store.stored_entry(DB, key).unwrap(), &mut BlobExports::new(ShardId(0)));
    assert_eq!(Record::all(records.bytes()).len(), 2);

    let mut other = self::store();
    loader().chunk(&mut other, records.bytes(), NOW).unwrap();
    assert_eq!(content(&mut other), content(&mut store));
}

#[test]
fn malformed_items_are_rejected() {
    let mut store = store();
    let key = &b"k"[..];
    let slot = store.hasher().key(key).at.slot;
    let nan = [&f64::NAN.to_le_bytes()[..], b"\x01m"].concat();
    let beyond = [&7u64.to_le_bytes()[..], b"\x01m"].concat();
    for (part, items) in [
        (super::Part::MembersAdded, &b"\x05abc"[..]),
        (super::Part::FieldsSet, b"\x01f"),
        (super::Part::ScoresSet, &nan),
        (super::Part::Replaced, &beyond),
        (super::Part::Inserted, &beyond),
        (super::Part::TakenOut, &[1; 16]),
    ] {
        let mut bytes = Vec::new();
        Record::Part { db: DB, slot, key, part, items }.encode(&mut bytes);
        let error = loader().chunk(&mut store, &bytes, NOW).unwrap_err();
        assert_eq!(error, RecordError::Malformed { kind: part as u8 }.into());
    }
}
