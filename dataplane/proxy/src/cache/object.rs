//! A stored response. All shards share it, and only its [`ObjectState`] changes.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};

use base::time::Nanos;
use http_codec::write::ResponseRewrite;
use http_codec::{Framing, ResponseHead, Version};
use routing::config::extension_filters::Encoding;

use super::body::{Body, Phase};
use super::directives::unreusable_headers;
use super::freshness::Freshness;
use super::headers::{Headers, Lines, ParsedHeaders, is_any};
use super::key::CacheRule;
use super::memory::Reservation;
use super::request::CacheRequest;
use super::shard::ShardCache;
use super::shared::Stamp;
use super::state::Fetch;
use super::store::Response;

/// Estimated memory overhead of indexing one stored response on the shard that owns its URL.
const HOME_OVERHEAD_BYTES: usize = 1_024;
const SHARD_OVERHEAD_BYTES: usize = 256;
const MAX_FREQUENCY: u8 = 3;
/// Response headers that are sent only to the client whose request fetched the response.
const PERSONAL_HEADERS: [&str; 3] = ["authentication-info", "set-cookie", "set-cookie2"];
/// Headers that are not stored: they are regenerated for each client, or dropped (RFC 9111 section
/// 3.1).
const UNSTORED_HEADERS: [&str; 5] =
    ["age", "connection", "content-length", "proxy-authentication-info", "upgrade"];
/// Headers that describe the stored bytes, and which a 304 cannot change (RFC 9111 section 3.2).
const FIXED_HEADERS: [&str; 4] = ["content-encoding", "content-md5", "content-range", "etag"];
/// Headers that the cache itself relies on, and that `no-cache="..."` therefore cannot remove.
const ESSENTIAL_HEADERS: [&str; 3] = ["cache-control", "content-encoding", "vary"];

/// A stored response.
#[derive(Debug)]
pub(crate) struct Object {
    pub(super) key: Box<[u8]>,
    url_len: usize,
    pub(super) url_hash: u64,
    /// The header names in the response's `Vary`.
    pub(super) vary: Box<[u8]>,
    pub(super) variant: Box<[u8]>,
    /// A hash of the cache key and the request's values for the `Vary` headers. A newer response
    /// with the same ID replaces this one.
    pub(super) id: u64,
    pub(super) rule: Arc<CacheRule>,
    pub(super) stamp: Stamp,
    /// When the fetch that delivered or last validated the response began.
    pub(super) requested: Nanos,
    pub(super) status: u16,
    /// The status line and the stored header lines.
    pub(super) head: Box<[u8]>,
    /// The values of `Surrogate-Key` and `Cache-Tag`.
    pub(super) tags: Box<[u8]>,
    pub(super) freshness: Freshness,
    pub(super) content: Arc<Content>,
    pub(super) state: ObjectState,
    reservation: Reservation,
}

/// The body of a cached response with its compressed variants. It is reused when the response is
/// revalidated.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) identity: Body,
    pub(super) encoded: [OnceLock<Body>; Encoding::ALL.len()],
}

/// The mutable state of an [`Object`].
#[derive(Debug, Default)]
pub(super) struct ObjectState {
    /// The response's recent hit count, for S3-FIFO eviction. It saturates, so that hits on a hot
    /// response stop writing to shared memory.
    pub(super) frequency: AtomicU8,
    is_removed: AtomicBool,
    /// Whether a newer response that replaces this one has been sent to the shard that owns the
    /// URL.
    pub(super) has_successor: AtomicBool,
    /// The earliest monotonic time at which another background refresh (`stale-while-revalidate`)
    /// of this response may start.
    next_refresh: AtomicU64,
}

/// The head of a backend's response, as it would be forwarded.
pub(super) struct NewHead {
    pub(super) status: u16,
    text: Vec<u8>,
}

/// Splits a head into its status line and its header lines.
pub(super) fn split_head(head: &[u8]) -> (&[u8], Lines<'_>) {
    let (line, rest) =
        head.split_at(head.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1));
    (line, Lines(rest))
}

impl NewHead {
    /// Serializes a response head, with a `Date` if it has none (RFC 9110 section 6.6.1).
    pub(super) fn new(response: Response<'_>) -> Self {
        let Response { headers: ParsedHeaders(fields, bytes), date, adds_via, .. } = response;
        let head = ResponseHead { body: Framing::None, length: None, ..*response.head };
        let rewrite =
            ResponseRewrite { version: Version::Http11, keep_alive: true, adds_via, extra: b"" };

        let mut text = Vec::new();
        http_codec::write::response(&mut text, bytes, &head, fields, &rewrite);
        text.truncate(text.len() - b"\r\n".len());
        if !split_head(&text).1.has(b"date") {
            text.extend([b"Date: ", date, b"\r\n"].concat());
        }
        Self { status: head.status, text }
    }

    /// Turns the head of a 206 whose range is the whole body into that of a 200 (RFC 9111 section
    /// 3.4).
    pub(super) fn into_whole(self) -> Self {
        let mut text = b"HTTP/1.1 200 OK\r\n".to_vec();
        self.headers().copy_if(&mut text, |name| !name.eq_ignore_ascii_case(b"content-range"));
        Self { status: 200, text }
    }

