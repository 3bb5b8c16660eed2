//! The relay: a node that is not the primary forwards each Redis client to it as raw bytes.
//!
//! Each client gets its own data link. Nothing is read from the client until the primary has
//! accepted the link, so dialling can be repeated and no command is ever sent twice. After
//! READONLY, the client's reads go to this node's own copy of the keys instead.
//!
//! ```text
//! relay --> primary   "CLIENT-ADDRESS LOCAL-ADDRESS[ memcached[-no-auth]]\n"
//! relay <-- primary   '+' (accepted) or '-' (too many clients), then Redis replies
//! ```

#![forbid(unsafe_code)]

mod client_session;
mod incoming;
mod memory;
mod pipe;
pub(crate) mod primary_link;
mod read_splitter;
pub(crate) mod reply_reader;
pub(crate) mod send_buffer;
mod split_client;

use std::collections::VecDeque;

use driver::conn::{Keyed, Table};
use driver::{ConnKey, Driver, Event, Owner, Payload, Service, Wait};
use replication::millis;
use shards::link::{LinkKind, Preface};
use shards::session::ServerMode;
use shards::time::{Nanos, Now};
use shards::timer_wheel::TimerWheel;

use crate::replication::port::Route;
use crate::shard::message::AcceptedConn;
use crate::shard::{Context, DrainScope, MESSAGES_TIMEOUT};
pub(crate) use incoming::{ClientKind, RelayedClient, open_local_link};
use pipe::{LONG_RECEIVE_BYTES, Pipe};
use read_splitter::SplitOutput;
use split_client::SplitClient;

pub(crate) const PREFACE: Preface = Preface { kind: LinkKind::RELAY, version: 1 };
/// The preface of a node-to-node connection that relays a memcached client. A primary of an older
/// release rejects it, instead of parsing the client's requests as RESP.
pub(crate) const MEMCACHED_PREFACE: Preface = Preface { kind: LinkKind::RELAY, version: 2 };
/// The preface of a connection over which one primary sends its ACL users, functions and scripts to
/// another ([`ClientKind::Definitions`]). A primary of an older release rejects it.
pub(crate) const DEFINITIONS_PREFACE: Preface = Preface { kind: LinkKind::DEFINITIONS, version: 1 };
/// The preface of a connection that carries the commands of Lua filters ([`ClientKind::Filters`]). A
/// primary of an older release rejects it, instead of running them as its default user.
pub(crate) const FILTERS_PREFACE: Preface = Preface { kind: LinkKind::RELAY, version: 3 };
/// The byte with which the primary accepts a connection that relays a client from another node.
pub(crate) const ACCEPTED: u8 = b'+';
/// The last frame on a proxy port's link before a handover: no request without a reply has been
/// executed, or will be. It is a blob error, which no script can return.
pub(crate) const LINK_DRAINED: &[u8] = b"!7\r\nDRAINED\r\n";
/// The last frame on a proxy port's link for subscriptions whose messages the primary has discarded.
/// It is a push, which a proxy of an older release ignores.
pub(crate) const LINK_EVICTED: &[u8] = b">1\r\n$7\r\nevicted\r\n";
const TOO_MANY_CLIENTS: u8 = b'-';

/// How long a new Redis client waits for a reachable cache primary.
const WAIT_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);
const _: () = assert!(replication::DRAIN_TIMEOUT.0 < WAIT_TIMEOUT.0, "a handover must fit");
const REDIAL_INTERVAL: Nanos = millis(50);
/// How long a rejected client may take to read its error and close its side.
const LINGER: Nanos = Nanos::SECOND;
/// How long the link to a primary that has handed over may be silent before its end arrives.
const LAST_REPLY_TIMEOUT: Nanos = millis(2_000);
/// Maximum number of connections to the primary opened for relayed clients per event loop
/// iteration.
const DIALS_PER_TURN: usize = 16;
const TIMERS_PER_TURN: usize = 256;

