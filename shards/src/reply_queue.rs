//! Keeps a connection's replies in request order.
//!
//! A forwarded request leaves a *pending reply*, and later replies are held behind it until it
//! completes. The queue has no limits of its own: the caller counts [`ReplyQueue::len`] as pending
//! output, and [`ReplyQueue::pending`] as requests in flight.
//!
//! ```text
//! requests:   GET a     GET b      PING      GET c     GET d      PING
//!             local     remote     local     remote    remote     local
//! replies:   `ready` | pending0 |  held   | pending1| pending2 |  held
//!                       ^                              ^ completed early: set aside
//!                       completed: it and all up to the next one go to `ready`
//! ```

#![forbid(unsafe_code)]

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use store::{Blob, pace};

use crate::reply::{Protocol, Reply};

/// Number of consumed bytes from which a reply queue's buffer is compacted, provided that they make
/// up at least half of it.
const COMPACT_FROM: usize = 4096;

/// Buffer capacity that an empty queue keeps for reuse: enough for a thousand requests.
const RETAINED_BYTES: usize = 64 << 10;

/// The wrapping sequence number of a pending reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seq(u32);

impl Seq {
    /// Wraps a raw reply sequence number, for callers that number replies without a `ReplyQueue`.
    pub fn numbered(number: u32) -> Self {
        Self(number)
    }

    /// The raw sequence number.
    pub fn number(self) -> u32 {
        self.0
    }
}

/// An encoded reply from another shard or from a command that completed later.
#[derive(Debug, Default)]
pub struct EncodedReply<'a> {
    /// The encoded reply, without the bytes of large values. They are [moved](pace::transfer).
    pub bytes: &'a mut [u8],
    /// Large values that are referenced instead of copied, each with the offset in `bytes` at which
    /// it is inserted, in ascending order.
    pub blobs: Vec<(usize, Blob)>,
}

impl<'a> From<&'a mut [u8]> for EncodedReply<'a> {
    fn from(bytes: &'a mut [u8]) -> Self {
        Self { bytes, blobs: Vec::new() }
    }
}

impl EncodedReply<'_> {
    fn len(&self) -> usize {
        self.bytes.len() + self.blobs.iter().map(|(_, blob)| blob.len()).sum::<usize>()
    }
}

/// Puts a client's replies back into request order, when some come later from other shards and
/// others are produced at once.
#[derive(Debug, Default)]
pub struct ReplyQueue {
    /// Sequence number of the oldest pending reply.
    first: u32,
    /// Sequence number of the next pending reply to reserve. Equals `first` when none is pending.
    next: u32,
    /// The queue's buffers, allocated with the first pending reply.
    waiting: Option<Box<Waiting>>,
}

const _: () = assert!(size_of::<ReplyQueue>() == 16, "it sits in every idle connection");

impl ReplyQueue {
    /// Whether no reply is pending, so that new replies can go straight to the client's output
    /// buffer.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Number of pending replies, including those that completed early.
    pub fn pending(&self) -> usize {
        self.next.wrapping_sub(self.first) as usize
    }

    /// Bytes of replies that are buffered until earlier pending replies complete.
    #[inline]
    pub fn len(&self) -> usize {
        self.waiting.as_ref().map_or(0, |waiting| waiting.encoded.len() + waiting.early.pending)
    }

    /// The part of [`Self::len`] that consists of references to large values.
    pub fn large_value_bytes(&self) -> usize {
        self.waiting.as_ref().map_or(0, |waiting| {
            waiting.encoded.reply.large_value_bytes() + waiting.early.pending - waiting.early.live
        })
    }

    /// Reserves the place of a reply that comes later.
    pub fn reserve(&mut self) -> Seq {
        let seq = Seq(self.next);
        self.next = self.next.wrapping_add(1);
        assert!(self.next != self.first, "fewer than 2^32 replies are owed");
        let waiting = self.waiting.get_or_insert_default();
        waiting.pending.push_back(PendingReply { before: waiting.encoded.cut(), early: None });
        seq
    }

