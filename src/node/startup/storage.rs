//! Opens the data directory and loads the stored keys. The ports are open while keys load: the
//! proxy serves, and Redis clients get `LOADING`.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU16;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use controlplane::stats::DiskStall;
use controlplane::stopped::Part;
use dataplane::channel::ring::{Sender, ring};
use dataplane::replication::Replication;
use dataplane::shard::ShardStorage;
use dataplane::storage::bulk::Bulk;
use dataplane::storage::delay::JournalDelay;
use dataplane::storage::directory::{DataDirectory, DirectoryError, JOURNAL};
use dataplane::storage::disk::RealDisk;
use dataplane::storage::loading::{LoadPort, LoadRouter};
use dataplane::storage::log_thread::JournalHandle;
use dataplane::storage::port::{JournalPort, JournalState, Wake};
use dataplane::storage::real_disk;
use dataplane::storage::rebuild::open_journal;
use dataplane::storage::recover::{OnDamage, Progress, RecoverError, Recovered, Recovery};
use dataplane::storage::ring::Ring;
use dataplane::storage::segments::LogError;
use dataplane::storage::snapshots::{SnapshotHandle, SnapshotLocation, Snapshots};
use driver::Waker;
use replication::DISK_STALL_TIME;
use rustix::io::Errno;
use shards::partition::Partition;
use shards::room::{self, Need};
use shards::time::{Nanos, UnixMs};
use store::journal::Position;
use store::persistence::{Durability, LoadProgress, Persistence};

use crate::node::options::{JournalWrites, ServeOptions};
use crate::node::random::random;
use crate::node::startup::budgets::MemoryBudgets;
use crate::node::startup::data_dir;
use crate::node::startup::preload::PreloadedJournal;

const LOG_TARGET: &str = "corelane::storage";

/// With less memory, the keys load without the I/O executor, whose buffers take about 15 MB.
const SMALL_MEMORY_BYTES: u64 = 512 << 20;
/// The memory that the buffers of [`bulk`] take at once.
const RING_BYTES: usize = 5 << 20;

/// Interval of progress messages while keys load.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Error context for a cluster member, which needs its data directory even if it stores no keys.
const OF_CLUSTER: &str = "a node of a cluster needs its data directory";

/// The wakers of the shards, once they run.
type Wakers = Arc<[OnceLock<Waker>]>;

/// The node's persistent state and the shards' connections to it.
pub(crate) struct NodeStorage {
    /// The data directory, if there is one. It holds jobs and the configuration as well as keys.
    pub(crate) path: Option<PathBuf>,
    /// The effective durability of writes.
    pub(crate) durability: Durability,
    /// The hash seed. SCAN cursors and snapshots depend on it, so it is stored with the keys.
    pub(crate) seed: u64,
    /// The stored keys, or `None` if keys are not persisted.
    pub(crate) keys: Option<StoredKeys>,
    /// Each shard's channels to the journal and snapshot threads. Empty if keys are not persisted.
    pub(crate) shards: Vec<ShardStorage>,
    /// Each shard's channel for receiving the previous process's keys in an upgrade; empty if no
    /// keys are inherited.
    pub(crate) imports: Vec<LoadPort>,
    key_shards: u16,
    /// A view of the journal's state, which tells readiness probes whether writes are accepted.
    pub(crate) journal: Arc<JournalView>,
    /// The locked data directory of a node that does not persist its keys. Kept only to hold the
    /// lock.
    pub(crate) without_keys: Option<DataDirectory>,
}

/// A data directory whose stored keys have not been loaded yet.
pub(crate) struct StoredKeys {
    directory: DataDirectory,
    homes: LoadRouter,
    /// The rest of the journal, if the shards have loaded the other keys during an upgrade.
    preloaded: Option<Box<PreloadedJournal>>,
    journals: Vec<Sender<JournalPort>>,
    wakers: Wakers,
    snapshots: Snapshots,
    always: bool,
    writes: JournalWrites,
}

/// The running journal and snapshot threads.
pub(crate) struct Journal {
    journal: JournalHandle<RealDisk>,
    thread: JoinHandle<()>,
    snapshots: (SnapshotHandle, JoinHandle<()>),
    /// The data directory, kept only to hold its lock.
    _directory: DataDirectory,
}

/// Read-only view of the journal's state, for the readiness probes.
pub(crate) struct JournalView {
    /// Whether keys are persisted.
    stored: bool,
    /// The journal handle, set once the keys have been loaded.
    journal: OnceLock<JournalHandle<RealDisk>>,
}

