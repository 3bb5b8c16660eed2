//! The replies of a part in one buffer, so that their coordinator reads consecutive cache lines.
//!
//! ```text
//! reply    offset of its end (8) | the encoded reply, without the bytes of large values
//! ```

#![forbid(unsafe_code)]

use std::collections::VecDeque;

use store::{Blob, ExportedBlob, pace};

use crate::multi_shard::{FromThread, ToThread};
use crate::reply::Reply;

const HEADER_BYTES: usize = size_of::<usize>();

/// The encoded replies of a part.
#[derive(Debug, Default)]
pub(super) struct ReplyBuffer {
    bytes: Vec<u8>,
    /// Large values of the replies, with their offsets in `bytes`.
    lent: VecDeque<(usize, ExportedBlob)>,
    /// The offset of the first reply that the coordinator has not taken.
    taken: usize,
    /// The offset up to which the pages of taken replies have been offered to the system.
    discarded: usize,
    /// Whether there are large values, or so many bytes that a second copy may not fit.
    is_large: bool,
}

/// Appends replies to the bytes of a [`ReplyBuffer`].
pub(super) struct ReplyWriter {
    /// Receives the current reply.
    pub(super) out: Reply,
    header: usize,
}

impl ReplyWriter {
    #[inline(always)]
    pub(super) fn begin_reply(&mut self) {
        self.header = self.out.bytes.len();
        self.out.bytes.extend_from_slice(&[0; HEADER_BYTES]);
    }

    #[inline(always)]
    pub(super) fn end_reply(&mut self) {
        let end = self.out.bytes.len().to_ne_bytes();
        self.out.bytes[self.header..][..HEADER_BYTES].copy_from_slice(&end);
    }
}

impl ReplyBuffer {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Lends the bytes to a writer, until [`Self::finish`].
    pub(super) fn writer(&mut self) -> ReplyWriter {
        let out = Reply { bytes: std::mem::take(&mut self.bytes), ..Reply::default() };
        ReplyWriter { out, header: 0 }
    }

    /// Takes the replies of `writer`, and lends their large values to the coordinator.
    pub(super) fn finish(&mut self, writer: ReplyWriter, packer: &mut ToThread<'_>) {
        let Reply { bytes, blobs, .. } = writer.out;

        self.bytes = bytes;
        self.lent.extend(blobs.into_iter().map(|(at, blob)| (at, packer.exports.export(blob))));
        self.is_large = !self.lent.is_empty() || self.bytes.len() > pace::DISCARDED_BYTES;
    }

    /// Takes the next reply, without its large values.
    #[inline(always)]
    pub(super) fn take(&mut self) -> &mut [u8] {
        let header = self.bytes[self.taken..].first_chunk().expect("each request has a reply");
        let start = self.taken + HEADER_BYTES;

        self.taken = usize::from_ne_bytes(*header);
        &mut self.bytes[start..self.taken]
    }

    /// Appends the next reply to `out`.
    #[inline(always)]
    pub(super) fn copy_next(&mut self, unpacker: FromThread<'_>, out: &mut Reply) {
        if self.is_large {
            self.move_next(unpacker, out);
        } else {
            pace::extend(&mut out.bytes, self.take());
        }
    }

    #[inline(never)]
    fn move_next(&mut self, unpacker: FromThread<'_>, out: &mut Reply) {
        let start = self.taken + HEADER_BYTES;
        let offset = out.bytes.len();
        base::audit::exempt(|| pace::transfer(&mut out.bytes, self.take()));

        if self.taken - self.discarded >= pace::DISCARDED_BYTES {
            pace::discard(&mut self.bytes, self.discarded..self.taken);
            self.discarded = self.taken;
        }

        let count = self.lent.iter().take_while(|(at, _)| *at < self.taken).count();
        for (at, lent) in self.lent.drain(..count) {
            out.blobs.push((at - start + offset, Blob::imported(lent, unpacker.releases)));
        }
    }

    /// Drops the replies, and returns their large values to the home.
    pub(super) fn discard(&mut self, unpacker: FromThread<'_>) {
        self.lent.drain(..).for_each(|(_, lent)| drop(Blob::imported(lent, unpacker.releases)));
        self.clear();
    }

    /// Empties the buffer. Its large values must have been taken.
    pub(super) fn clear(&mut self) {
        debug_assert!(self.lent.is_empty(), "all large values were taken");
        self.bytes.clear();
        self.taken = 0;
        self.discarded = 0;
    }
}
