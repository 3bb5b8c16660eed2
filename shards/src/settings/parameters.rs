//! The parameters of CONFIG GET and CONFIG SET, with their parsers and formatters.
//!
//! Every settable parameter takes effect, except as `ineffective` says. A few that clients query have a
//! fixed value and are read-only.

#![forbid(unsafe_code)]

use base::size::parse_bytes;
use store::EvictionPolicy;
use store::notify::EventClasses;
use store::persistence::Durability;

use super::unused::place;
use super::{BindAddress, ClientMemory, OutputLimit, Settings, UNUSED, Unused};

/// Why a value was rejected, in Valkey's words.
pub type Rejection = &'static str;

type Get = fn(&Settings) -> Vec<u8>;
type Set = fn(&mut Settings, &[u8]) -> Result<(), Rejection>;

/// A configuration parameter.
pub struct Parameter {
    /// The name in CONFIG GET and CONFIG SET.
    pub name: &'static str,
    /// Formats the current value.
    pub get: Get,
    /// Parses and applies a value; `None` for read-only parameters.
    pub set: Option<Set>,
    /// A short description for the reference page.
    pub summary: &'static str,
}

pub(super) const POLICIES: [(&str, EvictionPolicy); 10] = [
    ("noeviction", EvictionPolicy::NoEviction),
    ("allkeys-lru", EvictionPolicy::AllKeysLru),
    ("volatile-lru", EvictionPolicy::VolatileLru),
    ("allkeys-lfu", EvictionPolicy::AllKeysLfu),
    ("volatile-lfu", EvictionPolicy::VolatileLfu),
    ("allkeys-random", EvictionPolicy::AllKeysRandom),
    ("volatile-random", EvictionPolicy::VolatileRandom),
    ("volatile-ttl", EvictionPolicy::VolatileTtl),
    ("allkeys-adaptive", EvictionPolicy::AllKeysAdaptive),
    ("volatile-adaptive", EvictionPolicy::VolatileAdaptive),
];

const NO_PRIMARY: &str =
    "Accepted and discarded, since no node logs in to a primary with a password.";

fn memory(value: &[u8]) -> Result<u64, Rejection> {
    let text = std::str::from_utf8(value).ok();
    text.and_then(parse_bytes).ok_or("argument must be a memory value")
}

fn whole<T: TryFrom<i64>>(
    value: &[u8],
    least: i64,
    error_message: Rejection,
) -> Result<T, Rejection> {
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
    let n = number.ok_or("argument couldn't be parsed into an integer")?;
    if n < least {
        return Err(error_message);
    }
    T::try_from(n).map_err(|_| error_message)
}

/// Parses a number of shards. `auto` is 0.
fn shard_count(value: &[u8]) -> Result<u16, Rejection> {
    if value.eq_ignore_ascii_case(b"auto") {
        return Ok(0);
    }
    whole(value, 0, "argument must be between 0 and 65535 inclusive")
}

const fn fixed(name: &'static str, get: Get, summary: &'static str) -> Parameter {
    Parameter { name, get, set: None, summary }
}

const fn settable(name: &'static str, get: Get, set: Set, summary: &'static str) -> Parameter {
    Parameter { name, get, set: Some(set), summary }
}

/// Defines a CONFIG parameter that limits a collection type's compact encoding, such as
/// `hash-max-listpack-entries`.
macro_rules! packing {
    ($name:literal, $field:ident, $read:ident, $summary:literal) => {
        settable(
            $name,
            |s| s.packing.$field.to_string().into(),
            |s, value| {
                s.packing.$field = $read(value)?;
                Ok(())
            },
            $summary,
        )
    };
}

/// Defines the parameter for the time after which a running script causes BUSY errors, under one of
/// its aliases.
macro_rules! busy {
    ($name:literal, $summary:literal) => {
        settable(
            $name,
            |s| s.busy_reply_threshold.to_string().into(),
            |s, value| {
                s.busy_reply_threshold = entries(value)?;
                Ok(())
            },
            $summary,
        )
    };
}

