//! The operations of an exchange on its HTTP/3 stream.

use base::time::Nanos;
use bytes::Bytes;
use driver::ConnKey;
use http_codec::h2::StreamId;
use http_codec::h3::{ErrorCode, write};

use super::Connections;
use super::connection::{Conn, Truncated};
use super::stream::{CREDIT_BYTES, Lingering};
use crate::exchange::ExchangeId;
use crate::exchange::upload_credit::UploadProgress;

/// Time for the delivery of a truncated response before its reset: a margin and some round trips.
const RESET_MARGIN: Nanos = Nanos(50 * Nanos::MILLISECOND.0);
const RESET_ROUND_TRIPS: u64 = 4;

impl Connections {
    /// Sends an interim or final response head, given as HTTP/1.1 text.
    pub(crate) fn send_head(&mut self, key: ConnKey, id: StreamId, text: &[u8], is_last: bool) {
        let Some(conn) = self.activate(key) else { return };
        conn.budget.credit_response();

        let mut frames = Vec::with_capacity(text.len() + write::FRAMING_BYTES);
        write::response(&mut frames, text);
        conn.send(id, frames, is_last);
    }

    pub(crate) fn send_data(&mut self, key: ConnKey, id: StreamId, data: &[u8], is_last: bool) {
        let Some(conn) = self.activate(key) else { return };

        let mut frames = Vec::with_capacity(data.len() + write::FRAMING_BYTES);
        write::data(&mut frames, data);
        conn.send(id, frames, is_last);
    }

    /// Ends the response, with the header lines in `trailers` if there are any.
    pub(crate) fn send_end(&mut self, key: ConnKey, id: StreamId, trailers: &[u8]) {
        let Some(conn) = self.activate(key) else { return };

        let mut frames = Vec::new();
        if !trailers.is_empty() {
            write::trailers(&mut frames, trailers);
        }
        conn.send(id, frames, true);
    }

    /// Makes a stream refer to the exchange `exchange`.
    pub(crate) fn attach(&mut self, key: ConnKey, id: StreamId, exchange: ExchangeId) {
        if let Some(stream) = self.table.get(key).and_then(|conn| conn.streams.get(id)) {
            stream.exchange = Some(exchange);
        }
    }

    /// Separates a stream from its exchange. A complete response is still sent, and an incomplete one
    /// is reset soon.
    pub(crate) fn detach(&mut self, key: ConnKey, id: StreamId) {
        let Some(conn) = self.activate(key) else { return };
        let Some(stream) = conn.streams.get(id) else { return };

        stream.exchange = None;
        let reader = stream.reader.take();

        if !stream.output.is_complete {
            conn.streams.truncated.push(Truncated { id, reset_at: None });
        } else if reader.is_some_and(|reader| reader.is_within_sized_body()) {
            stream.lingering = Some(Lingering::default());
            stream.credit = CREDIT_BYTES;
            conn.streams.list_if_readable(id);
        } else {
            conn.stop_request(id);
        }
    }

    /// Resets a stream whose request has not been processed (RFC 9114 section 4.1.1).
    pub(crate) fn refuse(&mut self, key: ConnKey, id: StreamId) {
        if let Some(conn) = self.activate(key) {
            conn.reset_stream(id, ErrorCode::REQUEST_REJECTED);
        }
    }

    /// Reads more of a request's body.
    pub(crate) fn grant_credit(&mut self, key: ConnKey, id: StreamId) {
        let Some(conn) = self.activate(key) else { return };
        let Some(stream) = conn.streams.get(id) else { return };

        stream.credit = CREDIT_BYTES;
        conn.streams.list_if_readable(id);
    }

    /// Response bytes of a stream that QUIC has not taken yet.
    pub(crate) fn backlog(&self, key: ConnKey, id: StreamId) -> usize {
        let Some(conn) = self.table.peek(key) else { return 0 };
        conn.streams.position(id).map_or(0, |at| conn.streams.open[at].output.queued_bytes)
    }

    pub(crate) fn open_streams(&self, key: ConnKey) -> usize {
        self.table.peek(key).map_or(0, |conn| conn.streams.open.len())
    }

    /// The request body bytes that a client has sent on all streams of its connection.
    pub(crate) fn uploads(&self, key: ConnKey) -> Option<UploadProgress> {
        Some(self.table.peek(key)?.uploads)
    }
}

impl Conn {
    fn send(&mut self, id: StreamId, frames: Vec<u8>, is_last: bool) {
        let Some(stream) = self.streams.get(id).filter(|it| !it.output.is_complete) else { return };
        let was_blocked = stream.output.queued_bytes > 0;

        self.timers.new_response_bytes += frames.len();
        stream.write(&mut self.quic, Bytes::from(frames), is_last);

        if !was_blocked && stream.output.queued_bytes > 0 {
            stream.output.moved_at = None;
            self.streams.blocked.push(id);
        }
    }

    /// Resets the truncated streams that are due, and returns when the next one is.
    #[inline]
    pub(super) fn reset_truncated(&mut self, now: Nanos) -> Option<Nanos> {
        if self.streams.truncated.is_empty() {
            return None;
        }
        let round_trips = Nanos(RESET_ROUND_TRIPS * self.quic.rtt().as_nanos() as u64);
        let delayed = now.after(RESET_MARGIN).after(round_trips);

        let mut truncated = std::mem::take(&mut self.streams.truncated);
        truncated.retain_mut(|it| {
            let Some(stream) = self.streams.get(it.id) else { return false };
            if stream.output.queued_bytes > 0 || now < *it.reset_at.get_or_insert(delayed) {
                return true;
            }

            self.reset_stream(it.id, ErrorCode::INTERNAL_ERROR);
            false
        });

        self.streams.truncated = truncated;
        self.streams.truncated.iter().filter_map(|it| it.reset_at).min()
    }

    /// Moves queued frames to QUIC, and collects the exchanges whose queues are now empty. A stream
    /// that was served goes behind the others, so that all share the connection's window.
    pub(super) fn pump(&mut self, now: Nanos, drained: &mut Vec<ExchangeId>) {
        let mut position = 0;

        for _ in 0..self.streams.blocked.len() {
            let id = self.streams.blocked[position];
            let Some(stream) = self.streams.get(id) else { return };
            if !stream.pump(&mut self.quic) {
                position += 1;
                continue;
            }

            stream.output.moved_at = Some(now);
            let is_blocked = stream.output.queued_bytes > 0;
            let is_finished = stream.is_finished();
            drained.extend(stream.exchange.filter(|_| !is_blocked));

            self.streams.blocked.remove(position);
            if is_blocked {
                self.streams.blocked.push(id);
            } else if is_finished {
                self.streams.remove(id);
            }
        }
    }
}
