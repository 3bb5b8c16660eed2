//! Moves Redis connections to the shards that the node's placement assigns them.
//!
//! A connection moves when a request arrives while nothing else is in progress, so idle connections
//! cost nothing. The request travels with the socket, and the new shard parses it.
//!
//! ```text
//! request arrives -> Gate::Moving -> end of turn: detach -> Detached -> Message::Client -> adopted
//! ```
//!
//! A connection in transit is in no shard's table. Commands that search all clients, such as
//! CLIENT KILL, therefore prevent new moves and start only when the current ones have ended.

#![forbid(unsafe_code)]

use std::sync::Arc;

use driver::{ConnKey, Driver, MovedTls, Owner, RecvBuffer, Socket};
use shards::command::{CommandSpec, RequestPolicy, Shard};
use shards::ids::ShardId;
use shards::multi_shard::{MultiShardOp, Step};
use shards::session::{PortableSession, Session};

use super::RespServer;
use super::conn::{Conn, Gate, Reason};
use super::cross_shard::in_flight::CrossShard;
use super::output::pubsub::number_of;
use super::output::replies::Replies;
use super::relayed::is_dead_relay;
use crate::resp_server::client_table::ClientTable;
use crate::shard::{Context, SharedPlacement, TransitGuard, shard_of_client};

/// Number of Redis connections that may begin to move to another shard in one event loop iteration,
/// unless half of the shard's connections are more. A move costs about as much as the request that
/// causes it, and a shard with many busy connections has too few turns for a fixed limit.
const MIN_MOVES_PER_TURN: usize = 8;
/// Upper bound of that number: a few milliseconds of system calls.
const MAX_MOVES_PER_TURN: usize = 256;
/// Number of subscriptions on a shard above which new subscribers are spread over all shards, so
/// that a large fan-out uses all cores.
const MANY_SUBSCRIPTIONS: usize = 256;

/// The shards to which a connection may move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mobility {
    /// The connection cannot move, because it uses its shard's cluster port, on which the shard
    /// acts as a Redis Cluster node.
    Fixed,
    /// The connection may move to any shard that currently serves Redis connections.
    Free,
    /// The connection must live on a shard that owns keys, because from any other shard its
    /// transactions or scripts need several round trips.
    KeyShard,
    /// The connection is about to subscribe. It may be placed on any shard, regardless of the
    /// current load, because it cannot move after subscribing.
    Subscriber,
}

impl Mobility {
    pub(super) fn bind_to_key_shard(&mut self) {
        if *self != Self::Fixed {
            *self = Self::KeyShard;
        }
    }
}

/// The state of a connection in transit between two shards.
#[derive(Debug)]
pub struct MovedClient {
    session: PortableSession,
    tls: Option<MovedTls>,
    mobility: Mobility,
    /// Received bytes that no shard has parsed.
    unread: Vec<u8>,
    /// Bytes received before those in `unread`.
    received: u64,
    sent: u64,
    _guard: TransitGuard,
}

impl MovedClient {
    /// Keeps bytes that the previous shard has received after the move began.
    pub(crate) fn receive(&mut self, bytes: &[u8]) {
        match &mut self.tls {
            Some(tls) => tls.records.extend_from_slice(bytes),
            None => self.unread.extend_from_slice(bytes),
        }
    }
}

/// A multi-shard operation that searches the clients of all shards, such as CLIENT LIST.
/// Connections must not move between shards while it runs.
struct ClientSearch {
    operation: u64,
    /// The operation's first step, held back until no connection is moving between shards.
    held_step: Option<Step>,
    _guard: TransitGuard,
}

/// The connections that are leaving this shard, and the operations that wait for moves to end.
#[derive(Default)]
pub(super) struct Migrations {
    /// Connections that are marked to move to another shard ([`Gate::Moving`]).
    marked: Vec<ConnKey>,
    searches: Vec<ClientSearch>,
}

impl Migrations {
    /// Whether an operation that searches all clients is waiting for connections to finish moving
    /// between shards.
    pub(super) fn has_held_operations(&self) -> bool {
        self.searches.iter().any(|search| search.held_step.is_some())
    }

