//! Forwards the responses of HTTP/2 backends, and retries the requests that they refuse or lose.

use driver::{ConnKey, Driver};
use http_codec::h2::{ErrorCode, Event};
use http_codec::{Framing, HeadScan, Method, ResponseHead, Version};

use super::Side;
use crate::Context;
use crate::HttpProxy;
use crate::backend::connect::RetryReason;
use crate::early_response;
use crate::error::ProxyError;
use crate::exchange::{Downstream, Exchange, ExchangeId, Upstream};
use crate::grpc::GrpcStatus;
use crate::input::{BodyData, Located};
use crate::response::Rejection;

impl HttpProxy {
    /// Handles a codec event of a backend connection. `text` holds the event's head or trailers.
    #[inline]
    pub(super) fn h2_backend_event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        event: Event<ExchangeId>,
        input: Located<'_>,
        text: &[u8],
    ) {
        match event {
            Event::Response { context: id, end } => self.h2_response_head(cx, key, id, text, end),
            Event::Data { context: id, range, end } => {
                if !end && let Err(error) = self.admit_response_data(id, range.len()) {
                    return self.abort_exchange(cx, id, error);
                }
                if !range.is_empty() {
                    self.forward_response_data(
                        id,
                        BodyData::copied(&input.get(cx.driver)[range]),
                        end,
                    );
                }
                if end { self.h2_response_end(cx, id, &[]) } else { self.throttle_stream(id) }
            }
            Event::Trailers { context: id } => self.h2_response_end(cx, id, text),
            Event::Reset { context: id, code, by_peer } => {
                self.h2_stream_reset(cx, id, code, by_peer)
            }
            Event::Ready => self.h2_backend_ready(cx, key),
            Event::GoAway => {
                self.retire_h2_backend(key);
                while let Some(id) =
                    self.h2.table.get(key).and_then(|it| it.codec.pop_unprocessed())
                {
                    self.h2_stream_reset(cx, id, ErrorCode::REFUSED_STREAM, true);
                }
            }
            Event::Request { .. } => {}
        }
    }

    fn h2_response_head<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        id: ExchangeId,
        text: &[u8],
        end: bool,
    ) {
        let mut head = loop {
            match self.parse_response_head(id, text, &mut HeadScan::default()) {
                Ok(Some(head)) => break ResponseHead { version: Version::Http2, ..head },
                Err(Rejection::Retry(status)) if self.retry_after_status(cx, id, status) => return,
                Err(Rejection::Retry(_)) => {}
                Err(Rejection::Invalid(error @ ProxyError::NoMemory)) => {
                    return self.response_invalid(cx, id, error);
                }
                Ok(None) | Err(Rejection::Invalid(_)) => {
                    return self.response_invalid(cx, id, ProxyError::BadResponse);
                }
            }
        };
        // Another stream may have authenticated the connection since this request was sent.
        if !self.backends.private.is_empty()
            && let Some(Side::Backend(backend)) = self.h2.table.peek(key).map(|conn| &conn.side)
            && backend.client.is_some_and(|it| self.backends.private.is_authenticated(it, key))
            && let Some(exchange) = self.exchanges.get(id)
        {
            exchange.attempt.reuse.set_authenticated();
        }
        if self.exchanges.peek(id).is_some_and(|it| it.attempt.reuse.is_authenticated()) {
            self.claim_h2_backend(cx, id, key);
        }
        if end && head.body == Framing::UntilClose {
            let needs_length = self
                .exchanges
                .peek(id)
                .is_some_and(|it| matches!(it.downstream, Downstream::Http1(_)));
            head.body = if needs_length { Framing::Length(0) } else { Framing::None };
        }
        // Any HTTP/2 response can end with trailers, which HTTP/1.1 only has room for after chunks.
        if !end
            && matches!(head.body, Framing::Length(_))
            && self.exchanges.peek(id).map(|it| it.request.head).is_some_and(|request| {
                request.accepts_trailers && request.version == Version::Http11
            })
        {
            head.body = Framing::Chunked;
        }
        self.forward_response_head(id, text, &head, end);
        if end { self.h2_response_end(cx, id, &[]) } else { self.arm_exchange(id) }
    }

    fn h2_response_end<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        trailers: &[u8],
    ) {
        self.forward_response_end(id, trailers);
        if early_response::is_uploading(self, id)
            && self.exchanges.peek(id).is_some_and(Exchange::upload_may_outlast_response)
        {
            return early_response::continue_upload(self, id);
        }

        self.detach_upstream(cx, id);
        self.attempts().complete(id);
        self.response_sent(id);
    }

    /// Replenishes a backend stream's flow-control window, unless the client reads too slowly.
    fn throttle_stream(&mut self, id: ExchangeId) {
        let is_full = self.response_backlog(id).is_full;
        let Some(exchange) = self.exchanges.get(id) else { return };
        let Some(Upstream::Http2(key, stream)) = exchange.attempt.upstream else { return };
        if !is_full {
            self.h2.grant_credit(&mut self.io, key, stream);
        } else if exchange.deadlines.paused_since.is_none() {
            exchange.deadlines.paused_since = Some(self.now.mono);
            self.stats.upstream_pauses.add(1);
        }
    }

    fn h2_stream_reset<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        code: ErrorCode,
        by_peer: bool,
    ) {
        // This is how a backend declines the rest of the body (RFC 9113 section 8.1).
        if early_response::end_upload(self, cx, id) {
            return;
        }

        let Some(exchange) = self.exchanges.get(id) else { return };
        let error = match (exchange.response.status, by_peer) {
            // The backend may notice the client's deadline before our timer does.
            _ if exchange.deadlines.client <= self.now.mono => ProxyError::RequestTimeout,
            (0, true) => ProxyError::UpstreamReset,
            (0, false) => ProxyError::BadResponse,
            _ => ProxyError::Truncated,
        };
        let is_cancelled = code == ErrorCode::CANCEL || error == ProxyError::RequestTimeout;
        if exchange.request.head.is_grpc && is_cancelled && error != ProxyError::RequestTimeout {
            exchange.response.grpc_status = Some(GrpcStatus::CANCELLED);
            return self.abort_exchange(cx, id, error);
        }
        if exchange.request.head.is_grpc && code == ErrorCode::ENHANCE_YOUR_CALM {
            exchange.response.grpc_status = Some(GrpcStatus::RESOURCE_EXHAUSTED);
        }
        // gRPC servers reset any request that is not a proper call, and any client can send one.
        let head = &exchange.request.head;
        let is_call = head.is_grpc && head.method == Method::Post && head.accepts_trailers;
        exchange.attempt.is_exempt |=
            error == ProxyError::UpstreamReset && code != ErrorCode::REFUSED_STREAM && !is_call;
        // A graceful GOAWAY can refuse an upload that is too long to be sent again.
        let is_routine = code == ErrorCode::REFUSED_STREAM && !exchange.attempt.replay.is_kept();
        if error == ProxyError::UpstreamReset
            && code == ErrorCode::REFUSED_STREAM
            && self.retry(cx, id, RetryReason::Refused)
        {
            return;
        }
        if !is_cancelled && !is_routine && !self.is_client_late(id) {
            self.attempts().blame(id, error);
        }
        let reason = RetryReason::ConnectionLost { was_reused: false };
        if error != ProxyError::UpstreamReset || !self.retry(cx, id, reason) {
            self.abort_exchange(cx, id, error);
        }
    }

    /// Handles the loss of a backend connection with `streams` open, which counts as one failure of
    /// the endpoint.
    pub(super) fn h2_backend_lost<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        key: ConnKey,
        streams: Vec<ExchangeId>,
        error: ProxyError,
    ) {
        self.retire_h2_backend(key);
        let Some(Side::Backend(backend)) = self.h2.table.get(key).map(|conn| &mut conn.side) else {
            return;
        };
        for id in std::mem::take(&mut backend.waiting) {
            self.detach_upstream(cx, id);
            if self.fail_over(cx, id, error).is_some() {
                self.open_h2_stream(id);
                self.resume_downstream(id);
            }
        }
        for (index, id) in streams.into_iter().enumerate() {
            if early_response::end_upload(self, cx, id) {
                continue;
            }
            let Some(exchange) = self.exchanges.get(id) else { continue };
            exchange.attempt.has_failed = Some(true);
            let error = if exchange.response.status == 0 { error } else { ProxyError::Truncated };
            if index == 0 {
                self.attempts().blame(id, error);
            }
            if !self.retry(cx, id, RetryReason::ConnectionLost { was_reused: true }) {
                self.abort_exchange(cx, id, error);
            }
        }
    }
}
