//! Reserves a port while nothing listens on it, so that a concurrent test cannot take it.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;

use rustix::net::sockopt::set_socket_reuseport;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, listen, socket_with};

const BACKLOG: i32 = 128;

/// A reserved loopback port.
pub struct HeldPort {
    pub addr: SocketAddr,
    /// The socket that holds the reservation: bound, but never listening.
    _socket: OwnedFd,
}

impl HeldPort {
    pub fn new() -> Self {
        let socket = bound((Ipv4Addr::LOCALHOST, 0).into());
        let addr = getsockname(&socket).expect("an address").try_into().expect("of the internet");
        Self { addr, _socket: socket }
    }

    /// Listens on the port. Connections are refused while no such listener exists.
    pub fn listen(&self) -> TcpListener {
        let socket = bound(self.addr);
        listen(&socket, BACKLOG).expect("listen");
        socket.into()
    }
}

/// Returns a socket bound to `to` with `SO_REUSEPORT`.
fn bound(to: SocketAddr) -> OwnedFd {
    let (family, kind) = (AddressFamily::INET, SocketType::STREAM);
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC, None).expect("a socket");
    set_socket_reuseport(&socket, true).expect("SO_REUSEPORT");
    bind(&socket, &to).expect("a port");
    socket
}
