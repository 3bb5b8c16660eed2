//! The TCP proxy: relays bytes unchanged between a client and an endpoint.
//!
//! `relay` holds each pair of connections, `connect` dials, `flow` copies and `close` ends them.
//! Endpoints are selected and ejected as for HTTP. Access log lines are handed to the HTTP proxy's
//! batch.
//!
//! ```text
//! client accepted -> endpoint chosen -> connecting --accepted--> bytes go both ways -> both ended
//!   \-> TLS handshake --^  ^---- another one ----|                                  \-> one reset
//! ```

#![forbid(unsafe_code)]

mod close;
mod connect;
mod flow;
mod mesh;
mod relay;
mod splice;

use std::sync::Arc;

use base::ids::ClientId;
use base::time::{Nanos, Now};
use base::timer_wheel::TimerWheel;

use super::MAX_CLIENTS;
use super::active_config::ActiveConfig;
use super::backend::handshakes::Handshakes;
use super::backend::upstream_pool::UpstreamPool;
use super::batching::Batching;
use super::buffers::Buffers;
use super::observe::access_writer::LineBatch;
use super::observe::request_id::Random;
use crate::Context;
use crate::{Backlog, Capacity};
use driver::conn::{SendList, Table};
use driver::net::proxy_protocol::ForwardedAddresses;
use driver::telemetry::TcpStats;
use driver::{ClientCounts, ConnKey, Driver, Event, Listener, Owner, Service, Socket, Wait};
use lock_free::publish::Subscriber;
use relay::{Link, Relay};

/// Maximum number of timers fired per event loop iteration. Each may close two connections, which
/// takes about 20 us.
const PER_TURN: usize = 16;

/// The inputs for creating a [`TcpProxy`].
pub struct Setup {
    /// The active configuration.
    pub served: Subscriber<ActiveConfig>,
    /// The shard's statistics.
    pub stats: Arc<TcpStats>,
    /// Whether there is an access log.
    pub logs: bool,
    /// Number of file descriptors that the node may use for connections of all kinds.
    pub descriptors: u64,
    /// Seed of the random number generator for connection IDs and load balancing.
    pub seed: u64,
}

/// The TCP proxy of one shard.
pub struct TcpProxy {
    /// Relays by client connection.
    relays: Table<Relay>,
    /// Maps each backend connection to its client connection.
    links: Table<Link>,
    served: Subscriber<ActiveConfig>,
    /// This shard's connection count per endpoint.
    pool: UpstreamPool,
    handshakes: Handshakes,
    /// Round-robin counter of each backend.
    turns: Vec<u64>,
    random: Random,
    buffers: Buffers,
    /// Unsent bytes of all connections.
    pending: usize,
    /// [`Capacity::max_unsent_bytes`] as of the latest turn.
    max_unsent_bytes: usize,
    /// Connections with something to send.
    dirty: SendList,
    /// Decides whether the event loop waits for more events.
    pub batching: Batching,
    /// Relay timers, keyed by client connection.
    wheel: TimerWheel<ConnKey>,
    due: Vec<ConnKey>,
    stats: Arc<TcpStats>,
    logs: bool,
    lines: LineBatch,
    descriptors: u64,
    /// Disconnected clients that are not yet subtracted from the node-wide count.
    gone: u64,
    /// Start time of the latest event loop iteration.
    now: Now,
}

impl TcpProxy {
    /// Creates a TCP proxy without connections. Call it on the thread of its shard.
    pub fn new(setup: Setup, now: Now) -> Self {
        Self {
            relays: Table::default(),
            links: Table::default(),
            served: setup.served,
            pool: UpstreamPool::default(),
            handshakes: Handshakes::default(),
            turns: Vec::new(),
            random: Random::new(setup.seed),
            buffers: Buffers::default(),
            pending: 0,
            max_unsent_bytes: 0,
            dirty: SendList::default(),
            batching: Batching::default(),
            wheel: TimerWheel::new(now.mono.0),
            due: Vec::new(),
            stats: setup.stats,
            logs: setup.logs,
            lines: LineBatch::default(),
            descriptors: setup.descriptors,
            gone: 0,
            now,
        }
    }

