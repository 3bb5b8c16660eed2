//! Length-prefixed strings packed into a byte buffer.
//!
//! Callers define what the strings mean (fields, members, elements) and their order.
//!
//! ```text
//! string = length | bytes                   length = u8, or 255 and a u32 from 255 bytes on
//! framed = length | bytes | length again, for backward traversal:
//!                           u8, or a u32 and 255
//! ```

#![forbid(unsafe_code)]

use std::ops::Range;

use crate::pace;

/// The marker byte for a string length of 255 or more, which is encoded in 32 bits instead of one
/// byte. The length follows the marker in a length prefix, and precedes it in a length suffix.
const LONG: u8 = u8::MAX;
/// Encoded size of a length of 255 or more.
const LONG_BYTES: usize = 5;

/// An empty string with a 32-bit length, which no user's string is encoded as. It begins a packed
/// hash or set that has exceeded the limits of Redis' compact encoding.
pub(in crate::store) const MARKER: [u8; LONG_BYTES] = [LONG, 0, 0, 0, 0];

/// Encoded size of the length `len`.
const fn prefix(len: usize) -> usize {
    if len < LONG as usize { 1 } else { LONG_BYTES }
}

/// Decodes the length prefix at offset `at`, and returns it with the offset of the payload.
#[inline]
fn length(bytes: &[u8], at: usize) -> (usize, usize) {
    match bytes[at] {
        LONG => (word(bytes, at + 1), at + LONG_BYTES),
        short => (short.into(), at + 1),
    }
}

fn word(bytes: &[u8], at: usize) -> usize {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word) as usize
}

/// Returns the length-prefixed string at offset `at`, and the offset of the next one.
#[inline]
pub(in crate::store) fn string(bytes: &[u8], at: usize) -> (&[u8], usize) {
    let (len, start) = length(bytes, at);
    (&bytes[start..start + len], start + len)
}

/// The end offset of the length-prefixed string at `at`.
#[inline]
pub(in crate::store) fn string_end(bytes: &[u8], at: usize) -> usize {
    let (len, start) = length(bytes, at);
    start + len
}

/// An encoded string length, to be written before or after the string's bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Length {
    bytes: [u8; LONG_BYTES],
    size: u8,
}

impl Length {
    /// Encodes a length prefix.
    #[inline]
    pub(in crate::store) fn before(len: usize) -> Self {
        let [a, b, c, d] = (len as u32).to_le_bytes();
        if len < LONG.into() {
            return Self { bytes: [a, 0, 0, 0, 0], size: 1 };
        }
        Self { bytes: [LONG, a, b, c, d], size: LONG_BYTES as u8 }
    }

    /// Encodes the length that follows a string, so that a buffer of strings can be traversed
    /// backwards.
    #[inline]
    pub(in crate::store) fn behind(len: usize) -> Self {
        let mut length = Self::before(len);
        length.bytes[..usize::from(length.size)].rotate_left(1);
        length
    }

    /// The encoded bytes.
    #[inline]
    pub(in crate::store) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.size.into()]
    }
}

/// Appends a length-prefixed string, unless `bytes` would then exceed `max_len`.
pub(in crate::store) fn push_within(bytes: &mut Vec<u8>, string: &[u8], max_len: usize) -> bool {
    let fits = bytes.len() + prefix(string.len()) + string.len() <= max_len;

    if fits {
        bytes.extend_from_slice(Length::before(string.len()).bytes());
        bytes.extend_from_slice(string);
    }
    fits
}

/// Rounds the buffer size `len` up to one of a few capacities, so that the allocator can reuse
/// freed buffers. The result leaves room for the allocator's 8-byte header.
pub(in crate::store) fn room(len: usize) -> usize {
    const WORD: usize = 8;
    let step = if len < 512 { 32 } else { len.next_power_of_two() / 8 };
    (len + WORD).next_multiple_of(step) - WORD
}

