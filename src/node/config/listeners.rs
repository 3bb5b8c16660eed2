//! Tracks the open sockets, maps them to configured ports and detects backends that loop back to
//! them. A Gateway that names the default port shares that socket.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use documents::Loaded;
use driver::quic::PortError;
use proxy::{ActiveConfig, ActiveInputs, EndpointRegistry};
use routing::config::{CompiledConfig, PortId, Protocol};

use crate::node::config::quic_ports::{QuicBinder, QuicState};
use crate::node::options::Listen;
use crate::node::startup::sockets::{PortRegistry, address_of};
use crate::node::upgrade::SharedSocket;

/// The address of the default HTTP listener if `--http` is not given.
const DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);

/// Maximum number of distinct listener addresses over a process's lifetime. Closed listeners keep
/// their table entries, and each configuration change scans all entries.
const MAX_LISTENERS: usize = 1_024;

/// The error for routes without a Gateway when `--http` is off.
const DEFAULT_IN_USE: &str = "--http off: the routes have no port; remove this flag, or add a \
    Gateway";

/// How to handle a configuration that this node can serve only in part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnFault {
    /// Reject the whole configuration.
    Refuse,
    /// Skip the faulty parts and serve the rest of the configuration.
    LeaveOut,
}

/// One listening address of the proxy.
#[derive(Clone, Debug)]
struct Listener {
    address: SocketAddr,
    protocol: Protocol,
    is_default: bool,
    /// Whether the listener terminates TLS.
    is_tls: bool,
    state: State,
    quic: QuicState,
}

#[derive(Clone, Debug)]
enum State {
    /// The listener is yet to be bound.
    Requested,
    /// Binding the listener failed with the given error.
    Refused(String),
    Open(Arc<OwnedFd>),
    /// The listener is closed. Its number stays reserved because its connections may still be open.
    Closed,
}

impl Listener {
    fn socket(&self) -> Option<&Arc<OwnedFd>> {
        match &self.state {
            State::Open(socket) => Some(socket),
            State::Requested | State::Refused(_) | State::Closed => None,
        }
    }

    fn is_closed(&self) -> bool {
        matches!(self.state, State::Closed)
    }

    /// The flag or Gateway that owns the listener, for messages.
    fn what(&self) -> String {
        match (self.is_default, self.is_tls) {
            (true, false) => "--http".into(),
            (true, true) => "--https".into(),
            (false, _) => format!("a Gateway's listener on port {}", self.address.port()),
        }
    }
}

/// An open listener for HTTPS.
pub(crate) struct HttpsListener {
    pub(crate) port: u16,
    /// The configured port whose routes the listener serves.
    pub(crate) routes: PortId,
}

/// All current and former listeners, indexed by listener number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listeners(Vec<Listener>);

impl Listeners {
    /// Binds the listeners of the first configuration. A busy default port is an error only if
    /// `--http` names it. Otherwise the reason is returned as the second value.
    ///
    /// # Errors
    /// Returns a one-line error message for the operator.
    pub(crate) fn open(
        http: Option<Listen>,
        https: Option<SocketAddr>,
        loaded: &Loaded,
        taken: &mut PortRegistry,
        on_fault: OnFault,
    ) -> Result<(Self, Option<String>), String> {
        let mut listeners = Self::default().follow(http, https, loaded)?;
        listeners.bind(taken, on_fault)?;
        let mut missing = None;
        // The address of a Gateway's TLS port only names the host.
        let is_of_gateway = |one: &Listener| one.is_tls && http == Some(Listen::At(one.address));
        if http != Some(Listen::Off)
            && !listeners.has_default()
            && !listeners.0.iter().any(is_of_gateway)
        {
            // After the Gateways, so that port 0 cannot take one of their ports.
            listeners.want(default_of(http), true, (Protocol::Http, false))?;
            match listeners.bind(taken, OnFault::Refuse) {
                Err(reason) if http.is_some() => return Err(reason),
                bound => missing = bound.err(),
            }
            listeners.0.retain(|listener| !matches!(listener.state, State::Requested));
        }
        if let Some(address) = https {
            // A Gateway may have it already.
            if !listeners.0.iter().any(|one| one.address == address && one.is_tls) {
                listeners.want(address, true, (Protocol::Http, true))?;
                listeners.bind(taken, OnFault::Refuse)?;
            }
        }
        // The banner lists the default listeners first.
        listeners.0.sort_by_key(|listener| (!listener.is_default, listener.is_tls));
        Ok((listeners, missing))
    }

