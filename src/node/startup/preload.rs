//! Loads the keys in the new process of an upgrade, while the old one serves and writes the journal.
//!
//! Nothing else of the node exists yet: no port, no lock on the data directory, and no event loop
//! that could expire or evict a key. A store cannot leave its thread, so each loading thread later
//! becomes a shard.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{DirectoryError, Identity, identity_of};
use dataplane::storage::disk::RealDisk;
use dataplane::storage::loading::{LoadPort, LoadRouter, LoadStep};
use dataplane::storage::port::Wake;
use dataplane::storage::real_disk;
use dataplane::storage::recover::{
    JournalFollower, OnDamage, Progress, RecoverError, Recovered, Recovery,
};
use driver::clock;
use shards::ids::ShardId;
use shards::partition::Partition;
use store::journal::Position;
use store::{Packing, Store, StoreConfig, UseCounting};

use crate::node::options::ServeOptions;
use crate::node::startup::cores::{self, Placement};
use crate::node::startup::storage;

/// How long a loading thread sleeps when no records are queued.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The main function of a shard, which gets the loaded store and the source of its further records.
type ShardMain = Box<dyn FnOnce(Store, LoadPort) -> Result<(), String> + Send>;

/// Why the keys could not be loaded beside the old process.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PreloadError {
    #[error("{0}")]
    Shards(String),
    #[error("cannot start a thread: {0}")]
    Thread(#[from] io::Error),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Recover(#[from] RecoverError),
}

/// The settings of the old process that affect how keys are stored.
#[derive(Clone, Copy)]
pub(crate) struct StoreSettings {
    /// The LFU settings, if the eviction policy counts uses.
    pub(crate) uses: Option<UseCounting>,
    pub(crate) packing: Packing,
}

/// The stores that are being loaded, and the reader of the journal.
pub(crate) struct Preload {
    /// The placement of each shard, which the node must keep.
    pub(crate) cores: Vec<Placement>,
    pub(crate) threads: Vec<LoadingThread>,
    pub(crate) journal: PreloadedJournal,
}

/// The part of the old process's journal that has not been loaded yet.
pub(crate) struct PreloadedJournal {
    pub(crate) identity: Identity,
    pub(crate) bulk: Bulk<RealDisk>,
    follower: JournalFollower<RealDisk>,
    homes: LoadRouter,
    /// The position at which the old process has closed the journal, once it has.
    pub(crate) end: Position,
}

/// A thread that loads a store until it is told to run a shard.
pub(crate) struct LoadingThread {
    main: mpsc::Sender<ShardMain>,
    thread: JoinHandle<Result<(), String>>,
}

impl std::fmt::Debug for Preload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Preload").finish_non_exhaustive()
    }
}

impl Preload {
    /// Loads the snapshot in the data directory `path`.
    pub(crate) fn start(
        options: &ServeOptions,
        path: &Path,
        settings: StoreSettings,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Self, PreloadError> {
        let (cores, identity) =
            (cores::choose(options).map_err(PreloadError::Shards)?, identity_of(path)?);
        let key_shards = options.key_shards.fixed();
        let partition = Partition::new(cores.len() as u16)
            .ok_or_else(|| PreloadError::Shards("too many shards".into()))?
            .with_key_shards(key_shards.unwrap_or(0));
        // Loading threads and loading shards poll, so they need no wake-ups.
        let wakes = cores.iter().map(|_| Box::new(|| ()) as Wake).collect();
        let (mut homes, ports) = LoadRouter::new(partition, wakes);
        let spawn = |((shard, port), placement): ((u16, LoadPort), &Placement)| {
            LoadingThread::spawn(shard, *placement, port, move || {
                // Further databases are added by their records, and then by the settings.
                let config =
                    StoreConfig { databases: 1, seed: identity.seed, stats: <_>::default() };
                let mut store = Store::new(config);
                store.count_uses(settings.uses);
                store.replay_packing = settings.packing;
                if partition.is_spread() && !partition.is_single() {
                    store.divide(partition, ShardId(shard));
                }
                store
            })
        };
        let threads = (0..).zip(ports).zip(&cores).map(spawn).collect::<io::Result<_>>()?;
        let bulk = storage::bulk();
        let recovery = Recovery::new(&bulk, path, identity, OnDamage::Refuse, progress);
        let follower = real_disk::follow(recovery, &mut homes)?;
        let journal = PreloadedJournal { identity, bulk, follower, homes, end: Position(0) };
        Ok(Self { cores, threads, journal })
    }
}

impl PreloadedJournal {
    /// Loads further changes. Returns `false` once the stores have all that the journal has now.
    pub(crate) fn step(&mut self) -> Result<bool, RecoverError> {
        real_disk::step_follower(&mut self.follower, &mut self.homes)
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.follower.read_bytes()
    }

    /// Loads the last changes. The node must hold the lock of the data directory.
    pub(crate) fn finish(mut self) -> Result<Recovered, RecoverError> {
        real_disk::finish_follower(self.follower, self.end, &mut self.homes)
    }
}

impl LoadingThread {
    fn spawn(
        shard: u16,
        placement: Placement,
        mut port: LoadPort,
        new_store: impl FnOnce() -> Store + Send + 'static,
    ) -> io::Result<Self> {
        let (main, receiver) = mpsc::channel::<ShardMain>();
        let load = move || {
            if let Placement::Pinned(core) = placement {
                // For memory near that core. The shard repeats this, and reports a failure.
                core_affinity::set_for_current(core);
            }
            let mut store = new_store();
            loop {
                // The router reports errors.
                let has_loaded = port.step(&mut store, clock::now()) == Ok(LoadStep::Loaded);
                match receiver.recv_timeout(if has_loaded { Duration::ZERO } else { POLL_INTERVAL })
                {
                    Ok(main) => return main(store, port),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                }
            }
        };
        let thread = std::thread::Builder::new().name(format!("shard-{shard}")).spawn(load)?;
        Ok(Self { main, thread })
    }

    /// Makes the thread run `main` with its store.
    pub(crate) fn run(
        self,
        main: impl FnOnce(Store, LoadPort) -> Result<(), String> + Send + 'static,
    ) -> JoinHandle<Result<(), String>> {
        // Cannot fail: the thread runs until this sender is dropped.
        let _ = self.main.send(Box::new(main));
        self.thread
    }
}
