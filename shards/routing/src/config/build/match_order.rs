//! Sorts all matches by host, path and precedence, and writes the lookup tables in that order.
//!
//! Within one host and path, Gateway API's precedence applies (HTTPRouteRule.matches): a method
//! first, then more headers, more query parameters, the older route if both have a timestamp, and
//! finally the earlier route, rule and match. Precedence among hosts and paths is up to the search
//! in `route`.

#![forbid(unsafe_code)]

use std::borrow::Cow;
use std::cmp::{Ordering, Reverse};
use std::ops;

use super::texts::Texts;
use super::{BuildError, Builder, pattern, rows};
use crate::config::hash_table::{self, hash_exact};
use crate::config::input::{Match, Path, Route, Rule};
use crate::config::path::route_path;
use crate::config::reroute_filters::{Visibility, namespace_of, write_rule_key};
use crate::config::tables::{Host, HostKind, NONE, PathEntry, PathKind, Range, RouteMatch};
use crate::route::{host_hash, path_hash};

/// A hostname pattern at one listener.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HostKey {
    listener: u32,
    kind: HostKind,
    name: Range,
    hash: u64,
}

impl HostKey {
    /// The key by which hosts are sorted. Exact hostnames are only ever looked up by hash, so they
    /// are sorted by hash, which is much faster than by text.
    fn order(&self) -> (u32, HostKind, u64) {
        (self.listener, self.kind, if self.kind == HostKind::Exact { self.hash } else { 0 })
    }
}

/// The normalized path condition of a route match, by which the matches of one host are grouped.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PathKey {
    kind: PathKind,
    text: Range,
    is_fallback: bool,
}

/// Specificity of a match's string prefix, method, header and query conditions. The smallest value
/// is tried first.
type Specificity = (Reverse<u32>, bool, Reverse<u32>, Reverse<u32>);

/// One route match under one hostname and path, with the data that determines its precedence.
#[derive(Clone, Copy)]
struct Candidate {
    host: HostKey,
    path: PathKey,
    specificity: Specificity,
    /// The indexes of the match's route, rule and match entry.
    position: [u32; 3],
    /// Rank of the route by creation time, oldest first, if it has one.
    seniority: Option<u32>,
    /// Index of the match's method, header and query conditions in [`OrderedMatches::rows`].
    row: u32,
}

/// Collects the matches of all routes for sorting.
pub(super) struct OrderedMatches {
    candidates: Vec<Candidate>,
    rows: Vec<RouteMatch>,
    /// Rank of each route by creation time.
    seniorities: Vec<Option<u32>>,
}

/// Orders two interned strings by length and then alphabetically, so that less specific hostnames
/// and paths come first.
fn compare(texts: &Texts, a: Range, b: Range) -> Ordering {
    let by_text = || match a == b {
        true => Ordering::Equal,
        false => texts.get(a).cmp(texts.get(b)),
    };
    a.len.cmp(&b.len).then_with(by_text)
}

impl Candidate {
    fn compare(&self, other: &Self, texts: &Texts) -> Ordering {
        let order = |one: &Self| (one.specificity, one.position);
        self.host
            .order()
            .cmp(&other.host.order())
            .then_with(|| compare(texts, self.host.name, other.host.name))
            .then_with(|| self.path.kind.cmp(&other.path.kind))
            .then_with(|| compare(texts, self.path.text, other.path.text))
            .then_with(|| self.path.is_fallback.cmp(&other.path.is_fallback))
            .then_with(|| order(self).cmp(&order(other)))
    }
}

impl OrderedMatches {
    /// Starts an empty collection, and ranks `routes` by creation time.
    pub(super) fn of(routes: &[&Route]) -> Self {
        let dated =
            routes.iter().enumerate().filter_map(|(n, it)| Some((it.created_us?, &it.name, n)));
        let mut dated: Vec<_> = dated.collect();
        dated.sort_unstable();
        let mut seniorities = vec![None; routes.len()];
        for ((.., route), older) in dated.into_iter().zip(0..) {
            seniorities[route] = Some(older);
        }
        let (candidates, rows) =
            (Vec::with_capacity(routes.len()), Vec::with_capacity(routes.len()));
        Self { candidates, rows, seniorities }
    }

