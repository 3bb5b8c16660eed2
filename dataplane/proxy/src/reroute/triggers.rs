//! Decides whether an error or a backend's response routes a request again, and what the final
//! response inherits from it.

use http_codec::{Fields, Method, ResponseHead};
use routing::config::reroute_filters::ErrorRoute;

use super::trail::RoutedError;
use super::{Payload, Rerouting};
use crate::auth::REALM;
use crate::body_stream::BodyStream;
use crate::cache::Lines;
use crate::error::ProxyError;
use crate::exchange::Exchange;
use crate::filter::{FilterPlan, HeaderEdits, push_line, remove_lines};
use crate::request::is_idempotent;

pub(crate) const ACCEL_REDIRECT: &[u8] = b"x-accel-redirect";
const SET_COOKIE: &str = "Set-Cookie";
const CHALLENGE: &str = "WWW-Authenticate";
const CONTENT_TYPE: &str = "Content-Type";
/// The headers besides `Set-Cookie` that the client gets from a response with `X-Accel-Redirect`,
/// as in nginx.
const ACCEL_HEADERS: [&str; 5] =
    ["Accept-Ranges", "Cache-Control", "Content-Disposition", CONTENT_TYPE, "Expires"];
/// The headers of an error that belong to its status, and stay with it.
const STATUS_HEADERS: [&str; 5] = ["Allow", "Content-Range", "Location", "Retry-After", CHALLENGE];

/// The producer of the final response to a request that was routed again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FinalResponse {
    /// A backend, or the cache.
    Backend,
    Filter {
        has_body: bool,
    },
    /// The last rule has failed, too.
    Error,
}

impl FilterPlan {
    /// Whether a backend's response has an `X-Accel-Redirect` that counts for this rule.
    #[inline]
    pub(crate) fn is_accel_redirect(&self, fields: &Fields, bytes: &[u8]) -> bool {
        self.options.follows_accel_redirect && fields.named(bytes, ACCEL_REDIRECT).next().is_some()
    }
}

impl Exchange {
    /// Plans the step for an error of the proxy or for the status of a filter, if the request's rule
    /// has a route for it.
    pub(super) fn plan_local_error(&mut self, outcome: Result<u16, ProxyError>) -> Option<()> {
        let filters = self.routing.filters.as_ref()?;
        let is_relayed = self.record.cause == Some(ProxyError::AuthDenied.label());
        let has_body = filters.stream.as_ref().is_some_and(BodyStream::has_content);
        let (status, may_be_received) = match outcome {
            Ok(_) if has_body && !is_relayed => return None,
            Ok(status) => (status, false),
            Err(ProxyError::Malformed(_) | ProxyError::SlowBody) => return None,
            // A part of the request body may have been dropped.
            Err(ProxyError::NoMemory) => return None,
            Err(
                error @ (ProxyError::ConnectFailed
                | ProxyError::NoPort
                | ProxyError::ConnectTimeout
                | ProxyError::UpstreamTls),
            ) => (error.status(), self.attempt.retries > 0),
            Err(error) => (filters.plan.status_of(error), self.attempt.count > 0),
        };
        let denial =
            if is_relayed { Some(ProxyError::AuthDenied) } else { ProxyError::denial(outcome) };
        let is_unchecked = !self.routing.reroute.as_ref()?.has_passed_policies;
        let denial = denial.or(is_unchecked.then(|| outcome.err().unwrap_or(ProxyError::Denied)));
        self.plan_error(status, denial, may_be_received)?;
        let (state, filters) = (self.routing.reroute.as_mut()?, self.routing.filters.as_ref()?);
        let scripted = self.holdings.scripts.get().and_then(|it| it.response_headers());
        // The rejection by an authentication service is among the changes of the filters.
        let relayed = Lines(match is_relayed {
            true => filters.state.response.added(),
            false => scripted.as_deref().unwrap_or_default(),
        });
        let own = Lines(&self.response.extra_headers);
        state.inherit(&[SET_COOKIE], |name| relayed.named(name.as_bytes()));
        if state.trail.status() == Some(status) {
            state.inherit(&STATUS_HEADERS, |it| {
                own.named(it.as_bytes()).chain(relayed.named(it.as_bytes()))
            });
        } else if state.trail.continues_after_denial() {
            // The target may respond with a 401 of its own, for which browsers need the challenge.
            // The default challenge only keeps the proxy's own 401 valid, and prompts for nothing.
            state.inherit(&[CHALLENGE], |it| {
                let all = own.named(it.as_bytes()).chain(relayed.named(it.as_bytes()));
                all.filter(|value| !value.ends_with(REALM.as_bytes()))
            });
        }
        if self.attempt.count > 0 {
            state.previous_response.clear();
        }
        state.log.cause = self.record.cause.take().or(outcome.err().map(ProxyError::label));
        Some(())
    }

