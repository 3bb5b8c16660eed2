//! Tests of the journal writer thread with several shards, of disk failures, and of salvaging a
//! damaged directory.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use base::ids::ShardId;
use base::slot::slot_of;
use base::time::{Nanos, UnixMs};
use storage::bulk::Bulk;
use storage::directory::{DataDirectory, Identity};
use storage::disk::{Disk, RealDisk};
use storage::log_thread::{JournalHandle, start};
use storage::port::{JournalPort, JournalState, Wake};
use storage::read_only::ReadOnlyDisk;
use storage::rebuild::{open_journal, rebuild, write_snapshot};
use storage::recover::{OnDamage, Recovered};
use storage::ring::Ring;
use storage::segments::{FIRST_SEGMENT_BYTES, LogEnd};
use storage::sim::{Faults, SimDisk};
use store::Store;
use store::journal::{BLOCK_BYTES, NodeId, Position, Record, Recorder};

use super::{Content, DB, NOW, content, dir, setup};

fn open(path: &Path) -> DataDirectory {
    let mut number = 0;
    let random = || {
        number += 1;
        number
    };
    DataDirectory::open(path, "127.0.0.1:1", UnixMs(1), random).expect("the directory")
}

fn load<D: Disk + Sync>(
    bulk: &Bulk<D>,
    root: &Path,
    identity: Identity,
    shards: u16,
) -> (Recovered, Content) {
    let (refuse, load) = (OnDamage::Refuse, |_, store: Store| content(&store));
    let loaded = rebuild(bulk, root, identity, refuse, setup(shards), &mut |_| (), load);
    let (recovered, stores) = loaded.expect("a sound directory");
    (recovered, stores.into_iter().flatten().collect())
}

/// Writes `count` keys from one shard. With `wait`, waits until each is durable.
fn write(mut port: JournalPort, shard: u16, count: u64, wait: bool) {
    let mut recorder = Recorder::new(ShardId(shard));
    let start = Instant::now();
    let now = || Nanos(start.elapsed().as_nanos() as u64);
    for n in 0..count {
        let key = format!("{shard}:{n}").into_bytes();
        let (slot, value) = (slot_of(&key), n.to_le_bytes());
        let set =
            Record::Set { db: DB, slot, key: &key, value: &value, expires: None, modified: false };
        recorder.record(&set);
        let mut again = port.end_turn(&mut recorder, now(), wait);
        let end = port.end();
        while wait && (again.is_some() || port.written() < end) {
            again = port.end_turn(&mut recorder, now(), wait);
            if port.may_sleep_until(end) {
                std::thread::park_timeout(Duration::from_secs(20));
            }
            port.awake();
        }
    }
    while port.end_turn(&mut recorder, now(), true).is_some() {
        std::thread::yield_now();
    }
}

fn run(directory: &DataDirectory, recovered: &Recovered, always: bool, count: u64) -> Position {
    let journal =
        open_journal(RealDisk, directory.path(), directory.identity(), recovered, 9, NOW.unix_ms());
    // The threads start after the ports exist, so each waker looks up its thread lazily.
    let threads: Vec<_> =
        (0..3).map(|_| Arc::new(OnceLock::<std::thread::Thread>::new())).collect();
    let wakes = threads.iter().cloned().map(|thread| {
        Box::new(move || thread.get().into_iter().for_each(std::thread::Thread::unpark)) as Wake
    });
    let (ports, handle, log) =
        start(RealDisk, journal.expect("room"), wakes.collect()).expect("a thread");
    handle.set_always(always);
    let shards: Vec<_> = ports
        .into_iter()
        .zip(threads)
        .zip(0..)
        .map(|((port, thread), shard)| {
            std::thread::spawn(move || {
                thread.set(std::thread::current()).expect("once");
                write(port, shard, count, always);
            })
        })
        .collect();
    shards.into_iter().for_each(|shard| shard.join().expect("a shard"));
    let end = handle.end();
    assert_eq!(handle.sync(), Ok(end));
    handle.close();
    log.join().expect("the log thread");
    end
}

