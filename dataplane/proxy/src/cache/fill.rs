//! Passes the end of a fetch to the cache: a backend's response, or an error.

use base::time::Nanos;
use http_codec::ResponseHead;

use super::headers::ParsedHeaders;
use super::shard::Grant;
use super::state::{Fetch, Role, State};
use super::store::{Disposal, Response};
use crate::HttpProxy;
use crate::error::ProxyError;
use crate::exchange::{Downstream, ExchangeId, FOREVER};

/// Minimum time between two background refreshes of one stale response.
const REFRESH_INTERVAL: Nanos = Nanos::SECOND;

impl HttpProxy {
    /// Passes a backend's final response head to the cache. Returns `false` if the cache has taken
    /// over the response, so that the exchange no longer has a client. `is_redirect` says that
    /// the response has an `X-Accel-Redirect` that counts.
    pub(crate) fn cache_response(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &ResponseHead,
        is_redirect: bool,
    ) -> bool {
        let Some(exchange) = self.exchanges.get(id) else { return true };
        let Some(filtering) = exchange.routing.filters.as_mut().filter(|it| it.plan.has_cache)
        else {
            return true;
        };
        let (headers, now) = (ParsedHeaders(&self.scratch.fields, bytes), self.now);
        let is_replaced = filtering.plan.replaces_status(filtering.backend, head.status);
        let pinned = filtering.plan.session.as_ref().and(filtering.chosen_backend().ok().flatten());
        let target = exchange.attempt.target;
        let is_from_other_backend = pinned.is_some() && pinned != target.map(|it| it.backend);
        let date = self.date.at(now.unix_seconds());
        let is_private = exchange.attempt.reuse.is_authenticated();
        let response = Response {
            head,
            headers,
            date,
            adds_via: !filtering.plan.options.omits_response_via,
            is_replaced,
            is_redirect,
            is_from_other_backend,
            is_private,
        };
        let (state, extra) = (&mut filtering.state, &mut exchange.response.extra_headers);
        let disposal = match std::mem::take(&mut state.cache.role) {
            Role::None => return true,
            Role::Fetch(fetch) => {
                state.cache.end_refresh(&fetch, now.mono);
                let (disposal, grant) =
                    self.cache.conclude(state, &fetch, response, (&mut *extra, now));
                self.cache.release(exchange.holdings.take_claim(), grant);
                disposal
            }
            _ => state.cache.fall_back(head.status, now.mono).unwrap_or(Disposal::Forward),
        };
        let role = match disposal {
            Disposal::Forward if exchange.downstream != Downstream::CacheFill => {
                state.cache.entry = None;
                if !state.response.removes(b"cache-status") {
                    state.cache.status.write(extra, None);
                }
                return true;
            }
            Disposal::Forward => Role::Discard,
            Disposal::Serve(role) => role,
        };
        if let Some(client) = self.split(id, role) {
            self.serve_cached(client);
        }
        false
    }

    /// Handles a request that fails before the backend's response for the cache has arrived.
    /// Returns `true` if no error response is needed, because the client got a stale cached
    /// response or there is no client.
    pub(crate) fn cache_error(&mut self, id: ExchangeId, error: ProxyError) -> bool {
        let (Some(exchange), now) = (self.exchanges.get(id), self.now.mono) else { return false };
        let is_fill = exchange.downstream == Downstream::CacheFill;
        let mut has_response = false;
        let state = exchange.routing.filters.as_mut().map(|it| &mut it.state.cache);
        if let Some(state) = state.filter(|_| error.status() >= 500) {
            if let Role::Fetch(fetch) = std::mem::take(&mut state.role) {
                state.end_refresh(&fetch, now);
                self.cache.release(exchange.holdings.take_claim(), Grant::Failed(Some(error)));
                has_response = fetch.is_background;
            }
            state.status.replaces_error = !has_response && state.may_replace_error(now);
            has_response |= state.status.replaces_error;
        }
        if is_fill {
            self.close_fill(id);
        } else if has_response {
            // The error may be that the route's timeout has expired.
            (exchange.response.error, exchange.deadlines.request) =
                (Some(error), now.after(FOREVER));
            self.serve_cached(id);
        }
        is_fill || has_response
    }
}

impl State {
    /// Allows another background refresh of the stale response, if `fetch` was one.
    pub(super) fn end_refresh(&self, fetch: &Fetch, now: Nanos) {
        if let Some(stale) = self.entry.as_ref().filter(|_| fetch.is_background) {
            stale.object.state.allow_refresh(now.after(REFRESH_INTERVAL));
        }
    }

    /// Replaces a server error by the stored response, if `stale-if-error` allows that.
    pub(super) fn fall_back(&mut self, status: u16, now: Nanos) -> Option<Disposal> {
        (matches!(status, 500 | 502..=504) && self.may_replace_error(now)).then(|| {
            (self.status.forward_status, self.status.replaces_error) = (Some(status), true);
            Disposal::Serve(Role::Discard)
        })
    }
}
