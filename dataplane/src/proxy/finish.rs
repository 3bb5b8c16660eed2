//! How exchanges end: whole, by an answer of our own, or broken off.

#![forbid(unsafe_code)]

use shards::fault;

use super::HttpProxy;
use super::error::ProxyError;
use super::error_response;
use super::exchange::Exchange;
use super::exchange_slab::ExchangeId;
use super::h1::body::MAX_DISCARD_BYTES;
use super::h1::conns::{AddressText, Client, Refused, Stage, Target, Upstream, UpstreamState};
use super::observe::access_log::{self, ResponseFields};
use super::observe::traces::SpanEnd;
use crate::driver::{ConnKey, Driver};
use crate::http::Body;
use crate::shard::Context;
use crate::telemetry::ProxyStats;

impl Exchange {
    /// Whether the rest of a request's content is more than is read for nothing, or may never
    /// come, so that the connection ends with the answer (RFC 9112 section 9.3).
    pub(super) fn stays_unread(&self) -> bool {
        let rest = match &self.request {
            Body::Length(left) => *left,
            _ if self.request.is_done() => 0,
            _ => 1, // nobody knows, and it is counted as it comes
        };
        rest > MAX_DISCARD_BYTES || self.head.expects_continue && !self.continued && rest > 0
    }
}

impl HttpProxy {
    /// The proxy answers a request itself. Its content, if that is short, is still read.
    pub(super) fn answer(&mut self, client: &mut Client, cause: ProxyError) {
        self.causes.add(cause);
        if cause == ProxyError::NotConfigured {
            self.served.get().report_no_routes();
        }
        self.answer_itself(client, cause.status(), Some(cause));
    }

    /// The same where a filter wants it: what it has to say is in the fields.
    pub(super) fn answer_by_filter(&mut self, client: &mut Client, status: u16) {
        self.answer_itself(client, status, None);
    }

    fn answer_itself(&mut self, client: &mut Client, status: u16, cause: Option<ProxyError>) {
        let last = client.is_last();
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        let unread = exchange.stays_unread();
        // After these nobody can tell where a next request begins: it was cut short, or is what
        // a client sends through the tunnel that it believes to have (RFC 9931).
        let lost = matches!(
            cause,
            Some(
                ProxyError::Malformed(_)
                    | ProxyError::SlowBody
                    | ProxyError::BodyTooLarge
                    | ProxyError::NoConnect
            )
        );
        exchange.close |= unread || lost || last || self.draining;
        (exchange.status, exchange.cause) = (status, cause);
        exchange.ticket = None; // its service has nothing to do with it any more
        self.buffers.put(&mut exchange.held); // no other answer may follow
        let id = *exchange.id.text();
        let given = exchange.given_id();
        let asked = error_response::ResponseContext {
            id: given.unwrap_or(&id),
            is_head: exchange.head.is_head,
            close: exchange.close,
            old: exchange.head.old,
            extra: &exchange.extra,
            changes: exchange.filters.as_ref().map(|filters| &filters.response),
            refusal: exchange.refusal.filter(|_| cause == Some(ProxyError::BadResponse)),
            date: self.date.at(self.now.unix_seconds()),
        };
        self.buffers.fill(&mut client.out.bytes);
        let (out, scratch) = (&mut client.out.bytes, &mut self.scratch);
        exchange.response_bytes = match cause {
            Some(cause) => error_response::write(out, scratch, cause, &asked),
            None => error_response::write_empty(out, status, &asked),
        };
        self.make_dirty_client(client);
        let Some(exchange) = self.exchanges.peek(client.exchange) else { return };
        if exchange.close || exchange.request.is_done() {
            self.finish_client(client);
        } else {
            self.alarm_exchange(client);
        }
    }

    /// The server has answered before it had the whole request. What the client still sends of
    /// it is for nobody, but not the end of its connection.
    pub(super) fn answered_early(&mut self, client: &mut Client) {
        match self.exchanges.peek(client.exchange) {
            Some(exchange) if !exchange.close => self.alarm_exchange(client),
            _ => self.finish_client(client),
        }
    }

    /// The same for bytes that are no request.
    pub(super) fn answer_unread(&mut self, client: &mut Client, cause: ProxyError) {
        self.causes.add(cause);
        let id = *self.random.id().text();
        let asked = error_response::ResponseContext {
            id: &id,
            is_head: false,
            close: true,
            old: false,
            extra: b"",
            changes: None,
            refusal: None,
            date: self.date.at(self.now.unix_seconds()),
        };
        self.buffers.fill(&mut client.out.bytes);
        let sent = error_response::write(&mut client.out.bytes, &mut self.scratch, cause, &asked);
        count_status(&self.stats, cause.status());
        if self.log.is_on() {
            let mut line = std::mem::take(&mut self.scratch);
            let asked = access_log::RequestFields {
                wall_us: self.now.wall_us,
                id: &id,
                client: client.address.text(),
                ..access_log::RequestFields::default()
            };
            self.log.begin(&mut line, &asked);
            let became = ResponseFields {
                status: cause.status(),
                bytes_in: 0,
                bytes_out: sent,
                us: 0,
                first_us: None,
                tries: 0,
                endpoint: b"",
                cause: cause.label(),
            };
            self.log.finish(&line, &became, self.now.mono);
            self.stats.logged.add(1);
            line.clear();
            self.scratch = line;
        }
    }

