//! Receives and sends on UDP sockets with plain system calls, for both real drivers.
//!
//! Unsafe because rustix has no wrappers for `recvmmsg`, or for the control messages of GSO, GRO
//! and packet information. No pointer outlives the call that it is made for.
#![allow(unsafe_code)]

use std::io;
use std::mem::zeroed;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;
use std::sync::Arc;

use libc::c_int;

use super::datagram::{BATCH_MESSAGES, MESSAGE_BYTES, Message};
use super::{DatagramBatch, DatagramId, DatagramPath, DatagramSocket, Datagrams, ListenerId};

/// Aligned room for the control messages of one call: packet information and a segment size.
type Control = [u64; 12];

/// Room for an address of either family.
#[repr(C)]
#[derive(Clone, Copy)]
union Address {
    v4: libc::sockaddr_in,
    v6: libc::sockaddr_in6,
}

/// An open UDP socket of a driver.
pub(super) struct UdpSocket {
    pub(super) fd: Arc<OwnedFd>,
    has_gso: bool,
}

/// The UDP sockets of a driver, by their IDs.
#[derive(Default)]
pub(super) struct UdpSockets(Vec<Option<UdpSocket>>);

impl UdpSockets {
    pub(super) fn open(&mut self, socket: DatagramSocket) -> io::Result<DatagramId> {
        let DatagramSocket::Kernel(fd) = socket else {
            return Err(io::ErrorKind::InvalidInput.into());
        };

        // A kernel without GSO would ignore the control message, and send one long datagram.
        let has_gso = set_option::<c_int>(fd.as_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, 0).is_ok();
        let _ = set_option::<c_int>(fd.as_fd(), libc::SOL_UDP, libc::UDP_GRO, 1);

        let ListenerId(number) = ListenerId::place(&mut self.0, UdpSocket { fd, has_gso });
        Ok(DatagramId(number))
    }

    pub(super) fn close(&mut self, id: DatagramId) -> Option<UdpSocket> {
        self.0.get_mut(usize::from(id.0))?.take()
    }

    pub(super) fn get(&self, id: DatagramId) -> Option<&UdpSocket> {
        self.0.get(usize::from(id.0))?.as_ref()
    }

    pub(super) fn receive(&self, id: DatagramId, batch: &mut DatagramBatch) {
        batch.clear();
        if let Some(socket) = self.get(id) {
            receive_batch(socket.fd.as_fd(), batch);
        }
    }

    pub(super) fn send(&mut self, id: DatagramId, datagrams: Datagrams<'_>) -> io::Result<()> {
        let Some(Some(socket)) = self.0.get_mut(usize::from(id.0)) else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let Datagrams { path, bytes, segment_bytes } = datagrams;
        if bytes.len() <= segment_bytes {
            return send_message(socket.fd.as_fd(), path, bytes, None);
        }

        if socket.has_gso {
            match send_message(socket.fd.as_fd(), path, bytes, Some(segment_bytes as u16)) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EIO | libc::EINVAL)) => {}
                result => return result,
            }
        }

        for datagram in bytes.chunks(segment_bytes) {
            send_message(socket.fd.as_fd(), path, datagram, None)?;
        }
        // Only now is it certain that the device has refused GSO, and not the address or the size.
        socket.has_gso = false;
        Ok(())
    }
}

/// Sets a socket option whose value is plain data.
fn set_option<T>(fd: BorrowedFd<'_>, level: c_int, name: c_int, value: T) -> io::Result<()> {
    let len = size_of::<T>() as libc::socklen_t;

    // SAFETY: the kernel reads `len` bytes of `value`, which lives until the call returns.
    let result =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), len) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes a socket that is bound to a wildcard report the address that each datagram was sent to.
pub(crate) fn report_destinations(fd: BorrowedFd<'_>, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        set_option::<c_int>(fd, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1)
    } else {
        set_option::<c_int>(fd, libc::IPPROTO_IP, libc::IP_PKTINFO, 1)
    }
}

/// Sets the don't-fragment bit, and leaves the discovery of the path's MTU to the caller.
pub(crate) fn forbid_fragments(fd: BorrowedFd<'_>, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        set_option(fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)?;
    }
    // An IPv6 socket has IPv4 clients, too.
    set_option(fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE)
}

/// Sets the classic BPF program that chooses among the sockets that share `fd`'s port.
pub(crate) fn attach_steering(fd: BorrowedFd<'_>, program: &[libc::sock_filter]) -> io::Result<()> {
    let program =
        libc::sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut() };
    set_option(fd, libc::SOL_SOCKET, libc::SO_ATTACH_REUSEPORT_CBPF, program)
}

