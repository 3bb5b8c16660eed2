//! Tracing: propagates W3C Trace Context and writes an OpenTelemetry span for each sampled request.
//!
//! An incoming `traceparent` decides sampling. New traces are sampled at a configured percentage.
//! Spans reach the exporter thread in batches, like access log lines.
//!
//! ```text
//! traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
//!                 trace                            parent           sampled
//! ```
//!
//! An unsampled exchange stores only its span ID. The outgoing `traceparent` is built when the
//! request is written.

#![forbid(unsafe_code)]

use base::time::Nanos;
use http_codec::write::decimal;
use http_codec::{Fields, KnownHeader};

use super::access_log::{AccessLog, text};
use super::access_writer::LogSender;
use super::request_id::{Random, RequestId, digits};
use crate::grpc::GrpcStatus;

/// Length of a `traceparent` value in bytes.
const PARENT: usize = 55;
const TRACE: std::ops::Range<usize> = 3..35;
const SPAN: std::ops::Range<usize> = 36..52;
/// The trace flag for a random trace ID, which must be propagated with that ID.
const RANDOM_FLAG: u8 = 0x02;
/// Length of a complete `traceparent` header line.
pub(crate) const LINE: usize = NAME.len() + PARENT + 2;
const NAME: &[u8] = b"traceparent: ";
/// The text between a span's name and its first attribute.
const ATTRIBUTES: &[u8] = b"\",\"attributes\":[";
/// Maximum time that a span waits in a batch. Long, because each batch opens a connection to the
/// collector.
const MAX_SPAN_AGE: Nanos = Nanos::SECOND;

/// The exporter channel and sampling rate of a shard.
#[derive(Debug)]
pub struct TraceSetup {
    /// The channel to the exporter thread.
    pub sender: LogSender,
    /// Percentage of new traces that are sampled.
    pub percent: u8,
}

/// Makes one shard's sampling decisions, and batches its spans.
#[derive(Default)]
pub(crate) struct Traces {
    pub(crate) spans: AccessLog,
    /// A new trace is sampled if a random 32-bit number is below this threshold.
    share: u64,
}

/// The span attributes that are known once the request head has arrived.
pub(crate) struct SpanStart<'a> {
    pub(crate) method: &'a [u8],
    pub(crate) scheme: &'a [u8],
    pub(crate) host: &'a [u8],
    pub(crate) path: &'a [u8],
    pub(crate) client: &'a [u8],
    /// Whether the span is of kind CLIENT instead of SERVER.
    pub(crate) is_outbound: bool,
}

/// The span attributes that are known when the request has ended.
pub(crate) struct SpanEnd<'a> {
    pub(crate) wall_us: u64,
    pub(crate) us: u64,
    pub(crate) status: u16,
    pub(crate) grpc_status: Option<GrpcStatus>,
    pub(crate) endpoint: &'a [u8],
    pub(crate) cause: Option<&'a str>,
}

impl Traces {
    pub(crate) fn new(setup: Option<TraceSetup>) -> Self {
        let share = setup.as_ref().map_or(0, |it| u64::from(it.percent) * (1 << 32) / 100);
        Self { spans: AccessLog::new(setup.map(|it| it.sender), MAX_SPAN_AGE), share }
    }

    /// Whether to sample a request. A `received` traceparent's sampled flag takes precedence.
    pub(crate) fn samples(&self, received: Option<&[u8]>, random: &mut Random) -> bool {
        match received {
            Some(received) => matches!(
                received[PARENT - 1],
                b'1' | b'3' | b'5' | b'7' | b'9' | b'b' | b'd' | b'f'
            ),
            None => random.next() >> 32 < self.share,
        }
    }

