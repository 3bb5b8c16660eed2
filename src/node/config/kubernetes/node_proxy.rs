//! The adapter between the gateway controller and the node's proxy.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use controlplane::DocumentSource;
use controlplane::mesh::{INBOUND_PORT, Snapshot};
use documents::Loaded;
use driver::tls::{self, Identity, IdentityError, UpstreamTls};
use kubernetes::{Endpoint, Endpoints, Proxy, ProxyError, UnavailablePorts};
use proxy::{ActiveInputs, EndpointGroup};

use crate::node::config::listeners::Listeners;
use crate::node::config::reload::Reload;
use crate::node::signals::Orders;
use crate::sidecar::tls::MeshTls;

/// The endpoint groups of each backend. The first group contains the endpoints without a sidecar.
type Groups = HashMap<String, Vec<EndpointGroup>>;

/// Passes the Kubernetes controller's changes to the control thread, and waits until they are
/// applied.
pub(super) struct NodeProxy {
    orders: Orders,
    mesh_tls: RefCell<Option<MeshTls>>,
    unverified_tls: UpstreamTls,
}

impl NodeProxy {
    pub(super) fn new(orders: Orders) -> Result<Self, String> {
        Ok(Self {
            orders,
            mesh_tls: RefCell::default(),
            unverified_tls: UpstreamTls::unverified()?,
        })
    }

    fn groups(&self, endpoints: Endpoints) -> Result<Groups, ProxyError> {
        let of_backend = |(backend, endpoints)| Ok((backend, self.group_by_security(endpoints)?));
        endpoints.into_iter().map(of_backend).collect()
    }

    fn group_by_security(
        &self,
        endpoints: Vec<Endpoint>,
    ) -> Result<Vec<EndpointGroup>, ProxyError> {
        let is_unverified_tls = endpoints.iter().any(|it| it.is_unverified_tls);
        let group = |addresses, tunnel| EndpointGroup {
            addresses,
            tls: is_unverified_tls.then(|| self.unverified_tls.clone()),
            tunnel,
            ..EndpointGroup::default()
        };
        let (mut direct, mut meshed) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for Endpoint { address, sidecar, .. } in endpoints {
            match sidecar {
                Some(identity) => {
                    let inbound = SocketAddr::new(address.ip(), INBOUND_PORT);
                    meshed.entry((identity, address.port())).or_default().push(inbound);
                }
                None => direct.push(address),
            }
        }
        let mut groups = vec![group(direct, None)];
        let mut mesh_tls = self.mesh_tls.borrow_mut();
        for ((identity, port), addresses) in meshed {
            let own = mesh_tls.as_mut().ok_or_else(|| failed("the gateway has no certificate"))?;
            groups.push(group(addresses, Some(own.pod_client(&identity, port).map_err(failed)?)));
        }
        Ok(groups)
    }
}

fn failed(error: impl ToString) -> ProxyError {
    ProxyError(error.to_string())
}

impl Proxy for NodeProxy {
    fn check_key_pair(&self, certificate: &[u8], key: &[u8]) -> Result<(), ProxyError> {
        match Identity::from_pem(certificate, key) {
            // The certificate store offers the old certificate until the new one is valid.
            Ok(_) | Err(IdentityError::NotYetValid(_)) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    fn check_authorities(&self, pem: &str) -> Result<(), ProxyError> {
        tls::authorities(pem.as_bytes()).map(drop).map_err(ProxyError)
    }

    fn serve(
        &self,
        loaded: Loaded,
        source: DocumentSource,
        endpoints: Endpoints,
    ) -> Result<UnavailablePorts, ProxyError> {
        let groups = self.groups(endpoints)?;
        let task = move |reload: &mut Reload| {
            reload.serve_loaded(loaded, source, |old, next, inputs| {
                let has_same_ports = old.listeners.addresses().eq(next.addresses());
                add_endpoints(inputs, groups, next, has_same_ports.then_some(&old.inputs));
            })?;
            Ok(reload.listeners.refused().map(|(port, reason)| (port, reason.into())).collect())
        };
        self.orders.run(task).flatten().map_err(ProxyError)
    }

    fn serve_endpoints(&self, endpoints: Endpoints) -> Result<(), ProxyError> {
        let groups = self.groups(endpoints)?;
        let task = move |reload: &mut Reload| {
            let mut inputs = reload.inputs.clone();
            add_endpoints(&mut inputs, groups, &reload.listeners, Some(&reload.inputs));
            let config = reload.served.subscribe().get().config().clone();
            reload.serve_with(config, inputs)
        };
        self.orders.run(task).flatten().map_err(ProxyError)
    }

    fn set_mesh_credentials(&self, snapshot: &Snapshot) -> Result<bool, ProxyError> {
        let mut current = self.mesh_tls.borrow_mut();
        MeshTls::follow(&mut current, snapshot).map(|(_, is_new)| is_new).map_err(failed)
    }

    fn can_open_more_ports(&self) -> bool {
        self.orders.run(|reload| reload.listeners.could_open_more()).unwrap_or(false)
    }
}

/// Adds backend endpoints to `inputs`, except addresses of the node's own listeners, where requests
/// would loop. That check needs system calls, so it is skipped for endpoints that are unchanged
/// from `checked`.
fn add_endpoints(
    inputs: &mut ActiveInputs,
    all: Groups,
    listeners: &Listeners,
    checked: Option<&ActiveInputs>,
) {
    for (backend, mut groups) in all {
        let known = checked.and_then(|it| it.mesh.endpoints.get(&backend)?.first());
        let plain = &mut groups[0].addresses;
        if known.is_none_or(|known| known.addresses != *plain) {
            plain.retain(|address| listeners.reached_by(*address).is_none());
        }
        inputs.mesh.endpoints.insert(backend, groups);
    }
}
