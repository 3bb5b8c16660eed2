//! Handles HTTP/2 control frames and stream errors.

use base::time::Nanos;

use super::connection::{SHUTDOWN_PING, Shutdown, TableSize};
use super::frame::{self, FrameHeader, MAX_PAYLOAD, flag, setting, u31};
use super::hpack::DEFAULT_TABLE_SIZE;
use super::receive::{Io, Outcome};
use super::stream::{MAX_WINDOW, RecvState, SendState};
use super::{Connection, ConnectionError, ErrorCode, Event, Role, StreamId};

fn exactly<const N: usize>(payload: &[u8]) -> Result<[u8; N], ConnectionError> {
    payload.try_into().map_err(|_| ConnectionError::FrameSize)
}

impl<T: Copy> Connection<T> {
    /// Handles a complete frame of any type but DATA.
    pub(super) fn handle_frame(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        let needs_stream = match header.kind {
            frame::HEADERS | frame::CONTINUATION | frame::PRIORITY | frame::RST_STREAM => {
                Some(true)
            }
            frame::SETTINGS | frame::PING | frame::GOAWAY => Some(false),
            _ => None,
        };
        if needs_stream == Some(header.stream == StreamId::CONNECTION) {
            return Err(ConnectionError::Protocol("wrong stream for this type of frame"));
        }
        match header.kind {
            frame::HEADERS => return self.on_headers(header, payload, io),
            frame::CONTINUATION => return self.on_continuation(header, payload, io),
            frame::RST_STREAM => return self.on_reset(header.stream, exactly(payload)?, io.now),
            frame::WINDOW_UPDATE => {
                return self.on_window_update(header.stream, exactly(payload)?, io);
            }
            frame::PUSH_PROMISE => return Err(ConnectionError::Protocol("push is disabled")),
            // A long SETTINGS frame costs as much as several short ones.
            _ => self.charge_control(1 + (payload.len() / 64) as u32, io.now)?,
        }
        match header.kind {
            frame::SETTINGS => self.on_settings(header, payload, io.out),
            frame::PRIORITY => self.on_priority(header.stream, payload, io),
            frame::PING => {
                let payload = exactly::<8>(payload)?;
                if !header.has(flag::ACK) {
                    frame::write(io.out, frame::PING, flag::ACK, header.stream, &payload);
                } else if payload == SHUTDOWN_PING && self.shutdown == Shutdown::Announced {
                    self.shut_down(io.out);
                }
                Ok(None)
            }
            frame::GOAWAY => {
                let [a, b, c, d, ..] =
                    *payload.first_chunk::<8>().ok_or(ConnectionError::FrameSize)?;
                self.peer.goaway = Some(StreamId(u31([a, b, c, d])));
                Ok(Some(Event::GoAway))
            }
            _ => Ok(None),
        }
    }

    fn on_reset(&mut self, id: StreamId, code: [u8; 4], now: Nanos) -> Outcome<T> {
        self.reject_idle(id)?;
        if self.role == Role::Server {
            self.budget.charge_reset(now)?;
        }
        let context = self.position(id).and_then(|index| self.remove(index));
        let code = ErrorCode(u32::from_be_bytes(code));
        Ok(context.map(|context| Event::Reset { context, code, by_peer: true }))
    }

    /// Validates and ignores a PRIORITY frame, since priorities are deprecated.
    fn on_priority(&mut self, id: StreamId, payload: &[u8], io: &mut Io<'_>) -> Outcome<T> {
        let error = match *payload {
            [a, b, c, d, _] if u31([a, b, c, d]) != id.0 => return Ok(None),
            [_, _, _, _, _] => ConnectionError::Protocol("a stream depends on itself"),
            _ => ConnectionError::FrameSize,
        };
        // RST_STREAM must not be sent on an idle stream.
        self.reject_idle(id).map_err(|_| error)?;
        self.stream_error(id, error.code(), io)
    }

    fn on_window_update(
        &mut self,
        id: StreamId,
        increment: [u8; 4],
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        if self.role == Role::Server {
            self.budget.charge_window_update(io.now)?;
        }
        let increment = i64::from(u31(increment));
        let window = if id == StreamId::CONNECTION {
            &mut self.windows.send
        } else {
            self.reject_idle(id)?;
            let Some(index) = self.position(id) else { return Ok(None) };
            &mut self.streams[index].send.window
        };
        *window += increment;
        let error = match increment {
            0 => ConnectionError::Protocol("WINDOW_UPDATE of 0"),
            _ if *window > MAX_WINDOW => ConnectionError::FlowControl,
            _ => return Ok(None),
        };
        if id == StreamId::CONNECTION {
            Err(error)
        } else {
            self.stream_error(id, error.code(), io)
        }
    }

