//! The memory and disk space that a node grants to buffered and spooled bodies.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use host_info::disk_reserve::DiskReserve;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::BodyKind;

/// Number of counters for the disk use of clients. Clients whose addresses collide share a limit.
const CLIENT_COUNTERS: usize = 8 << 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits and directories of a [`BodyStorage`].
#[derive(Clone, Debug)]
pub struct BodyStorageSettings {
    /// Memory for the bodies of `bufferBody`, and for the short ones of `spool`.
    pub buffer_memory: u64,
    /// Memory that spools use before they write their bytes at once.
    pub spool_memory: u64,
    /// Memory for the cached static files of all shards, each of which also has its own limit.
    pub static_file_memory: u64,
    /// The directory of the spool's files.
    pub directory: PathBuf,
    /// Directories whose content must fit on their disk once more, as for a new snapshot.
    pub protected_directories: Vec<PathBuf>,
    /// Disk space that stays free besides that.
    pub headroom_bytes: u64,
    /// Maximum size of all files.
    pub max_node_bytes: u64,
    /// Maximum size of the files of one client address.
    pub max_client_bytes: u64,
    /// Maximum number of open files. One client address may have half of them.
    pub max_files: u64,
    /// Keeps clients from choosing addresses that share the limit of another client.
    pub seed: u64,
}

impl Default for BodyStorageSettings {
    fn default() -> Self {
        Self {
            buffer_memory: 256 << 20,
            spool_memory: 32 << 20,
            static_file_memory: u64::MAX,
            directory: std::env::temp_dir(),
            protected_directories: Vec::new(),
            headroom_bytes: 0,
            max_node_bytes: 16 << 30,
            max_client_bytes: 8 << 30,
            max_files: 256,
            seed: 0,
        }
    }
}

/// Why bytes cannot go to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpoolLimit {
    /// The body has reached the limit of its rule.
    Request,
    Client,
    /// The node has reached its limit of bytes or of files.
    Node,
    /// The disk has no room beside the reserve, or has failed.
    Disk,
}

/// Why the spool thread could not write.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error(
        "only {available} bytes are free, and {reserve} stay reserved for the node's own data and for uploads"
    )]
    Reserve { available: u64, reserve: u64 },
    #[error("the last inodes stay reserved for the node's own data")]
    Inodes,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The room for bodies that all shards of a node share.
#[derive(Debug)]
pub struct BodyStorage {
    pub(crate) settings: BodyStorageSettings,
    node: Usage,
    clients: Box<[Usage]>,
    /// It has a lock, so shards never use it.
    disk: DiskReserve,
    last_warning: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Usage {
    files: AtomicU64,
    bytes: AtomicU64,
}

impl Default for BodyStorage {
    fn default() -> Self {
        Self::new(BodyStorageSettings::default())
    }
}

impl BodyStorage {
    /// Creates the counters. The directory is not used until a body needs a file.
    pub fn new(settings: BodyStorageSettings) -> Self {
        let protected = settings.protected_directories.clone();
        let disk = DiskReserve::new(settings.directory.clone(), protected, settings.headroom_bytes);

        Self {
            settings,
            node: Usage::default(),
            clients: (0..CLIENT_COUNTERS).map(|_| Usage::default()).collect(),
            disk,
            last_warning: Mutex::default(),
        }
    }

    /// The limits and directories.
    pub fn settings(&self) -> &BodyStorageSettings {
        &self.settings
    }

    /// The number of files that spools have open.
    pub fn open_files(&self) -> u64 {
        self.node.files.load(Relaxed)
    }

    /// Creates a file without a name, which the kernel removes even if the node crashes.
    ///
    /// # Errors
    /// If the directory is missing or not writable.
    pub fn create_file(&self) -> io::Result<File> {
        static NEXT_NAME: AtomicU64 = AtomicU64::new(0);
        let directory = &self.settings.directory;
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::EXCL;
        let mode = Mode::RUSR | Mode::WUSR;

        match rustix::fs::open(directory, flags | OFlags::TMPFILE, mode) {
            // NFS and some FUSE file systems need a name for a moment.
            Err(Errno::OPNOTSUPP | Errno::ISDIR) => {
                let number = NEXT_NAME.fetch_add(1, Relaxed);
                let path = directory.join(format!(".spool-{:x}-{number}", self.settings.seed));
                let file = rustix::fs::open(&path, flags | OFlags::CREATE, mode)?;
                fs::remove_file(&path)?;
                Ok(file.into())
            }
            opened => Ok(opened?.into()),
        }
    }

