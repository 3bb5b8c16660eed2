//! Connects a TCP client to an endpoint, and fails over to others.

#![forbid(unsafe_code)]

use std::net::IpAddr;

use driver::net::client_hello::peek_server_name;
use driver::net::proxy_protocol::{self, ForwardedAddresses, Version};
use driver::tls::UpstreamTls;
use driver::{ConnKey, Driver, Listener, Owner, Socket, address_swap};
use http_codec::write::Address;
use routing::balance;
use routing::config::RuleId;
use routing::route;

use super::TcpProxy;
use super::relay::{AcceptedClient, CloseReason, Link, Relay};
use crate::Context;
use crate::backend::balancer::Balancer;
use crate::backend::dial::{dial, dial_as};
use crate::backend::target::Target;
use crate::observe::access_log;
use crate::policy::circuit_breaker::Rejection;
use crate::profile::connect_timeout;
use crate::{Direction, ListenerRole, ProxyError};

/// Maximum connection attempts for one client.
const MAX_CONNECTS: u8 = 3;

/// A placeholder request that matches the only rule of a TCP listener.
const ANYTHING: route::Request<'_> =
    route::Request { host: b"", path: b"/", query: b"", method: b"" };

impl TcpProxy {
    /// Starts a relay for an accepted client, or resets it if it has no destination.
    pub(super) fn take_over<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        (socket, origin): (Socket, Option<Box<ForwardedAddresses>>),
        listener: Listener,
        number: u16,
    ) {
        self.stats.accepted.add(1);
        let is_redirected = origin.is_some();
        let (peer, local) = match origin {
            Some(origin) => (Some(origin.client), Some(origin.server)),
            None => socket.addresses(),
        };
        let is_passthrough = self.served.get().role(number) == Some(&ListenerRole::TlsPassthrough);
        let peeked_name = is_passthrough.then(|| peek_server_name(&socket).unwrap_or_default());
        let is_inbound = self.served.get().direction(number) == Some(Direction::Inbound);
        let keeps_address = is_inbound && is_redirected && address_swap::is_available(&socket);
        let opened = peer.and_then(|peer| Some((peer, cx.accept(socket, listener).ok()?)));
        let Some((client, key)) = opened else { return self.count_departure() };
        self.stats.connections.set(self.stats.connections.get() + 1);
        let wall_us = self.now.wall_us;
        let accepted = AcceptedClient { listener: number, client, server: local, wall_us };
        let mut relay = Box::new(Relay::new(key, &accepted, self.now.mono));
        relay.is_inbound = is_inbound;
        relay.keeps_address = keeps_address;
        relay.is_mesh = !is_passthrough && self.served.get().role(number).is_some();
        relay.is_member = self.served.get().has_members(number, listener.tls.is_some());
        if listener.tls.is_none() {
            return self.find_server(cx, relay, &accepted, peeked_name.as_deref());
        }
        relay.accepted = Some(Box::new(accepted));
        self.relays.put(relay);
    }

    /// Selects and dials an endpoint, after the client's TLS handshake if it has one. Resets the
    /// client on failure.
    fn find_server<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        accepted: &AcceptedClient,
        peeked_name: Option<&str>,
    ) {
        let name = peeked_name.or(cx.driver.server_name(relay.client.key)).unwrap_or_default();
        let certificate = cx.driver.certificate(relay.client.key);
        let rule = self.rule_of(accepted.listener, name);
        self.begin_record(&mut relay, accepted, rule);
        let is_distrusted =
            relay.is_member && self.served.get().distrusts_caller(cx.driver, relay.client.key);
        let target = match rule {
            Some(_) if is_distrusted => Err(CloseReason::Denied),
            Some(rule) => self
                .check_access(&mut relay, rule, certificate)
                .and_then(|()| self.first_target(&mut relay, rule, accepted.client.ip()))
                .and_then(|target| self.redirect(&mut relay, accepted, target)),
            None => Err(CloseReason::NoRoute),
        };
        if let (Ok(target), Some(server)) = (&target, accepted.server) {
            let origin = ForwardedAddresses { client: accepted.client, server };
            self.announce(&mut relay, target, origin);
        }
        match target {
            Ok(target) => self.connect_in_turn(cx, relay, target),
            Err(cause) => self.reset(cx, relay, cause),
        }
    }

    /// Makes the first connection attempt of a relay, or sets its timer to try that later.
    pub(super) fn connect_in_turn<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        target: Target,
    ) {
        let waited = self.now.mono.since(relay.started);
        let pause = self.handshakes.pause(self.served.get(), &target, waited);
        if let Some(pause) = pause.filter(|_| relay.is_member) {
            relay.target = Some(target);
            self.alarm(&mut relay, pause);
            return self.relays.put(relay);
        }

        match self.connect(cx, &mut relay, target) {
            Ok(()) => self.relays.put(relay),
            Err(cause) => self.reset(cx, relay, cause),
        }
    }

    /// Starts the connection's access log line, if the access log is enabled.
    pub(super) fn begin_record(
        &mut self,
        relay: &mut Relay,
        accepted: &AcceptedClient,
        rule: Option<RuleId>,
    ) {
        if !self.logs {
            return;
        }
        let (id, address) = (self.random.id(), Address::of(accepted.client.ip().to_canonical()));
        let served = self.served.get();
        let started = access_log::Connection {
            wall_us: accepted.wall_us,
            id: id.text(),
            client: address.text(),
            port: accepted.server.map_or(0, |server| server.port()),
            route: rule.map_or("", |rule| served.config.rule(rule).route()),
        };
        self.buffers.fill(&mut relay.record);
        access_log::begin_connection(&mut relay.record, &started);
    }

    /// Writes the PROXY protocol header ahead of the client's bytes, if the backend expects one.
    fn announce(&mut self, relay: &mut Relay, target: &Target, origin: ForwardedAddresses) {
        let backend = self.served.get().config.backend(target.backend);
        let Some(version) = backend.announces().map(Version::from) else { return };
        if target.uses_tls {
            return proxy_protocol::write(&mut relay.preface, version, origin);
        }
        self.buffers.fill(&mut relay.server.out.bytes);
        proxy_protocol::write(&mut relay.server.out.bytes, version, origin);
        relay.server.out.account(&mut self.pending);
    }

    /// The rule for a listener and a TLS server name, which may be empty.
    pub(super) fn rule_of(&self, listener: u16, name: &str) -> Option<RuleId> {
        let served = self.served.get();
        let port = served.ports.get(usize::from(listener)).copied().flatten()?;
        let request = route::Request { host: name.as_bytes(), ..ANYTHING };
        route::find(&served.config, port, &request, &()).ok()
    }

    fn first_target(
        &mut self,
        relay: &mut Relay,
        rule: RuleId,
        client: IpAddr,
    ) -> Result<Target, CloseReason> {
        let (served, random) = (self.served.get(), self.random.next());
        let backend =
            route::pick(&served.config, rule, random).map_err(|_| CloseReason::NoEndpoint)?;
        relay.ticket = served.enter(backend, self.now.mono).map_err(|reason| match reason {
            Rejection::Full => CloseReason::Overloaded,
            Rejection::Open => CloseReason::CircuitOpen,
        })?;
        // The address is the only hash key that a TCP client has.
        let key = match served.config.backend(backend).hash_key() {
            Some(_) => balance::hash(Address::of(client.to_canonical()).text()),
            None => 0,
        };
        let target = self.balancer().choose((rule, backend), key);
        target.map(|target| self.as_relayed(target)).ok_or(CloseReason::NoEndpoint)
    }

    /// Returns `target` with `uses_tls` set for a TCP relay. An endpoint's TLS settings may apply
    /// only to HTTP, in which case the relay forwards bytes without adding TLS.
    fn as_relayed(&self, target: Target) -> Target {
        let uses_tls = match self.served.get().find(&target) {
            Some(endpoint) => endpoint.tls.as_ref().is_some_and(UpstreamTls::secures_tcp),
            None => target.uses_tls,
        };
        Target { uses_tls, ..target }
    }

    fn balancer(&mut self) -> Balancer<'_> {
        Balancer {
            served: self.served.get(),
            pool: &self.pool,
            turns: &mut self.turns,
            random: &mut self.random,
            now: self.now.mono,
        }
    }

    /// Starts connecting to an endpoint, and fails over to others while attempts fail immediately.
    fn connect<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        relay: &mut Relay,
        first: Target,
    ) -> Result<(), CloseReason> {
        let is_program = relay.is_inbound
            || self.served.get().role(relay.listener) == Some(&ListenerRole::OriginalDestination);
        let mut target = Target { is_program, ..first };
        loop {
            relay.tries = relay.tries.saturating_add(1);
            relay.target = Some(target);
            let preface = &relay.preface;
            let security = |tls: &UpstreamTls, to| tls.for_tcp(to, preface.clone());
            let dialled = if relay.keeps_address {
                dial_as(cx, relay.client_ip, &target, Owner::Tcp)
            } else {
                self.dial_tunnel(cx, relay.listener, &target)
                    .unwrap_or_else(|| dial(cx, self.served.get(), &target, Owner::Tcp, security))
            };

            match dialled {
                Ok(key) => {
                    self.stats.upstreams.set(self.stats.upstreams.get() + 1);
                    self.pool.begin(target.slot);
                    self.handshakes.begin(&target);
                    if let Some(endpoint) = self.served.get().find(&target) {
                        self.pool.hold(target.slot, &endpoint.shared, None);
                    }
                    self.links.put(Box::new(Link { key, client: relay.client.key }));
                    relay.server.key = key;
                    (relay.has_server, relay.is_connected) = (true, false);
                    self.alarm(relay, connect_timeout(&self.served.get().settings, &target));
                    return Ok(());
                }
                Err(ProxyError::NoDescriptor) => return Err(CloseReason::NoDescriptor),
                Err(error) => {
                    let cause = match error {
                        ProxyError::NoPort => CloseReason::NoPort,
                        _ => CloseReason::ConnectFailed,
                    };
                    target = self.next_after(relay, target, cause).ok_or(cause)?
                }
            }
        }
    }

    /// Counts a failure towards the ejection of an endpoint.
    pub(super) fn endpoint_failed(&self, target: &Target, error: ProxyError) {
        let is_ejected = self.served.get().endpoint_failed(target, error.into(), self.now.mono);
        self.stats.ejections.add(is_ejected.into());
    }

    /// Records a failed connection attempt, and selects another endpoint if one may be tried.
    fn next_after(&mut self, relay: &Relay, failed: Target, cause: CloseReason) -> Option<Target> {
        let failure = match cause {
            CloseReason::ConnectTimeout => ProxyError::ConnectTimeout,
            CloseReason::UpstreamTls => ProxyError::UpstreamTls,
            CloseReason::NoPort => ProxyError::NoPort,
            _ => ProxyError::ConnectFailed,
        };
        let now = self.now.mono;
        self.endpoint_failed(&failed, failure);
        let next = if relay.tries < MAX_CONNECTS && !relay.is_pinned {
            self.balancer().choose_again(failed)
        } else {
            None
        };
        if next.is_none() && failure != ProxyError::NoPort {
            self.served.get().note_outcome(&failed, true, now);
        }
        next.map(|next| self.as_relayed(next))
    }

    /// Handles a completed connection to an endpoint, or a client's completed TLS handshake.
    pub(super) fn connected<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(mut relay) = self.relays.take(key) {
            return match relay.accepted.take() {
                Some(accepted) => self.find_server(cx, relay, &accepted, None),
                None => self.relays.put(relay),
            };
        }
        let Some(client) = self.links.get(key).map(|link| link.client) else { return };
        let Some(mut relay) = self.relays.take(client) else { return };
        relay.is_connected = true;
        if let Some(target) = &relay.target {
            self.handshakes.end(target);
            self.served.get().endpoint_succeeded(target, relay.started);
            self.served.get().note_outcome(target, false, self.now.mono);
        }
        self.mark(&mut relay.server);
        self.restart_idle_timer(&mut relay);
        self.relays.put(relay);
    }

    /// Fails over after a failed connection attempt. No client data has been sent, so the next
    /// endpoint gets all of it.
    pub(super) fn connect_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut relay: Box<Relay>,
        cause: CloseReason,
    ) {
        self.drop_server(cx, &mut relay);
        let failed = relay.target;
        let next = failed.and_then(|failed| self.next_after(&relay, failed, cause));
        let outcome = match next {
            Some(next) => {
                self.stats.retries.add(1);
                relay.server.reset_for_retry();
                self.connect(cx, &mut relay, next)
            }
            None => Err(cause),
        };
        match outcome {
            Ok(()) => self.relays.put(relay),
            Err(cause) => self.reset(cx, relay, cause),
        }
    }

    /// Records that a client has disconnected.
    pub(super) fn count_departure(&mut self) {
        self.stats.departed.add(1);
        self.gone += 1;
    }
}
