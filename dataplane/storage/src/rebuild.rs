//! Recovery without an event loop, and the first snapshot of a new data directory.
//!
//! Stores are loaded on temporary threads. A running node uses the same components, but loads
//! within the event loops of its shards.

#![forbid(unsafe_code)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::ids::ShardId;
use base::partition::Partition;
use base::time::{Now, UnixMs};
use store::journal::{FileKind, Position, Recorder};
use store::snapshot::{Chunk, Walk};
use store::stats::ShardStats;
use store::{Store, StoreConfig};

use super::bulk::Bulk;
use super::directory::{DataDirectory, Identity, JOURNAL, SNAPSHOTS};
use super::disk::{Disk, RealDisk};
use super::journal::Journal;
use super::loading::{LoadPort, LoadRouter, LoadStep};
use super::port::Wake;
use super::recover::{OnDamage, Progress, RecoverError, Recovered, Recovery};
use super::segments::{LogError, LogLocation, Segments, prepare};
use super::snapshot_file::SnapshotWriter;

/// Maximum sleep of a loading thread between polls.
const RECHECK_DELAY: Duration = Duration::from_millis(10);

/// Parameters of the rebuilt stores.
#[derive(Clone, Copy, Debug)]
pub struct StoreSetup {
    /// Assignment of slots to shards.
    pub partition: Partition,
    /// Number of logical databases.
    pub databases: u8,
    /// The time of recovery. Keys that have expired by then are skipped.
    pub now: Now,
}

/// Rebuilds each shard's store on its own thread, and calls `finish` with it on that thread.
///
/// # Errors
/// Fails if a file cannot be read or a record cannot be applied.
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
                // No port arrives if the setup failed.
                let mut port = port.recv().ok()?;
                if on_damage != OnDamage::Refuse {
                    port.allow_gaps();
                }
                loop {
                    match port.step(&mut store, setup.now) {
                        Ok(LoadStep::Loaded) => {}
                        Ok(LoadStep::Waiting) => std::thread::park_timeout(RECHECK_DELAY),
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
        let (mut homes, ports) = LoadRouter::new(setup.partition, wakes.collect());
        for (to, port) in ports_to.into_iter().zip(ports) {
            // Cannot fail: the thread is waiting for its port.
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

/// Opens the journal for appending after the recovered data, in a new segment. If the disk is full,
/// the segment begins with the first write after there is room again.
///
/// # Errors
/// Fails if the segment cannot be created for another reason.
pub fn open_journal<D: Disk>(
    disk: D,
    root: &Path,
    identity: Identity,
    recovered: &Recovered,
    random: u64,
    now: UnixMs,
) -> Result<Journal<D>, LogError> {
    let (kind, node) = (FileKind::Journal, identity.node);
    let place = LogLocation { dir: root.join(JOURNAL), kind, node };
    let closed = recovered.closed.clone();
    let mut segments = Segments::new(disk.clone(), place, recovered.end, closed, random);

    let mut begin = || {
        if let Some(next) = segments.wanted() {
            segments.supply(prepare(&disk, &next).map_err(LogError::of_write)?);
        }
        segments.begin_segment(recovered.end.position, now)
    };
    match begin() {
        Ok(()) | Err(LogError::Full) => {}
        Err(error) => return Err(error),
    }

    Ok(Journal::new(segments, recovered.end.position))
}

/// Writes a quiescent store as the first snapshot of a new directory.
///
/// # Errors
/// If the snapshot cannot be written.
pub fn write_snapshot(
    bulk: &Bulk<RealDisk>,
    to: &DataDirectory,
    store: &Store,
    now: UnixMs,
) -> std::io::Result<u64> {
    let (dir, node) = (to.path().join(SNAPSHOTS), to.identity().node);
    let mut file = SnapshotWriter::new(bulk, &dir, 1, node, to.identity().seed, now)?;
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
