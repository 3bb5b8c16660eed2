//! Finds or opens the backend connection for an attempt, within the scope that `reuse` allows.

#![forbid(unsafe_code)]

use driver::Driver;
use routing::config::ConnectionReuse;

use super::private_pool::PrivateConn;
use super::reuse::Scope;
use super::target::Target;
use crate::error::ProxyError;
use crate::exchange::{ExchangeId, Upstream};
use crate::{Context, Direction, HttpProxy};

impl HttpProxy {
    /// Returns a connection to `target`. `may_reuse` allows the use of an idle HTTP/1 connection.
    #[inline]
    pub(crate) fn acquire<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        target: &mut Target,
        may_reuse: bool,
    ) -> Result<Upstream, ProxyError> {
        let exchange = self.exchanges.get(id).ok_or(ProxyError::ClientGone)?;

        // The target of a retry has the dialled address already.
        let mut caller = None;
        if let Some(interception) = exchange.peer.interception.get()
            && (target.is_placeholder() || target.address == interception.destination.into())
        {
            caller = interception.keeps_address.then_some(exchange.peer.ip);
            target.address = interception.destination.into();
            // The shared pool would mix the connections to different addresses.
            target.reuse = target.reuse.max(ConnectionReuse::Private);
        }

        target.is_program = exchange.peer.direction == Some(Direction::Inbound);
        target.is_fastcgi = exchange.attempt.reuse.is_fastcgi();
        if target.is_fastcgi {
            target.is_http2 = false;
            return self.open_h1_backend(cx, id, *target, Vec::new(), caller).map(Upstream::Http1);
        }

        // A program may serve gRPC beside HTTP/1.1 on one port.
        target.is_http2 |= exchange.request.head.is_grpc && exchange.peer.direction.is_some();

        let is_risky = target.is_http2 && exchange.adapt_to_http2(target, self.served.get());
        exchange.attempt.reuse.begin_attempt(target.reuse);
        let scope = exchange.attempt.reuse.scope();

        if !self.backends.private.is_empty()
            && (may_reuse || target.is_http2)
            && let Some(upstream) = self.reuse_private(cx, id, target)
        {
            return Ok(upstream);
        }

        match (target.is_http2, scope) {
            (true, Scope::AnyClient) if !is_risky => {
                self.h2_backend_for(cx, id, *target).map(Upstream::Http2Pending)
            }
            (true, _) => {
                let key = self.open_h2_backend(cx, *target, Vec::new(), caller, false)?;
                if scope == Scope::OneClient {
                    self.claim_h2_backend(cx, id, key);
                }
                Ok(Upstream::Http2Pending(key))
            }
            (false, _) => {
                if may_reuse
                    && scope == Scope::AnyClient
                    && let Some(key) = self.backends.pool.take(target.slot, self.now.mono)
                {
                    self.reuse_h1_backend(cx.driver, id, key, target);
                    return Ok(Upstream::Http1(key));
                }
                self.open_h1_backend(cx, id, *target, Vec::new(), caller).map(Upstream::Http1)
            }
        }
    }

    /// Takes a free connection to `target` that belongs to the request's client.
    #[inline(never)]
    fn reuse_private<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        target: &Target,
    ) -> Option<Upstream> {
        let client = self.exchanges.client_of(id)?;
        let scope = self.exchanges.peek(id)?.attempt.reuse.scope();
        let conn = self.backends.private.to_target(client, *target).find(|conn| {
            (conn.is_authenticated || scope == Scope::OneClient) && self.is_free(conn, target)
        })?;
        let key = conn.key;

        if conn.is_authenticated {
            self.exchanges.get(id)?.attempt.reuse.set_authenticated();
        }

        if target.is_http2 {
            self.stats.reused.add(1);
            self.claim_h2_backend(cx, id, key);
            Some(Upstream::Http2Pending(key))
        } else {
            self.reuse_h1_backend(cx.driver, id, key, target);
            Some(Upstream::Http1(key))
        }
    }

    /// Whether a private connection can take another request now.
    fn is_free(&self, conn: &PrivateConn, target: &Target) -> bool {
        let key = conn.key;
        let Some(backend) = self.h1.backends.peek(key) else { return self.h2.takes_request(key) };
        let idle = self.now.mono.since(backend.idle_since);
        let is_fresh =
            || self.served.get().find(target).is_some_and(|it| it.shared.idle_time.allows(idle));

        // A new connection could not take the place of an authenticated one.
        backend.is_idle() && (conn.is_authenticated || is_fresh())
    }
}
