//! Forward authentication: an external service sees the head of each request, and decides.
//!
//! The subrequest has the headers that nginx's `auth_request` and Traefik's `forwardAuth` are usually
//! configured to send, so services that are written for either of them work.

use routing::config::auth::Forward;
use routing::identity::Pairs;
use shards::time::Nanos;

use super::url::write_url;
use super::{Authentication, Outcome, Rejection, RuleAuth};
use crate::http::write::is_same_name;
use crate::http::{Fields, KnownHeader};
use crate::proxy::HttpProxy;
use crate::proxy::body_stream::{BodyStream, Source};
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::ExchangeId;
use crate::proxy::filter::{Request, push_line};
use crate::proxy::mesh::{self, Direction};
use crate::proxy::phases::{RequestAction, Routed};

/// Maximum body size of an authentication service's response that is relayed to the client. A
/// larger body is an error.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Client headers that are not sent to the authentication service: the subrequest sets its own, or
/// they describe the client's body or the requested resource. A name that ends with a dash is a
/// prefix.
const WITHHELD: [&str; 10] = [
    "host",
    "expect",
    "range",
    "if-",
    "content-",
    "forwarded",
    "x-forwarded-",
    "x-original-",
    "x-real-ip",
    "x-request-id",
];

/// The response of a forward authentication service.
#[derive(Debug, Default)]
pub(super) struct ForwardResponse {
    status: u16,
    /// The headers of the forward authentication service's rejection, which are relayed to the
    /// client with its body.
    headers: Pairs,
    body: Vec<u8>,
    is_too_large: bool,
    /// The sign-in page to which the client is redirected if the forward authentication service
    /// responds with 401.
    sign_in_url: Option<Vec<u8>>,
}

impl ForwardResponse {
    fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Turns a 401 into a redirect to the sign-in page, if one is configured. Of the 401's headers,
    /// only the cookies are kept.
    fn redirect_to_sign_in(&mut self) {
        let Some(url) = self.sign_in_url.take().filter(|_| self.status == 401) else { return };
        let mut headers = Pairs::default();
        headers.push(b"Location", &url);
        let cookies =
            self.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(b"set-cookie"));
        cookies.for_each(|(name, value)| headers.push(name, value));
        *self = Self { status: 302, headers, ..Self::default() };
    }

    /// Whether the response is a 401 without the `WWW-Authenticate` header that RFC 9110 section
    /// 15.5.2 requires.
    pub(super) fn lacks_challenge(&self) -> bool {
        self.status == 401
            && self.sign_in_url.is_none()
            && !self.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(b"www-authenticate"))
    }

    /// Whether the forward authentication service's response asks the client to log in: a 401 or a
    /// redirect.
    pub(super) fn asks_for_login(&self) -> bool {
        matches!(self.status, 300..=399 | 401)
    }
}

fn is_withheld(name: &[u8]) -> bool {
    WITHHELD.iter().any(|own| {
        let len = if own.ends_with('-') { own.len().min(name.len()) } else { name.len() };
        is_same_name(&name[..len], own.as_bytes())
    })
}

impl Authentication {
    /// Whether the request has just got the response of a forward authentication service.
    pub(in crate::proxy) fn has_forward_response(&self) -> bool {
        self.asking_plan.is_some() && self.response.status != 0
    }
}

impl RuleAuth {
    /// Drops client-supplied headers that only an authentication service may set, and alternative
    /// spellings of the headers that templates replace.
    #[inline]
    pub(in crate::proxy) fn omit_forged_headers(&self, fields: &mut Fields, bytes: &[u8]) {
        for own in self.template_headers.iter().map(String::as_bytes) {
            fields.omit_where(bytes, |name| {
                is_same_name(name, own) && !name.eq_ignore_ascii_case(own)
            });
        }
        for forward in self.policies.iter().filter_map(|policy| policy.config.forward.as_ref()) {
            let names = forward.response_headers.iter().chain(&forward.consumer_header);
            fields.omit_where(bytes, |name| {
                names.clone().any(|own| is_same_name(name, own.as_bytes()))
            });
        }
    }
}