    /// Adds the matches of a route. `first_rule` is the index of its first rule in the rule table.
    pub(super) fn add(
        &mut self,
        builder: &mut Builder,
        (route, route_at): (&Route, usize),
        first_rule: u32,
        listeners: &[u32],
    ) -> Result<(), BuildError> {
        let every = [Match::default()];
        let hosts = hosts(builder, route, listeners)?;
        for (rule, rule_at) in route.rules.iter().zip(0..) {
            let name_key = name_key(builder, route, rule);
            let matches = if rule.matches.is_empty() || name_key.is_some() {
                &every[..]
            } else {
                &rule.matches
            };
            for (one, match_at) in matches.iter().zip(0..) {
                let headers = one.headers.len() + one.header_patterns.len();
                let (headers, params) = (headers as u32, one.params.len() as u32);
                let (path, string_prefix) = match name_key {
                    Some(key) => (key, Range::default()),
                    None => path_key(builder, &one.path)?,
                };
                let (row, length) = (self.rows.len() as u32, Reverse(string_prefix.len));
                self.rows.push(route_match(builder, one, string_prefix, first_rule + rule_at));
                self.candidates.extend(hosts.iter().map(|host| Candidate {
                    host: *host,
                    path,
                    specificity: (length, one.method.is_none(), Reverse(headers), Reverse(params)),
                    position: [route_at as u32, rule_at, match_at],
                    seniority: self.seniorities[route_at],
                    row,
                }));
            }
        }
        Ok(())
    }

    /// Writes the tables of hosts, paths and matches.
    pub(super) fn lay_out(mut self, builder: &mut Builder) {
        let texts = &builder.texts;
        self.candidates.sort_unstable_by(|a, b| a.compare(b, texts));
        let max = self.candidates.len();
        let (mut host_hashes, mut path_hashes) = (Vec::with_capacity(max), Vec::with_capacity(max));
        let listeners = 0..builder.config.listeners.len() as u32;
        let mut rest = &mut self.candidates[..];
        for listener in listeners {
            let own = rest.partition_point(|one| one.host.listener == listener);
            let (own, others) = std::mem::take(&mut rest).split_at_mut(own);
            rest = others;
            let first = builder.config.hosts.len();
            let mut general = first..first;
            for found in own.chunk_by_mut(|a, b| a.host == b.host) {
                let host = found[0].host;
                let parent = wider(builder, &host, general.clone());
                let row = lay_out_host(builder, host, parent);
                if host.kind != HostKind::Exact {
                    general.end = row as usize + 1;
                }
                host_hashes.push(host.hash);
                lay_out_paths(builder, row, found, &self.rows, &mut path_hashes);
            }
            index_wildcards(builder, listener, general);
        }
        builder.config.host_table = hash_table::build(&host_hashes);
        builder.config.path_table = hash_table::build(&path_hashes);
    }
}

/// Returns each distinct combination of a route's hostnames and listeners.
fn hosts(
    builder: &mut Builder,
    route: &Route,
    listeners: &[u32],
) -> Result<Vec<HostKey>, BuildError> {
    let mut names: Vec<(HostKind, Range)> = Vec::with_capacity(route.hostnames.len().max(1));
    for name in &route.hostnames {
        let (kind, name) = pattern(Some(name));
        names.push((kind, builder.text(&name)));
    }
    if names.is_empty() {
        names.push((HostKind::Any, Range::default()));
    }
    names.sort_unstable_by_key(|(kind, name)| (*kind, name.start, name.len));
    names.dedup();
    let mut hosts = Vec::with_capacity(names.len() * route.listeners.len());
    for listener in &route.listeners {
        let listener = *listeners.get(*listener).ok_or(BuildError::Dangling("listener"))?;
        hosts.extend(names.iter().map(|&(kind, name)| {
            let text = builder.texts.get(name).as_bytes();
            HostKey {
                listener,
                kind,
                name,
                hash: host_hash(listener, kind == HostKind::Exact, text),
            }
        }));
    }
    Ok(hosts)
}

