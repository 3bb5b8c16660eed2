//! Where a configuration is kept and who may change it.

use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use raft::stored_file::{self, FileError, PreparedFile};

use crate::api::AdminToken;
use crate::cluster::{forget_cluster, keep_jobs, newest_in_log};
use crate::configuration::ConfigState;
use crate::jobs;

/// The configuration's file in the data directory.
const FILE: &str = "configuration";

/// A data directory, or why documents are not taken.
#[derive(Debug)]
pub enum Home {
    /// The data directory, which is this node's alone.
    Directory {
        /// Where it is.
        path: PathBuf,
        /// What writers show.
        token: AdminToken,
    },
    /// Why documents are not taken, and what to do.
    ReadOnly(String),
}

/// The configuration that a node has served last, from its data directory.
///
/// # Errors
/// When it is damaged or cannot be read.
pub fn last_served(directory: &Path) -> Result<Option<ConfigState>, FileError> {
    stored_file::read(&directory.join(FILE), FILE)
}

/// Where that is.
pub(super) fn served_file(directory: &Path) -> PathBuf {
    directory.join(FILE)
}

/// What a node begins with that has left its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaveOutcome {
    /// This revision of the configuration.
    With(u64),
    /// This revision of the configuration, which removed `spec.cluster` from the Keyspace.
    WithoutReplication(u64),
    /// No configuration: the other nodes have it.
    Empty,
    /// No configuration. It was in no cluster, and nobody else has what was in this file, which was renamed.
    Renamed(PathBuf),
}

/// Takes the directory of a stopped node out of its cluster, if it is in one, with the configuration that it knows or
/// without one.
///
/// # Errors
/// In words.
pub fn leave_cluster(directory: &Path, keeps: bool) -> Result<LeaveOutcome, String> {
    let text = |error: io::Error| format!("{}: {error}", directory.display());
    let path = directory.join(FILE);
    if keeps {
        let served = last_served(directory).map_err(|error| error.to_string())?;
        let logged = newest_in_log(directory)?;
        let newest = served.into_iter().chain(logged).max_by_key(ConfigState::revision);
        let newest = newest.ok_or("there is no configuration in it")?;
        let unreplicated = crate::placement::without_replication(&newest, raft::now_ms());
        let (was_replicated, newest) = (unreplicated.is_some(), unreplicated.unwrap_or(newest));
        prepare(directory, &newest).and_then(PreparedFile::commit).map_err(text)?;
        keep_jobs(directory)?;
        // Root may do this for a service that runs as another user, who has to read it.
        let owner = std::fs::metadata(directory).map_err(text)?;
        let jobs = directory.join(jobs::FOLDER);
        let files = std::fs::read_dir(&jobs).into_iter().flatten().flatten();
        for path in
            files.map(|file| file.path()).chain([path.clone(), jobs]).filter(|path| path.exists())
        {
            if owner.uid() != std::fs::metadata(&path).map_err(text)?.uid() {
                chown(&path, Some(owner.uid()), Some(owner.gid())).map_err(text)?;
            }
        }
        return match forget_cluster(directory).map_err(text)? {
            true if was_replicated => Ok(LeaveOutcome::WithoutReplication(newest.revision())),
            true => Ok(LeaveOutcome::With(newest.revision())),
            false => Err("it belongs to no cluster".into()),
        };
    }
    let was_member = forget_cluster(directory).map_err(text)?;
    match (was_member, path.exists()) {
        (true, false) => Ok(LeaveOutcome::Empty),
        (true, true) => std::fs::remove_file(&path).map(|()| LeaveOutcome::Empty).map_err(text),
        (false, true) => {
            let old = path.with_extension("old");
            std::fs::rename(&path, &old).map_err(text)?;
            Ok(LeaveOutcome::Renamed(old))
        }
        (false, false) => Err("it belongs to no cluster".into()),
    }
}

/// Writes what is to be served beside what is served.
pub(super) fn prepare(directory: &Path, state: &ConfigState) -> io::Result<PreparedFile> {
    stored_file::prepare(&directory.join(FILE), FILE, state)
}

impl Home {
    /// The data directory.
    pub(super) fn directory(&self) -> Result<&Path, &str> {
        match self {
            Self::Directory { path, .. } => Ok(path),
            Self::ReadOnly(why) => Err(why),
        }
    }

    /// Where writers on the same machine find their token.
    pub(super) fn token_file(&self) -> Option<String> {
        match self {
            Self::Directory { token, .. } => Some(token.file().display().to_string()),
            Self::ReadOnly(_) => None,
        }
    }
}
