//! Turns the mesh state from the control plane into the proxy configuration of a sidecar or mesh
//! gateway.
//!
//! Each Service port becomes a backend, and a listener whose port number is only an internal ID.
//! Instances are not part of the configuration, so it stays the same when they change. The nodes
//! have validated all documents together, so a reference that cannot be resolved here is not an
//! error.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use documents::compile::{
    AuthSources, Extensions, backend, credentials_in, lay_out_rule, resolve_extensions,
};
use documents::light_member::MemberName;
use documents::resources::model::{BackendRef, Id, Model, Service, ServiceRef, TrafficPolicy};
use documents::resources::{Documents, ReadOnce};
use routing::config::ProxySettings;
use routing::config::filters::Fault;
use routing::config::input::{Backend, ConfigInput, Listener, Protocol, Route, Rule};

use super::auth_documents::unwrap;
use super::protocol::{declared_protocols, protocol_of};
use super::{AppProtocol, SidecarSpec, View, ViewDocument};

/// The endpoint that the proxy replaces with the original destination of each connection.
const PLACEHOLDER_ENDPOINT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The purpose of a listener in a sidecar's configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PortKey {
    /// Inbound connections to this port of the sidecar's own Service.
    Inbound(u16),
    /// In Kubernetes: inbound connections through any Service that targets this application port.
    Pod(u16),
    /// Intercepted plaintext inbound connections to this application port.
    Redirected(u16),
    /// In Kubernetes: mutual TLS to this port at the address of the pod.
    Tunnel(u16),
    /// In Kubernetes: intercepted plaintext inbound connections to ports without their own
    /// listener.
    OtherRedirected,
    /// In Kubernetes: mutual TLS to the pod's IP, on ports without their own listener.
    OtherPodPorts,
    /// Outbound connections for the `--upstream` flag with this index.
    Upstream(usize),
    /// Intercepted connections to this virtual IP and port.
    Virtual(SocketAddr),
    /// Intercepted connections to an address that is not a Service's virtual IP and port.
    OtherDestinations,
    /// In a mesh gateway: connections from other clusters to the exported Service port that this
    /// TLS server name (SNI) selects.
    Export(String),
}

/// The proxy configuration of a sidecar or mesh gateway, with the purpose of each of its listeners.
#[derive(Debug, Default)]
pub struct Plan {
    /// The configuration to compile.
    pub input: ConfigInput,
    /// The purpose ([`PortKey`]) of each listener in `input`, with its port number there. These
    /// numbers are only IDs: no socket is bound to them.
    pub ports: Vec<(PortKey, u16)>,
    /// The cluster's ProxySettings, as far as they concern sidecars.
    pub settings: ProxySettings,
    /// The Secrets, JWT issuers and forward authentication services that the AuthPolicies use.
    pub auth: AuthSources,
}

/// One port of a Service, as a caller sees it.
struct CalledPort {
    number: u16,
    name: String,
    protocol: AppProtocol,
    backend: usize,
    fault: Option<Fault>,
}

/// The ports of all Services that the sidecar knows, each Service's in their declared order.
type CalledPorts = HashMap<Id, Vec<CalledPort>>;

pub(super) fn id_of(name: &MemberName) -> Id {
    Id { namespace: name.namespace().into(), name: name.name().into() }
}

pub(super) fn read_model<'a>(documents: impl Iterator<Item = &'a ViewDocument>) -> Documents {
    let mut sorted: Vec<_> = documents.map(|it| unwrap(it).unwrap_or_else(|| it.clone())).collect();
    sorted.sort();
    sorted.dedup();
    let mut read = Documents::default();
    for ViewDocument { key, text, .. } in &sorted {
        read.read_stored(key, text, &ReadOnce::default());
    }
    read
}

pub(super) fn policy_of<'m>(model: &'m Model, service: &Id) -> Option<&'m TrafficPolicy> {
    let of_namespace = model.traffic.iter().filter(|it| it.id.namespace == service.namespace);
    of_namespace
        .map(|it| &**it)
        .find(|it| it.targets.iter().any(|(_, name)| name.value == service.name))
}

impl Plan {
    /// Whether the listener with this port in `input` speaks HTTP or gRPC.
    pub fn is_http(&self, port: u16) -> bool {
        self.input.listeners.iter().any(|it| it.port == port && it.protocol == Protocol::Http)
    }

