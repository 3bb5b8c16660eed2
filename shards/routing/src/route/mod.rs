//! Matches a request to a rule, and picks a backend by weight.
//!
//! Reads the archive in place, allocates nothing, and takes time independent of the number of
//! routes.
//!
//! Precedence is Gateway API's (HTTPRoute `hostnames` and `rules[].matches`): the most specific
//! listener, then the most specific hostname (exact, longest wildcard, none), then an exact path,
//! the longest regular expression, the longest prefix in whole segments, a method, more headers,
//! more query parameters, and finally the order in the files.
//!
//! ```text
//!   host      exact? ──> wildcard, longest first ──> all names      (by `parent`)
//!   path        exact? ──> expressions ──> prefix, longest first ──> /    (by `parent`)
//!   candidate     in table order; the first that matches wins
//! ```
//! If nothing matches at one host, the next less specific host is tried. Listeners have no such
//! fallback.

#![forbid(unsafe_code)]

pub mod aliases;
pub mod encoded;
pub mod escaped_paths;
pub mod path;
mod patterns;
pub mod query;
mod re2;
pub mod rewrite;
mod search;
pub mod selector;
#[cfg(test)]
mod tests;

pub use patterns::{PatternError, Patterns, check_pattern, needs_re2_syntax};

use crate::config::hash_table::{hash_any_case, hash_exact};
use crate::config::{ArchivedConfig, BackendId, NONE, PathKind, PortId, RuleId};

/// The request attributes that routes match on, besides headers.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The host without a port, in any case. Empty if the request has none.
    pub host: &'a [u8],
    /// The path, without the query.
    pub path: &'a [u8],
    /// The query without the question mark. Empty if there is none.
    pub query: &'a [u8],
    /// The method, which is case-sensitive (RFC 9110 section 9.1).
    pub method: &'a [u8],
}

/// The headers of a request.
pub trait Headers {
    /// The value of the header with the lower-case `name`. Gateway API leaves the handling of
    /// repeated headers to the implementation.
    fn get(&self, name: &[u8]) -> Option<&[u8]>;

    /// All lines of the header with the lower-case `name`, even those that are not forwarded.
    fn received(&self, name: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.get(name).into_iter()
    }

    /// The path and query as received.
    fn target(&self) -> Option<&[u8]> {
        None
    }
}

/// An empty set of request headers.
impl Headers for () {
    fn get(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }
}

/// Pairs of lower-case names and values.
impl Headers for [(&[u8], &[u8])] {
    fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.iter().find(|(there, _)| *there == name).map(|(_, value)| *value)
    }
}

/// The stage at which route matching failed. Each gives a 404.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoRoute {
    /// No listener or route has that hostname.
    Host,
    /// No route of that hostname has that path.
    Path,
    /// The path matches, but the method, headers or query parameters do not.
    Match,
}

/// A rule has no backend with a weight, or the picked reference is unresolved. Gateway API requires
/// a 500.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoBackend;

/// Finds the rule for a request at `port`. Regular expressions never match; use [`find_with`] for
/// them.
///
/// # Errors
/// If no rule matches.
pub fn find<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    port: PortId,
    request: &Request<'_>,
    headers: &H,
) -> Result<RuleId, NoRoute> {
    find_with(config, &Patterns::default(), port, request, headers)
}

/// Finds the rule for a request at `port`, including rules that match by regular expression.
///
/// # Errors
/// If no rule matches.
pub fn find_with<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    patterns: &Patterns,
    port: PortId,
    request: &Request<'_>,
    headers: &H,
) -> Result<RuleId, NoRoute> {
    find_match(config, patterns, port, request, headers).map(|found| found.rule)
}

/// The result of a successful route lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteMatch {
    /// The rule that handles the request.
    pub rule: RuleId,
    path_start: u32,
    path_len: u32,
}

impl RouteMatch {
    /// The configured path, prefix or regular expression that matched. `config` must be the
    /// configuration that produced this match.
    #[must_use]
    pub fn path(self, config: &ArchivedConfig) -> &[u8] {
        match &config.text[self.path_start as usize..][..self.path_len as usize] {
            [] => b"/",
            path => path,
        }
    }
}

/// Finds the rule for a request at `port`, and reports which of the rule's paths matched.
///
/// # Errors
/// When no rule matches.
#[inline]
pub fn find_match<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    patterns: &Patterns,
    port: PortId,
    request: &Request<'_>,
    headers: &H,
) -> Result<RouteMatch, NoRoute> {
    search::find(config, patterns, port, request, headers, &|_| true)
}

/// Finds the rule for a request at `port`, as if there were only the rules that `accepts` selects.
pub fn find_among<H: Headers + ?Sized>(
    config: &ArchivedConfig,
    patterns: &Patterns,
    port: PortId,
    request: &Request<'_>,
    headers: &H,
    accepts: &dyn Fn(RuleId) -> bool,
) -> Option<RouteMatch> {
    search::find(config, patterns, port, request, headers, &accepts).ok()
}

/// Finds the named rule with this [key](crate::config::reroute_filters::write_rule_key) among the
/// routes of `host` at `port`. The most specific hostname wins.
#[must_use]
pub fn find_named(
    config: &ArchivedConfig,
    port: PortId,
    host: &[u8],
    key: &[u8],
) -> Option<RouteMatch> {
    search::find_named(config, port, host, key)
}

/// Whether two requests for `host` can get different rules because their paths differ.
#[must_use]
pub fn depends_on_path(config: &ArchivedConfig, port: PortId, host: &[u8]) -> bool {
    search::depends_on_path(config, port, host)
}

/// Whether a request is misdirected (HTTP 421): `host` belongs to a different listener of the port
/// than the TLS server name does.
#[must_use]
pub fn is_misdirected(
    config: &ArchivedConfig,
    port: PortId,
    server_name: &[u8],
    host: &[u8],
) -> bool {
    let listener = |name: &[u8]| {
        search::listener(config, port, name.strip_suffix(b".").unwrap_or(name)).map(|(row, _)| row)
    };
    listener(host).is_some_and(|row| listener(server_name) != Some(row))
}

/// Picks one of the rule's backends by weight, using `random`.
///
/// # Errors
/// See [`NoBackend`].
pub fn pick(config: &ArchivedConfig, rule: RuleId, random: u64) -> Result<BackendId, NoBackend> {
    match config.rule(rule).pick_backend(random) {
        Some(backend) if backend != NONE => Ok(BackendId(backend)),
        _ => Err(NoBackend),
    }
}

/// The hash table key of a host.
pub(crate) fn host_hash(listener: u32, exact: bool, pattern: &[u8]) -> u64 {
    hash_any_case(u64::from(listener) << 1 | u64::from(exact), pattern)
}

/// The key of a path in the route lookup's hash table. For an exact path it is the final hash; for
/// a prefix it is the seed, which is then extended segment by segment.
pub(crate) fn path_hash(host: u32, kind: PathKind, path: &[u8]) -> u64 {
    hash_exact(u64::from(host) << 1 | u64::from(kind == PathKind::Exact), path)
}
