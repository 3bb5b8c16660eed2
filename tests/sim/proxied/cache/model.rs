//! The expected behaviour of the HTTP response cache, as clients and the backend can observe it.
//!
//! Events are ordered by simulation step. Time passes only while the node is idle, so response ages
//! are exact.

use shards::time::Nanos;
use support::http::header;

/// For each test URL: its response's caching headers, and the number of seconds for which the cache
/// may serve that response to other clients.
pub(super) const URLS: [(&str, u64); 6] = [
    ("Cache-Control: max-age=2", 2),
    ("Cache-Control: max-age=1, stale-while-revalidate=2, stale-if-error=3", 4),
    ("Cache-Control: max-age=3\r\nVary: X-User", 3),
    ("Cache-Control: public, max-age=2\r\nSet-Cookie: secret", 2),
    ("Cache-Control: private, max-age=9", 0),
    ("Cache-Control: max-age=9\r\nSet-Cookie: secret", 0),
];

/// A client's request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) url: usize,
    pub(super) user: usize,
    pub(super) is_post: bool,
    pub(super) step: u64,
    pub(super) time: Nanos,
}

/// A request that has reached the backend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fetch {
    /// The index of the client request that caused this backend request.
    pub(super) request: usize,
    pub(super) step: u64,
    /// The simulation step and time at which the backend finished sending the response headers.
    pub(super) responded: Option<(u64, Nanos)>,
    pub(super) body_len: usize,
}

/// A completed cache invalidation: a purge, or a request with an unsafe method.
#[derive(Clone, Copy, Debug)]
pub(super) struct Removal {
    pub(super) url: usize,
    pub(super) began: u64,
    pub(super) confirmed: u64,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) requests: Vec<Request>,
    pub(super) fetches: Vec<Fetch>,
    pub(super) removals: Vec<Removal>,
    /// Number of responses that were served from the cache after another client had fetched them.
    pub(super) shared: u64,
}

/// The response body for the backend request with the number `fetch`.
pub(super) fn body(fetch: usize, len: usize) -> Vec<u8> {
    (0..len).map(|at| (at / 7 + at * fetch) as u8).collect()
}

pub(super) fn number(head: &str, name: &str) -> Option<usize> {
    header(head, name)?.trim_matches('"').parse().ok()
}

impl Model {
    /// Checks a complete 200 response. `X-Fetch` names the backend request that last validated the
    /// response, and `ETag` the one that delivered its body.
    pub(super) fn check(&mut self, own: usize, head: &str, received: &[u8], step: u64) {
        let (request, fetch) = (self.requests[own], self.fetches[number(head, "x-fetch").unwrap()]);
        let (cause, source) = (self.requests[fetch.request], number(head, "etag").unwrap());
        let (responded_step, responded) = fetch.responded.unwrap();
        assert!(received == body(source, self.fetches[source].body_len), "a wrong body: {head}");
        assert_eq!(
            self.requests[self.fetches[source].request].url, request.url,
            "another URL: {head}"
        );
        if fetch.request == own {
            let removal = Removal { url: request.url, began: responded_step, confirmed: step };
            return self.removals.extend(request.is_post.then_some(removal));
        }
        self.shared += 1;
        assert!(!request.is_post && !cause.is_post, "a POST is shared: {head}");
        assert!(header(head, "set-cookie").is_none(), "a cookie is shared: {head}");
        assert!(
            header(head, "vary").is_none() || cause.user == request.user,
            "another variant: {head}"
        );
        assert!(
            request.time.since(responded).0 < URLS[request.url].1 * Nanos::SECOND.0,
            "too old, or private: {head}"
        );
        // A validation after the removal's start does not make the old body valid.
        let outdates = |it: &&Removal| {
            it.url == request.url
                && self.fetches[source].step < it.began
                && it.confirmed < request.step
        };
        assert!(self.removals.iter().find(outdates).is_none(), "served after its removal: {head}");
    }

    /// The number of backend requests for a URL that wait for their response.
    pub(super) fn open_fetches(&self, url: usize) -> usize {
        self.fetches
            .iter()
            .filter(|it| it.responded.is_none() && self.requests[it.request].url == url)
            .count()
    }
}
