//! Limits the bytes that wait unsent in a socket's send queue.
//!
//! `unsafe`, because rustix has no wrapper for `TCP_NOTSENT_LOWAT`.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Makes a TCP socket accept no more data while it has `bytes` that it has not sent yet. Data that
/// is in flight does not count, so the limit does not slow a distant link down.
pub(crate) fn set_unsent_limit(socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()> {
    let value = (&raw const bytes).cast();
    let length = size_of::<u32>() as libc::socklen_t;

    // SAFETY: the descriptor is open, and `value` points to `length` readable bytes during the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_NOTSENT_LOWAT,
            value,
            length,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use rustix::net::sockopt;

    use super::*;

    #[test]
    fn a_stalled_link_queues_little_more_than_the_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        sockopt::set_socket_recv_buffer_size(&listener, 4 << 10).unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        stream.set_nonblocking(true).unwrap();

        set_unsent_limit(stream.as_fd(), 16 << 10).unwrap();
        let queued: usize = std::iter::from_fn(|| stream.write(&[0; 4 << 10]).ok()).sum();

        assert!((1..128 << 10).contains(&queued), "{queued}");
    }
}
