//! Large writes on a primary that is short of room.

use base::replica_map::Acknowledge;
use base::room::{self, Need, Room, with_source};
use replication::{Progress, Role, ShardReplication, Topology};
use store::journal::Recorder;

use super::*;
use crate::ids::{ShardId, SlotId};

/// The replication state of a node that is in sync.
pub(crate) fn in_sync_progress(role: Role) -> Progress {
    Progress {
        role,
        epoch: 1,
        is_in_sync: true,
        offset: None,
        lag: 0,
        resync_percent: None,
        backlog_bytes: 0,
        backlog_limit: 0,
        clock_skew_ms: None,
        counters: Default::default(),
        moving: None,
        cancelled_moves: None,
    }
}

fn primary() -> Client {
    let topology = Topology {
        primary: Default::default(),
        progress: in_sync_progress(Role::Primary),
        acknowledge: Acknowledge::Primary,
        replicas: Vec::new(),
        sentinels: Vec::new(),
        silent_nodes: Vec::new(),
        incompatible_node: None,
        paired_with: None,
    };

    let mut client = Client::new(Settings::default());
    let mut recorder = Recorder::without_lending(ShardId(0));
    recorder.set_replicated(true);
    client.shard.store.record_changes(recorder, SlotId::FIRST..=SlotId::LAST);
    client.shard.memory_ceiling = 100 << 20;
    client.shard.replication = Some(ShardReplication {
        topology: Arc::new(topology),
        confirmed: Arc::default(),
        has_new_records: Arc::default(),
        batch_ends: 0,
        end: Default::default(),
        published: Vec::new(),
    });
    client
}

/// Work may take 6 MiB.
fn five_units() -> Option<Room> {
    Some(Room { free: 10 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 })
}

/// The bytes of the room that count as used, although they are not allocated yet.
fn pending_bytes() -> usize {
    (6 << 20) - with_source(five_units, || room::left(Need::Work))
}

fn end_turn(client: &mut Client) {
    client.shard.store.recorder.as_mut().unwrap().discard_all();
    room::release();
}

/// A primary with 1,000 elements of 10 KB in `list`, and as many in `set`.
fn primary_with_elements() -> Client {
    let mut client = primary();
    for number in 0..1_000 {
        let element = format!("{number:x>10000}");
        client.run_line(&format!("RPUSH list {element}"));
        client.run_line(&format!("SADD set {element}"));
    }

    end_turn(&mut client);
    client
}

#[test]
fn the_copies_of_any_write_count_as_used_until_its_batch_ends() {
    let mut client = primary_with_elements();
    let set = format!("SET string {}", "v".repeat(10_000));
    let script = r"EVAL redis.call('RPUSH',KEYS[1],('x'):rep(1e4)) 1 other";

    for line in ["SPOP set", "LMOVE list other LEFT RIGHT", &set, script] {
        (0..100).for_each(|_| _ = client.run_line(line));
        assert!((1_900_000..2_100_000).contains(&pending_bytes()), "{line:.20}");

        end_turn(&mut client);
        assert_eq!(pending_bytes(), 0, "{line:.20}");
    }
}

#[test]
fn a_script_ends_when_the_records_of_its_pops_or_moves_do_not_fit() {
    for call in ["'SPOP','set'", "'LMOVE','list','other','LEFT','RIGHT'"] {
        let mut client = primary_with_elements();
        let line = format!(r"EVAL for\_i=1,1000\_do\_redis.call({call})\_end 0");

        let reply = with_source(five_units, || client.run_atomically(&line));

        assert!(reply.contains("not enough memory"), "{call}: {reply}");
        let recorded = client.shard.store.recorder.as_ref().unwrap().recorded_bytes();
        assert!((3_000_000..4_000_000).contains(&recorded), "{call}: {recorded}");
    }
}

#[test]
fn small_scripts_that_have_written_leave_the_last_unit_with_their_copies() {
    let two_units = || Some(Room { free: 4 << 20, ..five_units()? });
    let push =
        r"EVAL redis.call('DEL','other')for\_i=1,40\_do\_redis.call('RPUSH','list',ARGV[1])end 0";
    let line = format!("{push} {}", "v".repeat(10_000));
    let mut client = primary();

    // Each script writes 400 KB, and all end in the same turn.
    let [first, .., last] = [(); 5].map(|()| with_source(two_units, || client.run_line(&line)));

    assert_eq!(first, "$-1");
    assert!(last.contains("not enough memory"), "{last}");
}

#[test]
fn the_items_of_a_bloom_filter_ask_for_their_records() {
    // Each item sets about 330 bits, so the records of all take 4 MB, and three times that with their copies.
    let items: String = (0..2_000).map(|number| format!(" {number}")).collect();
    let mut client = primary();
    client.run_line("BF.RESERVE filter 1e-100 2000");

    let reply = with_source(five_units, || client.reply(&format!("BF.MADD filter{items}")));

    let reply = String::from_utf8(whole(&reply)).unwrap();
    assert!(reply.starts_with("*2000\r\n:1\r\n") && reply.contains("-OOM"));
    assert!(client.shard.store.recorder.as_ref().unwrap().recorded_bytes() < 2 << 20);
}

#[test]
fn a_write_leaves_room_for_the_copies_of_earlier_writes_in_its_turn() {
    // One write with its copies takes 5 MB.
    let line = format!("RPUSH list{}", format!(" {}", "v".repeat(10_000)).repeat(100));
    let push = |client: &mut Client| with_source(five_units, || client.run_line(&line));
    let mut client = primary();

    assert!(push(&mut client).contains("100"));
    assert!(push(&mut client).contains("OOM"));

    end_turn(&mut client);
    assert!(push(&mut client).contains("200"));
}