const NO_PRIMARY: &[u8] = b"-CLUSTERDOWN The cache has no primary; `corelane status` shows why\r\n";
const MEMCACHED_REJECTION: &[u8] =
    b"SERVER_ERROR no primary of the cache takes this client; `corelane status` shows why\r\n";
const MAX_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";
const NOT_PRIMARY: &[u8] =
    b"-CLUSTERDOWN Only the primary of a replicated cache serves cluster ports; use the Redis port\r\n";

/// A Redis client that waits for its connection to the cache primary on another node, and has not
/// been read from yet.
struct Waiting {
    conn: AcceptedConn,
    deadline: Nanos,
}

enum State {
    /// A connection to the cache primary, opened for a waiting client, that the primary has not
    /// accepted yet.
    Dialling(Box<Waiting>),
    /// One of the two connections of a relayed Redis client (the client's own, or the one to the
    /// primary). Bytes received on each are forwarded to the other.
    Piping(Pipe),
    /// A client that cannot be relayed to a primary, and gets this error reply to its first
    /// request.
    Rejecting(&'static [u8]),
    /// A client in a lingering close: all output has been sent, and the relay waits for the
    /// client's EOF.
    Lingering,
    /// On the primary, a connection from a node that relays a client, with the bytes so far of the
    /// header that names the client. `None` during the TLS handshake.
    Incoming(Option<Vec<u8>>),
}

struct Conn {
    key: ConnKey,
    state: State,
    is_client: bool,
    deadline: Option<Nanos>,
}

impl Keyed for Conn {
    fn key(&self) -> ConnKey {
        self.key
    }
}

/// One shard's Redis clients that are relayed to the cache primary on another node, and those that
/// wait for a primary.
pub(crate) struct Relay {
    conns: Table<Conn>,
    waiting: VecDeque<Waiting>,
    next_dial: Nanos,
    timers: TimerWheel<ConnKey>,
    /// Connections with bytes to send.
    dirty: Vec<ConnKey>,
    /// The bytes that may still be received before the relay asks for room.
    credit: usize,
    split_clients: Table<SplitClient>,
    /// Empty buffers that all split clients share.
    split_output: SplitOutput,
    /// The server ends of new links to this node's replica, which the Redis server is to adopt.
    pub(crate) local_ends: Vec<RelayedClient>,
}

impl Relay {
    pub(crate) fn new(now: Now) -> Self {
        let timers = TimerWheel::new(now.mono.0);
        Self {
            conns: Table::default(),
            waiting: VecDeque::new(),
            next_dial: Nanos(0),
            timers,
            dirty: Vec::new(),
            credit: 0,
            split_clients: Table::default(),
            split_output: SplitOutput::default(),
            local_ends: Vec::new(),
        }
    }

    /// Takes over a Redis client that this node cannot serve itself, to relay it to the cache
    /// primary.
    pub(crate) fn adopt<D: Driver>(&mut self, cx: &mut Context<'_, D>, conn: AcceptedConn) {
        self.waiting.push_back(Waiting { conn, deadline: cx.now.mono.after(WAIT_TIMEOUT) });
    }

    /// Handles a change of the cache primary: ends the clients that are relayed to the old one, and
    /// connects the waiting clients to the new one. If the change `is_planned`, the old primary's
    /// last replies are passed on first.
    pub(crate) fn reroute<D: Driver>(&mut self, cx: &mut Context<'_, D>, is_planned: bool) {
        self.stop_dialling(cx);
        self.next_dial = Nanos(0);

        for client in self.piped_clients() {
            if is_planned {
                self.stop_requests(cx, client);
                self.set_deadline(client, cx.now.mono.after(LAST_REPLY_TIMEOUT));
            } else {
                self.release_client(cx, client);
            }
        }
    }

    /// Ends all clients without waiting for the primary's replies. Returns their number.
    pub(crate) fn abort_clients<D: Driver>(&mut self, cx: &mut Context<'_, D>) -> usize {
        let clients = self.piped_clients();

        for client in &clients {
            self.abandon_client(cx, *client);
        }
        clients.len()
    }

