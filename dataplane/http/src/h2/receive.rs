//! Splits received bytes into frames, and handles DATA frames, which are never buffered.

use base::time::Nanos;

use super::frame::{self, FrameHeader, HEADER_LEN, MAX_PAYLOAD, flag};
use super::receive_headers::HeaderReader;
use super::stream::RecvState;
use super::{Connection, ConnectionError, ErrorCode, Event, HeadText, PREFACE, Role, StreamId};

/// The result of handling one frame.
pub(super) type Outcome<T> = Result<Option<Event<T>>, ConnectionError>;

/// The position in the peer's byte stream.
#[derive(Debug)]
pub(super) struct FrameReader {
    state: State,
    /// Buffer for a frame header or payload that is split across several reads.
    partial: Vec<u8>,
    pub(super) headers: HeaderReader,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Preface {
        matched: usize,
    },
    FrameHeader,
    /// Reading the payload of a frame other than DATA.
    Payload(FrameHeader),
    PadLength(FrameHeader),
    Data {
        stream: StreamId,
        remaining: usize,
        padding: usize,
        end: bool,
    },
    Padding {
        remaining: usize,
    },
}

/// The output buffers and the current time, passed to frame handlers.
pub(super) struct Io<'a> {
    pub(super) out: &'a mut Vec<u8>,
    pub(super) head: &'a mut HeadText,
    pub(super) now: Nanos,
}

impl FrameReader {
    pub(super) fn new(role: Role, max_list_size: usize) -> Self {
        let state =
            if role == Role::Server { State::Preface { matched: 0 } } else { State::FrameHeader };
        Self { state, partial: Vec::new(), headers: HeaderReader::new(max_list_size) }
    }

    pub(super) fn shrink(&mut self) {
        self.partial.shrink_to_fit();
        self.headers.shrink();
    }
}

/// Takes `len` bytes from `input`, in place if they are all there. Otherwise collects them in
/// `partial`, which the caller clears after it has used them.
#[inline]
fn gather<'a: 'b, 'b>(
    partial: &'b mut Vec<u8>,
    input: &mut &'a [u8],
    len: usize,
) -> Option<&'b [u8]> {
    if partial.is_empty() && input.len() >= len {
        return input.split_off(..len);
    }
    partial.extend_from_slice(input.split_off(..input.len().min(len - partial.len()))?);
    (partial.len() == len).then_some(partial)
}

impl<T: Copy> Connection<T> {
    /// Reads `input` from `*at` up to the next event, and advances `*at`. Returns `None` once all
    /// input is consumed.
    ///
    /// # Errors
    /// If the connection cannot continue. Pass the error to [`Connection::fail`].
    pub fn receive(
        &mut self,
        input: &[u8],
        at: &mut usize,
        out: &mut Vec<u8>,
        head: &mut HeadText,
        now: Nanos,
    ) -> Outcome<T> {
        let mut io = Io { out, head, now };
        let mut rest = &input[*at..];
        loop {
            let needs_no_input = matches!(
                self.reader.state,
                State::Payload(FrameHeader { len: 0, .. }) | State::Data { remaining: 0, .. }
            );
            if rest.is_empty() && !needs_no_input {
                self.refill_connection(io.out);
                return Ok(None);
            }
            let event = self.step(&mut rest, *at, &mut io)?;
            *at = input.len() - rest.len();
            if event.is_some() {
                return Ok(event);
            }
        }
    }

    /// Whether the peer's preface or a header block is still incomplete.
    pub fn awaits_head(&self) -> bool {
        !self.peer.has_arrived
            || self.reader.headers.is_incomplete()
            || matches!(self.reader.state, State::Payload(FrameHeader { kind: frame::HEADERS, .. }))
    }

    /// The buffered bytes of an incomplete frame and header block.
    pub fn unparsed(&self) -> usize {
        self.reader.partial.len() + self.reader.headers.fragment_bytes()
    }

