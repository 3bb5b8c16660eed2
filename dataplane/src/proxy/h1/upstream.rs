//! What comes from servers: heads are read, contents passed on, ends noticed.

#![forbid(unsafe_code)]

use std::io;

use shards::fault;
use shards::time::Nanos;

use super::body::Retained;
use super::conns::{Client, Upstream, UpstreamState};
use super::downstream::Input;
use crate::driver::{ConnKey, Driver, RecvBuffer};
use crate::http::{self, Body, Framing, KnownHeader, RequestInfo, ResponseHead, Sender, Version};
use crate::proxy::HttpProxy;
use crate::proxy::backend::connect::Again;
use crate::proxy::backend::endpoint_failure::Failure;
use crate::proxy::error::ProxyError;
use crate::proxy::timers;
use crate::shard::Context;

const LOG_TARGET: &str = "dataplane::proxy::upstream";

/// Content from which on a server's connection is received from piece by piece.
const BULK_FROM_BYTES: u64 = 128 << 10;

/// Interim answers (1xx) to one request that are passed on; more is 502.
const MAX_INTERIM_RESPONSES: u16 = 100;

/// How far an answer has come.
enum Progress {
    /// More has to come.
    More,
    /// It is whole.
    Whole,
    /// Another try may bring a better one than this status.
    Again(u16),
    /// It is none.
    Bad(ProxyError),
}

/// Why no more of an answer is passed on.
enum Stop {
    Again(u16),
    Bad(ProxyError),
}

impl From<ProxyError> for Stop {
    fn from(cause: ProxyError) -> Self {
        Self::Bad(cause)
    }
}

impl HttpProxy {
    /// A server has accepted a connection.
    pub(crate) fn server_connected<D: Driver>(&mut self, cx: &mut Context<'_, D>, key: ConnKey) {
        if let Some(upstream) = self.upstreams.get(key) {
            if self.exchanges.is_check(upstream.exchange) {
                return self.check_connected(cx, key);
            }
            upstream.state = UpstreamState::Busy;
            upstream.alarm.set(&mut self.wheel, key, super::body::FOR_EVER);
            Self::make_dirty_upstream(&mut self.dirty, upstream);
        }
    }

