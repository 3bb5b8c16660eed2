//! The HTTP/1.1 client. Requests are encoded once and chosen by weight.

mod chunks;
pub(crate) mod h2;
pub(crate) mod h3;
mod picker;
mod reply;
mod scripted;

use std::cell::Cell;
use std::sync::Arc;

use super::{Client, Completed, ProtocolError, ReplyDetails, Verdict, Weighted};
use crate::script::ScriptError;
use crate::statuses::Statuses;
use crate::template::{Template, Templates};
use reply::{Head, ResponseParser};

pub(crate) use picker::Picker;
pub(crate) use scripted::Scripted;

/// An HTTP request template, as the user specified it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) method: String,
    /// Path and query.
    pub(crate) path: String,
    /// Headers, each as `Name: value`.
    pub(crate) headers: Vec<String>,
    pub(crate) body: Vec<u8>,
    /// The status that a replayed request got originally, which counts as correct too.
    pub(crate) recorded_status: Option<u16>,
}

impl Request {
    /// Checks that the method, the path and the headers can be sent.
    pub(crate) fn validate(&self) -> Result<(), String> {
        encode("", self).map(drop)
    }

    /// Encodes the header lines, including the default ones, and the empty line after them.
    pub(crate) fn encode_headers(&self, authority: &str) -> Result<String, String> {
        let (mut lines, mut typed) = (String::new(), Vec::new());
        for header in &self.headers {
            let field = header.split_once(':').map(|(name, value)| (name, value.trim()));
            let fine =
                |(name, value): &(&str, &str)| is_token(name) && !value.contains(['\r', '\n']);
            let Some((name, value)) = field.filter(fine) else {
                return Err(format!("'{header}': expected a header, such as 'Accept: text/html'"));
            };
            lines += &format!("{name}: {value}\r\n");
            typed.push(name.to_ascii_lowercase());
        }
        let mut own = |name: &str, value: &str| {
            if !typed.contains(&name.to_ascii_lowercase()) {
                lines += &format!("{name}: {value}\r\n");
            }
        };
        own("Host", authority);
        own("User-Agent", concat!("corelane-bench/", env!("CARGO_PKG_VERSION")));
        if !self.body.is_empty() || matches!(self.method.as_str(), "POST" | "PUT" | "PATCH") {
            own("Content-Length", &self.body.len().to_string());
        }
        Ok(lines + "\r\n")
    }
}

/// The encoded request templates of an HTTP/1.1 benchmark, and the checks to apply to their
/// responses.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    requests: Arc<Weighted<Encoded>>,
    /// The expected statuses, or `None` for any from 200 to 399.
    status: Option<Statuses>,
    /// Whether each response body must equal the body of the first response to the same request.
    verify: bool,
}

#[derive(Clone, Debug)]
struct Encoded {
    /// The whole request, unless it has a `template`.
    bytes: Vec<u8>,
    template: Option<Box<Template>>,
    recorded_status: Option<u16>,
    /// Whether this is a HEAD request, whose response has no body regardless of its headers.
    bodiless: bool,
}

impl Workload {
    /// Validates and encodes requests. `authority` is the default `Host` header.
    pub(crate) fn new(
        authority: &str,
        requests: &[(u32, Request)],
        status: Option<Statuses>,
        verify: bool,
        templates: Option<&Templates>,
    ) -> Result<Self, String> {
        let encode = |(weight, request): &(u32, Request)| {
            let template = compile(templates, authority, request)?;
            let bytes = if template.is_some() { Vec::new() } else { encode(authority, request)? };
            let (recorded_status, bodiless) = (request.recorded_status, request.method == "HEAD");
            Ok((*weight, Encoded { bytes, template, recorded_status, bodiless }))
        };
        let requests: Result<Vec<_>, String> = requests.iter().map(encode).collect();
        Ok(Self { requests: Arc::new(Weighted::new(requests?)?), status, verify })
    }
}

/// Compiles a request, if `--template` is set and the request has placeholders.
fn compile(
    templates: Option<&Templates>,
    authority: &str,
    request: &Request,
) -> Result<Option<Box<Template>>, String> {
    let Some(templates) = templates else { return Ok(None) };
    Ok(templates.compile(authority, request).map_err(|error| error.to_string())?.map(Box::new))
}

/// Encodes a request (RFC 9112 section 3). The user's headers override the default ones.
fn encode(authority: &str, request: &Request) -> Result<Vec<u8>, String> {
    if !is_token(&request.method) {
        return Err(format!("'{}': expected a method, such as GET", request.method));
    }
    let path = encode_non_ascii(&request.path);
    if !path.starts_with('/') || !path.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(format!(
            "'{}': expected a path that begins with / and has no blanks (write them as %20)",
            request.path
        ));
    }
    let lines = request.encode_headers(authority)?;
    let head = format!("{} {path} HTTP/1.1\r\n{lines}", request.method);
    Ok([head.as_bytes(), &request.body].concat())
}

