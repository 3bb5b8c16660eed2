//! The input of the configuration compiler, with all references resolved to list indices.
//!
//! [`ConfigInput::compile`] validates it.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

pub use super::filters::Filters;
pub use super::key::Key;
use super::reroute_filters::Visibility;
pub use super::tables::{Announcement, Balance, ConnectionReuse, Protocol};
pub use crate::breaker::Trip;
use base::time::Nanos;

/// The complete input for compiling one version of the configuration.
#[derive(Clone, Debug, Default)]
pub struct ConfigInput {
    /// The configuration's version number.
    pub generation: u64,
    /// The listeners, in any order. Each pair of port and hostname occurs once.
    pub listeners: Vec<Listener>,
    /// The routes in order of precedence: among equal matches, the first wins.
    pub routes: Vec<Route>,
    /// The backends, one per Service port.
    pub backends: Vec<Backend>,
    /// Rate limits, with unique names.
    pub limits: Vec<Limit>,
}

/// A port and hostname on which requests are accepted.
#[derive(Clone, Debug, Default)]
pub struct Listener {
    /// Display name: `gateway/listener`.
    pub name: String,
    /// The port number; 0 is the node's default HTTP port.
    pub port: u16,
    /// The hostname: `example.com`, `*.example.com`, or `None` for all names.
    pub hostname: Option<String>,
    /// The protocol, which is the same for all listeners of a port.
    pub protocol: Protocol,
}

/// A list of rules with their listeners and hostnames.
#[derive(Clone, Debug, Default)]
pub struct Route {
    /// The route's `namespace/name`.
    pub name: String,
    /// Creation time in Unix microseconds, if known. Of two equally specific routes with a
    /// timestamp, the older wins, then the first by name.
    pub created_us: Option<i64>,
    /// Indices of the listeners that the route is attached to.
    pub listeners: Vec<usize>,
    /// The route's hostnames, such as `example.com` or `*.example.com`; empty to match all hosts.
    pub hostnames: Vec<String>,
    /// The rules, in order of precedence.
    pub rules: Vec<Rule>,
}

impl Route {
    /// Number of entries that the route adds to the compiled match table: one per combination of
    /// match, hostname and listener.
    #[must_use]
    pub fn candidates(&self) -> usize {
        let matches: usize = self.rules.iter().map(|rule| rule.matches.len().max(1)).sum();
        matches.saturating_mul(self.hostnames.len().max(1)).saturating_mul(self.listeners.len())
    }
}

/// Match conditions, and how matching requests are handled.
#[derive(Clone, Debug, Default)]
pub struct Rule {
    /// Display name. Defaults to the rule's index in its route.
    pub name: Option<String>,
    /// The rule's match conditions, any one of which suffices. An empty list matches the path
    /// prefix `/`.
    pub matches: Vec<Match>,
    /// Weight and index of each backend. The index is `None` for an unresolved reference.
    pub backends: Vec<(u32, Option<usize>)>,
    /// Timeout of the whole request. Zero means no limit.
    pub request_timeout: Option<Nanos>,
    /// Timeout of each attempt. Zero means no limit.
    pub backend_timeout: Option<Nanos>,
    /// Maximum silence of the backend, in place of `responseTimeout` of the ProxySettings.
    pub response_timeout: Option<Nanos>,
    /// Indices of the rate limits that apply.
    pub limits: Vec<usize>,
    /// Whether the rule belongs to a GRPCRoute, whose backends always get HTTP/2.
    pub is_grpc: bool,
    /// The rule's filters and policies, if any.
    pub filters: Option<Filters>,
}

impl Rule {
    /// Which requests can reach the rule.
    #[must_use]
    pub fn visibility(&self) -> Visibility {
        self.filters.as_ref().map(Filters::visibility).unwrap_or_default()
    }
}

/// Conditions that a request must all meet.
#[derive(Clone, Debug, Default)]
pub struct Match {
    /// The path condition.
    pub path: Path,
    /// The required method, if any.
    pub method: Option<String>,
    /// Required headers: case-insensitive name and exact value.
    pub headers: Vec<(String, String)>,
    /// Headers by name, and a regular expression that the whole value has to match.
    pub header_patterns: Vec<(String, String)>,
    /// Required query parameters: decoded name and value.
    pub params: Vec<(String, String)>,
}

