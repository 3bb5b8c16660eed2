//! Opens the data directory, and starts the shards with the services that they talk to.

use std::sync::{Arc, Mutex};

use dataplane::limits::{LimitService, LimitServiceSetup};
use dataplane::publish::Publisher;
use dataplane::replication::{Replication, ThreadPorts};
use driver::peer::PeerLinks;
use proxy::{ActiveConfig, BodyStorage};
use routing::config::CompiledConfig;
use shards::link::LinkKind;
use shards::settings::Settings;

use super::body_storage::SpoolOptions;
use super::budgets::MemoryBudgets;
use super::control_setup::{ConfigSetup, ControlSetup};
use super::key_sources::KeySources;
use super::phase_options::DataPlaneOptions;
use super::proxy_setup::ProxySetups;
use super::shard_threads::{ShardSetup, ShardThreads};
use super::sockets::Addresses;
use super::storage::{NodeStorage, StorageFlags, StorageOptions};
use super::telemetry::TelemetryPorts;
use super::{body_storage, data_dir};
use crate::node::cluster::replication::{self, Membership};
use crate::node::cluster::scheduler::Jobs;
use crate::node::enqueue::TaskBridge;
use crate::node::memory::MemoryMonitor;
use crate::node::observe::budgets::BudgetMeter;
use crate::node::observe::logging::Log;
use crate::node::random::random;
use crate::node::upgrade::Inheritance;

/// What the shards start with.
pub(crate) struct DataPlaneSetup {
    pub(crate) shards: ShardSetup,
    pub(crate) routes: CompiledConfig,
    /// Number of file descriptors left for connections.
    pub(crate) max_connections: u64,
    pub(crate) telemetry: TelemetryPorts,
}

/// The running shards and their services. Redis clients get LOADING until the keys are loaded.
///
/// The fields are in the reverse order of their start, in which a failed start drops them.
pub(crate) struct DataPlane {
    pub(crate) replication: Arc<Replication>,
    pub(crate) shards: ShardThreads,
    pub(crate) limits: Arc<LimitService>,
    /// The configuration that the shards' proxies serve.
    pub(crate) served: Publisher<ActiveConfig>,
    pub(crate) budgets: BudgetMeter,
    pub(crate) tasks: Arc<TaskBridge>,
    pub(crate) jobs: Jobs,
    pub(crate) storage: NodeStorage,
    /// The settings of the flags and documents, without those that CONFIG SET has changed.
    pub(crate) configured: Arc<Mutex<Settings>>,
    /// The revision that a member must have applied before it serves Redis clients, if any.
    pub(crate) awaited_revision: Option<u64>,
}

