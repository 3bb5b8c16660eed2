//! The views of all sidecars, prepared once for each change of the store.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};

use super::INBOUND_PORT;
use crate::kubernetes::gateway::resolve_service;
use crate::kubernetes::kind::Kind;
use crate::kubernetes::objects::{Content, Object, Pod, Reference, Route, RouteRules, Service};
use crate::kubernetes::policies::Policies;
use crate::kubernetes::status::{Condition, Problem, Report, Status};
use crate::kubernetes::store::{Resolver, Store};
use crate::light::MemberName;
use crate::mesh::{AppProtocol, Instance, PodPort, PodView, ServiceView, ViewDocument};
use crate::resources::Key;
use crate::resources::model::Id;

/// Maximum number of ports of Services that sidecars serve.
const MAX_PORTS: usize = 30_000;
/// Maximum number of matches of routes, each counted for every port of its Service.
const MAX_MATCHES: usize = 500_000;

/// A share of each sidecar's tables, which cannot be compiled if they overflow. One namespace gets at
/// most a tenth.
struct Budget {
    limit: usize,
    total: usize,
    by_namespace: HashMap<String, usize>,
}

impl Budget {
    fn new(limit: usize) -> Self {
        Self { limit, total: 0, by_namespace: HashMap::new() }
    }

    fn take(&mut self, namespace: &str, amount: usize) -> bool {
        let own = self.by_namespace.entry(namespace.into()).or_default();
        let fits = *own + amount <= self.limit / 10 && self.total + amount <= self.limit;
        if fits {
            *own += amount;
            self.total += amount;
        }
        fits
    }
}

/// A part of a view with its checksum, which is the same on all replicas.
#[derive(Default)]
pub(super) struct Part<T> {
    pub(super) content: Arc<T>,
    pub(super) checksum: u64,
}

impl<T: Serialize> Part<T> {
    pub(super) fn new(content: T) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(&serde_json::to_vec(&content).unwrap_or_default());
        Self { content: Arc::new(content), checksum: hasher.finish() }
    }
}

/// The part of the view that is specific to one pod.
pub(super) struct PodEntry {
    pub(super) service_account: String,
    pub(super) ports: Part<PodView>,
    pub(super) policies: Part<Vec<ViewDocument>>,
}

/// Everything that sidecars and the webhook need of the store.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) services: BTreeMap<MemberName, Part<ServiceView>>,
    /// The sum of the checksums in `services`.
    pub(super) services_checksum: u64,
    pub(super) pods: HashMap<Id, PodEntry>,
    /// The Services of each namespace.
    namespaces: HashMap<String, Vec<Arc<Object>>>,
}

/// A port of a pod, and the port of a Service that leads there.
type Exposure = (u16, MemberName, u16);

/// The state of one [`Catalog::build`].
struct Builder<'s> {
    store: &'s Store,
    /// The pods with a sidecar by IP address, for endpoints without `targetRef`.
    pods_by_ip: HashMap<IpAddr, &'s Object>,
    /// The exposed ports of each pod, according to EndpointSlices.
    exposures: HashMap<&'s Id, BTreeSet<Exposure>>,
}

impl Catalog {
    /// Builds the catalog. Also returns the status of policies, and of routes with respect to their
    /// Services. `namespace` has the ProxySettings.
    pub(super) fn build(store: &Store, namespace: &str) -> (Self, Vec<Report>) {
        let resolver = Resolver::new(store);
        let mut policies = Policies::resolve(&resolver);
        let mut routes: HashMap<Id, Vec<&Object>> = HashMap::new();
        let mut matches = Budget::new(MAX_MATCHES);
        let all_routes = store.oldest_first(&Kind::ROUTES).into_iter();
        // A gateway computes the same status for policies, so both can write it.
        let mut reports = std::mem::take(&mut policies.reports);
        reports.extend(
            all_routes.filter_map(|it| attach_route(&resolver, it, &mut routes, &mut matches)),
        );
        let pods_by_ip = store.all(Kind::Pod).filter_map(|it| Some((as_pod(it)?.ip?, &**it)));
        let mut builder =
            Builder { store, pods_by_ip: pods_by_ip.collect(), exposures: HashMap::new() };
        let (mut catalog, mut ports) = (Self::default(), Budget::new(MAX_PORTS));
        for object in store.all(Kind::Service) {
            let Some((name, service)) = as_service(object) else { continue };
            catalog.namespaces.entry(object.id.namespace.clone()).or_default().push(object.clone());
            let attached = policies.of(Kind::Service, &object.id).iter().map(|it| it.object);
            let traffic = attached.filter(|policy| policy.kind == Kind::TrafficPolicy);
            let routes = routes.remove(&object.id).unwrap_or_default();
            let own = documents([&**object].into_iter().chain(traffic).chain(routes));
            let mut view = builder.service_view(&name, service, own);
            // Beyond the budget, sidecars pass the connections through to kube-proxy.
            view.virtual_ip
                .take_if(|_| !ports.take(&object.id.namespace, service.model.ports.len()));
            let part = Part::new(view);
            catalog.services_checksum = catalog.services_checksum.wrapping_add(part.checksum);
            catalog.services.insert(name, part);
        }
        let head_limit = head_limit(store, namespace);
        for object in store.all(Kind::Pod) {
            let Some(pod) = as_pod(object) else { continue };
            let mut exposures = builder.exposures.remove(&object.id).unwrap_or_default();
            // Selectors know the Services before the pod runs, so its policies apply from the start.
            exposures.extend(catalog.exposures(&object.id.namespace, pod));
            let entry = PodEntry::new(&object.id, pod, &exposures, &policies, head_limit.clone());
            catalog.pods.insert(object.id.clone(), entry);
        }
        (catalog, reports)
    }

