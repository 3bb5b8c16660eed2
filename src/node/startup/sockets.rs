//! Binds the node's listening sockets, before anything else starts.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use documents::{Loaded, Summary};
use driver::net;
use driver::tls::TlsProfile;
use driver::{Listener, Service};
use shards::session::ServerMode;
use shards::settings::Settings;

use crate::node::cluster::ports::{self, Cluster};
use crate::node::config::listeners::{Listeners, OnFault};
use crate::node::config::quic_ports::{InheritedQuic, QuicBinder};
use crate::node::options::{Listen, ServeOptions};
use crate::node::upgrade::SharedSocket;

/// All listening sockets of a node.
pub(crate) struct BoundSockets {
    pub(crate) resp: Option<TcpListener>,
    pub(crate) resp_tls: Option<TcpListener>,
    pub(crate) resp_socket: Option<UnixListener>,
    /// Additional listeners: for the remaining addresses of `bind`, for memcached, and for
    /// `--resp-direct`.
    pub(crate) further: Vec<(TcpListener, Listener)>,
    /// One listener per shard, or empty if the cluster ports are off.
    pub(crate) cluster: Vec<TcpListener>,
    pub(crate) cluster_tls: Vec<TcpListener>,
    pub(crate) http: Listeners,
    pub(crate) rls: Option<TcpListener>,
    pub(crate) admin: Option<TcpListener>,
    pub(crate) admin_tls: Option<TcpListener>,
    pub(crate) health: Option<TcpListener>,
    pub(crate) mesh_gateway: Option<TcpListener>,
    pub(crate) sentinel: Option<TcpListener>,
    pub(crate) ports: PortRegistry,
}

impl BoundSockets {
    /// Duplicates all listening sockets except the proxy's, for an upgrade.
    pub(crate) fn share(&self) -> std::io::Result<Vec<SharedSocket>> {
        let tcp = [
            ("--resp", self.resp.as_slice()),
            ("--resp-tls", self.resp_tls.as_slice()),
            ("--cluster", self.cluster.as_slice()),
            ("--cluster-tls", self.cluster_tls.as_slice()),
            ("--rls", self.rls.as_slice()),
            ("--admin", self.admin.as_slice()),
            ("--admin-tls", self.admin_tls.as_slice()),
            ("--health", self.health.as_slice()),
            ("--mesh-gateway", self.mesh_gateway.as_slice()),
            ("--sentinel", self.sentinel.as_slice()),
        ];
        let tcp =
            tcp.into_iter().flat_map(|(flag, all)| all.iter().map(move |it| (flag, it.as_fd())));
        let unix = self.resp_socket.iter().map(|socket| (SharedSocket::UNIX, socket.as_fd()));
        let further = self.further.iter().map(|(socket, listener)| {
            let flag = match listener.service {
                Service::Memcached => "--memcached",
                Service::Direct => "--resp-direct",
                Service::RespProxy => "--resp-proxy",
                _ => "bind",
            };
            (flag, socket.as_fd())
        });
        tcp.chain(further)
            .chain(unix)
            .map(|(flag, fd)| {
                Ok(SharedSocket { label: flag.into(), fd: Arc::new(fd.try_clone_to_owned()?) })
            })
            .collect()
    }
}

/// The bound addresses and hints that the startup banner prints.
pub(crate) struct Addresses {
    pub(crate) resp: Option<SocketAddr>,
    pub(crate) resp_tls: Option<SocketAddr>,
    pub(crate) memcached: Option<SocketAddr>,
    pub(crate) resp_proxy: Option<SocketAddr>,
    pub(crate) cluster: Vec<SocketAddr>,
    pub(crate) cluster_tls: Vec<SocketAddr>,
    /// Why the default cluster ports are not open, unless the user turned them off.
    pub(crate) no_cluster: Option<String>,
    /// A banner line for each proxy listener.
    pub(crate) http: Vec<String>,
    /// Lines of the startup banner that summarize the configuration and say how to change it.
    pub(crate) configured: Vec<String>,
    /// An example command that reaches a configured route.
    pub(crate) request: Option<String>,
    pub(crate) no_http: Option<String>,
    pub(crate) rls: Option<SocketAddr>,
    pub(crate) admin: Option<SocketAddr>,
    pub(crate) admin_tls: Option<SocketAddr>,
    pub(crate) resp_direct: Option<SocketAddr>,
    pub(crate) sentinel: Option<SocketAddr>,
}

