//! The inbound half of the proxy configuration of a sidecar in Kubernetes.
//!
//! A pod can be behind several Services, and its identity is its service account. The control plane
//! therefore lists its ports. A port has the policies of all Services that target it, so that no
//! Service can be used to bypass another's policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use documents::light_member::MemberName;
use documents::resources::model::{Id, Model, ServicePort, ServiceRef};
use routing::config::filters::{Filter, Filters, HeaderChange};
use routing::config::input::{Backend, Match, Path, Protocol, Rule};
use routing::config::route_path;
use serde::{Deserialize, Serialize};

use super::inbound::in_domain;
use super::plan::{id_of, placeholder, policy_of};
use super::protocol::protocol_of;
use super::{AppProtocol, INBOUND, Plan, PortKey, PortRanges, SidecarSpec};

/// The ports of a sidecar's own pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodView {
    /// The pod's IP address; `None` until one is assigned. The sidecar connects to the application
    /// at this address, since the application may not listen on loopback.
    pub ip: Option<IpAddr>,
    /// The pod's ports, keyed by the port number on which the application listens.
    pub ports: BTreeMap<u16, PodPort>,
    /// The name of the pod's node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The zone of the pod's node; empty if it is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Names of the namespace's AccessPolicies that cover only ports without a policy of their own.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fallbacks: BTreeSet<String>,
}

/// The pods of one namespace that accept mutual TLS at their own address.
pub type Peers = BTreeMap<IpAddr, Peer>;

/// Another pod with a sidecar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    /// The pod's service account.
    pub identity: MemberName,
    /// Inbound ports that bypass the pod's sidecar.
    #[serde(default, skip_serializing_if = "PortRanges::is_empty")]
    pub skipped_ports: PortRanges,
}

impl PodView {
    /// A rule with the AccessPolicies and AuthPolicies of a port. `applies` tells whether the targets of a policy
    /// include the port.
    fn guarded_rule(
        &self,
        (model, trust_domain): (&Model, &str),
        applies: impl Fn(&[ServiceRef]) -> bool,
    ) -> Rule {
        let has_own = model.access.iter().any(|it| !it.access.is_dry_run && applies(&it.services));
        let mut rule = Rule::default();
        for policy in &model.access {
            let is_replaced = has_own && self.fallbacks.contains(&policy.id.name);
            if policy.targets.is_none() && !is_replaced || applies(&policy.services) {
                let access = in_domain(&policy.access, trust_domain);
                rule.filters.get_or_insert_default().access.push(access);
            }
        }
        for policy in model.auth.iter().filter(|it| applies(&it.services)) {
            rule.filters.get_or_insert_default().auth.push(policy.auth.clone());
        }
        rule
    }
}

/// One port of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodPort {
    /// The Services that target this pod port, each with its Service port.
    pub services: Vec<(MemberName, u16)>,
    /// The kubelet's probes on this port. They bypass policies, because the kubelet has no
    /// identity.
    pub probes: BTreeSet<Probe>,
}

/// The request of a startup, readiness or liveness probe.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Probe {
    /// A GET of exactly this path.
    Http(String),
    /// A gRPC health check.
    Grpc,
}

impl Probe {
    fn to_match(&self) -> Option<Match> {
        let (method, path) = match self {
            Self::Http(path) => ("GET", path.as_str()),
            Self::Grpc => ("POST", "/grpc.health.v1.Health/Check"),
        };
        route_path(path).ok()?;
        Some(Match {
            path: Path::Exact(path.into()),
            method: Some(method.into()),
            ..Match::default()
        })
    }

    fn protocol(&self) -> AppProtocol {
        if *self == Self::Grpc { AppProtocol::Grpc } else { AppProtocol::Http }
    }
}

/// The rules that let the kubelet's probes pass the policies of `guarded`, the rule of their port.
fn probe_rules(probes: &BTreeSet<Probe>, guarded: &Rule) -> Vec<Rule> {
    let matches: Vec<_> = probes.iter().filter_map(Probe::to_match).collect();
    if matches.is_empty() {
        return Vec::new();
    }
    let with_header = |name: &str, pattern: &str| {
        let header_patterns = vec![(name.to_owned(), pattern.to_owned())];
        let narrow = |it: &Match| Match { header_patterns: header_patterns.clone(), ..it.clone() };
        matches.iter().map(narrow).collect::<Vec<_>>()
    };
    let open = Rule { backends: guarded.backends.clone(), ..Rule::default() };
    // A request that has come through a gateway is no probe.
    let mut rules = vec![Rule { matches: with_header("x-forwarded-for", ".*"), ..guarded.clone() }];
    // The policies would deny the target of a redirect. Without one, the kubelet counts a success.
    let enforces = |it: &Filters| !it.auth.is_empty() || it.access.iter().any(|it| !it.is_dry_run);
    if guarded.filters.as_ref().is_some_and(enforces) {
        let list = vec![Filter::ResponseHeaders(vec![HeaderChange::Remove("location".into())])];
        let filters = Some(Filters { list, ..Filters::default() });
        rules.push(Rule {
            matches: with_header("user-agent", "kube-probe/.*"),
            filters,
            ..open.clone()
        });
    }
    rules.push(Rule { matches, ..open });
    rules
}

