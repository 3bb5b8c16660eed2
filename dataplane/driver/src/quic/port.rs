//! The UDP sockets of one QUIC port: two for each shard, of which a process uses one.
//!
//! The kernel numbers the sockets of a port in the order of their binding, and renumbers them when
//! one is closed. So they are only ever kept, passed on and closed together.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use quinn_proto::{ConnectionIdGenerator, EndpointConfig};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

use super::Succession;
use super::steering::{self, SteeredIds};
use crate::driver::{DatagramSocket, udp};

/// Maximum number of shards that serve QUIC, since one byte of a connection ID names its socket.
const MAX_SHARDS: usize = 128;
/// The size that is requested for the kernel's buffers of a socket.
const BUFFER_BYTES: usize = 4 << 20;
/// Bind attempts while the port is in use. An io_uring frees its sockets a little after it ends.
const BIND_ATTEMPTS: u32 = 20;
const BIND_PAUSE: Duration = Duration::from_millis(25);
const QUIC_VERSION_1: u32 = 1;

/// Why a QUIC port cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// Another program has the port.
    #[error(
        "cannot listen on {address} for HTTP/3: the UDP port is in use, by another program or by a \
         process that an upgrade has replaced (`ss -lunp`); wait for its end or choose another port"
    )]
    InUse {
        /// The address to be bound.
        address: SocketAddr,
    },
    /// A system call has failed.
    #[error("cannot listen on {address} for HTTP/3: {source}")]
    System {
        /// The address to be bound.
        address: SocketAddr,
        /// The call's error.
        source: io::Error,
    },
    /// The sockets of the previous process are for another number of shards.
    #[error("with HTTP/3, a change of the number of shards from {previous} needs a restart")]
    ShardCount {
        /// The number of shards that served QUIC in the previous process.
        previous: usize,
    },
}

/// The sockets of one port.
#[derive(Debug)]
pub struct QuicPort {
    /// Two for each shard, or only one if the kernel cannot steer packets.
    sockets: Vec<DatagramSocket>,
    succession: Arc<Succession>,
}

impl QuicPort {
    /// Binds the sockets for a node with `shards` shards.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn bind(
        address: SocketAddr,
        shards: usize,
        succession: Arc<Succession>,
    ) -> Result<Self, PortError> {
        let bound = wait_until_free(address)
            .and_then(|()| bind_group(address, 2 * shards.min(MAX_SHARDS), succession.bank()));

        match bound {
            Ok(sockets) => Ok(Self { sockets, succession }),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                Err(PortError::InUse { address })
            }
            Err(source) => Err(PortError::System { address, source }),
        }
    }

    /// Uses the [`Self::descriptors`] of the previous process, which keeps its new connections until
    /// [`Self::take_over`].
    ///
    /// # Errors
    /// If the number of shards has changed.
    pub fn inherit(
        descriptors: Vec<Arc<OwnedFd>>,
        shards: usize,
        succession: Arc<Succession>,
    ) -> Result<Self, PortError> {
        if descriptors.len() != 1 && descriptors.len() != 2 * shards.min(MAX_SHARDS) {
            return Err(PortError::ShardCount { previous: descriptors.len() / 2 });
        }

        let sockets = descriptors.into_iter().map(DatagramSocket::Kernel).collect();
        Ok(Self { sockets, succession })
    }

    /// A port of the simulated network, on which shard `n` has the socket `2 * n`.
    pub fn simulated(shards: u16, succession: Arc<Succession>) -> Self {
        Self { sockets: (0..2 * shards).map(DatagramSocket::Simulated).collect(), succession }
    }

    /// The sockets to pass on in an upgrade, in their order.
    pub fn descriptors(&self) -> impl Iterator<Item = &Arc<OwnedFd>> {
        self.sockets.iter().filter_map(|socket| match socket {
            DatagramSocket::Kernel(fd) => Some(fd),
            DatagramSocket::Simulated(_) => None,
        })
    }

    /// This process's place in the sequence of upgrades.
    pub fn succession(&self) -> &Succession {
        &self.succession
    }

    /// Directs new connections to this process, after [`Succession::announce`].
    ///
    /// # Errors
    /// If the kernel refuses the program that it has accepted before.
    pub fn take_over(&self) -> io::Result<()> {
        match self.descriptors().next() {
            Some(fd) if self.is_steered() => steer(fd, self.sockets.len(), self.succession.bank()),
            _ => Ok(()),
        }
    }

    /// Whether a later process takes the new connections. This makes a system call.
    pub fn has_successor(&self) -> bool {
        self.succession.successors() > 0
    }

    /// Whether a later process uses the same sockets as this one. This makes a system call.
    pub fn is_displaced(&self) -> bool {
        self.succession.successors() > u64::from(self.is_steered())
    }

    /// The socket of a shard, and the settings that steer its connections to that socket. `None` if
    /// the shard serves no QUIC.
    pub fn of_shard(&self, shard: usize) -> Option<(DatagramSocket, EndpointConfig)> {
        let number = if self.is_steered() { 2 * shard + self.succession.bank() } else { shard };
        let socket = self.sockets.get(number)?.clone();

        let mut config = EndpointConfig::default();
        config.supported_versions(vec![QUIC_VERSION_1]);
        config.cid_generator(move || -> Box<dyn ConnectionIdGenerator> {
            Box::new(SteeredIds::new(number as u8))
        });
        Some((socket, config))
    }

    fn is_steered(&self) -> bool {
        self.sockets.len() > 1
    }
}