/// Returns the table index of the next less specific hostname pattern that covers `host` at the
/// same listener, or `NONE`. `general` is the index range of the listener's shorter wildcard and
/// catch-all patterns.
fn wider(builder: &Builder, host: &HostKey, general: ops::Range<usize>) -> u32 {
    let (first, hosts) = (general.start, &builder.config.hosts[general]);
    if host.kind == HostKind::Any || hosts.is_empty() {
        return NONE;
    }
    let texts = &builder.texts;
    let mut rest = texts.get(host.name);
    while let Some((_, suffix)) = rest.split_once('.') {
        let wanted = (HostKind::Wildcard, suffix.len() as u32, suffix);
        let key = |one: &Host| (one.kind, one.pattern.len, texts.get(one.pattern));
        if let Ok(found) = hosts.binary_search_by(|one| key(one).cmp(&wanted)) {
            return (first + found) as u32;
        }
        rest = suffix;
    }
    if hosts[0].kind == HostKind::Any { first as u32 } else { NONE }
}

/// The key of a named rule, which takes the place of its matches.
fn name_key(builder: &mut Builder, route: &Route, rule: &Rule) -> Option<PathKey> {
    (rule.visibility() == Visibility::Named).then(|| {
        let (name, mut key) = (rule.name.as_deref().unwrap_or_default(), Vec::new());
        write_rule_key(namespace_of(route.name.as_bytes()), name.as_bytes(), &mut key);
        let text = builder.text(&String::from_utf8_lossy(&key));
        PathKey { kind: PathKind::Exact, text, is_fallback: false }
    })
}

/// Normalizes a route path. Prefixes lose their trailing slash. A string prefix gets the key of its
/// whole segments, and its text is the second result.
fn path_key(builder: &mut Builder, path: &Path) -> Result<(PathKey, Range), BuildError> {
    let written = match path {
        Path::Pattern(text) | Path::FallbackPattern(text) => {
            let is_fallback = matches!(path, Path::FallbackPattern(_));
            let key = PathKey { kind: PathKind::Pattern, text: builder.text(text), is_fallback };
            return Ok((key, Range::default()));
        }
        Path::Exact(written) | Path::Prefix(written) | Path::StringPrefix(written) => written,
    };
    let normal = match written.as_str() {
        "/" => Cow::Borrowed("/"), // the common case
        _ => route_path(written).map_err(|reason| BuildError::Path(written.clone(), reason))?,
    };
    let mut string_prefix = Range::default();
    let (kind, text) = match path {
        Path::StringPrefix(_) => {
            string_prefix = builder.text(&normal);
            (PathKind::Prefix, normal.rsplit_once('/').unwrap_or_default().0)
        }
        Path::Prefix(_) => (PathKind::Prefix, normal.strip_suffix('/').unwrap_or(&normal)),
        _ => (PathKind::Exact, &*normal),
    };
    Ok((PathKey { kind, text: builder.text(text), is_fallback: false }, string_prefix))
}

fn route_match(builder: &mut Builder, one: &Match, string_prefix: Range, rule: u32) -> RouteMatch {
    let method = one.method.as_deref().map_or(Range::default(), |method| builder.text(method));
    let headers = one.headers.iter().map(|(name, value)| (name.to_ascii_lowercase(), value));
    let headers = builder.conditions(headers);
    let header_patterns = builder.field_patterns(&one.header_patterns);
    let params = one.params.iter().map(|(name, value)| (name.clone(), value));
    let params = builder.conditions(params);
    RouteMatch { string_prefix, method, headers, header_patterns, params, rule }
}

/// Adds a hostname pattern, as yet without paths, to the host table and returns its index.
fn lay_out_host(builder: &mut Builder, host: HostKey, parent: u32) -> u32 {
    builder.config.hosts.push(Host {
        listener: host.listener,
        pattern: host.name,
        kind: host.kind,
        has_exact: false,
        depths: 0,
        root: NONE,
        patterns: Range::default(),
        parent,
    });
    builder.config.hosts.len() as u32 - 1
}

