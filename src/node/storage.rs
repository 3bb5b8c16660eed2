//! The node's data directory: opens it, has the shards load their keys, and starts the journal.
//!
//! Owns the order of a start. While keys are loaded the ports are open: the proxy serves, and Redis
//! clients are told to wait.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU16;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use dataplane::driver::Waker;
use dataplane::mesh::ring::{Sender, ring};
use dataplane::replication::Replication;
use dataplane::shard::ShardStorage;
use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{DataDirectory, DirectoryError, HowToSalvage, JOURNAL};
use dataplane::storage::disk::RealDisk;
use dataplane::storage::loading::{Homes, LoadPort};
use dataplane::storage::log_thread::{JournalHandle, start};
use dataplane::storage::port::{JournalPort, JournalState, Wake};
use dataplane::storage::rebuild::open_journal;
use dataplane::storage::recover::{OnDamage, Progress, RecoverError, Recovered, Recovery};
use dataplane::storage::ring::Ring;
use dataplane::storage::segments::LogError;
use dataplane::storage::snapshots::{self, SnapshotHandle, SnapshotPlace, Snapshots};
use rustix::io::Errno;
use shards::partition::Partition;
use shards::persistence::Durability;
use shards::time::UnixMs;

use crate::cli::args::ServeOptions;
use crate::node::data_dir;
use crate::node::serve::random;

const LOG_TARGET: &str = "corelane::storage";

/// How often a long start says how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// What counts on the directory of such a node, even without keys.
const OF_CLUSTER: &str = "a node of a cluster needs its data directory";

/// The wakers of the shards, once they run.
type Wakers = Arc<[OnceLock<Waker>]>;

/// What a node keeps from one start to the next.
pub(crate) struct NodeStorage {
    /// The data directory, if there is one: jobs and the configuration are kept there, too.
    pub(crate) path: Option<PathBuf>,
    /// What a crash may take back.
    pub(crate) durability: Durability,
    /// The seed of hashes. Cursors and snapshots depend on it, so it stays with the keys.
    pub(crate) seed: u64,
    /// The keys, where they are stored.
    pub(crate) keys: Option<StoredKeys>,
    /// What each shard begins with; empty where keys are not stored.
    pub(crate) shards: Vec<ShardStorage>,
    /// For each shard, where the keys of the previous process come from; empty without any.
    pub(crate) imports: Vec<LoadPort>,
    /// Whether the cache takes writes.
    pub(crate) journal: Arc<JournalView>,
    /// Keeps the lock of a directory without keys.
    pub(crate) without_keys: Option<DataDirectory>,
}

/// A directory whose keys have not been loaded yet.
pub(crate) struct StoredKeys {
    directory: DataDirectory,
    homes: Homes,
    journals: Vec<Sender<JournalPort>>,
    wakers: Wakers,
    snapshots: Snapshots,
    always: bool,
}

/// The journal of a node that runs.
pub(crate) struct Journal {
    journal: JournalHandle<RealDisk>,
    thread: JoinHandle<()>,
    snapshots: (SnapshotHandle, JoinHandle<()>),
    /// Keeps the lock.
    _directory: DataDirectory,
}

/// Whether the cache takes writes, for the admin port.
pub(crate) struct JournalView {
    /// Whether there is to be a journal.
    stored: bool,
    /// It, once the keys have been loaded.
    journal: OnceLock<JournalHandle<RealDisk>>,
}

impl JournalView {
    fn new(stored: bool) -> Self {
        Self { stored, journal: OnceLock::new() }
    }

    /// Why the journal refuses writes, once the keys are loaded.
    pub(crate) fn failure(&self) -> Option<&'static str> {
        self.journal.get().and_then(|_| self.fault())
    }

    /// Why it takes none, if it does not.
    pub(crate) fn fault(&self) -> Option<&'static str> {
        match self.journal.get().map(JournalHandle::state) {
            None if self.stored => Some("keys are being loaded"),
            None | Some(JournalState::Open) => None,
            Some(JournalState::Full) => Some("the disk is full: writes are refused"),
            Some(JournalState::Failed) => {
                Some("the journal has failed: writes are refused until the node is restarted")
            }
        }
    }
}

/// What flags and documents say of what is to be stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    /// What a crash may take back.
    pub(crate) durability: Durability,
    /// Whether somebody counts on that: it is more than the default.
    pub(crate) is_explicit: bool,
    /// Whether commands have made the configuration. They must be able to change it again, also when
    /// it says that no keys are stored.
    pub(crate) has_configuration: bool,
}