/// Percent-encodes the bytes outside ASCII, as a browser does (RFC 3987 section 3.1).
pub(crate) fn encode_non_ascii(path: &str) -> String {
    let encode = |b: u8| if b.is_ascii() { char::from(b).into() } else { format!("%{b:02X}") };
    path.bytes().map(encode).collect()
}

/// Whether `text` is a token (RFC 9110 section 5.6.2).
fn is_token(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

/// The HTTP/1.1 client of one load thread.
pub(crate) struct Http {
    work: Workload,
    picker: Picker,
    /// For each request, the hash of its first response body.
    bodies: Vec<Cell<Option<u64>>>,
}

/// A request in flight: the data needed to check its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    number: usize,
    bodiless: bool,
}

/// A response that is being read.
#[derive(Debug, Default)]
pub(crate) struct PartialResponse {
    reader: ResponseParser,
    fingerprint: u64,
    number: usize,
}

impl Http {
    pub(crate) fn new(work: Workload, picker: Picker) -> Self {
        let bodies = work.requests.iter().map(|_| Cell::new(None)).collect();
        Self { work, picker, bodies }
    }

    fn next_request(&mut self, out: &mut Vec<u8>) -> InFlight {
        let number = self.picker.pick(&self.work.requests);
        let request = self.work.requests.get(number);
        match &request.template {
            None => out.extend_from_slice(&request.bytes),
            Some(template) => {
                let draw = self.picker.renderer.draw(template);
                let body = self.picker.renderer.render(template, draw, out);
                out.extend_from_slice(body);
            }
        }
        InFlight { number, bodiless: request.bodiless }
    }

    fn check(&self, reading: &mut PartialResponse, head: Head) -> Completed {
        let fingerprint = std::mem::take(&mut reading.fingerprint);
        let recorded = self.work.requests.get(reading.number).recorded_status;
        let verdict = match replayed_status_verdict(self.work.status, recorded, head.status) {
            Verdict::Right if self.work.verify && !self.as_before(reading.number, fingerprint) => {
                Verdict::Wrong("a body unlike the first".into())
            }
            verdict => verdict,
        };
        Completed { verdict, closes: head.closes }
    }

    fn as_before(&self, number: usize, fingerprint: u64) -> bool {
        let body = &self.bodies[number];
        if body.get().is_none() {
            body.set(Some(fingerprint));
        }
        body.get() == Some(fingerprint)
    }
}

impl Client for Http {
    type InFlight = InFlight;
    type Reader = PartialResponse;

    const IS_HTTP1: bool = true;

    fn write_handshake(&self, _out: &mut Vec<u8>) -> Vec<InFlight> {
        Vec::new()
    }

    fn ask(
        &mut self,
        _: &mut PartialResponse,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<InFlight>,
    ) -> Result<(), ScriptError> {
        in_flight.push(self.next_request(out));
        Ok(())
    }

    fn read(
        &mut self,
        reading: &mut PartialResponse,
        oldest: Option<InFlight>,
        bytes: &[u8],
        _out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        let in_flight = oldest.ok_or(ProtocolError::UNSOLICITED)?;
        reading.number = in_flight.number;
        let (verify, fingerprint) = (self.work.verify, &mut reading.fingerprint);
        let (used, head) = reading.reader.take(bytes, in_flight.bodiless, |content| {
            if verify {
                *fingerprint = digest(*fingerprint, content);
            }
        })?;
        Ok((used, head.map(|head| self.check(reading, head))))
    }

    fn request_index(asked: InFlight) -> Option<usize> {
        Some(asked.number)
    }

    fn details(reading: &PartialResponse) -> ReplyDetails<'_> {
        reading.reader.details()
    }

    fn end(&self, reading: &mut PartialResponse) -> Option<Completed> {
        let head = reading.reader.end()?;
        Some(self.check(reading, head))
    }
}

/// Checks a response status. Without an `expected` status, any from 200 to 399 is correct.
fn status_verdict(expected: Option<Statuses>, status: u16) -> Verdict {
    if expected.map_or(matches!(status, 200..=399), |expected| expected.contains(status)) {
        Verdict::Right
    } else {
        Verdict::Wrong(format!("status {status}"))
    }
}

/// Checks a response status, and without an `expected` one compares it with the `recorded` one. A
/// redirect in place of a recorded success is wrong, since it usually leads to a login page.
fn replayed_status_verdict(
    expected: Option<Statuses>,
    recorded: Option<u16>,
    status: u16,
) -> Verdict {
    let is_redirect = matches!(status, 300..=303 | 305..=399);
    let binding = |recorded: &u16| {
        *recorded == status || (is_redirect && matches!(recorded, 200..=299 | 304))
    };

    match recorded.filter(binding) {
        Some(recorded) if expected.is_none() && recorded == status => Verdict::Right,
        Some(_) if expected.is_none() => Verdict::Wrong(format!("status {status}")),
        _ => status_verdict(expected, status),
    }
}

/// Extends an FNV-1a hash, which does not depend on how the body is split into reads.
fn digest(state: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(state ^ 0xcbf2_9ce4_8422_2325, |state, byte| {
        (state ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    }) ^ 0xcbf2_9ce4_8422_2325
}

#[cfg(test)]
mod tests;
