//! Where a node keeps what outlives it, and what to do when the system refuses that.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use dataplane::storage::directory::{DirectoryError, has_keys};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::cli::args::{Listen, ServeOptions};

/// Has a data directory for each port of Redis clients, for nodes that are given none.
const DEFAULT: &str = "corelane-data";

/// What the directory of a cluster's node has.
const CLUSTER: &str = "cluster";

/// Folders of a data directory that have no files but the node's.
const FOLDERS: [&str; 7] =
    ["journal", "snapshots", CLUSTER, "raft", "raft/config", "raft/jobs", "jobs"];

/// The data directory of a node with these flags.
pub(crate) fn path(options: &ServeOptions) -> Option<PathBuf> {
    if options.data_dir.is_some() {
        return options.data_dir.clone();
    }
    let name = match options.resp {
        // Nobody would find it again.
        Listen::At(address) if address.port() == 0 => return None,
        Listen::At(address) => address.port().to_string(),
        Listen::Off => "off".into(),
    };
    Some(Path::new(DEFAULT).join(name))
}

/// Where nodes with another port of Redis clients keep keys, if this is the directory of such a port, too.
pub(crate) fn with_keys_beside(directory: &Path) -> Vec<PathBuf> {
    let folder = Path::new(DEFAULT);
    if directory.parent() != Some(folder) {
        return Vec::new();
    }
    let beside = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<_> = beside.filter(|path| path != directory && has_keys(path)).collect();
    found.sort();
    found
}

/// A path that still says where it is when the node runs in another directory next time.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Whether a directory belongs to a node of a cluster.
pub(crate) fn is_of_cluster(directory: &Path) -> bool {
    directory.join(CLUSTER).exists()
}

/// Whether a directory that cannot be used has files, as far as anybody can tell: who started empty
/// in its place would believe them lost.
pub(crate) fn may_have_files(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut files) => files.next().is_some(),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => owned(directory).is_some(),
        Err(_) => false,
    }
}

/// The first of a node's files that its user may not use, although the directory is its own. Without this
/// each would be an error of its own, some of them only while the node runs.
pub(crate) fn unusable(directory: &Path) -> Option<PathBuf> {
    let refuses = |path: &Path, rights| access(path, rights) == Err(Errno::ACCESS);
    FOLDERS.iter().map(|name| directory.join(name)).find_map(|folder| {
        if refuses(&folder, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK) {
            return Some(folder);
        }
        let files = fs::read_dir(&folder).into_iter().flatten().flatten();
        files.map(|file| file.path()).find(|file| refuses(file, Access::READ_OK))
    })
}

/// Why a directory cannot be used, and what to do.
pub(crate) fn described(directory: &Path, error: &DirectoryError) -> String {
    match error {
        DirectoryError::Io { path, error } => explained(directory, path, error),
        other => other.to_string(),
    }
}

/// What the system refuses about a file of a data directory, and what to do.
pub(crate) fn explained(directory: &Path, file: &Path, error: &io::Error) -> String {
    let what = format!("{}: {error}", file.display());
    let elsewhere = "select another directory with --data-dir DIR";
    match error.kind() {
        ErrorKind::PermissionDenied => {
            let user = rustix::process::geteuid().as_raw();
            match owned(directory).map(absolute) {
                Some(path) => format!(
                    "{what}; corelane runs as user {user}, who must own the data directory: \
                     chown -R {user} {}",
                    path.display()
                ),
                None => format!(
                    "{what}; corelane runs as user {user}, who cannot create {}: {elsewhere}",
                    absolute(directory).display()
                ),
            }
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            format!("{what}; free some space, and start the node again")
        }
        ErrorKind::ReadOnlyFilesystem | ErrorKind::NotADirectory | ErrorKind::AlreadyExists => {
            format!("{what}; {elsewhere}")
        }
        _ => what,
    }
}

/// What has to belong to the node's user: the data directory, or the folder of all of them where only
/// its owner may look into that. None if there is neither.
fn owned(directory: &Path) -> Option<&Path> {
    let folder = Path::new(DEFAULT);
    let is_default = directory.parent() == Some(folder);
    let exists = |path: &&Path| fs::metadata(path).is_ok();
    Some(directory).filter(exists).or_else(|| Some(folder).filter(|it| is_default && exists(it)))
}
