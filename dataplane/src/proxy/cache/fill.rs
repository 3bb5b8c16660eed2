//! Handles a backend's response for the cache: stores it, freshens a stored one with it, or lets it
//! pass.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use shards::time::{Nanos, Now};

use super::body::Body;
use super::conditions::{Confirmation, confirmation};
use super::freshness::{Arrival, Freshness, is_conditional_status};
use super::headers::ParsedHeaders;
use super::object::{Content, NewHead, Object};
use super::reader::Entry;
use super::shard::{Grant, Message, ShardCache};
use super::state::{Fetch, Role, State};
use crate::http::{Framing, ResponseHead, Version};
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::{Downstream, ExchangeId, FOREVER, Wait};
use crate::proxy::filter::FilterState;

/// Seconds for which requests for a cache key skip request collapsing after an uncacheable
/// response.
const UNCACHEABLE_SECONDS: u64 = 120;
const ERROR_SECONDS: u64 = 4;
/// Minimum time between two background refreshes of one stale response.
const REFRESH_INTERVAL: Nanos = Nanos::SECOND;

/// How the cache handles a backend's response.
enum Disposal {
    /// The response goes to the client as on a route without a cache.
    Forward,
    /// The client gets the cached response in [`State::entry`]. The `Role` says whether the rest of
    /// the backend's response is stored or discarded.
    Serve(Role),
    /// The request must be resent as the client sent it, because the cache had removed its `Range`
    /// header and the response turned out to be uncacheable.
    Repeat,
}

/// Why a response is not stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NotStored {
    Uncacheable,
    NoRoom,
    /// The backend's response shows that the cached response is outdated, but cannot itself be
    /// cached in its place.
    Outdated,
    /// The response to a HEAD neither confirms nor contradicts the stored one.
    Inconclusive,
}

/// A backend's response prepared for the cache: its head, its freshness and the storage for its
/// body.
struct NewResponse {
    head: NewHead,
    /// The response's freshness, or an error if a 304 has made the revalidated response
    /// uncacheable. It is then sent only to the requesting client.
    freshness: Result<Freshness, NotStored>,
    content: Arc<Content>,
    /// How the cache handles the backend's response body.
    role: Role,
}

impl NotStored {
    /// Seconds for which requests for the same cache key skip request collapsing after a response
    /// was not stored for this reason.
    fn seconds(self) -> u64 {
        match self {
            Self::Uncacheable => UNCACHEABLE_SECONDS,
            Self::NoRoom => ERROR_SECONDS,
            Self::Outdated | Self::Inconclusive => 0,
        }
    }
}

/// A backend's final response head.
#[derive(Clone, Copy)]
struct Response<'a> {
    head: &'a ResponseHead,
    headers: ParsedHeaders<'a>,
    date: &'a [u8],
    /// Whether an ErrorPages filter replaces the response.
    is_replaced: bool,
}

impl HttpProxy {
    /// Passes a backend's final response head to the cache. Returns `false` if the cache has taken
    /// over the response, so that the exchange no longer has a client.
    pub(in crate::proxy) fn cache_response(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &ResponseHead,
    ) -> bool {
        let Some(exchange) = self.exchanges.get(id) else { return true };
        let Some(filtering) = exchange.routing.filters.as_mut().filter(|it| it.plan.has_cache)
        else {
            return true;
        };
        let (headers, now) = (ParsedHeaders(&self.scratch.fields, bytes), self.now);
        let is_replaced = filtering.plan.replaces_status(filtering.backend, head.status);
        let response =
            Response { head, headers, date: self.date.at(now.unix_seconds()), is_replaced };
        let (state, extra) = (&mut filtering.state, &mut exchange.response.extra_headers);
        let disposal = match std::mem::take(&mut state.cache.role) {
            Role::None => return true,
            Role::Fetch(fetch) => self.cache.conclude(state, &fetch, response, (&mut *extra, now)),
            _ => state.cache.fall_back(head.status, now.mono).unwrap_or(Disposal::Forward),
        };
        let role = match disposal {
            Disposal::Forward if exchange.downstream != Downstream::CacheFill => {
                state.cache.entry = None;
                if !state.response.removes(b"cache-status") {
                    state.cache.status.write(extra, None);
                }
                self.io.buffers.put(&mut exchange.routing.held_head);
                return true;
            }
            Disposal::Forward => Role::Discard,
            Disposal::Serve(role) => role,
            Disposal::Repeat => {
                self.repeat_request(id);
                return false;
            }
        };
        if let Some(client) = self.split(id, role) {
            self.serve_cached(client);
        }
        false
    }

