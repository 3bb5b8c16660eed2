//! Finds the rewrites that a dry run may refuse, and the guards that a rewrite or a spelling can pass.
//!
//! All of it is an estimate from the fixed parts of paths, patterns and scripts.

mod readings;

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use routing::config::access::is_below;
use routing::config::filters::{Filter, Filters, PathChange, Rewrite};
use routing::config::reroute_filters::{Otherwise, RerouteTarget, Visibility};
use routing::config::template::{Part, Template, Variable};
use routing::config::{CompiledConfig, RouteRow, RuleId};

use super::destinations::{Destination, DestinationIndex, prefixes_of};
use crate::resources::model::Id;
use crate::resources::{Diagnostic, DocumentIndex};
use readings::QueryBuilders;

/// A warning about a rule of a route.
#[derive(Clone, Debug)]
pub(crate) struct GuardWarning {
    /// The `namespace/name` of the routes that it concerns.
    routes: [String; 2],
    text: String,
}

/// A filter that builds a path from the client's.
struct Builder<'c> {
    filter: &'static str,
    result: Built<'c>,
}

/// What is known about a built path.
#[derive(Clone, Copy)]
enum Built<'c> {
    /// It is below this prefix.
    Below(&'c str),
    /// It is the client's path with this ending.
    Ending(&'c str),
}

/// What a rule means for the requests that are rewritten to its paths.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleEffect {
    /// It refuses all requests.
    Closed,
    /// It refuses requests by their path.
    Conditional,
    /// Its script reads the path.
    Script,
    /// It hands requests to its destination, after a script that may need the cache.
    CachingScript,
    /// It replaces the path by a fixed one.
    Replacement,
    /// It has rate limits.
    Limits,
}

/// An effect that a rule has at a path.
#[derive(Clone, Copy)]
struct PlacedEffect<'c> {
    effect: RuleEffect,
    rule: RuleId,
    /// Without a last slash.
    path: &'c str,
}

/// The effects of one host and one destination, by their paths without a last slash.
type RuleEffects<'c> = BTreeMap<&'c str, Vec<(RuleEffect, RuleId)>>;

struct Site<'c> {
    config: &'c CompiledConfig,
    filters: &'c BTreeMap<RuleId, Filters>,
    destinations: &'c DestinationIndex<'c>,
    /// By host and destination. The destination is `None` for a rule that protects all.
    effects: HashMap<(&'c str, Option<Destination<'c>>), RuleEffects<'c>>,
}

/// Whether a filter is one that these warnings are about. Without any, there are none.
pub(super) fn may_concern(filter: &Filter) -> bool {
    refuses(filter)
        || readings::may_build_query(filter)
        || matches!(filter, Filter::StaticFiles(_) | Filter::TryFiles(_))
        || !builders_of(filter).is_empty()
}

pub(super) fn guard_warnings<'c>(
    config: &'c CompiledConfig,
    filters: &'c BTreeMap<RuleId, Filters>,
    destinations: &'c DestinationIndex<'c>,
) -> Vec<GuardWarning> {
    let rows: Vec<_> = config.route_rows().collect();
    let mut site = Site { config, filters, destinations, effects: HashMap::new() };
    rows.iter().for_each(|row| site.add_effects(row));
    let query_builders = QueryBuilders::of(&site, &rows);

    // A rule has a row for each host and match, but gets each warning once.
    let mut warnings = BTreeMap::new();
    let mut of_readings = BTreeMap::new();
    let mut open_patterns: HashMap<&str, &RouteRow<'_>> = HashMap::new();
    for row in &rows {
        for builder in site.filters_of(row.rule).flat_map(builders_of) {
            for (effect, warning) in site.warnings_of(row, &builder) {
                warnings.entry((row.rule, Some(effect as u8))).or_insert(warning);
            }
        }

        if let Some(warning) = site.reading_warning(row, &query_builders) {
            of_readings.entry(row.rule).or_insert(warning);
        }

        // The rows are in order of precedence, so each expression precedes the prefixes that it beats.
        if site.is_open_pattern(row) {
            open_patterns.entry(&row.host).or_insert(row);
        } else if let Some(pattern) = open_patterns.get(&*row.host)
            && let Some(warning) = site.pattern_warning(row, pattern)
        {
            warnings.entry((row.rule, None)).or_insert(warning);
        }
    }
    warnings.into_values().chain(of_readings.into_values()).collect()
}

impl<'c> Site<'c> {
    fn filters_of(&self, rule: RuleId) -> impl Iterator<Item = &'c Filter> + use<'c> {
        self.filters.get(&rule).into_iter().flat_map(Filters::all)
    }

