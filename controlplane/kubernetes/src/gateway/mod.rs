//! The Gateway API controller: turns the watched Kubernetes objects into the proxy's configuration,
//! and into their status.
//!
//! Endpoints are not part of the compiled configuration, so an EndpointSlice changes them without a
//! compilation. All Gateways share the node's address: listeners with the same port and hostname
//! become one.

mod auth_services;
mod backends;
mod ingress_client_auth;
mod ingress_headers;
mod ingress_hosts;
mod ingress_limits;
#[cfg(test)]
mod ingress_tests;
mod ingresses;
mod layout;
mod listener;
mod listeners;
mod mesh_link;
mod routes;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use controlplane::DocumentSource;
use controlplane::mesh::{Snapshot, View};
use documents::Loaded;
use documents::light_member::MemberName;
use documents::resources::model::Id;

use super::kind::Kind;
use super::status::StatusBook;
use super::store::{Changes, Resolver, Store};
use super::{RETRY_INTERVAL, Reconciler};
use backends::BackendPorts;
use layout::Layout;

pub(super) use backends::resolve_service;
pub use mesh_link::MeshAccess;
pub(super) use mesh_link::join_mesh;

/// Time after which a new replica becomes ready without a certificate of the mesh, if no other replica
/// is ready. An outage of the mesh's control plane then does not take the gateway down.
const MESH_TIMEOUT: Duration = Duration::from_secs(60);

/// The kinds that a gateway watches.
pub(super) const KINDS: [Kind; 20] = [
    Kind::GatewayClass,
    Kind::Gateway,
    Kind::HttpRoute,
    Kind::GrpcRoute,
    Kind::TcpRoute,
    Kind::TlsRoute,
    Kind::ReferenceGrant,
    Kind::HttpFilter,
    Kind::BackendTlsPolicy,
    Kind::AccessPolicy,
    Kind::AuthPolicy,
    Kind::RateLimitPolicy,
    Kind::TrafficPolicy,
    Kind::ProxySettings,
    Kind::Namespace,
    Kind::Service,
    Kind::EndpointSlice,
    Kind::Secret,
    Kind::OpaqueSecret,
    Kind::ConfigMap,
];

/// One endpoint of a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint's IP address and port.
    pub address: SocketAddr,
    /// The service account of the endpoint's pod, if connections go through the pod's sidecar with
    /// mutual TLS.
    pub sidecar: Option<MemberName>,
    /// Whether the application speaks TLS and its certificate is not verified, as the Ingress
    /// annotation `backend-protocol` implies. Otherwise the backend's TLS settings apply, if any.
    pub is_unverified_tls: bool,
}

/// The endpoints of backends, by the backend's name.
pub type Endpoints = HashMap<String, Vec<Endpoint>>;

/// The ports that the node cannot listen on, each with the reason.
pub type UnavailablePorts = HashMap<u16, String>;

/// The error returned when the proxy rejects a certificate or a configuration.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ProxyError(pub String);

/// The node's proxy, as the controller sees it.
pub trait Proxy: Send {
    /// Checks that a certificate and its key, both in PEM, can be offered to clients.
    ///
    /// # Errors
    /// The certificate or key is invalid.
    fn check_key_pair(&self, certificate: &[u8], key: &[u8]) -> Result<(), ProxyError>;

    /// Checks CA certificates in PEM.
    ///
    /// # Errors
    /// The certificates are invalid.
    fn check_authorities(&self, pem: &str) -> Result<(), ProxyError>;

    /// Replaces the configuration and all endpoints.
    ///
    /// # Errors
    /// The proxy rejects the configuration and keeps the previous one.
    fn serve(
        &self,
        loaded: Loaded,
        source: DocumentSource,
        endpoints: Endpoints,
    ) -> Result<UnavailablePorts, ProxyError>;

