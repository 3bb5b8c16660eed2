//! Follows a request through the phases without sending anything, for `corelane explain request`.
//!
//! It uses the proxy's own parser, matcher and policies. It blocks, so it must not run on a shard.

#![forbid(unsafe_code)]

mod destination;
mod dry_runs;
mod fastcgi;
mod limits;
mod policies;
mod reroutes;
mod rewrites;

use std::net::IpAddr;

use http_codec::write::Address;
use http_codec::{Fields, HeadLimits, HeadScan, ParseError, RequestHead, reason_phrase};
use limit::managed::Outcome;
use routing::config::{LimitId, PortId, Protocol, RuleId};
use routing::identity::Identity;
use routing::route::{self, NoRoute, RouteMatch};

use self::reroutes::RuleEnd;
use self::rewrites::FilterRun;
use super::decoded_path::PathForm;
use super::matching::Forwarded;
use super::policy::dry_run::DryRuns;
use super::reroute::Trail;
use super::views::RequestTarget;
use super::{ActiveConfig, ProxyError};

/// A request to explain.
pub struct ExplainedRequest<'a> {
    /// The request's head in HTTP/1.1.
    pub head: &'a [u8],
    /// The port of the request's URL.
    pub port: u16,
    /// Whether the URL has `https://`.
    pub uses_tls: bool,
    /// The client's address.
    pub client: IpAddr,
    /// The current Unix time, for the validity of tokens.
    pub unix_us: u64,
    /// Reads the state of the named rate limit bucket without taking a token.
    pub read_bucket: &'a dyn Fn(&[u8]) -> Option<Outcome>,
}

/// The result of `corelane explain request`: how the proxy would handle a request, step by step.
#[derive(Debug, Default)]
pub struct Explanation {
    /// The name of each phase that the request reaches, with a decision and its reason.
    pub steps: Vec<(&'static str, String)>,
    /// The status of the response, if the proxy would respond itself.
    pub status: Option<u16>,
    /// The final outcome of the request, in one sentence.
    pub result: String,
    /// The names of the backends that the request may go to.
    pub backends: Vec<String>,
}

/// Why a request cannot be explained.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// The proxy would reject the request's syntax.
    #[error("the request is not valid HTTP: {0}")]
    Malformed(#[from] ParseError),
    /// The head does not end with an empty line.
    #[error("the request is incomplete")]
    Incomplete,
}

/// The state of a request that `corelane explain request` simulates step by step. An error from a
/// step is the error response that the proxy would send.
struct Walk<'a> {
    served: &'a ActiveConfig,
    request: &'a ExplainedRequest<'a>,
    head: RequestHead,
    fields: Fields,
    query: route::Request<'a>,
    path_form: PathForm,
    /// Why the path has no normal form, if `--preserve-path` may forward it anyway.
    path_error: Option<http_codec::ParseError>,
    client_address: Address,
    identity: Identity,
    /// The AuthPolicies whose forward authentication service would be asked.
    asked_services: Vec<String>,
    /// Whether the consumer's name is unknown, because it would come from a forward authentication
    /// service, which `explain` does not call.
    is_consumer_unknown: bool,
    history: &'a mut History,
}

/// What a simulated request keeps when it is routed again.
#[derive(Default)]
struct History {
    port: Option<PortId>,
    trail: Trail,
    dry_runs: DryRuns,
    /// The limits that apply to the request so far. None of them takes tokens again.
    charged: Vec<LimitId>,
    /// The limits that wait for the request's caller.
    deferred: Vec<LimitId>,
    /// The caller from an earlier rule, and whether the consumer's name is unknown.
    caller: (Identity, bool),
    explanation: Explanation,
}

impl ActiveConfig {
    /// Explains what this configuration does with a request.
    ///
    /// # Errors
    /// The request is malformed.
    pub fn explain(&self, request: &ExplainedRequest<'_>) -> Result<Explanation, ExplainError> {
        let (mut history, mut head) = (History::default(), request.head.to_vec());
        loop {
            let (request, mut path) = (ExplainedRequest { head: &head, ..*request }, Vec::new());
            let mut decoded = Vec::new();
            let mut reading = Vec::new();
            let next_head =
                Walk::new(self, &request, &mut path, &mut history)?.run(&mut decoded, &mut reading);
            let Some(next_head) = next_head else { return Ok(history.explanation) };
            head = next_head;
        }
    }
}