    /// Resends the client's original request, including its `Range` header.
    fn repeat_request(&mut self, id: ExchangeId) {
        let Some(client) = self.split(id, Role::Discard) else { return };
        let Some(exchange) = self.exchanges.get(client) else { return };
        exchange.routing.wait = Some(Wait::Cache);
        exchange
            .cache_state()
            .into_iter()
            .for_each(|state| (state.role, state.entry) = (Role::Pass, None));
        self.cache.resumed.push_back((client, Grant::Retry));
    }

    /// Handles a request that fails before the backend's response for the cache has arrived.
    /// Returns `true` if no error response is needed, because the client got a stale cached
    /// response or there is no client.
    pub(in crate::proxy) fn cache_error(&mut self, id: ExchangeId, error: ProxyError) -> bool {
        let (Some(exchange), now) = (self.exchanges.get(id), self.now.mono) else { return false };
        let is_fill = exchange.downstream == Downstream::CacheFill;
        let mut has_response = false;
        if let Some(state) = exchange.cache_state().filter(|_| error.status() >= 500) {
            if let Role::Fetch(fetch) = std::mem::take(&mut state.role) {
                self.cache.end_fetch(state, &fetch, Grant::Failed(Some(error)), now);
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
    /// Replaces a server error by the stored response, if `stale-if-error` allows that.
    fn fall_back(&mut self, status: u16, now: Nanos) -> Option<Disposal> {
        (matches!(status, 500 | 502..=504) && self.may_replace_error(now)).then(|| {
            (self.status.forward_status, self.status.replaces_error) = (Some(status), true);
            Disposal::Serve(Role::Discard)
        })
    }
}

impl ShardCache {
    /// Decides how to handle the response to a cache fetch. `extra` receives the headers that only
    /// the requesting client may get.
    fn conclude(
        &mut self,
        filters: &mut FilterState,
        fetch: &Fetch,
        response: Response<'_>,
        (extra, now): (&mut Vec<u8>, Now),
    ) -> Disposal {
        let (state, status) = (&mut filters.cache, response.head.status);
        if let Some(disposal) = state.fall_back(status, now.mono) {
            self.fail_fetch(state, fetch, now.mono);
            return disposal;
        }
        let default_ttl_ms = fetch.rule.config.default_ttl_ms;
        let arrival = Arrival {
            credentials: state.request.credentials,
            default_ttl_ms,
            requested: fetch.started,
            now,
        };
        let NewResponse { head, freshness, content, role } =
            match self.prepare(state, fetch, response, arrival) {
                Ok(new) => new,
                Err(reason) => return self.pass_unstored(state, fetch, (status, reason), now.mono),
            };
        let unstored = Freshness::unstored(now.mono);
        let object = Object::new(
            self,
            (&state.request, fetch),
            &head,
            freshness.unwrap_or(unstored),
            content,
        );
        head.headers()
            .copy_if(extra, |name| head.is_personal(name) && !filters.response.removes(name));
        state.status.forward_status = Some(status).filter(|status| *status != head.status);
        if let Err(reason) = freshness {
            object.state.remove();
            self.pass_unstored(state, fetch, (head.status, reason), now.mono);
        } else {
            state.status.is_stored = true;
            self.tables().mark_cacheable(state.uncacheable_key, now.mono);
            let old = state.entry.as_ref().map(|entry| &entry.object);
            old.iter().for_each(|old| old.state.has_successor.store(true, Relaxed));
            let validated = old.filter(|old| Arc::ptr_eq(&old.content, &object.content)).cloned();
            let grant = if validated.is_some() { Grant::Validated } else { Grant::Response };
            self.tell_home(object.url_hash, Message::Store { object: object.clone(), validated });
            self.end_fetch(state, fetch, grant(object.clone()), now.mono);
        }
        state.entry = Some(Entry::new(object));
        Disposal::Serve(role)
    }

    /// Builds a new cache entry from a backend's response, or refreshes the existing entry with a
    /// 304 or the response to a HEAD.
    fn prepare(
        &mut self,
        state: &State,
        fetch: &Fetch,
        Response { head, headers, date, is_replaced }: Response<'_>,
        arrival: Arrival,
    ) -> Result<NewResponse, NotStored> {
        let new_head = || NewHead::new(headers.1, head, headers.0, date);
        let is_about_stored = head.status == 304 || fetch.is_head;
        if let Some(Entry { object, .. }) = state.entry.as_deref().filter(|_| is_about_stored) {
            let merged = new_head().applied_to(object);
            let freshness = match confirmation(head, headers, object) {
                Confirmation::Same if object.is_live() => {
                    Freshness::of(merged.status, merged.headers(), arrival)
                        .ok_or(NotStored::Uncacheable)
                }
                Confirmation::Same | Confirmation::Changed => Err(NotStored::Outdated),
                Confirmation::Unknown => Err(NotStored::Inconclusive),
            };
            if head.status != 304 {
                freshness?;
            }
            return Ok(NewResponse {
                head: merged,
                freshness,
                content: object.content.clone(),
                role: Role::Discard,
            });
        }
        let max_bytes =
            fetch.rule.config.max_object_bytes.min(self.shared.memory.max_url_bytes() as u64);
        let len = match head.body {
            _ if is_replaced || head.status == 101 => return Err(NotStored::Uncacheable),
            // The end of an HTTP/1 connection does not show that the body is complete.
            Framing::UntilClose if head.version != Version::Http2 => {
                return Err(NotStored::Uncacheable);
            }
            Framing::UntilClose | Framing::Chunked => None,
            Framing::Length(len) if len > max_bytes => return Err(NotStored::Uncacheable),
            Framing::Length(len) => Some(len),
            Framing::None => Some(0),
        };
        let freshness =
            Ok(Freshness::of(head.status, headers, arrival).ok_or(NotStored::Uncacheable)?);
        let Some((body, writer)) = Body::begin(&self.shared.memory, len, max_bytes) else {
            self.make_room();
            self.handle_own_messages();
            return Err(NotStored::NoRoom);
        };
        Ok(NewResponse {
            head: new_head(),
            freshness,
            content: Content::new(body),
            role: Role::Fill(writer),
        })
    }

    /// Ends a backend fetch for the cache whose response turned out not to be storable.
    fn pass_unstored(
        &mut self,
        state: &State,
        fetch: &Fetch,
        (status, reason): (u16, NotStored),
        now: Nanos,
    ) -> Disposal {
        if status >= 500 {
            self.fail_fetch(state, fetch, now);
            return Disposal::Forward;
        }
        let has_fresh = state.entry.as_ref().is_some_and(|it| it.object.freshness.is_fresh(now));
        if !has_fresh
            && reason.seconds() > 0
            && (fetch.is_unconditional || !is_conditional_status(status))
        {
            self.tables().mark_uncacheable(state.uncacheable_key, reason.seconds(), now);
        }
        // A user's own response or error says nothing about the one that others share.
        if let Some(old) = state.entry.as_ref().filter(|_| state.request.credentials.is_anonymous())
            && matches!(status, ..400 | 404 | 410)
            && reason != NotStored::Inconclusive
        {
            old.object.state.remove();
            self.report_change(state.request.url_hash);
        }
        self.end_fetch(state, fetch, Grant::Unshared, now);
        let lacks_range = fetch.lacks_range(&state.request) && status == 200;
        if lacks_range { Disposal::Repeat } else { Disposal::Forward }
    }

    fn fail_fetch(&mut self, state: &State, fetch: &Fetch, now: Nanos) {
        // One failure does not stop collapsing, since the backend may just be recovering.
        if state.entry.is_none() && fetch.claim.is_none() {
            self.tables().mark_uncacheable(state.uncacheable_key, ERROR_SECONDS, now);
        }
        self.end_fetch(state, fetch, Grant::Failed(None), now);
    }

    /// Stops caching a response whose body has outgrown the size limit: marks its key as
    /// uncacheable, and notifies the shard that owns its URL.
    pub(super) fn report_oversized(&mut self, state: &State, reason: NotStored, now: Nanos) {
        self.tables().mark_uncacheable(state.uncacheable_key, reason.seconds(), now);
        self.report_change(state.request.url_hash);
    }

    /// Ends a backend fetch for the cache, and resumes the requests that were waiting for it
    /// (request collapsing). `grant` tells them how to continue.
    fn end_fetch(&mut self, state: &State, fetch: &Fetch, grant: Grant, now: Nanos) {
        if let Some(stale) = state.entry.as_ref().filter(|_| fetch.is_background) {
            stale.object.state.allow_refresh(now.after(REFRESH_INTERVAL));
        }
        if let Some(claim) = fetch.claim {
            self.tell_home(state.request.url_hash, Message::Release(claim, grant));
        }
    }

    /// Ends a request's cache fetch or body write, and resumes the requests that wait for it.
    /// Called when the request ends or is routed again.
    #[inline]
    pub(in crate::proxy) fn end_request(&mut self, state: &mut State, now: Nanos) {
        if let Some(grant) = state.grant.take() {
            self.decline(&grant);
        }
        match std::mem::take(&mut state.role) {
            Role::Fetch(fetch) => self.end_fetch(state, &fetch, Grant::Retry, now),
            Role::Fill(writer) => {
                self.transfers.written.push(writer.progress.clone());
                drop(writer);
                self.report_change(state.request.url_hash);
            }
            _ => {}
        }
    }

    /// Called when a request was chosen to fetch a missing response on behalf of others, but cannot
    /// do so. Passes that task on to the requests that wait for the same response.
    pub(super) fn decline(&mut self, grant: &Grant) {
        if let Grant::Fetch { url_hash, claim } = *grant {
            self.tell_home(url_hash, Message::Release(claim, Grant::Retry));
        }
    }
}