    /// Builds the proxy configuration of a sidecar.
    ///
    /// # Errors A document is invalid, which means that a newer release wrote it. Skipping the
    /// document could drop an AccessPolicy.
    pub fn of_sidecar(spec: &SidecarSpec, view: &View) -> Result<Self, String> {
        let documents = view.services.values().flat_map(|service| service.documents.iter());
        let Documents { model, errors, .. } = read_model(documents.chain(view.policies.iter()));
        if let Some(error) = errors.first() {
            return Err(format!("{error}; upgrade this sidecar"));
        }
        let settings = model.proxy_settings.unwrap_or_default();
        let mut plan = Self { settings, ..Self::default() };
        match &view.pod {
            Some(pod) => plan.add_pod_ports(spec, pod, &view.common.trust_domain, &model),
            None => plan.add_inbound(spec, view, &model),
        }
        let ConfigInput { routes, backends, .. } = &mut plan.input;
        plan.auth = AuthSources::collect(&*routes, backends, |id| credentials_in(&model, id));
        let services: HashMap<_, _> = model.services.iter().map(|it| (&it.id, &**it)).collect();
        let mut called = CalledPorts::new();
        for name in view.services.keys() {
            let id = id_of(name);
            let ports = plan.add_backends(name, services.get(&id).copied(), view, &model);
            called.insert(id, ports);
        }
        let outbound =
            Outbound { namespace: spec.name.namespace(), model: &model, called: &called };
        for (position, upstream) in spec.upstreams.iter().enumerate() {
            let (id, key) = (id_of(&spec.service_of(upstream)), PortKey::Upstream(position));
            let mut ports = called.get(&id).into_iter().flatten();
            match ports.find(|port| upstream.port.is_none_or(|number| number == port.number)) {
                Some(port) => outbound.add(&mut plan, key, &id, port),
                None => _ = plan.add_listener(key, Protocol::Tcp), // the Service may appear later
            }
        }
        if spec.is_transparent {
            for (name, service) in &view.services {
                let (id, Some(ip)) = (id_of(name), service.virtual_ip) else { continue };
                for port in &called[&id] {
                    outbound.add(&mut plan, PortKey::Virtual((ip, port.number).into()), &id, port);
                }
            }
            plan.add_tcp_port(PortKey::OtherDestinations, placeholder("passthrough"));
        }
        Ok(plan)
    }

    /// Builds the proxy configuration of a mesh gateway: one listener for each exported port.
    pub fn of_gateway(view: &View) -> Self {
        let mut plan = Self::default();
        for (name, service) in view.services.iter().filter(|(_, service)| service.is_exported) {
            for port in service.usable_ports() {
                let key = PortKey::Export(name.server_name(port, &view.common.trust_domain));
                plan.add_tcp_port(key, Backend { name: name.backend(port), ..Backend::default() });
            }
        }
        plan
    }

    /// Adds a listener and returns its index.
    pub(super) fn add_listener(&mut self, key: PortKey, protocol: Protocol) -> usize {
        let position = self.input.listeners.len();
        let port = u16::try_from(position + 1).unwrap_or(u16::MAX); // too many fail to compile
        self.input.listeners.push(Listener {
            name: port.to_string(),
            port,
            hostname: None,
            protocol,
        });
        self.ports.push((key, port));
        position
    }

    /// Adds a backend and returns its index.
    pub(super) fn add_backend(&mut self, backend: Backend) -> usize {
        self.input.backends.push(backend);
        self.input.backends.len() - 1
    }

    /// Copies an inbound rule for callers without an identity. The copy dials the address that the
    /// caller has dialled, because programs trust their loopback clients.
    pub(super) fn for_original_destination(&mut self, rule: &Rule, backend: usize) -> Rule {
        let backend = self.add_backend(Backend {
            endpoints: vec![PLACEHOLDER_ENDPOINT],
            health_check: None,
            ..self.input.backends[backend].clone()
        });

        Rule { backends: vec![(1, Some(backend))], ..rule.clone() }
    }

    pub(super) fn add_route(&mut self, name: String, listener: usize, rules: Vec<Rule>) {
        self.input.routes.push(Route {
            name,
            listeners: vec![listener],
            rules,
            ..Route::default()
        });
    }

    fn add_tcp_port(&mut self, key: PortKey, backend: Backend) {
        let (name, listener) = (backend.name.clone(), self.add_listener(key, Protocol::Tcp));
        let rule = Rule { backends: vec![(1, Some(self.add_backend(backend)))], ..Rule::default() };
        self.add_route(name, listener, vec![rule]);
    }

    /// Adds a backend for each port that the Service or one of its instances declares.
    fn add_backends(
        &mut self,
        name: &MemberName,
        service: Option<&Service>,
        view: &View,
        model: &Model,
    ) -> Vec<CalledPort> {
        let (id, instances) = (id_of(name), &view.services[name].instances);
        let documented = service.map_or(&[][..], |service| &service.ports);
        let mut numbers: Vec<u16> = documented.iter().map(|port| port.port).collect();
        for number in instances.iter().flat_map(|instance| instance.ports.keys()) {
            if !numbers.contains(number) {
                numbers.push(*number);
            }
        }
        let policy = policy_of(model, &id);
        let add = |number: u16| {
            let port = documented.iter().find(|port| port.port == number);
            let protocol = protocol_of(port, declared_protocols(instances, number));
            let mut input = Backend {
                is_http2: protocol == AppProtocol::Grpc,
                balance: service.map(|service| service.balance).unwrap_or_default(),
                // The callee's sidecar checks its program, and sends it the PROXY header.
                health_check: None,
                announces: None,
                ..backend(name.backend(number), policy)
            };
            let port_name = port.map(|port| port.name.clone()).unwrap_or_default();
            if port.is_some() {
                add_static_endpoints(&mut input, &id, &port_name, model);
            }
            let (backend, fault) = (self.add_backend(input), policy.and_then(|it| it.fault));
            CalledPort { number, name: port_name, protocol, backend, fault }
        };
        numbers.into_iter().map(add).collect()
    }
}

