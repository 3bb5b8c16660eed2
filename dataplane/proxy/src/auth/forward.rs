//! Forward authentication: an external service sees the head of each request, and decides.

use std::sync::Arc;

use base::time::Nanos;
use http_codec::write::is_same_name;
use http_codec::{Fields, KnownHeader};
use routing::identity::Pairs;

use super::subrequest_head::write_subrequest;
use super::url::write_url;
use super::{Authentication, Outcome, Rejection, RuleAuth};
use crate::body_stream::{BodyStream, Source};
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId};
use crate::filter::FilterPlan;
use crate::phases::Stop;
use crate::rule_phases::PhaseContext;
use crate::views::RequestTarget;

/// Maximum body size of an authentication service's response that is relayed to the client. A
/// larger body is an error.
const MAX_BODY_BYTES: usize = 1 << 20;

/// A request to a forward authentication service.
#[derive(Debug)]
pub(super) struct ForwardCall {
    /// The exchange of the call, while it is open.
    pub(super) subrequest: Option<ExchangeId>,
    /// The filters and policies of the rule that has made the call.
    plan: Arc<FilterPlan>,
    /// The position of the calling policy in `plan`.
    position: usize,
    /// Whether the service judges a rewritten path, for a caller who is already known.
    is_for_rewrite: bool,
    /// Whether the request's policies may have changed since the call.
    may_be_outdated: bool,
}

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

impl RuleAuth {
    /// Drops client-supplied headers that only an authentication service may set, and alternative
    /// spellings of the headers that templates replace.
    #[inline]
    pub(crate) fn omit_forged_headers(&self, fields: &mut Fields, bytes: &[u8]) {
        for own in self.template_headers.iter().map(String::as_bytes) {
            fields.omit_where(bytes, |name| {
                is_same_name(name, own) && !name.eq_ignore_ascii_case(own)
            });
        }
        if self.has_forward() {
            fields.omit_where(bytes, |name| self.is_reserved_for_service(name));
        }
    }
}

/// Writes the subrequest to the service of the rule's policy at `position` into `head`. The service
/// judges the `rewritten` target, or else the client's.
pub(super) fn ask(
    cx: &mut PhaseContext<'_>,
    position: usize,
    rewritten: Option<RequestTarget<'_>>,
    head: &mut Vec<u8>,
) -> Result<Stop, ProxyError> {
    let (routed, failed) = (cx.routed, ProxyError::AuthUnavailable);
    let plan = cx.plan().ok_or(failed)?;
    let policy = plan.auth.policies.get(position).ok_or(failed)?;
    let (forward, backend) =
        policy.config.forward.as_ref().zip(policy.forward_backend).ok_or(failed)?;
    // The service must judge the spelling of the path that the backend gets.
    let target =
        rewritten.unwrap_or(RequestTarget { path: routed.forwarded_path(), ..routed.target() });
    let request = cx.client_request();
    write_subrequest(head, forward, &request, (routed.incoming.peer, target), rewritten.is_some());
    let sign_in_url = forward.sign_in.as_ref().map(|parts| {
        let mut url = Vec::new();
        write_url(parts, &request, &mut url);
        url
    });
    let auth = cx.exchange.routing.auth.as_mut().ok_or(failed)?;
    auth.response = ForwardResponse { sign_in_url, ..ForwardResponse::default() };
    auth.call = Some(ForwardCall {
        subrequest: None,
        plan: plan.clone(),
        position,
        is_for_rewrite: rewritten.is_some(),
        may_be_outdated: rewritten.is_none(),
    });
    Ok(Stop::Subrequest(backend, Nanos(forward.timeout_ns)))
}

/// Responds with the service's rejection. A gRPC client gets the matching status instead.
pub(super) fn relay_rejection(exchange: &mut Exchange) -> Result<Stop, ProxyError> {
    let routing = &mut exchange.routing;
    let (auth, filtering) =
        routing.auth.as_mut().zip(routing.filters.as_mut()).ok_or(ProxyError::AuthUnavailable)?;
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
    Ok(Stop::Respond(response.status))
}

