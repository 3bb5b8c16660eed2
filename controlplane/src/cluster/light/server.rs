//! The thread that serves the connections of workers and sidecars, and its limits.

use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use host_info::descriptors;
use jobs::WorkerGateway;
use net::runtime::start_runtime;
use raft::peer::{Authority, LightAcceptor, LightHandler};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use super::catalog::Catalog;
use super::leases::expire_leases;
use super::registrar::Registrar;
use super::session;
use crate::cluster::member::{Member, lock};
use crate::mesh::Common;

/// Maximum number of worker and sidecar connections to one node. They may use at most half of its
/// file descriptors.
const MAX_CONNECTIONS: u64 = 16_384;
/// Nice value of the thread that serves workers and sidecars, which has a lower priority than Raft
/// and the shards.
const NICE: i32 = 5;
/// Minimum interval between two rebuilds of the sidecars' mesh configuration, each of which wakes
/// all long polls.
const CATALOG_PAUSE: Duration = Duration::from_millis(50);
/// How often the sidecars' mesh configuration is checked for changes outside the Raft state: the
/// trusted CAs, and loss of leader contact.
const CATALOG_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which the TLS certificate that the node presents to workers and sidecars is replaced.
const ACCEPTOR_LIFETIME: Duration = Duration::from_secs(3_600);

/// State shared by all worker and sidecar connections of a node.
pub(super) struct LightServer {
    pub(super) member: Arc<Member>,
    pub(super) catalog: watch::Sender<Arc<Catalog>>,
    pub(super) registrar: Registrar,
    pub(super) workers: WorkerGateway,
    connections: Arc<Semaphore>,
    acceptor: Mutex<Option<CachedAcceptor>>,
    /// The runtime that serves workers and sidecars. It starts on first use, so that a cluster
    /// without them needs no extra thread.
    runtime: OnceLock<Option<Handle>>,
}

struct CachedAcceptor {
    acceptor: LightAcceptor,
    /// By the wall clock, so that a corrected clock replaces the certificate at once.
    created_ms: u64,
    /// The certificates of the token anchors that the acceptor serves.
    anchors: Vec<Vec<u8>>,
}

/// Accepts worker and sidecar connections from the peer port, and starts the mesh's background
/// tasks once the cluster uses the mesh.
pub(in crate::cluster) fn start(runtime: &Handle, member: &Arc<Member>, workers: WorkerGateway) {
    let max_connections = MAX_CONNECTIONS.min(descriptors::max_light_members());
    let server = Arc::new(LightServer {
        member: member.clone(),
        catalog: watch::Sender::default(),
        registrar: Registrar::default(),
        workers,
        connections: Arc::new(Semaphore::new(max_connections as usize)),
        acceptor: Mutex::default(),
        runtime: OnceLock::new(),
    });
    let acceptor = server.clone();
    member
        .endpoint
        .set_light_handler(LightHandler(Box::new(move |socket| acceptor.accept(socket))));
    runtime.spawn(async move {
        let mut replicated = server.member.replicated.clone();
        if replicated.wait_for(|state| !state.mesh.is_unused()).await.is_ok() {
            server.runtime();
            expire_leases(&server.member).await;
        }
    });
}

impl LightServer {
    /// Starts serving a worker or sidecar connection. At the connection limit the socket is closed,
    /// and the client tries another node.
    fn accept(self: &Arc<Self>, socket: std::net::TcpStream) {
        let Ok(socket) = descriptors::outside_reserve(socket) else { return };
        let Ok(permit) = self.connections.clone().try_acquire_owned() else { return };
        let Some(runtime) = self.runtime() else { return };
        let server = self.clone();
        runtime.spawn(self.member.endpoint.until_closed(async move {
            if let Err(error) = session::serve(&server, socket).await {
                if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) {
                    server.member.leases.record_disconnect();
                }
                tracing::debug!(%error, "a connection of a light member has ended");
            }
            drop(permit);
        }));
    }

    fn runtime(self: &Arc<Self>) -> Option<&Handle> {
        let start = || {
            let runtime = start_runtime("light-members")
                .inspect_err(|error| tracing::error!("no thread for light members: {error}"))
                .ok()?;
            let server = self.clone();
            runtime.spawn(self.member.endpoint.until_closed(async move {
                let _ = rustix::process::nice(NICE);
                tokio::join!(
                    server.follow_state(),
                    server.registrar.propose_registrations(&server.member),
                    server.registrar.forward_renewals(&server.member),
                    server.poll_remotes(),
                    server.serve_data_plane(),
                );
            }));
            Some(runtime)
        };
        self.runtime.get_or_init(start).as_ref()
    }

    /// The TLS acceptor for workers and sidecars. Until the cluster has created the CA for their
    /// tokens, it uses a throwaway certificate that no token matches.
    pub(super) fn acceptor(&self) -> io::Result<LightAcceptor> {
        let mesh = self.member.replicated.borrow().mesh.clone();
        let anchors = || mesh.key_history.retiring.iter().chain(&mesh.anchor);
        let certificates: Vec<_> = anchors().map(|anchor| anchor.certificate().to_vec()).collect();
        let now_ms = raft::now_ms();

        let mut cached = lock(&self.acceptor);
        if let Some(cached) = &*cached
            && cached.anchors == certificates
            && Duration::from_millis(now_ms.abs_diff(cached.created_ms)) < ACCEPTOR_LIFETIME
        {
            return Ok(cached.acceptor.clone());
        }

        let acceptor = match mesh.is_unused() {
            true => LightAcceptor::new(&Authority::create().map_err(io::Error::other)?)?,
            false => LightAcceptor::with_anchors(anchors())?,
        };
        *cached = Some(CachedAcceptor {
            acceptor: acceptor.clone(),
            created_ms: now_ms,
            anchors: certificates,
        });
        Ok(acceptor)
    }

    /// The peer port addresses (`HOST:PORT`) of all cluster nodes.
    pub(super) fn nodes(&self) -> Vec<String> {
        self.member.group.status().members.into_values().collect()
    }

    async fn serve_data_plane(&self) {
        let Some(data_plane) = &self.member.own.data_plane else { return };
        data_plane.link_clusters(super::RemoteLimits::new(self.catalog.subscribe()));
        let register = async {
            if let Some(address) = data_plane.mesh_gateway() {
                self.register_gateway(address).await;
            }
        };
        tokio::join!(self.feed(&**data_plane), register, self.link_standby(&**data_plane));
    }

    async fn follow_state(&self) {
        let mut replicated = self.member.replicated.clone();
        loop {
            let state = replicated.borrow_and_update().clone();
            let common = Common {
                trust_domain: state.mesh.trust_domain.clone(),
                authorities: self.member.trust_bundle(),
                nodes: self.nodes(),
                remotes: Default::default(),
            };
            let (last, is_isolated) = (self.catalog.borrow().clone(), self.registrar.is_isolated());
            let is_current = last.version.revision == state.configuration.revision()
                && last.version.mesh == state.mesh.version
                && last.is_isolated == is_isolated
                && last.common().authorities == common.authorities
                && last.common().nodes == common.nodes;
            if !is_current {
                let mut next = last.next(&state.configuration, state.mesh.clone(), common);
                next.is_isolated = is_isolated;
                self.catalog.send_replace(Arc::new(next));
                tokio::time::sleep(CATALOG_PAUSE).await;
            }
            drop((state, last));
            if let Ok(Err(_)) = tokio::time::timeout(CATALOG_INTERVAL, replicated.changed()).await {
                return;
            }
        }
    }
}
