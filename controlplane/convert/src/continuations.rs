//! Named rules, to which a request is handed for the rest of its directives.
//!
//! A route's matches only see a request as it arrives. Whatever depends on a rewritten path, on a
//! file or on a `map` is decided by filters instead, which continue in one of these rules.

use std::cell::RefCell;

use super::model::{Action, Handler, Matcher, Rule};
use super::path_set::{PathSet, escape};
use super::precedence::without_needless;
use super::regex::with_slash_aliases;
use super::steps::{Step, Target, TryFiles};
use super::text::{Input, PATH, Part, QUERY, REQUEST_URI, Variable, When, input, matching};

/// The named rules of one site.
#[derive(Default)]
pub(super) struct Continuations(RefCell<Vec<(String, Option<Action>)>>);

impl Continuations {
    /// Returns the name of a rule with this action.
    pub(super) fn add(&self, action: Action) -> String {
        if let (Handler::Reroute(Target::Rule(name)), []) = (&action.handler, &action.steps[..])
            && !action.has_policies()
        {
            return name.clone();
        }
        let known = self.0.borrow().iter().find(|it| it.1.as_ref() == Some(&action)).cloned();
        known.map(|(name, _)| name).unwrap_or_else(|| {
            let name = self.reserve(&format!("step-{}", self.0.borrow().len() + 1));
            self.define(&name, action);
            name
        })
    }

    /// Takes a name like `preferred` for a rule that may lead to itself.
    pub(super) fn reserve(&self, preferred: &str) -> String {
        let all = &mut *self.0.borrow_mut();
        let mut names =
            [preferred.into()].into_iter().chain((2..).map(|n| format!("{preferred}-{n}")));
        let name: String =
            names.find(|name| all.iter().all(|it| it.0 != *name)).unwrap_or_default();
        all.push((name.clone(), None));
        name
    }

    pub(super) fn define(&self, name: &str, action: Action) {
        if let Some((_, slot)) = self.0.borrow_mut().iter_mut().find(|it| it.0 == name) {
            *slot = Some(action);
        }
    }

    /// One action with the effect of `rules`, whose matchers see the path after earlier steps.
    pub(super) fn collapse(&self, rules: Vec<Rule>) -> Action {
        let mut rules = without_needless(rules);
        // Conditions cannot tell whether a request was routed again, so none reaches an internal rule.
        for rule in rules.iter_mut().filter(|rule| rule.action.options.is_internal) {
            rule.action = Action::default();
        }
        let limits: Option<Vec<u64>> =
            rules.iter().map(|it| it.action.options.max_body_bytes).collect();
        let last = rules.pop().map(|it| it.action).unwrap_or_default();
        let jump = |Rule { matcher, action }| Step::Jump(conditions(&matcher), self.add(action));
        let mut action = self.prepend(rules.into_iter().map(jump).collect(), last);
        // The named rules get the limit of this one.
        action.options.max_body_bytes = limits.and_then(|all| all.into_iter().max());
        action
    }

    /// An action that runs `steps` before all of `action`, including its policies.
    pub(super) fn prepend(&self, mut steps: Vec<Step>, mut action: Action) -> Action {
        steps.retain(|step| step.changes_path() || step.may_leave());
        // Policies and templates see a request as it has reached its rule.
        if steps.iter().any(Step::may_leave) && action.has_policies()
            || steps.iter().any(Step::changes_path) && action.uses_target()
        {
            action = self.in_own_rule(action);
        }
        action.steps.splice(..0, steps);
        action
    }

    /// An action that hands all requests to a named rule with `action`.
    pub(super) fn in_own_rule(&self, mut action: Action) -> Action {
        let mut outer = Action::default();
        outer.options.max_body_bytes = action.options.max_body_bytes.take();
        outer.options.is_internal = std::mem::take(&mut action.options.is_internal);
        // A client's request for an internal rule fails before it is handed on.
        if outer.options.is_internal {
            outer.errors = action.errors.clone();
            outer.response_headers = action.response_headers.clone();
        }
        Action { handler: Handler::Reroute(Target::Rule(self.add(action))), ..outer }
    }

