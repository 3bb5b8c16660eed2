//! The sockets of a sidecar. All are bound at its start, so early clients wait instead of failing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use controlplane::mesh::{ADMIN_PORT, INBOUND_PORT, OUTBOUND_PORT, SidecarSpec};
use driver::address_swap::CALLER_PORT;
use driver::net::{listen_on, listen_once};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};

use super::options::SidecarOptions;
use crate::node::options::Listen;
use crate::node::startup::sockets::address_of;
use crate::node::upgrade::SharedSocket;

pub(super) const DNS_PORT: u16 = 15_053;
const REBIND_PAUSE: Duration = Duration::from_millis(500);

/// The listening sockets of the proxy.
pub(super) struct ProxySockets {
    /// The listener for inbound connections; `None` without `--port`.
    pub(super) inbound: Option<TcpListener>,
    /// The listener for intercepted inbound IPv6 connections.
    pub(super) inbound_v6: Option<TcpListener>,
    /// The listeners for intercepted callers, whose addresses the program gets to see.
    pub(super) callers: Vec<TcpListener>,
    /// One listener for each `--upstream`.
    pub(super) upstreams: Vec<TcpListener>,
    /// The listeners for intercepted outbound connections.
    pub(super) intercepted: Vec<TcpListener>,
}

/// All bound sockets of a sidecar.
pub(super) struct Sockets {
    pub(super) proxy: ProxySockets,
    pub(super) admin: Option<TcpListener>,
    pub(super) dns: Vec<UdpSocket>,
    /// The address to register with the mesh. If its IP address is unspecified, the node fills it
    /// in.
    pub(super) advertised: Option<SocketAddr>,
    /// Banner lines with the listening addresses.
    pub(super) described: Vec<String>,
    /// Copies of the sockets, for an upgrade.
    pub(super) shared: Vec<SharedSocket>,
}

/// Takes each socket from the previous process of an upgrade, or else binds it.
struct Binder<'a> {
    inherited: &'a [SharedSocket],
    /// A copy of each socket, for the next upgrade.
    shared: Vec<SharedSocket>,
}

impl Binder<'_> {
    /// Different releases exchange `label`, so it must not change.
    fn open<S: From<OwnedFd> + AsFd>(
        &mut self,
        label: &str,
        bind: impl FnOnce() -> Result<S, String>,
    ) -> Result<S, String> {
        let copy =
            |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map_err(|it| format!("{label}: {it}"));
        let socket = match self.inherited.iter().find(|socket| socket.label == label) {
            Some(inherited) => copy(inherited.fd.as_fd())?.into(),
            None => bind()?,
        };

        self.shared.push(SharedSocket { label: label.into(), fd: Arc::new(copy(socket.as_fd())?) });
        Ok(socket)
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn listen(flag: &str, address: SocketAddr) -> Result<TcpListener, String> {
    listen_on(address).map_err(|reason| format!("{flag}: {reason}"))
}

fn listen_for_dns(ip: IpAddr) -> Result<UdpSocket, String> {
    let address = SocketAddr::new(ip, DNS_PORT);
    UdpSocket::bind(address)
        .map_err(|error| format!("--transparent: cannot listen on {address}: {error}"))
}

fn listen_inbound(options: &SidecarOptions, spec: &SidecarSpec) -> Result<TcpListener, String> {
    let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    match options.inbound {
        Some(address) => listen("--inbound", address),
        None if spec.is_transparent => listen("--inbound", any(INBOUND_PORT)).map_err(|reason| {
            format!(
                "{reason}. --transparent needs this port; if another sidecar has taken it, give \
                 that one another port with --inbound"
            )
        }),
        None => listen_once(any(INBOUND_PORT)).or_else(|_| listen("--inbound", any(0))),
    }
}

/// Binds `address` without listening, so that no other program can listen there.
fn reserve(address: SocketAddr) -> std::io::Result<TcpListener> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let fd = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&fd, true)?;
    }

    // The port may still have connections of an earlier sidecar.
    sockopt::set_socket_reuseaddr(&fd, true)?;
    rustix::net::bind(&fd, &address)?;
    sockopt::set_socket_reuseaddr(&fd, false)?;
    Ok(fd.into())
}

/// Opens the port for intercepted callers. With `--expose-loopback` it has no listener, so that the
/// table sends them to the inbound port instead.
fn listen_for_callers(
    binder: &mut Binder<'_>,
    spec: &SidecarSpec,
) -> Result<Vec<TcpListener>, String> {
    let bind = |address: SocketAddr| match spec.exposes_loopback {
        true => reserve(address).map_err(|error| format!("cannot bind {address}: {error}")),
        false => listen_once(address),
    };

    let mut addresses = vec![("callers", IpAddr::from(Ipv4Addr::UNSPECIFIED))];
    // The machine may have no IPv6.
    if UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() {
        addresses.push(("callers v6", Ipv6Addr::UNSPECIFIED.into()));
    }

    let mut listeners = Vec::new();
    for (label, ip) in addresses {
        // The kernel frees an io_uring's listener shortly after its process has exited.
        let retry = |_| {
            std::thread::sleep(REBIND_PAUSE);
            bind((ip, CALLER_PORT).into())
        };
        let socket = binder.open(label, || bind((ip, CALLER_PORT).into()).or_else(retry));
        listeners.push(socket.map_err(|reason| format!("--transparent: {reason}"))?);
    }

    listeners.retain(|_| !spec.exposes_loopback);
    Ok(listeners)
}

