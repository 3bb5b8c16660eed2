//! The `access` phase: enforces the AccessPolicies of a request's rule.
//!
//! `routing::config::access` evaluates one policy. This module applies the policies to the path
//! and to its aliases, which may belong to other rules.

#![forbid(unsafe_code)]

use routing::config::RuleId;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;
use routing::route::{self, aliases::Alias, aliases::escaped};

use crate::proxy::ActiveConfig;
use crate::proxy::auth::Authentication;
use crate::proxy::error::ProxyError;
use crate::proxy::phases::Forwarded;
use crate::proxy::rule_phases::{PhaseContext, Stage};

const LOG_TARGET: &str = "dataplane::proxy::access";

/// Selects which of a rule's AccessPolicies are checked for a path: all, or only those that name
/// the path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// Only the AccessPolicies that name the path explicitly. Other policies are meant for the
    /// paths that clients request, not for alternative paths of the same file.
    NamingPath,
}

/// The AccessPolicies of a configuration, applied to one request.
pub(in crate::proxy) struct AccessCheck<'c, 'a> {
    cx: &'c mut PhaseContext<'a>,
    /// Whether the path comes from a rewrite, which policies with `clientPathOnly` do not judge.
    is_rewritten: bool,
    stage: Stage,
}

impl<'c, 'a> AccessCheck<'c, 'a> {
    pub(in crate::proxy) fn new(cx: &'c mut PhaseContext<'a>) -> Self {
        Self { cx, is_rewritten: false, stage: Stage::All }
    }

    /// Rejects a request if a policy denies the path that its client sent.
    pub(in crate::proxy) fn check_request(mut self, stage: Stage) -> Result<(), ProxyError> {
        self.stage = stage;
        let routed = self.cx.routed;
        let (rule, original) = (routed.rule, routed.query.path);
        self.enforce((rule, Scope::All), original, original)?;
        self.each_alias(original, |check, path| {
            check.enforce((rule, Scope::All), path, original)?;
            match check.rule_of(path) {
                Some(other) if other != rule => check.enforce((other, Scope::All), path, original),
                _ => Ok(()),
            }
        })?;
        let received = routed.forwarded_path();
        if routed.incoming.peer.direction.is_none() && received != routed.path {
            let path = &decode_unreserved(received)[..];
            self.enforce((rule, Scope::All), path, path)?;
            return self.check_other_path(path, Scope::All);
        }
        Ok(())
    }

    /// Checks the AccessPolicies for a rewritten path, which the backend receives instead of the
    /// routed one. Rejects the request if the client could not have requested that path from the
    /// backend directly.
    pub(in crate::proxy) fn check_rewrite(self, path: &[u8]) -> Result<(), ProxyError> {
        Self { is_rewritten: true, ..self }.check_other_path(path, Scope::All)
    }

    /// Rejects a request for a static file if an AccessPolicy denies the file's alternative `path`,
    /// such as that of a directory's index file.
    pub(in crate::proxy) fn check_file(
        self,
        path: &[u8],
        is_rewritten: bool,
    ) -> Result<(), ProxyError> {
        if !self.cx.served.has_access_policies {
            return Ok(());
        }
        Self { is_rewritten, ..self }.check_other_path(path, Scope::NamingPath)
    }

    /// Checks the AccessPolicies for a path other than the one that the client sent, such as a
    /// rewritten one. If the request's own rule also matches that path, `own_scope` selects which
    /// of its policies apply.
    fn check_other_path(&mut self, original: &[u8], own_scope: Scope) -> Result<(), ProxyError> {
        let rule = self.cx.routed.rule;
        let check = |check: &mut Self, path: &[u8]| {
            check.enforce((rule, Scope::NamingPath), path, original)?;
            match check.rule_of(path) {
                Some(other) if other == rule => check.enforce((rule, own_scope), path, original),
                Some(other) if check.cx.served.share_backend(rule, other) => {
                    check.enforce((other, Scope::All), path, original)
                }
                _ => Ok(()),
            }
        };
        check(self, original)?;
        self.each_alias(original, check)
    }

    /// The rule that the request would match with another path.
    fn rule_of(&self, path: &[u8]) -> Option<RuleId> {
        let PhaseContext { routed, served, scratch, .. } = &*self.cx;
        let (bytes, head) = (routed.incoming.bytes, routed.incoming.head);
        let headers = Forwarded { bytes, head, fields: &scratch.fields };
        let query = route::Request { path, ..routed.query };
        served.find_rule(routed.port, &query, &headers).ok().map(|found| found.rule)
    }

    fn each_alias(
        &mut self,
        path: &[u8],
        check: impl Fn(&mut Self, &[u8]) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let mut text = std::mem::take(&mut self.cx.scratch.text);
        let verdict = Alias::of(path).iter().try_for_each(|alias| {
            alias.write(path, &mut text);
            check(self, &text)
        });
        text.clear();
        self.cx.scratch.text = text;
        verdict
    }

    fn enforce(
        &mut self,
        (rule, scope): (RuleId, Scope),
        path: &[u8],
        original_path: &[u8],
    ) -> Result<(), ProxyError> {
        let (served, routed, exchange) = (self.cx.served, self.cx.routed, &mut *self.cx.exchange);
        let Some(plan) = &served.rule_plans[rule.0 as usize].filters else { return Ok(()) };
        let method = routed.query.method;
        // A path that belongs to another rule must not be a way around that rule's authentication.
        if rule != routed.rule
            && self.stage == Stage::All
            && plan.auth.first_missing_in(served.auth(routed.rule)).is_some()
        {
            return Err(ProxyError::Denied);
        }
        let is_preflight = exchange.is_exempt_preflight();
        let identity =
            exchange.routing.auth.as_deref().map_or(&ANONYMOUS, Authentication::identity);
        let caller = Caller {
            ip: exchange.client_ip,
            identity,
            identities: exchange.peer.identities(),
            method,
            path,
            original_path,
        };
        for (index, access) in plan.access.iter().enumerate() {
            let ip = if access.uses_peer_address { exchange.peer.ip } else { caller.ip };
            let caller = Caller { ip, ..caller };
            if scope == Scope::NamingPath && !access.names_path(path)
                || !self.stage.includes(access.is_before_authentication)
                || self.is_rewritten && access.is_client_path_only
                || is_preflight && access.uses_identity()
                || access.allows(&caller)
            {
                continue;
            }
            if !access.is_dry_run {
                exchange.record.denied_by = Some((plan.clone(), index));
                return Err(ProxyError::Denied);
            }
            if exchange.record.dry_run_denied_by.is_none() {
                exchange.record.dry_run_denied_by = Some((plan.clone(), index));
                self.cx.stats.would_deny.add(1);
                tracing::debug!(
                    target: LOG_TARGET, policy = access.policy,
                    client = %caller.ip,
                    method = %method.escape_ascii(),
                    path = %path.escape_ascii(),
                    "dryRun policy would deny the request"
                );
            }
        }
        Ok(())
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
