//! Scalable Bloom filters (Almeida and others, 2007).
//!
//! A full filter gets another sub-filter (layer) with half the previous one's error rate, so the
//! sum of their error rates stays within the requested rate.

use std::f64::consts::LN_2;

use super::Probes;
use crate::journal::Bytes;
use crate::store::MAX_SKETCH_BYTES;

const HEADER_BYTES: usize = 12;
const LAYER_HEADER_BYTES: usize = 24;
/// Maximum number of sub-filters (layers) of a scalable Bloom filter. A lookup visits all of them.
const MAX_LAYERS: usize = 128;
/// Maximum number of hash functions: enough for the smallest error rate that an `f64` holds.
const MAX_HASHES: u32 = 1_100;

/// Byte strings to write into a Bloom filter's buffer, each with its offset.
pub type Writes = Vec<(usize, Vec<u8>)>;

/// Why a filter cannot be created or grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BloomError {
    /// The filter does not scale and has reached its capacity.
    #[error("non scaling filter is full")]
    Full,
    /// The filter would exceed its limit of bytes or layers.
    #[error("operation exceeds bloom object memory limit")]
    TooLarge,
}

/// The options of BF.RESERVE.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The greatest probability of a false positive.
    pub error_rate: f64,
    /// Capacity of the first sub-filter, in items.
    pub capacity: u64,
    /// The factor by which each sub-filter's capacity exceeds the previous one's; 0 if the filter
    /// does not scale.
    pub expansion: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self { error_rate: 0.01, capacity: 100, expansion: 2 }
    }
}

impl Options {
    /// The writes that create an empty filter of at most `max_bytes`.
    ///
    /// # Errors
    /// If it would be larger.
    pub fn create(self, max_bytes: usize) -> Result<Writes, BloomError> {
        let error_rate = if self.expansion == 0 { self.error_rate } else { self.error_rate / 2.0 };
        let mut writes = new_layer(HEADER_BYTES, self.capacity, error_rate, max_bytes)?;
        writes.push((
            0,
            [&self.error_rate.to_le_bytes()[..], &self.expansion.to_le_bytes()].concat(),
        ));
        Ok(writes)
    }
}

fn new_layer(
    offset: usize,
    capacity: u64,
    error_rate: f64,
    max_bytes: usize,
) -> Result<Writes, BloomError> {
    let hashes = (-error_rate.log2()).round().max(1.0);
    // The size at which this whole number of hashes gives exactly the error rate.
    let bits_per_item = -hashes / (-(error_rate.ln() / hashes).exp()).ln_1p();
    let len = ((capacity as f64 + LN_2) * bits_per_item / 8.0).ceil().max(8.0);
    let end = (offset + LAYER_HEADER_BYTES) as f64 + len;
    if error_rate < f64::MIN_POSITIVE || end > max_bytes.min(MAX_SKETCH_BYTES) as f64 {
        return Err(BloomError::TooLarge);
    }
    let mut header = [capacity, 0].map(u64::to_le_bytes).concat();
    header.extend([len as u32, hashes as u32].map(u32::to_le_bytes).concat());
    Ok(vec![(end as usize, Vec::new()), (offset, header)])
}

#[derive(Clone, Copy, Debug)]
struct Layer<'a> {
    offset: usize,
    capacity: u64,
    items: u64,
    hashes: u32,
    bits: &'a [u8],
}

impl<'a> Layer<'a> {
    fn parse(buffer: &'a [u8], offset: usize) -> Option<Self> {
        let mut rest = Bytes(buffer.get(offset..)?);
        let (capacity, items, len, hashes) = (rest.u64()?, rest.u64()?, rest.u32()?, rest.u32()?);
        let is_valid = len > 0
            && (1..=MAX_HASHES).contains(&hashes)
            && (items.max(1)..1 << 48).contains(&capacity);
        is_valid.then_some(Self { offset, capacity, items, hashes, bits: rest.take(len as usize)? })
    }

