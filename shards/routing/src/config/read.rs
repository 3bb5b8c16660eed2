//! Typed, read-only views of the tables of a compiled configuration.
//!
//! IDs from the same version of the configuration are always valid. An ID from another version may
//! panic or return the wrong row, but is memory-safe.

#![forbid(unsafe_code)]

use std::net::{Ipv6Addr, SocketAddr};

use super::filters::Filters;
use super::input::RequestQueue;
use super::tables::{
    Announcement, ArchivedAnnouncement, ArchivedBackend, ArchivedBalance, ArchivedConfig,
    ArchivedConnectionReuse, ArchivedHost, ArchivedKey, ArchivedLimit, ArchivedPathEntry,
    ArchivedProtocol, ArchivedRange, ArchivedRule, Balance, ConnectionReuse, NONE, Protocol,
};
use super::{BackendId, EndpointId, LimitId, PortId, RuleId, hash_table};
use crate::breaker::Trip;
use base::time::Nanos;

/// A read-only view of one rule of a route.
#[derive(Clone, Copy)]
pub struct RuleView<'a> {
    config: &'a ArchivedConfig,
    row: &'a ArchivedRule,
}

/// A read-only view of a backend, which is one port of a Service.
#[derive(Clone, Copy)]
pub struct BackendView<'a> {
    config: &'a ArchivedConfig,
    row: &'a ArchivedBackend,
}

/// Settings of an active health check. See [`super::input::HealthCheck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheckView<'a> {
    /// Path and query of the GET request. Empty for a TCP connect check.
    pub target: &'a str,
    /// Whether this is a gRPC health check. `target` is then the name of the gRPC service.
    pub is_grpc: bool,
    /// The check's `Host` header. Empty for the endpoint's address.
    pub host: &'a str,
    /// Time between two checks.
    pub interval: Nanos,
    /// Timeout of one check.
    pub timeout: Nanos,
    /// Consecutive failures that mark an endpoint down.
    pub failures: u32,
    /// Consecutive passed checks that mark an endpoint healthy again.
    pub passes: u32,
}

/// A read-only view of a rate limit.
#[derive(Clone, Copy)]
pub struct LimitView<'a> {
    config: &'a ArchivedConfig,
    row: &'a ArchivedLimit,
}

/// The timeouts of a rule. `None` means unset, and zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout from the request head to the last byte of the response.
    pub request: Option<Nanos>,
    /// Timeout of one attempt.
    pub backend: Option<Nanos>,
}

/// A request attribute that is part of a rate limit's bucket key, or of a consistent hash key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPart<'a> {
    /// The client's network, with these prefix lengths.
    ClientAddress {
        /// IPv4 prefix length, 1 to 32.
        v4: u8,
        /// IPv6 prefix length, 1 to 128.
        v6: u8,
    },
    /// The value of the header with this lower-case name.
    Header(&'a [u8]),
    /// The request path.
    Path,
    /// The name of the route.
    Route,
    /// The request method.
    Method,
    /// The value of the query parameter with this name.
    Query(&'a [u8]),
    /// The first subject alternative name in the client's TLS certificate.
    ClientIdentity,
    /// The name of the authenticated caller: the token's subject, the API key's name or the user
    /// name.
    Consumer,
    /// The value of the claim with this name in the request's JWT.
    Claim(&'a [u8]),
}

impl ArchivedRange {
    pub(crate) fn of<'a, T>(&self, table: &'a [T]) -> &'a [T] {
        let start = self.start.to_native() as usize;
        &table[start..start + self.len.to_native() as usize]
    }
}

