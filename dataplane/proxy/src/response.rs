//! The response path: forwards a backend's response to the client, independent of HTTP versions.

use driver::Driver;
use http_codec::{Framing, HeadScan, KnownHeader, RequestInfo, ResponseHead, Version};

use super::HttpProxy;
use super::backend::connect::RetryReason;
use super::backend::endpoint_failure::Failure;
use super::cache::ParsedHeaders;
use super::error::ProxyError;
use super::exchange::{Downstream, ExchangeId};
use super::grpc::GrpcStatus;
use super::input::BodyData;
use super::state::Scratch;
use crate::{Context, Direction, early_response, shortage};

const LOG_TARGET: &str = "dataplane::proxy::upstream";

/// Maximum interim (1xx) responses forwarded per request. More cause a 502.
const MAX_INTERIM_RESPONSES: u16 = 100;

/// Why a backend's response is not forwarded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rejection {
    /// The response has a status that the retry policy lists, so the request is to be retried.
    Retry(u16),
    Invalid(ProxyError),
}

impl HttpProxy {
    /// Parses and checks a response head. Returns `None` while it is incomplete.
    #[inline]
    pub(super) fn parse_response_head(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        scan: &mut HeadScan,
    ) -> Result<Option<ResponseHead>, Rejection> {
        let invalid = Rejection::Invalid(ProxyError::BadResponse);
        let exchange = self.exchanges.get(id).ok_or(invalid)?;
        let target = exchange.attempt.target.as_ref().ok_or(invalid)?;
        let request = exchange.request.head;
        let info = RequestInfo { method: request.method, upgrade: request.wants_upgrade };
        let head = match http_codec::response(
            bytes,
            scan,
            &self.profiles.members.head,
            &mut self.scratch.fields,
            info,
        ) {
            Ok(Some(head)) => head,
            Ok(None) => return Ok(None),
            Err(error) => {
                exchange.response.parse_error = Some(error);
                if !exchange.is_health_check() && self.observers.may_warn(self.now.mono) {
                    let address = target.address;
                    tracing::warn!(target: LOG_TARGET, %address, "a backend's response is not valid HTTP: {error}");
                }
                return Err(invalid);
            }
        };
        exchange.attempt.reuse.note_response(&self.scratch.fields, bytes);
        if head.status == 101 && !exchange.request.is_complete {
            return Err(Rejection::Invalid(ProxyError::EarlySwitch)); // RFC 9110 section 7.8
        }
        if exchange.cannot_read_response_body(&self.scratch.fields, bytes)
            && head.body != Framing::None
        {
            return Err(Rejection::Invalid(ProxyError::UnreadableUsage));
        }
        exchange.response.interim_count += u16::from(head.is_interim());
        if exchange.response.interim_count > MAX_INTERIM_RESPONSES {
            return Err(invalid);
        }
        let target = *target;
        if exchange.take_unreached(&mut self.scratch.fields, bytes) {
            return Err(Rejection::Retry(502));
        }
        let may_retry =
            head.status >= 400 && !exchange.attempt.is_final && exchange.attempt.replay.is_kept();
        let is_listed = || match exchange.rule_retry() {
            Some(retry) => retry.statuses.contains(&head.status),
            None => self
                .served
                .get()
                .policy(&target)
                .is_some_and(|(it, _)| it.retries_status(head.status)),
        };
        if may_retry && is_listed() {
            return Err(Rejection::Retry(head.status));
        }
        shortage::admit_response(exchange.downstream, &head).map_err(Rejection::Invalid)?;
        if head.status == 101 || request.is_grpc && !head.is_interim() {
            self.run_early_response_scripts(id, head.status, bytes).map_err(Rejection::Invalid)?;
        }
        Ok(Some(head))
    }

