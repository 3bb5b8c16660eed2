//! Parses the responses of HTTP/1 backends, and pauses backends whose clients read slowly.

use base::time::Nanos;
use driver::{
    BULK_BUFFER_BYTES, ConnKey, Driver, PACKET_BODY_BYTES, RECEIVE_BUFFER_BYTES, RecvBuffer,
    Remainder,
};
use http_codec::{Body, BodyEvent, KnownHeader, Sender};

use super::backend::State;
use crate::Context;
use crate::HttpProxy;
use crate::backend::reuse::{Persistence, Verdict};
use crate::early_response;
use crate::error::ProxyError;
use crate::exchange::{Downstream, ExchangeId, Upstream};
use crate::input::{BodyData, Input};
use crate::response::Rejection;
use crate::spool::SMALL_PIECE_BYTES;

/// Minimum length of a response body that is received from the backend in a few large reads, one
/// buffer at a time.
const BULK_FROM_BYTES: u64 = 128 << 10;
/// Minimum response length at which the backend's socket is checked for unexpected extra bytes, if
/// the driver does not know whether there are any. Such a response may end exactly at the end of a
/// read, which would hide extra bytes. The value is half a receive buffer, to allow for TLS overhead.
const SURPLUS_CHECK_FROM_BYTES: usize = RECEIVE_BUFFER_BYTES / 2;

/// The result of parsing the available bytes of a response.
enum Progress {
    Incomplete,
    Complete,
    Switched,
    Rejected(Rejection),
}