    /// Plans the listeners of a new configuration: closes the ports of removed Gateways, and marks
    /// new ones for binding on the host of `http`. The default listener stays once it is open.
    /// `https` is the address of the default TLS listener.
    ///
    /// # Errors
    /// Returns a one-line error message for the operator.
    pub(crate) fn follow(
        &self,
        http: Option<Listen>,
        https: Option<SocketAddr>,
        loaded: &Loaded,
    ) -> Result<Self, String> {
        let config = &loaded.config;
        let default = default_of(http);
        let mut next = self.clone();
        for listener in next.0.iter_mut().filter(|listener| !listener.is_default) {
            if config.port(Some(listener.address.port())).is_none() {
                listener.state = State::Closed;
            }
        }
        for (id, port) in config.ports() {
            let (protocol, Some(port)) = (config.protocol(id), port) else { continue };
            let is_tls = loaded.certificates.iter().any(|one| one.port == port);
            let open = |one: &&mut Listener| !one.is_closed() && one.address.port() == port;
            if let Some(there) = next.0.iter_mut().find(open) {
                if there.is_default && there.is_tls != is_tls {
                    return Err(format!(
                        "{} listens on port {port}, and a Gateway's listener there speaks {}; choose \
                         another port for one of them",
                        there.what(),
                        if is_tls { "TLS" } else { "no TLS" }
                    ));
                }
                (there.protocol, there.is_tls) = (protocol, is_tls);
                continue;
            }
            let address = SocketAddr::new(default.ip(), port);
            let is_default = !is_tls && address == default && http != Some(Listen::Off);
            next.want(address, is_default, (protocol, is_tls))?;
        }
        if config.port(None).is_some() && config.rules() > 0 && !next.has_default() {
            // A Gateway may have that port.
            let is_default = |https: SocketAddr| config.port(Some(https.port())).is_none();
            match http {
                Some(Listen::Off) if https.is_some_and(is_default) => {}
                Some(Listen::Off) => return Err(DEFAULT_IN_USE.into()),
                _ => next.want(default, true, (Protocol::Http, false))?,
            }
        }
        Ok(next)
    }

    fn want(
        &mut self,
        address: SocketAddr,
        is_default: bool,
        (protocol, is_tls): (Protocol, bool),
    ) -> Result<(), String> {
        let known = self.0.iter().position(|one| one.is_closed() && one.address == address);
        let state = State::Requested;
        let quic = known.map(|known| self.0[known].quic.clone()).unwrap_or_default();
        let new = Listener { address, protocol, is_default, is_tls, state, quic };
        match known {
            Some(known) => self.0[known] = new,
            None if self.0.len() < MAX_LISTENERS => self.0.push(new),
            None => {
                return Err(format!("{MAX_LISTENERS} ports have been Gateways'; restart the node"));
            }
        }
        Ok(())
    }

    /// Binds the new listeners and, with [`OnFault::LeaveOut`], retries those that failed earlier.
    ///
    /// # Errors
    /// If a port cannot be bound. Dropping `self` closes the newly bound sockets.
    pub(crate) fn bind(
        &mut self,
        taken: &mut PortRegistry,
        on_fault: OnFault,
    ) -> Result<(), String> {
        for closed in self.0.iter().filter(|listener| listener.is_closed()) {
            taken.forget(closed.address);
        }
        let is_wanted = |one: &&mut Listener| match one.state {
            State::Requested => true,
            State::Refused(_) => on_fault == OnFault::LeaveOut,
            State::Open(_) | State::Closed => false,
        };
        for listener in self.0.iter_mut().filter(is_wanted) {
            let what = listener.what();
            match taken.listen(&what, listener.address) {
                Ok(socket) => {
                    listener.address = address_of(&socket)?;
                    listener.state = State::Open(Arc::new(socket.into()));
                }
                Err(reason) if on_fault == OnFault::Refuse => {
                    return Err(format!("{what}: {reason}"));
                }
                Err(reason) => listener.state = State::Refused(format!("{what}: {reason}")),
            }
        }
        Ok(())
    }

