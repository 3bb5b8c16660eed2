//! The TCP proxy's part in the mesh: AccessPolicies for connections, and the original destination.

#![forbid(unsafe_code)]

use routing::config::RuleId;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;

use super::TcpProxy;
use super::relay::{AcceptedClient, CloseReason, Relay};
use crate::driver::{ConnKey, Driver};
use crate::proxy::backend::dial::connect;
use crate::proxy::backend::target::Target;
use crate::proxy::observe::access_log;
use crate::proxy::{Direction, ListenerRole, ProxyError};
use crate::shard::{Context, Owner, Service};

impl TcpProxy {
    /// Resets the TCP relays on a sidecar's inbound ports whose protocol has changed from TCP to
    /// HTTP. A calling sidecar that saw the change first may have pooled such a connection, and its
    /// HTTP requests would bypass all policies.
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
        let pod_table = served.roles.iter().find_map(|role| match role {
            Some(ListenerRole::Dispatcher(table)) if table.other_ports.is_some() => Some(table),
            _ => None,
        });
        // A connection to an undeclared port of a pod counts for the listener that the port has now.
        let port_listener = |relay: &Relay| {
            let (table, port) = (pod_table?, relay.target?.address.ip_or_loopback().port());
            let is_undeclared = table.other_destinations == Some(relay.listener)
                || table.other_ports.as_ref()?.number == relay.listener;
            table.by_port.get(&port).copied().filter(|_| is_undeclared)
        };
        let outdated = self
            .relays
            .iter()
            .filter(|relay| http_ports.contains(&port_listener(relay).unwrap_or(relay.listener)));
        let keys: Vec<_> = outdated.map(|relay| relay.client.key).collect();
        self.now = cx.now;
        for key in keys {
            if let Some(relay) = self.relays.take(key) {
                self.reset(cx, relay, CloseReason::NoRoute);
            }
        }
    }

    /// Logs a TCP client's certificate identity, and checks the AccessPolicies of its route rule. A
    /// TCP connection has no HTTP method or path, so policy rules that require one do not match.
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
        // A connection has no credentials.
        if let Some(policy) =
            filters.iter().flat_map(|it| &it.auth.policies).find(|it| !it.config.is_optional)
        {
            log(b",\"denied_by\":\"", &policy.config.policy);
            return Err(CloseReason::Denied);
        }
        let caller = Caller {
            ip,
            identity: &ANONYMOUS,
            identities: &identities,
            method: b"",
            path: b"",
            original_path: b"",
        };
        let denying =
            || filters.iter().flat_map(|it| &it.access).filter(|access| !access.allows(&caller));
        if let Some(access) = denying().find(|access| access.is_dry_run) {
            log(b",\"dry_run_denied_by\":\"", &access.policy);
        }
        let Some(access) = denying().find(|access| !access.is_dry_run) else { return Ok(()) };
        log(b",\"denied_by\":\"", &access.policy);
        Err(CloseReason::Denied)
    }

    /// For a listener that forwards to the original destination, replaces the placeholder endpoint
    /// with the address that the client dialled.
    pub(super) fn redirect(
        &self,
        relay: &mut Relay,
        accepted: &AcceptedClient,
        target: Target,
    ) -> Target {
        let Some(address) = accepted.server else { return target };
        let uses_tls = match self.served.get().role(accepted.listener) {
            Some(ListenerRole::OriginalDestination) => false,
            Some(ListenerRole::Tunnel(tunnels)) => tunnels.tls(address).is_some(),
            _ => return target,
        };
        relay.is_pinned = true;
        Target { address: address.into(), uses_tls, list: target.list.wrapping_sub(1), ..target }
    }

    /// Connects to the sidecar of the pod that a client has dialled. `None` if the destination has
    /// no sidecar.
    pub(super) fn dial_tunnel<D: Driver>(
        &self,
        cx: &mut Context<'_, D>,
        listener: u16,
        target: &Target,
    ) -> Option<Result<ConnKey, ProxyError>> {
        let ListenerRole::Tunnel(tunnels) = self.served.get().role(listener)? else { return None };
        let (address, security) = tunnels.route(target.address.ip_or_loopback())?;
        Some(connect(cx, (address.into(), None), Owner::Tcp, Some(security)))
    }
}
