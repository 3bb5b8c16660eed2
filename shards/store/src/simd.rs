//! Runs loops with wider vectors than the baseline of the build, where the processor has them.
//!
//! Unsafe because it calls functions that are compiled with additional target features.
#![allow(unsafe_code)]

/// Calls `work`, compiled for AVX2 if the processor has it. Only code that is inlined into the
/// closure benefits, so mark it and its callees `#[inline(always)]`.
#[inline]
pub fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt") {
        #[target_feature(enable = "avx2,popcnt")]
        fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
            work()
        }
        // SAFETY: the processor has both features.
        return unsafe { with_avx2(work) };
    }
    work()
}

/// Counts the set bits in `bytes`.
pub fn count_ones(bytes: &[u8]) -> usize {
    vectorized(
        #[inline(always)]
        || {
            // A carry-save adder (Harley and Seal) folds four blocks into one count of fours.
            const BLOCK: usize = 64;
            let add = |a: u64, b: u64, c: u64| (a & b | (a ^ b) & c, a ^ b ^ c);
            let (groups, rest) = bytes.as_chunks::<{ 4 * BLOCK }>();
            let [mut ones, mut twos, mut fours] = [[0_u64; BLOCK / 8]; 3];
            for group in groups {
                let words = group.as_chunks::<8>().0;
                for lane in 0..BLOCK / 8 {
                    let word = |block: usize| u64::from_ne_bytes(words[block * BLOCK / 8 + lane]);
                    let (first, sum) = add(ones[lane], word(0), word(1));
                    let (second, sum) = add(sum, word(2), word(3));
                    let (carry, pairs) = add(twos[lane], first, second);
                    (ones[lane], twos[lane]) = (sum, pairs);
                    fours[lane] += u64::from(carry.count_ones());
                }
            }
            let count =
                |lanes: &[u64]| lanes.iter().map(|it| it.count_ones() as usize).sum::<usize>();
            let tail: usize = rest.iter().map(|byte| byte.count_ones() as usize).sum();
            4 * fours.iter().sum::<u64>() as usize + 2 * count(&twos) + count(&ones) + tail
        },
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bits_are_counted(bytes in prop::collection::vec(any::<u8>(), 0..1_500)) {
            let expected: u32 = bytes.iter().map(|byte| byte.count_ones()).sum();
            prop_assert_eq!(super::count_ones(&bytes), expected as usize);
        }
    }
}
