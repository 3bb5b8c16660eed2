//! The data directory of a `corelane worker` process: its identity and the output of its runs.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use atomic_file::{AtomicFile, PRIVATE};
use net::light::{Enrolment, RoleToken};
use serde::{Deserialize, Serialize};

use super::LightWorkerError;

const STATE_FILE: &str = "worker.json";
const LOCK_FILE: &str = "lock";

/// The contents of [`STATE_FILE`].
#[derive(Serialize, Deserialize)]
struct SavedState {
    /// The worker's secret random key, from which nodes derive its worker ID.
    key: u64,
    /// A random number that the worker puts in the environment of its job processes, so that it can
    /// find them later. Unlike `key`, it is not secret.
    mark: u64,
    /// The `--join` token, with the non-expiring token and node list that a node issued in exchange
    /// for it.
    enrolment: Option<(RoleToken, Enrolment)>,
}

/// A locked directory. A temporary one is removed on drop.
pub(super) struct DataDir {
    path: PathBuf,
    is_temporary: bool,
    state: SavedState,
    _lock: File,
}

impl DataDir {
    /// Opens or creates the data directory `path`. If it is `None`, creates a temporary directory.
    pub(super) fn open(path: Option<&Path>) -> Result<Self, LightWorkerError> {
        let is_temporary = path.is_none();
        let temporary = || std::env::temp_dir().join(format!("corelane-worker-{:x}", random()));
        let path = path.map_or_else(temporary, Path::to_owned);
        let failed = |source| LightWorkerError::DataDir { path: path.clone(), source };
        DirBuilder::new().recursive(!is_temporary).mode(0o700).create(&path).map_err(failed)?;
        let lock = File::options().append(true).create(true).open(path.join(LOCK_FILE));
        let lock = lock.map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(LightWorkerError::DataDirInUse(path)),
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let file = path.join(STATE_FILE);
        let is_new = !file.exists();
        let state = match fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| LightWorkerError::DamagedState { path: file, source })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                SavedState { key: random(), mark: random(), enrolment: None }
            }
            Err(error) => return Err(failed(error)),
        };
        let directory = Self { path: path.clone(), is_temporary, state, _lock: lock };
        fs::create_dir_all(directory.output()).map_err(failed)?;
        // A restart writes nothing, so that it works on a full disk.
        if is_new {
            directory.save().map_err(failed)?;
        }
        Ok(directory)
    }

    pub(super) fn output(&self) -> PathBuf {
        self.path.join("output")
    }

    pub(super) fn key(&self) -> u64 {
        self.state.key
    }

    pub(super) fn mark(&self) -> String {
        format!("{:016x}", self.state.mark)
    }

    /// Returns the non-expiring token and node list that an earlier worker process received for
    /// this join token and saved.
    pub(super) fn enrolment(&self, token: &RoleToken) -> Option<Enrolment> {
        let saved = self.state.enrolment.as_ref().filter(|(saved, _)| saved == token);
        saved.map(|(_, enrolment)| enrolment.clone())
    }

    /// Stores the non-expiring token and node list issued for `token`, so that a restart needs
    /// neither the node in `--join` nor an unexpired join token.
    pub(super) fn set_enrolment(&mut self, token: &RoleToken, enrolment: Enrolment) {
        let enrolment = Some((token.clone(), enrolment));
        if std::mem::replace(&mut self.state.enrolment, enrolment) != self.state.enrolment
            && let Err(error) = self.save()
        {
            tracing::warn!("cannot write {}: {error}", self.path.join(STATE_FILE).display());
        }
    }

    fn save(&self) -> io::Result<()> {
        if self.is_temporary {
            return Ok(());
        }
        let new = AtomicFile::create(&self.path.join(STATE_FILE), PRIVATE)?;
        new.file().write_all(&serde_json::to_vec(&self.state)?)?;
        new.commit().map(drop)
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.is_temporary {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Generates an unpredictable random number.
fn random() -> u64 {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_or_else(|_| net::runtime::random(), |()| u64::from_le_bytes(bytes))
}
