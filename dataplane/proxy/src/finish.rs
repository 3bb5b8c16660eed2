//! How an exchange ends: completely, with a response of the proxy itself, or aborted.

use base::time::Now;
use driver::Driver;

use super::HttpProxy;
use super::error::ProxyError;
use super::exchange::{Downstream, ExchangeId};
use super::filter::remove_lines;
use super::h3::ALT_SVC;
use crate::Context;

impl HttpProxy {
    pub(super) fn respond_with_error(&mut self, id: ExchangeId, error: ProxyError) {
        if let Some((tasks, exchange)) = self.tasks.as_mut().zip(self.exchanges.peek(id)) {
            tasks.report_error(exchange, error);
        }
        if self.cache_error(id, error) {
            return;
        }
        if let Some(exchange) = self.exchanges.get(id)
            && self.reroutes.follow_error((id, exchange), Err(error), self.now.mono)
        {
            return self.observers.errors.add(error);
        }
        if error == ProxyError::NotConfigured {
            self.served.get().report_no_routes();
        }
        if error == ProxyError::Misdirected
            && let Some(exchange) = self.exchanges.get(id)
        {
            // The host may have client CAs of its own, and so cannot be reached over QUIC.
            remove_lines(&mut exchange.response.extra_headers, 0, 0, |name| name == ALT_SVC);
        }
        self.exchanges.get(id).into_iter().for_each(|it| it.mark_unreached(error));
        self.recorder().note_error(id, error);
        self.respond_locally(id, Err(error));
    }

    /// Responds with the status of a filter or with an error, and ends the exchange if it can.
    pub(super) fn respond_locally(&mut self, id: ExchangeId, outcome: Result<u16, ProxyError>) {
        let Some(mut responder) = self.responder(id) else { return };
        responder.respond(outcome);
        self.response_sent(id);
    }

    /// Called when the whole response has been written to the client's output buffer. An HTTP/1
    /// connection can only be reused after the rest of the request has been read, so its exchange
    /// may have to wait for that. For a body stream, this is called again at its end.
    #[inline]
    pub(super) fn response_sent(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        let awaits_request = !exchange.request.is_complete
            && matches!(exchange.downstream, Downstream::Http1(key)
                if self.h1.clients.peek(key).is_some_and(|client| client.response.keep_alive));
        if awaits_request || exchange.stream().is_some() {
            self.resume_downstream(id);
            return self.arm_exchange(id);
        }
        self.finish_exchange(id);
    }

    /// Ends an exchange that cannot continue. The client gets an error response, or a truncated one
    /// if the response has begun.
    pub(super) fn abort_exchange<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: ProxyError,
    ) {
        if self.exchanges.peek(id).is_some_and(|exchange| exchange.is_health_check()) {
            self.detach_upstream(cx, id);
            return self.backends.checks.report(id, Err(error.into()));
        }
        self.abandon_upstream(cx, id);
        if error == ProxyError::Truncated
            && self.responder(id).is_some_and(|mut it| it.defer_truncation())
        {
            return self.arm_exchange(id);
        }
        let Some(exchange) = self.exchanges.peek(id) else { return };
        if exchange.response.status == 0 && error.status() != 0 {
            return self.respond_with_error(id, error);
        }
        self.recorder().note_error(id, error);
        let Some(exchange) = self.exchanges.peek(id) else { return };
        match (exchange.downstream, exchange.response.grpc_status) {
            (Downstream::Http1(key), _) => {
                if let Some(client) = self.h1.clients.get(key) {
                    client.truncate_response();
                }
            }
            (Downstream::Stream(..), Some(status)) if exchange.response.status == 200 => {
                let mut trailers = std::mem::take(&mut self.scratch.text);
                status.write_lines(
                    &mut trailers,
                    error,
                    exchange.deadlines.client <= self.now.mono,
                );
                trailers.extend_from_slice(b"\r\n");
                self.write_response_end(id, &trailers);
                trailers.clear();
                self.scratch.text = trailers;
            }
            _ => {} // finishing resets a stream whose response is incomplete
        }
        self.finish_exchange(id);
    }

    /// Ends an exchange without a response, because nothing more can be sent to its client.
    pub(super) fn cancel_exchange<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        id: ExchangeId,
        error: ProxyError,
    ) {
        let id = self.keep_fetch(id);
        self.recorder().note_error(id, error);
        self.abandon_upstream(cx, id);
        self.close_exchange(id);
    }

    /// Closes an exchange whose backend side is already released, and readies its client connection
    /// for the next request.
    #[inline]
    pub(super) fn finish_exchange(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        match exchange.downstream {
            Downstream::Http1(key) => self.h1_exchange_finished(key, exchange.request.is_complete),
            Downstream::Stream(key, stream) => self.client_writer().detach_stream(key, stream),
            Downstream::HealthCheck(_) => {
                return self.backends.checks.response_complete(id, exchange);
            }
            Downstream::Mirror | Downstream::Subrequest(_) | Downstream::CacheFill => {}
        }
        self.close_exchange(id);
    }

    /// Ends the requests of clients whose response has not begun, because their time to drain is over.
    /// A sidecar keeps them, since an upload or a quiet gRPC stream has no response yet, either.
    pub fn abort_unanswered<D: Driver>(&mut self, cx: &mut Context<'_, D>) {
        self.now = cx.now;

        for id in self.exchanges.open_ids() {
            let is_unanswered = self.exchanges.peek(id).is_some_and(|exchange| {
                exchange.response.status == 0
                    && exchange.peer.direction.is_none()
                    && matches!(exchange.downstream, Downstream::Http1(_) | Downstream::Stream(..))
            });
            if is_unanswered {
                self.abort_exchange(cx, id, ProxyError::Draining);
            }
        }
    }

    /// Reports the requests that are still open when the shard stops, and resets the connections on
    /// which an EOF would look like a complete transfer.
    pub fn abort_unfinished(&mut self, driver: &mut impl Driver, now: Now) {
        self.now = now;
        self.reset_cut_off_h1(driver);
        self.h3.close_all(driver, now.mono, &self.stats);
        for id in self.exchanges.open_ids() {
            if self.exchanges.peek(id).is_some_and(|exchange| !exchange.is_health_check()) {
                self.recorder().note_error(id, ProxyError::Draining);
                self.close_exchange(id);
            }
        }
    }

    #[inline]
    pub(super) fn close_exchange(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.peek(id) else { return };
        if exchange.downstream == Downstream::Mirror {
            return self.mirroring().close(id);
        }
        if exchange.downstream == Downstream::CacheFill {
            return self.close_fill(id);
        }
        if let Downstream::Subrequest(parent) = exchange.downstream {
            let error = exchange.response.error;
            self.exchanges.close(id, &mut self.io.buffers);
            let (auth, observers) = (self.exchanges.authentication(parent), &mut self.observers);
            return self
                .subrequests
                .ended(parent, auth, error, || observers.may_warn(self.now.mono));
        }
        if let Some(copy) = exchange.routing.mirror {
            self.mirroring().discard(copy);
        }
        self.recorder().finish(id);
        if let Some(exchange) = self.exchanges.get(id) {
            self.auth.end(exchange, &mut self.subrequests);
            self.reroutes.end(exchange);
            self.filters.end(exchange, &mut self.cache, &mut self.io.buffers, self.now.mono);
        }
        self.exchanges.close(id, &mut self.io.buffers);
    }
}
