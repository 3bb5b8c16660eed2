//! How the directory of a stopped node comes out of a cluster: to begin anew with what it knows when
//! the majority is lost, or to join another one.

use std::io;
use std::path::Path;

use raft::replay;

use super::files::{self, Files};
use super::machine::ConfigMachine;
use super::{CONFIG_FOLDER, JOBS_FOLDER, random};
use crate::configuration::ConfigState;
use crate::jobs::take_jobs_along;

/// The newest configuration in the log of a member: the last change may not have been acknowledged.
///
/// # Errors
/// In words, when it is damaged.
pub(crate) fn newest_in_log(directory: &Path) -> Result<Option<ConfigState>, String> {
    let folder = directory.join(CONFIG_FOLDER);
    if !folder.exists() {
        return Ok(None);
    }
    let number = files::number(directory).map_err(|error| error.to_string())?;
    let (machine, replicated) = ConfigMachine::new(None);
    replay(&folder, number, random(), Box::new(machine))?;
    let state = replicated.borrow().configuration.clone();
    Ok(Some(ConfigState::clone(&state)))
}

/// Keeps the runs of jobs that a member knows.
///
/// # Errors
/// In words.
pub(crate) fn keep_jobs(directory: &Path) -> Result<(), String> {
    let folder = directory.join(JOBS_FOLDER);
    let saved = Files::read(directory).map_err(|error| error.to_string())?;
    let Some(saved) = saved.filter(|_| folder.exists()) else { return Ok(()) };
    let number = files::number(directory).map_err(|error| error.to_string())?;
    take_jobs_along(directory, &folder, (saved.identity.node, number)).map_err(|why| {
        format!("{why}; remove {} to leave without the runs of jobs", folder.display())
    })
}

/// Removes everything by which a directory belongs to a cluster; whether it did.
///
/// # Errors
/// When the system refuses. Doing it again goes on with it.
pub(crate) fn forget_cluster(directory: &Path) -> io::Result<bool> {
    // The identity first: without it the node is alone, whatever else is there.
    let was_member = Files::remove(directory)?;
    let mut had_log = false;
    for folder in [CONFIG_FOLDER, JOBS_FOLDER] {
        let folder = directory.join(folder);
        // Nodes that are alone have the folders, too.
        had_log |= std::fs::read_dir(&folder).is_ok_and(|mut files| files.next().is_some());
        match std::fs::remove_dir_all(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(was_member || had_log)
}
