//! Starts a node's control plane, its admin server, and the control thread that handles signals and
//! configuration changes.

use std::net::TcpListener;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use ::kubernetes::Controller;
use controlplane::admin::{self, Access, AdminHandle, AdminListeners};
use controlplane::api::RedisPort;
use controlplane::{ControlPlane, PeerOptions};
use dataplane::limits::LimitService;
use dataplane::publish::Publisher;
use dataplane::replication::Replication;
use documents::configuration::ConfigState;
use documents::job_index::Jobs as KnownJobs;
use documents::resources::model::Keyspace;
use documents::{Compiler, ListedDocument};
use driver::peer::PeerLinks;
use net::dns::Names;
use proxy::{ActiveConfig, ActiveInputs, EndpointRegistry};
use shards::link::LinkKind;
use shards::settings::Settings;
use shards::time::Nanos;

use crate::node::cluster::bootstrap::Bootstrap;
use crate::node::cluster::limits::NodeLimits;
use crate::node::cluster::mesh::{MeshInbox, NodeMesh};
use crate::node::cluster::peers::ClusterBridge;
use crate::node::cluster::scheduler::Jobs;
use crate::node::config::certificates::CertificateStore;
use crate::node::config::listeners::Listeners;
use crate::node::config::reload::{self, ConfigStats, Reload};
use crate::node::config::upstream_tls::UpstreamCertificates;
use crate::node::config::{control, kubernetes};
use crate::node::enqueue::TaskBridge;
use crate::node::observe::access_log::LogThread;
use crate::node::observe::budgets::BudgetMeter;
use crate::node::observe::host::HostCheck;
use crate::node::observe::metrics::NodeView;
use crate::node::observe::stats::NodeStatsSource;
use crate::node::options::ServeOptions;
use crate::node::signals::{self, EarlyHangup, OrderQueue, Orders};
use crate::node::startup::crashes::RecentCrashes;
use crate::node::startup::phase_options::ControlOptions;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::sockets::PortRegistry;
use crate::node::startup::storage::NodeStorage;
use crate::node::upgrade::requests::Requester;

/// Everything needed to start the control plane, the admin server and the control thread.
pub(crate) struct ControlSetup {
    pub(crate) cluster: ClusterSetup,
    pub(crate) admin: AdminSockets,
    pub(crate) config: ConfigSetup,
    /// Both ends of the control thread's queue.
    pub(crate) orders: (Orders, OrderQueue),
    pub(crate) listed: Vec<ListedDocument>,
    pub(crate) jobs: KnownJobs,
}

/// Everything needed to connect this node to the other nodes of a cluster.
pub(crate) struct ClusterSetup {
    pub(crate) links: PeerLinks,
    pub(crate) redis_port: Option<RedisPort>,
    pub(crate) bootstrap: Bootstrap,
    pub(crate) inherited_peer_port: Option<Arc<TcpListener>>,
}

/// The listeners of `--admin`, `--admin-tls` and `--health`.
pub(crate) struct AdminSockets {
    pub(crate) plain: Option<TcpListener>,
    pub(crate) secure: Option<TcpListener>,
    pub(crate) health: Option<TcpListener>,
}

/// The state of the initial configuration, which the control thread takes over for reloads.
pub(crate) struct ConfigSetup {
    /// The flags, from which each reload builds the configuration again.
    pub(crate) options: ServeOptions,
    pub(crate) compiler: Arc<Compiler>,
    pub(crate) listeners: Listeners,
    pub(crate) ports: PortRegistry,
    pub(crate) certificates: CertificateStore,
    pub(crate) upstream_certificates: UpstreamCertificates,
    pub(crate) endpoints: EndpointRegistry,
    pub(crate) names: Names,
    pub(crate) inputs: ActiveInputs,
    pub(crate) stats: Arc<ConfigStats>,
    /// The configuration applied through the admin API. `None` if the configuration comes from
    /// files.
    pub(crate) applied: Option<Arc<ConfigState>>,
    /// Number of configuration documents.
    pub(crate) documents: usize,
    pub(crate) keyspace: Keyspace,
}

