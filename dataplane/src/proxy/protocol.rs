//! The HTTP proxy as a protocol of the shard's event loop, and its messages to other shards.

use std::io;

use driver::{ConnKey, Driver, Event, Listener, Owner, Service, Socket, Wait};
use shards::command::lookup;
use shards::ids::{ClientId, DbId, ShardId};
use shards::reply::Protocol as RespVersion;
use shards::reply_queue::Seq;
use shards::time::Now;

use super::exchange::ExchangeId;
use super::{HttpProxy, ProxyError, ShareMessage};
use crate::shard::message::{AcceptedConn, CommandInfo, Message, ReplyTo};
use crate::shard::{Context, Protocol, RemoteReply};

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

    fn reply(&mut self, _: &mut Context<'_, D>, to: ReplyTo, reply: RemoteReply<'_>) {
        match reply {
            RemoteReply::Ready(part) | RemoteReply::Late(part) => {
                let ConnKey { index, generation } = to.conn;
                self.limit_checks.add_reply(ExchangeId { index, generation }, part.bytes);
            }
            RemoteReply::Deferred => {}
        }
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
        !self.limit_checks.unsent.is_empty()
    }

    /// Sends the messages for other shards. A limit check travels as a CL.THROTTLE command.
    fn send_messages<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        let Some(mesh) = &mut cx.mesh else { return };
        while let Some((shard, message)) = self.backends.shares.next_message() {
            mesh.post(shard, Message::Http(message));
        }
        while let Some((shard, message)) = self.cache.next_message() {
            mesh.post(shard, Message::HttpCache(message));
        }
        if !self.has_unsent_limit_checks() {
            return;
        }
        let Some(spec) = lookup(b"cl.throttle") else { return };
        let checks = &mut self.limit_checks;
        for _ in 0..checks.unsent.len() {
            let Some(check) = checks.unsent.pop_front() else { return };
            let Some(batch) = mesh.open(check.home) else {
                checks.unsent.push_back(check); // until a batch returns
                continue;
            };
            let command = CommandInfo {
                spec,
                at: Some(check.at),
                db: DbId(0),
                protocol: RespVersion::Resp2,
                no_touch: false,
                is_replica_read: false,
            };
            // The other shard only echoes `conn`, so it can name the exchange.
            let ExchangeId { index, generation } = check.exchange;
            let conn = ConnKey { index, generation };
            let reply_to = ReplyTo {
                conn,
                requester: Owner::Http,
                seq: Seq::numbered(0),
                write: true,
                silent: false,
            };
            batch.push_words(command, &check.args, reply_to);
            checks.spare.push(check.args);
        }
    }
}
