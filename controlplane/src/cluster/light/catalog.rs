//! Prepares the mesh configuration of all sidecars once per change, and computes the incremental
//! update for each sidecar.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use documents::configuration::ConfigState;
use documents::light_member::MemberName;
use net::light::LightClient;
use raft::peer::fingerprint;
use serde::Serialize;

use super::MeshState;
use crate::mesh::{
    Common, DocumentIndex, RemoteSpec, RemoteView, Requested, ServiceView, Update, Version,
    ViewDocument,
};

/// One part of a sidecar's mesh configuration, with its checksum, which is the same on all nodes.
#[derive(Debug, Default)]
struct Part<T> {
    content: Arc<T>,
    checksum: u64,
}

impl<T: Serialize> Part<T> {
    fn new(label: &impl Serialize, content: T) -> Self {
        let digest = fingerprint(&serde_json::to_vec(&(label, &content)).unwrap_or_default());
        let checksum = u64::from_le_bytes(std::array::from_fn(|n| digest[n]));
        Self { content: Arc::new(content), checksum }
    }
}

/// The current mesh configuration and instances of every Service, from which each sidecar's updates
/// are computed.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) version: Version,
    pub(super) mesh: Arc<MeshState>,
    /// Whether this node has no contact with a leader.
    pub(super) is_isolated: bool,
    documents: Arc<DocumentIndex>,
    common: Part<Common>,
    services: BTreeMap<MemberName, Arc<Part<ServiceView>>>,
    /// The sum of the checksums of all Services' mesh configuration, precomputed for sidecars that
    /// subscribe to every Service.
    services_checksum: u64,
}

/// Checksums of the mesh configuration that was last sent to one sidecar connection.
#[derive(Debug, Default)]
pub(super) struct Sent {
    checksum: u64,
    common: u64,
    policies: u64,
    services: BTreeMap<MemberName, u64>,
    /// The policies of the connected sidecar's Service, with the configuration revision that they
    /// are from.
    current_policies: Option<(u64, Part<Vec<ViewDocument>>)>,
}

impl Catalog {
    /// Builds the mesh configuration of all Services for a newer cluster state, sharing unchanged
    /// parts with `self`.
    pub(super) fn next(
        &self,
        configuration: &ConfigState,
        mesh: Arc<MeshState>,
        common: Common,
    ) -> Self {
        let version = Version { revision: configuration.revision(), mesh: mesh.version };
        let has_same_documents = version.revision == self.version.revision;
        let documents = match has_same_documents {
            true => self.documents.clone(),
            false => Arc::new(DocumentIndex::of(configuration.documents())),
        };
        let part = |name: &MemberName| {
            let state = mesh.services.get(name);
            let is_same = state.map(Arc::as_ptr) == self.mesh.services.get(name).map(Arc::as_ptr);
            if let Some(part) = self.services.get(name).filter(|_| has_same_documents && is_same) {
                return part.clone();
            }
            let own = documents.services.get(name);
            let mut instances = state.map(|it| it.distinct_instances()).unwrap_or_default();
            if own.is_none_or(|it| !it.has_fallback()) {
                instances.extend(state.into_iter().flat_map(|it| it.last_resort()));
            }
            let view = ServiceView {
                placement: None,
                documents: own.map(|it| it.for_callers.clone()).unwrap_or_default(),
                instances,
                virtual_ip: state.and_then(|it| it.virtual_ip).map(Into::into),
                failover: own.map(|it| it.failover.clone()).unwrap_or_default(),
                min_zone_instances: own.and_then(|it| it.min_zone_instances),
                is_exported: own.is_some_and(|it| it.is_exported),
                identities: BTreeSet::new(),
            };
            Arc::new(Part::new(name, view))
        };
        let mut names: BTreeSet<_> =
            documents.services.keys().chain(mesh.services.keys()).collect();
        let gateway = MemberName::gateway();
        names.remove(&gateway);
        let services: BTreeMap<_, _> = names.into_iter().map(|it| (it.clone(), part(it))).collect();
        let services_checksum = sum(services.values().map(|part| part.checksum));
        let common = Part::new(&"common", Common { remotes: remotes(&documents, &mesh), ..common });
        Self { version, mesh, is_isolated: false, documents, common, services, services_checksum }
    }

    pub(super) fn common(&self) -> &Arc<Common> {
        &self.common.content
    }

    /// The names of the rate limits that target a Service.
    pub(super) fn limits_of(&self, service: &MemberName) -> &[String] {
        self.documents.services.get(service).map_or(&[], |it| &it.limits)
    }

    pub(super) fn remote_specs(&self) -> &BTreeMap<String, RemoteSpec> {
        &self.documents.remotes
    }

