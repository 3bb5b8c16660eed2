//! Assembles the shards of a virtual node, as `corelane serve` assembles real ones.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use dataplane::publish::publication;
use dataplane::shard::links::{BATCHES_PER_LINK, MeshEndpoint};
use dataplane::shard::{EventLoop, InlineShards, ProtocolSetup, Setup, ShardHandle, ShardStorage};
use driver::{Listener, ListenerId, Service, Waker};
use proxy::EndpointRegistry;
use shards::command::NodeInfo;
use shards::ids::ShardId;
use shards::memory_budget::MemoryBudget;
use shards::partition::Partition;
use shards::session::ServerMode;
use shards::settings::Settings;
use shards::time::{Nanos, Now};
use store::persistence::Durability;

use crate::costs::Costs;
use crate::driver::VirtualDriver;
use crate::machine::{Core, Machine, START, clocks};
use crate::node::NodeError;
use crate::routes::{self, RouteLimit};
use crate::shared_lines::SharedLines;

/// The seed of the hash functions, which is fixed so that counts repeat.
pub(crate) const SEED: u64 = 1;
/// The limit of clients and of descriptors, which no load reaches.
const MAX_CONNECTIONS: u32 = 1 << 20;
/// The value of `maxmemory` if it is set, which no load reaches.
const MAX_MEMORY: u64 = 16 << 30;

/// The size and settings of a virtual node.
#[derive(Clone, Copy, Debug)]
pub struct NodeSetup {
    /// The number of shards, each on its own core.
    pub shards: u16,
    /// Which shards own keys.
    pub placement: Placement,
    /// Whether there is a journal, with durability `everysec`.
    pub has_journal: bool,
    /// Whether `maxmemory` is set, to more than the keys need.
    pub has_maxmemory: bool,
    /// The proxy's rate limit.
    pub limit: RouteLimit,
    /// The costs of the work that is not executed.
    pub costs: Costs,
}

/// Which shards own keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The default: the placement controller decides by the load.
    Automatic,
    /// All shards, as with `--key-shards` at the number of shards.
    Spread,
}

/// A port of a virtual node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The Redis server.
    Resp,
    /// The memcached protocols.
    Memcached,
    /// The proxy, for HTTP/1.1 and for HTTP/2 with prior knowledge.
    Http,
    /// The Redis Cluster port, of which each shard has one.
    Cluster,
}

impl Port {
    pub(crate) fn listener(self) -> ListenerId {
        ListenerId(self as u16)
    }
}

/// The event loops of a node, and the machine on which they run.
pub(crate) struct Shards {
    pub(crate) machine: Rc<RefCell<Machine>>,
    pub(crate) loops: Vec<EventLoop<VirtualDriver>>,
    pub(crate) handles: Arc<[Arc<ShardHandle>]>,
    partition: Partition,
}

impl Shards {
    pub(crate) fn new(setup: &NodeSetup) -> Result<Self, NodeError> {
        let count = setup.shards;
        let partition = Partition::new(count).ok_or(NodeError::ShardCount(count))?;
        let mut endpoints = MeshEndpoint::between(count, BATCHES_PER_LINK);
        let cores = endpoints.iter_mut().map(|endpoint| Core::new(endpoint.delay())).collect();
        let machine =
            Rc::new(RefCell::new(Machine::new(setup.costs, cores, SharedLines::new(setup))));
        let handles: Arc<[Arc<ShardHandle>]> = (0..count).map(|_| Arc::default()).collect();
        let (budget, settings) = (Arc::new(MemoryBudget::new(count)), publication(settings(setup)));
        let routes = routes::config(setup.limit).compile().expect("the built-in routes are valid");
        let routes = EndpointRegistry::new(count.into()).activate(routes, &[None]);
        let routes = publication(routes.expect("the built-in routes can be served"));
        let start = |(core, (endpoint, handle)): (usize, (MeshEndpoint, &Arc<ShardHandle>))| {
            let proxy = proxy::Setup {
                served: routes.clone(),
                tasks: None,
                stats: handle.protocols.http.clone(),
                causes: handle.protocols.http_errors.clone(),
                log: None,
                traces: None,
                body_storage: Arc::default(),
                descriptors: MAX_CONNECTIONS.into(),
                seed: SEED + core as u64,
            };
            let setup = Setup {
                listeners: Vec::new(),
                open_listeners: listeners(core),
                protocols: ProtocolSetup { proxy: Some(proxy) },
                mesh: (count > 1).then_some(endpoint),
                budget: budget.clone(),
                node: handles.clone(),
                settings: settings.clone(),
                seed: SEED,
                node_info: node_info(count),
                control: handle.clone(),
                spin: Nanos(0),
            };
            EventLoop::new(VirtualDriver::new(machine.clone(), core), setup)
        };
        let loops = endpoints.into_iter().zip(handles.iter()).enumerate().map(start);
        let loops = loops.collect::<Result<_, _>>()?;
        Ok(Self { machine, loops, handles, partition })
    }
}

impl InlineShards for Shards {
    fn partition(&self) -> Partition {
        self.partition
    }

    fn now(&self) -> Now {
        clocks(START)
    }

    fn waker(&self, shard: ShardId) -> Waker {
        Waker::simulated(self.machine.borrow().cores[usize::from(shard.0)].wake_request.clone())
    }

    fn attach(&mut self, shard: ShardId, storage: ShardStorage) {
        self.loops[usize::from(shard.0)].with_storage(storage);
    }

    fn run_turn(&mut self, shard: ShardId) {
        self.loops[usize::from(shard.0)].poll().expect("a virtual driver does not fail");
    }
}

fn settings(setup: &NodeSetup) -> Settings {
    Settings {
        has_dynamic_key_shards: setup.shards > 1 && setup.placement == Placement::Automatic,
        durability: if setup.has_journal { Durability::Everysec } else { Durability::None },
        maxclients: MAX_CONNECTIONS,
        maxmemory: if setup.has_maxmemory { MAX_MEMORY } else { 0 },
        ..Settings::default()
    }
}

fn listeners(core: usize) -> Vec<(ListenerId, Listener)> {
    let services = [
        (Port::Resp, Service::Resp(ServerMode::Standalone)),
        (Port::Memcached, Service::Memcached),
        (Port::Http, Service::Http(0)),
        (Port::Cluster, Service::Resp(ServerMode::Cluster)),
    ];

    let own = services.into_iter().filter(|(port, _)| core == 0 || *port == Port::Cluster);
    own.map(|(port, service)| (port.listener(), Listener::plain(service))).collect()
}

fn node_info(shards: u16) -> NodeInfo {
    NodeInfo {
        version: env!("CARGO_PKG_VERSION").into(),
        driver: "sim",
        port: 6379,
        pid: 1,
        run_id: "0".repeat(40),
        started: clocks(START).wall_us / 1_000_000,
        executable: String::new(),
        os: String::new(),
        shards,
        cluster: Arc::default(),
    }
}
