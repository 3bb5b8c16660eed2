//! The mesh configuration of all sidecars, prepared once for each change of the watched Kubernetes
//! objects.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use controlplane::mesh::{Peer, Peers, PodPort, PodView, ServiceView, ViewDocument, for_sidecars};
use documents::light_member::MemberName;
use documents::resources::model::Id;
use serde::Serialize;

use super::endpoints::EndpointIndex;
use super::family::Family;
use super::older_sidecars;
use crate::filters;
use crate::gateway::resolve_service;
use crate::kind::Kind;
use crate::objects::{
    Content, Object, Pod, PolicyRules, Reference, Route, RouteRules, Scope, Service,
};
use crate::policies::{Attachment, Policies};
use crate::status::{Condition, Problem, Report, Status};
use crate::store::{Resolver, Store};

/// Maximum number of ports of Services that sidecars serve.
const MAX_PORTS: usize = 30_000;
/// Maximum total number of route matches in the sidecars' routing tables. A match counts once for
/// each port of its route's Service.
const MAX_MATCHES: usize = 500_000;

/// A quota on the size of sidecar routing tables, which fail to compile if they grow too large. One
/// namespace may use at most a tenth of the quota.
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

/// One part of a sidecar's mesh configuration, with its checksum, which is the same on all control
/// plane replicas.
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

/// A keyed collection of parts of the mesh configuration, each of which is sent to a sidecar only
/// when it changes.
pub(super) struct ChecksummedParts<K, T> {
    pub(super) all: BTreeMap<K, Part<T>>,
    /// The sum of the checksums of all entries in the collection.
    pub(super) checksum: u64,
}

impl<K, T> Default for ChecksummedParts<K, T> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), checksum: 0 }
    }
}

impl<K: Ord, T: Serialize> ChecksummedParts<K, T> {
    fn insert(&mut self, key: K, content: T) {
        let part = Part::new(content);
        self.checksum = self.checksum.wrapping_add(part.checksum);
        self.all.insert(key, part);
    }
}

/// The part of a sidecar's mesh configuration that is specific to its pod.
pub(super) struct PodEntry {
    pub(super) service_account: String,
    /// Whether the sidecar opens mutual TLS connections directly to other pods' IP addresses.
    /// Sidecars of earlier releases do not.
    pub(super) has_tunnels: bool,
    pub(super) ports: Part<PodView>,
    pub(super) policies: Part<Vec<ViewDocument>>,
}

/// The mesh configuration of all sidecars (Services, peer pods and per-pod settings), computed from
/// the watched Kubernetes objects. The injection webhook also reads it.
#[derive(Default)]
pub(super) struct Catalog {
    pub(super) family: Family,
    pub(super) services: ChecksummedParts<MemberName, ServiceView>,
    /// The Services as sent to older sidecars, which lack pod-to-pod mutual TLS; empty if there are
    /// no such sidecars.
    pub(super) older_services: ChecksummedParts<MemberName, ServiceView>,
    /// The pods that accept mutual TLS at their own IP address, by namespace.
    pub(super) peers: ChecksummedParts<String, Peers>,
    pub(super) pods: HashMap<Id, PodEntry>,
    /// The Services of each namespace.
    namespaces: HashMap<String, Vec<Arc<Object>>>,
}

/// A pod port, with the Service and Service port that target it.
pub(super) type Exposure = (u16, MemberName, u16);

impl Catalog {
    /// Builds the mesh configuration of all sidecars. Also returns the status of policies, and of
    /// routes with respect to their Services. ProxySettings are read from `namespace`.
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
        let family = Family::of(store);
        let mut endpoints = EndpointIndex::new(store, family);
        let (mut catalog, mut ports) = (Self { family, ..Self::default() }, Budget::new(MAX_PORTS));
        for object in store.all(Kind::Service) {
            let Some((name, service)) = as_service(object) else { continue };
            catalog.namespaces.entry(object.id.namespace.clone()).or_default().push(object.clone());
            let attached = policies.of(Kind::Service, &object.id).iter().map(|it| it.object);
            let traffic = attached.filter(|policy| policy.kind == Kind::TrafficPolicy);
            let routes = routes.remove(&object.id).unwrap_or_default();
            let routes = routes.into_iter().flat_map(|it| filters::named_by(store, it).chain([it]));
            let own = documents([&**object].into_iter().chain(traffic).chain(routes));
            let mut view = endpoints.service_view(&name, service, own);
            // Beyond the budget, sidecars pass the connections through to kube-proxy.
            view.virtual_ip
                .take_if(|_| !ports.take(&object.id.namespace, service.model.ports.len()));
            catalog.services.insert(name, view);
        }
        catalog.peers = peers(&endpoints.pods_by_ip, family);
        let mut inbound = InboundPolicies {
            resolver: &resolver,
            head_limit: head_limit(store, namespace),
            prepared: HashMap::new(),
        };
        for object in store.all(Kind::Pod) {
            let Some(pod) = as_pod(object) else { continue };
            let mut exposures = endpoints.exposures.remove(&object.id).unwrap_or_default();
            // Selectors know the Services before the pod runs, so its policies apply from the start.
            exposures.extend(catalog.exposures(&object.id.namespace, pod));
            let zone = endpoints.zones.get(&*pod.node).copied().unwrap_or_default();
            let entry = PodEntry::new(
                (&object.id, pod),
                (zone, family),
                &exposures,
                &policies,
                &mut inbound,
            );
            catalog.pods.insert(object.id.clone(), entry);
        }
        if catalog.pods.values().any(|pod| !pod.has_tunnels) {
            for (name, part) in &catalog.services.all {
                catalog
                    .older_services
                    .insert(name.clone(), older_sidecars::service_view(&part.content));
            }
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

/// Prepares the inbound policies of pods for their sidecars, once per distinct set of policies.
struct InboundPolicies<'a> {
    resolver: &'a Resolver<'a>,
    head_limit: Option<ViewDocument>,
    prepared: HashMap<Vec<ViewDocument>, Part<Vec<ViewDocument>>>,
}

impl InboundPolicies<'_> {
    fn prepare(&mut self, policies: Vec<ViewDocument>) -> Part<Vec<ViewDocument>> {
        let part = self.prepared.entry(policies).or_insert_with_key(|policies| {
            let mut all =
                for_sidecars(policies.iter().cloned(), |id| self.resolver.credentials(id));
            all.extend(self.head_limit.clone());
            Part::new(all)
        });
        Part { content: part.content.clone(), checksum: part.checksum }
    }
}

