//! Loads `dump.rdb` or the append-only files of Redis into a node that has no keys of its own.
//!
//! The files are read into one shard without an event loop. Its keys become the first snapshot of the
//! data directory, so an interrupted start leaves nothing behind. The files are never changed.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use ::transfer::restore::words::is;
use dataplane::shard::UpgradePhase;
use dataplane::storage::bulk::Bulk;
use dataplane::storage::directory::{JOURNAL, has_keys};
use dataplane::storage::disk::RealDisk;
use dataplane::storage::loading::LoadRouter;
use dataplane::storage::{rebuild, text_file, transfer};
use rustix::fs::{MemfdFlags, memfd_create};
use shards::rdb::RdbReader;
use shards::rdb::aof::{AofError, CommandReader, parse_manifest};

use super::offline_shard::OfflineShard;
use super::{DataFiles, RedisServerSetup, originals};
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::{NodeStorage, now};

/// Keys loaded from Redis' files for a node without a journal, kept in a file until its shards run.
pub(crate) struct PendingKeys(File, LoadRouter);

impl PendingKeys {
    /// Sends the keys to the shards.
    pub(crate) fn load(self, shards: &ShardThreads) -> Result<(), String> {
        transfer::import(vec![self.0], self.1)
            .map_err(|error| format!("cannot load the keys: {error}"))?;
        for (shard, waker) in shards.handles.iter().zip(&shards.wakers) {
            shard.upgrade.set_phase(UpgradePhase::Serve);
            waker.wake();
        }
        Ok(())
    }
}

/// Reads the files of Redis, unless the data directory has been used before.
///
/// # Errors
/// If a file is damaged, or has something that the node would lose.
pub(crate) fn prepare(
    setup: &RedisServerSetup,
    storage: &mut NodeStorage,
    shards: &[std::sync::Arc<dataplane::shard::ShardHandle>],
) -> Result<Option<PendingKeys>, String> {
    let (files, directory) = (&setup.files, storage.keys.as_ref().map(|keys| keys.directory()));
    if let Some(path) = directory.map(|it| it.path()).filter(|path| is_used(path)) {
        if originals::is_foreign(&files.dump) {
            let (dump, path) = (files.dump.display(), path.display());
            tracing::warn!(
                "{dump} has been replaced, and is not read; to restore it, stop the server and remove {path}"
            );
        }
        return Ok(None);
    }
    let (mut shard, paths) =
        (OfflineShard::new(storage.seed), files.to_load(setup.shared.appendonly)?);
    for path in &paths {
        let allows_truncation = files.allows_truncation && paths.last() == Some(path);
        read(path, *path == files.dump, allows_truncation, &mut shard)
            .map_err(|reason| format!("{}: {reason}", path.display()))?;
        tracing::info!("loaded {}", path.display());
    }
    let failed = |error| format!("cannot store the keys of Redis: {error}");
    match directory {
        _ if paths.is_empty() => Ok(None),
        Some(directory) => {
            originals::keep(&files.dump).map_err(failed)?;
            rebuild::write_snapshot(&Bulk::plain(RealDisk), directory, &shard.shard.store, now())
                .map_err(failed)?;
            Ok(None)
        }
        None => {
            let file = File::from(
                memfd_create("keys", MemfdFlags::CLOEXEC).map_err(|it| failed(it.into()))?,
            );
            transfer::export(&shard.shard, &file).map_err(failed)?;
            // Shards import keys only in this phase, in which clients wait in the backlog.
            shards.iter().for_each(|shard| shard.upgrade.set_phase(UpgradePhase::Standby));
            Ok(storage.prepare_import(shards.len()).map(|homes| PendingKeys(file, homes)))
        }
    }
}

/// Whether a data directory has been used before: it has a snapshot or a journal segment.
fn is_used(directory: &Path) -> bool {
    let mut segments = fs::read_dir(directory.join(JOURNAL)).into_iter().flatten().flatten();
    has_keys(directory) || segments.any(|file| file.path().extension().is_none())
}

