//! Blocking connects, reads and writes that end as soon as the user interrupts.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SendFlags, SocketAddrUnix, SocketFlags, SocketType};

use crate::interrupt::Interrupt;

/// Interval at which a waiting operation checks for an interrupt.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// Retry interval while the backlog of a Unix socket is full.
const BACKLOG_RETRY: Duration = Duration::from_millis(1);

/// A connected socket whose operations block until a timeout or an interrupt.
pub(crate) struct BlockingSocket {
    /// The socket, in non-blocking mode.
    socket: OwnedFd,
    /// Timeout of each operation.
    timeout: Duration,
    interrupt: Interrupt,
}

impl BlockingSocket {
    /// Takes over an accepted connection.
    pub(crate) fn accepted(stream: TcpStream, timeout: Duration) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self { socket: stream.into(), timeout, interrupt: Interrupt::default() })
    }

    /// Connects to `unix_socket`, or else to `address`.
    pub(crate) fn connect(
        address: SocketAddr,
        unix_socket: Option<&Path>,
        timeout: Duration,
        interrupt: &Interrupt,
    ) -> io::Result<Self> {
        let family = match (unix_socket, address) {
            (Some(_), _) => AddressFamily::UNIX,
            (None, SocketAddr::V4(_)) => AddressFamily::INET,
            (None, SocketAddr::V6(_)) => AddressFamily::INET6,
        };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = net::socket_with(family, SocketType::STREAM, flags, None)?;
        let this = Self { socket, timeout, interrupt: interrupt.clone() };
        let path = unix_socket.map(SocketAddrUnix::new).transpose()?;
        if path.is_none() {
            net::sockopt::set_tcp_nodelay(&this.socket, true)?;
        }
        // On Linux, a repeated connect reports the result of the first one.
        this.retry(PollFlags::OUT, |socket| match &path {
            Some(path) => net::connect(socket, path).inspect_err(|errno| {
                if *errno == Errno::AGAIN {
                    std::thread::sleep(BACKLOG_RETRY);
                }
            }),
            None => net::connect(socket, &address),
        })?;
        Ok(this)
    }

    /// Returns the socket, which is in non-blocking mode.
    pub(crate) fn into_fd(self) -> OwnedFd {
        self.socket
    }

    /// Repeats a non-blocking `operation`, which makes progress once the socket reports `event`.
    fn retry<T>(
        &self,
        event: PollFlags,
        mut operation: impl FnMut(&OwnedFd) -> Result<T, Errno>,
    ) -> io::Result<T> {
        let started = Instant::now();
        loop {
            // Not `ErrorKind::Interrupted`, after which `write_all` and `read_exact` try again.
            if self.interrupt.is_set() {
                return Err(io::Error::other("interrupted"));
            }
            match operation(&self.socket) {
                Err(Errno::AGAIN | Errno::INPROGRESS | Errno::ALREADY | Errno::INTR) => {}
                result => return Ok(result?),
            }
            if started.elapsed() > self.timeout {
                return Err(Errno::TIMEDOUT.into());
            }
            match poll(&mut [PollFd::new(&self.socket, event)], Some(&CHECK_INTERVAL)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

impl Read for BlockingSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::IN, |socket| rustix::io::read(socket, &mut *buffer))
    }
}

impl Write for BlockingSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::OUT, |socket| net::send(socket, bytes, SendFlags::NOSIGNAL))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_silent_peer_ends_a_read_by_timeout_or_interrupt() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, interrupt) = (listener.local_addr().unwrap(), Interrupt::default());
        let mut socket = BlockingSocket::connect(address, None, Duration::MAX, &interrupt).unwrap();
        socket.timeout = Duration::from_millis(1);
        assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::TimedOut);
        socket.timeout = Duration::MAX;
        let reader = std::thread::spawn(move || socket.read_exact(&mut [0]));
        interrupt.set();
        assert_eq!(reader.join().unwrap().unwrap_err().to_string(), "interrupted");
    }
}