impl NodeStorage {
    /// Opens the directory that the node is to use, if any. Where nothing is to be stored there is
    /// none unless it was named.
    ///
    /// # Errors
    /// When it was named and cannot be used, another node uses it, or somebody counts on it.
    pub(crate) fn open(
        options: &ServeOptions,
        wanted: Wanted,
        address: Option<SocketAddr>,
        shards: usize,
    ) -> Result<Self, String> {
        let partition = Partition::new(shards as u16).ok_or("too many shards")?;
        let Wanted { durability, is_explicit, has_configuration } = wanted;
        let stores_keys = durability != Durability::None;
        let has_directory = stores_keys || has_configuration;
        let path = if has_directory { data_dir::path(options) } else { options.data_dir.clone() };
        let is_promised = stores_keys && is_explicit;
        let user = address.map_or_else(|| "--resp off".into(), |at| at.to_string());
        if path.is_none() && is_promised {
            let why = "with port 0, there is none unless --data-dir DIR names it";
            return Err(format!("{}: {why}", needs_directory(durability)));
        }
        let directory = match &path {
            Some(path) => match open_directory(path, &user) {
                Ok(directory) => Some(directory),
                Err(error) => {
                    let needs = match options.data_dir {
                        Some(_) => Some("--data-dir".into()),
                        None if is_promised => Some(needs_directory(durability)),
                        // Alone, the node would run the jobs that others run.
                        None if data_dir::is_of_cluster(path) => Some(OF_CLUSTER.into()),
                        None => None,
                    };
                    let why = why_not_without(path, &error, needs, stores_keys)?;
                    let lost = if stores_keys { "keys" } else { "jobs and the configuration" };
                    tracing::warn!(target: LOG_TARGET, "{lost} are not stored: {why}");
                    None
                }
            },
            None => None,
        };
        let path = directory.as_ref().map(|directory| directory.path().to_owned());
        let mut storage = Self {
            path,
            durability: Durability::None,
            seed: u64::from_ne_bytes(random()?),
            keys: None,
            shards: Vec::new(),
            imports: Vec::new(),
            journal: Arc::new(JournalView::new(stores_keys && directory.is_some())),
            without_keys: None,
        };
        match directory {
            Some(directory) if stores_keys => {
                (storage.durability, storage.seed) = (durability, directory.identity().seed);
                let (keys, shards) = StoredKeys::new(directory, durability, partition);
                (storage.keys, storage.shards) = (Some(keys), shards);
            }
            directory => storage.without_keys = directory,
        }
        Ok(storage)
    }

    /// Connects the shards to the returned sender of keys, for an upgrade without a journal.
    pub(crate) fn prepare_import(&mut self, shards: usize) -> Option<Homes> {
        // Shards poll while they import, so they need no wake-ups.
        let wakes = (0..shards).map(|_| Box::new(|| ()) as Wake).collect();
        let (homes, ports) = Homes::new(Partition::new(shards as u16)?, wakes);
        self.imports = ports;
        Some(homes)
    }
}

/// Why a directory cannot be used, if the node may run without it. `needs` says what counts on it.
///
/// # Errors
/// The same, when something does, or when its files may have keys: they would seem to be lost.
fn why_not_without(
    path: &Path,
    error: &DirectoryError,
    needs: Option<String>,
    stores_keys: bool,
) -> Result<String, String> {
    let why = data_dir::described(path, error);
    let is_refused = matches!(error, DirectoryError::Io { .. });
    match needs {
        Some(needs) => Err(format!("{needs}: {why}")),
        None if !stores_keys || (is_refused && !data_dir::may_have_files(path)) => Ok(why),
        None => Err(format!("the stored keys cannot be used: {why}")),
    }
}

fn needs_directory(durability: Durability) -> String {
    format!("durability {} needs a data directory", durability.name())
}

/// Opens a data directory, or makes one. `user` is what others are told who find it in use.
///
/// # Errors
/// When it cannot be used, or is in use.
pub(crate) fn open_directory(path: &Path, user: &str) -> Result<DataDirectory, DirectoryError> {
    // A new directory takes two numbers, another one none.
    let numbers = random::<16>().map_err(|why| {
        let error = io::Error::other(why);
        DirectoryError::Io { path: path.to_owned(), error }
    })?;
    let (numbers, _) = numbers.as_chunks();
    let mut numbers = numbers.iter().copied().map(u64::from_ne_bytes);
    let directory = DataDirectory::open(path, user, now(), || numbers.next().unwrap_or_default())?;
    match data_dir::unusable(path) {
        Some(path) => Err(DirectoryError::Io { path, error: Errno::ACCESS.into() }),
        None => Ok(directory),
    }
}

impl StoredKeys {
    /// The directory of a node of so many shards, and what each of them begins with.
    fn new(
        directory: DataDirectory,
        durability: Durability,
        partition: Partition,
    ) -> (Self, Vec<ShardStorage>) {
        let always = durability == Durability::Always;
        let wakers: Wakers = (0..partition.shards()).map(|_| OnceLock::new()).collect();
        let (homes, ports) = Homes::new(partition, wakes(&wakers));
        let attached: Arc<AtomicU16> = Arc::default();
        let (snapshots, snapshot_ports) = Snapshots::new(partition);
        let (journals, shards) = ports
            .into_iter()
            .zip(snapshot_ports)
            .map(|(load, snapshots)| {
                let ((sender, journal), attached) = (ring(1), attached.clone());
                (sender, ShardStorage { load, journal, attached, snapshots })
            })
            .unzip();
        (Self { directory, homes, journals, wakers, snapshots, always }, shards)
    }

