//! Counters of one shard, which only its own thread writes and any thread may read without a lock.
//!
//! With a single writer, an increment is a relaxed load and store rather than an atomic
//! read-modify-write. Readers do not get a consistent snapshot across counters.

#![forbid(unsafe_code)]

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use base::time::Nanos;

use crate::counter::MAX_COMMANDS;
pub use crate::counter::{CommandId, Counter};
use crate::culprit::RunningCommand;
use crate::latency::Latencies;

/// The counter values at the last CONFIG RESETSTAT, which INFO subtracts. The counters themselves
/// never decrease, since scrapers would take that for a restart.
#[derive(Debug, Default)]
pub struct Baseline {
    /// The shard's counters at the reset.
    pub stats: ShardStats,
    /// Accepted connections at the reset.
    pub accepted: u64,
    /// Rejected connections at the reset.
    pub refused: u64,
    /// Full and partial resyncs at the reset.
    pub resyncs: [u64; 2],
}

/// The definition of one counter or gauge of a shard, for metrics and INFO.
#[derive(Clone, Copy)]
pub struct Metric {
    /// The metric name in snake case, without prefix and `_total`.
    pub name: &'static str,
    /// A one-sentence description.
    pub help: &'static str,
    /// Whether the metric is a counter rather than a gauge.
    pub counter: bool,
    /// Reads the metric's value.
    pub read: fn(&ShardStats) -> u64,
}

