//! Lists the paths under which the policies judge a request, each with the rule whose policies
//! apply: the path itself, and its readings, which may belong to other rules.
//!
//! It runs no policy. The proxy and `corelane explain request` both pass their own check.

#![forbid(unsafe_code)]

use std::borrow::Cow;

use routing::config::RuleId;
use routing::config::access::Access;
use routing::config::reroute_filters::Visibility;
use routing::route::aliases::{Alias, escaped};
use routing::route::escaped_paths::escape_where;

use super::destinations::Overlap;
use crate::auth::AuthPlan;
use crate::error::ProxyError;
use crate::filter::RequestScripts;
use crate::path_readings::{ALWAYS_ESCAPED, PathMatcher};
use crate::reroute::Trail;
use crate::views::RequestTarget;

/// Selects which of a rule's AccessPolicies are checked for a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    All,
    /// Only the AccessPolicies that name the path explicitly. Other policies are meant for the
    /// paths that clients request, not for alternative paths of the same file.
    NamingPath,
}

/// A path that the policies of one rule must allow.
#[derive(Clone, Copy)]
pub(crate) struct JudgedPath<'p> {
    pub(crate) rule: RuleId,
    pub(crate) scope: Scope,
    pub(crate) path: &'p [u8],
    /// The path of which `path` is an alias, or else the same.
    pub(crate) original: &'p [u8],
    /// Whether the configuration, and not the client, has led the request to this path and rule.
    /// `clientPathOnly` exempts such paths.
    pub(crate) is_derived: bool,
}

/// A request with its rule.
#[derive(Clone, Copy)]
pub(crate) struct JudgedPaths<'a> {
    pub(crate) matcher: PathMatcher<'a>,
    pub(crate) rule: RuleId,
    /// The request's way so far, if it has left its first rule.
    pub(crate) trail: Option<&'a Trail>,
}

impl JudgedPath<'_> {
    /// Whether a policy of the rule judges this path.
    pub(crate) fn concerns(&self, access: &Access) -> bool {
        !(self.is_derived && access.is_client_path_only)
            && (self.scope == Scope::All || access.names_path(self.path))
    }

    /// Whether the AuthPolicies of the rule protect this path. They name no paths.
    pub(crate) fn needs_authentication_of_rule(&self) -> bool {
        self.scope == Scope::All
    }
}

