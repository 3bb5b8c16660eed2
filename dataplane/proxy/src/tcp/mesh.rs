//! The TCP proxy's part in the mesh: trust and AccessPolicies for connections, and the original
//! destination.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, Owner, Service};
use routing::config::RuleId;
use routing::config::access::Caller;
use routing::identity::ANONYMOUS;

use super::TcpProxy;
use super::relay::{AcceptedClient, CloseReason, Relay};
use crate::Context;
use crate::backend::dial::connect;
use crate::backend::target::Target;
use crate::filter::FilterPlan;
use crate::observe::access_log;
use crate::{Direction, ListenerRole, ProxyError};

impl TcpProxy {
    /// Resets the relays from or to a trust domain that a new configuration no longer accepts.
    pub(super) fn reset_distrusted_relays<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let served = self.served.get();
        let is_distrusted = |relay: &&Relay| {
            let target = relay.target.filter(|_| relay.has_server);
            relay.is_member && served.distrusts_caller(cx.driver, relay.client.key)
                || target
                    .is_some_and(|it| served.distrusts_callee(cx.driver, relay.server.key, &it))
        };
        let clients: Vec<_> =
            self.relays.iter().filter(is_distrusted).map(|relay| relay.client.key).collect();

        self.now = cx.now;
        for key in clients {
            let Some(relay) = self.relays.take(key) else { continue };
            self.reset(cx, relay, CloseReason::Denied);
        }
    }

    /// Resets the relays on a sidecar's inbound ports that a new configuration no longer allows. A
    /// caller's pool would otherwise bypass a new policy for as long as its connections are busy.
    pub(super) fn recheck_inbound_relays<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        is_new_generation: bool,
    ) {
        let served = self.served.get();
        let pod_table = served.roles.iter().find_map(|role| match role {
            Some(ListenerRole::Dispatcher(table)) if table.other_ports.is_some() => Some(table),
            _ => None,
        });
        if pod_table.is_none() && !served.is_sidecar() {
            return;
        }
        let http_listeners =
            served.listeners().filter_map(|(listener, _)| match listener.service {
                Service::Http(number) => Some(number),
                _ => None,
            });
        let http_listeners: Vec<_> = http_listeners.collect();
        // Services declare the ports of a pod, so a port's listener can change under a connection.
        let port_listener = |relay: &Relay| {
            let (table, port) = (pod_table?, relay.target?.address.ip_or_loopback().port());
            if relay.is_inbound && served.role(relay.listener).is_none() {
                return table.by_port.get(&port).copied().or(table.other_destinations);
            }
            let was_undeclared = table.other_destinations == Some(relay.listener)
                || table.other_ports.as_ref()?.number == relay.listener;
            table.by_port.get(&port).copied().filter(|_| was_undeclared)
        };
        let reset_reason = |relay: &Relay| {
            let listener = port_listener(relay).unwrap_or(relay.listener);
            let (ListenerRole::Sidecar(Direction::Inbound) | ListenerRole::OriginalDestination) =
                served.role(listener)?
            else {
                return None;
            };
            // A caller that saw the port change to HTTP first may have pooled this connection, and
            // its requests would bypass all policies.
            if http_listeners.contains(&listener) {
                return Some((CloseReason::NoRoute, None));
            }
            // A client that is still in its TLS handshake is checked at the end of it.
            let is_checked = relay.target.is_some();
            if !is_new_generation || !is_checked {
                return None;
            }
            let key = relay.client.key;
            let rule = self.rule_of(listener, cx.driver.server_name(key).unwrap_or_default())?;
            let plan = served.rule_plans[rule.0 as usize].filters.as_ref()?;
            let identities = identities(cx.driver.certificate(key));
            let policy = denying_policy(plan, &caller(relay, &identities))?;
            Some((CloseReason::Denied, Some(policy.to_owned())))
        };
        let to_reset =
            self.relays.iter().filter_map(|relay| Some((relay.client.key, reset_reason(relay)?)));
        let to_reset: Vec<_> = to_reset.collect();
        self.now = cx.now;
        for (key, (reason, policy)) in to_reset {
            let Some(mut relay) = self.relays.take(key) else { continue };
            self.log_field(&mut relay, "denied_by", policy.as_deref());
            self.reset(cx, relay, reason);
        }
    }

    /// Logs a TCP client's certificate identity, and checks the policies of its route rule.
    pub(super) fn check_access(
        &self,
        relay: &mut Relay,
        rule: RuleId,
        certificate: Option<&[u8]>,
    ) -> Result<(), CloseReason> {
        let plan = &self.served.get().rule_plans[rule.0 as usize].filters;
        if plan.is_none() && !self.logs {
            return Ok(());
        }
        let identities = identities(certificate);
        self.log_field(relay, "identity", access_log::main_identity(&identities));
        let Some(plan) = plan else { return Ok(()) };
        let caller = caller(relay, &identities);
        let dry_run = plan.access.iter().find(|it| it.is_dry_run && !it.allows(&caller));
        self.log_field(relay, "dry_run_denied_by", dry_run.map(|it| it.policy.as_str()));
        let policy = denying_policy(plan, &caller);
        self.log_field(relay, "denied_by", policy);
        policy.map_or(Ok(()), |_| Err(CloseReason::Denied))
    }

    /// Adds a field to the relay's access log line, if there is a log and a value.
    fn log_field(&self, relay: &mut Relay, name: &str, value: Option<&str>) {
        let Some(value) = value.filter(|_| self.logs) else { return };
        for part in [",\"", name, "\":\""] {
            relay.record.extend_from_slice(part.as_bytes());
        }
        access_log::text(&mut relay.record, value.as_bytes());
        relay.record.push(b'"');
    }

    /// For a listener or backend that forwards to the original destination, replaces the placeholder endpoint
    /// with the address that the client dialled.
    pub(super) fn redirect(
        &self,
        relay: &mut Relay,
        accepted: &AcceptedClient,
        target: Target,
    ) -> Result<Target, CloseReason> {
        let Some(address) = accepted.server else { return Ok(target) };
        let uses_tls = match self.served.get().role(accepted.listener) {
            Some(ListenerRole::OriginalDestination) => false,
            Some(ListenerRole::Sidecar(Direction::Inbound)) if target.is_placeholder() => false,
            Some(ListenerRole::Tunnel(tunnels)) if tunnels.virtual_ips.contains(&address.ip()) => {
                return Err(CloseReason::NoRoute);
            }
            Some(ListenerRole::Tunnel(tunnels)) => tunnels.tls(address).is_some(),
            _ => return Ok(target),
        };
        relay.is_pinned = true;
        Ok(Target {
            address: address.into(),
            uses_tls,
            list: target.list.wrapping_sub(1),
            ..target
        })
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

fn identities(certificate: Option<&[u8]>) -> Vec<Box<str>> {
    certificate.into_iter().flat_map(driver::tls::identities).collect()
}

/// The client of a relay, as AccessPolicies see it. A TCP connection has no HTTP method or path, so
/// rules that require one do not match.
fn caller<'a>(relay: &Relay, identities: &'a [Box<str>]) -> Caller<'a> {
    Caller {
        ip: relay.client_ip,
        identity: &ANONYMOUS,
        identities,
        method: b"",
        path: b"",
        original_path: b"",
    }
}

/// The name of the enforced policy that denies a connection. A connection has no credentials, so an
/// AuthPolicy denies it unless they are optional.
fn denying_policy<'a>(plan: &'a FilterPlan, caller: &Caller<'_>) -> Option<&'a str> {
    let auth = plan.auth.policies.iter().find(|it| !it.config.is_optional);
    let access = || plan.access.iter().find(|it| !it.is_dry_run && !it.allows(caller));
    auth.map(|it| it.config.policy.as_str()).or_else(|| Some(access()?.policy.as_str()))
}
