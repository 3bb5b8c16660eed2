//! Tests of small collections that stay in their entries beyond the limits of Redis' encodings.

use std::collections::BTreeMap;

use base::ids::{DbId, SlotId};
use base::time::{Nanos, Now, UnixMs};
use proptest::prelude::*;

use crate::store::{
    Change, Collection, Expiry, Hash, NewValue, NextTick, Packing, Set, SortedSet, Store,
    StoreConfig, TransferMode,
};

const DB: DbId = DbId(0);
const KEYS: u8 = 3;

type Fields = BTreeMap<Vec<u8>, (Vec<u8>, Option<UnixMs>)>;

fn new_store() -> Store {
    Store::new(StoreConfig { databases: 1, seed: 5, stats: <_>::default() })
}

fn at(ms: u64) -> Now {
    Now { mono: Nanos(ms * 1_000_000), wall_us: ms * 1_000 }
}

fn change<T: Collection, R>(
    store: &mut Store,
    key: &[u8],
    now: Now,
    work: impl FnOnce(&mut Change<'_, T>) -> R,
) -> R {
    store.change(DB, store.hasher().key(key), &Packing::default(), now, work).unwrap()
}

fn is_all_packed(store: &Store) -> bool {
    store.db(DB, SlotId::FIRST).large_values.bytes() == 0
}

#[derive(Clone, Copy, Debug)]
enum Op {
    Set {
        field: u8,
        len: usize,
        keeps_ttl: bool,
    },
    /// Sets this many fields, so that the hash may outgrow its entry.
    Fill(u8),
    Remove(u8),
    Expire {
        field: u8,
        after: Option<u64>,
    },
    Transfer {
        to: u8,
        mode: TransferMode,
    },
    ReplaceAndDelete,
    Wait {
        ticks: bool,
    },
}

fn ops() -> impl Strategy<Value = Vec<(u8, Op)>> {
    let len = prop_oneof![10 => 0..20_usize, 5 => 60..300_usize, 1 => 2_000..2_500_usize];
    let mode = prop_oneof![Just(TransferMode::Copy), Just(TransferMode::Take)];
    let op = prop_oneof![
        12 => (0..5_u8, len, any::<bool>())
            .prop_map(|(field, len, keeps_ttl)| Op::Set { field, len, keeps_ttl }),
        1 => (120..135_u8).prop_map(Op::Fill),
        4 => (0..5_u8).prop_map(Op::Remove),
        10 => (0..5_u8, prop::option::weighted(0.8, 1..20_u64))
            .prop_map(|(field, after)| Op::Expire { field, after }),
        3 => (0..KEYS, mode).prop_map(|(to, mode)| Op::Transfer { to, mode }),
        3 => Just(Op::ReplaceAndDelete),
        6 => any::<bool>().prop_map(|ticks| Op::Wait { ticks }),
    ];
    prop::collection::vec((0..KEYS, op), 1..100)
}

/// The name of field 0 is empty, like the marker.
fn field_name(number: u8) -> Vec<u8> {
    if number == 0 { Vec::new() } else { format!("field {number}").into_bytes() }
}

/// A store, and the hashes that it should have.
struct Model {
    store: Store,
    hashes: [Fields; KEYS as usize],
    ms: u64,
}

impl Model {
    fn set(&mut self, key: u8, field: &[u8], len: usize, expiry: Expiry) {
        let value = vec![len as u8; len];
        let set = |hash: &mut Change<'_, Hash>| hash.set(field, &value, expiry);
        let is_new = change(&mut self.store, &[key], at(self.ms), set);

        let fields = &mut self.hashes[usize::from(key)];
        let kept = fields.get(field).and_then(|it| it.1).filter(|_| expiry == Expiry::Keep);
        assert_eq!(is_new, fields.insert(field.to_vec(), (value, kept)).is_none());
    }

    fn apply(&mut self, key: u8, op: Op) {
        let now = at(self.ms);
        let hasher = self.store.hasher();
        let fields = &mut self.hashes[usize::from(key)];

        match op {
            Op::Set { field, len, keeps_ttl } => {
                let expiry = if keeps_ttl { Expiry::Keep } else { Expiry::Never };
                self.set(key, &field_name(field), len, expiry);
            }
            Op::Fill(count) => (0..count).for_each(|n| self.set(key, &[n], 1, Expiry::Keep)),
            Op::Remove(field) => {
                let name = field_name(field);
                let remove = |hash: &mut Change<'_, Hash>| hash.remove(&name);
                let removed = change(&mut self.store, &[key], now, remove);
                assert_eq!(removed, fields.remove(&name).is_some());
            }
            Op::Expire { field, after } => {
                let name = field_name(field);
                let Some((_, expiry)) = fields.get_mut(&name) else { return };
                *expiry = after.map(|after| UnixMs(self.ms + after));

                let expire = |hash: &mut Change<'_, Hash>| hash.set_expiry(&name, *expiry);
                change(&mut self.store, &[key], now, expire);
            }
            Op::Transfer { to, .. } if to == key => {}
            Op::Transfer { to, mode } => {
                let names = [key, to];
                let source = (DB, hasher.key(&names[..1]));
                if self.store.transfer(source, (DB, hasher.key(&names[1..])), mode, now).unwrap() {
                    let is_taken = mode == TransferMode::Take;
                    let moved = if is_taken { std::mem::take(fields) } else { fields.clone() };
                    self.hashes[usize::from(to)] = moved;
                }
            }
            Op::ReplaceAndDelete => {
                let string = NewValue::Bytes(b"string");
                self.store.set(DB, hasher.key(&[key]), string, Expiry::Never, now).unwrap();
                self.store.remove(DB, hasher.key(&[key]), now);
                fields.clear();
            }
            Op::Wait { ticks } => self.wait(5, ticks),
        }
    }

    fn wait(&mut self, ms: u64, ticks: bool) {
        self.ms += ms;
        for fields in &mut self.hashes {
            fields.retain(|_, (_, expiry)| expiry.is_none_or(|at| at.0 > self.ms));
        }

        if ticks {
            while self.store.tick(at(self.ms), 1_000) == NextTick::Soon {}
            self.check_counts();
        }
    }

    /// Reads no key, so it fails if active expiry has missed a field.
    fn check_counts(&self) {
        let expires = |fields: &&Fields| fields.values().any(|(_, expiry)| expiry.is_some());

        assert_eq!(self.store.len(DB), self.hashes.iter().filter(|it| !it.is_empty()).count());
        assert_eq!(self.store.with_expiring_fields(DB), self.hashes.iter().filter(expires).count());
    }

    fn check_fields(&mut self, key: u8) {
        let name = [key];
        let stored_key = self.store.hasher().key(&name);
        let mut found = Fields::new();

        if let Some(hash) = self.store.read::<Hash>(DB, stored_key, at(self.ms), true).unwrap() {
            hash.walk(|field, value| {
                assert_eq!(hash.get(field), Some(value));
                found.insert(field.to_vec(), (value.to_vec(), hash.expiry(field).unwrap()));
            });
            assert_eq!(hash.len(), found.len());
            assert_eq!((0..hash.ranks()).filter_map(|rank| hash.nth(rank)).count(), found.len());
        }
        assert_eq!(found, self.hashes[usize::from(key)]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    #[ignore = "ci: slow"]
    fn hashes_with_long_values_and_expiring_fields_match_a_model(ops in ops()) {
        let mut model = Model { store: new_store(), hashes: <_>::default(), ms: 1_000 };
        for (key, op) in ops {
            model.apply(key, op);
            model.check_fields(key);
        }

        model.wait(100, true);
        (0..KEYS).for_each(|key| model.check_fields(key));
    }
}

#[test]
fn collections_with_a_long_item_stay_packed_and_keep_their_encoding() {
    let mut store = new_store();
    let long = [b'x'; 500];
    let now = at(1);

    change(&mut store, b"hash", now, |it: &mut Change<'_, Hash>| {
        it.set(b"short", b"1", Expiry::Never);
        it.set(b"long", &long, Expiry::Never);
    });
    change(&mut store, b"set", now, |it: &mut Change<'_, Set>| it.add(b"1") && it.add(&long));
    change(&mut store, b"zset", now, |it: &mut Change<'_, SortedSet>| {
        it.set(b"short", 1.0);
        it.set(&long, 2.0);
    });
    assert!(is_all_packed(&store));

    // Redis never returns to a compact encoding.
    assert!(change(&mut store, b"hash", now, |it: &mut Change<'_, Hash>| it.remove(b"long")));
    assert!(change(&mut store, b"set", now, |it: &mut Change<'_, Set>| it.remove(&long)));
    change(&mut store, b"zset", now, |it: &mut Change<'_, SortedSet>| it.remove(&long));

    let hasher = store.hasher();
    let hash = store.peek::<Hash>(DB, hasher.key(b"hash"), now).unwrap();
    let set = store.peek::<Set>(DB, hasher.key(b"set"), now).unwrap();
    let zset = store.peek::<SortedSet>(DB, hasher.key(b"zset"), now).unwrap();
    assert_eq!((hash.encoding(), hash.len()), ("hashtable", 1));
    assert_eq!((set.encoding(), set.len()), ("hashtable", 1));
    assert_eq!((zset.encoding(), zset.len()), ("skiplist", 1));
}

#[test]
fn the_expiry_of_a_packed_field_is_no_use_of_its_key() {
    let mut store = new_store();
    change(&mut store, b"hash", at(1_000), |it: &mut Change<'_, Hash>| {
        it.set(b"lasting", b"1", Expiry::Never);
        it.set(b"passing", &[0; 100], Expiry::At(UnixMs(5_000)));
    });
    assert!(is_all_packed(&store));

    let info = store.entry(DB, store.hasher().key(b"hash"), at(9_000)).unwrap();
    assert_eq!((info.idle_seconds, store.with_expiring_fields(DB)), (8, 0));
    assert!(info.bytes < 100, "{}", info.bytes);
}
