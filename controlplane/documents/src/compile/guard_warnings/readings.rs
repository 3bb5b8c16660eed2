//! Finds the rules that refuse or take requests which they do not match: other spellings, and the
//! queries of rewrites.

use std::collections::HashMap;

use routing::config::extension_filters::PathDecoding;
use routing::config::filters::{Filter, PathChange, Rewrite};
use routing::config::reroute_filters::{Reroute, TryFiles, Visibility};
use routing::config::{RouteRow, RuleId};

use super::{GuardWarning, Site, fixed_start};
use crate::compile::destinations::Destination;

/// For each host and destination, the first rule that may pair a path with another query.
#[derive(Default)]
pub(super) struct QueryBuilders<'c> {
    rewrites: HashMap<(&'c str, Destination<'c>), RuleId>,
    /// Only policies judge the query of a script.
    scripts: HashMap<(&'c str, Destination<'c>), RuleId>,
}

impl<'c> QueryBuilders<'c> {
    pub(super) fn of(site: &Site<'c>, rows: &'c [RouteRow<'c>]) -> Self {
        let mut builders = Self::default();

        for row in rows {
            for filter in site.filters_of(row.rule).filter(|it| may_build_query(it)) {
                let rules = match filter {
                    Filter::Lua(_) => &mut builders.scripts,
                    _ => &mut builders.rewrites,
                };

                for destination in site.destinations.reached_from(row) {
                    rules.entry((&*row.host, destination)).or_insert(row.rule);
                }
            }
        }
        builders
    }
}

impl<'c> Site<'c> {
    /// The warning for a rule that changes the course of requests which it does not match.
    pub(super) fn reading_warning(
        &self,
        row: &'c RouteRow<'c>,
        query_builders: &QueryBuilders<'c>,
    ) -> Option<GuardWarning> {
        if self.filters.get(&row.rule).is_some_and(|it| it.visibility() != Visibility::Public) {
            return None;
        }

        self.query_warning(row, query_builders)
            .or_else(|| self.condition_warning(row))
            .or_else(|| self.files_warning(row))
    }

    /// The warning for a guard that matches a query, beside a rewrite with the same destination.
    fn query_warning(
        &self,
        row: &'c RouteRow<'c>,
        query_builders: &QueryBuilders<'c>,
    ) -> Option<GuardWarning> {
        let matches_query =
            !row.params.is_empty() || row.headers.iter().any(|(name, _)| *name == ":query");
        if !matches_query || !self.judges_built_paths(row) {
            return None;
        }

        let protected = self.destinations.protected_by(row);
        let has_policy = self.has_policy_for_built_paths(row.rule);
        let mut builders = protected.iter().filter_map(|destination| {
            let key = (&*row.host, *destination);
            let script = query_builders.scripts.get(&key).filter(|_| has_policy);
            query_builders.rewrites.get(&key).or(script)
        });
        let builder = *builders.find(|builder| **builder != row.rule)?;

        let text = format!(
            "{} also judges the queries of rewrites, such as that of {}, so such requests may get 403 \
             unless the first rule or its policy has clientPathOnly: true",
            self.name(row.rule),
            self.name(builder),
        );
        Some(self.about([row.rule, builder], text))
    }

    /// The warning for a filter that refuses paths by a general pattern.
    fn condition_warning(&self, row: &RouteRow<'_>) -> Option<GuardWarning> {
        // A pattern that names a directory below the rule's refuses only the spellings of that.
        let is_general = |filter: &&Filter| match filter {
            Filter::Reroute(Reroute { pattern, .. })
            | Filter::TryFiles(TryFiles { pattern, .. }) => {
                pattern.as_deref().map_or("", fixed_start).trim_end_matches('/').len()
                    <= row.path.len()
            }
            _ => false,
        };

        let mut general = self.filters_of(row.rule).filter(is_general);
        if !general.any(|it| self.refuses_by_path(&row.host, it))
            || self.decodes_paths(row.rule)
            || !self.destinations.reaches_backend(&row.host, row.rule)
        {
            return None;
        }

        let text = format!(
            "{} refuses some paths, and so also the requests that a backend may read as one of them, \
             such as /a%2Fb or /a/b;c for /a/b",
            self.name(row.rule)
        );
        Some(self.about([row.rule; 2], text))
    }

    /// The warning for a rule with StaticFiles that takes spellings from the rule of a backend.
    fn files_warning(&self, row: &RouteRow<'_>) -> Option<GuardWarning> {
        if !self.filters_of(row.rule).any(|it| matches!(it, Filter::StaticFiles(_)))
            || self.config.rule(row.rule).backends().len() > 0
            || self.decodes_paths(row.rule)
        {
            return None;
        }

        let mut above = self.destinations.rules_above(&row.host, fixed_start(row.path));
        let next = above.find(|rule| *rule != row.rule)?;
        if !self.destinations.reaches_backend(&row.host, next) {
            return None;
        }

        let has_policies = |rule| {
            self.filters.get(&rule).is_some_and(|it| !it.access.is_empty() || !it.auth.is_empty())
        };
        let hands_on = self.destinations.reaches_backend(&row.host, row.rule);
        let name = self.name(row.rule);
        let other = self.name(next);

        let text = if hands_on && has_policies(next) && !has_policies(row.rule) {
            format!(
                "{name} also takes spellings of its paths such as /a%2Fb, and hands them on as /a/b, \
                 since they have missed the policies of {other}"
            )
        } else if !hands_on && row.path_type == "RegularExpression" && !row.path.ends_with(".*") {
            format!(
                "{name} also takes spellings of its paths such as /a.png;jsessionid=1, which then do \
                 not reach the backend of {other}"
            )
        } else {
            return None;
        };
        Some(self.about([row.rule, next], text))
    }

    /// Whether a rule may refuse a built path, by itself, by a script or by a policy.
    fn judges_built_paths(&self, row: &RouteRow<'_>) -> bool {
        let filters = || self.filters_of(row.rule);
        let is_exempt =
            filters().any(|it| matches!(it, Filter::RequestOptions(it) if it.is_client_path_only));
        let has_script =
            filters().any(|it| matches!(it, Filter::Lua(lua) if lua.request.is_some()));

        self.has_policy_for_built_paths(row.rule)
            || !is_exempt && (has_script || self.is_closed(row))
    }

    fn has_policy_for_built_paths(&self, rule: RuleId) -> bool {
        self.filters.get(&rule).is_some_and(|it| {
            it.access.iter().any(|access| !access.is_client_path_only)
                || it.auth.iter().any(|auth| !auth.is_client_path_only)
        })
    }

    fn decodes_paths(&self, rule: RuleId) -> bool {
        self.filters_of(rule).any(|filter| match filter {
            Filter::RequestOptions(options) => options.path_decoding != PathDecoding::Never,
            _ => false,
        })
    }
}

/// Whether a filter may build a query, or take the client's query to a fixed path.
pub(super) fn may_build_query(filter: &Filter) -> bool {
    match filter {
        Filter::Rewrite(Rewrite { path: Some(PathChange::Full(_)), .. }) => true,
        Filter::RegexRewrite(rewrite) => rewrite.redirect.is_none(),
        Filter::Reroute(reroute) => reroute.target.rule.is_some() && reroute.target.path.is_some(),
        Filter::Lua(lua) => lua.request.as_ref().is_some_and(|it| it.contains("set_query")),
        _ => false,
    }
}
