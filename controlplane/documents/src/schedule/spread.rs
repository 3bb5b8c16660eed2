//! Spreads jobs over time by a hash of their names.
//!
//! The hash must give the same result on every node and in every release.

use jiff::SignedDuration;

/// The start delay of a job's runs, below `window`. It is derived from the job's name, so jobs
/// scheduled for the same minute are spread out, while each job keeps a constant interval.
#[must_use]
pub fn jitter(job: &str, window: SignedDuration) -> SignedDuration {
    let window = u64::try_from(window.as_millis()).unwrap_or(0);
    let share = spread(job, "jitter", window.max(1));
    SignedDuration::from_millis(share as i64)
}

/// A stable hash of the job's name, in `0..choices`. `what` names the purpose, so that different
/// uses get independent values.
pub fn spread(job: &str, what: &str, choices: u64) -> u64 {
    // FNV-1a plus MurmurHash3's finalizer, since FNV mixes short names poorly.
    let bytes = job.bytes().chain([0]).chain(what.bytes());
    let mut hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    hash = (hash ^ hash >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ hash >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    (hash ^ hash >> 33) % choices
}
