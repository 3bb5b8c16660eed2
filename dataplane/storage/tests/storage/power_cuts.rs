//! Seeded tests of the journal and snapshots on a failing disk. After each power cut, recovery must
//! find every durable batch, plus a prefix of whole later batches.
//!
//! `STORAGE_SEEDS=0..5000 cargo test -p storage --test storage seeds -- --include-ignored`.
//! `--nocapture` prints what has happened.

mod loading;
mod long_values;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::ids::ShardId;
use base::partition::Partition;
use storage::bulk::Bulk;
use storage::directory::{Identity, SNAPSHOTS};
use storage::disk::Disk;
use storage::journal::Journal;
use storage::rebuild::{open_journal, rebuild};
use storage::recover::{OnDamage, RecoverError, Recovered};
use storage::segments::{LogError, SyncJob, prepare};
use storage::sim::{Faults, SimDisk};
use storage::snapshot_file::SnapshotWriter;
use store::journal::{NodeId, Position, Record, Recorder};
use store::snapshot::{Chunk, Walk};
use store::stats::ShardStats;
use store::{Expiry, NewValue, Store, StoreConfig};

use super::{Content, DB, NOW, content, setup};

const IDENTITY: Identity = Identity { node: NodeId(5), seed: 6 };

fn root() -> PathBuf {
    PathBuf::from("/data")
}

/// Values by key. They are shared, so that a copy per batch is cheap.
type Model = BTreeMap<Vec<u8>, Arc<[u8]>>;

/// A one-shard node on a simulated disk, with the expected contents after each batch.
struct World {
    disk: SimDisk,
    random: u64,
    store: Store,
    recorder: Recorder,
    journal: Journal<SimDisk>,
    /// Whether the journal writes through the page cache, and syncs while it goes on writing.
    is_cached: bool,
    /// The sync that is running in the background.
    sync: Option<SyncJob<SimDisk>>,
    next_snapshot: u64,
    /// The expected keys and values after each journal batch, starting at position `first`.
    history: Vec<Model>,
    first: u64,
    seen: Seen,
}

/// Counts of the events in a run, used to check that every fault really occurred.
#[derive(Default, Debug)]
struct Seen {
    torn: u32,
    lost_batches: u64,
    snapshots: u32,
    failed: u32,
    full: u32,
    /// Changes of segments during a sync in the background.
    rollovers: u32,
}

fn empty_store() -> Store {
    let stats = Arc::new(ShardStats::default());
    Store::new(StoreConfig { databases: 16, seed: IDENTITY.seed, stats })
}

fn restart(disk: &SimDisk) -> Result<(Recovered, Content), RecoverError> {
    let bulk = Bulk::plain(disk.clone());
    let load = |_, store: Store| content(&store);
    let refuse = OnDamage::Refuse;
    let (recovered, mut stores) =
        rebuild(&bulk, &root(), IDENTITY, refuse, setup(1), &mut |_| (), load)?;
    Ok((recovered, stores.remove(0)))
}

impl World {
    fn new(seed: u64) -> Self {
        let disk = SimDisk::new(seed);
        let (found, before) = restart(&disk).expect("nothing is there");
        assert!(before.is_empty());
        let journal = open_journal(disk.clone(), &root(), IDENTITY, &found, seed, NOW.unix_ms());
        Self {
            disk,
            random: seed ^ 0x5eed,
            store: empty_store(),
            recorder: Recorder::new(ShardId(0)),
            journal: journal.expect("an empty disk"),
            is_cached: false,
            sync: None,
            next_snapshot: 1,
            history: vec![Model::new()],
            first: 0,
            seen: Seen::default(),
        }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        self.random % below
    }

    /// Changes some keys, and appends the changes to the journal as one batch.
    fn write(&mut self) -> Result<(), LogError> {
        let mut model = self.history.last().cloned().unwrap_or_default();
        for _ in 0..1 + self.draw(3) {
            let key = format!("key{}", self.draw(40)).into_bytes();
            let len = if self.draw(60) == 0 { 1_500_000 } else { self.draw(3_000) };
            let hashed = self.store.hasher().key(&key);
            if self.draw(5) == 0 {
                self.store.remove(DB, hashed, NOW);
                let slot = hashed.at.slot;
                self.recorder.record(&Record::Removed { db: DB, slot, key: &key });
                model.remove(&key);
                continue;
            }
            let value: Arc<[u8]> = vec![self.draw(256) as u8; len as usize].into();
            let new = NewValue::Bytes(&value);
            self.store.set(DB, hashed, new, Expiry::Never, NOW).expect("memory");
            self.recorder.record_entry(&self.store.stored_entry(DB, hashed).expect("it is there"));
            model.insert(key, value);
        }
        self.append(model)
    }