impl ArchivedConfig {
    /// The configuration's version number.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.to_native()
    }

    /// The ID and number of each port to listen on. The number `None` is the node's default HTTP
    /// port.
    pub fn ports(&self) -> impl ExactSizeIterator<Item = (PortId, Option<u16>)> + '_ {
        (0..self.ports.len()).map(|n| (PortId(n as u32), self.number(PortId(n as u32))))
    }

    /// Looks up a listening port by number. `None` selects the node's default HTTP port.
    #[must_use]
    pub fn port(&self, number: Option<u16>) -> Option<PortId> {
        self.ports().find(|(_, there)| *there == number).map(|(id, _)| id)
    }

    /// The port number of `port`, or `None` for the node's default HTTP port.
    #[must_use]
    pub fn number(&self, port: PortId) -> Option<u16> {
        let number = self.ports[port.0 as usize].number.to_native() as u16;
        Some(number).filter(|number| *number != 0)
    }

    /// The protocol of a port.
    #[must_use]
    pub fn protocol(&self, port: PortId) -> Protocol {
        match self.ports[port.0 as usize].protocol {
            ArchivedProtocol::Http => Protocol::Http,
            ArchivedProtocol::Tcp => Protocol::Tcp,
        }
    }

    /// Number of rules. Rule IDs range from 0 to this number, exclusive.
    #[must_use]
    pub fn rules(&self) -> u32 {
        self.rules.len() as u32
    }

    /// The rule with this ID.
    #[must_use]
    pub fn rule(&self, rule: RuleId) -> RuleView<'_> {
        RuleView { config: self, row: &self.rules[rule.0 as usize] }
    }

    /// Number of backends. Backend IDs range from 0 to this number, exclusive.
    #[must_use]
    pub fn backends(&self) -> u32 {
        self.backends.len() as u32
    }

    /// The backend with this ID.
    #[must_use]
    pub fn backend(&self, backend: BackendId) -> BackendView<'_> {
        BackendView { config: self, row: &self.backends[backend.0 as usize] }
    }

    /// Number of endpoints. Endpoint IDs range from 0 to this number, exclusive.
    #[must_use]
    pub fn endpoints(&self) -> u32 {
        self.endpoints.len() as u32
    }

    /// The endpoint's address.
    #[must_use]
    pub fn endpoint(&self, endpoint: EndpointId) -> SocketAddr {
        let row = &self.endpoints[endpoint.0 as usize];
        let address = Ipv6Addr::from(row.address).to_canonical();
        SocketAddr::new(address, row.port.to_native())
    }

    /// Number of rate limits. Limit IDs range from 0 to this number, exclusive.
    #[must_use]
    pub fn limits(&self) -> u32 {
        self.limits.len() as u32
    }

    /// The rate limit with this ID.
    #[must_use]
    pub fn limit(&self, limit: LimitId) -> LimitView<'_> {
        LimitView { config: self, row: &self.limits[limit.0 as usize] }
    }

    /// Looks up a rate limit by name.
    #[must_use]
    pub fn limit_named(&self, name: &[u8]) -> Option<LimitId> {
        let is = |row: u32| self.bytes(&self.limits[row as usize].name) == name;
        hash_table::find(&self.limit_table, hash_table::hash_exact(0, name), is).map(LimitId)
    }

    /// The regular expressions, in index order.
    pub(crate) fn patterns(&self) -> impl ExactSizeIterator<Item = &str> {
        self.patterns.iter().map(|pattern| self.name(pattern))
    }

    pub(crate) fn bytes(&self, range: &ArchivedRange) -> &[u8] {
        range.of(&self.text)
    }

    pub(super) fn name(&self, range: &ArchivedRange) -> &str {
        // The text was validated on load. Validating it again is too slow for the request path,
        // which uses `bytes`.
        std::str::from_utf8(self.bytes(range)).unwrap_or_default()
    }

    fn key_part<'a>(&'a self, key: &ArchivedKey) -> KeyPart<'a> {
        match key {
            ArchivedKey::ClientAddress { v4, v6 } => KeyPart::ClientAddress { v4: *v4, v6: *v6 },
            ArchivedKey::Header(name) => KeyPart::Header(self.bytes(name)),
            ArchivedKey::Path => KeyPart::Path,
            ArchivedKey::Route => KeyPart::Route,
            ArchivedKey::Method => KeyPart::Method,
            ArchivedKey::Query(name) => KeyPart::Query(self.bytes(name)),
            ArchivedKey::ClientIdentity => KeyPart::ClientIdentity,
            ArchivedKey::Consumer => KeyPart::Consumer,
            ArchivedKey::Claim(name) => KeyPart::Claim(self.bytes(name)),
        }
    }

    pub(crate) fn host(&self, row: u32) -> Option<&ArchivedHost> {
        self.hosts.get(row as usize)
    }

    pub(crate) fn path(&self, row: u32) -> Option<&ArchivedPathEntry> {
        self.paths.get(row as usize)
    }
}

