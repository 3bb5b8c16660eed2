//! Looking at the archive: rows by number, as plain values.
//!
//! Owns the views and no decision. Numbers that come from the same generation are always there;
//! others panic or name something else, never more.

#![forbid(unsafe_code)]

use std::net::{Ipv6Addr, SocketAddr};

use super::filters::Filters;
use super::input::RequestQueue;
use super::tables::{
    Announcement, ArchivedAnnouncement, ArchivedBackend, ArchivedBalance, ArchivedConfig,
    ArchivedHost, ArchivedKey, ArchivedLimit, ArchivedPathEntry, ArchivedProtocol, ArchivedRange,
    ArchivedRule, Balance, NONE, Protocol,
};
use super::{BackendId, EndpointId, LimitId, PortId, RuleId, hash_table};
use crate::breaker::Trip;
use base::time::Nanos;

/// A rule of a route.
#[derive(Clone, Copy)]
pub struct RuleView<'a> {
    config: &'a ArchivedConfig,
    row: &'a ArchivedRule,
}

/// A port of a service.
#[derive(Clone, Copy)]
pub struct BackendView<'a> {
    config: &'a ArchivedConfig,
    row: &'a ArchivedBackend,
}

/// How an endpoint is asked whether it is well: see [`super::input::HealthCheck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheckView<'a> {
    /// Path and query of a GET; empty where being able to connect is enough.
    pub target: &'a str,
    /// Whether it is a gRPC health check. `target` then is the name of the gRPC service.
    pub is_grpc: bool,
    /// Empty for the endpoint's address.
    pub host: &'a str,
    /// Between two checks.
    pub interval: Nanos,
    /// For one check.
    pub timeout: Nanos,
    /// In a row until the endpoint gets no requests.
    pub failures: u32,
    /// In a row until it does again.
    pub passes: u32,
}

/// A limit of a policy.
#[derive(Clone, Copy)]
pub struct LimitView<'a> {
    config: &'a ArchivedConfig,
    row: &'a ArchivedLimit,
}

/// How long things may take; `None` where the route does not say, zero for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    /// From the request's head to the last byte of the answer.
    pub request: Option<Nanos>,
    /// One try at a backend.
    pub backend: Option<Nanos>,
}

/// A part of a bucket's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPart<'a> {
    /// The client's address, of which this many bits count.
    ClientAddress {
        /// 1 to 32.
        v4: u8,
        /// 1 to 128.
        v6: u8,
    },
    /// The value of the header of that name, which is in small letters.
    Header(&'a [u8]),
    /// The path.
    Path,
    /// The name of the route.
    Route,
    /// The method.
    Method,
    /// The value of the query parameter of that name.
    Query(&'a [u8]),
    /// The first name in the client's certificate.
    ClientIdentity,
}

impl ArchivedRange {
    pub(crate) fn of<'a, T>(&self, table: &'a [T]) -> &'a [T] {
        let start = self.start.to_native() as usize;
        &table[start..start + self.len.to_native() as usize]
    }
}