impl DataFiles {
    /// The files from which to load keys, in order. As in Redis, `appendonly` selects the
    /// append-only files or the RDB file.
    fn to_load(&self, appendonly: bool) -> Result<Vec<PathBuf>, String> {
        let failed = |path: &Path, reason: String| format!("{}: {reason}", path.display());
        let exists =
            |path: &Path| path.try_exists().map_err(|error| failed(path, error.to_string()));
        match [&self.manifest, &self.single_aof].into_iter().find(|path| exists(path) != Ok(false))
        {
            Some(path) if !appendonly => {
                tracing::warn!("{} is not read, because appendonly is no", path.display())
            }
            Some(path) if *path == self.single_aof => return Ok(vec![path.clone()]),
            Some(path) => {
                let names = text_file::read(path)
                    .map_err(AofError::Io)
                    .and_then(|text| parse_manifest(&text));
                let names = names.map_err(|error| failed(path, error.to_string()))?;
                if names.is_empty() {
                    return Err(failed(path, "the manifest names no file".into()));
                }
                return Ok(names
                    .iter()
                    .map(|name| path.with_file_name(OsStr::from_bytes(name)))
                    .collect());
            }
            None => {}
        }
        Ok(Vec::from_iter(exists(&self.dump)?.then(|| self.dump.clone())))
    }
}

/// Reads RDB data, or an append-only file that may begin with RDB data.
fn read(
    path: &Path,
    is_dump: bool,
    allows_truncation: bool,
    shard: &mut OfflineShard,
) -> Result<(), String> {
    let file = File::open(path).map_err(|error| error.to_string())?;
    let mut head = Vec::new();
    (&file)
        .take(b"VALKEY".len() as u64)
        .read_to_end(&mut head)
        .map_err(|error| error.to_string())?;
    let (mut input, mut position) =
        (BufReader::with_capacity(1 << 20, head.as_slice().chain(file)), 0);
    if is_dump || head.starts_with(b"REDIS") || head.starts_with(b"VALKEY") {
        let mut reader = RdbReader::new(&mut input).map_err(|error| error.to_string())?;
        let started = now();
        while let Some(entry) = reader.next_entry().map_err(|error| error.to_string())? {
            // A later command of an append-only file may extend the expiry time.
            if !is_dump || entry.expires.is_none_or(|at| at > started) {
                shard.restore(&entry)?;
            }
        }
        for code in reader.take_libraries() {
            shard.execute(&[b"FUNCTION".to_vec(), b"LOAD".to_vec(), code])?;
        }
        position = reader.position();
    }
    if is_dump {
        Ok(())
    } else {
        replay(CommandReader::new(input, position), allows_truncation, shard)
    }
}

/// Executes the commands of an append-only file. A transaction runs only if it is complete.
fn replay(
    mut commands: CommandReader<impl BufRead>,
    allows_truncation: bool,
    shard: &mut OfflineShard,
) -> Result<(), String> {
    shard.select(0);
    let (mut unit, mut in_transaction, mut start) = (Vec::new(), false, commands.position());
    loop {
        match commands.next_command() {
            Ok(Some(command)) if is(&command, "MULTI") => in_transaction = true,
            Ok(Some(command)) if is(&command, "EXEC") => in_transaction = false,
            Ok(Some(command)) => unit.push(command),
            Ok(None) if !in_transaction => return Ok(()),
            Ok(None) | Err(AofError::Truncated) if allows_truncation => {
                tracing::warn!(
                    "the append-only file is incomplete after byte {start}, as after a crash"
                );
                return Ok(());
            }
            Ok(None) => return Err(format!("byte {start}: the file ends within a transaction")),
            Err(error) => return Err(format!("byte {start}: {error}")),
        }
        if !in_transaction {
            let replayed = unit.drain(..).try_for_each(|command| shard.replay(command));
            replayed.map_err(|reason| format!("byte {start}: {reason}"))?;
            start = commands.position();
        }
    }
}