    /// Whether a connection is marked to move, or an operation searches all clients.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.searches.len() | self.marked.len() != 0
    }

    /// Returns the first step of a new multi-shard operation, or `None` if it searches all clients
    /// and must first wait for connections to finish moving between shards.
    pub(super) fn admit_operation(
        &mut self,
        placement: &Arc<SharedPlacement>,
        operation: &MultiShardOp,
        step: Step,
    ) -> Option<Step> {
        if !operation.commands().any(searches_clients) {
            return Some(step);
        }
        let guard = placement.prevent_moves();
        let (step, held_step) = match placement.has_moves() {
            true => (None, Some(step)),
            false => (Some(step), None),
        };
        self.searches.push(ClientSearch {
            operation: operation.id().number,
            held_step,
            _guard: guard,
        });
        step
    }
}

/// The shard that should serve `conn`, if that is not this one.
#[inline]
fn destination<D>(cx: &Context<'_, D>, conn: &Conn) -> Option<ShardId> {
    let shards = match conn.mobility {
        Mobility::Fixed => return None,
        Mobility::Free => cx.node[0].placement.connection_shards(),
        Mobility::KeyShard => cx.shard.partition.key_shards(),
        Mobility::Subscriber => cx.shard.partition.shards(),
    };
    Some(shard_of_client(conn.session.id, shards)).filter(|to| *to != cx.shard.id)
}

/// Whether received bytes seem to begin with SUBSCRIBE or one of its variants.
fn starts_subscription(bytes: &[u8]) -> bool {
    let name = bytes[..bytes.len().min(32)].split(|byte| *byte == b'\n').nth(2).unwrap_or_default();
    let names: [&[u8]; 3] = [b"subscribe\r", b"psubscribe\r", b"ssubscribe\r"];
    names.iter().any(|known| name.eq_ignore_ascii_case(known))
}

fn searches_clients(spec: &CommandSpec) -> bool {
    match spec.request_policy {
        RequestPolicy::AllShards(response) => !response.is_for_key_shards(),
        _ => spec.name == "client|tracking",
    }
}

/// Whether the shard holds no state of `conn` besides its session and unparsed input.
fn is_self_contained(shard: &Shard, conn: &Conn) -> bool {
    let is_receiving = !conn.paused
        && !conn.ended
        && conn.input.path.is_default()
        && conn.input.backlog.is_empty();
    let is_answered =
        conn.pending_output() == 0 && conn.order.is_empty() && conn.in_flight.is_empty();
    let is_scheduled = conn.waiting || conn.needs_queue() || conn.timer.is_some();
    let is_tracked = shard.tracking.get(conn.session.connection).is_some()
        || shard.tracking.redirect_targets.contains_key(&conn.session.id);
    is_receiving
        && is_answered
        && !is_scheduled
        && !is_tracked
        && conn.closing.is_none()
        && conn.drain.is_none()
        && conn.export.is_none()
        && conn.session.is_portable()
}

/// Whether a connection has nothing in progress.
fn may_move(shard: &Shard, conn: &Conn) -> bool {
    conn.is_idle() && is_self_contained(shard, conn)
}

impl Migrations {
    /// Whether a connection at which input has arrived should be served by another shard. The batch
    /// may hold earlier requests of it, so it must run before [`Self::mark`].
    #[inline]
    pub(super) fn wants_move<D: Driver>(
        &self,
        cx: &Context<'_, D>,
        conns: &mut ClientTable,
        key: ConnKey,
        received: RecvBuffer,
    ) -> bool {
        if let Some(conn) = conns.get(key)
            && conn.mobility == Mobility::Subscriber
            && conn.input.is_empty()
            && !conn.session.is_subscriber()
        {
            conn.mobility = Mobility::Free;
        }
        if cx.shard.subscriptions.len() >= MANY_SUBSCRIPTIONS
            && let Some(conn) = conns.get(key).filter(|conn| conn.mobility == Mobility::Free)
            && !received.is_notification()
            && starts_subscription(cx.driver.bytes(received))
        {
            conn.mobility = Mobility::Subscriber;
        }
        conns.peek(key).is_some_and(|conn| {
            destination(cx, conn).is_some()
                && self.marked.len()
                    < (cx.loop_stats().connections.get() as usize / 2)
                        .clamp(MIN_MOVES_PER_TURN, MAX_MOVES_PER_TURN)
                && may_move(cx.shard, conn)
        })
    }

