//! Accepts connections and assigns them to shards.
//!
//! Shard 0 accepts. The proxies' connections go to the shards in rotation. Those of Redis clients are
//! only queued here, for the cache.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use cache::shard::NewAddresses;
use driver::net;
use driver::net::trusted::TrustedProxies;
use driver::{Driver, Listener, ListenerId, Socket};
use driver::{Owner, Service};
use host_info::descriptors::Supply;
use rustix::io::Errno;
use shards::command::Shard;
use shards::ids::ShardId;
use shards::session::ServerMode;
use shards::settings::{BindAddress, Settings};
use shards::time::Nanos;

use super::dispatch::{Arrival, Dispatcher};
use super::front::{ConfiguredListeners, FrontContext, FrontMessage, Proxies};
use super::message::AcceptedConn;
use super::proxy_headers::{AwaitedHeaders, Outcome};
use super::rotation::Rotation;
use super::shortage;

/// The plaintext, standalone Redis listener.
const RESP: Listener = Listener { service: Service::Resp(ServerMode::Standalone), tls: None };

/// Maximum number of connections admitted per event loop iteration: about 150 us.
const ACCEPTS_PER_TURN: usize = 64;

/// A shard's listeners, and the accepted connections that have not been handed to a protocol yet.
pub(super) struct Acceptor {
    /// The listeners, indexed by [`ListenerId`]; `None` for a closed one.
    listeners: Vec<Option<Listener>>,
    arrivals: VecDeque<(Socket, Listener)>,
    /// The new connections of Redis clients.
    pub(super) redis_arrivals: VecDeque<(Socket, Listener)>,
    /// Whether the Redis listeners are stopped, because those connections wait for a long command.
    has_stopped_redis: bool,
    /// The plaintext Redis listeners, one per address of the `bind` setting.
    resp: Vec<(IpAddr, ListenerId)>,
    bind: String,
    /// Connections from trusted proxies that await their PROXY protocol header.
    awaited_headers: AwaitedHeaders,
    dispatcher: Dispatcher,
    trusted: Arc<TrustedProxies>,
    http_rotation: Rotation,
    tcp_rotation: Rotation,
    last_warning: Nanos,
}

impl Acceptor {
    /// Creates an acceptor without listeners.
    pub(super) fn new() -> Self {
        Self {
            listeners: Vec::new(),
            arrivals: VecDeque::new(),
            redis_arrivals: VecDeque::new(),
            has_stopped_redis: false,
            resp: Vec::new(),
            bind: String::new(),
            awaited_headers: AwaitedHeaders::default(),
            dispatcher: Dispatcher::default(),
            trusted: Arc::default(),
            http_rotation: Rotation::default(),
            tcp_rotation: Rotation::default(),
            last_warning: Nanos(0),
        }
    }

    /// Registers a listener.
    pub(super) fn add(&mut self, id: ListenerId, listener: Listener) {
        let index = usize::from(id.0);
        if self.listeners.len() <= index {
            self.listeners.resize(index + 1, None);
        }
        self.listeners[index] = Some(listener);
    }

    /// Records the addresses of the Redis listeners at startup.
    pub(super) fn note_addresses(&mut self, settings: &Settings, addresses: &NewAddresses) {
        self.bind.clone_from(&settings.bind);
        let resp = (0..).map(ListenerId).zip(&self.listeners).filter(|(_, it)| **it == Some(RESP));
        let resp = resp.map(|(id, _)| id);
        self.resp = settings.addresses().map(|address| address.ip).zip(resp).collect();
        addresses.set_open(self.open_addresses());
    }

    fn open_addresses(&self) -> Vec<IpAddr> {
        self.resp.iter().map(|(ip, _)| *ip).collect()
    }

    /// Opens and closes Redis listeners to match the `bind` setting.
    pub(super) fn follow_addresses(
        &mut self,
        driver: &mut impl Driver,
        shard: &Shard,
        addresses: &NewAddresses,
    ) {
        if shard.settings.bind == self.bind || shard.id != ShardId(0) {
            return;
        }
        self.bind.clone_from(&shard.settings.bind);
        let (port, wanted) = (shard.settings.port, shard.settings.addresses());
        let wanted: Vec<BindAddress> = wanted.collect();
        let is_wanted = |ip: &IpAddr| wanted.iter().any(|address| address.ip == *ip);
        for (_, id) in self.resp.extract_if(.., |(ip, _)| !is_wanted(ip)) {
            self.listeners[usize::from(id.0)] = None;
            driver.close_listener(id);
        }
        for BindAddress { ip, is_optional } in wanted {
            if self.resp.iter().any(|(open, _)| *open == ip) || addresses.is_skipped(ip) {
                continue;
            }
            // The socket is missing if the address was closed after CONFIG SET had seen it open.
            let socket =
                addresses.take(ip).map_or_else(|| net::listen_once(SocketAddr::new(ip, port)), Ok);
            let mut listens = |socket: TcpListener| driver.listen(Arc::new(socket.into()));
            match socket.and_then(|socket| listens(socket).map_err(|error| error.to_string())) {
                Ok(id) => {
                    self.add(id, RESP);
                    self.resp.push((ip, id));
                }
                Err(_) if is_optional => {}
                Err(error) => tracing::error!(%error, "cannot listen for Redis clients on {ip}"),
            }
        }
        addresses.set_open(self.open_addresses());
    }

