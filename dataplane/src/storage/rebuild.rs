//! Whole restarts without an event loop, and saving what can be saved.
//!
//! Owns the threads that load the stores meanwhile. The node itself loads in the turns of its
//! shards, by the same parts.

#![forbid(unsafe_code)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shards::ids::ShardId;
use shards::journal::{FileKind, Position, Recorder};
use shards::partition::Partition;
use shards::snapshot::{Chunk, Walk};
use shards::stats::ShardStats;
use shards::store::{Store, StoreConfig};
use shards::time::{Now, UnixMs};

use super::bulk::Bulk;
use super::directory::{DataDirectory, Identity, JOURNAL, SNAPSHOTS};
use super::disk::{Disk, RealDisk};
use super::journal::Journal;
use super::loading::{Homes, LoadPort, LoadStep};
use super::port::Wake;
use super::recover::{OnDamage, Progress, RecoverError, Recovered, Recovery};
use super::segments::{LogError, LogPlace, Segments, prepare};
use super::snapshot_file::SnapshotWriter;

/// How long a loading thread sleeps at most before it looks again.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// What stores are made with.
#[derive(Clone, Copy, Debug)]
pub struct StoreSetup {
    /// Which shard owns what.
    pub partition: Partition,
    /// Logical databases.
    pub databases: u8,
    /// The time of the restart: what has expired by then is left out.
    pub now: Now,
}

/// Rebuilds the stores of a directory, each on a thread of its own, and hands them to `finish`
/// there.
///
/// # Errors
/// When something cannot be read or loaded.
pub fn rebuild<D: Disk + Sync, T: Send>(
    bulk: &Bulk<D>,
    root: &Path,
    identity: Identity,
    on_damage: OnDamage,
    setup: StoreSetup,
    progress: &mut dyn FnMut(Progress),
    finish: impl Fn(ShardId, Store) -> T + Sync,
) -> Result<(Recovered, Vec<T>), RecoverError> {
    let count = usize::from(setup.partition.shards());
    std::thread::scope(|scope| {
        let (ports_to, ports_from): (Vec<_>, Vec<_>) =
            (0..count).map(|_| flume::bounded::<LoadPort>(1)).unzip();
        let finish = &finish;
        let threads = (0..).map(ShardId).zip(ports_from).map(|(shard, port)| {
            scope.spawn(move || {
                let mut store = Store::new(StoreConfig {
                    databases: setup.databases,
                    seed: identity.seed,
                    stats: Arc::new(ShardStats::default()),
                });
                // Without a port there was no way to the other threads either.
                let mut port = port.recv().ok()?;
                if on_damage != OnDamage::Refuse {
                    port.allow_gaps();
                }
                loop {
                    match port.step(&mut store, setup.now) {
                        Ok(LoadStep::Loaded) => {}
                        Ok(LoadStep::Waiting) => std::thread::park_timeout(LOOK_AGAIN),
                        Ok(LoadStep::Done) => return Some(finish(shard, store)),
                        Ok(LoadStep::Abandoned) | Err(_) => return None,
                    }
                }
            })
        });
        let threads: Vec<_> = threads.collect();
        let wakes = threads.iter().map(|thread| {
            let thread = thread.thread().clone();
            Box::new(move || thread.unpark()) as Wake
        });
        let (mut homes, ports) = Homes::new(setup.partition, wakes.collect());
        for (to, port) in ports_to.into_iter().zip(ports) {
            // The thread waits for it.
            let _ = to.send(port);
        }
        let recovery = Recovery::new(bulk, root, identity, on_damage, progress);
        let recovered = recovery.run(&mut homes);
        drop(homes);
        let finished = threads.into_iter().map(|thread| thread.join().ok().flatten());
        let finished: Option<Vec<T>> = finished.collect();
        Ok((recovered?, finished.ok_or(RecoverError::Stopped)?))
    })
}

/// Opens the journal of a directory behind what a restart has found, in a new segment.
///
/// # Errors
/// When the segment cannot be made.
pub fn open_journal<D: Disk>(
    disk: D,
    root: &Path,
    identity: Identity,
    recovered: &Recovered,
    random: u64,
    now: UnixMs,
) -> Result<Journal<D>, LogError> {
    let (kind, node) = (FileKind::Journal, identity.node);
    let place = LogPlace { folder: root.join(JOURNAL), kind, node };
    let closed = recovered.closed.clone();
    let mut segments = Segments::new(disk.clone(), place, recovered.end, closed, random);
    if let Some(next) = segments.wanted() {
        segments.supply(prepare(&disk, &next).map_err(LogError::of_write)?);
    }
    segments.begin_segment(recovered.end.position, now)?;
    Ok(Journal::new(segments, recovered.end.position))
}

/// What was saved.
#[derive(Debug)]
pub struct Saved {
    /// Keys that are in the new directory.
    pub keys: u64,
    /// What was passed over, a line each.
    pub damage: Vec<String>,
}

/// Writes all keys that a damaged directory still gives into a new one. The old one stays as it
/// is. `has_seed` says whether the old one still knows its seed.
///
/// # Errors
/// When not even that can be done.
pub fn salvage(
    (from, has_seed): (&DataDirectory, bool),
    to: &DataDirectory,
    databases: u8,
    now: Now,
    progress: &mut dyn FnMut(Progress),
) -> Result<Saved, RecoverError> {
    let bulk = Bulk::plain(RealDisk);
    let setup = StoreSetup { partition: Partition::SINGLE, databases, now };
    let (identity, skip) = (from.identity(), OnDamage::Skip { has_seed });
    let write = |_, store: Store| write_snapshot(&bulk, to, &store, now.unix_ms());
    let (recovered, written) = rebuild(&bulk, from.path(), identity, skip, setup, progress, write)?;
    let mut keys = 0;
    for written in written {
        let path = to.path().join(SNAPSHOTS);
        keys += written.map_err(|error| RecoverError::Io { path, error })?;
    }
    Ok(Saved { keys, damage: recovered.damage })
}

/// Writes a store that nobody changes as the first snapshot of a new directory.
fn write_snapshot(
    bulk: &Bulk<RealDisk>,
    to: &DataDirectory,
    store: &Store,
    now: UnixMs,
) -> std::io::Result<u64> {
    let (folder, node) = (to.path().join(SNAPSHOTS), to.identity().node);
    let mut file = SnapshotWriter::new(bulk, &folder, 1, node, to.identity().seed, now)?;
    let mut recorder = Recorder::new(ShardId(0));
    let mut walk = Walk::new(Partition::SINGLE.slots(ShardId(0))).with_catalog();
    let (mut chunk, mut returned) = (Chunk::default(), Vec::new());
    while !walk.is_done() {
        let taken = walk.step(store, &mut recorder, Position(0), &mut chunk);
        debug_assert!(taken.is_ok(), "there are no operations");
        file.add(&mut chunk, &mut returned)?;
        returned.drain(..).for_each(|id| recorder.take_back(id));
    }
    let finished = file.finish(Position(0))?;
    let keys = finished.entries;
    finished.publish(Position(0))?;
    Ok(keys)
}
