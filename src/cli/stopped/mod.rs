//! The commands for the data directory of a stopped node.
//!
//! Each first prints what the directory holds, and then what becomes of each part. None deletes or
//! overwrites anything.

mod contents;
pub(crate) mod inspect;
mod keys;
pub(crate) mod leave;
pub(crate) mod salvage;

use std::io;
use std::path::{Path, PathBuf};

use controlplane::stopped::{ConvertError, Converted, KeptIdentity, Unreadable};
use dataplane::storage::directory::{
    DataDirectory, DirectoryError, JOURNAL, RAFT_CONFIG, SNAPSHOTS,
};

use crate::node::startup::data_dir;
use crate::node::startup::storage::open_directory;

/// Why a command for a stopped directory has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoppedError {
    #[error("{} is no data directory", .0.display())]
    NoDataDirectory(PathBuf),
    #[error("{} is not empty: name a new directory", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} is in use by {by}: stop that node first", path.display())]
    InUse { path: PathBuf, by: String },
    #[error("{}", data_dir::described(path, error))]
    Unusable { path: PathBuf, error: DirectoryError },
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("{}: {error}", path.display())]
    Convert { path: PathBuf, error: ConvertError },
    #[error("the result is incomplete: {0}")]
    Incomplete(Unreadable),
    #[error(transparent)]
    Output(#[from] io::Error),
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> StoppedError {
    move |error| StoppedError::File { path: path.to_owned(), error }
}

fn require_data_directory(path: &Path) -> Result<(), StoppedError> {
    for name in ["node", JOURNAL, SNAPSHOTS, RAFT_CONFIG] {
        match path.join(name).try_exists() {
            Ok(true) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(at(path)(error));
            }
            Ok(false) | Err(_) => {}
        }
    }
    Err(StoppedError::NoDataDirectory(path.to_owned()))
}

/// Opens and locks a data directory for writing. Nodes that find it locked report `who`.
fn open(path: &Path, who: &str) -> Result<DataDirectory, StoppedError> {
    open_directory(path, who)
        .map_err(|error| StoppedError::Unusable { path: path.to_owned(), error })
}

/// Formats a count as `1 task` or `2 tasks`.
fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Describes the effects of a conversion on the replication and on the cluster's identity.
fn describe_effects(converted: &Converted) -> Vec<String> {
    let mut lines = Vec::new();

    if converted.has_ended_replication {
        lines.push(
            "spec.cluster was removed from the Keyspace, so the keys are no longer replicated. Apply \
             it again once the other nodes have joined",
        );
    }
    lines.extend(converted.identity.map(|identity| match identity {
        KeptIdentity::Complete => {
            "it keeps the cluster's identity, which `corelane cluster token` puts into effect"
        }
        KeptIdentity::WithoutKey => {
            "it keeps the cluster's identity, which `corelane cluster token` puts into effect. It had \
             no vote, so it lacks the key of the CA: run `corelane certificate issue` again for \
             programs without --renew"
        }
        KeptIdentity::Unused => {
            "the identity of its former cluster is in identity.old; to use it, rename that to identity"
        }
    }));
    lines.into_iter().map(String::from).collect()
}

fn warn_about_pairing(converted: &Converted) {
    if let Some(peer) = &converted.unpaired {
        eprintln!(
            "warning: this ends the pairing with {peer}: the node takes writes, and neither cluster \
             gets those of the other. To pair them again, apply spec.cluster here, and `standbyOf` \
             anew in the cluster that is to be the standby"
        );
    }
}

fn print_lines(lines: &[String]) -> io::Result<()> {
    crate::stdout::print(&(lines.join("\n") + "\n"))
}