    /// The buffer into which to encode a reply that is produced right now: the client's output
    /// `ready`, or the queue's own buffer while earlier replies are pending.
    ///
    /// If HELLO changes the RESP version of the queue's buffer, `ready` gets the change too. A
    /// `Mark` in the buffer stays valid until the next [`Self::complete`].
    #[inline]
    pub fn buffer<'a>(&'a mut self, ready: &'a mut Reply) -> &'a mut Reply {
        if self.is_empty() {
            return ready;
        }
        let encoded = &mut self.waiting.as_mut().expect("a reply is pending").encoded;
        encoded.agree_on_protocol(ready);
        &mut encoded.reply
    }

    /// Completes a pending reply, and moves all replies that are now in order to `ready`. Panics if
    /// `seq` is not pending.
    pub fn complete(&mut self, seq: Seq, part: EncodedReply<'_>, ready: &mut Reply) {
        let index = seq.0.wrapping_sub(self.first) as usize;
        assert!(index < self.pending(), "a pending reply is completed once");
        let waiting = self.waiting.as_mut().expect("a reply is pending");
        if index > 0 {
            return waiting.complete_early(index, part);
        }
        splice(ready, part.bytes, part.blobs);
        let closed = waiting.complete_first(ready);
        self.first = self.first.wrapping_add(closed);
        if waiting.pending.is_empty() && waiting.footprint() > RETAINED_BYTES {
            self.waiting = None;
        }
    }

    /// Frees the buffers of an empty queue, as for an idle connection.
    pub fn release(&mut self) {
        if self.is_empty() {
            self.waiting = None;
        }
    }
}

/// The buffers and bookkeeping that a reply queue needs only while replies are pending.
#[derive(Debug, Default)]
struct Waiting {
    pending: VecDeque<PendingReply>,
    encoded: EncodedReplies,
    early: EarlyReplies,
}

#[derive(Debug)]
struct PendingReply {
    /// The size of the locally produced replies between the previous pending reply and this one.
    before: Extent,
    /// The reply, if it completed before earlier pending replies.
    early: Option<EarlyReply>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Extent {
    bytes: usize,
    blobs: usize,
}

/// A reply that completed before earlier pending replies, and waits for them.
#[derive(Debug)]
struct EarlyReply {
    at: usize,
    len: usize,
    blobs: Vec<(usize, Blob)>,
}

impl Waiting {
    fn complete_early(&mut self, index: usize, part: EncodedReply<'_>) {
        let pending = &mut self.pending[index];
        assert!(pending.early.is_none(), "a pending reply is completed once");
        pending.early = Some(self.early.put(part));
    }

    /// Removes the first pending reply and the completed ones after it, and moves their output to
    /// `ready`. Returns how many were removed.
    fn complete_first(&mut self, ready: &mut Reply) -> u32 {
        let mut closed = 0;
        loop {
            self.pending.pop_front();
            closed += 1;
            let Some(pending) = self.pending.front_mut() else {
                self.encoded.move_all(ready);
                return closed;
            };
            self.encoded.move_some(pending.before, ready);
            let Some(early) = pending.early.take() else { return closed };
            self.early.take(early, ready);
            self.early.compact(&mut self.pending);
        }
    }

    fn footprint(&self) -> usize {
        self.pending.capacity() * size_of::<PendingReply>()
            + self.encoded.reply.bytes.capacity()
            + self.early.bytes.capacity()
    }
}

/// Locally produced replies that wait for earlier pending replies, as a queue in one buffer.
#[derive(Debug, Default)]
struct EncodedReplies {
    reply: Reply,
    /// Length of the buffer's prefix that has been moved to the client's output.
    moved: usize,
    /// The size that the buffer had reached when the last pending reply was reserved.
    last_cut: Extent,
    /// The protocol of the buffer when [`ReplyQueue::buffer`] last returned it.
    last_protocol: Protocol,
}

impl EncodedReplies {
    fn len(&self) -> usize {
        self.reply.len() - self.moved
    }

    /// Marks the position of a new pending reply, and returns the size of the replies buffered
    /// since the previous one.
    fn cut(&mut self) -> Extent {
        let last = self.last_cut;
        self.last_cut = Extent { bytes: self.reply.bytes.len(), blobs: self.reply.blobs.len() };
        Extent { bytes: self.last_cut.bytes - last.bytes, blobs: self.last_cut.blobs - last.blobs }
    }

