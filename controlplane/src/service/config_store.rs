//! The stored configuration file.

use std::io;
use std::path::{Path, PathBuf};

use atomic_file::stored_file::{self, FileError, PreparedFile};
use documents::configuration::ConfigState;

use crate::api::AdminToken;
use crate::cluster::CONFIGURATION as FILE;

/// Where applied configuration is stored, or why the configuration is read-only.
#[derive(Debug)]
pub enum Home {
    /// Changes are stored in the node's data directory.
    Directory {
        /// The data directory.
        path: PathBuf,
        /// The token that authorizes writes.
        token: AdminToken,
    },
    /// Changes are rejected with this message, which names the remedy.
    ReadOnly(String),
}

/// The configuration that a node has served last, from its data directory.
///
/// # Errors
/// When it is damaged or cannot be read.
pub fn last_served(directory: &Path) -> Result<Option<ConfigState>, FileError> {
    stored_file::read(&directory.join(FILE), FILE)
}

/// The path of the stored configuration.
pub(super) fn served_file(directory: &Path) -> PathBuf {
    directory.join(FILE)
}

/// Writes `state` to a temporary file that can then replace the stored configuration.
pub(super) fn prepare(directory: &Path, state: &ConfigState) -> io::Result<PreparedFile> {
    stored_file::prepare(&directory.join(FILE), FILE, state)
}

impl Home {
    /// The data directory in which configuration changes are stored, or the reason why the
    /// configuration is read-only.
    pub(super) fn directory(&self) -> Result<&Path, &str> {
        match self {
            Self::Directory { path, .. } => Ok(path),
            Self::ReadOnly(reason) => Err(reason),
        }
    }

    /// The path of the admin token, for clients on the same machine.
    pub(super) fn token_file(&self) -> Option<String> {
        match self {
            Self::Directory { token, .. } => Some(token.file().display().to_string()),
            Self::ReadOnly(_) => None,
        }
    }
}
