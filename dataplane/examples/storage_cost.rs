//! Measures storage without a network: group commits per second, and restart time.
//!
//! `cargo run --release -p dataplane --example storage_cost -- DIR [MILLIONS [SHARDS]]`. DIR must
//! be on the disk to measure. The defaults are 4 million keys and 2 shards.

#![forbid(unsafe_code)]

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{DataDirectory, SNAPSHOTS};
use dataplane::storage::disk::RealDisk;
use dataplane::storage::log_thread::start;
use dataplane::storage::port::{JournalPort, Wake};
use dataplane::storage::rebuild::{StoreSetup, open_journal, rebuild};
use dataplane::storage::recover::{OnDamage, Recovered};
use dataplane::storage::ring::Ring;
use dataplane::storage::snapshot_file::SnapshotWriter;
use shards::ids::{DbId, ShardId};
use shards::journal::{Position, Record, Recorder};
use shards::partition::Partition;
use shards::slot::slot_of;
use shards::snapshot::{Chunk, Walk};
use shards::store::Store;
use shards::time::{Nanos, Now};

const NOW: Now = Now { mono: Nanos(1_000_000_000), wall_us: 1_700_000_000_000_000 };
const VALUE: [u8; 64] = [b'v'; 64];
/// Length of each commit measurement.
const MEASURED: Duration = Duration::from_secs(2);

fn name(n: u64) -> [u8; 16] {
    let mut name = *b"key:000000000000";
    let text = n.to_string();
    name[16 - text.len()..].copy_from_slice(text.as_bytes());
    name
}

fn record(recorder: &mut Recorder, n: u64) {
    let key = &name(n)[..];
    let (db, slot, value) = (DbId(0), slot_of(key), &VALUE[..]);
    recorder.record(&Record::Set { db, slot, key, value, expires: None, modified: false });
}

/// Repeatedly writes `each` keys and waits until they are durable. Returns the number of commits in
/// [`MEASURED`].
fn commits(port: &mut JournalPort, shard: u16, each: u64) -> u64 {
    let (mut recorder, start, mut turns) = (Recorder::new(ShardId(shard)), Instant::now(), 0);
    while start.elapsed() < MEASURED {
        (0..each).for_each(|n| record(&mut recorder, n));
        while port.end_turn(&mut recorder, Nanos(0), true).is_some() {
            std::thread::yield_now();
        }
        let end = port.end();
        while port.may_sleep_until(end) {
            std::thread::park();
        }
        port.awake();
        turns += 1;
    }
    turns
}

fn open(
    path: &Path,
    found: &Recovered,
    directory: &DataDirectory,
) -> dataplane::storage::journal::Journal<RealDisk> {
    open_journal(RealDisk, path, directory.identity(), found, 7, NOW.unix_ms()).expect("room")
}

fn measure_commits(directory: &DataDirectory, found: &Recovered, shards: usize, each: u64) {
    let journal = open(directory.path(), found, directory);
    let threads: Vec<Arc<OnceLock<Thread>>> = (0..shards).map(|_| Arc::default()).collect();
    let wakes = threads.iter().cloned();
    let wakes = wakes
        .map(|thread| Box::new(move || thread.get().into_iter().for_each(Thread::unpark)) as Wake);
    let (ports, handle, log) = start(RealDisk, journal, wakes.collect()).expect("a thread");
    handle.set_always(true);
    let shards = ports.into_iter().zip(threads).zip(0..).map(|((mut port, thread), shard)| {
        std::thread::spawn(move || {
            thread.set(std::thread::current()).expect("once");
            commits(&mut port, shard, each)
        })
    });
    let shards: Vec<_> = shards.collect();
    let count = shards.len();
    let turns: u64 = shards.into_iter().map(|shard| shard.join().expect("a shard")).sum();
    handle.close();
    log.join().expect("the log thread");
    let a_second = turns as f64 / MEASURED.as_secs_f64();
    println!(
        "{count} shards, {each:>3} writes a turn, each turn waits for the disk: {a_second:>7.0} turns/s, {:>8.0} writes/s",
        a_second * each as f64
    );
}

fn load<T: Send>(
    bulk: &Bulk<RealDisk>,
    directory: &DataDirectory,
    shards: u16,
    finish: impl Fn(ShardId, Store) -> T + Sync,
) -> (Recovered, Vec<T>, f64) {
    let partition = Partition::new(shards).expect("1 to 1024 shards");
    let setup = StoreSetup { partition, databases: 16, now: NOW };
    let start = Instant::now();
    let mut took = 0.0;
    let (identity, refuse) = (directory.identity(), OnDamage::Refuse);
    let mut progress = |_| took = start.elapsed().as_secs_f64();
    let loaded = rebuild(bulk, directory.path(), identity, refuse, setup, &mut progress, finish);
    let (found, finished) = loaded.expect("a sound directory");
    (found, finished, start.elapsed().as_secs_f64().max(took))
}

