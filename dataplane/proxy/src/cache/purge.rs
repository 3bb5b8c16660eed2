//! Cache purges: which responses they match, and how they are delivered from a control thread to
//! all shards.
//!
//! Purges form an append-only linked list, so shards read it without a lock.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use super::key::{self, Url};
use super::object::Object;

/// How long a purge waits for the shards.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// Number of recent cache purges that a shard remembers. A response whose request began before all
/// of them is not stored, since a forgotten purge may cover it.
const MAX_REMEMBERED: usize = 1_024;

/// Selects the cached responses to purge: by URL, URL prefix or tag.
#[derive(Clone, Debug)]
pub struct Purge(Selector);

#[derive(Clone, Debug)]
enum Selector {
    /// Selects one URL, given as its host and path, and its query.
    Url(Vec<u8>, Option<Vec<u8>>),
    /// Selects URLs by prefix. Holds a prefix of the host and path, or the exact host and path
    /// together with a prefix of the query.
    Prefix(Vec<u8>, Option<Vec<u8>>),
    Tag(Vec<u8>),
}

/// Why a purge has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PurgeError {
    /// The URL has no host, or an invalid path.
    #[error("expected a URL as in https://example.com/path, not '{}'", .0.escape_debug())]
    InvalidUrl(String),
    /// The URL prefix to purge ends with `*`, which would be matched literally, not as a wildcard.
    #[error("a prefix has no wildcards; leave out the * at its end")]
    Wildcard,
    /// The tag is empty, or contains a separator.
    #[error("expected one tag without spaces or commas, not '{}'", .0.escape_debug())]
    InvalidTag(String),
    /// A shard has not finished the purge in time.
    #[error("the node is too busy to finish the purge, or is shutting down")]
    Timeout,
}

impl Purge {
    /// Selects all variants of a URL, with any scheme and port.
    ///
    /// # Errors
    /// If `url` is invalid.
    pub fn url(url: &str) -> Result<Self, PurgeError> {
        let (resource, query) = parse(url)?;
        Ok(Self(Selector::Url(resource, query)))
    }

    /// Selects the responses whose URLs begin with `url`.
    ///
    /// # Errors
    /// If `url` is invalid.
    pub fn prefix(url: &str) -> Result<Self, PurgeError> {
        if url.ends_with('*') {
            return Err(PurgeError::Wildcard);
        }
        let (resource, query) = parse(url)?;
        Ok(Self(Selector::Prefix(resource, query)))
    }

    /// Selects the responses that list `tag` in `Surrogate-Key` or `Cache-Tag`.
    ///
    /// # Errors
    /// If `tag` could not be listed there.
    pub fn tag(tag: &str) -> Result<Self, PurgeError> {
        let is_valid = !tag.is_empty() && !tag.bytes().any(|byte| is_tag_separator(&byte));
        is_valid.then(|| Self(Selector::Tag(tag.into()))).ok_or(PurgeError::InvalidTag(tag.into()))
    }

    pub(super) fn matches(&self, object: &Object) -> bool {
        // The object's query, and the part of the selector's query that its rule has in the key.
        let queries = |resource: &[u8], query: Option<&[u8]>| {
            let (own, mut keyed) = (object.url().strip_prefix(resource)?, Vec::new());
            key::push_query(&mut keyed, query, &object.rule.config.ignored_query);
            matches!(own, [] | [b'?', ..]).then_some((own, keyed))
        };
        match &self.0 {
            Selector::Url(resource, query) => {
                queries(resource, query.as_deref()).is_some_and(|(own, keyed)| own == keyed)
            }
            Selector::Prefix(prefix, None) => object.url().starts_with(prefix),
            Selector::Prefix(resource, query) => queries(resource, query.as_deref())
                .is_some_and(|(own, keyed)| own.starts_with(&keyed)),
            Selector::Tag(tag) => object.tags.split(is_tag_separator).any(|own| own == tag),
        }
    }
}

fn is_tag_separator(byte: &u8) -> bool {
    *byte == b',' || byte.is_ascii_whitespace()
}

/// The host and normalized path of a URL, and its query. The scheme is optional.
fn parse(text: &str) -> Result<(Vec<u8>, Option<Vec<u8>>), PurgeError> {
    let escape =
        |byte: u8| if byte.is_ascii() { vec![byte] } else { format!("%{byte:02X}").into() };
    let escaped: Vec<u8> = text.bytes().flat_map(escape).collect();
    let url = Url::absolute(&escaped)
        .or_else(|| Url::without_scheme(&escaped).filter(|_| !text.contains("://")));
    let mut resource = Vec::new();
    let url = url.filter(|url| url.push_resource(&mut resource));
    Ok((resource, url.ok_or(PurgeError::InvalidUrl(text.into()))?.query.map(Vec::from)))
}

