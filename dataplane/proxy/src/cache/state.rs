//! The cache's state for one request.

use std::rc::Rc;
use std::sync::Arc;

use base::time::Nanos;
use http_codec::{Fields, KnownHeader};

use super::body::Writer;
use super::claim::Claim;
use super::headers::Headers;
use super::key::CacheRule;
use super::reader::Entry;
use super::request::CacheRequest;
use super::shard::Grant;
use super::shared::Stamp;
use super::status::CacheStatus;
use crate::exchange::Exchange;
use crate::filter::push_line;

/// The conditional request headers that the cache evaluates itself.
pub(super) const VALIDATORS: [KnownHeader; 2] =
    [KnownHeader::IfNoneMatch, KnownHeader::IfModifiedSince];
pub(super) const RANGE_HEADERS: [KnownHeader; 2] = [KnownHeader::Range, KnownHeader::IfRange];

/// The progress of one request through the cache. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(super) request: CacheRequest,
    pub(super) status: CacheStatus,
    pub(super) role: Role,
    /// The stored response that the request gets, validates, or falls back on.
    pub(super) entry: Option<Rc<Entry>>,
    /// How the request continues after a cache miss, as decided by the shard that owns its URL.
    /// Cleared once the request has acted on it.
    pub(super) grant: Option<Grant>,
    /// Number of times that the request has waited for the shard that owns its URL's cache entries.
    pub(super) waits: u8,
    /// Whether this request has waited for another request's backend fetch (request collapsing),
    /// and that fetch failed.
    pub(super) has_seen_failure: bool,
    /// When the request first missed the cache because it demands revalidation (`no-cache` or
    /// `max-age=0`). It may only share the responses of backend fetches that began after that.
    pub(super) reloading_since: Option<Nanos>,
    /// The hash under which the request's cache key is marked if the response turns out to be
    /// uncacheable, so that later requests skip request collapsing.
    pub(super) uncacheable_key: u64,
}

/// What the cache does with the backend's response to a request.
#[derive(Debug, Default)]
pub(super) enum Role {
    /// The request has not been forwarded, or its rule has no cache.
    #[default]
    None,
    /// The response is passed through, with only `Cache-Status` added.
    Pass,
    /// The response is stored if possible.
    Fetch(Fetch),
    /// The exchange has no client, and writes a body into the cache.
    Fill(Writer),
    /// The exchange has no client, and discards the rest of its response.
    Discard,
}

/// A request whose response may be stored.
#[derive(Debug)]
pub(super) struct Fetch {
    pub(super) rule: Arc<CacheRule>,
    pub(super) stamp: Stamp,
    pub(super) started: Nanos,
    /// Whether the request holds a [`super::Claim`], so that others may wait for its response.
    pub(super) is_claimed: bool,
    /// Whether the client's preconditions were removed from the backend request, and replaced by
    /// the cached response's validators, if any.
    pub(super) is_unconditional: bool,
    /// Whether the backend gets the client's `Range`. The cache removes it only if it expects to
    /// store the whole response, since a request is never sent twice.
    pub(super) keeps_range: bool,
    /// Whether the client gets the stale response at once (`stale-while-revalidate`).
    pub(super) is_background: bool,
    /// Whether the request's method is HEAD. Its response cannot be cached, and can only refresh or
    /// invalidate the cached one.
    pub(super) is_head: bool,
}

impl State {
    /// Resets this state for another request, keeping its buffers.
    pub(crate) fn reset(&mut self) {
        let Self {
            request,
            status,
            role,
            entry,
            grant,
            waits,
            has_seen_failure,
            reloading_since,
            uncacheable_key,
        } = self;
        request.clear();
        (*status, *role, *entry, *grant) = Default::default();
        (*waits, *has_seen_failure, *reloading_since, *uncacheable_key) = Default::default();
    }

    /// Replaces the client's preconditions and range by the validators of the stored response
    /// (RFC 9111 section 4.3.1). `extra` receives the new header lines.
    #[inline]
    pub(crate) fn edit_request(&self, fields: &mut Fields, extra: &mut Vec<u8>) {
        let Role::Fetch(Fetch { is_unconditional: true, keeps_range, .. }) = self.role else {
            return;
        };
        VALIDATORS.into_iter().for_each(|header| fields.omit_known(header));
        if !keeps_range {
            RANGE_HEADERS.into_iter().for_each(|header| fields.omit_known(header));
        }
        let Some(entry) = self.entry.as_ref().filter(|entry| entry.object.status == 200) else {
            return;
        };
        for (validator, condition) in
            [("etag", "If-None-Match"), ("last-modified", "If-Modified-Since")]
        {
            if let Some(value) = entry.object.headers().first(validator.as_bytes()) {
                push_line(extra, condition, value);
            }
        }
    }
}

impl Exchange {
    /// Whether the request refreshes a stale response that its client may get at once.
    pub(crate) fn is_background_refresh(&self) -> bool {
        let role = self.routing.filters.as_ref().map(|filters| &filters.state.cache.role);
        matches!(role, Some(Role::Fetch(Fetch { is_background: true, .. })))
    }

    /// Whether other requests may wait for the response to this one.
    #[inline]
    pub(crate) fn is_claimed_fetch(&self) -> bool {
        let role = self.routing.filters.as_ref().map(|filters| &filters.state.cache.role);
        matches!(role, Some(Role::Fetch(Fetch { is_claimed: true, .. })))
    }

    /// Takes the decision of the shard that owns the request's URL, and the claim that it includes.
    pub(crate) fn receive_grant(&mut self, grant: Grant, claim: Option<Claim>) {
        self.holdings.set_claim(claim);
        if let Some(state) = self.cache_state() {
            state.grant = Some(grant);
        }
    }

    #[inline]
    pub(super) fn cache_state(&mut self) -> Option<&mut State> {
        self.routing.filters.as_mut().map(|filters| &mut filters.state.cache)
    }
}