fn receive_batch(fd: BorrowedFd<'_>, batch: &mut DatagramBatch) {
    // SAFETY: zero is a valid value of these C structures.
    let mut addresses: [Address; BATCH_MESSAGES] = unsafe { zeroed() };
    // SAFETY: as above.
    let mut slices: [libc::iovec; BATCH_MESSAGES] = unsafe { zeroed() };
    // SAFETY: as above.
    let mut headers: [libc::mmsghdr; BATCH_MESSAGES] = unsafe { zeroed() };
    let mut controls = [Control::default(); BATCH_MESSAGES];

    for (slot, memory) in batch.memory().as_chunks_mut::<MESSAGE_BYTES>().0.iter_mut().enumerate() {
        slices[slot] = libc::iovec { iov_base: memory.as_mut_ptr().cast(), iov_len: memory.len() };

        let header = &mut headers[slot].msg_hdr;
        header.msg_name = (&raw mut addresses[slot]).cast();
        header.msg_namelen = size_of::<Address>() as libc::socklen_t;
        header.msg_iov = &raw mut slices[slot];
        header.msg_iovlen = 1;
        header.msg_control = (&raw mut controls[slot]).cast();
        header.msg_controllen = size_of::<Control>() as _;
    }

    // SAFETY: each header points to memory of the stated size, which outlives the call.
    let count = unsafe {
        libc::recvmmsg(
            fd.as_raw_fd(),
            headers.as_mut_ptr(),
            BATCH_MESSAGES as _,
            libc::MSG_DONTWAIT as _,
            ptr::null_mut(),
        )
    };

    // An error means that nothing has arrived, or reports the fate of an earlier datagram.
    for (slot, header) in headers.iter().enumerate().take(count.max(0) as usize) {
        let Some(remote) = decode_address(&addresses[slot]) else { continue };
        let len = (header.msg_len as usize).min(MESSAGE_BYTES);

        let path = DatagramPath { remote, local: None };
        let mut message = Message { slot, path, len, segment_bytes: len };
        // SAFETY: the kernel has filled the control buffer, which still exists.
        unsafe { read_control(&header.msg_hdr, &mut message) };
        batch.push(message);
    }
}

/// Copies the destination address and the segment size from the control messages.
///
/// # Safety
/// `header` must describe a control buffer that the kernel has filled, and not truncated.
unsafe fn read_control(header: &libc::msghdr, message: &mut Message) {
    // SAFETY: the macros stay within the buffer, and each type is that of its control message.
    unsafe {
        let mut next = libc::CMSG_FIRSTHDR(header);
        while !next.is_null() {
            let data = libc::CMSG_DATA(next);
            match ((*next).cmsg_level, (*next).cmsg_type) {
                (libc::SOL_UDP, libc::UDP_GRO) => {
                    message.segment_bytes = data.cast::<c_int>().read_unaligned() as usize;
                }
                (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                    let info = data.cast::<libc::in_pktinfo>().read_unaligned();
                    message.path.local = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
                }
                (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    let info = data.cast::<libc::in6_pktinfo>().read_unaligned();
                    message.path.local = Some(IpAddr::from(info.ipi6_addr.s6_addr));
                }
                _ => {}
            }
            next = libc::CMSG_NXTHDR(header, next);
        }
    }
}

