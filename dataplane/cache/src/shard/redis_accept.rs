//! Admits the new Redis clients that the acceptor has queued, and assigns them to shards.
//!
//! A connection follows the keys, or goes to the shard with the fewest. Clients of a cluster port
//! stay on the shard that they connected to.

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use driver::{Driver, Listener, Service, Socket};
use shards::ids::ShardId;

use super::message::{AcceptedConn, Message};
use super::protocols::Protocols;
use super::{Context, ShardHost, shard_of_client};

/// Maximum number of connections admitted per event loop iteration: about 150 us.
const ACCEPTS_PER_TURN: usize = 64;

/// The accepted connections of Redis clients that have not been admitted yet.
#[derive(Default)]
pub(super) struct RedisAcceptor {
    pub(super) arrivals: VecDeque<(Socket, Listener)>,
    /// Whether they are held back, because keys are about to be loaded.
    pub(super) is_holding: bool,
    /// Whether they are rejected, because of a shutdown or an upgrade.
    pub(super) rejects_clients: bool,
    /// Connections given to each shard so far.
    assigned: Vec<u64>,
}

impl RedisAcceptor {
    pub(super) fn new(shards: usize) -> Self {
        Self { assigned: vec![0; shards], ..Self::default() }
    }

    /// Number of connections that can be admitted now.
    #[inline]
    pub(super) fn waiting(&self) -> usize {
        if self.is_holding { 0 } else { self.arrivals.len() }
    }

    /// Admits up to `ACCEPTS_PER_TURN` connections.
    #[inline]
    pub(super) fn accept_some<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        protocols: &mut Protocols,
        host: &impl ShardHost,
    ) {
        for _ in 0..self.waiting().min(ACCEPTS_PER_TURN) {
            self.accept_next(cx, protocols, host);
        }
    }

    fn accept_next<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        protocols: &mut Protocols,
        host: &impl ShardHost,
    ) {
        let Some((socket, listener)) = self.arrivals.pop_front() else { return };

        if !host.admits_client(socket.descriptor_supply(), cx.now) {
            return protocols.refuse(cx, listener, socket);
        }

        let admitted = protocols.admit(cx, listener, socket, self.rejects_clients);
        let Some((socket, client)) = admitted else { return };
        let conn = AcceptedConn { socket, client, listener, origin: None };

        let shard = if listener.service.stays() { cx.shard.id } else { self.choose(cx, &conn) };
        match &mut cx.mesh {
            Some(mesh) if shard != cx.shard.id => mesh.post(shard, Message::Connection(conn)),
            _ => protocols.adopt(cx, conn),
        }
    }

    fn choose<D: Driver>(&mut self, cx: &Context<'_, D>, conn: &AcceptedConn) -> ShardId {
        let open = |shard: &usize| {
            let stats = &cx.node[*shard].loop_stats;
            let own = stats.cluster_connections.get() + stats.relay_links.get();
            (self.assigned[*shard] + own).saturating_sub(stats.departed_connections.get())
        };
        // Handshakes use all cores, and the connection moves afterwards. One that this node relays to the
        // primary never moves, and neither does one of the proxy port.
        let starts_anywhere = conn.listener.tls.is_some()
            || conn.listener.service == Service::RespProxy
            || !cx.route().is_here();

        let shard = if !cx.shard.moves_connections() {
            ShardId((0..self.assigned.len()).min_by_key(open).unwrap_or(0) as u16)
        } else if starts_anywhere {
            shard_of_client(conn.client, cx.shard.partition.shards())
        } else {
            shard_of_client(conn.client, cx.node[0].placement.connection_shards())
        };
        self.assigned[usize::from(shard.0)] += 1;
        shard
    }
}
