//! `corelane redis-server`: a node that reads the configuration and the data files of Redis.
//!
//! ```text
//! redis.conf, --DIRECTIVE --> directives --> translate --> flags of `serve`, and RedisServerSetup
//! dump.rdb, append-only files --> stored_copies selects --> first_start --> the first snapshot
//! SAVE, BGSAVE, save points --> dump_file --> dbfilename
//! ```

mod append_only;
pub(crate) mod directives;
pub(crate) mod dump_file;
mod dump_history;
mod files;
pub(crate) mod first_start;
mod inventory;
mod known;
mod offline_shard;
pub(crate) mod process;
mod source;
mod stored_copies;
pub(crate) mod translate;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use shards::command::Renames;
use shards::settings::lasting::Values;
use shards::settings::{RedisServer, Settings};
use store::persistence::Durability;

use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::NodeStorage;
use append_only::AppendOnlyFiles;
use dump_file::OwnCommands;
use process::PidFile;
use stored_copies::StoredCopies;

/// The save points of Redis if the configuration has none.
const DEFAULT_SAVE: &str = "3600 1 300 100 60 10000";

/// The settings from Redis directives that the flags of `corelane serve` cannot express.
#[derive(Debug)]
pub(crate) struct RedisServerSetup {
    /// The addresses of `bind` that this machine has. The first one is also that of `--resp`.
    pub(crate) addresses: Vec<IpAddr>,
    /// The value of `bind` as CONFIG GET reports it.
    pub(crate) bind: String,
    /// The permissions of the Unix socket (`unixsocketperm`).
    pub(crate) socket_mode: Option<u32>,
    pid_file: Option<PathBuf>,
    files: DataFiles,
    renames: Renames,
    own_commands: OwnCommands,
    requirepass: Vec<u8>,
    availability_zone: Vec<u8>,
    /// Parameters from the configuration file.
    document: Values,
    /// CONFIG parameters from the command line.
    flags: Values,
    shared: RedisServer,
}

/// The absolute paths of the data files of Redis.
#[derive(Debug)]
struct DataFiles {
    dump: PathBuf,
    aof: AppendOnlyFiles,
}

/// Removes the PID file and updates the inventory when the server exits.
pub(crate) struct RunningServer {
    _pid_file: Option<PidFile>,
    copies: StoredCopies,
    has_failed_at_exit: Arc<AtomicBool>,
}

#[derive(Debug, thiserror::Error)]
#[error("the last save failed, so the RDB file lacks the newest writes")]
pub(crate) struct LastSaveError;

impl RunningServer {
    /// Ends the server, after the shards have stopped.
    pub(crate) fn finish(self) -> Result<(), LastSaveError> {
        if self.has_failed_at_exit.load(Ordering::Acquire) { Err(LastSaveError) } else { Ok(()) }
    }
}

impl Drop for RunningServer {
    fn drop(&mut self) {
        if let Err(error) = self.copies.update_inventory() {
            tracing::warn!("{error}");
        }
    }
}

impl RedisServerSetup {
    /// Applies the directives to the settings of a starting node.
    pub(crate) fn configure(&self, settings: &mut Settings) {
        settings.redis_server = Some(self.shared.clone());
        settings.requirepass.clone_from(&self.requirepass);
        settings.availability_zone.clone_from(&self.availability_zone);
        settings.sources.flags.clone_from(&self.flags);
        settings.sources.defaults.insert("save", DEFAULT_SAVE.into());
        settings.apply_sources(self.document.clone());
        // Applying the default of `appendfsync` has cleared this.
        if let Some(server) = &mut settings.redis_server {
            server.has_pending_fsync_always = self.shared.has_pending_fsync_always;
        }
    }

    /// Applies `rename-command` to this process. Call this before the shards start.
    pub(crate) fn rename_commands(&self) {
        self.renames.clone().install();
    }

    fn copies(&self, storage: &NodeStorage) -> StoredCopies {
        let has_journal = storage.durability != Durability::None;
        StoredCopies::new(&self.files, storage.path.as_deref().filter(|_| has_journal))
    }

    /// Starts the thread that writes `dbfilename`, and announces that the keys are loaded.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub(crate) fn start(
        &self,
        shards: &ShardThreads,
        storage: &NodeStorage,
    ) -> Result<RunningServer, String> {
        let copies = self.copies(storage);
        let has_failed_at_exit = dump_file::start(
            copies.clone(),
            self.own_commands.clone(),
            self.shared.dump_file.clone(),
            shards,
        )
        .map_err(|error| format!("cannot start a thread: {error}"))?;
        let pid_file = self.pid_file.clone().and_then(PidFile::write);
        process::announce_readiness();
        Ok(RunningServer { _pid_file: pid_file, copies, has_failed_at_exit })
    }
}