fn send_message(
    fd: BorrowedFd<'_>,
    path: DatagramPath,
    bytes: &[u8],
    segment_bytes: Option<u16>,
) -> io::Result<()> {
    let mut control = ControlWriter::default();
    if let Some(size) = segment_bytes {
        control.push(libc::SOL_UDP, libc::UDP_SEGMENT, size);
    }
    match path.local {
        Some(IpAddr::V4(ip)) => {
            let unspecified = in_addr(Ipv4Addr::UNSPECIFIED);
            let info = libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr(ip),
                ipi_addr: unspecified,
            };
            control.push(libc::IPPROTO_IP, libc::IP_PKTINFO, info);
        }
        Some(IpAddr::V6(ip)) => {
            let ipi6_addr = libc::in6_addr { s6_addr: ip.octets() };
            let info = libc::in6_pktinfo { ipi6_addr, ipi6_ifindex: 0 };
            control.push(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, info);
        }
        None => {}
    }

    let mut address = encode_address(path.remote);
    let mut slice =
        libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };

    // SAFETY: zero is a valid value of this C structure.
    let mut header: libc::msghdr = unsafe { zeroed() };
    header.msg_name = (&raw mut address).cast();
    header.msg_namelen = size_of::<Address>() as libc::socklen_t;
    header.msg_iov = &raw mut slice;
    header.msg_iovlen = 1;
    header.msg_control = control.memory.as_mut_ptr().cast();
    header.msg_controllen = control.len as _;

    // SAFETY: the header points to memory of the stated sizes, which the kernel only reads.
    let sent = unsafe { libc::sendmsg(fd.as_raw_fd(), &raw const header, libc::MSG_DONTWAIT) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The control messages of one send.
#[derive(Default)]
struct ControlWriter {
    memory: Control,
    len: usize,
}

impl ControlWriter {
    fn push<T: Copy>(&mut self, level: c_int, kind: c_int, value: T) {
        let size = size_of::<T>() as libc::c_uint;

        // SAFETY: the assertion keeps the writes within `memory`, and `len` is a sum of
        // `CMSG_SPACE`, so the header is aligned.
        unsafe {
            let end = self.len + libc::CMSG_SPACE(size) as usize;
            assert!(end <= size_of::<Control>(), "the control messages fit");

            let header = self.memory.as_mut_ptr().byte_add(self.len).cast::<libc::cmsghdr>();
            (*header).cmsg_len = libc::CMSG_LEN(size) as _;
            (*header).cmsg_level = level;
            (*header).cmsg_type = kind;
            libc::CMSG_DATA(header).cast::<T>().write_unaligned(value);
            self.len = end;
        }
    }
}

fn in_addr(ip: Ipv4Addr) -> libc::in_addr {
    libc::in_addr { s_addr: u32::from_ne_bytes(ip.octets()) }
}

fn encode_address(address: SocketAddr) -> Address {
    // SAFETY: zero is a valid value of both structures.
    let mut encoded: Address = unsafe { zeroed() };
    match address {
        SocketAddr::V4(address) => {
            encoded.v4 = libc::sockaddr_in {
                sin_family: libc::AF_INET as libc::sa_family_t,
                sin_port: address.port().to_be(),
                sin_addr: in_addr(*address.ip()),
                sin_zero: [0; 8],
            };
        }
        SocketAddr::V6(address) => {
            encoded.v6 = libc::sockaddr_in6 {
                sin6_family: libc::AF_INET6 as libc::sa_family_t,
                sin6_port: address.port().to_be(),
                sin6_flowinfo: 0,
                sin6_addr: libc::in6_addr { s6_addr: address.ip().octets() },
                sin6_scope_id: address.scope_id(),
            };
        }
    }
    encoded
}

fn decode_address(address: &Address) -> Option<SocketAddr> {
    // SAFETY: all bytes are initialized, and any bytes are a valid value of both structures.
    let v4 = unsafe { address.v4 };
    // SAFETY: as above.
    let v6 = unsafe { address.v6 };

    let port = u16::from_be(v4.sin_port);
    match c_int::from(v4.sin_family) {
        libc::AF_INET => Some(SocketAddr::from((v4.sin_addr.s_addr.to_ne_bytes(), port))),
        libc::AF_INET6 => {
            let ip = Ipv6Addr::from(v6.sin6_addr.s6_addr);
            Some(SocketAddrV6::new(ip, port, 0, v6.sin6_scope_id).into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::epoll::Epoll;
    use crate::driver::test_support::has_uring;
    use crate::driver::uring::Uring;
    use crate::driver::{Driver, Event, Wait};

    fn open(driver: &mut impl Driver) -> (DatagramId, SocketAddr) {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        report_destinations(socket.as_fd(), false).unwrap();

        let address = socket.local_addr().unwrap();
        let id = driver.open_datagrams(DatagramSocket::Kernel(Arc::new(socket.into()))).unwrap();
        (id, address)
    }

    fn segments_arrive_as_datagrams(mut driver: impl Driver) {
        let (sender, source) = open(&mut driver);
        let (receiver, destination) = open(&mut driver);
        let local = Some(source.ip());

        // The second round needs the socket to be watched again.
        for _ in 0..2 {
            let path = DatagramPath { remote: destination, local };
            let datagrams = Datagrams { path, bytes: b"aaabbbc", segment_bytes: 3 };
            driver.send_datagrams(sender, datagrams).unwrap();

            let mut batch = DatagramBatch::default();
            let mut received = Vec::new();
            while received.len() < 3 {
                let mut events = Vec::new();
                driver.turn(Wait::Forever, &mut events).unwrap();

                if events.iter().any(|it| matches!(it, Event::Datagrams(id) if *id == receiver)) {
                    driver.receive_datagrams(receiver, &mut batch);
                    received.extend(batch.iter().map(|(path, bytes)| (path, bytes.to_vec())));
                }
            }

            let path = DatagramPath { remote: source, local };
            assert_eq!(received, ["aaa", "bbb", "c"].map(|text| (path, text.as_bytes().to_vec())));
        }
    }

    #[test]
    fn both_drivers_carry_datagrams() {
        segments_arrive_as_datagrams(Epoll::new().unwrap());
        if has_uring() {
            segments_arrive_as_datagrams(Uring::new().unwrap());
        }
    }
}
