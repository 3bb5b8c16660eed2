//! Reads the keys of a stopped node despite damage. Opens no file for writing, so it also works on a
//! read-only volume.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{DirectoryError, Identity, JOURNAL, SNAPSHOTS, identity_of};
use dataplane::storage::disk::{Disk, RealDisk};
use dataplane::storage::rebuild::{StoreSetup, rebuild};
use dataplane::storage::recover::{OnDamage, Progress, RecoverError};
use indicatif::{ProgressBar, ProgressStyle};
use rustix::fs::{FlockOperation, flock};
use shards::ids::DbId;
use shards::partition::Partition;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::Store;
use store::journal::{FileHeader, FileKind, HeaderError, NodeId, Position};

use super::{StoppedError, at};
use crate::node::startup::storage::now;

/// The keys that a data directory holds.
#[derive(Debug)]
pub(super) struct StoredKeys {
    /// The number of unexpired keys in all databases.
    pub(super) count: usize,
    /// The position of the journal's last batch.
    pub(super) end: Position,
    /// One line for each damaged range that was skipped.
    pub(super) damage: Vec<String>,
}

/// Why no keys were read.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeysError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Recover(#[from] RecoverError),
}

/// Loads all readable keys into memory, and calls `use_store` with them.
pub(super) fn read<T: Send>(
    path: &Path,
    use_store: impl Fn(&Store) -> T + Sync,
) -> Result<(StoredKeys, T), KeysError> {
    let mut damage = Vec::new();
    let stored = read_identity(path, &mut damage)?;
    let on_damage = OnDamage::Skip { has_seed: stored.is_some() };
    // If no header is readable, the ID is never compared with anything.
    let guessed = || Identity { node: owner(path).unwrap_or(NodeId(0)), seed: fastrand::u64(..) };
    let identity = stored.unwrap_or_else(guessed);

    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes} read") {
        bar.set_style(style);
    }
    let mut progress = |Progress { read, total }: Progress| {
        bar.set_length(total);
        bar.set_position(read);
    };

    let setup = StoreSetup {
        partition: Partition::SINGLE,
        databases: Settings::default().databases, // the store adds those that the records name
        now: Now { mono: Nanos(1), wall_us: now().0 * 1_000 },
    };
    let finish = |_, store: Store| {
        let count = (0..store.databases()).map(|db| store.len(DbId(db))).sum::<usize>();
        (count, use_store(&store))
    };
    let bulk = Bulk::plain(ReadOnlyDisk);
    let rebuilt = rebuild(&bulk, path, identity, on_damage, setup, &mut progress, finish);
    bar.finish_and_clear();

    let (recovered, mut stores) = rebuilt?;
    let (count, result) = stores.pop().ok_or(RecoverError::Stopped)?;
    damage.extend(recovered.damage);
    Ok((StoredKeys { count, end: recovered.end.position.previous(), damage }, result))
}

/// Reads the file `node`. `None` if it is damaged or missing.
fn read_identity(path: &Path, damage: &mut Vec<String>) -> Result<Option<Identity>, KeysError> {
    let file = path.join("node");

    match identity_of(path) {
        Ok(identity) => return Ok(Some(identity)),
        Err(DirectoryError::Identity { error, .. })
            if !matches!(error, HeaderError::Version(_)) =>
        {
            damage.push(format!("{} {error}", file.display()));
        }
        // A folder `before-leave-N` has neither that file nor keys.
        Err(DirectoryError::NoIdentity { .. }) if !path.join(JOURNAL).exists() => {}
        Err(DirectoryError::NoIdentity { .. }) => {
            damage.push(format!("{} is missing", file.display()));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(None)
}

/// The directory's ID in the newest readable header of a snapshot or segment.
fn owner(path: &Path) -> Option<NodeId> {
    let files = [(SNAPSHOTS, FileKind::Snapshot), (JOURNAL, FileKind::Journal)];

    files.into_iter().find_map(|(dir, kind)| {
        let dir = path.join(dir);
        ReadOnlyDisk.list(&dir).ok()?.iter().rev().find_map(|name| {
            let mut header = Vec::new();
            File::open(dir.join(name)).ok()?.take(4_096).read_to_end(&mut header).ok()?;
            Some(FileHeader::decode(&header, kind).ok()?.node)
        })
    })
}

/// Keeps nodes from starting in a directory until the result is dropped, without writing to it.
///
/// # Errors
/// If a node runs in the directory.
pub(super) fn lock_shared(path: &Path) -> Result<Option<File>, StoppedError> {
    let file = path.join("lock");
    let lock = match File::open(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(at(&file))?,
    };

    match flock(&lock, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(lock)),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let holder = fs::read_to_string(&file).unwrap_or_default();
            let by = Some(holder.trim()).filter(|it| !it.is_empty()).unwrap_or("another process");
            Err(StoppedError::InUse { path: path.to_owned(), by: by.to_owned() })
        }
        Err(error) => Err(at(&file)(error.into())),
    }
}

/// The real disk without any way to change it. A missing folder counts as empty.
#[derive(Clone, Copy, Debug)]
struct ReadOnlyDisk;

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    type File = File;

    fn create(&self, _: &Path) -> io::Result<File> {
        read_only()
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        File::open(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        match RealDisk.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        }
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        read_only()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only()
    }
}
