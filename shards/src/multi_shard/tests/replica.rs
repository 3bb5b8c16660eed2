//! Tests that the reads of a group on a replica show one position of the journal.

use std::sync::Arc;

use replication::{GateLease, ReadGate, Role, ShardReplica, Upstream};
use store::journal::{Position, Record};

use super::super::*;
use super::groups::{Shards, words};
use super::seat::NOW;
use crate::command::BUSY;
use crate::command::tests::replicated_writes::in_sync_progress;
use crate::effects::Slow;
use crate::replica_map::Acknowledge;
use crate::settings::Settings;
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
    /// Returns the result of [`Self::finish_operation`].
    fn read(&mut self, lines: &[&str], meanwhile: impl FnOnce(&ReadGate)) -> (String, Vec<String>) {
        assert_eq!(self.run(&[lines], meanwhile), Progress::Done);
        let result = self.finish_operation();
        self.shards.group.reset();
        result
    }

    fn run(&mut self, operations: &[&[&str]], meanwhile: impl FnOnce(&ReadGate)) -> Progress {
        self.shards.open(false);
        for lines in operations {
            let lines: Vec<_> = lines.iter().map(|line| (words(line), false)).collect();
            self.shards.add_operation(&lines);
        }

        let parts = self.shards.take_parts();
        meanwhile(&self.gate);
        self.shards.admit(parts, NOW.wall_us, false)
    }

    /// Returns the next operation's replies and repeated commands. One that runs alone begins with `!`.
    fn finish_operation(&mut self) -> (String, Vec<String>) {
        let describe = |read: RepeatedRead| {
            let words: Vec<_> = read.args.as_args().from(0).map(String::from_utf8_lossy).collect();
            format!("{}{}", if read.runs_alone { "!" } else { "" }, words.join(" "))
        };

        let repeated = self.shards.group.take_repeated_reads(&self.shards.seats[0].shard);
        let replies = String::from_utf8(self.shards.next_replies()).unwrap();
        (replies.replace("\r\n", " "), repeated.into_iter().map(describe).collect())
    }
}

fn upstream() -> Upstream {
    Upstream {
        me: 1,
        serving: None,
        primary: Arc::default(),
        stripes: StripeSet::ALL,
        acknowledge: Acknowledge::Replicas,
        progress: in_sync_progress(Role::Replica),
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
    assert_eq!(repeated, ["!GET a", "!EXISTS b c d", "GET c"]);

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

#[test]
fn only_the_operation_with_the_unserved_read_is_repeated() {
    let mut replica = Replica::new();
    let second = ["GET d", "MGET b c", "GET a", "EXISTS c d", "STRLEN d", "MGET d b"];
    let operations: [&[&str]; 3] = [&["MGET c d", "GET b"], &second, &["EXISTS d b", "GET d"]];
    assert_eq!(replica.run(&operations, |gate| record_change(gate, b"a", 1)), Progress::Done);

    assert_eq!(replica.finish_operation(), ("*2 $1 3 $1 4 $1 2 ".into(), vec![]));

    let (replies, repeated) = replica.finish_operation();
    assert_eq!(replies, "$1 4 *2 $1 2 $1 3 ");
    assert_eq!(repeated, ["!GET a", "EXISTS c d", "!STRLEN d", "MGET d b"]);

    assert_eq!(replica.finish_operation(), (":2 $1 4 ".into(), vec![]));
}

#[test]
fn a_read_of_a_refused_part_is_repeated_with_its_own_arguments() {
    let mut replica = Replica::new();
    replica.shards.suspend_script();
    let operations: [&[&str]; 2] = [&["GET a"], &["GET b", "GET c", "STRLEN d"]];
    assert_eq!(replica.run(&operations, |gate| record_change(gate, b"b", 1)), Progress::Waits);
    assert_eq!(replica.shards.refuse(), Some(Progress::Done));

    assert_eq!(replica.finish_operation(), (format!("-{BUSY} "), vec![]));

    let (replies, repeated) = replica.finish_operation();
    assert_eq!(replies, "");
    assert_eq!(repeated, ["!GET b", "!GET c", "STRLEN d"]);
}

#[test]
fn a_repeated_read_is_not_logged() {
    let mut replica = Replica::new();
    for seat in &mut replica.shards.seats {
        let settings = Settings { slowlog_slower_than: 0, ..seat.shard.settings.clone() };
        seat.shard.set_settings(settings);
    }
    let lines = ["GET d", "EXISTS b d", "GET a", "STRLEN d", "MGET c d", "STRLEN b"];

    replica.read(&lines, |gate| record_change(gate, b"a", 1));

    let seats = &replica.shards.seats;
    let forwarded = seats.iter().flat_map(|seat| &seat.shard.effects.slow).filter_map(|entry| {
        if let Slow::Command(command) = entry { Some(&**command) } else { None }
    });
    let logged = seats[0].shard.slow_commands().chain(forwarded);
    let names: Vec<_> = logged.filter_map(|command| command.args.iter().next()).collect();
    assert_eq!(names, [&b"EXISTS"[..], b"GET"]);
}

#[test]
fn repetitions_stay_few_if_each_group_has_an_unserved_read() {
    const LEN: usize = 64;
    let mut replica = Replica::new();
    let mut groups = vec![LEN];
    let mut grouped_reads = 0;

    while let Some(len) = groups.pop() {
        let mut lines = vec!["GET b"; len];
        lines[0] = "GET a";
        let (_, repeated) = replica.read(&lines, |gate| record_change(gate, b"a", 1));
        assert_eq!(repeated.len(), len);

        grouped_reads += len;
        let between_lone_reads = repeated.split(|line| line.starts_with('!'));
        groups.extend(between_lone_reads.map(<[String]>::len).filter(|len| *len > 0));
    }

    assert!(grouped_reads <= LEN * LEN.ilog2() as usize, "{grouped_reads}");
}