#[test]
#[ignore = "ci: slow"]
fn writes_of_all_shards_survive_restarts() {
    let path = dir("threads");
    let directory = open(&path);
    let (identity, plain) = (directory.identity(), Bulk::plain(RealDisk));
    let (empty, nothing) = load(&plain, &path, identity, 1);
    assert_eq!((empty.end, nothing.len()), (LogEnd::START, 0));
    let end = run(&directory, &empty, true, 200);
    assert_eq!(end, Position(600), "each write waited for its own turn");

    let (found, keys) = load(&plain, &path, identity, 2);
    assert_eq!((found.end.position, keys.len(), found.torn), (Position(601), 600, false));
    run(&directory, &found, false, 20_000);

    // Loading through the io_uring executor gives the same result as plain reads.
    let by_ring = driver::test_support::has_uring().then(|| {
        let (ring, thread) = Ring::start().expect("io_uring");
        let (_, keys) = load(&Bulk::through(RealDisk, ring), &path, identity, 3);
        thread.join().expect("the executor");
        keys
    });
    let (again, by_thread) = load(&plain, &path, identity, 1);
    assert_eq!(by_thread.len(), 60_000);
    assert!(by_ring.is_none_or(|keys| keys == by_thread) && !again.torn);
    std::fs::remove_dir_all(&path).expect("remove it");
}

#[test]
fn salvage_recovers_the_intact_keys() {
    let (path, new) = (dir("damaged"), dir("saved"));
    let directory = open(&path);
    let plain = Bulk::plain(RealDisk);
    let (empty, _) = load(&plain, &path, directory.identity(), 1);
    run(&directory, &empty, true, 100);
    let segment = path.join("journal/0000000001");
    let mut bytes = std::fs::read(&segment).expect("the segment");
    bytes[5 * 4096 + 60] ^= 1;
    std::fs::write(&segment, bytes).expect("damage it");

    let to = open(&new);
    let source = Bulk::plain(ReadOnlyDisk::default());
    let skip = OnDamage::Skip { has_seed: true };
    let write = |_, store: Store| {
        write_snapshot(&Bulk::plain(RealDisk), &to, &store, NOW.unix_ms()).expect("write")
    };
    let (found, saved) =
        rebuild(&source, &path, directory.identity(), skip, setup(1), &mut |_| (), write)
            .expect("something is left");

    assert!((280..300).contains(&saved[0]), "{saved:?} of 300 keys");
    assert!(found.damage[0].contains("damaged at byte 20480"), "{:?}", found.damage);
    let (_, keys) = load(&plain, &new, to.identity(), 2);
    assert_eq!(keys.len() as u64, saved[0]);
    std::fs::remove_dir_all(&path).expect("remove it");
    std::fs::remove_dir_all(&new).expect("remove it");
}

/// Starts a one-shard journal on a simulated disk.
fn simulated(disk: &SimDisk) -> (JournalPort, JournalHandle<SimDisk>, std::thread::JoinHandle<()>) {
    simulated_with(disk, Box::new(|| ()))
}

/// Starts a one-shard journal on a simulated disk, with a custom waker for the shard.
fn simulated_with(
    disk: &SimDisk,
    wake: Wake,
) -> (JournalPort, JournalHandle<SimDisk>, std::thread::JoinHandle<()>) {
    let identity = Identity { node: NodeId(1), seed: 2 };
    let root = Path::new("/data");
    let (empty, _) = load(&Bulk::plain(disk.clone()), root, identity, 1);
    let journal = open_journal(disk.clone(), root, identity, &empty, 3, NOW.unix_ms());
    let (mut ports, handle, thread) =
        start(disk.clone(), journal.expect("room"), vec![wake]).expect("a thread");
    handle.set_always(true);
    (ports.remove(0), handle, thread)
}

fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < Duration::from_secs(60), "{what} never came");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn put(port: &mut JournalPort, recorder: &mut Recorder, len: usize) {
    let (key, value) = (&b"key"[..], vec![1; len]);
    let slot = slot_of(key);
    recorder.record(&Record::Set {
        db: DB,
        slot,
        key,
        value: &value,
        expires: None,
        modified: false,
    });
    while port.end_turn(recorder, Nanos(0), true).is_some() {
        std::thread::yield_now();
    }
}

#[test]
fn spare_buffers_are_freed_after_a_burst() {
    let disk = SimDisk::new(1);
    let (mut port, handle, thread) = simulated(&disk);
    let mut recorder = Recorder::new(ShardId(0));
    put(&mut port, &mut recorder, 10);
    assert_eq!(port.spares_expire(), None);
    put(&mut port, &mut recorder, 600 << 10);
    let at = port.spares_expire().expect("a burst");
    handle.sync().expect("all is well");
    put(&mut port, &mut recorder, 100_000);
    handle.sync().expect("all is well");
    assert_eq!(port.free_spare_buffers(Some(&mut recorder), Nanos(at.0 - 1)), 0);
    assert!(port.free_spare_buffers(None, at) >= 100_000);
    assert_eq!(port.spares_expire(), None);
    handle.close();
    thread.join().expect("the log thread");
}

#[test]
fn a_failed_sync_stops_the_journal_permanently() {
    let disk = SimDisk::new(1);
    let (mut port, handle, thread) = simulated(&disk);
    let mut recorder = Recorder::new(ShardId(0));
    put(&mut port, &mut recorder, 10);
    wait_for("the first write", || port.written() == Position(1));
    // Wait for the spare segment, so that its syncs do not consume the injected fault.
    wait_for("the spare segment", || {
        disk.list(Path::new("/data/journal")).is_ok_and(|l| l.len() == 2) && disk.is_synced()
    });
    handle.sync().expect("all is well");
    disk.set_faults(Faults { failing_sync: Some(0), ..Faults::default() });
    put(&mut port, &mut recorder, 10);
    wait_for("the failure", || port.state() == JournalState::Failed);
    put(&mut port, &mut recorder, 10);
    assert_eq!(handle.sync(), Err(JournalState::Failed));
    assert_eq!(port.written(), Position(1), "nothing more is said to be safe");
    handle.close();
    thread.join().expect("the log thread");
}

#[test]
fn a_failed_journal_stays_failed_when_its_next_segment_fails_too() {
    let disk = SimDisk::new(1);
    let (mut port, handle, thread) = simulated(&disk);
    let mut recorder = Recorder::new(ShardId(0));
    wait_for("the spare segment", || {
        disk.list(Path::new("/data/journal")).is_ok_and(|l| l.len() == 2) && disk.is_synced()
    });
    disk.set_faults(Faults { stalled: true, ..Faults::default() });
    // The journal moves on to its spare segment, and waits for the creation of another one.
    for batch in 1..=30 {
        put(&mut port, &mut recorder, 100_000);
        wait_for("the write", || port.written() == Position(batch));
    }
    disk.set_faults(Faults { failing_sync: Some(0), ..disk.faults() });
    put(&mut port, &mut recorder, 10);
    wait_for("the failure", || port.state() == JournalState::Failed);
    disk.set_faults(Faults { capacity: Some(0), ..Faults::default() });
    for _ in 0..100 {
        std::thread::sleep(Duration::from_millis(1));
        assert_eq!(handle.sync(), Err(JournalState::Failed));
    }
    handle.close();
    thread.join().expect("the log thread");
}

