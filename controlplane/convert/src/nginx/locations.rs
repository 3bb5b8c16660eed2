//! Lists the locations of a server in the order in which nginx selects them.

use std::cmp::Reverse;

use super::scope::Scope;
use super::{Converter, audit};
use crate::model::{Handler, Matcher, PathChange, Piece, Rule};
use crate::path_set::{PathSet, encode, escape};
use crate::regex::{anchored, without_lookarounds};
use crate::report::{Directive, Unsupported, unsupported};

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
    /// Whether the location's regex could not be converted exactly, so that `paths` is a superset
    /// of its real paths. Requests for all of `paths` are then denied.
    pub(super) is_approximate: bool,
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

/// Whether a block contains a directive that restricts access.
fn restricts_access(block: &Directive) -> bool {
    block.block.iter().any(|it| {
        matches!(&*it.name, "deny" | "internal" | "limit_except")
            || it.name == "return" && it.first().starts_with('4')
            || audit::is_guard(it, false)
            || restricts_access(it)
    })
}

impl Converter<'_> {
    /// Builds the rules of a server's locations, for the requests that remain after the server
    /// block's own rewrite directives.
    pub(super) fn location_rules(&self, server: &Scope<'_>, within: &Matcher) -> Vec<Rule> {
        let (locations, mut rules) = (self.locations(server), Vec::new());
        for (at, location) in locations.iter().enumerate() {
            let own = location.scope.levels[location.scope.levels.len() - 1];
            rules.extend(self.slash_redirect(location, &locations, within));
            let Some(matcher) =
                self.report.check(own, within.and(&Matcher::path(location.paths.clone())))
            else {
                rules.extend(within.reject(403));
                break;
            };
            let is_reached = |it: &Matcher| {
                !locations[..at].iter().any(|earlier| it.path.is_subset(&earlier.paths))
            };
            let Some(matcher) = matcher.filter(is_reached) else { continue };
            rules.extend(match location.scope.setting("internal") {
                _ if location.is_approximate => matcher.reject(403),
                Some(_) => matcher.rule(self.responding(&location.scope, Handler::status(404))),
                None => self.run_location(&location.scope, &matcher, &PathChange::Unchanged),
            });
        }
        rules
    }

    /// Builds nginx's implicit redirect from `/a` to `/a/`, which applies if `/a/` is a proxied
    /// location and `/a` is not a location.
    fn slash_redirect(
        &self,
        location: &Location<'_>,
        all: &[Location<'_>],
        within: &Matcher,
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
            let target = [Piece::Literal(encode(&path)), Piece::Query].into_iter().collect();
            Some(matcher.rule(
                self.responding(&location.scope, self.redirect(&location.scope, 301, target)),
            ))
        };
        redirect().unwrap_or_default()
    }

    /// Lists a server's locations, except named ones, in selection order: the first match wins.
    pub(super) fn locations<'a>(&self, scope: &Scope<'a>) -> Vec<Location<'a>> {
        let mut all = self.nested(scope, &PathSet::all());
        all.push(Location { scope: scope.clone(), paths: PathSet::all(), is_approximate: false });
        all
    }

    /// Lists the locations nested in the innermost block of `outer`, which matches the paths
    /// `within`.
    fn nested<'a>(&self, outer: &Scope<'a>, within: &PathSet) -> Vec<Location<'a>> {
        let children: Vec<&Directive> =
            outer.levels[outer.levels.len() - 1].children("location").collect();
        let mut ordered: Vec<_> =
            children.iter().filter(|it| kind_of(it).0 != Kind::Named).collect();
        let stops_regexes = |path: &str| {
            children.iter().any(|it| matches!(kind_of(it), (Kind::PrefixBeforeRegex, outer) if path.starts_with(outer)))
        };
        ordered.sort_by_key(|it| match kind_of(it) {
            (Kind::Exact, _) => (0, Reverse(0)),
            (Kind::Regex { .. }, _) => (2, Reverse(0)),
            (_, path) => (if stops_regexes(path) { 1 } else { 3 }, Reverse(path.len())),
        });
        let (mut all, mut regexes_after_stop) = (Vec::new(), Vec::new());
        for child in ordered {
            let Some(location) = self.location(outer, child, within) else { continue };
            // A plain prefix below a `^~` lets the regular expressions apply again.
            if let (Kind::Prefix, path) = kind_of(child)
                && stops_regexes(path)
            {
                let regexes =
                    children.iter().filter(|it| matches!(kind_of(it).0, Kind::Regex { .. }));
                regexes_after_stop
                    .extend(regexes.filter_map(|it| self.location(outer, it, &location.paths)));
            }
            all.extend(self.nested(&location.scope, &location.paths));
            all.append(&mut regexes_after_stop);
            all.push(location);
        }
        // Exact paths and their redirects come before everything, however deeply they are nested.
        all.sort_by_key(|it| {
            it.scope.levels.last().is_none_or(|own| kind_of(own).0 != Kind::Exact)
        });
        all
    }

    fn location<'a>(
        &self,
        outer: &Scope<'a>,
        own: &'a Directive,
        within: &PathSet,
    ) -> Option<Location<'a>> {
        let (mut scope, (kind, text)) = (outer.enter(own), kind_of(own));
        let has_reserved = match kind {
            Kind::Regex { .. } => [r"\?", r"\+", "#"].iter().any(|it| text.contains(it)),
            _ => text.contains(['+', ',', ';', '=', '@', ':', '&']),
        };
        if has_reserved && restricts_access(own) {
            self.report.error(own, "routes match the encoded path; add the percent-encoded form of its special characters");
        }
        let (paths, wider) = match kind {
            Kind::Regex { ignores_case } => {
                scope.captures = Some(anchored(text, ignores_case));
                let wider = PathSet::pattern(anchored(&without_lookarounds(text), ignores_case));
                (PathSet::pattern(anchored(text, ignores_case)), wider.ok())
            }
            Kind::Exact => (PathSet::exact(text), None),
            _ => (PathSet::prefix(text), None),
        };
        match paths.and_then(|paths| paths.intersection(within)) {
            Ok(paths) => Some(Location { scope, paths: paths?, is_approximate: false }),
            Err(reason) if restricts_access(own) => {
                self.report
                    .error(own, format!("{reason}; all paths that it could match are denied"));
                let paths = wider.map_or(Err(reason), |wider| wider.intersection(within));
                Some(Location {
                    scope,
                    paths: paths.unwrap_or_else(|_| Some(within.clone()))?,
                    is_approximate: true,
                })
            }
            Err(reason) => {
                self.report.error(own, reason);
                None
            }
        }
    }

    /// Whether nginx's internal redirect from a directory to its index file `name` can land in a
    /// different location that proxies or restricts access, such as one for `*.php`.
    pub(super) fn is_index_diverted(&self, scope: &Scope<'_>, name: &str) -> bool {
        let files = PathSet::pattern(format!(".*/{}", escape(&encode(name))));
        let (Ok(files), Ok(directories)) = (files, PathSet::pattern(".*/".into())) else {
            return true;
        };
        let server = Scope { levels: scope.levels[..2].into(), ..scope.clone() };
        self.locations(&server).iter().any(|Location { scope, paths, .. }| {
            let own = scope.levels[scope.levels.len() - 1];
            let takes_only_file =
                |dir: &str| paths.contains(&format!("{dir}{name}")) && !paths.contains(dir);
            own.name == "location"
                && (restricts_access(own) || scope.own(|it| it.ends_with("_pass")).is_some())
                && paths.overlaps(&files)
                && (!paths.overlaps(&directories) || takes_only_file("/") || takes_only_file("/a/"))
        })
    }

    /// Finds the single location that all requests reach after the path rewrite `change`.
    pub(super) fn location_after<'a>(
        &self,
        scope: &Scope<'a>,
        change: &PathChange,
    ) -> Result<Scope<'a>, Unsupported> {
        let paths = change.results()?;
        let server = Scope { levels: scope.levels[..2].into(), ..scope.clone() };
        match self.locations(&server).into_iter().find(|it| it.paths.overlaps(&paths)) {
            Some(first) if paths.is_subset(&first.paths) && !first.is_approximate => {
                Ok(first.scope)
            }
            _ => unsupported("the new path can belong to several locations"),
        }
    }

    /// Finds the named location `@name`.
    pub(super) fn named_location<'a>(
        scope: &Scope<'a>,
        name: &str,
    ) -> Result<Scope<'a>, Unsupported> {
        let found = scope.server().children("location").find(|it| it.first() == name);
        let found = found.ok_or_else(|| Unsupported(format!("there is no location {name}")))?;
        Ok(Scope { levels: vec![scope.levels[0], scope.server(), found], ..scope.clone() })
    }
}
