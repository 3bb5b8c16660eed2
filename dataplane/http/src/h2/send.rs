//! Sends messages within the peer's flow-control windows.
//!
//! Data goes straight to the output if it can. Otherwise it waits in its stream's queue, and
//! [`Connection::pump`] serves the queues round-robin. A stream without a window blocks no other.

use super::connection::TableSize;
use super::frame::{self, FrameHeader, MAX_PAYLOAD, flag};
use super::stream::{RecvState, SendState, Stream};
use super::{Connection, ErrorCode, StreamId, from_text, hpack};
use crate::write::Scheme;

/// Once the connection's output buffer holds this many bytes, further DATA waits in per-stream
/// queues, which bounds head-of-line blocking.
const MAX_OUTPUT_BYTES: usize = 256 << 10;

/// Queued bytes of a connection above which a stream's queue gets [`STALLED_QUEUE_BYTES`] at once.
/// Growing it in steps would fragment the heap, and doubling would pass that size by far.
const CONGESTED_FROM_BYTES: usize = 8 << 20;
/// What a stalled stream of a congested proxy holds: its source's initial window, and a little credit.
const STALLED_QUEUE_BYTES: usize = 72 << 10;
/// Size from which a write is taken for bulk data.
const BULK_FROM_BYTES: usize = 1 << 10;

impl<T: Copy> Connection<T> {
    /// Whether the request head in `text` is within the peer's SETTINGS_MAX_HEADER_LIST_SIZE.
    #[inline]
    pub fn accepts_request(&self, text: &[u8], scheme: Scheme) -> bool {
        let limit = self.peer.max_header_list as usize;
        // The shortest header line has 5 bytes and counts as 33.
        text.len() * 7 <= limit || from_text::request_list_size(text, scheme) <= limit
    }

    /// Opens a stream with the request head in `text`.
    pub fn send_request(
        &mut self,
        out: &mut Vec<u8>,
        context: T,
        text: &[u8],
        scheme: Scheme,
        end: bool,
    ) -> StreamId {
        let id = StreamId((self.last_stream.0 + 1) | 1);
        self.last_stream = id;
        let state = RecvState::Head { is_head_request: text.starts_with(b"HEAD ") };
        self.streams.push_back(Stream::new(id, Some(context), state, self.peer.initial_window));
        self.write_block(out, self.streams.len() - 1, end, |out| {
            from_text::request(out, text, scheme, hpack::encode::field)
        });
        id
    }

    /// Sends the interim or final response head in `text`.
    pub fn send_response(&mut self, out: &mut Vec<u8>, id: StreamId, text: &[u8], end: bool) {
        if let Some(index) = self.sendable(id) {
            self.budget.credit_response();
            self.write_block(out, index, end, |out| {
                from_text::response(out, text, hpack::encode::field)
            });
        }
    }

    /// Sends body data, and queues the part that cannot be sent now.
    pub fn send_data(&mut self, out: &mut Vec<u8>, id: StreamId, mut data: &[u8], end: bool) {
        let Some(index) = self.sendable(id) else { return };
        while self.streams[index].send.queue.is_empty() {
            let len = self.reserve(out, index, data.len());
            let is_last = end && len == data.len();
            if len == 0 && !is_last {
                break;
            }
            frame::write(out, frame::DATA, u8::from(is_last) * flag::END_STREAM, id, &data[..len]);
            if is_last {
                return self.close_send(out, index);
            }
            data = &data[len..];
        }
        let send = &mut self.streams[index].send;
        if self.queued > CONGESTED_FROM_BYTES && data.len() >= BULK_FROM_BYTES {
            send.queue.reserve_exact(STALLED_QUEUE_BYTES.saturating_sub(send.queue.len()));
        }
        send.queue.extend(data);
        self.queued += data.len();
        if end {
            send.state = SendState::Ending;
        }
    }

