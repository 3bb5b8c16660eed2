//! `corelane serve`: binds the ports, starts the threads, prints the banner and waits for shutdown.
//!
//! ```text
//! Prepared        validated flags and files, and the bound sockets
//! NodeStorage     the data directory, if there is one
//! ShardThreads    the shards; Redis clients get LOADING until the keys are loaded
//! Control         the admin port, signals, and changes of the configuration
//! ```

use std::net::TcpListener;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use controlplane::admin::{self, Access, AdminHandle, AdminListeners};
use controlplane::api::RedisPort;
use controlplane::configuration::ConfigState;
use controlplane::dns::{NameStats, Names};
use controlplane::jobs::Jobs as KnownJobs;
use controlplane::kubernetes::Controller;
use controlplane::resources::model::Keyspace;
use controlplane::{Compiler, ControlPlane, ListedDocument, Loaded, PeerOptions};
use dataplane::limits::{LimitService, LimitServiceSetup};
use dataplane::peer::PeerLinks;
use dataplane::proxy::{ActiveConfig, ActiveInputs, EndpointRegistry, TraceSetup};
use dataplane::publish::Publisher;
use dataplane::replication::{Replication, ThreadPorts};
use routing::config::CompiledConfig;
use shards::link::LinkKind;
use shards::settings::Settings;
use shards::time::Nanos;

use crate::node::cluster::bootstrap::Bootstrap;
use crate::node::cluster::limits::NodeLimits;
use crate::node::cluster::mesh::{self, MeshInbox, NodeMesh};
use crate::node::cluster::peers::ClusterBridge;
use crate::node::cluster::ports;
use crate::node::cluster::replication;
use crate::node::cluster::scheduler::Jobs;
use crate::node::config::acme;
use crate::node::config::auth;
use crate::node::config::certificates::{CertificateStore, read_files};
use crate::node::config::control;
use crate::node::config::dns;
use crate::node::config::keyspace;
use crate::node::config::listeners::{Listeners, OnFault};
use crate::node::config::load;
use crate::node::config::paths;
use crate::node::config::reload::{self, ConfigStats, Reload};
use crate::node::config::upstream_tls::UpstreamCertificates;
use crate::node::observe::access_log::{self, LogThread};
use crate::node::observe::logging::Log;
use crate::node::observe::metrics::NodeView;
use crate::node::observe::stats::NodeStatsSource;
use crate::node::observe::traces;
use crate::node::options::ServeOptions;
use crate::node::redis_server::first_start;
use crate::node::signals::{self, EarlyHangup, OrderQueue, Orders};
use crate::node::startup::announce::Announcement;
use crate::node::startup::cores;
use crate::node::startup::node_settings;
use crate::node::startup::proxy_setup::ProxySetups;
use crate::node::startup::shard_threads::{ShardSetup, ShardThreads};
use crate::node::startup::sockets::{self, Addresses, PortRegistry};
use crate::node::startup::storage::{NodeStorage, StorageOptions};
use crate::node::upgrade::requests::{Requester, Requests};
use crate::node::upgrade::{Inheritance, RunningNode, SharedSocket};

const LOG_TARGET: &str = "corelane::serve";

