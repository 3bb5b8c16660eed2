//! Reports each request to the metrics, the circuit breaker, the access log and the traces.

use base::ids::ShardId;
use base::time::Now;
use driver::telemetry::ProxyStats;
use http_codec::{KnownHeader, RequestHead, Target, Version};

use super::access_log::{self, RequestFields, ResponseFields};
use super::request_id::Random;
use super::traces::{self, SpanEnd, SpanStart, Traces};
use crate::backend::target::AddressText;
use crate::buffers::Buffers;
use crate::date::Date;
use crate::error::ProxyError;
use crate::error_response::{self, ResponseContext};
use crate::exchange::{Downstream, ExchangeId, Exchanges};
use crate::grpc::GrpcStatus;
use crate::peer::Peer;
use crate::state::{Observers, Scratch};
use crate::{ActiveConfig, HttpProxy};

/// The observers of a shard, and what they need to record a request.
pub(crate) struct Recorder<'a> {
    observers: &'a mut Observers,
    exchanges: &'a mut Exchanges,
    served: &'a ActiveConfig,
    scratch: &'a mut Scratch,
    buffers: &'a mut Buffers,
    random: &'a mut Random,
    date: &'a mut Date,
    stats: &'a ProxyStats,
    shard: ShardId,
    now: Now,
}

impl HttpProxy {
    #[inline]
    pub(crate) fn recorder(&mut self) -> Recorder<'_> {
        Recorder {
            observers: &mut self.observers,
            exchanges: &mut self.exchanges,
            served: self.served.get(),
            scratch: &mut self.scratch,
            buffers: &mut self.io.buffers,
            random: &mut self.random,
            date: &mut self.date,
            stats: &self.stats,
            shard: self.shard,
            now: self.now,
        }
    }
}

