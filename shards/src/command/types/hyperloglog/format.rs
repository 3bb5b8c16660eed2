//! HyperLogLog strings in the format of Redis, their hash function and the estimator.
//!
//! ```text
//! "HYLL" | encoding | 3 unused | u64 cached count, stale if its top bit is set | registers
//! dense    16,384 registers of 6 bits, least significant bit first
//! sparse   00nnnnnn: n + 1 zeroes | 01nnnnnn nnnnnnnn: n + 1 zeroes | 1vvvvvnn: n + 1 times v + 1
//! ```

use store::simd::vectorized;

use super::dense::Dense;

const INDEX_BITS: u32 = 14;
pub(super) const REGISTERS: usize = 1 << INDEX_BITS;
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
const MAX_SPARSE_VALUE: u8 = 32;
/// Offset of the header byte whose top bit marks the cached count as stale.
pub(super) const STALE_AT: usize = 15;
pub(super) const STALE: u8 = 0x80;

pub(super) type Registers = [u8; REGISTERS];

/// Why a string is not a valid HyperLogLog. The texts are Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HllError {
    #[error("WRONGTYPE Key is not a valid HyperLogLog string value.")]
    NotHyperLogLog,
    #[error("INVALIDOBJ Corrupted HLL object detected")]
    Corrupted,
}

/// A string with a valid HyperLogLog header.
#[derive(Clone, Copy)]
pub(super) struct Hll<'a>(&'a [u8]);

impl<'a> Hll<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Result<Self, HllError> {
        match bytes {
            [b'H', b'Y', b'L', b'L', 0, ..] if bytes.len() == DENSE_BYTES => Ok(Self(bytes)),
            [b'H', b'Y', b'L', b'L', 1, ..] if bytes.len() >= HEADER_BYTES => Ok(Self(bytes)),
            _ => Err(HllError::NotHyperLogLog),
        }
    }

    pub(super) fn of_dense(dense: &'a Dense<'_>) -> Self {
        Self(dense.bytes())
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub(super) fn is_dense(self) -> bool {
        self.0[4] == 0
    }

    pub(super) fn cached_count(self) -> Option<u64> {
        let count = u64::from_le_bytes(*self.0[8..].first_chunk()?);
        (self.0[STALE_AT] & STALE == 0).then_some(count)
    }

    /// Computes the write that raises a register of a dense HyperLogLog to `value`: the byte
    /// offset, and the two new bytes. `None` if the register is already at least that high.
    pub(super) fn raise_dense(self, index: usize, value: u8) -> Option<(usize, [u8; 2])> {
        let at = (HEADER_BYTES + index * 6 / 8).min(DENSE_BYTES - 2);
        let shift = index * 6 - (at - HEADER_BYTES) * 8;
        let word = u16::from_le_bytes([self.0[at], self.0[at + 1]]);
        let raised = word & !(63 << shift) | u16::from(value) << shift;
        (raised > word).then_some((at, raised.to_le_bytes()))
    }

    /// Raises each of `registers` to the corresponding register of this HyperLogLog, if that is
    /// higher.
    pub(super) fn merge_into(self, registers: &mut Registers) -> Result<(), HllError> {
        if !self.is_dense() {
            return self.walk_sparse(|index, value| registers[index] = registers[index].max(value));
        }
        // Each three bytes hold four registers. Reading from one byte earlier makes them a word.
        let packed: &[u8; DENSE_BYTES - HEADER_BYTES + 1] =
            self.0.last_chunk().ok_or(HllError::Corrupted)?;
        vectorized(
            #[inline(always)]
            || {
                let mut unpacked = [[0; 4]; 64];
                for (block, registers) in registers.as_chunks_mut::<256>().0.iter_mut().enumerate()
                {
                    let packed = &packed[192 * block..][..193];
                    for (n, four) in unpacked.iter_mut().enumerate() {
                        let bytes = std::array::from_fn(|k| packed[3 * n + k]);
                        let word = u32::from_le_bytes(bytes) >> 8;
                        let spread = word & 0x3F
                            | word << 2 & 0x3F00
                            | word << 4 & 0x3F_0000
                            | word << 6 & 0x3F00_0000;
                        *four = spread.to_le_bytes();
                    }
                    for (register, value) in registers.iter_mut().zip(unpacked.as_flattened()) {
                        *register = (*register).max(*value);
                    }
                }
            },
        );
        Ok(())
    }

    /// Visits the non-zero registers of a sparse HyperLogLog in index order.
    pub(super) fn walk_sparse(self, mut visit: impl FnMut(usize, u8)) -> Result<(), HllError> {
        let mut rest = &self.0[HEADER_BYTES..];
        let mut index = 0;
        while let Some(&code) = rest.split_off_first() {
            let low = usize::from(code & 63);
            let (run, value) = match code >> 6 {
                0 => (low + 1, 0),
                1 => {
                    let next = rest.split_off_first().ok_or(HllError::Corrupted)?;
                    ((low << 8 | usize::from(*next)) + 1, 0)
                }
                _ => ((low & 3) + 1, (code >> 2 & 31) + 1),
            };
            if index + run > REGISTERS {
                return Err(HllError::Corrupted);
            }
            if value > 0 {
                (index..index + run).for_each(|index| visit(index, value));
            }
            index += run;
        }
        if index == REGISTERS { Ok(()) } else { Err(HllError::Corrupted) }
    }
}

