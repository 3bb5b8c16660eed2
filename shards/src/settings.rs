//! The runtime settings of the cache, with their defaults.
//!
//! `parameters` maps them to the names and values of CONFIG.

#![forbid(unsafe_code)]

mod client_memory;
pub(crate) mod config_file;
mod ineffective;
pub mod lasting;
mod parameters;
pub mod proxied;
mod redis_server;
#[cfg(test)]
mod tests;
mod unused;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use client_memory::ClientMemory;
use parameters::POLICIES;
pub(crate) use parameters::percentiles;
pub use parameters::{PARAMETERS, Parameter, Rejection, parameter};
pub use redis_server::{AofGuard, DumpFile, RedisServer};
use replication::BacklogSize;
use store::notify::EventClasses;
use store::persistence::Durability;
use store::{EvictionPolicy, Packing};
pub use unused::{UNUSED, Unused};

/// Limits on a client's pending output (`client-output-buffer-limit`). 0 disables a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// Bytes above which the client is closed immediately.
    pub hard: u64,
    /// Bytes above which the client's commands are suspended.
    pub soft: u64,
    /// Seconds without progress above `soft`, after which the client is closed. 0 is never.
    pub soft_seconds: u32,
}

/// The size threshold and capacity of COMMANDLOG's log of large requests or large replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimit {
    /// Size threshold in bytes. Negative disables the log.
    pub larger_than: i64,
    /// Maximum number of entries.
    pub max_len: u64,
}

/// Settings of ACL users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AclSettings {
    /// Whether new users may use all channels (`acl-pubsub-default`).
    pub all_channels: bool,
    /// Maximum number of entries in ACL LOG.
    pub log_max_len: u64,
    /// Number of times that CONFIG SET has changed `requirepass`.
    pub password_changes: u64,
}

/// One address of the `bind` setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindAddress {
    /// The IP address to listen on.
    pub ip: IpAddr,
    /// Whether the address is skipped if it cannot be bound.
    pub is_optional: bool,
}

impl BindAddress {
    /// Parses one address of `bind`. `*` is all IPv4 addresses and `::*` all IPv6 addresses. A
    /// leading `-` makes the address optional.
    fn parse(word: &str) -> Option<Self> {
        let required = word.strip_prefix('-');
        let ip = match required.unwrap_or(word) {
            "*" => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            "::*" => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            address => address.parse().ok()?,
        };
        Some(Self { ip, is_optional: required.is_some() })
    }
}