    /// Writes the header of a DATA frame for up to `len` bytes, and returns the length of its payload,
    /// which the caller must send next. Returns `None` if the data has to wait, and must therefore be
    /// given to [`Self::send_data`].
    pub fn send_data_header(
        &mut self,
        out: &mut Vec<u8>,
        id: StreamId,
        len: usize,
    ) -> Option<usize> {
        let index = self.sendable(id).filter(|it| self.streams[*it].send.queue.is_empty())?;
        let len = Some(self.reserve(out, index, len)).filter(|len| *len > 0)?;
        out.extend_from_slice(
            &FrameHeader { len, kind: frame::DATA, flags: 0, stream: id }.encode(),
        );
        Some(len)
    }

    /// Records how many payload bytes of [`Self::send_data_header`] still wait with the output buffer.
    /// They count towards its limit.
    #[inline]
    pub fn set_referenced(&mut self, bytes: usize) {
        self.referenced = bytes;
    }

    /// Ends the message, with the header lines in `trailers` if there are any.
    pub fn send_end(&mut self, out: &mut Vec<u8>, id: StreamId, trailers: &[u8]) {
        if trailers.is_empty() {
            return self.send_data(out, id, &[], true);
        }
        let Some(index) = self.sendable(id) else { return };
        let send = &mut self.streams[index].send;
        if send.queue.is_empty() {
            return self.write_block(out, index, true, |out| {
                from_text::fields(out, trailers, hpack::encode::field)
            });
        }
        (send.state, send.trailers) = (SendState::Ending, trailers.to_vec());
    }

    /// Resets a stream and drops its queue. Returns whether it was open.
    pub fn reset(&mut self, out: &mut Vec<u8>, id: StreamId, code: ErrorCode) -> bool {
        let Some(index) = self.position(id) else { return false };
        frame::write_reset(out, id, code);
        self.recent_resets.add(id);
        self.remove(index);
        self.refill_connection(out);
        true
    }

    /// Detaches the context from a stream, which then causes no more events. A complete message is
    /// still sent, and then the peer is asked to stop sending. An incomplete one is reset with
    /// `code`.
    #[inline]
    pub fn detach(&mut self, out: &mut Vec<u8>, id: StreamId, code: ErrorCode) {
        let Some(index) = self.position(id) else { return self.refill_connection(out) };
        self.streams[index].context = None;
        self.refill_connection(out);
        match self.streams[index].send.state {
            SendState::Open => _ = self.reset(out, id, code),
            SendState::Ending => {}
            SendState::Closed => self.close_send(out, index),
        }
    }

    /// Number of bytes that wait in the send queue of stream `id`.
    #[inline]
    pub fn backlog(&self, id: StreamId) -> usize {
        if self.queued == 0 {
            return 0;
        }
        self.position(id).map_or(0, |index| self.streams[index].send.queue.len())
    }

    /// Total number of bytes that wait in the send queues of all streams.
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// Sends queued data, one frame per stream round-robin. Calls `drained` for each emptied queue.
    pub fn pump(&mut self, out: &mut Vec<u8>, mut drained: impl FnMut(T)) {
        let mut index = self.streams.partition_point(|stream| stream.id <= self.last_pumped);
        let mut skipped = 0;
        while self.queued > 0 && skipped < self.streams.len() {
            index %= self.streams.len();
            let len = self.reserve(out, index, self.streams[index].send.queue.as_slices().0.len());
            if len == 0 {
                (index, skipped) = (index + 1, skipped + 1);
                continue;
            }
            let open_streams = self.streams.len();
            self.send_queued(out, index, len).into_iter().for_each(&mut drained);
            (index, skipped) = (index + usize::from(self.streams.len() == open_streams), 0);
        }
    }

    /// Sends one frame from a queue. Returns the stream's context if the queue is now empty.
    fn send_queued(&mut self, out: &mut Vec<u8>, index: usize, len: usize) -> Option<T> {
        let Stream { id, context, ref mut send, .. } = self.streams[index];
        let is_empty = send.queue.len() == len;
        let ends = is_empty && send.state == SendState::Ending;
        let flags = u8::from(ends && send.trailers.is_empty()) * flag::END_STREAM;
        frame::write(out, frame::DATA, flags, id, &send.queue.as_slices().0[..len]);
        send.queue.drain(..len);
        send.stalled_since = None;
        self.queued -= len;
        self.last_pumped = id;
        if is_empty {
            send.queue.shrink_to(0); // a quiet stream keeps no memory
        }
        if flags != 0 {
            self.close_send(out, index);
        } else if ends {
            let trailers = std::mem::take(&mut send.trailers);
            self.write_block(out, index, true, |out| {
                from_text::fields(out, &trailers, hpack::encode::field)
            });
        }
        context.filter(|_| is_empty)
    }

