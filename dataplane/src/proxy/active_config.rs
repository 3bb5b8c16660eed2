//! What is served: one generation of the configuration with all that shards need beside it.
//!
//! Made off the shards, by the registry of endpoints. Changes no more once it is served.

#![forbid(unsafe_code)]

mod choice;
mod limit_rules;
mod registry;

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use routing::balance::{Health, Maglev};
use routing::breaker::Breaker;
use routing::config::{
    BackendId, BackendView, CompiledConfig, PortId, Protocol, ProxySettings, RuleId,
};
use routing::route::Patterns;
use shards::limit::{Policies, Rate};

use super::backend::endpoint_failure::{Failure, LastFailure};
use super::backend::members::Members;
use super::backend::share::IdleCount;
use super::backend::target::{AddressText, Target};
use super::observe::request_counts::RequestCounts;
use super::policy::rule_plan::RulePlan;
use crate::driver::clock;
use crate::net;
use crate::net::trusted::TrustedProxies;
use crate::shard::{Listener, Service};
use crate::tls::{TlsProfile, UpstreamTls};
pub(super) use choice::Draw;
pub use registry::EndpointRegistry;

/// The place of what is in no list.
const NOT_LISTED: u32 = u32::MAX;

/// An endpoint of this generation.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    pub(super) text: AddressText,
    /// Its number on this node.
    pub(super) slot: u32,
    pub(super) shared: Arc<EndpointState>,
    /// How it is spoken to, if over TLS.
    pub(super) tls: Option<UpstreamTls>,
}

/// What all shards and generations know of an endpoint.
#[derive(Debug)]
pub(crate) struct EndpointState {
    pub(super) health: Health,
    pub(super) failure: LastFailure,
    /// Of its health checks.
    pub(super) failed_check: LastFailure,
    /// Idle connections to it, of each shard; none where there is one shard, or they are secured,
    /// and so cannot be lent.
    pub(super) idle: Box<[IdleCount]>,
}

/// An endpoint as the admin port shows it.
#[derive(Clone, Copy, Debug)]
pub struct EndpointView {
    /// Its address.
    pub address: SocketAddr,
    /// Whether it gets no requests for now, if there are others.
    pub is_ejected: bool,
    /// Requests that have failed since the last one that did not.
    pub failures: u32,
    /// How the last of them did.
    pub failure: Option<Failure>,
    /// How the last health check has failed, while that is why it gets no requests.
    pub failed_check: Option<Failure>,
}

/// See the module's text.
#[derive(Debug)]
pub struct ActiveConfig {
    pub(super) config: CompiledConfig,
    /// What each of the node's listeners is in it; none for one that has no routes.
    pub(super) ports: Vec<Option<PortId>>,
    sockets: Vec<Option<Arc<OwnedFd>>>,
    /// Which of them have TLS.
    secured: Vec<bool>,
    pub(super) roles: Vec<Option<super::ListenerRole>>,
    trusted: Arc<TrustedProxies>,
    pub(super) settings: ProxySettings,
    pub(super) endpoints: Vec<Endpoint>,
    /// Which list that is: another one has another number, also under the same configuration.
    list: u32,
    members: Members,
    /// Of each backend whose endpoints are chosen by a key: which one has which.
    key_tables: Vec<Option<Arc<Maglev>>>,
    /// Of each backend that has a policy for what it may get.
    breakers: Vec<Option<Arc<Breaker>>>,
    pub(super) counts: RequestCounts,
    /// Where they are in that list, by their numbers on this node, which are dense.
    places: Box<[u32]>,
    pub(super) rule_plans: Vec<RulePlan>,
    /// Whether any rule has an AccessPolicy.
    pub(super) has_access_policies: bool,
    pub(super) patterns: Patterns,
    /// Of each limit.
    pub(super) rates: Vec<Rate>,
    /// What answers say of each as far as it is always the same.
    pub(super) constant_fields: Vec<Box<[u8]>>,
    /// The same by name, for whoever names a bucket.
    pub(super) policies: Arc<Policies>,
    /// Whether the log says that requests come for which there is no route.
    has_reported: AtomicBool,
}