/// The parts of a running node that the control plane uses.
pub(crate) struct NodeServices<'a> {
    pub(crate) options: &'a ControlOptions,
    pub(crate) shards: &'a ShardThreads,
    /// The configuration that the shards' proxies serve.
    pub(crate) served: &'a Publisher<ActiveConfig>,
    pub(crate) configured: &'a Arc<Mutex<Settings>>,
    pub(crate) jobs: &'a Jobs,
    pub(crate) tasks: &'a Arc<TaskBridge>,
    pub(crate) budgets: &'a BudgetMeter,
    pub(crate) storage: &'a NodeStorage,
    pub(crate) replication: &'a Arc<Replication>,
    pub(crate) limits: &'a Arc<LimitService>,
    pub(crate) mesh: &'a Arc<MeshInbox>,
    pub(crate) crashes: RecentCrashes,
    pub(crate) upgrades: &'a Requester,
}

/// The running control plane, admin server and control thread.
pub(crate) struct Control {
    pub(crate) plane: Arc<ControlPlane>,
    pub(crate) admin: AdminHandle,
    pub(crate) orders: Orders,
    pub(crate) kubernetes: Option<Controller>,
    /// The jobs of the initial configuration.
    pub(crate) jobs: KnownJobs,
    pub(crate) revision: u64,
}

impl ControlSetup {
    /// Opens the admin port, and starts handling signals and configuration changes.
    pub(crate) fn start(
        self,
        node: &NodeServices<'_>,
        awaited_revision: Option<u64>,
        access_log: Option<&LogThread>,
        early: &EarlyHangup,
    ) -> Result<Control, String> {
        let Self { cluster, admin, config, orders: (orders, queue), listed, jobs } = self;
        let NodeServices { options, shards, .. } = *node;
        config.record_initial(listed, node.served);
        let (bridge, peer) = cluster.connect(node, &config, &orders, awaited_revision)?;
        let kubernetes = kubernetes::start(
            &options.kubernetes,
            node.storage.path.as_deref(),
            &config.listeners,
            &orders,
            &config.stats.kubernetes,
            &bridge,
        )?;
        let known = config.applied.clone().unwrap_or_default();
        let revision = known.revision();
        let home = control::home(
            options.read_only.clone(),
            node.storage.path.clone(),
            node.jobs.token.clone(),
        );
        let plane = ControlPlane::new(
            config.compiler.clone(),
            home,
            peer,
            known,
            Arc::new(orders.clone()),
            node.jobs.service.clone(),
        );
        let journal = node.storage.journal.clone();
        let plane = Arc::new(plane.with_journal(Arc::new(move || journal.failure())));
        kubernetes.iter().for_each(|controller| controller.share_service_graph(&plane));
        let ports = AdminListeners {
            plain: admin.plain,
            secure: admin.secure.map(|listener| (listener, config.certificates.for_admin())),
            health: admin.health,
            access: Access::new(node.jobs.token.clone(), options.admin_access.clone())?,
        };
        let view = node.view(&config, &bridge, plane.clone());
        let admin = admin::spawn(ports, Arc::new(view), plane.clone())
            .map_err(|error| format!("cannot serve the admin port: {error}"))?;
        let timeout = Nanos(u64::from(options.drain_seconds) * 1_000_000_000);
        shards.handles.iter().for_each(|shard| shard.limit_drain(timeout));
        // In a rolling update, other pods take over at once, so no request needs to fail.
        if kubernetes.is_some() {
            shards.handles.iter().for_each(|shard| shard.grant_keep_alive_grace());
        }
        signals::spawn(
            shards.handles.clone(),
            shards.wakers.clone(),
            config.into_reload(node, access_log),
            queue,
            early,
            node.upgrades.clone(),
        )?;
        Ok(Control { plane, admin, orders, kubernetes, jobs, revision })
    }
}

