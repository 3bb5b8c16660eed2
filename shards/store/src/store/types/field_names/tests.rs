//! Tests of field name interning, and of its reference counts in a store.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::ids::DbId;
use base::slot::slot_of;
use base::time::{Nanos, Now, UnixMs};
use proptest::prelude::*;

use super::*;
use crate::store::index::TagBound;
use crate::store::{
    Change, EvictionPolicy, Expiry, Hash, NewValue, Packing, Store, StoreConfig, TransferMode,
};

/// Encodes fields and values like a small hash.
fn packed(pairs: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for text in pairs.iter().flat_map(|(field, value)| [field, value]) {
        out.push(text.len() as u8);
        out.extend_from_slice(text.as_bytes());
    }
    out
}

#[test]
fn names_get_a_list_once_two_keys_have_them() {
    let (memory, hasher) = (Rc::new(Memory::default()), Hasher::new(3));
    let mut names = FieldNames::new(memory.clone());
    let ada = packed(&[("name", "Ada"), ("country", "GB"), ("", "")]);
    let ben = packed(&[("name", "Ben"), ("country", ""), ("", "x")]);
    assert_eq!(names.shorten(&hasher, hasher.key(b"a"), &ada), None);
    assert_eq!(names.shorten(&hasher, hasher.key(b"a"), &ada), None, "the same key again");
    let short = names.shorten(&hasher, hasher.key(b"b"), &ben).expect("two keys have them");
    assert_eq!(short, b"\x00\x00\x03Ben\x00\x01x");
    let mut whole = Vec::new();
    names.write_out(&short, &mut whole);
    assert_eq!(whole, ben);
    let read = names.read(&short);
    assert_eq!(
        (read.get(b"country"), read.get(b""), read.get(b"nam")),
        (Some(&b""[..]), Some(&b"x"[..]), None)
    );
    assert_eq!(read.pairs().count(), 3);
    names.put_back(short.clone());
    assert!(names.shorten(&hasher, hasher.key(b"a"), &ada).is_some(), "from now on for all");
    let tiny = packed(&[("n", "1")]);
    for key in [b"a", b"b", b"c"] {
        assert_eq!(names.shorten(&hasher, hasher.key(key), &tiny), None, "nothing to gain");
    }
    drop(names);
    assert_eq!(memory.living(), 0);
}

/// Stores the `n`th test list of field names under two keys, which interns it if there is room.
/// Returns its ID.
fn share(names: &mut FieldNames, hasher: &Hasher, n: usize) -> Option<u16> {
    let pairs = packed(&[(&format!("field:{n}"), "v"), ("another field", "w")]);
    names.shorten(hasher, hasher.key(b"a"), &pairs);
    let short = names.shorten(hasher, hasher.key(b"b"), &pairs)?;
    let mut whole = Vec::new();
    names.write_out(&short, &mut whole);
    assert_eq!(whole, pairs);
    list_of(Kind::Hash, true, &short)
}

#[test]
fn lists_are_limited_and_unused_ones_are_evicted() {
    let (memory, hasher) = (Rc::new(Memory::default()), Hasher::new(3));
    let mut names = FieldNames::new(memory.clone());
    let mut used = Vec::new();
    for n in 0..MAX_LISTS + 500 {
        let list = share(&mut names, &hasher, n);
        names.recount(None, list);
        used.extend(list);
    }
    assert_eq!(used.len(), MAX_LISTS);
    assert_eq!(share(&mut names, &hasher, 9_999), None, "all are in use");
    for number in used.iter().filter(|number| **number % 2 == 1) {
        names.recount(Some(*number), None);
    }
    // New names keep replacing the unused half, and the used half is unaffected.
    for n in 10_000..10_000 + 3 * MAX_LISTS {
        let list = share(&mut names, &hasher, n).expect("half of them are used by nobody");
        assert!(list % 2 == 1, "{list} is in use");
        assert!(names.bytes <= MAX_BYTES);
    }
    for n in (0..MAX_LISTS).step_by(2) {
        assert_eq!(share(&mut names, &hasher, n), Some(used[n]), "found by its names still");
    }
    drop(names);
    assert_eq!(memory.living(), 0);
}

const KEYS: u8 = 8;

fn name(key: u8) -> String {
    format!("key:{key}")
}