    /// Opens and closes the proxy listeners on shard 0 to match a configuration. Continues after an
    /// error, and returns the first one.
    pub(super) fn update<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        configured: ConfiguredListeners,
    ) -> io::Result<()> {
        if cx.proxy.shard != ShardId(0) {
            return Ok(());
        }
        let ConfiguredListeners { trusted, sockets: wanted, roles } = configured;
        self.dispatcher
            .configure(wanted.iter().map(|(listener, _)| *listener).zip(roles).collect());
        self.trusted = trusted;
        let mut open = vec![None; wanted.len()];
        for (listener, id) in self.listeners.iter().zip(0..) {
            let number = listener.as_ref().and_then(|listener| listener.service.configured());
            if let Some(place) = number.and_then(|number| open.get_mut(number)) {
                *place = Some(ListenerId(id));
            }
        }
        let mut outcome = Ok(());
        // Open before closing, so that no listener ID is reused within this turn.
        for (open, (wanted, socket)) in open.iter().zip(&wanted) {
            match (open, socket) {
                // The listener's protocol may have changed.
                (Some(id), Some(_)) => self.add(*id, *wanted),
                (None, Some(socket)) => match cx.proxy.driver.listen(socket.clone()) {
                    Ok(id) => self.add(id, *wanted),
                    Err(error) => outcome = outcome.and(Err(error)),
                },
                (_, None) => {}
            }
        }
        for (open, (_, socket)) in open.iter().zip(&wanted) {
            if let (Some(id), None) = (open, socket) {
                self.listeners[usize::from(id.0)] = None;
                cx.proxy.driver.close_listener(*id);
            }
        }
        outcome
    }

    /// Pauses or resumes each listener, depending on its service.
    pub(super) fn set_accepting(
        &mut self,
        driver: &mut impl Driver,
        accepts: impl Fn(Service) -> bool,
    ) {
        self.has_stopped_redis = false;
        for (listener, id) in self.listeners.iter().zip(0..) {
            if let Some(listener) = listener {
                driver.set_accepting(ListenerId(id), accepts(listener.service));
            }
        }
    }

    /// Stops accepting Redis clients once enough of them wait for a long command. Further ones stay in
    /// the kernel's backlog, where they take no descriptors from the proxies.
    pub(super) fn limit_redis_arrivals(&mut self, driver: &mut impl Driver) {
        if self.redis_arrivals.len() >= ACCEPTS_PER_TURN && !self.has_stopped_redis {
            self.set_accepting_redis(driver, false);
        }
    }

    /// Undoes [`Self::limit_redis_arrivals`].
    pub(super) fn resume_redis_listeners(&mut self, driver: &mut impl Driver) {
        if self.has_stopped_redis {
            self.set_accepting_redis(driver, true);
        }
    }

    fn set_accepting_redis(&mut self, driver: &mut impl Driver, accepts: bool) {
        self.has_stopped_redis = !accepts;

        for (listener, id) in self.listeners.iter().zip(0..) {
            if listener.is_some_and(|it| it.service.owner() == Owner::Resp) {
                driver.set_accepting(ListenerId(id), accepts);
            }
        }
    }

    /// Queues an accepted socket, or drops it if its listener has just been closed.
    pub(super) fn arrived(&mut self, listener: ListenerId, socket: Socket) {
        let Some(&Some(listener)) = self.listeners.get(usize::from(listener.0)) else { return };

        match listener.service.owner() {
            Owner::Http | Owner::Tcp => self.arrivals.push_back((socket, listener)),
            _ => self.redis_arrivals.push_back((socket, listener)),
        }
    }

    /// Number of accepted connections that await admission.
    #[inline]
    pub(super) fn waiting(&self) -> usize {
        self.arrivals.len() + self.redis_arrivals.len()
    }

    /// Whether [`Self::accept_some`] may have work.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.arrivals.is_empty() || self.is_polling()
    }

    #[inline]
    fn is_polling(&self) -> bool {
        !self.awaited_headers.is_empty() || !self.dispatcher.is_empty()
    }

    /// Admits up to `ACCEPTS_PER_TURN` connections, and those whose header or ClientHello has
    /// arrived.
    #[inline(never)]
    pub(super) fn accept_some<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        proxies: &mut Proxies,
        rejects: bool,
    ) {
        for _ in 0..self.arrivals.len().min(ACCEPTS_PER_TURN) {
            let Some((socket, listener)) = self.arrivals.pop_front() else { return };
            if !self.is_announced(&socket, listener) {
                self.accept_one(cx, proxies, rejects, (socket, listener, None));
            } else if !self.awaited_headers.add(socket, listener, cx.proxy.now.mono) {
                self.refuse_header(cx);
            }
        }
        while let Some(outcome) = self.awaited_headers.next_done(cx.proxy.now.mono) {
            match outcome {
                Outcome::Known(socket, listener, origin) => {
                    self.accept_one(cx, proxies, rejects, (socket, listener, origin));
                }
                Outcome::Refused => self.refuse_header(cx),
            }
        }
        for arrival in self.dispatcher.take_ready(cx.proxy.now.mono) {
            self.admit(cx, proxies, rejects, arrival);
        }
        cx.handle().loop_stats.refused_dispatch.add(self.dispatcher.take_refused());
    }

    /// When to poll next for a PROXY protocol header or a ClientHello.
    #[inline]
    pub(super) fn next_poll(&self) -> Option<Nanos> {
        if !self.is_polling() {
            return None;
        }
        self.awaited_headers.next_poll().into_iter().chain(self.dispatcher.next_poll()).min()
    }

    /// Whether a new connection must start with a PROXY protocol header.
    fn is_announced(&self, socket: &Socket, listener: Listener) -> bool {
        let is_proxied = listener.service.configured().is_some();
        self.trusted.send_header
            && is_proxied
            && socket.peer_address().is_some_and(|peer| self.trusted.has(peer.ip()))
    }

    fn refuse_header<D: Driver>(&mut self, cx: &FrontContext<'_, D>) {
        cx.handle().loop_stats.refused_header.add(1);
        if cx.proxy.now.mono.since(self.last_warning) >= Nanos::SECOND {
            self.last_warning = cx.proxy.now.mono;
            tracing::warn!(
                "a trusted proxy has sent no header of the PROXY protocol (--proxy-protocol)"
            );
        }
    }

    fn accept_one<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        proxies: &mut Proxies,
        rejects: bool,
        arrival: Arrival,
    ) {
        if let Some(arrival) = self.dispatcher.add(arrival, cx.proxy.now.mono) {
            self.admit(cx, proxies, rejects, arrival);
        }
    }

    fn admit<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        proxies: &mut Proxies,
        rejects: bool,
        (socket, listener, origin): Arrival,
    ) {
        let supply = socket.descriptor_supply();
        if supply != Supply::Ample {
            proxies.free_descriptors(cx);
        }

        let system = listener.service.owner();
        if let Some(shortage) = shortage::check(cx.node, system, supply, proxies.has_routes()) {
            return proxies.refuse(cx, listener, socket, shortage);
        }

        let admitted = proxies.admit(cx, listener, socket, rejects);
        let Some((socket, client)) = admitted else { return };
        self.place(cx, proxies, AcceptedConn { socket, client, listener, origin });
    }

    /// Passes a new connection to the shard that is to serve it.
    fn place<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        proxies: &mut Proxies,
        conn: AcceptedConn,
    ) {
        let load = |shard: usize| cx.node[shard].turns.load_percent(cx.proxy.now.mono);
        let shard = match conn.listener.service.owner() {
            Owner::Tcp => self.tcp_rotation.choose(cx.node.len(), load),
            _ => self.http_rotation.choose(cx.node.len(), load),
        };

        match &mut cx.links {
            Some(links) if shard != cx.proxy.shard => {
                links.post(shard, FrontMessage::Connection(conn))
            }
            _ => proxies.adopt(cx, conn),
        }
    }

    /// Handles a failed accept. The driver retries after a pause.
    pub(super) fn failed<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        proxies: Option<&mut Proxies>,
        error: &io::Error,
    ) {
        let stats = &cx.handle().loop_stats;
        let full = [Errno::MFILE, Errno::NFILE]
            .contains(&Errno::from_io_error(error).unwrap_or(Errno::IO));
        if full {
            stats.refused_descriptors.add(1);
            proxies.into_iter().for_each(|proxies| proxies.free_descriptors(cx));
        } else {
            stats.refused_accepts.add(1);
        }
        if cx.proxy.now.mono.since(self.last_warning).0 >= Nanos::SECOND.0 {
            self.last_warning = cx.proxy.now.mono;
            if full {
                tracing::warn!(
                    "out of file descriptors: clients wait; raise `ulimit -n` or LimitNOFILE"
                );
            } else {
                tracing::warn!(%error, "accepting failed");
            }
        }
    }
}
