//! A connection's unexecuted input: unread bytes and the incomplete request.
//!
//! Requests that arrive complete are parsed in the receive buffer and never copied here. A large
//! bulk string is received directly into the memory that will hold the value.

#![forbid(unsafe_code)]

use std::mem::MaybeUninit;

use driver::conn::{Pool, ReceivePath};
use driver::{ConnKey, Driver};
use shards::command::{CommandSpec, Framer, Span, lookup, with_room_of};
use shards::room;
use store::{Blob, BlobBuilder, BlobSource};

use super::backlog::Backlog;
use crate::resp::Parser;

/// The buffered input and parser state of a connection.
#[derive(Default)]
pub(in crate::resp_server) struct Input {
    pub(in crate::resp_server) parser: Parser,
    /// The parser state of a memcached client. For such a client, the RESP `parser` only tracks the
    /// position in the input.
    pub(in crate::resp_server) memcached: Framer,
    /// Arguments of the incomplete request, as spans into `unread`.
    pub(in crate::resp_server) spans: Vec<Span>,
    /// Buffered input, starting at the first unexecuted byte.
    pub(in crate::resp_server) unread: Vec<u8>,
    /// Large arguments of the incomplete request, with their argument indexes.
    pub(in crate::resp_server) blobs: Vec<(u32, Blob)>,
    /// The large argument that is being received.
    pub(in crate::resp_server) large: Option<Box<Large>>,
    /// Received bytes that follow all other input, and that the parser has not seen.
    pub(in crate::resp_server) backlog: Backlog,
    pub(in crate::resp_server) path: ReceivePath,
    /// Whether the connection receives one buffer per event loop iteration, to bound its backlog.
    pub(in crate::resp_server) is_throttled: bool,
    /// The command of the request that is being discarded, if it is known.
    pub(in crate::resp_server) discarded: Option<&'static CommandSpec>,
}

/// A large bulk string that is being received.
pub(in crate::resp_server) struct Large {
    builder: BlobBuilder,
    len: usize,
    /// Bytes of the bulk string not yet received.
    missing: usize,
    /// Bytes of the trailing CRLF not yet received.
    line_end: usize,
    /// Whether the terminator received so far matches CRLF.
    has_crlf: bool,
}

const LINE_END: &[u8] = b"\r\n";

impl Large {
    pub(in crate::resp_server) fn new(len: usize, source: &BlobSource) -> Option<Self> {
        let builder = source.receiver(len).ok()?;
        Some(Self { builder, len, missing: len, line_end: LINE_END.len(), has_crlf: true })
    }

    /// Consumes the part of `bytes` that belongs to this bulk string, and returns the rest.
    pub(in crate::resp_server) fn take<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let (own, rest) = bytes.split_at(self.missing.min(bytes.len()));
        self.builder.extend(own);
        self.missing -= own.len();
        let line_end = if self.missing == 0 { self.line_end.min(rest.len()) } else { 0 };
        let expected = &LINE_END[LINE_END.len() - self.line_end..][..line_end];
        self.has_crlf &= rest[..line_end] == *expected;
        self.line_end -= line_end;
        &rest[line_end..]
    }

    /// Reads available bytes of the bulk string and its CRLF directly from the socket. Returns
    /// their number.
    pub(in crate::resp_server) fn read_from(
        &mut self,
        driver: &mut impl Driver,
        key: ConnKey,
    ) -> usize {
        let mut len = 0;
        if self.missing > 0 {
            len = self.builder.extend_with(self.missing, |memory| driver.read_into(key, memory));
            self.missing -= len;
        }
        if self.missing == 0 {
            let mut memory = [MaybeUninit::uninit(); LINE_END.len()];
            let line_end = driver.read_into(key, &mut memory[..self.line_end]);
            len += line_end.len();
            self.take(line_end);
        }
        len
    }

    /// Bytes of the bulk string not yet received.
    pub(in crate::resp_server) fn missing(&self) -> usize {
        self.missing
    }

    /// Bytes of the bulk string received so far.
    pub(in crate::resp_server) fn taken(&self) -> usize {
        self.len - self.missing
    }

    pub(in crate::resp_server) fn is_whole(&self) -> bool {
        self.missing == 0 && self.line_end == 0
    }

    /// Whether the bulk string was terminated by CRLF.
    pub(in crate::resp_server) fn has_crlf(&self) -> bool {
        self.has_crlf
    }

    pub(in crate::resp_server) fn finish(self) -> Blob {
        self.builder.freeze()
    }
}

