//! Raft snapshots: the handle that openraft holds, and the snapshot file.
//!
//! A snapshot can have hundreds of megabytes, and openraft asks for it on each attempt to reach a member that is
//! behind. It therefore gets only the path, and the file is read once the member is connected.

use std::io;
use std::path::{Path, PathBuf};

use atomic_file::stored_file;
use openraft::type_config::alias::SnapshotOf;

use crate::types::TypeConfig;
use crate::wire::Wire;

/// The snapshot's file name in the Raft group's directory. The file's header uses the same string
/// as its type.
pub(crate) const FILE: &str = "snapshot";

/// A snapshot in memory.
pub(crate) type Snapshot = SnapshotOf<TypeConfig, Vec<u8>>;
/// The form in which openraft holds a snapshot: its metadata, with either the data received from
/// the leader or the path of the local file.
pub(crate) type SnapshotHandle = SnapshotOf<TypeConfig, SnapshotData>;

#[derive(Clone)]
pub(crate) enum SnapshotData {
    /// The snapshot data received from the leader.
    Received(Vec<u8>),
    /// The path of this node's snapshot file.
    Stored(PathBuf),
}

/// Loads a snapshot's data, blocking the thread. A stored snapshot may have been replaced by a
/// newer one.
pub(crate) fn load(SnapshotHandle { meta, snapshot }: SnapshotHandle) -> io::Result<Snapshot> {
    match snapshot {
        SnapshotData::Received(snapshot) => Ok(Snapshot { meta, snapshot }),
        SnapshotData::Stored(file) => {
            read(&file)?.ok_or_else(|| invalid(format!("{} is missing", file.display())))
        }
    }
}

/// Reads a snapshot's file, if it exists.
pub(crate) fn read(file: &Path) -> io::Result<Option<Snapshot>> {
    let read = stored_file::read_bytes(file, FILE);
    let Some(bytes) = read.map_err(|error| invalid(error.to_string()))? else { return Ok(None) };
    let (meta, snapshot) =
        split_head(bytes).ok_or_else(|| invalid(format!("{}: no head", file.display())))?;
    Ok(Some(Snapshot { meta, snapshot }))
}

/// Decodes a value from the front of `bytes`, and returns the rest in the same allocation.
pub(crate) fn split_head<T: Wire>(mut bytes: Vec<u8>) -> Option<(T, Vec<u8>)> {
    let mut rest = &bytes[..];
    let head = T::take(&mut rest)?;
    bytes.drain(..bytes.len() - rest.len());
    Some((head, bytes))
}

pub(crate) fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