    /// Opens each bound HTTPS listener for HTTP/3 if `is_enabled`, and closes all others for it.
    ///
    /// # Errors
    /// If a port cannot be bound, or an upgrade would change the number of its shards.
    pub(crate) fn bind_quic(
        &mut self,
        is_enabled: bool,
        binder: &mut QuicBinder,
        on_fault: OnFault,
    ) -> Result<(), PortError> {
        for listener in &mut self.0 {
            let is_https = listener.is_tls && listener.protocol == Protocol::Http;
            if !(is_enabled && is_https && listener.socket().is_some()) {
                listener.quic.close();
                continue;
            }

            let port = match listener.quic.reusable_port() {
                Some(port) => Ok(port),
                None => binder.open(listener.address).map(Arc::new),
            };
            listener.quic = match port {
                Ok(port) => QuicState::Open(port),
                Err(error @ PortError::ShardCount { .. }) => return Err(error),
                Err(error) if on_fault == OnFault::Refuse => return Err(error),
                Err(error) => QuicState::Refused(format!("{}: {error}", listener.what())),
            };
        }
        Ok(())
    }

    /// The errors of the listeners that failed to bind.
    pub(crate) fn faults(&self) -> Vec<String> {
        let refused =
            self.0.iter().filter_map(|listener| match (&listener.state, &listener.quic) {
                (State::Refused(reason), _) | (_, QuicState::Refused(reason)) => {
                    Some(reason.clone())
                }
                _ => None,
            });
        refused.collect()
    }

    /// The ports that could not be opened, each with the reason.
    pub(crate) fn refused(&self) -> impl Iterator<Item = (u16, &str)> {
        self.0.iter().filter_map(|listener| match &listener.state {
            State::Refused(reason) => Some((listener.address.port(), reason.as_str())),
            _ => None,
        })
    }

    /// Whether a port that failed to bind has become free.
    pub(crate) fn could_open_more(&self) -> bool {
        let mut refused = self.0.iter().filter(|one| matches!(one.state, State::Refused(_)));
        let mut lacks_quic = self.0.iter().filter(|one| matches!(one.quic, QuicState::Refused(_)));

        refused.any(|listener| PortRegistry::default().listen("", listener.address).is_ok())
            || lacks_quic.any(|listener| UdpSocket::bind(listener.address).is_ok())
    }

    fn has_default(&self) -> bool {
        self.0.iter().any(|listener| listener.is_default && !listener.is_tls)
    }

    /// The address of the plaintext HTTP listener through which HTTP jobs send their requests, so
    /// that routes apply: that of `--http`, or else a Gateway's.
    pub(crate) fn for_names(&self) -> Option<SocketAddr> {
        let is_http = |one: &&Listener| one.protocol == Protocol::Http && !one.is_tls;
        let open = self.0.iter().filter(|one| one.socket().is_some()).filter(is_http);
        open.max_by_key(|one| one.is_default).map(|one| one.address)
    }

    /// The addresses of the listeners that are bound.
    pub(crate) fn bound(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().filter(|one| one.socket().is_some()).map(|one| one.address)
    }

