//! The memory and disk space that a node grants to buffered and spooled bodies.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Number of counters for the disk use of clients. Clients whose addresses collide share a limit.
const CLIENT_COUNTERS: usize = 8 << 10;
/// The headroom is at most this fraction of the file system's size.
const HEADROOM_DIVISOR: u64 = 4;
/// How long the measured size of the node's own files is used.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The limits and directories of a [`BodyStorage`].
#[derive(Clone, Debug)]
pub struct BodyStorageSettings {
    /// Memory for the bodies of `bufferBody`, and for the short ones of `spool`.
    pub buffer_memory: u64,
    /// Memory that spools use before they write their bytes at once.
    pub spool_memory: u64,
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
    #[error("only {available} bytes are free, and {reserve} stay reserved for the node's own data")]
    Reserve { available: u64, reserve: u64 },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The room for bodies that all shards of a node share.
#[derive(Debug)]
pub struct BodyStorage {
    pub(crate) settings: BodyStorageSettings,
    node: Usage,
    clients: Box<[Usage]>,
    /// The size of the protected directories, and when it was measured. Shards never lock it.
    protected_bytes: Mutex<Option<(u64, Instant)>>,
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
        Self {
            settings,
            node: Usage::default(),
            clients: (0..CLIENT_COUNTERS).map(|_| Usage::default()).collect(),
            protected_bytes: Mutex::default(),
            last_warning: Mutex::default(),
        }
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

    pub(super) fn reserve_file(&self, counter: usize) -> Result<(), SpoolLimit> {
        let max_files = self.settings.max_files;
        let client = Quota { used: &self.clients[counter].files, max: max_files.div_ceil(2) };
        let node = Quota { used: &self.node.files, max: max_files };

        reserve(client, node, 1)
    }

    pub(super) fn reserve_bytes(&self, counter: usize, bytes: u64) -> Result<(), SpoolLimit> {
        let client =
            Quota { used: &self.clients[counter].bytes, max: self.settings.max_client_bytes };
        let node = Quota { used: &self.node.bytes, max: self.settings.max_node_bytes };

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
    pub(super) fn check_room(&self, bytes: u64) -> Result<(), WriteError> {
        let volume = rustix::fs::statvfs(&self.settings.directory).map_err(io::Error::from)?;
        if volume.f_blocks == 0 {
            return Ok(()); // some network and FUSE file systems report no sizes
        }

        let size = volume.f_blocks.saturating_mul(volume.f_frsize);
        let available = volume.f_bavail.saturating_mul(volume.f_frsize);
        let reserve =
            self.settings.headroom_bytes.min(size / HEADROOM_DIVISOR) + self.protected_bytes();
        if available < reserve + bytes {
            return Err(WriteError::Reserve { available, reserve });
        }
        Ok(())
    }

    /// The size of the protected directories on the spool's file system. A new snapshot is hardly
    /// larger than the last one and the journal since then.
    fn protected_bytes(&self) -> u64 {
        let mut measured = self.protected_bytes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((bytes, _)) = measured.filter(|(_, at)| at.elapsed() < MEASURE_INTERVAL) {
            return bytes;
        }

        let device = |path: &Path| rustix::fs::stat(path).ok().map(|stat| stat.st_dev);
        let own_device = device(&self.settings.directory);
        let directories = self.settings.protected_directories.iter();
        let bytes =
            directories.filter(|it| device(it) == own_device).map(|it| directory_bytes(it)).sum();

        *measured = Some((bytes, Instant::now()));
        bytes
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
        self.used.fetch_update(Relaxed, Relaxed, add).is_ok()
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

/// The size of the files below a directory. Files that vanish meanwhile do not count.
fn directory_bytes(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
