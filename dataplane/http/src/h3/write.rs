//! Writes frames. Heads and trailers are given as well-formed HTTP/1.1 text.

use super::frame::{self, write_varint};
use super::{control, qpack};
use crate::h2::from_text;
use crate::write::Scheme;

/// The ID in a server's first GOAWAY, which rejects no request yet (RFC 9114 section 5.2).
pub const MAX_REQUEST_STREAM: u64 = (1 << 62) - 4;
/// Maximum bytes that a frame adds to its payload.
pub const FRAMING_BYTES: usize = 9;

const SETTING_MAX_FIELD_SECTION_SIZE: u64 = 0x6;

/// Begins a control stream with its type and our SETTINGS. Those of QPACK keep their default of 0.
pub fn control_stream(out: &mut Vec<u8>, max_head_bytes: usize) {
    let mut settings = Vec::new();
    write_varint(&mut settings, SETTING_MAX_FIELD_SECTION_SIZE);
    write_varint(&mut settings, max_head_bytes as u64);

    write_varint(out, control::CONTROL_STREAM);
    frame::write(out, frame::SETTINGS, &settings);
}

/// Says that no request from the stream `first_rejected` on will be processed.
pub fn goaway(out: &mut Vec<u8>, first_rejected: u64) {
    let mut payload = Vec::new();
    write_varint(&mut payload, first_rejected);

    frame::write(out, frame::GOAWAY, &payload);
}

/// Writes a request head, whose first header must be Host.
pub fn request(out: &mut Vec<u8>, text: &[u8]) {
    headers(out, |out| from_text::request(out, text, Scheme::Https, qpack::encode_field));
}

/// Writes an interim or final response head.
pub fn response(out: &mut Vec<u8>, text: &[u8]) {
    headers(out, |out| from_text::response(out, text, qpack::encode_field));
}

/// Writes header lines as trailers.
pub fn trailers(out: &mut Vec<u8>, lines: &[u8]) {
    headers(out, |out| from_text::fields(out, lines, qpack::encode_field));
}

/// Writes body data, unless it is empty.
#[inline]
pub fn data(out: &mut Vec<u8>, bytes: &[u8]) {
    if !bytes.is_empty() {
        frame::write(out, frame::DATA, bytes);
    }
}

#[inline]
fn headers(out: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    // The length always takes four bytes, so that it can be filled in afterwards.
    out.extend_from_slice(&[frame::HEADERS as u8, 0, 0, 0, 0]);
    let start = out.len();

    out.extend_from_slice(&qpack::SECTION_PREFIX);
    encode(out);

    let len = (out.len() - start) as u32 | 0x8000_0000;
    out[start - 4..start].copy_from_slice(&len.to_be_bytes());
}
