//! The Service ports that routes use, with their policies and endpoints.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use controlplane::mesh::View;
use documents::compile::{BackendTls, ListenerPolicies, backend};
use documents::resources::SourceLocation;
use documents::resources::model::{BackendRef, Id, ServicePort};
use documents::resources::verification::Verification;
use routing::config::filters::Fault;
use routing::config::input::{Backend, Rule};

use super::{Endpoint, Endpoints, GatewayOptions, Proxy};
use crate::kind::{GATEWAY_GROUP, Kind};
use crate::objects::{
    BackendTransport, Content, Object, Policy, PolicyRules, Reference, Route, Service,
};
use crate::policies::{Attachment, Policies};
use crate::status::{Condition, Problem, Report, Status};
use crate::store::{Resolver, Store};

/// The backend of one port of a Service.
struct BackendPort {
    backend: String,
    port_name: String,
    /// Whether connections may go through the mesh's mutual TLS to endpoints with a sidecar.
    uses_mesh: bool,
    is_unverified_tls: bool,
    /// Whether requests go only to endpoints with a sidecar, because the Service has an AuthPolicy
    /// that its sidecars enforce.
    needs_sidecar: bool,
}

/// The backends of each Service.
#[derive(Default)]
pub(super) struct BackendPorts(HashMap<Id, Vec<BackendPort>>);

impl BackendPorts {
    pub(super) fn services(&self) -> impl Iterator<Item = &Id> {
        self.0.keys()
    }

    /// The endpoints of the given Services, skipping any that no route uses.
    pub(super) fn endpoints<'a>(
        &self,
        (store, mesh): (&Store, Option<&View>),
        services: impl Iterator<Item = &'a Id>,
    ) -> Endpoints {
        let mut all = Endpoints::new();
        for service in services {
            // Only pods of the Service's namespace: the author of an EndpointSlice must not reach
            // other pods with the gateway's identity.
            let peers = mesh.and_then(|view| view.peers.get(&service.namespace));
            for port in self.0.get(service).into_iter().flatten() {
                let endpoint = |address: SocketAddr| {
                    let peer =
                        peers.filter(|_| port.uses_mesh).and_then(|it| it.get(&address.ip()));
                    let peer = peer.filter(|it| !it.skipped_ports.contains(address.port()));
                    (peer.is_some() || !port.needs_sidecar).then(|| Endpoint {
                        address,
                        sidecar: peer.map(|it| it.identity.clone()),
                        is_unverified_tls: port.is_unverified_tls,
                    })
                };
                let addresses = addresses(store, service, &port.port_name).into_iter();
                all.insert(port.backend.clone(), addresses.filter_map(endpoint).collect());
            }
        }
        all
    }
}

/// The ready endpoints of a port. Like kube-proxy, it falls back to terminating ones.
fn addresses(store: &Store, service: &Id, port_name: &str) -> Vec<SocketAddr> {
    let (mut ready, mut draining) = (Vec::new(), Vec::new());
    for slice in store.slices_of(service) {
        let Some(port) = slice.port(port_name) else { continue };
        for endpoint in &slice.endpoints {
            let address = SocketAddr::new(endpoint.ip, port);
            ready.extend(endpoint.is_ready.then_some(address));
            draining.extend(endpoint.is_draining.then_some(address));
        }
    }
    let mut addresses = if ready.is_empty() { draining } else { ready };
    // A dual-stack Service lists each pod twice.
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

/// Resolves a route's `backendRef` to its Service and port. If `needs_grant`, a cross-namespace
/// reference requires a ReferenceGrant.
pub(crate) fn resolve_service<'s>(
    resolver: &Resolver<'s>,
    route: &Object,
    reference: &BackendRef,
    needs_grant: bool,
) -> Result<(&'s Service, &'s ServicePort), Problem> {
    let at = |problem: Problem| {
        Problem::new(problem.reason, format!("{}: {}", reference.path, problem.message))
    };
    if Route::is_unknown_kind(reference) {
        return Err(at(Problem::new(
            "InvalidKind",
            "expected a Service, no ExternalAuth, and no ExtensionRef except to an HTTPFilter",
        )));
    }
    let namespace = reference.namespace.as_ref().map_or(&route.id.namespace, |it| &it.value);
    let id = Id { namespace: namespace.clone(), name: reference.name.value.clone() };
    if needs_grant {
        resolver.permit(route, Kind::Service, &id).map_err(at)?;
    }
    let service = resolver.service(&id).map_err(at)?;
    let number = reference.port.as_ref().map_or(0, |port| port.value);
    let port = service.model.ports.iter().find(|port| port.port == number);
    let missing =
        || at(Problem::new("BackendNotFound", format!("Service {id} has no TCP port {number}")));
    Ok((service, port.ok_or_else(missing)?))
}