    /// Why an exchange was broken off is remembered for the records.
    pub(super) fn note_cause(&mut self, client: &mut Client, cause: ProxyError) {
        if let Some(exchange) = self.exchanges.get(client.exchange)
            && exchange.cause.is_none()
        {
            exchange.cause = Some(cause);
            self.causes.add(cause);
        }
    }

    /// An exchange cannot go on: the client is told, if nothing of an answer has been sent, and
    /// cut off otherwise.
    pub(super) fn abandon<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        client: &mut Client,
        cause: ProxyError,
    ) {
        self.detach(cx, client);
        let Some(exchange) = self.exchanges.get(client.exchange) else {
            return self.close_after(client);
        };
        if exchange.status == 0 && cause.status() != 0 {
            return self.answer(client, cause);
        }
        exchange.close = true;
        client.broken = exchange.ends_with_connection();
        self.note_cause(client, cause);
        self.finish_client(client);
    }

    /// The server's connection of an exchange that is broken off cannot be used again.
    pub(super) fn detach<D: Driver>(&mut self, cx: &mut Context<'_, D>, client: &mut Client) {
        let key = self.exchanges.get(client.exchange).and_then(|exchange| exchange.upstream.take());
        if let Some(upstream) = key.and_then(|(key, _)| self.upstreams.take(key)) {
            self.drop_upstream(cx, upstream);
        }
    }

    /// The client's side of an exchange is over.
    pub(super) fn finish_client(&mut self, client: &mut Client) {
        let Some(id) = client.exchange.take() else { return };
        self.record(id);
        let Some(exchange) = self.exchanges.peek(Some(id)) else { return };
        let close = exchange.close || !exchange.request.is_done() || client.is_last();
        client.by_close = exchange.ends_with_connection();
        self.exchanges.close(id, &mut self.buffers);
        if close || client.stage == Stage::Tunnel {
            return self.close_after(client);
        }
        client.stage = Stage::Head;
        self.rest(client);
        if !client.input.is_empty() && !fault::is_active("pipelined_request_forgotten") {
            self.parse_next_turn(client);
        }
    }

    /// A line in the access log, and the counts.
    fn record(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(Some(id)) else { return };
        count_status(&self.stats, exchange.status);
        let now = self.now.mono;
        // Others are refused within no time, and would hide how long backends take.
        if exchange.status != 0 && exchange.endpoint.is_some() {
            self.latency.record(now.since(exchange.started));
        }
        self.served.get().count_request(exchange, self.shard, now.since(exchange.started));
        if let (Some(target), Some(failed)) = (&exchange.endpoint, exchange.backend_failed) {
            self.served.get().note_outcome(target, failed, now);
        }
        if exchange.trace.is_empty() && !self.log.is_on() {
            return;
        }
        let target = exchange.endpoint.as_ref();
        let known = target.and_then(|target| self.served.get().find(target));
        let gone;
        let endpoint = match (known, target) {
            (Some(endpoint), _) => endpoint.text.get(),
            (None, Some(target)) => {
                gone = AddressText::of(target.address);
                gone.get()
            }
            (None, None) => b"",
        };
        if !exchange.trace.is_empty() {
            let end = SpanEnd {
                wall_us: self.now.wall_us,
                us: now.since(exchange.started).0 / 1_000,
                status: exchange.status,
                endpoint,
                cause: exchange.cause.map(ProxyError::label),
            };
            self.traces.finish(&mut exchange.trace, &end, now);
            self.stats.spans.add(1);
        }
        if !self.log.is_on() {
            return;
        }
        if let Some((plan, index)) = &exchange.denied_by {
            let policy = plan.access[*index].policy.as_bytes();
            access_log::text_field(&mut exchange.record, b",\"denied_by\":\"", policy);
        }
        if let Some((plan, index)) = &exchange.dry_run_denied_by {
            let policy = plan.access[*index].policy.as_bytes();
            access_log::text_field(&mut exchange.record, b",\"dry_run_denied_by\":\"", policy);
        }
        let became = ResponseFields {
            status: exchange.status,
            bytes_in: exchange.request_bytes,
            bytes_out: exchange.response_bytes,
            us: now.since(exchange.started).0 / 1_000,
            first_us: exchange.answered.map(|at| at.since(exchange.started).0 / 1_000),
            tries: exchange.tries,
            endpoint,
            cause: exchange.cause.map_or("-", ProxyError::label),
        };
        self.log.finish(&exchange.record, &became, now);
        self.stats.logged.add(1);
    }

    /// The server's side of an exchange is over, and the answer was whole.
    pub(super) fn release<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
        clean: bool,
    ) {
        let served = self.ends_at(&upstream.target);
        upstream.exchange = None;
        upstream.response = None;
        upstream.answering = false;
        upstream.replayable = false;
        upstream.held_since = None;
        self.buffers.put(&mut upstream.kept);
        self.buffers.put(&mut upstream.input);
        let quiet = upstream.out.pending() == 0;
        let clean = clean || fault::is_active("reuses_broken_connection");
        let lives = clean && quiet && upstream.keep_alive && !upstream.send_failed;
        let keep = lives && served && !self.draining;
        if !keep || !self.pool.put(upstream.target.slot, upstream.key) {
            return self.close_server(cx, upstream);
        }
        upstream.state = UpstreamState::Idle;
        if std::mem::take(&mut upstream.paused) {
            cx.driver.resume(upstream.key);
        }
        let span = upstream.idle_timeout;
        self.alarm_upstream(&mut upstream, span);
        self.stats.idle_upstreams.set(self.pool.idle() as u64);
        self.upstreams.put(upstream);
    }

    /// A request at an endpoint has come to its end; says whether the endpoint is still one.
    fn ends_at(&mut self, target: &Target) -> bool {
        self.pool.end(target.slot);
        let served = self.served.get().find(target).is_some();
        if !served {
            self.pool.let_go(target.slot);
        }
        served
    }

    /// A server's connection that an exchange still had.
    pub(super) fn drop_upstream<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        upstream: Box<Upstream>,
    ) {
        self.ends_at(&upstream.target);
        self.close_server(cx, upstream);
    }

    /// Closes a connection to a server.
    pub(super) fn close_server<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
    ) {
        self.disarm(&mut upstream.alarm);
        self.buffers.put(&mut upstream.kept);
        self.buffers.put(&mut upstream.input);
        if upstream.out.pending() > 0 {
            // What the kernel has of it would stay there for minutes: the server does not take it.
            cx.driver.reset(upstream.key);
        }
        self.buffers.put(&mut upstream.out.bytes);
        upstream.out.send.account(0, &mut self.pending);
        cx.driver.close(upstream.key);
        self.stats.upstreams.set(self.stats.upstreams.get() - 1);
        self.stats.idle_upstreams.set(self.pool.idle() as u64);
    }

    /// Closes an idle connection to a server.
    pub(super) fn close_idle<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(upstream) = self.upstreams.take(key) {
            self.pool.forget(upstream.target.slot, key);
            self.close_server(cx, upstream);
        }
    }

    /// Closes a client's connection now.
    pub(super) fn close_client<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(mut client) = self.clients.take(key) {
            self.note_cause(&mut client, ProxyError::ClientGone);
            self.drop_client(cx, client);
        }
    }

    /// The same, when it is out of its table; what it had under way is broken off.
    pub(super) fn drop_client<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut client: Box<Client>,
    ) {
        self.detach(cx, &mut client);
        let broken = self.exchanges.peek(client.exchange).is_some_and(|e| e.ends_with_connection());
        let cut = (client.by_close || client.tunnelled) && client.out.pending() > 0;
        if client.broken || cut || broken && client.stage == Stage::Exchange {
            // Only a reset can tell that the answer is not whole.
            cx.driver.reset(client.key);
        }
        if let Some(id) = client.exchange.take() {
            self.record(id);
            self.exchanges.close(id, &mut self.buffers);
        }
        self.disarm(&mut client.alarm);
        self.buffers.put(&mut client.input);
        self.buffers.put(&mut client.out.bytes);
        client.out.send.account(0, &mut self.pending);
        cx.driver.close(client.key);
        if let Some(Refused { counted }) = client.refused {
            self.refused -= 1;
            self.gone += u64::from(counted);
            return;
        }
        self.stats.departed.add(1);
        self.stats.connections.set(self.stats.connections.get() - 1);
        self.gone += 1;
    }
}

fn count_status(stats: &ProxyStats, status: u16) {
    let counter = match status {
        100..200 => &stats.answered_1xx,
        200..300 => &stats.answered_2xx,
        300..400 => &stats.answered_3xx,
        400..500 => &stats.answered_4xx,
        // RFC 9110 section 15: what is beyond 599 is taken for a 5xx.
        500.. => &stats.answered_5xx,
        _ => return, // nothing was answered
    };
    counter.add(1);
}
