//! The phase `access`: what AccessPolicies let through.
//!
//! Who may do what is `routing::config::access`'s to say.

#![forbid(unsafe_code)]

use routing::config::RuleId;
use routing::config::access::Caller;

use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::proxy::h1::conns::Client;
use crate::tls;

const LOG_TARGET: &str = "dataplane::proxy::access";

impl HttpProxy {
    /// Refuses what a policy of the rule does. `is_first` says whether the request comes here for the first
    /// time.
    pub(crate) fn check_access(
        &self,
        client: &Client,
        (rule, path): (RuleId, &[u8]),
        method: &[u8],
        certificate: Option<&[u8]>,
        is_first: bool,
    ) -> Result<(), ProxyError> {
        let plan = &self.served.get().rule_plans[rule.0 as usize];
        let Some(plan) = &plan.filters else { return Ok(()) };
        let has_identity =
            |name: &str| certificate.is_some_and(|it| tls::has_name(it, name.as_bytes()));
        let caller = Caller { ip: client.ip, has_identity, method, path };
        for access in plan.access.iter().filter(|access| !access.allows(&caller)) {
            if !access.is_dry_run {
                return Err(ProxyError::Denied);
            }
            if is_first {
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