    /// Appends the recorded changes to the journal as one batch, whose result is `model`.
    fn append(&mut self, model: Model) -> Result<(), LogError> {
        let position = Position(self.first + self.history.len() as u64);
        self.recorder.end_batch(position);
        self.history.push(model);
        let mut batches = self.recorder.take(Box::default());
        let unsynced = self.journal.unsynced_bytes() + batches.bytes() as u64;
        // Like the log thread, prepare a segment whenever the journal needs one.
        let appended = loop {
            self.prepare();
            match self.journal.append(&batches, 0, NOW.unix_ms()) {
                Err(LogError::Full) if self.journal.segments().wanted().is_some() => {
                    if !self.prepare() {
                        break Err(LogError::Full);
                    }
                }
                outcome => break outcome,
            }
        };
        if appended.is_ok() {
            assert_eq!(self.journal.unsynced_bytes(), unsynced, "it counts as the shards do");
        }
        batches.clear(usize::MAX);
        batches.returned.drain(..).for_each(|id| self.recorder.take_back(id));
        appended
    }

    fn prepare(&mut self) -> bool {
        let Some(next) = self.journal.segments().wanted() else { return true };
        let created = prepare(&self.disk, &next);
        created.map(|spare| self.journal.segments().supply(spare)).is_ok()
    }

    /// Takes a snapshot while writes continue.
    fn snapshot(&mut self) -> Result<(), LogError> {
        let dir = root().join(SNAPSHOTS);
        let (number, salt) = (self.next_snapshot, self.draw(u64::MAX));
        let bulk = Bulk::plain(self.disk.clone());
        let node = IDENTITY.node;
        let file = SnapshotWriter::new(&bulk, &dir, number, node, salt, NOW.unix_ms());
        let Ok(mut file) = file else { return Ok(()) };
        self.next_snapshot += 1;
        let mut walk = Walk::new(Partition::SINGLE.slots(ShardId(0)));
        let (mut chunk, mut returned) = (Chunk::default(), Vec::new());
        while !walk.is_done() {
            let at = Position(self.first + self.history.len() as u64 - 1);
            walk.step(&self.store, &mut self.recorder, at, &mut chunk).expect("no operation");
            let added = file.add(&mut chunk, &mut returned);
            returned.drain(..).for_each(|id| self.recorder.take_back(id));
            if added.is_err() {
                return Ok(()); // the previous snapshot remains valid
            }
            if self.draw(4) == 0 {
                self.write()?;
            }
        }
        let Ok(finished) = file.finish(self.journal.next().previous()) else { return Ok(()) };
        self.sync()?;
        let earliest = finished.earliest;
        if finished.publish(self.journal.durable()).is_ok() {
            self.journal.segments().remove_until(earliest);
            self.seen.snapshots += 1;
        }
        Ok(())
    }

    fn end_sync(&mut self) -> Result<(), LogError> {
        self.sync.take().map_or(Ok(()), |job| self.journal.end_sync(job.run()))
    }

    fn sync(&mut self) -> Result<(), LogError> {
        self.end_sync()?;
        self.journal.write(NOW.unix_ms())?;
        self.journal.sync()
    }

    /// Ends the running sync, or begins one.
    fn step_sync(&mut self) -> Result<(), LogError> {
        if self.sync.is_some() {
            return self.end_sync();
        }
        let is_cached = self.draw(8) > 0;
        self.journal.segments().set_cached(is_cached);
        if !self.journal.segments().is_cached() {
            return self.sync();
        }
        self.seen.rollovers += u32::from(self.journal.segments().can_roll_over());
        self.sync = Some(self.journal.begin_sync(NOW.unix_ms())?);
        Ok(())
    }

    fn step(&mut self) -> Result<(), LogError> {
        match self.draw(12) {
            0 => self.journal.write(NOW.unix_ms()),
            1 | 2 if self.is_cached => self.step_sync(),
            1 | 2 => self.sync(),
            3 if self.draw(6) == 0 => self.snapshot(),
            _ => self.write(),
        }
    }

    /// Cuts the power, recovers, and checks the recovered contents.
    fn power_cut(&mut self) {
        let safe = self.journal.durable();
        self.sync = None;
        self.disk.power_cut();
        self.disk.set_faults(Faults::default());
        let (found, now) = restart(&self.disk).expect("a power cut is no damage");
        let last = found.end.position.previous();
        let end = self.first + self.history.len() as u64 - 1;
        assert!(last >= safe, "batch {} was on the disk, {} is the last", safe.0, last.0);
        assert!(last.0 <= end, "batch {} was never written", last.0);
        let now: Model =
            now.into_iter().map(|((_, key), (value, _))| (key, value.into())).collect();
        let then = &self.history[(last.0 - self.first) as usize];
        assert!(now == *then, "the content is that after batch {}", last.0);
        self.seen.torn += u32::from(found.torn);
        self.seen.lost_batches += end - last.0;

        self.next_snapshot = found.next_snapshot;
        (self.first, self.history) = (last.0, vec![now]);
        let random = self.draw(u64::MAX);
        let (disk, now) = (self.disk.clone(), NOW.unix_ms());
        self.journal = open_journal(disk, &root(), IDENTITY, &found, random, now).expect("room");
        self.store = empty_store();
        for (key, value) in &self.history[0] {
            let key = self.store.hasher().key(key);
            self.store.set(DB, key, NewValue::Bytes(value), Expiry::Never, NOW).expect("memory");
        }
        self.recorder = Recorder::new(ShardId(0));
    }
}

