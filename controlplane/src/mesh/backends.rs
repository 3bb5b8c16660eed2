//! Backends of the mesh: the instances of each service port, and its failover cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use documents::light_member::MemberName;

use super::{ServiceView, View};

const MAX_ZONE_BYTES: usize = 253;

/// Whether `text` can be the zone of an instance.
pub fn is_zone(text: &str) -> bool {
    text.len() <= MAX_ZONE_BYTES && !text.chars().any(char::is_control)
}

/// One port of a service in the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshBackend {
    /// The name of the service that the port belongs to.
    pub service: MemberName,
    /// The Service's port.
    pub port: u16,
    /// The identities that the service's instances may present in mutual TLS; if empty, the
    /// service's own name. See [`ServiceView::identities`].
    pub identities: BTreeSet<MemberName>,
    /// The ready instances; `None` if no instance, ready or not, has this port.
    pub instances: Option<Vec<SocketAddr>>,
    /// The ready instances of other zones, which get requests only while none of `instances` works.
    pub spill_over: Vec<SocketAddr>,
    /// Trust domain and mesh gateways of the failover cluster.
    pub failover: Option<(String, Vec<SocketAddr>)>,
}

impl MeshBackend {
    /// The SPIFFE IDs accepted for this backend: an instance's certificate must have one of them.
    pub fn spiffe_ids(&self, trust_domain: &str) -> Vec<String> {
        let own = self.identities.is_empty().then_some(&self.service);
        self.identities.iter().chain(own).map(|name| name.spiffe_id(trust_domain)).collect()
    }
}

impl ServiceView {
    /// The ready instances of a port that a caller in `zone` prefers, and the other ready ones. `None`
    /// if no instance has the port.
    fn instances_of(&self, port: u16, zone: &str) -> Option<[Vec<SocketAddr>; 2]> {
        let mut all = self.instances.iter().filter(|it| it.ports.contains_key(&port)).peekable();
        all.peek()?;
        let ready: Vec<_> = all.filter(|it| it.ready).collect();
        let near = ready.iter().filter(|it| it.zone == zone).count();
        let prefers_zone =
            !zone.is_empty() && self.min_zone_instances.is_some_and(|min| near >= min);
        let (preferred, others) =
            ready.into_iter().partition(|it| !prefers_zone || it.zone == zone);
        Some([preferred, others].map(|list: Vec<_>| list.iter().map(|it| it.address).collect()))
    }

    /// The ports that have a ready instance.
    pub(crate) fn ready_ports(&self) -> BTreeSet<u16> {
        let ready = self.instances.iter().filter(|instance| instance.ready);
        ready.flat_map(|instance| instance.ports.keys().copied()).collect()
    }
}

impl View {
    /// Returns a backend for each service port that has an instance in this cluster, or that one of
    /// the service's failover clusters exports.
    pub fn backends(&self) -> Vec<MeshBackend> {
        self.backends_for("")
    }

    /// Like [`Self::backends`], for a caller in `zone`.
    pub fn backends_for(&self, zone: &str) -> Vec<MeshBackend> {
        let mut backends = Vec::new();
        for (name, service) in &self.services {
            let remotes = service.failover.iter().filter_map(|it| self.common.remotes.get(it));
            let remotes = remotes.filter(|remote| !remote.gateways.is_empty());
            let exports = remotes.filter_map(|remote| Some((remote, remote.exports.get(name)?)));
            let local = service.instances.iter().flat_map(|instance| instance.ports.keys());
            let ports: BTreeSet<_> = local.chain(exports.clone().flat_map(|(_, it)| it)).collect();
            backends.extend(ports.into_iter().map(|port| {
                let remote = exports.clone().find(|(_, ports)| ports.contains(port));
                let (instances, spill_over) = match service.instances_of(*port, zone) {
                    Some([preferred, others]) => (Some(preferred), others),
                    None => (None, Vec::new()),
                };
                MeshBackend {
                    service: name.clone(),
                    port: *port,
                    identities: service.identities.clone(),
                    instances,
                    spill_over,
                    failover: remote.map(|(it, _)| (it.trust_domain.clone(), it.gateways.clone())),
                }
            }));
        }
        backends
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::{AppProtocol, Instance};

    #[test]
    fn a_zone_is_preferred_only_while_it_has_enough_ready_instances() {
        let instance = |(port, zone, ready): (u16, &str, bool)| Instance {
            address: ([10, 0, 0, 1], port).into(),
            ports: [(80, AppProtocol::Http)].into(),
            ready,
            zone: zone.into(),
        };
        let all = [(1, "a", true), (2, "a", false), (3, "b", true), (4, "b", true), (5, "", true)];
        let chosen = |min_zone_instances, zone| {
            let instances = all.map(instance).to_vec();
            let service = ServiceView { instances, min_zone_instances, ..ServiceView::default() };
            let lists = service.instances_of(80, zone).unwrap();
            lists.map(|list| list.iter().map(SocketAddr::port).collect::<Vec<_>>())
        };
        assert_eq!(chosen(Some(1), "a"), [vec![1], vec![3, 4, 5]]);
        assert_eq!(chosen(Some(2), "b"), [vec![3, 4], vec![1, 5]]);
        for (min, zone) in [(Some(2), "a"), (Some(1), "c"), (Some(1), ""), (None, "a")] {
            assert_eq!(chosen(min, zone), [vec![1, 3, 4, 5], vec![]], "{min:?} {zone}");
        }
    }
}