#[test]
fn a_full_disk_takes_writes_again_when_there_is_room() {
    let disk = SimDisk::new(2);
    let (mut port, handle, thread) = simulated(&disk);
    let mut recorder = Recorder::new(ShardId(0));
    disk.set_faults(Faults { capacity: Some(7 << 20), ..Faults::default() });
    let mut written = 0;
    // 7 MiB hold about 70 batches. The rest queue up until creating the next segment has failed.
    while port.state() == JournalState::Open && written < 100 {
        put(&mut port, &mut recorder, 100_000);
        written += 1;
    }
    wait_for("the full disk", || port.state() == JournalState::Full);
    disk.set_faults(Faults::default());
    wait_for("room", || port.state() == JournalState::Open);
    assert_eq!(handle.sync(), Ok(Position(written)), "nothing was given up");
    handle.close();
    thread.join().expect("the log thread");
}

#[test]
fn a_segment_that_cannot_be_created_is_no_full_disk() {
    let disk = SimDisk::new(2);
    let (mut port, handle, thread) = simulated(&disk);
    let mut recorder = Recorder::new(ShardId(0));
    let denied = rustix::io::Errno::ACCESS.raw_os_error();
    disk.set_faults(Faults { failing_create: Some(denied), ..Faults::default() });

    let mut written = 0;
    while port.state() == JournalState::Open && written < 100 {
        put(&mut port, &mut recorder, 100_000);
        written += 1;
    }
    wait_for("the refusal", || port.state() != JournalState::Open);
    assert_eq!(port.state(), JournalState::Blocked);

    disk.set_faults(Faults::default());
    wait_for("the segment", || port.state() == JournalState::Open);
    assert_eq!(handle.sync(), Ok(Position(written)), "nothing was given up");
    handle.close();
    thread.join().expect("the log thread");
}

/// If the next journal segment is not yet preallocated, the journal writer thread sleeps until it
/// exists, and does not exit before it has written the last batches.
#[test]
fn the_next_segment_is_waited_for() {
    const FRAME_BYTES: u64 = 25 * BLOCK_BYTES as u64;
    let (disk, place) = (SimDisk::new(3), Arc::new(OnceLock::new()));
    let own = place.clone();
    let wake = move || {
        // The waker runs on the log thread, which is the only way to find that thread in /proc.
        own.get_or_init(|| std::fs::read_link("/proc/thread-self").expect("its place"));
    };
    let (mut port, handle, thread) = simulated_with(&disk, Box::new(wake));
    let mut recorder = Recorder::new(ShardId(0));
    assert!(port.may_sleep_until(Position(1)));
    put(&mut port, &mut recorder, 10);
    wait_for("the log thread", || place.get().is_some());
    wait_for("the spare segment", || {
        disk.list(Path::new("/data/journal")).is_ok_and(|l| l.len() == 2)
    });
    disk.set_faults(Faults { stalled: true, ..Faults::default() });
    let fit = |segment: u64| (segment - 2 * BLOCK_BYTES as u64) / FRAME_BYTES;
    for _ in 0..fit(FIRST_SEGMENT_BYTES) + fit(2 * FIRST_SEGMENT_BYTES) {
        put(&mut port, &mut recorder, 100_000);
        wait_for("a write", || port.written() == port.end());
    }
    put(&mut port, &mut recorder, 100_000);

    let times = Path::new("/proc").join(place.get().expect("set above")).join("schedstat");
    let used_ns = || {
        let times = std::fs::read_to_string(&times).expect("the thread runs");
        times.split(' ').next().and_then(|used| used.parse::<u64>().ok()).expect("a number")
    };
    let is_idle = || {
        let before = used_ns();
        std::thread::sleep(Duration::from_millis(200));
        used_ns() - before < 5_000_000
    };
    wait_for("rest", is_idle);
    handle.close();
    wait_for("rest", is_idle);
    assert!(port.written() < port.end(), "it has no room yet");
    disk.set_faults(Faults::default());
    thread.join().expect("the log thread");
    assert_eq!(port.written(), port.end());
}

/// Writes 100 kB at a time until `is_done`, each time waiting for the write to the file.
fn put_until(
    (port, handle): (&mut JournalPort, &JournalHandle<SimDisk>),
    is_done: impl Fn(&JournalPort) -> bool,
) {
    let mut recorder = Recorder::new(ShardId(0));
    while !is_done(port) {
        let before = handle.written_bytes();
        put(port, &mut recorder, 100_000);
        wait_for("a write", || handle.written_bytes() > before);
    }
}

