//! The state of one request stream.

use std::collections::VecDeque;

use base::time::Nanos;
use bytes::Bytes;
use http_codec::h2::StreamId;
use http_codec::h3::MessageReader;
use quinn_proto::{Connection, Dir, Side};

use crate::exchange::ExchangeId;

/// Body bytes that are read from a stream before its exchange has to ask for more.
pub(super) const CREDIT_BYTES: usize = 64 << 10;

pub(super) struct Stream {
    /// The stream's position among the client's bidirectional streams.
    pub(super) id: StreamId,
    /// `None` before the head has arrived, and after the exchange has ended.
    pub(super) exchange: Option<ExchangeId>,
    /// When the first byte arrived. A later stream opens this one implicitly, and a client may send
    /// its more urgent requests first.
    pub(super) begun_at: Option<Nanos>,
    /// `None` once nothing more is read.
    pub(super) reader: Option<MessageReader>,
    pub(super) lingering: Option<Lingering>,
    pub(super) credit: usize,
    /// Whether QUIC may have bytes that we have not read.
    pub(super) has_input: bool,
    /// Whether the stream is in its connection's list of streams to read.
    pub(super) is_listed: bool,
    pub(super) output: Output,
}

/// The rest of an upload is discarded after its response. Chromium would keep that response from the
/// page if it got STOP_SENDING instead.
#[derive(Default)]
pub(super) struct Lingering {
    /// When a check first saw it.
    pub(super) since: Option<Nanos>,
}

/// The frames that wait for the client's flow control, or for room in QUIC's send buffer.
#[derive(Default)]
pub(super) struct Output {
    queue: VecDeque<Bytes>,
    pub(super) queued_bytes: usize,
    /// Whether the whole response has been sent or queued.
    pub(super) is_complete: bool,
    /// When the queue last shrank, or else when a check first saw it.
    pub(super) moved_at: Option<Nanos>,
}

impl Stream {
    pub(super) fn new(id: StreamId, max_section_bytes: usize) -> Self {
        Self {
            id,
            exchange: None,
            begun_at: None,
            reader: Some(MessageReader::request(max_section_bytes)),
            lingering: None,
            credit: CREDIT_BYTES,
            has_input: false,
            is_listed: false,
            output: Output::default(),
        }
    }

    pub(super) fn awaits_head(&self) -> bool {
        self.reader.as_ref().is_some_and(MessageReader::awaits_head)
    }

    pub(super) fn wants_input(&self) -> bool {
        self.credit > 0 && (self.reader.is_some() || self.lingering.is_some())
    }

    /// Whether the request has ended, and QUIC has the whole response.
    pub(super) fn is_finished(&self) -> bool {
        self.exchange.is_none()
            && self.lingering.is_none()
            && self.output.is_complete
            && self.output.queued_bytes == 0
    }

    /// Sends frames, and queues the part that QUIC does not take.
    #[inline]
    pub(super) fn write(&mut self, quic: &mut Connection, mut frames: Bytes, is_last: bool) {
        let output = &mut self.output;
        let mut stream = quic.send_stream(quic_id(self.id));

        if output.queued_bytes == 0 && !frames.is_empty() {
            // The call removes what it takes. An event follows if the client has stopped the stream.
            let _ = stream.write_chunks(std::slice::from_mut(&mut frames));
        }
        if !frames.is_empty() {
            output.queued_bytes += frames.len();
            output.queue.push_back(frames);
        }

        output.is_complete = is_last;
        if is_last && output.queued_bytes == 0 {
            let _ = stream.finish();
        }
    }

    /// Moves queued frames to QUIC. Returns whether it took any.
    pub(super) fn pump(&mut self, quic: &mut Connection) -> bool {
        let output = &mut self.output;
        let mut stream = quic.send_stream(quic_id(self.id));

        let Ok(written) = stream.write_chunks(output.queue.make_contiguous()) else { return false };
        output.queue.drain(..written.chunks);
        output.queued_bytes -= written.bytes;

        if output.is_complete && output.queued_bytes == 0 {
            let _ = stream.finish();
        }
        written.bytes > 0
    }
}

pub(super) fn quic_id(id: StreamId) -> quinn_proto::StreamId {
    quinn_proto::StreamId::new(Side::Client, Dir::Bi, id.0.into())
}

/// The position of a bidirectional stream of the client. A connection ends before it could overflow.
pub(super) fn stream_id(id: quinn_proto::StreamId) -> StreamId {
    StreamId(id.index() as u32)
}