fn write_subrequest(
    out: &mut Vec<u8>,
    forward: &Forward,
    request: &Request<'_>,
    routed: &Routed<'_>,
) {
    let Request { bytes, head, fields, .. } = *request;
    let (verb, length) =
        if forward.is_post { ("POST ", "Content-Length: 0\r\n") } else { ("GET ", "") };
    [verb, &forward.target].iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    write_url(&forward.target_rest, request, out);
    for part in [" HTTP/1.1\r\nHost: ", &forward.host, "\r\n", length] {
        out.extend_from_slice(part.as_bytes());
    }
    for field in fields.iter() {
        let name = field.name.of(bytes);
        // The service needs the client's credentials, even if it replaces them for the backend.
        let is_credential =
            field.known == KnownHeader::Authorization || is_same_name(name, b"cookie");
        if is_credential || !field.hop && !is_withheld(name) {
            [name, b": ", field.value.of(bytes), b"\r\n"]
                .iter()
                .for_each(|it| out.extend_from_slice(it));
        }
    }
    let (method, authority) = (head.name.of(bytes), head.authority.of(bytes));
    for (name, value) in [
        ("X-Forwarded-Method", method),
        ("X-Original-Method", method),
        ("X-Forwarded-Proto", request.scheme.name()),
        ("X-Forwarded-Host", authority),
        ("X-Forwarded-For", request.client_address),
        ("X-Real-IP", request.client_address),
        ("X-Request-Id", request.id),
        // A service behind this proxy must not be asked in an endless loop.
        ("Via", b"1.1 corelane"),
    ] {
        push_line(out, name, value);
    }
    let peer = routed.incoming.peer;
    if peer.direction == Some(Direction::Inbound) {
        mesh::write_client_cert(peer, out);
    }
    // The service must judge the spelling of the path that the backend gets.
    let path = if routed.is_path_normalized { request.path } else { head.target.path(bytes) };
    let write_target = |out: &mut Vec<u8>| {
        out.extend_from_slice(path);
        if let Some(query) = head.target.query {
            out.push(b'?');
            out.extend_from_slice(query.of(bytes));
        }
        out.extend_from_slice(b"\r\n");
    };
    for name in ["X-Forwarded-Uri: ", "X-Original-URI: "] {
        out.extend_from_slice(name.as_bytes());
        write_target(out);
    }
    for part in [b"X-Original-URL: ", request.scheme.name(), b"://", authority] {
        out.extend_from_slice(part);
    }
    // The URL of `OPTIONS *` has no path (RFC 9112 section 3.3).
    if path == b"*" {
        out.extend_from_slice(b"\r\n");
    } else {
        write_target(out);
    }
    out.extend_from_slice(b"\r\n");
}

impl HttpProxy {
    /// Starts the subrequest to the forward authentication service of the AuthPolicy that is being
    /// evaluated.
    pub(super) fn ask_forward_service(&mut self, routed: &Routed<'_>) -> Result<(), ProxyError> {
        let (id, served, failed) =
            (routed.incoming.id, self.served.get(), ProxyError::AuthUnavailable);
        let exchange = self.exchanges.peek(id).ok_or(failed)?;
        let policy = served.auth(routed.rule).zip(exchange.routing.auth.as_ref());
        let policy =
            policy.and_then(|(rule, auth)| rule.policies.get(auth.passed)).ok_or(failed)?;
        let (forward, backend) =
            policy.config.forward.as_ref().zip(policy.forward_backend).ok_or(failed)?;
        let request = routed.for_filters(served, &self.scratch.fields, exchange);
        write_subrequest(self.subrequests.begin_head(), forward, &request, routed);
        let sign_in_url = forward.sign_in.as_ref().map(|parts| {
            let mut url = Vec::new();
            write_url(parts, &request, &mut url);
            url
        });
        let subrequest = self.open_subrequest(id, backend, Nanos(forward.timeout_ns));
        let plan = self.served.get().rule_plans[routed.rule.0 as usize].filters.clone();
        let auth = self.authentication(id).ok_or(failed)?;
        auth.asking_plan = plan;
        (auth.subrequest, auth.response) =
            (Some(subrequest), ForwardResponse { sign_in_url, ..ForwardResponse::default() });
        Ok(())
    }

    fn authentication(&mut self, id: ExchangeId) -> Option<&mut Authentication> {
        self.exchanges.get(id)?.routing.auth.as_deref_mut()
    }

