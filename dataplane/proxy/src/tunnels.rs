//! Mutual TLS for connections that the local application opens to the address of a pod with a
//! sidecar.
//!
//! The caller connects to the inbound port of that sidecar, and names the destination application's
//! port in the TLS server name: `PORT.pod.DOMAIN`.

#![forbid(unsafe_code)]

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use driver::Security;
use driver::tls::UpstreamTls;

/// The TLS server name for a port of a pod.
pub fn pod_server_name(port: u16, trust_domain: &str) -> String {
    format!("{port}.pod.{trust_domain}")
}

/// Whether a TLS server name has the form of [`pod_server_name`]. A Service may be called `pod`, too.
pub(super) fn is_pod_server_name(name: &str) -> bool {
    let mut labels = name.split('.');
    labels.nth(1) == Some("pod") && labels.nth(1) != Some("svc")
}

/// The sidecar of another pod.
#[derive(Clone, Debug)]
pub struct TunnelPeer {
    /// TLS settings that verify the pod's identity.
    pub tls: UpstreamTls,
    /// Ports that the pod's sidecar does not intercept, and that are dialed directly.
    pub direct_ports: Vec<RangeInclusive<u16>>,
}

/// The pods that a sidecar calls with mutual TLS.
#[derive(Debug)]
pub struct Tunnels {
    /// The inbound port of all sidecars.
    pub inbound_port: u16,
    /// The local SPIFFE trust domain.
    pub trust_domain: String,
    /// The pods by IP address.
    pub peers: HashMap<IpAddr, TunnelPeer>,
    /// The addresses of Services that exist only in sidecars. A connection to a port that the Service
    /// lacks is reset, since it could reach nothing.
    pub virtual_ips: HashSet<IpAddr>,
}

/// Compares by pointer address, since TLS settings cannot be compared.
impl PartialEq for Tunnels {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Tunnels {}

impl Tunnels {
    /// The TLS settings for a destination behind a sidecar.
    pub(super) fn tls(&self, destination: SocketAddr) -> Option<&UpstreamTls> {
        let peer = self.peers.get(&destination.ip())?;
        let is_direct = peer.direct_ports.iter().any(|it| it.contains(&destination.port()));
        (!is_direct).then_some(&peer.tls)
    }

    /// The address to dial for a destination behind a sidecar, and the TLS parameters.
    pub(super) fn route(&self, destination: SocketAddr) -> Option<(SocketAddr, Security)> {
        let sidecar = SocketAddr::new(destination.ip(), self.inbound_port);
        let name = pod_server_name(destination.port(), &self.trust_domain);
        Some((sidecar, self.tls(destination)?.for_tunnel(sidecar, name)?))
    }
}

/// A sidecar's settings for inbound mutual TLS connections to pod ports that have no listener of
/// their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelListener {
    /// The number of the listener that handles these connections. It has the role
    /// `OriginalDestination`.
    pub number: u16,
    /// The local SPIFFE trust domain.
    pub trust_domain: String,
    /// Pod ports that these mutual TLS connections may not reach: the sidecar's own, and those that
    /// have a listener.
    pub excluded_ports: Vec<u16>,
}

impl TunnelListener {
    /// The application port named by the TLS server name (`PORT.pod.DOMAIN`) of an inbound mutual
    /// TLS connection.
    pub fn port(&self, server_name: &str) -> Option<u16> {
        let (port, domain) = server_name.split_once(".pod.")?;
        let port = port.parse().ok().filter(|_| domain == self.trust_domain)?;
        (port != 0 && !self.excluded_ports.contains(&port)).then_some(port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_leads_only_to_ports_without_a_listener() {
        let trust_domain = "cluster.local".into();
        let listener = TunnelListener { number: 1, trust_domain, excluded_ports: vec![80, 15_006] };
        assert_eq!(listener.port(&pod_server_name(5432, "cluster.local")), Some(5432));
        for name in [
            "80.pod.cluster.local",
            "080.pod.cluster.local",
            "15006.pod.cluster.local",
            "0.pod.cluster.local",
            "70000.pod.cluster.local",
            "5432.pod.other",
            "5432.db.pod.svc.cluster.local",
        ] {
            assert_eq!(listener.port(name), None, "{name}");
        }
    }
}
