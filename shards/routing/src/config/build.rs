//! Compiles a [`ConfigInput`] into an rkyv archive: numbers the table rows, interns strings and
//! fills hash tables.
//!
//! The output is deterministic. Errors carry no source positions, because the caller has validated
//! the documents before.

#![forbid(unsafe_code)]

mod match_order;
mod texts;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::SocketAddr;

use super::compiled::CompiledConfig;
use super::hash_table;
use super::input::{self, Balance, ConfigInput, Trip};
use super::path::RoutePathError;
use super::tables::{
    Backend, Config, Endpoint, EndpointName, FieldMatch, FieldPattern, HealthCheck, HostKind, Key,
    Limit, Listener, NONE, Port, Range, Rule, WeightedBackend,
};
use base::rate::RateError;
use base::time::Nanos;
use match_order::OrderedMatches;
use texts::Texts;

/// Maximum number of route matches in a configuration, where each counts once per hostname and
/// listener of its route. Compiling this many takes 600 MiB and two seconds.
pub const MAX_CANDIDATES: usize = 1_000_000;

/// Why a [`ConfigInput`] cannot be compiled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BuildError {
    /// An index is out of range.
    Dangling(&'static str),
    /// Two items of one kind, such as two rate limits, have the same name.
    Twice(&'static str, String),
    /// Listeners on this port use different protocols.
    Protocols(u16),
    /// An invalid route path.
    Path(String, RoutePathError),
    /// An invalid rate limit.
    Rate(String, RateError),
    /// The backend weights of a rule sum to more than `u32::MAX`.
    Weights(String),
    /// The configuration exceeds the size limits of the compiled format.
    TooLarge(String),
}

impl ConfigInput {
    /// Compiles the configuration.
    ///
    /// # Errors
    /// If the input is inconsistent or too large.
    pub fn compile(&self) -> Result<CompiledConfig, BuildError> {
        self.compile_with(&self.routes.iter().collect::<Vec<_>>())
    }

    /// Compiles the configuration with `routes` in place of [`Self::routes`].
    ///
    /// # Errors
    ///
    /// If the input is inconsistent or too large.
    pub fn compile_with(&self, routes: &[&input::Route]) -> Result<CompiledConfig, BuildError> {
        let matches = routes.iter().map(|route| route.candidates());
        let matches = matches.fold(0, usize::saturating_add);
        if matches > MAX_CANDIDATES {
            return Err(BuildError::TooLarge(format!("more than {MAX_CANDIDATES} matches")));
        }
        let mut builder = Builder::for_routes(routes.len(), matches);
        builder.config.generation = self.generation;
        self.backends.iter().for_each(|backend| builder.backend(backend));
        self.limits.iter().try_for_each(|limit| builder.limit(limit))?;
        let hashes: Vec<u64> =
            self.limits.iter().map(|l| hash_table::hash_exact(0, l.name.as_bytes())).collect();
        builder.config.limit_table = hash_table::build(&hashes);
        let rows = builder.listeners(&self.listeners)?;
        let mut places = OrderedMatches::of(routes);
        for (n, route) in routes.iter().enumerate() {
            let first = builder.config.rules.len() as u32;
            for (k, rule) in route.rules.iter().enumerate() {
                builder.rule(&route.name, k, rule)?;
            }
            places.add(&mut builder, (route, n), first, &rows)?;
        }
        places.lay_out(&mut builder);
        builder.config.text = builder.texts.into_text().into_bytes();
        CompiledConfig::of(&builder.config)
            .map_err(|reason| BuildError::TooLarge(reason.to_string()))
    }
}

/// The tables of a compiled configuration while they are being built.
#[derive(Default)]
struct Builder {
    config: Config,
    texts: Texts,
    /// Index of each regular expression, by its text.
    patterns: HashMap<Range, u32>,
    endpoints: HashMap<SocketAddr, u32>,
    limits: HashSet<Range>,
}

impl Builder {
    /// Reserves capacity for the given numbers of routes and matches.
    fn for_routes(routes: usize, matches: usize) -> Self {
        let mut builder = Self { texts: Texts::for_routes(routes), ..Self::default() };
        let config = &mut builder.config;
        config.rules.reserve(routes);
        config.weighted_backends.reserve(routes);
        config.hosts.reserve(matches);
        config.paths.reserve(matches);
        config.matches.reserve(matches);
        builder
    }

    /// Interns a string.
    fn text(&mut self, text: &str) -> Range {
        self.texts.add(text)
    }

    fn backend(&mut self, backend: &input::Backend) {
        let start = self.config.members.len();
        for address in &backend.endpoints {
            let row = self.endpoint(*address);
            if !self.config.members[start..].contains(&row) {
                self.config.members.push(row);
            }
        }
        let members = rows(start, self.config.members.len());
        let start = self.config.endpoint_names.len();
        for (name, port) in &backend.names {
            let name = self.text(name);
            self.config.endpoint_names.push(EndpointName { name, port: *port });
        }
        let names = rows(start, self.config.endpoint_names.len());
        let (name, balance) = (self.text(&backend.name), backend.balance);
        let health_check = backend.health_check.as_ref().map_or(NONE, |it| self.health_check(it));
        let start = self.config.retry_statuses.len();
        self.config.retry_statuses.extend(backend.retry.iter().flat_map(|it| &it.statuses));
        let retry = backend.retry.as_ref();
        let trip = backend.trip.unwrap_or(Trip { percent: 0, least: 0, open: Nanos(0) });
        let hash_key = match (backend.balance, &backend.hash_key) {
            (Balance::ConsistentHash, key) => {
                let key = key.as_ref().unwrap_or(&input::Key::ClientAddress { v4: 32, v6: 128 });
                let key = self.key(key);
                self.config.keys.push(key);
                self.config.keys.len() as u32 - 1
            }
            _ => NONE,
        };
        self.config.backends.push(Backend {
            name,
            is_http2: backend.is_http2,
            reuse: backend.reuse,
            balance,
            members,
            names,
            health_check,
            max_requests: backend.max_requests,
            has_adaptive_limit: backend.has_adaptive_limit,
            max_pending: backend.queue.map_or(0, |queue| queue.max),
            pending_timeout_ns: backend.queue.map_or(0, |queue| queue.timeout.0),
            retry_attempts: retry.map_or(0, |retry| retry.attempts),
            retry_statuses: rows(start, self.config.retry_statuses.len()),
            retry_budget_percent: retry.map_or(0, |retry| retry.budget_percent),
            announces: backend.announces,
            trip_percent: trip.percent,
            trip_least: trip.least,
            trip_open_ns: trip.open.0,
            slow_start_ns: backend.slow_start.map_or(0, |span| span.0),
            hash_key,
        });
    }

    fn health_check(&mut self, check: &input::HealthCheck) -> u32 {
        let target = check.target.as_ref().map_or(Range::default(), |target| self.text(target));
        let row = HealthCheck {
            target,
            is_grpc: check.is_grpc,
            host: self.text(&check.host),
            interval_ns: check.interval.0,
            timeout_ns: check.timeout.0,
            failures: check.thresholds.0,
            passes: check.thresholds.1,
        };
        self.config.health_checks.push(row);
        self.config.health_checks.len() as u32 - 1
    }

    fn endpoint(&mut self, at: SocketAddr) -> u32 {
        let table = &mut self.config.endpoints;
        *self.endpoints.entry(at).or_insert_with(|| {
            let address = match at.ip() {
                std::net::IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
                std::net::IpAddr::V6(v6) => v6.octets(),
            };
            table.push(Endpoint { address, port: at.port() });
            table.len() as u32 - 1
        })
    }

    fn key(&mut self, key: &input::Key) -> Key {
        match key {
            &input::Key::ClientAddress { v4, v6 } => Key::ClientAddress { v4, v6 },
            input::Key::Header(name) => Key::Header(self.text(&name.to_ascii_lowercase())),
            input::Key::Path => Key::Path,
            input::Key::Route => Key::Route,
            input::Key::Method => Key::Method,
            input::Key::Query(name) => Key::Query(self.text(name)),
            input::Key::ClientIdentity => Key::ClientIdentity,
            input::Key::Consumer => Key::Consumer,
            input::Key::Claim(name) => Key::Claim(self.text(name)),
        }
    }

    fn limit(&mut self, limit: &input::Limit) -> Result<(), BuildError> {
        let name = self.text(&limit.name);
        if !self.limits.insert(name) {
            return Err(BuildError::Twice("limit", limit.name.clone()));
        }
        super::limits::refill_rate(limit.tokens, limit.period, limit.burst)
            .map_err(|reason| BuildError::Rate(limit.name.clone(), reason))?;
        let start = self.config.keys.len();
        for key in &limit.keys {
            let key = self.key(key);
            self.config.keys.push(key);
        }
        self.config.limits.push(Limit {
            name,
            tokens: limit.tokens,
            period_ns: limit.period.0,
            burst: limit.burst,
            cost: limit.cost,
            options: limit.options.clone(),
            keys: rows(start, self.config.keys.len()),
        });
        Ok(())
    }

    /// Adds the listeners, sorted by port and then by descending hostname specificity. Returns each
    /// one's index in the listener table.
    fn listeners(&mut self, drafts: &[input::Listener]) -> Result<Vec<u32>, BuildError> {
        let key = |n: usize| {
            let (kind, pattern) = pattern(drafts[n].hostname.as_deref());
            (drafts[n].port, std::cmp::Reverse((kind, pattern.len())), pattern)
        };
        let mut order: Vec<usize> = (0..drafts.len()).collect();
        order.sort_by_cached_key(|&n| key(n));
        if let Some(pair) = order.windows(2).find(|pair| key(pair[0]) == key(pair[1])) {
            return Err(BuildError::Twice("listener", drafts[pair[1]].name.clone()));
        }
        let mut placed = vec![NONE; drafts.len()];
        for (row, &n) in order.iter().enumerate() {
            placed[n] = row as u32;
            let (kind, pattern) = pattern(drafts[n].hostname.as_deref());
            let (name, hostname) = (self.text(&drafts[n].name), self.text(&pattern));
            let wildcard_lengths = Range::default();
            self.config.listeners.push(Listener {
                name,
                hostname,
                kind,
                any: NONE,
                wildcard_lengths,
            });
            let number = u32::from(drafts[n].port);
            match self.config.ports.last_mut() {
                Some(last) if last.number == number => {
                    if last.protocol != drafts[n].protocol {
                        return Err(BuildError::Protocols(drafts[n].port));
                    }
                    last.listeners.len += 1;
                }
                _ => {
                    let listeners = Range { start: row as u32, len: 1 };
                    let protocol = drafts[n].protocol;
                    self.config.ports.push(Port { number, protocol, listeners });
                }
            }
        }
        Ok(placed)
    }

    fn rule(&mut self, route: &str, n: usize, rule: &input::Rule) -> Result<(), BuildError> {
        let start = self.config.weighted_backends.len();
        let mut upto = 0u32;
        for &(weight, backend) in rule.backends.iter().filter(|(weight, _)| *weight > 0) {
            let past = |b: &usize| *b >= self.config.backends.len();
            if backend.as_ref().is_some_and(past) {
                return Err(BuildError::Dangling("backend"));
            }
            let sum = upto.checked_add(weight);
            upto = sum.ok_or_else(|| BuildError::Weights(route.to_owned()))?;
            let backend = backend.map_or(NONE, |b| b as u32);
            self.config.weighted_backends.push(WeightedBackend { upto, backend });
        }
        let weighted_backends = rows(start, self.config.weighted_backends.len());
        let start = self.config.rule_limits.len();
        for &limit in &rule.limits {
            if limit >= self.config.limits.len() {
                return Err(BuildError::Dangling("limit"));
            }
            self.config.rule_limits.push(limit as u32);
        }
        let limits = rows(start, self.config.rule_limits.len());
        let route = self.text(route);
        let name = match (&rule.name, n) {
            (Some(name), _) => self.text(name),
            (None, 0) => self.text("0"), // the common case
            (None, n) => self.text(&n.to_string()),
        };
        let filters = match &rule.filters {
            Some(filters) => {
                self.config.filters.push(filters.for_matches(&rule.matches));
                self.config.filters.len() as u32 - 1
            }
            None => NONE,
        };
        let request_ns = rule.request_timeout.map(|span| span.0);
        let backend_ns = rule.backend_timeout.map(|span| span.0);
        self.config.rules.push(Rule {
            is_grpc: rule.is_grpc,
            route,
            name,
            request_ns,
            backend_ns,
            response_ns: rule.response_timeout.map(|span| span.0),
            weighted_backends,
            limits,
            filters,
        });
        Ok(())
    }

    fn conditions<'a>(&mut self, pairs: impl IntoIterator<Item = (String, &'a String)>) -> Range {
        let start = self.config.field_matches.len();
        for (name, value) in pairs {
            let (name, value) = (self.text(&name), self.text(value));
            self.config.field_matches.push(FieldMatch { name, value });
        }
        rows(start, self.config.field_matches.len())
    }
}

