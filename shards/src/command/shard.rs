//! One shard: its data, and what decides about it.
//!
//! The commands are in the sibling modules, and `eviction` makes room for writes.

#![forbid(unsafe_code)]

use std::sync::Arc;

use super::connection::transaction;
use super::measured::Measured;
use super::{Availability, Observers, events};
use crate::acl::{AclLog, Users};
use crate::effects::Effects;
use crate::ids::{ClientId, DbId, ShardId};
use crate::latency::Spikes;
use crate::limit::Limiter;
use crate::memory_budget::MemoryBudget;
use crate::partition::Partition;
use crate::pause::SharedPause;
use crate::persistence::Persistence;
use crate::pubsub::Subscriptions;
use crate::refreshes::Refreshes;
use crate::replication::{ShardReplication, SlotRouting};
use crate::script::Scripts;
use crate::settings::Settings;
use crate::slow_log::{CommandLog, SlowLog};
use crate::stats::{Baseline, ShardStats};
use crate::store::{Hasher, Store, StoreConfig, UseCounting};
use crate::time::Now;
use crate::tracking::Tracking;

/// What a shard takes without any key.
pub const STARTUP_BYTES: usize = size_of::<Shard>() + size_of::<ShardStats>();

/// One core's data and what decides about it.
#[derive(Debug)]
pub struct Shard {
    /// Keys and values.
    pub store: Store,
    /// Rate limits, which are no keys.
    pub limiter: Limiter,
    /// What the operator has set.
    pub settings: Settings,
    /// What it counts.
    pub stats: Arc<ShardStats>,
    /// Which shard of its node it is.
    pub id: ShardId,
    /// Which shard owns what.
    pub partition: Partition,
    /// What the shards of its node use.
    pub budget: Option<Arc<MemoryBudget>>,
    /// Until when the clients of its node wait.
    pub pause: Arc<SharedPause>,
    /// Who refreshes which key.
    pub refreshes: Refreshes,
    /// Scripts that clients may run.
    pub scripts: Scripts,
    /// Who listens to which channel.
    pub subscriptions: Subscriptions,
    /// What commands have caused elsewhere, not carried out yet.
    pub effects: Effects,
    /// What the node stores of its keys.
    pub persistence: Arc<Persistence>,
    /// The replica set, while this node is the primary of a replicated cache.
    pub replication: Option<ShardReplication>,
    /// Which slots this node serves, once the cache has been sharded.
    pub routing: Option<Box<SlotRouting>>,
    /// Whether it takes all commands.
    pub availability: Availability,
    /// Whether commands need permission checks or have observers. The only cost of these features
    /// while they are unused is a test of this flag.
    pub has_hooks: bool,
    /// The node's ACL users.
    pub users: Users,
    /// The keys that this shard's clients may have cached.
    pub tracking: Tracking,
    /// The node's monitors and tracking clients.
    pub observers: Observers,
    /// Denied requests of the node, on its first shard.
    pub(super) acl_log: AclLog,
    /// Whether the command under way has done that, for those who are told of its changes.
    pub(super) has_expired_fields: bool,
    /// Slow commands of the node and those with much to say, on its first shard.
    pub(super) command_logs: [SlowLog; CommandLog::NAMES.len()],
    /// What else took long, on the first shard.
    pub(super) spikes: Spikes,
    /// So many of the next calls are timed, whatever they are.
    pub(super) timed_calls: u32,
    /// From how many bytes on requests and replies are logged.
    pub(super) large: [usize; 2],
    /// What it measures from turn to turn.
    pub(super) measured: Measured,
    /// Whether `maxmemory` admitted the running transaction. Its scripts use this decision.
    pub(crate) transaction_has_room: bool,
    /// From where INFO counts.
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
        let limiter = Limiter::new(settings.limit_buckets, hasher, stats.clone());
        let mut new = Self {
            users: Users::new(&settings),
            store,
            limiter,
            settings,
            stats,
            id: ShardId(0),
            partition,
            budget: None,
            pause: Arc::default(),
            refreshes: Refreshes::default(),
            scripts: Scripts::new(seed),
            subscriptions: Subscriptions::default(),
            effects: Effects::default(),
            persistence: Arc::default(),
            replication: None,
            routing: None,
            availability: Availability::Open,
            has_hooks: false,
            tracking: Tracking::default(),
            observers: Observers::default(),
            acl_log: AclLog::default(),
            has_expired_fields: false,
            command_logs: Default::default(),
            spikes: Spikes::default(),
            timed_calls: 0,
            large: [usize::MAX; 2],
            measured: Measured::default(),
            transaction_has_room: true,
            baseline: Baseline::default(),
            hasher,
        };
        new.apply_settings();
        new
    }

    /// The same as one of several: all of a node hash keys under one seed.
    pub fn in_node(self, id: ShardId, partition: Partition) -> Self {
        let buckets = self.settings.limit_buckets.div_ceil(partition.shards().into());
        let limiter = Limiter::new(buckets, self.hasher, self.stats.clone());
        Self { id, partition, limiter, ..self }
    }

    /// The same under the node's limit of memory.
    pub fn within(self, budget: Arc<MemoryBudget>) -> Self {
        Self { budget: Some(budget), ..self }
    }

    /// The operator has set something.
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
        self.users.apply_settings(&self.settings);
        self.update_hooks();
        self.tracking.shrink(self.settings.tracking_table_max_keys, &mut self.effects.notices);
        let counting = UseCounting { log_factor: lfu_log_factor, decay_minutes: lfu_decay_time };
        self.store.count_uses(policy.counts_uses().then_some(counting));
        self.choose_timed_calls();
    }

    /// A turn has ended: `traffic` is what has been received and sent so far.
    #[inline]
    pub fn measure(&mut self, now: Now, traffic: [u64; 2]) {
        let used = self.memory_used() as u64;
        self.measured.note(now.mono, used, [self.stats.commands.get(), traffic[0], traffic[1]]);
    }

    /// A command has let so many fields expire whose time had passed already.
    pub(super) fn fields_expired(&mut self, count: u64) {
        self.stats.expired_fields.add(count);
        self.has_expired_fields = count > 0 && self.store.has_changes();
    }

    /// Whether something is to be done to clients of this shard before the next command runs. What the
    /// store has noticed joins the other effects here.
    #[inline]
    pub fn collect_effects(&mut self) -> bool {
        self.store.watches.collect_ready(&mut self.effects.ready);
        self.effects.concern_clients()
    }

    /// Tells of keys that have changed by themselves: expired, or evicted.
    pub fn tell_changes(&mut self) {
        if self.store.has_changes() {
            events::tell(self, None);
        }
    }

    /// Bytes in use for keys, values and the shard itself.
    pub fn memory_used(&self) -> usize {
        STARTUP_BYTES + self.store.memory_used()
    }

    /// A client has gone whose watches had just been set.
    pub fn forget_watches(&mut self, client: ClientId, watched: &[(DbId, Box<[u8]>)]) {
        let slots = watched.iter().map(|(_, key)| crate::slot::slot_of(key));
        transaction::request_unwatch(self, client, slots);
    }

    /// Whether no key that the client watches here has changed; forgets its watches.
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
}