impl DataPlaneSetup {
    /// Starts the shards. Also returns the keys that they are to load.
    pub(crate) fn start(
        self,
        options: DataPlaneOptions,
        inherited: &mut Inheritance,
        control: &mut ControlSetup,
        addresses: &Addresses,
        log: &Log,
    ) -> Result<(DataPlane, KeySources), String> {
        let Self { mut shards, routes, max_connections, telemetry } = self;
        let configured = Arc::new(Mutex::new(shards.settings.clone()));
        inherited.carry_settings(&mut shards.settings);

        let mut storage =
            open_storage(&options.storage, inherited, &shards, &control.config, addresses)?;
        limit_response_cache(options.response_cache_bytes, &shards);
        let redis_server = options.redis_server.as_deref();
        let keys = KeySources::prepare(redis_server, inherited, &mut shards, &mut storage)?;

        let listeners = &control.config.listeners;
        let jobs = Jobs::new(&options.jobs, storage.path.as_deref(), listeners, &shards.handles)?;
        let (tasks, task_ports) = TaskBridge::new(&jobs.service, shards.cores.len())
            .map_err(|error| error.to_string())?;

        let bodies = open_body_storage(&options.spool, &storage, max_connections)?;
        let mut proxies = ProxySetups::new(
            listeners,
            (routes, &control.config.inputs),
            &mut control.config.endpoints,
            &shards.handles,
            (telemetry.access_log, telemetry.traces),
            // Not the stored hash seed, with which request IDs would repeat after a restart.
            (max_connections, u64::from_ne_bytes(random()?)),
            &bodies,
        )?;
        proxies.connect_tasks(task_ports);
        let served = proxies.served.clone();

        let membership = &options.membership;
        replication::drop_stale_checkpoint(membership, storage.path.as_deref())?;
        let awaited_revision = awaited_revision(membership, &storage, &control.config);
        let (ports, shard_ports) = ThreadPorts::new(shards.cores.len(), awaited_revision.is_some());
        shards.replication = shard_ports;
        let limits = start_limits(membership, &mut shards, &control.cluster.links, &storage)?;

        let shards = shards.start(proxies, &mut storage, log)?;
        tasks.prepare_for(served.subscribe().get(), &shards.wakers).map_err(|it| it.to_string())?;
        let directory = control.cluster.links.directory().clone();
        let announced = replication::announced(options.announced, addresses);
        let replication = replication::set_up(ports, &shards, &storage, directory, announced)?;

        let memory = MemoryMonitor::start(&shards)
            .map_err(|error| format!("cannot start a thread: {error}"))?;
        let service = jobs.service.clone();
        let budgets = BudgetMeter::new(
            &shards,
            service,
            bodies,
            served.clone(),
            memory,
            replication.clone(),
            max_connections,
        );

        let tasks = Arc::new(tasks);
        let data_plane = DataPlane {
            replication,
            shards,
            limits,
            served,
            budgets,
            tasks,
            jobs,
            storage,
            configured,
            awaited_revision,
        };
        Ok((data_plane, keys))
    }
}

fn limit_response_cache(flag: Option<u64>, shards: &ShardSetup) {
    let bytes = flag.unwrap_or(MemoryBudgets::of_process().response_cache);
    shards.handles[0].response_cache.set_limit(bytes as usize);
}

fn open_body_storage(
    options: &SpoolOptions,
    storage: &NodeStorage,
    max_connections: u64,
) -> Result<Arc<BodyStorage>, String> {
    let defaults = body_storage::default_settings(max_connections, u64::from_ne_bytes(random()?));
    Ok(body_storage::of_node(options, storage.path.as_deref(), defaults))
}

fn awaited_revision(
    membership: &Membership,
    storage: &NodeStorage,
    config: &ConfigSetup,
) -> Option<u64> {
    replication::awaited_revision(membership, storage.path.as_deref(), config.applied.as_deref())
        .max(membership.first_revision)
}

fn open_storage(
    options: &StorageFlags,
    inherited: &Inheritance,
    shards: &ShardSetup,
    config: &ConfigSetup,
    addresses: &Addresses,
) -> Result<NodeStorage, String> {
    let wanted = StorageOptions {
        durability: inherited.durability(shards.settings.durability),
        is_explicit: options.has_durability || config.keyspace.durability.is_some(),
        has_configuration: config.applied.is_some() || options.has_acme,
    };
    NodeStorage::open(options, wanted, addresses.resp, shards.cores.len())
}

/// Starts the node's rate limit service, and connects it to the shards and to the port for other
/// cluster nodes.
fn start_limits(
    membership: &Membership,
    shards: &mut ShardSetup,
    links: &PeerLinks,
    storage: &NodeStorage,
) -> Result<Arc<LimitService>, String> {
    let (service, ports) = LimitService::start(LimitServiceSetup {
        shards: shards.cores.len(),
        max_buckets: shards.settings.limit_buckets,
        directory: links.directory().clone(),
        data_dir: storage.path.clone(),
        is_rejoining: membership.follows_cluster()
            && storage.path.as_deref().is_some_and(data_dir::is_of_cluster),
    })
    .map_err(|error| format!("cannot start the limit service: {error}"))?;
    shards.limits = ports;
    let service = Arc::new(service);
    let claimant = service.clone();
    links.claim(LinkKind::LIMITS, move |link| claimant.accept(link));
    Ok(service)
}