    /// The open listening sockets, to pass to the new process in an upgrade.
    pub(crate) fn shared(&self) -> Vec<SharedSocket> {
        let share =
            |one: &Listener| Some(SharedSocket { label: one.what(), fd: one.socket()?.clone() });
        let mut shared: Vec<_> = self.0.iter().filter_map(share).collect();

        let labelled =
            |label: &str, fd: &Arc<OwnedFd>| SharedSocket { label: label.into(), fd: fd.clone() };
        let ports: Vec<_> = self.0.iter().filter_map(|listener| listener.quic.port()).collect();
        if let Some(port) = ports.first() {
            shared.push(labelled(SharedSocket::QUIC_SUCCESSION, port.succession().file()));
        }
        for port in ports {
            shared.extend(port.descriptors().map(|fd| labelled(SharedSocket::QUIC, fd)));
        }
        shared
    }

    /// The addresses of all listeners that are open or planned.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.0.iter().filter(|listener| !listener.is_closed()).map(|listener| listener.address)
    }

    /// The bound address of a configured port. `None` selects the default listener.
    pub(crate) fn at(&self, port: Option<u16>) -> Option<SocketAddr> {
        let is = |one: &&Listener| match port {
            Some(port) => one.address.port() == port,
            None => one.is_default,
        };
        self.0.iter().filter(|one| one.socket().is_some()).find(is).map(|one| one.address)
    }

    /// Whether the listener at `address` terminates TLS.
    pub(crate) fn is_tls(&self, address: SocketAddr) -> bool {
        self.0.iter().any(|one| one.address == address && one.is_tls)
    }

    /// One banner line per open listener: `http listening on http://127.0.0.1:8080`.
    pub(crate) fn described(&self) -> Vec<String> {
        self.each("listening on")
    }

    /// Returns a log line for each open listener that is not in `others`, with `what` as the line's
    /// verb.
    pub(crate) fn beyond(&self, others: &Self, what: &str) -> Vec<String> {
        let theirs = others.each(what);
        self.each(what).into_iter().filter(|own| !theirs.contains(own)).collect()
    }

    fn each(&self, what: &str) -> Vec<String> {
        let open = self.0.iter().filter(|listener| listener.socket().is_some());
        let describe = |one: &Listener| match one.protocol {
            Protocol::Http if one.is_tls => format!("https {what} https://{}", one.address),
            Protocol::Http => format!("http {what} http://{}", one.address),
            Protocol::Tcp if one.is_tls => format!("tls {what} {}", one.address),
            Protocol::Tcp => format!("tcp {what} {}", one.address),
        };
        let quic = self.0.iter().filter(|listener| listener.quic.port().is_some());
        open.map(describe)
            .chain(quic.map(|one| format!("quic {what} udp://{}", one.address)))
            .collect()
    }

    /// Activates `config` on these listeners.
    ///
    /// # Errors
    /// As for [`EndpointRegistry::activate`].
    pub(crate) fn serve(
        &self,
        config: CompiledConfig,
        endpoints: &mut EndpointRegistry,
        inputs: &ActiveInputs,
    ) -> Result<ActiveConfig, String> {
        let port_in = |listener| self.configured_port(listener, &config, inputs.acme.is_some());
        let ports: Vec<Option<u16>> = self.0.iter().map(port_in).collect();
        let sockets = self.0.iter().map(|listener| listener.socket().cloned()).collect();
        let served = endpoints.activate_with(config, &ports, inputs)?;
        let quic = self.0.iter().map(|listener| listener.quic.port().cloned()).collect();
        Ok(served.listening(sockets).securing(self.uses_tls()).with_quic(quic))
    }

    /// The port in `config` whose routes `listener` serves; `None` if it serves the routes that
    /// have no Gateway. With `has_acme`, the `--https` listener serves the routes of a Gateway on
    /// the `--http` port, if there is one.
    fn configured_port(
        &self,
        listener: &Listener,
        config: &CompiledConfig,
        has_acme: bool,
    ) -> Option<u16> {
        let own = Some(listener.address.port());
        if !listener.is_default || config.port(own).is_some() {
            return own;
        }
        let http =
            self.0.iter().find(|one| one.is_default && !one.is_tls).map(|one| one.address.port());
        http.filter(|_| {
            has_acme && config.port(http).is_some_and(|id| config.protocol(id) == Protocol::Http)
        })
    }

    /// Returns the listener number of `--http`.
    pub(crate) fn default_number(&self) -> Option<u16> {
        self.0.iter().position(|one| one.is_default && !one.is_tls).map(|number| number as u16)
    }

    /// The open HTTPS listeners of a node with `--acme`.
    pub(crate) fn https_listeners(&self, config: &CompiledConfig) -> Vec<HttpsListener> {
        let open = self
            .0
            .iter()
            .filter(|one| one.is_tls && one.protocol == Protocol::Http && one.socket().is_some());
        let described = |one: &Listener| {
            let routes = config.port(self.configured_port(one, config, true))?;
            Some(HttpsListener { port: one.address.port(), routes })
        };
        open.filter_map(described).collect()
    }

    /// Whether each listener terminates TLS, by listener number.
    fn uses_tls(&self) -> Vec<bool> {
        self.0.iter().map(|listener| listener.is_tls).collect()
    }

    /// The port of each TLS listener, by listener number. `None` for plaintext.
    pub(crate) fn tls_ports(&self) -> Vec<Option<u16>> {
        self.0.iter().map(|one| one.is_tls.then(|| one.address.port())).collect()
    }

    /// The listener that a connection to `address` would reach, if any.
    pub(crate) fn reached_by(&self, address: SocketAddr) -> Option<SocketAddr> {
        self.addresses().find(|at| at.port() == address.port() && accepts(at.ip(), address.ip()))
    }
}

