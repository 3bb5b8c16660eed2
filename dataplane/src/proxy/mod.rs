//! The HTTP/1.1 proxy of one shard: clients on one side, servers on the other.
//!
//! Owns both kinds of connections, the idle ones to servers, and what an exchange between two of
//! them has come to. Lives in the shard's loop, which hands it events and the driver. Decides
//! nothing by itself about routes (`routing::route`), endpoints (`routing::balance`) and grammar
//! (`http`). A turn:
//!
//! ```text
//! what servers do, as it comes -> clients' bytes -> pipelined requests -> timers -> one send each
//! ```
//!
//! Servers come first, so that a connection whose server has closed it is not given a request.
//! Every message is written anew. Allocates nothing for a request over connections that are
//! warm. Waits for nothing.

#![forbid(unsafe_code)]

mod active_config;
mod backend;
mod buffers;
mod date;
mod error;
mod error_response;
mod exchange;
mod exchange_slab;
mod finish;
mod h1;
mod observe;
mod output;
mod phases;
mod policy;
mod protocol;
mod route;
mod send;
mod tcp;
mod timers;

use std::sync::Arc;

use routing::config::ProxySettings;
use shards::ids::ShardId;
use shards::limit::Limiter;
use shards::time::{Nanos, Now};
use shards::timer_wheel::TimerWheel;

pub use active_config::{ActiveConfig, EndpointRegistry, EndpointView};
pub use backend::endpoint_failure::Failure;
pub use backend::members::{ActiveInputs, ResolvedName};
pub use backend::share::ShareMessage;
pub use error::{ErrorCounts, ProxyError};
pub(crate) use error_response::PLAIN_REFUSAL;
use observe::access_writer::LineBatch;
pub use observe::access_writer::{LogHandle, LogSender, LogSink, Writer, access_log};
pub use observe::request_counts::{BOUNDS_MS, CLASSES, RequestFigures};
pub use observe::traces::TraceSetup;
pub(crate) use tcp::{Setup as TcpSetup, TcpProxy};

use crate::conn::{SendList, Table};
use crate::driver::{ConnKey, Driver, Event, RecvBuffer, Socket};
use crate::http::{Fields, HeadLimits};
use crate::net::proxy_protocol::ForwardedAddresses;
use crate::publish::{Publisher, Subscriber};
use crate::shard::{Context, Listener};
use crate::telemetry::{Latency, ProxyStats};
use backend::health_checks::HealthChecks;
use backend::share::PendingShares;
use backend::upstream_pool::UpstreamPool;
use buffers::Buffers;
use date::Date;
use exchange_slab::Exchanges;
use h1::conns::{Client, Refused, Stage, Upstream};
use observe::access_log::{AccessLog, MAX_LINE_AGE};
use observe::request_id::Random;
use observe::traces::Traces;
use policy::limits::PendingLimitChecks;
pub use policy::limits::RemoteLimitCheck;
use policy::pending_requests::PendingRequests;

/// Bytes that one side of an exchange may have sent and the other not taken: beyond it the
/// sender's connection stops receiving, and goes on at half of it.
const SEND_CREDIT_BYTES: usize = 256 << 10;
/// The same while all connections of a shard together have more in flight than
/// [`MAX_IN_FLIGHT_BYTES`].
const SMALL_SEND_CREDIT_BYTES: usize = 32 << 10;
/// Bytes of all connections of a shard that are on their way to who takes them slowly: beyond
/// them each gets less.
const MAX_IN_FLIGHT_BYTES: usize = 64 << 20;

/// Bytes of buffers after whose end memory is given back to the system.
const BURST_BYTES: usize = 16 << 20;
/// A burst's buffers are let go when it has ebbed to an eighth, an eighth of that, and so on to
/// [`BURST_LOW_BYTES`]: each time some are still in use, and come back later.
const BURST_SHRINK_FACTOR: usize = 8;
const BURST_LOW_BYTES: usize = 32 << 10;
const _: () = assert!(
    BURST_BYTES / BURST_SHRINK_FACTOR / BURST_SHRINK_FACTOR / BURST_SHRINK_FACTOR
        == BURST_LOW_BYTES,
    "2 MiB, 256 and 32 KiB, as the metric says"
);
/// How long a client that has been answered may take for its next request while the node ends.
const DRAIN_IDLE_TIMEOUT: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// Connections to endpoints that have gone that are closed in a turn: each takes about 10 us.
const CLOSED_PER_TURN: usize = 16;
/// Clients that the proxies of a node take.
const MAX_CLIENTS: u64 = 100_000;
/// Clients beyond them that are told so and have not gone yet; others are closed at once. Fewer
/// where there are few descriptors.
const MAX_REFUSED: u64 = 256;

