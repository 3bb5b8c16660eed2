//! One immutable version (generation) of the configuration, with the derived state that shards need
//! to serve it.
//!
//! Built outside the shard threads by the [`EndpointRegistry`].

#![forbid(unsafe_code)]

mod choice;
mod health_handover;
mod limit_rules;
mod registry;
mod unix_sockets;

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use driver::clock;
use driver::net;
use driver::net::endpoint::EndpointAddress;
use driver::net::trusted::TrustedProxies;
use driver::quic::QuicPort;
use driver::tls::{TlsProfile, UpstreamTls};
use driver::{Listener, Service};
use limit::{Policies, Rate};
use routing::balance::{Health, Maglev};
use routing::breaker::Breaker;
use routing::config::{
    BackendId, BackendView, CompiledConfig, PortId, Protocol, ProxySettings, RuleId,
};
use routing::route::Patterns;
use routing::route::escaped_paths::EscapedPaths;

use super::backend::endpoint_failure::{Failure, LastFailure};
use super::backend::members::Members;
use super::backend::reuse::IdleTime;
use super::backend::share::IdleCount;
use super::backend::target::{AddressText, Target};
use super::observe::request_counts::RequestCounts;
use super::policy::ledger::LimitTag;
use super::policy::limit_plan::LimitPlan;
use super::policy::rule_plan::RulePlan;
pub(super) use choice::SelectionInput;
pub use registry::EndpointRegistry;

/// The placeholder in `ActiveConfig::places` for a node-wide endpoint ID that no endpoint of this
/// configuration uses.
const NOT_LISTED: u32 = u32::MAX;

/// A backend endpoint in one version of the configuration.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) address: EndpointAddress,
    pub(super) text: AddressText,
    /// Node-wide endpoint number, stable across configuration changes.
    pub(super) slot: u32,
    pub(super) shared: Arc<EndpointState>,
    /// TLS settings, if the endpoint uses TLS.
    pub(super) tls: Option<UpstreamTls>,
    /// Whether the endpoint is a mesh gateway of another cluster.
    pub(super) is_remote: bool,
}

/// State of an endpoint that all shards share, and that survives configuration changes.
#[derive(Debug)]
pub(crate) struct EndpointState {
    pub(super) health: Health,
    pub(super) failure: LastFailure,
    /// The most recent health check failure.
    pub(super) failed_check: LastFailure,
    /// The number of idle pooled connections to this endpoint on each shard. Empty if connections
    /// cannot move between shards, because there is only one shard or the endpoint uses TLS.
    pub(super) idle: Box<[IdleCount]>,
    pub(super) idle_time: IdleTime,
    pub(super) open_requests: crate::backend::scarcity::OpenRequests,
}

/// An endpoint as the admin port shows it.
#[derive(Clone, Copy, Debug)]
pub struct EndpointView {
    /// The endpoint's address.
    pub address: EndpointAddress,
    /// Whether the endpoint is ejected, and gets requests only as a last resort.
    pub is_ejected: bool,
    /// Consecutive failed requests.
    pub failures: u32,
    /// The endpoint's most recent request failure.
    pub failure: Option<Failure>,
    /// The last health check failure, while health checks mark the endpoint as down.
    pub failed_check: Option<Failure>,
}