impl Addresses {
    /// All addresses that serve Redis clients.
    pub(crate) fn for_keys(&self) -> impl Iterator<Item = &SocketAddr> {
        let cluster = self.cluster.iter().chain(&self.cluster_tls);
        self.resp
            .iter()
            .chain(&self.resp_tls)
            .chain(&self.resp_direct)
            .chain(&self.sentinel)
            .chain(&self.resp_proxy)
            .chain(cluster)
    }
}

/// Binds all listeners, reusing those `inherited` from the previous process.
///
/// # Errors
/// Returns a one-line message that says what is wrong and what to do.
pub(crate) fn open(
    options: &ServeOptions,
    loaded: &Loaded,
    shards: u16,
    on_fault: OnFault,
    inherited: &[SharedSocket],
    inherited_quic: InheritedQuic,
) -> Result<(BoundSockets, Addresses), String> {
    let (inherited_sockets, server) = (inherited.to_vec(), options.redis_server.as_deref());
    let mut taken = PortRegistry {
        bound: Vec::new(),
        inherited: inherited_sockets,
        is_v6_only: server.is_some(),
        quic: QuicBinder::new(shards.into(), inherited_quic),
    };
    let resp = taken.listen_for_flag("--resp", options.resp.address())?;
    let resp_tls = taken.listen_for_flag("--resp-tls", options.resp_tls_address())?;
    let further = open_further(options, &mut taken)?;
    let address_for = |service| {
        let found = further.iter().find(|(_, listener)| listener.service == service);
        found.map(|(socket, _)| address_of(socket)).transpose()
    };
    let rls = taken.listen_for_flag("--rls", options.rls)?;
    let (mut http, no_http) =
        Listeners::open(options.http, options.https_address(), loaded, &mut taken, on_fault)?;
    let has_http3 = options.http3 || loaded.proxy_settings.http3;
    http.bind_quic(has_http3, &mut taken.quic, on_fault).map_err(|error| error.to_string())?;
    taken.quic.release_inherited();
    let admin = taken.listen_for_flag("--admin", options.admin.address())?;
    let admin_tls = taken.listen_for_flag("--admin-tls", options.admin_tls)?;
    let health = taken.listen_for_flag("--health", options.health)?;
    let mesh_gateway = taken.listen_for_flag("--mesh-gateway", options.mesh_gateway)?;
    let replica = &options.replica;
    let sentinel =
        taken.listen_plain_or_tls("--sentinel", replica.sentinel, replica.sentinel_tls)?;
    let key_shards = shards.min(options.key_shards.fixed().unwrap_or(shards));
    let cluster_tls = Cluster::open_tls(options.cluster_tls, key_shards, &mut taken)?;
    // Last, so that the default cluster ports cannot take a port that the user has named.
    let cluster = Cluster::open(options.cluster_flag(), key_shards, &mut taken)?;
    let resp_socket = open_unix_socket(options, inherited)?;
    let example = loaded.example.as_ref();
    let request = example.and_then(|it| {
        let at = http.at(it.port)?;
        Some(it.command(at, http.is_tls(at)))
    });
    let addresses = Addresses {
        resp: resp.as_ref().map(address_of).transpose()?,
        resp_tls: resp_tls.as_ref().map(address_of).transpose()?,
        memcached: address_for(Service::Memcached)?,
        resp_proxy: address_for(Service::RespProxy)?,
        cluster: cluster.addresses,
        cluster_tls: cluster_tls.addresses,
        no_cluster: cluster.missing,
        http: http.described(),
        configured: configured(options, &loaded.summary),
        request,
        no_http,
        rls: rls.as_ref().map(address_of).transpose()?,
        admin: admin.as_ref().map(address_of).transpose()?,
        admin_tls: admin_tls.as_ref().map(address_of).transpose()?,
        resp_direct: address_for(Service::Direct)?,
        sentinel: sentinel.as_ref().map(address_of).transpose()?,
    };
    let (cluster, cluster_tls) = (cluster.listeners, cluster_tls.listeners);
    let ports = PortRegistry { inherited: Vec::new(), ..taken };
    let sockets = BoundSockets {
        resp,
        resp_tls,
        resp_socket,
        further,
        cluster,
        cluster_tls,
        http,
        rls,
        admin,
        admin_tls,
        health,
        mesh_gateway,
        sentinel,
        ports,
    };
    Ok((sockets, addresses))
}

