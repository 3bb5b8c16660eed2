//! Lists the paths under which the policies judge a request, each with the rule whose policies
//! apply: the path itself, and its aliases, which may belong to other rules.
//!
//! It runs no policy. The proxy and `corelane explain request` both pass their own check.

#![forbid(unsafe_code)]

use routing::config::access::Access;
use routing::config::reroute_filters::Visibility;
use routing::config::{PortId, RuleId};
use routing::route::{self, aliases::Alias, aliases::escaped};

use crate::ActiveConfig;
use crate::error::ProxyError;
use crate::filter::GuardId;
use crate::matching::Forwarded;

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
    pub(super) scope: Scope,
    pub(crate) path: &'p [u8],
    /// The path of which `path` is an alias, or else the same.
    pub(crate) original: &'p [u8],
    /// Whether the configuration, and not the client, has led the request to this path and rule.
    /// `clientPathOnly` exempts such paths.
    pub(crate) is_derived: bool,
}

/// Who has chosen the paths that are being judged. This decides how the guards of other rules count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Author {
    Client,
    /// A filter has built the path from the client's.
    Filter,
    /// The path is a fixed text of the configuration.
    Configuration,
}

/// What becomes of a request that would evade a guard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GuardDecision {
    Exempt,
    Deny,
    /// A trial run of the guard decides.
    Ask,
}

impl Author {
    pub(crate) fn of_rewrite(is_literal: bool) -> Self {
        if is_literal { Self::Configuration } else { Self::Filter }
    }

    /// How the [`ActiveConfig::evaded_guards`] of a path count.
    pub(crate) fn guard_decision(self, judged: &JudgedPath<'_>) -> GuardDecision {
        match self {
            Self::Configuration => GuardDecision::Exempt,
            // The request's first rule has judged this spelling.
            Self::Client if judged.is_derived => GuardDecision::Exempt,
            Self::Client => GuardDecision::Deny,
            Self::Filter => GuardDecision::Ask,
        }
    }
}

/// A request with its rule.
pub(crate) struct JudgedPaths<'a> {
    pub(crate) served: &'a ActiveConfig,
    pub(crate) port: PortId,
    pub(crate) rule: RuleId,
    pub(crate) request: route::Request<'a>,
    pub(crate) headers: Forwarded<'a>,
}

/// A path, and all others to which a backend may resolve it.
pub(crate) fn readings_of(path: &[u8]) -> Vec<Vec<u8>> {
    let mut readings = vec![path.to_vec()];
    for reading in Alias::of(path) {
        let mut alias = Vec::new();
        reading.write(path, &mut alias);
        readings.push(alias);
    }
    readings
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
        let (rule, scope, original) = (self.rule, Scope::All, self.request.path);
        let sent = JudgedPath { rule, scope, path: original, original, is_derived: false };
        check(sent)?;
        for reading in Alias::of(original) {
            reading.write(original, alias);
            check(JudgedPath { path: alias, ..sent })?;
            if let Some(rule) = self.rule_of(alias).filter(|it| *it != rule) {
                // The aliases were judged before the request was handed to a named rule.
                check(JudgedPath { rule, path: alias, is_derived: self.is_named(), ..sent })?;
            }
        }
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
            match self.rule_of(path) {
                Some(rule) if rule == own => check(judged(rule, own_scope)),
                Some(rule) if self.served.share_backend(own, rule) => {
                    check(judged(rule, Scope::All))
                }
                _ => Ok(()),
            }
        };
        check_rules(original)?;
        Alias::of(original).iter().try_for_each(|reading| {
            reading.write(original, alias);
            check_rules(alias)
        })
    }

    /// Checks the result of a rewrite.
    pub(crate) fn of_rewritten_path(
        &self,
        path: &[u8],
        alias: &mut Vec<u8>,
        check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        self.of_other_path(path, Scope::All, alias, check)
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
        let passed = self.rule_of(self.request.path);
        let may_reroute = |rule: RuleId| {
            let plan = self.served.rule_plans[rule.0 as usize].filters.as_ref();
            plan.is_some_and(|plan| plan.may_reroute)
        };

        let mut check_rules = |path: &[u8]| {
            let judged = |rule, scope| JudgedPath { rule, scope, path, original, is_derived: true };
            check(judged(own, Scope::NamingPath))?;

            match self.rule_of(path).filter(|rule| *rule != own) {
                Some(rule) if Some(rule) == passed => check(judged(rule, Scope::NamingPath)),
                Some(rule) if may_reroute(rule) || self.served.share_backend(own, rule) => {
                    check(judged(rule, Scope::All))
                }
                _ => Ok(()),
            }
        };

        check_rules(original)?;
        Alias::of(original).iter().try_for_each(|reading| {
            reading.write(original, alias);
            check_rules(alias)
        })
    }

    fn is_named(&self) -> bool {
        self.served.options(self.rule).is_some_and(|it| it.visibility == Visibility::Named)
    }

    /// The rule that the request would match with another path.
    fn rule_of(&self, path: &[u8]) -> Option<RuleId> {
        let request = route::Request { path, ..self.request };
        self.served.find_rule(self.port, &request, &self.headers).ok().map(|found| found.rule)
    }
}