/// An operation on one of the test keys.
#[derive(Clone, Copy, Debug)]
enum Op {
    /// Adds or updates a field.
    Set(u8, u8),
    Delete(u8),
    Expire(Option<u8>),
    /// Overwrites the key with a string.
    Replace,
    Copy(u8),
    Rename(u8),
    Remove,
    Evict,
    Flush,
    Pass,
}

fn ops() -> impl Strategy<Value = Vec<(u8, Op)>> {
    let op = prop_oneof![
        12 => (0..3u8, 0..80u8).prop_map(|(field, len)| Op::Set(field, len)),
        2 => (0..3u8).prop_map(Op::Delete),
        2 => prop::option::of(0..9u8).prop_map(Op::Expire),
        1 => Just(Op::Replace),
        2 => (0..KEYS).prop_map(Op::Copy),
        2 => (0..KEYS).prop_map(Op::Rename),
        1 => Just(Op::Remove),
        1 => Just(Op::Evict),
        1 => Just(Op::Pass),
        1 => Just(Op::Flush),
    ];
    prop::collection::vec((0..KEYS, op), 1..200)
}

fn apply(store: &mut Store, number: u8, op: Op, time: &mut u64) {
    let db = DbId(0);
    let now = Now { mono: Nanos(*time * 1_000_000), wall_us: *time * 1_000 };
    let hasher = store.hasher();
    let field = |number: u8| format!("a long name of field {number}");
    let (own, packing) = (name(number), Packing::default());
    let key = hasher.key(own.as_bytes());
    match op {
        Op::Set(number, len) => {
            let value = vec![b'v'; len.into()];
            let set = |hash: &mut Change<'_, Hash>| {
                hash.set(field(number).as_bytes(), &value, Expiry::Keep)
            };
            // Fails if the key holds a string.
            let _ = store.change(db, key, &packing, now, set);
        }
        Op::Delete(number) => {
            let delete = |hash: &mut Change<'_, Hash>| hash.remove(field(number).as_bytes());
            let _ = store.change(db, key, &packing, now, delete);
        }
        Op::Expire(after) => {
            let at = after.map(|ms| UnixMs(*time + u64::from(ms)));
            store.set_expiry(db, key, at, now).unwrap();
        }
        Op::Replace => {
            store.set(db, key, NewValue::Bytes(b"string"), Expiry::Never, now).unwrap();
        }
        Op::Copy(to) | Op::Rename(to) if to != number => {
            let lift =
                if matches!(op, Op::Copy(_)) { TransferMode::Copy } else { TransferMode::Take };
            let to = name(to);
            store.transfer((db, key), (db, hasher.key(to.as_bytes())), lift, now).unwrap();
        }
        Op::Copy(_) | Op::Rename(_) => {}
        Op::Remove => drop(store.remove(db, key, now)),
        Op::Evict => drop(store.evict_one(EvictionPolicy::AllKeysLru, 5, now)),
        Op::Flush => store.flush(db),
        Op::Pass => {
            *time += 5;
            store.tick(now, 1_000);
        }
    }
}

/// Counts the references to each interned field name list by scanning all keys.
fn users(store: &Store) -> Vec<u32> {
    let db = store.dbs[0].part(base::ids::SlotId::FIRST);
    let mut users = vec![0; db.names.lists.len()];
    for slot in (0..KEYS).map(|key| slot_of(name(key).as_bytes())).collect::<BTreeSet<_>>() {
        let mut bound = TagBound::default();
        while !bound.is_end() {
            bound = db.walk(slot, bound, |seen| {
                if let Some(number) = seen.entry.shared_names() {
                    users[usize::from(number)] += 1;
                }
            });
        }
    }
    users
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    #[ignore = "ci: slow"]
    fn reference_counts_match_the_entries(ops in ops()) {
        let mut store = Store::new(StoreConfig { databases: 1, seed: 5, stats: Arc::default() });
        let mut time = 1_000;
        for (key, op) in ops {
            apply(&mut store, key, op, &mut time);
            let lists = &store.dbs[0].part(base::ids::SlotId::FIRST).names.lists;
            let counted: Vec<_> = lists.iter().map(|list| list.users).collect();
            prop_assert_eq!(counted, users(&store), "after {:?} of {}", op, key);
        }
    }
}
