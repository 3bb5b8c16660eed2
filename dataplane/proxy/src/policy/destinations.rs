//! Decides whether one rule protects the backends or files of another.
//!
//! A rule protects its destinations: its backends, its files, and those of the rules to which it hands
//! requests. A rule without any, such as one that only responds, protects those of the next rule that
//! matches the path, or all if there is none.

#![forbid(unsafe_code)]

use std::os::unix::ffi::OsStringExt;

use routing::config::filters::{Filter, Filters, Rewrite};
use routing::config::handoffs::Handoff;
use routing::config::reroute_filters::{Visibility, namespace_of, write_rule_key};
use routing::config::{CompiledConfig, RuleId, RuleView};

use super::rule_plan::RulePlan;
use crate::ActiveConfig;
use crate::path_readings::PathMatcher;

/// Maximum number of rules that one search visits. Beyond it, the destination counts as shared.
const MAX_VISITED_RULES: usize = 32;

/// How the destinations of two rules relate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Overlap {
    /// No rule that matches the path has a destination.
    Unknown,
    Distinct,
    /// Both serve files or share a backend, but the path names another file or is for another host.
    OtherResource,
    Shared,
}

/// The destinations of a rule besides its backends.
#[derive(Debug, Default)]
pub(crate) struct Destinations {
    roots: Vec<FileRoot>,
    /// The `Host` that a URLRewrite gives the backend.
    hostname: Option<String>,
    /// The key of each named rule to which the rule may hand a request.
    named_keys: Vec<Vec<u8>>,
    /// The fixed text of each path with which the rule may route a request again.
    paths: Vec<Vec<u8>>,
    /// If a script chooses among the named rules, the common start of their keys.
    key_prefix: Option<Vec<u8>>,
}

/// Maps paths to the files of one StaticFiles filter.
#[derive(Debug)]
struct FileRoot {
    directory: Vec<u8>,
    strip_prefix: Vec<u8>,
}

/// A search for the destinations that a path has.
struct Search<'a> {
    matcher: &'a PathMatcher<'a>,
    own: RuleId,
    path: &'a [u8],
    visited: [RuleId; MAX_VISITED_RULES],
    visited_len: usize,
}

impl Destinations {
    /// Accesses the file system, so a shard must not call it.
    pub(crate) fn new(filters: &Filters, rule: RuleView<'_>) -> Self {
        let mut destinations = Self::default();

        for filter in filters.all() {
            if let Filter::Rewrite(Rewrite { hostname: Some(hostname), .. }) = filter {
                destinations.hostname = Some(hostname.clone());
            }

            let Filter::StaticFiles(files) = filter else { continue };
            let root = std::fs::canonicalize(&files.root).unwrap_or_else(|_| (&files.root).into());

            destinations.roots.push(FileRoot {
                directory: root.into_os_string().into_vec(),
                strip_prefix: files.strip_prefix.clone().into_bytes(),
            });
        }

        for handoff in filters.handoffs(rule.backends().len() > 0) {
            match handoff {
                Handoff::Named(name) => destinations.named_keys.push(rule_key(rule, &name)),
                Handoff::AnyNamed => destinations.key_prefix = Some(rule_key(rule, "")),
                Handoff::Path(path) => destinations.paths.push(path),
            }
        }
        destinations
    }

    /// Whether the rule may hand a request to another one, other than for an error page.
    pub(crate) fn has_handoffs(&self) -> bool {
        !self.named_keys.is_empty() || !self.paths.is_empty() || self.key_prefix.is_some()
    }

    /// Whether the rule hands requests to the same places as `other`.
    pub(crate) fn has_handoffs_of(&self, other: &Self) -> bool {
        self.named_keys == other.named_keys
            && self.paths == other.paths
            && self.key_prefix == other.key_prefix
    }
}

impl FileRoot {
    fn file_of<'a>(&'a self, path: &'a [u8]) -> Option<impl Iterator<Item = &'a u8>> {
        let directory = self.directory.strip_suffix(b"/").unwrap_or(&self.directory);
        Some(directory.iter().chain(path.strip_prefix(&self.strip_prefix[..])?))
    }

    fn has_same_file(&self, other: &Self, path: &[u8]) -> bool {
        self.file_of(path).zip(other.file_of(path)).is_some_and(|(own, other)| own.eq(other))
    }
}

/// The key of the named rule `name` in the namespace of `rule`.
fn rule_key(rule: RuleView<'_>, name: &str) -> Vec<u8> {
    let mut key = Vec::new();
    write_rule_key(namespace_of(rule.route_bytes()), name.as_bytes(), &mut key);
    key
}