    fn move_some(&mut self, n: Extent, ready: &mut Reply) {
        let blobs = self.reply.blobs.drain(..n.blobs).map(|(at, blob)| (at - self.moved, blob));
        splice(ready, &mut self.reply.bytes[self.moved..self.moved + n.bytes], blobs);
        self.moved += n.bytes;
        self.last_cut.blobs -= n.blobs;
        if self.moved >= COMPACT_FROM && self.moved * 2 >= self.reply.bytes.len() {
            self.reply.bytes.drain(..self.moved);
            self.reply.blobs.iter_mut().for_each(|(at, _)| *at -= self.moved);
            self.last_cut.bytes -= self.moved;
            self.moved = 0;
        }
    }

    /// Moves all held replies to `ready`, once the last pending reply has completed.
    fn move_all(&mut self, ready: &mut Reply) {
        self.agree_on_protocol(ready);
        let blobs = self.reply.blobs.drain(..).map(|(at, blob)| (at - self.moved, blob));
        splice(ready, &mut self.reply.bytes[self.moved..], blobs);
        self.reply.bytes.clear();
        (self.moved, self.last_cut) = (0, Extent::default());
    }

    /// Synchronizes the RESP version of this buffer and `ready`. If HELLO has changed it in one of
    /// them, that version wins.
    fn agree_on_protocol(&mut self, ready: &mut Reply) {
        if self.reply.protocol == self.last_protocol {
            self.reply.protocol = ready.protocol;
        } else {
            ready.protocol = self.reply.protocol;
        }
        self.last_protocol = ready.protocol;
    }
}

/// Replies that completed out of order. They share one buffer, and can be removed in any order.
#[derive(Debug, Default)]
struct EarlyReplies {
    bytes: Vec<u8>,
    /// Bytes of `bytes` that still belong to a pending reply.
    live: usize,
    /// Total size of the buffered out-of-order replies, including large values.
    pending: usize,
}

impl EarlyReplies {
    fn put(&mut self, part: EncodedReply<'_>) -> EarlyReply {
        let len = part.bytes.len();
        self.pending += part.len();
        self.live += len;
        // An empty reply gets offset 0, which stays in bounds after compaction.
        let at = if len > 0 { self.bytes.len() } else { 0 };
        pace::transfer(&mut self.bytes, part.bytes);
        EarlyReply { at, len, blobs: part.blobs }
    }

    fn take(&mut self, early: EarlyReply, ready: &mut Reply) {
        let bytes = &mut self.bytes[early.at..early.at + early.len];
        let part = EncodedReply { bytes, blobs: early.blobs };
        self.pending -= part.len();
        self.live -= early.len;
        splice(ready, part.bytes, part.blobs);
    }

    /// Compacts the buffer once most of its bytes have been consumed.
    fn compact(&mut self, pending: &mut VecDeque<PendingReply>) {
        let (len, dead) = (self.bytes.len(), self.bytes.len() - self.live);
        if self.live == 0 {
            self.bytes.clear();
        } else if dead >= COMPACT_FROM && dead >= self.live {
            let early = pending.iter_mut().filter_map(|pending| pending.early.as_mut());
            for early in early.filter(|early| early.len > 0) {
                let at = self.bytes.len() - len;
                self.bytes.extend_from_within(early.at..early.at + early.len);
                early.at = at;
            }
            self.bytes.drain(..len);
            debug_assert_eq!(self.bytes.len(), self.live, "every byte belongs to a pending reply");
        }
    }
}

/// Appends an encoded reply, with the large values that it references, to the client's output
/// `ready`.
fn splice(ready: &mut Reply, bytes: &mut [u8], blobs: impl IntoIterator<Item = (usize, Blob)>) {
    let offset = ready.bytes.len();
    pace::transfer(&mut ready.bytes, bytes);
    ready.blobs.extend(blobs.into_iter().map(|(at, blob)| (at + offset, blob)));
}
