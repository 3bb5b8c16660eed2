//! Lists the paths under which the policies judge a request, each with the rule whose policies
//! apply: the path itself, and its aliases, which may belong to other rules.
//!
//! It decides nothing. The proxy and `corelane explain request` both pass their own check.

#![forbid(unsafe_code)]

use routing::config::access::Access;
use routing::config::reroute_filters::Visibility;
use routing::config::{PortId, RuleId};
use routing::route::{self, aliases::Alias, aliases::escaped};

use crate::proxy::ActiveConfig;
use crate::proxy::error::ProxyError;
use crate::proxy::matching::Forwarded;

/// Selects which of a rule's AccessPolicies are checked for a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::proxy) enum Scope {
    All,
    /// Only the AccessPolicies that name the path explicitly. Other policies are meant for the
    /// paths that clients request, not for alternative paths of the same file.
    NamingPath,
}

/// A path that the policies of one rule must allow.
#[derive(Clone, Copy)]
pub(in crate::proxy) struct JudgedPath<'p> {
    pub(in crate::proxy) rule: RuleId,
    scope: Scope,
    pub(in crate::proxy) path: &'p [u8],
    /// The path of which `path` is an alias, or else the same.
    pub(in crate::proxy) original: &'p [u8],
}

/// A request with its rule.
pub(in crate::proxy) struct JudgedPaths<'a> {
    pub(in crate::proxy) served: &'a ActiveConfig,
    pub(in crate::proxy) port: PortId,
    pub(in crate::proxy) rule: RuleId,
    pub(in crate::proxy) request: route::Request<'a>,
    pub(in crate::proxy) headers: Forwarded<'a>,
}

impl JudgedPath<'_> {
    /// Whether a policy of the rule judges this path.
    pub(in crate::proxy) fn concerns(&self, access: &Access) -> bool {
        self.scope == Scope::All || access.names_path(self.path)
    }
}

impl JudgedPaths<'_> {
    /// Checks the path that the client sent. `preserved` is its received spelling, if the backend
    /// gets that instead of the normal form. `alias` is a scratch buffer.
    pub(in crate::proxy) fn of_request(
        &self,
        preserved: Option<&[u8]>,
        alias: &mut Vec<u8>,
        mut check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let (rule, scope, original) = (self.rule, Scope::All, self.request.path);
        check(JudgedPath { rule, scope, path: original, original })?;
        for reading in Alias::of(original) {
            reading.write(original, alias);
            check(JudgedPath { rule, scope, path: alias, original })?;
            if let Some(rule) =
                self.rule_of(alias).filter(|it| *it != rule && !self.skips_other_rules())
            {
                check(JudgedPath { rule, scope, path: alias, original })?;
            }
        }
        let Some(path) = preserved.map(decode_unreserved) else { return Ok(()) };
        check(JudgedPath { rule, scope, path: &path, original: &path })?;
        self.of_other_path(&path, scope, alias, check)
    }

    /// Checks a path other than the one that the client sent, such as a rewritten one. If the
    /// request's own rule also matches that path, `own_scope` selects which of its policies apply.
    pub(in crate::proxy) fn of_other_path(
        &self,
        original: &[u8],
        own_scope: Scope,
        alias: &mut Vec<u8>,
        mut check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let own = self.rule;
        let mut check_rules = |path: &[u8]| {
            check(JudgedPath { rule: own, scope: Scope::NamingPath, path, original })?;
            match self.rule_of(path) {
                Some(rule) if rule == own => {
                    check(JudgedPath { rule, scope: own_scope, path, original })
                }
                Some(rule) if self.served.share_backend(own, rule) => {
                    check(JudgedPath { rule, scope: Scope::All, path, original })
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

    /// Checks the result of a rewrite. With `ownPoliciesOnly`, the policies of other rules do not
    /// apply.
    pub(in crate::proxy) fn of_rewritten_path(
        &self,
        path: &[u8],
        alias: &mut Vec<u8>,
        mut check: impl FnMut(JudgedPath<'_>) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        if !self.has_own_policies_only() {
            return self.of_other_path(path, Scope::All, alias, check);
        }
        let (rule, scope, original) = (self.rule, Scope::All, path);
        check(JudgedPath { rule, scope, path, original })?;
        Alias::of(path).iter().try_for_each(|reading| {
            reading.write(path, alias);
            check(JudgedPath { rule, scope, path: alias, original })
        })
    }

    pub(in crate::proxy) fn has_own_policies_only(&self) -> bool {
        self.served.options(self.rule).is_some_and(|it| it.has_own_policies_only)
    }

    /// Whether the policies of other rules do not apply to the path's aliases. They have judged those
    /// before the request was handed to this named rule.
    fn skips_other_rules(&self) -> bool {
        let options = self.served.options(self.rule);
        options.is_some_and(|it| it.has_own_policies_only && it.visibility == Visibility::Named)
    }

    /// The rule that the request would match with another path.
    fn rule_of(&self, path: &[u8]) -> Option<RuleId> {
        let request = route::Request { path, ..self.request };
        self.served.find_rule(self.port, &request, &self.headers).ok().map(|found| found.rule)
    }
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
    /// Whether the paths of `rule` are internal, and hidden from the requests of the rule `from`.
    pub(in crate::proxy) fn hides(&self, rule: RuleId, from: RuleId) -> bool {
        let is_internal =
            |rule| self.options(rule).is_some_and(|it| it.visibility == Visibility::Internal);
        is_internal(rule) && !is_internal(from)
    }

    /// Whether two rules may serve the same resources, so that one could be used to bypass the
    /// other's policies: they share a backend or a backend's first endpoint, or both serve files.
    fn share_backend(&self, one: RuleId, other: RuleId) -> bool {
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
