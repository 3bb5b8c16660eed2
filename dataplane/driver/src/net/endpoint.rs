//! The address of a backend's endpoint: an IP address and a port, or a Unix socket.

#![forbid(unsafe_code)]

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::{fmt, io};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};

/// Where a connection to a backend goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EndpointAddress {
    /// A TCP address.
    Ip(SocketAddr),
    /// A Unix socket. Its address is leaked to get a `'static` reference, so that this enum can be
    /// `Copy`.
    Unix(&'static SocketAddrUnix),
}

impl EndpointAddress {
    /// The address for the `Host` header and for TLS, where a Unix socket counts as loopback.
    pub fn ip_or_loopback(self) -> SocketAddr {
        match self {
            Self::Ip(address) => address,
            Self::Unix(_) => (Ipv4Addr::LOCALHOST, 80).into(),
        }
    }
}

impl From<SocketAddr> for EndpointAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Ip(address)
    }
}

impl fmt::Display for EndpointAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Unix(socket) => {
                let path = socket.path_bytes().unwrap_or_default();
                write!(f, "unix:{}", String::from_utf8_lossy(path))
            }
        }
    }
}

/// Creates a Unix stream socket for connecting. io_uring needs a blocking one.
pub(crate) fn unix_socket(is_blocking: bool) -> io::Result<OwnedFd> {
    let mut flags = SocketFlags::CLOEXEC;
    flags.set(SocketFlags::NONBLOCK, !is_blocking);
    let fd = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    Ok(host_info::descriptors::outside_reserve(fd)?)
}
