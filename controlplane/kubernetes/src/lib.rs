//! `serve --kubernetes`: the controller of Gateways and Ingresses, and the control plane of injected sidecars.
//!
//! ```text
//! API server --watch--> objects --> store --> gateway --> the node's proxy
//!      ^                                  \-> mesh ----> sidecars, webhook
//!      \-------- status, written by the holder of the Lease
//! ```
//! Each replica watches by itself and stores nothing. Requests to the API server run on one async
//! thread. The store and everything that is computed from it belong to a second thread.

#![forbid(unsafe_code)]

mod client;
mod filters;
mod gateway;
mod kind;
mod lease;
mod mesh;
mod objects;
mod policies;
mod replicas;
mod status;
mod store;
mod watch;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use controlplane::ControlPlane;
use documents::resources::model::Id;
use net::runtime::start_runtime;
use tokio::runtime::Handle;

pub use gateway::{
    Endpoint, Endpoints, GatewayOptions, MeshAccess, Proxy, ProxyError, UnavailablePorts,
};
pub use mesh::{MeshOptions, SidecarTemplate};
pub use replicas::{Membership, Replica, ReplicaLinks, ReplicaOptions};

use client::ApiClient;
use kind::Kind;
use lease::Lease;
use replicas::Replicas;
use status::{StatusBook, StatusOwner};
use store::{Changes, Event, Store};

/// Delay before a failed step is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of Kubernetes watch events that may wait to be applied to the object store. At
/// the limit, the watches stop reading.
const MAX_QUEUED_EVENTS: usize = 1_024;

/// A controller's role, and the location of the API server.
pub struct Options {
    /// The kubeconfig file. Without one, the controller uses the service account of its pod.
    pub kubeconfig: Option<PathBuf>,
    /// The Service in front of the controller's replicas. The leader election Lease has the same
    /// name and namespace.
    pub service: Option<Id>,
    /// Settings for the connections to the other pods of `service`. If `None`, each replica works
    /// alone.
    pub replicas: Option<ReplicaOptions>,
    /// Whether the controller runs a gateway or the mesh control plane.
    pub role: Role,
}

/// The two kinds of controllers.
pub enum Role {
    /// Serves Gateways with the node's proxy.
    Gateway(GatewayOptions),
    /// Injects sidecars and acts as their control plane.
    Mesh(MeshOptions),
}

/// Why a controller cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The kubeconfig file is missing or malformed.
    #[error("--kubeconfig {}: {reason}", path.display())]
    Kubeconfig {
        /// The path of the kubeconfig file.
        path: PathBuf,
        /// The reason for the failure.
        reason: String,
    },
    /// There is neither a kubeconfig file nor a service account.
    #[error("--kubernetes: this is no pod with a service account ({0}); add --kubeconfig FILE")]
    NotInCluster(String),
    /// The credentials or CA certificates cannot be used.
    #[error("--kubernetes: cannot use the credentials: {0}")]
    Credentials(String),
    /// The mesh control plane has no Service (`--publish-service`), so sidecars could not find it.
    #[error("--mesh needs --publish-service, by which sidecars reach this node")]
    NoService,
    /// A thread or socket cannot be set up.
    #[error("--kubernetes: {0}")]
    Io(#[from] io::Error),
}

/// The state of a controller, for `/readyz` and metrics.
#[derive(Debug, Default)]
pub struct Stats {
    is_waiting: AtomicBool,
    errors: AtomicU64,
}

impl Stats {
    /// Whether a Kubernetes controller is running but has not yet applied the initial list of all
    /// watched objects.
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Acquire)
    }

    /// The number of failed requests to the API server.
    pub fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }
}

/// Applies the watched Kubernetes objects to the proxy or the mesh.
trait Reconciler: Send {
    /// Applies `changes`. Called after each batch of watch events once all initial lists have
    /// arrived, and at least every [`RETRY_INTERVAL`]. Returns whether this replica can serve
    /// clients.
    fn reconcile(&mut self, store: &Store, changes: &Changes) -> bool;
}

/// The handle to a running controller.
pub struct Controller {
    runtime: Handle,
    lease: Arc<Lease>,
    /// The service graph; `None` unless this controller is the mesh control plane.
    graph: Option<mesh::Graph>,
}

