//! From a request's head to its endpoint, in phases.
//!
//! Owns the order of the phases, which is the same for all requests. What a filter of a route
//! does has its place between two of them: what changes the request comes before `balance`.
//!
//! ```text
//! admit --> match --> access --> limits --> filters --> balance --> endpoint
//!             ^                    |           \--redirect, preflight--> answer
//!             |                    \--another shard decides--> waits, and begins anew
//!             \----------------------------------------------------/
//! ```

#![forbid(unsafe_code)]

use routing::config::{BackendId, PortId, RuleId};
use routing::route::{self, Headers, NoRoute, RouteMatch};
use shards::command::Shard;

use super::HttpProxy;
use super::error::ProxyError;
use super::h1::conns::{Client, Target};
use super::observe::access_log;
use super::observe::traces::Traces;
use super::policy::filters::Asked;
use super::policy::gate::Refusal;
use super::policy::limit_headers::ThrottleReply;
use super::policy::limits::{self, Buckets, KeySource, LimitProgress};
use super::policy::rule_plan::Shortcut;
use crate::http::write::Scheme;
use crate::http::{self, Fields, Framing, KnownHeader, Method, RequestHead};

/// So often a request may have passed proxies of our kind (RFC 9110 section 7.6: a message is
/// not forwarded in circles for ever).
const MAX_HOPS: usize = 10;

/// Where a request goes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Destination {
    pub(super) target: Target,
    /// Whether the path to forward is the one in `HttpProxy::path`.
    pub(super) rewritten: bool,
}

/// What becomes of a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Next {
    Server(Destination),
    /// It is answered here, with this status and what its filters have added.
    Answer(u16),
    /// Another shard decides on a limit, or its service has as many as it may.
    Wait,
}

/// What other shards have said of a request before it goes on from its head.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resume {
    Nothing,
    /// The reply to the latest limit check; `None` if that shard has no free bucket.
    LimitChecked(Option<ThrottleReply>),
    /// Where it goes, its limits having been asked.
    Target(Target),
}

/// The input of a route search.
#[derive(Clone, Copy)]
pub(super) struct RouteQuery<'a> {
    pub(super) port: PortId,
    pub(super) request: route::Request<'a>,
    /// The request head that `HttpProxy::fields` points into.
    pub(super) bytes: &'a [u8],
}

/// The fields of a head, for the matcher.
struct Received<'a> {
    bytes: &'a [u8],
    fields: &'a Fields,
}

impl Headers for Received<'_> {
    /// Of several lines nobody can tell which one the server behind takes: they match nothing.
    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let mut lines = self.fields.forwarded(self.bytes, name);
        let only = lines.next().filter(|_| lines.next().is_none());
        only.map(|span| span.of(self.bytes))
    }
}

/// What the phase `balance` has come to.
enum Balanced {
    Chosen(Target),
    /// The request waits until its service may get it.
    Pending,
}

/// What the rule of a request was found by.
struct Matched<'a> {
    rule: RuleId,
    /// The path in the form that routes know.
    path: &'a [u8],
    query: RouteQuery<'a>,
    /// Whether that is another one than the one received.
    rewritten: bool,
}

impl HttpProxy {
    /// Where a request goes.
    pub(super) fn destination(
        &mut self,
        shard: &mut Shard,
        client: &mut Client,
        bytes: &[u8],
        head: &RequestHead,
        scratch: &mut Vec<u8>,
        (heard, server_name): (Resume, Option<&str>),
    ) -> Result<Next, ProxyError> {
        self.admit(bytes, head)?;
        if !client.is_trusted {
            self.fields.omit_forwarding_headers(bytes);
        }
        let matched = self.match_rule(client, bytes, head, scratch, server_name)?;
        let next = self.apply_rule(shard, client, (bytes, head), &matched, heard);
        if next.is_err() {
            self.add_rule_headers(client, &matched, head);
        }
        next
    }