    /// Retries a request whose response has a status that the retry policy lists. Returns `false`
    /// if no retry is possible; the caller then parses the same response head again, and it is
    /// forwarded.
    pub(super) fn retry_after_status<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        status: u16,
    ) -> bool {
        let Some(target) = self.exchanges.peek(id).and_then(|it| it.attempt.target) else {
            return false;
        };
        let unreached = self.exchanges.peek(id).and_then(|it| it.attempt.unreached);
        let is_retried = self.retry(cx, id, unreached.unwrap_or(RetryReason::Status));
        if is_retried {
            self.backends.pool.note_response(target.slot, status >= 500, self.now.mono);
            if matches!(status, 502..=504) {
                self.attempts().endpoint_failed(target, Failure::Status(status));
            }
        } else if let Some(exchange) = self.exchanges.get(id) {
            exchange.attempt.is_final = true;
        }
        is_retried
    }

    /// Forwards an interim or final response head. `is_last` says that no body or trailers follow.
    pub(super) fn forward_response_head(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &ResponseHead,
        is_last: bool,
    ) {
        let now = self.now.mono;
        let is_continue = head.status == 100;
        let has_backend_taken_all = is_continue && self.request_backlog(id).bytes == 0;
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.attempt.replay.discard(&mut self.io.buffers);
        exchange.deadlines.last_progress = now;
        if head.is_interim() {
            self.stats.answered_1xx.add(1);
            // Some clients send their body again for a second 100.
            if is_continue
                && exchange.request.head.has_requested_body
                && exchange.response.has_continued
            {
                return;
            }
            if is_continue {
                exchange.response.has_continued = true;
                exchange.restart_body_check(now);
            }
            if has_backend_taken_all {
                exchange.await_client(now);
            }
            return self.write_response_head(id, bytes, head, false);
        }
        let (response, fields) = (&mut exchange.response, &self.scratch.fields);
        (response.status, response.head_received) = (head.status, Some(now));
        exchange.attempt.has_failed = Some(head.status >= 500);
        let is_http2 = head.version == Version::Http2;
        self.batching.note_response(now.since(exchange.deadlines.started), is_http2);
        if let Some(target) =
            exchange.attempt.target.as_ref().filter(|it| it.is_timed && head.status < 500)
        {
            self.backends.pool.note_time(
                target.slot,
                exchange.deadlines.attempt_duration(now),
                now,
            );
        }
        if exchange.request.head.is_grpc && is_last {
            let status = fields.named(bytes, b"grpc-status").next();
            response.grpc_status = status.map(|value| GrpcStatus::parse(value.of(bytes)));
        }
        let is_served = || {
            !matches!(head.status, 429 | 500..)
                && !response.grpc_status.is_some_and(GrpcStatus::is_server_error)
        };
        exchange.holdings.finish_slot(is_served, now);
        if let Some(charges) = exchange.holdings.limits.late_charges_mut() {
            charges.read_status(head.status, &self.stats, self.now);
            charges.read_head(fields, bytes);
        }
        if let Some(invalidation) = exchange.routing.invalidation.take() {
            let (routes, headers) =
                ((self.served.get(), exchange.peer.listener), ParsedHeaders(fields, bytes));
            self.cache.finish_invalidation(invalidation, routes, head.status, headers);
        }
        if head.names_fields && head.body == Framing::Chunked {
            fields.connection_options(bytes, &mut response.hop_headers);
        }
        if exchange.routing.filters.is_none() {
            self.write_final_head(id, bytes, head, is_last);
        } else if let Some(head) = self.filter_backend_response(id, bytes, *head) {
            self.write_final_head(id, bytes, &head, is_last);
        }
    }

    /// Writes a backend's final head with the headers of the proxy and of the filters.
    #[inline]
    fn write_final_head(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &ResponseHead,
        is_last: bool,
    ) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let occupies_connection = exchange.peer.direction == Some(Direction::Inbound)
            && early_response::is_uploading(self, id)
            && matches!(exchange.downstream, Downstream::Http1(_))
            && exchange.has_proxy_as_caller();

        let Scratch { fields, text, .. } = &mut self.scratch;
        text.extend_from_slice(&exchange.response.extra_headers);
        if occupies_connection {
            text.extend_from_slice(early_response::NO_REUSE);
        }
        if let Some(filters) = &exchange.routing.filters {
            filters.state.response.omit(fields, bytes);
            text.extend_from_slice(filters.state.response.added());
        }
        if head.status != 101 && !fields.has(KnownHeader::Date) {
            // RFC 9110 section 6.6.1
            text.extend_from_slice(b"Date: ");
            text.extend_from_slice(self.date.at(self.now.unix_seconds()));
            text.extend_from_slice(b"\r\n");
        }
        if self.settings.server_timing {
            exchange.deadlines.write_server_timing(self.now.mono, text);
        }
        self.write_response_head(id, bytes, head, is_last);
        self.scratch.text.clear();
    }

    /// Forwards response body data. `is_last` lets HTTP/2 set END_STREAM on it.
    #[inline]
    pub(super) fn forward_response_data(
        &mut self,
        id: ExchangeId,
        data: BodyData<'_>,
        is_last: bool,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.deadlines.last_progress = self.now.mono;
        if let Some(charges) = exchange.holdings.limits.late_charges_mut() {
            charges.read_body(data.bytes);
        }
        if let Some(stream) = exchange.stream() {
            if stream.is_spooled() {
                let Some(mut responder) = self.responder(id) else { return };
                return responder.spool_data(data, is_last);
            }
            return self.streams.queue_backend_data(
                (id, exchange),
                data.bytes,
                &mut self.io.buffers,
            );
        }
        exchange.response.body_bytes += data.bytes.len() as u64;
        self.write_response_data(id, data, is_last);
    }

    /// Ends the response body. `trailers` is a valid trailer section, or empty.
    #[inline]
    pub(super) fn forward_response_end(&mut self, id: ExchangeId, trailers: &[u8]) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        exchange.holdings.limits.finish_late_charges(trailers);
        if exchange.stream().is_some() {
            return self
                .responder(id)
                .into_iter()
                .for_each(|mut it| it.end_backend_stream(trailers));
        }
        if exchange.request.head.is_grpc {
            let response = &mut exchange.response;
            response.grpc_status = GrpcStatus::in_trailers(trailers).or(response.grpc_status);
        }
        self.write_response_end(id, trailers);
    }

    /// Aborts an exchange whose backend has sent an invalid response.
    pub(super) fn response_invalid<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: ProxyError,
    ) {
        if !matches!(
            error,
            ProxyError::EarlySwitch
                | ProxyError::UnreadableUsage
                | ProxyError::LuaError
                | ProxyError::NoMemory
        ) {
            self.attempts().blame(id, error);
        }
        self.abort_exchange(cx, id, error);
    }
}
