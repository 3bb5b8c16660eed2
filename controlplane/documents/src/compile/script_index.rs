//! Finds the rules whose scripts may deny a request only because another rule has rewritten it.

use std::collections::{BTreeMap, HashMap};

use routing::config::filters::{Filter, Filters};
use routing::config::{BackendId, CompiledConfig, RouteRow, RuleId};

/// The matches of the rules that judge rewritten paths with scripts that use the cache or change the path.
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
    /// Whether the script may deny also if the request's own rule has it. This is an estimate.
    depends_on_path: bool,
}

impl<'c> ScriptIndex<'c> {
    pub(super) fn new(config: &'c CompiledConfig, filters: &'c BTreeMap<RuleId, Filters>) -> Self {
        let mut index = Self { config, filters, guards: HashMap::new() };

        for row in config.route_rows() {
            let Some(rule_filters) = filters.get(&row.rule) else { continue };
            if !is_client_path_only(rule_filters) {
                obstructing_scripts(rule_filters).for_each(|script| index.insert(&row, script));
            }
        }
        index
    }

    fn insert(&mut self, row: &RouteRow<'c>, script: &'c str) {
        let depends_on_path =
            ["path", "request.uri", "reroute"].iter().any(|it| script.contains(it));
        let by_backend = self.guards.entry(row.host.clone()).or_default();

        for backend in self.config.rule(row.rule).backends() {
            let guard = Guard { row: row.clone(), script, depends_on_path };
            by_backend.entry(backend).or_default().push(guard);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.guards.is_empty()
    }

    /// The matches of other rules whose scripts may deny what the rule of `own` rewrites into them.
    pub(super) fn obstacles_of(&self, own: &RouteRow<'_>) -> impl Iterator<Item = &RouteRow<'c>> {
        let rule = own.rule;
        let own_filters = self.filters.get(&rule);
        let own_scripts: Vec<_> = own_filters.into_iter().flat_map(obstructing_scripts).collect();

        let by_backend = self.guards.get(&own.host);
        let backends = self.config.rule(rule).backends();
        let guards = backends.filter_map(move |backend| by_backend?.get(&backend)).flatten();

        guards
            .filter(move |guard| guard.row.rule != rule)
            .filter(move |guard| guard.depends_on_path || !own_scripts.contains(&guard.script))
            .map(|guard| &guard.row)
    }
}

fn is_client_path_only(filters: &Filters) -> bool {
    filters.all().any(|it| matches!(it, Filter::RequestOptions(it) if it.is_client_path_only))
}

/// The request scripts of a rule that can deny a rewritten request without responding to it: their
/// commands get no reply, and a change of the path counts as a denial.
fn obstructing_scripts(filters: &Filters) -> impl Iterator<Item = &str> {
    filters.all().filter_map(|filter| {
        let Filter::Lua(lua) = filter else { return None };
        let script = lua.request.as_deref()?;

        let may_change_path = script.contains("set_path") || script.contains("reroute");
        (lua.user.is_some() || may_change_path).then_some(script)
    })
}