/// What a proxy needs to start.
pub struct Setup {
    /// The configuration.
    pub served: Publisher<ActiveConfig>,
    /// Where it counts.
    pub stats: Arc<ProxyStats>,
    /// Where it counts answers of its own.
    pub causes: Arc<ErrorCounts>,
    /// Who writes the access log, if there is one.
    pub log: Option<LogSender>,
    /// Who hears of requests, if anybody does.
    pub traces: Option<TraceSetup>,
    /// Descriptors of the node for connections of all kinds.
    pub descriptors: u64,
    /// Seed of request ids and of choices.
    pub seed: u64,
}

/// See the module's text.
pub struct HttpProxy {
    clients: Table<Client>,
    upstreams: Table<Upstream>,
    exchanges: Exchanges,
    pool: UpstreamPool,
    buffers: Buffers,
    /// Bytes and ends of clients, which wait until all has been seen that servers have done.
    arrivals: Vec<(ConnKey, Option<RecvBuffer>)>,
    /// Connections with something to send.
    dirty: SendList,
    /// Clients whose input is to be looked at again.
    waiting: Vec<ConnKey>,
    latency: Latency,
    /// Endpoints, by their numbers on this node, that no route knows any more.
    removed_endpoints: Vec<u32>,
    wheel: TimerWheel<ConnKey>,
    checks: HealthChecks,
    due: Vec<ConnKey>,
    fields: Fields,
    limits: HeadLimits,
    settings: ProxySettings,
    served: Subscriber<ActiveConfig>,
    /// Choices of each backend so far, for those that take turns.
    turns: Vec<u64>,
    random: Random,
    date: Date,
    /// The path that a request is routed by, where it is not as received.
    path: Vec<u8>,
    /// What a filter makes of it.
    changed_path: Vec<u8>,
    scratch: Vec<u8>,
    stats: Arc<ProxyStats>,
    causes: Arc<ErrorCounts>,
    log: AccessLog,
    traces: Traces,
    now: Now,
    draining: bool,
    /// When a malformed response may be logged again.
    next_report: Nanos,
    descriptors: u64,
    /// Clients that have gone in this turn.
    gone: u64,
    /// Clients that are not served and have not gone yet.
    refused: u64,
    /// Bytes of all outputs that have not left, and below how many a burst has ebbed away further;
    /// 0 without one.
    pending: usize,
    next_burst_mark: usize,
    limit_checks: PendingLimitChecks,
    pending_requests: PendingRequests,
    shares: PendingShares,
    /// Whether there is a configuration that has not been looked at.
    new: bool,
    /// Where this proxy is; known from its first turn on.
    shard: ShardId,
}

/// See [`SEND_CREDIT_BYTES`]; `pending` are the bytes of all connections that have not left.
#[inline]
fn credit_of(pending: usize) -> usize {
    if pending > MAX_IN_FLIGHT_BYTES { SMALL_SEND_CREDIT_BYTES } else { SEND_CREDIT_BYTES }
}

impl HttpProxy {
    /// A proxy without connections, on the shard's thread.
    pub fn new(setup: Setup, now: Now) -> Self {
        let limits = HeadLimits::default();
        Self {
            clients: Table::default(),
            upstreams: Table::default(),
            exchanges: Exchanges::default(),
            pool: UpstreamPool::default(),
            buffers: Buffers::default(),
            arrivals: Vec::new(),
            dirty: SendList::default(),
            waiting: Vec::new(),
            wheel: TimerWheel::new(now.mono.0),
            checks: HealthChecks::new(now.mono),
            latency: Latency::default(),
            removed_endpoints: Vec::new(),
            due: Vec::new(),
            fields: Fields::new(&limits),
            limits,
            settings: ProxySettings::default(),
            served: setup.served.subscribe(),
            turns: Vec::new(),
            random: Random::new(setup.seed),
            date: Date::default(),
            path: Vec::new(),
            changed_path: Vec::new(),
            scratch: Vec::new(),
            stats: setup.stats,
            causes: setup.causes,
            log: AccessLog::new(setup.log, MAX_LINE_AGE),
            traces: Traces::new(setup.traces),
            now,
            draining: false,
            next_report: Nanos::default(),
            descriptors: setup.descriptors,
            gone: 0,
            refused: 0,
            pending: 0,
            next_burst_mark: 0,
            limit_checks: PendingLimitChecks::default(),
            pending_requests: PendingRequests::default(),
            shares: PendingShares::default(),
            new: true,
            shard: ShardId(0),
        }
    }

