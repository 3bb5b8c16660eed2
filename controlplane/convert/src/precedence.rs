//! Makes HTTPRoute match precedence reproduce the order of a first-match list of rules.
//!
//! A route tries exact paths, then regular expressions from the longest to the shortest, then
//! prefixes. A path keeps its simple form where that gives the same order. Otherwise it becomes a
//! regular expression, padded until it is longer than the later ones that it overlaps.

use routing::config::route_path;

use super::model::{Handler, Rule};
use super::path_set::{PathSet, Shape, escape};
use super::regex::with_slash_aliases;

/// A regex that matches the empty string, used to lengthen a pattern and so raise its precedence.
pub(super) const PADDING: &str = "(?:)";

/// The path condition of an HTTPRoute match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PathMatch {
    Exact(String),
    Prefix(String),
    Regex(String),
}

/// The rules of a site as its route needs them.
pub(super) fn simplified(all: Vec<Rule>) -> Vec<Rule> {
    without_needless(all.into_iter().map(with_aliases).collect())
}

/// Removes the rules that no request reaches, and those that a later rule makes unnecessary.
pub(super) fn without_needless(all: Vec<Rule>) -> Vec<Rule> {
    let mut rules: Vec<Rule> = Vec::new();
    for rule in all {
        if !rules.iter().any(|earlier| rule.matcher.is_subset(&earlier.matcher)) {
            rules.push(rule);
        }
    }
    for at in (0..rules.len()).rev() {
        let rule = &rules[at];
        let mut overlapping =
            rules[at + 1..].iter().filter(|later| later.matcher.overlaps(&rule.matcher));
        let decisive = overlapping
            .find(|later| later.action != rule.action || rule.matcher.is_subset(&later.matcher));
        if decisive.is_some_and(|later| later.action == rule.action) {
            rules.remove(at);
        }
    }
    rules
}

/// Extends a rule that rejects requests to other spellings of its paths, such as `//admin` and
/// `/a%2Fadmin`, which nginx and Caddy also reject. Not needed for status 403, where the generated
/// AccessPolicy covers them.
fn with_aliases(mut rule: Rule) -> Rule {
    let is_rejection = rule.action.is_rejection();
    let (handler, path) = (&mut rule.action.handler, &mut rule.matcher.path);
    if is_rejection && *handler != Handler::status(403) && *path != PathSet::all() {
        match PathSet::pattern(with_slash_aliases(&path.regex)) {
            Ok(widened) => *path = widened,
            Err(_) => *handler = Handler::status(403),
        }
    }
    rule
}

/// Chooses an HTTPRoute path match for each rule, such that HTTPRoute precedence keeps the order of
/// `rules`.
pub(super) fn path_matches(rules: &[Rule]) -> Vec<PathMatch> {
    let mut matches: Vec<Option<PathMatch>> = vec![None; rules.len()];
    let overlaps = |a: usize, b: usize| rules[a].matcher.overlaps(&rules[b].matcher);
    for (at, Rule { matcher, .. }) in rules.iter().enumerate() {
        // With an equal path, a match with more conditions comes first.
        let is_in_order = |earlier: usize| matches[earlier].is_some() && matcher.is_unconditional();
        if let Shape::Exact(path) = &matcher.path.shape
            && route_path(path).is_ok()
            && (0..at).filter(|earlier| overlaps(*earlier, at)).all(is_in_order)
        {
            matches[at] = Some(PathMatch::Exact(path.clone()));
        }
    }
    for at in (0..rules.len()).rev() {
        if matches[at].is_some() {
            continue;
        }
        let later = (at + 1..rules.len()).filter(|later| overlaps(at, *later));
        let later: Vec<_> = later
            .filter_map(|n| Some((matches[n].as_ref()?, rules[n].matcher.is_unconditional())))
            .collect();
        let precedes_all = |prefix: &String| {
            later.iter().all(|(other, is_unconditional)| {
                matches!(other, PathMatch::Prefix(other) if other.len() < prefix.len() || *is_unconditional && other == prefix)
            })
        };
        let mut regex = rules[at].matcher.path.regex.clone();
        let must_follow = |regex: &String| {
            later.iter().any(|(other, is_unconditional)| {
                matches!(other, PathMatch::Regex(other) if other.len() >= regex.len() && !(*is_unconditional && other == regex))
            })
        };
        while must_follow(&regex) {
            regex += PADDING;
        }
        let prefix = segment_prefix(rules, at).filter(precedes_all);
        matches[at] = Some(prefix.map_or(PathMatch::Regex(regex), PathMatch::Prefix));
    }
    matches.into_iter().flatten().collect()
}

/// Returns a `PathPrefix` value equivalent to the rule at index `at`. A `PathPrefix` also matches
/// the path without its trailing slash, so an earlier rule must handle that path.
fn segment_prefix(rules: &[Rule], at: usize) -> Option<String> {
    let Shape::Prefix(prefix) = &rules[at].matcher.path.shape else { return None };
    let bare = prefix.strip_suffix('/').filter(|_| route_path(prefix).is_ok())?;
    let takes_bare =
        |it: &Rule| it.matcher.is_unconditional() && it.matcher.path.regex == escape(bare);
    match bare {
        "" => Some("/".into()),
        _ => rules[..at].iter().any(takes_bare).then(|| bare.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Matcher;

    #[test]
    fn earlier_rules_take_precedence() {
        let paths = [
            PathSet::exact("/api"),
            PathSet::prefix("/i/"),
            PathSet::exact("/i/hidden"),
            PathSet::pattern(r".*\.png".into()),
            PathSet::prefix("/api/"),
            PathSet::prefix("/"),
        ];
        let rules = paths
            .into_iter()
            .zip(200..)
            .flat_map(|(path, status)| Matcher::path(path.unwrap()).reject(status));
        let expected = [
            PathMatch::Exact("/api".into()),
            PathMatch::Regex("/i/.*(?:)".into()),
            PathMatch::Regex(r".*\.png".into()),
            PathMatch::Prefix("/api".into()),
            PathMatch::Prefix("/".into()),
        ];
        assert_eq!(path_matches(&simplified(rules.collect())), expected);
    }
}
