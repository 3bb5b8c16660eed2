//! The data directory: its identity file, and the lock that restricts it to one node.
//!
//! Other modules own the contents of its subdirectories.

#![forbid(unsafe_code)]

use std::fmt;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base::time::UnixMs;
use rustix::fs::{FlockOperation, flock};
use store::journal::{FileHeader, FileKind, HeaderError, NodeId, Position};

use super::disk::{RealDisk, write_atomic};
use super::headers;

/// ID of the key hash function in the identity file: rapidhash v3.
const HASH_FUNCTION: u64 = 1;

/// Name of the file that holds a data directory's ID and hash seed.
const IDENTITY: &str = "node";

/// Subdirectory of the journal segments.
pub const JOURNAL: &str = "journal";
/// Subdirectory of the snapshots.
pub const SNAPSHOTS: &str = "snapshots";
/// Subdirectory of the Raft log of the configuration.
pub const RAFT_CONFIG: &str = "raft/config";
/// Subdirectory of the Raft log of the jobs.
pub const RAFT_JOBS: &str = "raft/jobs";

/// The contents of a data directory's identity file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The data directory's random ID, repeated in the header of each of its files.
    pub node: NodeId,
    /// Seed of the key hash. SCAN cursors and snapshots depend on it.
    pub seed: u64,
}

/// Error from opening a data directory. The message names the path.
#[derive(Debug)]
pub enum DirectoryError {
    /// Another process holds the directory's lock.
    InUse {
        /// The data directory that is locked.
        path: PathBuf,
        /// The ID and address of the process that holds the lock, from the lock file.
        by: String,
    },
    /// The directory holds unrelated files.
    Foreign {
        /// The directory that holds unrelated files.
        path: PathBuf,
        /// The name of one unrelated file.
        file: String,
    },
    /// The identity file is unreadable.
    Identity {
        /// The data directory whose identity file is unreadable.
        path: PathBuf,
        /// The reason why the identity file's header cannot be decoded.
        error: HeaderError,
    },
    /// The directory holds data but no identity file.
    NoIdentity {
        /// The data directory that lacks an identity file.
        path: PathBuf,
    },
    /// An I/O operation failed.
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
}

impl fmt::Display for DirectoryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse { path, by } => write!(
                f,
                "{} is in use by {by}: stop that node, or give this one another directory",
                path.display()
            ),
            Self::Foreign { path, file } => write!(
                f,
                "{} is not a data directory and not empty (it holds {file}): name another one",
                path.display()
            ),
            Self::Identity { path, error } => {
                write!(f, "{} {error}", path.join(IDENTITY).display())
            }
            Self::NoIdentity { path } => write!(f, "{} is missing", path.join(IDENTITY).display()),
            Self::Io { path, error } => write!(f, "{}: {error}", path.display()),
        }
    }
}

impl std::error::Error for DirectoryError {}

/// An open data directory, locked until it is dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    identity: Identity,
    /// The lock file. Closing it releases the lock.
    _lock: File,
}