/// The path condition of a match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Path {
    /// Matches exactly this path.
    Exact(String),
    /// Matches a prefix of whole segments. A trailing slash is ignored.
    Prefix(String),
    /// Matches all paths that begin with this text, which may end within a segment. It ranks among
    /// the other prefixes by its length.
    StringPrefix(String),
    /// A regular expression that the whole path has to match.
    Pattern(String),
    /// Matches the path against a regular expression, with lower precedence than all path prefixes
    /// except `/`.
    FallbackPattern(String),
}

impl Default for Path {
    fn default() -> Self {
        Self::Prefix("/".into())
    }
}

/// A backend: one port of a Service, with its endpoints and policies.
#[derive(Clone, Debug, Default)]
pub struct Backend {
    /// The backend's `namespace/name:port`.
    pub name: String,
    /// Whether the backend speaks HTTP/2.
    pub is_http2: bool,
    /// Which requests may use a connection again.
    pub reuse: ConnectionReuse,
    /// The load balancing policy.
    pub balance: Balance,
    /// Static endpoint addresses.
    pub endpoints: Vec<SocketAddr>,
    /// DNS names and ports that resolve to further endpoints. Port 0 means that name resolution
    /// also provides the port.
    pub names: Vec<(String, u16)>,
    /// The active health check, if any.
    pub health_check: Option<HealthCheck>,
    /// Node-wide limit of parallel requests, if any.
    pub max_requests: Option<u32>,
    /// Whether a further limit of parallel requests follows the latency.
    pub has_adaptive_limit: bool,
    /// The queue for requests above `max_requests`, if any.
    pub queue: Option<RequestQueue>,
    /// The backend's configured retry policy, if any. The proxy's built-in retries apply in
    /// addition to it.
    pub retry: Option<Retry>,
    /// The version of the PROXY protocol header that TCP routes send to this backend, if any.
    pub announces: Option<Announcement>,
    /// The circuit breaker's settings, if any.
    pub trip: Option<Trip>,
    /// The slow-start duration, during which a new endpoint gets fewer requests than the others.
    pub slow_start: Option<Nanos>,
    /// The key for [`Balance::ConsistentHash`]. Defaults to the client's address.
    pub hash_key: Option<Key>,
}

/// Limits of the queue in front of a backend that is at its concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestQueue {
    /// Node-wide maximum of queued requests.
    pub max: u32,
    /// Maximum time in the queue.
    pub timeout: Nanos,
}

/// The retry policy for idempotent requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    /// Maximum number of retries.
    pub attempts: u32,
    /// Response statuses that cause a retry.
    pub statuses: Vec<u16>,
    /// The retry budget: the number of retries allowed per 100 requests.
    pub budget_percent: u32,
}

/// Settings of an active health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// Path and query of the GET request. `None` for a TCP connect check.
    pub target: Option<String>,
    /// Whether this is a gRPC health check. `target` is then the name of the gRPC service.
    pub is_grpc: bool,
    /// The check's `Host` header. Empty for the endpoint's address.
    pub host: String,
    /// Time between two checks.
    pub interval: Nanos,
    /// Timeout of one check.
    pub timeout: Nanos,
    /// Consecutive failures that mark an endpoint down, and consecutive passes that bring it back.
    pub thresholds: (u32, u32),
}

/// A named rate limit.
#[derive(Clone, Debug, Default)]
pub struct Limit {
    /// The limit's name, unique on the node.
    pub name: String,
    /// Tokens added per period. 0 rejects all requests.
    pub tokens: u64,
    /// The refill period.
    pub period: Nanos,
    /// Capacity of a bucket.
    pub burst: u32,
    /// The number of tokens that one request takes from the bucket.
    pub cost: u32,
    /// The request attributes that select a bucket. Empty for a single bucket.
    pub keys: Vec<Key>,
    /// The rate limit's further options, such as its algorithm, scope and per-bucket overrides.
    pub options: super::limits::LimitOptions,
}
