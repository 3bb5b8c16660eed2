//! A copy of the request body, for an error route or an `X-Accel-Redirect` that keeps the method.

use crate::buffering::BufferedBody;
use crate::exchange::{Exchange, Request};

/// Maximum bytes of a body that can be sent to the next rule after a backend has taken them,
/// unless the body was buffered or spooled.
const MAX_KEPT_BYTES: usize = 64 << 10;
/// The capacity that the copy keeps for the next request.
const RETAINED_BYTES: usize = 4 << 10;

/// The bytes of a request's body that were read so far.
#[derive(Debug, Default)]
pub(super) struct KeptBody {
    data: Vec<u8>,
    /// The share of the memory for buffered bodies that an earlier rule has reserved for `data`.
    reservation: Option<BufferedBody>,
    /// Whether the request's rule may need the copy.
    pub(super) is_wanted: bool,
    /// Whether the body has ended with trailers, which are not kept.
    has_trailers: bool,
    /// Whether the request has lost its body in an earlier step.
    is_dropped: bool,
}

impl KeptBody {
    /// Resets this state for another request, keeping its buffer.
    pub(super) fn recycled(mut self) -> Self {
        self.release();
        Self { data: self.data, ..Self::default() }
    }

    /// Frees the copy, once no further rule can get it.
    pub(super) fn release(&mut self) {
        self.data.clear();
        self.data.shrink_to(RETAINED_BYTES);
        (self.reservation, self.is_wanted) = (None, false);
    }

    /// Takes over the reservation of the rule that the request leaves, if the copy depends on it.
    pub(super) fn keep_reservation(&mut self, buffered: &mut Option<BufferedBody>) {
        if self.reservation.is_none() && self.data.len() > MAX_KEPT_BYTES {
            self.reservation = buffered.take();
        }
    }

    /// Whether the next rule can get the whole body. `may_resend` says whether that includes the
    /// bytes that were read for the last attempt.
    pub(super) fn is_available(&self, request: &Request, may_resend: bool) -> bool {
        if request.early_body.spooled.is_some() {
            return may_resend || request.body_bytes == 0;
        }

        self.is_dropped || self.is_whole(request) && (may_resend || self.data.is_empty())
    }

    pub(super) fn discard(&mut self) {
        self.release();
        self.is_dropped = true;
    }

    fn is_whole(&self, request: &Request) -> bool {
        self.data.len() as u64 == request.body_bytes && !self.has_trailers
    }
}

impl Exchange {
    /// Whether the body is being copied, so that it cannot be spliced.
    #[inline]
    pub(crate) fn keeps_body(&self) -> bool {
        let body = self.routing.reroute.as_ref().map(|state| &state.body);
        body.is_some_and(|body| body.is_wanted && body.is_whole(&self.request))
            && self.request.early_body.spooled.is_none()
    }

    /// The bytes of the body that were read for an earlier rule, and that the next one gets.
    pub(crate) fn kept_body_len(&self) -> u64 {
        let kept = self.routing.reroute.as_ref().map_or(0, |state| state.body.data.len() as u64);
        kept + self.request.early_body.spooled.as_ref().map_or(0, |upload| upload.len())
    }

    /// Copies a chunk of the body, before it is counted.
    #[inline]
    pub(crate) fn keep_body_data(&mut self, data: &[u8]) {
        if !self.keeps_body() {
            return;
        }
        let buffered = self.routing.filters.as_ref().and_then(|it| it.state.buffered.as_ref());
        let max_bytes = buffered.map_or(0, BufferedBody::reserved_bytes).max(MAX_KEPT_BYTES);
        if let Some(state) = &mut self.routing.reroute
            && state.body.data.len() + data.len() <= max_bytes
        {
            state.body.data.extend_from_slice(data);
        }
    }

    /// Records that the body has ended with `trailers`, a trailer section that may have no field.
    pub(crate) fn keep_body_end(&mut self, trailers: &[u8]) {
        if let Some(state) = &mut self.routing.reroute {
            state.body.has_trailers = !trailers.trim_ascii().is_empty();
        }
    }
}

impl super::Rerouting {
    /// The bytes of the body that were read for an earlier rule, and precede the client's next ones.
    pub(crate) fn kept_body(&self) -> &[u8] {
        &self.body.data
    }
}