/// The cache settings that CONFIG GET and CONFIG SET expose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum memory of keys and values in bytes. 0 is no limit.
    pub maxmemory: u64,
    /// Maximum memory of the buffers of all clients; see [`Self::client_memory_limit`].
    pub maxmemory_clients: ClientMemory,
    /// The eviction policy (`maxmemory-policy`).
    pub policy: EvictionPolicy,
    /// Keys sampled per eviction.
    pub samples: u8,
    /// Password of the default user. Empty is no password.
    pub requirepass: Vec<u8>,
    /// Settings of ACL users.
    pub acl: AclSettings,
    /// Maximum keys that each shard tracks for CLIENT TRACKING. 0 is no limit.
    pub tracking_table_max_keys: u64,
    /// Path of the Unix socket, or empty; fixed while the node runs.
    pub unixsocket: String,
    /// Seconds after which an idle client is closed. 0 is never.
    pub timeout: u32,
    /// Seconds between keep-alive probes; 0 for none.
    pub tcp_keepalive: u32,
    /// Maximum number of connected clients.
    pub maxclients: u32,
    /// Maximum length of an argument, in bytes.
    pub proto_max_bulk_len: u32,
    /// Maximum unexecuted input of a client, in bytes.
    pub client_query_buffer_limit: u64,
    /// Size limits of the compact collection encodings (`hash-max-listpack-entries` and the like).
    pub packing: Packing,
    /// The value of `list-compress-depth`, which is accepted for compatibility and has no effect.
    pub list_compress_depth: u32,
    /// The output limit of normal clients.
    pub output_limit: OutputLimit,
    /// The output limit of subscribers and monitors.
    pub pubsub_limit: OutputLimit,
    /// The enabled keyspace notifications.
    pub notify: EventClasses,
    /// Whether subscribers on a cluster port also get the keyspace notifications of other shards'
    /// keys (`--cluster-key-events all`); fixed while the node runs.
    pub broadcasts_key_events: bool,
    /// Milliseconds after which commands waiting for a script get BUSY. 0 is never.
    pub busy_reply_threshold: u64,
    /// Bytes of Lua memory that a script may allocate (`script-memory-limit`), on top of four times
    /// the size of the stored data; 0 is no limit.
    pub script_memory_limit: u64,
    /// Threshold of the slow log, in microseconds. Negative disables it.
    pub slowlog_slower_than: i64,
    /// Maximum number of entries in the slow log.
    pub slowlog_max_len: u64,
    /// The threshold and capacity of COMMANDLOG's log of large requests.
    pub large_request: LogLimit,
    /// The threshold and capacity of COMMANDLOG's log of large replies.
    pub large_reply: LogLimit,
    /// Threshold of the LATENCY monitor, in milliseconds. 0 disables it.
    pub latency_threshold: u64,
    /// Whether per-command latency histograms are recorded.
    pub latency_tracking: bool,
    /// The latency percentiles that INFO shows.
    pub latency_percentiles: String,
    /// The logarithm factor of the LFU counter. Higher values make it grow more slowly.
    pub lfu_log_factor: u32,
    /// Idle minutes after which a key's LFU counter is decremented. 0 is never.
    pub lfu_decay_time: u32,
    /// The values of the [`UNUSED`] parameters, which CONFIG accepts but which have no effect.
    pub unused: [u32; UNUSED.len()],
    /// Number of logical databases; fixed while the node runs.
    pub databases: u8,
    /// Number of databases that each store must have. When the count grows, this is raised before
    /// `databases`, so that no client selects a database that a shard lacks.
    pub allocated_databases: u8,
    /// The sources of the persistent settings: flags, the configuration document and stored values.
    pub sources: lasting::Sources,
    /// The parameters that were last set through a proxy port, and so pass to the next primary.
    pub proxied: BTreeSet<&'static str>,
    /// A random number of this process, which marks its scan cursors.
    pub process_nonce: u32,
    /// The directives of `corelane redis-server`; `None` for `corelane serve`.
    pub redis_server: Option<RedisServer>,
    /// Set by SHUTDOWN NOSAVE, so that a busy script does not delay its exit.
    pub abandons_scripts: bool,
    /// The settings of the memcached port.
    pub memcached: MemcachedSettings,
    /// Maximum number of rate limit buckets on the node; fixed while the node runs.
    pub limit_buckets: u32,
    /// Maximum number of shards (worker threads) that store keys. With 0, the number adapts to the
    /// load if `has_dynamic_key_shards` is set; otherwise all shards store keys.
    pub key_shards: u16,
    /// Whether the number of key-owning shards can change; fixed while the node runs.
    pub has_dynamic_key_shards: bool,
    /// Whether the number of shards that own keys is changed continually, to test rebalancing;
    /// fixed while the node runs.
    pub cycles_key_shards: bool,
    /// Number of shards that serve Redis connections while some shards own no keys; 0 adapts the
    /// number to the load.
    pub connection_shards: u16,
    /// When changes are synced to disk; fixed while the node runs.
    pub durability: Durability,
    /// Size of the replication backlog.
    pub backlog_size: BacklogSize,
    /// Maximum bytes in flight from a source cluster to its standby.
    pub standby_window: u64,
    /// The value of `save`, which is accepted for compatibility and has no effect.
    pub save: String,
    /// The value of `stop-writes-on-bgsave-error`; see [`Self::is_journal_optional`].
    pub stops_writes_on_save_error: bool,
    /// The node's availability zone, for clients that prefer a nearby node.
    pub availability_zone: Vec<u8>,
    /// Port of the RESP listener; fixed while the node runs.
    pub port: u16,
    /// Addresses of the RESP listener.
    pub bind: String,
    /// Whether a Redis port is, or may have been, reachable from other machines, in which case the
    /// default user must keep a password.
    pub is_reachable: bool,
}

/// The settings of the memcached port; fixed while the node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemcachedSettings {
    /// Maximum size of a value.
    pub max_item_bytes: u32,
    /// Whether `flush_all` may empty database 0.
    pub allows_flush_all: bool,
    /// Whether memcached clients act as the default user without giving its password.
    pub skips_auth: bool,
}

