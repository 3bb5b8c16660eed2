//! Admission and closing of client connections.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, Listener, Owner, Service, Socket};
use shards::command::Shard;
use shards::ids::ClientId;
use shards::quota;
use shards::reply::Protocol;
use shards::session::{ServerMode, Session};
use store::stats::MemcachedStat;

use super::RespServer;
use super::blocking::blocked::WaitEnd;
use super::conn::{Conn, Gate, Reason};
use super::migration::Mobility;
use super::output::export::end_dumps;
use super::output::pubsub::number_of;
use super::overflow_clients::has_room_for_clients;
use crate::shard::Context;
use crate::shard::message::AcceptedConn;

/// Estimated time to release a client and close its socket.
const CLOSE_NS: u64 = 5_000;

impl RespServer {
    /// Assigns an ID to a new client, or rejects it while draining or above `maxclients`.
    pub(crate) fn admit_client<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        socket: Socket,
        listener: Listener,
        draining: bool,
    ) -> Option<(Socket, ClientId)> {
        self.stats.accepted_connections.add(1);
        if draining {
            self.stats.refused_draining.add(1);
            return None;
        }
        let first = &cx.node[0];
        let room = self.descriptors.saturating_sub(first.clients.others(Owner::Resp));
        let max = u64::from(cx.shard.settings.maxclients).min(room);
        if let Some(text) = protection(cx.shard, &socket, listener.service) {
            self.stats.refused_clients.add(1);
            listener.refuse(socket, text);
            return None;
        }
        let Some(client) = first.clients.of(Owner::Resp).admit(max) else {
            self.refuse_client(socket, listener);
            return None;
        };
        Some((socket, client))
    }

    /// Tells a new client that the node has too many, and closes its connection.
    pub(crate) fn refuse_client(&self, socket: Socket, listener: Listener) {
        self.stats.refused_clients.add(1);
        listener.refuse(
            socket,
            match listener.service {
                Service::Memcached => b"ERROR Too many open connections\r\n",
                _ => b"-ERR max number of clients reached\r\n",
            },
        );
    }

    /// Refuses an admitted client, because the node has no memory for it.
    #[cold]
    pub(crate) fn refuse_admitted<D: Driver>(&self, cx: &Context<'_, D>, conn: AcceptedConn) {
        self.stats.departed_connections.add(1);
        cx.node[0].clients.of(Owner::Resp).leave();
        self.refuse_client(conn.socket, conn.listener);
    }

    /// Registers an accepted connection with this shard.
    pub(crate) fn open<D: Driver>(&mut self, cx: &mut Context<'_, D>, conn: AcceptedConn) {
        let is_overflow = !has_room_for_clients(cx);
        if is_overflow && !self.evict_idle_overflow_client(cx) {
            return self.refuse_admitted(cx, conn);
        }

        let AcceptedConn { socket, client, listener, .. } = conn;
        let mode =
            if let Service::Resp(mode) = listener.service { mode } else { ServerMode::Standalone };
        if mode == ServerMode::Cluster {
            self.stats.cluster_connections.add(1);
        }
        socket.keep_alive(cx.shard.settings.tcp_keepalive);
        let (peer, local) = socket.addresses();
        let key = match cx.accept(socket, listener) {
            Ok(key) => key,
            Err(error) => {
                self.stats.departed_connections.add(1);
                cx.node[0].clients.of(Owner::Resp).leave();
                return tracing::warn!(%error, "cannot register a connection");
            }
        };
        self.refresh_hooks(cx);
        let open = cx.shard.users.default_user().is_open();
        let mut session = Session::new(client, open, cx.now);
        (session.mode, session.peer, session.local) = (mode, peer, local);
        let socket = &cx.shard.settings.unixsocket;
        if local.is_none() && !socket.is_empty() {
            session.labels_mut().unix_socket = Some(socket.as_str().into());
        }
        session.connection = number_of(key);
        session.is_direct = listener.service == Service::Direct;

        if is_overflow {
            self.overflow_clients.push(key);
        } else {
            self.overflow_clients.clear(); // there is room for them, too
        }

        let mobility =
            if mode == ServerMode::Standalone { Mobility::Free } else { Mobility::Fixed };
        if listener.service == Service::Memcached {
            speak_memcached(cx.shard, &mut session, cx.shard.settings.memcached.skips_auth);
        }
        self.conns.put(Box::new(Conn { mobility, ..Conn::new(key, session) }));
        self.clients += 1;
    }

    /// Executes the parsed requests that precede the end of a connection. A blocked client has none,
    /// and must stop waiting before the pushes of other clients run.
    pub(super) fn run_earlier_requests<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
    ) {
        if !self.conns.peek(key).is_some_and(Conn::is_blocked_on_key) {
            self.run_batch(cx);
        }
    }

    /// Handles a reset or a failed send. The complete requests that have been received still run, as
    /// after EOF, but without replies: a client may send writes and close without reading.
    pub(super) fn connection_failed<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        let has_requests = conn.input.buffered() > 0 || !conn.queued.is_empty();
        if !has_requests || conn.closing.is_some() || conn.needs_peer() {
            return self.close(cx, key, Reason::Failed);
        }

        conn.has_failed = true;
        conn.send.settle(cx.now.mono);
        conn.send.enlist(key, &mut self.dirty);

        self.peer_ended(cx, key);
    }

    /// Handles EOF from a client. Its pending requests get their replies before the connection
    /// closes.
    pub(super) fn peer_ended<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(mut conn) = self.conns.take(key) else { return };
        if conn.gate.is_busy() && !std::mem::replace(&mut conn.ended, true) {
            // The client may be gone, so no element must be popped for it.
            let waits_at = conn.waits_at();
            self.conns.put(conn);
            return self.blocking().unblock(cx, key, waits_at, WaitEnd::PeerEnded);
        }
        conn.ended = true;
        // With unparsed input, the connection closes after that has been executed.
        let done = conn.send.is_lingering() || conn.is_open() && !conn.waiting;
        self.conns.put(conn);
        if done {
            self.end_if_done(cx, key);
        }
    }

    /// Puts a connection back into the connection table after its commands have run. If the client
    /// has already sent EOF and one of the commands has blocked, handles that EOF now.
    #[inline(always)]
    pub(super) fn put_back<D: Driver>(&mut self, cx: &mut Context<'_, D>, mut conn: Box<Conn>) {
        let key = conn.key;
        let has_ended = conn.waits_at().is_some() && std::mem::take(&mut conn.ended);
        let must_receive = conn.paused && conn.is_blocked_on_key();
        self.conns.put(conn);
        if has_ended {
            self.peer_ended(cx, key);
        } else if must_receive {
            self.limit_input(cx, key);
        }
    }

    /// Closes a connection whose peer has ended and that has nothing left to do.
    pub(super) fn end_if_done<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.get(key) else { return };
        if conn.send.is_lingering() {
            let reason = conn.closing.unwrap_or(Reason::Peer);
            return self.close(cx, key, reason);
        }
        if conn.ended && conn.is_open() && !conn.waiting && conn.closing.is_none() {
            // An unfinished request cannot be finished any more.
            conn.closing = Some(Reason::Peer);
            conn.gate = Gate::Closed;
            conn.send.enlist(key, &mut self.dirty);
        }
    }

    /// Closes a connection immediately.
    pub(super) fn close<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        reason: Reason,
    ) {
        if !self.remove_client(cx, key, reason) {
            return;
        }

        if key.is_socketless() {
            self.socketless.close(key);
        } else {
            cx.driver.close(key);
        }
        quota::spend(CLOSE_NS);
    }

    /// Releases all state of a client but its socket. Returns `false` if it has already left.
    pub(super) fn remove_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        reason: Reason,
    ) -> bool {
        let Some(mut conn) = self.conns.take(key) else { return false };
        self.clients -= 1;
        self.stats.departed_connections.add(1);
        cx.node[0].clients.of(Owner::Resp).leave();
        conn.send.account(0, &mut self.pending_output);
        self.client_budget.release(key);
        self.paused -= usize::from(conn.paused);
        if let Some(timer) = conn.timer.take() {
            self.wheel.cancel(timer);
        }
        conn.wait_guard = None;
        self.blocking().unblock(cx, key, conn.waits_at(), WaitEnd::Gone);
        if conn.export.is_some() {
            end_dumps(cx, conn.session.id);
        }
        log_exceeded_limit(&conn, reason);
        Self::name_audited_client(cx, key, &conn);
        self.rebalance.client_left(&conn);
        shards::command::leave(cx.shard, &mut conn.session);
        self.pool.put(std::mem::take(&mut conn.input.unread));
        self.pool.put(std::mem::take(&mut conn.reply.bytes));
        let stats = &self.stats;
        let counter = match reason {
            Reason::Peer if conn.has_failed => &stats.closed_failed,
            Reason::Peer => &stats.closed_peer,
            Reason::Failed => &stats.closed_failed,
            Reason::Quit => &stats.closed_quit,
            Reason::Drained => &stats.closed_drained,
            Reason::Protocol => &stats.closed_protocol,
            Reason::Query => &stats.closed_query,
            Reason::Http => &stats.closed_http,
            Reason::Output => &stats.closed_output,
            Reason::Evicted => &stats.closed_evicted,
            Reason::Idle => &stats.closed_idle,
            Reason::Killed => &stats.closed_killed,
            Reason::Failover => &stats.closed_failover,
            Reason::Memory => &stats.closed_memory,
        };
        counter.add(1);
        true
    }
}

