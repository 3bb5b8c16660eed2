//! Decides what becomes of a backend's response: it is stored, freshens a stored one, or passes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use base::time::{Nanos, Now};
use http_codec::{Framing, ResponseHead, Version};

use super::body::Body;
use super::conditions::{Confirmation, confirmation, content_range};
use super::freshness::{Arrival, Credentials, Freshness, is_conditional_status};
use super::headers::{Headers, ParsedHeaders};
use super::object::{Content, NewHead, Object};
use super::reader::Entry;
use super::shard::{Grant, Message, ShardCache};
use super::state::{Fetch, Role, State};
use super::views::is_personal_header;
use crate::filter::FilterState;

/// Seconds for which requests for a cache key skip request collapsing after an uncacheable
/// response.
const UNCACHEABLE_SECONDS: u64 = 120;
const ERROR_SECONDS: u64 = 4;

/// How the cache handles a backend's response.
pub(super) enum Disposal {
    /// The response goes to the client as on a route without a cache.
    Forward,
    /// The client gets the cached response in [`State::entry`]. The `Role` says whether the rest of
    /// the backend's response is stored or discarded.
    Serve(Role),
}

/// Why a response is not stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NotStored {
    Uncacheable,
    NoRoom,
    /// The backend's response shows that the cached response is outdated, but cannot itself be
    /// cached in its place.
    Outdated,
    /// The response says nothing about the key's stored one. It may be a part of a body, a
    /// response to a HEAD without validators, or come from another backend than the key names.
    Inconclusive,
}

/// A backend's response prepared for the cache: its head, its freshness and the storage for its
/// body.
struct NewResponse {
    head: NewHead,
    /// The response's freshness, or the reason for which it is sent only to the requesting client.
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
pub(super) struct Response<'a> {
    pub(super) head: &'a ResponseHead,
    pub(super) headers: ParsedHeaders<'a>,
    pub(super) date: &'a [u8],
    /// Whether `Via` gets an entry for the proxy.
    pub(super) adds_via: bool,
    /// Whether an ErrorPages or ErrorRoutes filter replaces the response.
    pub(super) is_replaced: bool,
    /// Whether the response routes its request again, by `X-Accel-Redirect`.
    pub(super) is_redirect: bool,
    /// Whether a retry has left the backend that the key names.
    pub(super) is_from_other_backend: bool,
    /// Whether the response's connection has carried NTLM or Negotiate.
    pub(super) is_private: bool,
}

