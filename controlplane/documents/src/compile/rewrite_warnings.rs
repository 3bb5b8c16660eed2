//! Finds rewrites whose result a policy or a script judges, and may therefore deny more than the author expects.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use routing::config::access::{Access, is_below};
use routing::config::filters::{Filter, Filters, PathChange, Rewrite};
use routing::config::template::Part;
use routing::config::{CompiledConfig, RouteRow, RuleId};

use super::destinations::{Destination, DestinationIndex};
use super::guard_warnings::{GuardWarning, guard_warnings};
use super::script_index::ScriptIndex;
use crate::resources::model::Id;
use crate::resources::{Diagnostic, DocumentIndex};

/// A rule whose rewritten requests a policy or a script judges by their new path.
#[derive(Clone, Debug)]
pub(crate) struct Bypass {
    route: String,
    rule: String,
    /// The type of the filter.
    filter: &'static str,
    /// The name of the policy, or of the script's route.
    policy: String,
    check: Check,
}

#[derive(Clone, Debug)]
enum Check {
    /// An AccessPolicy protects this path.
    Access(String),
    /// This path belongs to a rule with an AuthPolicy that the rewriting rule lacks.
    Auth(String),
    /// The service of an AuthPolicy is asked about each rewritten path.
    Forward,
    /// This path belongs to a rule whose script may change it, or need the cache to judge it.
    Script(String),
}

/// A filter that changes the path.
struct PathRewrite {
    rule: RuleId,
    filter: &'static str,
    /// The change. For a regular expression, it is an estimate from the replacement's fixed start.
    change: PathChange,
    /// Whether the result can be any path below the target of `change`, whatever the client's was.
    is_estimate: bool,
}

/// The rules of a configuration, and their matches in order of precedence.
struct Rules<'c> {
    config: &'c CompiledConfig,
    filters: &'c BTreeMap<RuleId, Filters>,
    rows_by_host: HashMap<String, Vec<RouteRow<'c>>>,
    rows_by_rule: BTreeMap<RuleId, Vec<RouteRow<'c>>>,
    /// The destinations that each rule protects.
    destinations: BTreeMap<RuleId, BTreeSet<Destination<'c>>>,
}

/// A message for each rule whose rewritten requests a policy, a script or another rule judges by their
/// new path, and for each guard that a path can pass.
pub fn rewrite_warnings(config: &CompiledConfig) -> Vec<String> {
    let PathWarnings { bypasses, guards } = path_warnings(config);
    bypasses.iter().map(ToString::to_string).chain(guards.iter().map(ToString::to_string)).collect()
}

/// The warnings about rewritten paths and other spellings.
#[derive(Default)]
pub(super) struct PathWarnings {
    pub(super) bypasses: Vec<Bypass>,
    pub(super) guards: Vec<GuardWarning>,
}

pub(super) fn path_warnings(config: &CompiledConfig) -> PathWarnings {
    let rules = (0..config.rules()).map(RuleId);
    let filters: BTreeMap<RuleId, Filters> =
        rules.filter_map(|rule| Some((rule, config.rule(rule).filters()?))).collect();
    let destinations = DestinationIndex::new(config, &filters);

    PathWarnings {
        bypasses: bypasses(config, &filters, &destinations),
        guards: guard_warnings(config, &filters, &destinations),
    }
}

