//! The sockets of a sidecar. All are bound at its start, so early clients wait instead of failing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use controlplane::mesh::{ADMIN_PORT, INBOUND_PORT, OUTBOUND_PORT, SidecarSpec};
use driver::net::{listen_on, listen_once};

use super::options::SidecarOptions;
use crate::node::options::Listen;
use crate::node::startup::sockets::address_of;

pub(super) const DNS_PORT: u16 = 15_053;

/// The listening sockets of the proxy.
pub(super) struct ProxySockets {
    /// The listener for inbound connections; `None` without `--port`.
    pub(super) inbound: Option<TcpListener>,
    /// The listener for intercepted inbound IPv6 connections in a pod.
    pub(super) inbound_v6: Option<TcpListener>,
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
}

impl Sockets {
    /// Binds all sockets of the sidecar.
    ///
    /// # Errors
    ///
    /// Fails if a port cannot be bound, or conflicts with a port of the application.
    pub(super) fn open(options: &SidecarOptions, spec: &SidecarSpec) -> Result<Self, String> {
        let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let listen =
            |flag: &str, address| listen_on(address).map_err(|reason| format!("{flag}: {reason}"));
        let (mut described, mut upstreams) = (Vec::new(), Vec::new());
        for upstream in &spec.upstreams {
            let socket = listen("--upstream", loopback(upstream.local_port))?;
            let service = spec.service_of(upstream);
            described.push(format!("upstream {service} listening on {}", address_of(&socket)?));
            upstreams.push(socket);
        }
        let (mut intercepted, mut dns) = (Vec::new(), Vec::new());
        if spec.is_transparent {
            intercepted.push(listen("--transparent", loopback(OUTBOUND_PORT))?);
            dns.push(UdpSocket::bind(loopback(DNS_PORT)).map_err(|error| {
                format!("--transparent: cannot listen on {}: {error}", loopback(DNS_PORT))
            })?);
            // The machine may have no IPv6.
            intercepted.extend(listen_once((Ipv6Addr::LOCALHOST, OUTBOUND_PORT).into()));
            dns.extend(UdpSocket::bind((Ipv6Addr::LOCALHOST, DNS_PORT)));
            described.push(format!("outbound listening on {}", loopback(OUTBOUND_PORT)));
            described.push(format!("dns listening on {}", loopback(DNS_PORT)));
        }
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let inbound = match options.inbound {
            _ if spec.ports.is_empty() && spec.token_file.is_none() => None,
            Some(address) => Some(listen("--inbound", address)?),
            None if spec.is_transparent => Some(listen("--inbound", any(INBOUND_PORT))?),
            None => Some(listen_once(any(INBOUND_PORT)).or_else(|_| listen("--inbound", any(0)))?),
        };
        let bound = inbound.as_ref().map(address_of).transpose()?;
        if let Some(bound) = bound.filter(|it| spec.ports.iter().any(|port| port.port == it.port()))
            && (bound.ip().is_unspecified() || bound.ip() == Ipv4Addr::LOCALHOST)
        {
            return Err(format!("--inbound: {bound} is a port of the program, too"));
        }
        described.extend(bound.map(|address| format!("inbound listening on {address}")));
        let admin = match options.admin {
            Some(Listen::Off) => None,
            Some(Listen::At(address)) => Some(listen("--admin", address)?),
            None => listen_once(loopback(ADMIN_PORT)).ok(),
        };
        let admin_address = admin.as_ref().map(address_of).transpose()?;
        described.extend(admin_address.map(|it| format!("admin listening on http://{it}")));
        // In Kubernetes, EndpointSlices list the pod.
        let advertised =
            bound.filter(|_| spec.token_file.is_none()).map(|bound| match options.advertise {
                Some(address) if address.port() == 0 => SocketAddr::new(address.ip(), bound.port()),
                address => address.unwrap_or(bound),
            });
        let inbound_v6 = (spec.token_file.as_ref())
            .and_then(|_| listen_once((Ipv6Addr::UNSPECIFIED, INBOUND_PORT).into()).ok());
        let proxy = ProxySockets { inbound, inbound_v6, upstreams, intercepted };
        Ok(Self { proxy, admin, dns, advertised, described })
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
