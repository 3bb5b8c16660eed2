//! What commands know about the rest of the node.

#![forbid(unsafe_code)]

use std::io;
use std::path::Path;
use std::sync::Arc;

use store::stats::ShardStats;

use super::{ClientTotals, ClusterNode, CommandError};
use crate::session::Session;
use crate::settings::Settings;
use crate::time::Nanos;

/// Connection state that CLIENT LIST reports in addition to the session.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnStats {
    /// Bytes of requests that have been received but not yet executed.
    pub unread: usize,
    /// Bytes of replies that have been encoded but not yet sent.
    pub unsent: usize,
    /// The part of `unsent` that consists of references to large values.
    pub unsent_large_values: usize,
    /// Memory of the client's blocked command, in bytes.
    pub blocked_bytes: usize,
    /// Total bytes received.
    pub received: u64,
    /// Total bytes sent.
    pub sent: u64,
    /// The socket's file descriptor.
    pub descriptor: i32,
    /// Whether the client waits in a blocking command such as BLPOP.
    pub blocked: bool,
    /// Whether the client waits for the end of CLIENT PAUSE.
    pub postponed: bool,
}

/// Node-level services that commands use.
pub trait NodeApi {
    /// The static node information that INFO and HELLO report.
    fn info(&self) -> &NodeInfo;
    /// Visits all clients but the one whose command is being executed.
    fn each_client(&self, visit: &mut dyn FnMut(&Session, ConnStats));
    /// The sums over the clients of [`Self::each_client`].
    fn client_totals(&self) -> ClientTotals {
        let mut totals = ClientTotals::default();
        self.each_client(&mut |session, stats| totals.add(session, stats));
        totals
    }
    /// Connection state of the client whose command is being executed.
    fn own_stats(&self) -> ConnStats;
    /// Changes the settings of the whole node. `change` derives new settings from the current ones,
    /// and is called again after a concurrent update.
    ///
    /// # Errors
    /// The error of `change`, or too many updates.
    fn change_settings(
        &mut self,
        change: &mut dyn FnMut(&Settings) -> Result<Settings, CommandError>,
    ) -> Result<Settings, CommandError>;
    /// Connections accepted so far.
    fn connections_accepted(&self) -> u64;
    /// Connections refused so far.
    fn connections_refused(&self) -> u64;
    /// Resident memory of the process in bytes.
    fn resident_bytes(&self) -> u64;
    /// Reads the monotonic clock, for timing commands.
    fn monotonic(&self) -> Nanos;
    /// Reads the wall clock, in microseconds since 1970.
    fn wall_clock_us(&self) -> u64;
    /// The statistics of all shards of the node; empty if unavailable.
    fn shard_stats(&self) -> &[Arc<ShardStats>] {
        &[]
    }
    /// System and user CPU time of the process, in seconds.
    fn cpu_seconds(&self) -> [f64; 2] {
        [0.0; 2]
    }
    /// Unpredictable bytes for passwords, if the system provides them.
    fn secure_random(&self, _len: usize) -> Option<Vec<u8>> {
        None
    }
    /// Shuts the node down, like SIGTERM.
    fn shut_down(&mut self) {}

    /// The size of a file in bytes, unless it is missing.
    fn file_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }

    /// Reads a small file, for ACL LOAD.
    ///
    /// # Errors
    /// If the file is unreadable or too large.
    fn read_file(&self, _path: &Path) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Replaces a file atomically, for ACL SAVE and CONFIG REWRITE.
    ///
    /// # Errors
    /// If the file cannot be written.
    fn replace_file(&self, _path: &Path, _content: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Memory of the machine in bytes.
    fn system_memory(&self) -> u64 {
        0
    }
    /// This shard's network counters.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

/// A shard's network counters since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// Bytes received.
    pub received: u64,
    /// Bytes sent.
    pub sent: u64,
    /// Number of receive operations.
    pub receives: u64,
    /// Number of send operations.
    pub sends: u64,
    /// Time spent working rather than waiting for events.
    pub busy: Nanos,
    /// Clients disconnected for exceeding the query buffer limit.
    pub closed_input: u64,
    /// Clients disconnected for exceeding the output buffer limit.
    pub closed_output: u64,
    /// Clients disconnected because of `maxmemory-clients`.
    pub evicted: u64,
}

/// Static information about a running node.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    /// Corelane's version.
    pub version: String,
    /// The I/O driver: `uring` or `epoll`.
    pub driver: &'static str,
    /// Port of the standalone RESP listener.
    pub port: u16,
    /// The process ID.
    pub pid: u32,
    /// The run ID: forty hexadecimal digits, new with each start.
    pub run_id: String,
    /// Start time, in seconds since the Unix epoch.
    pub started: u64,
    /// Path of the program.
    pub executable: String,
    /// Operating system name, release and architecture.
    pub os: String,
    /// Number of shards of this node.
    pub shards: u16,
    /// Each shard as a Redis Cluster node, in shard order; empty without cluster ports.
    pub cluster: Arc<[ClusterNode]>,
}