impl JudgedPaths<'_> {
    /// Checks the path that the client sent. `preserved` is its received spelling, if the backend
    /// gets that instead of the normal form. `alias` is a scratch buffer.
    pub(crate) fn of_request(
        &self,
        preserved: Option<&[u8]>,
        alias: &mut Vec<u8>,
        mut check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let (rule, scope, original) = (self.rule, Scope::All, self.matcher.request.path);
        let sent = JudgedPath { rule, scope, path: original, original, is_derived: false };
        check(sent)?;

        self.matcher.try_readings(original, alias, |path| {
            check(JudgedPath { path, ..sent })?;

            match self.matcher.rule_of(path).filter(|other| *other != rule) {
                // The readings were judged before the request was handed to a named rule.
                Some(rule) => check(JudgedPath { rule, path, is_derived: self.is_named(), ..sent }),
                None => Ok(()),
            }
        })?;

        let Some(path) = preserved.map(decode_unreserved) else { return Ok(()) };
        check(JudgedPath { path: &path, original: &path, ..sent })?;
        self.of_other_path(&path, scope, alias, |judged| {
            check(JudgedPath { is_derived: judged.rule != rule && self.is_named(), ..judged })
        })
    }

    /// Checks a path other than the one that the client sent, such as a rewritten one. If the
    /// request's own rule also matches that path, `own_scope` selects which of its policies apply.
    pub(crate) fn of_other_path(
        &self,
        original: &[u8],
        own_scope: Scope,
        alias: &mut Vec<u8>,
        mut check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let own = self.rule;
        let mut check_rules = |path: &[u8]| {
            let judged = |rule, scope| JudgedPath { rule, scope, path, original, is_derived: true };
            check(judged(own, Scope::NamingPath))?;
            match self.matcher.rule_of(path) {
                Some(rule) if rule == own => check(judged(rule, own_scope)),
                Some(rule) if self.is_protected_by(rule, path) => check(judged(rule, Scope::All)),
                _ => Ok(()),
            }
        };
        check_rules(original)?;
        self.matcher.try_readings(original, alias, check_rules)
    }

    /// Checks the result of a rewrite, whose query can select another rule, too.
    pub(crate) fn of_rewritten_path(
        &self,
        target: RequestTarget<'_>,
        alias: &mut Vec<u8>,
        check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let rewritten = self.with_query(target.query.unwrap_or_default());
        let rule_in = |paths: &JudgedPaths<'_>| paths.matcher.rule_of(target.path);

        // A rule may drop the parameter by which it has matched, such as a token.
        let drops_own_query = rewritten.matcher.request.query != self.matcher.request.query
            && rule_in(self) == Some(self.rule)
            && rule_in(&rewritten) != Some(self.rule)
            && rule_in(&rewritten) == rule_in(&self.with_query(b""));

        let paths: &JudgedPaths<'_> = if drops_own_query { self } else { &rewritten };
        paths.of_other_path(target.path, Scope::All, alias, check)
    }

    fn with_query<'q>(&'q self, query: &'q [u8]) -> JudgedPaths<'q> {
        let mut paths = *self;
        paths.matcher.request.query = query;
        paths
    }

    /// Checks the path by which a FastCGI application routes the request. A rule that routes requests
    /// again counts like one with the same backend, since it may hand them to that application.
    pub(crate) fn of_application_path(
        &self,
        original: &[u8],
        alias: &mut Vec<u8>,
        mut check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let own = self.rule;
        let passed = self.matcher.rule_of(self.matcher.request.path);
        let may_reroute = |rule: RuleId| {
            let plan = self.matcher.served.rule_plans[rule.0 as usize].filters.as_ref();
            plan.is_some_and(|plan| plan.may_reroute)
        };

        let mut check_rules = |path: &[u8]| {
            let judged = |rule, scope| JudgedPath { rule, scope, path, original, is_derived: true };
            check(judged(own, Scope::NamingPath))?;

            match self.matcher.rule_of(path).filter(|rule| *rule != own) {
                Some(rule) if Some(rule) == passed => check(judged(rule, Scope::NamingPath)),
                Some(rule) if may_reroute(rule) || self.is_protected_by(rule, path) => {
                    check(judged(rule, Scope::All))
                }
                _ => Ok(()),
            }
        };

        check_rules(original)?;
        self.matcher.try_readings(original, alias, check_rules)
    }

    /// Whether a path belongs to an internal rule, and is hidden from the request.
    pub(crate) fn is_hidden(&self, judged: &JudgedPath<'_>) -> bool {
        let served = self.matcher.served;
        let internal =
            |rule| served.options(rule).filter(|it| it.visibility == Visibility::Internal);

        internal(judged.rule).is_some_and(|it| !(judged.is_derived && it.is_client_path_only))
            && internal(self.rule).is_none()
            && !self.has_visited(judged.rule)
    }

    /// The first AuthPolicy of `rule` that the request has not passed, in its own rule or in an earlier
    /// one.
    pub(crate) fn evaded_auth(&self, rule: RuleId, is_derived: bool) -> Option<&AuthPlan> {
        let served = self.matcher.served;
        let mut missing = served.auth(rule)?.missing_in(served.auth(self.rule), is_derived);

        missing.find(|it| !self.trail.is_some_and(|trail| trail.has_passed_auth(&it.config.policy)))
    }

    /// Whether a reading of the client's path belongs to a rule with a request script that the request
    /// does not meet. Each script can guard, if only by removing a client's header.
    pub(crate) fn evades_script(
        &self,
        judged: &JudgedPath<'_>,
        scripts: Option<&RequestScripts>,
    ) -> bool {
        let plan =
            |rule: RuleId| self.matcher.served.rule_plans[rule.0 as usize].filters.as_deref();

        judged.rule != self.rule
            && judged.scope == Scope::All
            && !judged.is_derived
            && plan(judged.rule).is_some_and(|it| it.has_script_besides(plan(self.rule), scripts))
    }

    /// Whether `rule` is the request's rule, or one that it has left.
    pub(crate) fn has_visited(&self, rule: RuleId) -> bool {
        let plan = self.matcher.served.rule_plans[rule.0 as usize].filters.as_ref();

        rule == self.rule
            || self.trail.zip(plan).is_some_and(|(trail, plan)| trail.has_left(plan.key))
    }

    /// Whether the policies that `rule` has for `path` protect the request's backend or files.
    fn is_protected_by(&self, rule: RuleId, path: &[u8]) -> bool {
        // An error page may be meant for the very requests that these policies deny.
        if self.trail.is_some_and(Trail::is_at_error_page) {
            return self.matcher.served.share_backend(self.rule, rule);
        }
        self.matcher.overlap(self.rule, rule, path) > Overlap::Distinct
    }

    fn is_named(&self) -> bool {
        self.matcher.served.options(self.rule).is_some_and(|it| it.visibility == Visibility::Named)
    }
}

/// The paths other than the normalized `path` to which a backend may resolve it, as a script sees them.
/// `preserved` is its received spelling, if the backend gets that.
pub(crate) fn other_readings(path: &[u8], preserved: Option<&[u8]>) -> Vec<Vec<u8>> {
    let preserved = preserved.map(decode_unreserved);
    let mut readings = Vec::new();
    let mut add = |reading: &[u8]| {
        if reading != path && !readings.iter().any(|known: &Vec<u8>| known == reading) {
            readings.push(reading.to_vec());
        }
    };

    let mut alias = Vec::new();
    for original in [path].into_iter().chain(preserved.as_deref()) {
        add(original);
        for reading in Alias::of(original) {
            reading.write(original, &mut alias);
            add(&for_script(&alias, original));
        }
    }
    readings
}

/// A reading as a script sees it. Punctuation such as `[` keeps the escapes that it has in the `sent`
/// path, since ordinary clients have no other spelling for it.
pub(super) fn for_script<'a>(reading: &'a [u8], sent: &[u8]) -> Cow<'a, [u8]> {
    let mut is_escaped = [false; 256];
    for byte in sent.windows(3).filter_map(escaped).filter(|it| ALWAYS_ESCAPED.contains(it)) {
        is_escaped[usize::from(byte)] = true;
    }
    if !reading.iter().any(|byte| is_escaped[usize::from(*byte)]) {
        return reading.into();
    }

    escape_where(reading, |byte| is_escaped[usize::from(byte)]).into()
}

/// Decodes the percent-escapes of unreserved characters and keeps dot segments, as some backends
/// do.
pub(super) fn decode_unreserved(mut path: &[u8]) -> Vec<u8> {
    let is_unreserved = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~".contains(byte);
    let mut decoded = Vec::with_capacity(path.len());
    while let [first, ..] = path {
        let (byte, len) = escaped(path).filter(is_unreserved).map_or((*first, 1), |it| (it, 3));
        decoded.push(byte);
        path = &path[len..];
    }
    decoded
}
