//! `corelane serve`: binds the ports, starts the threads, prints the banner and waits for shutdown.
//!
//! ```text
//! Prepared        validated flags and files, and the bound sockets
//! NodeStorage     the data directory, if there is one
//! ShardThreads    the shards; Redis clients get LOADING until the keys are loaded
//! Control         the admin port, signals, and changes of the configuration
//! ```

use std::sync::{Arc, Mutex};

use dataplane::limits::{LimitService, LimitServiceSetup};
use dataplane::replication::{Replication, ThreadPorts};
use dataplane::storage::loading::LoadRouter;
use driver::peer::PeerLinks;
use proxy::TraceSetup;
use shards::link::LinkKind;

use crate::node::cluster::mesh::MeshInbox;
use crate::node::cluster::replication;
use crate::node::cluster::scheduler::{self, Jobs};
use crate::node::config::{acme, keyspace};
use crate::node::enqueue::TaskBridge;
use crate::node::observe::logging::Log;
use crate::node::observe::{access_log, traces};
use crate::node::options::ServeOptions;
use crate::node::random::random;
use crate::node::redis_server::first_start::{self, PendingKeys};
use crate::node::sentinel;
use crate::node::signals::EarlyHangup;
use crate::node::startup::announce::Announcement;
use crate::node::startup::control_setup::{ConfigSetup, Control, NodeServices};
use crate::node::startup::memory_shares::MemoryShares;
use crate::node::startup::prepare::Prepared;
use crate::node::startup::proxy_setup::ProxySetups;
use crate::node::startup::shard_threads::{ShardSetup, ShardThreads};
use crate::node::startup::sockets::Addresses;
use crate::node::startup::storage::{Journal, NodeStorage, StorageOptions};
use crate::node::startup::{body_storage, data_dir, early_start, eviction_state};
use crate::node::upgrade::requests::Requests;
use crate::node::upgrade::{Inheritance, NodeFlags, RunningNode};

const LOG_TARGET: &str = "corelane::serve";

/// Runs a node until it is shut down.
///
/// # Errors
/// Returns a one-line message that says what is wrong and what to do.
pub(crate) fn run(options: &ServeOptions, log: &Log, early: &EarlyHangup) -> Result<(), String> {
    let mut inherited = Inheritance::receive(options)
        .map_err(|error| format!("cannot take over from the previous process: {error}"))?;
    serve(options, log, early, &mut inherited)
        .inspect_err(|reason| inherited.report_failure(reason))
}

