//! The TCP proxy's part in the mesh: AccessPolicies for connections, and the original destination.

#![forbid(unsafe_code)]

use routing::config::RuleId;
use routing::config::access::Caller;

use super::TcpProxy;
use super::relay::{AcceptedClient, CloseReason, Relay};
use crate::driver::Driver;
use crate::proxy::backend::target::Target;
use crate::proxy::observe::access_log;
use crate::proxy::{Direction, ListenerRole};
use crate::shard::{Context, Service};

impl TcpProxy {
    /// Resets the connections of a sidecar's inbound ports that have changed from TCP to HTTP. A caller
    /// that has seen the change first may have pooled one, whose requests would bypass all policies.
    pub(super) fn reset_relays_of_http_ports<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let served = self.served.get();
        let inbound = served.listeners().filter_map(|(listener, _)| match listener.service {
            Service::Http(n) if served.direction(n) == Some(Direction::Inbound) => Some(n),
            _ => None,
        });
        let http_ports: Vec<_> = inbound.collect();
        if http_ports.is_empty() {
            return;
        }
        let outdated = self.relays.iter().filter(|relay| http_ports.contains(&relay.listener));
        let keys: Vec<_> = outdated.map(|relay| relay.client.key).collect();
        self.now = cx.now;
        for key in keys {
            if let Some(relay) = self.relays.take(key) {
                self.reset(cx, relay, CloseReason::NoRoute);
            }
        }
    }

    /// Logs the client's identity, and applies the rule's policies. A connection has no method and
    /// no path, so rules that name one do not match.
    pub(super) fn check_access(
        &self,
        relay: &mut Relay,
        (rule, accepted): (RuleId, &AcceptedClient),
        certificate: Option<&[u8]>,
    ) -> Result<(), CloseReason> {
        let filters = &self.served.get().rule_plans[rule.0 as usize].filters;
        if filters.is_none() && !self.logs {
            return Ok(());
        }
        let identities: Vec<_> = certificate.into_iter().flat_map(crate::tls::identities).collect();
        let mut log = |field: &[u8], value: &str| {
            if self.logs {
                relay.record.extend_from_slice(field);
                access_log::text(&mut relay.record, value.as_bytes());
                relay.record.push(b'"');
            }
        };
        if let Some(identity) = access_log::main_identity(&identities) {
            log(b",\"identity\":\"", identity);
        }
        let ip = accepted.client.ip().to_canonical();
        let caller =
            Caller { ip, identities: &identities, method: b"", path: b"", original_path: b"" };
        let denying =
            || filters.iter().flat_map(|it| &it.access).filter(|access| !access.allows(&caller));
        if let Some(access) = denying().find(|access| access.is_dry_run) {
            log(b",\"dry_run_denied_by\":\"", &access.policy);
        }
        let Some(access) = denying().find(|access| !access.is_dry_run) else { return Ok(()) };
        log(b",\"denied_by\":\"", &access.policy);
        Err(CloseReason::Denied)
    }

    /// Replaces the placeholder endpoint of a listener that forwards to the original destination.
    pub(super) fn redirect(
        &self,
        relay: &mut Relay,
        accepted: &AcceptedClient,
        target: Target,
    ) -> Target {
        match (self.served.get().role(accepted.listener), accepted.server) {
            (Some(ListenerRole::OriginalDestination), Some(address)) => {
                relay.is_pinned = true;
                Target { address: address.into(), list: target.list.wrapping_sub(1), ..target }
            }
            _ => target,
        }
    }
}
