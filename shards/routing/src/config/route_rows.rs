//! Lists the routing table in match order, for the admin API and the CLI. Not used for requests.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::tables::{
    ArchivedConfig, ArchivedFieldMatch, ArchivedHostKind, ArchivedPathEntry, ArchivedPathKind,
    ArchivedRange, ArchivedRouteMatch,
};
use super::{PortId, RuleId};

/// One row of the routing table: a match of a route at one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteRow<'a> {
    /// The listener's port.
    pub port: PortId,
    /// The host pattern: `example.com`, `*.example.com`, or `*` for all names.
    pub host: String,
    /// The path, prefix or regular expression to match.
    pub path: &'a str,
    /// Gateway API's path type: `Exact`, `PathPrefix` or `RegularExpression`. Ingresses also have
    /// `StringPrefix`.
    pub path_type: &'static str,
    /// The required method, if any.
    pub method: Option<&'a str>,
    /// Required headers: name, and exact value or regular expression.
    pub headers: Vec<(&'a str, &'a str)>,
    /// Required query parameters: name and value.
    pub params: Vec<(&'a str, &'a str)>,
    /// The rule that handles matching requests.
    pub rule: RuleId,
}

impl ArchivedConfig {
    /// How many rows [`Self::route_rows`] has.
    #[must_use]
    pub fn route_row_count(&self) -> usize {
        self.matches.len()
    }

    /// All matches in order of precedence. A request uses the first row that it matches at its
    /// listener.
    pub fn route_rows(&self) -> impl Iterator<Item = RouteRow<'_>> {
        let mut paths: Vec<&ArchivedPathEntry> = self.paths.iter().collect();
        paths.sort_by_key(|path| self.precedence(path));
        let ports = self.ports_of_listeners();
        paths.into_iter().flat_map(move |path| {
            let port = ports[self.listener_of(path)];
            path.matches.of(&self.matches).iter().map(move |one| self.route_row(port, path, one))
        })
    }

    /// Lists the route matches that can never be reached because another rule has an equal match,
    /// each with the ID of that other rule.
    pub fn unreached_rows(&self) -> impl Iterator<Item = (RouteRow<'_>, RuleId)> {
        let ports = self.ports_of_listeners();
        let shared = self.paths.iter().filter(|path| path.matches.len.to_native() > 1);
        shared.flat_map(move |path| {
            let (port, mut first) = (ports[self.listener_of(path)], HashMap::new());
            path.matches.of(&self.matches).iter().filter_map(move |one| {
                let mut fields = self.fields(one);
                fields.iter_mut().for_each(|pairs| pairs.sort_unstable());
                match first.entry((self.name(&one.string_prefix), self.name(&one.method), fields)) {
                    Entry::Vacant(free) => {
                        free.insert(one.rule.to_native());
                        None
                    }
                    Entry::Occupied(taken) => (*taken.get() != one.rule.to_native())
                        .then(|| (self.route_row(port, path, one), RuleId(*taken.get()))),
                }
            })
        })
    }

    fn ports_of_listeners(&self) -> Vec<PortId> {
        let mut ports = vec![PortId(0); self.listeners.len()];
        for (port, row) in self.ports.iter().enumerate() {
            let first = row.listeners.start.to_native() as usize;
            ports[first..first + row.listeners.len.to_native() as usize].fill(PortId(port as u32));
        }
        ports
    }

    fn listener_of(&self, path: &ArchivedPathEntry) -> usize {
        self.hosts[path.host.to_native() as usize].listener.to_native() as usize
    }

    /// A match's conditions on headers, header patterns and query parameters.
    fn fields<'a>(&'a self, one: &'a ArchivedRouteMatch) -> [Vec<(&'a str, &'a str)>; 3] {
        let fields = |range: &'a ArchivedRange| -> Vec<(&'a str, &'a str)> {
            let fields: &[ArchivedFieldMatch] = range.of(&self.field_matches);
            fields.iter().map(|field| (self.name(&field.name), self.name(&field.value))).collect()
        };
        let patterns = one.header_patterns.of(&self.field_patterns).iter().map(|field| {
            let pattern = &self.patterns[field.pattern.to_native() as usize];
            (self.name(&field.name), self.name(pattern))
        });
        [fields(&one.headers), patterns.collect(), fields(&one.params)]
    }

    /// The sort key that lists routing table entries in the order in which requests are matched
    /// against them. Hostnames that cannot overlap are sorted alphabetically.
    fn precedence<'a>(&'a self, path: &'a ArchivedPathEntry) -> impl Ord + use<'a> {
        let host = &self.hosts[path.host.to_native() as usize];
        let (kind, length) = match host.kind {
            ArchivedHostKind::Exact => (0, 0),
            ArchivedHostKind::Wildcard => (1, host.pattern.len.to_native()),
            ArchivedHostKind::Any => (2, 0),
        };
        let text = self.bytes(&path.path);
        let name = (kind, Reverse(length), self.bytes(&host.pattern));
        // Of exact paths and prefixes alone the longer one decides; expressions stand between them.
        let rank = match path.kind {
            _ if host.patterns.len.to_native() == 0 => 0,
            ArchivedPathKind::Exact => 0,
            ArchivedPathKind::Pattern if path.is_fallback => 3,
            ArchivedPathKind::Pattern => 1,
            ArchivedPathKind::Prefix if text.is_empty() => 4,
            ArchivedPathKind::Prefix => 2,
        };
        let is_exact = matches!(path.kind, ArchivedPathKind::Exact);
        (host.listener.to_native(), name, rank, Reverse(text.len()), text, !is_exact)
    }

    fn route_row<'a>(
        &'a self,
        port: PortId,
        path: &'a ArchivedPathEntry,
        one: &'a ArchivedRouteMatch,
    ) -> RouteRow<'a> {
        let host = &self.hosts[path.host.to_native() as usize];
        let name = self.name(&host.pattern);
        let [mut headers, patterns, params] = self.fields(one);
        headers.extend(patterns);
        let texts = [&one.string_prefix, &path.path].map(|text| self.name(text));
        RouteRow {
            port,
            host: match host.kind {
                ArchivedHostKind::Exact => name.to_owned(),
                ArchivedHostKind::Wildcard => format!("*.{name}"),
                ArchivedHostKind::Any => "*".into(),
            },
            path: texts.into_iter().find(|text| !text.is_empty()).unwrap_or("/"),
            path_type: match path.kind {
                ArchivedPathKind::Exact => "Exact",
                ArchivedPathKind::Prefix if texts[0].is_empty() => "PathPrefix",
                ArchivedPathKind::Prefix => "StringPrefix",
                ArchivedPathKind::Pattern => "RegularExpression",
            },
            method: Some(self.name(&one.method)).filter(|method| !method.is_empty()),
            headers,
            params,
            rule: RuleId(one.rule.to_native()),
        }
    }
}
