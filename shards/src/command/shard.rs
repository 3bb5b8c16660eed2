//! One shard: its keys, settings and client-related state.
//!
//! The commands are in the sibling modules, and `eviction` makes room for writes.

#![forbid(unsafe_code)]

use std::sync::Arc;

use limit::{Limiter, SharedLimiter};
use replication::{FailoverRequest, ShardReplica, ShardReplication};
use store::latency::Spikes;
use store::pause::SharedPause;
use store::persistence::JournalProgress;
use store::persistence::Persistence;
use store::stats::{Baseline, ShardStats};
use store::tap::Taps;
use store::{Hasher, Store, StoreConfig, UseCounting};

use super::catalog_changes::CatalogChanges;
use super::connection::transaction;
use super::sampled_stats::Measured;
use super::{Availability, Observers, events};
use crate::acl::{AclLog, Users};
use crate::effects::Effects;
use crate::ids::{ClientId, DbId, ShardId};
use crate::memory_budget::{Allowance, MemoryBudget};
use crate::multi_shard::WaitTime;
use crate::partition::Partition;
use crate::pubsub::Subscriptions;
use crate::script::Scripts;
use crate::settings::Settings;
use crate::slot_routing::SlotRouting;
use crate::slow_log::{CommandLog, SlowLog};
use crate::time::Now;
use crate::tracking::Tracking;

/// Memory use of an empty shard.
pub const STARTUP_BYTES: usize = size_of::<Shard>() + size_of::<ShardStats>();

/// The keys and state that one core owns.
#[derive(Debug)]
pub struct Shard {
    /// Keys and values.
    pub store: Store,
    /// Rate limit buckets, which are separate from the keyspace.
    pub limiter: SharedLimiter,
    /// The current configuration.
    pub settings: Settings,
    /// This shard's counters.
    pub stats: Arc<ShardStats>,
    /// This shard's index within the node.
    pub id: ShardId,
    /// The assignment of slots to shards.
    pub partition: Partition,
    /// Memory use of all shards, for the node-wide `maxmemory`.
    pub budget: Option<Arc<MemoryBudget>>,
    pub(super) allowance: Allowance,
    /// The memory of all shards' keys from which writes are refused, because the node has no more.
    /// It evicts only if `maxmemory` is a little higher. 0 is no ceiling.
    pub memory_ceiling: u64,
    /// The memory that the latest write which lacked room has asked for, until the server takes it.
    pub refused_bytes: std::cell::Cell<usize>,
    /// The lowest memory of the node that a write has seen since it has exceeded the ceiling.
    pub(super) lowest_above_ceiling: Option<u64>,
    /// The node-wide state of CLIENT PAUSE.
    pub pause: Arc<SharedPause>,
    /// The cached Lua scripts and function libraries.
    pub scripts: Scripts,
    /// Pub/sub subscriptions.
    pub subscriptions: Subscriptions,
    /// Pending side effects of commands on other clients and shards.
    pub effects: Effects,
    /// The node's snapshot state.
    pub persistence: Arc<Persistence>,
    /// The journal's progress, for WAITAOF.
    pub journal_progress: JournalProgress,
    /// The state of the replica set, while this node is the primary of a replicated cache.
    pub replication: Option<ShardReplication>,
    /// The shard's replication state while this node is not the primary but serves Redis clients
    /// itself, such as reads on a replica.
    pub replica: Option<Box<ShardReplica>>,
    /// The node's pending FAILOVER request, if any, for the replication thread.
    pub failover: Arc<FailoverRequest>,
    /// Which slots this node serves, once the cache has been sharded.
    pub routing: Option<Box<SlotRouting>>,
    /// Whether loading or a journal failure restricts commands.
    pub availability: Availability,
    /// Whether an upgrade is moving the keys between two processes. None is evicted meanwhile.
    pub is_handing_over_keys: bool,
    /// Whether commands need ACL checks, MONITOR reporting or client tracking. While these features
    /// are unused, their only cost is a test of this flag.
    pub has_hooks: bool,
    /// The node's ACL users.
    pub users: Users,
    /// The keys that this shard's clients may have cached.
    pub tracking: Tracking,
    /// The node's monitors and tracking clients.
    pub observers: Observers,
    /// The active `corelane tap` sessions, which trace this shard's commands live.
    pub taps: Taps,
    /// The node's ACL LOG entries; used only on the first shard.
    pub(super) acl_log: AclLog,
    /// Recent changes of ACL users and function libraries that came through a shard's Redis Cluster
    /// port, so that the same command on another shard's port is not applied twice.
    pub(super) catalog_changes: CatalogChanges,
    /// Whether the running command has deleted hash fields by expiring them, which affects its
    /// keyspace notifications.
    pub(super) has_expired_fields: bool,
    /// Whether the configured users of `corelane redis-server` are waiting to be applied until the
    /// stored users have been loaded.
    pub(super) has_unapplied_users: bool,
    /// Whether the default user was loaded from disk with `nopass`, which a configured password
    /// overrides.
    pub(super) has_loaded_nopass: bool,
    /// Whether [`Shard::store_restored_password`] has yet to run.
    pub has_unstored_password: bool,
    /// Whether a change of the configuration document has superseded a value that CONFIG REWRITE
    /// stored.
    pub(super) has_outdated_settings: bool,
    /// The node's COMMANDLOG; used only on the first shard.
    pub(super) command_logs: [SlowLog; CommandLog::NAMES.len()],
    /// The node's latency spikes; used only on the first shard.
    pub(super) spikes: Spikes,
    /// Number of upcoming commands whose duration is always measured. Otherwise only a sample of
    /// the fast commands is timed.
    pub(super) timed_calls: u32,
    /// Minimum sizes of the requests and replies that COMMANDLOG records.
    pub(super) large: [usize; 2],
    /// Minimum size of a reply that asks for room, or that COMMANDLOG records.
    pub(super) long_reply_bytes: usize,
    /// Peak memory and throughput samples.
    pub(super) measured: Measured,
    /// Whether the running transaction passed the `maxmemory` check. Scripts in the transaction
    /// reuse this result.
    pub(crate) transaction_has_room: bool,
    /// How long the running command has waited since the time at which it sees the keys.
    pub waited: WaitTime,
    /// Whether reads of several shards must agree with the order of the journal, because replicas
    /// show that order to their readers.
    pub orders_reads: bool,
    /// Counter values at the last CONFIG RESETSTAT, which INFO subtracts.
    pub(super) baseline: Baseline,
    pub(super) hasher: Hasher,
}