impl Controller {
    /// Starts the controller and its watches. The API server need not be reachable yet.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(options: Options, stats: Arc<Stats>) -> Result<Self, StartError> {
        stats.is_waiting.store(true, Ordering::Release);
        let runtime = start_runtime("kubernetes-api")?;
        let connect = ApiClient::new(options.kubeconfig.as_deref(), stats.clone());
        let client = runtime.block_on(connect)?;
        let _context = runtime.enter();
        let own = options.service.clone().unwrap_or_else(|| Id {
            namespace: client.default_namespace().into(),
            name: "corelane".into(),
        });
        let (sender, events) = flume::bounded(MAX_QUEUED_EVENTS);
        let infers_protocols = matches!(&options.role, Role::Mesh(it) if it.infers_protocols);
        let mut mesh_server = None;
        let (kinds, book, reconciler): (Vec<Kind>, _, Box<dyn Reconciler>) = match options.role {
            Role::Gateway(gateway) => {
                let book = StatusBook::new(StatusOwner::gateways(gateway.only.clone()));
                let namespace = own.namespace.clone();
                if let Some(access) = gateway.mesh.clone() {
                    runtime.spawn(gateway::join_mesh(client.clone(), access, sender.clone()));
                }
                let ingress = (!gateway.ingress_classes.is_empty()).then_some(Kind::Ingress);
                let reconciler =
                    gateway::Gateways::new(gateway, options.service, namespace, book.clone());
                (gateway::KINDS.into_iter().chain(ingress).collect(), book, Box::new(reconciler))
            }
            Role::Mesh(mesh) => {
                let service = options.service.ok_or(StartError::NoService)?;
                let book = StatusBook::new(StatusOwner::mesh());
                let reconciler = mesh::Mesh::start(mesh, service, &client, book.clone())?;
                mesh_server = Some(reconciler.server());
                (mesh::KINDS.into(), book, Box::new(reconciler))
            }
        };
        let services = mesh_server.iter().map(mesh::graph_service).collect();
        let replicas =
            options.replicas.map(|it| Replicas::start(it, own.clone(), &client, services));
        let replicas = replicas.transpose()?;
        let graph = mesh_server.map(|it| mesh::Graph::new(it, replicas.clone(), runtime.clone()));
        for kind in &kinds {
            let prepare = (infers_protocols && *kind == Kind::Service)
                .then_some(objects::infer_protocols as watch::Prepare);
            runtime.spawn(watch::follow(client.clone(), *kind, prepare, sender.clone()));
        }
        let lease = Arc::new(Lease::new(client.clone(), own));
        runtime.spawn(lease.clone().campaign());
        if kinds.contains(&Kind::Ingress) {
            runtime.spawn(status::write_events(client.clone(), book.clone(), lease.clone()));
        }
        runtime.spawn(status::write_changes(client, book.clone(), lease.clone()));
        let store = Store::new(&kinds, book);
        let run = move || follow_events(&events, store, reconciler, replicas.as_deref(), &stats);
        std::thread::Builder::new().name("kubernetes".into()).spawn(run)?;
        Ok(Self { runtime: runtime.clone(), lease, graph })
    }

    /// Lets the admin API of `plane` serve the graph of the injected sidecars, if there is one.
    pub fn share_service_graph(&self, plane: &ControlPlane) {
        self.graph.iter().for_each(|graph| plane.set_service_graph(Box::new(graph.clone())));
    }

    /// Releases the Kubernetes Lease, so that another replica writes status at once.
    pub fn close(&self) {
        self.runtime.block_on(self.lease.release());
    }
}

/// Applies watch events to the object store and runs the reconciler, until the channel closes.
/// Queued events are applied as a batch, so that a burst is reconciled once.
fn follow_events(
    events: &flume::Receiver<Event>,
    mut store: Store,
    mut reconciler: Box<dyn Reconciler>,
    replicas: Option<&Replicas>,
    stats: &Stats,
) {
    // A snapshot of the mesh is not in the store, so it is kept until the store is complete.
    let mut changes = Changes::default();
    loop {
        let first = match events.recv_timeout(RETRY_INTERVAL) {
            Err(flume::RecvTimeoutError::Disconnected) => return,
            event => event.ok(),
        };
        for event in first.into_iter().chain(events.drain()) {
            store.apply(event, &mut changes);
        }
        if let Some(replicas) = replicas.filter(|it| changes.endpoints.contains(&it.service)) {
            replicas.follow(&store);
        }
        if !store.is_complete() {
            changes = Changes { mesh: changes.mesh, ..Changes::default() };
        } else if reconciler.reconcile(&store, &std::mem::take(&mut changes))
            && replicas.is_none_or(Replicas::has_joined)
        {
            stats.is_waiting.store(false, Ordering::Release);
        }
    }
}