/// A backend whose endpoint the proxy replaces with the original destination of each connection.
pub(super) fn placeholder(name: &str) -> Backend {
    Backend { name: name.into(), endpoints: vec![PLACEHOLDER_ENDPOINT], ..Backend::default() }
}

/// Adds the Service's endpoints from EndpointSlices to `backend`. They have no sidecar, so
/// connections to them do not use the mesh's mutual TLS.
fn add_static_endpoints(backend: &mut Backend, service: &Id, port_name: &str, model: &Model) {
    let slices = model.slices.iter().filter(|slice| {
        slice.id.namespace == service.namespace && slice.service.value == service.name
    });
    for slice in slices {
        for port in slice.ports.iter().filter(|it| it.name == port_name).map(|it| it.port.value) {
            backend.endpoints.extend(slice.addresses.iter().map(|ip| SocketAddr::new(*ip, port)));
            backend.names.extend(slice.names.iter().map(|name| (name.clone(), port)));
        }
    }
}

/// Builds the outbound routes of a calling sidecar.
struct Outbound<'a> {
    /// The caller's namespace.
    namespace: &'a str,
    model: &'a Model,
    called: &'a CalledPorts,
}

impl Outbound<'_> {
    /// Adds the listener for one port of a Service. Without routes, all traffic goes to the Service
    /// itself.
    fn add(&self, plan: &mut Plan, key: PortKey, service: &Id, port: &CalledPort) {
        let is_attached = |parents: &[ServiceRef]| {
            parents.iter().any(|it| it.selects(port.number, &port.name) && it.id() == *service)
        };
        let mut routes = Vec::new();
        if port.protocol == AppProtocol::Tcp {
            let attached = self.model.tcp_routes.iter().filter(|it| is_attached(&it.services));
            if let Some(route) = self.visible(attached, service, |it| &it.id).first() {
                let backend =
                    |it: &BackendRef| (it.weight, self.resolve(&route.id, it).map(|it| it.0));
                let backends = route.backends.iter().map(backend).collect();
                routes.push((route.id.to_string(), vec![Rule { backends, ..Rule::default() }]));
            }
        } else {
            let attached = self.model.routes.iter().filter(|it| is_attached(&it.services));
            for route in self.visible(attached, service, |it| &it.id) {
                let extensions = Extensions::of(self.model);
                let rule = |rule| {
                    let mut rule = lay_out_rule(route.kind, rule, |it| self.resolve(&route.id, it));
                    resolve_extensions(&mut rule, |name| {
                        extensions.find(&route.id.namespace, name)
                    });
                    rule
                };
                routes.push((route.id.to_string(), route.rules.iter().map(rule).collect()));
            }
        }
        if routes.is_empty() {
            let mut rule = Rule { backends: vec![(1, Some(port.backend))], ..Rule::default() };
            if let Some(fault) = port.fault {
                rule.filters.get_or_insert_default().faults.push((port.backend as u32, fault));
            }
            routes.push((service.to_string(), vec![rule]));
        }
        let listener = plan.add_listener(key, port.protocol.into());
        routes.into_iter().for_each(|(name, rules)| plan.add_route(name, listener, rules));
    }

    /// Selects the routes that apply to a caller of a Service: those in the caller's namespace, or
    /// else those in the Service's namespace. Routes in other namespaces cannot redirect the
    /// caller's traffic.
    fn visible<'r, R>(
        &self,
        routes: impl Iterator<Item = &'r R> + Clone,
        service: &Id,
        id: fn(&R) -> &Id,
    ) -> Vec<&'r R> {
        let within = |namespace: &str| -> Vec<&R> {
            routes.clone().filter(|route| id(route).namespace == namespace).collect()
        };
        Some(within(self.namespace))
            .filter(|own| !own.is_empty())
            .unwrap_or_else(|| within(&service.namespace))
    }

    fn resolve(&self, route: &Id, reference: &BackendRef) -> Option<(usize, Option<Fault>)> {
        let namespace = reference.namespace.as_ref().map_or(&route.namespace, |it| &it.value);
        let id = Id { namespace: namespace.clone(), name: reference.name.value.clone() };
        let number = reference.port.as_ref()?.value;
        let port = self.called.get(&id)?.iter().find(|port| port.number == number)?;
        Some((port.backend, port.fault))
    }
}

impl From<AppProtocol> for Protocol {
    fn from(protocol: AppProtocol) -> Self {
        if protocol == AppProtocol::Tcp { Self::Tcp } else { Self::Http }
    }
}