    /// Ends a client whose replies have not come. Its link is reset, because the primary would still
    /// run its paused commands after EOF.
    fn abandon_client<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(link) = self.pipe(key).map(|pipe| pipe.other) else { return };

        cx.driver.reset(link);
        self.release_client(cx, key);
    }

    /// Closes the links that no primary has accepted yet. Their clients wait again.
    fn stop_dialling<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let dialling = self.conns.iter().filter(|conn| matches!(conn.state, State::Dialling(_)));
        let links: Vec<ConnKey> = dialling.map(|conn| conn.key).collect();

        links.into_iter().for_each(|key| self.close(cx, key));
    }

    fn piped_clients(&self) -> Vec<ConnKey> {
        let is_piped = |conn: &&Conn| conn.is_client && matches!(conn.state, State::Piping(_));

        self.conns.iter().filter(is_piped).map(|conn| conn.key).collect()
    }

    /// Forwards no further request of a client. The primary replies to the earlier ones, and then
    /// closes the link.
    fn stop_requests<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(mut client) = self.split_clients.take(key) {
            self.end_split(cx, &mut client);
        }
        self.end_input(cx, key);
    }

    /// Takes the next client that was waiting for a cache primary, if this node can now serve it
    /// locally instead of relaying it.
    pub(crate) fn next_local<D: Driver>(&mut self, cx: &Context<'_, D>) -> Option<AcceptedConn> {
        let is_local =
            |waiting: &Waiting| cx.serves_clients(waiting.conn.listener.service == Service::Direct);
        let index = cx.serves_clients(true).then(|| self.waiting.iter().position(is_local))??;
        self.waiting.remove(index).map(|waiting| waiting.conn)
    }

    fn add(&mut self, key: ConnKey, state: State, is_client: bool, deadline: Option<Nanos>) {
        self.conns.put(Box::new(Conn { key, state, is_client, deadline: None }));
        deadline.into_iter().for_each(|at| self.set_deadline(key, at));
    }

    fn set_deadline(&mut self, key: ConnKey, at: Nanos) {
        if let Some(conn) = self.conns.get(key) {
            conn.deadline = Some(at);
            self.timers.insert(at.0, key);
        }
    }

    /// Handles an I/O event of a relayed connection. Returns a client relayed from another node,
    /// once this shard is to serve it.
    pub(crate) fn event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event,
    ) -> Option<RelayedClient> {
        if let Event::Received(_, buffer) = &event
            && let Some(pipe) = self.pipe(key)
        {
            pipe.received += buffer.len() as u64;
            if buffer.len() >= LONG_RECEIVE_BYTES || pipe.is_paced() {
                pipe.pace(cx.driver, key);
            }
            self.charge(cx, buffer.len());
        }
        if self.split_event(cx, key, &event) {
            return None;
        }
        match (&mut self.conns.get(key)?.state, event) {
            (State::Incoming(_), event) => return self.incoming_event(cx, key, event),
            (State::Piping(_), event) => self.pipe_event(cx, key, event),
            (_, Event::Reset(..) | Event::SendFailed(..)) => self.close(cx, key),
            (State::Dialling(_), Event::Connected(_)) if cx.authenticate_link(key).is_none() => {
                self.close(cx, key)
            }
            (State::Dialling(waiting), Event::Connected(_)) => {
                let (client, local) = waiting.conn.socket.addresses();
                let text = |address: Option<std::net::SocketAddr>| {
                    address.map(|it| it.to_string()).unwrap_or_default()
                };
                let kind = match waiting.conn.listener.service {
                    Service::Memcached => {
                        ClientKind::Memcached { skips_auth: cx.shard.settings.memcached.skips_auth }
                    }
                    _ => ClientKind::Redis,
                };
                let header = format!("{} {}{}", text(client), text(local), kind.suffix());
                cx.driver.send(key, Payload::new(header.into_bytes(), Vec::new()));
            }
            (State::Dialling(_), Event::Received(_, buffer)) => {
                let bytes = cx.driver.bytes(buffer).to_vec();
                self.link_answered(cx, key, &bytes);
            }
            (State::Rejecting(text), Event::Received(..)) => {
                let payload = Payload::new(text.to_vec(), Vec::new());
                if cx.driver.send(key, payload).is_some() {
                    cx.driver.shutdown_write(key);
                }
                self.conns.get(key)?.state = State::Lingering;
            }
            (State::Lingering, Event::Sent(..)) => cx.driver.shutdown_write(key),
            (_, Event::PeerClosed(_)) => self.close(cx, key),
            _ => {}
        }
        None
    }

    fn link_answered<D: Driver>(&mut self, cx: &mut Context<'_, D>, link: ConnKey, bytes: &[u8]) {
        let Some(State::Dialling(waiting)) = self.conns.take(link).map(|conn| conn.state) else {
            return;
        };
        if bytes.first() != Some(&ACCEPTED) {
            cx.driver.close(link);
            return self.reject(cx, waiting.conn, MAX_CLIENTS);
        }
        let is_redis = waiting.conn.listener.service != Service::Memcached;
        let Some(client) = open_client(cx, waiting.conn) else { return cx.driver.close(link) };
        if is_redis {
            self.split_clients.put(SplitClient::new(client, link));
        }

        // A short request can cause a burst of replies.
        let mut replies = Pipe::to(client);
        replies.pace(cx.driver, link);

        self.add(link, State::Piping(replies), false, None);
        self.add(client, State::Piping(Pipe::to(link)), true, None);
        cx.loop_stats().relayed_connections.add(1);
    }

    fn reject<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        conn: AcceptedConn,
        text: &'static [u8],
    ) {
        cx.loop_stats().refused_no_primary.add(u64::from(text != MAX_CLIENTS));
        let text =
            if conn.listener.service == Service::Memcached { MEMCACHED_REJECTION } else { text };
        if let Some(key) = open_client(cx, conn) {
            self.add(key, State::Rejecting(text), true, Some(cx.now.mono.after(LINGER)));
        }
    }

    /// Closes a relayed client's connection together with its connection to the primary. If the
    /// primary had not accepted the latter yet, the client waits again instead.
    fn close<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(conn) = self.conns.take(key) else { return };
        cx.driver.close(key);
        if conn.is_client {
            count_departure(cx);
        }
        if let Some(mut client) = self.split_clients.take(key) {
            self.close_replica_link(cx, &mut client);
        }
        match conn.state {
            State::Dialling(waiting) => {
                self.next_dial = cx.now.mono.after(REDIAL_INTERVAL);
                let place =
                    self.waiting.partition_point(|other| other.deadline <= waiting.deadline);
                self.waiting.insert(place, *waiting);
            }
            State::Piping(pipe) => self.close(cx, pipe.other),
            _ => {}
        }
    }

    /// Fires the relay's timers, opens connections to the primary for waiting clients, and sends
    /// pending bytes.
    pub(crate) fn work<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let (now, mut due) = (cx.now.mono, Vec::new());
        if self.timers.next_deadline().is_some_and(|at| at <= now.0) {
            self.timers.expire(now.0, TIMERS_PER_TURN, |key| due.push(key));
        }
        for key in due {
            if self.conns.peek(key).is_some_and(|conn| conn.deadline.is_some_and(|at| at <= now)) {
                self.deadline_passed(cx, key);
            }
        }
        while self.waiting.front().is_some_and(|waiting| waiting.deadline <= now)
            && let Some(waiting) = self.waiting.pop_front()
        {
            self.reject(cx, waiting.conn, NO_PRIMARY);
        }
        self.dial(cx);
        for key in std::mem::take(&mut self.dirty) {
            self.flush(cx, key);
        }
    }

    fn deadline_passed<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(pipe) = self.pipe(key) else { return self.close(cx, key) };
        if pipe.is_subscriber && cx.node[0].is_leaving() {
            return self.release_client(cx, key);
        }

        match pipe.renewed_timeout(cx.driver.send_pending(key)) {
            Some(timeout) => self.set_deadline(key, cx.now.mono.after(timeout)),
            None => {
                tracing::warn!(
                    "closed a relayed Redis client whose last commands may have taken effect without a reply"
                );
                self.abandon_client(cx, key);
            }
        }
    }

    fn dial<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Route::Remote(primary, _) = cx.route() else {
            self.next_dial = Nanos(u64::MAX);
            return;
        };
        for _ in 0..DIALS_PER_TURN {
            // A client of the direct port waits until this node has stepped down.
            if self.waiting.front().is_some_and(|it| it.conn.listener.service == Service::Direct) {
                self.next_dial = cx.now.mono.after(millis(1));
            }
            let is_due = self.next_dial <= cx.now.mono;
            let Some(waiting) = is_due.then(|| self.waiting.pop_front()).flatten() else { return };
            let is_memcached = waiting.conn.listener.service == Service::Memcached;
            let preface = if is_memcached { MEMCACHED_PREFACE } else { PREFACE };
            if waiting.conn.listener.service == Service::Resp(ServerMode::Cluster) {
                self.reject(cx, waiting.conn, NOT_PRIMARY);
            } else if !self.has_room_for_link() {
                cx.loop_stats().refused_clients.add(1);
                self.reject(cx, waiting.conn, MAX_CLIENTS);
            } else if let Ok(link) = cx.dial_link(primary, preface, Owner::Relay) {
                let deadline = Some(waiting.deadline);
                self.add(link, State::Dialling(Box::new(waiting)), false, deadline);
            } else {
                self.next_dial = cx.now.mono.after(REDIAL_INTERVAL);
                self.waiting.push_front(waiting);
            }
        }
    }

    /// Shortens the shard's sleep time `wait` to the next timer or connection attempt for relayed
    /// Redis clients.
    pub(crate) fn wait(&self, wait: Wait, now: Now) -> Wait {
        let client = self.waiting.front().map(|waiting| waiting.deadline.min(self.next_dial).0);
        match client.into_iter().chain(self.timers.next_deadline()).min() {
            Some(at) if at <= now.mono.0 => Wait::Poll,
            Some(at) => wait.at_most(at - now.mono.0),
            None => wait,
        }
    }

    /// Ends the relayed clients after their requests in `scope`, because the node stops.
    pub(crate) fn drain<D: Driver>(&mut self, cx: &mut Context<'_, D>, scope: DrainScope) {
        self.stop_dialling(cx);
        for waiting in std::mem::take(&mut self.waiting) {
            self.reject(cx, waiting.conn, NO_PRIMARY);
        }

        for client in self.piped_clients() {
            let in_socket = cx.driver.recv_pending(client);
            let has_forwarded = |pipe: &mut Pipe| pipe.has_forwarded_received(in_socket);
            if scope == DrainScope::Started || self.pipe(client).is_some_and(has_forwarded) {
                self.stop_requests(cx, client);
            }

            let has_deadline = self.conns.peek(client).is_some_and(|conn| conn.deadline.is_some());
            if !has_deadline && self.pipe(client).is_some_and(|pipe| pipe.is_subscriber) {
                self.set_deadline(client, cx.now.mono.after(MESSAGES_TIMEOUT));
            }
        }
    }
}

/// Registers an accepted client's socket with the I/O driver as a connection to be relayed, and
/// starts reading from it.
fn open_client<D: Driver>(cx: &mut Context<'_, D>, conn: AcceptedConn) -> Option<ConnKey> {
    if conn.listener.service == Service::Resp(ServerMode::Cluster) {
        cx.loop_stats().cluster_connections.add(1);
    }
    conn.socket.keep_alive(cx.shard.settings.tcp_keepalive);
    let key = cx.accept(conn.socket, conn.listener).inspect_err(|_| count_departure(cx)).ok()?;
    cx.set_owner(key, Owner::Relay);
    Some(key)
}

fn count_departure<D: Driver>(cx: &Context<'_, D>) {
    cx.loop_stats().departed_connections.add(1);
    cx.node[0].clients.of(Owner::Resp).leave();
}
