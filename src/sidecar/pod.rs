//! Builds the outbound proxy inputs of a Kubernetes sidecar: backends that mix endpoints with and
//! without a sidecar, and mutual TLS to pod addresses.

use std::collections::HashMap;

use controlplane::mesh::{Affinities, INBOUND_PORT, Plan, PodView, SIDECAR_PORTS, View};
use proxy::{EndpointGroup, TunnelPeer, Tunnels};

use super::tls::{MeshTls, TlsError};

/// Adds the pods without a sidecar to each backend, so that they keep their share during a rollout.
/// Then applies the session affinity and traffic policy of the backend's Service.
pub(super) fn complete_endpoints(
    endpoints: &mut HashMap<String, Vec<EndpointGroup>>,
    plan: &Plan,
    (view, pod): (&View, &PodView),
    affinities: &mut Affinities,
) {
    for backend in &plan.input.backends {
        let name = backend.name.rsplit_once(':').filter(|(name, _)| name.contains('/'));
        let Some(service) = name.and_then(|(name, _)| view.services.get(&name.parse().ok()?))
        else {
            continue;
        };
        let groups = endpoints.entry(backend.name.clone()).or_default();
        let addresses = backend.endpoints.clone();
        groups.push(EndpointGroup { addresses, ..EndpointGroup::default() });
        let Some(placement) = &service.placement else { continue };
        let all = groups.iter().flat_map(|group| &group.addresses).map(|it| it.ip()).collect();
        let chosen = affinities.select((&backend.name, placement), pod, all);
        for group in groups {
            group.addresses.retain(|address| chosen.contains(&address.ip()));
        }
    }
}

/// Returns the pods that are reached over mutual TLS when the application connects directly to
/// their address.
pub(super) fn tunnels(view: &View, tls: &mut MeshTls) -> Result<Tunnels, TlsError> {
    let mut peers = HashMap::new();
    for (ip, peer) in view.peers.values().flat_map(|peers| peers.iter()) {
        let own_ports = SIDECAR_PORTS.into_iter().map(|port| port..=port);
        let direct_ports = peer.skipped_ports.ranges().chain(own_ports).collect();
        // Each tunnel replaces the port in the server name.
        let tls = tls.pod_client(&peer.identity, INBOUND_PORT)?;
        peers.insert(*ip, TunnelPeer { tls, direct_ports });
    }
    let trust_domain = view.common.trust_domain.clone();

    // Kubernetes serves the addresses of its Services also without a sidecar.
    let services = view.services.values().filter(|_| view.pod.is_none());
    let virtual_ips = services.filter_map(|service| service.virtual_ip).collect();
    Ok(Tunnels { inbound_port: INBOUND_PORT, trust_domain, peers, virtual_ips })
}
