//! Turns the EndpointSlices of a Service into instances with a sidecar and endpoints without one.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use controlplane::mesh::{
    AppProtocol, INBOUND_PORT, Instance, Placement, ServiceView, ViewDocument,
};
use documents::light_member::MemberName;
use documents::resources::Key;
use documents::resources::model::{Id, ServicePort};
use serde_json::json;

use super::catalog::{Exposure, as_pod};
use super::family::Family;
use crate::kind::Kind;
use crate::objects::{Endpoint, EndpointSlice, Object, Pod, Service};
use crate::store::Store;

/// One endpoint of a Service port, from an EndpointSlice.
struct Target<'s> {
    port: &'s ServicePort,
    target_port: u16,
    endpoint: &'s Endpoint,
}

/// Builds the endpoint lists that sidecars get for each Service, and collects what the
/// EndpointSlices say about pods and nodes.
pub(super) struct EndpointIndex<'s> {
    store: &'s Store,
    family: Family,
    /// Pods with a sidecar, by IP address. If two share an address, the newer one wins.
    pub(super) pods_by_ip: HashMap<IpAddr, &'s Object>,
    /// For each pod, its ports that Services target, each with the Service and the Service port.
    pub(super) exposures: HashMap<&'s Id, BTreeSet<Exposure>>,
    /// The zones of the nodes that run an endpoint.
    pub(super) zones: HashMap<&'s str, &'s str>,
}

impl<'s> EndpointIndex<'s> {
    pub(super) fn new(store: &'s Store, family: Family) -> Self {
        let pods = store.oldest_first(&[Kind::Pod]).into_iter();
        let pods_by_ip = pods.filter_map(|it| Some((as_pod(it)?.ip?, it))).collect();
        Self { store, family, pods_by_ip, exposures: HashMap::new(), zones: HashMap::new() }
    }

    pub(super) fn service_view(
        &mut self,
        name: &MemberName,
        service: &'s Service,
        mut documents: Vec<ViewDocument>,
    ) -> ServiceView {
        let id = &service.model.id;
        let (slices, family) = (self.store.slices_of(id), self.family);
        let targets: Vec<_> = slices
            .flat_map(|it| targets(service, it))
            .filter(|it| family.has(it.endpoint.ip))
            .collect();
        // Like kube-proxy, a port without a ready endpoint falls back to terminating ones.
        let pool = |it: &Target<'s>| {
            (it.port.port, service.placement.is_node_local.then_some(&it.endpoint.site.node))
        };
        let ready: HashSet<_> =
            targets.iter().filter(|it| it.endpoint.is_ready).map(pool).collect();
        let (mut identities, mut sites) = (BTreeSet::new(), BTreeMap::new());
        let mut meshed: BTreeMap<IpAddr, BTreeMap<_, _>> = BTreeMap::new();
        let mut plain: BTreeMap<_, BTreeSet<IpAddr>> = BTreeMap::new();
        for target @ Target { port, target_port, endpoint } in &targets {
            if !endpoint.zone.is_empty() {
                self.zones.insert(&endpoint.site.node, &endpoint.zone);
            }
            let pod = self.find_pod(&id.namespace, endpoint).filter(|it| !it.1.skips(*target_port));
            if let Some((pod_id, _, identity)) = &pod {
                let exposure = (*target_port, name.clone(), port.port);
                self.exposures.entry(pod_id).or_default().insert(exposure);
                identities.insert(identity.clone());
            }
            if !(endpoint.is_ready || endpoint.is_draining && !ready.contains(&pool(target))) {
                continue;
            }
            sites.insert(endpoint.ip, &endpoint.site);
            if pod.is_some() {
                meshed.entry(endpoint.ip).or_default().insert(port.port, AppProtocol::Tcp);
            } else {
                plain.entry((&*port.name, *target_port)).or_default().insert(endpoint.ip);
            }
        }
        let slices = plain.iter().enumerate();
        documents
            .extend(slices.map(|(n, (port, ips))| slice_document(id, n, *port, (family, ips))));
        let has_hints =
            sites.values().any(|it| !it.for_nodes.is_empty() || !it.for_zones.is_empty());
        let mut placement = service.placement.clone();
        if has_hints || placement.is_node_local {
            placement.sites = sites.into_iter().map(|(ip, site)| (ip, site.clone())).collect();
        }
        let instance = |(ip, ports)| Instance::ready((ip, INBOUND_PORT).into(), ports);
        ServiceView {
            documents: Arc::new(documents),
            instances: meshed.into_iter().map(instance).collect(),
            virtual_ip: family.cluster_ip(service),
            identities,
            placement: Some(placement).filter(|it| *it != Placement::default()),
            ..ServiceView::default()
        }
    }

    /// Finds an endpoint's pod, and returns its name, the pod and its service account. `None` if
    /// the pod is unknown or has no sidecar.
    fn find_pod(
        &self,
        namespace: &str,
        endpoint: &Endpoint,
    ) -> Option<(&'s Id, &'s Pod, MemberName)> {
        let object: &'s Object = match endpoint.pod.as_deref() {
            Some(name) => {
                self.store.get(Kind::Pod, &Id { namespace: namespace.into(), name: name.into() })?
            }
            None => self.pods_by_ip.get(&endpoint.ip).filter(|it| it.id.namespace == namespace)?,
        };
        let pod = as_pod(object)?;
        Some((&object.id, pod, MemberName::new(namespace, &pod.service_account).ok()?))
    }
}

fn targets<'s>(service: &'s Service, slice: &'s EndpointSlice) -> impl Iterator<Item = Target<'s>> {
    let ports = service.model.ports.iter().filter_map(|it| Some((it, slice.port(&it.name)?)));
    ports.flat_map(|(port, target_port)| {
        slice.endpoints.iter().map(move |endpoint| Target { port, target_port, endpoint })
    })
}

fn slice_document(
    service: &Id,
    number: usize,
    (port_name, port): (&str, u16),
    (family, ips): (Family, &BTreeSet<IpAddr>),
) -> ViewDocument {
    let (namespace, name) = (service.namespace.clone(), format!("{number}.{}", service.name));
    let labels = json!({"kubernetes.io/service-name": service.name});
    let document = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "addressType": family.name(),
        "endpoints": ips.iter().map(|ip| json!({"addresses": [ip]})).collect::<Vec<_>>(),
        "ports": [{"name": port_name, "port": port}],
    });
    let key = Key { kind: "EndpointSlice".into(), namespace, name };
    ViewDocument { created: 0, key, text: document.to_string().into() }
}
