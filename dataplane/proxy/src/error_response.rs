//! Writes the responses that the proxy generates itself. Their bodies reach end users, so advice
//! for operators belongs in the log instead.
//!
//! Errors use `application/problem+json` (RFC 9457):
//!
//! ```text
//! {"type":"urn:corelane:no_path","title":"Not Found","status":404,"detail":"..",
//!  "request_id":"..","more":".."}
//! ```

#![forbid(unsafe_code)]

use std::sync::LazyLock;

use http_codec::write::decimal;
use http_codec::{ParseError, reason_phrase};

use super::error::ProxyError;
use super::filter::HeaderEdits;
use super::grpc::GrpcStatus;
use super::observe::access_log::text;

/// The request and connection details needed to write a local response.
#[derive(Default)]
pub(super) struct ResponseContext<'a> {
    pub(super) id: &'a [u8],
    /// Replaces the usual status of an error.
    pub(super) status: Option<u16>,
    /// Whether the request was HEAD, so that the body is omitted.
    pub(super) is_head: bool,
    /// Whether the connection closes after the response.
    pub(super) close: bool,
    /// Whether the client speaks HTTP/1.0.
    pub(super) old: bool,
    /// Additional header lines, each with its CRLF.
    pub(super) extra: &'a [u8],
    /// The header changes of the request's filters.
    pub(super) changes: Option<&'a HeaderEdits>,
    /// Why the backend's response could not be parsed.
    pub(super) rejection: Option<ParseError>,
    pub(super) has_grpc_deadline_passed: bool,
    pub(super) date: &'a [u8],
}

/// Writes an error response and returns the length of its body. `scratch` is left empty.
pub(super) fn write(
    out: &mut Vec<u8>,
    scratch: &mut Vec<u8>,
    cause: ProxyError,
    request: &ResponseContext<'_>,
) -> u64 {
    scratch.clear();
    let status = request.status.unwrap_or(cause.status());
    content(scratch, (cause, status), request.rejection, request.id, REPORT);
    let kind = b"Content-Type: application/problem+json\r\nCache-Control: no-store\r\n";
    start(out, status, kind, request);
    put(out, b"Content-Length: ");
    decimal(out, scratch.len() as u64);
    put(out, b"\r\n\r\n");
    let sent = if request.is_head { 0 } else { scratch.len() as u64 };
    if !request.is_head {
        put(out, scratch);
    }
    scratch.clear();
    sent
}

/// The body of the response for an error, for a caller that writes the head itself.
pub(super) fn problem(cause: ProxyError, request_id: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    content(&mut body, (cause, cause.status()), None, request_id, REPORT);
    body
}

/// Writes a response whose body is plain text, or empty. Returns the length of the body that is sent.
pub(super) fn write_text(
    out: &mut Vec<u8>,
    status: u16,
    body: &[u8],
    request: &ResponseContext<'_>,
) -> u64 {
    start(
        out,
        status,
        if body.is_empty() { b"" } else { b"Content-Type: text/plain\r\n" },
        request,
    );
    put(out, b"Content-Length: ");
    decimal(out, body.len() as u64);
    put(out, b"\r\n\r\n");
    let sent = if request.is_head { b"" } else { body };
    put(out, sent);
    sent.len() as u64
}

/// Writes an error as gRPC's "Trailers-Only" response. Returns the length of its body, which is 0.
pub(super) fn write_grpc(
    out: &mut Vec<u8>,
    status: GrpcStatus,
    error: ProxyError,
    context: &ResponseContext<'_>,
) -> u64 {
    start(out, 200, b"Content-Type: application/grpc\r\n", context);
    status.write_lines(out, error, context.has_grpc_deadline_passed);
    put(out, b"\r\n");
    0
}

/// Writes the gRPC error of a fault injection abort as a "Trailers-Only" response. Returns the body
/// length, which is always 0.
pub(super) fn write_grpc_abort(
    out: &mut Vec<u8>,
    status: GrpcStatus,
    context: &ResponseContext<'_>,
) -> u64 {
    start(out, 200, b"Content-Type: application/grpc\r\n", context);
    put(out, b"grpc-status: ");
    decimal(out, status.code().into());
    put(out, b"\r\ngrpc-message: injected fault\r\n\r\n");
    0
}

/// Writes the status line and the headers common to all local responses.
pub(super) fn start(out: &mut Vec<u8>, status: u16, kind: &[u8], request: &ResponseContext<'_>) {
    put(out, b"HTTP/1.1 ");
    decimal(out, status.into());
    out.push(b' ');
    put(out, reason_phrase(status));
    put(out, b"\r\nDate: ");
    put(out, request.date);
    put(out, b"\r\n");
    let start = out.len();
    put(out, kind);
    put(out, b"X-Request-Id: ");
    put(out, request.id);
    put(out, b"\r\n");
    if let Some(changes) = request.changes {
        changes.remove_lines(out, start);
        put(out, changes.added());
    }
    put(out, request.extra);
    if request.close {
        put(out, b"Connection: close\r\n");
    } else if request.old {
        put(out, b"Connection: keep-alive\r\n");
    }
}

fn content(
    out: &mut Vec<u8>,
    (cause, status): (ProxyError, u16),
    rejection: Option<ParseError>,
    id: &[u8],
    more: &[u8],
) {
    put(out, b"{\"type\":\"urn:corelane:");
    put(out, cause.label().as_bytes());
    put(out, b"\",\"title\":\"");
    put(out, reason_phrase(status));
    put(out, b"\",\"status\":");
    decimal(out, status.into());
    put(out, b",\"detail\":\"");
    match cause {
        ProxyError::Malformed(rejection) => text(out, rejection.to_string().as_bytes()),
        other => text(out, other.detail().as_bytes()),
    }
    if let Some(rejection) = rejection {
        text(out, format!(" In its answer we {rejection}.").as_bytes());
    }
    put(out, b"\",\"request_id\":\"");
    put(out, id);
    put(out, b"\",\"more\":\"");
    put(out, more);
    put(out, b"\"}\n");
}

/// The response for a connection that is rejected before any request is read.
pub(super) fn rejected_conn(cause: ProxyError) -> &'static [u8] {
    static FULL: LazyLock<Vec<u8>> = LazyLock::new(|| rejection(ProxyError::TooManyClients));
    static ENDING: LazyLock<Vec<u8>> = LazyLock::new(|| rejection(ProxyError::Draining));
    static NO_MEMORY: LazyLock<Vec<u8>> = LazyLock::new(|| rejection(ProxyError::NoMemory));

    match cause {
        ProxyError::Draining => &ENDING,
        ProxyError::NoMemory => &NO_MEMORY,
        _ => &FULL,
    }
}

fn rejection(cause: ProxyError) -> Vec<u8> {
    let (mut content, status) = (Vec::new(), cause.status());
    self::content(&mut content, (cause, status), None, b"-", TRY_AGAIN);
    let mut out = format!("HTTP/1.1 {status} ").into_bytes();
    put(&mut out, reason_phrase(status));
    let rest = "Content-Type: application/problem+json\r\nCache-Control: no-store\r\n\
        Retry-After: 1\r\nConnection: close\r\nContent-Length: ";
    put(&mut out, format!("\r\n{rest}{}\r\n\r\n", content.len()).as_bytes());
    put(&mut out, &content);
    out
}

/// Advice for the end user in an error body.
const REPORT: &[u8] = b"To report this error, send the request_id to the operator of this server.";
/// Advice in the response to a rejected connection.
const TRY_AGAIN: &[u8] = b"Try again in a few seconds.";

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(bytes);
}