/// Defines the parameter of a COMMANDLOG size threshold for requests or replies.
macro_rules! larger_than {
    ($name:literal, $field:ident, $summary:literal) => {
        settable(
            $name,
            |s| s.$field.larger_than.to_string().into(),
            |s, value| {
                s.$field.larger_than = whole(value, -1, LOG_RANGE)?;
                Ok(())
            },
            $summary,
        )
    };
}

/// Defines the parameter for the capacity of a COMMANDLOG of large requests or replies.
macro_rules! large_len {
    ($name:literal, $field:ident, $summary:literal) => {
        settable(
            $name,
            |s| s.$field.max_len.to_string().into(),
            |s, value| {
                s.$field.max_len = entries(value)?;
                Ok(())
            },
            $summary,
        )
    };
}

const LOG_RANGE: Rejection = "argument must be between -1 and 9223372036854775807 inclusive";

/// Defines the parameter for the SLOWLOG threshold, under one of its aliases.
macro_rules! slower_than {
    ($name:literal, $summary:literal) => {
        settable(
            $name,
            |s| s.slowlog_slower_than.to_string().into(),
            |s, value| {
                s.slowlog_slower_than = whole(value, -1, LOG_RANGE)?;
                Ok(())
            },
            $summary,
        )
    };
}

/// Defines the parameter for the SLOWLOG capacity, under one of its aliases.
macro_rules! slowlog_len {
    ($name:literal, $summary:literal) => {
        settable(
            $name,
            |s| s.slowlog_max_len.to_string().into(),
            |s, value| {
                s.slowlog_max_len = entries(value)?;
                Ok(())
            },
            $summary,
        )
    };
}

/// Defines a parameter that is accepted but has no effect; see [`UNUSED`].
macro_rules! unused {
    ($name:literal) => {
        settable(
            $name,
            |s| UNUSED[const { place($name) }].show(s.unused[const { place($name) }]),
            |s, value| {
                let number = match UNUSED[const { place($name) }] {
                    Unused { max: None, .. } => is_yes(value)?.into(),
                    Unused { max: Some(max), in_bytes, .. } => {
                        let number = if in_bytes { memory(value)? } else { entries(value)? };
                        u32::try_from(number).ok().filter(|n| *n <= max).ok_or(OUT_OF_RANGE)?
                    }
                };
                s.unused[const { place($name) }] = number;
                Ok(())
            },
            "Accepted without an effect.",
        )
    };
}

const OUT_OF_RANGE: Rejection = "argument is out of range";

fn yes_or_no(on: bool) -> &'static str {
    if on { "yes" } else { "no" }
}

fn is_yes(value: &[u8]) -> Result<bool, Rejection> {
    match value {
        _ if value.eq_ignore_ascii_case(b"yes") => Ok(true),
        _ if value.eq_ignore_ascii_case(b"no") => Ok(false),
        _ => Err("argument must be 'yes' or 'no'"),
    }
}

/// Parses a space-separated list of percentiles.
pub(crate) fn percentiles(text: &str) -> Result<Vec<f64>, Rejection> {
    let one = |word: &str| word.parse().ok().filter(|percent| (0.0..=100.0).contains(percent));
    let all: Option<Vec<f64>> = text.split_whitespace().map(one).collect();
    all.ok_or("Invalid latency-tracking-info-percentiles parameter value")
}

fn entries(value: &[u8]) -> Result<u64, Rejection> {
    whole(value, 0, "argument must be between 0 and 9223372036854775807 inclusive")
}

fn list_size(value: &[u8]) -> Result<i32, Rejection> {
    whole(value, i64::MIN, "argument must be between -2147483648 and 2147483647 inclusive")
}