/// Copies a buffer, with the capacity that [`splice`] would have given it. Loading builds buffers that
/// way, so a tighter copy would need more memory after a restart.
pub(in crate::store) fn copy(bytes: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(if bytes.is_empty() { 0 } else { room(bytes.len()) });
    pace::extend(&mut copy, bytes);
    copy
}

/// Raises the capacity of a buffer.
///
/// A small buffer gets a new allocation. glibc reallocates within the arena of the old one, which may
/// be that of another thread, and gaps there are of no use to the other values of a shard.
fn grow(bytes: &mut Vec<u8>, capacity: usize) {
    const MAX_COPIED_BYTES: usize = 8 << 10;

    if bytes.len() > MAX_COPIED_BYTES {
        return bytes.reserve_exact(capacity - bytes.len());
    }

    let mut grown = Vec::with_capacity(capacity);
    grown.extend_from_slice(bytes);
    *bytes = grown;
}

/// Replaces the range `gone` with the concatenation of `parts`.
pub(in crate::store) fn splice(bytes: &mut Vec<u8>, gone: Range<usize>, parts: &[&[u8]]) {
    let old = bytes.len();
    let end = gone.start + parts.iter().map(|part| part.len()).sum::<usize>();
    let new = old - gone.end + end;
    if new > bytes.capacity() {
        grow(bytes, room(new));
    }
    if new > old {
        pace::resize(bytes, new, 0);
    }
    bytes.copy_within(gone.end..old, end);
    bytes.truncate(new);
    let mut at = gone.start;
    for part in parts {
        pace::copy(&mut bytes[at..at + part.len()], part);
        at += part.len();
    }
}

/// The string at offset `at`, which is stored with its length both before and after it.
#[inline]
pub(in crate::store) fn framed(bytes: &[u8], at: usize) -> &[u8] {
    string(bytes, at).0
}

/// The end offset of the string at `at`, which is stored with its length both before and after it.
#[inline]
pub(in crate::store) fn frame_end(bytes: &[u8], at: usize) -> usize {
    let (len, start) = length(bytes, at);
    start + len + prefix(len)
}

/// The start offset of the string that ends at `end`, which is stored with its length both before
/// and after it.
#[inline]
pub(in crate::store) fn frame_start(bytes: &[u8], end: usize) -> usize {
    match bytes[end - 1] {
        LONG => end - 2 * LONG_BYTES - word(bytes, end - LONG_BYTES),
        short => end - 2 - usize::from(short),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTHS: [usize; 7] = [0, 1, 3, 254, 255, 256, 70_000];

    #[test]
    fn packed_strings_round_trip() {
        let strings = LENGTHS.map(|len| vec![len as u8; len]);
        let mut bytes = Vec::new();
        for string in &strings {
            bytes.extend_from_slice(Length::before(string.len()).bytes());
            bytes.extend_from_slice(string);
        }
        let mut at = 0;
        for expect in &strings {
            let (found, end) = string(&bytes, at);
            assert!(found == expect && end == string_end(&bytes, at));
            at = end;
        }
        assert_eq!(at, bytes.len());
    }

    #[test]
    fn frames_are_found_from_both_ends() {
        let mut bytes = Vec::new();
        let mut starts = Vec::new();
        for len in LENGTHS {
            starts.push(bytes.len());
            bytes.extend_from_slice(Length::before(len).bytes());
            bytes.resize(bytes.len() + len, 7);
            bytes.extend_from_slice(Length::behind(len).bytes());
        }
        let (mut at, mut end) = (0, bytes.len());
        for (n, start) in starts.iter().enumerate() {
            assert_eq!((at, framed(&bytes, at).len()), (*start, LENGTHS[n]));
            at = frame_end(&bytes, at);
        }
        for start in starts.iter().rev() {
            end = frame_start(&bytes, end);
            assert_eq!(end, *start);
        }
        assert_eq!((at, end), (bytes.len(), 0));
    }
}
