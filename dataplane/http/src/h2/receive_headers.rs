//! Assembles and decodes header blocks, which open streams and carry responses and trailers.

use std::ops::Range;

use super::connection::Shutdown;
use super::frame::{FrameHeader, flag, u31};
use super::hpack::Decoder;
use super::receive::{Io, Outcome};
use super::stream::{RecvState, Stream};
use super::to_text::{BlockKind, Summary};
use super::{Connection, ConnectionError, ErrorCode, Event, Role, StreamId};

/// Maximum number of CONTINUATION frames of one header block.
const MAX_CONTINUATIONS: u32 = 128;

#[derive(Debug)]
pub(super) struct HeaderReader {
    decoder: Decoder,
    /// Maximum size of a header block, both encoded and decoded.
    max_size: usize,
    /// The block that awaits CONTINUATION frames, and its fragments so far.
    incomplete: Option<Block>,
    fragments: Vec<u8>,
    /// The most recent range of stream IDs that the client skipped.
    skipped: Range<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Block {
    stream: StreamId,
    end: bool,
    depends_on_itself: bool,
    continuations: u32,
}

impl HeaderReader {
    pub(super) fn new(max_size: usize) -> Self {
        Self {
            decoder: Decoder::default(),
            max_size,
            incomplete: None,
            fragments: Vec::new(),
            skipped: 0..0,
        }
    }

    pub(super) fn is_incomplete(&self) -> bool {
        self.incomplete.is_some()
    }

    pub(super) fn fragment_bytes(&self) -> usize {
        self.fragments.len()
    }

    pub(super) fn shrink(&mut self) {
        self.fragments.shrink_to_fit();
    }
}

impl<T: Copy> Connection<T> {
    pub(super) fn on_headers(
        &mut self,
        header: FrameHeader,
        mut payload: &[u8],
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        let mut take = |flag, len| match header.has(flag) {
            true => payload.split_off(..len).ok_or(ConnectionError::FrameSize),
            false => Ok(&[][..]),
        };
        let padding = take(flag::PADDED, 1)?.first().map_or(0, |len| usize::from(*len));
        let dependency = take(flag::PRIORITY, 5)?.first_chunk().copied().map(u31);
        let len = payload.len().checked_sub(padding);
        let fragment =
            &payload[..len.ok_or(ConnectionError::Protocol("padding exceeds the frame"))?];
        let block = Block {
            stream: header.stream,
            end: header.has(flag::END_STREAM),
            depends_on_itself: dependency == Some(header.stream.0),
            continuations: 0,
        };
        if header.has(flag::END_HEADERS) {
            return self.on_block(block, fragment, io);
        }
        self.reader.headers.incomplete = Some(block);
        self.reader.headers.fragments.extend_from_slice(fragment);
        Ok(None)
    }

    pub(super) fn on_continuation(
        &mut self,
        header: FrameHeader,
        fragment: &[u8],
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        let reader = &mut self.reader.headers;
        let block = reader.incomplete.take().filter(|block| block.stream == header.stream);
        let mut block = block.ok_or(ConnectionError::Protocol("CONTINUATION on another stream"))?;
        block.continuations += 1;
        if block.continuations > MAX_CONTINUATIONS
            || reader.fragments.len() + fragment.len() > reader.max_size
        {
            return Err(ConnectionError::Limit("header block size"));
        }
        reader.fragments.extend_from_slice(fragment);
        if !header.has(flag::END_HEADERS) {
            reader.incomplete = Some(block);
            return Ok(None);
        }
        let fragments = std::mem::take(&mut reader.fragments);
        self.on_block(block, &fragments, io)
    }

    /// Handles a complete header block. Decodes it even on a closed stream, since it may change the
    /// HPACK table.
    fn on_block(&mut self, block: Block, bytes: &[u8], io: &mut Io<'_>) -> Outcome<T> {
        let id = block.stream;
        let is_new = self.role == Role::Server && id > self.last_stream && !id.0.is_multiple_of(2);
        let index = if is_new { None } else { self.reject_idle(id).map(|()| self.position(id))? };
        let kind = match index.map(|index| self.streams[index].recv.state) {
            None if is_new => BlockKind::Request,
            Some(RecvState::Head { .. }) => BlockKind::Response,
            _ => BlockKind::Trailers,
        };
        let reader = &mut self.reader.headers;
        let summary =
            io.head.decode(&mut reader.decoder, bytes, reader.max_size, kind, block.end)?;
        let summary = summary.filter(|_| !block.depends_on_itself);
        match index {
            Some(index) => self.on_open_stream(index, block.end, summary, io),
            None if is_new => self.on_request(block, summary, io),
            None if self.may_be_in_flight(id) => self.charge_control(1, io.now).map(|()| None),
            None if self.reader.headers.skipped.contains(&id.0) => {
                Err(ConnectionError::Protocol("stream identifiers must increase"))
            }
            None => Err(ConnectionError::StreamClosed),
        }
    }

    fn on_request(
        &mut self,
        Block { stream: id, end, .. }: Block,
        summary: Option<Summary>,
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        if id.0 > self.last_stream.0 + 2 {
            self.reader.headers.skipped = self.last_stream.0 + 1..id.0;
        }
        self.last_stream = id;
        if matches!(self.shutdown, Shutdown::Final(_)) {
            return self.charge_control(1, io.now).map(|()| None);
        }
        let Some(summary) = summary.filter(|it| !end || it.content_length.unwrap_or(0) == 0) else {
            return self.stream_error(id, ErrorCode::PROTOCOL_ERROR, io);
        };
        if self.streams.len() >= self.limits.streams as usize {
            return self.stream_error(id, ErrorCode::REFUSED_STREAM, io);
        }
        let state = if end { RecvState::Closed } else { RecvState::Body };
        let mut stream = Stream::new(id, None, state, self.peer.initial_window);
        stream.recv.remaining = summary.content_length;
        self.streams.push_back(stream);
        Ok(Some(Event::Request { stream: id, end }))
    }

    /// Handles a decoded header block on an already open stream: a response head or trailers.
    /// `summary` is `None` if the block is malformed.
    fn on_open_stream(
        &mut self,
        index: usize,
        end: bool,
        summary: Option<Summary>,
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        let Stream { id, context, ref mut recv, .. } = self.streams[index];
        let event = match (recv.state, summary) {
            (RecvState::Closed, _) => return self.stream_error(id, ErrorCode::STREAM_CLOSED, io),
            (RecvState::Head { is_head_request }, Some(Summary { status, content_length })) => {
                if status >= 200 {
                    let has_no_body = is_head_request || matches!(status, 204 | 304);
                    recv.state = RecvState::Body;
                    recv.remaining = if has_no_body { Some(0) } else { content_length };
                }
                context.map(|context| Event::Response { context, end })
            }
            (RecvState::Body, Some(_)) if end => context.map(|context| Event::Trailers { context }),
            _ => return self.stream_error(id, ErrorCode::PROTOCOL_ERROR, io),
        };
        if end {
            if recv.state != RecvState::Body || recv.remaining.unwrap_or(0) > 0 {
                return self.stream_error(id, ErrorCode::PROTOCOL_ERROR, io);
            }
            self.close_recv(index);
        }
        Ok(event)
    }
}
