//! The state of a socket's send queue, and of a listener's backlog. Uses `unsafe` because rustix has
//! no wrappers for SIOCOUTQ and TCP_INFO.

#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};

use base::time::Nanos;

/// Bytes that the kernel has accepted and the peer has not acknowledged; 0 after a reset.
pub(super) fn unacknowledged(fd: BorrowedFd<'_>) -> usize {
    if rustix::net::getpeername(fd).is_err() {
        return 0; // the kernel keeps reporting the queue of a connection that is gone
    }
    let mut bytes: libc::c_int = 0;
    // SAFETY: `fd` is open while it is borrowed, and TIOCOUTQ writes one `c_int` to the pointer.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { bytes as usize } else { 0 }
}

/// The `TCP_SYN_SENT` value of `tcp_info`'s state field: the connection is being established.
const SYN_SENT: u8 = 2;

/// The start of the kernel's `struct tcp_info`.
#[derive(Default)]
#[repr(C)]
struct TcpInfo {
    state: u8,
    _congestion_state: u8,
    /// Consecutive retransmission timeouts.
    retransmits: u8,
    /// Consecutive unanswered keep-alive or zero-window probes.
    probes: u8,
    _timers_and_sizes: [u32; 5],
    /// For a listener, the number of connections that wait to be accepted.
    unacked: u32,
    _others: [u32; 7],
    last_ack_recv_ms: u32,
}

fn tcp_info(fd: BorrowedFd<'_>) -> TcpInfo {
    let (mut info, mut len) = (TcpInfo::default(), size_of::<TcpInfo>() as libc::socklen_t);
    let (fd, pointer) = (fd.as_raw_fd(), (&raw mut info).cast());
    // SAFETY: `fd` is open while it is borrowed. The kernel writes at most `len` bytes to `info`,
    // which is valid with any content. After an error it is still zero.
    unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, pointer, &raw mut len) };
    info
}

/// The number of connections that wait at a readable listener. `None` if the kernel reports none, as
/// for a Unix socket or in a sandbox.
pub(super) fn accept_backlog(listener: BorrowedFd<'_>) -> Option<usize> {
    Some(tcp_info(listener).unacked as usize).filter(|waiting| *waiting > 0)
}

/// Time since the peer's last TCP acknowledgement if it ignores retransmissions or probes, and
/// otherwise 0. Implements [`super::Driver::unresponsive_for`].
pub(super) fn unresponsive_for(fd: BorrowedFd<'_>) -> Nanos {
    let info = tcp_info(fd);
    // A connection attempt has had no acknowledgement yet, and ends by its connect timeout.
    let is_ignored = info.state != SYN_SENT && info.retransmits.max(info.probes) >= 2;
    Nanos(if is_ignored { u64::from(info.last_ack_recv_ms) * Nanos::MILLISECOND.0 } else { 0 })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::time::{Duration, Instant};

    use rustix::io::Errno;
    use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

    use super::*;

    #[test]
    fn a_pending_connect_is_not_an_unresponsive_peer() {
        // A listener with a full backlog drops each SYN.
        let full = TcpListener::bind("127.0.0.1:0").unwrap();
        net::listen(&full, 0).unwrap();
        let address = full.local_addr().unwrap();
        let _queued = TcpStream::connect(address).unwrap();
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket =
            net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None).unwrap();
        assert_eq!(net::connect(&socket, &address), Err(Errno::INPROGRESS));
        let deadline = Instant::now() + Duration::from_secs(60);
        while tcp_info(socket.as_fd()).retransmits < 2 {
            assert!(Instant::now() < deadline, "the SYN is not retransmitted");
            std::thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(unresponsive_for(socket.as_fd()), Nanos(0));
    }
}