    fn add_effects(&mut self, row: &'c RouteRow<'c>) {
        let path = match row.path_type {
            "RegularExpression" => fixed_start(row.path),
            _ => row.path,
        };
        let is_any_path = row.path_type == "RegularExpression" && path.len() <= 1;
        if is_any_path || !path.starts_with('/') {
            return;
        }

        let mut effects = self.effects_of(row);
        if effects.is_empty() {
            return;
        }

        let mut protected: Vec<_> =
            self.destinations.protected_by(row).into_iter().map(Some).collect();
        if protected.is_empty() {
            protected.push(None);
            effects.retain(|effect| *effect == RuleEffect::Closed);
        }

        for destination in protected {
            let paths = self.effects.entry((&row.host, destination)).or_default();
            let entries = effects.iter().map(|effect| (*effect, row.rule));
            paths.entry(path.trim_end_matches('/')).or_default().extend(entries);
        }
    }

    fn effects_of(&self, row: &RouteRow<'_>) -> Vec<RuleEffect> {
        let filters = || self.filters_of(row.rule);
        if filters().any(|it| matches!(it, Filter::RequestOptions(it) if it.is_client_path_only)) {
            return Vec::new();
        }

        let is_replacement = |filter: &Filter| {
            matches!(filter, Filter::Rewrite(Rewrite { path: Some(PathChange::Full(_)), .. }))
        };
        let is_closed = self.is_closed(row);
        [
            (RuleEffect::Closed, is_closed),
            (RuleEffect::Conditional, filters().any(|it| self.refuses_by_path(&row.host, it))),
            (RuleEffect::Script, !is_closed && filters().any(reads_path)),
            (RuleEffect::CachingScript, !is_closed && self.hands_on_with_cache(row)),
            (RuleEffect::Replacement, filters().any(is_replacement)),
            (RuleEffect::Limits, self.config.rule(row.rule).limits().len() > 0),
        ]
        .into_iter()
        .filter_map(|(effect, applies)| applies.then_some(effect))
        .collect()
    }

    /// Whether a rule without backends, or a named rule to which it leads, has a script with commands.
    fn hands_on_with_cache(&self, row: &RouteRow<'_>) -> bool {
        let targets = self.filters_of(row.rule).flat_map(Filter::reroute_targets);
        let named =
            targets.filter_map(|it| self.destinations.named_rule(&row.host, it.rule.as_ref()?));
        let mut filters = named.chain([row.rule]).flat_map(|rule| self.filters_of(rule));

        self.config.rule(row.rule).backends().len() == 0
            && filters.any(|it| matches!(it, Filter::Lua(lua) if lua.user.is_some()))
    }

    /// Whether a rule refuses its requests, or has nothing that could answer them.
    fn is_closed(&self, row: &RouteRow<'_>) -> bool {
        let responds = |filter: &Filter| match filter {
            Filter::RegexRewrite(rewrite) => rewrite.redirect.is_some(),
            _ => matches!(
                filter,
                Filter::Redirect(_) | Filter::DirectResponse(_) | Filter::Enqueue(_)
            ),
        };

        self.filters_of(row.rule).any(refuses)
            || self.config.rule(row.rule).backends().len() == 0
                && !self.filters_of(row.rule).any(responds)
                && self.destinations.reached_from(row).is_empty()
    }

    /// Whether a filter refuses the requests whose path meets its conditions.
    fn refuses_by_path(&self, host: &str, filter: &Filter) -> bool {
        let is_closed = |target: &RerouteTarget| {
            let rule =
                target.rule.as_ref().and_then(|name| self.destinations.named_rule(host, name));
            rule.is_some_and(|rule| self.filters_of(rule).any(refuses))
        };

        let (pattern, when) = match filter {
            Filter::Reroute(it) if is_closed(&it.target) => (&it.pattern, &it.when),
            Filter::TryFiles(it) => match &it.otherwise {
                Some(Otherwise::Status(400..)) => (&it.pattern, &it.when),
                Some(Otherwise::Reroute(target)) if is_closed(target) => (&it.pattern, &it.when),
                _ => return false,
            },
            _ => return false,
        };
        let mut variables = when.iter().flat_map(|condition| condition.variables());
        pattern.is_some() || variables.any(|it| matches!(it, Variable::Path | Variable::RequestUri))
    }

    /// The effects among the paths that a filter of `row` can build, each with its warning.
    fn warnings_of(
        &self,
        row: &RouteRow<'c>,
        builder: &Builder<'c>,
    ) -> Vec<(RuleEffect, GuardWarning)> {
        let mut found: Vec<(RuleEffect, GuardWarning)> = Vec::new();

        // A request that gets another host leaves the site.
        let sets_host =
            |it: &Filter| matches!(it, Filter::Rewrite(Rewrite { hostname: Some(_), .. }));
        let any = (!self.filters_of(row.rule).any(sets_host)).then_some(None);

        for destination in self.destinations.reached_from(row).into_iter().map(Some).chain(any) {
            let Some(effects) = self.effects.get(&(&*row.host, destination)) else { continue };

            for (path, entries) in builder.result.neighbours(row, effects) {
                for &(effect, rule) in entries {
                    let is_new = found.iter().all(|(known, _)| *known != effect);
                    let placed = PlacedEffect { effect, rule, path };
                    if is_new && self.is_in_the_way(row, builder, placed) {
                        found.push((effect, self.warning(row, builder, placed)));
                    }
                }
            }
        }
        found
    }

