//! A dense HyperLogLog that is being built. Merges work on the packed registers, without unpacking.
//!
//! ```text
//! byte 0      byte 1      byte 2         three bytes hold the registers a to d, each from its
//! bbaaaaaa    ccccbbbb    ddddddcc       least significant bit on
//! ```

use super::format::{DENSE_BYTES, HEADER_BYTES, Hll, HllError, STALE, STALE_AT};
use crate::simd::vectorized;

/// Bytes that are merged at once: whole registers, and whole vectors.
const BLOCK_BYTES: usize = 96;
/// For each byte of a block, the bits of the register that ends in it.
const ENDING: [u8; BLOCK_BYTES] = repeated([0x3F, 0x0F, 0x03]);
/// For each byte of a block, the bits in the following byte of the register that begins in it.
const CONTINUED: [u8; BLOCK_BYTES] = repeated([0x0F, 0x03, 0x00]);

const fn repeated(masks: [u8; 3]) -> [u8; BLOCK_BYTES] {
    let (mut all, mut at) = ([0; BLOCK_BYTES], 0);
    while at < BLOCK_BYTES {
        all[at] = masks[at % 3];
        at += 1;
    }
    all
}

/// The string of a dense HyperLogLog with a stale count, and one byte of padding.
pub(super) struct Dense([u8; DENSE_BYTES + 1]);

impl Dense {
    pub(super) fn new() -> Self {
        let mut dense = Self([0; DENSE_BYTES + 1]);
        dense.0[..4].copy_from_slice(b"HYLL");
        dense.0[STALE_AT] = STALE;
        dense
    }

    pub(super) fn hll(&self) -> Hll<'_> {
        Hll(&self.0[..DENSE_BYTES])
    }

    /// Raises a register to `value`, if that is higher.
    pub(super) fn raise(&mut self, index: usize, value: u8) {
        if let Some((at, bytes)) = self.hll().raise_dense(index, value) {
            self.0[at..at + 2].copy_from_slice(&bytes);
        }
    }

    /// Raises each register to that of `other`, if that is higher.
    pub(super) fn merge(&mut self, other: Hll<'_>) -> Result<(), HllError> {
        if !other.is_dense() {
            return other.walk_sparse(|index, value| self.raise(index, value));
        }
        let mut padded_end = [0; BLOCK_BYTES + 1];
        padded_end[..BLOCK_BYTES].copy_from_slice(&other.0[DENSE_BYTES - BLOCK_BYTES..]);
        vectorized(
            #[inline(always)]
            || {
                for at in (HEADER_BYTES..DENSE_BYTES).step_by(BLOCK_BYTES) {
                    let Some(own) = self.0[at..].first_chunk_mut() else { break };
                    merge_block(own, other.0[at..].first_chunk().unwrap_or(&padded_end));
                }
            },
        );
        Ok(())
    }
}

/// Raises the registers of one block. The last byte only pads the reads, and has no effect.
#[inline(always)]
fn merge_block(own: &mut [u8; BLOCK_BYTES + 1], other: &[u8; BLOCK_BYTES + 1]) {
    let mut merged = [0; BLOCK_BYTES];
    for at in 0..BLOCK_BYTES {
        // The upper bits of a register are the greater ones. Its lower bits come from the side that
        // has those, or are the greater ones on a tie.
        let ending = (own[at] & ENDING[at]).max(other[at] & ENDING[at]);
        let upper = (own[at + 1] & CONTINUED[at], other[at + 1] & CONTINUED[at]);
        let own_lower = own[at] & u8::from(upper.0 >= upper.1).wrapping_neg();
        let other_lower = other[at] & u8::from(upper.1 >= upper.0).wrapping_neg();
        merged[at] = ending | own_lower.max(other_lower) & !ENDING[at];
    }
    own[..BLOCK_BYTES].copy_from_slice(&merged);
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
            let (mut own, mut other, mut merged) = (Dense::new(), Dense::new(), [0; REGISTERS]);
            for (index, pair) in pairs.iter().enumerate() {
                own.raise(index, pair.0);
                other.raise(index, pair.1);
            }
            own.merge(other.hll()).unwrap();
            own.hll().merge_into(&mut merged).unwrap();
            prop_assert!(merged.into_iter().eq(pairs.iter().map(|pair| pair.0.max(pair.1))));
        }
    }
}
