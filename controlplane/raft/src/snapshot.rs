//! Raft snapshots: the handle that openraft holds, and the snapshot file.
//!
//! A snapshot can have hundreds of megabytes, and openraft asks for it on each attempt to reach a member that is
//! behind. It therefore gets only the path, and the file is read once the member is connected.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use atomic_file::{PRIVATE, stored_file};
use base::room::{self, Need};
use openraft::type_config::alias::SnapshotOf;

use crate::types::TypeConfig;
use crate::wire::Wire;

/// The snapshot's file name in the Raft group's directory. The file's header uses the same string
/// as its type.
pub(crate) const FILE: &str = "snapshot";
/// The longest vote or metadata in front of a state.
const MAX_HEAD_BYTES: u64 = 256 << 10;
/// The memory for restoring a snapshot in one piece, as a multiple of its size.
const RESTORE_FACTOR: usize = 4;

/// A snapshot that is ready to be restored.
pub(crate) type Snapshot = SnapshotOf<TypeConfig, Content>;
/// The form in which openraft holds a snapshot: its metadata, with either the data received from
/// the leader or the path of the local file.
pub(crate) type SnapshotHandle = SnapshotOf<TypeConfig, SnapshotData>;

pub(crate) enum SnapshotData {
    /// The snapshot data received from the leader.
    Received(Content),
    /// The path of this node's snapshot file.
    Stored(PathBuf),
}

/// The bytes of a snapshot.
pub(crate) enum Content {
    Memory(Vec<u8>),
    /// The rest of a file from its current position, if the memory has no room for it.
    File(File),
}

impl Content {
    /// Removes a value from the front. `None` if that does not decode.
    pub(crate) fn take_head<T: Wire>(&mut self) -> io::Result<Option<T>> {
        match self {
            Self::Memory(bytes) => {
                let mut rest = &bytes[..];
                let head = T::take(&mut rest);

                bytes.drain(..bytes.len() - rest.len());
                Ok(head)
            }
            Self::File(file) => {
                let mut bytes = Vec::new();
                Read::take(&*file, MAX_HEAD_BYTES).read_to_end(&mut bytes)?;

                let mut rest = &bytes[..];
                let head = T::take(&mut rest);

                file.seek_relative(-(rest.len() as i64))?;
                Ok(head)
            }
        }
    }

    /// Writes all bytes, and keeps them.
    pub(crate) fn write_to(&self, to: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::Memory(bytes) => to.write_all(bytes),
            Self::File(_) => self.peek(|from| io::copy(from, to).map(drop)),
        }
    }

    /// Lets `read` read the bytes, and keeps them.
    pub(crate) fn peek<T>(
        &self,
        read: impl FnOnce(&mut dyn BufRead) -> io::Result<T>,
    ) -> io::Result<T> {
        match self {
            Self::Memory(bytes) => read(&mut &bytes[..]),
            Self::File(file) => {
                let mut file = file;
                let start = file.stream_position()?;
                let result = read(&mut BufReader::new(file));

                file.seek(SeekFrom::Start(start))?;
                result
            }
        }
    }
}

/// Whether the node can hold a snapshot of this size beside the state that it becomes.
pub(crate) fn fits_in_memory(bytes: u64) -> bool {
    room::has(Need::Spare, (bytes as usize).saturating_mul(RESTORE_FACTOR))
}

/// Opens a snapshot's data, blocking the thread. A stored snapshot may have been replaced by a
/// newer one.
pub(crate) fn load(SnapshotHandle { meta, snapshot }: SnapshotHandle) -> io::Result<Snapshot> {
    match snapshot {
        SnapshotData::Received(snapshot) => Ok(Snapshot { meta, snapshot }),
        SnapshotData::Stored(file) => read(&file)?.ok_or_else(|| missing(&file)),
    }
}

/// Verifies a snapshot's file, if it exists, and returns it positioned at the metadata.
pub(crate) fn open(path: &Path) -> io::Result<Option<File>> {
    stored_file::open(path, FILE).map_err(|error| invalid(error.to_string()))
}

/// Reads a snapshot's file, if it exists.
pub(crate) fn read(path: &Path) -> io::Result<Option<Snapshot>> {
    let Some(mut file) = open(path)? else { return Ok(None) };

    let mut snapshot = if fits_in_memory(file.metadata()?.len()) {
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Content::Memory(bytes)
    } else {
        Content::File(file)
    };

    let no_head = || invalid(format!("{}: no head", path.display()));
    let meta = snapshot.take_head()?.ok_or_else(no_head)?;
    Ok(Some(Snapshot { meta, snapshot }))
}

/// Creates a file that disappears when it is closed.
pub(crate) fn create_unlinked(path: &Path) -> io::Result<File> {
    // A crash may have left one.
    let _ = std::fs::remove_file(path);

    let mut options = File::options();
    let file = options.read(true).write(true).create_new(true).mode(PRIVATE).open(path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}

pub(crate) fn missing(path: &Path) -> io::Error {
    invalid(format!("{} is missing", path.display()))
}

pub(crate) fn invalid(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
