//! An HTTP/2 client, which also makes unary gRPC calls. It uses the data plane's HTTP/2 codec.

use std::sync::Arc;

use dataplane::http::h2::{Connection, ErrorCode, Event, HeadText, Role, StreamId};
use dataplane::http::write::Scheme;
use shards::time::Nanos;

use super::{Picker, Request, compile, encode, replayed_status_verdict, status_verdict};
use crate::clients::{Client, Completed, ProtocolError, ReplyDetails, Verdict, Weighted};
use crate::script::ScriptError;
use crate::statuses::Statuses;
use crate::target::Target;
use crate::template::{Draw, Template, Templates};

/// Limit of a response's header list.
pub(crate) const MAX_HEAD_BYTES: usize = 64 << 10;

/// The validated request templates of an HTTP/2 benchmark, and the response that counts as correct.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    requests: Arc<Weighted<Message>>,
    scheme: Scheme,
    expected: Expected,
}

/// The condition under which an HTTP/2 or gRPC response counts as correct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// Expects one of the given HTTP statuses, or any from 200 to 399 if `None`.
    Status(Option<Statuses>),
    /// Expects HTTP status 200 and one of the given values of `grpc-status`.
    Grpc(Statuses),
}

#[derive(Clone, Debug)]
struct Message {
    /// The request head as HTTP/1.1 text with Host as its first header, which is the HTTP/2 codec's
    /// input format.
    head: Vec<u8>,
    body: Vec<u8>,
    /// Replaces `head` and `body` if the request has placeholders.
    template: Option<Box<Template>>,
    recorded_status: Option<u16>,
}

impl Workload {
    /// Checks and encodes the requests. For gRPC, each body is one serialized message.
    pub(crate) fn new(
        target: &Target,
        requests: Vec<(u32, Request)>,
        expected: Expected,
        templates: Option<&Templates>,
    ) -> Result<Self, String> {
        let mut messages = Vec::new();
        for (weight, mut request) in requests {
            if matches!(expected, Expected::Grpc(_)) {
                make_grpc_call(&mut request)?;
            }
            messages.push((weight, Message::new(&target.authority, request, templates)?));
        }
        let scheme = if target.is_tls { Scheme::Https } else { Scheme::Http };
        Ok(Self { requests: Arc::new(Weighted::new(messages)?), scheme, expected })
    }
}

impl Message {
    fn new(
        authority: &str,
        mut request: Request,
        templates: Option<&Templates>,
    ) -> Result<Self, String> {
        let host = request.headers.iter().find_map(|line| header_value(line, "host"));
        let host = format!("Host: {}", host.unwrap_or(authority));
        request.headers.retain(|line| header_value(line, "host").is_none());
        request.headers.insert(0, host);
        let template = compile(templates, authority, &request)?;
        let mut head = if template.is_some() { Vec::new() } else { encode(authority, &request)? };
        head.truncate(head.len().saturating_sub(request.body.len()));
        Ok(Self { head, body: request.body, template, recorded_status: request.recorded_status })
    }
}

fn header_value<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let (found, value) = line.split_once(':')?;
    found.eq_ignore_ascii_case(name).then_some(value)
}

/// Adds the headers and the message prefix of gRPC.
fn make_grpc_call(request: &mut Request) -> Result<(), String> {
    let length = u32::try_from(request.body.len()).map_err(|_| "--body: too long for gRPC")?;
    // The first byte says that the message is not compressed.
    request.body = [&[0][..], &length.to_be_bytes(), &request.body].concat();
    request.method = "POST".into();
    for (name, value) in [("content-type", "application/grpc"), ("te", "trailers")] {
        if request.headers.iter().all(|line| header_value(line, name).is_none()) {
            request.headers.push(format!("{name}: {value}"));
        }
    }
    Ok(())
}

/// The HTTP/2 client of one load thread.
pub(crate) struct Http2 {
    work: Workload,
    picker: Picker,
    /// A request that has to be sent again before any other.
    retry: Option<InFlight>,
    /// Reused buffer for the head of a request with placeholders.
    rendered_head: Vec<u8>,
    pub(super) head: HeadText,
}

/// An index into [`Streams::slots`], which identifies a request while its stream is open.
pub(super) type Slot = usize;

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    pub(super) slot: Slot,
    /// Index of the request in the workload's list of request templates.
    request: usize,
    draw: Draw,
}