    /// Replaces the endpoints of some backends.
    ///
    /// # Errors
    /// The proxy rejects the endpoints and keeps the previous ones.
    fn serve_endpoints(&self, endpoints: Endpoints) -> Result<(), ProxyError>;

    /// Sets the client certificate and CAs for mutual TLS to mesh endpoints. Returns `true` if they
    /// changed, in which case the caller must pass all endpoints to the proxy again.
    ///
    /// # Errors
    /// The certificate cannot be used.
    fn set_mesh_credentials(&self, snapshot: &Snapshot) -> Result<bool, ProxyError>;

    /// Whether one of the [`UnavailablePorts`] has become free.
    fn can_open_more_ports(&self) -> bool;
}

/// The settings of a gateway.
pub struct GatewayOptions {
    /// The proxy that serves the routes.
    pub proxy: Box<dyn Proxy>,
    /// The Gateways to serve. If empty, all Gateways of this controller's GatewayClasses are
    /// served.
    pub only: Vec<Id>,
    /// The classes of the Ingresses to serve. Without any, Ingresses are not watched.
    pub ingress_classes: Vec<String>,
    /// Whether Ingresses get the default headers of ingress-nginx.
    pub has_nginx_headers: bool,
    /// Whether an Ingress is denied if a snippet routes requests in an unsupported way.
    pub has_strict_snippets: bool,
    /// Whether the `limit-` annotations of Ingresses are enforced.
    pub has_rate_limits: bool,
    /// The ports of `--http` and `--https`, each with whether it has TLS.
    pub fixed_ports: Vec<(u16, bool)>,
    /// Access to the mesh control plane, for calling meshed pods over mutual TLS.
    pub mesh: Option<MeshAccess>,
}

/// The inputs of the proxy configuration other than the watched Kubernetes objects.
struct Settings {
    options: GatewayOptions,
    /// The Service whose addresses are published in the Gateways' status.
    service: Option<Id>,
    /// The namespace from which the ProxySettings object is read.
    namespace: String,
    /// All listener ports that have been used since the process started.
    used_ports: HashSet<u16>,
}

/// The object references, backends and port availability of the configuration that the proxy
/// currently serves.
struct Served {
    /// The objects that the configuration refers to, whether they exist or not.
    targets: HashSet<(Kind, Id)>,
    backends: BackendPorts,
    has_unavailable_ports: bool,
}

/// Reconciles the proxy configuration and object statuses with the watched Kubernetes objects.
pub(super) struct Gateways {
    settings: Settings,
    book: Arc<StatusBook>,
    served: Option<Served>,
    /// Whether the proxy has rejected the last change, and so still serves an older configuration.
    is_behind: bool,
    last_attempt: Option<Instant>,
    /// The latest mesh configuration from the mesh control plane; `None` until the proxy has a mesh
    /// certificate.
    mesh: Option<View>,
    started: Instant,
}

impl Gateways {
    pub(super) fn new(
        options: GatewayOptions,
        service: Option<Id>,
        namespace: String,
        book: Arc<StatusBook>,
    ) -> Self {
        let settings = Settings { options, service, namespace, used_ports: HashSet::new() };
        Self {
            settings,
            book,
            served: None,
            is_behind: false,
            last_attempt: None,
            mesh: None,
            started: Instant::now(),
        }
    }

    fn needs_layout(&mut self, changes: &Changes) -> bool {
        let is_relevant = |key: &(Kind, Id)| {
            !matches!(
                key.0,
                Kind::Service
                    | Kind::Secret
                    | Kind::OpaqueSecret
                    | Kind::ConfigMap
                    | Kind::Namespace
            ) || self.served.as_ref().is_none_or(|served| served.targets.contains(key))
        };
        // A canary gets requests only while it has endpoints.
        let is_canary = |service: &Id| {
            let key = (Kind::EndpointSlice, service.clone());
            self.served.as_ref().is_some_and(|served| served.targets.contains(&key))
        };
        if changes.objects.iter().any(is_relevant) || changes.endpoints.iter().any(is_canary) {
            return true;
        }
        if self.last_attempt.is_some_and(|time| time.elapsed() < RETRY_INTERVAL) {
            return false;
        }
        self.last_attempt = Some(Instant::now());
        let proxy = &self.settings.options.proxy;
        self.is_behind
            || self
                .served
                .as_ref()
                .is_none_or(|it| it.has_unavailable_ports && proxy.can_open_more_ports())
    }

