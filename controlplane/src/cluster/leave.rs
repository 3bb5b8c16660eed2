//! Takes a stopped node's data directory out of its cluster: to recover from a lost majority, or to
//! join another cluster.

use std::io;
use std::path::Path;

use atomic_file::stored_file::FileError;
use documents::configuration::ConfigState;
use jobs::export_standalone_jobs;
use raft::replay;

use super::files::{self, Files};
use super::machine::{ConfigMachine, Replicated};
use super::{CONFIG_DIR, ClusterIdentity, JOBS_DIR, random};

/// Why the state of a stopped member cannot be kept.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeaveError {
    #[error("{0}")]
    File(FileError),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The Raft log cannot be replayed.
    #[error("{0}")]
    Log(String),
}

/// Reads the newest configuration from a member's Raft log. Its last change may not have been
/// acknowledged.
///
/// # Errors
/// If the log is damaged.
pub(crate) fn newest_in_log(directory: &Path) -> Result<Option<ConfigState>, String> {
    let state = replay_log(directory).map_err(|error| error.to_string())?;
    Ok(state.map(|state| ConfigState::clone(&state.configuration)))
}

/// Reads the name of the RemoteCluster that is the standby or the source of a member's cluster.
///
/// # Errors
/// If the log is damaged.
pub(crate) fn paired_cluster_in_log(directory: &Path) -> Result<Option<String>, LeaveError> {
    let pairing = replay_log(directory)?.and_then(|state| state.pairing);
    Ok(pairing.filter(|pairing| pairing.is_live()).map(|pairing| pairing.peer))
}

/// Stores the identity of a member's cluster, for the cluster that the node will bootstrap.
///
/// # Errors
/// If a file of the member is damaged, or the identity cannot be stored.
pub(crate) fn keep_identity(directory: &Path) -> Result<(), LeaveError> {
    let Some(saved) = Files::read(directory).map_err(LeaveError::File)? else {
        return Ok(());
    };
    let files = Files::new(directory)?;
    let keys = files.authorities().map_err(LeaveError::File)?;
    let state = replay_log(directory)?.unwrap_or_default();

    let identity = ClusterIdentity::of(&state, saved.identity.authorities, &keys);
    Ok(identity.save(directory)?)
}

fn replay_log(directory: &Path) -> Result<Option<Replicated>, LeaveError> {
    let dir = directory.join(CONFIG_DIR);
    if !dir.exists() {
        return Ok(None);
    }
    let number = files::number(directory)?;
    let (machine, replicated) = ConfigMachine::new(None);
    replay(&dir, number, random(), Box::new(machine)).map_err(LeaveError::Log)?;
    let state = replicated.borrow().clone();
    Ok(Some(state))
}

/// Copies the job runs from the Raft log into the node's own job store.
///
/// # Errors
/// If the log is unreadable or the runs cannot be stored.
pub(crate) fn keep_jobs(directory: &Path) -> Result<(), String> {
    let dir = directory.join(JOBS_DIR);
    let saved = Files::read(directory).map_err(|error| error.to_string())?;
    let Some(saved) = saved.filter(|_| dir.exists()) else { return Ok(()) };
    let number = files::number(directory).map_err(|error| error.to_string())?;
    export_standalone_jobs(directory, &dir, (saved.identity.node, number)).map_err(|reason| {
        format!("{reason}; remove {} to leave without the runs of jobs", dir.display())
    })
}

/// Removes the cluster identity and Raft logs from a directory. Returns whether there were any.
///
/// # Errors
/// If a file cannot be removed. A repeated call continues.
pub(crate) fn forget_cluster(directory: &Path) -> io::Result<bool> {
    // The identity first: without it the node is standalone, whatever else remains.
    let was_member = Files::remove(directory)?;
    let mut had_log = false;
    for dir in [CONFIG_DIR, JOBS_DIR] {
        let dir = directory.join(dir);
        // Standalone nodes have these directories too, but empty.
        had_log |= std::fs::read_dir(&dir).is_ok_and(|mut files| files.next().is_some());
        match std::fs::remove_dir_all(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(was_member || had_log)
}
