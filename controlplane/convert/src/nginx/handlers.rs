//! Converts a location's content handler: a backend, static files, or `try_files`.

use super::locations::{Kind, kind_of};
use super::scope::Scope;
use super::{Converter, audit};
use crate::absolute;
use crate::conditions::{Condition, branch, or_else};
use crate::model::{AccessList, Action, Files, Handler, Matcher, PathChange, Piece, Rule};
use crate::path_set::{encode_decoded, escape};
use crate::report::{Directive, Unsupported, unsupported};

impl Converter<'_> {
    /// Builds the rules for requests that no `return` or redirect has handled.
    pub(super) fn handle(
        &self,
        scope: &Scope<'_>,
        within: &Matcher,
        path: &PathChange,
    ) -> Vec<Rule> {
        if is_guarded(scope) {
            return within.reject(403);
        }
        let allowed = |scope: &Scope<'_>, access: &Scope<'_>, matcher: &Matcher| match self
            .access(access)
        {
            Some(list) if !list.denies_all() => {
                let mut rules = self.content(scope, matcher, path);
                let list = Some(list).filter(AccessList::denies_any);
                for Rule { action, .. } in &mut rules {
                    action.access.extend(list.clone().filter(|list| !action.access.contains(list)));
                }
                rules
            }
            _ => matcher.rule(self.responding(scope, Handler::status(403))),
        };
        let Some(limit) = scope.own(|name| name == "limit_except") else {
            return allowed(scope, scope, within);
        };
        let mut methods: Vec<_> = limit.args.iter().map(|it| escape(&it.to_uppercase())).collect();
        methods.extend(methods.iter().any(|it| it == "GET").then(|| "HEAD".into()));
        let condition = Condition::method(methods.join("|"));
        let others = |matcher: &Matcher| match limit
            .block
            .iter()
            .all(|it| matches!(&*it.name, "allow" | "deny"))
        {
            true => allowed(scope, &scope.enter(limit), matcher),
            false => matcher.reject(403),
        };
        branch((self.report, limit), condition, within, &|it| allowed(scope, scope, it), &others)
    }

    fn content(&self, scope: &Scope<'_>, within: &Matcher, path: &PathChange) -> Vec<Rule> {
        let own = scope.levels[scope.levels.len() - 1];
        let (cause, rules) = match (
            scope.own(|name| name.ends_with("_pass")),
            scope.own(|name| name == "try_files"),
        ) {
            (Some(pass), tries) => {
                if let Some(tries) = tries {
                    self.report.error(tries, "the backend gets all requests of this location");
                }
                (pass, self.proxy(scope, pass, path).map(|action| within.rule(action)))
            }
            // A condition that holds turns `try_files` off.
            (None, Some(tries)) if own.name != "if" && !scope.is_fallback => {
                (tries, self.try_files(scope, tries, within, path))
            }
            (None, _) if scope.own(|name| name == "empty_gif").is_some() => {
                self.report.note(own, "empty_gif becomes the status 204");
                (own, Ok(within.reject(204)))
            }
            (None, _) => (
                own,
                self.files(scope, path)
                    .map(|action| self.with_missing_page(scope, within, action, path)),
            ),
        };
        self.report.check(cause, rules).unwrap_or_else(|| within.reject(501))
    }

    /// Returns the directory of nginx's `root` or `alias`, and the rewrite from the request path to
    /// the file path below it. `None` if neither directive applies.
    fn root(
        &self,
        scope: &Scope<'_>,
        path: &PathChange,
    ) -> Result<Option<(String, PathChange)>, Unsupported> {
        let Some(directive) = scope.inherited(&["root", "alias"]).pop() else { return Ok(None) };
        let (root, path) = match directive.name.as_str() {
            "root" => (scope.constant(directive.first())?, path.clone()),
            _ => alias(scope, directive, path)?,
        };
        if !root.starts_with('/') {
            self.report
                .note(directive, "the path is taken as relative to the configuration's directory");
        }
        Ok(Some((absolute(self.dir, &root), path)))
    }

    /// The file that an nginx location serves if `path` rewrites all requests to one fixed path.
    pub(super) fn file_of(
        &self,
        scope: &Scope<'_>,
        path: &PathChange,
    ) -> Result<Option<String>, Unsupported> {
        Ok(match self.root(scope, path)? {
            Some((root, PathChange::Constant(path))) => {
                Some(format!("{}{path}", root.trim_end_matches('/')))
            }
            _ => None,
        })
    }

    fn files(&self, scope: &Scope<'_>, path: &PathChange) -> Result<Action, Unsupported> {
        let Some((root, path)) = self.root(scope, path)? else {
            return Ok(self.responding(scope, Handler::status(404)));
        };
        let mut index: Vec<String> =
            scope.inherited(&["index"]).iter().flat_map(|it| it.args.clone()).collect();
        if index.is_empty() {
            index.push("index.html".into());
        }
        for name in index.extract_if(.., |name| self.is_index_diverted(scope, name)) {
            let cause = scope.setting("index").unwrap_or(scope.server());
            self.report
                .error(cause, format!("{name} belongs to another location, and is no index file"));
        }
        // Without any name, the filter would use its default.
        if index.is_empty() {
            index.push("no-index-file".into());
        }
        let files = Files { root, index, ..Files::default() };
        Ok(Action { path, ..self.responding(scope, Handler::Files(files)) })
    }

    fn try_files(
        &self,
        scope: &Scope<'_>,
        tries: &Directive,
        within: &Matcher,
        path: &PathChange,
    ) -> Result<Vec<Rule>, Unsupported> {
        let args = tries.args();
        let Some((last, candidates)) = args.split_last() else {
            return unsupported("wrong number of arguments");
        };
        let (mut has_own_file, mut constant) = (false, None);
        let tries_directory = candidates.iter().any(|it| it.starts_with('$') && it.contains('/'));
        let own_files = || {
            let files = self.files(scope, path)?;
            Ok(if tries_directory { files } else { files.without_index() })
        };
        for candidate in candidates {
            match candidate.trim_end_matches('/') {
                "$uri" | "${uri}" => has_own_file |= constant.is_none(),
                "$uri/index.html" | "$uri/index.htm" => has_own_file |= constant.is_none(),
                // The idiom for going to a named location, and pages for maintenance.
                name if !name.contains('$') && (last.starts_with('@') || name == "/dev/null") => {
                    self.report.note(tries, format!("{name} is assumed not to exist"));
                }
                name if !name.contains('$') => {
                    constant = constant.or(Some(format!("/{}", name.trim_start_matches('/'))))
                }
                name => self.report.error(tries, format!("{name} is not tried")),
            }
        }
        let missing = match (constant, last.strip_prefix('=')) {
            (Some(file), _) => within.rule(self.files(scope, &PathChange::Constant(file))?),
            (None, Some(status)) => {
                let status = status.parse().ok().filter(|it| (200..600).contains(it));
                let status = status.ok_or_else(|| Unsupported(format!("{last} is no status")))?;
                if status == 404 && has_own_file {
                    return Ok(self.with_missing_page(scope, within, own_files()?, path));
                }
                within.rule(self.responding(scope, Handler::status(status)))
            }
            (None, None) => self.fallback(scope, tries, last, within, path)?,
        };
        if !has_own_file {
            return Ok(missing);
        }
        Ok(self.files_before(scope, tries, &own_files()?, missing))
    }

    /// Builds the rules for a fallback to `target`, a named location or a path.
    fn fallback(
        &self,
        scope: &Scope<'_>,
        cause: &Directive,
        target: &str,
        within: &Matcher,
        path: &PathChange,
    ) -> Result<Vec<Rule>, Unsupported> {
        if target.starts_with('@') {
            return Ok(self.redirect_internally(
                cause,
                Self::named_location(scope, target),
                within,
                path,
            ));
        }
        let change = path.then(PathChange::to(scope.captures.as_deref(), &scope.text(target)?)?)?;
        let location = self.location_after(scope, &change)?;
        // The requests have passed the conditions of their own location, but with another path.
        let own = location.levels[location.levels.len() - 1];
        let tests_path = |it: &Directive| it.args.iter().any(|arg| arg.contains("uri"));
        let is_passed = scope.levels.last().is_some_and(|it| std::ptr::eq(*it, own))
            && !own.children("if").any(tests_path);
        match location.own(|name| name.ends_with("_pass") || name == "return") {
            None if !is_passed => {
                let location = Scope { is_fallback: true, ..location };
                Ok(self.redirect_internally(cause, Ok(location), within, &change))
            }
            None => {
                let Some(list) = self.access(&location).filter(|_| !is_guarded(&location)) else {
                    return Ok(within.reject(403));
                };
                let mut action = self.files(&location, &change)?;
                action.access.extend(Some(list).filter(AccessList::denies_any));
                Ok(within.rule(action))
            }
            Some(_) => Ok(self.redirect_internally(cause, Ok(location), within, &change)),
        }
    }

    fn files_before(
        &self,
        scope: &Scope<'_>,
        cause: &Directive,
        files: &Action,
        mut missing: Vec<Rule>,
    ) -> Vec<Rule> {
        if !matches!(files.handler, Handler::Files(_)) {
            return missing; // without a root, no file exists
        }
        let own_list = self.access(scope);
        for rule in &mut missing {
            if rule.action.access.iter().any(|list| Some(list) != own_list.as_ref()) {
                let reason = "the fallback has its own address list, which now also applies to the \
                    files of this location";
                self.report.error(cause, reason);
            }
            let mut files = files.clone();
            let of_fallback = &rule.action.response_headers;
            if matches!(rule.action.handler, Handler::Files(_))
                && *of_fallback != files.response_headers
            {
                self.report.error(
                    cause,
                    "the fallback file has other headers, which all files of this location now get",
                );
                files.response_headers.clone_from(of_fallback);
            }
            rule.action =
                self.report.check(cause, or_else(files.clone(), &rule.action)).unwrap_or(files);
        }
        missing
    }

    /// Builds the rules of the file server `files`, including an `error_page 404 =200 TARGET`
    /// fallback such as single-page applications use.
    fn with_missing_page(
        &self,
        scope: &Scope<'_>,
        within: &Matcher,
        files: Action,
        path: &PathChange,
    ) -> Vec<Rule> {
        let pages = scope.inherited(&["error_page"]);
        let page = pages.iter().find_map(|it| match it.args()[..] {
            ["404", "=" | "=200", target] => Some((*it, target)),
            _ => None,
        });
        let rules = page.filter(|_| !scope.is_fallback).and_then(|(page, target)| {
            let missing =
                self.report.check(page, self.fallback(scope, page, target, within, path))?;
            Some(self.files_before(scope, page, &files, missing))
        });
        rules.unwrap_or_else(|| within.rule(files))
    }
}