impl ActiveConfig {
    /// Says in the log what to do when requests come and there is no route at all. One line for each
    /// configuration, from whichever shard is first.
    #[cold]
    pub(super) fn report_no_routes(&self) {
        // To write is slow when all shards do it.
        let has_reported = &self.has_reported;
        if !has_reported.load(Ordering::Relaxed) && !has_reported.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "requests get 404, since no route is configured. Add an HTTPRoute with `corelane \
                 apply -f FILE`, or start the node with --proxy http://ADDRESS:PORT or --config FILE"
            );
        }
    }

    /// Gives it the sockets of the node's listeners, bound and listening, in the order of their
    /// numbers, and none for those that have been closed. The first shard accepts on them from
    /// this generation on.
    #[must_use]
    pub fn listening(mut self, sockets: Vec<Option<Arc<OwnedFd>>>) -> Self {
        self.sockets = sockets;
        self
    }

    /// Says of each listener whether its clients speak TLS; none do without.
    #[must_use]
    pub fn securing(mut self, secured: Vec<bool>) -> Self {
        self.secured = secured;
        self
    }

    /// The configuration itself.
    pub fn config(&self) -> &CompiledConfig {
        &self.config
    }

    /// The addresses of open listeners, each with its port in the configuration.
    pub fn addresses(&self) -> impl Iterator<Item = (PortId, SocketAddr)> + '_ {
        self.ports.iter().zip(&self.sockets).filter_map(|(port, socket)| {
            let (_, own) = net::addresses(socket.as_ref()?.as_fd());
            Some(((*port)?, own?))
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

    /// The places of all endpoints of a backend.
    pub(super) fn members(&self, backend: BackendId) -> impl Iterator<Item = u32> + '_ {
        let members = self.members.of(backend);
        members.first.iter().chain(members.reserve).copied()
    }

    /// Whether a backend has no endpoint since its names have never been looked up.
    pub(super) fn is_unresolved(&self, backend: BackendId) -> bool {
        self.members.of(backend).first.is_empty() && self.config.backend(backend).names().len() > 0
    }

    /// Whose word about clients is taken.
    pub(crate) fn trusted(&self) -> &Arc<TrustedProxies> {
        &self.trusted
    }

    /// Whether a listener is still there.
    pub(super) fn is_open(&self, listener: u16) -> bool {
        self.sockets.get(usize::from(listener)).is_none_or(Option::is_some)
    }

    /// What each listener's clients get, and its socket: see [`Self::listening`].
    pub(crate) fn listeners(
        &self,
    ) -> impl ExactSizeIterator<Item = (Listener, Option<&Arc<OwnedFd>>)> + Clone {
        self.sockets.iter().enumerate().map(|(n, socket)| {
            let port = self.ports.get(n).copied().flatten();
            let service = match port.map(|port| self.config.protocol(port)) {
                Some(Protocol::Tcp) => Service::Tcp(n as u16),
                Some(Protocol::Http) | None => Service::Http(n as u16),
            };
            let secured = self.secured.get(n).is_some_and(|secured| *secured);
            let tls = secured.then_some(TlsProfile::Listener(n as u16));
            (Listener { service, tls }, socket.as_ref())
        })
    }

    /// The backend that a request of this generation goes to, and what counts its requests, where a
    /// policy limits them.
    pub(super) fn policy(&self, target: &Target) -> Option<(BackendView<'_>, &Arc<Breaker>)> {
        let breaker = self.breaker(target.backend)?;
        let is_own = self.config.generation() == target.generation;
        is_own.then(|| (self.config.backend(target.backend), breaker))
    }

    /// See [`Self::policy`].
    #[inline]
    pub(super) fn breaker(&self, backend: BackendId) -> Option<&Arc<Breaker>> {
        self.breakers.get(backend.0 as usize)?.as_ref()
    }

    /// Whether a number on this node is that of an endpoint of this generation.
    pub(super) fn has(&self, slot: u32) -> bool {
        self.places.get(slot as usize).is_some_and(|place| *place != NOT_LISTED)
    }

    /// The endpoint of a request that may have come under another generation, if it is still
    /// one; its place and its number may be another endpoint's by now.
    #[inline]
    pub(super) fn find(&self, target: &Target) -> Option<&Endpoint> {
        if target.list == self.list {
            return self.endpoints.get(target.index as usize);
        }
        self.find_moved(target)
    }

    fn find_moved(&self, target: &Target) -> Option<&Endpoint> {
        let is_it = |one: &&Endpoint| one.slot == target.slot && one.address == target.address;
        let place = *self.places.get(target.slot as usize)?;
        self.endpoints.get(place as usize).filter(is_it)
    }

    /// An endpoint's address as it is written.
    pub(super) fn address_text(&self, target: &Target) -> AddressText {
        match self.find(target) {
            Some(endpoint) => endpoint.text,
            None => AddressText::of(target.address),
        }
    }

    /// The place of a backend's endpoint, where it has one alone.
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

    /// The endpoint at a place, as where a request goes.
    pub(super) fn target(&self, place: u32, rule: RuleId, backend: BackendId) -> Target {
        let endpoint = &self.endpoints[place as usize];
        Target {
            address: endpoint.address,
            secured: endpoint.tls.is_some(),
            is_http2: self.config.backend(backend).is_http2() || self.is_grpc_rule(rule),
            slot: endpoint.slot,
            index: place,
            list: self.list,
            generation: self.config.generation(),
            rule,
            backend,
            key: 0,
            is_timed: false,
            failed: Default::default(),
        }
    }
}
