//! Passes the keys of a node without a journal to its successor in an upgrade, through one
//! anonymous memory file for each shard. docs/internals/storage-format.md describes the format.

#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::sync::Arc;

use shards::command::Shard;
use storage::loading::{KeysExceedLimit, LoadRouter, Stopped};
use store::ScanCursor;
use store::journal::{LoadError, Position, Recorder};
use store::snapshot::{Chunk, ChunkHead, Walk};

/// Size of a chunk header in the key transfer file of an upgrade: the length of the records, and
/// the first and last scan cursor that they cover.
const HEADER_BYTES: usize = 3 * size_of::<u64>();

/// Error from loading the keys of the previous process.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// A file is unreadable or incomplete.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A shard failed to load one of the transferred records.
    #[error("{0}")]
    Load(LoadError),
    /// The keys do not fit beside those of the previous process.
    #[error("the container's {} MiB do not hold a second copy of the keys", .0.limit >> 20)]
    Full(KeysExceedLimit),
    /// The shards stopped before all keys were loaded.
    #[error("the node is shutting down")]
    Stopped,
}

impl From<Stopped> for TransferError {
    fn from(stopped: Stopped) -> Self {
        match stopped {
            Stopped::Load(error) => Self::Load(error),
            Stopped::Full(error) => Self::Full(error),
            Stopped::Gone => Self::Stopped,
        }
    }
}

/// Writes the keys of a frozen shard to a memory file, from which the new process of a hot upgrade
/// loads them.
pub struct KeyExport {
    file: Arc<File>,
    walk: Walk,
    recorder: Recorder,
    chunk: Chunk,
    buffer: Vec<u8>,
}

impl KeyExport {
    /// Begins to write the keys of `shard` to `file`.
    pub fn new(shard: &Shard, file: Arc<File>) -> Self {
        Self {
            file,
            walk: Walk::new(shard.partition.slots(shard.id)).with_catalog(),
            recorder: Recorder::new(shard.id),
            chunk: Chunk::default(),
            buffer: Vec::new(),
        }
    }

    /// Writes the next chunk. Returns `true` once the file is complete.
    pub fn step(&mut self, shard: &Shard) -> io::Result<bool> {
        let Self { file, walk, recorder, chunk, buffer } = self;
        if walk.is_done() {
            return (&**file).write_all(&[0; HEADER_BYTES]).map(|()| true);
        }
        walk.step(&shard.store, recorder, Position(0), chunk)
            .map_err(|_| io::Error::other("a command still holds a slot"))?;
        if chunk.records.is_empty() {
            return Ok(false);
        }
        // The parts of a large collection have no range before the last one.
        let (from, to) = match chunk.continues {
            true => (ScanCursor(0), ScanCursor::END),
            false => (chunk.head.from, chunk.head.to),
        };
        buffer.clear();
        for word in [chunk.records.len() as u64, from.0, to.0] {
            buffer.extend_from_slice(&word.to_le_bytes());
        }
        chunk.records.pieces(&mut |piece| buffer.extend_from_slice(piece));
        let mut lent = Vec::new();
        chunk.records.clear(&mut lent);
        lent.into_iter().for_each(|id| recorder.take_back(id));
        (&**file).write_all(buffer).map(|()| false)
    }
}

/// Sends the keys in `files` to the shards, and waits until they are loaded.
///
/// # Errors
/// See [`TransferError`].
pub fn import(files: Vec<File>, mut homes: LoadRouter) -> Result<(), TransferError> {
    let mut records = Vec::new();
    for mut file in files {
        file.rewind()?;
        let mut file = BufReader::new(file);
        loop {
            let mut header = [[0; size_of::<u64>()]; 3];
            file.read_exact(header.as_flattened_mut())?;
            let [len, from, to] = header.map(u64::from_le_bytes);
            if len == 0 {
                break;
            }
            records.clear();
            if file.by_ref().take(len).read_to_end(&mut records)? as u64 != len || from >= to {
                return Err(io::Error::from(io::ErrorKind::InvalidData).into());
            }
            let (from, to) = (ScanCursor(from), ScanCursor(to));
            homes.chunk(&ChunkHead { from, to, ..Chunk::default().head }, &records)?;
        }
    }
    Ok(homes.end()?)
}

/// Writes the keys of a shard that runs no event loop, for [`import`].
///
/// # Errors
/// If the file cannot be written.
pub fn export(shard: &Shard, file: &File) -> io::Result<()> {
    let mut export = KeyExport::new(shard, Arc::new(file.try_clone()?));
    while !export.step(shard)? {}
    Ok(())
}
