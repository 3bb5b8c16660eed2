//! What operators may set while a node runs.
//!
//! Owns the values, with their defaults. `parameters` has their names and texts for CONFIG.

#![forbid(unsafe_code)]

mod parameters;
#[cfg(test)]
mod tests;
mod unused;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::limit;
use crate::notify::EventClasses;
use crate::persistence::Durability;
use crate::store::{EvictionPolicy, Packing};
use parameters::POLICIES;
pub(crate) use parameters::percentiles;
pub use parameters::{PARAMETERS, Parameter, Refusal, parameter};
pub use unused::{UNUSED, Unused};

/// When a client's pending output gets it closed; 0 is never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// At once, in bytes.
    pub hard: u64,
    /// After `soft_seconds` in which the client took nothing, in bytes. From here on no
    /// further commands of it are executed.
    pub soft: u64,
    /// See `soft`.
    pub soft_seconds: u32,
}

/// Which requests or replies COMMANDLOG shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimit {
    /// From how many bytes on; negative for never.
    pub larger_than: i64,
    /// How many it keeps.
    pub max_len: u64,
}

/// Settings of ACL users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AclSettings {
    /// Whether new users may use all channels (`acl-pubsub-default`).
    pub all_channels: bool,
    /// Entries that ACL LOG keeps.
    pub log_max_len: u64,
    /// How often CONFIG SET has changed `requirepass`.
    pub password_changes: u64,
}

/// A word of `bind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindAddress {
    /// The address.
    pub ip: IpAddr,
    /// Whether the node does without it where the machine does not have it.
    pub is_optional: bool,
}

impl BindAddress {
    /// `*` is all IPv4 addresses and `::*` all of IPv6; a `-` in front makes one optional.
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

/// See the module's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum memory of keys and values in bytes. 0 is no limit.
    pub maxmemory: u64,
    /// What goes when the limit is reached.
    pub policy: EvictionPolicy,
    /// Keys looked at for each eviction.
    pub samples: u8,
    /// Password of the default user. Empty is no password.
    pub requirepass: Vec<u8>,
    /// Settings of ACL users.
    pub acl: AclSettings,
    /// Keys that each shard tracks for its clients. 0 is no limit.
    pub tracking_table_max_keys: u64,
    /// Path of the Unix socket, or empty; fixed while the node runs.
    pub unixsocket: String,
    /// Seconds after which an idle client is closed. 0 is never.
    pub timeout: u32,
    /// Seconds between keep-alive probes; 0 for none.
    pub tcp_keepalive: u32,
    /// Clients at a time.
    pub maxclients: u32,
    /// Longest argument.
    pub proto_max_bulk_len: u32,
    /// Bytes of a client that may wait to be executed.
    pub client_query_buffer_limit: u64,
    /// Up to which size collections are packed.
    pub packing: Packing,
    /// `list-compress-depth`, which changes nothing.
    pub list_compress_depth: u32,
    /// Pending output.
    pub output_limit: OutputLimit,
    /// The same of clients that listen to channels.
    pub pubsub_limit: OutputLimit,
    /// Events about keys that are told.
    pub notify: EventClasses,
    /// Milliseconds after which a script keeps nobody waiting any more; 0 for never.
    pub busy_reply_threshold: u64,
    /// Bytes that a script may allocate, in addition to an allowance for stored data; 0 is no limit.
    pub script_memory_limit: u64,
    /// Microseconds from which on a command is in the slow log; negative for never.
    pub slowlog_slower_than: i64,
    /// Commands that the slow log keeps.
    pub slowlog_max_len: u64,
    /// Long requests that are logged.
    pub large_request: LogLimit,
    /// Long replies that are logged.
    pub large_reply: LogLimit,
    /// Milliseconds from which on LATENCY notes what took so long; 0 for never.
    pub latency_threshold: u64,
    /// Whether there are histograms of how long commands take.
    pub latency_tracking: bool,
    /// Percentiles that INFO shows of them.
    pub latency_percentiles: String,
    /// How rare it becomes that a further use of a key counts, the more have counted.
    pub lfu_log_factor: u32,
    /// Minutes without use after which a key has one use less; 0 for never.
    pub lfu_decay_time: u32,
    /// What [`UNUSED`] lists.
    pub unused: [u32; UNUSED.len()],
    /// Logical databases; fixed while the node runs.
    pub databases: u8,
    /// Buckets of rate limits of the node; fixed while the node runs.
    pub limit_buckets: u32,
    /// What a crash may take back; fixed while the node runs.
    pub durability: Durability,
    /// `save`, which changes nothing.
    pub save: String,
    /// Where the node is, for clients that prefer a near one.
    pub availability_zone: Vec<u8>,
    /// Port of the RESP listener; fixed while the node runs.
    pub port: u16,
    /// Addresses of the RESP listener.
    pub bind: String,
    /// Whether clients of the keys have, or may have had, a port beyond this machine.
    pub is_reachable: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            maxmemory: 0,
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
            output_limit: OutputLimit { hard: 0, soft: 32 << 20, soft_seconds: 10 },
            pubsub_limit: OutputLimit { hard: 32 << 20, soft: 8 << 20, soft_seconds: 60 },
            notify: EventClasses::default(),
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
            limit_buckets: limit::DEFAULT_BUCKETS,
            durability: Durability::None,
            save: String::new(),
            availability_zone: Vec::new(),
            port: 6379,
            bind: "127.0.0.1".into(),
            is_reachable: false,
        }
    }
}

impl Settings {
    /// The policy as `maxmemory-policy` names it.
    pub fn policy_name(&self) -> &'static str {
        let named = POLICIES.iter().find(|(_, policy)| *policy == self.policy);
        named.map_or("noeviction", |(name, _)| name)
    }

    /// Where Redis clients connect.
    pub fn addresses(&self) -> impl Iterator<Item = BindAddress> + '_ {
        self.bind.split_whitespace().filter_map(BindAddress::parse)
    }

    /// Whether clients reach the node from this machine only.
    pub(super) fn is_on_loopback(&self) -> bool {
        self.addresses().all(|address| address.ip.is_loopback())
    }

    /// Whether other machines can connect, so that the default user must have a password.
    pub(crate) fn needs_password(&self) -> bool {
        self.is_reachable || !self.is_on_loopback()
    }

    /// What these settings together must not be; `changed` are the parameters that were set.
    pub(crate) fn check(&self, changed: &[&str]) -> Result<(), (&'static str, Refusal)> {
        // Refused at start, too: whoever reaches the port would own the data.
        let open = self.requirepass.is_empty() && self.needs_password();
        match ["requirepass", "bind"].into_iter().find(|name| changed.contains(name)) {
            Some(name) if open => {
                Err((name, "a node that listens beyond loopback needs a password"))
            }
            _ => Ok(()),
        }
    }
}