impl Input {
    /// Whether no input is buffered, so that the next byte starts a request.
    #[inline]
    pub(in crate::resp_server) fn is_empty(&self) -> bool {
        self.can_parse_in_place() && !self.parser.is_discarding()
    }

    /// Whether the parser needs no earlier byte for the next ones.
    #[inline]
    pub(in crate::resp_server) fn can_parse_in_place(&self) -> bool {
        self.unread.is_empty()
            && self.large.is_none()
            && self.backlog.is_empty()
            && !self.memcached.is_skipping()
    }

    /// Bytes that wait to be parsed or executed, excluding large bulk strings.
    pub(in crate::resp_server) fn buffered(&self) -> usize {
        self.unread.len() + self.backlog.len()
    }

    /// Appends received bytes. Returns `false` if all of them belong to a large bulk string that is
    /// still incomplete.
    pub(in crate::resp_server) fn append(&mut self, pool: &mut Pool, mut bytes: &[u8]) -> bool {
        if let Some(large) = &mut self.large {
            bytes = large.take(bytes);
            if !large.is_whole() {
                return false;
            }
            self.large_done();
        }
        self.keep(pool, bytes);
        true
    }

    /// Buffers bytes that cannot be parsed or executed yet.
    #[inline]
    pub(in crate::resp_server) fn keep(&mut self, pool: &mut Pool, bytes: &[u8]) {
        if self.unread.capacity() == 0 {
            self.unread = pool.take();
        }
        store::pace::reserve(&mut self.unread, bytes.len());
        self.unread.extend_from_slice(bytes);
    }

    /// Memory used by the incomplete request and the unread bytes after it.
    pub(in crate::resp_server) fn held(&self) -> usize {
        let large = self.large.as_ref().map_or(0, |large| large.taken());
        let blobs: usize = self.blobs.iter().map(|(_, blob)| blob.len()).sum();
        self.unread.len() + self.spans.len() * size_of::<Span>() + blobs + large
    }

    /// The known length of the incomplete request that begins at `start`. Bytes that the parser has not
    /// seen may belong to later requests.
    pub(in crate::resp_server) fn request_bytes(&self, start: usize) -> usize {
        let blobs: usize = self.blobs.iter().map(|(_, blob)| blob.len()).sum();

        self.parser.position().saturating_sub(start) + self.parser.expected_len() + blobs
    }

    /// The command of the incomplete request, which is being parsed from `bytes`.
    pub(in crate::resp_server) fn command(&self, bytes: &[u8]) -> Option<&'static CommandSpec> {
        let name = self.spans.first().filter(|name| **name != Span::ELSEWHERE)?;

        lookup(bytes.get(name.start as usize..)?.get(..name.len as usize)?)
    }

    /// Appends the completed large bulk string to the current request's arguments.
    pub(in crate::resp_server) fn large_done(&mut self) {
        if let Some(large) = self.large.take() {
            let has_crlf = large.has_crlf();
            self.blobs.push((self.spans.len() as u32, large.finish()));
            self.spans.push(Span::ELSEWHERE);
            self.parser.large_done(self.unread.len(), has_crlf);
        }
    }

    /// Whether the node has room for `len` more bytes, and for the rest of a large argument.
    #[inline]
    pub(in crate::resp_server) fn has_room_for(&self, len: usize) -> bool {
        match &self.large {
            Some(large) => room::take(large.missing),
            None if self.unread.len() < room::STEP_BYTES => true,
            // The spans of short arguments take more than their text.
            None => {
                let bytes = 3 * len + store::pace::growth_copy(&self.unread, len);
                room::take(bytes) || with_room_of(self.command(&self.unread), || room::take(bytes))
            }
        }
    }

    /// Frees the incomplete request, and lets the parser skip its rest. Returns `false` if there is none.
    #[cold]
    pub(in crate::resp_server) fn discard_request(&mut self) -> bool {
        let taken = self.large.as_ref().map_or(0, |it| it.taken() + LINE_END.len() - it.line_end);
        if !self.parser.discard(taken) {
            return false;
        }

        self.discarded = self.command(&self.unread);
        self.large = None;
        self.spans = Vec::new();
        self.blobs = Vec::new();
        true
    }

    /// Drops the first `executed` bytes. No batched request may still reference `unread`.
    #[inline]
    pub(in crate::resp_server) fn compact(&mut self, executed: usize) {
        if executed == 0 {
            return;
        }
        self.unread.drain(..executed);
        self.parser.rebase(executed, &mut self.spans);
    }
}