    /// The rule for the requests `within` that run `steps`, and then `rules` with their new path.
    pub(super) fn after(&self, steps: Vec<Step>, within: &Matcher, rules: Vec<Rule>) -> Vec<Rule> {
        within.rule(self.prepend(steps, self.collapse(rules)))
    }

    /// Sends requests to the first of `cases` whose conditions hold. The last one has none.
    pub(super) fn choose(&self, mut cases: Vec<(Vec<When>, Vec<Rule>)>) -> Vec<Rule> {
        let default = cases.pop().map(|(_, rules)| rules).unwrap_or_default();
        while cases.last().is_some_and(|(_, rules)| *rules == default) {
            cases.pop();
        }
        let jump = |(when, rules)| Step::Jump(when, self.add(self.collapse(rules)));
        let jumps: Vec<_> = cases.into_iter().map(jump).collect();
        let with_jumps = |Rule { matcher, action }| Rule {
            matcher,
            action: self.prepend(jumps.clone(), action),
        };
        default.into_iter().map(with_jumps).collect()
    }

    /// Sends requests to `existing` if `test` finds a file, and otherwise to `missing`.
    pub(super) fn by_file(
        &self,
        test: &TryFiles,
        existing: Vec<Rule>,
        missing: Vec<Rule>,
    ) -> Vec<Rule> {
        if existing == missing {
            return missing;
        }
        // The larger branch keeps its matchers.
        if existing.len() > missing.len() {
            let otherwise = Some(Target::Rule(self.add(self.collapse(missing))));
            let steps = vec![Step::TryFiles(TryFiles { otherwise, ..test.clone() })];
            let with_test = |Rule { matcher, action }| Rule {
                matcher,
                action: self.prepend(steps.clone(), action),
            };
            return existing.into_iter().map(with_test).collect();
        }
        let existing = self.collapse(existing);
        let with_test = |Rule { matcher, action }| {
            let (limit, is_internal) = (action.options.max_body_bytes, action.options.is_internal);
            let test = TryFiles { otherwise: Some(Target::Rule(self.add(action))), ..test.clone() };
            let mut action = self.prepend(vec![Step::TryFiles(test)], existing.clone());
            (action.options.max_body_bytes, action.options.is_internal) = (limit, is_internal);
            Rule { matcher, action }
        };
        missing.into_iter().map(with_test).collect()
    }

    /// Ends a site, and returns the named rules that `rules` or the names `entries` lead to.
    pub(super) fn take(&self, rules: &[Rule], entries: Vec<String>) -> Vec<(String, Action)> {
        let mut all = self.0.take();
        let (mut open, mut reached) = (entries, Vec::new());
        open.extend(rules.iter().flat_map(|rule| rule.action.named_rules()));
        while let Some(name) = open.pop() {
            let at = all.iter().position(|it| it.0 == name);
            if let Some((at, action)) = at.and_then(|at| Some((at, all[at].1.take()?))) {
                open.extend(action.named_rules());
                reached.push((at, name, action));
            }
        }
        reached.sort_by_key(|(at, ..)| *at);
        reached.into_iter().map(|(_, name, action)| (name, action)).collect()
    }
}

/// The conditions with which a filter tests what `matcher` does.
pub(super) fn conditions(Matcher { path, methods, headers, query }: &Matcher) -> Vec<When> {
    let (mut all, method) = (Vec::new(), || input(Part::Variable(Variable::Method)));
    if *path != PathSet::all() {
        // No policy covers the other spellings of a path here.
        all.push(matching(input(PATH), &with_slash_aliases(&path.regex)));
    }
    all.extend((!methods.is_empty()).then(|| matching(method(), &methods.join("|"))));
    for (name, regex) in headers {
        let source = match name.as_str() {
            ":method" => method(),
            ":path" => input(REQUEST_URI),
            ":query" => input(QUERY),
            _ => Input::Header(name.clone()),
        };
        let takes_empty = PathSet::pattern(regex.clone()).is_ok_and(|it| it.contains(""));
        all.extend((takes_empty && !name.starts_with(':')).then(|| matching(source.clone(), ".+")));
        all.push(matching(source, regex));
    }
    let parameter = |(name, value): &(String, String)| {
        matching(input(Part::Variable(Variable::QueryParameter(name.clone()))), &escape(value))
    };
    all.extend(query.iter().map(parameter));
    all
}
