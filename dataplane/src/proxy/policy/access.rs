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
use crate::proxy::h1::conns::Client;
use crate::proxy::phases::RouteQuery;

const LOG_TARGET: &str = "dataplane::proxy::access";

impl HttpProxy {
    /// Rejects a request that a policy denies.
    pub(in crate::proxy) fn check_access(
        &mut self,
        client: &Client,
        rule: RuleId,
        query: &RouteQuery<'_>,
    ) -> Result<(), ProxyError> {
        self.enforce(client, rule, &query.request)?;
        let mut path = std::mem::take(&mut self.scratch);
        let verdict = Alias::of(query.request.path).iter().try_for_each(|alias| {
            alias.write(query.request.path, &mut path);
            let request = route::Request { path: &path, ..query.request };
            self.enforce(client, rule, &request)?;
            match self.find_rule(&RouteQuery { request, ..*query }) {
                Ok(other) if other.rule != rule => self.enforce(client, other.rule, &request),
                _ => Ok(()),
            }
        });
        path.clear();
        self.scratch = path;
        verdict
    }

    fn enforce(
        &mut self,
        client: &Client,
        rule: RuleId,
        &route::Request { method, path, .. }: &route::Request<'_>,
    ) -> Result<(), ProxyError> {
        let plan = &self.served.get().rule_plans[rule.0 as usize];
        let (Some(plan), Some(exchange)) = (&plan.filters, self.exchanges.get(client.exchange))
        else {
            return Ok(());
        };
        let identities = client.identities.as_deref().unwrap_or_default();
        let caller = Caller { ip: client.ip, identities, method, path };
        for (index, access) in plan.access.iter().enumerate() {
            if access.allows(&caller) {
                continue;
            }
            if !access.is_dry_run {
                exchange.denied_by = Some((plan.clone(), index));
                return Err(ProxyError::Denied);
            }
            if exchange.dry_run_denied_by.is_none() {
                exchange.dry_run_denied_by = Some((plan.clone(), index));
                self.stats.would_deny.add(1);
                tracing::debug!(
                    target: LOG_TARGET, policy = access.policy,
                    client = %client.ip,
                    method = %method.escape_ascii(),
                    path = %path.escape_ascii(),
                    "would be refused, but for dryRun"
                );
            }
        }
        Ok(())
    }
}
