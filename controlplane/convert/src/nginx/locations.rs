//! Lists the locations of a server in the order in which nginx selects them.

use std::cmp::Reverse;

use super::scope::Scope;
use super::{Converter, audit};
use crate::encoded::Unit;
use crate::model::{Matcher, Rule};
use crate::path_set::{PathSet, encode, encode_decoded};
use crate::regex::{for_path, without_lookarounds};
use crate::report::{Directive, Unsupported};
use crate::text::{PATH, Text, input};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Exact,
    Prefix,
    /// A `^~` prefix location, which takes precedence over regex locations.
    PrefixBeforeRegex,
    Regex {
        ignores_case: bool,
    },
    Named,
}

/// An nginx location, or the server block itself for requests that match no location.
#[derive(Clone)]
pub(super) struct Location<'a> {
    pub(super) scope: Scope<'a>,
    pub(super) paths: PathSet,
    /// Set if the location's regex could not be converted exactly, so that `paths` is a superset
    /// of its real paths. Requests for all of `paths` then get this status.
    pub(super) rejection: Option<u16>,
    /// Whether a match ends nginx's search, as that of an exact path or a regex does. After a
    /// prefix, the regexes of the enclosing blocks are still tried.
    ends_search: bool,
}

/// The kind of a location, and its path or expression.
pub(super) fn kind_of(location: &Directive) -> (Kind, &str) {
    let modifiers = [
        ("=", Kind::Exact),
        ("^~", Kind::PrefixBeforeRegex),
        ("~*", Kind::Regex { ignores_case: true }),
        ("~", Kind::Regex { ignores_case: false }),
        ("@", Kind::Named),
    ];
    let first = location.first();
    let modified =
        modifiers.into_iter().find_map(|(sign, kind)| Some((kind, first.strip_prefix(sign)?)));
    let (kind, glued) = modified.unwrap_or((Kind::Prefix, first));
    (kind, location.args.get(1).map_or(glued, String::as_str))
}

fn is_restriction(directive: &Directive) -> bool {
    matches!(&*directive.name, "deny" | "internal" | "limit_except")
        || matches!(&*directive.name, "auth_basic" | "auth_request") && directive.first() != "off"
        || directive.name == "return" && directive.first().starts_with('4')
        || audit::is_guard(directive, false)
}

/// Whether a block contains a directive that restricts access.
pub(super) fn restricts_access(block: &Directive) -> bool {
    block.block.iter().any(|it| is_restriction(it) || restricts_access(it))
}

/// Whether a block hands requests to a program, whose sources another location could serve as files.
fn has_handler(block: &Directive) -> bool {
    let is_handler = |name: &str| {
        name.ends_with("_pass") || name == "passenger_enabled" || audit::is_lost_handler(name)
    };
    block.block.iter().any(|it| is_handler(&it.name) || has_handler(it))
}

fn is_regex(block: &Directive) -> bool {
    block.name == "location" && matches!(kind_of(block).0, Kind::Regex { .. })
}

/// Restricts `locations` to the paths `within`.
fn narrowed<'a>(
    locations: &[Location<'a>],
    within: &PathSet,
) -> Result<Vec<Location<'a>>, Unsupported> {
    let narrow = |location: &Location<'a>| {
        let paths = location.paths.intersection(within).transpose()?;
        Some(paths.map(|paths| Location { paths, ..location.clone() }))
    };
    locations.iter().filter_map(narrow).collect()
}

