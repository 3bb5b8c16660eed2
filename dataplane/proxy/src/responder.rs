//! Writes the responses that do not come straight from a backend: errors, and those of filters.
//!
//! Body streams and the cache borrow the same [`Responder`] for theirs. It never ends an exchange.

#![forbid(unsafe_code)]

use base::time::Now;
use http_codec::{Method, Version};

use super::HttpProxy;
use super::body_stream::{BodyStream, BodyStreams, Source};
use super::cache::ShardCache;
use super::date::Date;
use super::downstream::ClientWriter;
use super::error::ProxyError;
use super::error_response;
use super::exchange::{Downstream, Exchange, ExchangeId};
use super::filter::{Filtering, Origin, ResponseContext, Services};
use super::input::BodyData;
use super::reroute::FinalResponse;
use super::state::Scratch;

/// An exchange, and what it needs to write a response to its client.
pub(super) struct Responder<'a> {
    pub(super) id: ExchangeId,
    pub(super) exchange: &'a mut Exchange,
    pub(super) client: ClientWriter<'a>,
    pub(super) streams: &'a mut BodyStreams,
    pub(super) services: &'a mut Services,
    pub(super) cache: &'a mut ShardCache,
    pub(super) scratch: &'a mut Scratch,
    pub(super) date: &'a mut Date,
    pub(super) now: Now,
    pub(super) is_draining: bool,
}

impl HttpProxy {
    /// Borrows the responder of an exchange. `None` if the exchange is closed.
    #[inline]
    pub(super) fn responder(&mut self, id: ExchangeId) -> Option<Responder<'_>> {
        Some(Responder {
            id,
            exchange: self.exchanges.get(id)?,
            client: ClientWriter {
                h1: &mut self.h1,
                h2: &mut self.h2,
                h3: &mut self.h3,
                io: &mut self.io,
            },
            streams: &mut self.streams,
            services: &mut self.filters.services,
            cache: &mut self.cache,
            scratch: &mut self.scratch,
            date: &mut self.date,
            now: self.now,
            is_draining: self.draining,
        })
    }
}

impl Responder<'_> {
    /// Responds without a backend: with the status of a filter, or with an error.
    pub(super) fn respond(&mut self, outcome: Result<u16, ProxyError>) {
        let exchange = &mut *self.exchange;
        exchange.response.status = match outcome {
            Ok(status) => status,
            Err(_) if exchange.request.head.is_grpc => 200,
            Err(error) => exchange.status_of(error),
        };
        exchange.holdings.finish_slot(|| false, self.now.mono);
        exchange.holdings.release_backend();
        exchange.routing.wait = None;
        if !self.filter_local_response(outcome.is_err()) {
            self.write_text(outcome, b"");
        }
    }

    /// Writes a chunk of the body, and counts it.
    #[inline]
    pub(super) fn write_data(&mut self, data: BodyData<'_>, is_last: bool) {
        self.exchange.response.body_bytes += data.bytes.len() as u64;
        self.exchange.deadlines.last_progress = self.now.mono;
        self.client.data(self.exchange.downstream, data, is_last);
    }

    /// Runs the response filters on a proxy-generated response, and writes it. Returns `false` if
    /// the caller must write the response itself, as for an error that no filter replaces.
    fn filter_local_response(&mut self, is_error: bool) -> bool {
        let exchange = &mut *self.exchange;
        let filtering = exchange.routing.filters.as_deref_mut();
        let Some(Filtering { plan, backend, state, stream, .. }) =
            filtering.filter(|_| exchange.response.grpc_status.is_none())
        else {
            return false;
        };
        if let Some(session) = &plan.session
            && let Some(ProxyError::ConnectFailed | ProxyError::ConnectTimeout) =
                exchange.response.error
        {
            session.write_expiry(&state.session, &mut exchange.response.extra_headers);
        }
        let body = stream.take().map(BodyStream::into_source);
        let mut cx = ResponseContext {
            status: exchange.response.status,
            origin: if is_error { Origin::Proxy } else { Origin::Filter },
            length: body.as_ref().map_or(Some(0), Source::remaining),
            state,
            services: &mut *self.services,
        };
        let page = plan.replace_response(*backend, &mut cx);
        if let Some(reroute) = &mut exchange.routing.reroute {
            let origin = match is_error || page.is_some() {
                true => FinalResponse::Error,
                false => FinalResponse::Filter { has_body: cx.length != Some(0) },
            };
            exchange.response.status =
                reroute.adjust_response(&mut cx.state.response, cx.status, origin);
        }
        cx.status = exchange.response.status;
        plan.edit_response(*backend, &mut cx, self.now);
        if cx.state.scripts.has_failed() {
            self.write_script_failure();
            return true;
        }
        if is_error && page.is_none() {
            return false;
        }
        self.write_filter_response(page.map(Source::whole).or(body));
        true
    }

    /// Writes a response that the proxy generates itself, with a short text `body`.
    pub(super) fn write_text(&mut self, outcome: Result<u16, ProxyError>, body: &[u8]) {
        let exchange = &mut *self.exchange;
        let mut context = error_response::ResponseContext {
            id: exchange.request.id_text(),
            status: outcome.err().map(|error| exchange.status_of(error)),
            is_head: exchange.request.head.method == Method::Head,
            close: false,
            old: exchange.request.head.version == Version::Http10,
            extra: &exchange.response.extra_headers,
            changes: exchange.routing.filters.as_ref().map(|filters| &filters.state.response),
            rejection: exchange
                .response
                .parse_error
                .filter(|_| outcome == Err(ProxyError::BadResponse)),
            has_grpc_deadline_passed: exchange.deadlines.client <= self.now.mono,
            date: self.date.at(self.now.unix_seconds()),
        };
        let Scratch { text, outgoing, .. } = &mut *self.scratch;
        let mut write = |out: &mut Vec<u8>, context: &error_response::ResponseContext<'_>| match (
            outcome,
            exchange.response.grpc_status,
        ) {
            (Ok(_), Some(status)) => error_response::write_grpc_abort(out, status, context),
            (Ok(status), None) => error_response::write_text(out, status, body, context),
            (Err(error), Some(status)) => error_response::write_grpc(out, status, error, context),
            (Err(error), None) => error_response::write(out, text, error, context),
        };
        exchange.response.body_bytes = match exchange.downstream {
            Downstream::Http1(key) => {
                let Some(client) = self.client.h1.clients.get(key) else { return };
                client.decide_reuse(
                    exchange,
                    self.is_draining || outcome.is_err_and(ProxyError::loses_framing),
                );
                if outcome == Err(ProxyError::NoDescriptor) {
                    client.free_descriptor();
                }
                context.close = !client.response.keep_alive;
                write(client.output(self.client.io), &context)
            }
            Downstream::Stream(key, stream) => {
                outgoing.clear();
                let body_bytes = write(outgoing, &context);
                self.client.stream_response(key, stream, outgoing, body_bytes);
                body_bytes
            }
            Downstream::HealthCheck(_)
            | Downstream::Mirror
            | Downstream::Subrequest(_)
            | Downstream::CacheFill => 0,
        };
    }
}