    /// The size of the largest body that can ever be stored.
    pub(super) fn max_body_bytes(&self) -> u64 {
        self.settings.max_node_bytes.min(self.settings.max_client_bytes)
    }

    /// The index of a client's counter. The addresses of an IPv6 /64 network are one client.
    pub(super) fn counter_of(&self, client: IpAddr) -> usize {
        let key = match client.to_canonical() {
            IpAddr::V4(address) => u64::from(address.to_bits()),
            IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
        };

        let hash = routing::balance::hash(&(key ^ self.settings.seed).to_le_bytes());
        hash as usize % CLIENT_COUNTERS
    }

    pub(super) fn reserve_file(&self, counter: usize, kind: BodyKind) -> Result<(), SpoolLimit> {
        let max_files = share(self.settings.max_files, kind);
        let client = Quota { used: &self.clients[counter].files, max: max_files.div_ceil(2) };
        let node = Quota { used: &self.node.files, max: max_files };

        reserve(client, node, 1)
    }

    pub(super) fn reserve_bytes(
        &self,
        counter: usize,
        kind: BodyKind,
        bytes: u64,
    ) -> Result<(), SpoolLimit> {
        let BodyStorageSettings { max_client_bytes, max_node_bytes, .. } = self.settings;
        let client =
            Quota { used: &self.clients[counter].bytes, max: share(max_client_bytes, kind) };
        let node = Quota { used: &self.node.bytes, max: share(max_node_bytes, kind) };

        reserve(client, node, bytes)
    }

    pub(super) fn release_file(&self, counter: usize) {
        self.clients[counter].files.fetch_sub(1, Relaxed);
        self.node.files.fetch_sub(1, Relaxed);
    }

    pub(super) fn release_bytes(&self, counter: usize, bytes: u64) {
        self.clients[counter].bytes.fetch_sub(bytes, Relaxed);
        self.node.bytes.fetch_sub(bytes, Relaxed);
    }

    /// Checks that `bytes` more leave room for the node's own data. Blocks.
    pub(super) fn check_room(&self, kind: BodyKind, bytes: u64) -> Result<(), WriteError> {
        let Some(volume) = self.disk.volume()? else { return Ok(()) };
        if volume.lacks_inodes() {
            return Err(WriteError::Inodes);
        }

        // Responses stop once the spool has half of the room, and so leave as much as it holds.
        let for_uploads = match kind {
            BodyKind::Request => 0,
            BodyKind::Response => self.node.bytes.load(Relaxed),
        };
        if !volume.has_room_for(bytes + for_uploads) {
            let reserve = volume.reserve + for_uploads;
            return Err(WriteError::Reserve { available: volume.available, reserve });
        }
        Ok(())
    }

    /// Logs a failure of the disk, at most once a minute.
    pub(super) fn warn(&self, error: &dyn std::error::Error) {
        let Ok(mut last) = self.last_warning.try_lock() else { return };
        if last.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            let directory = self.settings.directory.display();
            tracing::warn!(%directory, %error, "cannot spool a body; free space, or set --spool-dir");
        }
    }
}

/// A counter and its limit.
#[derive(Clone, Copy)]
struct Quota<'a> {
    used: &'a AtomicU64,
    max: u64,
}

impl Quota<'_> {
    fn try_add(self, amount: u64) -> bool {
        let add = |used: u64| used.checked_add(amount).filter(|sum| *sum <= self.max);
        self.used.try_update(Relaxed, Relaxed, add).is_ok()
    }
}

/// Takes `amount` from both quotas, or from neither.
fn reserve(client: Quota<'_>, node: Quota<'_>, amount: u64) -> Result<(), SpoolLimit> {
    if !client.try_add(amount) {
        return Err(SpoolLimit::Client);
    }

    if !node.try_add(amount) {
        client.used.fetch_sub(amount, Relaxed);
        return Err(SpoolLimit::Node);
    }
    Ok(())
}

/// The use of a limit at which bodies of this kind stop. A response can continue without the spool,
/// and a request cannot.
fn share(limit: u64, kind: BodyKind) -> u64 {
    match kind {
        BodyKind::Request => limit,
        BodyKind::Response => limit.div_ceil(2),
    }
}