    /// Clients that the node takes while so many others have a descriptor each. Some are left
    /// for servers; when there are too few, connections that nobody uses are closed.
    pub fn most_clients(&self, others: u64) -> u64 {
        (self.descriptors - self.descriptors / 16).saturating_sub(others).min(MAX_CLIENTS)
    }

    /// A turn begins; whether with another configuration than the last one.
    pub fn begin_turn(&mut self, limiter: &mut Limiter, now: Now) -> bool {
        self.now = now;
        if self.served.refresh() || self.new {
            self.new = true;
            self.turns.clear();
            self.settings = self.served.get().settings;
            self.limits = HeadLimits::of(self.settings.max_head_bytes as usize);
            limiter.set_policies(self.served.get().policies.clone());
        }
        self.new
    }

    /// The configuration at hand.
    pub(crate) fn served(&self) -> &ActiveConfig {
        self.served.get()
    }

    /// Adds lines to the access log that others have finished.
    pub(crate) fn log(&mut self, lines: &mut LineBatch) {
        if lines.count > 0 {
            self.stats.logged.add(lines.count);
            self.log.add_all(lines, self.now.mono);
        }
    }

    /// Handles an event of a connection that is one of the proxy's, if it still is one.
    #[inline]
    fn handle<D: Driver>(&mut self, cx: &mut Context<'_, D>, event: Event) {
        match event {
            Event::Received(key, loan) if self.clients.has(key) => {
                self.arrivals.push((key, Some(loan)));
            }
            Event::PeerClosed(key) if self.clients.has(key) => self.arrivals.push((key, None)),
            Event::Received(key, loan) => self.server_received(cx, key, loan),
            Event::PeerClosed(key) => self.server_ended(cx, key, ProxyError::UpstreamClosed),
            Event::Connected(key) => self.server_connected(cx, key),
            Event::Detached(key, socket) => self.released(key, socket),
            Event::Reset(key, _) | Event::SendFailed(key, _) if self.clients.has(key) => {
                self.close_client(cx, key);
            }
            Event::Reset(key, error) => self.server_failed(cx, key, &error),
            Event::SendFailed(key, error) => self.server_send_failed(cx, key, &error),
            Event::Sent(key, payload) if self.clients.has(key) => {
                self.sent_to_client(cx, key, payload);
            }
            Event::Sent(key, payload) => self.sent_to_server(cx, key, payload),
            Event::Accepted(..) | Event::AcceptFailed(_) | Event::Woken => {}
        }
    }

    /// Handles what is left to do, and says how many clients have gone in this turn.
    fn turn<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> u64 {
        if std::mem::take(&mut self.new) {
            let served = self.served.get();
            self.removed_endpoints = self.pool.others(|slot| served.has(slot));
            self.follow_checks(cx);
            self.shard = cx.shard.id;
        }
        self.close_removed(cx);
        self.hear_limits(cx);
        let mut arrivals = std::mem::take(&mut self.arrivals);
        for (key, loan) in arrivals.drain(..) {
            match loan {
                Some(loan) => self.client_received(cx, key, loan),
                None => self.client_ended(cx, key),
            }
        }
        self.arrivals = arrivals;
        self.parse_waiting(cx);
        self.admit_pending(cx);
        self.fire_timers(cx);
        self.begin_checks(cx);
        self.flush(cx);
        self.stats.lost_lines.add(self.log.send_batch(self.now.mono));
        self.stats.lost_spans.add(self.traces.spans.send_batch(self.now.mono));
        self.track_burst();
        std::mem::take(&mut self.gone)
    }

    /// Counts how bursts ebb, and lets their buffers go.
    fn track_burst(&mut self) {
        self.stats.pending.set(self.pending as u64);
        if self.pending > BURST_BYTES {
            self.next_burst_mark = BURST_BYTES / BURST_SHRINK_FACTOR;
        }
        if self.buffers.take_dropped(BURST_BYTES) {
            self.stats.bursts.add(1);
        }
        if self.pending < self.next_burst_mark {
            self.next_burst_mark = if self.next_burst_mark > BURST_LOW_BYTES {
                self.next_burst_mark / BURST_SHRINK_FACTOR
            } else {
                0
            };
            self.buffers.let_go();
            self.stats.bursts.add(1);
        }
    }

