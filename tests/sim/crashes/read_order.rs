//! Compares reads of several shards with the order of the journal, which replicas show to their readers.
//!
//! A crash rarely falls between two writes that a read has seen in the other order. So this test
//! finds each value in the journal's file, and demands that every MGET shows the state at one offset.
//! Its seeds make writes overtake reads. They do not reach the opposite order that this could cause.

use std::path::Path;

use dataplane::storage::directory::{Identity, JOURNAL};
use dataplane::storage::disk::{Aligned, Disk, DiskFile};
use dataplane::storage::sim::SimDisk;
use driver::sim::{FaultRates, Rng};
use shards::time::Nanos;
use store::journal::NodeId;
use store::persistence::Durability;

use super::commands::Commands;
use super::disk::CrashingDisk;
use super::history::{MAX_OPERATIONS, Operation};
use super::model::{Command, Digest, Key, Reply, State};
use super::plan::{Crash, KeyShards, Plan};
use super::process::{Process, Shared};
use crate::trace::Trace;

const SEEDS: u64 = 30;
/// More than the journal of one seed takes.
const JOURNAL_BYTES: usize = 1 << 20;

/// A SET, with the offset of its value in the journal.
struct Write {
    key: Key,
    value: Digest,
    offset: usize,
}

#[test]
#[ignore = "ci: slow"]
fn reads_agree_with_the_journal_on_a_node_with_replicas() {
    let (misordered, repeated): (Vec<_>, Vec<_>) = (0..SEEDS).map(run).unzip();
    assert!(misordered.iter().all(|count| *count == 0), "for each seed: {misordered:?}");
    assert!(repeated.iter().sum::<u64>() >= 10, "too few reads were overtaken: {repeated:?}");
}

/// Returns the number of reads that fit no offset, and the number of groups that have run again.
fn run(seed: u64) -> (usize, u64) {
    let (mut rng, disk) = (Rng::new(seed), SimDisk::new(seed));
    let drawn = Plan::draw(&mut rng);
    let plan = Plan {
        shards: 2,
        key_shards: KeyShards::Fixed(2),
        durability: Durability::Everysec,
        orders_reads: true,
        rates: FaultRates { cut_reads: 0, cut_sends: 0, late_reads: 50, ..drawn.rates },
        depths: vec![1; 12],
        operations: MAX_OPERATIONS,
        crash: Crash::WhenIdle(Nanos(2 * Nanos::SECOND.0)),
        snapshot_interval: u32::MAX as usize,
        preempting_turns: 4,
        ..drawn
    };
    let identity = Identity { node: NodeId(1), seed };
    let started = Process::start(plan, CrashingDisk::new(disk.clone()), (identity, 0), &mut rng);
    let (mut process, trace) = (started.unwrap(), &mut Trace::new(false));
    let mut shared = Shared { commands: Commands::sets_and_reads(&mut rng), rng, trace };
    let operations = process.run_to_crash(State::default(), &mut shared).unwrap().operations;
    let writes = find_writes(&operations, &disk);
    let reads = operations.iter().filter_map(|it| match &it.outcome.as_ref()?.reply {
        Reply::Array(values) => Some(values),
        _ => None,
    });
    (
        reads.filter(|values| !fits_an_offset(values, &writes)).count(),
        process.node.repeated_entries(),
    )
}

fn find_writes(operations: &[Operation], disk: &SimDisk) -> Vec<Write> {
    let (dir, mut journal) = (Path::new("/data").join(JOURNAL), Aligned::new(JOURNAL_BYTES));
    let first_segment = disk.list(&dir).unwrap().into_iter().min().unwrap();
    disk.open(&dir.join(first_segment)).unwrap().read_all_at(&mut journal, 0).unwrap();
    let find = |operation: &Operation| {
        let Command::Set(key, text) = &operation.command else { return None };
        let offset = journal.windows(text.bytes.len()).position(|bytes| *bytes == *text.bytes);
        Some(Write { key: *key, value: Digest::of(&text.bytes), offset: offset.unwrap() })
    };
    operations.iter().filter_map(find).collect()
}

/// Whether `values` are the strings after the last write that they show.
fn fits_an_offset(values: &[Reply], writes: &[Write]) -> bool {
    let is_seen = |write: &&Write| values[write.key] == Reply::Value(Some(write.value));
    let end = writes.iter().filter(is_seen).map(|write| write.offset).max();
    values.iter().enumerate().all(|(key, value)| {
        let earlier = writes.iter().filter(|it| it.key == key && Some(it.offset) <= end);
        *value == Reply::Value(earlier.max_by_key(|it| it.offset).map(|it| it.value))
    })
}
