//! Evaluates the directives of a Caddy site in Caddy's order. Instead of single requests, it
//! follows sets of requests, and splits them at each matcher.

use super::paths::{path_change, reads_target};
use super::{Address, Converter, order};
use crate::conditions::branch;
use crate::model::{Action, Auth, Handler, Matcher, Rule};
use crate::path_change::PathChange;
use crate::report::{Directive, Unsupported};
use crate::steps::Step as Filter;
use crate::text::{Text, When};
use crate::trust::Trust;

/// Caddy's directive order. Plugin directives are assumed to come first.
pub(super) const ORDER: [&str; 33] = [
    "tracing",
    "map",
    "vars",
    "fs",
    "root",
    "log_append",
    "log_skip",
    "skip_log",
    "header",
    "request_body",
    "redir",
    "method",
    "rewrite",
    "uri",
    "try_files",
    "basic_auth",
    "basicauth",
    "forward_auth",
    "request_header",
    "encode",
    "push",
    "intercept",
    "templates",
    "invoke",
    "handle",
    "route",
    "abort",
    "error",
    "respond",
    "metrics",
    "reverse_proxy",
    "php_fastcgi",
    "file_server",
];

/// Site directives that do not take part in request handling.
const SETTINGS: [&str; 3] = ["tls", "bind", "handle_errors"];

/// Maximum number of evaluation steps for one site.
const MAX_STEPS: usize = 50_000;

/// The effect so far of a Caddy site's directives on a set of requests that all take the same
/// branches.
#[derive(Clone)]
pub(super) struct State<'a> {
    pub(super) address: &'a Address<'a>,
    /// The named matchers in scope.
    pub(super) definitions: Vec<&'a Directive>,
    /// The action accumulated from the directives evaluated so far.
    pub(super) action: Action,
    /// Lowercase names of the response headers that Caddy sets before the handler runs. A backend's
    /// values for them are appended instead of replacing them.
    pub(super) early_headers: Vec<String>,
    pub(super) root: String,
    /// The rewrite since the path that the current matcher describes.
    pub(super) path: PathChange,
    /// Whether any directive has changed the path or the query.
    pub(super) is_rewritten: bool,
    /// Regexes for the directories that a rewrite may have put in place of another name. Caddy does not
    /// redirect to their trailing slash.
    pub(super) directories: Vec<String>,
    /// The test of the path whose capture groups the placeholders refer to.
    pub(super) captures: Option<When>,
    /// The placeholders of `map`, with their values.
    pub(super) mapped: Vec<(String, Text)>,
    /// The status of the error, within `handle_errors`.
    pub(super) error: Option<u16>,
    /// Whether a `uri` directive has changed the paths of only some of the requests, so that only a
    /// filter can test the result.
    pub(super) is_path_unknown: bool,
    /// Whether a match of the current path matcher can lead to a rejection. It then also covers the
    /// other spellings of its paths.
    pub(super) is_guarding: bool,
    /// The proxies that can name the client for `client_ip`.
    pub(super) trust: Result<Option<Trust>, Unsupported>,
}

impl State<'_> {
    /// Turns the pending rewrite into a filter. Later matchers see the path that it produces.
    pub(super) fn take_rewrite(&mut self) -> Filter {
        self.is_path_unknown = false;
        self.captures = None;

        Filter::Rewrite(std::mem::take(&mut self.path))
    }
}

/// The matcher token of a directive, and its other arguments.
pub(super) fn split_matcher(directive: &Directive) -> (&str, Vec<&str>) {
    let args = directive.args();
    // A single argument of these is no matcher, although it begins with a slash.
    let is_value = args.len() == 1 && matches!(&*directive.name, "root" | "rewrite" | "redir");
    let is_status = directive.name == "redir"
        && args.len() == 2
        && (args[1].parse::<u16>().is_ok()
            || matches!(args[1], "permanent" | "temporary" | "html"));
    match args.split_first() {
        Some((first, rest))
            if directive.name != "try_files"
                && (*first == "*"
                    || first.starts_with('@')
                    || first.starts_with('/') && !is_value && !is_status) =>
        {
            (first, rest.into())
        }
        _ => ("*", args),
    }
}

/// The name of the group of mutually exclusive directives, such as `handle`, that the directive
/// belongs to. Within a block, only the first matching directive of a group applies.
pub(super) fn group(directive: &Directive) -> Option<&str> {
    match &*directive.name {
        "handle" | "handle_path" => Some("handle"),
        name @ ("rewrite" | "root") => Some(name),
        _ => None,
    }
}

/// A directive, and the block that it belongs to.
#[derive(Clone, Copy)]
pub(super) struct Step<'a> {
    directive: &'a Directive,
    block: &'a Directive,
    /// Whether the directive runs exactly if the previous one of its block has run.
    shares_matcher: bool,
}

