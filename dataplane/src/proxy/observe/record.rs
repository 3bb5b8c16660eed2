//! Reports each request to the metrics, the circuit breaker, the access log and the traces.

use std::sync::Arc;

use routing::route::{RouteMatch, query};

use super::access_log::{self, RequestFields, ResponseFields};
use super::request_id::RequestId;
use super::traces::{self, SpanEnd, SpanStart, Traces};
use crate::http::{KnownHeader, RequestHead, Target, Version};
use crate::proxy::HttpProxy;
use crate::proxy::backend::target::AddressText;
use crate::proxy::buffers::Buffers;
use crate::proxy::cache::CacheOutcome;
use crate::proxy::error::ProxyError;
use crate::proxy::error_response::{self, ResponseContext};
use crate::proxy::exchange::ExchangeId;
use crate::proxy::filter::FilterPlan;
use crate::proxy::grpc::GrpcStatus;
use crate::proxy::peer::Peer;
use crate::telemetry::ProxyStats;

/// A reference to an AccessPolicy: the precomputed filters and policies of a rule, and the policy's
/// index among them.
pub(in crate::proxy) type PolicyRef = (Arc<FilterPlan>, usize);

/// The log line and the span of a request. Their first parts are written while the request head is
/// still available.
#[derive(Debug, Default)]
pub(in crate::proxy) struct Record {
    /// The unfinished access log line. Empty without an access log.
    line: Vec<u8>,
    /// The unfinished trace span. Empty unless the request is sampled.
    span: Vec<u8>,
    span_id: u64,
    /// The request's method, host, path and query, saved for `corelane tap` (live request
    /// inspection). Empty unless a tap was active when the request began.
    pub(super) tapped: Vec<u8>,
    has_route: bool,
    /// The `cause` to log for a rejection that is not a `ProxyError`, such as a fault injection
    /// abort.
    pub(in crate::proxy) cause: Option<&'static str>,
    /// How the response cache handled the request, if its rule has a Cache filter.
    pub(in crate::proxy) cache: Option<CacheOutcome>,
    pub(in crate::proxy) denied_by: Option<PolicyRef>,
    /// The first AccessPolicy in `dryRun` mode that would have denied the request.
    pub(in crate::proxy) dry_run_denied_by: Option<PolicyRef>,
}

impl Record {
    #[inline]
    pub(in crate::proxy) fn release(&mut self, buffers: &mut Buffers) {
        buffers.put(&mut self.line);
        buffers.put(&mut self.span);
        buffers.put(&mut self.tapped);
    }

    /// The `traceparent` header line for the backend.
    pub(in crate::proxy) fn traceparent(
        &self,
        id: &RequestId,
        received: Option<&[u8]>,
    ) -> [u8; traces::LINE] {
        traces::line((id, self.span_id), received, !self.span.is_empty())
    }
}

