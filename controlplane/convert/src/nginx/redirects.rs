//! Converts what makes nginx choose a location again: a rewrite, a named location, an internal
//! redirect, and `error_page`.

use super::Converter;
use super::locations::{Kind, kind_of};
use super::scope::{Scope, Variables, mentions};
use super::script::{Run, reads_target, steps};
use crate::encoded::Unit;
use crate::model::{Action, Handler, Matcher, Rule};
use crate::path_set::PathSet;
use crate::regex::for_path;
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{ErrorRoute, ErrorRoutes, ErrorStatus, Step, Target};
use crate::text::{PATH, Part, REQUEST_URI, SEARCH, Text, Variable, syntax};

/// The name of the rule that searches a server's locations without running its rewrites again.
const LOCATIONS: &str = "locations";

/// A named rule of the current site: its location, the variables that it has got, and its name.
pub(super) type Instance = (String, Variables, String);

/// A name that a rule can have.
fn rule_name(location: &str) -> String {
    let valid = |it: char| if it.is_ascii_alphanumeric() { it.to_ascii_lowercase() } else { '-' };
    let name: String = location.chars().take(50).map(valid).collect();
    match name.trim_matches('-') {
        name if name.is_empty() || name.starts_with("rule-") => format!("at-{name}0"),
        name => name.into(),
    }
}

/// Whether the named location `name` gives each request the same response, so that it also takes one
/// whose body is lost.
fn only_responds(scope: &Scope<'_>, name: &str) -> bool {
    let is_plain = |it: &Directive| matches!(&*it.name, "return" | "add_header" | "default_type");
    let own = scope.server().children("location").find(|it| it.first() == name);
    own.is_some_and(|own| {
        own.children("return").next().is_some()
            && own.block.iter().all(is_plain)
            && !scope.is_on("recursive_error_pages")
            && !scope.http.reads_method
    })
}

fn has_previous_response(text: &Text) -> bool {
    text.parts().iter().any(|it| matches!(it, Part::Variable(Variable::PreviousResponse(_))))
}

fn is_named(block: &Directive) -> bool {
    block.name == "location" && kind_of(block).0 == Kind::Named
}

/// Whether a step of `block` may treat `paths` differently when they pass it again.
fn may_change(block: &Directive, paths: &PathSet) -> bool {
    steps(block).any(|step| match &*step.name {
        "rewrite" => for_path(step.first(), false, Unit::Byte)
            .and_then(PathSet::pattern)
            .map_or(true, |own| own.overlaps(paths)),
        _ => reads_target(step) || may_change(step, paths),
    })
}

/// Whether `block` reads the variable `name` without setting it, apart from the location `except`.
fn is_read_elsewhere(block: &Directive, name: &str, except: Option<&Directive>) -> bool {
    let sets = |it: &Directive| it.name == "set" && it.first().strip_prefix('$') == Some(name);
    let is_other = |it: &&Directive| except.is_none_or(|own| !std::ptr::eq(*it, own));
    block.children("location").filter(is_other).any(|location| {
        let mut own = location.block.iter().filter(|it| it.name != "location");
        !location.block.iter().any(sets)
            && !location.args.iter().any(|it| it.contains(&format!("<{name}>")))
            && own.any(|it| mentions(it, name))
            || is_read_elsewhere(location, name, except)
    })
}

impl Scope<'_> {
    /// A variable of this location that another one reads. A rule that a path selects lacks it.
    fn carried_variable(&self) -> Option<&str> {
        let own = self.location()?;
        let is_own = |name: &str| {
            own.args.iter().any(|it| it.contains(&format!("<{name}>")))
                || steps(own).any(|step| {
                    [step]
                        .into_iter()
                        .chain(&step.block)
                        .any(|it| it.name == "set" && it.first().strip_prefix('$') == Some(name))
                })
        };
        let mut names = self.variables.keys().map(String::as_str);
        names.find(|name| is_own(name) && is_read_elsewhere(self.server(), name, Some(own)))
    }
}