/// One immutable version (generation) of the proxy's configuration, with its endpoints and derived
/// tables.
#[derive(Debug)]
pub struct ActiveConfig {
    pub(super) config: CompiledConfig,
    /// The configured port of each listener. `None` for a listener without routes.
    pub(super) ports: Vec<Option<PortId>>,
    sockets: Vec<Option<Arc<OwnedFd>>>,
    /// Whether each listener uses TLS.
    uses_tls: Vec<bool>,
    /// The UDP sockets of each listener that serves HTTP/3.
    quic: Vec<Option<Arc<QuicPort>>>,
    pub(super) roles: Vec<Option<super::ListenerRole>>,
    trusted: Arc<TrustedProxies>,
    pub(super) acme: Option<Arc<super::AcmeResponses>>,
    pub(super) settings: ProxySettings,
    pub(super) profiles: super::profile::Profiles,
    /// Set in a sidecar that is shutting down.
    pub(super) departure: Option<Arc<super::Departure>>,
    /// Set in a member of the mesh.
    pub(super) trust: Option<Arc<super::TrustDomains>>,
    pub(super) descriptors: super::rls::DescriptorTree,
    pub(super) endpoints: Vec<Endpoint>,
    /// Version of the endpoint list, which can change without a configuration change.
    list: u32,
    members: Members,
    /// The Maglev table of each backend that uses consistent hashing.
    key_tables: Vec<Option<Arc<Maglev>>>,
    /// The circuit breaker of each backend that has a traffic policy.
    breakers: Vec<Option<Arc<Breaker>>>,
    pub(super) counts: RequestCounts,
    /// Maps each endpoint's node-wide ID, which is stable across configuration changes, to its
    /// index in `endpoints`.
    places: Box<[u32]>,
    pub(super) rule_plans: Vec<RulePlan>,
    pub(super) rules_by_route: super::revocation::RulesByRoute,
    /// Whether any rule has an AccessPolicy or an AuthPolicy, or is internal.
    pub(super) has_access_policies: bool,
    /// Whether any rule may refuse requests itself, because of its filters or for lack of a backend.
    pub(super) has_guards: bool,
    /// Whether any rule has a request script, or a missing filter that may be one.
    pub(super) has_request_scripts: bool,
    pub(super) escaped_paths: EscapedPaths,
    pub(super) named_siblings: crate::policy::named_siblings::NamedSiblings,
    /// Whether any rule has `decodePath`.
    pub(super) has_path_decoding: bool,
    /// Whether the node has `--preserve-path`.
    pub(super) preserves_all_paths: bool,
    /// Whether any rule has `visibility: Named`.
    pub(super) has_named_rules: bool,
    /// The distinct keys of the named rules.
    pub(super) named_rule_keys: Vec<Vec<u8>>,
    /// Whether any rule has a Cache filter.
    pub(super) has_caches: bool,
    pub(super) patterns: Patterns,
    /// The rate of each configured rate limit.
    pub(super) rates: Vec<Rate>,
    /// The identity of each rate limit, which is the same in other versions of the configuration.
    pub(super) limit_tags: Vec<LimitTag>,
    /// The precomputed, constant part of each rate limit's `RateLimit` response headers.
    pub(super) constant_fields: Vec<Box<[u8]>>,
    /// The conditions (`when`) and request costs of each rate limit that has any.
    pub(super) limit_plans: Vec<Option<LimitPlan>>,
    /// The rate limits by name, for clients that check a bucket directly instead of through a
    /// route.
    pub(super) policies: Arc<Policies>,
    path_errors: Vec<String>,
    pub(super) socket_guard: unix_sockets::SocketGuard,
    /// Whether the warning about missing routes has been logged.
    has_reported: AtomicBool,
}

