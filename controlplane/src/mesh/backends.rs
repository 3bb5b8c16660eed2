//! Backends of the mesh: the instances of each service port, and the reserves for them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use documents::light_member::MemberName;

use super::{RemoteView, ServiceView, View};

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
    /// The endpoints for when none of `instances` works, beginning with the preferred ones: other
    /// zones, each failover cluster, and then busy instances here and there.
    pub reserves: Vec<Reserve>,
}

/// Endpoints that get requests only while no preferred one works.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reserve {
    /// The trust domain of the instances.
    pub trust_domain: String,
    /// Instances of this cluster, or the mesh gateways of another.
    pub addresses: Vec<SocketAddr>,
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

    /// The ports that have a ready or a busy instance.
    pub(crate) fn usable_ports(&self) -> BTreeSet<u16> {
        let ready = self.instances.iter().filter(|instance| instance.ready);
        let busy = self.instances.iter().flat_map(|instance| &instance.busy_ports);
        ready.flat_map(|instance| instance.ports.keys()).chain(busy).copied().collect()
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
            let mut ports = service.usable_ports();
            ports.extend(service.instances.iter().flat_map(|instance| instance.ports.keys()));
            for remote in self.failover_clusters(service) {
                let exports = [&remote.exports, &remote.busy_exports];
                ports.extend(exports.into_iter().filter_map(|it| it.get(name)).flatten());
            }

            backends.extend(ports.into_iter().map(|port| self.backend(name, port, zone)));
        }
        backends
    }

    fn failover_clusters(&self, service: &ServiceView) -> impl Iterator<Item = &RemoteView> {
        let remotes = service.failover.iter().filter_map(|name| self.common.remotes.get(name));
        remotes.filter(|remote| !remote.gateways.is_empty())
    }

    fn backend(&self, name: &MemberName, port: u16, zone: &str) -> MeshBackend {
        let service = &self.services[name];
        let (instances, other_zones) = match service.instances_of(port, zone) {
            Some([preferred, others]) => (Some(preferred), others),
            None => (None, Vec::new()),
        };
        let busy = service.instances.iter().filter(|instance| instance.busy_ports.contains(&port));

        let local =
            |addresses| Reserve { trust_domain: self.common.trust_domain.clone(), addresses };
        let remote = |is_busy: bool| {
            self.failover_clusters(service).filter_map(move |remote| {
                let exports = if is_busy { &remote.busy_exports } else { &remote.exports };
                exports.get(name)?.contains(&port).then(|| Reserve {
                    trust_domain: remote.trust_domain.clone(),
                    addresses: remote.gateways.clone(),
                })
            })
        };

        let mut reserves = vec![local(other_zones)];
        reserves.extend(remote(false));
        reserves.push(local(busy.map(|instance| instance.address).collect()));
        reserves.extend(remote(true));
        reserves.retain(|reserve| !reserve.addresses.is_empty());

        let identities = service.identities.clone();
        MeshBackend { service: name.clone(), port, identities, instances, reserves }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::mesh::{AppProtocol, Common, Instance};

    fn instance_at(port: u16) -> Instance {
        Instance::ready(([10, 0, 0, 1], port).into(), [(80, AppProtocol::Http)].into())
    }

    #[test]
    fn clusters_follow_their_order_and_precede_busy_instances() {
        let name: MemberName = "default/api".parse().unwrap();
        let exports = || [(name.clone(), [80].into())].into();
        let cluster = |gateway| RemoteView {
            gateways: vec![instance_at(gateway).address],
            ..RemoteView::default()
        };
        let remotes = [
            ("busy".into(), RemoteView { busy_exports: exports(), ..cluster(10) }),
            ("east".into(), RemoteView { exports: exports(), ..cluster(11) }),
            ("north".into(), RemoteView { exports: exports(), ..cluster(12) }),
            ("without".into(), cluster(13)),
        ];
        let service = ServiceView {
            instances: vec![
                Instance { ready: false, ..instance_at(1) },
                Instance { ready: false, busy_ports: [80].into(), ..instance_at(2) },
            ],
            failover: ["busy", "without", "north", "east"].map(String::from).into(),
            ..ServiceView::default()
        };
        let view = View {
            common: Arc::new(Common { remotes: remotes.into(), ..Common::default() }),
            services: [(name.clone(), Arc::new(service))].into(),
            ..View::default()
        };

        let backend = view.backends().remove(0);
        let reserves = backend.reserves.iter().flat_map(|reserve| &reserve.addresses);
        assert_eq!(backend.instances, Some(Vec::new()));
        assert_eq!(reserves.map(SocketAddr::port).collect::<Vec<_>>(), [12, 11, 2, 10]);
    }

    #[test]
    fn a_zone_is_preferred_only_while_it_has_enough_ready_instances() {
        let instance = |(port, zone, ready): (u16, &str, bool)| Instance {
            ready,
            zone: zone.into(),
            ..instance_at(port)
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