#[test]
fn writes_reach_the_file_while_a_sync_hangs() {
    let disk = SimDisk::new(4);
    let (mut port, handle, thread) = simulated(&disk);
    handle.set_always(false);
    wait_for("the spare segment", || {
        disk.list(Path::new("/data/journal")).is_ok_and(|l| l.len() == 2) && disk.is_synced()
    });
    disk.set_faults(Faults { stalled_syncs: true, ..Faults::default() });
    // More than both segments hold.
    put_until((&mut port, &handle), |port| port.end() == Position(80));
    assert_eq!(port.written(), Position(0), "only a completed sync counts");
    wait_for("the stall", || handle.delay().is_stalled());
    assert!(handle.delay().unwritten == Nanos(0) && !handle.holds_writes());

    // What a restart would find after a crash of the process.
    let (identity, root) = (Identity { node: NodeId(1), seed: 2 }, Path::new("/data"));
    let (bulk, skip) = (Bulk::plain(disk.clone()), OnDamage::Skip { has_seed: true });
    let (found, _) =
        rebuild(&bulk, root, identity, skip, setup(1), &mut |_| (), |_, _| ()).unwrap();
    assert_eq!((found.end.position, found.damage.len()), (Position(81), 0));

    disk.set_faults(Faults::default());
    assert_eq!(handle.sync(), Ok(Position(80)));
    handle.close();
    thread.join().expect("the log thread");
    disk.power_cut();
    assert_eq!(load(&bulk, root, identity, 1).0.end.position, Position(81));
}

#[test]
fn eager_syncs_do_not_stop_the_writes() {
    let disk = SimDisk::new(7);
    let (mut port, handle, thread) = simulated(&disk);
    handle.set_always(false);
    port.set_eager(true);
    disk.set_faults(Faults { stalled_syncs: true, ..Faults::default() });
    put_until((&mut port, &handle), |port| port.end() == Position(10));
    assert!(port.written() == Position(0) && !handle.holds_writes());
    disk.set_faults(Faults::default());
    wait_for("the sync", || port.written() == Position(10));
    handle.close();
    thread.join().expect("the log thread");
}

#[test]
#[ignore = "ci: slow"]
fn writers_wait_when_too_much_is_only_in_the_page_cache() {
    let disk = SimDisk::new(5);
    let (mut port, handle, thread) = simulated(&disk);
    handle.set_always(false);
    disk.set_faults(Faults { stalled_syncs: true, ..Faults::default() });
    put_until((&mut port, &handle), |port| port.is_behind(false) || port.end() == Position(700));
    assert!(handle.holds_writes() && port.end() > Position(600));
    disk.set_faults(Faults::default());
    wait_for("the sync", || !port.is_behind(true));
    handle.close();
    thread.join().expect("the log thread");
}

#[test]
fn a_full_disk_loses_nothing_that_went_through_the_page_cache() {
    let disk = SimDisk::new(6);
    let (mut port, handle, thread) = simulated(&disk);
    handle.set_always(false);
    let mut recorder = Recorder::new(ShardId(0));
    disk.set_faults(Faults { capacity: Some(6 << 20), ..Faults::default() });
    (0..100).for_each(|_| put(&mut port, &mut recorder, 100_000));
    wait_for("the full disk", || port.state() == JournalState::Full);
    wait_for("the sync of what has fitted", || port.written() >= Position(15));
    disk.set_faults(Faults::default());
    wait_for("room", || port.state() == JournalState::Open && port.written() == Position(100));
    handle.close();
    thread.join().expect("the log thread");
    disk.power_cut();
    let (identity, bulk) = (Identity { node: NodeId(1), seed: 2 }, Bulk::plain(disk));
    assert_eq!(load(&bulk, Path::new("/data"), identity, 1).0.end.position, Position(101));
}
