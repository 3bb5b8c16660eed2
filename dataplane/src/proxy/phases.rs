//! The request phases, from the parsed head to endpoint selection, in execution order.
//!
//! ```text
//! admit -> match -> the phases of the rule (`rule_phases`) -> balance -> endpoint
//!   ^                    |                                       |
//!   \------- waits <-----+--responds                             \--a full Service waits
//! ```

use routing::config::{BackendId, CompiledConfig, PortId, RuleId};
use routing::route::{self, Headers, NoRoute, RouteMatch};
use shards::command::Shard;
use shards::time::Nanos;

use super::backend::target::Target;
use super::error::ProxyError;
use super::exchange::{Downstream, ExchangeId, Wait};
use super::peer::Peer;
use super::policy::circuit_breaker::Rejection;
use super::policy::limit_keys::balancing_key;
use super::policy::limits::LimitReply;
use super::policy::rule_plan::PreselectedBackend;
use super::rule_phases::RequestTarget;
use super::{ActiveConfig, HttpProxy};
use crate::http::{self, Fields, Framing, KnownHeader, Method, RequestHead};

/// Maximum number of Corelane proxies that a request may have passed, for loop detection (RFC 9110
/// section 7.6).
const MAX_HOPS: usize = 10;

/// A request with a parsed head. `scratch.fields` points into `bytes`.
#[derive(Clone, Copy)]
pub(super) struct Incoming<'a> {
    pub(super) id: ExchangeId,
    pub(super) peer: &'a Peer,
    pub(super) bytes: &'a [u8],
    pub(super) head: &'a RequestHead,
}

/// A request with the rule that handles it.
pub(super) struct Routed<'a> {
    pub(super) incoming: Incoming<'a>,
    pub(super) port: PortId,
    /// The request's host, path, query and method, as used for route matching.
    pub(super) query: route::Request<'a>,
    /// The normalized request path. Unlike the path used for route matching (`query`), it can be
    /// `*`.
    pub(super) path: &'a [u8],
    /// Whether the backend gets `path` instead of the received path.
    pub(super) is_path_normalized: bool,
    pub(super) rule: RuleId,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Destination {
    pub(super) target: Target,
    /// Whether the backend gets the normalized path in `scratch.path` instead of the received path.
    pub(super) is_path_normalized: bool,
}

/// The next action for a request after the request phases have run.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequestAction {
    Forward(Destination),
    /// A filter responds with this status.
    Respond(u16),
    /// The response cache has a response for the request.
    Cached,
    /// The request waits for a subrequest to this backend, with this timeout. The head is in the
    /// buffer of [`super::subrequest::Subrequests::begin_head`].
    Subrequest(BackendId, Nanos),
    Wait(Wait),
}

/// The result of the operation that a request has waited for, with which its routing continues.
#[derive(Clone, Copy, Debug)]
pub(super) enum Resume {
    Start,
    /// The reply to the latest rate limit check, or the error that prevented a reply.
    LimitChecked(Result<LimitReply, ProxyError>),
    /// The request has passed all phases, and this endpoint was selected.
    Target(Target),
    /// A filter's delay is over.
    Delayed,
}

/// A request's headers as used for route matching: only those that will be forwarded.
pub(super) struct Forwarded<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) head: &'a RequestHead,
    pub(super) fields: &'a Fields,
}

impl Headers for Forwarded<'_> {
    /// Returns a header's value for route matching. A repeated header matches nothing, since the
    /// backend might use either line.
    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let mut lines = self.fields.forwarded(self.bytes, name);
        let only = lines.next().filter(|_| lines.next().is_none());
        only.map(|span| span.of(self.bytes))
    }

    fn received(&self, name: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.fields.named(self.bytes, name).map(|span| span.of(self.bytes))
    }

    fn target(&self) -> Option<&[u8]> {
        let target = &self.head.target;
        let Some(query) = target.query else { return Some(target.path(self.bytes)) };
        self.bytes.get(target.path.start as usize..(query.start + query.len) as usize)
    }
}

