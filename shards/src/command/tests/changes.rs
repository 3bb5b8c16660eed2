//! Tests that changes since the last snapshot are counted as in Valkey.

use store::journal::Recorder;

use super::*;
use crate::ids::{ShardId, SlotId};

#[track_caller]
fn check(before: &str, command: &str, changes: u64) {
    let mut client = Client::new(Settings::default());
    let all = SlotId::new(0).unwrap()..=SlotId::LAST;
    client.shard.store.record_changes(Recorder::new(ShardId(0)), all);
    let unsaved = |client: &Client| {
        client.shard.store.recorder.as_ref().unwrap().unsaved(&client.shard.persistence)
    };
    before.split_terminator(';').for_each(|command| drop(client.run_line(command)));
    let then = unsaved(&client);
    let reply = client.run_line(command);
    assert_eq!(unsaved(&client) - then, changes, "{before}; {command}: {reply}");
}

#[test]
fn each_changed_element_counts() {
    check("", "MSET a 1 b 2 c 3", 3);
    check("", "RPUSH l a b c", 3);
    check("RPUSH l a b c d", "LPOP l 3", 3);
    check("RPUSH l a b c d", "LTRIM l 1 2", 2);
    check("RPUSH l a b c d", "LTRIM l 0 -1", 0);
    check("", "HSET h a 1 b 2", 2);
    check("HSET h a 1", "HSET h a 1", 1);
    check("HSET h a 1 b 2;HEXPIRE h 100 FIELDS 1 a", "HINCRBY h a 1", 1);
    check("HSET h a 1 b 2", "HEXPIRE h 100 FIELDS 2 a b", 2);
    check("HSET h a 1 b 2", "HDEL h a b c", 2);
    check("SADD s a b", "SADD s a", 0);
    check("SADD s a b", "SREM s a b c", 2);
    check("ZADD z 1 a", "ZADD z 1 a 2 b 3 c", 2);
    check("ZADD z 1 a 2 b 3 c", "ZREMRANGEBYSCORE z 1 2", 2);
    check("MSET a 1 b 2", "FLUSHALL", 2);
}

#[test]
fn a_move_counts_as_one_change() {
    check("RPUSH l a b", "LMOVE l m LEFT RIGHT", 1);
    check("RPUSH l a", "RPOPLPUSH l l", 1);
    check("SET a 1", "RENAME a b", 1);
    check("SET a 1", "MOVE a 5", 1);
    check("SET a 1", "COPY a b", 1);
}