fn bypasses<'c>(
    config: &'c CompiledConfig,
    filters: &'c BTreeMap<RuleId, Filters>,
    destinations: &DestinationIndex<'c>,
) -> Vec<Bypass> {
    let rewrites = filters.iter().flat_map(|(rule, filters)| {
        filters.all().filter_map(|filter| PathRewrite::of(*rule, filter))
    });
    let rewrites: Vec<_> = rewrites.collect();
    if rewrites.is_empty() {
        return Vec::new();
    }

    let has_policies = filters.values().any(|it| !it.access.is_empty() || !it.auth.is_empty());
    let scripts = ScriptIndex::new(config, filters);
    if !has_policies && scripts.is_empty() {
        return Vec::new();
    }

    let mut rules = Rules {
        config,
        filters,
        rows_by_host: HashMap::new(),
        rows_by_rule: BTreeMap::new(),
        destinations: BTreeMap::new(),
    };
    for row in config.route_rows() {
        rules.destinations.entry(row.rule).or_insert_with(|| destinations.protected_by(&row));
        rules.rows_by_rule.entry(row.rule).or_default().push(row.clone());
        rules.rows_by_host.entry(row.host.clone()).or_default().push(row);
    }
    let protected = rules.protected_paths();
    let warn = |rewrite: &PathRewrite| {
        let view = config.rule(rewrite.rule);
        let (route, rule, filter) = (view.route(), view.name(), rewrite.filter);
        // Skipped without policies, since it visits each rule of the host.
        let denied_path = || has_policies.then(|| rules.denied_path(rewrite))?;
        let access = rules.entered_path(rewrite, &protected).or_else(denied_path);
        let checks = access.into_iter().chain(rules.forward_policy(rewrite.rule));
        let checks = checks.chain(rules.script_path(rewrite, &scripts));
        checks.map(move |(policy, check)| Bypass {
            route: route.into(),
            rule: rule.into(),
            filter,
            policy: policy.into(),
            check,
        })
    };
    rewrites.iter().flat_map(warn).collect()
}

impl PathRewrite {
    fn of(rule: RuleId, filter: &Filter) -> Option<Self> {
        let (filter, change, is_estimate) = match filter {
            Filter::Rewrite(Rewrite { path: Some(change), .. }) => {
                ("URLRewrite", change.clone(), false)
            }
            Filter::RegexRewrite(it) if it.redirect.is_none() => {
                let change = match &it.replacement.0[..] {
                    [Part::Text(all)]
                        if it.pattern.starts_with('^') && it.pattern.ends_with('$') =>
                    {
                        PathChange::Full(all.clone())
                    }
                    [Part::Text(start), ..] if it.pattern.starts_with(['^', '/']) => {
                        PathChange::Prefix("/".into(), start.clone())
                    }
                    _ => PathChange::Prefix("/".into(), "/".into()),
                };
                ("RegexRewrite", change, true)
            }
            _ => return None,
        };
        Some(Self { rule, filter, change, is_estimate })
    }

    /// Whether the rewrite can move a request from outside the prefix `protected` to inside it.
    fn reaches(&self, protected: &str) -> bool {
        let is_under = |path: &str, prefix: &str| is_below(path.as_bytes(), prefix.as_bytes());
        let overlaps = |prefix: &str| is_under(prefix, protected) || is_under(protected, prefix);
        protected != "/"
            && match &self.change {
                PathChange::Full(to) => is_under(to, protected),
                PathChange::Prefix(from, to) => {
                    overlaps(to) && (self.is_estimate || !overlaps(from))
                }
            }
    }

    /// A path to which the rewrite may turn `path`.
    fn result(&self, path: &str) -> String {
        let mut out = Vec::new();
        self.change.apply(if self.is_estimate { b"/" } else { path.as_bytes() }, &mut out);
        String::from_utf8_lossy(&out).into()
    }
}

/// A path that an AccessPolicy of `rule` names, or else a path of that rule.
struct ProtectedPath<'c> {
    rule: RuleId,
    policy: &'c str,
    path: &'c str,
    is_named: bool,
}

impl<'c> Rules<'c> {
    /// The AccessPolicies of a rule that judge rewritten paths.
    fn policies(&self, rule: RuleId) -> impl Iterator<Item = &'c Access> + use<'c> {
        let all = self.filters.get(&rule).into_iter().flat_map(|it| &it.access);
        all.filter(|access| !access.is_client_path_only)
    }

    fn rows(&self, rule: RuleId) -> &[RouteRow<'c>] {
        self.rows_by_rule.get(&rule).map_or(&[], Vec::as_slice)
    }