/// Whether an unsupported access check applies in `scope`. `auth_basic off` in an inner block
/// disables the check.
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

/// Converts an nginx `alias` into a root directory, and the rewrite from the request path to the
/// file path below it.
fn alias(
    scope: &Scope<'_>,
    alias: &Directive,
    path: &PathChange,
) -> Result<(String, PathChange), Unsupported> {
    let owner = scope
        .levels
        .iter()
        .rev()
        .find(|level| level.block.iter().any(|it| std::ptr::eq(it, alias)));
    let (kind, prefix) = owner.map_or((Kind::Named, ""), |owner| kind_of(owner));
    let target = scope.text(alias.first())?;
    let Some(Piece::Literal(start)) = target.0.first() else {
        return unsupported("it must begin with a directory");
    };
    let is_file = !start.ends_with('/')
        && start.rsplit('/').next().is_some_and(|name| name.contains('.'))
        && prefix.contains('.');
    if matches!(kind, Kind::Prefix | Kind::PrefixBeforeRegex) && !is_file {
        let strip = PathChange::Prefix {
            from: encode_decoded(prefix.trim_end_matches('/')),
            to: String::new(),
        };
        return Ok((scope.constant(alias.first())?, path.then(strip)?));
    }
    let (root, name) = start.rsplit_once('/').unwrap_or((".", start));
    let below = [Piece::Literal(format!("/{name}"))]
        .into_iter()
        .chain(target.0[1..].iter().cloned())
        .collect();
    Ok((format!("{root}/"), path.then(PathChange::to(scope.captures.as_deref(), &below)?)?))
}
