//! Evaluates the directives of nginx's rewrite module: `if`, `set`, `return` and `rewrite`. Instead
//! of single requests, it follows sets of requests, and splits them at each condition.

use super::scope::Scope;
use super::{Converter, audit};
use crate::conditions::{Condition, branch};
use crate::encoded::Unit;
use crate::model::{Handler, Matcher, PathChange, Piece, Rule, Text};
use crate::regex::for_path;
use crate::report::{Directive, Unsupported, unsupported};

/// Maximum number of evaluation steps for one site. Also stops rewrite loops.
pub(super) const MAX_STEPS: usize = 20_000;
/// nginx ends a request after this many internal redirects.
const MAX_REDIRECTS: usize = 10;

/// The effect so far of an nginx server's or location's directives on a set of requests that all
/// take the same branches.
#[derive(Clone)]
struct Run<'a> {
    scope: Scope<'a>,
    path: PathChange,
    /// Whether a `rewrite` in a location has changed the path, so that the location is searched again.
    is_rewritten: bool,
}

fn steps(block: &Directive) -> impl Iterator<Item = &Directive> {
    block
        .block
        .iter()
        .filter(|it| matches!(&*it.name, "if" | "set" | "return" | "rewrite" | "break"))
}

impl Converter<'_> {
    pub(super) fn server_rules(&self, scope: &Scope<'_>) -> Vec<Rule> {
        let run = Run { scope: scope.clone(), path: PathChange::Unchanged, is_rewritten: false };
        self.run(
            &steps(scope.server()).collect::<Vec<_>>(),
            &run,
            &Matcher::all(),
            &|run, matcher| {
                let scope = Scope { levels: run.scope.levels[..2].into(), ..run.scope.clone() };
                match run.path {
                    PathChange::Unchanged => self.location_rules(&scope, matcher),
                    _ => self.search_again(scope.server(), &scope, matcher, &run.path),
                }
            },
        )
    }

    /// Builds the rules of an nginx location for the requests in `within`, whose path earlier
    /// rewrites have changed by `path`.
    pub(super) fn run_location(
        &self,
        scope: &Scope<'_>,
        within: &Matcher,
        path: &PathChange,
    ) -> Vec<Rule> {
        let own = scope.levels[scope.levels.len() - 1];
        let all: Vec<_> = steps(own).filter(|_| own.name == "location").collect();
        let run = Run { scope: scope.clone(), path: path.clone(), is_rewritten: false };
        self.run(&all, &run, within, &|run, matcher| match run.is_rewritten {
            true => self.search_again(own, &run.scope, matcher, &run.path),
            false => self.handle(&run.scope, matcher, &run.path),
        })
    }

    /// Performs an internal redirect: repeats the location search with a rewritten path.
    pub(super) fn search_again(
        &self,
        cause: &Directive,
        scope: &Scope<'_>,
        within: &Matcher,
        path: &PathChange,
    ) -> Vec<Rule> {
        self.redirect_internally(cause, self.location_after(scope, path), within, path)
    }

    pub(super) fn redirect_internally(
        &self,
        cause: &Directive,
        target: Result<Scope<'_>, Unsupported>,
        within: &Matcher,
        path: &PathChange,
    ) -> Vec<Rule> {
        let target = target.and_then(|mut target| {
            target.redirects += 1;
            if target.redirects > MAX_REDIRECTS {
                unsupported("the internal redirects form a loop")
            } else {
                Ok(target)
            }
        });
        match self.report.check(cause, target) {
            Some(target) => self.run_location(&target, within, path),
            None => within.reject(501),
        }
    }

    fn run<'a>(
        &self,
        all: &[&'a Directive],
        run: &Run<'a>,
        within: &Matcher,
        finish: &dyn Fn(&Run<'a>, &Matcher) -> Vec<Rule>,
    ) -> Vec<Rule> {
        if self.steps.replace(self.steps.get() + 1) > MAX_STEPS {
            return within.reject(403);
        }
        let Some((step, rest)) = all.split_first() else { return finish(run, within) };
        let skip = |matcher: &Matcher| self.run(rest, run, matcher, finish);
        let mut next = run.clone();
        match (step.name.as_str(), &step.args()[..]) {
            ("break", _) => finish(&Run { is_rewritten: false, ..next }, within),
            ("return", args) => {
                let handler = self.report.check(step, self.returned(&run.scope, args));
                self.respond(&run.scope, within, handler.unwrap_or(Handler::status(501)))
            }
            ("set", [name, value]) => {
                next.scope
                    .variables
                    .insert(name.trim_start_matches('$').into(), run.scope.text(value));
                self.run(rest, &next, within, finish)
            }
            ("if", _) => {
                // Of several `if` blocks that hold, only the last one gives its settings.
                next.scope.levels.retain(|level| level.name != "if");
                next.scope = next.scope.enter(step);
                let condition = self.condition(step, (&run.scope, &run.path), &mut next.scope);
                let inner: Vec<_> = steps(step).chain(rest.iter().copied()).collect();
                branch(
                    (self.report, step),
                    condition,
                    within,
                    &|it| self.run(&inner, &next, it, finish),
                    &skip,
                )
            }
            ("rewrite", [regex, target, flag @ ..]) => {
                let pattern = for_path(regex, false, Unit::Byte);
                next.scope.captures = pattern.clone().ok();
                let condition = pattern.and_then(|it| Condition::path_after(&run.path, &it));
                let then = |matcher: &Matcher| {
                    let rules = self.rewrite(
                        next.clone(),
                        (target, flag.first().copied()),
                        rest,
                        matcher,
                        finish,
                    );
                    self.report.check(step, rules).unwrap_or_else(|| matcher.reject(501))
                };
                branch((self.report, step), condition, within, &then, &skip)
            }
            _ => {
                self.report.error(step, "wrong number of arguments");
                skip(within)
            }
        }
    }

    fn rewrite<'a>(
        &self,
        mut run: Run<'a>,
        (target, flag): (&str, Option<&str>),
        rest: &[&'a Directive],
        within: &Matcher,
        finish: &dyn Fn(&Run<'a>, &Matcher) -> Vec<Rule>,
    ) -> Result<Vec<Rule>, Unsupported> {
        let is_url =
            ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start));
        let mut text = run.scope.text(target.strip_suffix('?').unwrap_or(target))?;
        if is_url || matches!(flag, Some("permanent" | "redirect")) {
            if !target.contains('?') && !text.0.contains(&Piece::Query) {
                text.0.push(Piece::Query);
            }
            let status = if flag == Some("permanent") { 301 } else { 302 };
            return Ok(self.respond(
                &run.scope,
                within,
                self.redirect(&run.scope, status, text).checked()?,
            ));
        }
        run.path = run.path.then(PathChange::to(run.scope.captures.as_deref(), &text)?)?;
        run.is_rewritten = flag != Some("break");
        Ok(self.run(if flag.is_some() { &[] } else { rest }, &run, within, finish))
    }

    fn respond(&self, scope: &Scope<'_>, within: &Matcher, handler: Handler) -> Vec<Rule> {
        match scope.levels.iter().flat_map(|level| &level.block).any(|it| audit::is_guard(it, true))
        {
            true => within.reject(403),
            false => within.rule(self.responding(scope, handler)),
        }
    }

    fn returned(&self, scope: &Scope<'_>, args: &[&str]) -> Result<Handler, Unsupported> {
        let (status, text) = match args {
            [url] if url.parse::<u16>().is_err() => (302, *url),
            [status] | [status, _] => {
                (status.parse().unwrap_or(0), args.get(1).copied().unwrap_or_default())
            }
            _ => return unsupported("wrong number of arguments"),
        };
        match status {
            301..=303 | 307 | 308 => self.redirect(scope, status, scope.text(text)?).checked(),
            // Closes the connection without a response.
            444 => Ok(Handler::status(403)),
            200..=599 => {
                let content_type =
                    scope.setting("default_type").map_or("text/plain", Directive::first);
                let content_type = (!text.is_empty()).then(|| content_type.into());
                Ok(Handler::Respond { status, body: scope.constant(text)?, content_type })
            }
            _ => unsupported("expected a status from 200 to 599"),
        }
    }

    /// Builds a redirect handler. Like nginx, prepends the scheme, host and port if `target` is a
    /// path.
    pub(super) fn redirect(&self, scope: &Scope<'_>, status: u16, mut target: Text) -> Handler {
        let is_off = |name| scope.setting(name).is_some_and(|it| it.first() == "off");
        let is_path =
            matches!(target.0.first(), Some(Piece::Literal(start)) if start.starts_with('/'));
        if (is_path || target.0.first() == Some(&Piece::Path)) && !is_off("absolute_redirect") {
            let has_port =
                scope.port != if scope.is_tls { 443 } else { 80 } && !is_off("port_in_redirect");
            let port = if has_port { format!(":{}", scope.port) } else { String::new() };
            let origin = scope.text(&format!("$scheme://${{host}}{port}")).unwrap_or_default();
            target = origin.0.into_iter().chain(target.0).collect();
        }
        Handler::Redirect { status, target, pattern: scope.captures.clone() }
    }
}