    /// Whether an effect matters for the paths of a builder.
    fn is_in_the_way(
        &self,
        row: &RouteRow<'_>,
        builder: &Builder<'_>,
        placed: PlacedEffect<'_>,
    ) -> bool {
        let PlacedEffect { effect, rule, path } = placed;
        let is_under = |own: &str| is_below(own.as_bytes(), path.as_bytes());
        // A guard that also refuses the client's path or the fixed text has no effect.
        let is_entered = !is_under(row.path)
            && match builder.result {
                Built::Below(prefix) => !is_under(prefix),
                Built::Ending(ending) => path.ends_with(ending),
            };
        let is_moved = matches!(builder.result, Built::Below(_));

        match effect {
            RuleEffect::Closed | RuleEffect::Replacement => is_entered,
            RuleEffect::Conditional => is_moved || builder.filter != "TryFiles",
            RuleEffect::Script if rule == row.rule => builder.filter != "Lua filter",
            RuleEffect::Script => is_moved,
            RuleEffect::CachingScript => is_moved && rule != row.rule,
            RuleEffect::Limits => {
                let own = || self.config.rule(row.rule).limits();
                is_entered && self.config.rule(rule).limits().any(|it| own().all(|own| own != it))
            }
        }
    }

    fn warning(
        &self,
        row: &RouteRow<'_>,
        builder: &Builder<'_>,
        placed: PlacedEffect<'_>,
    ) -> GuardWarning {
        const EXEMPTION: &str = "unless that rule has requestOptions.clientPathOnly: true";

        let PlacedEffect { effect, rule, path } = placed;
        let other = self.name(rule);
        let outcome = match effect {
            RuleEffect::Closed => {
                format!("which {other} refuses, so such requests get 403 {EXEMPTION}")
            }
            RuleEffect::Conditional => format!(
                "where {other} refuses some paths, so requests that are rewritten to them get 403 \
                 {EXEMPTION}"
            ),
            RuleEffect::Script => format!(
                "where a script of {other} reads the path, so requests get 403 if it refuses the new \
                 one, {EXEMPTION}; only a rule or an AccessPolicy reliably closes a path, and the \
                 headers of a script are not chosen again"
            ),
            RuleEffect::CachingScript => format!(
                "where {other} leads to a script, so requests get 403 if that needs the cache to \
                 decide about the new path, {EXEMPTION}"
            ),
            RuleEffect::Replacement => format!(
                "which {other} replaces by another path; that does not close it, so use a \
                 DirectResponse or an AccessPolicy if the backend must not get it"
            ),
            RuleEffect::Limits => {
                format!("but the rate limits of {other} do not count such requests")
            }
        };

        let path = if path.is_empty() { "/" } else { path };
        let text = format!(
            "the {} in {} can build {path}, {outcome}",
            builder.filter,
            self.name(row.rule)
        );
        self.about([row.rule, rule], text)
    }

    /// Whether a match is an expression for any directory, whose requests reach a backend.
    fn is_open_pattern(&self, row: &RouteRow<'_>) -> bool {
        row.path_type == "RegularExpression"
            && fixed_start(row.path).len() <= 1
            && row.path.contains(".*")
            && self.filters.get(&row.rule).is_none_or(|it| it.visibility() == Visibility::Public)
            && !self.is_closed(row)
            && self.destinations.reaches_backend(&row.host, row.rule)
    }

    /// The warning for a closed prefix, below which `pattern` takes precedence.
    fn pattern_warning(&self, row: &RouteRow<'_>, pattern: &RouteRow<'_>) -> Option<GuardWarning> {
        let filters = self.filters.get(&row.rule)?;
        let has_policy = !filters.access.is_empty() || !filters.auth.is_empty();
        if row.path_type != "PathPrefix"
            || row.path == "/"
            || has_policy
            || !filters.all().any(refuses)
        {
            return None;
        }

        let text = format!(
            "{} refuses {path}, but the expression of {} takes precedence, also for spellings such as \
             {path}/x;.png, which a backend may read as {path}/x; deny {path} with an AccessPolicy",
            self.name(row.rule),
            self.name(pattern.rule),
            path = row.path.trim_end_matches('/'),
        );
        Some(self.about([row.rule, pattern.rule], text))
    }

