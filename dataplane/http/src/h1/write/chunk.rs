//! Writes the chunked transfer coding (RFC 9112 section 7.1).

use super::value;
use crate::Sender;
use crate::bytes;
use crate::fields::is_x_forwarded;
use crate::h1::scan::{self, Line};

/// Appends one chunk. Writes nothing for empty `data`, since a chunk of size 0 ends the body.
pub fn chunk(out: &mut Vec<u8>, data: &[u8]) {
    if data.is_empty() {
        return;
    }
    out.reserve(data.len() + 20);
    chunk_size(out, data.len() as u64);
    out.extend_from_slice(data);
    out.extend_from_slice(b"\r\n");
}

/// Appends a chunk's size line, for data that is sent without copying. The caller writes the CRLF
/// after the data. `size` must not be 0.
pub fn chunk_size(out: &mut Vec<u8>, size: u64) {
    debug_assert!(size > 0, "a chunk of size 0 ends the body");
    let mut shift = (size.max(1).ilog2() / 4) * 4;
    loop {
        out.push(b"0123456789abcdef"[(size >> shift & 0xf) as usize]);
        if shift == 0 {
            break;
        }
        shift -= 4;
    }
    out.extend_from_slice(b"\r\n");
}

/// Appends the last chunk and the trailers, and returns the number of dropped trailers. `trailers`
/// is the section from [`crate::BodyEvent::End`], or empty if the peer accepts none.
///
/// Drops framing, routing, authentication and content headers (RFC 9110 section 6.5.1), and
/// hop-by-hop headers (section 7.6.1), including those in `named`
/// ([`crate::Fields::connection_options`]).
pub fn last_chunk(out: &mut Vec<u8>, trailers: &[u8], named: &[u8]) -> usize {
    out.reserve(trailers.len() + 5);
    out.extend_from_slice(b"0\r\n");
    let dropped = self::trailers(out, trailers, named);
    out.extend_from_slice(b"\r\n");
    dropped
}

/// Appends the lines of a trailer section that [`last_chunk`] would forward, without the empty line.
#[inline]
pub fn trailers(out: &mut Vec<u8>, trailers: &[u8], named: &[u8]) -> usize {
    if trailers.is_empty() {
        return 0;
    }
    let (mut at, mut dropped) = (0, 0);
    let mut keeps = false;
    // The section was already validated, and the lenient server rules accept trailers of both
    // senders.
    loop {
        match scan::field_line(trailers, at, Sender::Server) {
            Ok(Line::Field { field, next }) => {
                let name = field.name.of(trailers);
                let hop = bytes::members(named).any(|one| is_same_name(one, name));
                keeps = field.known.in_trailer() && !hop && !is_x_forwarded(name);
                if keeps {
                    super::field(out, name, field.value.of(trailers));
                } else {
                    dropped += 1;
                }
                at = next;
            }
            Ok(Line::Fold { value: more, next }) => {
                if keeps {
                    out.truncate(out.len() - 2);
                    out.push(b' ');
                    value(out, more.of(trailers));
                }
                at = next;
            }
            _ => return dropped,
        }
    }
}

/// Whether two header names are equal for a CGI-style server, which reads `_` as `-`.
#[must_use]
pub fn is_same_name(one: &[u8], other: &[u8]) -> bool {
    let normal = |byte: &u8| if *byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
    one.len() == other.len() && one.iter().map(normal).eq(other.iter().map(normal))
}