/// Writes the path rows of one host. Its matches must already be sorted.
fn lay_out_paths(
    builder: &mut Builder,
    host: u32,
    found: &mut [Candidate],
    all: &[RouteMatch],
    hashes: &mut Vec<u64>,
) {
    let first = builder.config.paths.len();
    for found in found.chunk_by_mut(|a, b| a.path == b.path) {
        let PathKey { kind, text, is_fallback } = found[0].path;
        sort_by_date(found);
        let start = builder.config.matches.len();
        builder.config.matches.extend(found.iter().map(|one| all[one.row as usize]));
        let matches = rows(start, builder.config.matches.len());
        let row = builder.config.paths.len() as u32;
        let path = builder.texts.get(text);
        let entry = &mut builder.config.hosts[host as usize];
        let (mut parent, mut hash) = (NONE, 0);
        match kind {
            PathKind::Exact => entry.has_exact = true,
            // Patterns sort last, so their rows are contiguous.
            PathKind::Pattern if entry.patterns.len == 0 => {
                entry.patterns = Range { start: row, len: 1 };
            }
            PathKind::Pattern => entry.patterns.len += 1,
            PathKind::Prefix => {
                entry.depths |= 1 << path.matches('/').count();
                if path.is_empty() {
                    entry.root = row;
                }
                let seed = path_hash(host, PathKind::Prefix, b"");
                let parts = path.split('/').skip(1);
                hash = parts.fold(seed, |hash, part| hash_exact(hash, part.as_bytes()));
                parent = shorter(&builder.config.paths, first, path, &builder.texts);
            }
        }
        if kind != PathKind::Prefix {
            hash = path_hash(host, kind, path.as_bytes());
        }
        hashes.push(hash);
        let pattern = if kind == PathKind::Pattern { builder.pattern_at(text) } else { NONE };
        builder.config.paths.push(PathEntry {
            host,
            path: text,
            kind,
            parent,
            pattern,
            is_fallback,
            matches,
        });
    }
}

/// Reorders equally specific matches of one path so that older routes come first. Routes without a
/// timestamp keep their positions.
fn sort_by_date(found: &mut [Candidate]) {
    if found.len() < 2 {
        return;
    }
    for equals in found.chunk_by_mut(|a, b| a.specificity == b.specificity) {
        let dated = equals.iter().filter(|one| one.seniority.is_some());
        let mut dated: Vec<Candidate> = dated.copied().collect();
        dated.sort_unstable_by_key(|one| (one.seniority, one.position));
        let places = equals.iter_mut().filter(|one| one.seniority.is_some());
        places.zip(dated).for_each(|(place, one)| *place = one);
    }
}

/// Returns the index in `paths` of the longest path prefix that is shorter than `path` and covers
/// it, or `NONE`. Only the current host's paths, from index `first` on, are searched.
fn shorter(paths: &[PathEntry], first: usize, path: &str, texts: &Texts) -> u32 {
    let own = &paths[first..];
    let mut rest = path;
    while let Some((parent, _)) = rest.rsplit_once('/').filter(|_| !own.is_empty()) {
        let wanted = (parent.len() as u32, parent);
        let key = |one: &PathEntry| (one.path.len, texts.get(one.path));
        if let Ok(found) = own.binary_search_by(|one| key(one).cmp(&wanted)) {
            return (first + found) as u32;
        }
        rest = parent;
    }
    NONE
}

/// Records a listener's catch-all host and the lengths of its wildcard hostnames, for lookups.
/// `general` is the index range of those entries in the host table.
fn index_wildcards(builder: &mut Builder, listener: u32, general: ops::Range<usize>) {
    let (first, hosts) = (general.start, &builder.config.hosts[general]);
    let any =
        hosts.first().filter(|host| host.kind == HostKind::Any).map_or(NONE, |_| first as u32);
    let wildcards = hosts.iter().filter(|host| host.kind == HostKind::Wildcard);
    let mut lengths: Vec<u32> = wildcards.map(|host| host.pattern.len).collect();
    lengths.reverse();
    lengths.dedup();
    let start = builder.config.lengths.len();
    builder.config.lengths.extend(lengths);
    let wildcard_lengths = rows(start, builder.config.lengths.len());
    let listener = &mut builder.config.listeners[listener as usize];
    (listener.any, listener.wildcard_lengths) = (any, wildcard_lengths);
}
