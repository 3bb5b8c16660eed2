//! Batches and chunks that are too long to be buffered.

use super::*;

const LONG_BYTES: usize = 9 << 20;

impl World {
    /// Appends one batch, which sets `{key}first` to a short value and then `key` to a long one.
    fn write_long(&mut self, key: &str) {
        let long: Vec<u8> = (0..LONG_BYTES).map(|at| (at % 251) as u8).collect();
        let first = format!("{{{key}}}first");
        let mut model = self.history.last().cloned().unwrap_or_default();

        for (key, value) in [(first.as_bytes(), &b"short"[..]), (key.as_bytes(), &long)] {
            let hashed = self.store.hasher().key(key);
            self.store.set(DB, hashed, NewValue::Bytes(value), Expiry::Never, NOW).expect("memory");
            self.recorder.record_entry(&self.store.stored_entry(DB, hashed).expect("it is there"));
            model.insert(key.to_vec(), value.into());
        }
        self.append(model).expect("a sound disk");
    }

    /// The keys that a salvage finds, and its number of damaged places.
    fn salvage(&self) -> (Vec<Vec<u8>>, usize) {
        let bulk = Bulk::plain(self.disk.clone());
        let skip = OnDamage::Skip { has_seed: true };
        let load = |_, store: Store| content(&store);
        let (found, stores) =
            rebuild(&bulk, &root(), IDENTITY, skip, setup(2), &mut |_| (), load).expect("salvage");

        let mut keys: Vec<_> = stores.into_iter().flatten().map(|((_, key), _)| key).collect();
        keys.sort();
        (keys, found.damage.len())
    }
}

fn keys_of_batch(key: &str) -> Vec<Vec<u8>> {
    vec![key.into(), format!("{{{key}}}first").into()]
}

#[test]
#[ignore = "ci: slow"]
fn a_long_batch_is_loaded_whole_or_not_at_all() {
    let mut world = World::new(1);
    world.write().expect("a sound disk");
    world.write_long("complete");

    // The last frame of this batch is never written.
    world.write_long("incomplete");
    world.journal.sync().expect("a sound disk");
    assert!(world.disk.list(&root().join("journal")).expect("segments").len() > 1);
    world.power_cut();

    assert!(world.history[0].contains_key(&b"complete"[..]));
    assert!(!world.history[0].contains_key(&b"{incomplete}first"[..]));

    world.write_long("later");
    world.sync().expect("a sound disk");
    world.power_cut();
}

#[test]
#[ignore = "ci: slow"]
fn nothing_of_a_damaged_long_batch_is_loaded() {
    let mut world = World::new(1);
    world.write_long("damaged");
    world.write_long("intact");
    world.journal.close(NOW.unix_ms()).expect("a sound disk");

    // The second segment has the middle of the first batch.
    world.disk.damage(&root().join("journal/0000000002"), 500_000);

    assert!(matches!(restart(&world.disk), Err(RecoverError::Damaged { .. })));
    assert_eq!(world.salvage().0, keys_of_batch("intact"));
}

#[test]
#[ignore = "ci: slow"]
fn nothing_of_a_damaged_long_chunk_is_loaded() {
    let mut world = World::new(1);
    // Their slots are far apart, so they have different chunks.
    for name in [b"b", b"a"] {
        let key = world.store.hasher().key(name);
        let value = NewValue::Bytes(&[7; 3 << 20]);
        world.store.set(DB, key, value, Expiry::Never, NOW).expect("memory");
    }
    world.snapshot().expect("a sound disk");
    assert!(restart(&world.disk).expect("a sound directory").1 == content(&world.store));

    world.disk.damage(&root().join("snapshots/0000000001"), 3_000_000);

    assert!(matches!(restart(&world.disk), Err(RecoverError::Damaged { .. })));
    let (keys, damaged_places) = world.salvage();
    assert!(damaged_places > 0);
    assert!(keys.contains(&b"a".to_vec()) && !keys.contains(&b"b".to_vec()));
}
