//! Asks the kernel whether a socket's peer has hung up. Uses `unsafe` because the socket may belong to
//! another thread, so it cannot be borrowed.

#![allow(unsafe_code)]

/// Implements [`super::Driver::has_hung_up`].
pub(super) fn has_hung_up(descriptor: i32) -> bool {
    let mut request = libc::pollfd { fd: descriptor, events: libc::POLLRDHUP, revents: 0 };

    // SAFETY: the pointer is to one `pollfd`. The call changes no socket, and accepts any number.
    let ready = unsafe { libc::poll(&raw mut request, 1, 0) };
    ready > 0
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::Shutdown;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn an_eof_counts_behind_unread_data() {
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(b"PING\r\n").unwrap();
        assert!(!has_hung_up(server.as_raw_fd()));

        client.shutdown(Shutdown::Write).unwrap();

        assert!(has_hung_up(server.as_raw_fd()));
    }
}
