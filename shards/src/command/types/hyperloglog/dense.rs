//! A dense HyperLogLog that is being built. Merges work on the packed registers, without unpacking.
//!
//! ```text
//! byte 0      byte 1      byte 2         three bytes hold the registers a to d, each from its
//! bbaaaaaa    ccccbbbb    ddddddcc       least significant bit on
//! ```

use store::simd::vectorized;

use super::format::{DENSE_BYTES, HEADER_BYTES, Hll, HllError, STALE, STALE_AT};

/// Bytes that are merged at once: whole registers, and whole vectors.
const BLOCK_BYTES: usize = 768;
/// For each byte of a block, the bits of the register that ends in it.
static ENDING: [u8; BLOCK_BYTES] = repeated([0x3F, 0x0F, 0x03]);
/// For each byte of a block, the bits in the following byte of the register that begins in it.
static CONTINUED: [u8; BLOCK_BYTES] = repeated([0x0F, 0x03, 0x00]);

const fn repeated(masks: [u8; 3]) -> [u8; BLOCK_BYTES] {
    let (mut all, mut at) = ([0; BLOCK_BYTES], 0);
    while at < BLOCK_BYTES {
        all[at] = masks[at % 3];
        at += 1;
    }
    all
}

/// The string of a dense HyperLogLog with a stale count. It borrows its memory, since a move would
/// copy 12 KiB.
pub(super) struct Dense<'a> {
    bytes: &'a mut [u8; DENSE_BYTES],
    /// Whether no register has been raised yet.
    is_empty: bool,
}

impl<'a> Dense<'a> {
    /// Starts an empty HyperLogLog in memory that is all zeroes.
    pub(super) fn new(bytes: &'a mut [u8; DENSE_BYTES]) -> Self {
        bytes[..4].copy_from_slice(b"HYLL");
        bytes[STALE_AT] = STALE;
        Self { bytes, is_empty: true }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.bytes
    }

    /// Raises a register to `value`, if that is higher.
    pub(super) fn raise(&mut self, index: usize, value: u8) {
        if let Some((at, bytes)) = Hll::of_dense(self).raise_dense(index, value) {
            self.bytes[at..at + 2].copy_from_slice(&bytes);
            self.is_empty = false;
        }
    }

    /// Raises each register to that of `other`, if that is higher.
    pub(super) fn merge(&mut self, other: Hll<'_>) -> Result<(), HllError> {
        if !other.is_dense() {
            return other.walk_sparse(|index, value| self.raise(index, value));
        }
        let other = other.bytes();
        if self.is_empty {
            self.is_empty = false;
            self.bytes[HEADER_BYTES..].copy_from_slice(&other[HEADER_BYTES..]);
            return Ok(());
        }
        vectorized(
            #[inline(always)]
            || {
                for at in (HEADER_BYTES..other.len()).step_by(BLOCK_BYTES) {
                    merge_block(&mut self.bytes[at..], &other[at..]);
                }
            },
        );
        let last = DENSE_BYTES - 1;
        self.bytes[last] = merge_byte([self.bytes[last], 0], [other[last], 0], BLOCK_BYTES - 1);
        Ok(())
    }
}

/// Merges the first block of two slices, except for a byte that ends them. The length is not a
/// constant, since the compiler would then unroll the loop instead of vectorising it.
#[inline(always)]
fn merge_block(own: &mut [u8], other: &[u8]) {
    let len = (own.len().min(other.len()) - 1).min(BLOCK_BYTES);
    let (own, other) = (&mut own[..len + 1], &other[..len + 1]);
    for at in 0..len {
        own[at] = merge_byte([own[at], own[at + 1]], [other[at], other[at + 1]], at);
    }
}

/// Merges the byte at offset `at` of a block. Each side passes that byte and the following one.
#[inline(always)]
fn merge_byte(own: [u8; 2], other: [u8; 2], at: usize) -> u8 {
    // The upper bits of a register are the greater ones. Its lower bits come from the side that has
    // those, or are the greater ones on a tie.
    let (ending, upper) = (ENDING[at], (own[1] & CONTINUED[at], other[1] & CONTINUED[at]));
    let own_lower = if upper.0 >= upper.1 { own[0] } else { 0 };
    let other_lower = if upper.1 >= upper.0 { other[0] } else { 0 };
    (own[0] & ending).max(other[0] & ending) | own_lower.max(other_lower) & !ending
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::format::REGISTERS;
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]
        #[test]
        fn a_merge_keeps_the_higher_registers(
            pairs in prop::collection::vec((0..64_u8, 0..64_u8), REGISTERS),
        ) {
            let (mut memory, mut merged) = ([[0; DENSE_BYTES]; 2], [0; REGISTERS]);
            let [mut own, mut other] = memory.each_mut().map(Dense::new);
            for (index, pair) in pairs.iter().enumerate() {
                own.raise(index, pair.0);
                other.raise(index, pair.1);
            }
            own.merge(Hll::of_dense(&other)).unwrap();
            Hll::of_dense(&own).merge_into(&mut merged).unwrap();
            prop_assert!(merged.into_iter().eq(pairs.iter().map(|pair| pair.0.max(pair.1))));
        }
    }
}