impl<'a> RuleView<'a> {
    /// The route's `namespace/name`.
    #[must_use]
    pub fn route(self) -> &'a str {
        self.config.name(&self.row.route)
    }

    /// The route's `namespace/name` as bytes, which avoids UTF-8 validation on the hot path.
    #[must_use]
    pub fn route_bytes(self) -> &'a [u8] {
        self.config.bytes(&self.row.route)
    }

    /// The rule's own name, or its position in the route.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.config.name(&self.row.name)
    }

    /// The names of the rule's resolved backends.
    pub fn backend_names(self) -> impl Iterator<Item = &'a str> {
        self.backends().flatten().map(move |id| self.config.backend(id).name())
    }

    /// Whether the rule belongs to a GRPCRoute.
    #[must_use]
    pub fn is_grpc(self) -> bool {
        self.row.is_grpc
    }

    /// The rule's timeouts.
    #[must_use]
    pub fn timeouts(self) -> Timeouts {
        let nanos = |ns: &rkyv::option::ArchivedOption<rkyv::rend::u64_le>| {
            ns.as_ref().map(|ns| Nanos(ns.to_native()))
        };
        Timeouts { request: nanos(&self.row.request_ns), backend: nanos(&self.row.backend_ns) }
    }

    /// The rule's own limit on the silence of a backend, if any.
    #[must_use]
    pub fn response_timeout(self) -> Option<Nanos> {
        self.row.response_ns.as_ref().map(|ns| Nanos(ns.to_native()))
    }

    /// The rate limits that apply to the rule.
    pub fn limits(self) -> impl ExactSizeIterator<Item = LimitId> + 'a {
        self.row.limits.of(&self.config.rule_limits).iter().map(|row| LimitId(row.to_native()))
    }

    /// The rule's filters, if any. Allocates, so it is not for the hot path.
    #[must_use]
    pub fn filters(self) -> Option<Filters> {
        let row = self.config.filters.get(self.row.filters.to_native() as usize)?;
        rkyv::deserialize::<_, rkyv::rancor::Error>(row).ok()
    }

    /// The backends with a nonzero weight. `None` is an unresolved reference.
    pub fn backends(self) -> impl ExactSizeIterator<Item = Option<BackendId>> + 'a {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends).iter();
        backends.map(|share| Some(share.backend.to_native()).filter(|b| *b != NONE).map(BackendId))
    }

    /// The rule's backends with a nonzero weight, each with its weight. `None` is an unresolved
    /// reference.
    pub fn weights(self) -> impl ExactSizeIterator<Item = (u32, Option<BackendId>)> + 'a {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends).iter();
        let mut before = 0;
        self.backends().zip(backends).map(move |(backend, share)| {
            let upto = share.upto.to_native();
            (upto - std::mem::replace(&mut before, upto), backend)
        })
    }

    /// Picks a backend by weight, and returns its index in the backend table. Returns [`NONE`] for
    /// an unresolved reference, and `None` if no backend has a weight.
    pub(crate) fn pick_backend(self, random: u64) -> Option<u32> {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends);
        backends.get(self.pick_position(random)?).map(|share| share.backend.to_native())
    }

    /// Picks a position in [`Self::backends`] by weight. Returns `None` if no backend has a weight.
    #[must_use]
    pub fn pick_position(self, random: u64) -> Option<usize> {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends);
        let total = u64::from(backends.last()?.upto.to_native());
        let at = (u128::from(random) * u128::from(total)) >> 64;
        Some(backends.partition_point(|share| u128::from(share.upto.to_native()) <= at))
    }
}

