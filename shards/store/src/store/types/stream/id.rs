//! IDs of stream entries.

use std::fmt;

/// The ID of a stream entry: a time in milliseconds and a sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// The first part of the ID, normally a Unix time in milliseconds.
    pub ms: u64,
    /// The sequence number among the IDs with the same `ms`.
    pub seq: u64,
}

impl StreamId {
    /// The smallest stream ID, `0-0`, which no entry can have.
    pub const MIN: Self = Self { ms: 0, seq: 0 };
    /// The highest possible ID.
    pub const MAX: Self = Self { ms: u64::MAX, seq: u64::MAX };

    /// The ID as one number, which sorts in the same order.
    pub(crate) fn to_bits(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    pub(crate) fn from_bits(bits: u128) -> Self {
        Self { ms: (bits >> 64) as u64, seq: bits as u64 }
    }

    /// The following ID; `None` for the highest.
    pub fn next(self) -> Option<Self> {
        self.to_bits().checked_add(1).map(Self::from_bits)
    }

    /// The preceding ID; `None` for the lowest.
    pub fn previous(self) -> Option<Self> {
        self.to_bits().checked_sub(1).map(Self::from_bits)
    }

    /// Parses `ms-seq`, or `ms` alone with `default_seq`.
    pub fn parse(text: &[u8], default_seq: u64) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        Some(match text.split_once('-') {
            Some((ms, seq)) => Self { ms: ms.parse().ok()?, seq: seq.parse().ok()? },
            None => Self { ms: text.parse().ok()?, seq: default_seq },
        })
    }

    /// Formats the ID without allocating.
    pub fn format(self, buffer: &mut [u8; 41]) -> &[u8] {
        fn prepend(buffer: &mut [u8], mut start: usize, mut number: u64) -> usize {
            loop {
                start -= 1;
                buffer[start] = b'0' + (number % 10) as u8;
                number /= 10;
                if number == 0 {
                    return start;
                }
            }
        }
        let dash = prepend(buffer, 41, self.seq) - 1;
        buffer[dash] = b'-';
        let start = prepend(buffer, dash, self.ms);
        &buffer[start..]
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}
