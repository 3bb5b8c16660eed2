//! The Gateway API filters of a rule, as plain values that are stored unchanged in the compiled
//! configuration (an rkyv archive).
//!
//! The proxy builds its execution plan from them once per configuration.

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::access::Access;
use super::auth::Auth;
use super::enqueue::Enqueue;
use super::extension_filters::{
    Cache, Compression, DirectResponse, ErrorPages, HeaderTemplate, RegexRewrite, RequestOptions,
    StaticFiles,
};
use super::fastcgi::FastCgi;
use super::header_rules::HeaderRules;
use super::lua_filter::LuaFilter;
use super::reroute_filters::{ErrorRoutes, Reroute, TryFiles};

/// The filters and policies of one rule.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    /// The filters that apply to all requests of the route rule, in the order in which the manifest
    /// lists them.
    pub list: Vec<Filter>,
    /// The filters of each backend with a nonzero weight. Empty if no backend has any.
    pub backends: Vec<Vec<Filter>>,
    /// AccessPolicies, all of which must allow the request.
    pub access: Vec<Access>,
    /// The AuthPolicies, all of which must accept the request. The Gateway's policies come first.
    pub auth: Vec<Auth>,
    /// Injected faults, by backend index.
    pub faults: Vec<(u32, Fault)>,
    /// The rule's `retry`, which takes precedence over that of a TrafficPolicy.
    pub retry: Option<RuleRetry>,
    /// The route rule's sticky session settings (Gateway API's `sessionPersistence`), if any.
    pub session: Option<SessionPersistence>,
}

/// One entry of a `filters` list.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Filter {
    /// The RequestHeaderModifier filter, which changes request headers.
    RequestHeaders(Vec<HeaderChange>),
    /// The ResponseHeaderModifier filter, which changes response headers.
    ResponseHeaders(Vec<HeaderChange>),
    /// The RequestRedirect filter, which responds with a redirect.
    Redirect(Redirect),
    /// The URLRewrite filter, which changes the host or path of the forwarded request.
    Rewrite(Rewrite),
    /// The CORS filter, which handles cross-origin requests.
    Cors(Cors),
    /// The RequestMirror filter: the index of the mirror backend, and the fraction of requests that
    /// is copied to it.
    Mirror(u32, Share),
    /// An ExtensionRef to the HTTPFilter with this name. Unless the compiler replaces it with that
    /// filter, requests get 500.
    Extension(String),
    /// Compresses response bodies.
    Compression(Compression),
    /// Sends a fixed response without contacting a backend.
    DirectResponse(DirectResponse),
    /// Replaces the bodies of error responses.
    ErrorPages(ErrorPages),
    /// Sets headers to values that depend on the request.
    HeaderTemplate(HeaderTemplate),
    /// Rewrites the path with a regular expression.
    RegexRewrite(RegexRewrite),
    /// Request handling options of a route rule, such as the body size limit. They apply before the
    /// rule's other filters.
    RequestOptions(RequestOptions),
    /// Serves the files of a directory.
    StaticFiles(StaticFiles),
    /// Stores responses in the node's response cache.
    Cache(Cache),
    /// Routes the request again.
    Reroute(Reroute),
    /// Changes the path to one that exists below a directory.
    TryFiles(TryFiles),
    /// Routes the request again after an error.
    ErrorRoutes(ErrorRoutes),
    /// Stores the request as a task, after all other filters.
    Enqueue(Enqueue),
    /// Changes headers depending on conditions.
    HeaderRules(HeaderRules),
    /// Runs Lua scripts.
    Lua(LuaFilter),
    /// Makes the backends speak FastCGI, after all other filters of the rule.
    FastCgi(FastCgi),
}

impl Filters {
    /// The filters of the rule and of its backends.
    pub fn all(&self) -> impl Iterator<Item = &Filter> {
        self.list.iter().chain(self.backends.iter().flatten())
    }

    /// Iterates mutably over the filters of the rule and of its backends.
    pub fn all_mut(&mut self) -> impl Iterator<Item = &mut Filter> {
        self.list.iter_mut().chain(self.backends.iter_mut().flatten())
    }

    /// Returns a copy in which each Cache filter records the rule's `matches`, so that a changed
    /// rule does not inherit cached responses.
    pub(super) fn for_matches(&self, matches: &[super::input::Match]) -> Self {
        let mut filters = self.clone();
        for filter in filters.all_mut() {
            if let Filter::Cache(cache) = filter {
                cache.rule_matches = format!("{matches:?}");
            }
        }
        filters
    }

    /// Adds a Compression filter with the default settings, unless there is one.
    pub fn add_default_compression(&mut self) {
        if !self.all().any(|filter| matches!(filter, Filter::Compression(_))) {
            self.list.push(Filter::Compression(Compression::default()));
        }
    }