impl HttpProxy {
    #[inline]
    pub(in crate::proxy) fn begin_record(
        &mut self,
        id: ExchangeId,
        bytes: &[u8],
        head: &RequestHead,
    ) {
        if self.observers.taps.is_active() {
            self.begin_tap(id, bytes, head);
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
            if tracer.samples(traceparent, &mut self.random) {
                let (scheme, host, path) =
                    (exchange.peer.scheme.name(), head.host.of(bytes), head.target.path(bytes));
                self.io.buffers.fill(&mut record.span);
                let is_outbound =
                    exchange.peer.direction == Some(crate::proxy::Direction::Outbound);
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
        self.io.buffers.fill(&mut record.line);
        log.begin(&mut record.line, &fields);
        let own_trace = tracer.spans.is_on().then_some(&request.id.text()[..]);
        if let Some(trace_id) = traceparent.map(traces::trace_id).or(own_trace) {
            access_log::text_field(&mut record.line, b",\"trace_id\":\"", trace_id);
        }
        if let Some(identity) = access_log::main_identity(exchange.peer.identities()) {
            access_log::text_field(&mut record.line, b",\"identity\":\"", identity.as_bytes());
        }
    }

    /// Starts a request's log record without its query string. Used before routing, since the query
    /// parameters to redact are only known once a rule has matched.
    pub(in crate::proxy) fn record_without_query(&mut self, id: ExchangeId, path: &[u8]) {
        if let Some(exchange) = self.exchanges.get(id) {
            access_log::replace_path(&mut exchange.record.line, path);
        }
    }

    #[inline]
    pub(in crate::proxy) fn record_route(
        &mut self,
        id: ExchangeId,
        found: RouteMatch,
        bytes: &[u8],
        head: &RequestHead,
    ) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let (config, record) = (&self.served.get().config, &mut exchange.record);
        exchange.routing.matched = Some((config.generation(), found.rule));
        if std::mem::replace(&mut record.has_route, true) {
            return; // the request has waited and is routed again
        }
        if !record.line.is_empty() {
            if let Some(options) = self.served.get().options(found.rule)
                && !options.redacted_query.is_empty()
                && let Some(query) = head.target.query
            {
                let text = &mut self.scratch.text;
                text.extend_from_slice(head.target.path(bytes));
                push_redacted_query(text, query.of(bytes), &options.redacted_query);
                access_log::replace_path(&mut record.line, text);
                text.clear();
            }
            access_log::text_field(
                &mut record.line,
                b",\"route\":\"",
                config.rule(found.rule).route_bytes(),
            );
        }
        if !record.span.is_empty() {
            Traces::set_route(&mut record.span, found.path(config));
        }
    }

    pub(in crate::proxy) fn finish_record(&mut self, id: ExchangeId) {
        let Some(exchange) = self.exchanges.get(id) else { return };
        let (now, served, status) = (self.now.mono, self.served.get(), exchange.response.status);
        let duration = now.since(exchange.deadlines.started);
        count_status(&self.stats, status);
        if exchange.request.head.is_grpc {
            let status =
                exchange.response.grpc_status.get_or_insert(GrpcStatus::of_http_status(status));
            self.observers.errors.add_grpc(*status);
        }
        served.count_request(exchange, self.shard, duration);
        if let Some(target) = &exchange.attempt.target {
            // Requests without a backend take no time, and would hide how long backends take.
            if status != 0 {
                self.observers.latency.record(duration);
            }
            if let Some(has_failed) = exchange
                .attempt
                .has_failed
                .filter(|has_failed| !(*has_failed && exchange.attempt.is_exempt))
            {
                served.note_outcome(target, has_failed, now);
            }
        }
        if !exchange.record.tapped.is_empty() {
            super::tap::report(&mut self.observers.taps, served, exchange, self.now);
        }
        let (record, response) = (&mut exchange.record, &exchange.response);
        if record.line.is_empty() && record.span.is_empty() {
            return;
        }
        let address = exchange.attempt.target.as_ref().map(|target| served.address_text(target));
        let endpoint = address.as_ref().map_or(&b""[..], AddressText::get);
        let (us, cause) =
            (duration.0 / 1_000, record.cause.or(response.error.map(ProxyError::label)));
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
        if let Some(auth) = &exchange.routing.auth {
            record.line.extend_from_slice(auth.log_fields());
        }
        if let Some(outcome) = record.cache {
            access_log::text_field(&mut record.line, b",\"cache\":\"", outcome.label().as_bytes());
        }
        if let Some((plan, index)) = &record.denied_by {
            access_log::text_field(
                &mut record.line,
                b",\"denied_by\":\"",
                plan.access[*index].policy.as_bytes(),
            );
        }
        if let Some((plan, index)) = &record.dry_run_denied_by {
            access_log::text_field(
                &mut record.line,
                b",\"dry_run_denied_by\":\"",
                plan.access[*index].policy.as_bytes(),
            );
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
            tries: exchange.attempt.count,
            endpoint,
            cause: cause.unwrap_or("-"),
        };
        self.observers.log.finish(&record.line, &fields, now);
        self.stats.logged.add(1);
    }

    /// Writes the error response for unparsable input into `scratch.outgoing`, and records it.
    /// Returns the length of the response body.
    pub(in crate::proxy) fn reject_unparsed(
        &mut self,
        peer: &Peer,
        version: Version,
        error: ProxyError,
    ) -> u64 {
        self.observers.errors.add(error);
        count_status(&self.stats, error.status());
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

/// Appends a query with its question mark, without the values of the parameters in `names`.
fn push_redacted_query(out: &mut Vec<u8>, query: &[u8], names: &[String]) {
    for (n, parameter) in query.split(|byte| *byte == b'&').enumerate() {
        out.push(if n == 0 { b'?' } else { b'&' });
        let mut values = names.iter().flat_map(|name| query::values(parameter, name.as_bytes()));
        match values.find(|value| !value.is_empty()) {
            Some(value) => {
                out.extend_from_slice(&parameter[..parameter.len() - value.len()]);
                out.extend_from_slice(b"REDACTED");
            }
            None => out.extend_from_slice(parameter),
        }
    }
}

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
