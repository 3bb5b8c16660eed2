//! [`CacheServer`], the one type through which the event loop drives a shard's part of the cache.

#![forbid(unsafe_code)]

use std::io;
use std::sync::Arc;

use driver::telemetry::{LoopStats, Stages};
use driver::tls::TlsConfigs;
use driver::{ConnRegistry, Driver};
use scripting::InterpreterFactory;
use shards::command::{NodeInfo, Shard};
use shards::memory_budget::MemoryBudget;
use shards::partition::Partition;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::Store;

use super::commit::Commit;
use super::context::ShardSettings;
use super::departures::Departures;
use super::drain::DrainingSockets;
use super::eviction_state::StateTransfer;
use super::links::{CommandEndpoint, Mesh};
use super::load_monitor::LoadMonitor;
use super::peers::Peers;
use super::protocols::{Protocols, SharedSetup};
use super::redis_accept::RedisAcceptor;
use super::{CacheHandle, Context, DrainScope, FilterSockets};
use crate::publish::Publisher;

/// The dependencies of a [`CacheServer`].
pub struct CacheSetup {
    /// The channels to the node's other shards, if there are any.
    pub mesh: Option<CommandEndpoint>,
    /// The memory budget shared by the node's shards.
    pub budget: Arc<MemoryBudget>,
    /// The handles of all shards of the node, indexed by shard ID.
    pub node: Arc<[Arc<CacheHandle>]>,
    /// This shard's handle.
    pub handle: Arc<CacheHandle>,
    /// Settings of the node.
    pub settings: Publisher<Settings>,
    /// The seed of the shard's hash functions and random sampling.
    pub seed: u64,
    /// Static node information for INFO.
    pub node_info: NodeInfo,
    /// The node's file descriptor budget for connections of all protocols.
    pub descriptors: u64,
    /// A store into which this thread has already loaded keys.
    pub store: Option<Store>,
}

/// One shard's keys, Redis clients, journal and role in replication.
pub struct CacheServer {
    /// The shard's data: keys, rate limits, settings and counters.
    pub shard: Shard,
    pub(super) mesh: Option<Mesh>,
    registry: ConnRegistry,
    departures: Departures,
    pub(super) draining_sockets: DrainingSockets,
    settings: ShardSettings,
    pub(super) node: Arc<[Arc<CacheHandle>]>,
    pub(super) protocols: Protocols,
    pub(super) redis_acceptor: RedisAcceptor,
    /// The load monitor; `None` if keys and connections never move between shards.
    pub(super) load_monitor: Option<Box<LoadMonitor>>,
    pub(super) commit: Commit,
    pub(super) peers: Option<Peers>,
    pub(super) handle: Arc<CacheHandle>,
    pub(super) stats: Arc<LoopStats>,
    pub(super) eviction_state: Option<Box<StateTransfer>>,
    pub(super) now: Now,
}

impl CacheServer {
    /// Creates a server without clients. Must be called on the thread that will run it.
    ///
    /// # Errors
    /// When the node has more shards than a partition can have.
    pub fn new(driver: &impl Driver, setup: CacheSetup, now: Now) -> io::Result<Self> {
        let handle = setup.handle;
        let settings = setup.settings.subscribe();
        let mut shard = Shard::new(settings.get().clone(), setup.seed, handle.shard_stats.clone());
        shard.pause = setup.node[0].pause.clone();

        let blobs = setup.store.as_ref().unwrap_or(&shard.store).blobs();
        let mesh = setup.mesh.map(|endpoint| Mesh::new(endpoint, blobs.clone()));
        if let Some(mesh) = &mesh {
            let partition = Partition::new(setup.node.len() as u16);
            let partition = partition
                .ok_or(io::ErrorKind::InvalidInput)?
                .with_key_shards(shard.settings.initial_key_shards());
            shard = shard.in_node(mesh.me(), partition);
            if partition.is_spread() && !shard.settings.has_dynamic_key_shards {
                shard.store.divide(partition, mesh.me()); // its indexes need only its own slots
            }
            shard = shard.within(setup.budget);
            mesh.wake_by(driver.waker());
        }
        if let Some(store) = setup.store {
            shard.adopt_store(store);
        }
        let load_monitor = LoadMonitor::start(&shard, &setup.node, now.mono);

        let shared = SharedSetup {
            handle: &handle,
            node: &setup.node,
            shard: mesh.as_ref().map(Mesh::me),
            settings: setup.settings,
            node_info: setup.node_info,
            blobs,
            descriptors: setup.descriptors,
            seed: setup.seed,
        };
        let protocols = Protocols::new(shared, now);

        Ok(Self {
            shard,
            mesh,
            registry: ConnRegistry::default(),
            departures: Departures::default(),
            draining_sockets: DrainingSockets::default(),
            settings: ShardSettings { subscriber: settings, has_changed: false },
            redis_acceptor: RedisAcceptor::new(setup.node.len()),
            node: setup.node,
            protocols,
            load_monitor,
            commit: Commit::default(),
            peers: None,
            stats: handle.loop_stats.clone(),
            eviction_state: StateTransfer::inherited(&handle.eviction_state),
            handle,
            now,
        })
    }

