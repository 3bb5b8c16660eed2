//! A configuration with all references resolved, as it is handed in to be compiled.
//!
//! Owns plain values and no rule about them but what [`ConfigInput::compile`] says. References are
//! positions in its lists.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

pub use super::filters::Filters;
pub use super::tables::{Announcement, Balance, Protocol};
pub use crate::breaker::Trip;
use base::time::Nanos;

/// Everything that one generation has.
#[derive(Clone, Debug, Default)]
pub struct ConfigInput {
    /// The number of this configuration.
    pub generation: u64,
    /// In any order; each pair of port and hostname once.
    pub listeners: Vec<Listener>,
    /// In order of precedence: of two that match alike the first wins.
    pub routes: Vec<Route>,
    /// Ports of services.
    pub backends: Vec<Backend>,
    /// Each name once.
    pub limits: Vec<Limit>,
}

/// Where requests come in.
#[derive(Clone, Debug, Default)]
pub struct Listener {
    /// For people: `gateway/listener`.
    pub name: String,
    /// 0 is the node's default HTTP port.
    pub port: u16,
    /// `example.com`, `*.example.com`, or all names.
    pub hostname: Option<String>,
    /// The same for all listeners of a port.
    pub protocol: Protocol,
}

/// A list of rules with what they have in common.
#[derive(Clone, Debug, Default)]
pub struct Route {
    /// `namespace/name`.
    pub name: String,
    /// When it was made, in microseconds since 1970, if that is known. Of two routes with a date
    /// that match alike the older one wins, whatever their order; then the first by name.
    pub created_us: Option<i64>,
    /// Positions of the listeners that it is attached to.
    pub listeners: Vec<usize>,
    /// As in [`Listener::hostname`]; none for all names.
    pub hostnames: Vec<String>,
    /// In order of precedence.
    pub rules: Vec<Rule>,
}

impl Route {
    /// Rows that its matches take: each of them one for every hostname and listener.
    #[must_use]
    pub fn candidates(&self) -> usize {
        let matches: usize = self.rules.iter().map(|rule| rule.matches.len().max(1)).sum();
        matches.saturating_mul(self.hostnames.len().max(1)).saturating_mul(self.listeners.len())
    }
}

/// What happens to requests that match.
#[derive(Clone, Debug, Default)]
pub struct Rule {
    /// For people; without one it is called by its position in the route.
    pub name: Option<String>,
    /// One of them is enough; none is the prefix `/`.
    pub matches: Vec<Match>,
    /// Weight, and the position of the backend, or `None` where the reference leads nowhere.
    pub backends: Vec<(u32, Option<usize>)>,
    /// For the whole request; zero for no limit.
    pub request_timeout: Option<Nanos>,
    /// For each try at a backend; zero for no limit.
    pub backend_timeout: Option<Nanos>,
    /// Positions of the limits that it takes from.
    pub limits: Vec<usize>,
    /// Whether it belongs to a GRPCRoute, whose backends always get HTTP/2.
    pub is_grpc: bool,
    /// What it changes, if anything.
    pub filters: Option<Filters>,
}

/// All of it must hold.
#[derive(Clone, Debug, Default)]
pub struct Match {
    /// Which paths.
    pub path: Path,
    /// The one method, or all.
    pub method: Option<String>,
    /// Name in any case, and value.
    pub headers: Vec<(String, String)>,
    /// Headers by name, and a regular expression that the whole value has to match.
    pub header_patterns: Vec<(String, String)>,
    /// Name and value, both decoded.
    pub params: Vec<(String, String)>,
}

/// A path, or all paths below one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Path {
    /// This path alone.
    Exact(String),
    /// Whole segments; a trailing slash means nothing.
    Prefix(String),
    /// A regular expression that the whole path has to match.
    Pattern(String),
    /// A regular expression that is tried after all prefixes except `/`.
    FallbackPattern(String),
}

impl Default for Path {
    fn default() -> Self {
        Self::Prefix("/".into())
    }
}

/// A port of a service.
#[derive(Clone, Debug, Default)]
pub struct Backend {
    /// `namespace/name:port`.
    pub name: String,
    /// Whether its endpoints speak HTTP/2.
    pub is_http2: bool,
    /// How endpoints are chosen.
    pub balance: Balance,
    /// Where it can be reached.
    pub endpoints: Vec<SocketAddr>,
    /// Names that stand for more of them, each with their port; 0 where that is looked up as well.
    pub names: Vec<(String, u16)>,
    /// How endpoints are asked whether they are well, if they are.
    pub health_check: Option<HealthCheck>,
    /// Requests that the whole node has under way at it at a time, if that is limited.
    pub most_requests: Option<u32>,
    /// Which requests beyond them wait, if any do.
    pub queue: Option<RequestQueue>,
    /// When requests are sent again, beyond what is always done.
    pub retry: Option<Retry>,
    /// How servers of TCP routes are told who a client is, if they are.
    pub announces: Option<Announcement>,
    /// When it gets no requests for a while, since too many have failed.
    pub trip: Option<Trip>,
    /// How long a new endpoint gets fewer requests than the others.
    pub slow_start: Option<Nanos>,
    /// What its endpoints are chosen by, with [`Balance::ConsistentHash`]; the client's address without it.
    pub hash_key: Option<Key>,
}

/// Requests that wait until their backend may get them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestQueue {
    /// How many of the whole node.
    pub most: u32,
    /// For how long.
    pub timeout: Nanos,
}

/// When requests that may be repeated are sent again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retry {
    /// Tries after the first.
    pub attempts: u32,
    /// Answers after which there is another.
    pub statuses: Vec<u16>,
    /// How many there may be for a hundred requests.
    pub budget_percent: u32,
}

/// How an endpoint is asked whether it is well.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// Path and query of a GET; none where being able to connect is enough.
    pub target: Option<String>,
    /// Whether it is a gRPC health check. `target` then is the name of the gRPC service.
    pub is_grpc: bool,
    /// The Host of that request; the endpoint's address where it is empty.
    pub host: String,
    /// Between two checks.
    pub interval: Nanos,
    /// For one check.
    pub timeout: Nanos,
    /// Checks that have to fail in a row until it gets no requests, and to pass until it does again.
    pub thresholds: (u32, u32),
}

/// A limit by name.
#[derive(Clone, Debug, Default)]
pub struct Limit {
    /// Unique on the node.
    pub name: String,
    /// Tokens each period.
    pub tokens: u64,
    /// How long that is.
    pub period: Nanos,
    /// The most at once.
    pub burst: u32,
    /// Tokens a request takes.
    pub cost: u32,
    /// What has a bucket of its own; none for one bucket.
    pub keys: Vec<Key>,
    /// Algorithm, scope and overrides.
    pub options: super::limits::LimitOptions,
}

/// A part of a bucket's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key {
    /// The client's address, of which this many bits count.
    ClientAddress {
        /// 1 to 32.
        v4: u8,
        /// 1 to 128.
        v6: u8,
    },
    /// The value of a header.
    Header(String),
    /// The path.
    Path,
    /// The route's name.
    Route,
    /// The method.
    Method,
    /// The value of a query parameter.
    Query(String),
    /// The first name in the client's certificate.
    ClientIdentity,
}