    /// The ports of a pod that Services select.
    pub(super) fn exposures(&self, namespace: &str, pod: &Pod) -> Vec<Exposure> {
        let objects = self.namespaces.get(namespace).into_iter().flatten();
        let selecting = objects
            .filter(|it| matches!(&it.content, Content::Service(it) if it.selects(&pod.labels)));
        let mut all = Vec::new();
        for (name, service) in selecting.filter_map(|it| as_service(it)) {
            let ports = service.model.ports.iter().zip(&service.targets);
            all.extend(ports.filter_map(|(port, target)| {
                Some((pod.target_port(target)?, name.clone(), port.port))
            }));
        }
        all
    }
}

impl<'s> Builder<'s> {
    /// Pods with a sidecar become instances. The other endpoints get plain connections.
    fn service_view(
        &mut self,
        name: &MemberName,
        service: &Service,
        mut documents: Vec<ViewDocument>,
    ) -> ServiceView {
        let (id, mut view) = (&service.model.id, ServiceView::default());
        for (n, slice) in self.store.slices_of(id).enumerate() {
            let ports =
                service.model.ports.iter().filter_map(|it| Some((it, slice.port(&it.name)?)));
            let mut plain = Vec::new();
            for endpoint in slice.endpoints.iter().filter(|endpoint| endpoint.ip.is_ipv4()) {
                let Some((pod, identity)) =
                    self.find_pod(&id.namespace, endpoint.pod.as_deref(), endpoint.ip)
                else {
                    plain.extend(endpoint.is_ready.then(|| json!({"addresses": [endpoint.ip]})));
                    continue;
                };
                let exposures =
                    ports.clone().map(|(port, target)| (target, name.clone(), port.port));
                self.exposures.entry(pod).or_default().extend(exposures);
                view.identities.insert(identity);
                if endpoint.is_ready {
                    let ports =
                        ports.clone().map(|(port, _)| (port.port, AppProtocol::Tcp)).collect();
                    view.instances.push(Instance {
                        address: (endpoint.ip, INBOUND_PORT).into(),
                        ports,
                        ready: true,
                    });
                }
            }
            let ports: Vec<_> =
                ports.map(|(port, target)| json!({"name": port.name, "port": target})).collect();
            if !plain.is_empty() && !ports.is_empty() {
                documents.push(slice_document(id, n, &plain, &ports));
            }
        }
        view.instances.sort_by_key(|instance| instance.address);
        view.instances.dedup();
        ServiceView { documents: Arc::new(documents), virtual_ip: service.cluster_ip, ..view }
    }

    /// The name and identity of an endpoint's pod, if that has a sidecar.
    fn find_pod(
        &self,
        namespace: &str,
        name: Option<&str>,
        ip: IpAddr,
    ) -> Option<(&'s Id, MemberName)> {
        let object: &'s Object = match name {
            Some(name) => {
                self.store.get(Kind::Pod, &Id { namespace: namespace.into(), name: name.into() })?
            }
            None => self.pods_by_ip.get(&ip).filter(|pod| pod.id.namespace == namespace)?,
        };
        Some((&object.id, MemberName::new(namespace, &as_pod(object)?.service_account).ok()?))
    }
}

impl PodEntry {
    fn new(
        id: &Id,
        pod: &Pod,
        exposures: &BTreeSet<Exposure>,
        policies: &Policies<'_>,
        head_limit: Option<ViewDocument>,
    ) -> Self {
        let mut ports: BTreeMap<_, _> =
            pod.ports.iter().map(|(_, port)| (*port, PodPort::default())).collect();
        let mut attached: Vec<_> = policies.of_namespace(&id.namespace).iter().collect();
        for (port, service, service_port) in exposures {
            ports.entry(*port).or_default().services.push((service.clone(), *service_port));
            let service = Id { namespace: id.namespace.clone(), name: service.name().into() };
            attached.extend(policies.of(Kind::Service, &service));
        }
        for (port, probe) in &pod.probes {
            ports.entry(*port).or_default().probes.insert(probe.clone());
        }
        let inbound =
            attached.into_iter().map(|it| it.object).filter(|it| it.kind != Kind::TrafficPolicy);
        Self {
            service_account: pod.service_account.clone(),
            ports: Part::new(PodView { ip: pod.ip.filter(IpAddr::is_ipv4), ports }),
            policies: Part::new(documents(inbound).into_iter().chain(head_limit).collect()),
        }
    }
}

