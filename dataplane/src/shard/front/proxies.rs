//! The HTTP and TCP proxies of a shard, and the dispatch of events, clients and messages to them.

#![forbid(unsafe_code)]

use std::cmp::Reverse;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use driver::net::trusted::TrustedProxies;
use driver::telemetry::{ProxyStats, Stages, TcpStats};
use driver::{ConnKey, Driver, Event, Gather, Listener, Owner, Socket, Wait};
use proxy::{Backlog, ErrorCounts, HttpProxy, ProxyError, ShardCache, TcpProxy, TcpSetup};
use scripting::InterpreterFactory;
use shards::ids::{ClientId, ShardId};
use shards::room::{self, Need, STEP_BYTES};
use shards::time::{Nanos, Now};

use super::lazy_protocol::LazyProtocol;
use super::{FrontContext, FrontMessage};
use crate::shard::ShardHandle;
use crate::shard::message::AcceptedConn;
use crate::shard::shortage::Shortage;

/// A connection with fewer unsent bytes is never reset for lack of memory.
const MIN_BACKLOG_BYTES: usize = 4 << 10;

/// Counters of the proxies.
#[derive(Debug, Default)]
pub struct ProtocolStats {
    /// Counters of the HTTP proxy.
    pub http: Arc<ProxyStats>,
    /// The HTTP proxy's error responses and aborts, by cause.
    pub http_errors: Arc<ErrorCounts>,
    /// Counters of TCP routes.
    pub tcp: Arc<TcpStats>,
}

/// The proxy listeners of one configuration, in the order of their indexes in it.
pub(in crate::shard) struct ConfiguredListeners {
    /// The proxies whose forwarded client addresses are trusted.
    pub(in crate::shard) trusted: Arc<TrustedProxies>,
    /// Each listener and its socket, which is `None` once it is closed.
    pub(in crate::shard) sockets: Vec<(Listener, Option<Arc<OwnedFd>>)>,
    pub(in crate::shard) roles: Vec<Option<proxy::ListenerRole>>,
}

/// Both proxies of one shard.
pub(in crate::shard) struct Proxies {
    pub(in crate::shard) http: LazyProtocol<HttpProxy>,
    tcp: LazyProtocol<TcpProxy>,
    /// The bytes that the proxies may receive before they ask for room again.
    credit: isize,
}

impl Proxies {
    /// Creates the proxies of the shard `id`, without connections.
    pub(in crate::shard) fn new(
        setup: proxy::Setup,
        node: &[Arc<ShardHandle>],
        id: ShardId,
        interpreters: InterpreterFactory,
        now: Now,
    ) -> Self {
        let tcp = TcpSetup {
            served: setup.served.subscribe(),
            stats: node[usize::from(id.0)].protocols.tcp.clone(),
            logs: setup.log.is_some(),
            descriptors: setup.descriptors,
            seed: !setup.seed,
        };

        let response_cache = node[0].response_cache.clone();
        let cache = ShardCache::new(response_cache, id, node.len() as u16, setup.seed);
        let causes = setup.causes.clone();
        let mut http = HttpProxy::new(setup, cache, now);
        http.enable_scripts(interpreters, causes);

        let tcp = LazyProtocol::new(TcpProxy::new(tcp, now));
        Self { http: LazyProtocol::new(http), tcp, credit: 0 }
    }

