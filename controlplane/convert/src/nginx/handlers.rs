//! Converts the phases of a location after its rewrites: access checks, `try_files`, and the handler.

use super::scope::Scope;
use super::{Converter, audit, fastcgi};
use crate::conditions::{Condition, branch};
use crate::model::{AccessList, Action, Handler, Matcher, Rule};
use crate::path_change::PathChange;
use crate::path_set::escape;
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{Found, Step, Target, TryFiles};
use crate::text::{PATH, Part, Text};

impl Converter<'_> {
    /// Builds the rules for requests that no `return` or redirect has handled. `is_rewritten` says
    /// that a `rewrite` with `break` has matched.
    pub(super) fn handle(
        &self,
        scope: &Scope<'_>,
        within: &Matcher,
        is_rewritten: bool,
    ) -> Vec<Rule> {
        self.with_policies((scope, scope), within, is_rewritten)
    }

    /// Builds the rules of a location for the requests in `within`.
    pub(super) fn run_location(&self, scope: &Scope<'_>, within: &Matcher) -> Vec<Rule> {
        let Some(limit) = scope.own(|name| name == "limit_except") else {
            return self.run_steps(scope, within);
        };
        let mut methods: Vec<_> = limit.args.iter().map(|it| escape(&it.to_uppercase())).collect();
        methods.extend(methods.iter().any(|it| it == "GET").then(|| "HEAD".into()));
        let condition = Condition::method(methods.join("|"));
        let others = |matcher: &Matcher| match limit.block.iter().all(audit::is_access_rule) {
            true => self.with_policies((scope, &scope.enter(limit)), matcher, false),
            false => matcher.reject(403),
        };
        let listed = |matcher: &Matcher| self.run_steps(scope, matcher);
        branch((self.report, limit), condition, (&self.named, within), &listed, &others)
    }

    /// The rules of the handler in `scope`, behind the checks of the scope `access`.
    fn with_policies(
        &self,
        (scope, access): (&Scope<'_>, &Scope<'_>),
        within: &Matcher,
        is_rewritten: bool,
    ) -> Vec<Rule> {
        if is_guarded(scope) {
            return within.reject(403);
        }
        // nginx does not run the rewrites and `try_files` of a location for the other methods.
        let is_limited = access.block().name == "limit_except";
        let has_backend = scope.own(|name| name.ends_with("_pass")).is_some();
        let mut scope = Scope { has_backend, ..scope.clone() };
        let list = self.access(access).filter(|list| !list.denies_all());
        let (Some(list), Some(auth)) = (list, self.authentication(access, &mut scope)) else {
            return within.rule(self.responding(&scope, Handler::status(403)));
        };
        let list = Some(AccessList { precedes_auth: !auth.is_empty(), ..list })
            .filter(AccessList::denies_any);
        let arguments = scope.inherited(&["root", "alias"]).into_iter();
        let arguments = arguments
            .chain(scope.own(|it| it.ends_with("_pass")))
            .chain(scope.own(|it| it == "try_files"));
        let mut arguments: Vec<_> = arguments.flat_map(Directive::args).collect();
        arguments.extend(fastcgi::mapped_values(&scope));
        let mut rules =
            self.for_each_value((&scope, scope.block()), &arguments.join(" "), &|scope| {
                within.rule(self.content(scope, is_rewritten, is_limited))
            });
        let (limits, errors) = (self.limits(&scope), self.error_routes(&scope));
        for Rule { action, .. } in &mut rules {
            action.access.extend(list.clone());
            action.auth.clone_from(&auth);
            action.limits.clone_from(&limits);
            action.options.limit_status = self.limit_status(&scope);
            // A rule that only hands its requests on can still deny them.
            if matches!(action.handler, Handler::Reroute(_)) {
                action.errors = errors.clone();
                action.response_headers =
                    self.with_headers(&scope, Handler::default()).response_headers;
            }
            super::auth::hide_service_headers(action);
        }
        rules
    }

    fn content(&self, scope: &Scope<'_>, is_rewritten: bool, is_limited: bool) -> Action {
        let failed = || Action { handler: Handler::status(501), ..Action::default() };
        if scope.own(audit::is_lost_handler).is_some() || scope.is_on("passenger_enabled") {
            return failed();
        }

        let own = scope.block();
        // A condition that holds turns `try_files` off.
        let tries =
            scope.own(|name| name == "try_files").filter(|_| own.name != "if" && !is_limited);
        let (cause, action) = match scope.own(|name| name.ends_with("_pass")) {
            Some(pass) if pass.name == "fastcgi_pass" => (pass, self.fastcgi(scope, pass)),
            Some(pass) => (pass, self.proxy(scope, pass, is_rewritten)),
            None if scope.own(|name| name == "empty_gif").is_some() => {
                self.report.note(own, "empty_gif becomes the status 204");
                (own, Ok(self.responding(scope, Handler::status(204))))
            }
            None => (own, self.files(scope)),
        };
        let mut action = self.report.check(cause, action).unwrap_or_else(failed);
        // The redirect of a directory must have the rewritten path.
        let redirects =
            matches!(&action.handler, Handler::Files(files) if files.directory_status.is_some());
        let is_fastcgi = cause.name == "fastcgi_pass";
        if let Some(tries) = tries.filter(|it| !(is_fastcgi && fastcgi::is_script_check(it))) {
            // Without a URI of its own, `proxy_pass` sends the client's.
            let keeps_path = cause.name == "proxy_pass"
                && !is_rewritten
                && !action.steps.iter().any(Step::changes_path);
            let with_files = self.try_files((scope, tries), action, redirects, keeps_path);
            action = self.report.check(tries, with_files).unwrap_or_else(failed);
        }
        if !is_rewritten || !redirects {
            return action;
        }
        // A target such as `$1/index.html` can repeat a slash, which files would redirect.
        let merged = PathChange::ReplaceAll { old: "//".into(), new: "/".into() };
        self.named.prepend(vec![Step::Rewrite(merged)], self.named.in_own_rule(action))
    }

    /// Puts a `try_files` before the location's `handler`.
    fn try_files(
        &self,
        (scope, tries): (&Scope<'_>, &Directive),
        mut handler: Action,
        redirects_directories: bool,
        keeps_path: bool,
    ) -> Result<Action, Unsupported> {
        let args = tries.args();
        let [candidates @ .., last] = &args[..] else {
            return unsupported("wrong number of arguments");
        };
        let otherwise = match last.strip_prefix('=') {
            Some(status) => match status.parse() {
                Ok(444) => Target::Status(403),
                Ok(status @ 200..600) => Target::Status(status),
                _ => return unsupported(format!("{last} is no status")),
            },
            None if last.starts_with(|first: char| first.is_ascii_alphanumeric()) => {
                self.report.note(tries, format!("{last} is taken as /{last}"));
                self.internal_target((scope, tries), &format!("/{last}"))?
            }
            None => self.internal_target((scope, tries), last)?,
        };
        let root = self.root(scope)?;
        if let (Some(settings), Some((root, None))) = (&handler.fastcgi, &root)
            && fastcgi::tries_only_script(candidates, settings)
        {
            let test = settings.script_test(root.clone(), otherwise)?;
            return Ok(self.named.prepend(vec![test], handler));
        }
        let Some((root, None)) = root.clone().filter(|_| !candidates.is_empty()) else {
            return match (root, otherwise) {
                (Some((_, Some(_))), _) => unsupported("its alias belongs to a regular expression"),
                (_, Target::Status(status)) => Ok(self.responding(scope, Handler::status(status))),
                (_, target) => Ok(self.responding(scope, Handler::Reroute(target))),
            };
        };
        // Below an alias, only the request's own path has the location's prefix already.
        let path = |candidate: &&str| match scope.text(candidate)? {
            text if text.parts().first() == Some(&PATH) || root.strip_prefix.is_empty() => Ok(text),
            text if matches!(text.parts(), [Part::Text(start), _, ..] if start.starts_with(&root.strip_prefix)) => {
                Ok(text)
            }
            text => Text::joined([Text::literal(&format!("{}/", root.strip_prefix)), text]),
        };
        let paths: Vec<_> = candidates.iter().map(path).collect::<Result<_, _>>()?;
        let mut test = TryFiles::new(root.clone(), paths.clone())?;
        // Only a variable can show the slashes. Below an alias, some of them are not nginx's.
        test.keeps_slashes = handler.uses_target() && root.strip_prefix.is_empty();
        if keeps_path && test.paths.iter().any(|it| it.0 != [PATH]) {
            test.found = Found::Continue;
            let text = "the backend and $uri get the path as it was before this directive";
            self.report.note(tries, text);
        }
        if let Target::Path(target) = &otherwise {
            test.pattern =
                Text::joined(paths.into_iter().chain([target.clone()]))?.path_pattern()?;
        }
        if redirects_directories && test.other_directories().next().is_some() {
            handler = self.named.in_own_rule(handler);
        }
        Ok(self.named.prepend(
            vec![Step::TryFiles(TryFiles { otherwise: Some(otherwise), ..test })],
            handler,
        ))
    }
}

/// Whether an unsupported access check applies in `scope`. `off` in an inner block disables a check.
fn is_guarded(scope: &Scope<'_>) -> bool {
    let applies = |it: &Directive| {
        it.name == "include"
            || scope.setting(&it.name).is_some_and(|last| audit::is_guard(last, false))
    };
    scope
        .levels
        .iter()
        .flat_map(|level| &level.block)
        .any(|it| audit::is_guard(it, false) && applies(it))
}