    /// Advances by one state. `offset` is the position of `rest` in the caller's input.
    #[inline]
    fn step(&mut self, rest: &mut &[u8], offset: usize, io: &mut Io<'_>) -> Outcome<T> {
        let mut take = |max: usize| rest.split_off(..max.min(rest.len())).unwrap_or_default();
        match self.reader.state {
            State::Preface { matched } => {
                let bytes = take(PREFACE.len() - matched);
                if !PREFACE[matched..].starts_with(bytes) {
                    return Err(ConnectionError::Protocol("invalid preface"));
                }
                let matched = matched + bytes.len();
                self.reader.state = if matched < PREFACE.len() {
                    State::Preface { matched }
                } else {
                    State::FrameHeader
                };
                Ok(None)
            }
            State::FrameHeader => {
                let bytes = gather(&mut self.reader.partial, rest, HEADER_LEN);
                let Some(header) = bytes.and_then(<[u8]>::first_chunk).map(FrameHeader::parse)
                else {
                    return Ok(None);
                };
                self.reader.partial.clear();
                self.begin_frame(header, io)
            }
            State::Payload(header) => {
                let mut partial = std::mem::take(&mut self.reader.partial);
                let payload = gather(&mut partial, rest, header.len);
                let outcome = payload.map(|payload| self.handle_frame(header, payload, io));
                if outcome.is_some() {
                    partial.clear();
                    self.reader.state = State::FrameHeader;
                }
                self.reader.partial = partial;
                outcome.unwrap_or(Ok(None))
            }
            State::PadLength(header) => self.begin_data(header, Some(take(1)[0].into()), io),
            State::Data { stream, remaining, padding, end } => {
                let len = take(remaining).len();
                self.reader.state = match remaining - len {
                    0 => State::Padding { remaining: padding }.or_next_frame(),
                    remaining => State::Data { stream, remaining, padding, end },
                };
                Ok(self.deliver_data(stream, offset..offset + len, end && len == remaining))
            }
            State::Padding { remaining } => {
                let remaining = remaining - take(remaining).len();
                self.reader.state = State::Padding { remaining }.or_next_frame();
                Ok(None)
            }
        }
    }

    fn begin_frame(&mut self, header: FrameHeader, io: &mut Io<'_>) -> Outcome<T> {
        if !self.peer.has_arrived && (header.kind != frame::SETTINGS || header.has(flag::ACK)) {
            return Err(ConnectionError::Protocol("the first frame must be SETTINGS"));
        }
        if self.reader.headers.is_incomplete() != (header.kind == frame::CONTINUATION) {
            return Err(ConnectionError::Protocol("CONTINUATION must follow its HEADERS"));
        }
        match header.kind {
            _ if header.len > MAX_PAYLOAD => return Err(ConnectionError::FrameSize),
            frame::DATA if !header.has(flag::PADDED) => return self.begin_data(header, None, io),
            frame::DATA if header.len == 0 => return Err(ConnectionError::FrameSize),
            frame::DATA => self.reader.state = State::PadLength(header),
            _ => self.reader.state = State::Payload(header),
        }
        Ok(None)
    }

    /// Checks a DATA frame before its data arrives.
    fn begin_data(
        &mut self,
        header: FrameHeader,
        padding: Option<usize>,
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        self.reject_idle(header.stream)?;
        let len = header.len.checked_sub(padding.map_or(0, |padding| padding + 1));
        let len = len.ok_or(ConnectionError::Protocol("padding exceeds the frame"))?;
        let (stream, end) = (header.stream, header.has(flag::END_STREAM));
        self.reader.state =
            State::Data { stream, remaining: len, padding: padding.unwrap_or(0), end };
        self.windows.received += header.len as i64;
        self.windows.last_data_at = io.now;
        let index = self.position(stream);
        if len == 0 && !(end && index.is_some()) {
            self.charge_control(1, io.now)?;
        }
        let Some(index) = index else {
            if self.may_be_in_flight(stream) {
                return Ok(None);
            }
            return self.stream_error(stream, ErrorCode::STREAM_CLOSED, io);
        };
        let recv = &mut self.streams[index].recv;
        let breaks_length = |left: u64| left < len as u64 || end && left != len as u64;
        let code = match recv.state {
            RecvState::Closed => ErrorCode::STREAM_CLOSED,
            RecvState::Head { .. } => ErrorCode::PROTOCOL_ERROR,
            _ if header.len > recv.window as usize => ErrorCode::FLOW_CONTROL_ERROR,
            _ if recv.remaining.is_some_and(breaks_length) => ErrorCode::PROTOCOL_ERROR,
            RecvState::Body => {
                recv.window -= header.len as u32;
                recv.remaining = recv.remaining.map(|left| left - len as u64);
                if end && recv.is_discarded {
                    self.acknowledge_discarded(io.out);
                }
                return Ok(None);
            }
        };
        self.stream_error(stream, code, io)
    }

    fn deliver_data(
        &mut self,
        id: StreamId,
        range: std::ops::Range<usize>,
        end: bool,
    ) -> Option<Event<T>> {
        let index = self.position(id)?;
        let context = self.streams[index].context;
        let unconsumed = &mut self.streams[index].recv.unconsumed;
        *unconsumed = unconsumed.saturating_add(range.len() as u32);
        if end {
            self.close_recv(index);
        }
        context.map(|context| Event::Data { context, range, end })
    }
}

impl State {
    /// Returns the state for reading the next frame header if no padding remains to be skipped, and
    /// otherwise `self`.
    fn or_next_frame(self) -> Self {
        if matches!(self, Self::Padding { remaining: 0 }) { Self::FrameHeader } else { self }
    }
}
