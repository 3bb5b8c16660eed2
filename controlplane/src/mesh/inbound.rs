//! The inbound half of a sidecar's proxy configuration: application ports, health checks and
//! policies.

use std::net::Ipv4Addr;

use base::time::Nanos;
use documents::resources::model::{LOCAL_WORKLOAD, Model, ServiceRef, TrafficPolicy};
use routing::config::access::Access;
use routing::config::input::{Backend, HealthCheck, Rule};

use super::plan::{id_of, policy_of};
use super::protocol::{declared_protocols, protocol_of};
use super::{AppProtocol, LocalPort, Plan, PortKey, SidecarSpec, View};

/// The name of the inbound route. The backend of a port is `inbound:PORT`.
pub const INBOUND: &str = "inbound";

/// The health check used if no TrafficPolicy sets one: the sidecar opens a TCP connection to its
/// application once a second.
const DEFAULT_CHECK: HealthCheck = HealthCheck {
    target: None,
    is_grpc: false,
    host: String::new(),
    interval: Nanos::SECOND,
    timeout: Nanos::SECOND,
    thresholds: (1, 1),
};

impl Plan {
    pub(super) fn add_inbound(&mut self, spec: &SidecarSpec, view: &View, model: &Model) {
        let own = id_of(&spec.name);
        let service = model.services.iter().find(|service| service.id == own);
        let policy = policy_of(model, &own);
        let mut limits = Vec::new();
        for policy in &model.policies {
            for limit in &policy.limits {
                limits.push(&policy.services);
                self.input.limits.push(limit.clone());
            }
        }
        let documented = |number| service?.ports.iter().find(|it| it.port == number);
        let instances = view.services.get(&spec.name).map_or(&[][..], |it| &it.instances);
        let agreed = |local: &LocalPort| {
            // The view lacks this instance until it has registered.
            let declared =
                declared_protocols(instances, local.service_port).chain([local.protocol]);
            LocalPort { protocol: protocol_of(documented(local.service_port), declared), ..*local }
        };
        let ports: Vec<_> = spec.ports.iter().map(agreed).collect();
        for local in &ports {
            let LocalPort { service_port, port, protocol } = *local;
            let is_tcp = protocol == AppProtocol::Tcp;
            let named = documented(service_port);
            let applies = |targets: &[ServiceRef]| {
                let name = named.map_or("", |port| &port.name);
                targets.iter().any(|it| it.id() == own && it.selects(service_port, name))
            };
            let check = policy.and_then(|policy| check_of(local, &ports, policy));
            let backend = self.add_backend(Backend {
                name: format!("{INBOUND}:{service_port}"),
                is_http2: protocol == AppProtocol::Grpc,
                endpoints: vec![(Ipv4Addr::LOCALHOST, port).into()],
                health_check: Some(check.unwrap_or(DEFAULT_CHECK)),
                reuse: policy.map(|policy| policy.reuse).unwrap_or_default(),
                announces: policy.and_then(|policy| policy.announces).filter(|_| is_tcp),
                ..Backend::default()
            });
            let mut rule = Rule { backends: vec![(1, Some(backend))], ..Rule::default() };
            rule.limits = (0..limits.len()).filter(|n| !is_tcp && applies(limits[*n])).collect();
            for policy in
                model.access.iter().filter(|it| it.targets.is_none() || applies(&it.services))
            {
                let access = in_domain(&policy.access, &view.common.trust_domain);
                rule.filters.get_or_insert_default().access.push(access);
            }
            for policy in model.auth.iter().filter(|it| applies(&it.services)) {
                rule.filters.get_or_insert_default().auth.push(policy.auth.clone());
            }
            if spec.is_transparent
                && self.ports.iter().all(|(key, _)| *key != PortKey::Redirected(port))
            {
                let plain_rule = if spec.exposes_loopback {
                    rule.clone()
                } else {
                    self.for_original_destination(&rule, backend)
                };
                let listener = self.add_listener(PortKey::Redirected(port), protocol.into());
                self.add_route(INBOUND.into(), listener, vec![plain_rule]);
            }
            let listener = self.add_listener(PortKey::Inbound(service_port), protocol.into());
            self.add_route(INBOUND.into(), listener, vec![rule]);
        }
    }
}

/// The policy's health check, if it belongs to `port`. Unless it names a port, it belongs to those of
/// the program's `ports` whose protocol fits it best.
fn check_of(port: &LocalPort, ports: &[LocalPort], policy: &TrafficPolicy) -> Option<HealthCheck> {
    let check = policy.health_check.as_ref()?;
    let fit = |port: &LocalPort| match port.protocol {
        AppProtocol::Tcp => 0,
        _ if check.target.is_none() => 1,
        AppProtocol::Http => 1 + u8::from(!check.is_grpc),
        AppProtocol::Grpc => 1 + u8::from(check.is_grpc),
    };

    let belongs = match &policy.checked_port {
        Some(named) => named.value == u32::from(port.service_port),
        None => ports.iter().all(|other| fit(other) <= fit(port)),
    };
    belongs.then(|| check.clone())
}

/// Turns the `workloads` of a policy into SPIFFE IDs of the local trust domain.
pub(super) fn in_domain(access: &Access, trust_domain: &str) -> Access {
    let mut access = access.clone();
    for identity in access.rules.iter_mut().flat_map(|rule| &mut rule.identities) {
        if let Some(path) = identity.strip_prefix(LOCAL_WORKLOAD) {
            *identity = format!("spiffe://{trust_domain}{path}");
        }
    }
    access
}