impl ArchivedConfig {
    /// The number of this configuration.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.to_native()
    }

    /// Sockets to listen on, by number; `None` is the node's default HTTP port.
    pub fn ports(&self) -> impl ExactSizeIterator<Item = (PortId, Option<u16>)> + '_ {
        (0..self.ports.len()).map(|n| (PortId(n as u32), self.number(PortId(n as u32))))
    }

    /// The socket with that number, or the default one.
    #[must_use]
    pub fn port(&self, number: Option<u16>) -> Option<PortId> {
        self.ports().find(|(_, there)| *there == number).map(|(id, _)| id)
    }

    /// The number of a port; the default one has none.
    #[must_use]
    pub fn number(&self, port: PortId) -> Option<u16> {
        let number = self.ports[port.0 as usize].number.to_native() as u16;
        Some(number).filter(|number| *number != 0)
    }

    /// What is spoken at a port.
    #[must_use]
    pub fn protocol(&self, port: PortId) -> Protocol {
        match self.ports[port.0 as usize].protocol {
            ArchivedProtocol::Http => Protocol::Http,
            ArchivedProtocol::Tcp => Protocol::Tcp,
        }
    }

    /// How many rules there are; their numbers are below that.
    #[must_use]
    pub fn rules(&self) -> u32 {
        self.rules.len() as u32
    }

    /// The rule of that number.
    #[must_use]
    pub fn rule(&self, rule: RuleId) -> RuleView<'_> {
        RuleView { config: self, row: &self.rules[rule.0 as usize] }
    }

    /// How many backends there are; their numbers are below that.
    #[must_use]
    pub fn backends(&self) -> u32 {
        self.backends.len() as u32
    }

    /// The backend of that number.
    #[must_use]
    pub fn backend(&self, backend: BackendId) -> BackendView<'_> {
        BackendView { config: self, row: &self.backends[backend.0 as usize] }
    }

    /// How many endpoints there are; their numbers are below that.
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

    /// How many limits there are; their numbers are below that.
    #[must_use]
    pub fn limits(&self) -> u32 {
        self.limits.len() as u32
    }

    /// The limit of that number.
    #[must_use]
    pub fn limit(&self, limit: LimitId) -> LimitView<'_> {
        LimitView { config: self, row: &self.limits[limit.0 as usize] }
    }

    /// The limit of that name.
    #[must_use]
    pub fn limit_named(&self, name: &[u8]) -> Option<LimitId> {
        let is = |row: u32| self.bytes(&self.limits[row as usize].name) == name;
        hash_table::find(&self.limit_table, hash_table::hash_exact(0, name), is).map(LimitId)
    }

    /// Its regular expressions, by their numbers.
    pub(crate) fn patterns(&self) -> impl ExactSizeIterator<Item = &str> {
        self.patterns.iter().map(|pattern| self.name(pattern))
    }

    pub(crate) fn bytes(&self, range: &ArchivedRange) -> &[u8] {
        range.of(&self.text)
    }

    pub(super) fn name(&self, range: &ArchivedRange) -> &str {
        // The whole text was checked when it was loaded. It is checked again here, which takes too long
        // for what each request needs: see `bytes`.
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

    /// The same without a check of the text, for what each request needs.
    #[must_use]
    pub fn route_bytes(self) -> &'a [u8] {
        self.config.bytes(&self.row.route)
    }

    /// The rule's own name, or its position in the route.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.config.name(&self.row.name)
    }

    /// Whether it belongs to a GRPCRoute.
    #[must_use]
    pub fn is_grpc(self) -> bool {
        self.row.is_grpc
    }

    /// How long it may take.
    #[must_use]
    pub fn timeouts(self) -> Timeouts {
        let nanos = |ns: &rkyv::option::ArchivedOption<rkyv::rend::u64_le>| {
            ns.as_ref().map(|ns| Nanos(ns.to_native()))
        };
        Timeouts { request: nanos(&self.row.request_ns), backend: nanos(&self.row.backend_ns) }
    }

    /// The limits that it takes from.
    pub fn limits(self) -> impl ExactSizeIterator<Item = LimitId> + 'a {
        self.row.limits.of(&self.config.rule_limits).iter().map(|row| LimitId(row.to_native()))
    }

    /// What it changes, if anything. Made anew at each call: not for a request.
    #[must_use]
    pub fn filters(self) -> Option<Filters> {
        let row = self.config.filters.get(self.row.filters.to_native() as usize)?;
        rkyv::deserialize::<_, rkyv::rancor::Error>(row).ok()
    }

    /// Backends that may be picked; `None` for a reference that leads nowhere.
    pub fn backends(self) -> impl ExactSizeIterator<Item = Option<BackendId>> + 'a {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends).iter();
        backends.map(|share| Some(share.backend.to_native()).filter(|b| *b != NONE).map(BackendId))
    }

    /// The same, each with its weight.
    pub fn weights(self) -> impl ExactSizeIterator<Item = (u32, Option<BackendId>)> + 'a {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends).iter();
        let mut before = 0;
        self.backends().zip(backends).map(move |(backend, share)| {
            let upto = share.upto.to_native();
            (upto - std::mem::replace(&mut before, upto), backend)
        })
    }

    /// The row of the backend whose share a random number falls into, [`NONE`] for a reference
    /// that leads nowhere; nothing when there is no weight at all.
    pub(crate) fn pick_backend(self, random: u64) -> Option<u32> {
        let backends = self.row.weighted_backends.of(&self.config.weighted_backends);
        let total = u64::from(backends.last()?.upto.to_native());
        let at = (u128::from(random) * u128::from(total)) >> 64;
        let n = backends.partition_point(|share| u128::from(share.upto.to_native()) <= at);
        backends.get(n).map(|share| share.backend.to_native())
    }
}

