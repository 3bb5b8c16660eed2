//! Locates the data directory, and explains I/O errors about it.

use std::fmt::Display;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use controlplane::stopped::{Part, StoredState};
use dataplane::storage::directory::{DirectoryError, has_keys};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use store::journal::HeaderError;

use crate::node::options::{Listen, ServeOptions};

/// Parent of the default data directories, which are named after the Redis port.
pub(crate) const DEFAULT: &str = "corelane-data";

/// The subdirectory of the data directory whose presence marks the node as a cluster member.
const CLUSTER: &str = "cluster";

/// Subdirectories that contain only the node's own files.
const SUBDIRS: [&str; 7] =
    ["journal", "snapshots", CLUSTER, "raft", "raft/config", "raft/jobs", "jobs"];

/// Returns the data directory that `options` select.
pub(crate) fn path(options: &ServeOptions) -> Option<PathBuf> {
    if options.data_dir.is_some() {
        return options.data_dir.clone();
    }
    let name = match options.resp {
        // The port differs at each start, so the directory would not be found again.
        Listen::At(address) if address.port() == 0 => return None,
        Listen::At(address) => address.port().to_string(),
        Listen::Off => "off".into(),
    };
    Some(Path::new(DEFAULT).join(name))
}

/// The default data directories of other ports that contain keys. Empty unless `directory` is
/// itself a default one.
pub(crate) fn siblings_with_keys(directory: &Path) -> Vec<PathBuf> {
    let dir = Path::new(DEFAULT);
    if directory.parent() != Some(dir) {
        return Vec::new();
    }
    let beside = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<_> = beside.filter(|path| path != directory && has_keys(path)).collect();
    found.sort();
    found
}

/// Makes `path` absolute for messages, so that it does not depend on the working directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Whether a directory belongs to a node of a cluster.
pub(crate) fn is_of_cluster(directory: &Path) -> bool {
    directory.join(CLUSTER).exists()
}

/// The size of the files that a node reads at its start.
pub(crate) fn stored_bytes(directory: &Path) -> u64 {
    let entries = SUBDIRS.iter().flat_map(|name| fs::read_dir(directory.join(name)).ok());
    let files = entries.flatten().flatten().filter_map(|file| file.metadata().ok());

    files.map(|file| file.len()).sum()
}

/// Whether an inaccessible data directory may contain files, which would appear lost if the node
/// started without it.
pub(crate) fn may_have_files(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut files) => files.next().is_some(),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => owned(directory).is_some(),
        Err(_) => false,
    }
}

/// The first file or subdirectory that the node's user cannot access. Checking at startup avoids
/// separate errors later, some of them at run time.
pub(crate) fn unusable(directory: &Path) -> Option<PathBuf> {
    let refuses = |path: &Path, rights| access(path, rights) == Err(Errno::ACCESS);
    let run_marker = directory.join(super::crashes::FILE);
    if refuses(&run_marker, Access::READ_OK) {
        return Some(run_marker);
    }

    SUBDIRS.iter().map(|name| directory.join(name)).find_map(|dir| {
        if refuses(&dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK) {
            return Some(dir);
        }
        let files = fs::read_dir(&dir).into_iter().flatten().flatten();
        files.map(|file| file.path()).find(|file| refuses(file, Access::READ_OK))
    })
}

/// An error message for an unusable directory, with a remedy.
pub(crate) fn described(directory: &Path, error: &DirectoryError) -> String {
    match error {
        DirectoryError::Io { path, error } => explained(directory, path, error),
        DirectoryError::Identity { error: HeaderError::Version(_), .. } => error.to_string(),
        DirectoryError::Identity { .. } | DirectoryError::NoIdentity { .. } => {
            with_remedy(directory, Part::Keys, error)
        }
        other => other.to_string(),
    }
}

/// Adds the remedy for this node to the message about a damaged `part` of its directory.
pub(crate) fn with_remedy(directory: &Path, part: Part, message: impl Display) -> String {
    format!("{message}\n{}", StoredState::read(directory).remedy(part))
}

/// Adds a remedy to an error from the start of the control plane or the jobs, if their files are
/// damaged.
pub(crate) fn with_remedy_if_damaged(directory: Option<&Path>, message: String) -> String {
    let Some(state) = directory.map(StoredState::read) else { return message };

    match state.unreadable().iter().find(|file| file.is_damage) {
        Some(file) => format!("{message}\n{}", state.remedy(file.part)),
        None => message,
    }
}

/// An error message for a failed operation on `file`, with a remedy.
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

/// The directory that a permission error message tells the user to `chown`: the data directory if
/// it is visible, or else its parent `corelane-data`. `None` if neither can be found.
fn owned(directory: &Path) -> Option<&Path> {
    let dir = Path::new(DEFAULT);
    let is_default = directory.parent() == Some(dir);
    let exists = |path: &&Path| fs::metadata(path).is_ok();
    Some(directory).filter(exists).or_else(|| Some(dir).filter(|it| is_default && exists(it)))
}

/// The parts of a data directory that are rewritten from time to time, and then need their space twice.
pub(crate) fn rewritten_paths(root: &Path) -> Vec<PathBuf> {
    ["journal", "snapshots", "raft", "jobs/log"].map(|name| root.join(name)).into()
}
