//! The `access` phase: enforces the AccessPolicies of a request's rule.
//!
//! `routing::config::access` evaluates one policy. This module applies the policies to the path
//! and to its aliases, which may belong to other rules.

#![forbid(unsafe_code)]

use routing::config::RuleId;
use routing::config::access::Caller;
use routing::route::{self, aliases::Alias};

use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::exchange::ExchangeId;
use crate::proxy::phases::Routed;

const LOG_TARGET: &str = "dataplane::proxy::access";

impl HttpProxy {
    /// Rejects a request that a policy denies.
    pub(in crate::proxy) fn check_access(&mut self, routed: &Routed<'_>) -> Result<(), ProxyError> {
        let (id, rule) = (routed.incoming.id, routed.rule);
        self.enforce(id, rule, &routed.query, routed.query.path)?;
        let mut path = std::mem::take(&mut self.scratch.text);
        let verdict = Alias::of(routed.query.path).iter().try_for_each(|alias| {
            alias.write(routed.query.path, &mut path);
            let query = route::Request { path: &path, ..routed.query };
            self.enforce(id, rule, &query, routed.query.path)?;
            match self.find_rule(routed.port, &query, routed.incoming.bytes) {
                Ok(other) if other.rule != rule => {
                    self.enforce(id, other.rule, &query, routed.query.path)
                }
                _ => Ok(()),
            }
        });
        path.clear();
        self.scratch.text = path;
        verdict
    }

    fn enforce(
        &mut self,
        id: ExchangeId,
        rule: RuleId,
        &route::Request { method, path, .. }: &route::Request<'_>,
        original_path: &[u8],
    ) -> Result<(), ProxyError> {
        let plan = &self.served.get().rule_plans[rule.0 as usize];
        let (Some(plan), Some(exchange)) = (&plan.filters, self.exchanges.get(id)) else {
            return Ok(());
        };
        let caller = Caller {
            ip: exchange.client_ip,
            identities: exchange.peer.identities(),
            method,
            path,
            original_path,
        };
        for (index, access) in plan.access.iter().enumerate() {
            if access.allows(&caller) {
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
