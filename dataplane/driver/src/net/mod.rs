//! Socket helpers: binding, options and process limits, with actionable error messages.

#![forbid(unsafe_code)]

pub mod buffer_limits;
pub mod client_hello;
pub mod endpoint;
pub mod proxy_protocol;
pub mod trusted;

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use host_info::descriptors::outside_reserve;
use rustix::net::sockopt;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with};
use rustix::process::{Resource, Rlimit, setrlimit};

/// The listen backlog.
const BACKLOG: i32 = 4096;
/// Idle time before the first keep-alive probe on an accepted connection. Connections inherit it
/// from their listener, which saves four system calls each.
pub const CLIENT_KEEP_ALIVE_SECONDS: u32 = 30;
/// Idle time before the first keep-alive probe on an outbound connection.
pub const OUTBOUND_KEEP_ALIVE_SECONDS: u32 = 15;
/// Bind attempts while the port is in use. The kernel frees an io_uring's listener shortly after
/// its process has exited.
const BIND_TRIES: u32 = 20;
const BIND_PAUSE: std::time::Duration = std::time::Duration::from_millis(25);

/// Binds and listens. Accepted connections inherit TCP_NODELAY and keep-alive.
///
/// # Errors
/// A one-line message for the operator, if the address cannot be bound.
pub fn listen_on(address: SocketAddr) -> Result<TcpListener, String> {
    let mut last = None;
    for attempt in 0..BIND_TRIES {
        if attempt > 0 {
            std::thread::sleep(BIND_PAUSE);
        }
        match try_listen(address, false) {
            Ok(listener) => return Ok(listener.into()),
            Err(error) => {
                let in_use = error.kind() == io::ErrorKind::AddrInUse;
                last = Some(error);
                if !in_use {
                    break;
                }
            }
        }
    }
    let error = last.unwrap_or_else(|| io::ErrorKind::AddrInUse.into());
    Err(explain(address, &error))
}

/// Binds and listens without retries, for a thread that must not sleep. An IPv6 socket is
/// IPv6-only, so that an IPv4 one can share the port.
///
/// # Errors
/// A one-line message for the operator, if the address cannot be bound.
pub fn listen_once(address: SocketAddr) -> Result<TcpListener, String> {
    try_listen(address, true).map(Into::into).map_err(|error| explain(address, &error))
}

fn try_listen(address: SocketAddr, separate: bool) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let fd = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&fd, true)?;
    if separate && address.is_ipv6() {
        sockopt::set_ipv6_v6only(&fd, true)?;
    }
    bind(&fd, &address)?;
    sockopt::set_tcp_nodelay(&fd, true)?;
    keep_alive(fd.as_fd(), CLIENT_KEEP_ALIVE_SECONDS);
    listen(&fd, BACKLOG)?;
    Ok(fd)
}

/// Creates a socket with TCP_NODELAY for connecting to `to`. `waits` makes it blocking, as io_uring
/// needs.
///
/// # Errors
/// When the process or the system has no descriptor left.
pub fn client_socket(to: SocketAddr, waits: bool) -> io::Result<OwnedFd> {
    let fd = nodelay_socket(to, waits)?;
    keep_alive(fd.as_fd(), OUTBOUND_KEEP_ALIVE_SECONDS);
    Ok(fd)
}

/// Like [`client_socket`], for [`crate::Driver::connect_for_request`].
///
/// # Errors
/// As for [`client_socket`].
pub fn request_socket(to: SocketAddr, waits: bool) -> io::Result<OwnedFd> {
    let fd = nodelay_socket(to, waits)?;
    buffer_limits::apply(fd.as_fd());
    // Sandboxes may lack the option, which only saves packets.
    let _ = sockopt::set_tcp_quickack(&fd, false);

    // A peer on this machine cannot vanish without closing its connections.
    if !to.ip().is_loopback() {
        keep_alive(fd.as_fd(), OUTBOUND_KEEP_ALIVE_SECONDS);
    }
    Ok(fd)
}