impl Recorder<'_> {
    /// Begins the log line and the span of a request whose head was just parsed.
    #[inline]
    pub(crate) fn begin(&mut self, id: ExchangeId, bytes: &[u8], head: &RequestHead) {
        if self.observers.taps.is_active()
            && let Some(exchange) = self.exchanges.get(id)
        {
            self.observers.taps.expire(self.now.mono);
            self.buffers.fill(&mut exchange.record.tapped);
            super::tap::write_request_line(&mut exchange.record.tapped, bytes, head);
        }
        let (log, tracer) = (&mut self.observers.log, &self.observers.traces);
        if !log.is_on() && !tracer.spans.is_on() {
            return;
        }
        let Some(exchange) = self.exchanges.get(id) else { return };
        let (record, request) = (&mut exchange.record, &exchange.request);
        let (method, client) = (head.name.of(bytes), exchange.client_address.text());
        let traceparent = traces::received(&self.scratch.fields, bytes);
        if tracer.spans.is_on() {
            record.span_id = self.random.next();
            if tracer.samples(traceparent, self.random) {
                let (scheme, host, path) =
                    (exchange.peer.scheme.name(), head.host.of(bytes), head.target.path(bytes));
                self.buffers.fill(&mut record.span);
                let is_outbound = exchange.peer.direction == Some(crate::Direction::Outbound);
                let start = SpanStart { method, scheme, host, path, client, is_outbound };
                Traces::begin(&mut record.span, (&request.id, record.span_id), traceparent, &start);
            }
        }
        if !log.is_on() {
            return;
        }
        let agent = self.scratch.fields.all(KnownHeader::UserAgent).next();
        let fields = RequestFields {
            wall_us: self.now.wall_us,
            id: request.id_text(),
            client,
            method,
            host: head.authority.of(bytes),
            path: path_and_query(&head.target, bytes),
            version: head.version,
            agent: agent.map_or(b"", |agent| agent.of(bytes)),
        };
        self.buffers.fill(&mut record.line);
        log.begin(&mut record.line, &fields);
        let own_trace = tracer.spans.is_on().then_some(&request.id.text()[..]);
        if let Some(trace_id) = traceparent.map(traces::trace_id).or(own_trace) {
            access_log::text_field(&mut record.line, b",\"trace_id\":\"", trace_id);
        }
        if let Some(identity) = access_log::main_identity(exchange.peer.identities()) {
            access_log::text_field(&mut record.line, b",\"identity\":\"", identity.as_bytes());
        }
    }

    /// Reports a request that has ended.
    #[inline]
    pub(crate) fn finish(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let (now, served, status) = (self.now.mono, self.served, exchange.response.status);
        let duration = now.since(exchange.deadlines.started);
        count_status(self.stats, status);
        if exchange.request.head.is_grpc {
            let status =
                exchange.response.grpc_status.get_or_insert(GrpcStatus::of_http_status(status));
            self.observers.errors.add_grpc(*status);
        }
        served.count_request(exchange, self.shard, duration);
        if exchange.attempt.target.is_some() {
            // Requests without a backend take no time, and would hide how long backends take.
            if status != 0 {
                self.observers.latency.record(duration);
            }
            served.note_attempt(&exchange.attempt, now);
            exchange.holdings.finish_slot(|| false, now);
        }
        if !exchange.record.tapped.is_empty() {
            super::tap::report(&mut self.observers.taps, served, exchange, self.now);
        }
        let (record, response) = (&mut exchange.record, &exchange.response);
        if record.line.is_empty() && record.span.is_empty() {
            return;
        }
        let earlier = exchange.routing.reroute.as_ref().map(|state| &state.log);
        let target =
            exchange.attempt.target.as_ref().or(earlier.and_then(|it| it.endpoint.as_ref()));
        let address = target.map(|target| served.address_text(target));
        let endpoint = address.as_ref().map_or(&b""[..], AddressText::get);
        let cause = record.cause.or(response.error.map(ProxyError::label));
        let (us, cause) = (duration.0 / 1_000, cause.or(earlier.and_then(|it| it.cause)));
        let grpc_status = response.grpc_status;
        if !record.span.is_empty() {
            let end =
                SpanEnd { wall_us: self.now.wall_us, us, status, grpc_status, endpoint, cause };
            self.observers.traces.finish(&mut record.span, &end, now);
            self.stats.spans.add(1);
        }
        if record.line.is_empty() {
            return;
        }
        earlier.iter().for_each(|it| it.write_steps(&mut record.line));
        let auth_fields = exchange.routing.auth.as_ref().map(|auth| auth.log_fields());
        let auth_fields =
            auth_fields.filter(|it| !it.is_empty()).or(earlier.map(|it| &*it.auth_fields));
        record.line.extend_from_slice(auth_fields.unwrap_or_default());
        record.write_decisions();
        if let Some(scripts) = exchange.holdings.scripts.get() {
            scripts.write_log_fields(&mut record.line);
        }
        let fields = ResponseFields {
            status,
            grpc_status: grpc_status.map(GrpcStatus::code),
            bytes_in: exchange.request.body_bytes,
            bytes_out: response.body_bytes,
            us,
            first_us: response
                .head_received
                .map(|at| at.since(exchange.deadlines.started).0 / 1_000),
            tries: exchange.attempt.count.saturating_add(earlier.map_or(0, |it| it.attempts)),
            endpoint,
            cause: cause.unwrap_or("-"),
        };
        self.observers.log.finish(&record.line, &fields, now);
        self.stats.logged.add(1);
    }

    /// Counts and remembers the first error of an exchange.
    pub(crate) fn note_error(&mut self, id: ExchangeId, error: ProxyError) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        if exchange.response.is_early && error == ProxyError::ClientGone {
            return; // a client may stop its upload once it has the response
        }

        if let Downstream::Subrequest(_) = exchange.downstream {
            exchange.response.error.get_or_insert(error);
        } else if exchange.response.error.is_none()
            && !matches!(exchange.downstream, Downstream::Mirror | Downstream::CacheFill)
        {
            exchange.response.error = Some(error);
            self.observers.errors.add(error);
            if exchange.request.head.is_grpc {
                let status = &mut exchange.response.grpc_status;
                let failure = status.filter(|status| *status != GrpcStatus::OK);
                *status = failure.or(Some(GrpcStatus::of_error(error)));
            }
        }
    }

    /// Writes the error response for unparsable input into `scratch.outgoing`, and records it.
    /// Returns the length of the response body.
    pub(crate) fn reject_unparsed(
        &mut self,
        peer: &Peer,
        version: Version,
        error: ProxyError,
    ) -> u64 {
        self.observers.errors.add(error);
        count_status(self.stats, error.status());
        let id = *self.random.id().text();
        let date = self.date.at(self.now.unix_seconds());
        let context = ResponseContext { id: &id, close: true, date, ..ResponseContext::default() };
        let (out, text) = (&mut self.scratch.outgoing, &mut self.scratch.text);
        out.clear();
        let bytes_out = error_response::write(out, text, error, &context);
        if self.observers.log.is_on() {
            let (wall_us, client) = (self.now.wall_us, peer.address.text());
            self.observers.log.begin(
                text,
                &RequestFields { wall_us, id: &id, client, version, ..RequestFields::default() },
            );
            let fields = ResponseFields {
                status: error.status(),
                bytes_out,
                cause: error.label(),
                ..ResponseFields::default()
            };
            self.observers.log.finish(text, &fields, self.now.mono);
            self.stats.logged.add(1);
            text.clear();
        }
        bytes_out
    }
}

fn path_and_query<'a>(target: &Target, bytes: &'a [u8]) -> &'a [u8] {
    match target.query {
        Some(query) if !target.path.is_empty() => {
            &bytes[target.path.start as usize..(query.start + query.len) as usize]
        }
        _ => target.path(bytes),
    }
}

#[inline]
fn count_status(stats: &ProxyStats, status: u16) {
    let counter = match status {
        100..200 => &stats.answered_1xx,
        200..300 => &stats.answered_2xx,
        300..400 => &stats.answered_3xx,
        400..500 => &stats.answered_4xx,
        // RFC 9110 section 15: a status beyond 599 counts as 5xx.
        500.. => &stats.answered_5xx,
        _ => return, // there was no response
    };
    counter.add(1);
}