    /// Lets a client of the RemoteCluster `name` fail over to the nodes that it has last reported.
    /// The document has only those that existed at its export.
    pub(super) fn add_reported_nodes(&self, name: &str, client: &LightClient) {
        if let Some((spec, view)) = self.remote_specs().get(name).zip(self.mesh.remotes.get(name))
            && view.trust_domain == spec.trust_domain
            && !view.nodes.is_empty()
        {
            client.set_nodes([&spec.addresses[..], &view.nodes].concat());
        }
    }

    /// This cluster's trust domain, CAs, gateways and exported Services, as sent to other clusters.
    pub(super) fn exports(&self) -> RemoteView {
        let exported = self.services.iter().filter(|(_, part)| part.content.is_exported);
        let mut exports = BTreeMap::new();
        let mut busy_exports = BTreeMap::new();
        for (name, _) in exported {
            // Without expired instances, since other clusters may have a better choice.
            let Some(service) = self.mesh.services.get(name) else { continue };
            let ready = service.instances.values().filter(|it| it.ready);
            let ports: BTreeSet<_> = ready.flat_map(|it| it.ports.keys().copied()).collect();
            let busy = service.instances.values().flat_map(|it| it.busy_ports.iter().copied());
            let busy: BTreeSet<_> = busy.filter(|port| !ports.contains(port)).collect();

            if !ports.is_empty() {
                exports.insert(name.clone(), ports);
            }
            if !busy.is_empty() {
                busy_exports.insert(name.clone(), busy);
            }
        }

        let gateways = self.mesh.services.get(&MemberName::gateway());
        let gateways = gateways.into_iter().flat_map(|it| it.distinct_instances());
        RemoteView {
            trust_domain: self.mesh.trust_domain.clone(),
            authorities: crate::cluster::certificates_of(&self.common().authorities).to_owned(),
            gateways: gateways.map(|gateway| gateway.address).collect(),
            exports,
            busy_exports,
            nodes: Vec::new(),
        }
    }

    /// Selects the Services that a sidecar is told about: its own, those it requested, and the
    /// backends of their routes. A request is routed only once, so the routes of those backends are
    /// not followed.
    fn select<'a>(
        &'a self,
        own: &'a MemberName,
        wanted: &'a Requested,
    ) -> BTreeMap<&'a MemberName, &'a Part<ServiceView>> {
        let Requested::Named(names) = wanted else {
            return self.services.iter().map(|(name, part)| (name, &**part)).collect();
        };
        let routed = names.iter().filter_map(|name| self.documents.services.get(name));
        let names = names.iter().chain([own]).chain(routed.flat_map(|it| &it.backends));
        names.filter_map(|name| Some((name, &**self.services.get(name)?))).collect()
    }

    /// The checksum of the mesh configuration that a sidecar should currently have.
    pub(super) fn checksum(&self, own: &MemberName, wanted: &Requested, sent: &mut Sent) -> u64 {
        let services = match wanted {
            Requested::All => self.services_checksum,
            Requested::Named(_) => sum(self.select(own, wanted).values().map(|part| part.checksum)),
        };
        sum([services, self.common.checksum, self.policies(own, sent).checksum].into_iter())
    }

    fn policies<'s>(&self, own: &MemberName, sent: &'s mut Sent) -> &'s Part<Vec<ViewDocument>> {
        let revision = self.version.revision;
        sent.current_policies.take_if(|(known, _)| *known != revision);
        let read = || (revision, Part::new(&"policies", self.documents.policies(own)));
        &sent.current_policies.get_or_insert_with(read).1
    }

    /// Builds the update for a sidecar whose current mesh configuration has the checksum `known`.
    pub(super) fn update(
        &self,
        (own, wanted): (&MemberName, &Requested),
        known: u64,
        sent: &mut Sent,
    ) -> Update {
        let checksum = self.checksum(own, wanted, sent);
        let mut update = Update { version: self.version, checksum, ..Update::default() };
        if checksum == known && checksum == sent.checksum {
            return update;
        }
        let selected = self.select(own, wanted);
        let policies = self.policies(own, sent);
        let (policies, policies_checksum) = (policies.content.clone(), policies.checksum);
        if checksum != known {
            let is_complete = known != sent.checksum || sent.checksum == 0;
            update.is_complete = is_complete;
            update.common = (is_complete || sent.common != self.common.checksum)
                .then(|| self.common.content.clone());
            update.policies =
                (is_complete || sent.policies != policies_checksum).then_some(policies);
            for (name, part) in &selected {
                if is_complete || sent.services.get(*name) != Some(&part.checksum) {
                    update.services.insert((*name).clone(), Some(part.content.clone()));
                }
            }
            let removed = sent.services.keys().filter(|name| !selected.contains_key(name));
            update.services.extend(removed.map(|name| (name.clone(), None)));
        }
        sent.services = selected.iter().map(|(name, it)| ((*name).clone(), it.checksum)).collect();
        (sent.checksum, sent.common, sent.policies) =
            (checksum, self.common.checksum, policies_checksum);
        update
    }
}