impl Shard {
    /// An empty shard.
    pub fn new(settings: Settings, seed: u64, stats: Arc<ShardStats>) -> Self {
        let config = StoreConfig { databases: settings.databases, seed, stats: stats.clone() };
        let store = Store::new(config);
        let hasher = store.hasher();
        let partition = Partition::SINGLE;
        let limiter =
            SharedLimiter::new(Limiter::new(settings.limit_buckets, hasher, stats.clone()));
        let mut new = Self {
            users: Users::new(&settings),
            has_unapplied_users: settings.redis_server.is_some(),
            has_loaded_nopass: false,
            has_unstored_password: false,
            has_outdated_settings: false,
            store,
            limiter,
            settings,
            stats,
            id: ShardId(0),
            partition,
            budget: None,
            allowance: Allowance::default(),
            memory_ceiling: 0,
            refused_bytes: Default::default(),
            lowest_above_ceiling: None,
            pause: Arc::default(),
            scripts: Scripts::new(seed),
            subscriptions: Subscriptions::default(),
            effects: Effects::default(),
            persistence: Arc::default(),
            journal_progress: JournalProgress::default(),
            replication: None,
            replica: None,
            failover: Arc::default(),
            routing: None,
            availability: Availability::Open,
            is_handing_over_keys: false,
            has_hooks: false,
            tracking: Tracking::default(),
            observers: Observers::default(),
            taps: Taps::default(),
            acl_log: AclLog::default(),
            catalog_changes: CatalogChanges::default(),
            has_expired_fields: false,
            command_logs: Default::default(),
            spikes: Spikes::default(),
            timed_calls: 0,
            large: [usize::MAX; 2],
            long_reply_bytes: super::MIN_ASKING_REPLY_BYTES,
            measured: Measured::default(),
            transaction_has_room: true,
            waited: WaitTime::default(),
            orders_reads: false,
            baseline: Baseline::default(),
            hasher,
        };
        new.apply_settings();
        new
    }

    /// Makes this shard one of several. All shards of a node must use the same hash seed.
    pub fn in_node(mut self, id: ShardId, partition: Partition) -> Self {
        if self.settings.has_dynamic_key_shards {
            assert!(partition.is_spread(), "each shard begins with its own partition");
            self.store.divide(partition, id);
        }
        let buckets = self.settings.limit_buckets.div_ceil(partition.shards().into());
        let limiter = SharedLimiter::new(Limiter::new(buckets, self.hasher, self.stats.clone()));
        Self { id, partition, limiter, ..self }
    }

