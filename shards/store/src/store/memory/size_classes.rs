//! Size classes of the slab allocator.
//!
//! There is one class every 8 bytes up to 256, then eight per doubling up to 16 KiB, so rounding
//! wastes at most 7 bytes or an eighth. Classes from 512 bytes on are multiples of 64, which the
//! key index relies on for cache line alignment.

#![forbid(unsafe_code)]

/// Largest slab allocation.
pub(in crate::store) const MAX_BYTES: usize = 16 << 10;
/// Smallest slab allocation.
const MIN_BYTES: usize = 16;
/// Sizes up to this limit have a class for every multiple of 8.
const FINE_BYTES: usize = 256;
/// Classes per doubling above `FINE_BYTES`.
const STEPS: usize = 8;
const FINE: usize = (FINE_BYTES - MIN_BYTES) / 8 + 1;
/// Number of classes.
pub(in crate::store) const CLASSES: usize = FINE + STEPS * 6;

const _: () = assert!(FINE_BYTES << 6 == MAX_BYTES, "six octaves lead from 256 B to 16 KiB");

/// A size class; always below [`CLASSES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct SizeClass(u8);

impl SizeClass {
    /// The smallest class that holds `bytes`, which is at most [`MAX_BYTES`].
    pub(in crate::store) fn of(bytes: usize) -> Self {
        debug_assert!(bytes <= MAX_BYTES, "longer values are blobs");
        if bytes <= FINE_BYTES {
            return Self((bytes.max(MIN_BYTES).div_ceil(8) - MIN_BYTES / 8) as u8);
        }
        let last = bytes - 1;
        let octave = last.ilog2() as usize; // 2^octave <= last
        let step = octave - STEPS.ilog2() as usize;
        let within = (last >> step) - STEPS;
        Self((FINE + (octave - 8) * STEPS + within) as u8)
    }

    /// Size of an allocation of this class.
    pub(in crate::store) const fn bytes(self) -> usize {
        let n = self.0 as usize;
        if n < FINE {
            return MIN_BYTES + n * 8;
        }
        let (octave, within) = ((n - FINE) / STEPS + 8, (n - FINE) % STEPS);
        (STEPS + within + 1) << (octave - 3)
    }

    pub(in crate::store) const fn index(self) -> usize {
        self.0 as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_size_gets_the_smallest_class_that_fits() {
        let mut last = 0;
        for n in 0..CLASSES {
            let bytes = SizeClass(n as u8).bytes();
            assert!(bytes > last && bytes.is_multiple_of(8));
            assert!(bytes < 512 || bytes.is_multiple_of(64), "{bytes}");
            for size in last + 1..=bytes {
                assert_eq!(SizeClass::of(size).index(), n, "{size}");
            }
            last = bytes;
        }
        assert_eq!(last, MAX_BYTES);
    }
}