impl<'a> Walk<'a> {
    /// Parses a request. `path` receives its normalized path.
    fn new(
        served: &'a ActiveConfig,
        request: &'a ExplainedRequest<'a>,
        path: &'a mut Vec<u8>,
        history: &'a mut History,
    ) -> Result<Self, ExplainError> {
        let (bytes, limits) =
            (request.head, HeadLimits::of(served.settings.max_head_bytes as usize));
        let mut fields = Fields::new(&limits);
        let head = http_codec::request(bytes, &mut HeadScan::default(), &limits, &mut fields)?;
        let head = head.ok_or(ExplainError::Incomplete)?;
        fields.omit_forwarding_headers(bytes);

        let received = head.target.path(bytes);
        let may_match = |error| {
            let host = head.host.of(bytes);
            let mut ports = served.ports.iter().flatten();
            ports.any(|port| served.may_match_unnormalized(*port, host, received, error))
        };
        let (path, path_error) = match http_codec::path::routable(received, path) {
            Ok(normal) => (normal, None),
            Err(error) if may_match(error) => (received, Some(error)),
            Err(error) => return Err(error.into()),
        };

        let query = route::Request {
            host: head.host.of(bytes),
            path,
            query: head.target.query.map_or(b"", |query| query.of(bytes)),
            method: head.name.of(bytes),
        };
        Ok(Self {
            served,
            request,
            head,
            fields,
            query,
            path_form: PathForm::Normal,
            path_error,
            client_address: Address::of(request.client),
            identity: Identity::default(),
            asked_services: Vec::new(),
            is_consumer_unknown: false,
            history,
        })
    }

    /// Takes the request through one rule. Returns its new head if it is routed again.
    /// `decoded` receives the path for a rule with `decodePath`, and `reading` that for a rule which
    /// takes the request with another reading.
    fn run(&mut self, decoded: &'a mut Vec<u8>, reading: &'a mut Vec<u8>) -> Option<Vec<u8>> {
        let matched = self.choose_listener().and_then(|port| {
            self.decode_path(port, decoded)?;
            self.take_reading(port, reading);
            let rule = self.match_rule(port)?;
            self.check_unnormalized_path(port, rule)?;
            Ok((port, rule))
        });
        let (port, rule) = matched.inspect_err(|error| self.fail(*error)).ok()?;
        let mut filters = FilterRun::new(port, rule);
        let mut end = self.run_phases(port, &mut filters);
        if end.as_ref().is_err_and(|error| *error != ProxyError::Limited) {
            end = self.check_deferred_limits(rule).and(end);
        }
        self.conclude(&mut filters, end)
    }

    fn check_unnormalized_path(&self, port: PortId, rule: RuleId) -> Result<(), ProxyError> {
        let Some(error) = self.path_error else { return Ok(()) };

        let route::Request { host, path, .. } = self.query;
        let is_forwarded = self.served.may_match_unnormalized(port, host, path, error)
            && self.served.rule_ignores_path(rule);

        if is_forwarded { Ok(()) } else { Err(ProxyError::Malformed(error)) }
    }

    fn run_phases(&mut self, port: PortId, filters: &mut FilterRun) -> Result<RuleEnd, ProxyError> {
        let rule = filters.rule;
        self.enter(rule)?;
        self.run_early_checks(rule)?;
        self.authenticate(rule)?;
        self.check_access(port, rule)?;
        self.check_limits(rule)?;
        let end = self.list_filters(filters)?;
        if !matches!(end, Some(RuleEnd::Reroute)) {
            self.check_deferred_limits(rule)?;
        }
        match end {
            Some(end) => Ok(end),
            None => self.list_backends(filters).map(|()| RuleEnd::Served),
        }
    }

