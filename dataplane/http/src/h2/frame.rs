//! The layout of frames (RFC 9113 sections 4.1 and 6).

#![allow(missing_docs, reason = "the names are those of the RFC")]

use super::{ErrorCode, StreamId};

pub const HEADER_LEN: usize = 9;
/// Maximum frame payload that is sent or accepted: the default of SETTINGS_MAX_FRAME_SIZE.
pub const MAX_PAYLOAD: usize = 16_384;

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PUSH_PROMISE: u8 = 5;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

/// Frame flags (RFC 9113 section 6).
pub mod flag {
    pub const END_STREAM: u8 = 0x01;
    pub const ACK: u8 = 0x01;
    pub const END_HEADERS: u8 = 0x04;
    pub const PADDED: u8 = 0x08;
    pub const PRIORITY: u8 = 0x20;
}

/// Identifiers of SETTINGS parameters (RFC 9113 section 6.5.2).
pub mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const MAX_HEADER_LIST_SIZE: u16 = 6;
}

/// The nine-byte header of an HTTP/2 frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    pub len: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: StreamId,
}

impl FrameHeader {
    #[inline]
    pub fn parse(&[a, b, c, kind, flags, ref stream @ ..]: &[u8; HEADER_LEN]) -> Self {
        Self {
            len: u32::from_be_bytes([0, a, b, c]) as usize,
            kind,
            flags,
            stream: StreamId(u31(*stream)),
        }
    }

    #[inline]
    pub fn encode(self) -> [u8; HEADER_LEN] {
        let ([_, a, b, c], [d, e, f, g]) =
            ((self.len as u32).to_be_bytes(), self.stream.0.to_be_bytes());
        [a, b, c, self.kind, self.flags, d, e, f, g]
    }

    #[inline]
    pub fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// A 31-bit integer whose reserved bit is ignored.
#[inline]
pub(super) fn u31(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & 0x7fff_ffff
}

/// Appends a whole frame.
#[inline]
pub fn write(out: &mut Vec<u8>, kind: u8, flags: u8, stream: StreamId, payload: &[u8]) {
    out.extend_from_slice(&FrameHeader { len: payload.len(), kind, flags, stream }.encode());
    out.extend_from_slice(payload);
}

pub fn write_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    let (len, stream) = (6 * settings.len(), StreamId::CONNECTION);
    out.extend_from_slice(&FrameHeader { len, kind: SETTINGS, flags: 0, stream }.encode());
    for (id, value) in settings {
        out.extend_from_slice(&id.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

pub fn write_reset(out: &mut Vec<u8>, stream: StreamId, code: ErrorCode) {
    write(out, RST_STREAM, 0, stream, &code.0.to_be_bytes());
}

pub fn write_window_update(out: &mut Vec<u8>, stream: StreamId, increment: u32) {
    write(out, WINDOW_UPDATE, 0, stream, &increment.to_be_bytes());
}

pub fn write_goaway(out: &mut Vec<u8>, last: StreamId, code: ErrorCode, debug: &str) {
    let payload = [&last.0.to_be_bytes(), &code.0.to_be_bytes(), debug.as_bytes()].concat();
    write(out, GOAWAY, 0, StreamId::CONNECTION, &payload);
}

/// Appends the header block that `encode` writes, as HEADERS and any CONTINUATION frames.
#[inline]
pub fn write_headers(
    out: &mut Vec<u8>,
    stream: StreamId,
    end_stream: bool,
    encode: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    encode(out);
    let block_len = out.len() - start - HEADER_LEN;
    let is_whole = block_len <= MAX_PAYLOAD;
    let flags =
        (u8::from(end_stream) * flag::END_STREAM) | (u8::from(is_whole) * flag::END_HEADERS);
    let header = FrameHeader { len: block_len.min(MAX_PAYLOAD), kind: HEADERS, flags, stream };
    out[start..][..HEADER_LEN].copy_from_slice(&header.encode());
    if !is_whole {
        let rest = out.split_off(start + HEADER_LEN + MAX_PAYLOAD);
        let mut fragments = rest.chunks(MAX_PAYLOAD).peekable();
        while let Some(fragment) = fragments.next() {
            let flags = if fragments.peek().is_none() { flag::END_HEADERS } else { 0 };
            write(out, CONTINUATION, flags, stream, fragment);
        }
    }
}