impl Authentication {
    /// Keeps the response of a service for a request that begins again, until
    /// [`Self::is_verdict_outdated`] has compared the policies. Returns `false` if there is none.
    pub(super) fn keep_verdict(&mut self) -> bool {
        self.call.iter_mut().for_each(|call| call.may_be_outdated = true);
        self.call.is_some() && self.response.status != 0
    }

    /// Whether the request's policies, which are now `rule`, have changed since a service was asked.
    #[inline]
    pub(super) fn is_verdict_outdated(&mut self, rule: Option<&RuleAuth>) -> bool {
        self.call.as_mut().is_some_and(|call| {
            std::mem::take(&mut call.may_be_outdated)
                && !rule.is_some_and(|rule| rule.has_same_policies(&call.plan.auth))
        })
    }

    /// Records the exchange that carries the call to the service.
    pub(crate) fn subrequest_opened(&mut self, subrequest: ExchangeId) {
        self.call.iter_mut().for_each(|call| call.subrequest = Some(subrequest));
    }

    /// The exchange of the call to a forward authentication service, while it is open.
    pub(crate) fn subrequest(&self) -> Option<ExchangeId> {
        self.call.as_ref()?.subrequest
    }

    /// Handles the final head of the authentication service's response.
    pub(crate) fn receive_head(&mut self, status: u16, fields: &Fields, bytes: &[u8]) {
        self.response.status = status;
        let Some(call) = &self.call else { return };
        let policy = call.plan.auth.policies.get(call.position);
        let Some(forward) = policy.and_then(|it| it.config.forward.as_ref()) else { return };
        if call.is_for_rewrite && self.response.is_success() {
            return;
        }
        for field in fields.iter().filter(|field| !field.hop && !field.folded) {
            let (name, value) = (field.name.of(bytes), field.value.of(bytes));
            let is_named = |own: &String| own.as_bytes().eq_ignore_ascii_case(name);
            if !self.response.is_success() {
                let is_own = matches!(
                    field.known,
                    KnownHeader::ContentLength | KnownHeader::Date | KnownHeader::XRequestId
                );
                if !is_own {
                    self.response.headers.push(name, value);
                }
                continue;
            }
            if forward.passes_cookies && name.eq_ignore_ascii_case(b"set-cookie") {
                self.cookies.push(name, value);
            }
            if forward.response_headers.iter().any(is_named) {
                self.identity.headers.push(name, value);
            }
            if forward.consumer_header.iter().any(is_named) {
                self.identity.authenticate(value);
            }
        }
    }

    /// Handles a chunk of the body of the authentication service's response.
    pub(crate) fn receive_data(&mut self, data: &[u8]) {
        let response = &mut self.response;
        if !response.is_success() {
            response.is_too_large |= response.body.len() + data.len() > MAX_BODY_BYTES;
            response.body.extend_from_slice(if response.is_too_large { &[] } else { data });
        }
    }

    /// Records the end of the subrequest. `error` is the reason for an incomplete response. Returns
    /// the cause if the service has failed; a subrequest that a new configuration has ended has none.
    pub(crate) fn subrequest_ended(&mut self, error: Option<ProxyError>) -> Option<ProxyError> {
        let call = self.call.as_mut()?;
        let outcome = match error {
            None if self.response.is_success() => Outcome::Accepted,
            None if self.response.status != 0 && !self.response.is_too_large => {
                Outcome::Rejected(Rejection::Forward)
            }
            _ => Outcome::Rejected(Rejection::ForwardFailed),
        };
        if !call.is_for_rewrite {
            self.rewrite.record(call.position, outcome);
            match outcome {
                Outcome::Accepted => self.identity.authenticate(b""),
                Outcome::Rejected(Rejection::ForwardFailed) => self.identity.clear(),
                _ => {}
            }
        }
        (call.subrequest, self.progress.outcome) = (None, Some(outcome));
        error.or(self.response.is_too_large.then_some(ProxyError::BodyTooLarge))
    }
}
