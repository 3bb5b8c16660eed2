//! Keeps a member that has lost its file `cluster/node` from starting as a single node. It would be a
//! second writable copy, and run the cluster's schedules again.

use std::io;
use std::path::{Path, PathBuf};

use jobs::StoredJobs;

use super::archive::{Archive, create_dir};
use super::convert::RAFT_DIR;
use super::{StoredState, has_files};
use crate::cluster::files::{self, Files};
use crate::cluster::{CONFIG_DIR, FIRST_NODE, JOBS_DIR};

/// A data directory has the Raft logs of a cluster, but no membership.
#[derive(Debug, thiserror::Error)]
#[error(
    "{path} has the Raft logs of a cluster, but cluster/node is missing. Restore the folder cluster, \
     or run `corelane cluster leave {path}` and let the node join again. If no other voter is left, \
     add --keep-configuration to keep the tasks and documents",
    path = .directory.display()
)]
pub struct LostMembership {
    directory: PathBuf,
}

/// Checks that a data directory with Raft logs also has its membership.
///
/// # Errors
/// If it has none, unless the logs are only those of an interrupted bootstrap.
pub fn check_membership(directory: &Path) -> Result<(), LostMembership> {
    // An inaccessible file gets its own error later.
    let has_log =
        |name: &str| directory.join(name).read_dir().is_ok_and(|mut files| files.next().is_some());
    let has_logs = has_log(CONFIG_DIR) || has_log(JOBS_DIR);
    if !has_logs || !matches!(Files::read(directory), Ok(None)) {
        return Ok(());
    }

    match StoredState::read(directory).is_interrupted_bootstrap() {
        true => Ok(()),
        false => Err(LostMembership { directory: directory.to_owned() }),
    }
}

/// Moves the CA and the Raft logs of an interrupted bootstrap aside, before the node joins another
/// cluster. Its entries would pass for those of that cluster.
pub(in crate::cluster) fn archive_interrupted_bootstrap(directory: &Path) -> io::Result<()> {
    if ![CONFIG_DIR, JOBS_DIR, files::DIR].iter().any(|name| has_files(&directory.join(name))) {
        return Ok(());
    }

    // Logs without a CA would look like those of a member.
    let mut archive = Archive::new(directory);
    archive.take(RAFT_DIR)?;
    archive.take(files::DIR)?;

    if let Some(path) = archive.finish() {
        tracing::warn!("the files of an interrupted bootstrap are moved to {}", path.display());
    }
    create_dir(directory, &directory.join(RAFT_DIR))
}

impl StoredState {
    /// A bootstrap stores the CA first and `cluster/node` last. Until then no node joins, and the
    /// cluster has no task that the node's own log lacks.
    fn is_interrupted_bootstrap(&self) -> bool {
        let Some(member) = &self.member else { return false };

        let has_admitted = self.replicated().is_some_and(|state| state.numbers > FIRST_NODE);
        let own_tasks = self.own_jobs.as_ref().map_or(0, StoredJobs::tasks);
        let cluster_tasks = member.jobs.as_ref().map_or(0, StoredJobs::tasks);

        !member.authorities.is_empty() && !has_admitted && cluster_tasks <= own_tasks
    }
}