/// A purge that is queued for all shards.
#[derive(Debug, Default)]
pub struct PurgeOrder {
    /// The purge's sequence number: the number of purges up to and including this one.
    pub(super) number: u64,
    /// The responses to purge; `None` for the sentinel at the head of the list of purges.
    purge: Option<Purge>,
    next: OnceLock<Arc<PurgeOrder>>,
    finished_shards: AtomicUsize,
    removed: AtomicU64,
}

/// The tail of the linked list of cache purges, to which new purges are appended.
#[derive(Debug, Default)]
pub(super) struct PurgeQueue {
    /// The newest cache purge. Locked by control threads, and by a shard only at its startup.
    last: Mutex<Arc<PurgeOrder>>,
    count: AtomicU64,
}

/// A shard's position in the list of purges.
#[derive(Debug)]
pub(super) struct PurgeLog {
    last: Arc<PurgeOrder>,
    recent: VecDeque<Arc<PurgeOrder>>,
}

impl PurgeOrder {
    /// Whether this purge invalidates the cached response `object`: it matches the response, and
    /// was issued after the request that fetched it began.
    pub(super) fn covers(&self, object: &Object) -> bool {
        object.stamp.purges < self.number
            && self.purge.as_ref().is_some_and(|it| it.matches(object))
    }

    /// Reports that one shard has removed all its matching responses.
    pub(super) fn finish(&self, removed: u64) {
        self.removed.fetch_add(removed, Relaxed);
        self.finished_shards.fetch_add(1, Release);
    }

    /// The number of removed responses, once all `shards` have finished the purge.
    pub fn result(&self, shards: usize) -> Option<u64> {
        (self.finished_shards.load(Acquire) >= shards).then(|| self.removed.load(Relaxed))
    }

    pub(super) fn wait(&self, shards: usize) -> Result<u64, PurgeError> {
        let deadline = Instant::now() + TIMEOUT;
        while self.result(shards).is_none() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.result(shards).ok_or(PurgeError::Timeout)
    }
}

impl PurgeQueue {
    pub(super) fn push(&self, purge: Purge) -> Arc<PurgeOrder> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let (number, purge) = (last.number + 1, Some(purge));
        let order = Arc::new(PurgeOrder { number, purge, ..PurgeOrder::default() });
        last.next.get_or_init(|| order.clone());
        self.count.store(number, Release);
        *last = order.clone();
        order
    }

    /// The number of purges so far.
    #[inline]
    pub(super) fn count(&self) -> u64 {
        self.count.load(Acquire)
    }

    pub(super) fn subscribe(&self) -> PurgeLog {
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner).clone();
        PurgeLog { last, recent: VecDeque::new() }
    }
}

impl PurgeLog {
    #[inline]
    pub(super) fn has_next(&self) -> bool {
        self.last.next.get().is_some()
    }

    /// Takes the next new purge.
    pub(super) fn next(&mut self) -> Option<Arc<PurgeOrder>> {
        self.last = self.last.next.get()?.clone();
        if self.recent.len() == MAX_REMEMBERED {
            self.recent.pop_front();
        }
        self.recent.push_back(self.last.clone());
        Some(self.last.clone())
    }

    /// Whether a response that is about to be cached may be invalidated by a purge that this shard
    /// has seen since the response's request began.
    pub(super) fn covers(&self, object: &Object) -> bool {
        let missed = self.last.number.saturating_sub(object.stamp.purges) as usize;
        missed > self.recent.len()
            || self.recent.iter().rev().take(missed).any(|it| it.covers(object))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_normalized_like_requests() {
        for (url, resource, query) in [
            ("https://Shop.test:8443/a/../%7eb?x=1#top", "shop.test/~b", Some("x=1")),
            ("shop.test", "shop.test/", None),
            ("http://shop.test./é?", "shop.test/%C3%A9", Some("")),
            ("http://[::1]:80?a", "[::1]/", Some("a")),
        ] {
            assert_eq!(parse(url).unwrap(), (resource.into(), query.map(Vec::from)), "{url}");
        }
        for url in ["", "/a", "http://", "ftp://a/", "http://a/%zz", "http://a b/", "http://u@a/"] {
            assert!(parse(url).is_err(), "{url}");
        }
        assert!(matches!(Purge::prefix("shop.test/img/*"), Err(PurgeError::Wildcard)));
        assert!(["", "a b", "a,b"].iter().all(|tag| Purge::tag(tag).is_err()));
    }
}