fn serve(
    options: &ServeOptions,
    log: &Log,
    early: &EarlyHangup,
    inherited: &mut Inheritance,
) -> Result<(), String> {
    let program = inherited.program();
    let Prepared {
        mut shards,
        mut control,
        routes,
        max_connections,
        addresses,
        sockets,
        mesh_gateway,
        sentinel,
    } = Prepared::new(options, inherited)?;
    body_storage::check_directory(options).map_err(|error| error.to_string())?;
    inherited.check_threads()?;
    inherited.report_checked();
    if inherited.is_check() {
        return Ok(());
    }
    let configured = Arc::new(Mutex::new(shards.settings.clone()));
    inherited.carry_settings(&mut shards.settings);
    let (cores, clients) = (shards.cores.clone(), shards.settings.maxclients);
    let (access_log, log_senders) = access_log::start(options.access_log.as_deref(), cores.len())?;
    let (traces, tracers) = traces::start(options, cores.len())?;
    let percent = options.trace_percent;
    let tracers = tracers.into_iter().map(|sender| TraceSetup { sender, percent }).collect();
    let mut storage = open_storage(options, inherited, &shards, &control.config, &addresses)?;
    limit_response_cache(options, &shards);
    let keys = KeySources::prepare(options, inherited, &mut shards, &mut storage)?;
    if addresses.resp.is_some() {
        scheduler::check_memory_limit(shards.settings.maxmemory);
    }
    let jobs =
        Jobs::new(options, storage.path.as_deref(), &control.config.listeners, &shards.handles)?;
    let bodies = body_storage::default_settings(max_connections, u64::from_ne_bytes(random()?));
    let (tasks, task_ports) =
        TaskBridge::new(&jobs.service, cores.len()).map_err(|error| error.to_string())?;
    let mut proxies = ProxySetups::new(
        &control.config.listeners,
        (routes, &control.config.inputs),
        &mut control.config.endpoints,
        &shards.handles,
        (log_senders, tracers),
        // Not the stored hash seed, with which request IDs would repeat after a restart.
        (max_connections, u64::from_ne_bytes(random()?)),
        &body_storage::of_node(options, storage.path.as_deref(), bodies),
    )?;
    proxies.connect_tasks(task_ports);
    let served = proxies.served.clone();
    replication::drop_stale_checkpoint(options, storage.path.as_deref())?;
    let awaited = awaited_revision(options, &storage, &control.config);
    let (ports, shard_ports) = ThreadPorts::new(cores.len(), awaited.is_some());
    shards.replication = shard_ports;
    let limits = start_limits(options, &mut shards, &control.cluster.links, &storage)?;
    let certificates = shards.certificates.clone();
    let mut shards = shards.start(proxies, &mut storage, log)?;
    tasks.prepare_for(served.subscribe().get(), &shards.wakers).map_err(|it| it.to_string())?;
    let directory = control.cluster.links.directory().clone();
    let replication = replication::set_up(
        ports,
        &shards,
        &storage,
        directory,
        replication::announced(options, &addresses),
    )?;
    let mesh = Arc::new(MeshInbox::open(options, mesh_gateway, log)?);
    let requests = Requests::listen(served.clone(), control.orders.0.clone());
    let node = NodeServices {
        options,
        shards: &shards,
        served: &served,
        configured: &configured,
        jobs: &jobs,
        tasks: &Arc::new(tasks),
        storage: &storage,
        replication: &replication,
        limits: &limits,
        mesh: &mesh,
        upgrades: &requests.requester,
    };
    let control = control.start(&node, awaited, access_log.as_ref(), early)?;
    if let Some(reason) = &addresses.no_cluster {
        tracing::warn!(target: LOG_TARGET, "no cluster ports: {reason}");
    }
    dataplane::trim::trim_heap(); // parsing needs far more memory than the result
    inherited.hold_mesh_gateway(&mesh);
    let is_member = storage.path.as_deref().is_some_and(data_dir::is_of_cluster);
    let start_control = || {
        // Before the jobs start, because in a cluster the leader decides where they run.
        control.plane.start()?;
        jobs.service.begin(control.jobs.clone(), control.revision)
    };
    let load = || keys.load(inherited, &shards, &mut storage, &replication);
    let (journal, has_started) = early_start::load(is_member, load, start_control)?;
    let maxmemory = shards.settings.subscribe().get().maxmemory;
    if let Some(warning) = shards.loaded_size.check(&shards.handles, maxmemory) {
        requests.warn_about_load(warning);
    }
    let server = options.redis_server.as_deref();
    let redis_server = server.map(|server| server.start(&shards, &storage)).transpose()?;
    if !has_started {
        start_control()?;
    }
    // Before the node is announced, since this needs a thread.
    requests.watch(&mut shards)?;
    inherited.take_over(&shards, &mesh, &control.orders, &limits, &served);
    if let Some(listener) = sentinel {
        sentinel::start(listener, &options.replica, &replication, &shards, certificates)
            .map_err(|error| format!("cannot start the Sentinel: {error}"))?;
    }
    acme::start(options, &control.plane, storage.path.clone(), &control.orders)?;
    // Flush so that all startup messages precede `ready`.
    log.flush();
    addresses.announce(&Announcement {
        choice: &shards.driver,
        shards: &cores,
        clients,
        password: options.requirepass_file.as_deref(),
        format: options.log.format,
        to_stderr: access_log::is_stdout(options.access_log.as_deref()),
    });
    inherited.report_ready();
    let Control { plane, admin, orders, kubernetes, .. } = control;
    let node = RunningNode {
        configured,
        served,
        shards,
        storage,
        journal,
        replication,
        limits,
        mesh,
        jobs,
        plane,
        admin,
        orders,
        kubernetes,
        sockets,
        program,
        flags: NodeFlags::new(options.clone()),
    };
    let outcome = node.run(&requests);
    let saved = redis_server.map_or(Ok(()), |server| server.finish());
    drop((access_log, traces)); // writes the last lines and spans
    outcome.and(saved.map_err(|error| error.to_string()))
}