/// The paths other than the normalized `path` to which a backend may resolve it. `preserved` is its
/// received spelling, if the backend gets that.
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
            add(&alias);
        }
    }
    readings
}

/// Decodes the percent-escapes of unreserved characters and keeps dot segments, as some backends
/// do.
fn decode_unreserved(mut path: &[u8]) -> Vec<u8> {
    let is_unreserved = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~".contains(byte);
    let mut decoded = Vec::with_capacity(path.len());
    while let [first, ..] = path {
        let (byte, len) = escaped(path).filter(is_unreserved).map_or((*first, 1), |it| (it, 3));
        decoded.push(byte);
        path = &path[len..];
    }
    decoded
}

impl ActiveConfig {
    /// Whether a path belongs to an internal rule, and is hidden from the requests of the rule `from`.
    pub(crate) fn hides(&self, judged: &JudgedPath<'_>, from: RuleId) -> bool {
        let internal = |rule| self.options(rule).filter(|it| it.visibility == Visibility::Internal);
        internal(judged.rule).is_some_and(|it| !(judged.is_derived && it.is_client_path_only))
            && internal(from).is_none()
    }

    /// The guards that protect a path, and that the requests of the rule `from` do not meet. A guard
    /// that both rules have sees only the client's path, so it counts for others if it may read that.
    pub(crate) fn evaded_guards(
        &self,
        judged: &JudgedPath<'_>,
        from: RuleId,
    ) -> impl Iterator<Item = GuardId> {
        let guards_of = |rule: RuleId| {
            let plan = self.rule_plans[rule.0 as usize].filters.as_ref();
            plan.map_or(&[][..], |plan| &plan.guards)
        };
        let is_exempt = judged.scope != Scope::All
            || judged.rule == from
            || judged.is_derived
                && self.options(judged.rule).is_some_and(|it| it.is_client_path_only);

        let guards = if is_exempt { &[] } else { guards_of(judged.rule) };
        let own = self.rule_plans[from.0 as usize].filters.as_ref();
        let is_derived = judged.is_derived;
        guards.iter().copied().filter(move |guard| {
            !guards_of(from).contains(guard)
                || is_derived && own.is_some_and(|plan| plan.guard_names_path(*guard))
        })
    }

    /// Whether two rules may serve the same resources, so that one could be used to bypass the
    /// other's policies: they share a backend or a backend's first endpoint, or both serve files.
    pub(crate) fn share_backend(&self, one: RuleId, other: RuleId) -> bool {
        let backends = |rule| self.config.rule(rule).backends().flatten();
        let addresses = |id| self.members(id).map(|place| self.endpoints[place as usize].address);
        let are_same =
            |a, b| a == b || addresses(a).take(1).any(|it| addresses(b).any(|own| own == it));
        let serves_files = |rule: RuleId| {
            self.rule_plans[rule.0 as usize].filters.as_ref().is_some_and(|it| it.serves_files())
        };
        backends(one).any(|a| backends(other).any(|b| are_same(a, b)))
            || serves_files(one) && serves_files(other)
    }
}
