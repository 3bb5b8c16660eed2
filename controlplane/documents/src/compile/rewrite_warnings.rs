//! Finds URLRewrite filters that lead to a path which an AccessPolicy protects.
//!
//! The proxy checks the new path against that policy, which may deny more than the author expects.

use std::collections::BTreeMap;

use routing::config::filters::{Filter, Filters, PathChange, Rewrite};
use routing::config::{CompiledConfig, RuleId};

use crate::resources::model::Id;
use crate::resources::{Diagnostic, DocumentIndex};

/// A rule whose rewritten requests reach a path that a policy protects.
#[derive(Clone, Debug)]
pub(crate) struct Bypass {
    route: String,
    rule: String,
    policy: String,
    path: String,
}

pub(super) fn bypasses(config: &CompiledConfig) -> Vec<Bypass> {
    let rules = (0..config.rules()).map(RuleId);
    let filters: BTreeMap<RuleId, Filters> =
        rules.filter_map(|rule| Some((rule, config.rule(rule).filters()?))).collect();
    let rewrites = filters.iter().flat_map(|(rule, filters)| {
        filters.all().filter_map(|filter| match filter {
            Filter::Rewrite(Rewrite { path: Some(change), .. }) => Some((*rule, change)),
            _ => None,
        })
    });
    let rewrites: Vec<_> = rewrites.collect();
    if rewrites.is_empty() || filters.values().all(|it| it.access.is_empty()) {
        return Vec::new();
    }
    // The paths that a policy names, and those of the rules that have it.
    let mut protected: Vec<(RuleId, &str, &str)> = Vec::new();
    for (rule, filters) in &filters {
        for access in &filters.access {
            let paths = access.rules.iter().flat_map(|it| &it.paths);
            protected.extend(paths.map(|path| (*rule, &*access.policy, &**path)));
        }
    }
    let named = protected.len();
    for row in config.route_rows().filter(|row| row.path_type != "RegularExpression") {
        let policies = filters.get(&row.rule).into_iter().flat_map(|it| &it.access);
        protected.extend(policies.map(|access| (row.rule, &*access.policy, row.path)));
    }
    let bypass = |(rule, change): (RuleId, &PathChange)| {
        let view = config.rule(rule);
        let is_bypassed = |(n, (owner, policy, path)): &(usize, &(RuleId, &str, &str))| {
            let has_policy = filters[&rule].access.iter().any(|it| it.policy == *policy);
            let mut backends = config.rule(*owner).backends();
            reaches(change, path)
                && (*n < named || !has_policy)
                && backends.any(|backend| view.backends().any(|own| own == backend))
        };
        let (_, (_, policy, path)) = protected.iter().enumerate().find(is_bypassed)?;
        let [route, rule, policy, path] =
            [view.route(), view.name(), policy, path].map(String::from);
        Some(Bypass { route, rule, policy, path })
    };
    rewrites.into_iter().filter_map(bypass).collect()
}

/// Whether the path rewrite can move a request from outside the prefix `protected` to inside it.
fn reaches(change: &PathChange, protected: &str) -> bool {
    let is_below = |path: &str, prefix: &str| {
        let rest = path.strip_prefix(prefix.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let overlaps = |prefix: &str| is_below(prefix, protected) || is_below(protected, prefix);
    protected != "/"
        && match change {
            PathChange::Full(to) => is_below(to, protected),
            PathChange::Prefix(from, to) => overlaps(to) && !overlaps(from),
        }
}

impl Bypass {
    /// Returns the warning that a URL rewrite reaches a protected path, with the source location of
    /// the route or the AccessPolicy. `None` if the document index `known` has neither.
    pub(super) fn warning(&self, known: &DocumentIndex) -> Option<Diagnostic> {
        let Self { route, rule, policy, path } = self;
        let place = |kind, name: &str| {
            let (namespace, name) = name.split_once('/')?;
            known.place(kind, &Id { namespace: namespace.into(), name: name.into() })
        };
        let location = place("HTTPRoute", route).or_else(|| place("AccessPolicy", policy))?;
        let text = format!(
            "the URLRewrite in rule {rule} of HTTPRoute {route} leads to {path}, but AccessPolicy \
             {policy} protects that path, and also applies to the rewritten requests"
        );
        Some(Diagnostic::new(location, text))
    }
}
