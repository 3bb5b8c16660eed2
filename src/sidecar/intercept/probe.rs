//! Finds out whether a sidecar runs behind the current table, which it has no privilege to read.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::fd::AsFd;
use std::time::Duration;

use driver::address_swap::REQUEST_TTL;
use driver::net::local_address;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with};

/// Two loopback addresses at which no program listens.
const CLIENT: Ipv4Addr = Ipv4Addr::new(127, 240, 0, 1);
const SERVER: Ipv4Addr = Ipv4Addr::new(127, 240, 0, 2);
/// Only a firewall that drops loopback traffic makes the probe wait.
const TIMEOUT: Duration = Duration::from_millis(50);

/// Whether netfilter tracks this process's connections, but does not swap their addresses.
///
/// The table of release 0.5.0 leaves the sidecar's own packets alone. So a machine with that table
/// cannot be told from one that has only a firewall, and `corelane intercept` repairs both.
pub(in crate::sidecar) fn is_outdated() -> bool {
    connect_tracked_and_unswapped().is_ok()
}

fn connect_tracked_and_unswapped() -> io::Result<()> {
    let client = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_ip_ttl(&client, REQUEST_TTL.into())?;
    sockopt::set_socket_timeout(&client, Timeout::Send, Some(TIMEOUT))?;
    bind(&client, &SocketAddrV4::new(CLIENT, 0))?;

    // The listener is dropped first, which resets the connection and leaves no TIME_WAIT.
    let listener = TcpListener::bind((SERVER, 0))?;

    // After a swap the SYN goes to `CLIENT`, which refuses it. With equal ports it would connect to itself.
    let server = listener.local_addr()?;
    if local_address(client.as_fd()).is_none_or(|own| own.port() == server.port()) {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    connect(&client, &server)?;

    sockopt::ip_original_dst(&client)?;
    Ok(())
}