impl ShardCache {
    /// Decides how to handle the response to a cache fetch. `extra` receives the headers that only
    /// the requesting client may get. The grant is for the requests that wait for the fetch.
    pub(super) fn conclude(
        &mut self,
        filters: &mut FilterState,
        fetch: &Fetch,
        response: Response<'_>,
        (extra, now): (&mut Vec<u8>, Now),
    ) -> (Disposal, Grant) {
        let (state, status) = (&mut filters.cache, response.head.status);
        if let Some(disposal) = state.fall_back(status, now.mono) {
            return (disposal, self.fail_fetch(state, fetch, now.mono));
        }
        let listed = &fetch.rule.config.default_ttl_statuses;
        // 206 and 304 refer to the response that is stored, which had a listed status.
        let has_default =
            listed.is_empty() || listed.contains(&status) || matches!(status, 206 | 304);
        let default_ttl_ms = fetch.rule.config.default_ttl_ms.filter(|_| has_default);
        let arrival = Arrival {
            credentials: state.request.credentials,
            default_ttl_ms,
            shares_s_maxage: fetch.rule.config.shares_s_maxage,
            requested: fetch.started,
            now,
        };
        let new = match response.is_redirect {
            true => Err(NotStored::Uncacheable),
            false => self
                .prepare(state, fetch, response, arrival)
                .or_else(|reason| self.prepare_unstored_range(state, fetch, response, reason)),
        };
        let NewResponse { head, freshness, content, role } = match new {
            Ok(new) => new,
            Err(reason) => {
                let grant = self.pass_unstored(state, fetch, (status, reason), now.mono);
                return (Disposal::Forward, grant);
            }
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
        let grant = if let Err(reason) = freshness {
            object.state.remove();
            self.pass_unstored(state, fetch, (head.status, reason), now.mono)
        } else {
            state.status.is_stored = true;
            self.tables().mark_cacheable(state.uncacheable_key, now.mono);
            self.note_storable(state, &object.freshness, head.headers());
            let old = state.entry.as_ref().map(|entry| &entry.object);
            old.iter().for_each(|old| old.state.has_successor.store(true, Relaxed));
            let validated = old.filter(|old| Arc::ptr_eq(&old.content, &object.content)).cloned();
            let grant = if validated.is_some() { Grant::Validated } else { Grant::Response };
            self.tables().stripe(object.url_hash).begin_store();
            self.tell_home(object.url_hash, Message::Store { object: object.clone(), validated });
            grant(object.clone())
        };
        state.entry = Some(Entry::new(object));
        (Disposal::Serve(role), grant)
    }

    /// Builds a new cache entry from a backend's response, or refreshes the existing entry with a
    /// 304 or the response to a HEAD.
    fn prepare(
        &mut self,
        state: &State,
        fetch: &Fetch,
        response: Response<'_>,
        arrival: Arrival,
    ) -> Result<NewResponse, NotStored> {
        let Response { head, headers, is_replaced, is_from_other_backend, .. } = response;
        let new_head = || NewHead::new(response);
        let mut uncacheable = fetch.rule.config.uncacheable_headers.iter();
        let is_excluded =
            response.is_private || uncacheable.any(|name| headers.has(name.as_bytes()));
        let is_about_stored = head.status == 304 || fetch.is_head;
        if let Some(Entry { object, .. }) = state.entry.as_deref().filter(|_| is_about_stored) {
            let merged = new_head().applied_to(object);
            let freshness = match confirmation(head, headers, object) {
                Confirmation::Same if object.is_live() => {
                    Freshness::of(merged.status, merged.headers(), arrival)
                        .filter(|_| !is_excluded)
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
        let is_range =
            fetch.is_unconditional && fetch.keeps_range && matches!(head.status, 206 | 416);
        if is_range {
            self.check_range(state, (head, headers), max_bytes, arrival)?;
        }
        let len = match head.body {
            _ if is_from_other_backend => return Err(NotStored::Inconclusive),
            _ if is_replaced || is_excluded || head.status == 101 => {
                return Err(NotStored::Uncacheable);
            }
            // The end of an HTTP/1 connection does not show that the body is complete.
            Framing::UntilClose if head.version != Version::Http2 => {
                return Err(NotStored::Uncacheable);
            }
            Framing::UntilClose | Framing::Chunked => None,
            Framing::Length(len) if len > max_bytes => return Err(NotStored::Uncacheable),
            Framing::Length(len) => Some(len),
            Framing::None => Some(0),
        };
        let status = if is_range { 200 } else { head.status };
        let freshness = Ok(Freshness::of(status, headers, arrival).ok_or(NotStored::Uncacheable)?);
        let Some((body, writer)) = Body::begin(&self.shared.memory, len, max_bytes) else {
            self.make_room();
            self.handle_own_messages();
            return Err(NotStored::NoRoom);
        };
        Ok(NewResponse {
            head: if is_range { new_head().into_whole() } else { new_head() },
            freshness,
            content: Content::new(body),
            role: Role::Fill(writer),
        })
    }

    /// Lets a client read its range from a whole body that the cache has asked for, and does not
    /// store for `reason`. Fails for any other response.
    fn prepare_unstored_range(
        &self,
        state: &State,
        fetch: &Fetch,
        response: Response<'_>,
        reason: NotStored,
    ) -> Result<NewResponse, NotStored> {
        let head = response.head;
        let lacks_range = !fetch.keeps_range
            && !fetch.is_background
            && !fetch.is_head
            && state.request.headers().has(b"range");
        let (true, 200, Framing::Length(len)) = (lacks_range, head.status, head.body) else {
            return Err(reason);
        };
        let (body, writer) = Body::unstored(&self.shared.memory, len);
        Ok(NewResponse {
            head: NewHead::new(response),
            freshness: Err(reason),
            content: Content::new(body),
            role: Role::Fill(writer),
        })
    }

    /// Fails unless the response to a range request has the whole body. If a part shows that the
    /// whole could be stored, the next request for a range fetches all of it.
    fn check_range(
        &self,
        state: &State,
        (head, headers): (&ResponseHead, ParsedHeaders<'_>),
        max_bytes: u64,
        arrival: Arrival,
    ) -> Result<(), NotStored> {
        let range = content_range(headers).filter(|_| head.status == 206);
        let [first, last, complete] = range.ok_or(NotStored::Inconclusive)?;
        if first == 0
            && last.checked_add(1) == Some(complete)
            && head.body == Framing::Length(complete)
        {
            return Ok(());
        }
        let freshness = Freshness::of(200, headers, arrival).filter(|_| complete <= max_bytes);
        self.note_storable(state, &freshness.ok_or(NotStored::Uncacheable)?, headers);
        Err(NotStored::Outdated)
    }

    /// Remembers with which requests the response for a key can be shared.
    fn note_storable<'a>(&self, state: &State, freshness: &Freshness, headers: impl Headers<'a>) {
        let is_personal = headers.members(b"vary").any(is_personal_header);
        let admitted = if is_personal { Credentials::default() } else { freshness.admitted() };
        self.tables().mark_shared(self.tables().hash(&state.request.key), admitted);
    }

    /// Handles a backend's response for the cache that turned out not to be storable. Returns the
    /// grant for the requests that wait for it.
    fn pass_unstored(
        &mut self,
        state: &State,
        fetch: &Fetch,
        (status, reason): (u16, NotStored),
        now: Nanos,
    ) -> Grant {
        if status >= 500 {
            return self.fail_fetch(state, fetch, now);
        }
        let has_fresh = state.entry.as_ref().is_some_and(|it| it.object.freshness.is_fresh(now));
        if !has_fresh
            && reason.seconds() > 0
            && (fetch.is_unconditional || !is_conditional_status(status))
        {
            self.mark_unstorable(state, reason, now);
        }
        // A user's own response or error says nothing about the one that others share.
        if let Some(old) = state.entry.as_ref().filter(|_| state.request.credentials.is_anonymous())
            && matches!(status, ..400 | 404 | 410)
            && reason != NotStored::Inconclusive
        {
            old.object.state.remove();
            self.report_change(state.request.url_hash);
        }
        Grant::Unshared
    }

    fn fail_fetch(&self, state: &State, fetch: &Fetch, now: Nanos) -> Grant {
        // One failure does not stop collapsing, since the backend may just be recovering.
        if state.entry.is_none() && !fetch.is_claimed {
            self.tables().mark_uncacheable(state.uncacheable_key, ERROR_SECONDS, now);
        }
        Grant::Failed(None)
    }

    /// Stops request collapsing for a key whose response was not stored.
    fn mark_unstorable(&self, state: &State, reason: NotStored, now: Nanos) {
        let tables = self.tables();
        tables.mark_uncacheable(state.uncacheable_key, reason.seconds(), now);
        tables.mark_unshared(tables.hash(&state.request.key), state.request.credentials);
    }

    /// Stops caching a response whose body has outgrown the size limit: marks its key as
    /// uncacheable, and notifies the shard that owns its URL.
    pub(super) fn report_oversized(&mut self, state: &State, reason: NotStored, now: Nanos) {
        self.mark_unstorable(state, reason, now);
        self.report_change(state.request.url_hash);
    }

    /// Ends a request's background refresh or body write. Called when the request ends or begins
    /// again.
    #[inline]
    pub(crate) fn end_request(&mut self, state: &mut State, now: Nanos) {
        match std::mem::take(&mut state.role) {
            Role::Fetch(fetch) => state.end_refresh(&fetch, now),
            Role::Fill(writer) => {
                self.transfers.written.push(writer.progress.clone());
                drop(writer);
                self.report_change(state.request.url_hash);
            }
            _ => {}
        }
    }
}
