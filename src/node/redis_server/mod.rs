//! `corelane redis-server`: a node that reads the configuration and the data files of Redis.
//!
//! ```text
//! redis.conf, --DIRECTIVE --> directives --> translate --> flags of `serve`, and RedisServerSetup
//! dump.rdb, append-only files --> first_start --> the first snapshot of the data directory
//! SAVE, BGSAVE, save points --> dump_file --> dbfilename
//! ```

pub(crate) mod directives;
pub(crate) mod dump_file;
pub(crate) mod first_start;
mod known;
mod offline_shard;
mod originals;
pub(crate) mod process;
pub(crate) mod translate;

use std::io::Write;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use shards::persistence::Persistence;
use shards::settings::lasting::Values;
use shards::settings::{RedisServer, Settings};

use crate::node::startup::shard_threads::ShardThreads;
use process::PidFile;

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
    /// The manifest of a multi-part append-only file (Redis 7).
    manifest: PathBuf,
    /// The path of the single append-only file that Redis used before version 7.
    single_aof: PathBuf,
    /// Whether the last append-only file may end within a command (`aof-load-truncated`).
    allows_truncation: bool,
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
    }

    /// Starts the thread that writes `dbfilename`, and announces that the keys are loaded.
    /// `snapshots` is the state of the node's own snapshots, if it has a journal.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub(crate) fn start(
        &self,
        shards: &ShardThreads,
        snapshots: Option<Arc<Persistence>>,
    ) -> Result<Option<PidFile>, String> {
        dump_file::start(self.files.dump.clone(), self.shared.dump_file.clone(), snapshots, shards)
            .map_err(|error| format!("cannot start a thread: {error}"))?;
        let pid_file = self.pid_file.clone().and_then(PidFile::write);
        // Test containers and scripts wait for this line of Redis. A closed stderr is no error.
        let _ = writeln!(std::io::stderr(), "Ready to accept connections tcp");
        Ok(pid_file)
    }
}