impl Converter<'_> {
    /// Builds the rules of a server's locations, for the requests that remain after the server
    /// block's own rewrite directives. `is_internal` says that a rewrite has led to all of them.
    pub(super) fn location_rules(
        &self,
        server: &Scope<'_>,
        within: &Matcher,
        is_internal: bool,
    ) -> Vec<Rule> {
        let locations = self.locations(server);
        let mut rules: Vec<_> = locations
            .iter()
            .flat_map(|it| self.slash_redirect(it, &locations, (within, is_internal)))
            .collect();
        for (at, location) in locations.iter().enumerate() {
            let Ok(matcher) = within.and(&Matcher::path(location.paths.clone())) else {
                let all = self.location_rules(server, &Matcher::all(), is_internal);
                rules.extend(within.rule(self.named.collapse(all)));
                break;
            };
            let is_reached = |it: &Matcher| {
                !locations[..at].iter().any(|earlier| it.path.is_subset(&earlier.paths))
            };
            let Some(matcher) = matcher.filter(is_reached) else { continue };
            let mut own = match location.rejection {
                Some(status) => matcher.reject(status),
                None => self.run_location(&location.scope, &matcher),
            };
            let is_hidden = !is_internal && location.scope.setting("internal").is_some();
            own.iter_mut().for_each(|rule| rule.action.options.is_internal = is_hidden);
            rules.extend(own);
        }
        rules
    }

    /// Builds nginx's implicit redirect from `/a` to `/a/`, which applies if `/a/` is a proxied
    /// location and `/a` is not a location.
    fn slash_redirect(
        &self,
        location: &Location<'_>,
        all: &[Location<'_>],
        (within, is_internal): (&Matcher, bool),
    ) -> Vec<Rule> {
        let literal = |it: &Location<'_>| {
            let own = it.scope.levels.last().filter(|it| it.name == "location")?;
            let (kind, path) = kind_of(own);
            (!matches!(kind, Kind::Regex { .. })).then(|| path.to_owned())
        };
        let redirect = || {
            let path = literal(location)
                .filter(|_| location.scope.own(|name| name.ends_with("_pass")).is_some())?;
            let bare = path.strip_suffix('/').filter(|it| {
                !it.is_empty() && all.iter().all(|other| literal(other).as_deref() != Some(it))
            })?;
            let matcher = within.and(&Matcher::path(PathSet::exact(bare).ok()?)).ok()??;
            let handler =
                self.redirect(&location.scope, 301, Text::literal(&encode(&path)), true).ok()?;
            let mut action = self.responding(&location.scope, handler);
            action.options.is_internal =
                !is_internal && location.scope.setting("internal").is_some();
            Some(matcher.rule(action))
        };
        redirect().unwrap_or_default()
    }

    /// Lists a server's locations, except named ones, in selection order: the first match wins.
    pub(super) fn locations<'a>(&self, scope: &Scope<'a>) -> Vec<Location<'a>> {
        let mut all = self.nested(scope, &PathSet::all());
        all.push(Location {
            scope: scope.clone(),
            paths: PathSet::all(),
            rejection: None,
            ends_search: false,
        });
        all
    }

    /// Lists the locations nested in the innermost block of `outer`, which matches the paths
    /// `within`.
    ///
    /// nginx takes an exact match, or else searches within the longest prefix. It then tries the
    /// block's regexes, unless that search has ended or the prefix has `^~`.
    fn nested<'a>(&self, outer: &Scope<'a>, within: &PathSet) -> Vec<Location<'a>> {
        let block = outer.levels[outer.levels.len() - 1];
        let regexes: Vec<_> = block.children("location").filter(|it| is_regex(it)).collect();
        // Split off the locations that can follow all regexes, starting with the last one.
        let (mut early, mut late): (Vec<(Location<'a>, bool)>, _) = (Vec::new(), Vec::new());
        for (location, skips_regexes) in self.literal_locations(outer, within).into_iter().rev() {
            match skips_regexes || early.iter().any(|(it, _)| it.paths.overlaps(&location.paths)) {
                true => early.push((location, skips_regexes)),
                false => late.push(location),
            }
        }
        let mut all = Vec::new();
        while let Some((location, skips_regexes)) = early.pop() {
            // The regexes precede this prefix, but must not take the paths that follow it.
            let mut reserved: Vec<_> =
                early.iter().filter(|(_, skips)| *skips).map(|(it, _)| it.paths.clone()).collect();
            for regex in regexes.iter().filter(|_| !skips_regexes) {
                let whole = self.with_nested(outer, regex, within);
                match whole.last().filter(|own| reserved.iter().any(|it| it.overlaps(&own.paths))) {
                    Some(own) => {
                        reserved.push(own.paths.clone());
                        let narrowed = narrowed(&whole, &location.paths);
                        all.extend(
                            narrowed.unwrap_or_else(|_| {
                                self.with_nested(outer, regex, &location.paths)
                            }),
                        );
                    }
                    None => all.extend(whole),
                }
            }
            all.push(location);
        }
        all.extend(regexes.iter().flat_map(|regex| self.with_nested(outer, regex, within)));
        all.extend(late.into_iter().rev());
        all
    }

    /// Lists the exact and prefix locations of the innermost block of `outer` with their nested
    /// ones, in selection order. Each comes with whether it wins over the regexes of that block.
    fn literal_locations<'a>(
        &self,
        outer: &Scope<'a>,
        within: &PathSet,
    ) -> Vec<(Location<'a>, bool)> {
        let block = outer.levels[outer.levels.len() - 1];
        // Within a regex location, nginx searches only for further regexes.
        let is_searched =
            |it: &&Directive| !is_regex(block) && !is_regex(it) && kind_of(it).0 != Kind::Named;
        let mut children: Vec<_> = block.children("location").filter(is_searched).collect();
        children.sort_by_key(|it| (kind_of(it).0 != Kind::Exact, Reverse(kind_of(it).1.len())));
        let mut all = Vec::new();
        for child in children {
            let stops_regexes = kind_of(child).0 == Kind::PrefixBeforeRegex;
            for location in self.with_nested(outer, child, within) {
                let skips_regexes = stops_regexes || location.ends_search;
                all.push((location, skips_regexes));
            }
        }
        all
    }

    /// Lists the locations nested in `own`, and then `own` itself.
    fn with_nested<'a>(
        &self,
        outer: &Scope<'a>,
        own: &'a Directive,
        within: &PathSet,
    ) -> Vec<Location<'a>> {
        let Some(location) = self.location(outer, own, within) else { return Vec::new() };
        let mut all = match location.rejection {
            Some(_) => Vec::new(),
            None => self.nested(&location.scope, &location.paths),
        };
        all.push(location);
        all
    }

    fn location<'a>(
        &self,
        outer: &Scope<'a>,
        own: &'a Directive,
        within: &PathSet,
    ) -> Option<Location<'a>> {
        let (mut scope, (kind, text)) = (outer.enter(own), kind_of(own));
        let ends_search = matches!(kind, Kind::Exact | Kind::Regex { .. });
        let (paths, wider) = match kind {
            Kind::Regex { ignores_case } => {
                let paths =
                    |regex: &str| PathSet::pattern(for_path(regex, ignores_case, Unit::Byte)?);
                if let Ok(paths) = paths(text) {
                    scope.capture(input(PATH), &paths.regex);
                }
                (paths(text), paths(&without_lookarounds(text)).ok())
            }
            Kind::Exact => (PathSet::exact(&encode_decoded(text)), None),
            _ => (PathSet::prefix(&encode_decoded(text)), None),
        };
        // Without this location, its requests could reach one that lacks the inherited rules.
        let inherits_rules = || outer.levels.iter().flat_map(|it| &it.block).any(is_restriction);
        let reason = match paths.and_then(|paths| paths.intersection(within)) {
            Ok(paths) => {
                return Some(Location { scope, paths: paths?, rejection: None, ends_search });
            }
            Err(reason) => reason,
        };

        let status = if restricts_access(own) || inherits_rules() {
            self.report.error(own, format!("{reason}; all paths that it could match are denied"));
            403
        } else if has_handler(own) {
            self.report.error(own, format!("{reason}; all paths that it could match get 501"));
            501
        } else {
            self.report.error(own, reason);
            return None;
        };

        let paths = wider.map_or(Err(reason), |wider| wider.intersection(within));
        let paths = paths.unwrap_or_else(|_| Some(within.clone()))?;
        Some(Location { scope, paths, rejection: Some(status), ends_search })
    }
}