/// One connection and its open streams.
pub(crate) struct Streams {
    connection: Connection<Slot>,
    /// The HTTP/2 connection preface, held here until it is written.
    preface: Vec<u8>,
    slots: Vec<Response>,
    free_slots: Vec<Slot>,
    /// The request whose response has ended most recently.
    completed: Slot,
    /// Requests that the server will not process, according to its GOAWAY frame.
    unprocessed: Vec<Slot>,
    /// Arrival time of the received bytes that this connection is currently parsing.
    now: Nanos,
}

#[derive(Default)]
pub(super) struct Response {
    pub(super) recorded_status: Option<u16>,
    pub(super) first_byte: Option<Nanos>,
    pub(super) server_timing: Vec<u8>,
    pub(super) stream: StreamId,
    pub(super) status: u16,
    pub(super) grpc_status: Option<u16>,
}

impl Response {
    pub(super) fn details(&self) -> ReplyDetails<'_> {
        ReplyDetails {
            status: Some(self.status).filter(|status| *status > 0),
            server_timing: &self.server_timing,
            error: &[],
            first_byte: self.first_byte,
        }
    }
}

/// A request that is about to be sent.
pub(super) struct NextRequest<'a> {
    /// The head as HTTP/1.1 text.
    pub(super) head: &'a [u8],
    pub(super) body: &'a [u8],
    pub(super) recorded_status: Option<u16>,
    pub(super) in_flight: InFlight,
}

impl Default for Streams {
    fn default() -> Self {
        let mut preface = Vec::new();
        let connection = Connection::new(Role::Client, MAX_HEAD_BYTES, &mut preface);
        let (slots, free_slots, unprocessed) = Default::default();
        Self { connection, preface, slots, free_slots, completed: 0, unprocessed, now: Nanos(0) }
    }
}

impl Http2 {
    pub(crate) fn new(work: Workload, picker: Picker) -> Self {
        Self { work, picker, retry: None, rendered_head: Vec::new(), head: HeadText::default() }
    }

    /// Chooses and renders the request that will have `slot`.
    pub(super) fn next_request(&mut self, slot: Slot) -> NextRequest<'_> {
        let retry = self.retry.take();
        let request = retry.map_or_else(|| self.picker.pick(&self.work.requests), |it| it.request);
        let Message { head, body, template, recorded_status } = self.work.requests.get(request);
        let (head, body, draw) = match template {
            None => (&head[..], &body[..], Draw::default()),
            Some(template) => {
                let renderer = &mut self.picker.renderer;
                let draw = retry.map_or_else(|| renderer.draw(template), |it| it.draw);
                self.rendered_head.clear();
                let body = renderer.render(template, draw, &mut self.rendered_head);
                (&self.rendered_head[..], body, draw)
            }
        };

        let in_flight = InFlight { slot, request, draw };
        NextRequest { head, body, recorded_status: *recorded_status, in_flight }
    }

    /// Copies the status and the timing of the latest response head.
    pub(super) fn read_head(&self, response: &mut Response, now: Nanos, end: bool) {
        response.first_byte.get_or_insert(now);
        for value in self.header_values(b"server-timing: ") {
            response.server_timing.extend_from_slice(value.trim_ascii());
            response.server_timing.push(b',');
        }
        let digits = self.head.text.get("HTTP/1.1 ".len().."HTTP/1.1 200".len());
        response.status = digits.and_then(number).unwrap_or_default();
        // A call that fails at once has its status in the only header block.
        response.grpc_status = if end { self.grpc_status() } else { None };
    }

    /// Handles an HTTP/2 codec event. Returns the request that it completes, if any, and whether
    /// the response was correct.
    fn handle(
        &self,
        streams: &mut Streams,
        event: Event<Slot>,
        out: &mut Vec<u8>,
    ) -> Option<(Slot, Verdict)> {
        let (slot, has_ended) = match event {
            Event::Response { context, end } => {
                self.read_head(&mut streams.slots[context], streams.now, end);
                (context, end)
            }
            Event::Data { context, end, .. } => {
                streams.connection.grant_credit(out, streams.slots[context].stream);
                (context, end)
            }
            Event::Trailers { context } => {
                streams.slots[context].grpc_status = self.grpc_status();
                (context, true)
            }
            Event::Reset { context, code, .. } => {
                return Some((
                    context,
                    Verdict::Wrong(format!("stream reset with code {}", code.0)),
                ));
            }
            Event::GoAway => {
                let excluded = std::iter::from_fn(|| streams.connection.pop_unprocessed());
                streams.unprocessed.extend(excluded);
                return None;
            }
            Event::Ready | Event::Request { .. } => return None,
        };
        has_ended.then(|| (slot, self.verdict(&streams.slots[slot])))
    }

    /// The `grpc-status` in the latest header block.
    pub(super) fn grpc_status(&self) -> Option<u16> {
        let Expected::Grpc(_) = self.work.expected else { return None };
        self.header_values(b"grpc-status: ").next().and_then(number)
    }

    /// The values of the lines in the latest header block that start with `prefix`.
    fn header_values(&self, prefix: &'static [u8]) -> impl Iterator<Item = &[u8]> {
        let lines = self.head.text.split(|byte| *byte == b'\n');
        lines.filter_map(move |line| line.strip_prefix(prefix))
    }

    pub(super) fn verdict(&self, response: &Response) -> Verdict {
        match (self.work.expected, response.grpc_status) {
            (Expected::Status(expected), _) => {
                replayed_status_verdict(expected, response.recorded_status, response.status)
            }
            _ if response.status != 200 => status_verdict(Some(Statuses::HTTP_OK), response.status),
            (Expected::Grpc(expected), Some(status)) if expected.contains(status) => Verdict::Right,
            (_, Some(status)) => Verdict::Wrong(format!("grpc-status {status}")),
            (_, None) => Verdict::Wrong("no grpc-status".into()),
        }
    }
}