impl Default for MemcachedSettings {
    fn default() -> Self {
        Self { max_item_bytes: 1 << 20, allows_flush_all: false, skips_auth: false }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            maxmemory: 0,
            maxmemory_clients: ClientMemory::Bytes(0),
            policy: EvictionPolicy::NoEviction,
            samples: 5,
            requirepass: Vec::new(),
            acl: AclSettings { all_channels: false, log_max_len: 128, password_changes: 0 },
            tracking_table_max_keys: 1_000_000,
            unixsocket: String::new(),
            timeout: 0,
            tcp_keepalive: 300,
            maxclients: 50_000,
            proto_max_bulk_len: 512 << 20,
            client_query_buffer_limit: 1 << 30,
            packing: Packing::default(),
            list_compress_depth: 0,
            output_limit: OutputLimit { hard: 0, soft: 32 << 20, soft_seconds: 0 },
            pubsub_limit: OutputLimit { hard: 32 << 20, soft: 8 << 20, soft_seconds: 60 },
            notify: EventClasses::default(),
            broadcasts_key_events: false,
            busy_reply_threshold: 5_000,
            script_memory_limit: crate::script::DEFAULT_MEMORY_LIMIT as u64,
            slowlog_slower_than: 10_000,
            slowlog_max_len: 128,
            large_request: LogLimit { larger_than: 1 << 20, max_len: 128 },
            large_reply: LogLimit { larger_than: 1 << 20, max_len: 128 },
            latency_threshold: 0,
            latency_tracking: true,
            latency_percentiles: "50 99 99.9".into(),
            lfu_log_factor: 10,
            lfu_decay_time: 1,
            unused: std::array::from_fn(|n| UNUSED[n].default),
            databases: 16,
            allocated_databases: 0,
            sources: lasting::Sources::default(),
            proxied: BTreeSet::new(),
            process_nonce: 0,
            redis_server: None,
            abandons_scripts: false,
            memcached: MemcachedSettings::default(),
            limit_buckets: limit::DEFAULT_BUCKETS,
            key_shards: 0,
            has_dynamic_key_shards: false,
            cycles_key_shards: false,
            connection_shards: 0,
            durability: Durability::None,
            backlog_size: BacklogSize::default(),
            standby_window: 8 << 20,
            save: String::new(),
            stops_writes_on_save_error: true,
            availability_zone: Vec::new(),
            port: 6379,
            bind: "127.0.0.1".into(),
            is_reachable: false,
        }
    }
}

impl Settings {
    /// The number of shards that store keys at startup; 0 means all. If the number can change at
    /// runtime, this is always 0, so that all shards help to load the keys.
    pub fn initial_key_shards(&self) -> u16 {
        if self.has_dynamic_key_shards { 0 } else { self.key_shards }
    }

    /// Whether writes go on without the journal when that cannot store them. As in Redis, they never do
    /// with `appendonly yes`, which `corelane serve` implies.
    #[inline]
    pub fn is_journal_optional(&self) -> bool {
        !self.stops_writes_on_save_error
            && self.redis_server.as_ref().is_some_and(|it| !it.appendonly)
    }

    /// The policy as `maxmemory-policy` names it.
    pub fn policy_name(&self) -> &'static str {
        let named = POLICIES.iter().find(|(_, policy)| *policy == self.policy);
        named.map_or("noeviction", |(name, _)| name)
    }

    /// The addresses on which the node listens for Redis clients.
    pub fn addresses(&self) -> impl Iterator<Item = BindAddress> + '_ {
        self.bind.split_whitespace().filter_map(BindAddress::parse)
    }

    /// Whether clients reach the node from this machine only.
    pub(super) fn is_on_loopback(&self) -> bool {
        self.addresses().all(|address| address.ip.is_loopback())
    }

    /// Whether other machines can connect, so that the default user must have a password.
    pub(crate) fn needs_password(&self) -> bool {
        self.redis_server.is_none() && (self.is_reachable || !self.is_on_loopback())
    }

    /// Validates the combination of settings. `changed` lists the parameters that were set.
    pub(crate) fn check(&self, changed: &[&str]) -> Result<(), (&'static str, Rejection)> {
        // Also rejected at startup: any host that reaches the port would own the data.
        let open = self.requirepass.is_empty() && self.needs_password();
        match ["requirepass", "bind"].into_iter().find(|name| changed.contains(name)) {
            Some(name) if open => {
                Err((name, "a node that listens beyond loopback needs a password"))
            }
            _ => Ok(()),
        }
    }
}