impl ActiveConfig {
    /// Warns that requests arrive while no route is configured. Logs once per configuration.
    #[cold]
    pub(super) fn report_no_routes(&self) {
        // Load first, to avoid a contended write on every shard.
        let has_reported = &self.has_reported;
        if !has_reported.load(Ordering::Relaxed) && !has_reported.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "requests get 404, since no route is configured. Add an HTTPRoute with `corelane \
                 apply -f FILE`, or start the node with --proxy http://ADDRESS:PORT or --config FILE"
            );
        }
    }

    /// Sets the listening sockets, indexed by listener number, with `None` for closed listeners.
    /// The first shard accepts on them once this configuration is active.
    #[must_use]
    pub fn listening(mut self, sockets: Vec<Option<Arc<OwnedFd>>>) -> Self {
        self.sockets = sockets;
        self
    }

    /// Sets which listeners use TLS. By default none does.
    #[must_use]
    pub fn securing(mut self, uses_tls: Vec<bool>) -> Self {
        self.uses_tls = uses_tls;
        self
    }

    /// Sets the UDP sockets of the listeners that serve HTTP/3, by listener number.
    #[must_use]
    pub fn with_quic(mut self, ports: Vec<Option<Arc<QuicPort>>>) -> Self {
        self.quic = ports;
        self
    }

    /// The ports that serve HTTP/3, each with the number of its listener.
    pub fn quic_ports(&self) -> impl Iterator<Item = (u16, &Arc<QuicPort>)> {
        (0..).zip(&self.quic).filter_map(|(listener, port)| Some((listener, port.as_ref()?)))
    }

    #[inline]
    pub(super) fn has_quic(&self, listener: u16) -> bool {
        self.quic.get(usize::from(listener)).is_some_and(Option::is_some)
    }

    /// The compiled configuration that this active configuration was built from.
    pub fn config(&self) -> &CompiledConfig {
        &self.config
    }

    /// The addresses of open listeners, each with its port in the configuration.
    pub fn addresses(&self) -> impl Iterator<Item = (PortId, SocketAddr)> + '_ {
        self.listener_details().map(|(port, address, _)| (port, address))
    }

    /// The IP address to which an open listener is bound. This takes a system call.
    pub(super) fn bound_ip(&self, listener: u16) -> Option<std::net::IpAddr> {
        let socket = self.sockets.get(usize::from(listener))?.as_ref()?;
        net::local_address(socket.as_fd()).map(|address| address.ip())
    }

    /// The configured port and the address of each open listener, and whether it uses TLS.
    pub(super) fn listener_details(&self) -> impl Iterator<Item = (PortId, SocketAddr, bool)> + '_ {
        self.ports.iter().zip(&self.sockets).enumerate().filter_map(|(n, (port, socket))| {
            let (_, own) = net::addresses(socket.as_ref()?.as_fd());
            Some(((*port)?, own?, self.uses_tls.get(n) == Some(&true)))
        })
    }

    /// The endpoints of a backend.
    pub fn endpoints_of(&self, backend: BackendId) -> impl Iterator<Item = EndpointView> + '_ {
        let now = clock::monotonic();
        let members = self.members.of(backend);
        members.first.iter().chain(members.reserve).map(move |place| {
            let Endpoint { address, shared, .. } = &self.endpoints[*place as usize];
            let failures = shared.health.failures();
            EndpointView {
                address: *address,
                is_ejected: shared.health.is_out(now),
                failures,
                failure: shared.failure.get().filter(|_| failures > 0),
                failed_check: shared.failed_check.get().filter(|_| shared.health.is_down()),
            }
        })
    }

    /// Indices of all endpoints of a backend.
    pub(super) fn members(&self, backend: BackendId) -> impl Iterator<Item = u32> + '_ {
        let members = self.members.of(backend);
        members.first.iter().chain(members.reserve).copied()
    }

    /// The error for a backend without endpoints.
    pub(super) fn missing_endpoint(&self, backend: BackendId) -> super::ProxyError {
        let view = self.config.backend(backend);
        match self.members.of(backend).first {
            [] if view.socket().is_some() => super::ProxyError::PathNotAllowed,
            [] if view.names().len() > 0 => super::ProxyError::Unresolved,
            _ => super::ProxyError::NoEndpoint,
        }
    }

    /// A message for each path that the [`PathPolicy`](crate::path_policy::PathPolicy) has rejected.
    pub fn path_errors(&self) -> &[String] {
        &self.path_errors
    }

    /// The proxies whose forwarding headers are trusted.
    pub fn trusted(&self) -> &Arc<TrustedProxies> {
        &self.trusted
    }

    /// Whether the listener with this number is open in this configuration.
    pub(super) fn is_open(&self, listener: u16) -> bool {
        self.sockets.get(usize::from(listener)).is_none_or(Option::is_some)
    }

    /// The protocol, TLS profile and socket of each listener, as set by [`Self::listening`]. The
    /// socket is `None` for a closed listener.
    pub fn listeners(
        &self,
    ) -> impl ExactSizeIterator<Item = (Listener, Option<&Arc<OwnedFd>>)> + Clone {
        self.sockets.iter().enumerate().map(|(n, socket)| {
            let port = self.ports.get(n).copied().flatten();
            let service = match port.map(|port| self.config.protocol(port)) {
                Some(Protocol::Tcp) => Service::Tcp(n as u16),
                Some(Protocol::Http) | None => Service::Http(n as u16),
            };
            let uses_tls = self.uses_tls.get(n).is_some_and(|uses_tls| *uses_tls);
            let tls = uses_tls.then_some(TlsProfile::Listener(n as u16));
            (Listener { service, tls }, socket.as_ref())
        })
    }

    /// The backend and circuit breaker for a request's selected endpoint. `None` if the backend has
    /// no TrafficPolicy, or if `target` was selected under another version of the configuration.
    #[inline]
    pub(super) fn policy(&self, target: &Target) -> Option<(BackendView<'_>, &Arc<Breaker>)> {
        let breaker = self.breaker(target.backend)?;
        let is_own = self.config.generation() == target.generation;
        is_own.then(|| (self.config.backend(target.backend), breaker))
    }

    /// The circuit breaker of a backend that has a traffic policy.
    #[inline]
    pub(super) fn breaker(&self, backend: BackendId) -> Option<&Arc<Breaker>> {
        self.breakers.get(backend.0 as usize)?.as_ref()
    }

    /// Whether the node-wide endpoint number `slot` belongs to an endpoint of this configuration.
    pub(super) fn has(&self, slot: u32) -> bool {
        self.places.get(slot as usize).is_some_and(|place| *place != NOT_LISTED)
    }

    /// Looks up a request's selected endpoint in this configuration, if it still exists. `target`
    /// may come from an older configuration, so its endpoint index and ID may since have been
    /// reused.
    #[inline]
    pub(super) fn find(&self, target: &Target) -> Option<&Endpoint> {
        if target.list == self.list {
            return self.endpoints.get(target.index as usize);
        }
        self.find_moved(target)
    }

    fn find_moved(&self, target: &Target) -> Option<&Endpoint> {
        // A request with a private connection has replaced a placeholder by its original destination.
        let is_replaced = |one: &Endpoint| {
            target.reuse != routing::config::ConnectionReuse::Shared
                && Target { address: one.address, ..*target }.is_placeholder()
        };
        let is_it = |one: &&Endpoint| {
            one.slot == target.slot && (one.address == target.address || is_replaced(one))
        };
        let place = *self.places.get(target.slot as usize)?;
        self.endpoints.get(place as usize).filter(is_it)
    }

    /// An endpoint's address as text.
    pub(super) fn address_text(&self, target: &Target) -> AddressText {
        match self.find(target) {
            Some(endpoint) if endpoint.address == target.address => endpoint.text,
            _ => AddressText::of(target.address),
        }
    }

    /// An endpoint's address as the value of a `Host` header.
    pub(super) fn host_text(&self, target: &Target) -> AddressText {
        AddressText::of(target.address.ip_or_loopback().into())
    }

    /// The index of a backend's endpoint, if it has exactly one.
    pub(super) fn only_member(&self, backend: BackendId) -> Option<u32> {
        let members = self.members.of(backend);
        match (members.first, members.reserve) {
            ([only], []) => Some(*only),
            _ => None,
        }
    }

    pub(super) fn is_grpc_rule(&self, rule: RuleId) -> bool {
        rule.0 < self.config.rules() && self.config.rule(rule).is_grpc()
    }

    /// Builds a request target for the endpoint at index `place`.
    pub(super) fn target(&self, place: u32, rule: RuleId, backend: BackendId) -> Target {
        let endpoint = &self.endpoints[place as usize];
        Target {
            address: endpoint.address,
            uses_tls: endpoint.tls.is_some(),
            is_mesh: endpoint.tls.as_ref().is_some_and(UpstreamTls::is_mesh),
            is_http2: self.config.backend(backend).is_http2() || self.is_grpc_rule(rule),
            reuse: self.config.backend(backend).reuse(),
            slot: endpoint.slot,
            index: place,
            list: self.list,
            generation: self.config.generation(),
            rule,
            backend,
            key: 0,
            is_fastcgi: false,
            is_program: false,
            is_timed: false,
            failed: Default::default(),
        }
    }
}