impl JournalView {
    fn new(stored: bool) -> Self {
        Self { stored, journal: OnceLock::new() }
    }

    /// How far the disk is behind. All is 0 without a journal.
    pub(crate) fn delay(&self) -> JournalDelay {
        self.journal.get().map(JournalHandle::delay).unwrap_or_default()
    }

    /// The position up to which the journal is durable.
    pub(crate) fn written(&self) -> Option<Position> {
        self.journal.get().map(JournalHandle::written)
    }

    /// The write or sync that hangs, if one does.
    pub(crate) fn stall(&self) -> Option<DiskStall> {
        let (journal, delay) = (self.journal.get()?, self.delay());
        delay.is_stalled().then(|| DiskStall {
            is_write: delay.write.pending >= DISK_STALL_TIME,
            seconds: delay.write.worst(delay.sync).pending.0 / Nanos::SECOND.0,
            holds_writes: journal.holds_writes(),
        })
    }

    /// Why the journal rejects writes; `None` if it accepts them, or if the keys are still loading.
    pub(crate) fn failure(&self) -> Option<&'static str> {
        self.journal.get().and_then(|_| self.fault())
    }

    /// Why the cache cannot accept writes, or `None` if it can.
    pub(crate) fn fault(&self) -> Option<&'static str> {
        match self.journal.get().map(JournalHandle::state) {
            None if self.stored => Some("keys are being loaded"),
            None | Some(JournalState::Open) => None,
            Some(JournalState::Full) => Some("the disk is full: writes are refused"),
            Some(JournalState::Blocked) => {
                Some("the journal cannot create a file: writes are refused; the log has the reason")
            }
            Some(JournalState::Failed) => {
                Some("the journal has failed: writes are refused until the node is restarted")
            }
        }
    }
}

/// The flags that concern the data directory.
pub(crate) struct StorageFlags {
    /// The value of `--data-dir`.
    data_dir: Option<PathBuf>,
    /// The data directory of a node that stores something.
    path: Option<PathBuf>,
    key_shards: Option<u16>,
    journal_writes: JournalWrites,
    /// Whether `--durability` is given.
    pub(crate) has_durability: bool,
    /// Whether `--acme` is given.
    pub(crate) has_acme: bool,
}

impl StorageFlags {
    pub(crate) fn new(options: &ServeOptions) -> Self {
        Self {
            data_dir: options.data_dir.clone(),
            path: data_dir::path(options),
            key_shards: options.key_shards.fixed(),
            journal_writes: options.journal_writes,
            has_durability: options.durability.is_some(),
            has_acme: options.acme.email.is_some(),
        }
    }
}

/// The storage settings that the flags and documents request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StorageOptions {
    /// The requested durability.
    pub(crate) durability: Durability,
    /// Whether the user chose the durability, so that a missing directory is an error.
    pub(crate) is_explicit: bool,
    /// Whether the node has a configuration from the admin API, or uses `--acme`. It then needs the
    /// data directory even if keys are not persisted.
    pub(crate) has_configuration: bool,
}

impl NodeStorage {
    /// Opens the data directory. A node that stores nothing opens one only if `--data-dir` is
    /// given.
    ///
    /// # Errors
    /// If the directory is required but unusable or locked by another node.
    pub(crate) fn open(
        options: &StorageFlags,
        wanted: StorageOptions,
        address: Option<SocketAddr>,
        shards: usize,
    ) -> Result<Self, String> {
        let partition = Partition::new(shards as u16).ok_or("too many shards")?;
        let partition = partition.with_key_shards(options.key_shards.unwrap_or(0));
        let StorageOptions { durability, is_explicit, has_configuration } = wanted;
        let stores_keys = durability != Durability::None;
        let has_directory = stores_keys || has_configuration;
        let path = if has_directory { options.path.clone() } else { options.data_dir.clone() };
        let is_promised = stores_keys && is_explicit;
        let user = address.map_or_else(|| "--resp off".into(), |at| at.to_string());
        if path.is_none() && is_promised {
            let reason = "with port 0, there is none unless --data-dir DIR names it";
            return Err(format!("{}: {reason}", needs_directory(durability)));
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
                    let reason = unusable_directory_warning(path, &error, needs, stores_keys)?;
                    let lost = if stores_keys { "keys" } else { "jobs and the configuration" };
                    tracing::warn!(target: LOG_TARGET, "{lost} are not stored: {reason}");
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
            key_shards: partition.key_shards(),
            journal: Arc::new(JournalView::new(stores_keys && directory.is_some())),
            without_keys: None,
        };
        match directory {
            Some(directory) if stores_keys => {
                (storage.durability, storage.seed) = (durability, directory.identity().seed);
                let (keys, shards) =
                    StoredKeys::new(directory, durability, options.journal_writes, partition);
                (storage.keys, storage.shards) = (Some(keys), shards);
            }
            directory => storage.without_keys = directory,
        }
        Ok(storage)
    }