    fn on_settings(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Outcome<T> {
        let (settings, rest) = payload.as_chunks::<6>();
        if !rest.is_empty() || header.has(flag::ACK) && !payload.is_empty() {
            return Err(ConnectionError::FrameSize);
        }
        if header.has(flag::ACK) {
            return Ok(None);
        }
        for &[high, low, ref value @ ..] in settings {
            self.apply_setting(u16::from_be_bytes([high, low]), u32::from_be_bytes(*value))?;
        }
        frame::write(out, frame::SETTINGS, flag::ACK, StreamId::CONNECTION, &[]);
        Ok((!std::mem::replace(&mut self.peer.has_arrived, true)).then_some(Event::Ready))
    }

    fn apply_setting(&mut self, id: u16, value: u32) -> Result<(), ConnectionError> {
        match id {
            setting::HEADER_TABLE_SIZE
                if (value as usize) < DEFAULT_TABLE_SIZE
                    && self.peer.table_size == TableSize::Default =>
            {
                self.peer.table_size = TableSize::Lowered;
            }
            setting::ENABLE_PUSH if value > u32::from(self.role == Role::Server) => {
                return Err(ConnectionError::Protocol("invalid SETTINGS_ENABLE_PUSH"));
            }
            setting::MAX_FRAME_SIZE if !(MAX_PAYLOAD..1 << 24).contains(&(value as usize)) => {
                return Err(ConnectionError::Protocol("invalid SETTINGS_MAX_FRAME_SIZE"));
            }
            setting::MAX_CONCURRENT_STREAMS => self.peer.max_streams = value,
            setting::MAX_HEADER_LIST_SIZE => self.peer.max_header_list = value,
            setting::INITIAL_WINDOW_SIZE => {
                let old = std::mem::replace(&mut self.peer.initial_window, value);
                let mut largest = i64::from(value);
                for stream in &mut self.streams {
                    stream.send.window += i64::from(value) - i64::from(old);
                    largest = largest.max(stream.send.window);
                }
                if largest > MAX_WINDOW {
                    return Err(ConnectionError::FlowControl);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Resets a stream because of a stream error by the peer.
    #[cold]
    pub(super) fn stream_error(
        &mut self,
        id: StreamId,
        code: ErrorCode,
        io: &mut Io<'_>,
    ) -> Outcome<T> {
        self.budget.charge_reset(io.now)?;
        frame::write_reset(io.out, id, code);
        self.recent_resets.add(id);
        let context = self.position(id).and_then(|index| self.remove(index));
        Ok(context.map(|context| Event::Reset { context, code, by_peer: false }))
    }

    /// Closes the receiving half of a stream, after the peer has sent END_STREAM.
    #[inline]
    pub(super) fn close_recv(&mut self, index: usize) {
        let stream = &mut self.streams[index];
        stream.recv.state = RecvState::Closed;
        if stream.send.state == SendState::Closed {
            self.remove(index);
        }
    }

    /// Fails if the stream is idle, that is, was never opened. Without server push, all even IDs
    /// are idle.
    #[inline]
    pub(super) fn reject_idle(&self, id: StreamId) -> Result<(), ConnectionError> {
        let is_idle = id.0.is_multiple_of(2) || id > self.last_stream;
        if is_idle { Err(ConnectionError::Protocol("frame on an idle stream")) } else { Ok(()) }
    }

    /// Whether the peer may have sent a frame on this closed stream before it knew of the close.
    pub(super) fn may_be_in_flight(&self, id: StreamId) -> bool {
        self.role == Role::Client
            || self.recent_resets.may_contain(id)
            || matches!(self.shutdown, Shutdown::Final(last) if id > last)
    }

    /// Counts a control frame against the connection's frame flood limit. Backends are exempt,
    /// since gRPC servers send many PINGs to a busy client.
    pub(super) fn charge_control(
        &mut self,
        tokens: u32,
        now: Nanos,
    ) -> Result<(), ConnectionError> {
        if self.role == Role::Server { self.budget.charge_control(tokens, now) } else { Ok(()) }
    }
}
