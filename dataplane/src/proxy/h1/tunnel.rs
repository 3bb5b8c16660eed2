//! Connections that speak another protocol after `101 Switching Protocols` (RFC 9110 section 7.8):
//! bytes go both ways as they come, and each side may end for itself.

#![forbid(unsafe_code)]

use shards::time::Nanos;

use super::conns::{Client, Stage, Upstream};
use crate::driver::Driver;
use crate::proxy::HttpProxy;
use crate::proxy::error::ProxyError;
use crate::shard::Context;

impl HttpProxy {
    /// A server has agreed to another protocol.
    pub(crate) fn tunnel_begun<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
        client: &mut Client,
    ) {
        self.stats.tunnels.add(1);
        (client.stage, client.tunnelled) = (Stage::Tunnel, true);
        self.alarm_tunnel(client, false);
        if std::mem::take(&mut upstream.pieces) {
            cx.driver.set_bulk_receive(upstream.key, false);
            upstream.paused = false;
            cx.driver.resume(upstream.key);
        }
        self.upstreams.put(upstream);
        if !client.input.is_empty() {
            self.parse_input(cx, client); // what the client has not waited with
        }
        if client.ended {
            self.tunnel_up_ended(cx, client);
        }
    }

    /// Until when a tunnel may be silent. It is not while a side still takes what has come before.
    pub(crate) fn tunnel_until<D: Driver>(
        &mut self,
        cx: &Context<'_, D>,
        client: &Client,
    ) -> Nanos {
        let (mut since, mut half) = (client.out.send.since(), client.ended);
        let key = self.upstream_of(client);
        if let Some(upstream) = key.and_then(|key| self.upstreams.get(key)) {
            let send = &mut upstream.out.send;
            if send.in_flight() > 0 {
                send.look(cx.driver, upstream.key, self.now.mono);
            }
            since = since.max(send.since());
            half |= upstream.ended;
        }
        since.after(self.tunnel_timeout(half))
    }

    /// Bytes of a client that speaks another protocol by now.
    pub(crate) fn tunnel_up(&mut self, client: &mut Client, bytes: &[u8]) -> usize {
        let key = self.upstream_of(client);
        let mut half = client.ended;
        if let Some(upstream) = key.and_then(|key| self.upstreams.get(key)) {
            half |= upstream.ended;
            self.buffers.fill(&mut upstream.out.bytes);
            upstream.out.bytes.extend_from_slice(bytes);
            Self::make_dirty_upstream(&mut self.dirty, upstream);
        }
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            exchange.request_bytes += bytes.len() as u64;
        }
        self.alarm_tunnel(client, half);
        bytes.len()
    }

    /// Bytes of a server that does.
    pub(crate) fn tunnel_down(&mut self, client: &mut Client, bytes: &[u8]) {
        self.buffers.fill(&mut client.out.bytes);
        client.out.bytes.extend_from_slice(bytes);
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            exchange.response_bytes += bytes.len() as u64;
        }
        self.alarm_tunnel(client, client.ended);
        self.make_dirty_client(client);
    }

    /// A client will send no more.
    pub(crate) fn tunnel_up_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
    ) {
        let key = self.upstream_of(client);
        let Some(upstream) = key.and_then(|key| self.upstreams.get(key)) else { return };
        let drained = upstream.out.pending() == 0;
        if drained && upstream.ended {
            self.detach(cx, client);
            return self.finish_client(client);
        }
        if drained {
            cx.driver.shutdown_write(upstream.key);
        } else {
            upstream.finishing = true;
        }
        self.alarm_tunnel(client, true);
    }

    /// A server will send no more, or has broken the connection off.
    pub(crate) fn tunnel_down_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
        mut client: Box<Client>,
        in_order: bool,
    ) {
        upstream.ended = true;
        let over = client.ended && upstream.out.pending() == 0;
        self.upstreams.put(upstream);
        if !in_order {
            // The client gets the data that came before the reset, and then a reset.
            self.note_cause(&mut client, ProxyError::UpstreamReset);
            client.broken = true;
        }
        if over || !in_order {
            self.detach(cx, &mut client);
            self.finish_client(&mut client);
        } else if !client.ended {
            client.finishing = true;
            self.make_dirty_client(&mut client);
            self.alarm_tunnel(&mut client, true);
        }
        self.clients.put(client);
    }
}