impl<'a> BackendView<'a> {
    /// The backend's name, as `namespace/name:port`.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.config.name(&self.row.name)
    }

    /// Whether the backend speaks HTTP/2.
    #[must_use]
    pub fn is_http2(self) -> bool {
        self.row.is_http2
    }

    /// Which requests may use a connection to the backend again.
    #[must_use]
    pub fn reuse(self) -> ConnectionReuse {
        match self.row.reuse {
            ArchivedConnectionReuse::Shared => ConnectionReuse::Shared,
            ArchivedConnectionReuse::Private => ConnectionReuse::Private,
            ArchivedConnectionReuse::Never => ConnectionReuse::Never,
        }
    }

    /// The load balancing policy.
    #[must_use]
    pub fn balance(self) -> Balance {
        match self.row.balance {
            ArchivedBalance::LeastRequest => Balance::LeastRequest,
            ArchivedBalance::RoundRobin => Balance::RoundRobin,
            ArchivedBalance::PeakEwma => Balance::PeakEwma,
            ArchivedBalance::ConsistentHash => Balance::ConsistentHash,
        }
    }

    /// The request attribute that is hashed to pick an endpoint under [`Balance::ConsistentHash`].
    #[must_use]
    pub fn hash_key(self) -> Option<KeyPart<'a>> {
        let key = self.config.keys.get(self.row.hash_key.to_native() as usize)?;
        Some(self.config.key_part(key))
    }

    /// How long a new endpoint gets fewer requests than the others.
    #[must_use]
    pub fn slow_start(self) -> Option<Nanos> {
        Some(Nanos(self.row.slow_start_ns.to_native())).filter(|span| *span > Nanos(0))
    }

    /// The circuit breaker's settings, if any.
    #[must_use]
    pub fn trip(self) -> Option<Trip> {
        let percent = self.row.trip_percent.to_native();
        let least = self.row.trip_least.to_native();
        let open = Nanos(self.row.trip_open_ns.to_native());
        (percent > 0).then_some(Trip { percent, least, open })
    }

    /// The active health check, if any.
    #[must_use]
    pub fn health_check(self) -> Option<HealthCheckView<'a>> {
        let row = self.config.health_checks.get(self.row.health_check.to_native() as usize)?;
        Some(HealthCheckView {
            target: self.config.name(&row.target),
            is_grpc: row.is_grpc,
            host: self.config.name(&row.host),
            interval: Nanos(row.interval_ns.to_native()),
            timeout: Nanos(row.timeout_ns.to_native()),
            failures: row.failures.to_native(),
            passes: row.passes.to_native(),
        })
    }

    /// Node-wide limit of parallel requests, if any.
    #[must_use]
    pub fn max_requests(self) -> Option<u32> {
        self.row.max_requests.as_ref().map(|max| max.to_native())
    }

    /// Whether a further limit of parallel requests follows the latency.
    #[must_use]
    pub fn has_adaptive_limit(self) -> bool {
        self.row.has_adaptive_limit
    }

    /// The queue for requests above the concurrency limit, if any.
    #[must_use]
    pub fn queue(self) -> Option<RequestQueue> {
        let max = self.row.max_pending.to_native();
        let timeout = Nanos(self.row.pending_timeout_ns.to_native());
        (max > 0).then_some(RequestQueue { max, timeout })
    }

    /// Maximum number of retries, if there is a retry policy.
    #[must_use]
    pub fn retry_attempts(self) -> Option<u32> {
        Some(self.row.retry_attempts.to_native()).filter(|attempts| *attempts > 0)
    }

    /// Whether the retry policy covers this status.
    #[must_use]
    pub fn retries_status(self, status: u16) -> bool {
        let statuses = self.row.retry_statuses.of(&self.config.retry_statuses);
        statuses.iter().any(|one| one.to_native() == status)
    }

    /// The version of the PROXY protocol header that TCP routes send to this backend, if any.
    #[must_use]
    pub fn announces(self) -> Option<Announcement> {
        self.row.announces.as_ref().map(|how| match how {
            ArchivedAnnouncement::Text => Announcement::Text,
            ArchivedAnnouncement::Binary => Announcement::Binary,
        })
    }

    /// The backend's retry budget: the number of retries allowed per 100 requests.
    #[must_use]
    pub fn retry_budget_percent(self) -> u32 {
        self.row.retry_budget_percent.to_native()
    }

    /// DNS names and ports that resolve to further endpoints. Port 0 means that name resolution
    /// also provides the port.
    pub fn names(self) -> impl ExactSizeIterator<Item = (&'a str, u16)> + Clone + 'a {
        let names = self.row.names.of(&self.config.endpoint_names).iter();
        names.map(|one| (self.config.name(&one.name), one.port.to_native()))
    }

    /// The path of the backend's Unix socket. Such a backend is named by its URL, `unix:PATH`.
    pub fn socket(self) -> Option<&'a str> {
        self.name().strip_prefix("unix:")
    }

    /// The static endpoints, without duplicates.
    pub fn endpoints(self) -> impl ExactSizeIterator<Item = EndpointId> + Clone + 'a {
        self.row.members.of(&self.config.members).iter().map(|row| EndpointId(row.to_native()))
    }
}

