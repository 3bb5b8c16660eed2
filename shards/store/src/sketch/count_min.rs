//! Count-Min sketches (Cormode and Muthukrishnan, 2005), with counters of 32 bits.

use super::Probes;
use crate::journal::Bytes;

/// Size of the header before the counters: width, depth and total count.
pub const HEADER_BYTES: usize = 16;
/// The byte offset of the total count in a Count-Min sketch's buffer.
pub const COUNT_OFFSET: usize = 8;
/// Maximum number of rows of a sketch. Each update visits all of them.
pub const MAX_DEPTH: u32 = 1_100;

/// The width and depth of a Count-Min sketch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dimensions {
    /// Counters in each row.
    pub width: u32,
    /// Number of rows.
    pub depth: u32,
}

impl Dimensions {
    /// The dimensions of a Count-Min sketch for the given accuracy (CMS.INITBYPROB): an estimate is
    /// too high by more than `error` times the total count with a probability of at most
    /// `probability`.
    pub fn for_error(error: f64, probability: f64) -> Self {
        Self { width: (2.0 / error).ceil() as u32, depth: (-probability.log2()).ceil() as u32 }
    }

    /// Size in bytes of a sketch with these dimensions.
    pub fn bytes(self) -> usize {
        (self.width as usize * self.depth as usize).saturating_mul(4).saturating_add(HEADER_BYTES)
    }

    /// Encodes the dimensions as the first bytes of a sketch's buffer.
    pub fn encode(self) -> Vec<u8> {
        [self.width, self.depth].map(u32::to_le_bytes).concat()
    }
}

/// A validated view of a Count-Min sketch's buffer.
#[derive(Clone, Copy, Debug)]
pub struct Counters<'a> {
    /// The sketch's width and depth.
    pub dimensions: Dimensions,
    /// The sum of all increments.
    pub count: u64,
    /// All counters, row by row.
    pub cells: &'a [[u8; 4]],
}

impl<'a> Counters<'a> {
    /// Validates a buffer as a Count-Min sketch; `None` if it is malformed or incomplete.
    pub fn open(buffer: &'a [u8]) -> Option<Self> {
        let mut rest = Bytes(buffer);
        let dimensions = Dimensions { width: rest.u32()?, depth: rest.u32()? };
        let (count, cells) = (rest.u64()?, rest.0.as_chunks().0);
        let is_valid = !cells.is_empty() && dimensions.depth <= MAX_DEPTH;
        (is_valid && dimensions.bytes() == buffer.len()).then_some(Self {
            dimensions,
            count,
            cells,
        })
    }

    /// The offset and value of an item's counter in each row.
    pub fn of(&self, mut item: Probes) -> impl Iterator<Item = (usize, u32)> + use<'a> {
        let (width, cells) = (u64::from(self.dimensions.width), self.cells);
        (0..u64::from(self.dimensions.depth)).map(move |row| {
            let index = (row * width + item.next(width)) as usize;
            (HEADER_BYTES + 4 * index, u32::from_le_bytes(cells[index]))
        })
    }

    /// Estimates an item's count. The estimate is never below the true count.
    pub fn estimate(&self, item: Probes) -> u32 {
        self.of(item).map(|(_, value)| value).min().unwrap_or(0)
    }
}