    /// Begins the span of a sampled request. The trace ID comes from `received`, or else is the
    /// request ID.
    pub(crate) fn begin(
        out: &mut Vec<u8>,
        (id, span): (&RequestId, u64),
        received: Option<&[u8]>,
        request: &SpanStart<'_>,
    ) {
        let trace = received.map_or(&id.text()[..], |received| &received[TRACE]);
        for part in [b"{\"traceId\":\"", trace, b"\",\"spanId\":\"", &digits(span)[..]] {
            out.extend_from_slice(part);
        }
        if let Some(received) = received {
            out.extend_from_slice(b"\",\"parentSpanId\":\"");
            out.extend_from_slice(&received[SPAN]);
        }
        out.extend_from_slice(if request.is_outbound {
            b"\",\"kind\":3"
        } else {
            b"\",\"kind\":2"
        });
        out.extend_from_slice(b",\"name\":\"");
        text(out, request.method);
        out.extend_from_slice(ATTRIBUTES);
        attribute(out, "http.request.method", request.method);
        for (name, value) in [
            ("server.address", request.host),
            ("url.scheme", request.scheme),
            ("url.path", request.path),
            ("client.address", request.client),
        ] {
            out.push(b',');
            attribute(out, name, value);
        }
    }

    /// Adds `http.route` to a begun span, and extends the span's name to `METHOD ROUTE`.
    pub(crate) fn set_route(span: &mut Vec<u8>, route: &[u8]) {
        let name_end = span.windows(ATTRIBUTES.len()).position(|window| window == ATTRIBUTES);
        let Some(name_end) = name_end else { return };
        let old_len = span.len();
        span.push(b' ');
        text(span, route);
        let added = span.len() - old_len;
        span[name_end..].rotate_right(added);
        span.push(b',');
        attribute(span, "http.route", route);
    }

    /// Completes a span and adds it to the batch.
    pub(crate) fn finish(&mut self, span: &mut Vec<u8>, end: &SpanEnd<'_>, now: Nanos) {
        span.extend_from_slice(
            b",{\"key\":\"http.response.status_code\",\"value\":{\"intValue\":\"",
        );
        decimal(span, end.status.into());
        span.extend_from_slice(b"\"}}");
        if let Some(status) = end.grpc_status {
            span.extend_from_slice(
                b",{\"key\":\"rpc.grpc.status_code\",\"value\":{\"intValue\":\"",
            );
            decimal(span, status.code().into());
            span.extend_from_slice(b"\"}}");
        }
        if !end.endpoint.is_empty() {
            span.push(b',');
            attribute(span, "upstream.address", end.endpoint);
        }
        if let Some(cause) = end.cause {
            span.push(b',');
            attribute(span, "error.type", cause.as_bytes());
        }
        span.extend_from_slice(b"],\"startTimeUnixNano\":\"");
        decimal(span, end.wall_us.saturating_sub(end.us) * 1_000);
        span.extend_from_slice(b"\",\"endTimeUnixNano\":\"");
        decimal(span, end.wall_us * 1_000);
        let has_failed = end.status >= 500
            || end.status == 0
            || end.grpc_status.is_some_and(GrpcStatus::is_server_error);
        span.extend_from_slice(if has_failed {
            b"\",\"status\":{\"code\":2}}\n"
        } else {
            b"\"}\n"
        });
        self.spans.add(span, now);
    }
}

/// The request's `traceparent`, if there is exactly one and it is valid.
#[inline]
pub(crate) fn received<'a>(fields: &Fields, bytes: &'a [u8]) -> Option<&'a [u8]> {
    if !fields.has(KnownHeader::TraceParent) {
        return None;
    }
    let mut parents = fields.all(KnownHeader::TraceParent).map(|it| it.of(bytes));
    parents.next().filter(|one| parents.next().is_none() && is_parent(one))
}

/// The trace ID in a valid traceparent.
pub(crate) fn trace_id(traceparent: &[u8]) -> &[u8] {
    &traceparent[TRACE]
}

/// Builds the `traceparent` header line for the backend.
pub(crate) fn line(
    (id, span): (&RequestId, u64),
    received: Option<&[u8]>,
    is_sampled: bool,
) -> [u8; LINE] {
    let mut line = *b"traceparent: 00-00000000000000000000000000000000-0000000000000000-00\r\n";
    let parent = &mut line[NAME.len()..];
    match received {
        Some(received) => parent[TRACE].copy_from_slice(&received[TRACE]),
        None => parent[TRACE].copy_from_slice(id.text()),
    }
    parent[SPAN].copy_from_slice(&digits(span));
    let flags = received.and_then(|received| char::from(received[PARENT - 1]).to_digit(16));
    parent[PARENT - 1] += (flags.unwrap_or(0) as u8 & RANDOM_FLAG) | u8::from(is_sampled);
    line
}