    /// Takes up to one frame's worth of `wanted` bytes from both send windows.
    #[inline]
    fn reserve(&mut self, out: &[u8], index: usize, wanted: usize) -> usize {
        let send = &mut self.streams[index].send;
        let window = send.window.min(self.windows.send).max(0) as usize;
        let len = if out.len() + self.referenced < MAX_OUTPUT_BYTES {
            wanted.min(window).min(MAX_PAYLOAD)
        } else {
            0
        };
        if len > 0 {
            send.window -= len as i64;
            self.windows.send -= len as i64;
            self.budget.credit_data(len);
        }
        len
    }

    #[inline]
    fn sendable(&self, id: StreamId) -> Option<usize> {
        self.position(id).filter(|index| self.streams[*index].send.state == SendState::Open)
    }

    #[inline]
    fn write_block(
        &mut self,
        out: &mut Vec<u8>,
        index: usize,
        end: bool,
        encode: impl FnOnce(&mut Vec<u8>),
    ) {
        frame::write_headers(out, self.streams[index].id, end, |out| {
            if self.peer.table_size == TableSize::Lowered {
                self.peer.table_size = TableSize::Zero;
                hpack::encode::empty_table(out);
            }
            encode(out);
        });
        if end {
            self.close_send(out, index);
        }
    }

    /// Closes the sending half of a stream, after we have sent END_STREAM.
    #[inline]
    fn close_send(&mut self, out: &mut Vec<u8>, index: usize) {
        let stream = &mut self.streams[index];
        stream.send.state = SendState::Closed;
        if stream.recv.state == RecvState::Closed {
            self.remove(index);
        } else if stream.context.is_none() {
            self.abandon_input(out, index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Role;
    use super::super::stream::DEFAULT_WINDOW;
    use super::*;

    /// A client connection with one stream whose request body is still to be sent.
    fn uploading() -> (Connection<()>, StreamId) {
        let mut connection = Connection::new(Role::Client, 16 << 10, &mut Vec::new());
        let head = b"PUT / HTTP/1.1\r\nHost: a\r\n\r\n";
        let id = connection.send_request(&mut Vec::new(), (), head, Scheme::Http, false);
        (connection, id)
    }

    #[test]
    fn data_headers_stay_within_the_frame_size_and_the_window() {
        let ((mut connection, id), mut out) = (uploading(), Vec::new());
        let frames: Vec<_> =
            std::iter::from_fn(|| connection.send_data_header(&mut out, id, 1 << 20)).collect();
        let rest = DEFAULT_WINDOW as usize - 3 * MAX_PAYLOAD;
        assert_eq!(frames, [MAX_PAYLOAD, MAX_PAYLOAD, MAX_PAYLOAD, rest]);
        let header = |len| FrameHeader { len, kind: frame::DATA, flags: 0, stream: id }.encode();
        assert_eq!(out, frames.into_iter().flat_map(header).collect::<Vec<_>>());
    }

    #[test]
    fn referenced_bytes_fill_the_output_and_never_overtake_a_queue() {
        let ((mut connection, id), mut out) = (uploading(), Vec::new());
        connection.set_referenced(MAX_OUTPUT_BYTES);
        assert_eq!(connection.send_data_header(&mut out, id, 100), None);
        connection.send_data(&mut out, id, b"queued", false);
        assert_eq!((out.len(), connection.backlog(id)), (0, 6));
        connection.set_referenced(0);
        assert_eq!(connection.send_data_header(&mut out, id, 100), None);
        connection.pump(&mut out, |()| {});
        assert!(out.ends_with(b"queued"));
        assert_eq!(connection.send_data_header(&mut out, id, 100), Some(100));
    }
}
