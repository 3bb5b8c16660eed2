//! Finds the rules whose scripts may need the cache to judge a request that another rule has rewritten.

use std::collections::{BTreeMap, HashMap};

use routing::config::filters::{Filter, Filters};
use routing::config::{BackendId, CompiledConfig, RouteRow, RuleId};

/// The matches of the rules that judge rewritten paths with scripts that can call commands.
pub(super) struct ScriptIndex<'c> {
    config: &'c CompiledConfig,
    filters: &'c BTreeMap<RuleId, Filters>,
    /// By host and backend, since a script is only asked about the rewrites that share both.
    guards: HashMap<String, HashMap<Option<BackendId>, Vec<Guard<'c>>>>,
}

/// A script, and one match of its rule.
struct Guard<'c> {
    row: RouteRow<'c>,
    script: &'c str,
    /// An estimate from the script's text.
    may_read_path: bool,
}

impl<'c> ScriptIndex<'c> {
    pub(super) fn new(config: &'c CompiledConfig, filters: &'c BTreeMap<RuleId, Filters>) -> Self {
        let mut index = Self { config, filters, guards: HashMap::new() };

        for row in config.route_rows() {
            let Some(rule_filters) = filters.get(&row.rule) else { continue };
            if !is_client_path_only(rule_filters) {
                scripts_with_cache(rule_filters).for_each(|script| index.insert(&row, script));
            }
        }
        index
    }

    fn insert(&mut self, row: &RouteRow<'c>, script: &'c str) {
        let may_read_path = script.contains("path") || script.contains("request.uri");
        let by_backend = self.guards.entry(row.host.clone()).or_default();

        for backend in self.config.rule(row.rule).backends() {
            let guard = Guard { row: row.clone(), script, may_read_path };
            by_backend.entry(backend).or_default().push(guard);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.guards.is_empty()
    }

    /// The matches of other rules whose scripts may need a reply that no script of `own` has got.
    pub(super) fn needing_replies(
        &self,
        own: &RouteRow<'_>,
    ) -> impl Iterator<Item = &RouteRow<'c>> {
        let rule = own.rule;
        let own_filters = self.filters.get(&rule);
        let own_scripts: Vec<_> = own_filters.into_iter().flat_map(scripts_with_cache).collect();

        let by_backend = self.guards.get(&own.host);
        let backends = self.config.rule(rule).backends();
        let guards = backends.filter_map(move |backend| by_backend?.get(&backend)).flatten();

        guards
            .filter(move |guard| guard.row.rule != rule)
            .filter(move |guard| guard.may_read_path || !own_scripts.contains(&guard.script))
            .map(|guard| &guard.row)
    }
}

fn is_client_path_only(filters: &Filters) -> bool {
    filters.all().any(|it| matches!(it, Filter::RequestOptions(it) if it.is_client_path_only))
}

/// The request scripts of a rule that can call commands.
fn scripts_with_cache(filters: &Filters) -> impl Iterator<Item = &str> {
    filters.all().filter_map(|filter| match filter {
        Filter::Lua(lua) if lua.user.is_some() => lua.request.as_deref(),
        _ => None,
    })
}
