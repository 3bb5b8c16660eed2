//! The HTTP proxy as a protocol of the shard's event loop, and its messages to other shards.

use std::io;

use driver::{Driver, Event, Listener, Owner, Service, Socket, Wait};
use shards::ids::{ClientId, ShardId};
use shards::time::Now;

use super::{HttpProxy, ProxyError, ShareMessage};
use crate::shard::message::{AcceptedConn, Message};
use crate::shard::{Context, Protocol};

impl<D: Driver> Protocol<D> for HttpProxy {
    type Message = ShareMessage;

    fn admit(
        &mut self,
        cx: &mut Context<'_, D>,
        socket: Socket,
        listener: Listener,
        draining: bool,
    ) -> Option<(Socket, ClientId)> {
        let first = &cx.node[0];
        if draining {
            let counted = first.clients.of(Owner::Http).admit(u64::MAX).is_some();
            self.reject_client(cx, (socket, listener), ProxyError::Draining, counted);
            return None;
        }
        let max = self.admission.max_clients(first.clients.others(Owner::Http));
        let Some(client) = first.clients.of(Owner::Http).admit(max) else {
            self.reject_client(cx, (socket, listener), ProxyError::TooManyClients, false);
            return None;
        };
        Some((socket, client))
    }

    fn adopt(&mut self, cx: &mut Context<'_, D>, conn: AcceptedConn) {
        let number = match conn.listener.service {
            Service::Http(number) => number,
            Service::Rls => super::rls::RLS_LISTENER,
            _ => return,
        };
        self.now = cx.now;
        let forwarded_for = conn.origin.map(|origin| origin.client);
        if !self.accept_client(cx, conn.socket, forwarded_for, (conn.listener, number)) {
            cx.node[0].clients.of(Owner::Http).leave();
        }
    }

    #[inline]
    fn event(&mut self, cx: &mut Context<'_, D>, event: Event) -> io::Result<()> {
        self.handle(cx, event);
        Ok(())
    }

    fn message(&mut self, cx: &mut Context<'_, D>, from: ShardId, message: ShareMessage) {
        self.on_share_message(cx, from, message);
    }

    fn work(&mut self, cx: &mut Context<'_, D>) -> io::Result<()> {
        self.turn(cx);
        self.report_departures(cx);
        self.send_messages(cx);
        self.limit_checks.releases.submit(&mut cx.shard.limiter);
        Ok(())
    }

    fn wait(&self, now: Now) -> Wait {
        match self.next_deadline() {
            _ if self.is_busy() => Wait::Poll,
            Some(next) => Wait::AtMost(next.since(now.mono).0),
            None => Wait::Forever,
        }
    }

    fn drain(&mut self, cx: &mut Context<'_, D>) {
        self.close_idle_h1_clients(cx);
        self.end_keep_alive(cx);
    }
}

impl HttpProxy {
    /// Sends GOAWAY to HTTP/2 clients. HTTP/1 clients get `Connection: close` with their next response.
    pub(crate) fn end_keep_alive<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.draining = true;
        self.shut_down_h2_clients();
        // The shard may sleep after this call, so GOAWAY cannot wait for the next turn.
        self.flush(cx);
        self.report_departures(cx);
    }

    fn report_departures<D: Driver>(&mut self, cx: &Context<'_, D>) {
        let departed = std::mem::take(&mut self.admission.departed);
        (0..departed).for_each(|_| cx.node[0].clients.of(Owner::Http).leave());
    }

    /// Whether a rate limit check could not be sent yet, because the message queue to the shard
    /// that owns its bucket is full.
    pub(crate) fn has_unsent_limit_checks(&self) -> bool {
        self.limit_checks.has_unsent()
    }

    /// Sends the messages for other shards.
    fn send_messages<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(mesh) = &mut cx.mesh else { return };
        while let Some((shard, message)) = self.backends.shares.next_message() {
            mesh.post(shard, Message::Http(message));
        }
        while let Some((shard, message)) = self.cache.next_message() {
            mesh.post(shard, Message::HttpCache(message));
        }
        self.limit_checks.send(|home, name, check| {
            mesh.open(home).map(|batch| batch.push_check(name, check)).is_some()
        });
    }
}
