//! The requests of a run, the servers' responses to them, and what their clients may get.

use dataplane::driver::sim::Rng;
use support::http::header;

use super::features::Features;

/// The paths that backends serve. Only `/public` responses may be shared between users, and the login
/// service denies `/admin`.
pub(super) const PATHS: [&str; 6] =
    ["/public/a", "/public/b", "/own", "/private", "/admin", "/closed"];
pub(super) const USERS: usize = 3;

#[derive(Debug)]
pub(super) struct Request {
    pub(super) path: String,
    pub(super) user: usize,
    pub(super) is_rewritten: bool,
    pub(super) has_range: bool,
    /// How often a backend has received the request, apart from attempts that got 503.
    pub(super) deliveries: usize,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) requests: Vec<Request>,
    /// The number of responses that were fetched for another request.
    pub(super) shared: u64,
}

fn number(head: &str, name: &str) -> Option<usize> {
    header(head, name)?.parse().ok()
}

fn response(status: u16, headers: &str) -> String {
    format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: 1\r\n\r\nx")
}

impl Request {
    pub(super) fn new(path: &str, user: usize) -> Self {
        Self { path: path.into(), user, is_rewritten: false, has_range: false, deliveries: 0 }
    }

    pub(super) fn draw(rng: &mut Rng) -> Self {
        let request =
            Self::new(PATHS[rng.below(PATHS.len()).min(rng.below(PATHS.len()))], rng.below(USERS));
        Self { is_rewritten: rng.below(2) == 0, has_range: rng.below(4) == 0, ..request }
    }

    fn is_denied(&self, features: &Features) -> bool {
        self.path == "/closed" || self.path == "/admin" && features.has_forward
    }
}

impl Model {
    /// Records a request, and returns its ID and its text.
    pub(super) fn add(&mut self, request: Request) -> (usize, String) {
        let (id, Request { path, user, .. }) = (self.requests.len(), &request);
        let prefix = if request.is_rewritten { "/en" } else { "" };
        let range = if request.has_range { "Range: bytes=0-\r\n" } else { "" };
        let text = format!(
            "GET {prefix}{path} HTTP/1.1\r\nHost: a\r\nX-Api-Key: {user}\r\nX-Request: {id}\r\n{range}\r\n"
        );
        self.requests.push(request);
        (id, text)
    }

    pub(super) fn login_response(head: &str) -> String {
        response(if header(head, "x-forwarded-uri") == Some("/admin") { 403 } else { 200 }, "")
    }

    /// Checks a request that a backend has received, and returns the response.
    pub(super) fn backend_response(
        &mut self,
        head: &str,
        features: &Features,
        fails: bool,
    ) -> String {
        let id = number(head, "x-request").expect("an ID");
        let request = &mut self.requests[id];
        assert!(!request.is_denied(features), "a denied request has reached a backend: {head}");
        if fails {
            return response(503, "");
        }
        request.deliveries += 1;
        assert_eq!(request.deliveries, 1, "a request was sent again: {head}");
        let caching = match &*request.path {
            "/public/a" => "public, max-age=999",
            // It is stale at once, so that each request needs a fetch.
            "/public/b" => "public, max-age=1\r\nAge: 1",
            "/own" => "max-age=999",
            _ => "private",
        };
        response(200, &format!("Cache-Control: {caching}\r\nX-For: {id}\r\n"))
    }

    /// Checks the response that the client of request `id` has received.
    pub(super) fn check(&mut self, id: usize, head: &str, features: &Features) {
        let (request, status) = (&self.requests[id], &head[9..12]);
        if request.is_denied(features) {
            return assert_eq!(status, "403", "{request:?}: {head}");
        }
        let is_backend_error = status == "503" && !head.contains("Content-Type");
        let is_success = status == "200" || status == "206" && request.has_range;
        assert!(is_success || is_backend_error, "{request:?}: {head}");
        let is_public = request.path.starts_with("/public");
        let charges =
            ["all", "public"].map(|it| head.matches(&format!("RateLimit: \"{it}\";r=0")).count());
        assert_eq!(charges, [1, is_public.into()], "{request:?}: {head}");
        if let Some(other) = number(head, "x-for").filter(|other| *other != id) {
            assert!(is_public && self.requests[other].path == request.path, "{request:?}: {head}");
            self.shared += 1;
        }
    }
}
