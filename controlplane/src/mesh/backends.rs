//! Backends of the mesh: the instances of each service port, and its failover cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use documents::light_member::MemberName;

use super::{ServiceView, View};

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
    /// The ready instances of a port; `None` if no instance has the port.
    fn instances_of(&self, port: u16) -> Option<Vec<SocketAddr>> {
        let mut all = self.instances.iter().filter(|it| it.ports.contains_key(&port)).peekable();
        all.peek()?;
        Some(all.filter(|it| it.ready).map(|it| it.address).collect())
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
        let mut backends = Vec::new();
        for (name, service) in &self.services {
            let remotes = service.failover.iter().filter_map(|it| self.common.remotes.get(it));
            let remotes = remotes.filter(|remote| !remote.gateways.is_empty());
            let exports = remotes.filter_map(|remote| Some((remote, remote.exports.get(name)?)));
            let local = service.instances.iter().flat_map(|instance| instance.ports.keys());
            let ports: BTreeSet<_> = local.chain(exports.clone().flat_map(|(_, it)| it)).collect();
            backends.extend(ports.into_iter().map(|port| {
                let remote = exports.clone().find(|(_, ports)| ports.contains(port));
                MeshBackend {
                    service: name.clone(),
                    port: *port,
                    identities: service.identities.clone(),
                    instances: service.instances_of(*port),
                    failover: remote.map(|(it, _)| (it.trust_domain.clone(), it.gateways.clone())),
                }
            }));
        }
        backends
    }
}