fn limit_response_cache(options: &ServeOptions, shards: &ShardSetup) {
    let bytes = options.proxy_cache_memory.unwrap_or(MemoryShares::detect().response_cache);
    shards.handles[0].response_cache.set_limit(bytes as usize);
}

/// The revision that a member must have applied before it serves Redis clients, if any.
fn awaited_revision(
    options: &ServeOptions,
    storage: &NodeStorage,
    config: &ConfigSetup,
) -> Option<u64> {
    replication::awaited_revision(options, storage.path.as_deref(), config.applied.as_deref())
        .max(options.bootstrap.awaited_revision())
}

fn open_storage(
    options: &ServeOptions,
    inherited: &Inheritance,
    shards: &ShardSetup,
    config: &ConfigSetup,
    addresses: &Addresses,
) -> Result<NodeStorage, String> {
    let wanted = StorageOptions {
        durability: inherited.durability(shards.settings.durability),
        is_explicit: options.durability.is_some() || config.keyspace.durability.is_some(),
        has_configuration: config.applied.is_some() || options.acme.email.is_some(),
    };
    NodeStorage::open(options, wanted, addresses.resp, shards.cores.len())
}

/// The sources of keys besides the journal, which are loaded once the shards run.
struct KeySources {
    /// The keys that the previous process hands over in an upgrade.
    predecessor: Option<LoadRouter>,
    /// The keys of the RDB or AOF files that a Redis server has left.
    redis_files: Option<PendingKeys>,
}

impl KeySources {
    fn prepare(
        options: &ServeOptions,
        inherited: &mut Inheritance,
        shards: &mut ShardSetup,
        storage: &mut NodeStorage,
    ) -> Result<Self, String> {
        if let Some(preload) = inherited.take_preload() {
            storage.continue_loading(preload.journal)?;
            shards.preloaded = preload.threads;
        }
        if let Some(keys) = &storage.keys {
            eviction_state::take_from(keys.directory().path(), &shards.handles);
        }
        let predecessor = inherited.stand_by(&shards.handles, storage);
        let redis_files = match options.redis_server.as_deref() {
            Some(server) if !inherited.has_predecessor() => {
                first_start::prepare(server, storage, &shards.handles)?
            }
            _ => None,
        };
        Ok(Self { predecessor, redis_files })
    }

    /// Loads the stored keys and then those of the other sources. Returns the journal, if the node
    /// stores keys.
    fn load(
        self,
        inherited: &mut Inheritance,
        shards: &ShardThreads,
        storage: &mut NodeStorage,
        replication: &Replication,
    ) -> Result<Option<Journal>, String> {
        let journal = match storage.keys.take() {
            Some(keys) => {
                let seed = u64::from_ne_bytes(random()?);
                keys.load(&shards.wakers, seed, &storage.journal, replication)?
            }
            None => None,
        };
        self.predecessor.map_or(Ok(()), |homes| inherited.load_keys(homes))?;
        self.redis_files.map_or(Ok(()), |keys| keys.load(shards))?;
        keyspace::show_loaded_databases(&shards.settings, (&shards.handles, &shards.wakers))?;
        replication.finish_loading();
        Ok(journal)
    }
}

/// Starts the node's rate limit service, and connects it to the shards and to the port for other
/// cluster nodes.
fn start_limits(
    options: &ServeOptions,
    shards: &mut ShardSetup,
    links: &PeerLinks,
    storage: &NodeStorage,
) -> Result<Arc<LimitService>, String> {
    let (service, ports) = LimitService::start(LimitServiceSetup {
        shards: shards.cores.len(),
        max_buckets: shards.settings.limit_buckets,
        directory: links.directory().clone(),
        data_dir: storage.path.clone(),
        is_rejoining: replication::follows_cluster(options)
            && storage.path.as_deref().is_some_and(data_dir::is_of_cluster),
    })
    .map_err(|error| format!("cannot start the limit service: {error}"))?;
    shards.limits = ports;
    let service = Arc::new(service);
    let claimant = service.clone();
    links.claim(LinkKind::LIMITS, move |link| claimant.accept(link));
    Ok(service)
}
