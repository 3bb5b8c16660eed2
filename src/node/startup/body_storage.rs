//! Sets up the memory and the disk space for buffered and spooled HTTP bodies.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use proxy::{BodyStorage, BodyStorageSettings};

use super::memory_shares::{BodyShares, container_memory};
use crate::node::options::ServeOptions;

/// The subdirectories of the data directory that are rewritten from time to time.
const REWRITTEN_DIRECTORIES: [&str; 4] = ["journal", "snapshots", "raft", "jobs"];
/// The spool may use one of this many file descriptors.
const DESCRIPTORS_PER_FILE: u64 = 4;

/// `--spool-dir` is of no use.
#[derive(Debug, thiserror::Error)]
#[error("cannot create a file in --spool-dir {}: {cause}", directory.display())]
pub(crate) struct SpoolDirectoryError {
    directory: PathBuf,
    cause: io::Error,
}

/// The settings of a process without flags for the spool, which has `descriptors` for connections.
pub(crate) fn default_settings(descriptors: u64, seed: u64) -> BodyStorageSettings {
    let shares = BodyShares::within(container_memory());

    BodyStorageSettings {
        buffer_memory: shares.buffers,
        spool_memory: shares.spool,
        max_files: descriptors / DESCRIPTORS_PER_FILE,
        seed,
        ..BodyStorageSettings::default()
    }
}

/// Checks that files can be created in `--spool-dir`.
pub(crate) fn check_directory(options: &ServeOptions) -> Result<(), SpoolDirectoryError> {
    let Some(directory) = options.spool_dir.clone() else { return Ok(()) };
    let settings = BodyStorageSettings {
        directory: directory.clone(),
        seed: std::process::id().into(),
        ..BodyStorageSettings::default()
    };

    let created = BodyStorage::new(settings).create_file();
    created.map(drop).map_err(|cause| SpoolDirectoryError { directory, cause })
}

/// Applies a node's flags to `defaults`.
pub(crate) fn of_node(
    options: &ServeOptions,
    data_directory: Option<&Path>,
    defaults: BodyStorageSettings,
) -> Arc<BodyStorage> {
    let directory = options.spool_dir.as_deref().or(data_directory).unwrap_or(&defaults.directory);
    let protected = data_directory.map(|root| REWRITTEN_DIRECTORIES.map(|name| root.join(name)));

    Arc::new(BodyStorage::new(BodyStorageSettings {
        directory: super::data_dir::absolute(directory),
        protected_directories: protected.into_iter().flatten().collect(),
        max_node_bytes: options.spool_size,
        max_client_bytes: options.spool_client_size.unwrap_or(options.spool_size / 2),
        ..defaults
    }))
}
