//! The bytes of one element of a list. Its first and its last byte each give its size.
//!
//! ```text
//! string, below 224 bytes = u8 length | bytes | u8 length
//! longer string           = 255 | u32 length | bytes | u32 length | 255
//! 0 to 255                = 0xE0 + bits 4 to 7 | 0xE0 + bits 0 to 3
//! 256 to 4,095            = 0xF8 + bits 10 and 11 | bits 0 to 7 | 0xF8 + bits 8 and 9
//! other integer           = 0xF0 + (width - 1) | 1 to 8 bytes | 0xF0 + (width - 1)
//! ```

#![forbid(unsafe_code)]

use super::element::{Element, read_integer, width_of};
use crate::number;

const TINY: u8 = 0xE0;
const WIDE: u8 = 0xF0;
const SMALL: u8 = 0xF8;
const LONG: u8 = 0xFF;
/// Size of the tag and the length at each end of a long string.
const LONG_BYTES: usize = 5;

/// Calls `store` with the parts of the frame of `element`.
#[inline]
pub(super) fn encode(element: &[u8], store: impl FnOnce(&[&[u8]])) {
    match number::integer(element) {
        Some(number @ 0..=0xFF) => {
            store(&[&[TINY | (number >> 4) as u8, TINY | (number & 15) as u8]])
        }
        Some(number @ 0x100..=0xFFF) => {
            let [low, high, ..] = number.to_le_bytes();
            store(&[&[SMALL | (high >> 2), low, SMALL | (high & 3)]]);
        }
        Some(number) => {
            let width = width_of(number);
            let tag = [WIDE + (width - 1) as u8];
            store(&[&tag, &number.to_le_bytes()[..width], &tag]);
        }
        None if element.len() < usize::from(TINY) => {
            let len = [element.len() as u8];
            store(&[&len, element, &len]);
        }
        None => {
            let len = (element.len() as u32).to_le_bytes();
            store(&[&[LONG], &len, element, &len, &[LONG]]);
        }
    }
}

/// The element whose frame begins `bytes`.
#[inline]
pub(super) fn decode(bytes: &[u8]) -> Element<'_> {
    match bytes[0] {
        len @ ..TINY => Element::from(&bytes[1..][..usize::from(len)]),
        tag @ TINY..WIDE => Element::integer(i64::from((tag & 15) << 4 | (bytes[1] & 15))),
        tag @ WIDE..SMALL => Element::integer(read_integer(&bytes[1..][..wide_width(tag)])),
        tag @ SMALL..LONG => {
            let high = (tag & 3) << 2 | (bytes[2] & 3);
            Element::integer(u16::from_le_bytes([bytes[1], high]).into())
        }
        LONG => Element::from(&bytes[LONG_BYTES..][..long_length(&bytes[1..])]),
    }
}

/// The end of the frame that starts at `at`.
#[inline]
pub(super) fn end(leaf: &[u8], at: usize) -> usize {
    at + size(leaf[at], || long_length(&leaf[at + 1..]))
}

/// The start of the frame that ends at `end`.
#[inline]
pub(super) fn start(leaf: &[u8], end: usize) -> usize {
    end - size(leaf[end - 1], || long_length(&leaf[end - LONG_BYTES..]))
}

#[inline]
fn size(tag: u8, long_length: impl FnOnce() -> usize) -> usize {
    match tag {
        ..TINY => 2 + usize::from(tag),
        TINY..WIDE => 2,
        WIDE..SMALL => 2 + wide_width(tag),
        SMALL..LONG => 3,
        LONG => 2 * LONG_BYTES + long_length(),
    }
}

fn wide_width(tag: u8) -> usize {
    usize::from(tag - WIDE) + 1
}

fn long_length(bytes: &[u8]) -> usize {
    u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(element: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(element, |parts| bytes = parts.concat());
        bytes
    }

    #[test]
    fn elements_round_trip_and_are_found_from_both_ends() {
        let limits = (0..64).flat_map(|shift| [i64::MAX >> shift, i64::MIN >> shift, 1 << shift]);
        let integers = (-300..5_000).chain(limits).map(|it: i64| it.to_string().into_bytes());
        let strings = [0, 1, 223, 224, 254, 255, 70_000].map(|len| vec![0xFF; len]);
        let not_canonical = ["007", "-0", "+1", "1 ", "9223372036854775808"].map(Vec::from);

        for element in integers.chain(strings).chain(not_canonical) {
            let bytes = frame(&element);

            assert_eq!(*decode(&bytes), *element);
            assert_eq!(end(&bytes, 0), bytes.len());
            assert_eq!(start(&bytes, bytes.len()), 0);
        }
    }

    #[test]
    fn integers_take_no_more_than_in_a_listpack() {
        let sizes = ["127", "4095", "32767", "8388607", "2147483647", "-9223372036854775808"]
            .map(|number| frame(number.as_bytes()).len());

        assert_eq!(sizes, [2, 3, 4, 5, 6, 10]);
    }
}