    /// A connection to a server has broken, or has not come about.
    pub(crate) fn server_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: &std::io::Error,
    ) {
        let Some(upstream) = self.upstreams.get(key) else { return self.share_failed(cx, key) };
        match upstream.state {
            UpstreamState::Connecting if error.kind() == std::io::ErrorKind::InvalidData => {
                self.connect_failed(cx, key, ProxyError::UpstreamTls);
            }
            UpstreamState::Connecting => self.connect_failed(cx, key, ProxyError::ConnectFailed),
            // TLS delivers nothing after an invalid record or a missing close_notify.
            _ if matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ) =>
            {
                self.server_ended(cx, key, ProxyError::UpstreamReset);
            }
            // What has come before is still to be read, when the client has taken enough; it may
            // have just done so, in the same turn.
            UpstreamState::Busy
                if upstream.response.is_some()
                    && (upstream.paused || cx.driver.recv_pending(key) > 0) =>
            {
                upstream.broken = true;
            }
            _ => self.server_ended(cx, key, ProxyError::UpstreamReset),
        }
    }

    /// Bytes of a server have come.
    pub(crate) fn server_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        loan: RecvBuffer,
    ) {
        let Some(mut upstream) = self.upstreams.take(key) else {
            return self.share_failed(cx, key);
        };
        let bytes = cx.driver.bytes(loan);
        self.stats.upstream_bytes.add(bytes.len() as u64);
        let Some(mut client) = self.take_asker(&upstream) else {
            if self.exchanges.is_check(upstream.exchange) {
                return self.check_answered(cx, upstream, loan);
            }
            // Nobody has asked for anything: whose answer would it be?
            self.stats.unsolicited.add(1);
            self.upstreams.put(upstream);
            return self.close_idle(cx, key);
        };
        if upstream.state == UpstreamState::Tunnel {
            self.tunnel_down(&mut client, bytes);
            self.hold_back(cx, &mut upstream, &client);
            self.clients.put(client);
            return self.upstreams.put(upstream);
        }
        let source = if upstream.input.is_empty() {
            Input::of(cx, loan, upstream.response.is_some())
        } else {
            upstream.input.extend_from_slice(bytes);
            Input::Copied(std::mem::take(&mut upstream.input), 0)
        };
        self.response_received(cx, upstream, client, source);
    }

    /// Goes through bytes of an answer.
    fn response_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        mut upstream: Box<Upstream>,
        mut client: Box<Client>,
        source: Input,
    ) {
        let had_head = upstream.response.is_some();
        let bytes = source.bytes(cx.driver);
        let (mut at, mut progress) = self.read_response(&mut upstream, &mut client, &source, bytes);
        if let Progress::Again(status) = progress {
            if self.send_again(cx, &mut upstream, &mut client, Again::Status) {
                self.pool.note_status(upstream.target.slot, status, self.now.mono);
                if matches!(status, 502..=504) {
                    self.endpoint_failed(upstream.target, Failure::Status(status));
                }
                if let Input::Copied(mut kept, _) = source {
                    self.buffers.put(&mut kept);
                }
                self.drop_upstream(cx, upstream);
                return self.clients.put(client);
            }
            if let Some(exchange) = self.exchanges.get(client.exchange) {
                exchange.is_settled = true;
            }
            // Nothing of it has been used.
            let bytes = source.bytes(cx.driver);
            (at, progress) = self.read_response(&mut upstream, &mut client, &source, bytes);
        }
        let bytes = source.bytes(cx.driver);
        let all = at == bytes.len();
        if matches!(progress, Progress::More) && !all {
            self.buffers.fill(&mut upstream.input);
            upstream.input.clear();
            upstream.input.extend_from_slice(&bytes[at..]);
        }
        if let Input::Copied(mut kept, _) = source {
            self.buffers.put(&mut kept);
        }
        self.make_dirty_client(&mut client);
        match progress {
            Progress::More if upstream.state == UpstreamState::Tunnel => {
                self.tunnel_begun(cx, upstream, &mut client);
            }
            Progress::More => {
                if !had_head {
                    self.alarm_exchange(&mut client);
                }
                self.hold_back(cx, &mut upstream, &client);
                self.upstreams.put(upstream);
            }
            Progress::Whole => {
                self.note_length(cx, &mut upstream, &client);
                self.response_done(cx, upstream, &mut client, all);
            }
            // It is settled by now.
            Progress::Again(_) => unreachable!("an answer is put off once"),
            Progress::Bad(cause) => {
                if cause != ProxyError::EarlySwitch {
                    self.attempt_failed(client.exchange, upstream.target, cause);
                }
                self.upstreams.put(upstream);
                self.abandon(cx, &mut client, cause);
            }
        }
        self.clients.put(client);
    }

    /// The same piece by piece: how many bytes were used, and how far the answer has come.
    fn read_response(
        &mut self,
        upstream: &mut Upstream,
        client: &mut Client,
        source: &Input,
        bytes: &[u8],
    ) -> (usize, Progress) {
        let mut at = 0;
        loop {
            match self.read_response_part(upstream, client, &bytes[at..], source.held(at)) {
                Ok((took, true)) => return (at + took, Progress::Whole),
                Ok((0, false)) => return (at, Progress::More),
                Ok((took, false)) => at += took,
                Err(Stop::Again(status)) => return (at, Progress::Again(status)),
                Err(Stop::Bad(cause)) => return (at, Progress::Bad(cause)),
            }
            if upstream.state == UpstreamState::Tunnel {
                self.tunnel_down(client, &bytes[at..]);
                return (bytes.len(), Progress::More);
            }
        }
    }

    /// The next piece of an answer: how many bytes it took, and whether that was the last.
    fn read_response_part(
        &mut self,
        upstream: &mut Upstream,
        client: &mut Client,
        bytes: &[u8],
        held: Retained<'_>,
    ) -> Result<(usize, bool), Stop> {
        if let Some(body) = &upstream.response {
            if bytes.is_empty() && !body.is_done() {
                return Ok((0, false));
            }
            return Ok(self.forward_response_body(upstream, client, bytes, held)?);
        }
        if bytes.is_empty() {
            return Ok((0, false));
        }
        let Some(exchange) = self.exchanges.get(client.exchange) else {
            return Err(ProxyError::BadResponse.into());
        };
        let asked = RequestInfo { method: exchange.head.method, upgrade: exchange.head.upgrade };
        let (scan, fields) = (&mut upstream.scan, &mut self.fields);
        let head = match http::response(bytes, scan, &self.limits, fields, asked) {
            Ok(Some(head)) => head,
            Ok(None) => {
                upstream.answering = true;
                return Ok((0, false));
            }
            Err(refusal) => {
                exchange.refusal = Some(refusal);
                // A server that always answers so would fill the log.
                if self.now.mono >= self.next_report {
                    self.next_report = self.now.mono.after(Nanos::SECOND);
                    let address = upstream.target.address;
                    tracing::warn!(target: LOG_TARGET, %address, "a backend's response is not valid HTTP: {refusal}");
                }
                return Err(ProxyError::BadResponse.into());
            }
        };
        if head.status == 101 && !exchange.request.is_done() {
            // RFC 9110 section 7.8: not amid a request.
            return Err(ProxyError::EarlySwitch.into());
        }
        if head.is_interim() {
            exchange.interims += 1;
            if exchange.interims > MAX_INTERIM_RESPONSES {
                return Err(ProxyError::BadResponse.into());
            }
        }
        let is_settled = exchange.is_settled || !upstream.replayable;
        if !is_settled && self.retries_status(&upstream.target, head.status) {
            return Err(Stop::Again(head.status));
        }
        self.response_head_received(upstream, client, bytes, &head);
        Ok((head.len, false))
    }

    /// The head of an answer goes on to the client.
    fn response_head_received(
        &mut self,
        upstream: &mut Upstream,
        client: &mut Client,
        bytes: &[u8],
        head: &ResponseHead,
    ) {
        (upstream.answering, upstream.replayable) = (true, false);
        self.buffers.put(&mut upstream.kept);
        let last = client.is_last();
        let Some(exchange) = self.exchanges.get(client.exchange) else { return };
        exchange.progress = self.now.mono;
        let version = if exchange.head.old { Version::Http10 } else { Version::Http11 };
        if head.is_interim() {
            self.stats.answered_1xx.add(1);
            if head.status == 100 {
                exchange.continued = true;
                exchange.look_at_speed(self.now.mono);
                if upstream.out.pending() == 0 {
                    exchange.await_client(self.now.mono);
                }
            }
            if exchange.head.old {
                return; // RFC 9110 section 15.2: not sent on
            }
        } else {
            exchange.answered = Some(self.now.mono);
            exchange.backend_failed = Some(head.status >= 500);
            self.pool.note_status(upstream.target.slot, head.status, self.now.mono);
            if upstream.target.is_timed && head.status < 500 {
                let begun = Nanos(exchange.backend_until.0.saturating_sub(exchange.backend.0));
                let (slot, now) = (upstream.target.slot, self.now.mono);
                self.pool.note_time(slot, now.since(begun), now);
            }
            exchange.status = head.status;
            exchange.close |= self.draining || last || exchange.stays_unread();
            upstream.keep_alive = head.keep_alive;
            let said = self.fields.all(KnownHeader::KeepAlive).next().map(|it| it.of(bytes));
            let own = self.settings.server_idle_timeout;
            upstream.idle_timeout =
                said.and_then(timers::idle_timeout).map_or(own, |it| it.min(own));
            upstream.response = Some(Body::new(head.body, &self.limits, Sender::Server));
            if head.names_fields && head.body == Framing::Chunked {
                self.fields.connection_options(bytes, &mut exchange.response_hops);
            }
        }
        self.scratch.clear();
        if !head.is_interim() {
            exchange.add_fields(&mut self.scratch, &mut self.fields, bytes);
            if head.status != 101 && !self.fields.has(KnownHeader::Date) {
                // RFC 9110 section 6.6.1: who forwards may add what is missing.
                self.scratch.extend_from_slice(b"Date: ");
                self.scratch.extend_from_slice(self.date.at(self.now.unix_seconds()));
                self.scratch.extend_from_slice(b"\r\n");
            }
        }
        let back = http::write::ResponseRewrite {
            version,
            keep_alive: !exchange.close,
            extra: &self.scratch,
        };
        self.buffers.fill(&mut client.out.bytes);
        let sent = http::write::response(&mut client.out.bytes, bytes, head, &self.fields, &back);
        self.scratch.clear();
        if head.is_interim() {
            return;
        }
        exchange.response = sent.body;
        exchange.close |= !sent.keep_alive;
        if head.status == 101 {
            upstream.state = UpstreamState::Tunnel;
        }
    }

    /// An answer is whole.
    fn response_done<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        upstream: Box<Upstream>,
        client: &mut Client,
        all: bool,
    ) {
        let (mut whole, mut status, mut asked) = (false, 0, self.now.mono);
        if let Some(exchange) = self.exchanges.get(client.exchange) {
            exchange.upstream = None;
            (whole, status) = (exchange.request.is_done(), exchange.status);
            asked = exchange.started;
        }
        if matches!(status, 502..=504) {
            self.endpoint_failed(upstream.target, Failure::Status(status));
        } else {
            self.endpoint_succeeded(&upstream.target, asked);
        }
        if !all {
            self.stats.unsolicited.add(1);
        }
        self.release(cx, upstream, whole && all);
        if whole {
            self.finish_client(client);
        } else {
            self.answered_early(client);
        }
    }

    /// Stops a server that sends faster than its client takes.
    fn hold_back<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        upstream: &mut Upstream,
        client: &Client,
    ) {
        if upstream.pieces {
            upstream.paused = client.out.pending() > 0; // until the piece has left
            if !upstream.paused {
                cx.driver.resume(upstream.key);
            }
        } else if matches!(upstream.response, Some(Body::Length(left)) if left >= BULK_FROM_BYTES)
            && cx.driver.set_bulk_receive(upstream.key, true)
        {
            (upstream.pieces, upstream.paused) = (true, true);
        } else if client.out.pending() > self.credit() && !upstream.paused {
            upstream.paused = true;
            self.stats.upstream_pauses.add(1);
            cx.driver.pause(upstream.key);
        }
        if upstream.paused && upstream.held_since.is_none() {
            upstream.held_since = Some(self.now.mono);
        }
    }

    /// An answer is over: whether the next is likely to be as long.
    fn note_length<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        upstream: &mut Upstream,
        client: &Client,
    ) {
        if !upstream.pieces {
            return;
        }
        upstream.paused = true;
        let exchange = self.exchanges.peek(client.exchange);
        if exchange.is_none_or(|exchange| exchange.response_bytes < BULK_FROM_BYTES) {
            upstream.pieces = false;
            cx.driver.set_bulk_receive(upstream.key, false);
        }
    }

    /// A server's connection has ended, in order or not.
    pub(crate) fn server_ended<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        why: ProxyError,
    ) {
        if self.fail_check(cx, key, why) {
            return;
        }
        let Some(mut upstream) = self.upstreams.take(key) else {
            return self.share_failed(cx, key);
        };
        let Some(mut client) = self.take_asker(&upstream) else {
            self.upstreams.put(upstream);
            return self.close_idle(cx, key);
        };
        let (closed, send_failed) =
            (why == ProxyError::UpstreamClosed && !upstream.broken, upstream.send_failed);
        match (&upstream.response, upstream.state) {
            (_, UpstreamState::Tunnel) => {
                return self.tunnel_down_ended(cx, upstream, client, closed);
            }
            (Some(body), _)
                if closed && (body.may_end() || fault::is_active("truncated_body_accepted")) =>
            {
                self.end_of_content(&mut client);
                upstream.keep_alive = false;
                self.response_done(cx, upstream, &mut client, true);
            }
            (Some(_), _) => {
                self.attempt_failed(client.exchange, upstream.target, ProxyError::Truncated);
                self.upstreams.put(upstream);
                self.abandon(cx, &mut client, ProxyError::Truncated);
            }
            (None, _) => {
                // A server may well end a connection that it has not got a request on, or whose
                // client takes too long for it.
                let exchange = self.exchanges.peek(client.exchange);
                let late = exchange.is_some_and(|e| client.is_late(e, self.now.mono));
                if (!upstream.reused || upstream.answering) && !late {
                    self.attempt_failed(client.exchange, upstream.target, why);
                }
                let again = !upstream.answering
                    && self.send_again(cx, &mut upstream, &mut client, Again::Died);
                if again {
                    self.drop_upstream(cx, upstream);
                } else {
                    self.upstreams.put(upstream);
                    let why = if send_failed { ProxyError::UpstreamReset } else { why };
                    self.abandon(cx, &mut client, why);
                }
            }
        }
        self.clients.put(client);
    }

    /// A server takes no more of a request. It may have answered already, so that what it has
    /// sent is waited for, and its end.
    pub(crate) fn server_send_failed<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        error: &io::Error,
    ) {
        let Some(upstream) = self.upstreams.get(key) else { return self.share_failed(cx, key) };
        upstream.send_failed = true;
        // The other error says that its end in order had come before.
        upstream.broken |= error.kind() == io::ErrorKind::ConnectionReset;
        upstream.out.send.settle(self.now.mono);
        let (mut unsent, _) = upstream.out.take();
        upstream.out.account(&mut self.pending);
        self.buffers.put(&mut unsent);
        if upstream.state == UpstreamState::Tunnel {
            self.server_ended(cx, key, ProxyError::UpstreamReset);
        }
    }

    /// A content that ends with its connection is whole; in chunks, it needs the last one.
    fn end_of_content(&mut self, client: &mut Client) {
        let Some(exchange) = self.exchanges.peek(client.exchange) else { return };
        if exchange.response == Framing::Chunked {
            self.buffers.fill(&mut client.out.bytes);
            http::write::last_chunk(&mut client.out.bytes, &[], &[]);
        }
        self.make_dirty_client(client);
    }
}