/// Runs a node until it is shut down.
///
/// # Errors
/// Returns a one-line message that says what is wrong and what to do.
pub(crate) fn run(options: &ServeOptions, log: &Log, early: &EarlyHangup) -> Result<(), String> {
    let mut inherited = Inheritance::receive()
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
    let wanted = StorageOptions {
        durability: inherited.durability(shards.settings.durability),
        is_explicit: options.durability.is_some() || control.keyspace.durability.is_some(),
        has_configuration: control.applied.is_some() || options.acme.email.is_some(),
    };
    let mut storage = NodeStorage::open(options, wanted, addresses.resp, cores.len())?;
    shards.handles[0].response_cache.set_limit(options.proxy_cache_memory as usize);
    let import = inherited.stand_by(&shards.handles, &mut storage);
    let server = options.redis_server.as_deref();
    let loads_files = server.filter(|_| !inherited.has_predecessor());
    let redis_keys = loads_files
        .map(|it| first_start::prepare(it, &mut storage, &shards.handles))
        .transpose()?;
    let snapshots = storage.shards.first().map(|shard| shard.snapshots.persistence());
    if addresses.resp.is_some() {
        crate::node::cluster::scheduler::check_memory_limit(shards.settings.maxmemory);
    }
    let jobs = Jobs::new(options, storage.path.as_deref(), &control.listeners, &shards.handles)?;
    let proxies = ProxySetups::new(
        &control.listeners,
        (routes, &control.inputs),
        &mut control.endpoints,
        &shards.handles,
        (log_senders, tracers),
        // Not the stored hash seed, with which request IDs would repeat after a restart.
        (max_connections, u64::from_ne_bytes(random()?)),
    )?;
    let served = proxies.served.clone();
    replication::drop_stale_checkpoint(options, storage.path.as_deref())?;
    let awaited =
        replication::awaited_revision(options, storage.path.as_deref(), control.applied.as_deref())
            .max(options.bootstrap.awaited_revision());
    let (ports, shard_ports) = ThreadPorts::new(cores.len(), awaited.is_some());
    shards.replication = shard_ports;
    let limits = start_limits(options, &mut shards, &control.links, &served, &storage)?;
    let certificates = shards.certificates.clone();
    let shards = shards.start(proxies, &mut storage, log)?;
    let directory = control.links.directory().clone();
    let replication = replication::set_up(
        ports,
        &shards,
        &storage,
        directory,
        replication::announced(options, &addresses),
    )?;
    let mesh = Arc::new(MeshInbox::open(options, mesh_gateway, log)?);
    let requests = Requests::listen();
    let node = Node {
        options,
        shards: &shards,
        served: &served,
        configured: &configured,
        jobs: &jobs,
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
    let journal = match storage.keys.take() {
        Some(keys) => keys.load(
            &shards.wakers,
            u64::from_ne_bytes(random()?),
            &storage.journal,
            &replication,
        )?,
        None => None,
    };
    import.map_or(Ok(()), |homes| inherited.load_keys(homes))?;
    redis_keys.flatten().map_or(Ok(()), |keys| keys.load(&shards))?;
    keyspace::show_loaded_databases(&shards.settings, (&shards.handles, &shards.wakers))?;
    let pid_file = server.map(|server| server.start(&shards, snapshots)).transpose()?;
    // Before the jobs start, because in a cluster the leader decides where they run.
    control.plane.start()?;
    jobs.service.begin(control.jobs, control.revision)?;
    inherited.take_over(&shards, &mesh, &control.orders, &limits, &served);
    if let Some(listener) = sentinel {
        crate::node::sentinel::start(
            listener,
            &options.replica,
            &replication,
            &shards,
            certificates,
        )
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
    };
    let outcome = node.run(&requests);
    drop(pid_file);
    drop((access_log, traces)); // writes the last lines and spans
    outcome
}

/// Starts the node's rate limit service, and connects it to the shards and to the port for other
/// cluster nodes.
fn start_limits(
    options: &ServeOptions,
    shards: &mut ShardSetup,
    links: &PeerLinks,
    served: &Publisher<ActiveConfig>,
    storage: &NodeStorage,
) -> Result<Arc<LimitService>, String> {
    let (service, ports) = LimitService::start(LimitServiceSetup {
        shards: shards.cores.len(),
        max_buckets: shards.settings.limit_buckets,
        config: Box::new(served.clone()),
        directory: links.directory().clone(),
        data_dir: storage.path.clone(),
        is_rejoining: replication::follows_cluster(options)
            && storage.path.as_deref().is_some_and(crate::node::startup::data_dir::is_of_cluster),
    })
    .map_err(|error| format!("cannot start the limit service: {error}"))?;
    shards.limits = ports;
    let service = Arc::new(service);
    let claimant = service.clone();
    links.claim(LinkKind::LIMITS, move |link| claimant.accept(link));
    Ok(service)
}

/// The validated flags and configuration, and the bound sockets.
struct Prepared {
    shards: ShardSetup,
    control: ControlSetup,
    routes: CompiledConfig,
    /// Number of file descriptors left for connections.
    max_connections: u64,
    addresses: Addresses,
    /// Duplicates of the listening sockets, to pass to the new process in an upgrade.
    sockets: Vec<SharedSocket>,
    mesh_gateway: Option<TcpListener>,
    sentinel: Option<TcpListener>,
}

/// Everything needed to start the control plane and the control thread.
struct ControlSetup {
    links: PeerLinks,
    redis_port: Option<RedisPort>,
    compiler: Arc<Compiler>,
    admin: Option<TcpListener>,
    admin_tls: Option<TcpListener>,
    health: Option<TcpListener>,
    bootstrap: Bootstrap,
    inherited_peer_port: Option<Arc<TcpListener>>,
    listeners: Listeners,
    ports: PortRegistry,
    certificates: CertificateStore,
    upstream_certificates: UpstreamCertificates,
    endpoints: EndpointRegistry,
    names: Names,
    inputs: ActiveInputs,
    /// Both ends of the control thread's queue.
    orders: (Orders, OrderQueue),
    stats: Arc<ConfigStats>,
    /// The configuration applied through the admin API. `None` if the configuration comes from
    /// files.
    applied: Option<Arc<ConfigState>>,
    /// Number of configuration documents.
    documents: usize,
    listed: Vec<ListedDocument>,
    keyspace: Keyspace,
    jobs: KnownJobs,
}

impl Prepared {
    fn new(options: &ServeOptions, inherited: &Inheritance) -> Result<Self, String> {
        let compiler = Arc::<Compiler>::default();
        let (applied, mut loaded) = load(options, &compiler)?;
        let paths = paths::policy(options, &loaded);
        read_files(&mut loaded.certificates, &paths);
        replication::refuse_in_files(options, &loaded.keyspace)?;
        let mut settings = node_settings::settings(options, &loaded.keyspace)?;
        sockets::require_password(options, &settings)?;
        let mut certificates = CertificateStore::open(options)?;
        let mut upstream_certificates = UpstreamCertificates::new(options);
        let tls = upstream_certificates.of(&loaded.backend_tls)?;
        let stats: Arc<ConfigStats> = Arc::default();
        let orders = signals::orders(stats.clone());
        let renamed = orders.0.clone();
        let mut names = Names::new(options.dns.clone(), Box::new(move || renamed.follow_names()));
        let cores = cores::choose(options)?;
        settings.has_dynamic_key_shards = cores.len() > 1 && options.key_shards.fixed().is_none();
        let max_connections = node_settings::limit_clients(&mut settings, cores.len())?;
        // Serve as much of an applied configuration as possible: a restart may be unattended.
        let on_fault = if applied.is_some() { OnFault::LeaveOut } else { OnFault::Refuse };
        let (sockets, addresses) =
            sockets::open(options, &loaded, cores.len() as u16, on_fault, &inherited.sockets)?;
        let shared =
            sockets.share().map_err(|error| format!("cannot duplicate a listener: {error}"))?;
        load::refuse_own(&loaded, &sockets.http)?;
        let session_key =
            crate::node::config::session_key::read(options, &loaded, applied.as_deref())?;
        let are_from_files = applied.is_none();
        certificates.follow(sockets.http.tls_ports(), loaded.certificates, are_from_files)?;
        let wanted = dns::of(&loaded.config);
        names.follow(&wanted, dns::TIMEOUT).map_err(|error| format!("names: {error}"))?;
        let resolved = dns::resolved(&loaded.config, &names.answers(), &sockets.http);
        let trusted = options.trusted();
        let mesh = mesh::passthrough_inputs(&loaded.passthrough_ports);
        let inputs = ActiveInputs {
            tls,
            resolved,
            trusted,
            settings: loaded.proxy_settings,
            mesh,
            paths,
            acme: certificates.plan_acme(&loaded.config, &sockets.http),
            compresses: options.compress,
            auth: auth::inputs(&loaded.auth, &Default::default(), options.upstream_ca.as_deref()),
            session_key,
        };
        let cluster = ports::nodes(&addresses.cluster, &addresses.cluster_tls)?.into();
        // As in Valkey, port 0 means that the listener is off.
        settings.port = addresses.resp.map_or(0, |resp| resp.port());
        settings.bind = addresses.resp.map_or_else(String::new, |resp| resp.ip().to_string());
        if let Some(server) = options.redis_server.as_ref().filter(|_| settings.port != 0) {
            settings.bind.clone_from(&server.bind);
        }
        settings.is_reachable = addresses.for_keys().any(|address| !address.ip().is_loopback());
        let (links, peers) = PeerLinks::new(cores.len());
        let shards = ShardSetup {
            peers,
            replication: Vec::new(),
            limits: Vec::new(),
            driver: options.driver,
            spin: Nanos(u64::from(options.spin) * 1_000),
            handles: cores.iter().map(|_| Arc::default()).collect(),
            info: node_settings::info(settings.port, cores.len() as u16, cluster)?,
            resp: sockets.resp,
            resp_tls: sockets.resp_tls,
            resp_socket: sockets.resp_socket,
            further: sockets.further,
            rls: sockets.rls,
            cluster: sockets.cluster,
            cluster_tls: sockets.cluster_tls,
            certificates: certificates.published(),
            cores,
            settings,
        };
        upstream_certificates.follow(loaded.backend_tls);
        let control = ControlSetup {
            links,
            compiler,
            admin: sockets.admin,
            admin_tls: sockets.admin_tls,
            health: sockets.health,
            bootstrap: Bootstrap::read(options, shards.handles[0].clone())
                .map_err(|error| error.to_string())?,
            inherited_peer_port: inherited.peer_port(),
            redis_port: addresses.resp.map(|address| {
                let file = options
                    .requirepass_file
                    .as_deref()
                    .map(crate::node::startup::data_dir::absolute);
                RedisPort { address, password_file: file.map(|it| it.display().to_string()) }
            }),
            listeners: sockets.http,
            ports: sockets.ports,
            certificates,
            upstream_certificates,
            endpoints: EndpointRegistry::new(shards.handles.len()),
            names,
            inputs,
            orders,
            stats,
            applied,
            documents: loaded.summary.documents,
            listed: loaded.listed,
            keyspace: loaded.keyspace,
            jobs: loaded.jobs,
        };
        let routes = loaded.config;
        Ok(Self {
            shards,
            control,
            routes,
            max_connections,
            addresses,
            sockets: shared,
            mesh_gateway: sockets.mesh_gateway,
            sentinel: sockets.sentinel,
        })
    }
}

/// Loads the initial configuration: the one stored by `corelane apply`, or else that of the files
/// and flags.
fn load(
    options: &ServeOptions,
    compiler: &Compiler,
) -> Result<(Option<Arc<ConfigState>>, Loaded), String> {
    let applied = control::applied(options)?.map(Arc::new);
    let loaded = match &applied {
        Some(state) => {
            compiler.trust_jobs(state);
            load::load_applied(compiler, state, 1)?
        }
        None => load::load(compiler, options, 1).map_err(|faults| load::described(&faults))?,
    };
    Ok((applied, loaded))
}

/// The parts of a running node that the control plane uses.
struct Node<'a> {
    options: &'a ServeOptions,
    shards: &'a ShardThreads,
    /// The configuration that the shards' proxies serve.
    served: &'a Publisher<ActiveConfig>,
    configured: &'a Arc<Mutex<Settings>>,
    jobs: &'a Jobs,
    storage: &'a NodeStorage,
    replication: &'a Arc<Replication>,
    limits: &'a Arc<LimitService>,
    mesh: &'a Arc<MeshInbox>,
    upgrades: &'a Requester,
}

