//! Large writes on a primary that is short of room.

use base::replica_map::Acknowledge;
use base::room::{Room, with_source};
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
    let recorder = Recorder::without_lending(ShardId(0));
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

#[test]
fn a_write_leaves_room_for_the_copies_of_earlier_writes_in_its_turn() {
    // Work may take 6 MiB, and one write with its copies takes 5 MB.
    let room =
        || Some(Room { free: 10 << 20, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });
    let line = format!("RPUSH list{}", format!(" {}", "v".repeat(10_000)).repeat(100));
    let push = |client: &mut Client| with_source(room, || client.run_line(&line));
    let mut client = primary();

    assert!(push(&mut client).contains("100"));
    assert!(push(&mut client).contains("OOM"));

    client.shard.store.recorder.as_mut().unwrap().discard_all();
    assert!(push(&mut client).contains("200"));
}