    fn share_backend(&self, one: RuleId, other: RuleId) -> bool {
        let sets = self.destinations.get(&one).zip(self.destinations.get(&other));
        one == other || sets.is_some_and(|(own, others)| !own.is_disjoint(others))
    }

    fn protected_paths(&self) -> Vec<ProtectedPath<'c>> {
        let mut protected = Vec::new();
        for &rule in self.filters.keys() {
            for Access { policy, rules, .. } in self.policies(rule) {
                let named = rules.iter().flat_map(|it| &it.paths).map(|path| (&**path, true));
                let rows =
                    self.rows(rule).iter().filter(|row| row.path_type != "RegularExpression");
                let paths = named.chain(rows.map(|row| (row.path, false)));
                protected.extend(paths.map(|(path, is_named)| ProtectedPath {
                    rule,
                    policy,
                    path,
                    is_named,
                }));
            }
        }
        protected.sort_by_key(|it| !it.is_named);
        protected
    }

    /// Finds a protected path into which the rewrite leads.
    fn entered_path(
        &self,
        rewrite: &PathRewrite,
        protected: &[ProtectedPath<'c>],
    ) -> Option<(&'c str, Check)> {
        let found = protected.iter().find(|it| {
            rewrite.reaches(it.path)
                && (it.is_named || self.policies(rewrite.rule).all(|own| own.policy != it.policy))
                && self.share_backend(it.rule, rewrite.rule)
        })?;
        Some((found.policy, Check::Access(found.path.into())))
    }

    /// Finds a path that the rule accepts, but whose rewritten form a policy may deny. It tries the
    /// paths of the rule's matches, and those that its policies name.
    fn denied_path(&self, rewrite: &PathRewrite) -> Option<(&'c str, Check)> {
        let (rule, rows) = (rewrite.rule, self.rows(rewrite.rule));
        let named = self.policies(rule).flat_map(|it| &it.rules).flat_map(|it| &it.paths);
        let named = named.map(String::as_str).filter(|path| rows.iter().any(|it| fits(it, path)));
        named.chain(rows.iter().map(|row| row.path)).find_map(|path| {
            let result = rewrite.result(path);
            let neighbours = self.rows_by_host.get(&rows.first()?.host)?;
            let owner = neighbours.iter().find(|row| fits(row, &result))?.rule;
            if !self.share_backend(rule, owner) {
                return None;
            }
            let is_stricter = |access: &&Access| {
                let was_passed = self.policies(rule).any(|own| own.policy == access.policy);
                may_deny(access, &result) && !(was_passed && decides_alike(access, path, &result))
            };
            match self.policies(owner).find(is_stricter) {
                Some(access) => Some((&*access.policy, Check::Access(result))),
                None => Some((self.missing_auth(rule, owner)?, Check::Auth(result))),
            }
        })
    }

    /// An AuthPolicy that the requests of `owner` must pass, but those of `rule` need not.
    fn missing_auth(&self, rule: RuleId, owner: RuleId) -> Option<&'c str> {
        let auth = |rule| self.filters.get(&rule).into_iter().flat_map(|it| &it.auth);
        let mut required = auth(owner)
            .filter(|it| !it.is_client_path_only && (!it.is_optional || it.forward.is_some()));
        required.find(|it| auth(rule).all(|own| own.policy != it.policy)).map(|it| &*it.policy)
    }

    fn forward_policy(&self, rule: RuleId) -> Option<(&'c str, Check)> {
        let mut policies = self.filters.get(&rule)?.auth.iter();
        let found =
            policies.find(|it| it.forward.as_ref().is_some_and(|it| !it.is_client_path_only));
        Some((&found?.policy, Check::Forward))
    }

    /// Finds a path into which the rewrite leads, and whose script may deny the rewritten request.
    fn script_path(
        &self,
        rewrite: &PathRewrite,
        scripts: &ScriptIndex<'c>,
    ) -> Option<(&'c str, Check)> {
        // Scripts are not asked about a fixed path.
        if matches!(rewrite.change, PathChange::Full(_)) {
            return None;
        }

        let own = self.rows(rewrite.rule).first()?;
        let neighbours = self.rows_by_host.get(&own.host)?;
        let result = rewrite.result(own.path);
        let owner = LazyCell::new(|| neighbours.iter().find(|row| fits(row, &result)));

        scripts.obstacles_of(own).find_map(|row| {
            let path = if rewrite.reaches(row.path) {
                row.path
            } else if fits(row, &result) && *owner == Some(row) {
                &result
            } else {
                return None;
            };
            Some((self.config.rule(row.rule).route(), Check::Script(path.into())))
        })
    }
}