    /// Adds the TLS configurations. Call this before the shard runs.
    pub fn with_tls(&mut self, configs: &Publisher<TlsConfigs>) {
        self.registry.set_tls(configs.subscribe());
    }

    /// Borrows the protocol context and the protocols separately.
    #[inline(always)]
    pub(super) fn split<'a, D>(
        &'a mut self,
        driver: &'a mut D,
    ) -> (Context<'a, D>, &'a mut Protocols) {
        let cx = Context {
            driver,
            shard: &mut self.shard,
            mesh: self.mesh.as_mut(),
            node: &self.node,
            now: self.now,
            clock: &self.handle.clock,
            registry: &mut self.registry,
            departures: &mut self.departures,
            draining_sockets: &mut self.draining_sockets,
            settings: &mut self.settings,
            commit: &mut self.commit,
            peers: &self.peers,
        };
        (cx, &mut self.protocols)
    }

    /// When the turn began, or last took commands from another shard.
    #[inline]
    pub fn now(&self) -> Now {
        self.now
    }

    /// When the shard last executed or forwarded a cache command.
    #[inline]
    pub fn last_command(&self) -> Nanos {
        self.protocols.last_command
    }

    /// The factory of the interpreters of Lua filters, whose commands this server runs.
    pub fn interpreters(&self) -> InterpreterFactory {
        self.protocols.filter_client.interpreters()
    }

    /// Whether Lua filters use the cache.
    #[inline]
    pub fn has_filter_commands(&self) -> bool {
        self.protocols.filter_client.is_active()
    }

    /// Whether the shard is taking part in a key rebalance, during which its keys must not change.
    pub fn is_rebalancing(&self) -> bool {
        self.protocols.is_rebalancing()
    }

    /// Whether the script of a Redis client is running.
    pub fn runs_script(&self) -> bool {
        self.protocols.runs_script()
    }

    /// Adds the latency histograms of commands to the merged histograms in `form`.
    pub fn measure(&self, form: &mut Stages) {
        self.protocols.measure(form);
    }

    /// Ends the clients of all Redis and memcached ports after their commands in `scope`. Call this in
    /// each turn, until none is left.
    pub fn drain_clients(&mut self, driver: &mut impl Driver, scope: DrainScope) {
        let (mut cx, protocols) = self.split(driver);
        protocols.drain_redis_clients(&mut cx, scope);
    }

    /// Ends the clients of all Redis and memcached ports without waiting for their commands.
    pub fn abort_clients(&mut self, driver: &mut impl Driver) {
        let (mut cx, protocols) = self.split(driver);
        protocols.abort_redis_clients(&mut cx);
    }

    /// Connects the Lua filters' client to the other processes of an upgrade.
    pub fn adopt_filter_sockets(&mut self, driver: &mut impl Driver, sockets: FilterSockets) {
        let (mut cx, protocols) = self.split(driver);
        for socket in sockets.predecessors {
            protocols.filter_client.add_predecessor(&mut cx, socket);
        }
        if let Some(socket) = sockets.successor {
            protocols.filter_client.set_successor(&mut cx, socket);
        }
    }
}
