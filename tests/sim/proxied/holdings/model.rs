//! The requests of a run, the servers' responses to them, and what their clients may get.

use driver::sim::Rng;
use support::http::header;

use super::buckets::{Buckets, COST};
use super::features::{DENIAL_PAGE, Features};

/// The paths that backends serve. Only `/public` responses may be shared between users, and the login
/// service denies `/admin`.
pub(super) const PATHS: [&str; 6] =
    ["/public/a", "/public/b", "/own", "/private", "/admin", "/closed"];
pub(super) const USERS: usize = 3;

/// How a request gets to its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Direct,
    Rewritten,
    Rerouted,
    NamedRule,
    /// The first backend responds with `X-Accel-Redirect` to an internal rule.
    AccelRedirect,
    /// The first backend responds with a status that has an error route to an internal rule.
    ErrorRoute,
    /// The client asks for the internal rule, and must not get there.
    Internal,
}

/// The prefix of the client's path for each way. The first two need no rule of their own.
const WAYS: [(Way, &str); 7] = [
    (Way::Direct, ""),
    (Way::Rewritten, "/en"),
    (Way::Rerouted, "/go"),
    (Way::NamedRule, "/named"),
    (Way::AccelRedirect, "/accel"),
    (Way::ErrorRoute, "/error"),
    (Way::Internal, "/internal"),
];

/// The ways that a route with these features offers.
pub(super) fn ways(features: &Features) -> Vec<Way> {
    WAYS.iter().map(|it| it.0).take(if features.has_reroutes { WAYS.len() } else { 2 }).collect()
}

#[derive(Debug)]
pub(super) struct Request {
    pub(super) path: String,
    pub(super) user: usize,
    pub(super) way: Way,
    has_range: bool,
    /// Whether it is a POST, with the result of [`body`].
    has_body: bool,
    /// Whether the concurrency limit has no slot for it.
    finds_no_slot: bool,
    /// Whether a backend has routed the request again.
    was_redirected: bool,
    /// Whether a backend has responded with the content.
    was_served: bool,
    /// Whether the client has received a response.
    is_answered: bool,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) requests: Vec<Request>,
    pub(super) buckets: Buckets,
    /// The number of responses that were fetched for another request.
    pub(super) shared: u64,
}

fn number(head: &str, name: &str) -> Option<usize> {
    header(head, name)?.parse().ok()
}

fn body(id: usize) -> String {
    format!("the body of request {id}")
}

fn response(status: u16, headers: &str) -> String {
    format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: 1\r\n\r\nx")
}

impl Request {
    pub(super) fn new(path: &str, user: usize, way: Way) -> Self {
        let [has_range, has_body, finds_no_slot, was_redirected, was_served, is_answered] =
            [false; 6];
        Self {
            path: path.into(),
            user,
            way,
            has_range,
            has_body,
            finds_no_slot,
            was_redirected,
            was_served,
            is_answered,
        }
    }

    pub(super) fn draw(rng: &mut Rng, features: &Features) -> Self {
        let (path, ways) =
            (PATHS[rng.below(PATHS.len()).min(rng.below(PATHS.len()))], ways(features));
        let request = Self::new(path, rng.below(USERS), ways[rng.below(ways.len())]);
        let finds_no_slot =
            features.has_slots && rng.below(10) == 0 && !request.is_denied(features);
        let has_body = rng.below(8) == 0;
        Self { has_range: rng.below(4) == 0 && !has_body, has_body, finds_no_slot, ..request }
    }

    fn is_denied(&self, features: &Features) -> bool {
        self.path == "/closed" || self.path == "/admin" && features.has_forward
    }

    /// Whether the request has yet to be routed again by its first backend.
    fn awaits_redirect(&self) -> bool {
        matches!(self.way, Way::AccelRedirect | Way::ErrorRoute) && !self.was_redirected
    }

    /// The status with which the proxy must reject the request, as far as it has come.
    fn rejection(&self, features: &Features) -> Option<&'static str> {
        match self.way {
            Way::Internal => Some("404"),
            _ if self.finds_no_slot => Some("429"),
            _ => (self.is_denied(features) && !self.awaits_redirect()).then_some("403"),
        }
    }
}

impl Model {
    /// Records a request, and returns its ID and its text.
    pub(super) fn add(&mut self, request: Request) -> (usize, String) {
        let (id, Request { path, user, .. }) = (self.requests.len(), &request);
        let prefix = WAYS[request.way as usize].1;
        let range = if request.has_range { "Range: bytes=0-\r\n" } else { "" };
        let (method, body) =
            if request.has_body { ("POST", body(id)) } else { ("GET", String::new()) };
        let length = if request.has_body {
            format!("Content-Length: {}\r\n", body.len())
        } else {
            String::new()
        };
        let text = format!(
            "{method} {prefix}{path} HTTP/1.1\r\nHost: a\r\nX-Api-Key: {user}\r\nX-Request: {id}\r\n\
             X-Path: {path}\r\n{range}{length}\r\n{body}"
        );
        self.buckets.0.entry(id).or_default().is_full = request.finds_no_slot;
        self.requests.push(request);
        (id, text)
    }

