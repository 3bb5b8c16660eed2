//! Takes a request from its parsed head to an endpoint.
//!
//! ```text
//! match (`matching`) -> the phases of the rule (`rule_phases`) -> endpoint
//!   ^                          |
//!   \---------- waits <--------+--> responds
//! ```

use base::time::Nanos;
use http_codec::{Framing, Method, RequestHead};
use routing::config::{BackendId, PortId, RuleId};
use routing::route;

use super::backend::target::Target;
use super::error::ProxyError;
use super::exchange::{Downstream, ExchangeId, Wait};
use super::matching::{self, Matcher};
use super::peer::Peer;
use super::policy::limits::{Buckets, LimitReply};
use super::policy::rule_plan::PreselectedBackend;
use super::views::RequestTarget;
use super::{ActiveConfig, HttpProxy};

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
    /// Whether the request comes from another rule.
    pub(super) is_rerouted: bool,
    /// Whether a backend may resolve the path to another one, which a rule may refuse.
    pub(super) is_ambiguous: bool,
    /// Whether the rule has taken the request with `path`, a reading of the path that was sent.
    pub(super) is_reading: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Destination {
    pub(super) target: Target,
    /// Whether the backend gets the normalized path in `scratch.path` instead of the received path.
    pub(super) is_path_normalized: bool,
}

/// Why a request does not go on to the next phase.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    Fail(ProxyError),
    /// A filter responds with this status.
    Respond(u16),
    /// The response cache has a response for the request.
    Cached,
    /// The request waits for a subrequest to this backend, with this timeout. The head is in the
    /// buffer of [`super::subrequest::Subrequests::begin_head`].
    Subrequest(BackendId, Nanos),
    /// A filter routes the request again.
    Reroute,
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

impl From<ProxyError> for Stop {
    fn from(error: ProxyError) -> Self {
        Self::Fail(error)
    }
}

impl Resume {
    /// The endpoint that the request has waited for, unless its rule has changed meanwhile.
    #[inline]
    pub(super) fn endpoint(&self, served: &ActiveConfig, rule: RuleId) -> Option<Target> {
        let Self::Target(target) = self else { return None };
        ((target.rule, target.generation) == (rule, served.config.generation())).then_some(*target)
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

    /// The received spelling of the path, if a gateway's backend gets that instead of the normal form.
    pub(super) fn preserved_path(&self) -> Option<&'a [u8]> {
        let is_gateway = self.incoming.peer.direction.is_none();
        Some(self.forwarded_path()).filter(|path| is_gateway && *path != self.path)
    }

    /// Rejects a request whose `Content-Length` exceeds the result of `max_bytes`.
    #[inline]
    pub(super) fn check_body_length(
        &self,
        max_bytes: impl FnOnce() -> u64,
    ) -> Result<(), ProxyError> {
        let Framing::Length(len) = self.incoming.head.body else { return Ok(()) };
        (len <= max_bytes()).then_some(()).ok_or(ProxyError::BodyTooLarge)
    }
}

impl HttpProxy {
    /// Matches a request's rule, and takes the request through the rule's phases. `path` receives
    /// the normalized path, if it differs from the received one.
    #[inline]
    pub(super) fn run_phases(
        &mut self,
        buckets: Buckets<'_>,
        incoming: &Incoming<'_>,
        path: &mut Vec<u8>,
        resume: &Resume,
    ) -> Result<Destination, Stop> {
        matching::admit(incoming, &mut self.scratch.fields)?;
        let (served, is_lenient) = (self.served.get(), self.limits.is_lenient);
        let exchange = self.exchanges.get(incoming.id).ok_or(ProxyError::ClientGone)?;
        if exchange.routing.filters.is_none() {
            exchange.holdings.scripts.end_trials();
            exchange.holdings.dry_runs.restart_rule();
        }
        // A reload may have removed the filter of a script that has yet to end.
        let has_script = exchange.holdings.scripts.is_active();
        let matcher = Matcher { served, exchange, scratch: &mut self.scratch, is_lenient };
        let mut reading = None;
        let Some(routed) = matcher.find_rule(incoming, path, &mut reading)? else {
            return Err(self.listener_without_routes(incoming).into());
        };
        let rule = routed.rule;
        // The policies and caches of other rules concern this one, too.
        let shortcut = served.rule_plans[rule.0 as usize].shortcut.as_ref().filter(|_| {
            !(served.has_access_policies || routed.is_rerouted || has_script || routed.is_ambiguous)
                && (!served.has_caches || incoming.head.method == Method::Get)
        });
        if shortcut.is_some() {
            routed.check_body_length(|| served.max_body_bytes(rule))?;
        }
        let target = match shortcut {
            Some(PreselectedBackend::Endpoint(target)) => *target,
            Some(PreselectedBackend::Backend(backend)) => match resume.endpoint(served, rule) {
                Some(target) => target,
                None => {
                    let balancer = self.backends.balancer(served, &mut self.random, self.now.mono);
                    balancer.endpoint((rule, *backend), 0)?
                }
            },
            None => {
                let outcome = self.rule_phases(buckets, &routed, resume)?.run();
                // The host's client CA may have changed, and few clients reconnect after a 421.
                if matches!(outcome, Err(Stop::Fail(ProxyError::Misdirected))) {
                    self.close_after_response(incoming);
                }
                // A file or a cached response may take long, too.
                if matches!(outcome, Err(Stop::Respond(_) | Stop::Cached))
                    && let Some(exchange) = self.exchanges.get(incoming.id)
                {
                    exchange.admitted.keep(self.served.get(), &routed);
                }
                outcome?
            }
        };
        if let Some(exchange) = self.exchanges.get(incoming.id) {
            exchange.admitted.keep(self.served.get(), &routed);
        }
        Ok(Destination { target, is_path_normalized: routed.is_path_normalized })
    }

    /// Makes the client use a new connection after this request.
    #[cold]
    fn close_after_response(&mut self, incoming: &Incoming<'_>) {
        match self.exchanges.peek(incoming.id).map(|it| it.downstream) {
            Some(Downstream::Http1(key)) => {
                if let Some(client) = self.h1.clients.get(key) {
                    client.response.keep_alive = false;
                }
            }
            Some(Downstream::Stream(key, _)) if key.is_socketless() => {
                self.h3.shut_down(key, self.now.mono)
            }
            Some(Downstream::Stream(key, _)) => self.shut_down_h2_client(key),
            _ => {}
        }
    }

    /// Chooses the error for a request on a listener without routes. If the listener has been
    /// closed, also ends keep-alive, so that the client reconnects to whatever serves the port now.
    #[cold]
    fn listener_without_routes(&mut self, incoming: &Incoming<'_>) -> ProxyError {
        if !self.served.get().is_open(incoming.peer.listener) {
            self.close_after_response(incoming);
        }
        if self.served.get().config.rules() == 0 {
            ProxyError::NotConfigured
        } else {
            ProxyError::NotAttached
        }
    }
}