    /// The indices of the backends that get mirrored requests.
    pub fn mirrors(&self) -> impl Iterator<Item = u32> {
        self.all().filter_map(|filter| match filter {
            Filter::Mirror(backend, _) => Some(*backend),
            _ => None,
        })
    }
}

/// The retry policy of a rule, for idempotent requests.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RuleRetry {
    /// Maximum number of retries.
    pub attempts: u32,
    /// Response statuses that cause a retry.
    pub statuses: Vec<u16>,
    /// Time between two attempts, in nanoseconds.
    pub backoff_ns: u64,
}

/// Sends all requests of a client to the same endpoint.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionPersistence {
    /// The name of the cookie or header. By default it is derived from the rule.
    pub name: Option<String>,
    /// Whether the session token is carried in a header instead of a cookie.
    pub is_header: bool,
    /// Whether the cookie has a `Max-Age`, and so outlives the browser's session.
    pub is_permanent: bool,
    /// Maximum age of a session in milliseconds.
    pub absolute_timeout_ms: Option<u64>,
    /// Maximum time between two requests of a session, in milliseconds.
    pub idle_timeout_ms: Option<u64>,
}

/// A fraction of requests.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The numerator of the share; at most the denominator.
    pub numerator: u32,
    /// The denominator of the share; at least 1.
    pub denominator: u32,
}

impl Share {
    /// Whether a request is selected by this fraction, given a random number drawn for it.
    pub fn includes(self, random: u64) -> bool {
        ((random >> 32) * u64::from(self.denominator)) >> 32 < u64::from(self.numerator)
    }
}

/// Faults that are injected into the requests to a backend.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The delay in nanoseconds, and the share of requests that get it.
    pub delay: Option<(u64, Share)>,
    /// The status of an injected error response, and the share of requests that get it.
    pub abort: Option<(u16, Share)>,
}

/// A header modification. Names are case-insensitive.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum HeaderChange {
    /// Replaces all values of the header.
    Set(String, String),
    /// Appends a value.
    Add(String, String),
    /// Removes the header.
    Remove(String),
}

/// A path modification of a rewrite or redirect.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PathChange {
    /// Replaces the whole path.
    Full(String),
    /// Replaces a path prefix. Holds the normalized prefix to match, and then its replacement.
    Prefix(String, String),
}

/// A RequestRedirect filter. Unset parts are taken from the request.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// The scheme: true for HTTPS, false for HTTP.
    pub https: Option<bool>,
    /// The hostname in `Location`.
    pub hostname: Option<String>,
    /// The port in `Location`.
    pub port: Option<u16>,
    /// The change to the path in `Location`.
    pub path: Option<PathChange>,
    /// The redirect status: 301, 302, 303, 307 or 308.
    pub status: u16,
}

/// A URLRewrite filter.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Rewrite {
    /// The new `Host` header.
    pub hostname: Option<String>,
    /// The change to the path.
    pub path: Option<PathChange>,
}

/// Cross-origin resource sharing (the Fetch standard).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Cors {
    /// Allowed origins such as `https://example.com`, each with at most one `*` wildcard.
    pub origins: Vec<String>,
    /// Whether credentials are allowed.
    pub credentials: bool,
    /// Allowed methods, or just `*` for all.
    pub methods: Vec<String>,
    /// Allowed request headers, or just `*` for all.
    pub headers: Vec<String>,
    /// Response headers that scripts may read.
    pub exposed: Vec<String>,
    /// How long a browser may cache a preflight response.
    pub max_age_seconds: u32,
}

impl PathChange {
    /// Appends the modified form of the normalized `path` to `out`.
    pub fn apply(&self, path: &[u8], out: &mut Vec<u8>) {
        match self {
            Self::Full(whole) => out.extend_from_slice(whole.as_bytes()),
            Self::Prefix(from, to) => {
                // An earlier filter may have removed the prefix.
                let rest = path.strip_prefix(from.trim_end_matches('/').as_bytes());
                let Some(rest) = rest.filter(|rest| matches!(rest, [] | [b'/', ..])) else {
                    return out.extend_from_slice(path);
                };
                let start = out.len();
                out.extend_from_slice(to.trim_end_matches('/').as_bytes());
                out.extend_from_slice(rest);
                if out.len() == start {
                    out.push(b'/');
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the examples in Gateway API's documentation of HTTPPathModifier.
    #[test]
    fn prefixes_are_replaced_in_whole_segments() {
        for (path, from, to, expect) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo/", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo/", "/foo", "", "/"),
            ("/foo", "/foo", "", "/"),
            ("/foo/", "/foo", "/", "/"),
            ("/foo", "/foo", "/", "/"),
            ("/a", "/", "/b", "/b/a"),
        ] {
            let mut out = Vec::new();
            PathChange::Prefix(from.into(), to.into()).apply(path.as_bytes(), &mut out);
            assert_eq!(String::from_utf8_lossy(&out), expect, "{path} {from} {to}");
        }
    }
}
