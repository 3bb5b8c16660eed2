//! The settings that only a node of `corelane redis-server` has.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::acl::file::ConfiguredUsers;
use crate::persistence::Persistence;

/// The directives of `corelane redis-server` that the shards need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisServer {
    /// Whether clients of other machines are rejected while the default user has no password.
    pub protected_mode: bool,
    /// The `appendonly` directive. Even without it, the node keeps a journal if `save` points are
    /// configured.
    pub appendonly: bool,
    /// The path of the configuration file, or empty.
    pub config_file: String,
    /// The file of ACL LOAD and ACL SAVE.
    pub acl_file: Option<PathBuf>,
    /// The ACL users that the `user` directives or `acl_file` defined at startup.
    pub users: Arc<ConfiguredUsers>,
    /// Directives such as `dir` that CONFIG GET reports and CONFIG SET cannot change.
    pub reported: Arc<BTreeMap<String, String>>,
    /// The state of `dbfilename`, shared with the thread that writes it.
    pub dump_file: Arc<DumpFile>,
}

/// The state of the RDB file that SAVE and BGSAVE write.
#[derive(Debug, Default)]
pub struct DumpFile {
    /// The requests to save the RDB file, and the outcome of the last save.
    pub saves: Persistence,
    /// Whether the node shuts down after the next save (SHUTDOWN SAVE).
    pub shuts_down: AtomicBool,
    /// Whether SIGTERM must write the file first if there are save points. False until the keys
    /// are loaded, and once the node has saved for its exit or got SHUTDOWN NOSAVE.
    pub saves_at_exit: AtomicBool,
}

/// Two values are equal only if they are the same object, because their state changes independently
/// of the settings that are being compared.
impl PartialEq for DumpFile {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for DumpFile {}
