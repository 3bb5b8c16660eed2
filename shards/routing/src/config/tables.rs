//! The memory layout of the compiled configuration's tables (an rkyv archive).
//!
//! `check` validates every row index before it is used. [`NONE`] is the null index.

#![forbid(unsafe_code)]

use rkyv::{Archive, Serialize};

use super::filters::Filters;

/// The null row index.
pub(crate) const NONE: u32 = u32::MAX;

/// The range `start..start + len`: rows of a table, or bytes of the compiled configuration's string
/// buffer.
#[derive(Archive, Serialize, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Range {
    pub(crate) start: u32,
    pub(crate) len: u32,
}

/// The root of the compiled configuration, which is serialized with rkyv. Public only because its
/// archived form must be public.
#[derive(Archive, Serialize, Clone, Debug, Default)]
#[expect(unreachable_pub, reason = "the archived form takes its visibility")]
pub struct Config {
    pub(crate) generation: u64,
    /// All strings in UTF-8. Not a `String`, whose archived form is slower to access.
    pub(crate) text: Vec<u8>,
    pub(crate) ports: Vec<Port>,
    pub(crate) listeners: Vec<Listener>,
    /// Lengths of the wildcard hostname patterns, in descending order for each listener.
    pub(crate) lengths: Vec<u32>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) host_table: Vec<HashEntry>,
    pub(crate) paths: Vec<PathEntry>,
    pub(crate) path_table: Vec<HashEntry>,
    pub(crate) matches: Vec<RouteMatch>,
    pub(crate) field_matches: Vec<FieldMatch>,
    pub(crate) field_patterns: Vec<FieldPattern>,
    /// The distinct regular expressions, as ranges of `text`.
    pub(crate) patterns: Vec<Range>,
    pub(crate) rules: Vec<Rule>,
    pub(crate) filters: Vec<Filters>,
    pub(crate) weighted_backends: Vec<WeightedBackend>,
    pub(crate) rule_limits: Vec<u32>,
    pub(crate) backends: Vec<Backend>,
    pub(crate) members: Vec<u32>,
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) endpoint_names: Vec<EndpointName>,
    pub(crate) health_checks: Vec<HealthCheck>,
    pub(crate) retry_statuses: Vec<u16>,
    pub(crate) limits: Vec<Limit>,
    pub(crate) limit_table: Vec<HashEntry>,
    pub(crate) keys: Vec<Key>,
}

/// A hash table slot: the upper half of the hash, and the row or [`NONE`].
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct HashEntry {
    pub(crate) tag: u32,
    pub(crate) row: u32,
}

/// The protocol of a port.
#[derive(Archive, Serialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[rkyv(derive(Clone, Copy, Debug))]
#[repr(u8)]
pub enum Protocol {
    /// HTTP/1.1 and HTTP/2.
    #[default]
    Http,
    /// Opaque TCP proxying. Such a port has a single route, which is stored as if it matched the
    /// path prefix `/` on all hosts.
    Tcp,
}

/// A listening port and its Gateway listeners, ordered from the most specific hostname to the
/// least.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct Port {
    /// The port number; 0 is the node's default HTTP port.
    pub(crate) number: u32,
    pub(crate) protocol: Protocol,
    pub(crate) listeners: Range,
}

/// The kind of a hostname pattern.
#[derive(Archive, Serialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[rkyv(compare(PartialEq), derive(Clone, Copy, Debug))]
#[repr(u8)]
pub(crate) enum HostKind {
    Any,
    /// A `*.` pattern. The stored text is the suffix after it.
    Wildcard,
    Exact,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct Listener {
    pub(crate) name: Range,
    pub(crate) hostname: Range,
    pub(crate) kind: HostKind,
    /// Index of the listener's catch-all entry in the host table, or [`NONE`].
    pub(crate) any: u32,
    pub(crate) wildcard_lengths: Range,
}

/// A hostname pattern at one listener.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct Host {
    pub(crate) listener: u32,
    pub(crate) pattern: Range,
    pub(crate) kind: HostKind,
    /// Whether any route of this host matches an exact path, rather than a prefix or regular
    /// expression.
    pub(crate) has_exact: bool,
    /// Bitmask of the host's path prefix depths: bit `n` is set if it has a prefix with `n`
    /// segments.
    pub(crate) depths: u32,
    /// Index of the host's prefix `/` in the path table, or [`NONE`].
    pub(crate) root: u32,
    /// The host's regular expression paths, as a range of the path table. They are tried in reverse
    /// order.
    pub(crate) patterns: Range,
    /// The row of the next less specific host pattern that covers this one (always an earlier row),
    /// or [`NONE`].
    pub(crate) parent: u32,
}

#[derive(Archive, Serialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[rkyv(compare(PartialEq), derive(Clone, Copy, Debug))]
#[repr(u8)]
pub(crate) enum PathKind {
    /// A path prefix, stored without a trailing slash, so that `/` is empty.
    Prefix,
    Exact,
    /// A regular expression.
    Pattern,
}

/// A path condition of one host in the routing table: an exact path, a prefix or a regular
/// expression.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct PathEntry {
    pub(crate) host: u32,
    pub(crate) path: Range,
    pub(crate) kind: PathKind,
    /// The row of the same host's next shorter path prefix (always an earlier row), or [`NONE`].
    pub(crate) parent: u32,
    /// Index of the path's regular expression, or [`NONE`].
    pub(crate) pattern: u32,
    /// Whether the regular expression is tried after all prefixes except `/`.
    pub(crate) is_fallback: bool,
    /// The route matches for this path, most specific first, as a range of the match table.
    pub(crate) matches: Range,
}

