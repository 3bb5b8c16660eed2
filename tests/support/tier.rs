//! What a test may use, and how much of its work it does, in each tier of `./test`.

use std::fmt::Display;
use std::ops::Range;

/// Fails in the first tier, whose tests must pass on a machine that lacks `requirement`.
#[track_caller]
pub fn assert_not_basic(requirement: impl Display) {
    assert!(
        std::env::var_os("CORELANE_BASIC").is_none(),
        "mark this test with #[ignore = \"ci: needs {requirement}\"]"
    );
}

/// An exhaustive test runs one in this many of its cases: `CORELANE_SAMPLE`, or 1.
pub fn sample_divisor() -> u64 {
    std::env::var("CORELANE_SAMPLE").map_or(1, |text| text.parse().expect("a whole number"))
}

/// Whether exhaustive tests run only some of their cases, which need not cover everything.
pub fn is_sampled() -> bool {
    sample_divisor() > 1
}

/// The seeds that this tier runs: all of them, or the first few.
pub fn sample(seeds: Range<u64>) -> Range<u64> {
    seeds.start..seeds.start + (seeds.end - seeds.start).div_ceil(sample_divisor())
}