/// The CAs, gateways and exports of each remote cluster: from its last report, or else from its
/// RemoteCluster document.
fn remotes(documents: &DocumentIndex, mesh: &MeshState) -> BTreeMap<String, RemoteView> {
    let view = |(name, spec): (&String, &RemoteSpec)| {
        let last_contact = mesh.remotes.get(name).filter(|it| it.trust_domain == spec.trust_domain);
        let mut view = last_contact.cloned().unwrap_or_else(|| RemoteView {
            trust_domain: spec.trust_domain.clone(),
            authorities: spec.certificate_authorities.clone(),
            ..RemoteView::default()
        });
        view.gateways = spec.gateways.clone().unwrap_or(view.gateways);
        view.nodes.clear();
        (name.clone(), view)
    };
    let specs = documents.remotes.iter();
    specs.filter(|(_, spec)| spec.trust_domain != mesh.trust_domain).map(view).collect()
}

fn sum(checksums: impl Iterator<Item = u64>) -> u64 {
    checksums.fold(0, u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::light::MeshCommand;
    use crate::cluster::light::state::Registration;
    use crate::mesh::{Instance, View};

    fn name(text: &str) -> MemberName {
        text.parse().unwrap()
    }

    fn with_instance(catalog: &Catalog, service: &str, port: u16) -> Catalog {
        let address = ([10, 0, 0, 1], port).into();
        let instance = Some(Instance::ready(address, BTreeMap::new()));
        let registration = Registration::new(name(service), port.into(), instance);
        let mut mesh = MeshState::clone(&catalog.mesh);
        mesh.apply(MeshCommand::Register(vec![registration]));
        catalog.next(&ConfigState::default(), Arc::new(mesh), Common::default())
    }

    #[test]
    fn a_sidecar_gets_only_the_changes_of_its_services() {
        let (own, wanted) = (name("web"), Requested::Named([name("api"), name("db")].into()));
        let (mut view, mut sent) = (View::default(), Sent::default());
        let catalog = with_instance(&with_instance(&Catalog::default(), "api", 1), "db", 2);
        assert!(view.apply(catalog.update((&own, &wanted), 0, &mut sent)));

        let catalog = with_instance(&catalog, "other", 3);
        assert_eq!(catalog.checksum(&own, &wanted, &mut sent), view.checksum);

        let catalog = with_instance(&catalog, "api", 4);
        let update = catalog.update((&own, &wanted), view.checksum, &mut sent);
        assert_eq!(update.services.keys().collect::<Vec<_>>(), [&name("api")]);
        view.apply(update);

        // A view that the connection does not know is replaced as a whole.
        let mut other = View::default();
        other.apply(catalog.update((&own, &wanted), 99, &mut sent));
        assert_eq!(other, view);
    }

    #[test]
    fn callers_keep_an_expired_instance_until_a_ready_one_registers() {
        let (own, wanted) = (name("web"), Requested::Named([name("api")].into()));
        let mut catalog = Catalog::default();
        let mut endpoints_after = |registration| {
            let mut mesh = MeshState::clone(&catalog.mesh);
            mesh.apply(MeshCommand::Register(vec![registration]));
            catalog = catalog.next(&ConfigState::default(), Arc::new(mesh), Common::default());
            let mut view = View::default();
            view.apply(catalog.update((&own, &wanted), 0, &mut Sent::default()));
            let backends = view.backends().into_iter().filter_map(|backend| backend.instances);
            backends.flatten().map(|address| address.port()).collect::<Vec<_>>()
        };
        let register = |port: u16| {
            let (address, ports) = (([10, 0, 0, 1], port).into(), [(80, Default::default())]);
            let instance = Instance::ready(address, ports.into());
            Registration::new(name("api"), port.into(), Some(instance))
        };
        assert_eq!(endpoints_after(register(1)), [1]);
        let expiry = Registration { has_expired: true, instance: None, ..register(1) };
        assert_eq!(endpoints_after(expiry), [1]);
        assert_eq!(endpoints_after(register(2)), [2]);
        assert!(endpoints_after(Registration::new(name("api"), 2, None)).is_empty());
    }
}