fn log_exceeded_limit(conn: &Conn, reason: Reason) {
    let setting = match reason {
        Reason::Output => "client-output-buffer-limit",
        Reason::Evicted => "maxmemory-clients",
        Reason::Query => "client-query-buffer-limit",
        _ => return,
    };
    let peer = conn.session.peer.map(tracing::field::display);
    tracing::warn!(
        client = conn.session.id.0,
        peer,
        "closed a Redis client that exceeded {setting}"
    );
}

const PROTECTED_MODE: &[u8] = b"-DENIED Redis is running in protected mode because protected mode \
    is enabled and no password is set for the default user. Only clients on the loopback interface \
    may connect. Set a password with requirepass, or turn the protection off with \
    `--protected-mode no` or `CONFIG SET protected-mode no`.\r\n";

/// The error with which to reject a non-local client, if its port requires a password and none is
/// set.
fn protection(shard: &Shard, socket: &Socket, service: Service) -> Option<&'static [u8]> {
    let settings = &shard.settings;
    let rejection: &[u8] = match service {
        Service::Memcached if !settings.memcached.skips_auth => {
            b"SERVER_ERROR this port needs a password\r\n"
        }
        Service::Resp(_) | Service::RespProxy
            if settings.redis_server.as_ref().is_some_and(|it| it.protected_mode) =>
        {
            PROTECTED_MODE
        }
        _ => return None,
    };
    let is_remote = || socket.addresses().0.is_some_and(|it| !it.ip().to_canonical().is_loopback());
    (shard.users.default_user().has_no_password() && is_remote()).then_some(rejection)
}

/// Switches a new session to the memcached protocol.
pub(super) fn speak_memcached(shard: &Shard, session: &mut Session, skips_auth: bool) {
    session.protocol = Protocol::Memcached;
    session.authenticated |= skips_auth;
    shard.stats.memcached.of(MemcachedStat::Connections).add(1);
}