fn attribute(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(b"{\"key\":\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\",\"value\":{\"stringValue\":\"");
    text(out, value);
    out.extend_from_slice(b"\"}}");
}

/// Whether `text` is a valid traceparent. Versions after 00 may have additional fields.
fn is_parent(text: &[u8]) -> bool {
    let Some((parent, rest)) = text.split_at_checked(PARENT) else { return false };
    let is_hex = |part: &[u8]| part.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let is_name = |part: &[u8]| is_hex(part) && part.iter().any(|b| *b != b'0');
    let version = &parent[..2];
    is_hex(version)
        && version != b"ff"
        && (rest.is_empty() || version != b"00" && rest[0] == b'-')
        && [2, 35, 52].iter().all(|at| parent[*at] == b'-')
        && is_name(&parent[TRACE])
        && is_name(&parent[SPAN])
        && is_hex(&parent[53..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn traceparent_validation() {
        let zeros = SAMPLED.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32));
        let later = SAMPLED.replace("00-4", "01-4");
        for (text, expected) in [
            (SAMPLED, true),
            (&later, true),
            (&format!("{later}-more"), true),
            (&format!("{later}more"), false),
            (&format!("{SAMPLED}-more"), false),
            (&zeros, false),
            (&SAMPLED.to_uppercase(), false),
            (&SAMPLED.replace("00-4", "ff-4"), false),
            (&SAMPLED[..54], false),
            ("", false),
        ] {
            assert_eq!(is_parent(text.as_bytes()), expected, "{text}");
        }
    }

    /// Starts tracing a test request at a sampling rate of `percent`. Returns the unfinished span
    /// and the `traceparent` header line for the backend.
    fn started(percent: u64, received: Option<&str>) -> (Vec<u8>, String) {
        let traces = Traces { spans: AccessLog::default(), share: percent * (1 << 32) / 100 };
        let request = SpanStart {
            is_outbound: false,
            method: b"GET",
            scheme: b"http",
            host: b"a.example",
            path: b"/\"x",
            client: b"::1",
        };
        let received = received.map(str::as_bytes);
        let mut random = Random::new(7);
        let (id, span, mut out) = (random.id(), random.next(), Vec::new());
        let is_sampled = traces.samples(received, &mut random);
        if is_sampled {
            Traces::begin(&mut out, (&id, span), received, &request);
        }
        let line = line((&id, span), received, is_sampled);
        (out, String::from_utf8(line.into()).unwrap())
    }

    #[test]
    fn a_trace_continues_with_a_new_parent_id() {
        let (mut span, line) = started(0, Some(SAMPLED));
        assert!(line.starts_with("traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-"), "{line}");
        assert!(line.ends_with("-01\r\n") && !line.contains("00f067aa0ba902b7"));
        assert!(is_parent(line["traceparent: ".len()..].trim_end().as_bytes()));
        let end = SpanEnd {
            wall_us: 5_000,
            us: 3_000,
            status: 502,
            grpc_status: None,
            endpoint: b"",
            cause: Some("x"),
        };
        Traces::default().finish(&mut span, &end, Nanos(0));
        let span = String::from_utf8(span).unwrap();
        for part in [
            "\"parentSpanId\":\"00f067aa0ba902b7\"",
            "\"startTimeUnixNano\":\"2000000\",\"endTimeUnixNano\":\"5000000\",\"status\":{\"code\":2}}\n",
            r#"{"key":"url.path","value":{"stringValue":"/\"x"}}"#,
        ] {
            assert!(span.contains(part), "{part} is not in {span}");
        }
    }

    #[test]
    fn only_the_sampled_and_random_flags_are_propagated() {
        for (received, expected) in [("02", "02"), ("03", "03"), ("ff", "03"), ("fc", "00")] {
            let (_, line) = started(0, Some(&format!("{}{received}", &SAMPLED[..53])));
            assert!(line.ends_with(&format!("-{expected}\r\n")), "{received}: {line}");
        }
    }

    #[test]
    fn a_new_trace_is_sampled_by_its_share() {
        let (span, line) = started(100, None);
        assert!(line.ends_with("-01\r\n") && !span.is_empty());
        let (span, line) = started(0, None);
        assert!(line.ends_with("-00\r\n") && span.is_empty(), "{line}");
    }
}
