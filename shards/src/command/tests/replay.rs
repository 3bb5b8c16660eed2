//! Tests that the journal of any command replays to the state that the command has left.

use store::journal::{Loader, Position, Recorder};
use store::{ItemMeta, Store};

use super::tiny_keys;
use super::*;
use crate::ids::{ShardId, SlotId};
use crate::rng::Rng;

/// A shard, and a store that replays its journal.
struct Mirrored {
    client: Client,
    copy: Store,
}

impl Mirrored {
    fn new() -> Self {
        let mut client = Client::new(Settings::default());
        let recorder = Recorder::without_lending(ShardId(0));
        client.shard.store.record_changes(recorder, SlotId::FIRST..=SlotId::LAST);
        Self { client, copy: Client::new(Settings::default()).shard.store }
    }

    #[track_caller]
    fn run(&mut self, line: &str) {
        let reply = self.client.run_line(line);
        let is_typo =
            ["-ERR unknown", "-ERR syntax", "-ERR wrong number"].map(|it| reply.starts_with(it));
        assert_eq!(is_typo, [false; 3], "{line}: {reply}");
        let recorder = self.client.shard.store.recorder.as_mut().unwrap();
        if recorder.is_open() {
            recorder.end_batch(Position(1));
        }
        let loader = Loader::new(SlotId::FIRST..=SlotId::LAST);
        for (at, records) in recorder.take(Box::default()).iter() {
            loader.batch(&mut self.copy, at, records, self.client.now).unwrap();
        }
        let original = tiny_keys::state([&self.client.shard.store]);
        assert_eq!(tiny_keys::state([&self.copy]), original, "{line}: {reply}");
    }
}

#[test]
fn a_rotated_list_keeps_its_ttl() {
    let mut mirrored = Mirrored::new();
    for line in ["RPUSH ring a", "EXPIRE ring 100", "RPOPLPUSH ring ring"] {
        mirrored.run(line);
    }
    assert_eq!(mirrored.copy.expires(DbId(0)), 1);
}

#[test]
#[ignore = "all: slow"]
fn the_journal_recreates_tiny_keys_with_their_ttls_and_flags() {
    for seed in 0..100 {
        let (mut mirrored, mut rng) = (Mirrored::new(), Rng::new(seed));
        for line in tiny_keys::script(&mut rng, 400) {
            let Client { shard, now, .. } = &mut mirrored.client;
            now.wall_us += 1_000;
            now.mono.0 += 1_000_000;
            match rng.below(12) {
                0 => _ = shard.store.tick(*now, 1_000),
                1 => {
                    let key = shard.store.hasher().key(b"a");
                    let meta = ItemMeta { flags: 7, cas: now.wall_us, ..ItemMeta::default() };
                    shard.store.set_meta(DbId(0), key, meta, *now).unwrap();
                }
                _ => {}
            }
            mirrored.run(&line);
        }
    }
}