impl PodEntry {
    fn new(
        (id, pod): (&Id, &Pod),
        (zone, family): (&str, Family),
        exposures: &BTreeSet<Exposure>,
        policies: &Policies<'_>,
        inbound: &mut InboundPolicies<'_>,
    ) -> Self {
        let mut ports: BTreeMap<_, _> =
            pod.ports.iter().map(|(_, port)| (*port, PodPort::default())).collect();
        let mut attached: Vec<&Attachment<'_>> = Vec::new();
        for (port, service, service_port) in exposures {
            ports.entry(*port).or_default().services.push((service.clone(), *service_port));
            let service = Id { namespace: id.namespace.clone(), name: service.name().into() };
            attached.extend(policies.of(Kind::Service, &service));
        }
        for (port, probe) in &pod.probes {
            ports.entry(*port).or_default().probes.insert(probe.clone());
        }
        // The sidecar of an earlier release would apply a fallback policy to all its ports.
        let omits_fallbacks = !pod.has_tunnels()
            && attached.iter().any(
                |it| matches!(&it.policy.rules, Some(PolicyRules::Access(it)) if !it.is_dry_run),
            );
        let is_fallback = |it: &&Attachment<'_>| it.policy.scope == Scope::Fallback;
        let shared = policies.of_namespace(&id.namespace).iter();
        attached.extend(shared.filter(|it| !(omits_fallbacks && is_fallback(it))));
        let fallbacks = attached.iter().copied().filter(is_fallback);
        let view = PodView {
            ip: pod.ip.filter(|ip| family.has(*ip)),
            ports,
            node: pod.node.clone(),
            zone: zone.into(),
            fallbacks: fallbacks.map(|it| it.object.id.name.clone()).collect(),
        };
        let objects =
            attached.into_iter().map(|it| it.object).filter(|it| it.kind != Kind::TrafficPolicy);
        Self {
            service_account: pod.service_account.clone(),
            has_tunnels: pod.has_tunnels(),
            ports: Part::new(view),
            policies: inbound.prepare(documents(objects)),
        }
    }
}

/// The pods that accept mutual TLS at their own IP address, by namespace.
fn peers(pods_by_ip: &HashMap<IpAddr, &Object>, family: Family) -> ChecksummedParts<String, Peers> {
    let peer = |object: &Object| {
        let pod = as_pod(object)?;
        let identity = MemberName::new(&object.id.namespace, &pod.service_account).ok()?;
        Some(Peer { identity, skipped_ports: pod.skipped_ports.clone()? })
    };
    let mut by_namespace: HashMap<&str, Peers> = HashMap::new();
    for (ip, object) in pods_by_ip.iter().filter(|(ip, _)| family.has(**ip)) {
        if let Some(peer) = peer(object) {
            by_namespace.entry(&object.id.namespace).or_default().insert(*ip, peer);
        }
    }
    let mut parts = ChecksummedParts::default();
    by_namespace.into_iter().for_each(|(namespace, peers)| parts.insert(namespace.into(), peers));
    parts
}

fn head_limit(store: &Store, namespace: &str) -> Option<ViewDocument> {
    let id = Id { namespace: namespace.into(), name: "default".into() };
    let Content::ProxySettings(settings) = &store.get(Kind::ProxySettings, &id)?.content else {
        return None;
    };
    Some(controlplane::mesh::settings_document(settings))
}

/// Returns the object as a Pod, if it is a pod with a sidecar.
pub(super) fn as_pod(object: &Object) -> Option<&Pod> {
    match &object.content {
        Content::Pod(pod) if pod.has_sidecar => Some(pod),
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
        let checked = check_parent(resolver, route, parent, &service)
            .and_then(|()| filters::check_supported(resolver.store, object));
        let rejected = checked.err().or_else(|| {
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
            .find_map(|it| resolve_service(resolver, object, it, false).err())
            .or_else(|| filters::unresolved(resolver.store, object));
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
    let family = Family::of(resolver.store);
    if family.cluster_ip(service).is_none()
        || !ports.any(|port| port.is_http.unwrap_or(false) == is_http)
    {
        let protocol = if is_http { "with appProtocol http or grpc" } else { "for plain TCP" };
        let message = format!(
            "Service {id} needs an {} cluster IP, and such a port {protocol}",
            family.name()
        );
        return Err(Problem::new("NoMatchingParent", message));
    }
    Ok(())
}
