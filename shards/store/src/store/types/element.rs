//! An element of a list or a member of a set, which may be stored as a binary integer.

#![forbid(unsafe_code)]

use std::ops::Deref;

use crate::number;

/// Length of the longest 64-bit integer in decimal.
const MAX_DIGITS: usize = 20;

/// The bytes of a list's element or a set's member.
#[derive(Clone, Copy, Debug)]
pub struct Element<'a>(Repr<'a>);

#[derive(Clone, Copy, Debug)]
enum Repr<'a> {
    Borrowed(&'a [u8]),
    /// The decimal text of an integer, from `start` on.
    Digits {
        buffer: [u8; MAX_DIGITS],
        start: u8,
    },
}

impl Element<'_> {
    pub(super) fn integer(number: i64) -> Self {
        let mut buffer = [0; MAX_DIGITS];
        let start = MAX_DIGITS - number::decimal(number, &mut buffer).len();

        Self(Repr::Digits { buffer, start: start as u8 })
    }
}

impl<'a> From<&'a [u8]> for Element<'a> {
    #[inline]
    fn from(bytes: &'a [u8]) -> Self {
        Self(Repr::Borrowed(bytes))
    }
}

impl Deref for Element<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Borrowed(bytes) => bytes,
            Repr::Digits { buffer, start } => &buffer[usize::from(*start)..],
        }
    }
}

/// The fewest bytes that hold `number` in two's complement.
pub(super) fn width_of(number: i64) -> usize {
    let magnitude = if number < 0 { !number } else { number };

    (i64::BITS - magnitude.leading_zeros()) as usize / 8 + 1
}

/// Decodes a little-endian integer of 1 to 8 bytes.
#[inline]
pub(super) fn read_integer(bytes: &[u8]) -> i64 {
    let sign = if bytes[bytes.len() - 1] < 0x80 { 0 } else { -1 };

    bytes.iter().rev().fold(sign, |number, byte| number << 8 | i64::from(*byte))
}