impl HttpProxy {
    pub(super) fn h1_backend_received<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        recv_buffer: RecvBuffer,
    ) {
        let Some(backend) = self.h1.backends.get(key) else { return };
        self.stats.upstream_bytes.add(recv_buffer.len() as u64);
        backend.path.check_head(cx.driver, key, recv_buffer);
        if self.io.read_ahead.must_pace(recv_buffer.len(), self.exchanges.open_count()) {
            backend.path.pace(cx.driver, key);
        }
        let response = &mut backend.response;
        match backend.state {
            State::Busy(id) if response.is_unrequested => {
                self.stats.unsolicited.add(1);
                self.replace_h1_backend(cx, key, id);
            }
            State::Busy(id) | State::Connecting(id) if backend.target.is_fastcgi => {
                self.fastcgi_received(cx, key, id, recv_buffer);
            }
            // The last records follow a body that its length has completed.
            State::Closing if backend.target.is_fastcgi => {
                let Some(script) = &mut backend.fastcgi else { return };
                let bytes = cx.driver.bytes(recv_buffer);
                if !script.read_late_records(bytes, &mut self.observers, self.now.mono) {
                    self.close_idle_backend(cx, key);
                }
            }
            State::Busy(id) | State::Connecting(id) => {
                let is_first = response.received_bytes == 0;
                response.received_bytes += recv_buffer.len();
                response.remainder = recv_buffer.remainder;
                backend.path.note_buffer(cx.driver, key);
                let input = if response.input.is_empty() {
                    Input::new(cx.driver, recv_buffer, true)
                } else {
                    response.input.extend_from_slice(cx.driver.bytes(recv_buffer));
                    Input::Copied(std::mem::take(&mut response.input), 0)
                };
                let had_head = response.body.is_some();
                self.parse_response(cx, key, id, &input, had_head);
                if let Input::Copied(mut bytes, _) = input {
                    self.io.buffers.put(&mut bytes);
                }

                // A backend without TCP_NODELAY holds back the rest until its first write has an
                // ACK, which the kernel delays by 40 ms on a reused connection.
                if is_first
                    && recv_buffer.remainder == Remainder::Empty
                    && self.h1.backends.peek(key).is_some_and(|it| it.state == State::Busy(id))
                {
                    cx.driver.end_ack_delay(key);
                }
            }
            State::Tunnel(id) => {
                self.tunnel_to_client(id, cx.driver.bytes(recv_buffer));
                self.note_tunnel_buffer(cx, id, key, recv_buffer.len());
                self.throttle_backend(cx, key, id);
            }
            State::Uploading(id) => {
                self.stats.unsolicited.add(1);
                early_response::end_upload(self, cx, id);
            }
            State::Idle => {
                self.stats.unsolicited.add(1);
                self.idle_backend_ended(cx, key);
            }
            State::Closing => {
                self.stats.unsolicited.add(1);
                self.close_idle_backend(cx, key);
            }
        }
    }

    #[inline]
    pub(super) fn parse_response<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
        input: &Input,
        had_head: bool,
    ) {
        let mut at = 0;
        loop {
            let progress = self.read_response(key, id, input.data(cx.driver, 0), &mut at);
            let rest = input.locate(at).get(cx.driver);
            return match progress {
                Progress::Complete => {
                    let has_surplus = !rest.is_empty();
                    self.response_complete(cx, key, id, has_surplus);
                }
                Progress::Incomplete if let Err(error) = self.admit_response_data(id, at) => {
                    self.abort_exchange(cx, id, error)
                }
                Progress::Incomplete => {
                    if let Some(backend) = self.h1.backends.get(key).filter(|_| !rest.is_empty()) {
                        self.io.buffers.fill(&mut backend.response.input);
                        backend.response.input.extend_from_slice(rest);
                    }
                    if !had_head {
                        self.arm_exchange(id);
                    }
                    self.choose_response_path(cx, key, id);
                    self.splice_with_head(cx, key, id);
                    if self.h1.backends.peek(key).is_some_and(|it| it.state == State::Busy(id)) {
                        self.throttle_backend(cx, key, id);
                    }
                }
                Progress::Switched => {
                    self.tunnel_to_client(id, rest);
                    self.begin_tunnel(cx, key, id);
                }
                Progress::Rejected(Rejection::Retry(status))
                    if !self.retry_after_status(cx, id, status) =>
                {
                    continue;
                }
                Progress::Rejected(Rejection::Retry(_)) => {}
                Progress::Rejected(Rejection::Invalid(error)) => {
                    self.response_invalid(cx, id, error)
                }
            };
        }
    }

    /// Parses and forwards response heads and body data starting at `*at`, and advances `*at`.
    fn read_response(
        &mut self,
        key: ConnKey,
        id: ExchangeId,
        input: BodyData<'_>,
        at: &mut usize,
    ) -> Progress {
        while let Some(backend) = self.h1.backends.get(key) {
            let rest = input.slice(*at..input.bytes.len());
            let Some(body) = &mut backend.response.body else {
                match self.read_response_head(key, id, rest.bytes, at) {
                    Ok(Some(101)) => return Progress::Switched,
                    Ok(Some(_)) => continue,
                    Ok(None) => break,
                    Err(rejection) => return Progress::Rejected(rejection),
                }
            };
            let Ok((consumed, event)) = body.next(rest.bytes) else {
                return Progress::Rejected(Rejection::Invalid(ProxyError::Truncated));
            };
            let is_done = body.is_done();
            *at += consumed;
            match event {
                BodyEvent::More => break,
                BodyEvent::Data(range) => {
                    self.forward_response_data(id, rest.slice(range), is_done)
                }
                BodyEvent::End { trailers } => {
                    self.forward_response_end(id, &rest.bytes[trailers]);
                    return Progress::Complete;
                }
            }
        }
        Progress::Incomplete
    }

    /// Forwards the response head at the start of `bytes`, if it is complete, and returns its
    /// status.
    #[inline]
    fn read_response_head(
        &mut self,
        key: ConnKey,
        id: ExchangeId,
        bytes: &[u8],
        at: &mut usize,
    ) -> Result<Option<u16>, Rejection> {
        let Some(backend) = self.h1.backends.peek(key).filter(|_| !bytes.is_empty()) else {
            return Ok(None);
        };
        let mut scan = backend.response.scan;
        let parsed = self.parse_response_head(id, bytes, &mut scan);
        let Some(response) = self.h1.backends.get(key).map(|it| &mut it.response) else {
            return Ok(None);
        };
        response.scan = scan;
        let Some(head) = parsed? else { return Ok(None) };
        if !head.is_interim() {
            let own = self.settings.server_idle_timeout;
            let header = self.scratch.fields.all(KnownHeader::KeepAlive).next();
            let timeout = header
                .and_then(|it| keep_alive_timeout(it.of(bytes)))
                .map_or(own, |it| it.min(own));
            if let Some(exchange) = self.exchanges.peek(id) {
                response.persistence =
                    Persistence::of(&head, &self.scratch.fields, exchange, timeout);
            }
            response.body = Some(Body::new(head.body, &self.profiles.members.head, Sender::Server));
        }
        let is_last = response.body.as_ref().is_some_and(Body::is_done);
        self.forward_response_head(id, bytes, &head, is_last);
        *at += head.len;
        Ok(Some(head.status))
    }

    /// Finishes a complete response. If extra bytes follow it, the connection is closed, since the
    /// next request would read them as its response. `has_surplus` says whether extra bytes were
    /// already received.
    pub(super) fn response_complete<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
        has_surplus: bool,
    ) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let Some(backend) = self.h1.backends.get(key) else { return };
        if backend.response.is_long {
            backend.path.expect_long_body(cx.driver, key);
        }
        backend.path.set_direct(cx.driver, key, false);
        let is_working = backend.fastcgi.as_mut().is_some_and(|it| it.outlasts(&exchange.request));
        if backend.is_bulk {
            backend.is_paused = true;
            // After a long response, the next one is likely to be long, too.
            backend.is_bulk = exchange.response.body_bytes >= BULK_FROM_BYTES && !is_working;
            if !backend.is_bulk {
                cx.driver.set_bulk_receive(key, None);
            }
        }
        let may_hide_surplus = match backend.response.remainder {
            Remainder::Empty => false,
            _ if is_working => false,
            Remainder::InSocket => true,
            Remainder::Unknown => backend.response.received_bytes >= SURPLUS_CHECK_FROM_BYTES,
        };
        let has_surplus = has_surplus || may_hide_surplus && cx.driver.recv_pending(key) > 0;
        if has_surplus {
            self.stats.unsolicited.add(1);
        }
        // The next sidecar may still be busy with a body that has left this one.
        let is_early = !exchange.request.is_complete
            || backend.out.pending() > 0
            || backend.target.is_mesh
                && backend.response.persistence == Persistence::KeepAlive(Nanos(0));
        if is_early
            && !has_surplus
            && backend.takes_more()
            && exchange.upload_may_outlast_response()
        {
            backend.state = State::Uploading(id);
            if std::mem::take(&mut backend.is_paused) {
                cx.driver.resume(key);
            }
            return early_response::continue_upload(self, id);
        }

        let is_clean = exchange.request.is_complete && !has_surplus && !exchange.is_health_check();
        let verdict = if is_working {
            Verdict::AwaitScript
        } else if is_clean || store::fault::is_active("reuses_broken_connection") {
            exchange.attempt.reuse.verdict(backend.response.persistence)
        } else {
            Verdict::Close
        };
        self.release_h1_backend(cx, key, id, verdict);
        self.attempts().complete(id);
        self.response_sent(id);
    }

    /// The size of the receives of a long body. The largest pay only for data that goes straight to a
    /// client, and cannot be spliced to it.
    pub(crate) fn max_bulk_bytes(&self, driver: &impl Driver, id: ExchangeId) -> usize {
        let stream = self.exchanges.peek(id).and_then(|it| it.stream());
        if stream.is_some_and(|stream| stream.lacks_memory()) {
            return SMALL_PIECE_BYTES;
        }

        let exchange = self.exchanges.peek(id).filter(|_| stream.is_none());
        let is_large = exchange.is_some_and(|exchange| match exchange.downstream {
            Downstream::Http1(client) => !driver.is_plain_socket(client),
            Downstream::Stream(client, _) => !self.has_many_streams(client),
            _ => false,
        });
        if is_large && self.credit() >= BULK_BUFFER_BYTES {
            BULK_BUFFER_BYTES
        } else {
            PACKET_BODY_BYTES
        }
    }

    /// Pauses a backend that sends faster than its client reads.
    fn throttle_backend<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
    ) {
        let downstream = self.exchanges.peek(id).map(|it| it.downstream);
        if let Some(Downstream::Stream(client, _)) = downstream {
            self.h2.send_early(cx.driver, &mut self.io, client, self.now.mono);
        }
        let backlog = self.response_backlog(id);
        // A body filter consumes a few KiB per iteration, and each resumed multishot receive could
        // queue megabytes for it before a pause takes effect.
        let outruns_filter =
            backlog.is_full && self.exchanges.peek(id).is_some_and(|it| it.stream().is_some());
        let max_bytes = self.max_bulk_bytes(cx.driver, id);
        let Some(backend) = self.h1.backends.get(key) else { return };
        let is_long =
            matches!(backend.response.body, Some(Body::Length(left)) if left >= BULK_FROM_BYTES);
        if (backend.is_bulk || is_long || outruns_filter)
            && cx.driver.set_bulk_receive(key, Some(max_bytes))
        {
            // The driver pauses after each piece. The next one is received when this one has left.
            backend.is_bulk = true;
            backend.is_paused = true;

            match downstream {
                _ if backlog.bytes > 0 => {}
                Some(Downstream::Stream(client, _)) => self.request_piece(cx.driver, client, id),
                _ => {
                    backend.is_paused = false;
                    cx.driver.resume(key);
                }
            }
        } else if backlog.is_full && !backend.is_paused {
            backend.is_paused = true;
            self.stats.upstream_pauses.add(1);
            cx.driver.pause(key);
        }

        let is_paused = self.h1.backends.peek(key).is_some_and(|backend| backend.is_paused);
        if let Some(exchange) = self.exchanges.get(id).filter(|_| is_paused) {
            exchange.deadlines.paused_since.get_or_insert(self.now.mono);
        }
    }

    /// Whether an exchange's backend is paused between two pieces that go straight to the client.
    pub(crate) fn is_paused_between_pieces(&self, id: ExchangeId) -> bool {
        let exchange = self.exchanges.peek(id).filter(|exchange| exchange.stream().is_none());
        let Some(Upstream::Http1(key)) = exchange.and_then(|it| it.attempt.upstream) else {
            return false;
        };

        self.h1.backends.peek(key).is_some_and(|backend| backend.is_bulk && backend.is_paused)
    }
}