    /// Marks a connection to move at the end of the event loop iteration, if it is still idle.
    #[cold]
    pub(super) fn mark(&mut self, shard: &Shard, conn: Option<&mut Conn>) {
        if let Some(conn) = conn.filter(|conn| may_move(shard, conn)) {
            conn.gate = Gate::Moving;
            self.marked.push(conn.key);
        }
    }

    /// Starts the operations that were waiting for connections to finish moving between shards.
    #[inline]
    pub(super) fn start_held_operations(
        &mut self,
        placement: &SharedPlacement,
        cross: &mut CrossShard,
    ) {
        if self.has_held_operations() && !placement.has_moves() {
            let take =
                |search: &mut ClientSearch| Some((search.operation, search.held_step.take()?));
            cross.steps.extend(self.searches.iter_mut().filter_map(take));
        }
    }
}

/// The marked connections, with the counts that they leave.
pub(super) struct Departures<'a> {
    migrations: &'a mut Migrations,
    clients: &'a mut usize,
    pending_output: &'a mut usize,
    replies: Replies<'a>,
}

impl Departures<'_> {
    /// Detaches the connections marked for migration, at the end of an event loop iteration.
    #[inline]
    pub(super) fn move_connections<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(cross) = &*self.replies.cross else { return };
        self.migrations.searches.retain(|search| cross.operations.contains_key(&search.operation));
        while let Some(key) = self.migrations.marked.pop() {
            self.detach(cx, key);
        }
    }

    #[cold]
    fn detach<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        let Some(mut conn) =
            self.replies.conns.take_if(key, |conn| matches!(conn.gate, Gate::Moving))
        else {
            return;
        };
        let destination = destination(cx, &conn)
            .filter(|_| is_self_contained(cx.shard, &conn) && cx.driver.can_take_tls(key));
        let Some((destination, guard)) =
            destination.and_then(|to| Some((to, cx.node[0].placement.begin_move()?)))
        else {
            self.replies.reopen(&mut conn);
            return self.replies.conns.put(conn);
        };
        conn.send.account(0, self.pending_output);
        let Conn { session, mobility, input, received, sent, .. } = *conn;
        let (session, unread) = (session.into(), input.unread);
        let received = received.saturating_sub(unread.len() as u64);
        let tls = cx.driver.take_tls(key);
        let client = MovedClient { session, tls, mobility, unread, received, sent, _guard: guard };
        *self.clients -= 1;
        cx.send_client(key, destination, client);
    }
}

impl RespServer {
    #[inline]
    pub(super) fn departures(&mut self) -> Departures<'_> {
        let Self {
            migrations,
            clients,
            pending_output,
            conns,
            pool,
            dirty,
            waiting,
            cross,
            slots,
            ..
        } = self;
        let replies = Replies { conns, pool, dirty, waiting, cross, slots };
        Departures { migrations, clients, pending_output, replies }
    }

    /// Serves a connection that another shard has passed on.
    pub(super) fn adopt_moved<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        client: MovedClient,
    ) {
        let key = match cx.open(socket, Owner::Resp) {
            Ok(key) => key,
            Err(error) => {
                self.stats.departed_connections.add(1);
                cx.node[0].clients.of(Owner::Resp).leave();
                return tracing::warn!(%error, "closed a Redis connection that could not move");
            }
        };
        cx.refresh_settings(); // the client may just have changed them on its previous shard
        let MovedClient { session, tls, mobility, mut unread, received, sent, .. } = client;
        tls.into_iter().for_each(|tls| cx.driver.resume_tls(key, tls, &mut unread));
        let received = received + unread.len() as u64;
        let mut session = Session::from(session);
        session.connection = number_of(key);
        let mut conn = Box::new(Conn { mobility, received, sent, ..Conn::new(key, session) });
        conn.input.unread = unread;
        conn.reply.protocol = conn.session.protocol;
        conn.parse_later(&mut self.waiting);
        let is_cut_off = !cx.serves_clients(conn.session.is_direct) || is_dead_relay(cx, &conn);
        self.conns.put(conn);
        self.clients += 1;
        if is_cut_off {
            self.drain_client(cx, key, Reason::Failover);
        }
    }
}