fn head_limit(store: &Store, namespace: &str) -> Option<ViewDocument> {
    let id = Id { namespace: namespace.into(), name: "default".into() };
    let Content::ProxySettings(settings) = &store.get(Kind::ProxySettings, &id)?.content else {
        return None;
    };
    Some(crate::mesh::head_limit_document(&settings.max_head_bytes.into()))
}

fn as_pod(object: &Object) -> Option<&Pod> {
    match &object.content {
        Content::Pod(pod) => Some(pod),
        _ => None,
    }
}

fn as_service(object: &Object) -> Option<(MemberName, &Service)> {
    match &object.content {
        Content::Service(service) => {
            Some((MemberName::new(&object.id.namespace, &object.id.name).ok()?, service))
        }
        _ => None,
    }
}

fn documents<'s>(objects: impl Iterator<Item = &'s Object>) -> Vec<ViewDocument> {
    let distinct: BTreeSet<_> = objects.filter_map(|object| object.document.as_deref()).collect();
    distinct.into_iter().cloned().collect()
}

fn slice_document(
    service: &Id,
    number: usize,
    endpoints: &[Value],
    ports: &[Value],
) -> ViewDocument {
    let (namespace, name) = (service.namespace.clone(), format!("{number}.{}", service.name));
    let labels = json!({"kubernetes.io/service-name": service.name});
    let document = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "addressType": "IPv4",
        "endpoints": endpoints,
        "ports": ports,
    });
    let key = Key { kind: "EndpointSlice".into(), namespace, name };
    ViewDocument { created: 0, key, text: document.to_string().into() }
}

/// Adds a route to the Services among its parents, and returns its status.
fn attach_route<'s>(
    resolver: &Resolver<'s>,
    object: &'s Object,
    by_service: &mut HashMap<Id, Vec<&'s Object>>,
    matches: &mut Budget,
) -> Option<Report> {
    let Content::Route(route) = &object.content else { return None };
    let mut parents = Vec::new();
    for parent in route.parents.iter().filter(|parent| parent.is(Kind::Service)) {
        let service = parent.id(&object.id.namespace);
        let rejected = check_parent(resolver, route, parent, &service).err().or_else(|| {
            let ports = resolver.service(&service).map_or(0, |it| it.model.ports.len());
            let rows = match &route.rules {
                RouteRules::Http(route) => {
                    route.rules.iter().map(|it| it.matches.len().max(1)).sum()
                }
                _ => 1,
            };
            let message = "the routes of Services have too many matches";
            (!matches.take(&object.id.namespace, ports * rows))
                .then(|| Problem::new("UnsupportedValue", message))
        });
        if rejected.is_none() {
            by_service.entry(service).or_default().push(object);
        }
        // A caller could reach each of the backends directly, so none needs a ReferenceGrant.
        let unresolved = route
            .backends()
            .iter()
            .find_map(|it| resolve_service(resolver, object, it, false).err());
        let conditions =
            vec![Condition::new("Accepted", rejected), Condition::new("ResolvedRefs", unresolved)];
        parents.push((parent.clone(), conditions));
    }
    Some(Report::new(object, Status::Parents(parents)))
}

fn check_parent(
    resolver: &Resolver<'_>,
    route: &Route,
    parent: &Reference,
    id: &Id,
) -> Result<(), Problem> {
    if let RouteRules::Invalid(reason) = &route.rules {
        return Err(Problem::new("UnsupportedValue", reason));
    }
    let service =
        resolver.service(id).map_err(|it| Problem::new("NoMatchingParent", it.message))?;
    let mut ports = service.model.ports.iter().filter(|port| {
        parent.port.is_none_or(|number| number == port.port)
            && parent.section_name.as_ref().is_none_or(|name| *name == port.name)
    });
    let is_http = matches!(route.rules, RouteRules::Http(_));
    if service.cluster_ip.is_none() || !ports.any(|port| port.is_http.unwrap_or(false) == is_http) {
        let protocol = if is_http { "with appProtocol http or grpc" } else { "for plain TCP" };
        let message = format!("Service {id} needs an IPv4 cluster IP, and such a port {protocol}");
        return Err(Problem::new("NoMatchingParent", message));
    }
    Ok(())
}