/// Binds the listeners of [`BoundSockets::further`].
fn open_further(
    options: &ServeOptions,
    taken: &mut PortRegistry,
) -> Result<Vec<(TcpListener, Listener)>, String> {
    let (mut further, server) = (Vec::new(), options.redis_server.as_deref());
    for (first, tls) in
        [(options.resp.address(), None), (options.resp_tls_address(), Some(TlsProfile::Resp))]
    {
        let Some(first) = first else { continue };
        for ip in server.iter().flat_map(|server| server.addresses.iter().skip(1)) {
            let listener = Listener { service: Service::Resp(ServerMode::Standalone), tls };
            further.push((taken.listen("bind", (*ip, first.port()).into())?, listener));
        }
    }
    let replica = &options.replica;
    for (flag, service, plain, secure) in [
        ("--memcached", Service::Memcached, options.memcached.address, None),
        ("--resp-proxy", Service::RespProxy, options.resp_proxy, options.resp_proxy_tls),
        ("--resp-direct", Service::Direct, replica.resp_direct, replica.resp_direct_tls),
    ] {
        let listener = Listener { service, tls: secure.map(|_| TlsProfile::Resp) };
        further.extend(taken.listen_plain_or_tls(flag, plain, secure)?.map(|it| (it, listener)));
    }
    Ok(further)
}

fn open_unix_socket(
    options: &ServeOptions,
    inherited: &[SharedSocket],
) -> Result<Option<UnixListener>, String> {
    let Some(path) = options.resp_socket.as_deref() else { return Ok(None) };
    let mode = options.redis_server.as_deref().and_then(|server| server.socket_mode);
    let socket = match inherited.iter().find(|socket| socket.label == SharedSocket::UNIX) {
        Some(socket) => socket.fd.try_clone().map(Into::into),
        None => super::unix_socket::listen(path, mode),
    };
    socket.map(Some).map_err(|error| format!("--resp-socket {}: {error}", path.display()))
}

/// Banner lines with the number of routes and jobs, and how to change them.
fn configured(options: &ServeOptions, summary: &Summary) -> Vec<String> {
    let count = |n: usize, what: &str| format!("{n} {what}{}", if n == 1 { "" } else { "s" });
    let mut lines = Vec::new();
    if summary.routes > 0 {
        let endpoints = count(summary.endpoints, "endpoint");
        lines.push(format!("{} to {endpoints}", count(summary.routes, "route")));
    }
    if summary.jobs > 0 {
        lines.push(format!("{}; `corelane job ls` lists them", count(summary.jobs, "job")));
    }
    let has_none = lines.is_empty() && options.http != Some(Listen::Off);
    if !options.config.is_empty() {
        if has_none {
            lines.push("no routes in the configuration files".into());
        }
        lines.push(format!("to reload changed files: kill -HUP {}", std::process::id()));
    } else if has_none && !options.kubernetes.is_enabled {
        let how = "no routes yet; add them with `corelane apply -f FILE`, or start with --proxy \
                   http://ADDRESS:PORT";
        lines.push(how.into());
    }
    lines
}

/// The addresses that this node has bound, each with the flag or listener that owns it.
#[derive(Clone, Default)]
pub(crate) struct PortRegistry {
    bound: Vec<(String, SocketAddr)>,
    /// Sockets of the previous process that are not in use yet.
    inherited: Vec<SharedSocket>,
    /// Whether a socket bound to `::` accepts only IPv6, as Redis' sockets do.
    is_v6_only: bool,
    pub(crate) quic: QuicBinder,
}

