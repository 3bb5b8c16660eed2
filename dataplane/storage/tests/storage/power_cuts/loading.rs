//! Loading a snapshot on several shards at once, and following a journal that is being written.

use std::cell::RefCell;

use storage::loading::{LoadPort, LoadRouter};
use storage::port::Wake;
use storage::recover::Recovery;

use super::*;

/// Shards that load each item as soon as it is sent.
#[derive(Default)]
struct Shards {
    stores: RefCell<Vec<(LoadPort, Store)>>,
    /// The number of keys on each shard after each item.
    history: RefCell<Vec<Vec<usize>>>,
}

impl Shards {
    fn router(&self, count: u16) -> LoadRouter<impl FnMut(ShardId)> {
        let load = |shard: ShardId| {
            let mut stores = self.stores.borrow_mut();
            let (port, store) = &mut stores[usize::from(shard.0)];
            port.step(store, NOW).expect("valid records");
            self.history.borrow_mut().push(stores.iter().map(|(_, it)| it.len(DB)).collect());
        };
        let wakes = (0..count).map(|_| Box::new(|| ()) as Wake).collect();
        let (router, ports) = LoadRouter::inline(setup(count).partition, wakes, load);
        self.stores.replace(ports.into_iter().map(|port| (port, empty_store())).collect());
        router
    }

    fn content(&self) -> Content {
        self.stores.borrow().iter().flat_map(|(_, store)| content(store)).collect()
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_snapshot_of_one_shard_is_loaded_by_all_at_once() {
    const KEYS: usize = 15_000;
    let mut world = World::new(1);
    for n in 0..KEYS {
        let name = format!("many{n}").into_bytes();
        let key = world.store.hasher().key(&name);
        world.store.set(DB, key, NewValue::Bytes(&[7; 900]), Expiry::Never, NOW).expect("memory");
    }
    world.snapshot().expect("a sound disk");

    let (shards, bulk) = (Shards::default(), Bulk::plain(world.disk.clone()));
    let recovery = Recovery::new(&bulk, &root(), IDENTITY, OnDamage::Refuse, &mut |_| ())
        .run(&mut shards.router(3));
    recovery.expect("a sound directory");
    assert!(shards.content() == content(&world.store));
    let history = shards.history.borrow();
    let halfway = history.iter().find(|keys| keys.iter().sum::<usize>() > KEYS / 2);
    let halfway = halfway.expect("keys were loaded");
    assert!(halfway.iter().all(|keys| *keys > KEYS / 12), "{halfway:?}");
}

/// Follows a node while it writes, and returns the number of segment changes during a sync.
fn follow(seed: u64) -> u32 {
    let mut world = World::new(seed);
    world.is_cached = !seed.is_multiple_of(4);
    for _ in 0..world.draw(60) {
        world.step().expect("a sound disk");
    }
    if seed.is_multiple_of(3) {
        world.power_cut();
    }
    let (shards, bulk, root) = (Shards::default(), Bulk::plain(world.disk.clone()), root());
    let mut router = shards.router(2);
    let mut follower = Recovery::new(&bulk, &root, IDENTITY, OnDamage::Refuse, &mut |_| ())
        .follow(&mut router)
        .expect("a sound directory");
    world.seen.rollovers = 0;
    for _ in 0..300 {
        match world.draw(8) {
            0 | 1 => follower.step(&mut router).map(drop).expect("a sound journal"),
            2 => world.journal.write(NOW.unix_ms()).expect("a sound disk"),
            3 if world.is_cached => world.step_sync().expect("a sound disk"),
            _ => world.write().expect("a sound disk"),
        }
    }
    world.sync().expect("a sound disk");
    world.journal.close(NOW.unix_ms()).expect("a sound disk");

    let followed = follower.finish(world.journal.durable(), &mut router).expect("a whole journal");
    let (recovered, keys) = restart(&world.disk).expect("a sound directory");
    assert!(shards.content() == keys, "seed {seed}: the keys are those of a restart");
    let state = |it: Recovered| (it.end, it.closed, it.next_snapshot);
    assert_eq!(state(followed), state(recovered), "seed {seed}");
    world.seen.rollovers
}

#[test]
#[ignore = "all: slow"]
fn following_a_journal_equals_a_restart() {
    assert!((1..=16).map(follow).sum::<u32>() > 0, "frames went to two segments");
}

#[test]
fn a_follower_notices_a_removed_segment() {
    let (mut world, shards) = (World::new(1), Shards::default());
    let (bulk, root, mut router) = (Bulk::plain(world.disk.clone()), root(), shards.router(1));
    let mut follower = Recovery::new(&bulk, &root, IDENTITY, OnDamage::Refuse, &mut |_| ())
        .follow(&mut router)
        .expect("a sound directory");
    // Each start begins a segment. A power cut would also close the follower's files.
    for random in [2, 3] {
        world.write().and_then(|()| world.sync()).expect("a sound disk");
        world.journal.close(NOW.unix_ms()).expect("a sound disk");
        let (found, _) = restart(&world.disk).expect("a sound directory");
        let (disk, now) = (world.disk.clone(), NOW.unix_ms());
        world.journal = open_journal(disk, &root, IDENTITY, &found, random, now).expect("room");
    }
    world.disk.remove(&root.join("journal/0000000002")).expect("the second segment");
    let mut steps = std::iter::repeat_with(|| follower.step(&mut router));
    let last = steps.find(|step| !matches!(step, Ok(true)));
    assert!(matches!(last, Some(Err(RecoverError::Compacted))), "{last:?}");
}

#[test]
fn a_follower_notices_a_missing_end() {
    let (world, shards) = (closed(), Shards::default());
    let (bulk, root, mut router) = (Bulk::plain(world.disk.clone()), root(), shards.router(1));
    let follower = Recovery::new(&bulk, &root, IDENTITY, OnDamage::Refuse, &mut |_| ())
        .follow(&mut router)
        .expect("a sound directory");
    let finished = follower.finish(world.journal.durable().next(), &mut router);
    assert!(matches!(finished, Err(RecoverError::Damaged { .. })), "{finished:?}");
}