/// The running control plane, admin server and control thread.
struct Control {
    plane: Arc<ControlPlane>,
    admin: AdminHandle,
    orders: Orders,
    kubernetes: Option<Controller>,
    /// The jobs of the initial configuration.
    jobs: KnownJobs,
    revision: u64,
}

impl ControlSetup {
    /// Opens the admin port, and starts handling signals and configuration changes.
    fn start(
        self,
        node: &Node<'_>,
        awaited_revision: Option<u64>,
        access_log: Option<&LogThread>,
        early: &EarlyHangup,
    ) -> Result<Control, String> {
        let Node {
            options,
            shards,
            served,
            jobs,
            storage,
            replication,
            limits,
            mesh,
            upgrades,
            ..
        } = *node;
        let limits = Arc::new(NodeLimits {
            service: limits.clone(),
            config: served.clone(),
            directory: self.links.directory().clone(),
            wakers: shards.wakers.clone(),
        });
        let stats = self.stats;
        stats.load(1, reload::source(self.listed, self.applied.as_ref()));
        stats.set_faults(&self.listeners, &self.certificates, served);
        stats.set_certificate_expiries(&self.certificates, &self.upstream_certificates);
        let (orders, queue) = self.orders;
        let join = options.join.clone().or_else(|| Some(options.join_file.clone()?.0));
        self.links.wake_by(shards.wakers.clone());
        let claimant = replication.clone();
        self.links.claim(LinkKind::REPLICATION, move |link| claimant.accept(link));
        let served_revision = self.applied.as_ref().map(|state| state.revision());
        let is_forming = Arc::new(AtomicBool::new(self.bootstrap.discovery.is_some()));
        let (job_service, data_dir) = (jobs.service.clone(), storage.path.clone());
        let source =
            NodeStatsSource::start(shards, served.clone(), stats.clone(), job_service, data_dir)
                .map_err(|error| format!("cannot start a thread: {error}"))?;
        let bridge = Arc::new(ClusterBridge {
            is_forming: is_forming.clone(),
            redis_port: self.redis_port,
            links: self.links,
            limits: limits.clone(),
            mesh: (mesh.clone(), orders.clone()),
            replication: replication.clone(),
            stats: source.clone(),
            first_revision: awaited_revision.max(served_revision).unwrap_or(0),
            shards: (shards.handles.clone(), shards.wakers.clone()),
        });
        let kubernetes = crate::node::config::kubernetes::start(
            options,
            &self.listeners,
            &orders,
            &stats.kubernetes,
            &bridge,
        )?;
        let peer = PeerOptions {
            address: options.peer.clone(),
            join,
            trust_domain: options.trust_domain.clone(),
            discovery: self.bootstrap.discovery,
            initial_config: self.bootstrap.initial_config,
            inherited: self.inherited_peer_port,
            data_plane: Some(bridge),
        };
        let known = self.applied.clone().unwrap_or_default();
        let revision = known.revision();
        let home = control::home(options, storage.path.clone(), jobs.token.clone());
        let plane = ControlPlane::new(
            self.compiler.clone(),
            home,
            peer,
            known,
            Arc::new(orders.clone()),
            jobs.service.clone(),
        );
        let journal = storage.journal.clone();
        let plane = Arc::new(plane.with_journal(Arc::new(move || journal.failure())));
        kubernetes.iter().for_each(|controller| controller.share_service_graph(&plane));
        let ports = AdminListeners {
            plain: self.admin,
            secure: self.admin_tls.map(|listener| (listener, self.certificates.for_admin())),
            health: self.health,
            access: Access::new(jobs.token.clone(), options.admin_access.clone())?,
        };
        let view = node.view(stats.clone(), self.names.stats(), limits, is_forming, source);
        let admin = admin::spawn(ports, Arc::new(view), plane.clone())
            .map_err(|error| format!("cannot serve the admin port: {error}"))?;
        let reload = Reload {
            options: options.clone(),
            compiler: self.compiler,
            endpoints: self.endpoints,
            served: served.clone(),
            settings: shards.settings.clone(),
            configured: node.configured.clone(),
            listeners: self.listeners,
            mesh: NodeMesh::new(mesh.clone()),
            names: self.names,
            inputs: self.inputs,
            taken: self.ports,
            documents: self.documents,
            keyspace: self.keyspace,
            certificates: self.certificates,
            upstream_certificates: self.upstream_certificates,
            access_log: access_log.map(LogThread::handle),
            stats,
            wakers: shards.wakers.clone(),
            shards: shards.handles.clone(),
            applied: self.applied,
            jobs: jobs.service.clone(),
        };
        let timeout = Nanos(u64::from(options.drain_timeout) * 1_000_000_000);
        shards.handles.iter().for_each(|shard| shard.limit_drain(timeout));
        signals::spawn(
            shards.handles.clone(),
            shards.wakers.clone(),
            reload,
            queue,
            early,
            upgrades.clone(),
        )?;
        Ok(Control { plane, admin, orders, kubernetes, jobs: self.jobs, revision })
    }
}

impl Node<'_> {
    /// Builds the node state that the admin port exposes.
    fn view(
        &self,
        config: Arc<ConfigStats>,
        names: Arc<NameStats>,
        limits: Arc<NodeLimits>,
        is_forming: Arc<AtomicBool>,
        source: Arc<NodeStatsSource>,
    ) -> NodeView {
        NodeView {
            source,
            was_in_sync: false.into(),
            node: self.shards.handles.clone(),
            wakers: self.shards.wakers.clone(),
            driver: self.shards.driver.kind,
            mesh: self.shards.mesh.clone(),
            config,
            served: self.served.clone(),
            jobs: self.jobs.service.clone(),
            token: self.jobs.token.clone(),
            journal: self.storage.journal.clone(),
            replication: self.replication.clone(),
            limits,
            names,
            is_forming,
        }
    }
}

/// Random bytes from `getrandom`.
pub(crate) fn random<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())
        .map_err(|error| format!("the system gives no random numbers: {error}"))?;
    Ok(bytes)
}

/// A random ID of 40 hexadecimal digits.
pub(crate) fn random_hex() -> Result<String, String> {
    let id: [u8; 20] = random()?;
    Ok(id.iter().map(|byte| format!("{byte:02x}")).collect())
}
