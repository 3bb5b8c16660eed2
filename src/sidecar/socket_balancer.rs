//! Detects a pod network that replaces the address of a Service within `connect`, as Cilium and
//! Calico can with eBPF. A sidecar then sees only pod addresses, and cannot apply a Service's routes.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the Service of the control plane in the background, and logs a warning if the
/// connection has another destination.
pub(super) fn check(control_plane: Vec<String>) {
    let probe = move || {
        let service = control_plane.first()?.to_socket_addrs().ok()?.next()?;
        let actual = actual_destination(service).filter(|actual| *actual != service.ip())?;
        tracing::warn!(
            "the pod network has replaced the Service address {service} by {actual} before the \
             sidecar could see it, so the routes, retries and metrics of Services have no effect. \
             With Cilium, set socketLB.hostNamespaceOnly=true. With Calico, set \
             bpfConnectTimeLoadBalancing=Disabled."
        );
        Some(())
    };
    // The sidecar works without this check.
    let _ = std::thread::Builder::new().name("network-check".into()).spawn(probe);
}

/// The address that a connection to `address` has in the kernel's table of sockets. `getpeername`
/// would not do, since eBPF translates its result back.
fn actual_destination(address: SocketAddr) -> Option<IpAddr> {
    let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).ok()?;
    let inode = rustix::fs::fstat(&stream).ok()?.st_ino.to_string();
    let table = if address.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" };
    let table = fs::read_to_string(table).ok()?;
    let row = table.lines().find(|row| row.split_whitespace().nth(9) == Some(&inode))?;
    let (hex, _port) = row.split_whitespace().nth(2)?.split_once(':')?;
    // The table prints each 32 bits of the address in the machine's byte order.
    let mut bytes = Vec::new();
    for at in (0..hex.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(hex.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[test]
    fn an_address_that_connect_replaces_is_seen() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(actual_destination(address), Some(address.ip()));
        // Linux itself replaces the unspecified address by loopback.
        let unspecified = (Ipv4Addr::UNSPECIFIED, address.port()).into();
        assert_eq!(actual_destination(unspecified), Some(address.ip()));
    }
}