    /// The head of `stored` with the headers of this 304 response (RFC 9111 section 4.3.4).
    pub(super) fn applied_to(&self, stored: &Object) -> Self {
        let ((status_line, old), new) = (split_head(&stored.head), self.headers());
        let mut text = status_line.to_vec();
        old.copy_if(&mut text, |name| is_any(name, &FIXED_HEADERS) || !new.has(name));
        new.copy_if(&mut text, |name| !is_any(name, &FIXED_HEADERS));
        Self { status: stored.status, text }
    }

    pub(super) fn headers(&self) -> Lines<'_> {
        split_head(&self.text).1
    }

    /// Whether a header is sent only to the client whose request fetched the response.
    pub(super) fn is_personal(&self, name: &[u8]) -> bool {
        is_any(name, &PERSONAL_HEADERS)
            || unreusable_headers(self.headers()).any(|other| other.eq_ignore_ascii_case(name))
                && !is_any(name, &ESSENTIAL_HEADERS)
                && !is_any(name, &UNSTORED_HEADERS)
    }
}

impl Content {
    pub(super) fn new(identity: Body) -> Arc<Self> {
        Arc::new(Self { identity, encoded: Default::default() })
    }
}

impl Object {
    pub(super) fn new(
        cache: &ShardCache,
        (request, fetch): (&CacheRequest, &Fetch),
        new: &NewHead,
        freshness: Freshness,
        content: Arc<Content>,
    ) -> Arc<Self> {
        let (status_line, headers) = split_head(&new.text);
        let (mut head, mut variant) = (status_line.to_vec(), Vec::new());
        headers
            .copy_if(&mut head, |name| !is_any(name, &UNSTORED_HEADERS) && !new.is_personal(name));
        let vary = headers.members(b"vary").collect::<Vec<_>>().join(&b',').to_ascii_lowercase();
        request.write_variant(&vary, &mut variant);
        let tags = headers.values(b"surrogate-key").chain(headers.values(b"cache-tag"));
        let tags = tags.collect::<Vec<_>>().join(&b' ');
        let overhead = HOME_OVERHEAD_BYTES + SHARD_OVERHEAD_BYTES * usize::from(cache.shards);
        let bytes =
            [&request.key, &head, &vary, &variant, &tags].map(Vec::len).iter().sum::<usize>();
        let memory = &cache.shared.memory;
        Arc::new(Self {
            id: cache.tables().hash(&[&request.key[..], b"\0", &vary, b"\0", &variant].concat()),
            key: request.key[..].into(),
            url_len: request.url_len,
            url_hash: request.url_hash,
            vary: vary.into(),
            variant: variant.into(),
            rule: fetch.rule.clone(),
            stamp: fetch.stamp,
            requested: fetch.started,
            status: new.status,
            head: head.into(),
            tags: tags.into(),
            freshness,
            content,
            state: ObjectState::default(),
            reservation: memory.overdraw(bytes + overhead),
        })
    }

    /// The response's URL: the host, the path, and the query parameters in the cache key.
    pub(super) fn url(&self) -> &[u8] {
        &self.key[..self.url_len]
    }

    pub(super) fn headers(&self) -> Lines<'_> {
        split_head(&self.head).1
    }

    /// The cached response's current memory use in bytes, including its compressed variants.
    pub(super) fn size(&self) -> usize {
        let encoded = self.content.encoded.iter().filter_map(OnceLock::get);
        self.reservation.bytes
            + encoded.chain([&self.content.identity]).map(Body::allocated_bytes).sum::<usize>()
    }

    #[inline]
    pub(super) fn is_complete(&self) -> bool {
        self.content.identity.progress.phase() == Phase::Complete
    }

    /// Whether the response may still be served from the cache.
    #[inline]
    pub(super) fn is_live(&self) -> bool {
        !self.state.is_removed.load(Acquire)
            && self.stamp.outside.is_current()
            && self.content.identity.progress.is_storable()
    }
}

impl ObjectState {
    #[inline]
    pub(super) fn count_hit(&self) {
        let frequency = self.frequency.load(Relaxed);
        if frequency < MAX_FREQUENCY {
            self.frequency.store(frequency + 1, Relaxed);
        }
    }

    /// Marks the cached response as removed, so that all shards stop serving it immediately.
    pub(super) fn remove(&self) {
        self.is_removed.store(true, Release);
    }

    /// Tries to become the one request that refreshes this stale response in the background.
    /// Returns `false` if another request has already started a refresh.
    pub(super) fn claim_refresh(&self, now: Nanos) -> bool {
        let claim = |next: u64| (next <= now.0).then_some(u64::MAX);
        self.next_refresh.try_update(Relaxed, Relaxed, claim).is_ok()
    }

    pub(super) fn allow_refresh(&self, at: Nanos) {
        self.next_refresh.store(at.0, Relaxed);
    }
}
