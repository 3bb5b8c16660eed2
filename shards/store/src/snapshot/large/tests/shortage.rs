//! Snapshots of large collections on a node without room.

use base::room::{self, Room};

use super::*;
use crate::journal::Records;
use crate::snapshot::write_pause::STEP_TIMEOUT;
use crate::snapshot::{expire_write_pause, pauses_writes, take_abandoned_pause};
use crate::store::Key;

fn full() -> Option<Room> {
    Some(Room { free: 0, unit: 1, has_mostly_keys: true, kept_for_copies: 0 })
}

fn push(shard: &mut Shard, count: usize, element: &[u8]) {
    let key = shard.store.hasher().key(b"list");
    let packing = shard.store.replay_packing;
    let fill = |list: &mut Change<'_, List>| (0..count).for_each(|_| list.push(End::Left, element));

    shard.store.change(DbId(0), key, &packing, NOW, fill).unwrap();
    shard.end_turn();
}

#[test]
fn writers_pause_instead_of_a_busy_collection_being_copied_whole() {
    let mut shard = Shard::new();
    push(&mut shard, 2_000, &[1; 200]);
    let mut removal = Vec::new();
    let slot = base::slot::slot_of(b"list");
    crate::journal::Record::Removed { db: DbId(0), slot, key: b"list" }.encode(&mut removal);

    room::with_source(full, || {
        // A pause that does not stop the restarts ends, and begins again later.
        for is_paused in [true, false, true] {
            for _ in 0..1_000 {
                shard.snapshot_step();
                if pauses_writes() == is_paused {
                    break;
                }
                shard.store.recorder.as_mut().unwrap().note_unrecorded(&removal);
            }
            assert_eq!(pauses_writes(), is_paused);
        }
        assert!(take_abandoned_pause());

        expire_write_pause(NOW.mono);
        assert!(pauses_writes());
        expire_write_pause(NOW.mono.after(STEP_TIMEOUT));
        assert!(!pauses_writes(), "a stalled scan holds nobody");

        shard.snapshot_step();
        assert!(pauses_writes());
        shard.finish_snapshot();
    });

    assert!(!pauses_writes());
    assert!(shard.longest < 100_000, "{} bytes in one step", shard.longest);
    assert!(shard.restart(1) == content(&shard.store));

    // The pause belongs to the process, so this cannot be a test of its own.
    let mut shard = Shard::new();
    push(&mut shard, 2_000, &[1; 200]);
    room::with_source(full, || {
        while !pauses_writes() {
            shard.snapshot_step();
            shard.store.recorder.as_mut().unwrap().note_unrecorded(&removal);
        }
    });

    shard.snapshot_step();
    assert!(!pauses_writes(), "with room, the key is copied at once");
}

#[test]
fn a_long_element_is_not_copied_until_there_is_room() {
    let attempt = || {
        let mut shard = Shard::new();
        shard.walk = shard.walk.clone().asking_for_room();
        push(&mut shard, 1, &[1; 50_000]);

        room::with_source(full, || {
            while !shard.walk.lacks_room() && !shard.walk.is_done() {
                shard.snapshot_step();
            }
        });
        (shard.walk.lacks_room() && shard.longest == 0).then_some(shard)
    };

    // Other tests of this process complete snapshots, which resets its longest element.
    let mut shard = (0..10_000).find_map(|_| attempt()).expect("the walk waits before it copies");

    shard.finish_snapshot();
    assert!(shard.restart(1) == content(&shard.store));
}

#[test]
fn long_names_are_copied_one_in_each_step_and_only_with_room() {
    const NAME_BYTES: usize = 1_100_000;

    let mut shard = Shard::new();
    shard.walk = shard.walk.clone().asking_for_room();
    for letter in *b"abc" {
        let name = [&b"{slot}"[..], &vec![letter; NAME_BYTES]].concat();
        let key = shard.store.hasher().key(&name);
        let value = crate::store::NewValue::Bytes(b"v");
        shard.store.set(DbId(0), key, value, crate::store::Expiry::Never, NOW).unwrap();
    }
    shard.end_turn();

    room::with_source(full, || {
        while !shard.walk.lacks_room() && !shard.walk.is_done() {
            shard.snapshot_step();
        }
    });
    assert!(shard.walk.lacks_room() && shard.longest == 0);

    shard.finish_snapshot();
    assert!((NAME_BYTES..2 * NAME_BYTES).contains(&shard.longest), "{}", shard.longest);
    assert!(shard.restart(1) == content(&shard.store));
}