    fn serve_all(&mut self, store: &Store) {
        let resolver = Resolver::new(store);
        let mut layout = Layout::new(&resolver, &self.settings);
        let backends = std::mem::take(&mut layout.backend_ports);
        self.settings.used_ports = std::mem::take(&mut layout.listeners.used_ports);
        let endpoints = backends.endpoints((store, self.mesh.as_ref()), backends.services());
        let proxy = &self.settings.options.proxy;
        let outcome =
            layout.compile().and_then(|(loaded, source)| proxy.serve(loaded, source, endpoints));
        self.book.set_desired(layout.into_reports(&outcome));
        (self.is_behind, self.last_attempt) = (outcome.is_err(), Some(Instant::now()));
        match outcome {
            Ok(unavailable) => {
                let (targets, has_unavailable_ports) =
                    (resolver.into_targets(), !unavailable.is_empty());
                self.served = Some(Served { targets, backends, has_unavailable_ports });
            }
            Err(error) => tracing::error!("the configuration stays as it was: {error}"),
        }
    }

    /// Applies a snapshot of the mesh. Returns the Services whose endpoints depend on the changes.
    fn follow_mesh(&mut self, snapshot: &Snapshot) -> Result<Vec<Id>, ProxyError> {
        let is_renewed = self.settings.options.proxy.set_mesh_credentials(snapshot)?;
        let old = self.mesh.replace(snapshot.view.clone()).unwrap_or_default();
        let has_changed =
            |id: &&Id| old.peers.get(&id.namespace) != snapshot.view.peers.get(&id.namespace);
        let services = self.served.iter().flat_map(|served| served.backends.services());
        Ok(services.filter(|id| is_renewed || has_changed(id)).cloned().collect())
    }

    /// Whether a replica of this age must wait for its certificate. Without one it must not replace a
    /// working replica, since pods that require mutual TLS would deny its requests.
    fn awaits_mesh(&self, store: &Store, age: Duration) -> bool {
        let slices = self.settings.service.iter().flat_map(|service| store.slices_of(service));
        let mut replicas = slices.flat_map(|slice| &slice.endpoints);
        self.settings.options.mesh.is_some()
            && self.mesh.is_none()
            && (age <= MESH_TIMEOUT || replicas.any(|replica| replica.is_ready))
    }

    fn serve_endpoints(&mut self, store: &Store, services: &HashSet<Id>) {
        let Some(served) = &self.served else { return };
        let endpoints = served.backends.endpoints((store, self.mesh.as_ref()), services.iter());
        if !endpoints.is_empty()
            && let Err(error) = self.settings.options.proxy.serve_endpoints(endpoints)
        {
            tracing::error!("the endpoints stay as they were: {error}");
            self.is_behind = true;
        }
    }
}

impl Reconciler for Gateways {
    fn reconcile(&mut self, store: &Store, changes: &Changes) -> bool {
        let mut services = changes.endpoints.clone();
        match changes.mesh.as_ref().map(|snapshot| self.follow_mesh(snapshot)) {
            Some(Ok(affected)) => services.extend(affected),
            Some(Err(error)) => tracing::error!("cannot use the view of the mesh: {error}"),
            None => {}
        }
        // Endpoints first: they need not wait for a compilation, and still change if that fails.
        self.serve_endpoints(store, &services);
        if self.needs_layout(changes) {
            self.serve_all(store);
        }
        self.served.is_some() && !self.awaits_mesh(store, self.started.elapsed())
    }
}