    fn fail(&mut self, error: ProxyError) {
        self.fail_with(error.status(), error);
    }

    fn fail_with(&mut self, status: u16, error: ProxyError) {
        self.respond(status, &format!("({}): {}", error.label(), error.detail()));
    }

    fn step(&mut self, phase: &'static str, text: impl Into<String>) {
        self.history.explanation.steps.push((phase, text.into()));
    }

    fn respond(&mut self, status: u16, reason: &str) {
        let phrase = String::from_utf8_lossy(reason_phrase(status));
        self.history.explanation.status = Some(status);
        self.history.explanation.result = format!("{status} {phrase} {reason}");
    }

    fn find_rule(&self, port: PortId, query: &route::Request<'_>) -> Result<RouteMatch, NoRoute> {
        self.served.find_rule(port, query, &self.headers())
    }

    fn headers(&self) -> Forwarded<'_> {
        Forwarded {
            bytes: self.request.head,
            head: &self.head,
            fields: &self.fields,
            client_target: self.history.trail.client_target(),
        }
    }

    /// The normalized path and the query that the client sends.
    fn target(&self) -> RequestTarget<'a> {
        RequestTarget {
            path: self.query.path,
            ..RequestTarget::received(self.request.head, &self.head)
        }
    }

    /// Chooses the listener on the URL's port, or else any other listener, since a load balancer
    /// may map ports.
    fn choose_listener(&mut self) -> Result<PortId, ProxyError> {
        if let Some(port) = self.history.port {
            return Ok(port);
        }
        let (served, request) = (self.served, self.request);
        let all = served
            .listener_details()
            .filter(|(port, ..)| served.config.protocol(*port) == Protocol::Http);
        let best = all.min_by_key(|(port, address, uses_tls)| {
            let has_route = self.find_rule(*port, &self.query).is_ok();
            (address.port() != request.port, *uses_tls != request.uses_tls, !has_route)
        });
        let (port, address, _) = best.ok_or(ProxyError::NotConfigured)?;
        let remark = if address.port() == request.port {
            String::new()
        } else {
            format!(", since none has the port {}", request.port)
        };
        self.step("listener", format!("{address}{remark}"));
        Ok(*self.history.port.insert(port))
    }

    fn decode_path(&mut self, port: PortId, out: &'a mut Vec<u8>) -> Result<(), ProxyError> {
        let (served, trail) = (self.served, Some(&self.history.trail));
        let received = self.head.target.path(self.request.head);
        let rule_of = |path: &[u8]| {
            served.rule_of(trail, port, &route::Request { path, ..self.query }, &self.headers())
        };
        if served.may_decode(received, trail) {
            let form = served.decode_path(received, rule_of, &mut Vec::new(), out);
            self.path_form = form.map_err(ProxyError::Malformed)?;
        }
        if self.path_form != PathForm::Normal {
            self.query.path = out;
        }
        Ok(())
    }

    fn match_rule(&mut self, port: PortId) -> Result<RuleId, ProxyError> {
        let config = &self.served.config;
        let trail = &self.history.trail;
        let (found, is_named) = match trail.is_rerouted() {
            true => (
                trail.find_rule(self.served, port, &self.query, &self.headers()),
                trail.is_at_named_rule(),
            ),
            false => (
                self.find_rule(port, &self.query).map_err(|it| ProxyError::of_no_route(it, config)),
                false,
            ),
        };
        let found = found.inspect_err(|_| self.step("route", "none"))?;
        let rule = config.rule(found.rule);
        let kind = if rule.is_grpc() { "GRPCRoute" } else { "HTTPRoute" };
        let (host, path) = (self.query.host.escape_ascii(), self.query.path.escape_ascii());
        let reason = match found.path(config).escape_ascii() {
            _ if is_named => "the request is routed to its name".into(),
            own => format!("its path {own} is the most specific match for {host}{path}"),
        };
        self.step("route", format!("{kind} {}, rule {}: {reason}", rule.route(), rule.name()));
        Ok(found.rule)
    }
}
