//! The files in a member's `cluster` directory: its identity and, on a voter, the CA keys.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use base::file::{FileHeader, FileKind};
use serde::{Deserialize, Serialize};

use atomic_file::stored_file::{self, FileError};
use raft::peer::{Authority, Identity};

pub(super) const DIR: &str = "cluster";
/// The file in the data directory with the configuration that the node has served last.
pub(crate) const CONFIGURATION: &str = "configuration";
const NODE: &str = "node";
const AUTHORITIES: &str = "authorities";

/// A member's stored identity and addresses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) identity: Identity,
    /// The bound address of the peer port.
    pub(crate) listen: SocketAddr,
    /// The peer address advertised to other nodes.
    pub(crate) address: String,
    /// The sequence number of the latest CA rotation step that the node has applied.
    #[serde(default)]
    pub(crate) trust: u64,
    /// The host name advertised to other nodes, if `--peer` gave a name instead of an IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
    /// Whether the node has joined with `--proxy-only`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) proxy_only: bool,
}

/// The `cluster` subdirectory of a data directory.
#[derive(Clone, Debug)]
pub(crate) struct Files(PathBuf);

impl Files {
    /// Opens the `cluster` subdirectory, creating it if necessary.
    pub(crate) fn new(directory: &Path) -> io::Result<Self> {
        let dir = directory.join(DIR);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        Ok(Self(dir))
    }

    /// Reads the node's identity. `None` if it belongs to no cluster.
    ///
    /// # Errors
    /// When the file is damaged.
    pub(crate) fn read(directory: &Path) -> Result<Option<Saved>, FileError> {
        stored_file::read(&directory.join(DIR).join(NODE), NODE)
    }

    pub(crate) fn save(&self, saved: &Saved) -> io::Result<()> {
        stored_file::prepare(&self.0.join(NODE), NODE, saved)?.commit()
    }

    /// Reads the CAs whose private keys this node holds.
    pub(crate) fn authorities(&self) -> Result<Vec<Authority>, FileError> {
        Ok(stored_file::read(&self.0.join(AUTHORITIES), AUTHORITIES)?.unwrap_or_default())
    }

    /// Like [`Self::authorities`], without creating the subdirectory.
    pub(super) fn read_authorities(directory: &Path) -> Result<Vec<Authority>, FileError> {
        Self(directory.join(DIR)).authorities()
    }

    pub(crate) fn save_authorities(&self, authorities: &[Authority]) -> io::Result<()> {
        stored_file::prepare(&self.0.join(AUTHORITIES), AUTHORITIES, &authorities)?.commit()
    }
}

/// The random ID of a data directory, which is repeated in its files' headers.
pub(super) fn number(directory: &Path) -> io::Result<u64> {
    let bytes = std::fs::read(directory.join("node"))?;
    let header = FileHeader::decode(&bytes, FileKind::Node).map_err(io::Error::other)?;
    Ok(header.node.0)
}