/// Opens a socket on a free port, for a client of `server`.
///
/// # Errors
/// If the process is out of descriptors or ports.
pub fn bind_client(server: SocketAddr) -> io::Result<DatagramSocket> {
    let address = match server {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };

    let fd = new_socket(address)?;
    bind(&fd, &address)?;
    Ok(DatagramSocket::Kernel(Arc::new(fd)))
}

/// Fails if the port has any socket. With `SO_REUSEPORT`, ours could silently join those of another
/// program.
fn wait_until_free(address: SocketAddr) -> io::Result<()> {
    for _ in 1..BIND_ATTEMPTS {
        match std::net::UdpSocket::bind(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                std::thread::sleep(BIND_PAUSE)
            }
            result => return result.map(drop),
        }
    }
    std::net::UdpSocket::bind(address).map(drop)
}

fn bind_group(address: SocketAddr, count: usize, bank: usize) -> io::Result<Vec<DatagramSocket>> {
    let first = bind_shared(address)?;

    // The kernel reports twice the size that it has granted.
    if sockopt::socket_recv_buffer_size(&first)? < 2 * BUFFER_BYTES {
        tracing::warn!(
            "HTTP/3 may lose packets under load; raise the sysctls net.core.rmem_max and \
             net.core.wmem_max to {BUFFER_BYTES}"
        );
    }

    if let Err(error) = steer(&first, count, bank) {
        tracing::warn!(%error, "the kernel cannot steer packets, so one shard serves HTTP/3");
        return Ok(vec![DatagramSocket::Kernel(first)]);
    }

    let others = (1..count).map(|_| bind_shared(address));
    std::iter::once(Ok(first)).chain(others).map(|fd| fd.map(DatagramSocket::Kernel)).collect()
}

fn bind_shared(address: SocketAddr) -> io::Result<Arc<OwnedFd>> {
    let fd = new_socket(address)?;
    sockopt::set_socket_reuseport(&fd, true)?;
    if address.ip().is_unspecified() {
        udp::report_destinations(fd.as_fd(), address.is_ipv6())?;
    }

    bind(&fd, &address)?;
    Ok(Arc::new(fd))
}

fn new_socket(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = socket_with(family, SocketType::DGRAM, flags, None)?;

    sockopt::set_socket_recv_buffer_size(&fd, BUFFER_BYTES)?;
    sockopt::set_socket_send_buffer_size(&fd, BUFFER_BYTES)?;
    // A sandbox may lack the option. Long probes then arrive in fragments, which works too.
    let _ = udp::forbid_fragments(fd.as_fd(), address.is_ipv6());
    Ok(fd)
}

fn steer(fd: &OwnedFd, sockets: usize, live_bank: usize) -> io::Result<()> {
    udp::attach_steering(fd.as_fd(), &steering::program(sockets as u32, live_bank as u32))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::net::{RecvFlags, recv};

    use super::*;

    const SHARDS: usize = 4;

    fn bind_any_port() -> (QuicPort, SocketAddr) {
        loop {
            let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
            match QuicPort::bind(address, SHARDS, Arc::new(Succession::first().unwrap())) {
                Err(PortError::InUse { .. }) => {}
                port => return (port.unwrap(), address),
            }
        }
    }

    fn successor(port: &QuicPort, shards: usize) -> Result<QuicPort, PortError> {
        let succession = Succession::after(port.succession().file().clone()).unwrap();
        QuicPort::inherit(port.descriptors().cloned().collect(), shards, Arc::new(succession))
    }

    fn take_over(port: &QuicPort) {
        port.succession().announce().unwrap();
        port.take_over().unwrap();
    }

    /// Sends a packet from a new source port, and returns the number of the socket that gets it.
    fn receiver(port: &QuicPort, address: SocketAddr, packet: &[u8]) -> usize {
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(packet, address).unwrap();

        let mut polled: Vec<_> =
            port.descriptors().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
        poll(&mut polled, Some(&Timespec { tv_sec: 60, tv_nsec: 0 })).unwrap();

        let mut buffer = [0u8; 64];
        port.descriptors()
            .position(|fd| recv(fd, &mut buffer[..], RecvFlags::DONTWAIT).is_ok())
            .unwrap()
    }

    #[test]
    fn packets_reach_their_owner_through_two_upgrades() {
        let (first, address) = bind_any_port();
        let initial = |id: &[u8]| [&[0xc0, 0, 0, 0, 1, id.len() as u8][..], id].concat();
        assert_eq!(receiver(&first, address, &initial(&[13; 8])), 4);

        let second = successor(&first, SHARDS).unwrap();
        take_over(&second);
        assert_eq!(receiver(&first, address, &initial(&[12; 12])), 5);
        assert!(first.has_successor() && !first.is_displaced());

        for socket in 0..2 * SHARDS {
            let id = SteeredIds::new(socket as u8).generate_cid();
            assert_eq!(receiver(&first, address, &[&[0x40][..], &id[..]].concat()), socket);
            assert_eq!(receiver(&first, address, &initial(&id[..])), socket);
        }

        take_over(&successor(&second, SHARDS).unwrap());
        assert_eq!(receiver(&first, address, &initial(&[13; 8])), 4);
        assert!(first.is_displaced() && !second.is_displaced());

        assert!(matches!(successor(&second, 2), Err(PortError::ShardCount { previous: SHARDS })));
    }
}