/// Ends the delay of a socket's ACKs. A Unix socket has none, and rejects the option.
pub fn end_ack_delay(fd: BorrowedFd<'_>) {
    let _ = sockopt::set_tcp_quickack(fd, true);
}

fn nodelay_socket(to: SocketAddr, waits: bool) -> io::Result<OwnedFd> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let mut flags = SocketFlags::CLOEXEC;
    flags.set(SocketFlags::NONBLOCK, !waits);
    let fd = outside_reserve(socket_with(family, SocketType::STREAM, flags, None)?)?;
    sockopt::set_tcp_nodelay(&fd, true)?;
    Ok(fd)
}

/// Resets a connection, so that the peer sees the data as incomplete. The descriptor stays open.
pub fn reset(fd: impl AsFd) {
    // Disconnecting sends the RST immediately. Closing with a zero linger would send it after the
    // FIN of an earlier shutdown. An error means that the connection has already ended.
    if rustix::net::connect_unspec(&fd) == Err(rustix::io::Errno::INVAL) {
        // A Unix socket has no reset.
        let _ = rustix::net::shutdown(&fd, rustix::net::Shutdown::Both);
    }
}

fn explain(address: SocketAddr, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "cannot listen on {address}: the port is in use; stop the program that has it \
             (`ss -ltnp sport = :{}`) or choose another",
            address.port()
        ),
        io::ErrorKind::PermissionDenied => format!(
            "cannot listen on {address}: no permission; choose a port from 1024 on, or give the \
             program CAP_NET_BIND_SERVICE"
        ),
        io::ErrorKind::AddrNotAvailable => format!(
            "cannot listen on {address}: this machine does not have that address; see `ip addr`"
        ),
        _ => format!("cannot listen on {address}: {error}"),
    }
}

/// Sets the idle time before a socket's keep-alive probes. 0 disables them.
pub fn keep_alive(fd: BorrowedFd<'_>, seconds: u32) {
    if seconds == 0 {
        let _ = sockopt::set_socket_keepalive(fd, false);
        return;
    }
    let idle = std::time::Duration::from_secs(seconds.into());
    // A connection that has already failed reports that on its next receive.
    let _ = sockopt::set_socket_keepalive(fd, true)
        .and_then(|()| sockopt::set_tcp_keepidle(fd, idle))
        .and_then(|()| sockopt::set_tcp_keepintvl(fd, idle / 3))
        .and_then(|()| sockopt::set_tcp_keepcnt(fd, 3));
}

/// The peer's address. An IPv4-mapped address is returned as IPv4.
pub fn peer_address(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    rustix::net::getpeername(fd).ok().flatten().and_then(canonical)
}

/// The peer's address and the local address. IPv4-mapped addresses are returned as IPv4.
pub fn addresses(fd: BorrowedFd<'_>) -> (Option<SocketAddr>, Option<SocketAddr>) {
    (peer_address(fd), local_address(fd))
}

/// The local address. An IPv4-mapped address is returned as IPv4.
pub fn local_address(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    rustix::net::getsockname(fd).ok().and_then(canonical)
}

/// Converts an IPv4-mapped address (RFC 4291 section 2.5.5.2) to IPv4. Any other IPv6 address keeps
/// its scope ID.
fn canonical(address: rustix::net::SocketAddrAny) -> Option<SocketAddr> {
    let address = SocketAddr::try_from(address).ok()?;
    Some(match address.ip().to_canonical() {
        ip @ IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
        IpAddr::V6(_) => address,
    })
}

/// Raises the open-file limit to its maximum, and returns the resulting limit.
pub fn raise_file_limit() -> u64 {
    let limit = host_info::rlimit(Resource::Nofile);
    let wanted = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let got = if setrlimit(Resource::Nofile, wanted).is_ok() { wanted } else { limit };
    got.current.unwrap_or(u64::MAX)
}