impl<'a> BackendView<'a> {
    /// `namespace/name:port`.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.config.name(&self.row.name)
    }

    /// Whether its endpoints speak HTTP/2.
    #[must_use]
    pub fn is_http2(self) -> bool {
        self.row.is_http2
    }

    /// How its endpoints are chosen.
    #[must_use]
    pub fn balance(self) -> Balance {
        match self.row.balance {
            ArchivedBalance::LeastRequest => Balance::LeastRequest,
            ArchivedBalance::RoundRobin => Balance::RoundRobin,
            ArchivedBalance::PeakEwma => Balance::PeakEwma,
            ArchivedBalance::ConsistentHash => Balance::ConsistentHash,
        }
    }

    /// What its endpoints are chosen by, with [`Balance::ConsistentHash`].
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

    /// When it gets no requests for a while, since too many have failed.
    #[must_use]
    pub fn trip(self) -> Option<Trip> {
        let percent = self.row.trip_percent.to_native();
        let least = self.row.trip_least.to_native();
        let open = Nanos(self.row.trip_open_ns.to_native());
        (percent > 0).then_some(Trip { percent, least, open })
    }

    /// How its endpoints are asked whether they are well, if they are.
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

    /// Requests that the whole node has under way at it at a time, if that is limited.
    #[must_use]
    pub fn most_requests(self) -> Option<u32> {
        self.row.most_requests.as_ref().map(|most| most.to_native())
    }

    /// Which requests beyond them wait, if any do.
    #[must_use]
    pub fn queue(self) -> Option<RequestQueue> {
        let most = self.row.most_pending.to_native();
        let timeout = Nanos(self.row.pending_timeout_ns.to_native());
        (most > 0).then_some(RequestQueue { most, timeout })
    }

    /// Tries after the first, if there is a policy for them.
    #[must_use]
    pub fn retry_attempts(self) -> Option<u32> {
        Some(self.row.retry_attempts.to_native()).filter(|attempts| *attempts > 0)
    }

    /// Whether there is another try after an answer of that status.
    #[must_use]
    pub fn retries_status(self, status: u16) -> bool {
        let statuses = self.row.retry_statuses.of(&self.config.retry_statuses);
        statuses.iter().any(|one| one.to_native() == status)
    }

    /// How servers of TCP routes are told who a client is, if they are.
    #[must_use]
    pub fn announces(self) -> Option<Announcement> {
        self.row.announces.as_ref().map(|how| match how {
            ArchivedAnnouncement::Text => Announcement::Text,
            ArchivedAnnouncement::Binary => Announcement::Binary,
        })
    }

    /// How many further tries there may be for a hundred requests.
    #[must_use]
    pub fn retry_budget_percent(self) -> u32 {
        self.row.retry_budget_percent.to_native()
    }

    /// Names that stand for more endpoints, each with their port; 0 where that is looked up as well.
    pub fn names(self) -> impl ExactSizeIterator<Item = (&'a str, u16)> + Clone + 'a {
        let names = self.row.names.of(&self.config.endpoint_names).iter();
        names.map(|one| (self.config.name(&one.name), one.port.to_native()))
    }

    /// Where it can be reached, each address once.
    pub fn endpoints(self) -> impl ExactSizeIterator<Item = EndpointId> + Clone + 'a {
        self.row.members.of(&self.config.members).iter().map(|row| EndpointId(row.to_native()))
    }
}

impl<'a> LimitView<'a> {
    /// Unique on the node.
    #[must_use]
    pub fn name(self) -> &'a str {
        self.config.name(&self.row.name)
    }

    /// The same without a check of the text, for what each request needs.
    #[must_use]
    pub fn name_bytes(self) -> &'a [u8] {
        self.config.bytes(&self.row.name)
    }

    /// Tokens each period.
    #[must_use]
    pub fn tokens(self) -> u64 {
        self.row.tokens.to_native()
    }

    /// How long that is.
    #[must_use]
    pub fn period(self) -> Nanos {
        Nanos(self.row.period_ns.to_native())
    }

    /// The most tokens at once.
    #[must_use]
    pub fn burst(self) -> u32 {
        self.row.burst.to_native()
    }

    /// Tokens a request takes.
    #[must_use]
    pub fn cost(self) -> u32 {
        self.row.cost.to_native()
    }

    /// Algorithm, scope and overrides. This allocates.
    #[must_use]
    pub fn options(self) -> super::limits::LimitOptions {
        rkyv::deserialize::<_, rkyv::rancor::Error>(&self.row.options).unwrap_or_default()
    }

    /// What has a bucket of its own; none for one bucket.
    pub fn keys(self) -> impl ExactSizeIterator<Item = KeyPart<'a>> + 'a {
        let config = self.config;
        self.row.keys.of(&config.keys).iter().map(|key| config.key_part(key))
    }
}
