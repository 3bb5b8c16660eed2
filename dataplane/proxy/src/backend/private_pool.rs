//! The backend connections that belong to one client connection each, and end with it.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use base::time::Nanos;
use driver::{ConnKey, Driver};

use super::reuse::Scope;
use super::target::Target;
use crate::active_config::EndpointState;
use crate::exchange::{Downstream, ExchangeId, Exchanges};
use crate::{Context, HttpProxy};

/// Maximum private connections of one client connection. Further ones carry one request each.
const MAX_PER_CLIENT: usize = 32;
/// Maximum private connections of a shard. A further one replaces the least recently used.
const MAX_PER_SHARD: usize = 1_024;

/// The index and the generation of a client connection.
type ClientId = (u32, u32);

/// A backend connection, busy or idle, that belongs to one client connection.
#[derive(Debug)]
pub(crate) struct PrivateConn {
    pub(crate) key: ConnKey,
    slot: u32,
    is_http2: bool,
    /// Whether the connection has carried NTLM or Negotiate.
    pub(crate) is_authenticated: bool,
    last_used: Nanos,
    /// Keeps `slot` from being reassigned to another endpoint.
    _endpoint: Arc<EndpointState>,
}

/// The private connections of a shard.
#[derive(Debug, Default)]
pub(crate) struct PrivatePool {
    /// The connections of each client, with the most recently used one last.
    clients: BTreeMap<ClientId, Vec<PrivateConn>>,
    len: usize,
}

fn client_id(client: ConnKey) -> ClientId {
    (client.index, client.generation)
}

impl PrivatePool {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// A client's connections, beginning with the most recently used one.
    fn of(&self, client: ConnKey) -> impl Iterator<Item = &PrivateConn> {
        self.clients.get(&client_id(client)).into_iter().flatten().rev()
    }

    /// A client's connections to `target`, beginning with the most recently used one.
    pub(crate) fn to_target(
        &self,
        client: ConnKey,
        target: Target,
    ) -> impl Iterator<Item = &PrivateConn> {
        self.of(client).filter(move |it| it.slot == target.slot && it.is_http2 == target.is_http2)
    }

    /// Whether a client has an authenticated connection to `target`, and so needs no shared one.
    pub(crate) fn serves_client(&self, client: Downstream, target: &Target) -> bool {
        let (Downstream::Http1(key) | Downstream::Stream(key, _)) = client else { return false };
        self.to_target(key, *target).any(|conn| conn.is_authenticated)
    }

    /// Whether a client's connection `key` has carried NTLM or Negotiate.
    pub(crate) fn is_authenticated(&self, client: ConnKey, key: ConnKey) -> bool {
        self.of(client).any(|conn| conn.key == key && conn.is_authenticated)
    }

    /// Takes a connection from its client.
    pub(crate) fn remove(&mut self, client: ConnKey, key: ConnKey) -> Option<PrivateConn> {
        let conns = self.clients.get_mut(&client_id(client))?;
        let conn = conns.remove(conns.iter().position(|conn| conn.key == key)?);
        self.len -= 1;

        if conns.is_empty() {
            self.clients.remove(&client_id(client));
        }
        Some(conn)
    }

    /// The client and the key of the connection that has been unused for the longest time.
    fn least_recently_used(&self) -> Option<(ConnKey, ConnKey)> {
        let oldest = self.clients.iter().filter_map(|(id, conns)| Some((*id, conns.first()?)));
        let ((index, generation), conn) = oldest.min_by_key(|(_, conn)| conn.last_used)?;
        Some((ConnKey { index, generation }, conn.key))
    }
}

impl Exchanges {
    /// The client connection on whose behalf an exchange runs, if there is one.
    pub(crate) fn client_of(&self, id: ExchangeId) -> Option<ConnKey> {
        match self.peek(id)?.downstream {
            Downstream::Http1(key) | Downstream::Stream(key, _) => Some(key),
            Downstream::Subrequest(parent) => self.client_of(parent),
            Downstream::HealthCheck(_) | Downstream::Mirror | Downstream::CacheFill => None,
        }
    }
}

impl HttpProxy {
    /// Replaces `target` by the endpoint of the same backend at which the request's client has an
    /// authenticated connection, since no other endpoint knows the client.
    pub(crate) fn prefer_authenticated_endpoint(&self, id: ExchangeId, target: &mut Target) {
        let Some(client) = self.exchanges.client_of(id) else { return };
        let served = self.served.get();
        if target.generation != served.config.generation() {
            return;
        }

        let mut conns = self.backends.private.of(client).filter(|conn| conn.is_authenticated);
        let place = conns.find_map(|conn| {
            served
                .members(target.backend)
                .find(|it| served.endpoints[*it as usize].slot == conn.slot)
        });

        if let Some(place) = place {
            let Target { key, is_timed, failed, rule, backend, .. } = *target;
            *target = Target { key, is_timed, failed, ..served.target(place, rule, backend) };
        }
    }

    /// Gives the backend connection `key` to the client of an exchange, or records its latest use.
    /// Returns that client, or `None` if the connection must be closed after this exchange.
    pub(crate) fn claim_connection<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        key: ConnKey,
        target: &Target,
    ) -> Option<ConnKey> {
        let reuse = self.exchanges.peek(id)?.attempt.reuse;
        let is_open = |client: &ConnKey| {
            self.h1.clients.has(*client) || self.h2.has(*client) || self.h3.is_open(*client)
        };
        let client = self.exchanges.client_of(id).filter(is_open)?;
        let endpoint = self.served.get().find(target)?.shared.clone();

        let earlier = self.backends.private.remove(client, key);
        if reuse.scope() != Scope::OneClient {
            return None;
        }
        if self.backends.private.of(client).count() >= MAX_PER_CLIENT {
            self.stats.private_dropped.add(1);
            return None;
        }
        if self.backends.private.len >= MAX_PER_SHARD {
            self.drop_oldest_private(cx);
        }

        let pool = &mut self.backends.private;
        pool.len += 1;
        pool.clients.entry(client_id(client)).or_default().push(PrivateConn {
            key,
            slot: target.slot,
            is_http2: target.is_http2,
            is_authenticated: reuse.is_authenticated()
                || earlier.is_some_and(|conn| conn.is_authenticated),
            last_used: self.now.mono,
            _endpoint: endpoint,
        });
        Some(client)
    }

    /// Ends the least recently used private connection, if there is one.
    pub(crate) fn drop_oldest_private<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some((client, key)) = self.backends.private.least_recently_used() else { return };
        self.stats.private_dropped.add(1);
        self.end_private(cx, client, key);
    }

    /// Ends the private connections of a client connection that has closed.
    #[inline]
    pub(crate) fn end_private_connections<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: ConnKey,
    ) {
        loop {
            let next = self.backends.private.of(client).next().map(|conn| conn.key);
            let Some(key) = next else { return };
            self.end_private(cx, client, key);
        }
    }

    /// Closes a private connection if it is idle. A busy one finishes its requests first.
    fn end_private<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: ConnKey, key: ConnKey) {
        self.backends.private.remove(client, key);

        if self.h1.backends.peek(key).is_some_and(|backend| backend.is_idle()) {
            self.close_idle_backend(cx, key);
        } else {
            self.retire_h2_backend(key);
        }
    }
}
