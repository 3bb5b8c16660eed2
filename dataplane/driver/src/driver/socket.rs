//! An accepted connection that no I/O driver has opened yet.
//!
//! It owns the file descriptor, or a simulated socket, until [`super::Driver::open`] takes it.
//! Dropping it before that closes the connection.

#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use host_info::descriptors::{self, Supply};
use rustix::net::{RecvFlags, SendFlags, recv, send, sockopt};

use super::sim::SimSocket;
use crate::net;

/// An accepted socket that no driver has opened yet. Dropping it closes the connection.
#[derive(Debug)]
pub enum Socket {
    /// The file descriptor of a real socket.
    Kernel(OwnedFd),
    /// One end of a connection of the simulated network.
    Simulated(SimSocket),
}

impl Socket {
    /// Sets the idle time in seconds before TCP keep-alive probes start. 0 disables them.
    pub fn keep_alive(&self, seconds: u32) {
        match self {
            Self::Kernel(fd) => net::keep_alive(fd.as_fd(), seconds),
            Self::Simulated(_) => {} // the simulated network loses no peer in silence
        }
    }

    /// How many descriptors the process had left when it accepted this socket.
    #[inline]
    pub fn descriptor_supply(&self) -> Supply {
        match self {
            Self::Kernel(fd) => descriptors::supply(fd),
            Self::Simulated(_) => Supply::Ample,
        }
    }

    /// The peer's address.
    pub fn peer_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Kernel(fd) => net::peer_address(fd.as_fd()),
            Self::Simulated(socket) => socket.addresses().0,
        }
    }

    /// The peer's address and the local address.
    pub fn addresses(&self) -> (Option<SocketAddr>, Option<SocketAddr>) {
        match self {
            Self::Kernel(fd) => net::addresses(fd.as_fd()),
            Self::Simulated(socket) => socket.addresses(),
        }
    }

    /// The address that the client has dialled, if netfilter has redirected the connection.
    pub fn original_destination(&self) -> Option<SocketAddr> {
        let Self::Kernel(fd) = self else { return None };
        let own = self.addresses().1?;
        let original: SocketAddr = match own {
            SocketAddr::V4(_) => sockopt::ip_original_dst(fd).ok()?.into(),
            SocketAddr::V6(_) => sockopt::ipv6_original_dst(fd).ok()?.into(),
        };
        // A direct client gives the listener's own address, which must never be dialled.
        ((original.ip(), original.port()) != (own.ip(), own.port())).then_some(original)
    }

    /// Copies available bytes without consuming them. Returns their number, which is 0 at EOF.
    ///
    /// # Errors
    /// `WouldBlock` if no data has arrived, or the error of a broken connection.
    pub fn peek(&self, bytes: &mut [u8]) -> io::Result<usize> {
        self.read(bytes, RecvFlags::PEEK)
    }

    /// Reads available bytes without blocking.
    ///
    /// # Errors
    /// As for [`Self::peek`].
    pub fn take(&self, bytes: &mut [u8]) -> io::Result<usize> {
        self.read(bytes, RecvFlags::empty())
    }

    fn read(&self, bytes: &mut [u8], flags: RecvFlags) -> io::Result<usize> {
        let Self::Kernel(fd) = self else { return Err(io::ErrorKind::Unsupported.into()) };
        let (_, len) = recv(fd, bytes, flags | RecvFlags::DONTWAIT)?;
        Ok(len)
    }

    /// Sends a rejection message and closes. The send cannot block on a new socket, and a failure
    /// is ignored.
    pub fn refuse(self, text: &'static [u8]) {
        match self {
            Self::Kernel(fd) => {
                let _ = send(&fd, text, SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
            }
            Self::Simulated(socket) => socket.refuse(text),
        }
    }
}

impl From<OwnedFd> for Socket {
    fn from(fd: OwnedFd) -> Self {
        Self::Kernel(fd)
    }
}
