//! What requests may take when the node's memory is short.
//!
//! A new request is admitted only if there is room for it, and for the responses of the open ones.
//! An admitted request fails only if it grows once all work has run out of room. Before either
//! happens, the proxy gives up the buffers and connections that only save time.

#![forbid(unsafe_code)]

use base::room::{self, Need, STEP_BYTES};
use base::time::Nanos;
use driver::conn::NEW_BUFFER_BYTES;
use http_codec::{Framing, ResponseHead};

use crate::error::ProxyError;
use crate::exchange::{Downstream, ExchangeId};
use crate::{Capacity, HttpProxy};

/// The memory of a request with a short head: its exchange, a buffer and a backend's socket.
const REQUEST_BYTES: usize = 8 << 10;
/// The copies of a request's head: one that waits or is being sent, and one for retries.
const HEAD_COPIES: usize = 2;
/// The memory that is expected for a response.
const RESPONSE_BYTES: usize = NEW_BUFFER_BYTES;
/// A message of this size never fails, since an error response would take about as much.
const SMALL_MESSAGE_BYTES: usize = 1 << 10;
/// How long a backend connection stays idle while memory is short.
const SHORT_IDLE_TIMEOUT: Nanos = Nanos::SECOND;

/// A shard's view of the node's memory.
#[derive(Debug, Default)]
pub(crate) struct CachedRoom {
    /// The bytes that new requests may take before the shard asks for room again.
    credit: usize,
    /// Whether the last turn has ended without room for buffers.
    is_short: bool,
}

impl CachedRoom {
    /// Limits the `deadline` of an idle backend connection.
    #[inline]
    pub(crate) fn idle_deadline(&self, deadline: Nanos, now: Nanos) -> Nanos {
        if self.is_short { deadline.min(now.after(SHORT_IDLE_TIMEOUT)) } else { deadline }
    }
}

impl HttpProxy {
    /// Whether there is room for a new request, whose decoded head has `head_len` bytes.
    #[inline]
    pub(crate) fn admit_request(&mut self, head_len: usize) -> bool {
        let bytes = REQUEST_BYTES + HEAD_COPIES * head_len;

        match self.cached_room.credit.checked_sub(bytes) {
            Some(credit) => {
                self.cached_room.credit = credit;
                true
            }
            None => self.renew_request_credit(bytes),
        }
    }

    #[cold]
    fn renew_request_credit(&mut self, bytes: usize) -> bool {
        // The other shards are taken to be as busy. Many requests may be quiet for hours, and
        // must not keep new ones from a node that is full of keys.
        let open_requests = self.exchanges.open_count() * usize::from(self.cache.shard_count());
        let responses = (open_requests * RESPONSE_BYTES).min(room::unit());
        let has_room = room::left(Need::Relay) > bytes + STEP_BYTES + responses;

        self.cached_room.credit = if has_room { STEP_BYTES } else { 0 };
        has_room
    }

    /// Asks for room for `len` more bytes of a request body.
    #[inline]
    pub(crate) fn admit_request_data(&self, id: ExchangeId, len: usize) -> Result<(), ProxyError> {
        if room::take_unless_exhausted(len.min(STEP_BYTES)) {
            return Ok(());
        }

        // The body of a request that has its response, or was routed again without it, is dropped.
        let exchange = self.exchanges.peek(id).filter(|it| !it.request.is_complete);
        match exchange.filter(|it| it.is_waiting() || it.attempt.upstream.is_some()) {
            Some(exchange) => {
                let early = exchange.request.early_body.pending_bytes() as usize;
                admit_message(early + self.request_backlog(id).bytes + len)
            }
            None => Ok(()),
        }
    }

    /// Asks for room for `len` more bytes of a response body.
    #[inline]
    pub(crate) fn admit_response_data(&self, id: ExchangeId, len: usize) -> Result<(), ProxyError> {
        let Some(exchange) = self.exchanges.peek(id) else { return Ok(()) };
        let is_quic =
            matches!(exchange.downstream, Downstream::Stream(key, _) if key.is_socketless());

        // Other bodies wait in a connection's backlog, and the largest of those is reset first.
        if is_quic || exchange.stream().is_some() { admit_message(len) } else { Ok(()) }
    }

    /// Frees the pooled buffers while memory is short. A burst would otherwise leave them behind,
    /// in the room that the next clients need.
    #[inline]
    pub(crate) fn follow_shortage(&mut self, capacity: Capacity<'_>) {
        let is_limited = capacity.max_unsent_bytes > 0;

        self.cached_room.is_short = is_limited && !room::has(Need::Buffer, 0);
        if self.cached_room.is_short {
            self.io.buffers.release();
        }
    }
}

/// Asks for room for a part of a message that an admitted request is about to copy.
#[inline]
pub(crate) fn admit_message(len: usize) -> Result<(), ProxyError> {
    // More than a step would be claimed, and the proxy never releases a claim.
    if len <= SMALL_MESSAGE_BYTES || room::take_unless_exhausted(len.min(STEP_BYTES)) {
        Ok(())
    } else {
        Err(ProxyError::NoMemory)
    }
}

/// Asks for room for a response. Its head may have expanded from a few received bytes, and the
/// bodies of all streams of a client can arrive before the first one is sent.
#[inline]
pub(crate) fn admit_response(to: Downstream, head: &ResponseHead) -> Result<(), ProxyError> {
    let body_len = match (to, head.body) {
        (Downstream::Http1(_), _) | (Downstream::Stream(..), Framing::None) => 0,
        (Downstream::Stream(..), Framing::Length(len)) => len.min(RESPONSE_BYTES as u64) as usize,
        (Downstream::Stream(..), _) => RESPONSE_BYTES,
        _ => return Ok(()),
    };

    admit_message(head.len + body_len)
}