    /// Replaces the empty store with one that has been loaded for this shard's slots, with the same
    /// seed.
    pub fn adopt_store(&mut self, mut store: Store) {
        store.set_stats(self.stats.clone());
        self.store = store;
        self.apply_settings();
    }

    /// Makes this shard share the node's memory limit.
    pub fn within(self, budget: Arc<MemoryBudget>) -> Self {
        Self { budget: Some(budget), ..self }
    }

    /// Applies changed settings.
    pub fn set_settings(&mut self, settings: Settings) {
        let has_new_password = settings.acl.password_changes > self.settings.acl.password_changes;
        self.settings = settings;
        if has_new_password {
            self.reset_default_passwords();
        }
        self.apply_settings();
    }

    fn apply_settings(&mut self) {
        let Settings { policy, lfu_log_factor, lfu_decay_time, .. } = self.settings;
        self.store.add_databases(self.settings.allocated_databases.max(self.settings.databases));
        self.has_outdated_settings = self.settings.sources.outdated().next().is_some();
        self.users.apply_settings(&self.settings);
        self.update_hooks();
        self.tracking.shrink(self.settings.tracking_table_max_keys, &mut self.effects.notices);
        let counting = UseCounting { log_factor: lfu_log_factor, decay_minutes: lfu_decay_time };
        self.store.count_uses(policy.counts_uses().then_some(counting));
        self.store.rank_adaptively(policy.is_adaptive());
        self.store.replay_packing = self.settings.packing;
        self.choose_timed_calls();
    }

    /// Samples statistics after an event loop iteration. `traffic` is the total of bytes received
    /// and sent.
    #[inline]
    pub fn measure(&mut self, now: Now, traffic: [u64; 2]) {
        let used = self.memory_used() as u64;
        self.stats.memory_used_bytes.set(used - STARTUP_BYTES as u64);
        self.stats.script_bytes.set(self.scripts.text_bytes() as u64);
        self.taps.expire(now.mono);
        if self.scripts.take_heap_trim_request() {
            self.stats.heap_trim_requests.add(1);
        }
        self.measured.note(now.mono, used, [self.stats.commands.get(), traffic[0], traffic[1]]);
    }

    /// Records that a command has deleted `count` hash fields by setting an expiry in the past.
    pub(super) fn fields_expired(&mut self, count: u64) {
        self.stats.expired_fields.add(count);
        self.has_expired_fields = count > 0 && self.store.has_changes();
    }

    /// Moves the changed keys that blocked clients wait for into `effects`. Returns whether any
    /// effect must be applied to clients before the next command runs.
    #[inline]
    pub fn collect_effects(&mut self) -> bool {
        self.store.watches.collect_ready(&mut self.effects.ready);
        self.effects.concern_clients()
    }

    /// Publishes the events of expired and evicted keys.
    #[inline]
    pub fn notify_changes(&mut self) {
        if self.store.has_changes() {
            events::notify(self, None);
        }
    }

    /// Bytes in use for keys, values and the shard itself.
    #[inline]
    pub fn memory_used(&self) -> usize {
        STARTUP_BYTES + self.store.memory_used()
    }

    /// Removes the watches of a client that disconnected during WATCH.
    pub fn forget_watches(&mut self, client: ClientId, watched: &[(DbId, Box<[u8]>)]) {
        let slots = store::pace::each(watched).map(|(_, key)| crate::slot::slot_of(key));
        transaction::request_unwatch(self, client, slots);
    }

    /// Removes the client's watches on this shard, and returns whether their keys are unchanged.
    pub(crate) fn watches_unbroken(&mut self, client: ClientId, now: Now) -> bool {
        // Looking a watched key up removes it if it has expired, which breaks the watch.
        for (db, bytes) in self.store.watches.of(client) {
            let key = self.hasher.key(&bytes);
            self.store.entry(db, key, now);
        }
        let broken = self.store.watches.is_broken(client);
        self.store.watches.unwatch(client);
        !broken
    }

    /// The hasher of this shard's keys.
    pub fn hasher(&self) -> &Hasher {
        &self.hasher
    }

    /// The progress and result of saves, as SAVE reports them: those of the RDB file `dbfilename`
    /// if one is configured, and otherwise those of snapshots.
    pub(super) fn saves(&self) -> &Persistence {
        self.settings.redis_server.as_ref().map_or(&self.persistence, |it| &it.dump_file.saves)
    }
}