    /// Sends all keys to the shards, which run by now, and starts the journal. None when the node
    /// was told to end meanwhile.
    ///
    /// # Errors
    /// When something that was stored cannot be read, or nothing can be stored.
    pub(crate) fn load(
        mut self,
        shards: &[Waker],
        random: u64,
        view: &JournalView,
        replication: &Replication,
    ) -> Result<Option<Journal>, String> {
        for (place, waker) in self.wakers.iter().zip(shards) {
            // Set here alone.
            let _ = place.set(waker.clone());
        }
        let (path, identity) = (self.directory.path().to_owned(), self.directory.identity());
        let began = Instant::now();
        let mut said = began;
        let mut progress = |Progress { read, total }: Progress| {
            if said.elapsed() >= PROGRESS_INTERVAL {
                said = Instant::now();
                tracing::info!(target: LOG_TARGET, "loading keys: {} of {} MB", read >> 20, total >> 20);
            }
        };
        let bulk = bulk();
        let refuse = OnDamage::Refuse;
        let recovery = Recovery::new(&bulk, &path, identity, refuse, &mut progress);
        let found = match recovery.run(&mut self.homes) {
            Ok(found) => found,
            Err(RecoverError::Stopped) => return Ok(None),
            Err(error) => {
                let text = format!("the stored keys cannot be loaded: {error}");
                return Err(match error {
                    RecoverError::Damaged { .. } => format!("{text}{}", HowToSalvage(&path)),
                    RecoverError::Io { path: file, error } => {
                        let why = data_dir::explained(&path, &file, &error);
                        format!("the stored keys cannot be loaded: {why}")
                    }
                    _ => text,
                });
            }
        };
        announce(&path, &found, began.elapsed());
        let journal =
            open_journal(RealDisk, &path, identity, &found, random, now()).map_err(|error| {
                let error = match error {
                    LogError::Full => ErrorKind::StorageFull.into(),
                    LogError::Failed(error) => error,
                };
                let why = data_dir::explained(&path, &path.join(JOURNAL), &error);
                format!("the journal cannot be started: {why}")
            })?;
        // The replication thread has a port of its own, after those of the shards.
        let lanes = wakes(&self.wakers).into_iter().chain([replication.waker()]).collect();
        let (mut ports, journal, thread) = start(RealDisk, journal, lanes)
            .map_err(|error| format!("the journal's thread cannot be started: {error}"))?;
        ports.pop().into_iter().for_each(|port| replication.set_journal(port));
        journal.set_always(self.always);
        // Set here alone.
        let _ = view.journal.set(journal.clone());
        for (sender, port) in self.journals.iter_mut().zip(ports) {
            // The ring takes one, and this is it.
            let _ = sender.push(Box::new(port));
        }
        shards.iter().for_each(Waker::wake);
        let place =
            SnapshotPlace { root: path, node: identity.node, next: found.next_snapshot, random };
        let (handle, wakes) = (journal.clone(), wakes(&self.wakers));
        let snapshots = snapshots::start(self.snapshots, bulk, place, handle, wakes, now)
            .map_err(|error| format!("the snapshots' thread cannot be started: {error}"))?;
        Ok(Some(Journal { journal, thread, snapshots, _directory: self.directory }))
    }
}

impl Journal {
    /// The shards have ended: brings all that they have changed to the disk.
    pub(crate) fn close(self) {
        let (snapshots, thread) = self.snapshots;
        snapshots.close();
        self.journal.close();
        if self.thread.join().is_err() || thread.join().is_err() {
            tracing::error!(target: LOG_TARGET, "the journal's thread has failed");
        }
    }
}

fn announce(path: &Path, found: &Recovered, took: Duration) {
    if found.torn {
        tracing::warn!(
            target: LOG_TARGET, "the last write to the journal was incomplete and was removed; the node had stopped \
             before it reached the disk"
        );
    }
    let (read, seconds) = (found.bytes >> 20, took.as_secs_f64());
    let place = data_dir::absolute(path);
    tracing::info!(target: LOG_TARGET, "keys are stored in {}: read {read} MB in {seconds:.1} s", place.display());
    if found.snapshot_entries == 0 && found.batches == 0 {
        for other in data_dir::with_keys_beside(path) {
            let other = other.display();
            tracing::info!(
                target: LOG_TARGET, "there are no keys yet. A node with another --resp port has stored keys in {other}; \
                 --data-dir {other} selects them"
            );
        }
    }
}

/// Reads through io_uring where there is one.
fn bulk() -> Bulk<RealDisk> {
    match Ring::start() {
        Ok((ring, _)) => Bulk::through(RealDisk, ring),
        Err(error) => {
            tracing::debug!(target: LOG_TARGET, "long files are read by a plain thread: {error}");
            Bulk::plain(RealDisk)
        }
    }
}

fn wakes(wakers: &Wakers) -> Vec<Wake> {
    let wake = |shard: usize| {
        let wakers = wakers.clone();
        Box::new(move || wakers[shard].get().into_iter().for_each(Waker::wake)) as Wake
    };
    (0..wakers.len()).map(wake).collect()
}

/// The wall clock.
pub(crate) fn now() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(since.as_millis() as u64)
}