/// The index of a proxy backend and its injected faults, or `None` if its BackendTLSPolicy is
/// invalid.
type Position = Option<(usize, Option<Fault>)>;

/// Builds the proxy's backends from the Service ports that routes refer to.
pub(super) struct Backends<'a, 's> {
    resolver: &'a Resolver<'s>,
    policies: &'a Policies<'s>,
    proxy: &'a dyn Proxy,
    /// Backend indices, keyed by Service, port, and whether TLS verification is off.
    positions: HashMap<(&'s Id, u16, bool), Position>,
    /// For each BackendTLSPolicy, the Gateways whose routes use its Service.
    ancestors: HashMap<&'s Id, BTreeSet<&'s Id>>,
    /// Whether the gateway is connected to the mesh control plane, so that it can leave the
    /// AuthPolicies of Services to their sidecars.
    is_in_mesh: bool,
    /// The AuthPolicies of Services that the gateway enforces in place of sidecars, by backend index.
    service_auth: HashMap<usize, ListenerPolicies<'s>>,
    pub(super) inputs: Vec<Backend>,
    pub(super) tls: Vec<BackendTls>,
    pub(super) ports: BackendPorts,
}

impl<'a, 's> Backends<'a, 's> {
    pub(super) fn new(
        resolver: &'a Resolver<'s>,
        policies: &'a Policies<'s>,
        options: &'a GatewayOptions,
    ) -> Self {
        let (proxy, is_in_mesh) = (&*options.proxy, options.mesh.is_some());
        let (positions, ancestors, service_auth, inputs, tls, ports) = Default::default();
        Self {
            resolver,
            policies,
            proxy,
            positions,
            ancestors,
            is_in_mesh,
            service_auth,
            inputs,
            tls,
            ports,
        }
    }

    /// Appends the AuthPolicies of the Services that a route rule forwards or mirrors to, after the
    /// rule's own policies. A TCP connection carries no credentials, so backends that require them
    /// are removed from a TCP rule.
    pub(super) fn enforce_service_auth(&self, rule: &mut Rule, is_tcp: bool) {
        let mirrors: Vec<_> = rule.filters.iter().flat_map(|it| it.mirrors()).collect();
        for policies in mirrors.into_iter().filter_map(|it| self.service_auth.get(&(it as usize))) {
            policies.append_to(rule.filters.get_or_insert_default());
        }
        for (_, backend) in &mut rule.backends {
            let Some(policies) = backend.and_then(|it| self.service_auth.get(&it)) else {
                continue;
            };
            if is_tcp {
                backend.take_if(|_| policies.needs_credentials());
            } else {
                policies.append_to(rule.filters.get_or_insert_default());
            }
        }
    }