/// The conditions of a match besides host and path.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct RouteMatch {
    /// The text of a string prefix, which is filed under the prefix of its whole segments. Empty for
    /// other kinds of paths.
    pub(crate) string_prefix: Range,
    /// The method to match; empty for any.
    pub(crate) method: Range,
    pub(crate) headers: Range,
    pub(crate) header_patterns: Range,
    pub(crate) params: Range,
    pub(crate) rule: u32,
}

/// An exact-value condition on a header or query parameter.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct FieldMatch {
    pub(crate) name: Range,
    pub(crate) value: Range,
}

/// A regular-expression condition on a header.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct FieldPattern {
    pub(crate) name: Range,
    pub(crate) pattern: u32,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct Rule {
    pub(crate) is_grpc: bool,
    /// The route's `namespace/name`.
    pub(crate) route: Range,
    /// The rule's own name, or its number in the route.
    pub(crate) name: Range,
    pub(crate) request_ns: Option<u64>,
    pub(crate) backend_ns: Option<u64>,
    pub(crate) response_ns: Option<u64>,
    pub(crate) weighted_backends: Range,
    pub(crate) limits: Range,
    /// Index of the rule's filters in the configuration's `filters` table, or [`NONE`].
    pub(crate) filters: u32,
}

/// A weighted backend. Those of weight 0 are not in the table.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct WeightedBackend {
    /// Cumulative weight of the rule's backends up to and including this one. For the last backend,
    /// it is the total weight.
    pub(crate) upto: u32,
    /// The backend's row, or [`NONE`] for an unresolved reference.
    pub(crate) backend: u32,
}

/// How a backend's endpoints are chosen.
#[derive(Archive, Serialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[rkyv(derive(Clone, Copy, Debug))]
#[repr(u8)]
pub enum Balance {
    /// Picks the one with fewer requests in flight out of two random endpoints.
    #[default]
    LeastRequest,
    /// Picks the endpoints in round-robin order.
    RoundRobin,
    /// The endpoint with the lower estimated latency, out of two random ones.
    PeakEwma,
    /// Picks the endpoint by consistent hashing of a request attribute, such as the client's
    /// address.
    ConsistentHash,
}

/// The version of the PROXY protocol header that is sent to a backend.
#[derive(Archive, Serialize, Clone, Copy, Debug, PartialEq, Eq)]
#[rkyv(derive(Clone, Copy, Debug))]
#[repr(u8)]
pub enum Announcement {
    /// Version 1 of the PROXY protocol.
    Text,
    /// Version 2 of the PROXY protocol.
    Binary,
}

/// Which requests may use a backend connection again, from the loosest policy to the strictest.
#[derive(Archive, Serialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[rkyv(derive(Clone, Copy, Debug))]
#[repr(u8)]
pub enum ConnectionReuse {
    /// The requests of any client.
    #[default]
    Shared,
    /// The requests of one client connection.
    Private,
    /// Each request gets a new connection.
    Never,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct Backend {
    pub(crate) reuse: ConnectionReuse,
    pub(crate) is_http2: bool,
    /// The backend's `namespace/name:port`.
    pub(crate) name: Range,
    pub(crate) balance: Balance,
    pub(crate) members: Range,
    pub(crate) names: Range,
    /// Index of the backend's health check in the configuration's `health_checks` table, or
    /// [`NONE`].
    pub(crate) health_check: u32,
    pub(crate) max_requests: Option<u32>,
    pub(crate) has_adaptive_limit: bool,
    /// Maximum number of queued requests.
    pub(crate) max_pending: u32,
    pub(crate) pending_timeout_ns: u64,
    /// Maximum retries of the retry policy; 0 if the backend has none.
    pub(crate) retry_attempts: u32,
    pub(crate) retry_statuses: Range,
    pub(crate) retry_budget_percent: u32,
    pub(crate) announces: Option<Announcement>,
    /// Error rate in percent that opens the circuit breaker. 0 disables it.
    pub(crate) trip_percent: u32,
    pub(crate) trip_least: u32,
    pub(crate) trip_open_ns: u64,
    /// The slow-start duration; 0 disables it.
    pub(crate) slow_start_ns: u64,
    /// Index of the backend's consistent hashing key in the configuration's `keys` table, or
    /// [`NONE`].
    pub(crate) hash_key: u32,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct HealthCheck {
    pub(crate) is_grpc: bool,
    /// Path and query of the GET request. Empty for a TCP connect check.
    pub(crate) target: Range,
    pub(crate) host: Range,
    pub(crate) interval_ns: u64,
    pub(crate) timeout_ns: u64,
    pub(crate) failures: u32,
    pub(crate) passes: u32,
}

/// The address of a backend endpoint. IPv4 is stored as an IPv4-mapped IPv6 address.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: [u8; 16],
    pub(crate) port: u16,
}

/// A DNS name that resolves to endpoints.
#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) struct EndpointName {
    pub(crate) name: Range,
    /// The endpoints' port; 0 if name resolution also provides the port.
    pub(crate) port: u16,
}

#[derive(Archive, Serialize, Clone, Debug)]
pub(crate) struct Limit {
    pub(crate) name: Range,
    pub(crate) tokens: u64,
    pub(crate) period_ns: u64,
    pub(crate) burst: u32,
    pub(crate) cost: u32,
    pub(crate) keys: Range,
    pub(crate) options: super::limits::LimitOptions,
}

#[derive(Archive, Serialize, Clone, Copy, Debug)]
pub(crate) enum Key {
    /// The client's IP address, truncated to these prefix lengths.
    ClientAddress {
        v4: u8,
        v6: u8,
    },
    Header(Range),
    Path,
    Route,
    Method,
    Query(Range),
    ClientIdentity,
    Consumer,
    Claim(Range),
}
