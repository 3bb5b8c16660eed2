//! Evaluates the directives of nginx's rewrite module: `if`, `set`, `return` and `rewrite`. Instead
//! of single requests, it follows sets of requests, and splits them at each condition.

use super::scope::{Scope, variables_in};
use super::{Converter, audit, fastcgi};
use crate::conditions::{Condition, branch};
use crate::encoded::Unit;
use crate::model::{Handler, Matcher, Rule};
use crate::path_change::{PathChange, Redirect};
use crate::path_set::Shape;
use crate::regex::{for_path, split_leading_lookahead};
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::Step;
use crate::text::{Input, PATH, Part, REQUEST_URI, Text, input};

/// Maximum number of evaluation steps for one site.
pub(super) const MAX_STEPS: usize = 50_000;

/// The effect so far of an nginx server's or location's directives on a set of requests that all
/// take the same branches.
#[derive(Clone)]
pub(super) struct Run<'a> {
    pub(super) scope: Scope<'a>,
    /// The rewrite since the path that the current matcher describes.
    pub(super) path: PathChange,
    /// Whether any `rewrite` has matched.
    pub(super) is_rewritten: bool,
    /// Whether the location is searched again.
    pub(super) leaves_location: bool,
}

/// Builds the rules for the requests that have passed the last step of a block.
type AfterSteps<'f, 'a> = &'f dyn Fn(&Run<'a>, &Matcher) -> Vec<Rule>;

/// The step that is being evaluated, and everything that follows it.
#[derive(Clone, Copy)]
struct Position<'p, 'a> {
    step: &'a Directive,
    rest: &'p [&'a Directive],
    finish: AfterSteps<'p, 'a>,
}

pub(super) fn steps(block: &Directive) -> impl Iterator<Item = &Directive> {
    block
        .block
        .iter()
        .filter(|it| matches!(&*it.name, "if" | "set" | "return" | "rewrite" | "break"))
        .filter(move |it| {
            !fastcgi::is_script_check(it) || block.children("fastcgi_pass").next().is_none()
        })
}

/// Whether the arguments of a directive have a variable that a rewrite changes.
pub(super) fn reads_target(directive: &Directive) -> bool {
    directive.args.iter().flat_map(|it| variables_in(it)).any(|name| {
        matches!(name, "uri" | "document_uri" | "request_filename" | "args" | "query_string")
            || name.starts_with("arg_")
    })
}

/// An expression such as `^/cloud/(?!index|status)`, which route regexes cannot express.
struct PrefixExcept<'r> {
    prefix: &'r str,
    /// The expression for the paths with the prefix that do not match.
    excluded: String,
}

impl<'r> PrefixExcept<'r> {
    fn parse(regex: &'r str) -> Option<Self> {
        let (prefix, lookahead) = regex.strip_prefix('^')?.split_once("(?!")?;
        let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || b"/-_".contains(&byte);
        if !prefix.starts_with('/') || !prefix.bytes().all(is_literal) {
            return None;
        }

        let lookahead = format!("^(?!{lookahead}");
        let (excluded, rest) = split_leading_lookahead(&lookahead)?;
        rest.is_empty().then(|| Self { prefix, excluded: format!("^{prefix}(?:{excluded})") })
    }

    /// The condition for a path after `change`.
    fn condition(&self, change: &PathChange) -> Result<Condition, Unsupported> {
        let matches =
            |regex: &str| Condition::path_after(change, &for_path(regex, false, Unit::Byte)?);

        let is_included = Condition::Not(Box::new(matches(&self.excluded)?));
        Ok(match self.prefix {
            "/" => is_included,
            prefix => Condition::All(vec![matches(&format!("^{prefix}"))?, is_included]),
        })
    }
}

impl<'a> Run<'a> {
    fn new(scope: &Scope<'a>) -> Self {
        let (scope, path) = (scope.clone(), PathChange::Unchanged);
        Self { scope, path, is_rewritten: false, leaves_location: false }
    }

    /// Whether a directive needs the result of the rewrite so far, and cannot be decided before it.
    fn needs_new_path(&self, step: &Directive) -> bool {
        let may_match = || {
            let pattern = for_path(step.first(), false, Unit::Byte);
            let condition = pattern.and_then(|it| Condition::path_after(&self.path, &it));
            !matches!(condition, Ok(Condition::Constant(false)))
        };
        self.path != PathChange::Unchanged
            && (reads_target(step)
                || step.args.iter().any(|it| self.scope.open_map(it).is_some())
                || step.name == "rewrite" && may_match())
    }
}