impl Builder {
    /// Interns a regular expression and returns its index.
    fn pattern(&mut self, text: &str) -> u32 {
        let text = self.text(text);
        self.pattern_at(text)
    }

    /// Returns the index of the regular expression whose text is already interned at `text`.
    fn pattern_at(&mut self, text: Range) -> u32 {
        let patterns = &mut self.config.patterns;
        *self.patterns.entry(text).or_insert_with(|| {
            patterns.push(text);
            patterns.len() as u32 - 1
        })
    }

    fn field_patterns(&mut self, pairs: &[(String, String)]) -> Range {
        let start = self.config.field_patterns.len();
        for (name, pattern) in pairs {
            let (name, pattern) = (self.text(&name.to_ascii_lowercase()), self.pattern(pattern));
            self.config.field_patterns.push(FieldPattern { name, pattern });
        }
        rows(start, self.config.field_patterns.len())
    }
}

fn rows(start: usize, end: usize) -> Range {
    Range { start: start as u32, len: (end - start) as u32 }
}

/// Splits a hostname into its kind and its lower-case name without `*.`.
fn pattern(hostname: Option<&str>) -> (HostKind, Cow<'_, str>) {
    let Some(name) = hostname else { return (HostKind::Any, Cow::Borrowed("")) };
    let (kind, name) = match name.strip_prefix("*.") {
        Some(rest) => (HostKind::Wildcard, rest),
        None => (HostKind::Exact, name),
    };
    match name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        true => (kind, name.to_ascii_lowercase().into()),
        false => (kind, name.into()),
    }
}

impl fmt::Display for BuildError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dangling(what) => write!(f, "a {what} is named that is not there"),
            Self::Twice(what, name) => write!(f, "there are two of {what} {name}"),
            Self::Protocols(port) => write!(f, "port {port} has listeners of two protocols"),
            Self::Path(path, reason) => write!(f, "{reason}, not '{path}'"),
            Self::Rate(limit, reason) => write!(f, "limit {limit}: {}", reason.text()),
            Self::Weights(route) => write!(f, "weights of {route} add up to more than 2^32 - 1"),
            Self::TooLarge(reason) => write!(f, "the configuration is too large: {reason}"),
        }
    }
}

impl std::error::Error for BuildError {}