/// Writes a snapshot of `store`, and prints how long each incremental step of it occupied the
/// shard.
fn snapshot(bulk: &Bulk<RealDisk>, directory: &DataDirectory, store: &Store, at: Position) {
    let (dir, node) = (directory.path().join(SNAPSHOTS), directory.identity().node);
    let mut file = SnapshotWriter::new(bulk, &dir, 1, node, 7, NOW.unix_ms()).expect("a file");
    let mut recorder = Recorder::new(ShardId(0));
    let mut walk = Walk::new(Partition::SINGLE.slots(ShardId(0)));
    let (mut chunk, mut returned, mut steps) = (Chunk::default(), Vec::new(), Vec::new());
    let start = Instant::now();
    while !walk.is_done() {
        let step = Instant::now();
        walk.step(store, &mut recorder, at, &mut chunk).expect("no operation");
        steps.push(step.elapsed().as_secs_f64() * 1e6);
        file.add(&mut chunk, &mut returned).expect("room");
        returned.drain(..).for_each(|id| recorder.take_back(id));
    }
    let finished = file.finish(at).expect("room");
    steps.sort_unstable_by(f64::total_cmp);
    println!(
        "snapshot of {} keys: {:.2} s; a step of the shard: p50 {:.0} us, p99 {:.0}, longest {:.0}",
        finished.entries,
        start.elapsed().as_secs_f64(),
        steps[steps.len() / 2],
        steps[steps.len() * 99 / 100],
        steps[steps.len() - 1],
    );
    finished.publish(at).expect("the disk");
}

fn main() {
    let mut args = std::env::args().skip(1);
    let path = args.next().expect("a folder on the disk to be measured");
    let millions: u64 = args.next().map_or(4, |n| n.parse().expect("a number of millions"));
    let shards: u16 = args.next().map_or(2, |n| n.parse().expect("a number of shards"));
    let path = Path::new(&path).join(format!("storage-cost-{}", std::process::id()));
    let mut seed = 0;
    let random = || {
        seed += 1;
        seed
    };
    let directory =
        DataDirectory::open(&path, "a measurement", NOW.unix_ms(), random).expect("a new folder");
    let plain = Bulk::plain(RealDisk);
    for (count, each) in [(1, 1), (1, 64), (2, 64), (8, 8)] {
        let (found, ..) = load(&plain, &directory, 1, |_, _| ());
        measure_commits(&directory, &found, count, each);
    }

    let (found, ..) = load(&plain, &directory, 1, |_, _| ());
    let mut journal = open(&path, &found, &directory);
    let (mut recorder, mut at) = (Recorder::new(ShardId(0)), found.end.position);
    let start = Instant::now();
    for n in 0..millions * 1_000_000 {
        record(&mut recorder, n);
        if n % 100 == 99 {
            recorder.end_batch(at);
            at = at.next();
            let batches = recorder.take(Box::default());
            while journal.append(&batches, 0, NOW.unix_ms()).is_err() {
                let next = journal.segments().wanted().expect("the disk is sound");
                let spare = dataplane::storage::segments::prepare(&RealDisk, &next).expect("room");
                journal.segments().supply(spare);
            }
        }
    }
    journal.close(NOW.unix_ms()).expect("the disk");
    println!("writing {millions} M keys to the journal: {:.2} s", start.elapsed().as_secs_f64());

    let ring = Ring::start();
    let bulk = match &ring {
        Ok((ring, _)) => Bulk::through(RealDisk, ring.clone()),
        Err(error) => {
            println!("no executor for bulk I/O: {error}");
            plain.clone()
        }
    };
    for (bulk, by) in [(&plain, "plain thread"), (&bulk, "glommio")] {
        let (found, _, took) = load(bulk, &directory, shards, |_, store| std::mem::forget(store));
        println!("restart from the journal, {by}: {took:.2} s, {} MB", found.bytes >> 20);
    }
    load(&plain, &directory, 1, |_, store| {
        snapshot(&bulk, &directory, &store, at.previous());
        std::mem::forget(store);
    });
    journal.segments().remove_until(at.previous());
    for (bulk, by) in [(&plain, "plain thread"), (&bulk, "glommio")] {
        let (found, _, took) = load(bulk, &directory, shards, |_, store| std::mem::forget(store));
        let (keys, read) = (found.snapshot_entries, found.bytes >> 20);
        println!("restart of {keys} keys from a snapshot, {by}: {took:.2} s, {read} MB");
    }
    std::fs::remove_dir_all(&path).expect("remove it");
}
