//! What a member keeps in `cluster` of its data directory: who it is, and the authority's key if it
//! has a vote.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use base::file::{FileHeader, FileKind};
use serde::{Deserialize, Serialize};

use raft::peer::{Authority, Identity};
use raft::stored_file::{self, FileError};

const FOLDER: &str = "cluster";
const NODE: &str = "node";
const AUTHORITIES: &str = "authorities";

/// Who a node is, and where.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    pub(crate) identity: Identity,
    /// Where it listens for other nodes.
    pub(crate) listen: SocketAddr,
    /// Where they reach it.
    pub(crate) address: String,
    /// The last change of whom the cluster trusts that it has followed.
    #[serde(default)]
    pub(crate) trust: u64,
    /// The host name in `--peer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
}

/// See the module's text.
#[derive(Clone, Debug)]
pub(crate) struct Files(PathBuf);

impl Files {
    /// Those of a data directory; the folder is made if it is not there.
    pub(crate) fn new(directory: &Path) -> io::Result<Self> {
        let folder = directory.join(FOLDER);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        Ok(Self(folder))
    }

    /// Removes those of a data directory; whether there were any.
    pub(super) fn remove(directory: &Path) -> io::Result<bool> {
        match std::fs::remove_dir_all(directory.join(FOLDER)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Who this node is, if it belongs to a cluster.
    ///
    /// # Errors
    /// When the file is damaged.
    pub(crate) fn read(directory: &Path) -> Result<Option<Saved>, FileError> {
        stored_file::read(&directory.join(FOLDER).join(NODE), NODE)
    }

    pub(crate) fn save(&self, saved: &Saved) -> io::Result<()> {
        stored_file::prepare(&self.0.join(NODE), NODE, saved)?.commit()
    }

    /// The keys of authorities that this node has.
    pub(crate) fn authorities(&self) -> Result<Vec<Authority>, FileError> {
        Ok(stored_file::read(&self.0.join(AUTHORITIES), AUTHORITIES)?.unwrap_or_default())
    }

    pub(crate) fn save_authorities(&self, authorities: &[Authority]) -> io::Result<()> {
        stored_file::prepare(&self.0.join(AUTHORITIES), AUTHORITIES, &authorities)?.commit()
    }
}

/// The number of a data directory, which its files repeat.
pub(super) fn number(directory: &Path) -> io::Result<u64> {
    let bytes = std::fs::read(directory.join("node"))?;
    let header = FileHeader::decode(&bytes, FileKind::Node).map_err(io::Error::other)?;
    Ok(header.node.0)
}
