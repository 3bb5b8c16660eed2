//! A copy of the request, from which a retry is sent.

use base::room::{self, Need};

use crate::buffers::Buffers;

/// Maximum body bytes buffered for a retry. A request that has sent more cannot be retried.
const MAX_REPLAY_BYTES: usize = 64 << 10;

/// A copy of the request bytes sent to the backend, kept for retries until the response begins.
///
/// For an HTTP/1 backend these are the bytes on the wire. For an HTTP/2 backend they are the head
/// as text, the body without framing, and the trailers, since each connection needs other frames.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    bytes: Vec<u8>,
    is_kept: bool,
    head_len: usize,
    trailers_len: usize,
}

impl Replay {
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept
    }

    /// Starts the replay buffer with the request head that `write` appends.
    #[inline]
    pub(crate) fn start(&mut self, buffers: &mut Buffers, write: impl FnOnce(&mut Vec<u8>)) {
        buffers.fill(&mut self.bytes);
        write(&mut self.bytes);
        (self.is_kept, self.head_len) = (true, self.bytes.len());
    }

    /// Appends body bytes, or discards the replay buffer if it would exceed its limit or the room.
    #[inline]
    pub(crate) fn push_body(&mut self, buffers: &mut Buffers, bytes: &[u8]) {
        self.push_queued_body(buffers, bytes, 0);
    }

    /// Appends body bytes to the retry buffer like [`Self::push_body`], but the last `unsent`
    /// bytes, which still wait for HTTP/2 flow control, do not count towards its limit. A refused
    /// stream gets no window, so its request stays retryable whatever its body size.
    #[inline]
    pub(crate) fn push_queued_body(&mut self, buffers: &mut Buffers, bytes: &[u8], unsent: usize) {
        if !self.is_kept {
            return;
        }

        let len = self.bytes.len() + bytes.len();
        let lacks_room = || len > self.bytes.capacity() && !room::has(Need::Buffer, len);
        if len - self.head_len > MAX_REPLAY_BYTES + unsent || lacks_room() {
            return self.discard(buffers);
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Appends the start of a body that has yet to be sent from this buffer, whatever its size.
    #[inline]
    pub(crate) fn push_unsent_body(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn push_trailers(&mut self, trailers: &[u8]) {
        if self.is_kept {
            self.bytes.extend_from_slice(trailers);
        }
        self.trailers_len = trailers.len();
    }

    #[inline]
    pub(crate) fn discard(&mut self, buffers: &mut Buffers) {
        self.is_kept = false;
        buffers.put(&mut self.bytes);
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The head, body and trailers of the buffered request.
    pub(crate) fn parts(&self) -> [&[u8]; 3] {
        let (head, rest) = self.bytes.split_at(self.head_len);
        let (body, trailers) = rest.split_at(rest.len() - self.trailers_len);
        [head, body, trailers]
    }
}
