//! The value of `--peer`: where a node listens for other nodes, and the host name that they use.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

use documents::resources::is_server_name;

/// The loopback address to which Debian maps a machine's own host name. Other machines resolve that
/// name to a real address.
const OWN_NAME_ALIAS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// The address of a node's peer port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerPort {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// A host name and a port. Other nodes resolve the name for each new connection.
    Host(String, u16),
}

/// Error for a string that is not a valid [`PeerPort`].
#[derive(Debug, thiserror::Error)]
#[error(
    "expected an IP address or a host name, and a port, as in 10.0.0.1:7900 or node1.example:7900"
)]
pub struct InvalidPeerPort;

impl FromStr for PeerPort {
    type Err = InvalidPeerPort;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Ip(address));
        }
        let (host, port) = text.rsplit_once(':').ok_or(InvalidPeerPort)?;
        let host = host.to_ascii_lowercase();
        let port = port.parse().ok().filter(|_| is_server_name(&host));
        Ok(Self::Host(host, port.ok_or(InvalidPeerPort)?))
    }
}

impl std::fmt::Display for PeerPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Host(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

impl PeerPort {
    /// The host name advertised to other nodes.
    pub(crate) fn host(&self) -> Option<String> {
        match self {
            Self::Ip(_) => None,
            Self::Host(host, _) => Some(host.clone()),
        }
    }

    /// The address to bind. A host name may not resolve yet, and its address may change, so any
    /// host name other than a loopback one binds all interfaces.
    pub(crate) fn listen(&self) -> SocketAddr {
        match self {
            Self::Ip(address) => *address,
            Self::Host(host, port) => {
                let resolved = (host.as_str(), *port).to_socket_addrs().into_iter().flatten();
                SocketAddr::new(bind_address(resolved.map(|address| address.ip())), *port)
            }
        }
    }
}

fn bind_address(resolved: impl Iterator<Item = IpAddr>) -> IpAddr {
    match resolved.min_by_key(IpAddr::is_ipv6) {
        Some(ip) if ip.is_loopback() && ip != OWN_NAME_ALIAS => ip,
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// The address that other nodes dial: the host name if there is one.
pub(crate) fn advertised(host: Option<&str>, ip: IpAddr, port: u16) -> String {
    host.map_or_else(|| SocketAddr::new(ip, port).to_string(), |host| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses() {
        assert_eq!(
            "Node-1.example:79".parse().ok(),
            Some(PeerPort::Host("node-1.example".into(), 79))
        );
        assert!(matches!("[::1]:79".parse(), Ok(PeerPort::Ip(_))));
        for invalid in ["node", "node:", "node:70000", "10.0.0.256:79", "a b:79", ":79"] {
            assert!(invalid.parse::<PeerPort>().is_err(), "{invalid}");
        }
        for (resolved, bound) in [
            ("", "0.0.0.0"),
            ("::1 127.0.0.1", "127.0.0.1"),
            ("127.0.1.1", "0.0.0.0"),
            ("10.0.0.1", "0.0.0.0"),
            ("fd00::1", "::"),
        ] {
            let addresses = resolved.split_whitespace().map(|ip| ip.parse().unwrap());
            assert_eq!(bind_address(addresses).to_string(), bound);
        }
    }
}