pub(crate) fn default_of(http: Option<Listen>) -> SocketAddr {
    match http {
        Some(Listen::At(address)) => address,
        Some(Listen::Off) | None => DEFAULT,
    }
}

/// Whether a socket bound to `listener` accepts connections to `called`.
fn accepts(listener: IpAddr, called: IpAddr) -> bool {
    let listener = listener.to_canonical();
    // A connection to the unspecified address goes to loopback.
    let called = match called.to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        other => other,
    };
    match listener {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => called.is_ipv4() && is_local(called),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => is_local(called), // it takes IPv4, too
        one => one == called,
    }
}

/// Whether an address is one of this machine's.
fn is_local(address: IpAddr) -> bool {
    // The source address equals the destination only for a local address. No packet is sent.
    let source = || {
        let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(SocketAddr::new(address, 9)).ok()?;
        socket.local_addr().ok()
    };
    address.is_loopback() || source().is_some_and(|source| source.ip() == address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(listener: &str, called: &str, expect: bool) {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(accepts(address(listener), address(called)), expect, "{called} at {listener}");
    }

    #[test]
    fn jobs_use_a_plaintext_listener() {
        let listener = |port: u16, is_default: bool, is_tls: bool| Listener {
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            protocol: Protocol::Http,
            is_default,
            is_tls,
            state: State::Open(Arc::new(std::fs::File::open("/dev/null").unwrap().into())),
            quic: QuicState::Off,
        };
        let port = |all: &[Listener]| Listeners(all.to_vec()).for_names().map(|at| at.port());
        let (http, https) = (listener(8080, true, false), listener(8443, true, true));
        let gateway = listener(80, false, false);
        assert_eq!(port(&[http, https.clone()]), Some(8080));
        assert_eq!(port(&[https.clone(), gateway]), Some(80));
        assert_eq!(port(&[https]), None);
    }

    #[test]
    fn wildcard_listeners_accept_only_local_addresses() {
        check("127.0.0.1", "127.0.0.1", true);
        check("127.0.0.1", "127.0.0.2", false);
        check("127.0.0.1", "0.0.0.0", true);
        check("127.0.0.1", "::ffff:127.0.0.1", true);
        check("127.0.0.1", "::1", false);
        check("0.0.0.0", "127.255.0.3", true);
        check("0.0.0.0", "192.0.2.1", false);
        check("0.0.0.0", "::1", false);
        check("::", "127.0.0.1", true);
        check("::", "::1", true);
        check("::", "::", true);
        check("::", "2001:db8::1", false);
        check("::ffff:127.0.0.1", "127.0.0.1", true);
    }
}