impl PortRegistry {
    /// Binds a listener on behalf of `what`, a flag or a Gateway listener.
    ///
    /// # Errors
    /// Returns a one-line error message, which says so if this node itself holds the port.
    pub(crate) fn listen(&mut self, what: &str, at: SocketAddr) -> Result<TcpListener, String> {
        let bind = if self.is_v6_only && at.is_ipv6() { net::listen_once } else { net::listen_on };
        let listener = self.inherit(what, at).map_or_else(|| bind(at), Ok);
        let listener = listener.map_err(|reason| match self.holder(at) {
            Some((holder, address)) => {
                format!("cannot listen on {at}: {holder} listens on {address}; choose another")
            }
            None => reason,
        })?;
        self.bound.push((what.to_owned(), address_of(&listener)?));
        Ok(listener)
    }

    fn listen_for_flag(
        &mut self,
        flag: &str,
        at: Option<SocketAddr>,
    ) -> Result<Option<TcpListener>, String> {
        at.map(|at| self.listen(flag, at).map_err(|reason| format!("{flag}: {reason}"))).transpose()
    }

    /// Binds the address of `flag`, or else that of its variant with TLS.
    fn listen_plain_or_tls(
        &mut self,
        flag: &str,
        plain: Option<SocketAddr>,
        secure: Option<SocketAddr>,
    ) -> Result<Option<TcpListener>, String> {
        let suffix = if secure.is_some() { "-tls" } else { "" };
        let listener = plain.or(secure).map(|at| self.listen(flag, at)).transpose();
        listener.map_err(|reason| format!("{flag}{suffix}: {reason}"))
    }

    /// Takes a listening socket inherited from the old process of an upgrade: the one bound to `at`
    /// or, if `at` has port 0, the one that the flag `label` had opened.
    fn inherit(&mut self, label: &str, at: SocketAddr) -> Option<TcpListener> {
        let index = self.inherited.iter().position(|socket| {
            let address = rustix::net::getsockname(&socket.fd).ok();
            let address = address.and_then(|address| SocketAddr::try_from(address).ok());
            address == Some(at) || at.port() == 0 && socket.label == label
        })?;
        let socket = self.inherited.remove(index).fd.try_clone().ok()?;
        // Earlier releases set this on each connection instead.
        net::keep_alive(socket.as_fd(), net::CLIENT_KEEP_ALIVE_SECONDS);
        Some(socket.into())
    }

    /// Removes the entry of a listener that was closed.
    pub(crate) fn forget(&mut self, address: SocketAddr) {
        self.bound.retain(|(_, there)| *there != address);
    }

    /// The registered listener whose address conflicts with `at`, including wildcard addresses.
    fn holder(&self, at: SocketAddr) -> Option<&(String, SocketAddr)> {
        let both = |other: &SocketAddr| {
            let any = other.ip().is_unspecified() || at.ip().is_unspecified();
            other.port() == at.port() && (any || other.ip() == at.ip())
        };
        self.bound.iter().find(|(_, address)| both(address))
    }
}

/// Rejects non-loopback Redis listeners without a password, like Redis' protected mode.
pub(crate) fn require_password(options: &ServeOptions, settings: &Settings) -> Result<(), String> {
    if options.redis_server.is_some() {
        return Ok(()); // `protected-mode` applies instead
    }
    let cluster = options.cluster.and_then(|it| it.address()).unwrap_or(ports::DEFAULT);
    for (flag, address) in [
        ("--resp", options.resp.address()),
        ("--resp-tls", options.resp_tls_address()),
        ("--resp-proxy", options.resp_proxy),
        ("--resp-proxy-tls", options.resp_proxy_tls),
        ("--cluster", Some(cluster)),
        ("--cluster-tls", options.cluster_tls),
    ] {
        if let Some(address) = address.filter(|address| !address.ip().is_loopback())
            && settings.requirepass.is_empty()
        {
            return Err(format!(
                "{flag} {address}: open to the network without a password; add \
                 --requirepass-file or listen on 127.0.0.1"
            ));
        }
    }
    if let Listen::At(admin) = options.admin
        && !admin.ip().is_loopback()
    {
        return Err(format!(
            "--admin {admin}: anybody could read there; listen on 127.0.0.1, and open --admin-tls to \
             other machines"
        ));
    }
    Ok(())
}

pub(crate) fn address_of(listener: &std::net::TcpListener) -> Result<SocketAddr, String> {
    listener.local_addr().map_err(|error| format!("a listener has no address: {error}"))
}
