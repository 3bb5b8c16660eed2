//! The first step of starting a node: validates the flags and the configuration, and binds the
//! sockets.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use controlplane::api::RedisPort;
use documents::configuration::ConfigState;
use documents::{Compiler, Loaded};
use driver::peer::PeerLinks;
use net::dns::Names;
use proxy::{ActiveInputs, EndpointRegistry};
use routing::config::CompiledConfig;
use shards::settings::Settings;
use shards::time::Nanos;

use crate::node::cluster::bootstrap::Bootstrap;
use crate::node::cluster::{mesh, ports, replication};
use crate::node::config::certificates::{CertificateStore, read_files};
use crate::node::config::listeners::OnFault;
use crate::node::config::reload::ConfigStats;
use crate::node::config::upstream_tls::UpstreamCertificates;
use crate::node::config::{auth, control, dns, load, paths, session_key};
use crate::node::options::ServeOptions;
use crate::node::signals;
use crate::node::startup::control_setup::{AdminSockets, ClusterSetup, ConfigSetup, ControlSetup};
use crate::node::startup::shard_threads::ShardSetup;
use crate::node::startup::sockets::{self, Addresses, BoundSockets};
use crate::node::startup::{cores, data_dir, node_settings};
use crate::node::upgrade::{Inheritance, SharedSocket};

/// The validated flags and configuration, and the bound sockets.
pub(crate) struct Prepared {
    pub(crate) shards: ShardSetup,
    pub(crate) control: ControlSetup,
    pub(crate) routes: CompiledConfig,
    /// Number of file descriptors left for connections.
    pub(crate) max_connections: u64,
    pub(crate) addresses: Addresses,
    /// Duplicates of the listening sockets, to pass to the new process in an upgrade.
    pub(crate) sockets: Vec<SharedSocket>,
    pub(crate) mesh_gateway: Option<TcpListener>,
    pub(crate) sentinel: Option<TcpListener>,
}

impl Prepared {
    pub(crate) fn new(options: &ServeOptions, inherited: &Inheritance) -> Result<Self, String> {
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
        let mut names = resolver(options, orders.0.clone());
        let cores = inherited.preloaded_cores().map_or_else(|| cores::choose(options), Ok)?;
        settings.has_dynamic_key_shards = cores.len() > 1 && options.key_shards.fixed().is_none();
        let max_connections = node_settings::limit_clients(&mut settings, cores.len())?;
        let is_from_files = applied.is_none();

        let (sockets, addresses) = bind(options, &loaded, cores.len(), is_from_files, inherited)?;
        let shared =
            sockets.share().map_err(|error| format!("cannot duplicate a listener: {error}"))?;
        load::refuse_own(&loaded, &sockets.http)?;
        let session_key = session_key::read(options, &loaded, applied.as_deref())?;
        let listener_certificates = std::mem::take(&mut loaded.certificates);
        certificates.follow(sockets.http.tls_ports(), listener_certificates, is_from_files)?;
        let wanted = dns::of(&loaded.config);
        names.follow(&wanted, dns::TIMEOUT).map_err(|error| format!("names: {error}"))?;
        let resolved = dns::resolved(&loaded.config, &names.answers(), &sockets.http);
        let acme = certificates.plan_acme(&loaded.config, &sockets.http);
        let configured = configured_inputs(options, &loaded);
        let inputs = ActiveInputs { tls, resolved, paths, acme, session_key, ..configured };

        let cluster = ports::nodes(&addresses.cluster, &addresses.cluster_tls)?.into();
        record_addresses(&mut settings, options, &addresses);
        settings.record_node_parameters();
        let (links, peers) = PeerLinks::new(cores.len());
        let shards = ShardSetup {
            peers,
            replication: Vec::new(),
            limits: Vec::new(),
            preloaded: Vec::new(),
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

        let cluster = cluster_setup(options, inherited, links, &shards, &addresses)?;
        let admin = AdminSockets {
            plain: sockets.admin,
            secure: sockets.admin_tls,
            health: sockets.health,
        };
        documents::configuration::rebuild::note_served(&loaded.summary);
        let config = ConfigSetup {
            options: options.clone(),
            compiler,
            listeners: sockets.http,
            ports: sockets.ports,
            certificates,
            upstream_certificates,
            endpoints: EndpointRegistry::new(shards.handles.len()),
            names,
            inputs,
            stats,
            applied,
            documents: loaded.summary.documents,
            keyspace: loaded.keyspace,
        };
        let control = ControlSetup {
            cluster,
            admin,
            config,
            orders,
            listed: loaded.listed,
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

fn bind(
    options: &ServeOptions,
    loaded: &Loaded,
    shards: usize,
    is_from_files: bool,
    inherited: &Inheritance,
) -> Result<(BoundSockets, Addresses), String> {
    // Serve as much of an applied configuration as possible: a restart may be unattended.
    let on_fault = if is_from_files { OnFault::Refuse } else { OnFault::LeaveOut };
    let quic = inherited.quic.clone();

    sockets::open(options, loaded, shards as u16, on_fault, &inherited.sockets, quic)
}

/// The inputs of the proxy that follow from the flags and documents alone.
fn configured_inputs(options: &ServeOptions, loaded: &Loaded) -> ActiveInputs {
    ActiveInputs {
        trusted: options.trusted(),
        settings: loaded.proxy_settings,
        mesh: mesh::passthrough_inputs(&loaded.passthrough_ports),
        compresses: options.compress,
        preserves_paths: options.preserve_path,
        auth: auth::inputs(&loaded.auth, &Default::default(), options.upstream_ca.as_deref()),
        ..ActiveInputs::default()
    }
}

fn cluster_setup(
    options: &ServeOptions,
    inherited: &Inheritance,
    links: PeerLinks,
    shards: &ShardSetup,
    addresses: &Addresses,
) -> Result<ClusterSetup, String> {
    let bootstrap = Bootstrap::read(options, shards.handles[0].clone());

    Ok(ClusterSetup {
        links,
        bootstrap: bootstrap.map_err(|error| error.to_string())?,
        inherited_peer_port: inherited.peer_port(),
        redis_port: addresses.resp.map(|address| redis_port(options, address)),
    })
}

/// Creates the resolver of backends' host names, which reports changed addresses to `orders`.
fn resolver(options: &ServeOptions, orders: signals::Orders) -> Names {
    Names::new(options.dns.clone(), Box::new(move || orders.follow_names()))
        .with_max_ttl(std::time::Duration::from_secs(options.dns_max_ttl.into()))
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

/// Stores the bound Redis addresses in the settings that CONFIG GET reports.
fn record_addresses(settings: &mut Settings, options: &ServeOptions, addresses: &Addresses) {
    // As in Valkey, port 0 means that the listener is off.
    settings.port = addresses.resp.map_or(0, |resp| resp.port());
    settings.bind = addresses.resp.map_or_else(String::new, |resp| resp.ip().to_string());
    if let Some(server) = options.redis_server.as_ref().filter(|_| settings.port != 0) {
        settings.bind.clone_from(&server.bind);
    }
    settings.is_reachable = addresses.for_keys().any(|address| !address.ip().is_loopback());
}

fn redis_port(options: &ServeOptions, address: SocketAddr) -> RedisPort {
    let file = options.requirepass_file.as_deref().map(data_dir::absolute);
    RedisPort { address, password_file: file.map(|it| it.display().to_string()) }
}