    /// Starts a round. Returns the listeners if the configuration has changed.
    #[inline(always)]
    pub(super) fn begin_round<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
    ) -> Option<ConfiguredListeners> {
        let is_new = self.http.get_mut().begin_turn(cx.proxy.limiter, cx.proxy.now);
        is_new.then(|| self.follow_config(cx))
    }

    #[cold]
    fn follow_config<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) -> ConfiguredListeners {
        self.tcp.wake().refresh_config(&mut cx.proxy);

        let served = self.http.wake().served();
        let sockets = served.listeners().map(|(listener, socket)| (listener, socket.cloned()));
        let roles = (0..sockets.len()).map(|number| served.role(number as u16).cloned()).collect();
        ConfiguredListeners { trusted: served.trusted().clone(), sockets: sockets.collect(), roles }
    }

    /// Dispatches an event to the connection's proxy.
    #[inline(always)]
    pub(super) fn event<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        conn: ConnKey,
        event: Event,
    ) {
        if let Event::Received(_, buffer) = event {
            self.credit -=
                if buffer.is_notification() { STEP_BYTES } else { buffer.len() } as isize;
            if self.credit < 0 {
                self.renew_credit(cx, conn);
            }
        }

        // Only the HTTP proxy detaches connections, and the index may have been reused.
        let is_detached = matches!(event, Event::Detached(..));

        if cx.proxy.registry.owner(conn) == Some(Owner::Tcp) && !is_detached {
            self.tcp.wake().handle(&mut cx.proxy, event);
        } else {
            self.http.wake().handle(&mut cx.proxy, event);
        }
    }

    /// Asks for room after a receive from `sender`. Without enough, resets the connections that have
    /// the largest backlogs.
    #[cold]
    fn renew_credit<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>, sender: ConnKey) {
        self.credit = STEP_BYTES as isize;

        let has_room = room::has(Need::Relay, STEP_BYTES);
        cx.proxy.driver.limit_receive_buffer(sender);

        let left = room::left(Need::Relay);
        if left > room::unit() {
            return;
        }

        let backlogs = self.http.get().backlogs().chain(self.tcp.get().backlogs());
        let mut backlogs: Vec<_> = backlogs.filter(|it| it.bytes >= MIN_BACKLOG_BYTES).collect();

        // Long queues grow by far more than they receive, since each moves to a larger buffer.
        let queued: usize = backlogs.iter().map(|backlog| backlog.bytes).sum();
        if has_room && left > queued / 2 {
            backlogs.clear();
        }
        backlogs.sort_unstable_by_key(|backlog| Reverse(backlog.bytes));

        let wanted = room::unit() / 2;
        let mut freed = 0;
        for Backlog { conn, bytes } in backlogs {
            if cx.proxy.registry.owner(conn) == Some(Owner::Tcp) {
                self.tcp.wake().reset_for_memory(&mut cx.proxy, conn);
            } else {
                self.http.wake().reset_for_memory(&mut cx.proxy, conn);
            }

            freed += bytes;
            if freed >= wanted {
                break;
            }
        }

        if freed >= wanted {
            // The reading shows freed buffers only after a trim, and growing queues need larger ones.
            room::reclaim();
        } else {
            // Little is queued, so another search so soon would only take time.
            self.credit += (wanted / 4) as isize;
        }
    }

    /// Admits a new client and assigns its ID, or rejects it. Runs on the accepting shard, which
    /// may not be the serving one.
    pub(in crate::shard) fn admit<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        listener: Listener,
        socket: Socket,
        draining: bool,
    ) -> Option<(Socket, ClientId)> {
        let clients = &cx.node[0].clients;

        if listener.service.owner() == Owner::Tcp {
            return Some((socket, self.tcp.wake().admit_client(clients, draining)?));
        }
        self.http.wake().admit_client(&mut cx.proxy, clients, socket, listener, draining)
    }

    /// Rejects a new client for which the node lacks a resource.
    #[cold]
    pub(in crate::shard) fn refuse<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        listener: Listener,
        socket: Socket,
        shortage: Shortage,
    ) {
        if listener.service.owner() == Owner::Tcp {
            let stats = &cx.handle().protocols.tcp;
            return match shortage {
                Shortage::Descriptors => stats.refused_clients.add(1),
                Shortage::Memory => stats.closed_no_memory.add(1),
            };
        }

        let cause = match shortage {
            Shortage::Descriptors => ProxyError::TooManyClients,
            Shortage::Memory => ProxyError::NoMemory,
        };
        self.http.wake().refuse_client(&mut cx.proxy, socket, listener, cause);
    }

    /// Starts serving an admitted client on this shard.
    pub(in crate::shard) fn adopt<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        conn: AcceptedConn,
    ) {
        let AcceptedConn { socket, listener, origin, .. } = conn;
        let clients = &cx.node[0].clients;

        if listener.service.owner() == Owner::Tcp {
            self.tcp.wake().adopt_client(&mut cx.proxy, socket, listener, origin);
        } else {
            self.http.wake().adopt_client(&mut cx.proxy, clients, socket, listener, origin);
        }
    }

    pub(super) fn message<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
        from: ShardId,
        message: FrontMessage,
    ) {
        match message {
            FrontMessage::Connection(conn) => self.adopt(cx, conn),
            FrontMessage::Share(it) => self.http.wake().on_share_message(&mut cx.proxy, from, it),
            FrontMessage::Cache(it) => self.http.wake().cache.receive(from, it),
        }
    }

    /// Runs the TCP proxy, if it has work. Returns whether it had.
    #[inline]
    pub(super) fn run_tcp<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) -> bool {
        let is_due = self.tcp.is_due(cx.proxy.now);
        if is_due {
            self.run_tcp_turn(cx);
        }
        is_due
    }

    #[inline(never)]
    fn run_tcp_turn<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        let now = cx.proxy.now;
        let tcp = self.tcp.get_mut();
        tcp.run_turn(&mut cx.proxy, capacity(cx.node));
        // A connection that has ended may have made room for a request that waits.
        if tcp.has_lines() || self.http.get().has_pending() {
            self.http.wake().log(tcp.lines());
        }

        let wait = tcp.max_wait(now);
        self.tcp.rest(wait, now);
    }

    /// Whether the HTTP proxy has work.
    #[inline(always)]
    pub(super) fn is_http_due(&self, now: Now) -> bool {
        let http = self.http.get();

        self.http.is_due(now)
            || http.has_thread_results()
            || http.cache.has_new_purge()
            || http.cache.must_shrink()
    }

    /// Begins the requests of a group of Lua filters. Returns whether further input waits.
    pub(in crate::shard) fn begin_script_group<D: Driver>(
        &mut self,
        cx: &mut FrontContext<'_, D>,
    ) -> bool {
        self.http.is_due(cx.proxy.now) && self.http.get_mut().begin_script_group(&mut cx.proxy)
    }

    /// Runs the HTTP proxy. It then holds no receive buffer of the latest poll.
    #[inline(never)]
    pub(in crate::shard) fn run_http<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        let http = self.http.get_mut();
        http.run_turn(&mut cx.proxy, capacity(cx.node));
        if let Some(links) = cx.links.as_deref_mut() {
            http.send_messages(links);
        }

        let wait = http.max_wait(cx.proxy.now);
        self.http.rest(wait, cx.proxy.now);
    }

    /// Shortens `wait` to the time for which the proxies allow the shard to sleep.
    #[inline]
    pub(super) fn limit_wait(&self, wait: Wait, now: Nanos) -> Wait {
        self.tcp.limit_wait(self.http.limit_wait(wait, now), now)
    }

    /// How the next poll may wait for more events.
    #[inline]
    pub(super) fn batching(&mut self, now: Nanos, last_command: Nanos) -> Option<Gather> {
        let both = [&mut self.http.get_mut().batching, &mut self.tcp.get_mut().batching];
        proxy::batching::gather(both, now, last_command)
    }

    /// Closes idle HTTP clients, because the node is shutting down. A byte stream has no safe point
    /// to close at, so TCP connections run until the drain timeout.
    pub(in crate::shard) fn drain<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        self.http.wake().drain_clients(&mut cx.proxy, &cx.node[0].clients);
    }

    /// Tells HTTP clients to reconnect, without closing idle connections.
    pub(in crate::shard) fn end_keep_alive<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        self.http.wake().end_keep_alive(&mut cx.proxy, &cx.node[0].clients);
    }

    /// Responds with an error to the HTTP requests whose response has not begun.
    pub(in crate::shard) fn abort_unanswered<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        self.http.wake().abort_unanswered(&mut cx.proxy);
    }

    /// Logs the requests and connections that are still open when the shard stops, and resets those
    /// whose peers would take an EOF for a complete transfer.
    pub(in crate::shard) fn abort_unfinished<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        let tcp = self.tcp.get_mut();
        let http = self.http.get_mut();

        tcp.abort_unfinished(cx.proxy.driver, cx.proxy.now);
        http.abort_unfinished(cx.proxy.driver, cx.proxy.now);
        http.log(tcp.lines());
    }

    /// Closes some idle backend connections, because file descriptors have run out.
    pub(in crate::shard) fn free_descriptors<D: Driver>(&mut self, cx: &mut FrontContext<'_, D>) {
        self.http.wake().make_room(&mut cx.proxy);
    }

    /// Whether an HTTP route is configured.
    pub(in crate::shard) fn has_routes(&self) -> bool {
        self.http.get().served().config().route_row_count() > 0
    }

    /// Adds the HTTP proxy's latency histogram to the merged histograms in `form`.
    pub(in crate::shard) fn measure(&self, form: &mut Stages) {
        self.http.get().report();
        form.add_latency(self.http.get().latency());
    }
}

#[inline]
fn capacity(node: &[Arc<ShardHandle>]) -> proxy::Capacity<'_> {
    let max_unsent_bytes = node[0].memory_pressure.http_unsent_share(node.len());

    proxy::Capacity { clients: &node[0].clients, max_unsent_bytes }
}