impl<'a> Routed<'a> {
    /// The normalized path and the query that the client sent.
    #[inline]
    pub(super) fn target(&self) -> RequestTarget<'a> {
        let Incoming { bytes, head, .. } = self.incoming;
        RequestTarget { path: self.path, query: head.target.query.map(|query| query.of(bytes)) }
    }

    /// The spelling of the path that the backend gets, unless a filter rewrites it.
    pub(super) fn forwarded_path(&self) -> &'a [u8] {
        let Incoming { bytes, head, .. } = self.incoming;
        if self.is_path_normalized { self.path } else { head.target.path(bytes) }
    }

    /// Rejects a request whose `Content-Length` exceeds the limit of its rule.
    #[inline]
    pub(super) fn check_body_length(&self, served: &ActiveConfig) -> Result<(), ProxyError> {
        let Framing::Length(len) = self.incoming.head.body else { return Ok(()) };
        let own = served.options(self.rule).and_then(|options| options.max_body_bytes);
        let is_allowed = len <= own.unwrap_or(served.settings.max_body_bytes);
        is_allowed.then_some(()).ok_or(ProxyError::BodyTooLarge)
    }
}

impl ActiveConfig {
    #[inline]
    pub(super) fn find_rule(
        &self,
        port: PortId,
        query: &route::Request<'_>,
        headers: &Forwarded<'_>,
    ) -> Result<RouteMatch, NoRoute> {
        route::find_match(&self.config, &self.patterns, port, query, headers)
    }
}

impl ProxyError {
    /// The error for a request that matches no route of `config`.
    pub(super) fn of_no_route(reason: NoRoute, config: &CompiledConfig) -> Self {
        match reason {
            _ if config.rules() == 0 => Self::NotConfigured,
            NoRoute::Host => Self::NoHost,
            NoRoute::Path => Self::NoPath,
            NoRoute::Match => Self::NoMatch,
        }
    }
}

impl HttpProxy {
    /// Takes a request through routing, authentication, access policies, rate limits, filters and
    /// balancing. `path` receives the normalized path, if it differs from the received one.
    #[inline]
    pub(super) fn run_phases(
        &mut self,
        shard: &mut Shard,
        incoming: &Incoming<'_>,
        path: &mut Vec<u8>,
        resume: Resume,
    ) -> Result<RequestAction, ProxyError> {
        self.admit(incoming)?;
        let routed = self.match_rule(incoming, path)?;
        self.apply_rule(shard, &routed, resume).inspect_err(|_| {
            self.rule_phases(shard, &routed).iter_mut().for_each(|it| it.prepare_error());
        })
    }

    /// The first step of routing: rejects requests that cannot be routed, and drops headers that
    /// the peer may not send.
    fn admit(
        &mut self,
        &Incoming { peer, bytes, head, .. }: &Incoming<'_>,
    ) -> Result<(), ProxyError> {
        let fields = &mut self.scratch.fields;
        if head.method == Method::Connect {
            return Err(ProxyError::NoConnect);
        }
        if head.max_forwards == Some(0) {
            return Err(ProxyError::MaxForwards);
        }
        if fields.has(KnownHeader::Via) && http::write::own_hops(bytes, fields) >= MAX_HOPS {
            return Err(ProxyError::Loop);
        }
        if !peer.is_trusted && peer.direction.is_none() {
            fields.omit_forwarding_headers(bytes);
        }
        Ok(())
    }

