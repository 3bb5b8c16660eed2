//! The `access` phase: enforces the AccessPolicies of a request's rule.
//!
//! `routing::config::access` evaluates one policy. This module applies the policies to the path
//! and to its aliases, which may belong to other rules.

#![forbid(unsafe_code)]

use routing::config::RuleId;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;
use routing::route::{self, aliases::Alias, aliases::escaped};

use crate::proxy::auth::Authentication;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::ExchangeId;
use crate::proxy::phases::Routed;
use crate::proxy::{ActiveConfig, HttpProxy};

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

impl HttpProxy {
    /// Rejects a request that a policy denies.
    pub(in crate::proxy) fn check_access(&mut self, routed: &Routed<'_>) -> Result<(), ProxyError> {
        let (id, rule, original) = (routed.incoming.id, routed.rule, routed.query.path);
        self.enforce(id, (rule, Scope::All), &routed.query, original)?;
        self.each_alias(original, |proxy, path| {
            let query = route::Request { path, ..routed.query };
            proxy.enforce(id, (rule, Scope::All), &query, original)?;
            match proxy.find_rule(routed.port, &query, &routed.incoming) {
                Ok(other) if other.rule != rule => {
                    proxy.enforce(id, (other.rule, Scope::All), &query, original)
                }
                _ => Ok(()),
            }
        })?;
        let received = routed.incoming.head.target.path(routed.incoming.bytes);
        let is_preserved = !routed.is_path_normalized && routed.incoming.peer.direction.is_none();
        if is_preserved && received != routed.path {
            let path = &decode_unreserved(received)[..];
            self.enforce(id, (rule, Scope::All), &route::Request { path, ..routed.query }, path)?;
            return self.check_other_path(routed, path);
        }
        Ok(())
    }

    /// Checks the AccessPolicies for a rewritten path, which the backend receives instead of the
    /// routed one. Rejects the request if the client could not have requested that path from the
    /// backend directly.
    pub(in crate::proxy) fn check_other_path(
        &mut self,
        routed: &Routed<'_>,
        original: &[u8],
    ) -> Result<(), ProxyError> {
        self.check_path(routed, original, Scope::All)
    }

    /// Rejects a request for a static file if an AccessPolicy denies the file's alternative path
    /// `original`, such as a directory's index file.
    pub(in crate::proxy) fn check_file_path(
        &mut self,
        routed: &Routed<'_>,
        original: &[u8],
    ) -> Result<(), ProxyError> {
        self.check_path(routed, original, Scope::NamingPath)
    }

    /// Checks the AccessPolicies for a path other than the one that the client sent, such as a
    /// rewritten one. If the request's own rule also matches that path, `own_scope` selects which
    /// of its policies apply.
    fn check_path(
        &mut self,
        routed: &Routed<'_>,
        original: &[u8],
        own_scope: Scope,
    ) -> Result<(), ProxyError> {
        if !self.served.get().has_access_policies {
            return Ok(());
        }
        let (id, rule) = (routed.incoming.id, routed.rule);
        let check = |proxy: &mut Self, path: &[u8]| {
            let query = route::Request { path, ..routed.query };
            proxy.enforce(id, (rule, Scope::NamingPath), &query, original)?;
            match proxy.find_rule(routed.port, &query, &routed.incoming).map(|it| it.rule) {
                Ok(other) if other == rule => {
                    proxy.enforce(id, (rule, own_scope), &query, original)
                }
                Ok(other) if proxy.served.get().share_backend(rule, other) => {
                    proxy.enforce(id, (other, Scope::All), &query, original)
                }
                _ => Ok(()),
            }
        };
        check(self, original)?;
        self.each_alias(original, check)
    }

    fn each_alias(
        &mut self,
        path: &[u8],
        check: impl Fn(&mut Self, &[u8]) -> Result<(), ProxyError>,
    ) -> Result<(), ProxyError> {
        let mut text = std::mem::take(&mut self.scratch.text);
        let verdict = Alias::of(path).iter().try_for_each(|alias| {
            alias.write(path, &mut text);
            check(self, &text)
        });
        text.clear();
        self.scratch.text = text;
        verdict
    }

    fn enforce(
        &mut self,
        id: ExchangeId,
        (rule, scope): (RuleId, Scope),
        &route::Request { method, path, .. }: &route::Request<'_>,
        original_path: &[u8],
    ) -> Result<(), ProxyError> {
        let served = self.served.get();
        let plan = &served.rule_plans[rule.0 as usize];
        let (Some(plan), Some(exchange)) = (&plan.filters, self.exchanges.get(id)) else {
            return Ok(());
        };
        // A path that belongs to another rule must not be a way around that rule's authentication.
        let own = exchange.routing.matched.map(|(_, own)| own).filter(|own| *own != rule);
        if own.is_some_and(|own| plan.auth.first_missing_in(served.auth(own)).is_some()) {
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
                self.stats.would_deny.add(1);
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
