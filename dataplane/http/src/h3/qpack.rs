//! QPACK without a dynamic table (RFC 9204).
//!
//! We announce a table capacity of 0, so no field section waits for another stream, and a
//! connection keeps no state. Integers, strings and the Huffman code are those of HPACK.

use super::ConnectionError;
use super::static_table::STATIC_TABLE;
use crate::h2::hpack::{self, FIELD_OVERHEAD, HpackError, encode};

/// The start of a field section without dynamic references: Required Insert Count and Base are 0.
pub const SECTION_PREFIX: [u8; 2] = [0, 0];

const INDEXED_STATIC: u8 = 0xc0;
const STATIC_NAME: u8 = 0x50;
const STATIC_NAME_NEVER_INDEXED: u8 = 0x70;
const LITERAL_NAME: u8 = 0x20;

/// Why a field section cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QpackError {
    /// The section refers to the dynamic table.
    #[error("reference to the dynamic table")]
    DynamicReference,
    /// An integer, a string or an index is invalid.
    #[error(transparent)]
    Encoding(#[from] HpackError),
    /// The decoded fields exceed the caller's limit.
    #[error("field section too large")]
    TooLarge,
}

impl From<QpackError> for ConnectionError {
    fn from(error: QpackError) -> Self {
        Self::Decompression(error)
    }
}

/// Calls `field` with the name and value of each field in `section`.
///
/// # Errors
/// If the section is invalid, or larger than `max_size` (RFC 9114 section 4.2.2).
pub fn decode(
    mut section: &[u8],
    max_size: usize,
    scratch: &mut Vec<u8>,
    mut field: impl FnMut(&[u8], &[u8]),
) -> Result<(), QpackError> {
    let required_insert_count = hpack::integer(&mut section, 8)?;
    let has_negative_base = section.first().is_some_and(|byte| *byte >= 0x80);
    hpack::integer(&mut section, 7)?;
    if required_insert_count > 0 || has_negative_base {
        return Err(QpackError::DynamicReference);
    }

    let mut size = 0;
    while let [first, ..] = *section {
        scratch.clear();
        let (name, value) = match first {
            0xc0.. => static_entry(hpack::integer(&mut section, 6)?)?,
            0x50..0x60 | 0x70..0x80 => {
                let (name, _) = static_entry(hpack::integer(&mut section, 4)?)?;
                hpack::string(&mut section, 7, scratch)?;
                (name, &scratch[..])
            }
            0x20..0x40 => {
                hpack::string(&mut section, 3, scratch)?;
                let name_len = scratch.len();
                hpack::string(&mut section, 7, scratch)?;
                scratch.split_at(name_len)
            }
            _ => return Err(QpackError::DynamicReference),
        };

        size += name.len() + value.len() + FIELD_OVERHEAD;
        if size > max_size {
            return Err(QpackError::TooLarge);
        }
        field(name, value);
    }
    Ok(())
}

fn static_entry(index: usize) -> Result<(&'static [u8], &'static [u8]), HpackError> {
    let (name, value) = STATIC_TABLE.get(index).ok_or(HpackError::Index)?;
    Ok((name.as_bytes(), value.as_bytes()))
}

/// Appends a field whose name is in lower case.
#[inline]
pub fn encode_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    if let Some(index) = field_index(name, value) {
        return out.push(INDEXED_STATIC | index);
    }

    // Later hops must not compress credentials either (RFC 9204 section 7.1.3).
    let is_secret = matches!(name, b"authorization" | b"cookie" | b"set-cookie");
    match name_index(name) {
        Some(index) if is_secret => encode::integer(out, STATIC_NAME_NEVER_INDEXED, 4, index),
        Some(index) => encode::integer(out, STATIC_NAME, 4, index),
        None => {
            encode::integer(out, LITERAL_NAME, 3, name.len());
            out.extend_from_slice(name);
        }
    }
    encode::string(out, value);
}

/// The index of a common field in the static table.
#[inline]
fn field_index(name: &[u8], value: &[u8]) -> Option<u8> {
    Some(match (name, value) {
        (b":path", b"/") => 1,
        (b":method", b"GET") => 17,
        (b":method", b"POST") => 20,
        (b":scheme", b"https") => 23,
        (b":status", b"200") => 25,
        _ => return None,
    })
}

/// The index of a common name in the static table.
#[inline]
fn name_index(name: &[u8]) -> Option<usize> {
    Some(match name {
        b":authority" => 0,
        b":path" => 1,
        b"age" => 2,
        b"content-length" => 4,
        b"cookie" => 5,
        b"date" => 6,
        b"etag" => 7,
        b"last-modified" => 10,
        b"link" => 11,
        b"location" => 12,
        b"set-cookie" => 14,
        b":method" => 15,
        b":scheme" => 22,
        b":status" => 24,
        b"accept" => 29,
        b"accept-encoding" => 31,
        b"accept-ranges" => 32,
        b"cache-control" => 36,
        b"content-encoding" => 42,
        b"content-type" => 44,
        b"vary" => 59,
        b"authorization" => 84,
        b"server" => 92,
        b"user-agent" => 95,
        _ => return None,
    })
}
