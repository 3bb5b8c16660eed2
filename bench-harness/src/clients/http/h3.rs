//! An HTTP/3 client. It sends the requests of the HTTP/2 client, and checks responses in the same way.
//!
//! Its bytes are the records of [`crate::quic`], which does the QUIC.

use dataplane::http::h3::{self, Budget, Event, MessageReader, StreamInput};
use shards::time::Nanos;

use super::h2::{Http2, InFlight, MAX_HEAD_BYTES, Response, Slot};
use crate::clients::{Client, Completed, ProtocolError, ReplyDetails, Verdict};
use crate::quic::records::{Kind, Record};
use crate::script::ScriptError;

/// Requests in flight on one connection. Those beyond the server's limit wait for a stream, which
/// counts as latency.
const MAX_IN_FLIGHT: usize = 128;
const VIOLATION: ProtocolError = ProtocolError("the server violated the HTTP/3 protocol");

/// The HTTP/3 client of one load thread.
pub(crate) struct Http3 {
    common: Http2,
    /// Scratch buffer for the frames of a request.
    frames: Vec<u8>,
}

/// The open requests of one connection.
#[derive(Default)]
pub(crate) struct Streams {
    slots: Vec<Stream>,
    free_slots: Vec<Slot>,
    /// The request whose response has ended most recently.
    completed: Slot,
    unprocessed: Vec<Slot>,
    is_draining: bool,
    budget: Budget,
    /// Arrival time of the bytes that are being parsed.
    now: Nanos,
}

struct Stream {
    reader: MessageReader,
    response: Response,
}

impl Http3 {
    pub(crate) fn new(common: Http2) -> Self {
        Self { common, frames: Vec::new() }
    }

    fn read_frames(&mut self, streams: &mut Streams, record: Record<'_>) -> Result<(), h3::Error> {
        let Stream { reader, response } = &mut streams.slots[record.slot];
        let mut input =
            StreamInput { bytes: record.payload, is_last: record.kind == Kind::LastBytes };

        while let Some(event) =
            reader.next(&mut input, &mut self.common.head, &mut streams.budget)?
        {
            match event {
                Event::Head { end } => {
                    streams.budget.credit_response();
                    self.common.read_head(response, streams.now, end);
                }
                Event::Trailers => response.grpc_status = self.common.grpc_status(),
                Event::Data { .. } => {}
            }
        }
        Ok(())
    }
}

impl Client for Http3 {
    type InFlight = InFlight;
    type Reader = Streams;

    const IS_MULTIPLEXED: bool = true;
    const USES_QUIC: bool = true;

    fn write_handshake(&self, _out: &mut Vec<u8>) -> Vec<InFlight> {
        Vec::new()
    }

    fn ask(
        &mut self,
        streams: &mut Streams,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<InFlight>,
    ) -> Result<(), ScriptError> {
        let slot = streams.free_slots.pop().unwrap_or(streams.slots.len());
        let request = self.common.next_request(slot);

        self.frames.clear();
        h3::write::request(&mut self.frames, request.head);
        h3::write::data(&mut self.frames, request.body);
        Record { kind: Kind::LastBytes, slot, payload: &self.frames }.write(out);

        let stream = Stream {
            reader: MessageReader::response(MAX_HEAD_BYTES, request.head.starts_with(b"HEAD ")),
            response: Response { recorded_status: request.recorded_status, ..Response::default() },
        };
        match streams.slots.get_mut(slot) {
            Some(earlier) => *earlier = stream,
            None => streams.slots.push(stream),
        }

        in_flight.push(request.in_flight);
        Ok(())
    }

    fn read(
        &mut self,
        streams: &mut Streams,
        _oldest: Option<InFlight>,
        bytes: &[u8],
        _out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        let mut rest = bytes;
        let record = Record::read(&mut rest).ok_or(VIOLATION)?;

        let verdict = match record.kind {
            Kind::Bytes | Kind::LastBytes => {
                self.read_frames(streams, record).map_err(|_| VIOLATION)?;
                let response = &streams.slots[record.slot].response;
                (record.kind == Kind::LastBytes).then(|| self.common.verdict(response))
            }
            Kind::Reset => {
                let code = String::from_utf8_lossy(record.payload);
                Some(Verdict::Wrong(format!("stream reset with code {code}")))
            }
            Kind::Unprocessed => {
                streams.unprocessed.push(record.slot);
                None
            }
            Kind::GoAway => {
                streams.is_draining = true;
                None
            }
        };

        if verdict.is_some() {
            streams.free_slots.push(record.slot);
            streams.completed = record.slot;
        }
        Ok((bytes.len() - rest.len(), verdict.map(Completed::from)))
    }

    fn request_index(asked: InFlight) -> Option<usize> {
        Http2::request_index(asked)
    }

    fn repeat(&mut self, asked: InFlight) {
        self.common.repeat(asked);
    }

    fn set_arrival_time(streams: &mut Streams, now: Nanos) {
        streams.now = now;
        streams.budget.advance(now);
    }

    fn details(streams: &Streams) -> ReplyDetails<'_> {
        streams.slots[streams.completed].response.details()
    }

    fn is_answered(streams: &Streams, asked: InFlight) -> bool {
        streams.completed == asked.slot
    }

    fn capacity(streams: &Streams) -> usize {
        if streams.is_draining { 0 } else { MAX_IN_FLIGHT }
    }

    fn is_draining(streams: &Streams) -> bool {
        streams.is_draining
    }

    fn is_unprocessed(streams: &Streams, asked: InFlight) -> bool {
        streams.unprocessed.contains(&asked.slot)
    }
}