impl ClusterSetup {
    /// Connects the shards, replication and rate limits to the links between nodes. Returns the
    /// control plane's access to the data plane, and the options of the peer port.
    fn connect(
        self,
        node: &NodeServices<'_>,
        config: &ConfigSetup,
        orders: &Orders,
        awaited_revision: Option<u64>,
    ) -> Result<(Arc<ClusterBridge>, PeerOptions), String> {
        let NodeServices { options, shards, served, replication, .. } = *node;
        let limits = Arc::new(NodeLimits {
            service: node.limits.clone(),
            config: served.clone(),
            directory: self.links.directory().clone(),
            wakers: shards.wakers.clone(),
        });
        self.links.wake_by(shards.wakers.clone());
        let claimant = replication.clone();
        self.links.claim(LinkKind::REPLICATION, move |link| claimant.accept(link));
        let served_revision = config.applied.as_ref().map(|state| state.revision());
        let host =
            HostCheck::run(node.options.driver, &shards.driver, shards.settings.subscribe().get())
                .with_shared_fate(node.jobs.shared_fate);
        let stats = NodeStatsSource::start(node, config.stats.clone(), host)
            .map_err(|error| format!("cannot start a thread: {error}"))?;
        let bridge = Arc::new(ClusterBridge {
            is_forming: Arc::new(AtomicBool::new(self.bootstrap.discovery.is_some())),
            redis_port: self.redis_port,
            links: self.links,
            limits,
            mesh: (node.mesh.clone(), orders.clone()),
            replication: replication.clone(),
            stats,
            first_revision: awaited_revision.max(served_revision).unwrap_or(0),
            shards: (shards.handles.clone(), shards.wakers.clone()),
        });
        let peer = PeerOptions {
            address: options.peer.address.clone(),
            join: options.peer.join.clone(),
            is_proxy_only: options.peer.is_proxy_only,
            trust_domain: options.peer.trust_domain.clone(),
            discovery: self.bootstrap.discovery,
            initial_config: self.bootstrap.initial_config,
            inherited: self.inherited_peer_port,
            data_plane: Some(bridge.clone()),
        };
        Ok((bridge, peer))
    }
}

impl ConfigSetup {
    /// Records the initial configuration, its faults and its certificates in the metrics.
    fn record_initial(&self, listed: Vec<ListedDocument>, served: &Publisher<ActiveConfig>) {
        self.stats.load(1, reload::source(listed, self.applied.as_ref()));
        self.stats.set_faults(&self.listeners, &self.certificates, served);
        self.stats.set_certificates(&self.certificates, &self.upstream_certificates);
    }

    fn into_reload(self, node: &NodeServices<'_>, access_log: Option<&LogThread>) -> Reload {
        let NodeServices { shards, served, jobs, mesh, .. } = *node;
        Reload {
            options: self.options,
            compiler: self.compiler,
            endpoints: self.endpoints,
            served: served.clone(),
            settings: shards.settings.clone(),
            configured: node.configured.clone(),
            listeners: self.listeners,
            mesh: NodeMesh::new(mesh.clone(), &shards.settings.subscribe().get().availability_zone),
            names: self.names,
            inputs: self.inputs,
            taken: self.ports,
            documents: self.documents,
            keyspace: self.keyspace,
            certificates: self.certificates,
            upstream_certificates: self.upstream_certificates,
            access_log: access_log.map(LogThread::handle),
            stats: self.stats,
            wakers: shards.wakers.clone(),
            shards: shards.handles.clone(),
            applied: self.applied,
            jobs: jobs.service.clone(),
            tasks: node.tasks.clone(),
        }
    }
}

impl NodeServices<'_> {
    /// Builds the node state that the admin port exposes.
    fn view(
        &self,
        config: &ConfigSetup,
        bridge: &ClusterBridge,
        plane: Arc<ControlPlane>,
    ) -> NodeView {
        NodeView {
            source: bridge.stats.clone(),
            plane,
            was_in_sync: false.into(),
            node: self.shards.handles.clone(),
            wakers: self.shards.wakers.clone(),
            driver: self.shards.driver.kind,
            mesh: self.shards.mesh.clone(),
            config: config.stats.clone(),
            served: self.served.clone(),
            jobs: self.jobs.service.clone(),
            token: self.jobs.token.clone(),
            journal: self.storage.journal.clone(),
            replication: self.replication.clone(),
            limits: bridge.limits.clone(),
            names: config.names.stats(),
            is_forming: bridge.is_forming.clone(),
            sums_shards: self.options.sums_shard_metrics,
        }
    }
}
