//! Estimates which backends and files each rule protects, as the proxy decides it for a request.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use routing::config::filters::{Filter, Filters};
use routing::config::handoffs::Handoff;
use routing::config::reroute_filters::Visibility;
use routing::config::{CompiledConfig, RouteRow, RuleId};

/// Something that a request can be delivered to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Destination<'c> {
    /// The backend with this number.
    Backend(u32),
    /// The files of this directory.
    Files(&'c str),
}

/// The rules of each host, by their names and by their paths.
pub(super) struct DestinationIndex<'c> {
    config: &'c CompiledConfig,
    filters: &'c BTreeMap<RuleId, Filters>,
    hosts: HashMap<String, HostRules<'c>>,
}

#[derive(Default)]
struct HostRules<'c> {
    named: HashMap<&'c str, RuleId>,
    /// The rules of each prefix, which has no last slash.
    prefixes: HashMap<&'c str, Vec<RuleId>>,
}

impl<'c> DestinationIndex<'c> {
    pub(super) fn new(config: &'c CompiledConfig, filters: &'c BTreeMap<RuleId, Filters>) -> Self {
        let mut hosts: HashMap<String, HostRules<'c>> = HashMap::new();

        for row in config.route_rows() {
            let host = hosts.entry(row.host).or_default();
            if filters.get(&row.rule).is_some_and(|it| it.visibility() == Visibility::Named) {
                host.named.insert(config.rule(row.rule).name(), row.rule);
            } else if row.path_type == "PathPrefix" {
                host.prefixes.entry(row.path.trim_end_matches('/')).or_default().push(row.rule);
            }
        }
        Self { config, filters, hosts }
    }

    /// The named rule of a host.
    pub(super) fn named_rule(&self, host: &str, name: &str) -> Option<RuleId> {
        self.hosts.get(host)?.named.get(name).copied()
    }

    /// The destinations of a match's rule, and of the rules to which that hands requests.
    pub(super) fn reached_from(&self, row: &RouteRow<'_>) -> BTreeSet<Destination<'c>> {
        self.reached(&row.host, row.rule)
    }

    /// The destinations that a match protects. Without any of its own, it has those of the next rule
    /// that matches its path.
    pub(super) fn protected_by(&self, row: &RouteRow<'_>) -> BTreeSet<Destination<'c>> {
        let rules = [row.rule].into_iter().chain(self.rules_above(&row.host, row.path));
        let mut sets = rules.map(|rule| self.reached(&row.host, rule));

        sets.find(|set| !set.is_empty()).unwrap_or_default()
    }

    /// Whether a backend may get the requests of a rule.
    pub(super) fn reaches_backend(&self, host: &str, rule: RuleId) -> bool {
        self.reached(host, rule).iter().any(|it| matches!(it, Destination::Backend(_)))
    }

    fn reached(&self, host: &str, first: RuleId) -> BTreeSet<Destination<'c>> {
        let mut destinations = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut pending = vec![first];

        while let Some(rule) = pending.pop() {
            if !visited.insert(rule) {
                continue;
            }

            let view = self.config.rule(rule);
            destinations.extend(view.backends().flatten().map(|id| Destination::Backend(id.0)));

            let Some(filters) = self.filters.get(&rule) else { continue };
            destinations.extend(filters.all().filter_map(|filter| match filter {
                Filter::StaticFiles(files) => Some(Destination::Files(&files.root)),
                _ => None,
            }));

            for handoff in filters.handoffs(view.backends().len() > 0) {
                match handoff {
                    Handoff::Named(name) => pending.extend(self.named_rule(host, &name)),
                    Handoff::AnyNamed => {
                        pending
                            .extend(self.hosts.get(host).iter().flat_map(|it| it.named.values()));
                    }
                    Handoff::Path(path) => {
                        let path = String::from_utf8_lossy(&path);
                        pending.extend(self.rules_above(host, &path).next());
                    }
                }
            }
        }
        destinations
    }

    /// The rules whose prefixes contain `path`, from the longest prefix on.
    pub(super) fn rules_above<'a>(
        &'a self,
        host: &str,
        path: &'a str,
    ) -> impl Iterator<Item = RuleId> + 'a {
        let rules = self.hosts.get(host);
        prefixes_of(path).filter_map(move |prefix| rules?.prefixes.get(prefix)).flatten().copied()
    }
}

/// A path and the directories above it, each without a last slash.
pub(super) fn prefixes_of(path: &str) -> impl Iterator<Item = &str> {
    let first = path.trim_end_matches('/');
    std::iter::successors(Some(first), |path| Some(path.rsplit_once('/')?.0))
}