    /// Gives an error response the CORS headers and header changes of its rule.
    #[cold]
    fn add_rule_headers(&mut self, client: &Client, matched: &Matched<'_>, head: &RequestHead) {
        let (bytes, path) = (matched.query.bytes, matched.path);
        let (scheme, port) = self.entrance(client, bytes, head);
        if let Some(plan) = &self.served.get().rule_plans[matched.rule.0 as usize].filters
            && let Some(exchange) = self.exchanges.get(client.exchange)
            && exchange.filters.is_none()
        {
            let asked = Asked { bytes, head, fields: &self.fields, path, scheme, port };
            plan.write_cors_headers(&asked, &mut exchange.extra);
            exchange.filters = Some(plan.clone());
        }
    }

    fn apply_rule(
        &mut self,
        shard: &mut Shard,
        client: &mut Client,
        (bytes, head): (&[u8], &RequestHead),
        matched: &Matched<'_>,
        heard: Resume,
    ) -> Result<Next, ProxyError> {
        let Matched { rule, rewritten, .. } = *matched;
        if self.served.get().has_access_policies {
            self.check_access(client, rule, &matched.query)?;
        }
        if matches!(head.body, Framing::Length(bytes) if bytes > self.settings.max_body_bytes) {
            return Err(ProxyError::BodyTooLarge);
        }
        let target = match self.served.get().rule_plans[rule.0 as usize].shortcut {
            Some(Shortcut::Endpoint(target)) => target,
            Some(Shortcut::Backend(backend)) => match heard {
                Resume::Target(target) if self.leads_to(rule, &target) => target,
                _ => self
                    .balancer()
                    .choose((rule, backend), 0)
                    .ok_or_else(|| self.no_endpoint(backend))?,
            },
            None => {
                return self.ask_phases(shard, client, (bytes, head), matched, heard);
            }
        };
        Ok(Next::Server(Destination { target, rewritten }))
    }

    /// The phases from `access` on, where a rule has more to say than where its requests go.
    fn ask_phases(
        &mut self,
        shard: &mut Shard,
        client: &mut Client,
        (bytes, head): (&[u8], &RequestHead),
        &Matched { rule, path, rewritten, .. }: &Matched<'_>,
        heard: Resume,
    ) -> Result<Next, ProxyError> {
        let target = match heard {
            Resume::Target(target) if self.leads_to(rule, &target) => target,
            _ => {
                let said = if let Resume::LimitChecked(said) = heard { Some(said) } else { None };
                match self.limit(Buckets::of(shard), client, (rule, path), bytes, said)? {
                    LimitProgress::Asked => return Ok(Next::Wait),
                    LimitProgress::Passed => {}
                }
                if let Some(status) = self.filter(client, (rule, path), bytes, head) {
                    return Ok(Next::Answer(status));
                }
                match self.balance(client, (rule, path), bytes)? {
                    Balanced::Chosen(target) => target,
                    Balanced::Pending => {
                        self.limit_pending(client, rule);
                        return Ok(Next::Wait);
                    }
                }
            }
        };
        Ok(Next::Server(Destination { target, rewritten }))
    }

    /// Refuses what goes nowhere, whatever the routes are.
    fn admit(&self, bytes: &[u8], head: &RequestHead) -> Result<(), ProxyError> {
        if head.method == Method::Connect {
            return Err(ProxyError::NoConnect);
        }
        if head.max_forwards == Some(0) {
            return Err(ProxyError::MaxForwards);
        }
        let passed = self.fields.has(KnownHeader::Via);
        if passed && http::write::own_hops(bytes, &self.fields) >= MAX_HOPS {
            return Err(ProxyError::Loop);
        }
        Ok(())
    }

