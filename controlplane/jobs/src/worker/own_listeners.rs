//! This node's proxy listeners, which receive the requests that HTTP jobs address to a host name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The open proxy listeners of this node.
#[derive(Clone, Debug, Default)]
pub struct OwnListeners {
    /// The proxy listener that receives HTTP job requests whose URL has no port.
    pub default: Option<SocketAddr>,
    /// The addresses of all open proxy listeners of this node.
    pub all: Vec<SocketAddr>,
}

/// Why an HTTP job's request to a host name cannot be sent to one of this node's proxy listeners.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoListener {
    #[error(
        "this node has no HTTP port of its own (--http), whose routes a name needs; `direct: true` calls its server instead"
    )]
    Default,
    #[error(
        "this node has no listener on port {0}, whose routes a name needs; `direct: true` calls its server instead"
    )]
    Port(u16),
}

impl OwnListeners {
    /// The address to connect to for a URL with this port.
    pub(super) fn address(&self, port: Option<u16>) -> Result<SocketAddr, NoListener> {
        let mut address = match port {
            None => self.default.ok_or(NoListener::Default)?,
            Some(port) => *self
                .default
                .iter()
                .chain(&self.all)
                .find(|address| address.port() == port)
                .ok_or(NoListener::Port(port))?,
        };
        match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_of_the_node_are_called() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let own =
            OwnListeners { default: Some(at("0.0.0.0:8080")), all: vec![at("10.0.0.1:8081")] };
        assert_eq!(own.address(None), Ok(at("127.0.0.1:8080")));
        assert_eq!(own.address(Some(8081)), Ok(at("10.0.0.1:8081")));
        assert_eq!(own.address(Some(9000)), Err(NoListener::Port(9000)));
        assert_eq!(OwnListeners::default().address(None), Err(NoListener::Default));
    }
}
