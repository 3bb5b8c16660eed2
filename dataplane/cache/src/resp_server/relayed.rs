//! Clients of a replicated cache: adopting those that other nodes relay, and closing all at a
//! failover.

#![forbid(unsafe_code)]

use driver::{ConnKey, Driver, Payload};
use shards::acl::{BACKUP_USER, DEFAULT_USER};
use shards::session::{Session, SharedLink};

use super::RespServer;
use super::conn::{Conn, Reason};
use super::lifecycle::speak_memcached;
use super::migration::Mobility;
use super::output::pubsub::number_of;
use crate::relay::ClientKind;
use crate::relay::{ACCEPTED, LINK_EVICTED, RelayedClient};
use crate::shard::Context;

/// Whether a client is relayed by a node that was removed from the cluster or has gone silent.
pub(super) fn is_dead_relay<D: Driver>(cx: &Context<'_, D>, conn: &Conn) -> bool {
    let silent = cx.shard.replication.as_ref().map_or(&[][..], |it| &it.topology.silent_nodes);
    conn.session.is_relayed
        && cx.authenticate_link(conn.key).is_none_or(|node| silent.contains(&node))
}

impl RespServer {
    /// Starts serving a Redis or memcached client that another node relays to this primary. The
    /// byte that confirms the connection (`ACCEPTED`) is queued like an ordinary reply.
    pub(crate) fn adopt_relayed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: RelayedClient,
    ) {
        let RelayedClient { key, id, addresses, kind, user } = client;
        self.refresh_hooks(cx);
        let mut session = Session::new(id, cx.shard.users.default_user().is_open(), cx.now);
        (session.peer, session.local) = addresses;
        (session.is_relayed, session.connection) = (true, number_of(key));
        match kind {
            ClientKind::Redis => {}
            ClientKind::Memcached { skips_auth } => {
                speak_memcached(cx.shard, &mut session, skips_auth)
            }
            ClientKind::ReplicaReads => {
                (session.authenticated, session.link) = (true, Some(SharedLink::ReplicaReads))
            }
            ClientKind::Proxy { can_drain } => session.link = Some(SharedLink::Proxy { can_drain }),
            ClientKind::Filters => {
                let known = user.as_deref().and_then(|name| cx.shard.users.get(name));
                session.authenticated = known.is_some_and(|it| it.is_enabled());
                session.user = user.filter(|name| session.authenticated && **name != *DEFAULT_USER);
                session.link = Some(SharedLink::Proxy { can_drain: true });
                session.is_for_filters = true;
            }
            ClientKind::Definitions => {
                (session.authenticated, session.user) = (true, Some(BACKUP_USER.into()))
            }
        }
        let mut conn = Box::new(Conn { mobility: Mobility::Free, ..Conn::new(key, session) });
        conn.reply.bytes.push(ACCEPTED);
        conn.send.enlist(key, &mut self.dirty);
        self.conns.put(conn);
        self.clients += 1;
    }

    /// Adopts the server end of a socket pair from this node's own relay or Redis proxy
    /// (`--resp-proxy`), and serves it as a client.
    pub(crate) fn adopt_local_link<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        link: RelayedClient,
    ) {
        let key = link.key;
        self.adopt_relayed(cx, link);
        let Some(conn) = self.conns.get(key) else { return };
        conn.session.is_relayed = false;
        if !cx.route().is_here() {
            conn.mobility = Mobility::Fixed; // another shard may not serve reads yet
            if cx.shard.replica.is_none() {
                self.close(cx, key, Reason::Failover);
            }
        }
    }

    /// Closes a client that exceeds a limit of its memory. A proxy's link for subscriptions ends with
    /// [`LINK_EVICTED`], since the proxy would otherwise subscribe again and hide the loss.
    pub(super) fn close_for_limit<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        reason: Reason,
    ) {
        let Some(conn) = self.conns.peek(key) else { return };
        let is_link = matches!(conn.session.link, Some(SharedLink::Proxy { .. }));

        if is_link && conn.session.is_subscriber() && !conn.send.is_lingering() {
            let notice = Payload::new(LINK_EVICTED.to_vec(), Vec::new());
            self.release_socket(cx, key, reason, Some(notice));
        } else {
            self.close(cx, key, reason);
        }
    }

    /// Ends the clients of nodes that were removed from the cluster or have gone silent. A blocked
    /// client of a dead node would otherwise pop elements that nobody receives.
    pub(crate) fn close_dead_relays<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let dead = self.conns.iter().filter(|conn| is_dead_relay(cx, conn));
        let keys: Vec<ConnKey> = dead.map(|conn| conn.key).collect();

        for key in keys {
            // A removed node may be alive, and pass the last replies on.
            if cx.authenticate_link(key).is_none() {
                self.drain_client(cx, key, Reason::Failover);
            } else {
                self.close(cx, key, Reason::Failover);
            }
        }
    }

    /// Reports the clients that [`Self::close_all`] would leave without the reply of a command.
    pub(crate) fn report_unanswered<D: Driver>(&self, cx: &Context<'_, D>) {
        let clients = self.conns.iter().filter(|conn| conn.is_in_doubt()).count();
        if clients > 0 {
            cx.report_unanswered_clients(clients);
            tracing::warn!(
                clients,
                "closed Redis clients whose last commands may have taken effect without a reply"
            );
        }
    }

    /// Closes all clients because this node no longer serves keys. They get no error, since their
    /// last command may have taken effect.
    pub(crate) fn close_all<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let keys: Vec<ConnKey> = self.conns.iter().map(|conn| conn.key).collect();
        keys.into_iter().for_each(|key| self.release_socket(cx, key, Reason::Failover, None));
    }
}