    /// Plans the step for a backend's response, if it has an error route or `X-Accel-Redirect`.
    pub(super) fn plan_backend_step(
        &mut self,
        head: &ResponseHead,
        fields: &Fields,
        bytes: &[u8],
    ) -> Option<()> {
        let plan = &self.routing.filters.as_ref()?.plan;
        let is_redirect = plan.is_accel_redirect(fields, bytes);
        let has_routes = plan.error_routes().is_some_and(|it| it.0.includes_backend_errors);
        let payload = if self.is_bare_upgrade() { Payload::Kept } else { Payload::Get };
        let is_error = has_routes && self.plan_error(head.status, None, true).is_some();
        let state = self.routing.reroute.as_mut()?;
        // A folded value would add a line.
        let values = |name: &'static str| {
            let all = fields.forwarded(bytes, name.as_bytes()).map(|value| value.of(bytes));
            all.filter(|value| !value.contains(&b'\n'))
        };
        if is_error && state.trail.status() == Some(head.status) {
            state.inherit(&STATUS_HEADERS, values);
        } else if is_redirect && !is_error {
            let mut lines = fields.named(bytes, ACCEL_REDIRECT).map(|value| value.of(bytes));
            let only = lines.next().filter(|_| lines.next().is_none());
            let value = only.unwrap_or_default();
            // As in nginx, a named rule gets the method and the body.
            let is_named = value.starts_with(b"@");
            state.trail.plan_accel_step(value, if is_named { Payload::Kept } else { payload });
            state.keep_only_cookies();
            state.inherit(&[SET_COOKIE], values);
            state.inherit(&ACCEL_HEADERS, values);
        }
        state.backend_status = (is_error || is_redirect).then_some(head.status);
        state.backend_status.map(|_| state.record_response(fields, bytes))
    }

    /// Whether the request is a GET without a body that asks for an upgrade, as WebSockets do.
    fn is_bare_upgrade(&self) -> bool {
        let head = &self.request.head;
        head.wants_upgrade && head.method == Method::Get && self.has_no_body()
    }

    fn has_no_body(&self) -> bool {
        let request = &self.request;
        request.is_complete && request.body_bytes == 0 && !request.head.is_chunked
    }

    /// `may_be_received` says whether a backend may have received the body that was read so far.
    fn plan_error(
        &mut self,
        status: u16,
        denial: Option<ProxyError>,
        may_be_received: bool,
    ) -> Option<()> {
        let is_bare_upgrade = self.is_bare_upgrade();
        let (state, filters) = (self.routing.reroute.as_mut()?, self.routing.filters.as_ref()?);
        let is_eligible = state.trail.takes_error_routes() && !self.request.head.is_grpc;
        let routes = filters.plan.error_routes().filter(|_| is_eligible)?;
        let (route, target) = routes.find(status, &filters.state.reroute)?;
        let ErrorRoute { keeps_method, resends_body, .. } = *route;
        // The target must not take the request for one with an empty body.
        let may_resend = resends_body || !may_be_received;
        let needs_body = keeps_method && denial != Some(ProxyError::BodyTooLarge);
        if needs_body && !state.body.is_available(&self.request, may_resend) {
            return None;
        }
        // A backend that fails may have executed the request, even one without a body (RFC 9110
        // section 9.2.2).
        let may_repeat = may_resend || status < 500 || is_idempotent(self.request.head.method);
        if keeps_method && !may_repeat {
            return None;
        }

        state.trail.plan_error_step(&RoutedError {
            status,
            denial,
            route,
            target,
            is_recursive: routes.0.is_recursive,
            continues_after_denial: filters.plan.options.continues_after_denial,
            is_bare_upgrade,
        });
        state.keep_only_cookies();
        state.backend_status = Some(status);
        Some(())
    }
}

impl Rerouting {
    /// Gives the last rule's response the headers from earlier rules, and returns its status.
    pub(crate) fn adjust_response(
        &mut self,
        edits: &mut HeaderEdits,
        status: u16,
        origin: FinalResponse,
    ) -> u16 {
        let takes_status = match origin {
            _ if matches!(status, 101 | 204 | 304) => false,
            FinalResponse::Backend => true,
            FinalResponse::Filter { has_body } => has_body || status < 300,
            FinalResponse::Error => false,
        };
        let (new_status, lines) =
            (self.trail.status().filter(|_| takes_status), Lines(&self.headers));
        // Of two cookies with one name, browsers keep the later one.
        edits.prepend_defaults(SET_COOKIE, lines.named(SET_COOKIE.as_bytes()));
        if new_status.is_some() || status < 400 {
            // Applications send their default type along, which must not replace a backend's own.
            let names = ACCEL_HEADERS
                .iter()
                .filter(|it| **it != CONTENT_TYPE || origin != FinalResponse::Backend);
            names.for_each(|name| edits.inherit(name, lines.named(name.as_bytes())));
        }
        if new_status.is_some() {
            STATUS_HEADERS
                .iter()
                .for_each(|name| edits.inherit(name, lines.named(name.as_bytes())));
        } else if self.trail.continues_after_denial() {
            edits.inherit(CHALLENGE, lines.named(CHALLENGE.as_bytes()));
        }
        self.backend_status = Some(status);
        self.body.release();
        new_status.unwrap_or(status)
    }

    /// Keeps the headers of a backend's response for `${previousResponse:NAME}`.
    fn record_response(&mut self, fields: &Fields, bytes: &[u8]) {
        self.has_backend_response = true;
        self.previous_response.clear();
        for field in fields.iter() {
            let (name, value) = (field.name.of(bytes), field.value.of(bytes));
            // A folded value would add a line.
            if !value.contains(&b'\n') {
                let name = str::from_utf8(name).unwrap_or_default();
                push_line(&mut self.previous_response, name, value);
            }
        }
    }

    /// Keeps the values of the headers `names` for the final response.
    pub(super) fn inherit<'v, V: Iterator<Item = &'v [u8]>>(
        &mut self,
        names: &[&'static str],
        values: impl Fn(&'static str) -> V,
    ) {
        for name in names {
            values(name).for_each(|value| push_line(&mut self.headers, name, value));
        }
    }

    pub(super) fn inherit_cookies<'v>(&mut self, cookies: impl Iterator<Item = &'v [u8]>) {
        cookies.for_each(|value| push_line(&mut self.headers, SET_COOKIE, value));
    }

    fn keep_only_cookies(&mut self) {
        remove_lines(&mut self.headers, 0, 0, |name| name != SET_COOKIE.as_bytes());
    }
}