/// All parameters, by name.
pub const PARAMETERS: &[Parameter] = &[
    settable(
        "acl-pubsub-default",
        |s| if s.acl.all_channels { "allchannels" } else { "resetchannels" }.into(),
        |s, value| {
            s.acl.all_channels = match value.to_ascii_lowercase().as_slice() {
                b"allchannels" => true,
                b"resetchannels" => false,
                _ => {
                    return Err(
                        "argument(s) must be one of the following: allchannels, resetchannels",
                    );
                }
            };
            Ok(())
        },
        "Channels of new users: `resetchannels` or `allchannels`.",
    ),
    fixed(
        "aclfile",
        |_| Vec::new(),
        "Empty, except with `corelane redis-server`. Users are stored in the journal.",
    ),
    settable(
        "acllog-max-len",
        |s| s.acl.log_max_len.to_string().into(),
        |s, value| {
            s.acl.log_max_len = entries(value)?;
            Ok(())
        },
        "Number of entries that ACL LOG keeps.",
    ),
    unused!("active-defrag-ignore-bytes"),
    unused!("active-expire-effort"),
    unused!("activedefrag"),
    unused!("activerehashing"),
    settable(
        "appendfsync",
        |s| appendfsync(s).into(),
        set_appendfsync,
        "When the journal is synced to the disk. Set by --durability at the start.",
    ),
    settable(
        "appendonly",
        |s| appendonly(s).into(),
        set_appendonly,
        "Whether changes are written to a journal. Set by --durability.",
    ),
    unused!("auto-aof-rewrite-min-size"),
    unused!("auto-aof-rewrite-percentage"),
    settable(
        "availability-zone",
        |s| s.availability_zone.clone(),
        |s, value| {
            // A control character could break the line in INFO.
            if value.iter().any(u8::is_ascii_control) {
                return Err("argument must not have control characters");
            }
            s.availability_zone = value.to_vec();
            Ok(())
        },
        "Where the node is. Clients read it with HELLO and INFO.",
    ),
    settable(
        "bind",
        |s| s.bind.clone().into(),
        set_bind,
        "Addresses for Redis clients without TLS. Set by --resp at the start.",
    ),
    busy!("busy-reply-threshold", "Milliseconds after which a running script causes BUSY errors."),
    settable(
        "client-output-buffer-limit",
        |s| {
            let show = |class: &str, limit: &OutputLimit| {
                format!("{class} {} {} {}", limit.hard, limit.soft, limit.soft_seconds)
            };
            let (normal, pubsub) = (&s.output_limit, &s.pubsub_limit);
            format!("{} {}", show("normal", normal), show("pubsub", pubsub)).into()
        },
        set_output_limit,
        "Limits for unread replies of a client: hard limit in bytes, soft limit in bytes, and \
         seconds. The client is closed at the hard limit, or if it reads nothing for these \
         seconds above the soft limit. A subscriber is then closed even if it reads. 0 is no limit.",
    ),
    settable(
        "client-query-buffer-limit",
        |s| s.client_query_buffer_limit.to_string().into(),
        |s, value| {
            // Offsets within a request are 32 bits wide.
            const RANGE: Rejection = "argument must be between 1048576 and 2147483648 inclusive";
            let bytes = memory(value)?;
            if !(1 << 20..=2 << 30).contains(&bytes) {
                return Err(RANGE);
            }
            s.client_query_buffer_limit = bytes;
            Ok(())
        },
        "Maximum number of received bytes of a client that wait for execution. The client is closed beyond it.",
    ),
    slower_than!(
        "commandlog-execution-slower-than",
        "Valkey's other name of `slowlog-log-slower-than`."
    ),
    large_len!(
        "commandlog-large-reply-max-len",
        large_reply,
        "Number of commands that COMMANDLOG keeps because of their replies."
    ),
    large_len!(
        "commandlog-large-request-max-len",
        large_request,
        "Number of commands that COMMANDLOG keeps because of their arguments."
    ),
    larger_than!(
        "commandlog-reply-larger-than",
        large_reply,
        "Length of a reply in bytes from which on COMMANDLOG shows its command. -1 is never."
    ),
    larger_than!(
        "commandlog-request-larger-than",
        large_request,
        "Length of a request in bytes from which on COMMANDLOG shows it. -1 is never."
    ),
    slowlog_len!("commandlog-slow-execution-max-len", "Valkey's other name of `slowlog-max-len`."),
    settable(
        "connection-shards",
        |s| s.connection_shards.to_string().into(),
        |s, value| {
            s.connection_shards = shard_count(value)?;
            Ok(())
        },
        "Number of shards that serve Redis connections, at least the key shards. 0 or `auto` follows the load.",
    ),
    fixed("daemonize", |_| "no".into(), "`no`, except with `corelane redis-server`."),
    fixed(
        "databases",
        |s| s.databases.to_string().into(),
        "Number of databases. The `settings` of the Keyspace can raise it to 255.",
    ),
    unused!("dynamic-hz"),
    packing!(
        "hash-max-listpack-entries",
        hash_entries,
        entries,
        "Maximum number of fields of a packed hash."
    ),
    packing!(
        "hash-max-listpack-value",
        hash_value,
        memory,
        "Maximum length of a field or value in a packed hash."
    ),
    packing!(
        "hash-max-ziplist-entries",
        hash_entries,
        entries,
        "Old name of `hash-max-listpack-entries`."
    ),
    packing!(
        "hash-max-ziplist-value",
        hash_value,
        memory,
        "Old name of `hash-max-listpack-value`."
    ),
    packing!(
        "hll-sparse-max-bytes",
        hll_sparse_bytes,
        memory,
        "Maximum size of a sparse HyperLogLog."
    ),
    unused!("hz"),
    fixed("io-threads", |_| "1".into(), "Always 1. `--shards` sets the number of shards."),
    settable(
        "key-shards",
        |s| s.key_shards.to_string().into(),
        |s, value| {
            let count = shard_count(value)?;
            if !s.has_dynamic_key_shards && count != s.key_shards {
                return Err("the node has one shard, or was started with a fixed --key-shards");
            }
            s.key_shards = count;
            Ok(())
        },
        "Maximum number of shards that own keys, rounded down to a divisor of `--shards`. 0 or `auto` follows the load. A number after `--key-shards` cannot be changed.",
    ),
    settable(
        "latency-monitor-threshold",
        |s| s.latency_threshold.to_string().into(),
        |s, value| {
            s.latency_threshold = entries(value)?;
            Ok(())
        },
        "Milliseconds from which on LATENCY LATEST shows a slow command. 0 is never.",
    ),
    settable(
        "latency-tracking",
        |s| yes_or_no(s.latency_tracking).into(),
        |s, value| {
            s.latency_tracking = is_yes(value)?;
            Ok(())
        },
        "Whether LATENCY HISTOGRAM and INFO latencystats show how long commands take.",
    ),
    settable(
        "latency-tracking-info-percentiles",
        |s| s.latency_percentiles.clone().into(),
        |s, value| {
            let text = String::from_utf8_lossy(value);
            percentiles(&text)?;
            s.latency_percentiles = text.split_whitespace().collect::<Vec<_>>().join(" ");
            Ok(())
        },
        "Percentiles that INFO latencystats shows.",
    ),
    unused!("lazyfree-lazy-eviction"),
    unused!("lazyfree-lazy-expire"),
    unused!("lazyfree-lazy-server-del"),
    unused!("lazyfree-lazy-user-del"),
    unused!("lazyfree-lazy-user-flush"),
    settable(
        "lfu-decay-time",
        |s| s.lfu_decay_time.to_string().into(),
        |s, value| {
            const RANGE: Rejection = "argument must be between 0 and 2147483647 inclusive";
            s.lfu_decay_time = whole::<i32>(value, 0, RANGE)? as u32;
            Ok(())
        },
        "Minutes without use after which the use counter of a key falls by one. 0 is never.",
    ),
    settable(
        "lfu-log-factor",
        |s| s.lfu_log_factor.to_string().into(),
        |s, value| {
            const RANGE: Rejection = "argument must be between 0 and 2147483647 inclusive";
            s.lfu_log_factor = whole::<i32>(value, 0, RANGE)? as u32;
            Ok(())
        },
        "How slowly the use counter of a key grows. With 10, it reaches its maximum of 255 after about a million uses.",
    ),
    fixed(
        "limit-buckets",
        |s| s.limit_buckets.to_string().into(),
        "Maximum number of rate limit buckets that are not full.",
    ),
    settable(
        "list-compress-depth",
        |s| s.list_compress_depth.to_string().into(),
        |s, value| {
            const RANGE: Rejection = "argument must be between 0 and 2147483647 inclusive";
            s.list_compress_depth = whole(value, 0, RANGE)?;
            Ok(())
        },
        "Accepted without an effect. Elements are never compressed.",
    ),
    packing!(
        "list-max-listpack-size",
        list_size,
        list_size,
        "Maximum number of elements of a packed list. Negative values limit its size, from -1 for 4 KiB to -5 for 64 KiB."
    ),
    packing!(
        "list-max-ziplist-size",
        list_size,
        list_size,
        "Old name of `list-max-listpack-size`."
    ),
    busy!("lua-time-limit", "Old name of `busy-reply-threshold`."),
    settable("masterauth", |_| Vec::new(), |_, _| Ok(()), NO_PRIMARY),
    settable("masteruser", |_| Vec::new(), |_, _| Ok(()), NO_PRIMARY),
    settable(
        "maxclients",
        |s| s.maxclients.to_string().into(),
        |s, value| {
            s.maxclients = whole(value, 1, "argument must be between 1 and 4294967295 inclusive")?;
            Ok(())
        },
        "Maximum number of clients.",
    ),
    settable(
        "maxmemory",
        |s| s.maxmemory.to_string().into(),
        |s, value| {
            s.maxmemory = memory(value)?;
            Ok(())
        },
        "Maximum memory of keys and values in bytes. 0 is no limit.",
    ),
    settable(
        "maxmemory-clients",
        |s| s.maxmemory_clients.to_string().into(),
        |s, value| {
            s.maxmemory_clients = ClientMemory::parse(value)?;
            Ok(())
        },
        "Maximum memory of the buffers of all clients, in bytes or as a percentage of maxmemory. \
         Above it, the largest clients are closed. 0 is no limit. In a container, the default is a \
         quarter of its memory limit.",
    ),
    unused!("maxmemory-eviction-tenacity"),
    settable(
        "maxmemory-policy",
        |s| s.policy_name().into(),
        |s, value| {
            let named =
                POLICIES.iter().find(|(name, _)| value.eq_ignore_ascii_case(name.as_bytes()));
            let error_message = "argument(s) must be one of the following: volatile-lru, volatile-lfu, \
                             volatile-random, volatile-ttl, allkeys-lru, allkeys-lfu, \
                             allkeys-random, noeviction, volatile-adaptive, allkeys-adaptive";
            s.policy = named.ok_or(error_message)?.1;
            Ok(())
        },
        "Which keys are evicted when maxmemory is reached.",
    ),
    settable(
        "maxmemory-samples",
        |s| s.samples.to_string().into(),
        |s, value| {
            s.samples = whole::<u8>(value, 1, "argument must be between 1 and 64 inclusive")?;
            if s.samples > 64 { Err("argument must be between 1 and 64 inclusive") } else { Ok(()) }
        },
        "Number of keys that are compared for each eviction.",
    ),
    unused!("min-io-threads-avoid-copy-reply"),
    unused!("min-string-size-avoid-copy-reply"),
    unused!("min-string-size-avoid-copy-reply-threaded"),
    unused!("no-appendfsync-on-rewrite"),
    settable(
        "notify-keyspace-events",
        |s| s.notify.letters().into(),
        |s, value| {
            const WRONG: Rejection = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.";
            s.notify = EventClasses::parse(value).ok_or(WRONG)?;
            Ok(())
        },
        "Key events that are published, as [letters](../cache/pubsub.md#key-events).",
    ),
    fixed("port", |s| s.port.to_string().into(), "Port of --resp."),
    unused!("prefetch-batch-max-size"),
    settable(
        "protected-mode",
        |s| yes_or_no(s.redis_server.as_ref().is_none_or(|it| it.protected_mode)).into(),
        set_protected_mode,
        "Whether clients of other machines need a password. Only `corelane redis-server` accepts `no`.",
    ),
    Parameter {
        name: "proto-max-bulk-len",
        get: |s| s.proto_max_bulk_len.to_string().into(),
        set: Some(|s, value| {
            const RANGE: Rejection = "argument must be between 1048576 and 536870912 inclusive";
            let bytes = memory(value)?;
            if !(1 << 20..=512 << 20).contains(&bytes) {
                return Err(RANGE);
            }
            s.proto_max_bulk_len = bytes as u32;
            Ok(())
        }),
        summary: "Maximum length of an argument in bytes, from 1 MiB to 512 MiB.",
    },
    unused!("rdbcompression"),
    settable(
        "repl-backlog-size",
        |s| s.backlog_size.0.to_string().into(),
        |s, value| {
            s.backlog_size.0 = memory(value)?;
            Ok(())
        },
        "Memory of the replication backlog, at least 1 MiB. The default and 0 select a sixteenth of the keys' memory, and at least 64 MiB.",
    ),
    fixed(
        "replicaof",
        |_| Vec::new(),
        "Always empty. `spec.cluster` of the Keyspace sets up replication.",
    ),
    settable(
        "requirepass",
        |s| s.requirepass.clone(),
        |s, value| {
            s.acl.password_changes += u64::from(s.requirepass != value);
            s.requirepass = value.to_vec();
            Ok(())
        },
        "Password of the default user. Empty is no password.",
    ),
    settable(
        "save",
        |s| s.save.clone().into(),
        set_save,
        "Save points, at which `corelane redis-server` writes `dbfilename`. Otherwise without an effect: the journal contains each change within a second, and the node writes a snapshot when the journal has grown. With durability `none`, only an empty value is accepted.",
    ),
    settable(
        "script-memory-limit",
        |s| s.script_memory_limit.to_string().into(),
        |s, value| {
            s.script_memory_limit = memory(value)?;
            Ok(())
        },
        "Memory that a script may use, in addition to four times the memory of the keys on its shards. 0 is no limit.",
    ),
    packing!(
        "set-max-intset-entries",
        set_integers,
        entries,
        "Maximum number of members of a packed set of integers."
    ),
    packing!(
        "set-max-listpack-entries",
        set_entries,
        entries,
        "Maximum number of members of a packed set."
    ),
    packing!(
        "set-max-listpack-value",
        set_value,
        memory,
        "Maximum length of a member of a packed set."
    ),
    fixed("slaveof", |_| Vec::new(), "Old name of `replicaof`."),
    slower_than!(
        "slowlog-log-slower-than",
        "Microseconds from which on SLOWLOG shows a command. 0 is all commands, -1 none."
    ),
    slowlog_len!("slowlog-max-len", "Number of commands that SLOWLOG keeps."),
    settable(
        "standby-window-size",
        |s| s.standby_window.to_string().into(),
        |s, value| {
            let bytes = Some(memory(value)?).filter(|bytes| (256 << 10..=60 << 20).contains(bytes));
            s.standby_window = bytes.ok_or("argument must be between 256kb and 60mb")?;
            Ok(())
        },
        "Maximum bytes that a source cluster sends to its standby in one round trip. The lower value of the two clusters counts.",
    ),
    packing!(
        "stream-node-max-bytes",
        stream_node_bytes,
        memory,
        "Maximum size of a block of stream entries."
    ),
    packing!(
        "stream-node-max-entries",
        stream_node_entries,
        entries,
        "Maximum number of entries in a block of a stream."
    ),
    settable(
        "stop-writes-on-bgsave-error",
        |s| yes_or_no(s.stops_writes_on_save_error).into(),
        |s, value| {
            s.stops_writes_on_save_error = is_yes(value)?;
            Ok(())
        },
        "With `no`, `corelane redis-server` without `appendonly` accepts writes when its disk is full or fails. The journal then ends until a restart.",
    ),
    settable(
        "tcp-keepalive",
        |s| s.tcp_keepalive.to_string().into(),
        |s, value| {
            s.tcp_keepalive =
                whole(value, 0, "argument must be between 0 and 2147483647 inclusive")?;
            Ok(())
        },
        "Seconds between TCP keep-alive probes of new connections. 0 disables them.",
    ),
    settable(
        "timeout",
        |s| s.timeout.to_string().into(),
        |s, value| {
            s.timeout = whole(value, 0, "argument must be between 0 and 2147483647 inclusive")?;
            Ok(())
        },
        "Seconds after which an idle client is closed. 0 is never.",
    ),
    settable(
        "tracking-table-max-keys",
        |s| s.tracking_table_max_keys.to_string().into(),
        |s, value| {
            s.tracking_table_max_keys = entries(value)?;
            Ok(())
        },
        "Keys that each shard remembers for CLIENT TRACKING. Further keys invalidate others. 0 is no limit.",
    ),
    fixed(
        "unixsocket",
        |s| s.unixsocket.clone().into(),
        "Path of the Unix socket. Set by --resp-socket at the start.",
    ),
    packing!(
        "zset-max-listpack-entries",
        sorted_set_entries,
        entries,
        "Maximum number of members of a packed sorted set."
    ),
    packing!(
        "zset-max-listpack-value",
        sorted_set_value,
        memory,
        "Maximum length of a member of a packed sorted set."
    ),
    packing!(
        "zset-max-ziplist-entries",
        sorted_set_entries,
        entries,
        "Old name of `zset-max-listpack-entries`."
    ),
    packing!(
        "zset-max-ziplist-value",
        sorted_set_value,
        memory,
        "Old name of `zset-max-listpack-value`."
    ),
];

