//! Reads the peer's unidirectional streams (RFC 9114 section 6.2, RFC 9204 section 4.2).

use super::frame::{self, Fragment, FrameReader, VarintReader, read_varint};
use super::{Budget, ConnectionError, StreamInput};
use crate::h2::Role;

pub(super) const CONTROL_STREAM: u64 = 0x0;
const PUSH_STREAM: u64 = 0x1;
const ENCODER_STREAM: u64 = 0x2;
const DECODER_STREAM: u64 = 0x3;

/// Maximum payload of a control frame that we interpret.
const MAX_PAYLOAD_BYTES: u64 = 1 << 10;
/// The only encoder instruction that needs no dynamic table.
const SET_CAPACITY_TO_ZERO: u8 = 0x20;

/// Whether a unidirectional stream is to be read further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Pass further bytes of the stream to the reader.
    Read,
    /// The stream has ended or has an unknown type. Ask the peer to stop sending.
    Stop,
}

/// The parser of all unidirectional streams that the peer of one connection opens.
#[derive(Debug)]
pub struct ControlReader {
    /// The streams whose type is incomplete. QUIC's limit of open streams bounds them.
    untyped: Vec<(u64, VarintReader)>,
    /// The ID of the stream of each known type.
    typed: [Option<u64>; 4],
    control: ControlStream,
    /// Whether the decoder stream is within the integer of an instruction.
    is_within_instruction: bool,
}

#[derive(Debug)]
struct ControlStream {
    /// Our own role.
    role: Role,
    frames: FrameReader,
    payload: Vec<u8>,
    has_settings: bool,
    goaway: Option<u64>,
    max_push_id: u64,
}

impl ControlReader {
    /// Creates the reader for an endpoint that has `role` itself.
    pub fn new(role: Role) -> Self {
        let control = ControlStream {
            role,
            frames: FrameReader::default(),
            payload: Vec::new(),
            has_settings: false,
            goaway: None,
            max_push_id: 0,
        };
        Self { untyped: Vec::new(), typed: [None; 4], control, is_within_instruction: false }
    }

    /// The ID in the peer's latest GOAWAY.
    pub fn goaway(&self) -> Option<u64> {
        self.control.goaway
    }

    /// Parses the next bytes of the stream `id`. A reset counts as the stream's end.
    ///
    /// # Errors
    /// If the connection must be closed.
    pub fn read(
        &mut self,
        id: u64,
        input: StreamInput<'_>,
        budget: &mut Budget,
    ) -> Result<Interest, ConnectionError> {
        let mut bytes = input.bytes;

        let kind = match self.typed.iter().position(|stream| *stream == Some(id)) {
            Some(kind) => kind as u64,
            None => match self.read_type(id, &mut bytes, input.is_last) {
                Some(kind) if kind <= DECODER_STREAM => self.register(id, kind)?,
                None if !input.is_last => return Ok(Interest::Read),
                _ => return budget.charge_control(1).map(|()| Interest::Stop),
            },
        };

        budget.charge_bytes(bytes.len())?;
        match kind {
            CONTROL_STREAM => self.control.read(bytes, budget)?,
            ENCODER_STREAM if bytes.iter().all(|byte| *byte == SET_CAPACITY_TO_ZERO) => {}
            ENCODER_STREAM => return Err(ConnectionError::EncoderStream),
            _ => self.read_decoder_instructions(bytes)?,
        }

        if input.is_last { Err(ConnectionError::ClosedCriticalStream) } else { Ok(Interest::Read) }
    }

    fn read_type(&mut self, id: u64, bytes: &mut &[u8], is_last: bool) -> Option<u64> {
        let position = self.untyped.iter().position(|(stream, _)| *stream == id);
        let mut varint = position.map(|at| self.untyped.swap_remove(at).1).unwrap_or_default();

        let kind = varint.read(bytes);
        if kind.is_none() && !is_last {
            self.untyped.push((id, varint));
        }
        kind
    }