impl DataDirectory {
    /// Opens or creates a data directory, and locks it. `address` identifies this node in the lock
    /// file, and `random` generates the identity of a new directory.
    ///
    /// # Errors
    /// Fails if the directory is locked, holds unrelated files, has no valid identity file, or is
    /// inaccessible.
    pub fn open(
        path: &Path,
        address: &str,
        now: UnixMs,
        mut random: impl FnMut() -> u64,
    ) -> Result<Self, DirectoryError> {
        create_synced_dir(path)?;
        check_content(path)?;
        let lock = take_lock(path, address)?;
        create_synced_dirs(path)?;
        let file = path.join(IDENTITY);
        let identity = match read_identity(path)? {
            Some(identity) => {
                identity.map_err(|error| DirectoryError::Identity { path: path.into(), error })?
            }
            None => {
                let identity = Identity { node: NodeId(random()), seed: random() };
                let header = FileHeader {
                    kind: FileKind::Node,
                    node: identity.node,
                    salt: identity.seed,
                    first_frame: HASH_FUNCTION,
                    first_position: Position(0),
                    created: now,
                };
                write_atomic(&RealDisk, &file, &header.encode()).map_err(refused(&file))?;
                identity
            }
        };
        Ok(Self { path: path.to_owned(), identity, _lock: lock })
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory's ID and hash seed.
    pub fn identity(&self) -> Identity {
        self.identity
    }
}

/// Reads the identity of a data directory that another process has locked.
///
/// # Errors
/// Fails if the identity file is missing or unreadable.
pub fn identity_of(path: &Path) -> Result<Identity, DirectoryError> {
    read_identity(path)?
        .ok_or_else(|| DirectoryError::NoIdentity { path: path.into() })?
        .map_err(|error| DirectoryError::Identity { path: path.into(), error })
}

/// Whether a data directory seems to hold keys. Works even while another process uses it.
pub fn has_keys(path: &Path) -> bool {
    headers::has_keys(&RealDisk, path)
}

fn refused(path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |error| DirectoryError::Io { path, error }
}

fn create_synced_dir(path: &Path) -> Result<(), DirectoryError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(refused(path))
}

fn create_synced_dirs(path: &Path) -> Result<(), DirectoryError> {
    let dirs = [JOURNAL, SNAPSHOTS, RAFT_CONFIG, RAFT_JOBS];
    dirs.into_iter().try_for_each(|dir| create_synced_dir(&path.join(dir)))
}

/// Reads the identity file. Returns `None` if it does not exist.
fn read_identity(path: &Path) -> Result<Option<Result<Identity, HeaderError>>, DirectoryError> {
    let file = path.join(IDENTITY);
    let bytes = match std::fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(refused(&file))?,
    };
    let header = FileHeader::decode(&bytes, FileKind::Node);
    Ok(Some(header.map(|header| Identity { node: header.node, seed: header.salt })))
}

/// Rejects a directory that holds unrelated files, or data without an identity file.
fn check_content(path: &Path) -> Result<(), DirectoryError> {
    let io = |error| DirectoryError::Io { path: path.to_owned(), error };
    if path.join(IDENTITY).exists() {
        return Ok(());
    }
    if headers::owner(&RealDisk, path).is_some() {
        return Err(DirectoryError::NoIdentity { path: path.to_owned() });
    }
    for entry in std::fs::read_dir(path).map_err(io)? {
        let file = entry.map_err(io)?.file_name().to_string_lossy().into_owned();
        // An interrupted first start leaves these; `lost+found` belongs to the file system.
        let expected = ["lock", "node.new", JOURNAL, SNAPSHOTS, "raft", "lost+found"];
        let own = expected.contains(&file.as_str()) || file.starts_with('.');
        let holds_data = |dir: &str| {
            let files = std::fs::read_dir(path.join(dir));
            file == dir && files.is_ok_and(|mut files| files.next().is_some())
        };
        if !own || holds_data(JOURNAL) || holds_data(SNAPSHOTS) {
            return Err(DirectoryError::Foreign { path: path.to_owned(), file });
        }
    }
    Ok(())
}

/// Locks the directory, and writes this process's ID and address to the lock file.
fn take_lock(path: &Path, address: &str) -> Result<File, DirectoryError> {
    let file = path.join("lock");
    let io = |error| DirectoryError::Io { path: file.clone(), error };
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut lock = options.open(&file).map_err(io)?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut by = String::new();
            // The holder may still be writing the file.
            let _ = lock.read_to_string(&mut by);
            let by = if by.trim().is_empty() { "another process" } else { by.trim() }.to_owned();
            return Err(DirectoryError::InUse { path: path.to_owned(), by });
        }
        Err(error) => return Err(io(error.into())),
    }
    let text = format!("process {} ({address})\n", std::process::id());
    lock.set_len(0).map_err(io)?;
    lock.rewind().map_err(io)?;
    lock.write_all(text.as_bytes()).map_err(io)?;
    Ok(lock)
}