fn run(seed: u64) -> Seen {
    let mut world = World::new(seed);
    world.is_cached = seed % 2 == 1;
    for _ in 0..4 {
        let fault = world.draw(6);
        let after = Some(world.draw(12) as u32);
        world.disk.set_faults(match fault {
            0 => Faults { failing_sync: after, ..Faults::default() },
            1 => Faults { failing_write: after, ..Faults::default() },
            2 => Faults { capacity: Some(5 << 20), ..Faults::default() },
            _ => Faults { short_writes: fault == 3, ..Faults::default() },
        });
        for _ in 0..world.draw(90) {
            match world.step() {
                Ok(()) => {}
                Err(LogError::Full) => {
                    world.seen.full += 1;
                    break;
                }
                Err(LogError::Failed(_)) => {
                    world.seen.failed += 1;
                    break;
                }
            }
        }
        world.power_cut();
    }
    world.seen
}

#[test]
#[ignore = "all: slow"]
fn seeds() {
    let range = std::env::var("STORAGE_SEEDS").unwrap_or_else(|_| "0..60".into());
    let (from, to) = range.split_once("..").expect("STORAGE_SEEDS=FROM..TO");
    let seeds = from.parse::<u64>().expect("a number")..to.parse().expect("a number");
    let mut all = Seen::default();
    for seed in seeds {
        let seen = std::panic::catch_unwind(|| run(seed));
        let seen = seen.unwrap_or_else(|_| {
            panic!("seed {seed}: STORAGE_SEEDS={seed}..{} repeats it", seed + 1)
        });
        all.torn += seen.torn;
        all.lost_batches += seen.lost_batches;
        all.snapshots += seen.snapshots;
        all.failed += seen.failed;
        all.full += seen.full;
        all.rollovers += seen.rollovers;
    }
    println!("{all:?}");
    assert!(all.rollovers > 0, "{all:?}");
    let happened = [all.torn, all.snapshots, all.failed, all.full, all.lost_batches as u32];
    assert!(happened.iter().all(|times| *times > 0), "all of it has happened: {all:?}");
}

/// Returns a simulated node whose journal has several frames and was closed cleanly.
fn closed() -> World {
    let mut world = World::new(1);
    for _ in 0..30 {
        world.write().expect("a sound disk");
        world.journal.write(NOW.unix_ms()).expect("a sound disk");
        world.journal.sync().expect("a sound disk");
    }
    world.journal.close(NOW.unix_ms()).expect("a sound disk");
    world
}

/// Returns the path of the first or last journal segment in use.
fn segment(disk: &SimDisk, last: bool) -> PathBuf {
    let dir = Path::new("/data/journal");
    let mut names = disk.list(dir).expect("segments");
    names.retain(|name| !name.ends_with(".new"));
    dir.join(&names[if last { names.len() - 1 } else { 0 }])
}

#[test]
#[ignore = "ci: slow"]
fn short_reads_change_nothing_that_is_recovered() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        for round in 0..40 {
            world.write().expect("a sound disk");
            if round == 20 {
                world.snapshot().expect("a sound disk");
            }
        }
        world.journal.close(NOW.unix_ms()).expect("a sound disk");
        let (whole, keys) = restart(&world.disk).expect("sound");
        world.disk.set_faults(Faults { short_reads: true, ..Faults::default() });
        let (found, found_keys) = restart(&world.disk).expect("a short read is no damage");
        assert!(found_keys == keys && found.end == whole.end && !found.torn, "seed {seed}");
    }
}

#[test]
fn damage_is_reported_with_its_offset() {
    let world = closed();
    world.disk.damage(&segment(&world.disk, false), 4096 + 100);
    let error = restart(&world.disk).expect_err("damage").to_string();
    assert!(error.contains("/data/journal/0000000001 is damaged at byte 4096"), "{error}");
}

#[test]
fn damage_to_the_last_frame_of_a_closed_journal_is_detected() {
    let world = closed();
    let (found, _) = restart(&world.disk).expect("sound");
    assert_eq!(found.end.position, world.journal.next());
    // Damage the frame before the closing frame. Without the closing frame, this would look like a
    // torn write.
    let last = segment(&world.disk, true);
    let file = world.disk.open(&last).expect("the segment");
    let end = storage::disk::DiskFile::size(&file).expect("its length");
    world.disk.damage(&last, end - 2 * 4096);
    assert!(matches!(restart(&world.disk), Err(RecoverError::Damaged { .. })));
}

/// If the disk loses a frame that it reported as synced, the later frames reveal the damage.
#[test]
fn a_lost_synced_frame_is_detected() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        world.disk.set_faults(Faults { lying_sync: Some(3), ..Faults::default() });
        for _ in 0..12 {
            world.write().expect("a sound disk");
            world.journal.write(NOW.unix_ms()).expect("a sound disk");
            world.journal.sync().expect("it says so");
        }
        assert!(world.disk.faults().lying_sync.is_none(), "it has lied");
        world.disk.power_cut();
        assert!(matches!(restart(&world.disk), Err(RecoverError::Damaged { .. })), "seed {seed}");
    }
}