impl Converter<'_> {
    pub(super) fn server_rules(&self, scope: &Scope<'_>) -> Vec<Rule> {
        let all: Vec<_> = steps(scope.server()).collect();
        self.run(&all, &Run::new(scope), &Matcher::all(), &|run, matcher| {
            let run = Run { scope: run.scope.of_server(), ..run.clone() };
            match run.is_rewritten {
                false => self.location_rules(&run.scope, matcher, false),
                true => self.search_again(&run, matcher),
            }
        })
    }

    /// Runs the steps of a location, and then its handler, for the requests in `within`.
    pub(super) fn run_steps(&self, scope: &Scope<'_>, within: &Matcher) -> Vec<Rule> {
        let all: Vec<_> = steps(scope.block()).filter(|_| scope.location().is_some()).collect();
        self.run(&all, &Run::new(scope), within, &|run, matcher| match run.path {
            _ if run.leaves_location => self.search_again(run, matcher),
            PathChange::Unchanged => self.handle(&run.scope, matcher, run.is_rewritten),
            _ => {
                let rules = self.handle(&run.scope, &Matcher::all(), true);
                self.named.after(vec![Step::Rewrite(run.path.clone())], matcher, rules)
            }
        })
    }

    /// Builds the rules for each value of the maps in `argument` of the directive `at`.
    pub(super) fn for_each_value<'a>(
        &self,
        (scope, at): (&Scope<'a>, &Directive),
        argument: &str,
        rules: &dyn Fn(&Scope<'a>) -> Vec<Rule>,
    ) -> Vec<Rule> {
        let bindings = scope.bindings(argument).and_then(|all| {
            let mut conditions = all.iter().flat_map(|(when, _)| when);
            match conditions.any(|it| matches!(it.input, Input::ResponseHeader(_))) {
                true => unsupported("its map depends on the response"),
                false => Ok(all),
            }
        });
        let bindings = bindings.unwrap_or_else(|reason| {
            let mut scope = scope.clone();
            while let Some(map) = scope.open_map(argument) {
                scope.variables.insert(map.args[1][1..].into(), Err(reason.clone()));
            }
            self.report.error(at, reason);
            vec![(Vec::new(), scope)]
        });
        self.named.choose(bindings.into_iter().map(|(when, scope)| (when, rules(&scope))).collect())
    }

    fn run<'a>(
        &self,
        all: &[&'a Directive],
        run: &Run<'a>,
        within: &Matcher,
        finish: AfterSteps<'_, 'a>,
    ) -> Vec<Rule> {
        if self.steps.replace(self.steps.get() + 1) > MAX_STEPS {
            return within.reject(403);
        }
        let Some((step, rest)) = all.split_first() else { return finish(run, within) };
        if run.needs_new_path(step) {
            let next = Run { path: PathChange::Unchanged, ..run.clone() };
            let rules = self.run(all, &next, &Matcher::all(), finish);
            return self.named.after(vec![Step::Rewrite(run.path.clone())], within, rules);
        }
        // The first argument of `set` is not read.
        let arguments = step.args[usize::from(step.name == "set").min(step.args.len())..].join(" ");
        if run.scope.open_map(&arguments).is_some() {
            return self.for_each_value((&run.scope, step), &arguments, &|scope| {
                self.run(all, &Run { scope: scope.clone(), ..run.clone() }, within, finish)
            });
        }
        let mut next = run.clone();
        match (step.name.as_str(), &step.args()[..]) {
            ("break", _) => finish(&Run { leaves_location: false, ..next }, within),
            ("return", args) => {
                let handler = self.report.check(step, self.returned(&run.scope, within, args));
                self.respond(&run.scope, within, handler.unwrap_or(Handler::status(501)))
            }
            ("set", [name, value]) => {
                if matches!(*name, "$args" | "$limit_rate") {
                    self.report.error(step, format!("{name} cannot be changed"));
                }
                next.scope
                    .variables
                    .insert(name.trim_start_matches('$').into(), run.scope.text(value));
                self.run(rest, &next, within, finish)
            }
            ("if", _) => self.run_if(Position { step, rest, finish }, run, within),
            ("rewrite", [_, _, ..]) => {
                self.run_rewrite(Position { step, rest, finish }, run, within)
            }
            _ => {
                self.report.error(step, "wrong number of arguments");
                self.run(rest, run, within, finish)
            }
        }
    }

    fn run_if<'a>(&self, at: Position<'_, 'a>, run: &Run<'a>, within: &Matcher) -> Vec<Rule> {
        let Position { step, rest, finish } = at;
        let (mut next, mut skipped) = (run.clone(), run.clone());
        if step.args.iter().any(|it| it.trim_start_matches('!').starts_with('~')) {
            next.scope.clear_groups();
            skipped.scope.clear_groups();
        }
        // Of several `if` blocks that hold, only the last one gives its settings.
        next.scope.levels.retain(|level| level.name != "if");
        next.scope = next.scope.enter(step);
        let condition = match step.args.iter().find_map(|it| run.scope.lost_variable(it)) {
            Some(name) => unsupported(format!("${name} is empty after X-Accel-Redirect")),
            None => self.condition(step, &run.scope, &mut next.scope),
        };
        let inner: Vec<_> = steps(step).chain(rest.iter().copied()).collect();
        branch(
            (self.report, step),
            condition,
            (&self.named, within),
            &|it| self.run(&inner, &next, it, finish),
            &|it| self.run(rest, &skipped, it, finish),
        )
    }

    fn run_rewrite<'a>(&self, at: Position<'_, 'a>, run: &Run<'a>, within: &Matcher) -> Vec<Rule> {
        let (mut next, mut skipped) = (run.clone(), run.clone());
        skipped.scope.clear_groups();
        let regex = at.step.first();
        let condition = match PrefixExcept::parse(regex) {
            Some(expression) => {
                next.scope.clear_groups();
                expression.condition(&run.path)
            }
            None => for_path(regex, false, Unit::Byte).and_then(|pattern| {
                next.scope.capture(input(PATH), &pattern);
                Condition::path_after(&run.path, &pattern)
            }),
        };

        let then = |matcher: &Matcher| {
            let rules = self.rewrite(next.clone(), at, matcher);
            self.report.check(at.step, rules).unwrap_or_else(|| matcher.reject(501))
        };
        let otherwise = |matcher: &Matcher| self.run(at.rest, &skipped, matcher, at.finish);
        branch((self.report, at.step), condition, (&self.named, within), &then, &otherwise)
    }

    fn rewrite<'a>(
        &self,
        mut run: Run<'a>,
        Position { step, rest, finish }: Position<'_, 'a>,
        within: &Matcher,
    ) -> Result<Vec<Rule>, Unsupported> {
        let (target, flag) = (&step.args[1], step.args.get(2).map(String::as_str));
        let is_url = ["http://", "https://", "$scheme"].iter().any(|it| target.starts_with(it));
        let text = run.scope.text(target.strip_suffix('?').unwrap_or(target))?;
        let keeps_query = !target.ends_with('?');
        if is_url || matches!(flag, Some("permanent" | "redirect")) {
            let status = if flag == Some("permanent") { 301 } else { 302 };
            // nginx would repeat the query that the variable has already.
            let keeps_query = keeps_query && !text.parts().contains(&REQUEST_URI);
            let handler = self.redirect(&run.scope, status, text, keeps_query)?;
            return Ok(self.respond(&run.scope, within, handler));
        }
        let has_request_uri = text.parts().contains(&REQUEST_URI);
        if has_request_uri && (text.parts().last() != Some(&REQUEST_URI) || target.contains('?')) {
            return unsupported("nginx takes the query in $request_uri for a part of the path");
        }
        if has_request_uri {
            self.report.note(step, "the query in $request_uri does not become a part of the path");
        }
        let keeps_query = keeps_query && !has_request_uri;
        run.scope.has_query_in_uri |= has_request_uri;
        run.path = PathChange::to(&text, keeps_query)?;
        run.scope.forget_target();
        (run.is_rewritten, run.leaves_location) = (true, flag != Some("break"));
        Ok(self.run(if flag.is_some() { &[] } else { rest }, &run, within, finish))
    }

    fn respond(&self, scope: &Scope<'_>, within: &Matcher, handler: Handler) -> Vec<Rule> {
        match scope.levels.iter().flat_map(|level| &level.block).any(|it| audit::is_guard(it, true))
        {
            true => within.reject(403),
            false => within.rule(self.responding(scope, handler)),
        }
    }

    fn returned(
        &self,
        scope: &Scope<'_>,
        within: &Matcher,
        args: &[&str],
    ) -> Result<Handler, Unsupported> {
        let (status, text) = match args {
            [url] if url.parse::<u16>().is_err() => (302, *url),
            [status] | [status, _] => {
                (status.parse().unwrap_or(0), args.get(1).copied().unwrap_or_default())
            }
            _ => return unsupported("wrong number of arguments"),
        };
        match status {
            301..=303 | 307 | 308 => self.redirect(scope, status, scope.text(text)?, false),
            // Closes the connection without a response.
            444 => Ok(Handler::status(403)),
            200..=599 => {
                let path =
                    if let Shape::Exact(path) = &within.path.shape { path.as_str() } else { "" };
                let content_type = (!text.is_empty()).then(|| self.media_type(scope, path));
                Ok(Handler::Respond { status, body: scope.constant(text)?, content_type })
            }
            _ => unsupported("expected a status from 200 to 599"),
        }
    }

    /// Builds a redirect handler. With `keeps_query`, the request's query is appended.
    pub(super) fn redirect(
        &self,
        scope: &Scope<'_>,
        status: u16,
        target: Text,
        keeps_query: bool,
    ) -> Result<Handler, Unsupported> {
        Redirect::new(status, absolute_url(scope, target)?, keeps_query).map(Handler::Redirect)
    }
}

/// Like nginx, puts the scheme, host and port before a `target` that is a path.
pub(super) fn absolute_url(scope: &Scope<'_>, target: Text) -> Result<Text, Unsupported> {
    let is_path = match target.parts().first() {
        Some(Part::Text(start)) => start.starts_with('/'),
        first => matches!(first, Some(&PATH | &REQUEST_URI)),
    };
    if !is_path || scope.is_off("absolute_redirect") {
        return Ok(target);
    }
    let has_port =
        scope.port != if scope.is_tls { 443 } else { 80 } && !scope.is_off("port_in_redirect");
    let host = if scope.is_on("server_name_in_redirect") { "${server_name}" } else { "${host}" };
    let origin = format!("$scheme://{host}{}", if has_port { ":$server_port" } else { "" });
    Text::joined([scope.text(&origin)?, target])
}