    #[inline]
    fn match_rule<'a>(
        &mut self,
        &incoming: &Incoming<'a>,
        scratch: &'a mut Vec<u8>,
    ) -> Result<Routed<'a>, ProxyError> {
        let Incoming { id, peer, bytes, head } = incoming;
        let received = head.target.path(bytes);
        let checked = if self.limits.is_lenient { http::path::validate(received) } else { Ok(()) };
        let normalized = checked.and_then(|()| http::path::routable(received, scratch));
        let path = match normalized {
            Ok(path) => path,
            Err(_) if peer.direction.is_some() => received,
            Err(error) => return Err(ProxyError::Malformed(error)),
        };
        let served = self.served.get();
        let port = served.ports.get(usize::from(peer.listener)).copied().flatten();
        let Some(port) = port else { return Err(self.listener_without_routes(&incoming)) };
        let query = route::Request {
            host: head.host.of(bytes),
            // OPTIONS for the whole server (RFC 9112 section 3.2.4) goes where `/` goes.
            path: if path == b"*" { b"/" } else { path },
            query: head.target.query.map_or(b"", |query| query.of(bytes)),
            method: head.name.of(bytes),
        };
        if peer.server_name().is_some_and(|name| {
            route::is_misdirected(&served.config, port, name.as_bytes(), query.host)
        }) {
            return Err(ProxyError::Misdirected);
        }
        let found = served
            .find_rule(port, &query, &Forwarded { bytes, head, fields: &self.scratch.fields })
            .map_err(|it| ProxyError::of_no_route(it, &served.config))?;
        let is_irregular = normalized.is_err() || path.as_ptr() != received.as_ptr();
        let is_preserved =
            || normalized.is_ok() && served.options(found.rule).is_some_and(|it| it.preserves_path);
        let is_path_normalized =
            is_irregular && !served.forwards_path_unchanged(peer, found) && !is_preserved();
        self.record_route(id, found, bytes, head);
        if is_path_normalized {
            normalized.map_err(ProxyError::Malformed)?;
        }
        Ok(Routed { incoming, port, query, path, is_path_normalized, rule: found.rule })
    }

    /// Chooses the error for a request on a listener without routes. If the listener has been
    /// closed, also ends keep-alive, so that the client reconnects to whatever serves the port now.
    #[cold]
    fn listener_without_routes(&mut self, incoming: &Incoming<'_>) -> ProxyError {
        let is_closed = !self.served.get().is_open(incoming.peer.listener);
        match self.exchanges.peek(incoming.id).filter(|_| is_closed).map(|it| it.downstream) {
            Some(Downstream::Http1(key)) => {
                if let Some(client) = self.h1.clients.get(key) {
                    client.response.keep_alive = false;
                }
            }
            Some(Downstream::Http2(key, _)) => self.shut_down_h2_client(key),
            _ => {}
        }
        if self.served.get().config.rules() == 0 {
            ProxyError::NotConfigured
        } else {
            ProxyError::NotAttached
        }
    }

    /// Runs the phases of the matched rule, unless it has none, and selects the endpoint.
    #[inline]
    fn apply_rule(
        &mut self,
        shard: &mut Shard,
        routed: &Routed<'_>,
        resume: Resume,
    ) -> Result<RequestAction, ProxyError> {
        let (served, rule) = (self.served.get(), routed.rule);
        let shortcut = served.rule_plans[rule.0 as usize].shortcut;
        // The policies and caches of other rules concern this one, too.
        let has_phases = shortcut.is_none()
            || served.has_access_policies
            || served.has_caches && routed.incoming.head.method != Method::Get;
        let selected = match resume {
            Resume::Target(target) => Some(target)
                .filter(|it| (it.rule, it.generation) == (rule, served.config.generation())),
            _ => None,
        };
        if !has_phases {
            routed.check_body_length(served)?;
        } else if let Some(mut phases) = self.rule_phases(shard, routed) {
            let next = phases.run(resume, selected.is_some())?;
            phases.edit_limit_headers();
            if let Some(RequestAction::Cached) = next {
                self.pin_cache_hit(routed);
            }
            if let Some(next) = next {
                return Ok(next);
            }
        }
        let target = match (shortcut, selected) {
            (Some(PreselectedBackend::Endpoint(target)), _) => target,
            (_, Some(target)) => self.session_target(routed.incoming.id).unwrap_or(target),
            (Some(PreselectedBackend::Backend(backend)), _) => {
                self.choose_endpoint(rule, backend, 0)?
            }
            (None, _) => match self.balance(routed)? {
                Some(target) => target,
                None => return Ok(RequestAction::Wait(Wait::ServiceQueue)),
            },
        };
        Ok(RequestAction::Forward(Destination {
            target,
            is_path_normalized: routed.is_path_normalized,
        }))
    }

    /// The endpoint to which session persistence pins the request, if there is one and it is still
    /// configured.
    fn session_target(&self, id: ExchangeId) -> Option<Target> {
        let target = self.exchanges.peek(id)?.routing.filters.as_ref()?.state.session.target()?;
        self.served.get().find(&target).map(|_| target)
    }

    /// Starts or renews the session of a client whose response comes from the cache, so that its
    /// later responses come from the same one of the rule's backends.
    fn pin_cache_hit(&mut self, routed: &Routed<'_>) -> Option<()> {
        let (id, served) = (routed.incoming.id, self.served.get());
        let exchange = self.exchanges.peek(id)?;
        let filters = exchange.routing.filters.as_ref().filter(|it| it.plan.session.is_some())?;
        let has_choice = served.config.rule(routed.rule).backends().len() > 1;
        let backend = filters.chosen_backend().ok()?.filter(|_| has_choice)?;
        let key = balancing_key(served, (exchange, routed), backend, &mut self.scratch);
        let target = self
            .session_target(id)
            .or_else(|| self.choose_endpoint(routed.rule, backend, key).ok())?;
        let exchange = self.exchanges.get(id)?;
        let (filters, out) =
            (exchange.routing.filters.as_ref()?, &mut exchange.response.extra_headers);
        filters.plan.session.as_ref()?.write_header(&filters.state.session, &target, self.now, out);
        Some(())
    }

    /// The `balance` phase: selects one of the rule's backends by weight, and one of its endpoints.
    /// Returns `None` if the request is queued under the Service's concurrency limit.
    fn balance(&mut self, routed: &Routed<'_>) -> Result<Option<Target>, ProxyError> {
        let (id, rule, served) = (routed.incoming.id, routed.rule, self.served.get());
        if let Some(target) = served.rule_plans[rule.0 as usize].only {
            return Ok(self.enter(id, (rule, target.backend), 0)?.then_some(target));
        }
        let exchange = self.exchanges.peek(id).ok_or(ProxyError::ClientGone)?;
        let filters = exchange.routing.filters.as_ref();
        let chosen = filters.map_or(Ok(None), |filters| filters.chosen_backend())?;
        let backend = chosen
            .or_else(|| Some(exchange.holdings.permitted_backend(served, rule)?.1))
            .or_else(|| route::pick(&served.config, rule, self.random.next()).ok())
            .ok_or(ProxyError::NoBackend)?;
        let key = balancing_key(served, (exchange, routed), backend, &mut self.scratch);
        self.enter(id, (rule, backend), key)?
            .then(|| {
                self.session_target(id).map_or_else(|| self.choose_endpoint(rule, backend, key), Ok)
            })
            .transpose()
    }

    #[inline]
    pub(super) fn choose_endpoint(
        &mut self,
        rule: RuleId,
        backend: BackendId,
        key: u64,
    ) -> Result<Target, ProxyError> {
        let target = self.balancer().choose((rule, backend), key);
        target.ok_or_else(|| self.served.get().missing_endpoint(backend))
    }

    /// Checks the concurrency limit and circuit breaker of a backend's TrafficPolicy for a request.
    /// Returns `false` if the request has been queued for a permit.
    fn enter(
        &mut self,
        id: ExchangeId,
        to: (RuleId, BackendId),
        key: u64,
    ) -> Result<bool, ProxyError> {
        let (served, now) = (self.served.get(), self.now.mono);
        let (Some(breaker), Some(exchange)) = (served.breaker(to.1), self.exchanges.get(id)) else {
            return Ok(true);
        };
        let is_refresh = exchange.is_background_refresh();
        if exchange.holdings.has_permit_of(breaker) {
            return Ok(true); // it has waited, and the configuration has changed meanwhile
        }
        breaker.retry_budget.deposit(served.config.backend(to.1).retry_budget_percent(), now);
        exchange.holdings.set_permit(None); // for another backend of an earlier configuration
        match served.enter(to.1, now) {
            Ok(granted) => exchange.holdings.set_permit(granted),
            Err(Rejection::Open) => return Err(ProxyError::CircuitOpen),
            // The client of a background refresh gets the stale response instead of a wait.
            Err(Rejection::Full) if is_refresh => {
                return Err(ProxyError::Overloaded);
            }
            Err(Rejection::Full) if self.pending_requests.add(served, id, to, key, now) => {
                // The route's timeout runs in the queue, but no backend is late.
                exchange.deadlines.apply(served.rule_plans[to.0.0 as usize].timeouts);
                exchange.deadlines.idle_timeout = super::exchange::FOREVER;
                return Ok(false);
            }
            Err(Rejection::Full) => return Err(ProxyError::Overloaded),
        }
        Ok(true)
    }
}