fn appendonly(settings: &Settings) -> &'static str {
    let has_journal = settings.durability != Durability::None;
    yes_or_no(settings.redis_server.as_ref().map_or(has_journal, |it| it.appendonly))
}

fn set_appendonly(settings: &mut Settings, value: &[u8]) -> Result<(), Rejection> {
    match &mut settings.redis_server {
        Some(server) if settings.durability != Durability::None => {
            server.appendonly = is_yes(value)?;
            if server.appendonly && std::mem::take(&mut server.has_pending_fsync_always) {
                settings.durability = Durability::Always;
            }
        }
        Some(_) if is_yes(value)? => {
            return Err(
                "this node has no journal: run SHUTDOWN SAVE, move any appendonlydir away, and start \
                 it with appendonly yes",
            );
        }
        _ => held(value, appendonly(settings))?,
    }
    Ok(())
}

fn set_protected_mode(settings: &mut Settings, value: &[u8]) -> Result<(), Rejection> {
    match (&mut settings.redis_server, is_yes(value)?) {
        (Some(server), is_on) => server.protected_mode = is_on,
        (None, true) => {}
        (None, false) => return Err("a node that listens beyond loopback needs a password"),
    }
    Ok(())
}

fn appendfsync(settings: &Settings) -> &'static str {
    match settings.durability {
        Durability::None => "no",
        Durability::Everysec => "everysec",
        Durability::Always => "always",
    }
}