    /// Continues the loading that has begun during an upgrade.
    ///
    /// # Errors
    /// If the node has not opened the data directory that the keys are from.
    pub(crate) fn continue_loading(&mut self, journal: PreloadedJournal) -> Result<(), String> {
        let keys = self.keys.as_mut().filter(|keys| keys.directory.identity() == journal.identity);
        keys.ok_or("the data directory differs from that of the previous process")?.preloaded =
            Some(Box::new(journal));
        Ok(())
    }

    /// Returns a router that sends inherited keys to the shards, for an upgrade without a journal.
    pub(crate) fn prepare_import(&mut self, shards: usize) -> Option<LoadRouter> {
        // Shards poll while they import, so they need no wake-ups.
        let wakes = (0..shards).map(|_| Box::new(|| ()) as Wake).collect();
        let (homes, ports) =
            LoadRouter::new(Partition::new(shards as u16)?.with_key_shards(self.key_shards), wakes);
        self.imports = ports;
        Some(homes)
    }
}

/// Returns the warning to log if the node may run without its unusable directory. `needs` names the
/// setting that requires the directory, if any.
///
/// # Errors
/// If the directory is required, or may contain keys that would appear lost.
fn unusable_directory_warning(
    path: &Path,
    error: &DirectoryError,
    needs: Option<String>,
    stores_keys: bool,
) -> Result<String, String> {
    let reason = data_dir::described(path, error);
    let is_refused = matches!(error, DirectoryError::Io { .. });
    match needs {
        Some(needs) => Err(format!("{needs}: {reason}")),
        None if !stores_keys || (is_refused && !data_dir::may_have_files(path)) => Ok(reason),
        None => Err(format!("the stored keys cannot be used: {reason}")),
    }
}

fn needs_directory(durability: Durability) -> String {
    format!("durability {} needs a data directory", durability.name())
}

