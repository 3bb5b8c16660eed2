//! The primary's end of a relay link, a connection over which another node forwards one Redis
//! client. Handles the link until the Redis server takes it over as a client.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use driver::peer::IncomingLink;
use driver::{ConnKey, Driver, Event, Owner, Payload};
use shards::ids::ClientId;

use super::{LINGER, Relay, State, TOO_MANY_CLIENTS, WAIT_TIMEOUT};
use crate::replication::port::Route;
use crate::shard::Context;

/// Maximum length of the header with the client's addresses that starts a relayed connection. Any
/// two socket addresses fit.
const MAX_HEADER_BYTES: usize = 256;

type Addresses = (Option<SocketAddr>, Option<SocketAddr>);

/// A Redis or memcached client that another node relays to this primary, over an authenticated TLS
/// connection.
pub(crate) struct RelayedClient {
    pub(crate) key: ConnKey,
    pub(crate) id: ClientId,
    /// The client's address, and the one that it has connected to.
    pub(crate) addresses: Addresses,
    pub(crate) kind: ClientKind,
    /// The ACL user of [`ClientKind::Filters`].
    pub(crate) user: Option<Arc<[u8]>>,
}

/// The port that a relayed client has connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    Redis,
    /// A client of the memcached port. `skips_auth` is whether the relaying node runs with
    /// `--memcached-no-auth`.
    Memcached {
        skips_auth: bool,
    },
    /// The peer is the primary of another replica set, which sends its ACL users, function
    /// libraries and scripts to this primary.
    Definitions,
    /// The peer is an in-sync replica that forwards its clients' reads, having already checked
    /// their ACL permissions. A primary of an older release treats it as an ordinary Redis client.
    ReplicaReads,
    /// The commands of a proxy port. An older primary takes them for those of one Redis client.
    /// `can_drain` is whether the proxy understands [`super::LINK_DRAINED`].
    Proxy {
        can_drain: bool,
    },
    /// The commands of Lua filters. The header has the name of their ACL user in place of addresses,
    /// and the primary trusts it.
    Filters,
}

impl ClientKind {
    const ALL: [Self; 8] = [
        Self::Filters,
        Self::Definitions,
        Self::Memcached { skips_auth: false },
        Self::Memcached { skips_auth: true },
        Self::ReplicaReads,
        Self::Proxy { can_drain: true },
        Self::Proxy { can_drain: false },
        Self::Redis,
    ];

    /// The text that identifies this kind of client in the header of a relayed connection, after
    /// the client's addresses.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::Redis => "\n",
            Self::Definitions => " definitions\n",
            Self::Filters => " filters\n",
            Self::ReplicaReads => " replica-reads\n",
            // An older primary ignores the first word, as a part of the empty addresses.
            Self::Proxy { can_drain: true } => " drainable proxy\n",
            Self::Proxy { can_drain: false } => " proxy\n",
            Self::Memcached { skips_auth: false } => " memcached\n",
            Self::Memcached { skips_auth: true } => " memcached-no-auth\n",
        }
    }
}

/// Connects `owner` to this shard's Redis server through a socket pair, which needs no TLS. Returns
/// the owner's end, and the client that the server must adopt.
pub(crate) fn open_local_link<D: Driver>(
    cx: &mut Context<'_, D>,
    owner: Owner,
    kind: ClientKind,
) -> Option<(ConnKey, RelayedClient)> {
    let (near, far) = UnixStream::pair().ok()?;
    near.set_nonblocking(true).and(far.set_nonblocking(true)).ok()?;
    let near = cx.open(OwnedFd::from(near).into(), owner).ok()?;
    let Ok(key) = cx.open(OwnedFd::from(far).into(), Owner::Resp) else {
        cx.driver.close(near);
        return None;
    };
    let id = cx.node[0].clients.of(Owner::Resp).admit(u64::MAX)?;
    cx.loop_stats().relay_links.add(1);
    Some((near, RelayedClient { key, id, addresses: (None, None), kind, user: None }))
}

fn takes_clients<D: Driver>(cx: &Context<'_, D>) -> bool {
    let is_ending = cx.node[0].is_leaving() || cx.hands_over_clients();

    cx.is_primary() && cx.route() == Route::Local && !is_ending
}

impl Relay {
    /// Accepts a connection over which another node relays a client to this primary. If this node
    /// cannot serve it, the connection is closed and the peer reconnects.
    pub(crate) fn accept<D: Driver>(&mut self, cx: &mut Context<'_, D>, link: IncomingLink) {
        link.socket.keep_alive(cx.shard.settings.tcp_keepalive);
        if takes_clients(cx)
            && let Ok(key) = cx.accept_link(link, Owner::Relay)
        {
            self.add(key, State::Incoming(None), false, Some(cx.now.mono.after(WAIT_TIMEOUT)));
        }
    }

    pub(super) fn incoming_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event,
    ) -> Option<RelayedClient> {
        let state = &mut self.conns.get(key)?.state;
        match (&mut *state, event) {
            (State::Incoming(header @ None), Event::Connected(_))
                if cx.authenticate_link(key).is_some() =>
            {
                *header = Some(Vec::new());
                return None;
            }
            (State::Incoming(Some(header)), Event::Received(_, buffer)) if takes_clients(cx) => {
                header.extend_from_slice(cx.driver.bytes(buffer));
                let split =
                    |kind: ClientKind| Some((header.strip_suffix(kind.suffix().as_bytes())?, kind));
                if let Some((text, kind)) = ClientKind::ALL.into_iter().find_map(split) {
                    let (client, local) = std::str::from_utf8(text)
                        .ok()
                        .and_then(|text| text.split_once(' '))
                        .unwrap_or_default();
                    let addresses = (client.parse().ok(), local.parse().ok());
                    let user = (kind == ClientKind::Filters).then(|| Arc::from(text));
                    let can_drain =
                        matches!(kind, ClientKind::Proxy { can_drain: true } | ClientKind::Filters);
                    if !can_drain || !cx.drains_proxy_links() {
                        let client = self.admit(cx, key, addresses, kind)?;
                        return Some(RelayedClient { user, ..client });
                    }
                } else if header.len() < MAX_HEADER_BYTES {
                    return None;
                }
            }
            _ => {}
        }
        self.close(cx, key);
        None
    }

    fn admit<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        addresses: Addresses,
        kind: ClientKind,
    ) -> Option<RelayedClient> {
        self.conns.take(key);
        cx.loop_stats().accepted_connections.add(1);

        // The other kinds are few, and each carries the commands of many clients.
        let is_one_client = matches!(kind, ClientKind::Redis | ClientKind::Memcached { .. });
        let has_room = !is_one_client || crate::resp_server::admits_forwarded_client(cx);
        let admit =
            || cx.node[0].clients.of(Owner::Resp).admit(cx.shard.settings.maxclients.into());

        let Some(id) = has_room.then(admit).flatten() else {
            cx.loop_stats().refused_clients.add(1);
            cx.driver.send(key, Payload::new(vec![TOO_MANY_CLIENTS], Vec::new()));
            self.add(key, State::Lingering, false, Some(cx.now.mono.after(LINGER)));
            return None;
        };
        cx.loop_stats().relay_links.add(1);
        cx.set_owner(key, Owner::Resp);
        Some(RelayedClient { key, id, addresses, kind, user: None })
    }
}