/// Sets `bind`. [`Settings::check`] requires a password for addresses beyond loopback.
fn set_bind(settings: &mut Settings, value: &[u8]) -> Result<(), Rejection> {
    /// Maximum number of addresses in `bind`, as in Valkey.
    const MAX_ADDRESSES: usize = 16;
    let words: Vec<&str> = str::from_utf8(value).unwrap_or("?").split_whitespace().collect();
    let bind = words.join(" ");
    if bind == settings.bind {
        return Ok(());
    }
    if settings.port == 0 {
        return Err("this node has no port for Redis clients: start it with --resp");
    }
    let known = |word: &&str| BindAddress::parse(word).is_some();
    if words.is_empty() || words.len() > MAX_ADDRESSES || !words.iter().all(known) {
        return Err("Failed to bind to specified addresses.");
    }
    settings.bind = bind;
    settings.is_reachable |= !settings.is_on_loopback();
    Ok(())
}

/// Changes how often the journal is synced. Without a journal, only `no` is accepted.
fn set_appendfsync(settings: &mut Settings, value: &[u8]) -> Result<(), Rejection> {
    let wanted = match value.to_ascii_lowercase().as_slice() {
        b"always" => Durability::Always,
        b"everysec" => Durability::Everysec,
        b"no" if settings.durability == Durability::None => return Ok(()),
        // Scripts for Redis expect OK, and a sync each second is safer than what they ask for.
        b"no" if settings.redis_server.is_some() => Durability::Everysec,
        b"no" => return Err("the journal is synced every second at least"),
        _ => return Err("argument(s) must be one of the following: everysec, always, no"),
    };
    if settings.durability == Durability::None {
        return Err("this node has no journal: start it with another --durability");
    }
    settings.durability = wanted;
    if let Some(server) = &mut settings.redis_server {
        server.has_pending_fsync_always = false;
    }
    Ok(())
}