    pub(super) fn login_response(head: &str) -> String {
        response(if header(head, "x-forwarded-uri") == Some("/admin") { 403 } else { 200 }, "")
    }

    /// Checks a request that a backend has received, and returns the response.
    pub(super) fn backend_response(
        &mut self,
        (head, received_body): (&str, &[u8]),
        features: &Features,
        fails: bool,
    ) -> String {
        let id = number(head, "x-request").expect("an ID");
        let request = &mut self.requests[id];
        assert_eq!(request.rejection(features), None, "it has reached a backend: {head}");
        // A request that a backend has routed again is a GET, so no body is sent twice.
        let (method, body) = if request.has_body && !request.was_redirected {
            ("POST", body(id))
        } else {
            ("GET", String::new())
        };
        assert_eq!(received_body, body.as_bytes(), "{request:?}: {head}");
        if fails {
            return response(503, "");
        }
        let prefix = if request.awaits_redirect() { WAYS[request.way as usize].1 } else { "" };
        let is_expected = head.starts_with(&format!("{method} {prefix}{} ", request.path));
        assert!(is_expected && !request.was_served, "{request:?} was sent again: {head}");
        if request.awaits_redirect() {
            request.was_redirected = true;
            let redirect = format!("X-Accel-Redirect: /internal{}\r\n", request.path);
            let (status, redirect) =
                if request.way == Way::ErrorRoute { (418, "") } else { (200, &*redirect) };
            return response(status, &format!("Cache-Control: public, max-age=999\r\n{redirect}"));
        }
        request.was_served = true;
        let caching = match &*request.path {
            "/public/a" => "public, max-age=999",
            // It is stale at once, so that each request needs a fetch.
            "/public/b" => "public, max-age=1\r\nAge: 1",
            "/own" => "max-age=999",
            _ => "private",
        };
        response(200, &format!("Cache-Control: {caching}\r\nX-For: {id}\r\nX-Cost: {COST}\r\n"))
    }

    /// Checks the response that the client of request `id` has received.
    pub(super) fn check(&mut self, id: usize, head: &str, features: &Features) {
        self.requests[id].is_answered = true;
        let (request, status) = (&self.requests[id], &head[9..12]);
        assert_eq!(header(head, "x-accel-redirect"), None, "{request:?}");
        if let Some(rejection) = request.rejection(features) {
            // The other ways are denied by another rule, after a rewrite, or after an error route.
            if rejection == "403"
                && matches!(request.way, Way::Direct | Way::Rerouted | Way::AccelRedirect)
            {
                let is_page = number(head, "content-length") == Some(DENIAL_PAGE.len());
                assert_eq!(is_page, features.has_denial_page, "{request:?}: {head}");
            }
            return assert_eq!(status, rejection, "{request:?}: {head}");
        }
        let is_backend_error = status == "503" && !head.contains("Content-Type");
        let is_success = status == "200" || status == "206" && request.has_range;
        // The result of a redirect is never cached under the first URL.
        assert!(
            is_success && !request.awaits_redirect() || is_backend_error,
            "{request:?}: {head}"
        );
        let is_public = request.path.starts_with("/public") && !request.awaits_redirect();
        let charges =
            ["all", "public"].map(|it| head.matches(&format!("RateLimit: \"{it}\";r=0")).count());
        assert_eq!(charges, [1, is_public.into()], "{request:?}: {head}");
        if let Some(other) = number(head, "x-for").filter(|other| *other != id) {
            assert!(is_public && self.requests[other].path == request.path, "{request:?}: {head}");
            self.shared += 1;
        }
    }

    /// Checks the accounts once all requests have ended: each slot is free again, and a request has
    /// paid for the response that it has fetched, unless its client has left before that.
    pub(super) fn check_accounts(&self, features: &Features) {
        for (request, account) in self.requests.iter().zip(self.buckets.0.values()) {
            assert!(!account.holds_slot, "{request:?} still has its slot");
            let due = if features.has_late_charge && request.was_served { COST } else { 0 };
            let is_paid = account.paid == due || !request.is_answered && account.paid == 0;
            let had_slot = account.has_asked_for_slot || !features.has_slots || !request.was_served;
            assert!(is_paid && had_slot, "{request:?}: {account:?}");
        }
    }
}
