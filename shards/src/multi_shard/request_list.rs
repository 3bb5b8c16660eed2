//! A list of requests for one shard, stored contiguously.
//!
//! A pipeline of any length needs only a few allocations per shard, and the buffers return with the
//! replies for reuse. `B` is the type that holds large arguments without copying them: `Blob`
//! within a shard, and its `Send` form between shards.

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::command::{Args, CommandSpec, Span};
use crate::store::{Blob, KeyHash};

/// Estimated size of a request with a short value.
const SHORT_REQUEST: usize = 128;
/// Estimated size of a short reply, such as `+OK` or a small number.
const SHORT_REPLY: usize = 8;
/// Maximum buffer size of a pooled list. Larger ones are freed.
const MAX_POOLED_BYTES: usize = 64 << 10;

/// Requests for one shard, with the buffer for their replies.
#[derive(Debug)]
pub struct RequestList<B = Blob> {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// The large arguments of all requests, each with its argument index within its request.
    blobs: Vec<(u32, B)>,
    requests: Vec<Head>,
    /// The concatenated replies. `ends` has the end offset of each.
    pub(super) replies: Vec<u8>,
    pub(super) ends: Vec<usize>,
}

/// The header of one request in a [`RequestList`]. Its arguments start where those of the previous
/// request end.
#[derive(Clone, Copy, Debug)]
struct Head {
    spec: &'static CommandSpec,
    first: Option<KeyHash>,
    spans_end: u32,
    blobs_end: u32,
}

/// A request borrowed from a [`RequestList`].
#[derive(Debug)]
pub(super) struct ListedRequest<'a> {
    pub(super) spec: &'static CommandSpec,
    /// Hash of the first key, if known.
    pub(super) first: Option<KeyHash>,
    pub(super) args: Args<'a>,
}

impl Default for RequestList {
    fn default() -> Self {
        let (bytes, spans, blobs, requests) = Default::default();
        let (replies, ends) = Default::default();
        Self { bytes, spans, blobs, requests, replies, ends }
    }
}

impl<B> RequestList<B> {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Converts each large argument with `convert`, for passing the list between threads.
    pub(super) fn with_blobs<C>(self, mut convert: impl FnMut(B) -> C) -> RequestList<C> {
        let Self { bytes, spans, blobs, requests, replies, ends } = self;
        let blobs = blobs.into_iter().map(|(n, blob)| (n, convert(blob))).collect();
        RequestList { bytes, spans, blobs, requests, replies, ends }
    }

    /// The hash of the first key, if known, of each request in `range`.
    pub(super) fn keys(&self, range: Range<usize>) -> impl Iterator<Item = Option<KeyHash>> {
        self.requests[range].iter().map(|head| head.first)
    }
}

impl RequestList {
    /// Reserves room for `requests` short requests.
    pub(super) fn reserve(&mut self, requests: usize) {
        self.bytes.reserve(SHORT_REQUEST * requests);
        self.spans.reserve(3 * requests);
        self.requests.reserve(requests);
    }

    /// Clears the list for reuse. Returns `None` if its buffers are too large to keep.
    pub(super) fn emptied(mut self) -> Option<Self> {
        let spans = self.spans.capacity() * size_of::<Span>();
        if self.bytes.capacity().max(self.replies.capacity()).max(spans) > MAX_POOLED_BYTES {
            return None;
        }
        let Self { bytes, spans, blobs, requests, replies, ends } = &mut self;
        bytes.clear();
        spans.clear();
        blobs.clear();
        requests.clear();
        replies.clear();
        ends.clear();
        Some(self)
    }

    /// Reserves room for a short reply to each request.
    pub(super) fn reserve_replies(&mut self) {
        self.replies.reserve(SHORT_REPLY * self.len());
        self.ends.reserve(self.len());
    }

    /// Drops the large arguments after execution, on the shard whose store owns them.
    pub(super) fn forget_blobs(&mut self) {
        self.blobs.clear();
    }

    /// Adds a request.
    pub(super) fn push(
        &mut self,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        first: Option<KeyHash>,
    ) {
        args.append_to(&mut self.bytes, &mut self.spans);
        self.blobs.extend(args.blobs().iter().cloned());
        let (spans_end, blobs_end) = (self.spans.len() as u32, self.blobs.len() as u32);
        self.requests.push(Head { spec, first, spans_end, blobs_end });
    }

    /// The request at index `number`.
    pub(super) fn get(&self, number: usize) -> ListedRequest<'_> {
        let Head { spec, first, spans_end, blobs_end } = self.requests[number];
        let before = number.checked_sub(1).map(|n| self.requests[n]);
        let (spans, blobs) =
            before.map_or((0, 0), |head| (head.spans_end as usize, head.blobs_end as usize));
        let spans = &self.spans[spans..spans_end as usize];
        let args = Args::new(&self.bytes, spans, &self.blobs[blobs..blobs_end as usize]);
        ListedRequest { spec, first, args }
    }
}