impl Plan {
    pub(super) fn add_pod_ports(
        &mut self,
        spec: &SidecarSpec,
        pod: &PodView,
        trust_domain: &str,
        model: &Model,
    ) {
        self.input.limits =
            model.policies.iter().flat_map(|it| it.limits.iter().cloned()).collect();
        for (number, port) in &pod.ports {
            let documented = |(name, number): &(MemberName, u16)| {
                let id = id_of(name);
                let service = model.services.iter().find(|service| service.id == id)?;
                Some((&service.id, service.ports.iter().find(|port| port.port == *number)?))
            };
            let services: Vec<_> = port.services.iter().filter_map(documented).collect();
            let address = SocketAddr::new(pod.ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), *number);
            self.add_pod_port(spec, (pod, address, port), &services, trust_domain, model);
        }
        let backends = vec![(1, Some(self.add_backend(placeholder(INBOUND))))];
        let rule = Rule { backends, ..pod.guarded_rule((model, trust_domain), |_| false) };
        for key in [PortKey::OtherRedirected, PortKey::OtherPodPorts] {
            let listener = self.add_listener(key, Protocol::Tcp);
            self.add_route(INBOUND.into(), listener, vec![rule.clone()]);
        }
    }

    fn add_pod_port(
        &mut self,
        spec: &SidecarSpec,
        (pod, address, port): (&PodView, SocketAddr, &PodPort),
        services: &[(&Id, &ServicePort)],
        trust_domain: &str,
        model: &Model,
    ) {
        let number = address.port();
        let declared = services.iter().map(|(_, port)| protocol_of(Some(port), std::iter::empty()));
        let protocol = protocol_of(None, declared);
        let applies = |targets: &[ServiceRef]| {
            targets.iter().any(|it| {
                services
                    .iter()
                    .any(|(id, port)| it.id() == **id && it.selects(port.port, &port.name))
            })
        };
        let mut rule = pod.guarded_rule((model, trust_domain), applies);
        let has_access_policy = rule.filters.is_some();
        let limits =
            model.policies.iter().flat_map(|it| it.limits.iter().map(|_| applies(&it.services)));
        let limits =
            limits.enumerate().filter(|(_, applies)| *applies && protocol != AppProtocol::Tcp);
        rule.limits = limits.map(|(position, _)| position).collect();

        // Only HTTP can tell a probe from other requests, and a probe shows that the port speaks it.
        let probed = port.probes.iter().map(Probe::protocol).filter(|_| has_access_policy);
        let plain_protocol = protocol_of(None, [protocol].into_iter().chain(probed));
        let announces = services.iter().find_map(|(id, _)| policy_of(model, id)?.announces);
        let policies = services.iter().filter_map(|(id, _)| policy_of(model, id));
        let backend = self.add_backend(Backend {
            reuse: policies.map(|policy| policy.reuse).max().unwrap_or_default(),
            name: format!("{INBOUND}:{number}"),
            is_http2: plain_protocol == AppProtocol::Grpc,
            endpoints: vec![address],
            announces: announces.filter(|_| plain_protocol == AppProtocol::Tcp),
            ..Backend::default()
        });
        rule.backends = vec![(1, Some(backend))];

        let plain_rule = if address.ip().is_loopback() && !spec.exposes_loopback {
            self.for_original_destination(&rule, backend)
        } else {
            rule.clone()
        };
        let mut plain_rules = vec![plain_rule.clone()];
        if plain_protocol != AppProtocol::Tcp {
            plain_rules.extend(probe_rules(&port.probes, &plain_rule));
        }
        let listener = self.add_listener(PortKey::Redirected(number), plain_protocol.into());
        self.add_route(INBOUND.into(), listener, plain_rules);
        // Callers by address get the rules for paths and methods that plain ones get.
        let listener = self.add_listener(PortKey::Tunnel(number), plain_protocol.into());
        self.add_route(INBOUND.into(), listener, vec![rule.clone()]);
        if !services.is_empty() {
            let listener = self.add_listener(PortKey::Pod(number), protocol.into());
            self.add_route(INBOUND.into(), listener, vec![rule]);
        }
    }
}