    /// Adds the backend of a route that is attached to `gateways`. Returns `None` if the backend
    /// is unusable, in which case its requests fail.
    pub(super) fn add(
        &mut self,
        route: &Object,
        reference: &BackendRef,
        gateways: &[&'s Id],
    ) -> Position {
        let (service, port) = resolve_service(self.resolver, route, reference, true).ok()?;
        let id = &service.model.id;
        let attached = self.policies.of(Kind::Service, id);
        for policy in attached.iter().filter(|it| it.object.kind == Kind::BackendTlsPolicy) {
            self.ancestors.entry(&policy.object.id).or_default().extend(gateways);
        }
        self.add_port(service, port, BackendTransport::default())
    }

    /// Adds the backend for a port of a Service. A BackendTLSPolicy overrides `transport`.
    pub(super) fn add_port(
        &mut self,
        service: &'s Service,
        port: &ServicePort,
        transport: BackendTransport,
    ) -> Position {
        let attached = self.policies.of(Kind::Service, &service.model.id);
        let is_unverified_tls = transport.uses_tls && tls_policy(attached, port).is_none();
        if is_unverified_tls && transport.verifies {
            return None;
        }
        let key = (&service.model.id, port.port, is_unverified_tls);
        if let Some(known) = self.positions.get(&key) {
            return *known;
        }
        let position = self.create((service, port), attached, is_unverified_tls);
        self.positions.insert(key, position);
        position
    }

    fn create(
        &mut self,
        (service, port): (&Service, &ServicePort),
        attached: &[Attachment<'s>],
        is_unverified_tls: bool,
    ) -> Position {
        let suffix = if is_unverified_tls { "+tls" } else { "" };
        let name = format!("{}:{}{suffix}", service.model.id, port.port);
        let plain = BackendTls {
            backend: name.clone(),
            hostname: None,
            alternatives: Vec::new(),
            authorities: None,
            verification: Verification::Authorities,
        };
        match tls_policy(attached, port) {
            Some(Attachment { object, policy, .. }) => {
                let Some(PolicyRules::BackendTls(rules)) = &policy.rules else { return None };
                self.tls.push(BackendTls {
                    hostname: Some(rules.hostname.clone()),
                    alternatives: rules.alternatives.clone(),
                    authorities: self.authorities(object, policy).ok()?,
                    ..plain
                });
            }
            None => self.tls.extend(port.is_https.then_some(plain)),
        }
        let traffic = attached.iter().find_map(|it| match &it.policy.rules {
            Some(PolicyRules::Traffic(policy)) => Some(&**policy),
            _ => None,
        });
        let auth = self.policies.auth_of(Kind::Service, &service.model.id, &port.name);
        // Even an optional service may reject a request, and its headers must not be forged.
        let has_forward = auth.auth.iter().any(|it| it.forward.is_some());
        let needs_sidecar = self.is_in_mesh && (auth.needs_credentials() || has_forward);
        if !self.is_in_mesh && auth != ListenerPolicies::default() {
            self.service_auth.insert(self.inputs.len(), auth);
        }
        let ports = self.ports.0.entry(service.model.id.clone()).or_default();
        let has_tls = is_unverified_tls || self.tls.last().is_some_and(|tls| tls.backend == name);
        // A sidecar cannot authenticate requests that are encrypted for its application.
        let uses_mesh =
            !(has_tls && needs_sidecar) && traffic.is_none_or(|policy| policy.announces.is_none());
        ports.push(BackendPort {
            backend: name.clone(),
            port_name: port.name.clone(),
            uses_mesh,
            is_unverified_tls,
            needs_sidecar,
        });
        let (is_http2, balance) = (port.is_http2, service.model.balance);
        self.inputs.push(Backend { is_http2, balance, ..backend(name, traffic) });
        Some((self.inputs.len() - 1, traffic.and_then(|policy| policy.fault)))
    }

    /// Returns the CA certificates of a BackendTLSPolicy, or `None` to use the system roots.
    fn authorities(
        &self,
        object: &Object,
        policy: &Policy,
    ) -> Result<Option<(String, SourceLocation)>, Problem> {
        let Some(PolicyRules::BackendTls(rules)) = &policy.rules else { return Ok(None) };
        let Some(name) = &rules.authorities else { return Ok(None) };
        let id = Id { namespace: object.id.namespace.clone(), name: name.value.clone() };
        let (pem, source) = (self.resolver.authorities(&id)?, format!("ConfigMap {id}"));
        let invalid = |error| Problem::new("InvalidCACertificateRef", format!("{source}: {error}"));
        self.proxy.check_authorities(pem).map_err(invalid)?;
        Ok(Some((pem.into(), SourceLocation::file(&source))))
    }

    /// The status of all BackendTLSPolicies.
    pub(super) fn reports(&self) -> Vec<Report> {
        let report = |object: &Object| {
            let Content::Policy(policy) = &object.content else { return None };
            let unresolved = self.authorities(object, policy).err();
            let rejected = (policy.error.as_ref().map(|error| Problem::new("Invalid", error)))
                .or_else(|| {
                    Some(Problem::new("NoValidCACertificate", &unresolved.as_ref()?.message))
                })
                .or_else(|| self.conflict(object, policy));
            let conditions = vec![
                Condition::new("Accepted", rejected),
                Condition::new("ResolvedRefs", unresolved),
            ];
            let gateways = self.ancestors.get(&object.id).into_iter().flatten();
            let ancestors = gateways.map(|id| (gateway_reference(id), conditions.clone()));
            Some(Report::new(object, Status::Ancestors(ancestors.collect())))
        };
        self.resolver
            .store
            .all(Kind::BackendTlsPolicy)
            .filter_map(|object| report(object))
            .collect()
    }

    fn conflict(&self, object: &Object, policy: &Policy) -> Option<Problem> {
        policy.targets.iter().find_map(|target| {
            let service = Id { namespace: object.id.namespace.clone(), name: target.name.clone() };
            let mut rivals = self.policies.of(Kind::Service, &service).iter();
            let oldest = rivals.find(|it| {
                it.object.kind == object.kind && it.section == target.section.as_deref()
            })?;
            let message =
                format!("Service {service} has the older policy {}", oldest.object.id.name);
            (oldest.object.id != object.id).then(|| Problem::new("Conflicted", message))
        })
    }
}

/// The BackendTLSPolicy of a port, or else that of its whole Service.
fn tls_policy<'a, 's>(
    attached: &'a [Attachment<'s>],
    port: &ServicePort,
) -> Option<&'a Attachment<'s>> {
    let find = |section: Option<&str>| {
        attached.iter().find(|it| it.object.kind == Kind::BackendTlsPolicy && it.section == section)
    };
    find(Some(&port.name)).or(find(None))
}

fn gateway_reference(id: &Id) -> Reference {
    Reference {
        group: Some(GATEWAY_GROUP.into()),
        kind: Some("Gateway".into()),
        namespace: Some(id.namespace.clone()),
        name: id.name.clone(),
        ..Reference::default()
    }
}