#[test]
fn a_long_name_is_not_repeated_for_each_element() {
    const NAME_BYTES: usize = 1_100_000;

    let mut shard = Shard::new();
    let name = vec![b'n'; NAME_BYTES];
    let key = shard.store.hasher().key(&name);
    let packing = shard.store.replay_packing;

    let fill = |list: &mut Change<'_, List>| (0..500).for_each(|_| list.push(End::Left, &[1; 500]));
    shard.store.change(DbId(0), key, &packing, NOW, fill).unwrap();

    let mut whole = Records::default();
    let entry = shard.store.stored_entry(DbId(0), key).unwrap();
    whole.push_entry(&entry, Recorder::new(ShardId(0)).lender());
    assert!(whole.len() < 2 * NAME_BYTES, "{} bytes for the whole key", whole.len());

    shard.end_turn();
    let journaled = shard.journal[0].1.len();
    assert!((NAME_BYTES..3 * NAME_BYTES).contains(&journaled), "{journaled} bytes in the journal");

    while !shard.store.recorder.as_ref().unwrap().is_following() {
        shard.snapshot_step();
    }
    let mut steps = 0;
    while shard.store.recorder.as_ref().unwrap().is_following() {
        shard.snapshot_step();
        steps += 1;
    }
    assert!(steps <= 3, "{steps} steps");

    shard.finish_snapshot();
    assert!(shard.restart(1) == content(&shard.store));
}

#[test]
fn a_step_copies_one_long_element_even_if_there_is_room_for_more() {
    const ELEMENT_BYTES: usize = 300_000;
    type Fill<'a> = &'a dyn Fn(&mut Store, Key<'_>);

    let roomy = || Some(Room { free: 16 << 20, ..full()? });
    let elements = || (1..=5).map(|number| (number, vec![number; ELEMENT_BYTES]));
    let fills: [Fill<'_>; 4] = [
        &|store, key| {
            let fill = |list: &mut Change<'_, List>| {
                elements().for_each(|(_, element)| list.push(End::Left, &element));
            };
            store.change(DbId(0), key, &Packing::default(), NOW, fill).unwrap();
        },
        &|store, key| {
            let fill = |set: &mut Change<'_, SortedSet>| {
                elements().for_each(|(score, member)| _ = set.set(&member, score.into()));
            };
            store.change(DbId(0), key, &Packing::default(), NOW, fill).unwrap();
        },
        &|store, key| {
            let fill = |hash: &mut Change<'_, Hash>| {
                elements().for_each(|(field, value)| _ = hash.set(&[field], &value, Expiry::Never));
            };
            store.change(DbId(0), key, &Packing::default(), NOW, fill).unwrap();
        },
        &|store, key| {
            let fill = |stream: &mut Change<'_, Stream>| {
                for (ms, fields) in elements() {
                    stream.append(StreamId { ms: ms.into(), seq: 0 }, fields.chunks(1_000));
                }
            };
            store.change(DbId(0), key, &Packing::default(), NOW, fill).unwrap();
        },
    ];

    for fill in fills {
        let attempt = || {
            let mut shard = Shard::new();
            let key = shard.store.hasher().key(b"key");
            fill(&mut shard.store, key);
            shard.end_turn();

            room::with_source(roomy, || shard.finish_snapshot());
            (shard.longest < 2 * ELEMENT_BYTES).then_some(shard)
        };

        // Other tests of this process complete snapshots, which resets its longest element.
        let shard = (0..100).find_map(|_| attempt()).expect("a step ends after one element");
        assert!(shard.restart(1) == content(&shard.store));
    }
}