    /// The phase `match`: the rule whose route and match have the request.
    fn match_rule<'a>(
        &mut self,
        client: &Client,
        bytes: &'a [u8],
        head: &RequestHead,
        scratch: &'a mut Vec<u8>,
        server_name: Option<&str>,
    ) -> Result<Matched<'a>, ProxyError> {
        let received = head.target.path(bytes);
        let path = http::path::routable(received, scratch).map_err(ProxyError::Malformed)?;
        let rewritten = path.as_ptr() != received.as_ptr();
        let served = self.served.get();
        let port = served.ports.get(usize::from(client.listener)).copied().flatten();
        let Some(port) = port else { return Err(self.no_port(client)) };
        let request = route::Request {
            host: head.host.of(bytes),
            // OPTIONS for the whole server (RFC 9112 section 3.2.4) goes where all of it goes.
            path: if path == b"*" { b"/" } else { path },
            query: head.target.query.map_or(b"", |query| query.of(bytes)),
            method: head.name.of(bytes),
        };
        if let Some(name) = server_name
            && route::is_misdirected(&served.config, port, name.as_bytes(), request.host)
        {
            return Err(ProxyError::Misdirected);
        }
        let query = RouteQuery { port, request, bytes };
        let found = self.find_rule(&query).map_err(|why| match why {
            _ if served.config.rules() == 0 => ProxyError::NotConfigured,
            NoRoute::Host => ProxyError::NoHost,
            NoRoute::Path => ProxyError::NoPath,
            NoRoute::Match => ProxyError::NoMatch,
        })?;
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            exchange.matched = Some((served.config.generation(), found.rule));
            if !exchange.record.is_empty() && !exchange.route_is_recorded {
                let route = served.config.rule(found.rule).route_bytes();
                access_log::text_field(&mut exchange.record, b",\"route\":\"", route);
            }
            if !exchange.trace.is_empty() && !exchange.route_is_recorded {
                Traces::set_route(&mut exchange.trace, found.path(&served.config));
            }
            exchange.route_is_recorded = true;
        }
        Ok(Matched { rule: found.rule, path, query, rewritten })
    }

    #[inline]
    pub(super) fn find_rule(&self, query: &RouteQuery<'_>) -> Result<RouteMatch, NoRoute> {
        let served = self.served.get();
        let fields = Received { bytes: query.bytes, fields: &self.fields };
        route::find_match(&served.config, &served.patterns, query.port, &query.request, &fields)
    }

    /// Why a listener has no routes.
    #[cold]
    fn no_port(&mut self, client: &Client) -> ProxyError {
        let served = self.served.get();
        if !served.is_open(client.listener)
            && let Some(exchange) = self.exchanges.get(client.exchange)
        {
            exchange.close = true; // so that it looks for who has that address now
        }
        match served.config.rules() {
            0 => ProxyError::NotConfigured,
            _ => ProxyError::NotAttached,
        }
    }

    /// Whether an endpoint that was chosen before is still where the rule leads.
    fn leads_to(&self, rule: RuleId, target: &Target) -> bool {
        target.rule == rule && target.generation == self.served.get().config.generation()
    }

    /// The phase `limits`: takes from the rule's buckets, after what the one that was asked last
    /// has said.
    fn limit(
        &mut self,
        buckets: Buckets<'_>,
        client: &mut Client,
        (rule, path): (RuleId, &[u8]),
        bytes: &[u8],
        said: Option<Option<ThrottleReply>>,
    ) -> Result<LimitProgress, ProxyError> {
        let generation = self.served.get().config.generation();
        if let Some(said) = self.same_limits(client, generation, said) {
            self.note_said(client, rule, said.ok_or(ProxyError::NoBucket)?)?;
        }
        self.ask_limits(buckets, client, rule, bytes, path)
    }

    /// The phase `filters`: says with which status the request is answered here, if it is.
    fn filter(
        &mut self,
        client: &Client,
        (rule, path): (RuleId, &[u8]),
        bytes: &[u8],
        head: &RequestHead,
    ) -> Option<u16> {
        let plan = self.served.get().rule_plans[rule.0 as usize].filters.as_ref()?;
        if !plan.acts {
            return None;
        }
        let (scheme, port) = self.entrance(client, bytes, head);
        let exchange = self.exchanges.get(client.exchange)?;
        let asked = Asked { bytes, head, fields: &self.fields, path, scheme, port };
        let status = plan.answer(&asked, &mut exchange.extra);
        exchange.filters = Some(plan.clone());
        status
    }

    /// What a client has spoken, and at which port: to a trusted proxy, if there is one in front of this
    /// node. A Gateway says which port it has. That of `--http` may be known to clients by another number,
    /// as from a container, and so may a proxy's: there the one counts that they name.
    fn entrance(&self, client: &Client, bytes: &[u8], head: &RequestHead) -> (Scheme, Option<u16>) {
        let said = |known| {
            let mut lines = self.fields.all(known).filter(|_| client.is_trusted);
            lines.next().map(|line| line.of(bytes))
        };
        let scheme = match said(KnownHeader::XForwardedProto) {
            Some(b"https") => Scheme::Https,
            Some(b"http") => Scheme::Http,
            _ => {
                let served = self.served.get();
                let port = served.ports.get(usize::from(client.listener)).copied().flatten();
                let number = port.and_then(|port| served.config.number(port));
                return (client.scheme(), number.or(head.port));
            }
        };
        let port = said(KnownHeader::XForwardedPort);
        let port = port.and_then(|port| std::str::from_utf8(port).ok()?.parse().ok());
        (scheme, port.or(head.port))
    }

    /// The phase `balance`: a backend of the rule by weight, and one of its endpoints.
    fn balance(
        &mut self,
        client: &Client,
        (rule, path): (RuleId, &[u8]),
        bytes: &[u8],
    ) -> Result<Balanced, ProxyError> {
        if let Some(target) = self.served.get().rule_plans[rule.0 as usize].only {
            let is_in = self.enter(client, (rule, target.backend), 0)?;
            return Ok(if is_in { Balanced::Chosen(target) } else { Balanced::Pending });
        }
        let random = self.random.next();
        let served = self.served.get();
        let config = &served.config;
        let backend = route::pick(config, rule, random).map_err(|_| ProxyError::NoBackend)?;
        let key = match config.backend(backend).hash_key() {
            Some(part) => {
                let (ip, ip_text) = (client.ip, client.address.text());
                let about =
                    KeySource { ip, ip_text, path, route: config.rule(rule).route_bytes(), bytes };
                limits::key_hash(&mut self.scratch, part, &about, &self.fields)
            }
            None => 0,
        };
        if served.breaker(backend).is_some() && !self.enter(client, (rule, backend), key)? {
            return Ok(Balanced::Pending);
        }
        self.balancer()
            .choose((rule, backend), key)
            .map(Balanced::Chosen)
            .ok_or_else(|| self.no_endpoint(backend))
    }

    /// Why a backend has no endpoint.
    pub(super) fn no_endpoint(&self, backend: BackendId) -> ProxyError {
        match self.served.get().is_unresolved(backend) {
            true => ProxyError::Unresolved,
            false => ProxyError::NoEndpoint,
        }
    }

    /// Lets a request in at a backend with a policy; `false` when it has to wait.
    fn enter(
        &mut self,
        client: &Client,
        to: (RuleId, BackendId),
        key: u64,
    ) -> Result<bool, ProxyError> {
        let (served, now) = (self.served.get(), self.now.mono);
        let Some(breaker) = served.breaker(to.1) else { return Ok(true) };
        let Some(exchange) = self.exchanges.get(client.exchange) else { return Ok(true) };
        if exchange.ticket.as_ref().is_some_and(|ticket| ticket.is_of(breaker)) {
            return Ok(true); // it has waited, and another configuration has come meanwhile
        }
        breaker.retry_budget.deposit(served.config.backend(to.1).retry_budget_percent(), now);
        exchange.ticket = None; // of another backend, under an earlier configuration
        match served.enter(to.1, now) {
            Ok(ticket) => exchange.ticket = ticket,
            Err(Refusal::Open) => return Err(ProxyError::CircuitOpen),
            Err(Refusal::Full) => {
                let is_pending = self.pending_requests.add(served, client, to, key, now);
                return if is_pending { Ok(false) } else { Err(ProxyError::Overloaded) };
            }
        }
        Ok(true)
    }
}