/// Declares a shard's counters and gauges once, and generates both the struct fields and the
/// metrics table.
macro_rules! shard_stats {
    ($($kind:ident $name:ident: $help:literal;)*) => {
        /// The counters and gauges of one shard.
        #[derive(Debug, Default)]
        pub struct ShardStats {
            $(#[doc = $help] pub $name: Counter,)*
            /// Number of calls of each command, indexed by its position in the command table.
            pub calls: CommandCounts,
            /// Calls of each command that ended in an error.
            pub failed_calls: CommandCounts,
            /// Calls of each command that were rejected before execution.
            pub rejected_calls: CommandCounts,
            /// Estimated total execution time of each command in nanoseconds, from sampled calls;
            /// see [`is_timed`].
            pub command_ns: CommandCounts,
            /// For each command, its call count when its duration was last sampled. The next sample
            /// stands for all calls since then.
            covered_calls: CommandCounts,
            /// The latency histogram of each command.
            pub latencies: Latencies,
            /// The timed command that is executing, for stall reports.
            pub running_command: RunningCommand,
            /// Error replies by their code.
            pub error_codes: ErrorCounts,
            /// The counters of memcached's `stats`.
            pub memcached: MemcachedStats,
            /// Whether the process has much more resident memory than it uses. The control
            /// thread writes it.
            pub is_heap_fragmented: AtomicBool,
            /// Whether the next trim of the heap must not wait for an idle node: after MEMORY PURGE,
            /// or after compaction has copied collections. The control thread clears it.
            pub is_trim_urgent: AtomicBool,
        }

        impl ShardStats {
            /// A snapshot of the current counts.
            pub fn copy(&self) -> Self {
                let copy = Self::default();
                $(copy.$name.set(self.$name.get());)*
                let calls = self.calls.all().iter().zip(copy.calls.all());
                let failed = self.failed_calls.all().iter().zip(copy.failed_calls.all());
                let rejected = self.rejected_calls.all().iter().zip(copy.rejected_calls.all());
                let times = self.command_ns.all().iter().zip(copy.command_ns.all());
                let codes = self.error_codes.counters().zip(copy.error_codes.counters());
                calls.chain(failed).chain(rejected).chain(times).chain(codes).for_each(|(from, to)| to.set(from.get()));
                copy
            }
        }

        /// The definitions of a shard's counters and gauges, except those kept per command or error
        /// code.
        pub const METRICS: &[Metric] = &[$(Metric {
            name: stringify!($name),
            help: $help,
            counter: shard_stats!(@$kind),
            read: |stats| stats.$name.get(),
        },)*];
    };
    (@counter) => { true };
    (@gauge) => { false };
}

shard_stats! {
    counter commands: "Commands executed.";
    counter keyspace_hits: "Lookups of keys that exist.";
    counter keyspace_misses: "Lookups of keys that do not exist.";
    counter expired_keys: "Keys removed because they expired.";
    counter replica_reads: "Reads that this node has served as a replica.";
    counter relayed_reads: "Reads that this replica has passed to its primary.";
    counter expired_fields: "Fields of hashes removed because they expired.";
    counter evicted_keys: "Keys evicted because maxmemory was reached.";
    counter heap_trim_requests: "Requests to return free heap memory to the system.";
    counter errors: "Error replies.";
    counter refused_unknown: "Commands refused because their name is unknown.";
    counter refused_arity: "Commands refused because of a wrong number of arguments.";
    counter refused_unauthenticated: "Commands refused before authentication.";
    counter refused_out_of_memory: "Writes refused because maxmemory was reached.";
    counter refused_client_memory: "Commands refused because the node had no memory for the request, the work or the reply.";
    counter refused_script_memory: "Scripts that were not loaded or started because the node had no memory for them.";
    counter refused_pattern_size: "Commands refused because their pattern is too long.";
    counter refused_transaction_size: "Commands not queued because their transaction is too large.";
    counter refused_password: "Wrong passwords.";
    counter acl_command_denials: "Requests denied because the user may not run the command.";
    counter acl_key_denials: "Requests denied because the user may not access a key.";
    counter acl_channel_denials: "Requests denied because the user may not access a channel.";
    counter acl_database_denials: "Requests denied because the user may not access a database.";
    gauge tracking_clients: "Clients with CLIENT TRACKING on.";
    gauge monitors: "Clients that have sent MONITOR.";
    counter redirected: "Commands on cluster ports for keys of another shard (MOVED).";
    counter refused_cross_slot: "Commands on cluster ports with keys in several slots (CROSSSLOT).";
    counter transactions_broken: "Transactions not executed because a watched key had changed.";
    counter refused_busy: "Commands rejected with BUSY because a script has run for too long.";
    counter limit_admitted: "Requests admitted by rate limits.";
    counter limit_refused: "Requests refused by rate limits that can succeed later.";
    counter limit_never: "Requests refused by rate limits that can never succeed, because they need more than a full bucket.";
    counter limit_full: "Requests refused because there was no free rate limit bucket.";
    counter limit_would_refuse: "Requests that a RateLimitPolicy with dryRun would have refused.";
    counter limit_service_requests: "Operations on rate limits that no lease could decide, and that went to the bucket itself.";
    counter limit_looks: "Queries of rate limits that take no token.";
    counter limit_reclaimed: "Rate limit buckets removed because they were full again.";
    gauge limit_buckets: "Rate limit buckets in memory.";
    gauge limit_memory_bytes: "Memory of the rate limit buckets and their index.";
    gauge keys: "Keys in memory.";
    gauge databases: "Logical databases of the shard.";
    gauge key_shards: "1 if the shard owns keys, otherwise 0.";
    gauge connection_shards: "1 if the shard gets Redis connections, otherwise 0.";
    counter moved_connections: "Redis connections that the shard has passed to another shard.";
    counter all_slots_locked_ns: "Nanoseconds for which a script or command had locked all slots of the shard.";
    counter all_slots_scripts: "Scripts that may use any key and ran on one shard. With several key shards, each would lock all slots.";
    counter key_shard_changes: "Changes of the number of key shards in which the shard took part.";
    counter key_shard_pause_ns: "Nanoseconds for which the shard held Redis commands to change the key shards, including aborted attempts.";
    gauge expiring_keys: "Keys in memory with an expiry time.";
    gauge memory_used_bytes: "Memory of keys, values and their index, including long values that are being received or sent.";
    gauge script_bytes: "Size of the sources of the cached scripts.";
    gauge memory_waiting_bytes: "Memory of removed keys and values that is not yet returned to the system.";
}

impl ShardStats {
    /// Counts a read of a key as a keyspace hit or miss.
    #[inline]
    pub fn count_lookup(&self, hit: bool) {
        let counter = if hit { &self.keyspace_hits } else { &self.keyspace_misses };
        counter.add(1);
    }

    /// Records the measured duration of a sampled call of `command`. The sample is weighted by the
    /// number of calls since the previous sample, which were not timed.
    pub fn record_call(&self, command: impl Into<CommandId> + Copy, spent: Nanos, histogram: bool) {
        let covered = self.covered_calls.of(command);
        let calls = self.calls.of(command).get();
        let stands_for = calls.saturating_sub(covered.get());
        self.command_ns.of(command).add(spent.0 * stands_for);
        covered.set(calls);
        if histogram {
            self.latencies.record(command, spent, stands_for);
        }
    }

    /// Counts a call of a multi-shard command, whose duration is measured on the shards that run
    /// its parts.
    pub fn count_call_elsewhere(&self, command: impl Into<CommandId> + Copy) {
        self.calls.of(command).add(1);
        self.covered_calls.of(command).add(1);
    }

    /// Resets the latency histograms. Calls made since the last duration sample are left out of the
    /// new ones.
    pub fn reset_latencies(&self) {
        self.latencies.reset();
        let covered = self.covered_calls.all().iter().zip(self.calls.all());
        covered.for_each(|(covered, calls)| covered.set(calls.get()));
    }

    /// Excludes a command's earlier untimed calls from its duration statistics, so that the next
    /// sample counts only for the current call.
    pub fn count_again(&self, command: impl Into<CommandId> + Copy) {
        self.covered_calls.of(command).set(self.calls.of(command).get().saturating_sub(1));
    }

    /// Counts an error reply to a client or script, by its leading code.
    pub fn count_error(&self, text: impl AsRef<[u8]>) {
        self.errors.add(1);
        self.error_codes.of(code_of(text.as_ref())).add(1);
    }
}

/// Sampling interval of command timing. This many initial calls of a command are all timed, and
/// then one call per interval.
const TIMED_CALLS: u64 = 64;

/// Whether the duration of a command's `calls`th call is sampled. Timing every call would add a
/// tenth to the cost of a GET.
#[inline]
pub fn is_timed(calls: u64) -> bool {
    calls <= TIMED_CALLS || calls.is_multiple_of(TIMED_CALLS)
}

/// The first words of our own error replies, as INFO errorstats shows them.
pub const ERROR_CODES: [&str; 17] = [
    "BUSY",
    "CROSSSLOT",
    "Cell",
    "ERR",
    "EXECABORT",
    "LOADING",
    "MISCONF",
    "MOVED",
    "NOAUTH",
    "NOPROTO",
    "NOSCRIPT",
    "NOTBUSY",
    "OOM",
    "UNBLOCKED",
    "UNKILLABLE",
    "WRONGPASS",
    "WRONGTYPE",
];

/// Maximum distinct error codes from scripts. Together with the built-in codes, this equals
/// Valkey's limit.
const OTHER_CODES: usize = 128 - ERROR_CODES.len();
/// The error code under which errors are counted once the limit of distinct codes is reached.
const OVERFLOW: &str = "ERRORSTATS_OVERFLOW";
/// Maximum length of an error code.
const CODE_BYTES: usize = 32;

/// Extracts the error code, such as `WRONGTYPE`, from the start of an error reply.
fn code_of(text: &[u8]) -> &[u8] {
    let start = &text[..text.len().min(CODE_BYTES)];
    start.iter().position(|byte| *byte == b' ').map_or(&b"ERR"[..], |end| &text[..end])
}

/// A counter for each error code seen.
#[derive(Debug)]
pub struct ErrorCounts {
    known: [Counter; ERROR_CODES.len()],
    /// Counters of the error codes that are not built in, in order of first occurrence.
    others: Box<[(OnceLock<Box<str>>, Counter)]>,
    overflow: Counter,
}

impl Default for ErrorCounts {
    fn default() -> Self {
        let others = (0..OTHER_CODES).map(|_| Default::default()).collect();
        Self { known: Default::default(), others, overflow: Counter::default() }
    }
}

impl ErrorCounts {
    /// The counter of a code. Only the owning thread may call this.
    fn of(&self, code: &[u8]) -> &Counter {
        if let Some(number) = ERROR_CODES.iter().position(|known| known.as_bytes() == code) {
            return &self.known[number];
        }
        // Replace the characters that would break an INFO line.
        let clean =
            |byte: &u8| if matches!(byte, b'#' | b':' | b'\r' | b'\n') { b'_' } else { *byte };
        let code: Vec<u8> = code.iter().map(clean).collect();
        let code = String::from_utf8_lossy(&code);
        for (name, counter) in &self.others {
            if **name.get_or_init(|| (&*code).into()) == *code {
                return counter;
            }
        }
        &self.overflow
    }

    fn counters(&self) -> impl Iterator<Item = &Counter> {
        let others = self.others.iter().map(|(_, counter)| counter);
        self.known.iter().chain(others).chain([&self.overflow])
    }

    /// All codes and their counters. Unused entries have an empty name.
    pub fn all(&self) -> impl Iterator<Item = (&str, &Counter)> {
        let others = self.others.iter().map(|(name, _)| name.get().map_or("", |name| &**name));
        ERROR_CODES.into_iter().chain(others).chain([OVERFLOW]).zip(self.counters())
    }
}

/// A counter for each command.
#[derive(Debug)]
pub struct CommandCounts(Box<[Counter]>);

impl Default for CommandCounts {
    fn default() -> Self {
        Self((0..MAX_COMMANDS).map(|_| Counter::default()).collect())
    }
}

impl CommandCounts {
    /// The counter of one command.
    pub fn of(&self, command: impl Into<CommandId>) -> &Counter {
        &self.0[command.into().0]
    }

    /// The counters of all commands, indexed by position in the command table.
    pub fn all(&self) -> &[Counter] {
        &self.0
    }
}

/// A counter or gauge of memcached's `stats`.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names are those of memcached")]
pub enum MemcachedStat {
    Connections,
    GetHits,
    GetMisses,
    Sets,
    Items,
    Flushes,
    TouchHits,
    TouchMisses,
    DeleteHits,
    DeleteMisses,
    IncrHits,
    IncrMisses,
    DecrHits,
    DecrMisses,
    CasHits,
    CasMisses,
    CasConflicts,
    Clients,
    Keys,
    Bytes,
    BytesRead,
    BytesWritten,
}

/// One shard's values of [`MemcachedStat`].
#[derive(Debug, Default)]
pub struct MemcachedStats([Counter; MemcachedStat::BytesWritten as usize + 1]);

impl MemcachedStats {
    /// Sets all values to 0, for `stats reset`.
    pub fn reset(&self) {
        self.0.iter().for_each(|counter| counter.set(0));
    }

    /// The counter of one statistic.
    #[inline]
    pub fn of(&self, stat: MemcachedStat) -> &Counter {
        &self.0[stat as usize]
    }
}