/// Whether a match may accept `path`.
fn fits(row: &RouteRow<'_>, path: &str) -> bool {
    match row.path_type {
        "Exact" => row.path == path,
        "RegularExpression" => true,
        _ => is_below(path.as_bytes(), row.path.as_bytes()),
    }
}

fn applies_to(paths: &[String], path: &str) -> bool {
    paths.is_empty() || paths.iter().any(|prefix| is_below(path.as_bytes(), prefix.as_bytes()))
}

/// Whether a policy denies some request for `path`.
fn may_deny(access: &Access, path: &str) -> bool {
    let mut rules = access.rules.iter().filter(|rule| applies_to(&rule.paths, path));
    let decisive = rules.find(|rule| {
        let lists = [&rule.identities, &rule.methods, &rule.consumers];
        let matches_all = lists.iter().all(|list| list.is_empty())
            && rule.addresses.is_empty()
            && rule.claims.is_empty();
        !rule.allows || matches_all
    });
    !decisive.map_or(access.allows_others, |rule| rule.allows)
}

/// Whether the same rules of a policy apply to two paths.
fn decides_alike(access: &Access, one: &str, other: &str) -> bool {
    access.rules.iter().all(|rule| applies_to(&rule.paths, one) == applies_to(&rule.paths, other))
}

impl Bypass {
    /// Returns the warning with the source location of the route or the policy. `None` if the
    /// document index `known` has neither.
    pub(super) fn warning(&self, known: &DocumentIndex) -> Option<Diagnostic> {
        let place = |kind, name: &str| {
            let (namespace, name) = name.split_once('/')?;
            known.place(kind, &Id { namespace: namespace.into(), name: name.into() })
        };
        let kind = match self.check {
            Check::Access(_) => "AccessPolicy",
            Check::Auth(_) | Check::Forward => "AuthPolicy",
            Check::Script(_) => "HTTPRoute",
        };
        let location = place("HTTPRoute", &self.route).or_else(|| place(kind, &self.policy))?;
        Some(Diagnostic::new(location, self.to_string()))
    }
}

impl fmt::Display for Bypass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { route, rule, filter, policy, check } = self;
        write!(f, "the {filter} in rule {rule} of HTTPRoute {route} ")?;
        match check {
            Check::Access(path) => write!(
                f,
                "leads to {path}, but AccessPolicy {policy} protects that path, and also applies to \
                 the rewritten requests unless it has clientPathOnly: true"
            ),
            Check::Auth(path) => write!(
                f,
                "leads to {path}, but AuthPolicy {policy} protects that path, so the rewritten \
                 requests get 403 unless their rule has that policy, too, or the policy has \
                 clientPathOnly: true"
            ),
            Check::Forward => write!(
                f,
                "changes the path, so the service of AuthPolicy {policy} must also allow the new \
                 one, unless the policy has forward.clientPathOnly: true"
            ),
            Check::Script(path) => write!(
                f,
                "leads to {path}, where HTTPRoute {policy} has a Lua filter, so the rewritten \
                 requests get 403 if its script changes the new path or needs the cache to decide \
                 about it, unless the script's rule has requestOptions.clientPathOnly: true"
            ),
        }
    }
}