impl Converter<'_> {
    pub(super) fn site_rules(&self, address: &Address<'_>) -> Vec<Rule> {
        let site = address.block;
        let definitions = site.block.iter().filter(|it| it.name.starts_with('@')).collect();
        let state = State {
            address,
            definitions,
            action: Action::default(),
            early_headers: Vec::new(),
            root: ".".into(),
            path: PathChange::Unchanged,
            is_rewritten: false,
            directories: Vec::new(),
            captures: None,
            mapped: Vec::new(),
            error: None,
            is_path_unknown: false,
            is_guarding: false,
            trust: self.trust(address),
        };
        self.steps.set(0);
        let Some(steps) = self.ordered(site, &state) else { return Matcher::all().reject(403) };
        let rules = self.run(&steps, &state, &Matcher::all());
        if self.steps.get() > MAX_STEPS {
            self.report.error(
                site,
                "its matchers have too many combinations; all its requests are denied",
            );
            return Matcher::all().reject(403);
        }
        rules
    }

    /// Lists a block's directives in the order in which Caddy runs them. `None` if that order is not
    /// known and may decide about access.
    pub(super) fn ordered<'a>(
        &self,
        block: &'a Directive,
        state: &State<'a>,
    ) -> Option<Vec<Step<'a>>> {
        let mut order = ORDER.to_vec();
        for (name, is_after, other) in &self.options.order {
            order.retain(|it| it != name);
            let at = order.iter().position(|it| it == other).map(|at| at + usize::from(*is_after));
            order.insert(at.unwrap_or(if *is_after { order.len() } else { 0 }), name);
        }
        let mut all: Vec<_> = block
            .block
            .iter()
            .filter(|it| !it.name.starts_with('@') && !SETTINGS.contains(&&*it.name))
            .collect();
        if block.name != "route" {
            let ambiguous;
            (all, ambiguous) = order::sorted(all, &order, &state.definitions);
            let denies = ambiguous.iter().any(|it| order::may_reject(it));
            if let Some(first) = ambiguous.first() {
                let effect = if denies { "; until then the block denies all requests" } else { "" };
                let reason = "in a block of this size, the order of paths and other matchers is \
                    not known; put these directives into a route";
                self.report.error(first, format!("{reason}{effect}"));
            }
            if denies {
                return None;
            }
        }
        let step = |(at, directive): (usize, &&'a Directive)| Step {
            directive,
            block,
            shares_matcher: block.name != "route"
                && order::shares_matcher(&all, at, &state.definitions),
        };
        Some(all.iter().enumerate().map(step).collect())
    }

    /// Runs a directive without nested ones, and then `rest`. A `uri` directive splits the requests
    /// into those whose path it changes and the others, so that later matchers see the right path.
    fn run_directive<'a>(
        &self,
        (directive, args): (&Directive, &[&str]),
        rest: &[Step<'a>],
        mut state: State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        match &*directive.name {
            "try_files" => return self.run_try_files(directive, rest, state, within),
            "php_fastcgi" => return self.run_php_fastcgi(directive, rest, state, within),
            "map" => return self.run_map(directive, rest, &state, within),
            _ => {}
        }
        let apply = |mut state: State<'a>, within: &Matcher| match self
            .apply(directive, args, &mut state)
        {
            Some(action) => within.rule(finished(action, &state)),
            None => self.run(rest, &state, within),
        };
        if directive.name == "uri" && directive.args().contains(&"replace") {
            self.report.note(directive, "only the path is changed, and not the query");
        }
        let change =
            path_change(directive, &state).and_then(Result::ok).filter(|_| directive.name == "uri");
        if let Some(changed) = change.and_then(|it| it.changed_paths()) {
            let split = state.on_path(&changed).and_then(|condition| {
                let unchanged = |it: &Matcher| Ok(self.run(rest, &state, it));
                condition.branch(
                    (&self.named, within),
                    &|it| Ok(apply(state.clone(), it)),
                    &unchanged,
                )
            });
            match split {
                Ok(rules) => return rules,
                Err(_) => state.is_path_unknown = true,
            }
        }
        apply(state, within)
    }

    /// Runs `steps` after the rewrite so far and the `filter`, where they see the resulting path.
    pub(super) fn run_after<'a>(
        &self,
        filter: Option<Filter>,
        steps: &[Step<'a>],
        mut state: State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        let rewrite = state.take_rewrite();
        let rules = self.run(steps, &state, &Matcher::all());
        let filters: Vec<_> = [rewrite].into_iter().chain(filter).collect();
        let mut action = self.named.collapse(rules);
        // The service of `forward_auth` gets the path as it is at its place in the order.
        if action.auth.len() > state.action.auth.len() && action.auth.iter().any(Auth::is_forward) {
            action = self.named.in_own_rule(action);
        }
        let may_end = filters.iter().any(Filter::may_leave);
        // The status of `try_files` is an error, unlike that of a `respond` in the same rule.
        let may_fail =
            |it: &Filter| matches!(it, Filter::TryFiles(test) if test.otherwise.is_some());
        let is_response = matches!(action.handler, Handler::Respond { .. } | Handler::Redirect(_));
        if is_response && filters.iter().any(may_fail) {
            action = self.named.in_own_rule(action);
        }
        let mut action = self.named.prepend(filters, action);
        if state.action.uses_target() {
            let text = "a header that is set before a rewrite may get the new path or query";
            self.report.error(state.address.block, text);
        }
        if may_end && matches!(action.handler, Handler::Reroute(_)) {
            // The status of `try_files` must not tell strangers which files exist.
            action.auth.clone_from(&state.action.auth);
            action.response_headers.clone_from(&state.action.response_headers);
            action.errors = self.error_routes(&state, None);
        }
        within.rule(action)
    }

    pub(super) fn run<'a>(
        &self,
        steps: &[Step<'a>],
        state: &State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        if self.steps.replace(self.steps.get() + 1) > MAX_STEPS {
            return within.reject(403);
        }
        let Some((&Step { directive, block, shares_matcher }, rest)) = steps.split_first() else {
            // Caddy answers a request that nothing has handled with an empty 200.
            return within
                .rule(self.responding(state, Handler::status(state.error.unwrap_or(200))));
        };
        let mut next = state.clone();
        let (token, args) = split_matcher(directive);
        let is_merged = |it: &&Step<'a>| it.shares_matcher && std::ptr::eq(it.block, block);
        let (merged, unmatched) = rest.split_at(rest.iter().take_while(is_merged).count());
        let is_guarding =
            order::may_reject(directive) || merged.iter().any(|it| order::may_reject(it.directive));
        next.is_guarding = is_guarding;
        let condition = next.condition(self, if shares_matcher { "*" } else { token });
        next.is_guarding = false;
        if state.path != PathChange::Unchanged
            && (condition.is_err() || next.needs_new_path(directive))
        {
            return self.run_after(None, steps, state.clone(), within);
        }
        let own_group = group(directive).filter(|it| block.name != "route" || *it == "handle");
        let is_excluded = |other: &&Step<'a>| {
            std::ptr::eq(other.block, block)
                && own_group.is_some()
                && group(other.directive) == own_group
        };
        let after: Vec<_> = rest.iter().filter(|it| !is_excluded(it)).copied().collect();
        let then = |matcher: &Matcher| {
            if !matches!(&*directive.name, "handle" | "handle_path" | "route") {
                return self.run_directive((directive, &args), &after, next.clone(), matcher);
            }
            // Caddy does not run the block for these requests, so they must not reach its open parts.
            if is_guarding && token != "*" && state.lacks_first_slash(matcher) {
                return matcher.reject(403);
            }
            self.run_block(directive, &after, next.clone(), matcher)
        };
        let otherwise = |matcher: &Matcher| self.run(unmatched, state, matcher);
        branch((self.report, directive), condition, (&self.named, within), &then, &otherwise)
    }

    /// Runs the directives within `block`, and then `rest`.
    pub(super) fn run_block<'a>(
        &self,
        block: &'a Directive,
        rest: &[Step<'a>],
        mut state: State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        if let Some(change) = path_change(block, &state)
            && self.report.check(block, change.and_then(|it| state.change_path(it))).is_none()
        {
            return within.reject(501);
        }
        state.definitions.extend(block.block.iter().filter(|it| it.name.starts_with('@')));
        let Some(inner) = self.ordered(block, &state) else { return within.reject(403) };
        self.run(&[&inner[..], rest].concat(), &state, within)
    }
}

impl State<'_> {
    /// Whether a directive reads the result of the rewrite so far, or makes another one that cannot be
    /// combined with it.
    fn needs_new_path(&self, directive: &Directive) -> bool {
        let is_block = matches!(&*directive.name, "handle" | "handle_path" | "route");
        let change = path_change(directive, self).and_then(Result::ok);
        !is_block && reads_target(directive)
            || change.is_some_and(|it| self.path.then(it).is_none())
    }
}

/// Completes the action of a handler with the rewrite before it.
fn finished(mut action: Action, state: &State<'_>) -> Action {
    let uses_path = matches!(action.handler, Handler::Proxy(_) | Handler::Files(_));
    if uses_path && state.path != PathChange::Unchanged {
        action.steps.insert(0, Filter::Rewrite(state.path.clone()));
    }
    action
}
