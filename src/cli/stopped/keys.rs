//! Reads the keys of a stopped node despite damage. Opens no file for writing, so it also works on a
//! read-only volume.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{DirectoryError, Identity, JOURNAL, SNAPSHOTS, identity_of};
use dataplane::storage::read_only::{ReadOnlyDisk, owner};
use dataplane::storage::rebuild::{StoreSetup, rebuild};
use dataplane::storage::recover::{OnDamage, Progress, RecoverError};
use indicatif::{ProgressBar, ProgressStyle};
use rustix::fs::{FlockOperation, flock};
use shards::ids::DbId;
use shards::partition::Partition;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::Store;
use store::journal::{HeaderError, NodeId, Position};

use super::{StoppedError, at};
use crate::node::startup::storage::now;

/// The size of the journal and snapshots up to which [`read_if_small`] loads them.
const MAX_SMALL_BYTES: u64 = 16 << 20;

/// The keys that a data directory holds.
#[derive(Debug)]
pub(super) struct StoredKeys {
    /// The number of unexpired keys in all databases.
    pub(super) count: usize,
    /// The position of the journal's last batch; `None` if earlier writes were skipped.
    pub(super) end: Option<Position>,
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
    #[error("the keys are too large to be counted")]
    TooLarge,
}

/// Counts the keys if that needs little memory, for a command that must also work without it.
pub(super) fn read_if_small(path: &Path) -> Result<StoredKeys, KeysError> {
    let folders = [JOURNAL, SNAPSHOTS].map(|name| path.join(name).read_dir());
    let files = folders.into_iter().flatten().flatten().flatten();

    // Preallocated segments have no keys.
    let used = files.filter(|file| file.path().extension().is_none_or(|it| it != "new"));
    let bytes: u64 = used.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();

    if bytes > MAX_SMALL_BYTES {
        return Err(KeysError::TooLarge);
    }
    read(path, |_| ()).map(|(keys, ())| keys)
}

/// Loads all readable keys into memory, and calls `use_store` with them.
pub(super) fn read<T: Send>(
    path: &Path,
    use_store: impl Fn(&Store) -> T + Sync,
) -> Result<(StoredKeys, T), KeysError> {
    let mut damage = Vec::new();
    let stored = read_identity(path, &mut damage)?;
    if stored.is_some() && matches!(path.join(JOURNAL).try_exists(), Ok(false)) {
        damage.push(format!("{} is missing", path.join(JOURNAL).display()));
    }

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
    let end = recovered.damage.is_empty().then(|| recovered.end.position.previous());
    damage.extend(recovered.damage);
    Ok((StoredKeys { count, end, damage }, result))
}

/// Reads the file `node`. `None` if it is damaged or missing.
fn read_identity(path: &Path, damage: &mut Vec<String>) -> Result<Option<Identity>, KeysError> {
    match identity_of(path) {
        Ok(identity) => return Ok(Some(identity)),
        Err(newer @ DirectoryError::Identity { error: HeaderError::Version(_), .. }) => {
            return Err(newer.into());
        }
        // A folder `before-leave-N` has neither that file nor keys.
        Err(DirectoryError::NoIdentity { .. }) if !path.join(JOURNAL).exists() => {}
        Err(error @ (DirectoryError::Identity { .. } | DirectoryError::NoIdentity { .. })) => {
            damage.push(error.to_string());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(None)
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
