//! The event loop of one shard, on which all protocols run.
//!
//! One thread owns the driver, the shard's data and the links to the other shards. One iteration (a
//! "turn"):
//!
//! ```text
//! wait -> the front: proxies, accepts, limits -> Redis clients and other shards' commands
//!      -> the store's own work -> flush messages -> wait
//! ```
//!
//! When the work after the front has used up its quota, it pauses for another poll and another round
//! of the front (`pause.rs`). The loop blocks only in the driver's turn.

#![forbid(unsafe_code)]

mod accept;
mod cache_host;
mod dispatch;
mod endpoint;
mod front;
mod handle;
mod park;
mod pause;
mod probes;
mod proxy_headers;
mod rotation;
mod runner;
mod shortage;
mod shutdown;
mod spin;
pub mod stalls;
mod turn;
mod upgrade;

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use cache::shard::{CacheServer, CacheSetup};
use driver::peer::ShardPeers;
use driver::telemetry::LoopStats;
use driver::tls::TlsConfigs;
use driver::{Driver, DriverKind, Event, Listener, ListenerId, Pausable, Service, Tls, Wait};
use shards::command::{LimitChecker, NodeInfo};
use shards::memory_budget::MemoryBudget;
use shards::quota::{Clock, Quota};
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::Store;

pub use cache::shard::{
    CacheHandle, EvictionStateHandle, InlineJournal, InlineShards, InlineStorage, MemoryLimits,
    MemoryPressure, Outstanding, RunState, ShardStorage, StartError, UpgradeHandle, UpgradePhase,
    Verifier, VerifyError, message,
};
pub use front::ProtocolStats;
pub use handle::ShardHandle;
pub use runner::ShardRunner;

use crate::limits::LimitPort;
use crate::publish::Publisher;
use crate::replication::ReplicationPort;
use accept::Acceptor;
use endpoint::MeshEndpoint;
use front::{Front, Proxies};
use pause::SharedFront;
use spin::Spin;

/// The links between the shards of a node.
pub mod links {
    pub use cache::shard::links::{BATCHES_PER_LINK, Delivery, ShardLinkStats};

    pub use super::endpoint::{DelayLine, MeshEndpoint};
}

/// The dependencies of an [`EventLoop`].
pub struct Setup {
    /// Listening sockets and their services. Proxy listeners come with the configuration instead.
    pub listeners: Vec<(OwnedFd, Service)>,
    /// Listeners that are already registered with the I/O driver, as in tests on a simulated
    /// network.
    pub open_listeners: Vec<(ListenerId, Listener)>,
    /// The setup of individual protocols, such as the HTTP and TCP proxies.
    pub protocols: ProtocolSetup,
    /// The channels to the node's other shards, if there are any.
    pub mesh: Option<MeshEndpoint>,
    /// The memory budget shared by the node's shards.
    pub budget: Arc<MemoryBudget>,
    /// The handles of all shards of the node, indexed by shard ID.
    pub node: Arc<[Arc<ShardHandle>]>,
    /// Settings of the node.
    pub settings: Publisher<Settings>,
    /// The seed of the shard's hash functions and random sampling.
    pub seed: u64,
    /// Static node information for INFO.
    pub node_info: NodeInfo,
    /// This shard's handle.
    pub control: Arc<ShardHandle>,
    /// How long to busy-poll before sleeping. 0 disables spinning.
    pub spin: Nanos,
}

/// Setup that is specific to individual protocols.
#[derive(Default)]
pub struct ProtocolSetup {
    /// Setup of the HTTP and TCP proxies, if the node runs them.
    pub proxy: Option<proxy::Setup>,
}

/// One shard's thread: its driver, its front and its part of the cache.
pub struct EventLoop<D> {
    driver: Pausable<Tls<D>>,
    front: Rc<SharedFront<D>>,
    quota: Quota,
    cache: CacheServer,
    node: Arc<[Arc<ShardHandle>]>,
    handle: Arc<ShardHandle>,
    stats: Arc<LoopStats>,
    events: Vec<Event>,
    /// The drain deadline, once shutdown has begun.
    draining: Option<Nanos>,
    upgrade: upgrade::Upgrade,
    spin: Spin,
    /// How long the pending work allows the shard to sleep.
    wait: Wait,
    /// The timeout for the driver's next poll. `None` if spinning has already collected events.
    pending_wait: Option<Wait>,
    idle_since: Nanos,
    now: Now,
}