    /// Handles the final head of the authentication service's response. Its headers are in
    /// `scratch.fields`.
    pub(in crate::proxy) fn forward_auth_head(
        &mut self,
        parent: ExchangeId,
        status: u16,
        bytes: &[u8],
    ) {
        let Some(routing) = self.exchanges.get(parent).map(|it| &mut it.routing) else { return };
        let Some(auth) = routing.auth.as_deref_mut() else { return };
        auth.response.status = status;
        let policy = auth.asking_plan.as_ref().and_then(|it| it.auth.policies.get(auth.passed));
        let Some(forward) = policy.and_then(|it| it.config.forward.as_ref()) else { return };
        for field in self.scratch.fields.iter().filter(|field| !field.hop && !field.folded) {
            let (name, value) = (field.name.of(bytes), field.value.of(bytes));
            let is_named = |own: &String| own.as_bytes().eq_ignore_ascii_case(name);
            if !auth.response.is_success() {
                let is_own = matches!(
                    field.known,
                    KnownHeader::ContentLength | KnownHeader::Date | KnownHeader::XRequestId
                );
                if !is_own {
                    auth.response.headers.push(name, value);
                }
                continue;
            }
            if forward.passes_cookies && name.eq_ignore_ascii_case(b"set-cookie") {
                auth.cookies.push(name, value);
            }
            if forward.response_headers.iter().any(is_named) {
                auth.identity.headers.push(name, value);
            }
            if forward.consumer_header.iter().any(is_named) {
                auth.identity.authenticate(value);
            }
        }
    }

    /// Handles a chunk of the body of the authentication service's response.
    pub(in crate::proxy) fn forward_auth_data(&mut self, parent: ExchangeId, data: &[u8]) {
        let response = self.authentication(parent).map(|auth| &mut auth.response);
        if let Some(response) = response.filter(|it| !it.is_success()) {
            response.is_too_large |= response.body.len() + data.len() > MAX_BODY_BYTES;
            response.body.extend_from_slice(if response.is_too_large { &[] } else { data });
        }
    }

    /// Records the end of the subrequest. `error` is the reason for an incomplete response.
    pub(in crate::proxy) fn forward_auth_ended(
        &mut self,
        parent: ExchangeId,
        error: Option<ProxyError>,
    ) {
        let Some(auth) = self.authentication(parent) else { return };
        let outcome = match error {
            None if auth.response.is_success() => Outcome::Accepted,
            None if auth.response.status != 0 && !auth.response.is_too_large => {
                Outcome::Rejected(Rejection::Forward)
            }
            _ => Outcome::Rejected(Rejection::ForwardFailed),
        };
        match outcome {
            Outcome::Accepted => auth.identity.authenticate(b""),
            Outcome::Rejected(Rejection::ForwardFailed) => auth.identity.clear(),
            _ => {}
        }
        (auth.subrequest, auth.progress.outcome) = (None, Some(outcome));
        // A subrequest that a new configuration has ended has no cause.
        let cause = error.or(auth.response.is_too_large.then_some(ProxyError::BodyTooLarge));
        if let Some(cause) = cause.map(|error| error.label())
            && self.observers.may_warn(self.now.mono)
        {
            tracing::warn!(cause, "a forward authentication service has failed; requests get 403");
        }
    }

    /// Responds with the service's rejection. A gRPC client gets the matching status instead.
    pub(super) fn relay_forward_response(
        &mut self,
        routed: &Routed<'_>,
    ) -> Result<RequestAction, ProxyError> {
        self.begin_filters(routed);
        let exchange = self.exchanges.get(routed.incoming.id).ok_or(ProxyError::AuthUnavailable)?;
        let routing = &mut exchange.routing;
        let (auth, filtering) = routing
            .auth
            .as_mut()
            .zip(routing.filters.as_mut())
            .ok_or(ProxyError::AuthUnavailable)?;
        let mut response = std::mem::take(&mut auth.response);
        if exchange.request.head.is_grpc {
            return Err(match response.status {
                _ if response.asks_for_login() => ProxyError::BadCredentials,
                429 => ProxyError::Limited,
                500.. => ProxyError::AuthUnavailable,
                _ => ProxyError::AuthDenied,
            });
        }
        response.redirect_to_sign_in();
        exchange.record.cause = Some(ProxyError::AuthDenied.label());
        for (name, value) in response.headers.iter() {
            filtering.state.response.add_default(str::from_utf8(name).unwrap_or_default(), value);
        }
        filtering.stream = Some(BodyStream::new(Source::whole(response.body.into())));
        Ok(RequestAction::Respond(response.status))
    }
}