    /// Connections to servers that no route knows any more are closed, some in a turn.
    fn close_removed<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        for _ in 0..CLOSED_PER_TURN {
            let Some(slot) = self.removed_endpoints.last() else { return };
            match self.pool.oldest(*slot) {
                Some(key) => self.close_idle(cx, key),
                None => {
                    self.pool.let_go(*slot);
                    self.removed_endpoints.pop();
                }
            }
        }
    }

    /// See [`SEND_CREDIT_BYTES`].
    #[inline]
    fn credit(&self) -> usize {
        credit_of(self.pending)
    }

    /// Whether there is work that waits for nobody.
    pub fn is_busy(&self) -> bool {
        !self.dirty.is_empty() || !self.waiting.is_empty() || !self.removed_endpoints.is_empty()
    }

    /// Brings counts up to date that others keep.
    pub fn report(&self) {
        self.stats.failed_lines.set(self.log.failed());
        self.stats.failed_spans.set(self.traces.spans.failed());
    }

    /// How long requests have taken.
    pub fn latency(&self) -> &Latency {
        &self.latency
    }

    /// When it has to be looked at again at the latest.
    pub fn next_deadline(&self) -> Option<Nanos> {
        let timers = [self.wheel.next_deadline(), self.checks.next_deadline()];
        timers
            .into_iter()
            .flatten()
            .map(Nanos)
            .chain(self.pending_requests.next_look())
            .chain(self.log.due())
            .chain(self.traces.spans.due())
            .min()
    }

    /// Takes a client over; `false` when it is gone already.
    fn take_over<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        (socket, origin): (Socket, Option<Box<ForwardedAddresses>>),
        (listener, number): (Listener, u16),
        now: Now,
    ) -> bool {
        self.now = now;
        self.stats.accepted.add(1);
        let peer = origin.map(|origin| origin.client).or_else(|| socket.addresses().0);
        let opened = peer.and_then(|peer| Some((peer, cx.accept(socket, listener).ok()?)));
        let Some((peer, key)) = opened else {
            self.stats.departed.add(1);
            return false;
        };
        let mut client = Box::new(Client::new(key, number, peer.ip().to_canonical()));
        client.secured = listener.tls.is_some();
        client.is_trusted = self.served.get().trusted().has(client.ip);
        self.rest(&mut client);
        self.clients.put(client);
        self.stats.connections.set(self.stats.connections.get() + 1);
        true
    }

    /// Tells a client that it is not served, and closes in stages as after any other answer: its
    /// request is on its way, and closing over that would take the answer back. `counted` says
    /// whether it is one of the node's clients until then.
    fn refuse<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        (socket, listener): (Socket, Listener),
        cause: ProxyError,
        counted: bool,
    ) {
        self.causes.add(cause);
        let text = error_response::rejected_conn(cause);
        let address = socket.addresses().0;
        let has_room = counted || self.refused < (self.descriptors / 32).min(MAX_REFUSED);
        let Some(address) = address.filter(|_| has_room) else {
            listener.refuse(socket, text);
            self.gone += u64::from(counted);
            return;
        };
        let Ok(key) = cx.accept(socket, listener) else {
            self.gone += u64::from(counted);
            return;
        };
        let mut client = Box::new(Client::new(key, 0, address.ip().to_canonical()));
        client.refused = Some(Refused { counted });
        self.refused += 1;
        self.buffers.fill(&mut client.out.bytes);
        client.out.bytes.extend_from_slice(text);
        self.close_after(&mut client);
        self.clients.put(client);
    }

    /// Lets go of all clients with nothing under way, and of others after their answer, which
    /// tells them so: those that have just had one are likely to ask for another. Says how many
    /// have gone.
    fn close_idle_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> u64 {
        self.draining = true;
        let now = self.now.mono;
        let idle = |client: &&Client| {
            let quiet = client.input.is_empty() && client.out.pending() == 0;
            client.stage == Stage::Head
                && quiet
                && client.rests_since.after(DRAIN_IDLE_TIMEOUT) <= now
        };
        let keys: Vec<ConnKey> = self.clients.iter().filter(idle).map(|c| c.key).collect();
        for key in keys {
            if cx.driver.recv_pending(key) == 0 {
                self.close_client(cx, key);
            }
        }
        std::mem::take(&mut self.gone)
    }
}