/// The distinct keys of a configuration's named rules.
pub(crate) fn named_rule_keys(config: &CompiledConfig, plans: &[RulePlan]) -> Vec<Vec<u8>> {
    let is_named = |plan: &RulePlan| {
        plan.filters.as_ref().is_some_and(|plan| plan.options.visibility == Visibility::Named)
    };
    let rules = (0..).zip(plans).filter(|(_, plan)| is_named(plan));
    let rules = rules.map(|(number, _)| config.rule(RuleId(number)));

    let mut keys: Vec<_> = rules.map(|rule| rule_key(rule, rule.name())).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl ActiveConfig {
    /// Whether two rules themselves may serve the same resources: they share a backend or a backend's
    /// first endpoint, or both serve files.
    pub(crate) fn share_backend(&self, one: RuleId, other: RuleId) -> bool {
        let backends = |rule| self.config.rule(rule).backends().flatten();
        let addresses = |id| self.members(id).map(|place| self.endpoints[place as usize].address);
        let are_same =
            |a, b| a == b || addresses(a).take(1).any(|it| addresses(b).any(|own| own == it));

        backends(one).any(|a| backends(other).any(|b| are_same(a, b)))
            || !self.roots(one).is_empty() && !self.roots(other).is_empty()
    }

    /// Whether a rule has a backend or files of its own.
    pub(crate) fn has_destination(&self, rule: RuleId) -> bool {
        self.config.rule(rule).backends().len() > 0 || !self.roots(rule).is_empty()
    }

    fn hostname(&self, rule: RuleId) -> Option<&str> {
        self.rule_plans[rule.0 as usize].filters.as_ref()?.destinations.hostname.as_deref()
    }

    fn roots(&self, rule: RuleId) -> &[FileRoot] {
        self.rule_plans[rule.0 as usize].filters.as_ref().map_or(&[], |it| &it.destinations.roots)
    }
}

impl PathMatcher<'_> {
    /// How the destinations that `path` has in the rule `other` relate to the backends and files of
    /// the rule `own` itself. The rules to which `own` hands a request make their own checks.
    pub(crate) fn overlap(&self, own: RuleId, other: RuleId, path: &[u8]) -> Overlap {
        if !self.served.has_destination(own) {
            return Overlap::Distinct;
        }

        let visited = [other; MAX_VISITED_RULES];
        let mut search = Search { matcher: self, own, path, visited, visited_len: 0 };
        let mut next = Some(other);

        while let Some(rule) = next {
            if let Some(overlap) = search.visit(rule) {
                return overlap;
            }
            next = self.find_among(path, &|rule| !search.has_visited(rule)).map(|it| it.rule);
        }

        // A request that gets another host leaves the site of `other`.
        if self.served.hostname(own).is_some() { Overlap::Distinct } else { Overlap::Unknown }
    }
}

impl Search<'_> {
    fn has_visited(&self, rule: RuleId) -> bool {
        self.visited[..self.visited_len].contains(&rule)
    }

    /// The closest overlap among all destinations of a rule. `None` if it has none.
    fn visit(&mut self, rule: RuleId) -> Option<Overlap> {
        if self.has_visited(rule) {
            return None;
        }
        let Some(slot) = self.visited.get_mut(self.visited_len) else {
            return Some(Overlap::Shared);
        };
        *slot = rule;
        self.visited_len += 1;

        let matcher = self.matcher;
        let mut closest = self.direct_overlap(rule);
        let plan = matcher.served.rule_plans[rule.0 as usize].filters.as_ref();
        let Some(plan) = plan.filter(|_| closest != Some(Overlap::Shared)) else { return closest };
        let Destinations { named_keys, paths, key_prefix, .. } = &plan.destinations;

        let by_name = named_keys.iter().filter_map(|key| matcher.find_named(key));
        let by_path = paths.iter().filter_map(|path| Some(matcher.find(path)?.rule));
        for target in by_name.chain(by_path) {
            closest = closest.max(self.visit(target));
        }

        if let Some(prefix) = key_prefix {
            let keys = &matcher.served.named_rule_keys;
            let first = keys.partition_point(|key| key < prefix);
            let keys = keys[first..].iter().take_while(|key| key.starts_with(prefix));
            for target in keys.filter_map(|key| matcher.find_named(key)) {
                closest = closest.max(self.direct_overlap(target));
            }
        }
        closest
    }

    /// The overlap with the backends and files of a rule itself. `None` if it has none.
    fn direct_overlap(&self, rule: RuleId) -> Option<Overlap> {
        let served = self.matcher.served;
        if !served.share_backend(self.own, rule) {
            return served.has_destination(rule).then_some(Overlap::Distinct);
        }

        let has_backends = |rule| served.config.rule(rule).backends().len() > 0;
        let has_own_file = |root: &FileRoot| {
            served.roots(self.own).iter().any(|own| own.has_same_file(root, self.path))
        };
        let has_same_host =
            served.hostname(self.own).is_none_or(|own| served.hostname(rule) == Some(own));
        let is_shared = has_backends(self.own) && has_backends(rule) && has_same_host
            || served.roots(rule).iter().any(has_own_file);

        Some(if is_shared { Overlap::Shared } else { Overlap::OtherResource })
    }
}
