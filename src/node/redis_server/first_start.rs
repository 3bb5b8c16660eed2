//! Loads `dump.rdb` or the append-only files of Redis into a node, at its first start or for a
//! restore.
//!
//! The files are read into one shard without an event loop. Its keys become the first snapshot of the
//! data directory, so a damaged file changes nothing.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use ::transfer::restore::words::is;
use dataplane::shard::UpgradePhase;
use dataplane::storage::bulk::Bulk;
use dataplane::storage::disk::RealDisk;
use dataplane::storage::loading::LoadRouter;
use dataplane::storage::{rebuild, transfer};
use rustix::fs::{MemfdFlags, memfd_create};
use store::rdb::RdbReader;
use store::rdb::aof::{AofError, CommandReader};

use super::RedisServerSetup;
use super::offline_shard::OfflineShard;
use super::source::Format;
use super::stored_copies::CopyError;
use crate::node::startup::eviction_state;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::{NodeStorage, now};

/// Redis 8 writes a few bytes for its modules even if they have no data.
const MAX_EMPTY_MODULE_BYTES: u64 = 32;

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

/// Whether the node starts with a policy for which the LFU counters of the files must be converted.
fn has_adaptive_policy(setup: &RedisServerSetup) -> bool {
    let policy =
        [&setup.flags, &setup.document].into_iter().find_map(|it| it.get("maxmemory-policy"));

    policy.is_some_and(|name| name.to_ascii_lowercase().ends_with(b"-adaptive"))
}

/// Reads the files of Redis if they have the newest keys.
///
/// # Errors
/// If a file is damaged or has something that the node would lose, or if it is unclear which keys
/// are meant.
pub(crate) fn prepare(
    setup: &RedisServerSetup,
    storage: &mut NodeStorage,
    shards: &[std::sync::Arc<dataplane::shard::ShardHandle>],
) -> Result<Option<PendingKeys>, String> {
    let (copies, appendonly) = (setup.copies(storage), setup.shared.appendonly);
    let (text, mut pending) = (|error: CopyError| error.to_string(), None);
    if let Some(path) = copies.unread_aof().filter(|_| !appendonly) {
        tracing::warn!("{} is not read, because appendonly is no", path.display());
    }
    if let Some(files) = copies.select(appendonly).map_err(text)? {
        let mut shard = OfflineShard::new(storage.seed);
        shard.shard.store.rank_adaptively(has_adaptive_policy(setup));

        for path in &files.paths {
            let allows_truncation =
                setup.files.aof.allows_truncation && files.paths.last() == Some(path);
            read(path, files.format == Format::Dump, allows_truncation, &mut shard)
                .map_err(|reason| format!("{}: {reason}", path.display()))?;
            tracing::info!("loaded {}", path.display());
        }
        copies.make_room(&files).map_err(text)?;
        eviction_state::pass_to(shards, shard.eviction_state());
        pending = store(&shard, storage, shards)
            .map_err(|error| format!("cannot store the keys of Redis: {error}"))?;
    }
    match copies.take_over(appendonly) {
        // Earlier releases started without writing to these files. The dump thread tries again.
        Err(_) if copies.lacks_inventory() => {}
        result => result.map_err(text)?,
    }
    Ok(pending)
}

/// Makes the keys of `shard` the first snapshot, or returns them if the node has no journal.
fn store(
    shard: &OfflineShard,
    storage: &mut NodeStorage,
    shards: &[std::sync::Arc<dataplane::shard::ShardHandle>],
) -> std::io::Result<Option<PendingKeys>> {
    if let Some(keys) = &storage.keys {
        rebuild::write_snapshot(
            &Bulk::plain(RealDisk),
            keys.directory(),
            &shard.shard.store,
            now(),
        )?;
        return Ok(None);
    }
    let file = File::from(memfd_create("keys", MemfdFlags::CLOEXEC)?);
    transfer::export(&shard.shard, &file)?;
    // Shards import keys only in this phase, in which clients wait in the backlog.
    shards.iter().for_each(|shard| shard.upgrade.set_phase(UpgradePhase::Standby));
    Ok(storage.prepare_import(shards.len()).map(|homes| PendingKeys(file, homes)))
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
        if reader.module_bytes() > MAX_EMPTY_MODULE_BYTES {
            tracing::warn!(
                "{} has search indexes or other data of modules, which are not loaded",
                path.display()
            );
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