    fn about(&self, rules: [RuleId; 2], text: String) -> GuardWarning {
        GuardWarning { routes: rules.map(|rule| self.config.rule(rule).route().into()), text }
    }

    fn name(&self, rule: RuleId) -> String {
        let view = self.config.rule(rule);
        format!("rule {} of HTTPRoute {}", view.name(), view.route())
    }
}

impl<'c> Built<'c> {
    fn of_template(template: &'c Template) -> Option<Self> {
        match &template.0[..] {
            _ if template.is_literal() => None,
            [Part::Variable(Variable::Path), Part::Text(text), ..] => {
                (!text.starts_with('?') && text != "/").then_some(Self::Ending(text))
            }
            [Part::Variable(Variable::Path | Variable::RequestUri), ..] => None,
            [Part::Text(text), Part::Variable(Variable::Search)] if !text.is_empty() => None,
            [Part::Text(text), ..] => (!text.contains('?')).then_some(Self::Below(text)),
            _ => Some(Self::Below("/")),
        }
    }

    /// The effects above and below the paths that a filter of `row` builds.
    fn neighbours<'o>(
        self,
        row: &RouteRow<'c>,
        effects: &'o RuleEffects<'c>,
    ) -> impl Iterator<Item = (&'c str, &'o Vec<(RuleEffect, RuleId)>)> {
        let prefix = match self {
            Self::Below(prefix) => prefix,
            Self::Ending(_) if row.path_type == "PathPrefix" => row.path,
            Self::Ending(_) => "/",
        };
        let prefix = prefix.trim_end_matches('/');

        let above = prefixes_of(prefix).find_map(|path| effects.get_key_value(path));
        let below = effects.range(prefix..).take_while(move |(path, _)| path.starts_with(prefix));
        let below = below.filter(move |(path, _)| path[prefix.len()..].starts_with('/'));
        above.into_iter().chain(below).map(|(path, entries)| (*path, entries))
    }
}

fn builders_of(filter: &Filter) -> Vec<Builder<'_>> {
    let (name, results) = match filter {
        Filter::Rewrite(Rewrite { path: Some(PathChange::Prefix(from, to)), .. }) if from != to => {
            ("URLRewrite", vec![Built::Below(to)])
        }
        Filter::RegexRewrite(it) if it.redirect.is_none() => {
            let is_at_start = it.pattern.starts_with(['^', '/']);
            let result = match it.replacement.constant() {
                Some(_) if it.pattern.starts_with('^') && it.pattern.ends_with('$') => None,
                Some(text) if is_at_start => Some(Built::Below(text)),
                Some(text) => Some(Built::Ending(text)),
                None => Built::of_template(&it.replacement),
            };
            ("RegexRewrite", result.into_iter().collect())
        }
        Filter::TryFiles(it) if !it.keeps_path && !it.reroutes => (
            "TryFiles",
            it.candidates.iter().filter_map(|it| Built::of_template(&it.path)).collect(),
        ),
        Filter::Reroute(it) if it.target.rule.is_some() => {
            ("Reroute", it.target.path.iter().filter_map(Built::of_template).collect())
        }
        Filter::Lua(lua) if lua.request.as_ref().is_some_and(|it| it.contains("set_path")) => {
            ("Lua filter", vec![Built::Below("/")])
        }
        _ => return Vec::new(),
    };
    results.into_iter().map(|result| Builder { filter: name, result }).collect()
}

/// Whether a filter refuses each request that reaches it, or each one without a signature.
fn refuses(filter: &Filter) -> bool {
    match filter {
        Filter::DirectResponse(response) => response.status >= 400,
        Filter::Enqueue(task) => task.signature.is_some(),
        _ => false,
    }
}

/// Whether a request script seems to read `path` or `request.uri`.
fn reads_path(filter: &Filter) -> bool {
    let Filter::Lua(lua) = filter else { return false };
    let mut texts = lua.request.iter().flat_map(|script| script.split(['\'', '"', '[', ']']));

    texts.any(|text| text == "path" || text == "request.uri")
}

/// The text with which all matches of an expression begin.
fn fixed_start(pattern: &str) -> &str {
    let pattern = pattern.trim_start_matches('^');
    let is_special = |character| r"\.^$*+?()[]{}|".contains(character);

    &pattern[..pattern.find(is_special).unwrap_or(pattern.len())]
}

impl GuardWarning {
    /// Returns the warning with the source location of one of its routes. `None` if the document index
    /// `known` has neither.
    pub(super) fn warning(&self, known: &DocumentIndex) -> Option<Diagnostic> {
        let location = self.routes.iter().find_map(|route| {
            let (namespace, name) = route.split_once('/')?;
            known.place("HTTPRoute", &Id { namespace: namespace.into(), name: name.into() })
        })?;
        Some(Diagnostic::new(location, self.text.clone()))
    }
}

impl fmt::Display for GuardWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
