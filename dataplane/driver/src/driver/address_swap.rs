//! Connects a sidecar to its program from the address of an intercepted caller, without privileges.
//!
//! The socket dials the caller's address from the program's, with a TTL of 1. The table of
//! `corelane intercept` recognizes that TTL, and swaps the two addresses.
//!
//! `unsafe`, because rustix has no wrappers for `IP_MINTTL` and `IP_BIND_ADDRESS_NO_PORT`.

#![allow(unsafe_code)]

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use libc::c_int;
use rustix::net::{bind, sockopt};

use super::Socket;
use crate::net;

/// The sidecar's port for intercepted callers. Only a table that swaps addresses redirects to it.
pub const CALLER_PORT: u16 = 15_005;
/// The TTL that asks the table for a swap. No router forwards such a packet.
pub const REQUEST_TTL: u8 = 1;
/// The TTL that the table gives to the program's packets.
pub const REPLY_TTL: u8 = 255;

/// Whether an intercepted connection has come through a table that swaps addresses.
pub fn is_available(client: &Socket) -> bool {
    client.addresses().1.is_some_and(|local| local.port() == CALLER_PORT)
}

/// Creates the socket for [`super::Driver::connect_as`], and returns it with the address to dial.
pub(super) fn socket(
    caller: IpAddr,
    program: SocketAddr,
    is_blocking: bool,
) -> io::Result<(OwnedFd, SocketAddr)> {
    let fd = net::client_socket(program, is_blocking)?;
    net::buffer_limits::apply(fd.as_fd());

    // Without the table, the minimum TTL keeps the socket from connecting to the caller itself.
    if program.is_ipv4() {
        sockopt::set_ip_ttl(&fd, REQUEST_TTL.into())?;
        set_option(fd.as_fd(), libc::IPPROTO_IP, libc::IP_MINTTL, REPLY_TTL.into())?;
    } else {
        sockopt::set_ipv6_unicast_hops(&fd, Some(REQUEST_TTL))?;
        set_option(fd.as_fd(), libc::IPPROTO_IPV6, libc::IPV6_MINHOPCOUNT, REPLY_TTL.into())?;
    }

    // The connections of different callers can then share a local port.
    set_option(fd.as_fd(), libc::IPPROTO_IP, libc::IP_BIND_ADDRESS_NO_PORT, 1)?;
    let mut local = program;
    local.set_port(0);
    bind(&fd, &local)?;

    let mut remote = program;
    remote.set_ip(caller);
    Ok((fd, remote))
}

fn set_option(socket: BorrowedFd<'_>, level: c_int, name: c_int, value: c_int) -> io::Result<()> {
    let pointer = (&raw const value).cast();
    let length = size_of::<c_int>() as libc::socklen_t;

    // SAFETY: the descriptor is open, and `pointer` points to `length` readable bytes during the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