    /// Adopts a new configuration, if one was published.
    pub fn refresh_config<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let generation = self.served.get().config.generation();
        let trust = self.served.get().trust.clone();
        if self.served.refresh() {
            self.turns.clear();
            if trust != self.served.get().trust {
                self.reset_distrusted_relays(cx);
            }
            // A change of endpoints keeps the generation.
            self.recheck_inbound_relays(cx, generation != self.served.get().config.generation());
            // Release the slots of removed endpoints that have no connections left.
            let served = self.served.get();
            for slot in self.pool.others(|slot| served.has(slot)) {
                self.pool.release(slot);
            }
        }
    }

    /// Whether there are lines for the access log.
    pub fn has_lines(&self) -> bool {
        self.lines.count > 0
    }

    /// Lines for the access log.
    pub fn lines(&mut self) -> &mut LineBatch {
        &mut self.lines
    }

    /// Handles expired relay timers.
    fn fire_timers<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let now = self.now.mono;
        if self.wheel.next_deadline().is_none_or(|next| next > now.0) {
            return;
        }
        let mut due = std::mem::take(&mut self.due);
        self.wheel.expire(now.0, PER_TURN, |key| due.push(key));
        for key in due.drain(..) {
            let Some(mut relay) = self.relays.take(key) else { continue };
            if relay.alarm.has_expired(&mut self.wheel, key, now) {
                self.timer_fired(cx, relay);
            } else {
                self.relays.put(relay);
            }
        }
        self.due = due;
    }

    fn tunnel_timeout(&self, relay: &Relay) -> Nanos {
        self.served.get().profiles.select(relay.is_member).tunnel_timeout
    }

    /// Sets the relay's timer to fire after the duration `span`.
    fn alarm(&mut self, relay: &mut Relay, span: Nanos) {
        let (key, at) = (relay.client.key, self.now.mono.after(span));
        relay.alarm.set(&mut self.wheel, key, at);
    }
}

impl TcpProxy {
    /// Counts a new client and assigns its ID, or rejects it.
    pub fn admit_client(&mut self, clients: &ClientCounts, draining: bool) -> Option<ClientId> {
        if draining {
            self.stats.refused_draining.add(1);
            return None;
        }

        // Each relay takes two descriptors, and some are reserved for other uses.
        let room = self.descriptors - self.descriptors / 16;
        let max = room.saturating_sub(clients.others(Owner::Tcp)).max(self.descriptors / 32) / 2;
        let client = clients.of(Owner::Tcp).admit(max.min(MAX_CLIENTS));
        if client.is_none() {
            self.stats.refused_clients.add(1);
        }
        client
    }

    /// Starts serving an admitted client. `origin` overrides the addresses of its socket.
    pub fn adopt_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        listener: Listener,
        origin: Option<Box<ForwardedAddresses>>,
    ) {
        self.now = cx.now;
        if let Service::Tcp(number) = listener.service {
            self.take_over(cx, (socket, origin), listener, number);
        }
    }

    /// Handles an event of one of the proxy's connections, which may be closed by now.
    #[inline]
    pub fn handle<D: Driver>(&mut self, cx: &mut Context<'_, D>, event: Event) {
        self.now = cx.now;
        match event {
            Event::Received(key, recv_buffer) if recv_buffer.is_notification() => {
                self.splice(cx, key)
            }
            Event::Received(key, recv_buffer) => self.received(cx, key, recv_buffer),
            Event::Sent(key, payload) => self.sent(cx, key, payload),
            Event::Connected(key) => self.connected(cx, key),
            Event::PeerClosed(key) => self.ended(cx, key),
            Event::Reset(key, error) => self.failed(cx, key, &error),
            Event::SendFailed(key, _) => self.send_failed(cx, key),
            // The TCP proxy never detaches a connection.
            Event::Detached(..) => {}
            Event::Accepted(..) | Event::AcceptFailed(_) | Event::Datagrams(_) | Event::Woken => {}
        }
    }

    /// Does the work of an event loop iteration, after all its events have been handled.
    pub fn run_turn<D: Driver>(&mut self, cx: &mut Context<'_, D>, capacity: Capacity<'_>) {
        self.now = cx.now;
        self.max_unsent_bytes = capacity.max_unsent_bytes;

        self.fire_timers(cx);
        self.flush(cx);
        (0..std::mem::take(&mut self.gone)).for_each(|_| capacity.clients.of(Owner::Tcp).leave());
    }

    /// The backlogs of all relays.
    pub fn backlogs(&self) -> impl Iterator<Item = Backlog> {
        self.relays.iter().map(|relay| Backlog {
            conn: relay.client.key,
            bytes: relay.client.out.pending() + relay.server.out.pending(),
        })
    }

    /// Resets a relay, to free its backlog.
    pub fn reset_for_memory<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: ConnKey) {
        self.now = cx.now;

        if let Some(relay) = self.relays.take(client) {
            self.reset(cx, relay, relay::CloseReason::NoMemory);
        }
    }

    /// How long the event loop may sleep before the proxy has work to do.
    #[inline]
    pub fn max_wait(&self, now: Now) -> Wait {
        match self.wheel.next_deadline() {
            _ if !self.dirty.is_empty() => Wait::Poll,
            Some(next) => Wait::AtMost(next.saturating_sub(now.mono.0)),
            None => Wait::Forever,
        }
    }
}