/// Accepts save points for compatibility. They have no effect, because the journal persists changes
/// sooner.
fn set_save(settings: &mut Settings, value: &[u8]) -> Result<(), Rejection> {
    const WRONG: Rejection = "Invalid save parameters";
    let words: Vec<&str> = str::from_utf8(value).map_err(|_| WRONG)?.split_whitespace().collect();
    let numbers: Result<Vec<u32>, _> = words.iter().map(|word| word.parse()).collect();
    let numbers = numbers.map_err(|_| WRONG)?;
    let (points, rest) = numbers.as_chunks();
    if !rest.is_empty() || points.iter().any(|[seconds, _]| *seconds == 0) {
        return Err(WRONG);
    }
    if !points.is_empty() && settings.durability == Durability::None {
        return Err("this node stores no keys: start it with another --durability");
    }
    settings.save = words.join(" ");
    Ok(())
}

/// Validates a parameter that cannot change at runtime: only its current value is accepted.
fn held(value: &[u8], holds: &str) -> Result<(), Rejection> {
    if value.eq_ignore_ascii_case(holds.as_bytes()) {
        return Ok(());
    }
    Err("it cannot change while the node runs: start it with another --durability")
}

fn set_output_limit(settings: &mut Settings, value: &[u8]) -> Result<(), Rejection> {
    const WRONG: Rejection = "Wrong number of arguments in buffer limit configuration.";
    let text = std::str::from_utf8(value).map_err(|_| WRONG)?;
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.is_empty() || !words.len().is_multiple_of(4) {
        return Err(WRONG);
    }
    let (mut normal, mut pubsub) = (settings.output_limit, settings.pubsub_limit);
    for class in words.chunks(4) {
        let numbers = (parse_bytes(class[1]), parse_bytes(class[2]), class[3].parse::<u32>().ok());
        let (Some(hard), Some(soft), Some(soft_seconds)) = numbers else {
            return Err(
                "Error in hard, soft or soft_seconds setting in buffer limit configuration.",
            );
        };
        match class[0].to_ascii_lowercase().as_str() {
            "normal" => normal = OutputLimit { hard, soft, soft_seconds },
            "pubsub" => pubsub = OutputLimit { hard, soft, soft_seconds },
            "replica" | "slave" => {} // no client is a replica
            _ => return Err("Invalid client class specified in buffer limit configuration."),
        }
    }
    (settings.output_limit, settings.pubsub_limit) = (normal, pubsub);
    Ok(())
}

/// Looks up a CONFIG parameter by name, ignoring case.
pub fn parameter(name: &str) -> Option<&'static Parameter> {
    PARAMETERS.iter().find(|p| p.name.eq_ignore_ascii_case(name))
}