fn number(digits: &[u8]) -> Option<u16> {
    std::str::from_utf8(digits.trim_ascii()).ok()?.parse().ok()
}

impl Client for Http2 {
    type InFlight = InFlight;
    type Reader = Streams;

    const IS_MULTIPLEXED: bool = true;

    fn write_handshake(&self, _out: &mut Vec<u8>) -> Vec<InFlight> {
        Vec::new()
    }

    fn ask(
        &mut self,
        streams: &mut Streams,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<InFlight>,
    ) -> Result<(), ScriptError> {
        let slot = streams.free_slots.pop().unwrap_or_else(|| {
            streams.slots.push(Response::default());
            streams.slots.len() - 1
        });
        let scheme = self.work.scheme;
        let NextRequest { head, body, recorded_status, in_flight: asked } = self.next_request(slot);

        let connection = &mut streams.connection;
        let stream = connection.send_request(out, slot, head, scheme, body.is_empty());
        if !body.is_empty() {
            connection.send_data(out, stream, body, true);
        }
        let mut server_timing = std::mem::take(&mut streams.slots[slot].server_timing);
        server_timing.clear();
        streams.slots[slot] =
            Response { stream, recorded_status, server_timing, ..Response::default() };
        in_flight.push(asked);
        Ok(())
    }

    fn read(
        &mut self,
        streams: &mut Streams,
        _oldest: Option<InFlight>,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        let mut used = 0;
        loop {
            // The time only refills the codec's budget for a server's stream errors.
            let received =
                streams.connection.receive(bytes, &mut used, out, &mut self.head, Nanos(0));
            let event = received.map_err(|_| match streams.connection.is_ready() {
                true => ProtocolError("the server violated the HTTP/2 protocol"),
                false => ProtocolError("the server does not speak HTTP/2"),
            })?;
            let Some(event) = event else { return Ok((used, None)) };
            if let Some((slot, verdict)) = self.handle(streams, event, out) {
                // The request body may still be queued, and must not report to the slot's next user.
                streams.connection.detach(out, streams.slots[slot].stream, ErrorCode::CANCEL);
                streams.free_slots.push(slot);
                streams.completed = slot;
                return Ok((used, Some(verdict.into())));
            }
        }
    }

    fn request_index(asked: InFlight) -> Option<usize> {
        Some(asked.request)
    }

    fn repeat(&mut self, asked: InFlight) {
        self.retry = Some(asked);
    }

    fn set_arrival_time(streams: &mut Streams, now: Nanos) {
        streams.now = now;
    }

    fn details(streams: &Streams) -> ReplyDetails<'_> {
        streams.slots[streams.completed].details()
    }

    fn is_answered(streams: &Streams, asked: InFlight) -> bool {
        streams.completed == asked.slot
    }

    fn capacity(streams: &Streams) -> usize {
        let is_open = streams.connection.is_ready() && !streams.connection.is_exhausted();
        if is_open { streams.connection.peer_max_streams() as usize } else { 0 }
    }

    fn write_pending(streams: &mut Streams, out: &mut Vec<u8>) {
        out.append(&mut streams.preface);
        streams.connection.pump(out, |_| {});
    }

    fn is_draining(streams: &Streams) -> bool {
        streams.connection.is_exhausted()
    }

    fn is_unprocessed(streams: &Streams, asked: InFlight) -> bool {
        streams.unprocessed.contains(&asked.slot)
    }
}
