//! Tests of the error bounds and journal records of Bloom filters and Count-Min sketches.

use store::journal::{Loader, Position, Recorder};
use store::snapshot::{Chunk, Walk};

use super::*;
use crate::ids::{ShardId, SlotId};

#[test]
#[ignore = "ci: slow"]
fn a_filter_has_no_false_negatives_and_keeps_its_error_rate() {
    const ITEMS: usize = 4_000;
    for options in ["4000 NONSCALING", "50", "500 EXPANSION 1"] {
        let mut client = Client::new(Settings::default());
        assert_eq!(client.run_line(&format!("BF.RESERVE f 0.01 {options}")), "+OK");
        (0..ITEMS).for_each(|n| _ = client.run_line(&format!("BF.ADD f in{n}")));
        let mut found = |prefix: &str, count| {
            (0..count)
                .filter(|n| client.run_line(&format!("BF.EXISTS f {prefix}{n}")) == ":1")
                .count()
        };
        assert_eq!(found("in", ITEMS), ITEMS, "{options}");
        // 200 are expected at the bound, with a standard deviation of 14.
        let false_positives = found("out", 20_000);
        assert!(false_positives <= 245, "{options}: {false_positives}");
    }
}

#[test]
fn a_sketch_never_underestimates_and_keeps_its_error_bound() {
    let mut client = Client::new(Settings::default());
    assert_eq!(client.run_line("CMS.INITBYPROB s 0.005 0.01"), "+OK");
    let counts: Vec<u64> = (1..=3_000).map(|rank| 30_000 / rank).collect();
    counts
        .iter()
        .enumerate()
        .for_each(|(n, count)| _ = client.run_line(&format!("CMS.INCRBY s {n} {count}")));
    let (bound, mut beyond_bound) = (counts.iter().sum::<u64>() / 200, 0);
    for (n, count) in counts.iter().enumerate() {
        let estimate: u64 = client.run_line(&format!("CMS.QUERY s {n}"))[4..].parse().unwrap();
        assert!(estimate >= *count);
        beyond_bound += usize::from(estimate > count + bound);
    }
    assert!(beyond_bound <= counts.len() / 100, "{beyond_bound}");
}

#[test]
fn the_journal_and_a_concurrent_snapshot_recreate_sketches_and_the_catalog() {
    let (mut client, slots) = (Client::new(Settings::default()), SlotId::FIRST..=SlotId::LAST);
    client.shard.store.record_changes(Recorder::without_lending(ShardId(0)), slots.clone());
    client.run_line("ACL SETUSER ada on >secret ~a* +get");
    client.run_line(
        "FUNCTION LOAD #!lua\\_name=l\nredis.register_function('f',function()return(7)end)",
    );
    client.run_line("BF.RESERVE f 0.01 100000");
    client.run_line("CMS.INITBYDIM s 10000 4");
    let change = |client: &mut Client, n| {
        assert!(client.run_line(&format!("BF.ADD f {n}")).starts_with(':'));
        assert!(client.run_line(&format!("CMS.INCRBY s {n} 3")).starts_with('*'));
    };
    (0..200).for_each(|n| change(&mut client, n));
    let (mut walk, mut snapshot) = (Walk::new(slots.clone()).with_catalog(), Vec::new());
    while !walk.is_done() {
        let (mut recorder, mut chunk) =
            (client.shard.store.recorder.take().unwrap(), Chunk::default());
        walk.step(&client.shard.store, &mut recorder, Position(0), &mut chunk).unwrap();
        client.shard.store.recorder = Some(recorder);
        chunk.records.pieces(&mut |piece| snapshot.extend_from_slice(piece));
        if chunk.continues {
            // Only the key that is being written changes, so the snapshot has its final value.
            let is_filter = walk_is_at(&chunk, b"f");
            let n = snapshot.len();
            client.run_line(&if is_filter {
                format!("BF.ADD f {n}")
            } else {
                format!("CMS.INCRBY s {n} 1")
            });
        }
    }
    let mut recorder = client.shard.store.recorder.take().unwrap();
    recorder.end_batch(Position(1));
    let batches = recorder.take(Box::default());
    for records in [&snapshot[..], batches.iter().next().unwrap().1] {
        let mut copy = Client::new(Settings::default());
        Loader::new(slots.clone()).chunk(&mut copy.shard.store, records, copy.now).unwrap();
        copy.shard.follow_catalog();
        for line in ["DUMP f", "DUMP s", "ACL LIST", "FCALL f 0"] {
            assert!(copy.reply(line).bytes == client.reply(line).bytes, "{line}");
        }
    }
}

/// Whether the first record of the snapshot chunk `chunk` is for `key`.
fn walk_is_at(chunk: &Chunk, key: &[u8]) -> bool {
    let mut bytes = Vec::new();
    chunk.records.pieces(&mut |piece| bytes.extend_from_slice(piece));
    let record = store::journal::Record::next(&mut &bytes[..]).unwrap();
    record.and_then(|record| record.key()).is_some_and(|(.., name)| name == key)
}

#[test]
fn a_filter_survives_dump_and_restore() {
    let mut client = Client::new(Settings::default());
    client.run_line("BF.MADD f a b");
    let reply = client.reply("DUMP f").bytes;
    let payload =
        &reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..reply.len() - 2];
    assert_eq!(client.run(&[b"RESTORE", b"g", b"0", payload], false).bytes, b"+OK\r\n");
    assert_eq!(client.run_line("BF.MEXISTS g a b c"), "*3 :1 :1 :0");
}

#[test]
fn long_names_of_groups_and_consumers_are_refused() {
    let (mut client, name) = (Client::new(Settings::default()), "x".repeat(1_025));
    client.run_line("XGROUP CREATE s g 0 MKSTREAM");
    for line in ["XGROUP CREATE s N 0", "XREADGROUP GROUP g N STREAMS s >", "XCLAIM s g N 0 1"] {
        assert!(client.run_line(&line.replacen('N', &name, 1)).ends_with("1024 bytes"), "{line}");
    }
}