/// The idle timeout of a pooled connection after `Keep-Alive: timeout=N`: one second less than N,
/// or three quarters of N if that is more. The margin is needed because the backend's timer is
/// already running.
fn keep_alive_timeout(value: &[u8]) -> Option<Nanos> {
    let seconds: u64 = value.split(|byte| *byte == b',').find_map(|parameter| {
        let (name, value) = parameter.trim_ascii().split_at_checked(b"timeout=".len())?;
        name.eq_ignore_ascii_case(b"timeout=")
            .then(|| std::str::from_utf8(value).ok()?.parse().ok())?
    })?;
    let timeout = seconds.saturating_mul(Nanos::SECOND.0);
    Some(Nanos(timeout.saturating_sub(Nanos::SECOND.0).max(timeout / 4 * 3)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_timeouts() {
        for (value, ms) in [
            ("timeout=5", Some(4_000)),
            ("max=100, Timeout=2", Some(1_500)),
            ("timeout=1", Some(750)),
            ("timeout=0", Some(0)),
            ("timeout=3600, max=7", Some(3_599_000)),
            ("timeout=99999999999999999999", None),
            ("max=5", None),
            ("timeout", None),
            ("", None),
        ] {
            let expected = ms.map(|ms| Nanos(ms * Nanos::MILLISECOND.0));
            assert_eq!(keep_alive_timeout(value.as_bytes()), expected, "{value}");
        }
    }
}