/// Opens or creates a data directory. `user` identifies this node to processes that find it locked.
///
/// # Errors
/// When it cannot be used, or is in use.
pub(crate) fn open_directory(path: &Path, user: &str) -> Result<DataDirectory, DirectoryError> {
    // Only a new directory consumes the two random numbers.
    let numbers = random::<16>().map_err(|reason| {
        let error = io::Error::other(reason);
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
    /// The locked data directory.
    pub(crate) fn directory(&self) -> &DataDirectory {
        &self.directory
    }

    /// Creates the loader of the stored keys, and each shard's channels to the storage threads.
    fn new(
        directory: DataDirectory,
        durability: Durability,
        writes: JournalWrites,
        partition: Partition,
    ) -> (Self, Vec<ShardStorage>) {
        let always = durability == Durability::Always;
        let wakers: Wakers = (0..partition.shards()).map(|_| OnceLock::new()).collect();
        let (mut homes, ports) = LoadRouter::new(partition, wakes(&wakers));
        if MemoryBudgets::of_process().is_guarded() {
            homes.limit_memory(jobs::memory_groups());
        }

        let attached: Arc<AtomicU16> = Arc::default();
        let (snapshots, snapshot_ports) = Snapshots::new(partition.shards());
        let (journals, shards) = ports
            .into_iter()
            .zip(snapshot_ports)
            .map(|(load, snapshots)| {
                let ((sender, journal), attached) = (ring(1), attached.clone());
                (sender, ShardStorage { load, journal, attached, snapshots })
            })
            .unzip();
        (
            Self { directory, homes, preloaded: None, journals, wakers, snapshots, always, writes },
            shards,
        )
    }

    /// Loads all keys into the running shards and starts the journal. Returns `None` if the node is
    /// shut down meanwhile.
    ///
    /// # Errors
    /// If stored data cannot be read or the journal cannot be written.
    pub(crate) fn load(
        mut self,
        shards: &[Waker],
        random: u64,
        view: &JournalView,
        replication: &Replication,
    ) -> Result<Option<Journal>, String> {
        for (place, waker) in self.wakers.iter().zip(shards) {
            // Cannot fail: this is the only writer.
            let _ = place.set(waker.clone());
        }
        let (path, identity) = (self.directory.path().to_owned(), self.directory.identity());
        let began = Instant::now();
        let persistence = self.snapshots.persistence();
        let (bulk, recovered) = match self.preloaded.take() {
            Some(journal) => (journal.bulk.clone(), journal.finish()),
            None => {
                let is_small = MemoryBudgets::of_process().process_limit() < SMALL_MEMORY_BYTES;
                let reader = if is_small { Bulk::plain(RealDisk) } else { bulk() };

                let mut progress = progress_reporter(&persistence);
                progress(Progress::default());
                let recovery =
                    Recovery::new(&reader, &path, identity, OnDamage::Refuse, &mut progress);
                let recovered = real_disk::recover(recovery, &mut self.homes);

                if is_small {
                    dataplane::trim::trim_heap();
                }
                let takes_ring = is_small && room::has(Need::Work, RING_BYTES);
                (if takes_ring { bulk() } else { reader }, recovered)
            }
        };
        persistence.loading.set(None);
        let found = match recovered {
            Ok(found) => found,
            Err(RecoverError::Stopped) => return Ok(None),
            Err(error) => {
                let text = format!("the stored keys cannot be loaded: {error}");
                return Err(match error {
                    RecoverError::Damaged { .. } => data_dir::with_remedy(&path, Part::Keys, text),
                    RecoverError::Io { path: file, error } => {
                        let reason = data_dir::explained(&path, &file, &error);
                        format!("the stored keys cannot be loaded: {reason}")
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
                let reason = data_dir::explained(&path, &path.join(JOURNAL), &error);
                format!("the journal cannot be started: {reason}")
            })?;
        // The replication thread has a port of its own, after those of the shards.
        let lanes = wakes(&self.wakers).into_iter().chain([replication.waker()]).collect();
        let (mut ports, journal, thread) = real_disk::start_journal(journal, lanes)
            .map_err(|error| format!("the journal's thread cannot be started: {error}"))?;
        ports.pop().into_iter().for_each(|port| replication.set_journal(port));
        journal.set_always(self.always);
        if self.writes == JournalWrites::Direct {
            journal.set_direct();
        }
        // Cannot fail: this is the only writer.
        let _ = view.journal.set(journal.clone());
        for (sender, port) in self.journals.iter_mut().zip(ports) {
            // Cannot fail: the ring has capacity 1 and is empty.
            let _ = sender.push(Box::new(port));
        }
        shards.iter().for_each(Waker::wake);
        let place =
            SnapshotLocation { root: path, node: identity.node, next: found.next_snapshot, random };
        let (handle, wakes) = (journal.clone(), wakes(&self.wakers));
        let snapshots = real_disk::start_snapshots(self.snapshots, bulk, place, handle, wakes, now)
            .map_err(|error| format!("the snapshots' thread cannot be started: {error}"))?;
        Ok(Some(Journal { journal, thread, snapshots, _directory: self.directory }))
    }
}

impl Journal {
    /// Flushes all changes to disk. Call after the shards have stopped.
    pub(crate) fn close(self) {
        let (snapshots, thread) = self.snapshots;
        snapshots.close();
        self.journal.close();
        if self.thread.join().is_err() || thread.join().is_err() {
            tracing::error!(target: LOG_TARGET, "the journal's thread has failed");
        }
    }
}

/// Returns a function that publishes the progress of loading in `persistence` and in the log.
pub(crate) fn progress_reporter(persistence: &Persistence) -> impl FnMut(Progress) {
    let (started, mut logged) = (now(), Instant::now());
    move |Progress { read, total }| {
        let progress = LoadProgress { started, read_bytes: read, total_bytes: total };
        persistence.loading.set(Some(progress));
        if logged.elapsed() >= PROGRESS_INTERVAL {
            logged = Instant::now();
            tracing::info!(target: LOG_TARGET, "loading keys: {} of {} MB", read >> 20, total >> 20);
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
        for other in data_dir::siblings_with_keys(path) {
            let other = other.display();
            tracing::info!(
                target: LOG_TARGET, "there are no keys yet. A node with another --resp port has stored keys in {other}; \
                 --data-dir {other} selects them"
            );
        }
    }
}

/// Creates the bulk file reader, with io_uring if it is available.
pub(crate) fn bulk() -> Bulk<RealDisk> {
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

/// Returns the current wall-clock time.
pub(crate) fn now() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(since.as_millis() as u64)
}
