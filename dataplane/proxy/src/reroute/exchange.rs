//! How a step changes an exchange, and what other phases read of its earlier rules.

use http_codec::{Fields, HeadLimits, HeadScan, Method, ParseError};

use super::{Payload, Trail};
use crate::cache::Lines;
use crate::error::ProxyError;
use crate::exchange::{Attempt, Downstream, EarlyBody, Exchange};
use crate::h1;
use crate::phases::Stop;
use crate::policy::limit_headers;

impl Exchange {
    /// The request's way so far, if it has left its first rule.
    #[inline]
    pub(crate) fn trail(&self) -> Option<&Trail> {
        self.routing.reroute.as_ref().map(|state| &state.trail).filter(|it| it.is_rerouted())
    }

    /// The body limit that a named rule takes over from the request's first rule.
    #[inline]
    pub(crate) fn inherited_body_limit(&self) -> Option<u64> {
        let state = self.routing.reroute.as_ref().filter(|it| it.trail.is_at_named_rule())?;
        Some(state.max_body_bytes)
    }

    /// The header lines of the latest backend response that has routed the request again.
    #[inline]
    pub(crate) fn previous_response(&self) -> Option<Lines<'_>> {
        let state = self.routing.reroute.as_ref().filter(|state| state.has_backend_response)?;
        Some(Lines(&state.previous_response))
    }

    /// The status of the backend's response, even if an error route has replaced it.
    #[inline]
    pub(crate) fn backend_status(&self) -> u16 {
        self.routing
            .reroute
            .as_ref()
            .and_then(|it| it.backend_status)
            .unwrap_or(self.response.status)
    }

    /// Records whether the policies of the current rule have admitted the request as it is now.
    #[inline]
    pub(crate) fn set_policies_passed(&mut self, has_passed: bool) {
        self.routing.reroute.iter_mut().for_each(|state| state.has_passed_policies = has_passed);
    }

    /// Keeps the result of the request's phases during a wait.
    pub(crate) fn postpone(&mut self, stop: Stop, generation: u64) {
        self.routing
            .reroute
            .iter_mut()
            .for_each(|state| state.postponed = Some((stop, generation)));
    }

    /// The result that [`Self::postpone`] has kept, unless the configuration has changed since.
    #[inline]
    pub(crate) fn take_postponed(&mut self, generation: u64) -> Option<Stop> {
        let (stop, own) = self.routing.reroute.as_mut()?.postponed.take()?;
        (own == generation).then_some(stop)
    }

    /// Whether a rule before the current one has authenticated the caller.
    pub(crate) fn was_authenticated(&self) -> bool {
        self.routing.reroute.as_ref().is_some_and(|state| state.was_authenticated)
    }

    /// Takes the planned step, and leaves the new head in `held_head`.
    pub(super) fn write_next_head(
        &mut self,
        limits: &HeadLimits,
        fields: &mut Fields,
    ) -> Result<Payload, ProxyError> {
        let routing = &mut self.routing;
        let (state, filters) = (routing.reroute.as_deref_mut().zip(routing.filters.as_ref()))
            .ok_or(ProxyError::NoRerouteTarget)?;
        // The target must not take the request for one with a shorter body.
        if state.trail.resends_for_backend() && !state.body.is_available(&self.request, true) {
            return Err(ProxyError::BodyNotKept);
        }
        // The limit for heads may have been lowered meanwhile.
        let head = http_codec::request(&state.head, &mut HeadScan::default(), limits, fields);
        let head = head.ok().flatten().ok_or(ProxyError::Malformed(ParseError::HeadTooLarge))?;
        let out = &mut routing.held_head;
        if let Err(error) = state.trail.take_step((&state.head, &head, fields), &filters.plan, out)
        {
            if state.trail.denial() == Some(error) && state.trail.status() == Some(error.status()) {
                // The client gets its denial after all, with headers such as `WWW-Authenticate`.
                self.response.extra_headers.append(&mut state.headers);
            }
            return Err(error);
        }
        let path = out.split(|byte| b" ?".contains(byte)).nth(1).unwrap_or_default();
        state.log.add_step(state.trail.next_rule(), path);
        Ok(state.trail.next_payload())
    }

    /// Keeps what the log line and the final response need of the old rule, and resets the rest.
    pub(super) fn leave_rule(&mut self) {
        let Some(mut state) = self.routing.reroute.take() else { return };
        self.forbid_identity_trailers();
        state.was_authenticated |= self.identity().is_authenticated();
        state.inherit_cookies(self.auth_cookies());
        if let Some(filters) = &mut self.routing.filters {
            state.body.keep_reservation(&mut filters.state.buffered);
        }
        if let Some(fields) =
            self.routing.auth.as_ref().map(|it| it.log_fields()).filter(|it| !it.is_empty())
        {
            fields.clone_into(&mut state.log.auth_fields);
        }
        state.log.attempts = state.log.attempts.saturating_add(self.attempt.count);
        state.log.endpoint = self.attempt.target.or(state.log.endpoint);
        (state.backend_status, state.postponed) = (None, None);
        self.holdings.limits.leave_rule(self.attempt.count > 0);
        self.holdings.dry_runs.leave_rule(&state.trail);
        self.attempt = Attempt::default();
        limit_headers::retain_fields(&mut self.response.extra_headers);
        self.response.hop_headers.clear();
        self.response.grpc_status = None;
        (self.response.error, self.response.parse_error, self.record.cache) = (None, None, None);
        let routing = &mut self.routing;
        (routing.matched, routing.invalidation, routing.has_borrowed) = (None, None, false);
        routing.reroute = Some(state);
    }

    /// Takes the body from a request, unless it keeps its payload, which a spool then gives again. The unread part of the body stays
    /// unread, so an HTTP/1 connection closes after the response.
    pub(super) fn change_payload(&mut self, payload: Payload, h1: &mut h1::Connections) {
        if payload == Payload::Kept {
            return self.rewind_upload();
        }
        self.routing.reroute.iter_mut().for_each(|state| state.body.discard());
        let (head, request) = (self.request.head, &mut self.request);
        if payload == Payload::Get && head.method != Method::Head {
            (request.head.method, request.head.is_idempotent) = (Method::Get, true);
        }
        // The new head has no `Content-Type`.
        request.head.is_grpc = false;
        (request.head.is_chunked, request.head.expects_continue) = (false, false);
        request.head.buffered_len = None;
        (request.head.wants_upgrade, request.head.is_websocket) = (false, false);
        (request.early_body, request.is_credit_withheld) = (EarlyBody::default(), false);
        if !std::mem::replace(&mut request.is_complete, true)
            && let Downstream::Http1(key) = self.downstream
            && let Some(client) = h1.clients.get(key)
        {
            client.abandon_body();
        }
    }
}