impl Sockets {
    /// Binds all sockets of the sidecar that are not `inherited`.
    ///
    /// # Errors
    ///
    /// Fails if a port cannot be bound, or conflicts with a port of the application.
    pub(super) fn open(
        options: &SidecarOptions,
        spec: &SidecarSpec,
        inherited: &[SharedSocket],
    ) -> Result<Self, String> {
        let mut binder = Binder { inherited, shared: Vec::new() };
        let mut described = Vec::new();

        let mut upstreams = Vec::new();
        for (index, upstream) in spec.upstreams.iter().enumerate() {
            let bind = || listen("--upstream", loopback(upstream.local_port));
            let socket = binder.open(&format!("upstream {index}"), bind)?;
            let service = spec.service_of(upstream);
            described.push(format!("upstream {service} listening on {}", address_of(&socket)?));
            upstreams.push(socket);
        }

        let mut intercepted = Vec::new();
        let mut dns = Vec::new();
        if spec.is_transparent {
            intercepted.push(
                binder.open("outbound", || listen("--transparent", loopback(OUTBOUND_PORT)))?,
            );
            dns.push(binder.open("dns", || listen_for_dns(Ipv4Addr::LOCALHOST.into()))?);

            // The machine may have no IPv6.
            let outbound_v6 = (Ipv6Addr::LOCALHOST, OUTBOUND_PORT).into();
            intercepted.extend(binder.open("outbound v6", || listen_once(outbound_v6)));
            dns.extend(binder.open("dns v6", || listen_for_dns(Ipv6Addr::LOCALHOST.into())));

            described.push(format!("outbound listening on {}", loopback(OUTBOUND_PORT)));
            described.push(format!("dns listening on {}", loopback(DNS_PORT)));
        }

        // Before the inbound port, to which the table would send callers meanwhile.
        let callers = if spec.is_transparent && !spec.ports.is_empty() {
            listen_for_callers(&mut binder, spec)?
        } else {
            Vec::new()
        };

        let has_inbound = !spec.ports.is_empty() || spec.token_file.is_some();
        let inbound = has_inbound.then(|| binder.open("inbound", || listen_inbound(options, spec)));
        let inbound = inbound.transpose()?;
        let bound = inbound.as_ref().map(address_of).transpose()?;
        if let Some(bound) = bound.filter(|it| spec.ports.iter().any(|port| port.port == it.port()))
            && (bound.ip().is_unspecified() || bound.ip() == Ipv4Addr::LOCALHOST)
        {
            return Err(format!("--inbound: {bound} is a port of the program, too"));
        }
        described.extend(bound.map(|address| format!("inbound listening on {address}")));

        let admin = match options.admin {
            Some(Listen::Off) => None,
            Some(Listen::At(address)) => Some(binder.open("admin", || listen("--admin", address))?),
            None => binder.open("admin", || listen_once(loopback(ADMIN_PORT))).ok(),
        };
        let admin_address = admin.as_ref().map(address_of).transpose()?;
        described.extend(admin_address.map(|it| format!("admin listening on http://{it}")));

        // In Kubernetes, EndpointSlices list the pod.
        let advertised =
            bound.filter(|_| spec.token_file.is_none()).map(|bound| match options.advertise {
                Some(address) if address.port() == 0 => SocketAddr::new(address.ip(), bound.port()),
                address => address.unwrap_or(bound),
            });

        if spec.is_transparent && bound.is_some_and(|it| it.port() != INBOUND_PORT) {
            tracing::warn!(
                "`corelane intercept --port` redirects to port {INBOUND_PORT}, but --inbound has \
                 another port, so intercepted callers may not reach this sidecar"
            );
        }

        // Interception redirects both families, but the machine may have no IPv6.
        let is_default =
            bound.is_some_and(|it| it.ip().is_unspecified() && it.port() == INBOUND_PORT);
        let inbound_v6 = if spec.token_file.is_some() || (spec.is_transparent && is_default) {
            let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, INBOUND_PORT));
            binder.open("inbound v6", || listen_once(address)).ok()
        } else {
            None
        };

        let proxy = ProxySockets { inbound, inbound_v6, callers, upstreams, intercepted };
        Ok(Self { proxy, admin, dns, advertised, described, shared: binder.shared })
    }
}

/// Whether a program listens on `port` on all interfaces, where callers can bypass the sidecar.
pub(super) fn is_exposed(port: u16) -> bool {
    const LISTEN: &str = "0A";
    let listens = |(file, any): (&str, IpAddr)| {
        let zeros = "0".repeat(if any.is_ipv4() { 8 } else { 32 });
        let (table, address) = (std::fs::read_to_string(file), format!("{zeros}:{port:04X}"));
        table.unwrap_or_default().lines().any(|line| {
            let mut fields = line.split_whitespace();
            fields.nth(1) == Some(&address) && fields.nth(1) == Some(LISTEN)
        })
    };
    listens(("/proc/net/tcp", Ipv4Addr::UNSPECIFIED.into()))
        || listens(("/proc/net/tcp6", Ipv6Addr::UNSPECIFIED.into()))
}
