//! Turns conditional directives into an ordered list of rules in which the first match wins.
//!
//! The rules of each branch cover all requests that reach it. Listing the rules of the conditional
//! branch before those of the other is therefore enough, and no matcher needs a negation.

use super::continuations::{Continuations, conditions};
use super::model::{AccessList, Action, Handler, Matcher, Rule};
use super::path_change::PathChange;
use super::path_set::PathSet;
use super::report::{Directive, Report, Unsupported, unsupported};
use super::steps::TryFiles;
use super::text::When;
use super::trust::Trust;

/// The methods that the field `method` of a route can match.
const METHODS: [&str; 8] = ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "TRACE", "PATCH"];

/// A request condition in the nginx or Caddy configuration.
#[derive(Clone, Debug)]
pub(super) enum Condition {
    Constant(bool),
    Request(Matcher),
    /// The client address is in one of the listed networks. Without trusted proxies, it is the
    /// address of the connection's peer.
    Client(Vec<String>, Option<Trust>),
    /// One of the paths of this filter exists.
    FileExists(TryFiles),
    /// A test that only a filter can make.
    Filter(When),
    Not(Box<Condition>),
    All(Vec<Condition>),
}

type Rules = Result<Vec<Rule>, Unsupported>;
type Branch<'a> = &'a dyn Fn(&Matcher) -> Rules;

impl Matcher {
    pub(super) fn all() -> Self {
        Self::path(PathSet::all())
    }

    pub(super) fn path(path: PathSet) -> Self {
        Self { path, methods: Vec::new(), headers: Vec::new(), query: Vec::new() }
    }

    pub(super) fn is_unconditional(&self) -> bool {
        self.methods.is_empty() && self.headers.is_empty() && self.query.is_empty()
    }

    /// Whether a request can match both matchers. Header conditions are assumed to overlap.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let has_all = self.methods.is_empty() || other.methods.is_empty();
        (has_all || self.methods.iter().any(|it| other.methods.contains(it)))
            && self.path.overlaps(&other.path)
    }

    pub(super) fn is_subset(&self, other: &Self) -> bool {
        let has_methods =
            !self.methods.is_empty() && self.methods.iter().all(|it| other.methods.contains(it));
        (other.methods.is_empty() || has_methods)
            && other.headers.iter().all(|it| self.headers.contains(it))
            && other.query.iter().all(|it| self.query.contains(it))
            && self.path.is_subset(&other.path)
    }

    /// Intersects two matchers. Returns `None` if no request matches both.
    pub(super) fn and(&self, other: &Self) -> Result<Option<Self>, Unsupported> {
        if !self.overlaps(other) {
            return Ok(None);
        }
        let Some(path) = self.path.intersection(&other.path)? else { return Ok(None) };
        let mut both = Self { path, ..self.clone() };
        match &self.methods[..] {
            [] => both.methods.clone_from(&other.methods),
            _ => both.methods.retain(|it| other.methods.is_empty() || other.methods.contains(it)),
        }
        both.headers.extend(other.headers.iter().filter(|it| !self.headers.contains(it)).cloned());
        for pair in other.query.iter().filter(|it| !self.query.contains(it)) {
            if self.query.iter().any(|(name, _)| *name == pair.0) {
                return unsupported(format!("a match has one condition for {}", pair.0));
            }
            both.query.push(pair.clone());
        }
        Ok(Some(both))
    }

    /// Returns a single rule that applies `action` to the matched requests.
    pub(super) fn rule(&self, action: Action) -> Vec<Rule> {
        vec![Rule { matcher: self.clone(), action }]
    }

    /// Returns a single rule that rejects the matched requests with `status`.
    pub(super) fn reject(&self, status: u16) -> Vec<Rule> {
        self.rule(Action { handler: Handler::status(status), ..Action::default() })
    }
}

impl Condition {
    pub(super) fn path(path: PathSet) -> Self {
        Self::Request(Matcher::path(path))
    }

    /// Builds a condition that holds if the path matches `regex` after `change` is applied.
    pub(super) fn path_after(change: &PathChange, regex: &str) -> Result<Self, Unsupported> {
        let (paths, after) = (PathSet::pattern(regex.into())?, change.results()?);
        match change {
            PathChange::Unchanged => Ok(Self::path(paths)),
            _ if !after.overlaps(&paths) => Ok(Self::Constant(false)),
            _ if after.is_subset(&paths) => Ok(Self::Constant(true)),
            _ => unsupported("it tests a path that is already rewritten"),
        }
    }

    /// Whether this condition cannot be a route's match, and so needs the complete rules of both
    /// branches.
    pub(super) fn compares_branches(&self) -> bool {
        match self {
            Self::Constant(_) | Self::Request(_) => false,
            Self::Client(..) | Self::FileExists(_) | Self::Filter(_) => true,
            Self::Not(inner) => inner.compares_branches(),
            Self::All(all) => all.iter().any(Self::compares_branches),
        }
    }

    /// Builds a condition that holds if the whole request method matches `regex`.
    pub(super) fn method(regex: String) -> Result<Self, Unsupported> {
        let matched = PathSet::pattern(regex.clone())?;
        let methods: Vec<String> =
            METHODS.into_iter().filter(|it| matched.contains(it)).map(String::from).collect();
        if methods.is_empty() || !matched.has_only_texts_of(&PathSet::pattern(methods.join("|"))?) {
            return Self::has_header(":method", regex);
        }
        Ok(Self::Request(Matcher { methods, ..Matcher::all() }))
    }