impl<'a> LimitView<'a> {
    /// The limit's name, unique on the node.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.config.name(&self.row.name)
    }

    /// The limit's name as bytes, which avoids UTF-8 validation on the hot path.
    #[must_use]
    pub fn name_bytes(self) -> &'a [u8] {
        self.config.bytes(&self.row.name)
    }

    /// Tokens added to a bucket per refill period.
    #[must_use]
    pub fn tokens(self) -> u64 {
        self.row.tokens.to_native()
    }

    /// The refill period.
    #[must_use]
    pub fn period(self) -> Nanos {
        Nanos(self.row.period_ns.to_native())
    }

    /// Capacity of a bucket.
    #[must_use]
    pub fn burst(self) -> u32 {
        self.row.burst.to_native()
    }

    /// The number of tokens that one request takes from the bucket.
    #[must_use]
    pub fn cost(self) -> u32 {
        self.row.cost.to_native()
    }

    /// Returns the rate limit's further options, such as its algorithm, scope and per-bucket
    /// overrides. This allocates.
    #[must_use]
    pub fn options(self) -> super::limits::LimitOptions {
        rkyv::deserialize::<_, rkyv::rancor::Error>(&self.row.options).unwrap_or_default()
    }

    /// The processes that apply the limit to requests.
    #[must_use]
    pub fn enforcers(self) -> super::limits::Enforcers {
        rkyv::deserialize::<_, rkyv::rancor::Error>(&self.row.options.enforcers).unwrap_or_default()
    }

    /// The descriptors of Envoy that the limit counts. This allocates.
    #[must_use]
    pub fn descriptor(self) -> Option<super::limits::DescriptorMatch> {
        rkyv::deserialize::<_, rkyv::rancor::Error>(&self.row.options.descriptor)
            .unwrap_or_default()
    }

    /// The limit's conditions and costs. This allocates.
    #[must_use]
    pub fn plan(self) -> super::limits::Plan {
        rkyv::deserialize::<_, rkyv::rancor::Error>(&self.row.options.plan).unwrap_or_default()
    }

    /// The request attributes that select a bucket. Empty for a single bucket.
    pub fn keys(self) -> impl ExactSizeIterator<Item = KeyPart<'a>> + 'a {
        let config = self.config;
        self.row.keys.of(&config.keys).iter().map(|key| config.key_part(key))
    }
}