/// Encodes a HyperLogLog from its non-zero registers, given as index and value and sorted by index.
/// Uses the sparse representation if that takes at most `max_sparse_bytes`.
pub(super) fn encode(registers: &[(usize, u8)], max_sparse_bytes: usize) -> Vec<u8> {
    let mut out = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80".to_vec();
    if registers.iter().all(|(_, value)| *value <= MAX_SPARSE_VALUE) {
        let zeroes = |out: &mut Vec<u8>, count: usize| match count {
            0 => {}
            1..=64 => out.push(count as u8 - 1),
            _ => out.extend((0x4000 | (count as u16 - 1)).to_be_bytes()),
        };
        let mut next = 0;
        let runs = registers.chunk_by(|a, b| (a.0 + 1, a.1) == *b).flat_map(|run| run.chunks(4));
        for run in runs {
            let (index, value) = run[0];
            zeroes(&mut out, index - next);
            out.push(0x80 | (value - 1) << 2 | (run.len() as u8 - 1));
            next = index + run.len();
        }
        zeroes(&mut out, REGISTERS - next);
        if out.len() <= max_sparse_bytes || registers.is_empty() {
            return out;
        }
    }
    let mut bytes = [0; DENSE_BYTES];
    let mut dense = Dense::new(&mut bytes);
    registers.iter().for_each(|(index, value)| dense.raise(*index, *value));
    dense.bytes().to_vec()
}

/// Hashes an element to its register index and its candidate value for that register.
pub(super) fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = murmur64a(element, 0xadc8_3b19);
    let pattern = hash >> INDEX_BITS | 1 << (64 - INDEX_BITS);
    (hash as usize % REGISTERS, pattern.trailing_zeros() as u8 + 1)
}

/// Austin Appleby's MurmurHash64A, which the format prescribes.
fn murmur64a(bytes: &[u8], seed: u64) -> u64 {
    const M: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |word: u64| word ^ word >> 47;
    let (words, tail) = bytes.as_chunks::<8>();
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(M);
    for word in words {
        hash =
            (hash ^ mix(u64::from_le_bytes(*word).wrapping_mul(M)).wrapping_mul(M)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        let word = tail.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        hash = (hash ^ word).wrapping_mul(M);
    }
    mix(mix(hash).wrapping_mul(M))
}

/// Estimates the cardinality, by Otmar Ertl's improved estimator (arXiv:1702.01284).
pub(super) fn estimate(registers: &Registers) -> i64 {
    const Q: usize = 64 - INDEX_BITS as usize;
    // Separate counters avoid a dependency chain between equal neighbouring registers.
    let mut counts = [[0_u16; 64]; 8];
    let mut zeroes = 0;
    for eight in registers.as_chunks::<8>().0 {
        if *eight == [0; 8] {
            zeroes += 8;
            continue;
        }
        counts
            .iter_mut()
            .zip(eight)
            .for_each(|(counts, value)| counts[usize::from(value & 63)] += 1);
    }
    counts[0][0] += zeroes;
    let histogram: [f64; 64] =
        std::array::from_fn(|value| counts.iter().map(|counts| counts[value]).sum::<u16>().into());
    let m = REGISTERS as f64;
    let top = m * tau((m - histogram[Q + 1]) / m);
    let middle = histogram[1..=Q].iter().rev().fold(top, |z, count| (z + count) * 0.5);
    let z = middle + m * sigma(histogram[0] / m);
    (0.5 / std::f64::consts::LN_2 * m * m / z).round() as i64
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut z) = (1.0, x);
    loop {
        x *= x;
        let next = z + x * y;
        if next == z {
            return z;
        }
        (y, z) = (y + y, next);
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut z) = (1.0, 1.0 - x);
    loop {
        (x, y) = (x.sqrt(), y * 0.5);
        let next = z - (1.0 - x).powi(2) * y;
        if next == z {
            return z / 3.0;
        }
        z = next;
    }
}