    /// Builds a condition that holds if the header is present, and its whole value matches `regex`.
    pub(super) fn has_header(name: &str, regex: String) -> Result<Self, Unsupported> {
        PathSet::pattern(regex.clone())?;
        // The value of a match cannot be empty or have blanks at its ends.
        let is_valid = !regex.is_empty() && regex.trim() == regex;
        let regex = if is_valid { regex } else { format!("({regex})") };
        let headers = vec![(name.to_ascii_lowercase(), regex)];
        Ok(Self::Request(Matcher { headers, ..Matcher::all() }))
    }

    /// Builds a condition that holds if the header's whole value matches `regex`. A missing header
    /// counts as empty.
    pub(super) fn header(name: &str, regex: String) -> Result<Self, Unsupported> {
        let matches_empty = PathSet::pattern(regex.clone())?.contains("");
        let is_empty = Self::has_header(name, ".+".into())?.negated_if(true);
        Ok(match regex.as_str() {
            "" => is_empty,
            _ if matches_empty => Self::any(vec![Self::has_header(name, regex)?, is_empty]),
            _ => Self::has_header(name, regex)?,
        })
    }

    pub(super) fn query(name: &str, value: &str) -> Result<Self, Unsupported> {
        if value.is_empty() || value == "*" {
            return unsupported("a query parameter can only be compared with a value");
        }
        Ok(Self::Request(Matcher { query: vec![(name.into(), value.into())], ..Matcher::all() }))
    }

    pub(super) fn any(all: Vec<Self>) -> Self {
        Self::All(all.into_iter().map(|one| one.negated_if(true)).collect()).negated_if(true)
    }

    pub(super) fn negated_if(self, is_negated: bool) -> Self {
        if is_negated { Self::Not(self.into()) } else { self }
    }

    pub(super) fn branch(
        &self,
        (named, within): (&Continuations, &Matcher),
        then: Branch<'_>,
        otherwise: Branch<'_>,
    ) -> Rules {
        let by_filter =
            |when| Ok(named.choose(vec![(when, then(within)?), (Vec::new(), otherwise(within)?)]));
        match self {
            Self::Constant(true) => then(within),
            Self::Constant(false) => otherwise(within),
            Self::Not(inner) => inner.branch((named, within), otherwise, then),
            Self::All(all) => match &all[..] {
                [] => then(within),
                [first, rest @ ..] => {
                    let rest = Self::All(rest.into());
                    first.branch(
                        (named, within),
                        &|narrower| rest.branch((named, narrower), then, otherwise),
                        otherwise,
                    )
                }
            },
            Self::Request(matcher) if within.is_subset(matcher) => then(within),
            Self::Request(matcher) => match within.and(matcher) {
                Ok(Some(both)) => Ok([then(&both)?, otherwise(within)?].concat()),
                Ok(None) => otherwise(within),
                Err(_) => by_filter(conditions(matcher)),
            },
            Self::Client(networks, trust) => {
                by_client((networks, trust.as_ref()), then(within)?, otherwise(within)?)
            }
            Self::FileExists(test) => Ok(named.by_file(test, then(within)?, otherwise(within)?)),
            Self::Filter(when) => by_filter(vec![when.clone()]),
        }
    }
}

/// Builds the rules for a conditional directive. If the condition is unsupported, the directive is
/// omitted. But if it rejects or redirects requests, it may be an access rule, so all requests are
/// denied instead.
pub(super) fn branch(
    (report, directive): (&Report, &Directive),
    condition: Result<Condition, Unsupported>,
    (named, within): (&Continuations, &Matcher),
    then: &dyn Fn(&Matcher) -> Vec<Rule>,
    otherwise: &dyn Fn(&Matcher) -> Vec<Rule>,
) -> Vec<Rule> {
    let rules = condition
        .and_then(|it| it.branch((named, within), &|it| Ok(then(it)), &|it| Ok(otherwise(it))));
    rules.unwrap_or_else(|reason| {
        let (with, without) = (then(within), otherwise(within));
        if with.iter().any(|rule| rule.action.is_guard() && !without.contains(rule)) {
            report.error(
                directive,
                format!("{reason}; all requests that it could apply to are denied"),
            );
            return within.reject(403);
        }
        report.error(directive, reason);
        without
    })
}

fn by_client(
    (networks, trust): (&[String], Option<&Trust>),
    inside: Vec<Rule>,
    outside: Vec<Rule>,
) -> Rules {
    let rejects = |rules: &[Rule]| rules.iter().all(|rule| rule.action.is_rejection());
    let is_anonymous = |it: &Rule| it.action.is_rejection() && it.action.auth.is_empty();
    let has_auth = inside.iter().chain(&outside).any(|it| !it.action.auth.is_empty());
    let precedes_auth =
        has_auth && [&inside, &outside].iter().any(|it| it.iter().all(is_anonymous));
    let (allows, mut rules) = match (rejects(&inside), rejects(&outside)) {
        _ if inside == outside => return Ok(inside),
        (true, _) => (false, outside),
        (_, true) => (true, inside),
        _ => return unsupported("the client's address can only allow or deny a request"),
    };
    let listed = networks.iter().map(|network| (allows, Some(network.clone())));
    let entries = listed.chain(allows.then_some((false, None))).collect();
    let list = AccessList { entries, trust: trust.cloned(), precedes_auth };
    rules.iter_mut().for_each(|rule| rule.action.access.push(list.clone()));
    Ok(rules)
}
