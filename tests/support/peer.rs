//! Redis and Valkey servers, used as references to record from and compare with.

use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net as unix;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::{Client, eventually, tools};

/// Implementation of a reference server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Debian's redis-server.
    Redis,
    /// Valkey 9.
    Valkey,
}

/// A running reference server that is killed on drop.
pub struct Peer {
    child: Child,
    pub addr: SocketAddr,
    /// Name and version, as reported by INFO.
    pub version: String,
}

impl Peer {
    pub fn start(kind: Kind) -> Self {
        Self::start_with(kind, &[])
    }

    /// Starts a reference server with additional flags.
    pub fn start_with(kind: Kind, flags: &[&str]) -> Self {
        // Retry with a new port if another process takes this one first.
        for _ in 0..5 {
            if let Some(peer) = Self::try_start(kind, flags) {
                return peer;
            }
        }
        panic!("{kind:?} does not start on any of five free ports");
    }

    fn try_start(kind: Kind, flags: &[&str]) -> Option<Self> {
        let addr = free_address();
        let program = match kind {
            Kind::Redis => PathBuf::from("redis-server"),
            Kind::Valkey => tools::valkey_server(),
        };
        let child = Command::new(&program)
            .args(["--port", &addr.port().to_string(), "--bind", "127.0.0.1"])
            .args(["--save", "", "--appendonly", "no", "--dir", "/tmp"])
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}; run ./test setup", program.display()));
        // Owned by a `Peer` from here on, so that a panic below kills the server.
        let mut peer = Self { child, addr, version: String::new() };
        let mut client = None;
        let mut gone = false;
        eventually("the real server listens", Duration::from_secs(10), || {
            gone = peer.child.try_wait().expect("wait").is_some();
            client = Client::try_connect(addr).ok();
            gone || client.is_some()
        });
        if gone {
            return None;
        }
        peer.version = version_of(&mut client.expect("connected"));
        Some(peer)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the name and version of a Redis or Valkey server.
pub fn version_of(client: &mut Client) -> String {
    let info = client.call("INFO server").text();
    let field = |name: &str| {
        info.lines().find_map(|line| line.strip_prefix(name)).map(|v| v.trim().to_owned())
    };
    match field("valkey_version:") {
        Some(version) => format!("valkey-server {version}"),
        None => format!("redis-server {}", field("redis_version:").expect("a version")),
    }
}

/// Returns an unused loopback address with a new port on each call. The port is below the ephemeral
/// range, so the kernel does not assign it to another socket meanwhile, and no other test program
/// gets it.
pub fn free_address() -> SocketAddr {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let mut addresses = reserved.by_ref().map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        if let Some(address) = addresses.find(can_bind) {
            return address;
        }
        *reserved = reserve_ports();
    }
}

/// Reserves a block of ports until this process ends. The reservation is held by binding an
/// abstract Unix socket.
fn reserve_ports() -> Range<u16> {
    const BLOCK_PORTS: u16 = 50;
    const BLOCKS: u16 = 400;
    let own = (std::process::id() % u32::from(BLOCKS)) as u16;
    let reserve = |block: u16| {
        let first = 12_000 + block * BLOCK_PORTS;
        let name = unix::SocketAddr::from_abstract_name(format!("corelane-test-ports-{first}"));
        std::mem::forget(unix::UnixDatagram::bind_addr(&name.ok()?).ok()?);
        Some(first..first + BLOCK_PORTS)
    };
    (own..BLOCKS).chain(0..own).find_map(reserve).expect("a block of ports is free")
}

/// Makes `listener` refuse further connections. Dropping it is not enough while a child process
/// that another thread is spawning holds a copy of it.
pub fn stop_listening(listener: &TcpListener) {
    let _ = net::shutdown(listener, net::Shutdown::Read);
}

/// Whether `address` can be bound, tested without listening on it. A child process that another
/// thread is spawning holds a copy of every descriptor, so a listening probe could outlive this
/// call and reset a connection meant for the real server.
fn can_bind(address: &SocketAddr) -> bool {
    let socket =
        net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)
            .expect("a socket");
    net::sockopt::set_socket_reuseaddr(&socket, true).expect("SO_REUSEADDR");
    net::bind(&socket, address).is_ok()
}