    fn register(&mut self, id: u64, kind: u64) -> Result<u64, ConnectionError> {
        // Clients cannot push, and we never allow a server to.
        if kind == PUSH_STREAM || self.typed[kind as usize].replace(id).is_some() {
            return Err(ConnectionError::StreamCreation(kind));
        }
        Ok(kind)
    }

    /// Accepts only Stream Cancellation, since our encoder sends nothing to acknowledge.
    fn read_decoder_instructions(&mut self, bytes: &[u8]) -> Result<(), ConnectionError> {
        for byte in bytes {
            self.is_within_instruction = match *byte {
                byte if self.is_within_instruction => byte >= 0x80,
                byte @ 0x40..0x80 => byte == 0x7f,
                _ => return Err(ConnectionError::DecoderStream),
            };
        }
        Ok(())
    }
}

impl ControlStream {
    fn read(&mut self, mut bytes: &[u8], budget: &mut Budget) -> Result<(), ConnectionError> {
        while let Some(Fragment { kind, bytes: part, frame_len, is_complete }) =
            self.frames.next(&mut bytes)
        {
            if frame_len.is_some() {
                budget.charge_control(1)?;
                self.check_order(kind)?;
            }
            if !matches!(
                kind,
                frame::SETTINGS | frame::GOAWAY | frame::MAX_PUSH_ID | frame::CANCEL_PUSH
            ) {
                continue;
            }
            if frame_len.is_some_and(|len| len > MAX_PAYLOAD_BYTES) {
                return Err(ConnectionError::Limit("control frame size"));
            }

            self.payload.extend_from_slice(part);
            if is_complete {
                let payload = std::mem::take(&mut self.payload);
                match kind {
                    frame::SETTINGS => check_settings(&payload)?,
                    _ => self.on_id(kind, &payload)?,
                }
            }
        }
        Ok(())
    }

    fn check_order(&mut self, kind: u64) -> Result<(), ConnectionError> {
        let is_first = !std::mem::replace(&mut self.has_settings, true);
        match kind {
            frame::SETTINGS if is_first => Ok(()),
            _ if is_first => Err(ConnectionError::MissingSettings),
            frame::GOAWAY | frame::CANCEL_PUSH => Ok(()),
            // MAX_PUSH_ID and PRIORITY_UPDATE come from clients.
            frame::MAX_PUSH_ID.. if self.role == Role::Server => Ok(()),
            _ if frame::is_known(kind) => Err(ConnectionError::UnexpectedFrame(kind)),
            _ => Ok(()),
        }
    }

    /// Handles a frame whose payload is one ID.
    fn on_id(&mut self, kind: u64, mut payload: &[u8]) -> Result<(), ConnectionError> {
        let id = read_varint(&mut payload).filter(|_| payload.is_empty());
        let id = id.ok_or(ConnectionError::MalformedFrame)?;

        let is_valid = match kind {
            frame::GOAWAY => {
                let has_right_type = self.role == Role::Server || id.is_multiple_of(4);
                has_right_type && self.goaway.replace(id).is_none_or(|earlier| id <= earlier)
            }
            frame::MAX_PUSH_ID => std::mem::replace(&mut self.max_push_id, id) <= id,
            _ => false, // no push was promised, so none can be cancelled
        };
        if is_valid { Ok(()) } else { Err(ConnectionError::InvalidId(kind)) }
    }
}

/// Validates SETTINGS. None of their values changes what we send.
fn check_settings(mut payload: &[u8]) -> Result<(), ConnectionError> {
    let mut seen = Vec::new();
    while !payload.is_empty() {
        let id = read_varint(&mut payload).ok_or(ConnectionError::MalformedFrame)?;
        read_varint(&mut payload).ok_or(ConnectionError::MalformedFrame)?;

        let is_of_http2 = matches!(id, 0x0 | 0x2..=0x5);
        if is_of_http2 || seen.contains(&id) {
            return Err(ConnectionError::InvalidSetting(id));
        }
        seen.push(id);
    }
    Ok(())
}
