//! Tests that the reads of a group on a replica show one position of the journal.

use std::sync::Arc;

use replication::{Counters, GateLease, ReadGate, Role, ShardReplica, Upstream};
use store::journal::{Position, Record};

use super::super::*;
use super::groups::{Shards, words};
use super::seat::NOW;
use crate::replica_map::Acknowledge;
use crate::stripes::StripeSet;

const LEASE: GateLease =
    GateLease { until: Nanos(1), stripes: StripeSet::ALL, committed: Position(u64::MAX) };

/// Two shards with the keys `b` and `c` on the first, and `a` and `d` on the second.
struct Replica {
    shards: Shards,
    gate: Arc<ReadGate>,
}

impl Replica {
    fn new() -> Self {
        let mut shards = Shards::new(2);
        shards.call("MSET a 1 b 2 c 3 d 4");

        let gate = Arc::<ReadGate>::default();
        gate.set_lease(GateLease::default(), LEASE);
        for seat in &mut shards.seats {
            seat.shard.replica = Some(Box::new(ShardReplica {
                upstream: Arc::new(upstream()),
                gate: gate.clone(),
                applied: Position(1),
                now: Nanos(0),
            }));
        }
        Self { shards, gate }
    }

    /// Runs `lines` as one operation, with `meanwhile` between the group's departure and its parts.
    /// Returns the replies, and the repeated commands; an unserved one begins with `!`.
    fn read(&mut self, lines: &[&str], meanwhile: impl FnOnce(&ReadGate)) -> (String, Vec<String>) {
        let lines: Vec<_> = lines.iter().map(|line| (words(line), false)).collect();
        let parts = self.shards.depart(&lines);
        meanwhile(&self.gate);
        assert_eq!(self.shards.admit(parts, NOW.wall_us, false), Progress::Done);

        let describe = |read: RepeatedRead| {
            let words: Vec<_> = read.args.as_args().from(0).map(String::from_utf8_lossy).collect();
            format!("{}{}", if read.is_unserved { "!" } else { "" }, words.join(" "))
        };
        let repeated = self.shards.group.take_repeated_reads(&self.shards.seats[0].shard);
        let replies = String::from_utf8(self.shards.replies()).unwrap();
        (replies.replace("\r\n", " "), repeated.into_iter().map(describe).collect())
    }
}

fn upstream() -> Upstream {
    let progress = replication::Progress {
        role: Role::Replica,
        epoch: 1,
        is_in_sync: true,
        offset: None,
        lag: 0,
        resync_percent: None,
        backlog_bytes: 0,
        backlog_limit: 0,
        clock_skew_ms: None,
        counters: Counters::default(),
        moving: None,
    };

    Upstream {
        me: 1,
        serving: None,
        primary: Arc::default(),
        stripes: StripeSet::ALL,
        acknowledge: Acknowledge::Replicas,
        progress,
    }
}

fn record_change(gate: &ReadGate, key: &[u8], position: u64) {
    let record = Record::Removed { db: DbId(0), slot: slot_of(key), key };
    gate.record_change(&record, Position(position));
}

const READS: [&str; 5] = ["GET b", "MGET c d", "GET a", "EXISTS b c d", "GET c"];

#[test]
fn a_replica_serves_keys_that_have_not_changed_since_the_departure() {
    let mut replica = Replica::new();
    record_change(&replica.gate, b"a", 1);
    replica.gate.publish_recorded();

    let (replies, repeated) = replica.read(&READS, |gate| record_change(gate, b"other", 2));

    assert_eq!(replies, "$1 2 *2 $1 3 $1 4 $1 1 :3 $1 3 ");
    assert!(repeated.is_empty(), "{repeated:?}");
}

#[test]
fn reads_are_repeated_from_the_first_key_that_has_changed_since_the_departure() {
    let (replies, repeated) = Replica::new().read(&READS, |gate| record_change(gate, b"a", 1));
    assert_eq!(replies, "$1 2 *2 $1 3 $1 4 ");
    assert_eq!(repeated, ["!GET a", "EXISTS b c d", "GET c"]);

    let (replies, repeated) = Replica::new().read(&READS, |gate| record_change(gate, b"d", 1));
    assert_eq!(replies, "$1 2 ");
    assert_eq!(repeated, ["!MGET c d", "GET a", "!EXISTS b c d", "GET c"]);
}

#[test]
fn a_partly_recorded_batch_is_not_read() {
    let mut replica = Replica::new();
    record_change(&replica.gate, b"a", 1);

    let (_, repeated) = replica.read(&["MGET b a"], |_| {});
    assert_eq!(repeated, ["!MGET b a"]);
}

#[test]
fn a_change_that_the_home_has_not_applied_is_not_read() {
    let mut replica = Replica::new();
    record_change(&replica.gate, b"a", 2);
    replica.gate.publish_recorded();

    let (replies, repeated) = replica.read(&["GET b", "GET a"], |_| {});
    assert_eq!(replies, "$1 2 ");
    assert_eq!(repeated, ["!GET a"]);
}

#[test]
fn no_read_of_a_group_is_served_without_a_lease() {
    let revoke = |gate: &ReadGate| gate.set_lease(LEASE, GateLease::default());

    let (replies, repeated) = Replica::new().read(&["GET a", "MGET b c"], revoke);
    assert_eq!(replies, "");
    assert_eq!(repeated, ["!GET a", "!MGET b c"]);
}