impl Converter<'_> {
    /// Builds the rule for requests whose location is searched again after a rewrite.
    pub(super) fn search_again(&self, run: &Run<'_>, within: &Matcher) -> Vec<Rule> {
        let (scope, paths) = (&run.scope, run.path.results().unwrap_or_else(|_| PathSet::all()));
        // A new path passes the server's own steps again, unlike in nginx.
        let target = match may_change(scope.server(), &paths) || scope.carried_variable().is_some()
        {
            false => Target::Path(Text::of([PATH, SEARCH])),
            true => {
                let locations: Vec<_> = scope.server().block.iter().collect();
                Target::Rule(self.instance(scope, LOCATIONS, &locations, &|scope| {
                    self.location_rules(scope, &Matcher::all(), true)
                }))
            }
        };
        let steps = vec![Step::Rewrite(run.path.clone())];
        let mut action =
            Action { steps, handler: Handler::Reroute(target.clone()), ..Action::default() };
        action.options.max_body_bytes = match (scope.location(), target) {
            (Some(_), _) => self.max_body_bytes(scope),
            (None, Target::Rule(_)) => self.largest_body_limit(scope, &paths),
            (None, _) => None,
        };
        // A body that is too long fails before the rewrite.
        if scope.location().is_some() {
            action.errors = self.error_routes(scope);
        }
        within.rule(action)
    }

    /// The limit for bodies with one of `paths`, since a named rule keeps that of the first rule.
    fn largest_body_limit(&self, server: &Scope<'_>, paths: &PathSet) -> Option<u64> {
        let mut limits = Vec::new();
        for location in self.locations(server).iter().filter(|it| it.paths.overlaps(paths)) {
            limits.push(self.max_body_bytes(&location.scope).unwrap_or(u64::MAX));
            if paths.is_subset(&location.paths) {
                break;
            }
        }
        if limits.iter().min() != limits.iter().max() {
            let text =
                "after its rewrites, the largest client_max_body_size of its locations applies";
            self.report.note(server.server(), text);
        }
        limits.into_iter().max().filter(|it| *it != u64::MAX)
    }

    /// The named rule that `build` makes in the server's scope, with those variables of `scope`
    /// that the directives `readers` use.
    fn instance<'a>(
        &self,
        scope: &Scope<'a>,
        location: &str,
        readers: &[&Directive],
        build: &dyn Fn(&Scope<'a>) -> Vec<Rule>,
    ) -> String {
        let mut scope = scope.of_server();
        scope.clear_groups();
        let settings = scope.levels[0].block.iter();
        let readers: Vec<_> = settings.chain(readers.iter().copied()).collect();
        scope.variables.retain(|name, _| readers.iter().any(|it| mentions(it, name)));
        let is_same = |it: &&Instance| it.0 == location && it.1 == scope.variables;
        if let Some((.., name)) = self.instances.borrow().iter().find(is_same) {
            return name.clone();
        }
        let name = self.named.reserve(&rule_name(location));
        self.instances.borrow_mut().push((location.into(), scope.variables.clone(), name.clone()));
        self.named.define(&name, self.named.collapse(build(&scope)));
        name
    }

    /// The rule for the named location `name`, which begins with `@`.
    fn named_location(&self, scope: &Scope<'_>, name: &str) -> Result<String, Unsupported> {
        let server = scope.server();
        let own = server.children("location").find(|it| it.first() == name);
        let own = own.ok_or_else(|| Unsupported(format!("there is no location {name}")))?;
        let is_inherited =
            |it: &&Directive| is_named(it) || it.name != "location" && it.name != "set";
        let readers: Vec<_> = server.block.iter().filter(is_inherited).collect();
        Ok(self.instance(scope, name, &readers, &|it| {
            self.run_location(&it.enter(own), &Matcher::all())
        }))
    }

    /// Notes the variables that an internal or named location of a server reads, and may not get.
    pub(super) fn note_lost_variables(&self, server: &Directive) {
        let locations = || server.children("location");
        let is_subrequest = |own: &Directive| {
            let asks = |it: &Directive| {
                it.children("auth_request")
                    .any(|it| it.first() == own.args().last().copied().unwrap_or_default())
            };
            asks(server) || locations().any(asks)
        };
        for source in locations().chain([server]) {
            let has_backend = source.children("proxy_pass").next().is_some();
            for set in &source.block {
                let name = set.first().trim_start_matches('$');
                let reads = |it: &&Directive| {
                    let sets = it.children("set").any(|it| it.first() == set.first());
                    !std::ptr::eq(*it, source) && !sets && mentions(it, name)
                };
                let is_internal =
                    |it: &Directive| it.children("internal").next().is_some() && !is_subrequest(it);
                match &*set.name {
                    "set" if has_backend && locations().filter(reads).any(is_internal) => {
                        self.report.note(set, "the variable is empty after X-Accel-Redirect");
                    }
                    "auth_request_set" if locations().filter(reads).any(is_named) => {
                        self.report
                            .note(set, "the variable is empty after the service's rejection");
                    }
                    _ => {}
                }
            }
        }
    }

    /// The rules of the named locations, which a backend can choose with `X-Accel-Redirect`.
    pub(super) fn accel_targets(&self, server: &Scope<'_>) -> Vec<String> {
        let mut scope = server.clone();
        for set in server.server().children("set").filter(|it| it.args.len() == 2) {
            scope
                .variables
                .insert(set.first().trim_start_matches('$').into(), scope.text(&set.args[1]));
        }
        let target = |location: &Directive| {
            let name = location.first();
            let known =
                self.instances.borrow().iter().find(|it| it.0 == name).map(|it| it.2.clone());
            let rule = known.clone().or_else(|| self.named_location(&scope, name).ok())?;
            if known.is_none() && rule != name[1..] {
                self.report.note(location, format!("X-Accel-Redirect must call it @{rule}"));
            }
            Some(rule)
        };
        server.server().block.iter().filter(|it| is_named(it)).filter_map(target).collect()
    }

    /// Converts the target of an internal redirect in the directive `at`: a named location, or a path
    /// with its query.
    pub(super) fn internal_target(
        &self,
        (scope, at): (&Scope<'_>, &Directive),
        argument: &str,
    ) -> Result<Target, Unsupported> {
        if argument.starts_with('@') {
            return self.named_location(scope, argument).map(Target::Rule);
        }
        if let Some(name) = scope.carried_variable() {
            self.report.error(at, format!("the next location does not get ${name}"));
        }
        if argument.split_once('?').is_some_and(|(_, query)| query.contains("$request_uri")) {
            self.report.error(
                at,
                "the & in $request_uri is encoded, so later parameters become a part of its value",
            );
        }
        Target::path(scope.text(argument)?)
    }

    /// Converts the `error_page` directives that apply in `scope`.
    pub(super) fn error_routes(&self, scope: &Scope<'_>) -> ErrorRoutes {
        let pages = scope.inherited(&["error_page"]).into_iter();
        let routes = pages.filter_map(|it| self.report.check(it, self.error_route(scope, it))?);
        ErrorRoutes {
            routes: routes.collect(),
            includes_backends: false,
            is_recursive: scope.is_on("recursive_error_pages"),
        }
    }

    /// `None` if the directive only has statuses that no request gets.
    fn error_route(
        &self,
        scope: &Scope<'_>,
        page: &Directive,
    ) -> Result<Option<ErrorRoute>, Unsupported> {
        let args = page.args();
        let (codes, status, target) = match &args[..] {
            [codes @ .., status, target] if status.starts_with('=') => {
                (codes, Some(&status[1..]), *target)
            }
            [codes @ .., target] => (codes, None, *target),
            [] => return unsupported("wrong number of arguments"),
        };
        let number = |text: &str| {
            text.parse::<u16>().or_else(|_| unsupported(format!("{text} is no status")))
        };
        let mut statuses = codes.iter().map(|it| number(it)).collect::<Result<Vec<_>, _>>()?;
        if statuses.extract_if(.., |it| (494..=497).contains(it)).count() > 0 {
            self.report.note(
                page,
                "the statuses 494 to 497 do not occur; plain HTTP on a TLS port gets 400",
            );
        }
        if statuses.contains(&304) {
            self.report.error(page, "the status 304 gets no page");
        }
        statuses.retain(|it| (300..600).contains(it) && *it != 304);
        let mut status =
            match status.map(|it| if it.is_empty() { Ok(0) } else { number(it) }).transpose()? {
                _ if statuses.is_empty() => return Ok(None),
                None => ErrorStatus::Original,
                Some(0) => ErrorStatus::Target,
                Some(status) => ErrorStatus::Fixed(status),
            };
        let is_named = target.starts_with('@');
        let needs_body = is_named && !only_responds(scope, target);
        // The backend has responded, or has failed, before the target is evaluated.
        let scope = &Scope { has_backend: false, ..scope.clone() };
        let text = scope.text(target)?;
        let is_url = !is_named
            && !syntax(text.parts(), str::to_owned).starts_with('/')
            && !matches!(text.parts().first(), Some(&PATH | &REQUEST_URI));
        let target = if is_url {
            let code = match std::mem::replace(&mut status, ErrorStatus::Target) {
                ErrorStatus::Fixed(code @ (301..=303 | 307 | 308)) => code,
                _ => 302,
            };
            let handler = self.redirect(scope, code, text, false)?;
            Target::Rule(self.named.add(self.with_headers(scope, handler)))
        } else {
            if scope.own(|name| name.ends_with("_pass")).is_some() && has_previous_response(&text) {
                return unsupported("the path cannot have a header of the backend's response");
            }
            text.plain()?;
            self.internal_target((scope, page), target)?
        };
        if matches!(status, ErrorStatus::Fixed(..200 | 204..=206 | 304 | 600..)) {
            return unsupported("the new status must be that of a response with a whole body");
        }
        Ok(Some(ErrorRoute { statuses, target, status, keeps_method: needs_body }))
    }
}
