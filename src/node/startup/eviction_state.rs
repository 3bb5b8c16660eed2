//! The file with the idle times and counters of keys, which a clean stop and an upgrade pass on.
//!
//! It is optional: without it the node only evicts less accurately at first, so no error here stops
//! the node. docs/internals/storage-format.md describes the format.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atomic_file::AtomicFile;
use dataplane::shard::ShardHandle;

use super::shard_threads::ShardThreads;

const FILE_NAME: &str = "eviction";
const MAGIC: &[u8] = b"corelane eviction 1\n";
/// Time after which an upgrade continues without the state of the remaining shards.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the shards apply `sections` once their keys are loaded. Call this before they start.
pub(crate) fn pass_to(shards: &[Arc<ShardHandle>], sections: Vec<u8>) {
    if !sections.is_empty() {
        let sections = Arc::new(sections);
        shards.iter().for_each(|shard| shard.eviction_state.inherit(sections.clone()));
    }
}

/// Passes the content of `file` to the shards.
pub(crate) fn load(file: &File, shards: &[Arc<ShardHandle>]) {
    match read(file) {
        Ok(sections) => pass_to(shards, sections),
        Err(error) => tracing::warn!(%error, "cannot read the idle times and counters of keys"),
    }
}

/// Loads the file of a data directory, and makes the shards export their state when they stop. The
/// file is removed, because it would be outdated after a crash.
pub(crate) fn take_from(data_dir: &Path, shards: &[Arc<ShardHandle>]) {
    shards.iter().for_each(|shard| shard.eviction_state.request_at_stop());

    let path = data_dir.join(FILE_NAME);
    let taken = File::open(&path).map(|file| load(&file, shards));
    match taken.and_then(|()| fs::remove_file(&path)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(%error, "cannot use {}", path.display());
        }
        _ => {}
    }
}

/// Stores the state that the shards have exported when they stopped.
pub(crate) fn save_to(data_dir: &Path, shards: &[Arc<ShardHandle>]) {
    let parts: Vec<_> = shards.iter().filter_map(|shard| shard.eviction_state.take()).collect();
    if parts.iter().all(Vec::is_empty) {
        return;
    }

    let path = data_dir.join(FILE_NAME);
    let saved = AtomicFile::create(&path, 0o600).and_then(|file| {
        write(file.file(), &parts)?;
        file.commit()
    });
    if let Err(error) = saved {
        tracing::warn!(%error, "cannot write {}", path.display());
    }
}

/// Writes the state of running shards to `file`.
pub(crate) fn export(shards: &ShardThreads, file: &File) -> io::Result<()> {
    for (shard, waker) in shards.handles.iter().zip(&shards.wakers) {
        shard.eviction_state.request();
        waker.wake();
    }

    let deadline = Instant::now() + EXPORT_TIMEOUT;
    let mut parts = Vec::new();
    for shard in shards.handles.iter() {
        let mut part = shard.eviction_state.take();
        while part.is_none() && !shard.is_leaving() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
            part = shard.eviction_state.take();
        }
        parts.extend(part);
    }

    write(file, &parts)
}

fn write(mut file: &File, parts: &[Vec<u8>]) -> io::Result<()> {
    file.write_all(MAGIC)?;
    parts.iter().try_for_each(|part| file.write_all(part))
}

fn read(mut file: &File) -> io::Result<Vec<u8>> {
    let mut magic = [0; MAGIC.len()];
    file.rewind()?;
    file.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Err(io::Error::new(ErrorKind::InvalidData, "the file has an unknown format"));
    }

    let mut sections = Vec::new();
    file.read_to_end(&mut sections)?;
    Ok(sections)
}