impl<D: Driver> EventLoop<D> {
    /// Creates an event loop. Must be called on the thread that will run it.
    ///
    /// # Errors
    /// When the driver cannot watch a listener.
    pub fn new(driver: D, setup: Setup) -> io::Result<Self> {
        Self::with_store(driver, setup, None)
    }

    /// Like [`Self::new`], with a store into which this thread has already loaded keys, if any.
    fn with_store(driver: D, setup: Setup, store: Option<Store>) -> io::Result<Self> {
        let handle = setup.control;
        let mut driver = Pausable::new(Tls::new(driver, handle.tls_stats.clone()));
        let now = driver.now();
        let stats = handle.loop_stats.clone();

        let (mesh, front_links) = setup.mesh.map(|ends| (ends.commands, ends.front)).unzip();
        let cache_setup = CacheSetup {
            mesh,
            budget: setup.budget,
            node: ShardHandle::caches(&setup.node),
            handle: handle.cache.clone(),
            settings: setup.settings,
            seed: setup.seed,
            node_info: setup.node_info,
            descriptors: setup.protocols.proxy.as_ref().map_or(u64::MAX, |proxy| proxy.descriptors),
            store,
        };
        let cache = CacheServer::new(&driver, cache_setup, now)?;
        let shard = &cache.shard;

        let mut acceptor = Acceptor::new();
        for (listener, service) in setup.listeners {
            acceptor.add(driver.listen(Arc::new(listener))?, Listener::plain(service));
        }
        for (id, listener) in setup.open_listeners {
            acceptor.add(id, listener);
        }
        acceptor.note_addresses(&shard.settings, &handle.new_addresses);

        let interpreters = cache.interpreters();
        let proxies = setup
            .protocols
            .proxy
            .map(|it| Proxies::new(it, &setup.node, shard.id, interpreters, now));
        let front = Front::new(proxies, acceptor, LimitChecker::new(shard));
        let front =
            SharedFront::new(front, driver.shared(), front_links, shard, setup.node.clone());
        front.enter(now, Front::follow_config)?;

        // Simulated time stands still within a turn.
        let clock = match driver.kind() {
            DriverKind::Sim => Clock::Estimates,
            _ => Clock::Monotonic(driver::clock::monotonic),
        };
        let upgrade = upgrade::Upgrade::starting_in(handle.upgrade.phase());
        Ok(Self {
            driver,
            front: Rc::new(front),
            quota: Quota { time: Quota::DEFAULT_TIME, clock },
            cache,
            node: setup.node,
            handle,
            stats,
            events: Vec::new(),
            draining: None,
            upgrade,
            spin: Spin::new(setup.spin),
            wait: Wait::Poll,
            pending_wait: None,
            idle_since: now.mono,
            now,
        })
    }

    /// Adds the TLS configurations and the TLS listeners. Call this before the loop runs.
    ///
    /// # Errors
    /// When the driver cannot watch a socket.
    pub fn with_tls(
        &mut self,
        configs: &Publisher<TlsConfigs>,
        listeners: Vec<(OwnedFd, Listener)>,
    ) -> io::Result<()> {
        self.cache.with_tls(configs);
        self.front.enter(self.now, |_, cx| cx.proxy.registry.set_tls(configs.subscribe()));
        for (socket, listener) in listeners {
            let id = self.driver.listen(Arc::new(socket))?;
            self.front.borrow().acceptor.add(id, listener);
        }
        Ok(())
    }

    /// Connects the shard to the peer port, on which other cluster nodes connect. Call this before
    /// the shard runs.
    pub fn with_peers(&mut self, peers: ShardPeers) {
        self.cache.with_peers(peers);
    }

    /// Connects the shard to the node's limit service. Call this before it runs.
    pub fn with_limits(&mut self, port: LimitPort) {
        self.front.borrow().limit_port = Some(port);
    }

    /// Lets the shard take part in a replicated cache. Call this before it runs.
    pub fn with_replication(&mut self, port: ReplicationPort) {
        self.cache.with_replication(port);
    }

    /// Makes the shard load its keys from the data directory before serving, and journal its
    /// changes afterwards.
    pub fn with_storage(&mut self, storage: ShardStorage) {
        self.cache.with_storage(storage);
    }
}
