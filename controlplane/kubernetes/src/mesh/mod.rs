//! `--mesh`: injects sidecars into pods, and is their control plane.
//!
//! A sidecar proves its service account with a projected token, and gets a certificate for it.
//! Endpoints come from EndpointSlices rather than from registering sidecars, so the replicas share
//! only the CA's Secret.

mod annotations;
mod authority;
mod catalog;
mod endpoints;
mod family;
mod graph;
mod inject;
mod issuer;
mod older_sidecars;
mod probes;
mod resources;
mod rotation;
mod session;
#[cfg(test)]
mod tests;
mod webhook;

use std::io;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use controlplane::cluster::TrafficReports;
use controlplane::mesh::TapHub;
use documents::resources::model::Id;
use tokio::sync::watch;

use super::Reconciler;
use super::client::ApiClient;
use super::kind::Kind;
use super::status::StatusBook;
use super::store::{Changes, Store};
use authority::Certificates;
pub(super) use authority::webhook_path;
use catalog::Catalog;
pub(super) use graph::{Graph, graph_service};
pub use inject::SidecarTemplate;

/// The label of pods that have a sidecar. Only those are watched.
pub(super) const INJECTED_LABEL: &str = "corelane.dev/injected";
pub(super) const SIDECAR_CONTAINER: &str = "corelane-sidecar";
pub(super) const INTERCEPT_CONTAINER: &str = "corelane-intercept";
/// The audience of the sidecars' tokens. The API server itself does not accept such a token.
const TOKEN_AUDIENCE: &str = "corelane.dev/mesh";
/// Minimum interval between rebuilds of the sidecars' mesh configuration. Each rebuild wakes all
/// long polls.
const CATALOG_PAUSE: Duration = Duration::from_millis(50);

/// The kinds that the mesh watches.
pub(super) const KINDS: [Kind; 13] = [
    Kind::HttpRoute,
    Kind::GrpcRoute,
    Kind::TcpRoute,
    Kind::HttpFilter,
    Kind::AccessPolicy,
    Kind::AuthPolicy,
    Kind::OpaqueSecret,
    Kind::RateLimitPolicy,
    Kind::TrafficPolicy,
    Kind::ProxySettings,
    Kind::Service,
    Kind::EndpointSlice,
    Kind::Pod,
];

/// The settings of the mesh's control plane.
pub struct MeshOptions {
    /// Listener for sidecars. The Service in front of the control plane must expose the same port.
    pub sidecar_listener: TcpListener,
    /// Listener for the API server's admission requests.
    pub webhook_listener: TcpListener,
    /// The settings of injected containers.
    pub template: SidecarTemplate,
    /// Whether a Service port without `appProtocol` gets its protocol from its name, as in
    /// `http-web`.
    pub infers_protocols: bool,
    /// The SPIFFE trust domain.
    pub trust_domain: String,
    /// The time that sidecars have to follow each step of a rotation of the CA.
    pub rotation_step: Duration,
    /// The name of the Secret with the user's own CA for pod certificates.
    pub issuer_secret: Option<String>,
}

/// State shared by the mesh's tasks.
pub(super) struct MeshServer {
    client: ApiClient,
    /// The Service in front of the control plane's replicas. The CA's Secret and the webhook
    /// configuration have the same name.
    service: Id,
    /// The port that sidecars connect to.
    port: u16,
    template: SidecarTemplate,
    trust_domain: String,
    rotation_step: Duration,
    issuer_secret: Option<String>,
    /// The current certificates; `None` until the CA is read.
    certificates: watch::Sender<Option<Arc<Certificates>>>,
    /// The current mesh configuration of all sidecars; `None` until the initial list of every
    /// watched kind has arrived.
    catalog: watch::Sender<Option<Arc<Catalog>>>,
    /// The request rates of the sidecars and gateways that poll this replica.
    traffic: Mutex<TrafficReports>,
    taps: TapHub,
}

/// Rebuilds the sidecars' mesh configuration when the watched Kubernetes objects change.
pub(super) struct Mesh {
    server: Arc<MeshServer>,
    book: Arc<StatusBook>,
}

impl Mesh {
    /// Starts the servers on the current runtime.
    pub(super) fn start(
        options: MeshOptions,
        service: Id,
        client: &ApiClient,
        book: Arc<StatusBook>,
    ) -> io::Result<Self> {
        let MeshOptions {
            sidecar_listener,
            webhook_listener,
            template,
            trust_domain,
            rotation_step,
            issuer_secret,
            ..
        } = options;
        let port = sidecar_listener.local_addr()?.port();
        let server = Arc::new(MeshServer {
            client: client.clone(),
            port,
            service,
            template,
            trust_domain,
            rotation_step,
            issuer_secret,
            certificates: watch::Sender::default(),
            catalog: watch::Sender::default(),
            traffic: Mutex::default(),
            taps: TapHub::default(),
        });
        let register = |listener: TcpListener| {
            listener.set_nonblocking(true)?;
            tokio::net::TcpListener::from_std(listener)
        };
        tokio::spawn(authority::maintain(server.clone()));
        tokio::spawn(session::accept(server.clone(), register(sidecar_listener)?));
        tokio::spawn(webhook::serve(server.clone(), register(webhook_listener)?));
        Ok(Self { server, book })
    }

    pub(super) fn server(&self) -> Arc<MeshServer> {
        self.server.clone()
    }
}

impl MeshServer {
    /// Returns the certificates and the sidecars' mesh configuration, or `None` until both are
    /// available.
    fn state(&self) -> Option<(Arc<Certificates>, Arc<Catalog>)> {
        self.certificates.borrow().clone().zip(self.catalog.borrow().clone())
    }
}

impl Reconciler for Mesh {
    fn reconcile(&mut self, store: &Store, changes: &Changes) -> bool {
        let is_first = self.server.catalog.borrow().is_none();
        let has_policies = store.all(Kind::AuthPolicy).next().is_some();
        let is_relevant = |(kind, _): &(Kind, Id)| *kind != Kind::OpaqueSecret || has_policies;
        if is_first || changes.objects.iter().any(is_relevant) || !changes.endpoints.is_empty() {
            let (catalog, reports) = Catalog::build(store, &self.server.service.namespace);
            self.server.catalog.send_replace(Some(Arc::new(catalog)));
            self.book.set_desired(reports);
            std::thread::sleep(CATALOG_PAUSE);
        }
        self.server.state().is_some()
    }
}