    fn end(&self) -> usize {
        self.offset + LAYER_HEADER_BYTES + self.bits.len()
    }

    /// The byte index and bit mask of each bit that an item sets in this sub-filter.
    fn positions(&self, mut probes: Probes) -> impl Iterator<Item = (usize, u8)> + use<> {
        let range = self.bits.len() as u64 * 8;
        (0..self.hashes)
            .map(move |_| probes.next(range))
            .map(|bit| (bit as usize / 8, 1 << (bit % 8)))
    }
}

/// A validated view of a Bloom filter's buffer.
#[derive(Clone, Copy, Debug)]
pub struct Filter<'a> {
    buffer: &'a [u8],
    error_rate: f64,
    /// The factor by which each sub-filter's capacity exceeds the previous one's; see
    /// [`Options::expansion`].
    pub expansion: u32,
    last: Layer<'a>,
}

impl<'a> Filter<'a> {
    /// Validates a buffer as a Bloom filter; `None` if it is malformed or incomplete.
    pub fn open(buffer: &'a [u8]) -> Option<Self> {
        let mut header = Bytes(buffer);
        let (error_rate, expansion) = (f64::from_bits(header.u64()?), header.u32()?);
        let last = layers(buffer).last().filter(|last| last.end() == buffer.len())?;
        (error_rate > 0.0 && error_rate < 1.0).then_some(Self {
            buffer,
            error_rate,
            expansion,
            last,
        })
    }

    /// Whether an item may have been added.
    pub fn contains(&self, item: Probes) -> bool {
        layers(self.buffer)
            .any(|layer| layer.positions(item).all(|(index, mask)| layer.bits[index] & mask != 0))
    }

    /// The filter's total capacity, its number of sub-filters, and its number of items.
    pub fn totals(&self) -> [u64; 3] {
        layers(self.buffer).fold([0; 3], |[capacity, count, items], layer| {
            [capacity + layer.capacity, count + 1, items + layer.items]
        })
    }

    /// The writes that add a layer if the last one is full.
    ///
    /// # Errors
    /// If the filter cannot grow.
    pub fn grow(&self, max_bytes: usize) -> Result<Option<Writes>, BloomError> {
        if self.last.items < self.last.capacity {
            return Ok(None);
        }
        let count = layers(self.buffer).count();
        match (self.expansion, count) {
            (0, _) => Err(BloomError::Full),
            (_, MAX_LAYERS) => Err(BloomError::TooLarge),
            (expansion, _) => {
                let capacity = self.last.capacity.saturating_mul(expansion.into());
                let error_rate = self.error_rate * 0.5_f64.powi(count as i32 + 1);
                new_layer(self.buffer.len(), capacity, error_rate, max_bytes).map(Some)
            }
        }
    }

    /// Appends to `writes` the byte changes that add an item to the newest sub-filter, which must
    /// not be full.
    pub fn insert(&self, item: Probes, writes: &mut Vec<(usize, [u8; 1])>) {
        let Layer { offset, items, bits, .. } = self.last;
        for (index, mask) in self.last.positions(item) {
            let at = offset + LAYER_HEADER_BYTES + index;
            let earlier = writes.iter().rfind(|(other, _)| *other == at);
            writes.push((at, [earlier.map_or(bits[index], |(_, [byte])| *byte) | mask]));
        }
        let count = (offset + 8..).zip((items + 1).to_le_bytes());
        writes.extend(
            count.filter(|(at, byte)| self.buffer[*at] != *byte).map(|(at, byte)| (at, [byte])),
        );
    }
}

fn layers(buffer: &[u8]) -> impl Iterator<Item = Layer<'_>> {
    let first = Layer::parse(buffer, HEADER_BYTES);
    std::iter::successors(first, |layer| Layer::parse(buffer, layer.end())).take(MAX_LAYERS)
}
