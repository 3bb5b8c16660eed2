//! The settings that only a node of `corelane redis-server` has.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use store::persistence::Persistence;
use store::rdb::Dialect;

use crate::acl::file::ConfiguredUsers;

/// The directives of `corelane redis-server` that the shards need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisServer {
    /// Whether clients of other machines are rejected while the default user has no password.
    pub protected_mode: bool,
    /// The `appendonly` directive. Even if it is off, the node keeps its journal (write-ahead log)
    /// when `save` points are configured.
    pub appendonly: bool,
    /// Whether `appendfsync always` is configured, and waits for `appendonly` to be turned on.
    pub has_pending_fsync_always: bool,
    /// The path of the configuration file, or empty.
    pub config_file: String,
    /// The file that CONFIG REWRITE edits: `config_file` without links, if it is a regular file.
    pub rewritten_file: Option<PathBuf>,
    /// The names of the directives on the command line.
    pub command_line: Arc<BTreeSet<String>>,
    /// The file of ACL LOAD and ACL SAVE.
    pub acl_file: Option<PathBuf>,
    /// The ACL users that the `user` directives or `acl_file` defined at startup.
    pub users: Arc<ConfiguredUsers>,
    /// Directives such as `dir` that CONFIG GET reports and CONFIG SET cannot change.
    pub reported: Arc<BTreeMap<String, String>>,
    /// The save status of the RDB file (`dbfilename`), shared with the thread that writes the file.
    pub dump_file: Arc<DumpFile>,
}

/// The state of the RDB file that SAVE and BGSAVE write.
#[derive(Debug, Default)]
pub struct DumpFile {
    /// The requests to save the RDB file, and the outcome of the last save.
    pub saves: Persistence,
    /// Whether the node shuts down after the next save (SHUTDOWN SAVE).
    pub shuts_down: AtomicBool,
    /// Whether SIGTERM must write the RDB file before exiting, if `save` points are configured.
    /// False until the keys are loaded, and again after the final save or SHUTDOWN NOSAVE.
    pub saves_at_exit: AtomicBool,
    /// Whether the node exits without save points, and only leaves append-only files for Redis.
    pub hands_back: AtomicBool,
    /// The server that must be able to read the TTLs of fields. Set once the keys are loaded.
    pub dialect: OnceLock<Dialect>,
    /// Set once the keys are loaded.
    pub aof_guard: OnceLock<Box<dyn AofGuard>>,
}

/// Keeps Redis from starting with append-only files that are missing or older than the journal.
pub trait AofGuard: fmt::Debug + Send + Sync {
    /// Replaces the append-only files with ones that stop Redis, and waits for the disk.
    ///
    /// # Errors
    /// If the files cannot be replaced.
    fn install(&self) -> Result<(), Box<dyn Error>>;
}

/// Compares by identity, because the save status changes independently of the settings that are
/// being compared.
impl PartialEq for DumpFile {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for DumpFile {}
